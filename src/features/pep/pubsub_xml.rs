//! Writes PubSub answers and notifications (XEP-0060) as XML; payloads are inserted unchanged. No
//! I/O.

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xml::escape::{escape_attribute, write_attribute};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, PUBSUB, PUBSUB_EVENT, RESULT_SET};
use jabiru_xmpp::stanza::Stanza;

use crate::pep::options::PepNodeOptions;
use crate::pep::request::ItemPage;
use crate::pep::store::PepItem;

/// Maximum total size in bytes of the items in one answer. Clients can request the remaining items
/// separately (XEP-0060 §6.5.4). The first item is always included, whatever its size. The value is
/// half the default of `[c2s] outbox_bytes_max`.
pub(super) const ANSWER_BYTES_MAX: usize = 512 << 10;

/// Maximum total size of the copies that one cluster node makes of an event, for its own clients or
/// for other servers. Above it, recipients get only the item's id, and fetch the item if they want
/// it. Refusing the publication instead would let strangers prevent it by subscribing.
const COPIES_BYTES_MAX: usize = 12 << 20;

/// A change of a PEP node that clients are notified of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PepEvent<'a> {
    /// An item with this id and this payload was published.
    Published(&'a str, &'a Bytes),
    /// The same, and the item names the account as its publisher.
    PublishedByAccount(&'a str, &'a Bytes),
    /// The items with these ids were removed.
    Retracted(&'a [String]),
    /// All items were removed.
    Purged,
    /// The node was deleted.
    Deleted,
}

impl<'a> PepEvent<'a> {
    /// The publication of an item in a node with this configuration.
    pub fn published(options: &PepNodeOptions, id: &'a str, payload: &'a Bytes) -> Self {
        match options.names_publisher {
            true => Self::PublishedByAccount(id, payload),
            false => Self::Published(id, payload),
        }
    }
}

/// The message that notifies clients of a change (XEP-0060 §7.1.2.1, §7.2.2.1, §8.4, §8.5), without
/// a recipient.
pub fn event(account: &BareJid, node: &str, event: PepEvent<'_>) -> Stanza {
    let mut out = format!("<event xmlns='{PUBSUB_EVENT}'>").into_bytes();
    match event {
        PepEvent::Published(id, payload) | PepEvent::PublishedByAccount(id, payload) => {
            let publisher = matches!(event, PepEvent::PublishedByAccount(..)).then_some(account);
            open_tag("items", "node", node, &mut out);
            item(id, publisher, payload, &mut out);
            out.extend_from_slice(b"</items>");
        }
        PepEvent::Retracted(ids) => {
            open_tag("items", "node", node, &mut out);
            for id in ids {
                open_tag("retract", "id", id, &mut out);
                out.extend_from_slice(b"</retract>");
            }
            out.extend_from_slice(b"</items>");
        }
        PepEvent::Purged => {
            open_tag("purge", "node", node, &mut out);
            out.extend_from_slice(b"</purge>");
        }
        PepEvent::Deleted => {
            open_tag("delete", "node", node, &mut out);
            out.extend_from_slice(b"</delete>");
        }
    }
    out.extend_from_slice(b"</event>");
    let from = Some(account.clone().into());
    Stanza::new(Kind::Message(MessageType::Headline), from, None, out.into())
}

