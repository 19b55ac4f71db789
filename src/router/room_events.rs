//! Builds and reads the events in which a room sends stanzas to its subscribers (ejabberd's MUC/Sub). No I/O.

use bytes::Bytes;
use jabiru_session_manager::description::Description;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, MUC_USER, PUBSUB_EVENT};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem;

use crate::archive::stanza_id::find_stanza_id;

/// The common prefix of the pubsub node names in MUC/Sub events.
pub const NODE_PREFIX: &str = "urn:xmpp:mucsub:nodes:";

/// The beginning of the payload of every MUC/Sub event, up to and including [`NODE_PREFIX`].
const START: &str =
    "<event xmlns='http://jabber.org/protocol/pubsub#event'><items node='urn:xmpp:mucsub:nodes:";

const END: &[u8] = b"</item></items></event>";

/// The namespace declaration that is inserted after the name of a stanza inside an event.
const CLIENT_DECLARATION: &[u8] = b" xmlns='jabber:client'";

const NO_STORE: &[u8] = b"<no-store xmlns='urn:xmpp:hints'/>";
const NO_ARCHIVE: &[u8] = b"<no-permanent-store xmlns='urn:xmpp:hints'/>";

/// Builds a MUC/Sub event without `to`. `node` is the part of the node's name after [`NODE_PREFIX`]. `item`
/// is an element with its namespace, or a serialised message or presence without `to`.
pub fn event(room: &BareJid, node: &str, id: &str, item: &[u8]) -> Stanza {
    let item_tag = Element::new("item", CLIENT).attr("id", id).to_bytes(CLIENT);
    let item_tag = item_tag.strip_suffix(b"/>").unwrap_or(&item_tag);
    let mut payload = [START.as_bytes(), node.as_bytes(), b"'>", item_tag, b">"].concat();
    let names = [&b"<message"[..], b"<presence"];
    match names.into_iter().find_map(|name| Some((name, item.strip_prefix(name)?))) {
        Some((name, rest)) => payload.extend([name, CLIENT_DECLARATION, rest].concat()),
        None => payload.extend_from_slice(item),
    }
    payload.extend_from_slice(END);
    let from = Some(room.clone().into());
    let event = Stanza::new(Kind::Message(MessageType::Normal), from, None, payload.into());
    Stanza { id: Some(id.into()), ..event }
}

/// Whether a stanza has the form of a MUC/Sub [`event`]. It must be from a bare address, as a room's are.
pub fn is_event(stanza: &Stanza) -> bool {
    stanza.kind == Kind::Message(MessageType::Normal)
        && stanza.payload.starts_with(START.as_bytes())
        && stanza.from.as_ref().is_some_and(|from| from.resource().is_none())
}

/// The message inside a MUC/Sub [`event`]. `None` for any other stanza.
pub fn message_in(stanza: &Stanza) -> Option<Stanza> {
    let payload = is_event(stanza).then_some(&stanza.payload)?;
    let start = memmem::find(payload, CLIENT_DECLARATION)?;
    payload.get(..start)?.strip_suffix(b"<message")?;
    let rest = payload.get(start + CLIENT_DECLARATION.len()..memmem::rfind(payload, END)?)?;
    Stanza::parse_bytes([b"<message", rest].concat().into()).ok()
}

/// Returns the groupchat message inside an event that another server has written. Returns `None` for any
/// other stanza, if the message is not from the room that sent the event, or if the recipient is its author.
pub(crate) fn foreign_message_in(stanza: &Stanza) -> Option<Stanza> {
    let room = stanza.from.as_ref()?;
    if stanza.kind != Kind::Message(MessageType::Normal) || room.resource().is_some() {
        return None;
    }
    memmem::find(&stanza.payload, NODE_PREFIX.as_bytes())?;
    let children = stanza.elements().ok()?;
    let event = children.iter().find(|child| child.is("event", PUBSUB_EVENT))?;
    let items = event.find("items", PUBSUB_EVENT)?;
    let node = items.attribute("node")?.strip_prefix(NODE_PREFIX)?;
    let inner = items.find("item", PUBSUB_EVENT)?.find("message", CLIENT)?;
    let author = inner.find("x", MUC_USER).and_then(|x| x.find("item", MUC_USER)?.attribute("jid"));
    let author = author.and_then(|author| Jid::parse(author).ok());
    let recipient = stanza.to.as_ref().map(Jid::bare_str);
    let message = Stanza::parse_bytes(inner.to_bytes(CLIENT)).ok()?;
    let is_news = node == "messages"
        && message.kind == Kind::Message(MessageType::Groupchat)
        && message.from.as_ref().is_some_and(|from| from.bare_str() == room.as_str())
        && author.is_none_or(|author| Some(author.bare_str()) != recipient);
    is_news.then_some(message)
}

