//! Entity capabilities (XEP-0115). The server announces a hash of its features, so that clients
//! need not request them again.

use jabiru_feature_base::caps_hash::verification_string;
use jabiru_router::extension::{Extension, ExtensionInfo, IqAddressee, IqContext, IqResult};
use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::{CAPS, CLIENT, DISCO_INFO};
use jabiru_xmpp::stanza::Stanza;

use crate::disco::{self, DomainOffer};

/// URI that identifies this software (§4).
const NODE: &str = "urn:jabiru:server";

/// Announces the server's capabilities. [`stream_feature`] computes their hash from the features of
/// all extensions.
#[derive(Debug)]
pub struct Caps;

impl Extension for Caps {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0115: Entity Capabilities",
            host_features: &[CAPS],
            ..ExtensionInfo::default()
        }
    }

    /// Answers a disco#info query for the server's capabilities node, whose name contains the
    /// announced hash. The answer is the same as for a query without a node (§6.2).
    fn answer_disco_node(
        &self,
        cx: &IqContext<'_>,
        _: &Stanza,
        ns: &str,
        node: &str,
    ) -> Option<IqResult> {
        if ns != DISCO_INFO || cx.addressee != IqAddressee::Host || !node.starts_with(NODE) {
            return None;
        }
        let host = disco::host_info(&DomainOffer::of(cx));
        let is_current = node == format!("{NODE}#{}", verification_string(&host));
        is_current.then(|| Ok(host.attr("node", node).to_bytes(CLIENT).into()))
    }
}

/// The element that announces the server's capabilities in the stream features (§6.3), as XML.
pub fn stream_feature(offer: &DomainOffer<'_>) -> String {
    let caps = Element::new("c", CAPS)
        .attr("hash", "sha-1")
        .attr("node", NODE)
        .attr("ver", verification_string(&disco::host_info(offer)));
    String::from_utf8_lossy(&caps.to_bytes(CLIENT)).into_owned()
}
