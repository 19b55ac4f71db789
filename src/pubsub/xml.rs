//! Writes PubSub answers and notifications (XEP-0060) as XML; payloads are inserted unchanged. No
//! I/O.

use std::time::Duration;

use bytes::Bytes;
use jabiru_util::unix_time::system_time;
use jabiru_xml::element::Element;
use jabiru_xml::escape::{escape_attribute, write_attribute};
use jabiru_xmpp::date;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, DELAY, DISCO_ITEMS, PUBSUB, PUBSUB_EVENT};
use jabiru_xmpp::stanza::Stanza;

use crate::options::NodeOptions;
use crate::store::Item;

/// A change of a node that clients are notified of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeEvent<'a> {
    /// An item with this id and this payload was published.
    Published(&'a str, &'a Bytes),
    /// The same, and the item names this publisher.
    PublishedBy(&'a str, &'a Bytes, &'a BareJid),
    /// Something was published without an item.
    Notified,
    /// The items with these ids were removed.
    Retracted(&'a [String]),
    /// All items were removed.
    Purged,
    /// The node was deleted, perhaps in favour of the node with this URI.
    Deleted(Option<&'a str>),
    /// The configuration was changed. It is in the form, if there is one.
    Configured(Option<&'a Element>),
}

static NO_PAYLOAD: Bytes = Bytes::new();

impl<'a> NodeEvent<'a> {
    /// The publication of an item in a node of `address` with this configuration.
    pub fn published(
        address: &'a BareJid,
        options: &NodeOptions,
        id: &'a str,
        item: &'a Item,
    ) -> Self {
        let payload = if options.delivery.has_payloads { &item.payload } else { &NO_PAYLOAD };
        match item.shown_publisher(address, options) {
            Some(publisher) => Self::PublishedBy(id, payload, publisher),
            None => Self::Published(id, payload),
        }
    }
}

/// As [`event`], with the type of message that the node is configured for.
pub fn configured_event(
    address: &BareJid,
    (node, options): (&str, &NodeOptions),
    change: NodeEvent<'_>,
) -> Stanza {
    let kind = if options.delivery.is_normal { MessageType::Normal } else { MessageType::Headline };
    Stanza { kind: Kind::Message(kind), ..event(address, node, change) }
}

/// The message that notifies clients of a change (XEP-0060 §7.1.2.1, §7.2.2.1, §8.4, §8.5), without
/// a recipient.
pub fn event(address: &BareJid, node: &str, event: NodeEvent<'_>) -> Stanza {
    let mut out = format!("<event xmlns='{PUBSUB_EVENT}'>").into_bytes();
    match event {
        NodeEvent::Published(id, payload) | NodeEvent::PublishedBy(id, payload, _) => {
            let publisher = match event {
                NodeEvent::PublishedBy(.., publisher) => Some(publisher),
                _ => None,
            };
            open_tag("items", "node", node, &mut out);
            item(id, publisher, payload, &mut out);
            out.extend_from_slice(b"</items>");
        }
        NodeEvent::Retracted(ids) => {
            open_tag("items", "node", node, &mut out);
            for id in ids {
                open_tag("retract", "id", id, &mut out);
                out.extend_from_slice(b"</retract>");
            }
            out.extend_from_slice(b"</items>");
        }
        NodeEvent::Purged => {
            open_tag("purge", "node", node, &mut out);
            out.extend_from_slice(b"</purge>");
        }
        NodeEvent::Notified => {
            open_tag("items", "node", node, &mut out);
            out.extend_from_slice(b"</items>");
        }
        NodeEvent::Deleted(redirect) => {
            open_tag("delete", "node", node, &mut out);
            if let Some(uri) = redirect {
                Element::new("redirect", PUBSUB_EVENT)
                    .attr("uri", uri)
                    .write(PUBSUB_EVENT, &mut out);
            }
            out.extend_from_slice(b"</delete>");
        }
        NodeEvent::Configured(form) => {
            open_tag("configuration", "node", node, &mut out);
            form.into_iter().for_each(|form| form.write(PUBSUB_EVENT, &mut out));
            out.extend_from_slice(b"</configuration>");
        }
    }
    out.extend_from_slice(b"</event>");
    let from = Some(address.clone().into());
    Stanza::new(Kind::Message(MessageType::Headline), from, None, out.into())
}

/// The form in which `event` is sent to this many recipients: without the payload of its item if
/// the copies would exceed `bytes_max` (XEP-0060 §7.1.2.2). They then fetch the item if they want
/// it. Refusing the publication instead would let strangers prevent it by subscribing.
pub fn event_for(event: &Stanza, recipients: usize, bytes_max: usize) -> Stanza {
    if event.payload.len() * recipients <= bytes_max {
        return event.clone();
    }
    let parsed = Element::parse(&event.payload, CLIENT).ok();
    let items = parsed.as_ref().and_then(|parsed| parsed.find("items", PUBSUB_EVENT));
    let Some((items, item)) = items.zip(items.and_then(|items| items.find("item", PUBSUB_EVENT)))
    else {
        return event.clone();
    };
    let without_children = |element: &Element| {
        let attributes = ["node", "id", "publisher"].into_iter();
        let attributes = attributes.filter_map(|name| Some((name, element.attribute(name)?)));
        let empty = Element::new(&element.name, PUBSUB_EVENT);
        attributes.fold(empty, |empty, (name, value)| empty.attr(name, value))
    };
    let items = without_children(items).child(without_children(item));
    Stanza {
        payload: Element::new("event", PUBSUB_EVENT).child(items).to_bytes(""),
        ..event.clone()
    }
}

/// The message that tells `to` of the new state of a subscription (XEP-0060 §8.8.4).
pub(super) fn subscription_event(
    (address, to): (&BareJid, Jid),
    node: &str,
    jid: &Jid,
    state: &str,
) -> Stanza {
    let event =
        Element::new("event", PUBSUB_EVENT).child(subscription(PUBSUB_EVENT, node, jid, state));
    let (kind, from) = (Kind::Message(MessageType::Headline), address.clone().into());
    Stanza::new(kind, Some(from), Some(to), event.to_bytes(""))
}

/// Adds to an event that is sent late the time of the publication, in microseconds since 1970.
pub(super) fn add_delay(event: &mut Stanza, time: u64) {
    let stamp = date::utc_millis(system_time(Duration::from_micros(time)));
    let delay = Element::new("delay", DELAY).attr("stamp", stamp).to_bytes("");
    event.payload = [event.payload.clone(), delay].concat().into();
}

/// Answer to a publication (XEP-0060 §7.1.2).
pub fn publish_result(node: &str, id: &str) -> Bytes {
    let item = Element::new("item", PUBSUB).attr("id", id);
    let publish = Element::new("publish", PUBSUB).attr("node", node).child(item);
    Element::new("pubsub", PUBSUB).child(publish).to_bytes("")
}

/// An answer with this content, and with the description of a page if there is one.
pub(super) fn answer(content: Element, set: Option<Element>) -> Bytes {
    let pubsub = Element::new("pubsub", &content.ns).child(content);
    set.into_iter().fold(pubsub, Element::child).to_bytes("")
}

/// The entry for a node in the list of the nodes of `address` (§5.2).
pub(crate) fn disco_item(address: &BareJid, node: &str, options: &NodeOptions) -> Element {
    let item = Element::new("item", DISCO_ITEMS).attr("jid", address.as_str()).attr("node", node);
    if options.title.is_empty() { item } else { item.attr("name", options.title.as_str()) }
}

/// A `<subscription/>` in the namespace `ns`.
pub(super) fn subscription(ns: &str, node: &str, jid: &Jid, state: &str) -> Element {
    let element = Element::new("subscription", ns).attr("node", node).attr("jid", jid.as_str());
    element.attr("subscription", state)
}

/// The answer to a request for items (§6.5.3) of a node of `address`.
pub(super) fn items(
    address: &BareJid,
    (node, options): (&str, &NodeOptions),
    items: &[(String, Item)],
    set: Option<Element>,
) -> Bytes {
    let mut out = format!("<pubsub xmlns='{PUBSUB}'>").into_bytes();
    open_tag("items", "node", node, &mut out);
    for (id, entry) in items {
        item(id, entry.shown_publisher(address, options), &entry.payload, &mut out);
    }
    out.extend_from_slice(b"</items>");
    set.into_iter().for_each(|set| set.write(PUBSUB, &mut out));
    out.extend_from_slice(b"</pubsub>");
    out.into()
}

/// The size of `text` as the value of an attribute.
pub(super) fn escaped_bytes(text: &str) -> usize {
    let mut escaped = Vec::new();
    escape_attribute(text, &mut escaped);
    escaped.len()
}

fn item(id: &str, publisher: Option<&BareJid>, payload: &Bytes, out: &mut Vec<u8>) {
    out.extend_from_slice(b"<item");
    write_attribute("id", id, out);
    if let Some(publisher) = publisher {
        write_attribute("publisher", publisher.as_str(), out);
    }
    out.push(b'>');
    out.extend_from_slice(payload);
    out.extend_from_slice(b"</item>");
}

fn open_tag(name: &str, attribute: &str, value: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(format!("<{name} {attribute}='").as_bytes());
    escape_attribute(value, out);
    out.extend_from_slice(b"'>");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(event: NodeEvent<'_>, inside: &str) {
        let account = BareJid::parse("a@b").expect("an address");
        let written = super::event(&account, "n'", event).write();
        let expected = format!(
            "<message from='a@b' type='headline'><event xmlns='{PUBSUB_EVENT}'>{inside}</event>\
             </message>"
        );
        assert_eq!(String::from_utf8_lossy(&written), expected);
        assert!(Stanza::parse_bytes(written).is_ok(), "the stanza is valid");
    }

    #[test]
    fn events_contain_the_unchanged_payload() {
        let payload = Bytes::from_static(b"<p:a xmlns:p=\"u\"> &lt;</p:a>");
        check(
            NodeEvent::Published("1&", &payload),
            "<items node='n&apos;'><item id='1&amp;'><p:a xmlns:p=\"u\"> &lt;</p:a></item></items>",
        );
        let ids = ["1".to_owned(), "2".to_owned()];
        check(
            NodeEvent::Retracted(&ids),
            "<items node='n&apos;'><retract id='1'></retract><retract id='2'></retract></items>",
        );
        check(NodeEvent::Purged, "<purge node='n&apos;'></purge>");
        check(NodeEvent::Deleted(None), "<delete node='n&apos;'></delete>");
    }

    #[test]
    fn large_event_for_many_has_no_payload() {
        let account = BareJid::parse("a@b").expect("an address");
        let payload = Bytes::from(format!("<a xmlns='u'>{}</a>", "x".repeat(100_000)));
        let event = event(&account, "n", NodeEvent::PublishedBy("1", &payload, &account));
        assert_eq!(event_for(&event, 100, 12 << 20), event);
        let items = "<items node='n'><item id='1' publisher='a@b'/></items>";
        let expected = format!("<event xmlns='{PUBSUB_EVENT}'>{items}</event>");
        assert_eq!(event_for(&event, 1_000, 12 << 20).payload, expected);
    }
}
