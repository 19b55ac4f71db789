//! Parses XML and JSON that another server has stored, and builds the elements that several readers need.

use std::time::{Duration, UNIX_EPOCH};

use bytes::BytesMut;
use jabiru_admin::import::PIE;
use jabiru_xml::element::Element;
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::limits::Limits;
use jabiru_xmpp::date::utc_millis;
use jabiru_xmpp::namespaces::{CLIENT, DELAY, PRIVACY, PUBSUB};

use crate::lua::VALUES_MAX;
use crate::source::ImportRecord;

/// Limits for a stored element. Other servers may have accepted more than this one does by default,
/// so they only bound the memory of the tree. The dispatcher applies the limits of the import.
const LIMITS: Limits =
    Limits { stanza_bytes_max: 8 << 20, elements_max: 32_768, ..Limits::client() };

pub(super) const NOT_WELL_FORMED: &str = "it is not well-formed XML";

/// An element, or why it is left out.
pub(super) type XmlResult = Result<Element, &'static str>;

/// Parses one element, whose default namespace is that of clients.
pub(super) fn parse_xml(text: impl AsRef<[u8]>) -> XmlResult {
    let text = text.as_ref().trim_ascii();
    let mut rest = BytesMut::from(text);
    match Framer::inside(LIMITS).next(&mut rest) {
        Ok(Some(Frame::Element(_))) if rest.is_empty() => {
            Element::parse(text, CLIENT).map_err(|_| NOT_WELL_FORMED)
        }
        _ if is_well_formed(text) => Err("it is too large, or its elements are nested too deeply"),
        _ => Err(NOT_WELL_FORMED),
    }
}

/// Whether `text` is one element, of any size and depth.
fn is_well_formed(text: &[u8]) -> bool {
    let limits = Limits { stanza_bytes_max: usize::MAX, elements_max: u32::MAX, ..LIMITS };
    let mut framer = Framer::inside(Limits { depth_max: 1_000, ..limits });
    let mut rest = BytesMut::from(text);
    matches!(framer.next(&mut rest), Ok(Some(Frame::Element(_)))) && rest.is_empty()
}

/// Parses JSON. Returns `None` if it is not valid, or has more values than a Lua file may have.
pub(super) fn parse_json(text: &str) -> Option<serde_json::Value> {
    let values_max = memchr::memchr3_iter(b',', b'[', b'{', text.as_bytes()).count();
    if values_max <= VALUES_MAX { serde_json::from_str(text).ok() } else { None }
}

pub(super) fn skipped(what: impl Into<String>, why: &str) -> ImportRecord {
    ImportRecord::Skipped { what: what.into(), why: why.into() }
}

/// The record that passes an element on, or that names it as `what`.
pub(super) fn data_record(what: &str, element: XmlResult) -> ImportRecord {
    element.map_or_else(|why| skipped(what, why), ImportRecord::Data)
}

/// Converts microseconds since 1970 to the format of XEP-0082.
pub(super) fn stamp_of_micros(micros: u64) -> Result<String, &'static str> {
    let time = UNIX_EPOCH.checked_add(Duration::from_micros(micros));
    time.map(utc_millis).ok_or("its time is not valid")
}

/// Wraps an offline message, and completes it with its recipient and the time at which it was
/// stored. Each is added only if the message lacks it.
pub(super) fn offline_message(message: Element, stamp: Option<String>, to: &str) -> Element {
    let message = if message.attribute("to").is_some() { message } else { message.attr("to", to) };
    let has_delay = message.find("delay", DELAY).is_some();
    let from = to.split_once('@').map_or(to, |(_, domain)| domain);
    let stamp = stamp.filter(|_| !has_delay);
    let delay = stamp.map(|at| Element::new("delay", DELAY).attr("from", from).attr("stamp", at));
    Element::new("offline-messages", PIE).child(delay.into_iter().fold(message, Element::child))
}

/// An item of a PEP node. Some items have only an id.
pub(super) fn published_item(node: &str, id: &str, payload: Option<Element>) -> Element {
    let item =
        payload.into_iter().fold(Element::new("item", PUBSUB).attr("id", id), Element::child);
    let items = Element::new("items", PUBSUB).attr("node", node).child(item);
    Element::new("pubsub", PUBSUB).child(items)
}

/// The privacy list (XEP-0016) that was in force for an account.
pub(super) fn default_privacy_list(name: &str, rules: impl Iterator<Item = Element>) -> Element {
    let list = rules.fold(Element::new("list", PRIVACY).attr("name", name), Element::child);
    let default = Element::new("default", PRIVACY).attr("name", name);
    Element::new("query", PRIVACY).child(default).child(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_well_formed_element_within_the_limits_is_parsed() {
        assert!(parse_xml("\n<a xmlns='x'>&lt;</a> ").is_ok());
        for text in ["", "<a>", "<a/><b/>", "<a>\u{1}</a>", "<a b='&#1;'/>", "<a>&x;</a>", "a"] {
            assert_eq!(parse_xml(text), Err(NOT_WELL_FORMED), "{text}");
        }
        let deep = "<a>".repeat(100) + &"</a>".repeat(100);
        for text in [deep, format!("<a>{}</a>", "<a/>".repeat(40_000))] {
            assert!(parse_xml(text).is_err_and(|why| why.contains("too large")));
        }
    }
}