/// Returns `event` with `to` set to the subscriber `account`, also in the stanza inside the event.
pub fn addressed(event: &Stanza, account: &BareJid) -> Stanza {
    let to = Element::new("a", CLIENT).attr("to", account.as_str()).to_bytes(CLIENT);
    let to = to.strip_prefix(b"<a").and_then(|to| to.strip_suffix(b"/>")).unwrap_or_default();
    let end = memmem::find(&event.payload, CLIENT_DECLARATION);
    let parts = end.and_then(|at| event.payload.split_at_checked(at + CLIENT_DECLARATION.len()));
    let payload = match parts {
        Some((before, after)) => [before, to, after].concat().into(),
        None => event.payload.clone(),
    };
    Stanza { to: Some(account.clone().into()), payload, ..event.clone() }
}

/// Marks the MUC/Sub event of a message that the room does not archive. If a subscriber has no session, such
/// an event goes to the mailbox like a chat message. It goes to no archive.
pub fn for_mailboxes(event: &Stanza) -> Stanza {
    Stanza { payload: [&event.payload, NO_ARCHIVE].concat().into(), ..event.clone() }
}

/// Like [`addressed`], for a session of this server. Unless the event is marked by [`for_mailboxes`], adds a
/// hint against offline storage, which is not needed because the room's archive has the message.
pub fn for_session(event: &Stanza, account: &BareJid) -> Stanza {
    let event = addressed(event, account);
    if event.payload.ends_with(NO_ARCHIVE) {
        return event;
    }
    Stanza { payload: [&event.payload, NO_STORE].concat().into(), ..event }
}

/// Adds the author's real address to a serialised message. Occupants learn that address from the author's
/// presence, but subscribers do not.
pub fn with_author(message: &Bytes, author: &str) -> Bytes {
    let Some(open) = message.strip_suffix(b"</message>") else { return message.clone() };
    let x = Element::new("x", MUC_USER).child(Element::new("item", MUC_USER).attr("jid", author));
    [open, &x.to_bytes(CLIENT), b"</message>"].concat().into()
}

/// The id that `room` has given to the message with these children (XEP-0359).
pub fn stanza_id<'a>(children: &'a [Element], room: &BareJid) -> Option<&'a str> {
    find_stanza_id(children, room.as_str())?.attribute("id")
}

/// Whether a groupchat message with these children sets the room's subject (XEP-0045 §8.1).
pub fn is_subject(children: &[Element]) -> bool {
    Description::of_children(children).sets_subject()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_event_counts_only_with_a_message_of_its_room() {
        let has_message = |from: &str, kind: &str, author: &str| {
            let text = format!(
                "<message from='hall@far' to='bob@here/phone'><event xmlns='{PUBSUB_EVENT}'>\
                 <items node='{NODE_PREFIX}messages'><item>\
                 <message xmlns='{CLIENT}' from='{from}' type='{kind}'><body>one</body>\
                 <x xmlns='{MUC_USER}'><item jid='{author}'/></x></message>\
                 </item></items></event></message>"
            );
            foreign_message_in(&Stanza::parse_bytes(text.into()).expect("a stanza")).is_some()
        };
        assert!(has_message("hall@far/Ann", "groupchat", "ann@far/desk"));
        assert!(!has_message("team@here/Ann", "groupchat", "ann@far/desk"));
        assert!(!has_message("hall@far/Ann", "chat", "ann@far/desk"));
        assert!(!has_message("hall@far/Bob", "groupchat", "bob@here/desk"));
    }
}
