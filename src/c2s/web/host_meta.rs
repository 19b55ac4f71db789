//! Documents that tell web clients how to connect (XEP-0156 §2). No I/O.

use jabiru_xml::escape::escape_attribute;

/// Link relation for WebSocket.
pub(super) const WEBSOCKET: &str = "urn:xmpp:alt-connections:websocket";
/// Link relation for BOSH.
pub(super) const BOSH: &str = "urn:xmpp:alt-connections:xbosh";

/// Link relation and URL of a connection method.
pub(super) type HostMetaLink = (&'static str, String);

/// Content of `/.well-known/host-meta`, as XML.
pub(super) fn xml(links: &[HostMetaLink]) -> String {
    let links = links.iter().map(|(rel, url)| {
        let mut href = Vec::with_capacity(url.len());
        escape_attribute(url, &mut href);
        format!("<Link rel='{rel}' href='{}'/>", String::from_utf8_lossy(&href))
    });
    let links: String = links.collect();
    format!(
        "<?xml version='1.0' encoding='utf-8'?>\n\
         <XRD xmlns='http://docs.oasis-open.org/ns/xri/xrd-1.0'>{links}</XRD>\n"
    )
}

/// Content of `/.well-known/host-meta.json`.
pub(super) fn json(links: &[HostMetaLink]) -> String {
    let links = links.iter().map(|(rel, url)| serde_json::json!({ "rel": rel, "href": url }));
    serde_json::json!({ "links": links.collect::<Vec<_>>() }).to_string()
}