/// The form in which `event` is sent to this many recipients: without the payload of its item if
/// the copies would exceed [`COPIES_BYTES_MAX`] (XEP-0060 §7.1.2.2).
pub(super) fn event_for(event: &Stanza, recipients: usize) -> Stanza {
    if event.payload.len() * recipients <= COPIES_BYTES_MAX {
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

/// The message that tells an account of a new or ended subscription to its node (XEP-0060 §8.8.4).
/// `state` is `subscribed` or `none`.
pub(super) fn subscription_event(account: &BareJid, node: &str, jid: &Jid, state: &str) -> Stanza {
    let subscription = Element::new("subscription", PUBSUB_EVENT).attr("node", node);
    let subscription = subscription.attr("jid", jid.as_str()).attr("subscription", state);
    let payload = Element::new("event", PUBSUB_EVENT).child(subscription).to_bytes("");
    let account: Jid = account.clone().into();
    Stanza::new(Kind::Message(MessageType::Headline), Some(account.clone()), Some(account), payload)
}

/// Answer to a publication (XEP-0060 §7.1.2).
pub fn publish_result(node: &str, id: &str) -> Bytes {
    let item = Element::new("item", PUBSUB).attr("id", id);
    let publish = Element::new("publish", PUBSUB).attr("node", node).child(item);
    Element::new("pubsub", PUBSUB).child(publish).to_bytes("")
}

/// Answer to a subscription (XEP-0060 §6.1.2).
pub fn subscribe_result(node: &str, jid: &Jid) -> Bytes {
    Element::new("pubsub", PUBSUB).child(subscription(node, jid)).to_bytes("")
}

/// Builds the answer to a request for subscriptions (XEP-0060 §5.6). Each entry of `all` is the
/// name of a PEP node and a subscriber's address.
pub fn subscriptions(all: &[(String, Jid)]) -> Bytes {
    let all = all.iter().map(|(node, jid)| subscription(node, jid));
    let list = all.fold(Element::new("subscriptions", PUBSUB), Element::child);
    Element::new("pubsub", PUBSUB).child(list).to_bytes("")
}

fn subscription(node: &str, jid: &Jid) -> Element {
    let element = Element::new("subscription", PUBSUB).attr("node", node).attr("jid", jid.as_str());
    element.attr("subscription", "subscribed")
}

/// Builds the answer to a request for items (§6.5.3). `items` are the requested items: by default,
/// all items of the PEP node. `page` selects a range of them. Each names `publisher`, if any.
///
/// The answer contains at most `items_max` items and `ANSWER_BYTES_MAX` bytes. A range that does
/// not fit is cut at its end, or at its start if the client pages backwards (`page.before`). If the
/// answer has only a part of `items`, it also states the total, `items.len()`.
///
/// # Errors
///
/// Returns `item-not-found` if `page` refers to an item that does not exist, for example because it
/// was removed after the client fetched the previous page (XEP-0059 §2.4).
pub fn items(
    node: &str,
    publisher: Option<&BareJid>,
    items: &[(String, PepItem)],
    items_max: Option<usize>,
    page: &ItemPage,
) -> Result<Bytes, StanzaCondition> {
    let index_of = |id: &String| {
        let index = items.iter().position(|(other, _)| other == id);
        index.ok_or(StanzaCondition::ItemNotFound)
    };
    let after = page.after.as_ref().map(index_of).transpose()?;
    let before = page.before.as_ref().filter(|id| !id.is_empty()).map(index_of).transpose()?;
    let (from, until) = (after.map_or(0, |after| after + 1), before.unwrap_or(items.len()));
    let wanted = items.get(from..until).unwrap_or_default();
    let limit = items_max.unwrap_or(usize::MAX);
    let from = match page.before.is_some() {
        true => from + wanted.len() - fitting_count(wanted.iter().rev().take(limit), publisher),
        false => from,
    };
    let wanted = items.get(from..until).unwrap_or_default();
    let page =
        wanted.get(..fitting_count(wanted.iter().take(limit), publisher)).unwrap_or_default();
    let mut out = format!("<pubsub xmlns='{PUBSUB}'>").into_bytes();
    open_tag("items", "node", node, &mut out);
    page.iter().for_each(|(id, entry)| item(id, publisher, &entry.payload, &mut out));
    out.extend_from_slice(b"</items>");
    // with a limit of 0, the client asks for the number of items (XEP-0059 §2.7)
    if page.len() < items.len() || items_max == Some(0) {
        let part = |name, text: String| Element::new(name, RESULT_SET).text(text);
        let mut set = Element::new("set", RESULT_SET);
        if let (Some((first, _)), Some((last, _))) = (page.first(), page.last()) {
            set = set
                .child(part("first", first.clone()).attr("index", from.to_string()))
                .child(part("last", last.clone()));
        }
        set.child(part("count", items.len().to_string())).write(PUBSUB, &mut out);
    }
    out.extend_from_slice(b"</pubsub>");
    Ok(out.into())
}

/// Returns how many items from the start of `items` fit into one answer. The first item is always
/// included, whatever its size.
fn fitting_count<'a>(
    items: impl Iterator<Item = &'a (String, PepItem)>,
    publisher: Option<&BareJid>,
) -> usize {
    let mut bytes = 0;
    let fits = |(id, item): &&(String, PepItem)| {
        let is_first = bytes == 0;
        bytes += escaped_bytes(id) + item.payload.len();
        bytes += publisher.map_or(0, |publisher| publisher.as_str().len());
        is_first || bytes <= ANSWER_BYTES_MAX
    };
    items.take_while(fits).count()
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
    fn check(event: PepEvent<'_>, inside: &str) {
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
            PepEvent::Published("1&", &payload),
            "<items node='n&apos;'><item id='1&amp;'><p:a xmlns:p=\"u\"> &lt;</p:a></item></items>",
        );
        let ids = ["1".to_owned(), "2".to_owned()];
        check(
            PepEvent::Retracted(&ids),
            "<items node='n&apos;'><retract id='1'></retract><retract id='2'></retract></items>",
        );
        check(PepEvent::Purged, "<purge node='n&apos;'></purge>");
        check(PepEvent::Deleted, "<delete node='n&apos;'></delete>");
    }

    #[test]
    fn large_event_for_many_has_no_payload() {
        let account = BareJid::parse("a@b").expect("an address");
        let payload = Bytes::from(format!("<a xmlns='u'>{}</a>", "x".repeat(100_000)));
        let event = event(&account, "n", PepEvent::PublishedByAccount("1", &payload));
        assert_eq!(event_for(&event, 100), event);
        let items = "<items node='n'><item id='1' publisher='a@b'/></items>";
        let expected = format!("<event xmlns='{PUBSUB_EVENT}'>{items}</event>");
        assert_eq!(event_for(&event, 1_000).payload, expected);
    }

    #[test]
    fn ids_count_towards_the_size_of_an_answer() {
        let item = PepItem { time: 0, payload: Bytes::from_static(b"<a/>") };
        let all: Vec<_> =
            (0..500).map(|number| (format!("{number:&>3000}"), item.clone())).collect();
        let answer = items("n", None, &all, None, &ItemPage::default()).expect("no item is named");
        assert!(answer.len() < ANSWER_BYTES_MAX + (40 << 10), "{}", answer.len());
    }

    /// Checks which of the items `a` to `e` an answer contains if each has this size, and whether
    /// the answer says that there are more.
    #[track_caller]
    fn check_items(
        size: usize,
        items_max: Option<usize>,
        (after, before): (Option<&str>, Option<&str>),
        expected: (&str, bool),
    ) {
        let payload = Bytes::from(vec![b'x'; size]);
        let item = PepItem { time: 0, payload };
        let all: Vec<_> = ["a", "b", "c", "d", "e"].map(|id| (id.to_owned(), item.clone())).into();
        let page = ItemPage { after: after.map(Into::into), before: before.map(Into::into) };
        let text = items("n", None, &all, items_max, &page).expect("the named items exist");
        let answer = Element::parse(&text, "").expect("an element");
        let list = answer.find("items", PUBSUB).expect("items");
        let ids: String = list.elements().filter_map(|item| item.attribute("id")).collect();
        let count = answer.find("set", RESULT_SET).and_then(|set| set.find("count", RESULT_SET));
        assert_eq!((ids.as_str(), count.is_some()), expected);
        assert!(count.is_none_or(|count| count.own_text() == "5"));
    }

    #[test]
    fn items_answer_is_limited() {
        let (all, after) = ((None, None), |id| (Some(id), None));
        check_items(1, None, all, ("abcde", false));
        check_items(1, Some(2), all, ("ab", true));
        check_items(1, Some(2), after("b"), ("cd", true));
        check_items(1, None, after("e"), ("", true));
        check_items(1, Some(0), all, ("", true));
        check_items(200 << 10, None, all, ("ab", true));
        check_items(200 << 10, None, after("b"), ("cd", true));
        check_items(ANSWER_BYTES_MAX + 1, None, all, ("a", true));
        let missing = ItemPage { after: Some("a".into()), before: None };
        assert_eq!(items("n", None, &[], None, &missing), Err(StanzaCondition::ItemNotFound));
        let empty = items("n", None, &[], Some(0), &ItemPage::default()).expect("no item is named");
        assert!(String::from_utf8_lossy(&empty).contains("<count>0</count>"));
    }

    #[test]
    fn items_are_paged_backwards() {
        let before = |id| (None, Some(id));
        check_items(1, Some(2), before(""), ("de", true));
        check_items(1, Some(2), before("d"), ("bc", true));
        check_items(1, Some(2), before("b"), ("a", true));
        check_items(1, None, before(""), ("abcde", false));
        check_items(1, Some(1), (Some("a"), Some("d")), ("c", true));
        check_items(1, None, (Some("d"), Some("b")), ("", true));
        check_items(200 << 10, None, before(""), ("de", true));
        let missing = ItemPage { after: None, before: Some("a".into()) };
        assert_eq!(items("n", None, &[], None, &missing), Err(StanzaCondition::ItemNotFound));
    }
}
