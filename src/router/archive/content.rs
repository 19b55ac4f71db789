//! The rules for which messages are worth archiving. Pure functions.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::LazyLock;

use jabiru_xml::element::Element;
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{
    CALL_INVITES, CALLS, CHAT_MARKERS, CLIENT, CONFERENCE, FASTENING, HINTS, MUC_USER, OLD_OPENPGP,
    OLD_RETRACTION, OPENPGP, REACTIONS, RECEIPTS, RETRACTION,
};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::Finder;

/// Fallback indications (XEP-0428).
const FALLBACK: &str = "urn:xmpp:fallback:0";

/// Replies (XEP-0461). Their fallback quotes another message, which may have been removed.
const REPLY: &str = "urn:xmpp:reply:0";

/// Whether a one-to-one message is worth archiving (XEP-0313 §6.1, XEP-0334 §4): true for texts
/// (encrypted or not), invitations, calls, retractions, reactions, receipts and read markers, but
/// not for typing notifications.
pub fn is_archivable(message: &Stanza) -> bool {
    is_conversation(message.kind)
        && (is_plain_text(message) || message.inspect(has_archivable_content) == Ok(true))
}

/// Whether a message begins with a body and cannot have a hint that forbids archives. That is faster
/// to see than its elements, whose names cannot be written with character references.
fn is_plain_text(message: &Stanza) -> bool {
    static NEGATIVE_HINT: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("no-"));
    message.extra.is_empty()
        && message.payload.starts_with(b"<body>")
        && NEGATIVE_HINT.find(&message.payload).is_none()
}

/// Whether a message to all occupants of a room is worth archiving. The rules are those for
/// one-to-one messages; in addition, changes of the room's subject are archived (XEP-0313 §6.1.2).
pub fn is_archivable_in_room(message: &Stanza) -> bool {
    message.inspect(has_content_for_room_archive) == Ok(true)
}

/// [`is_archivable_in_room`] for the children of a message.
pub fn has_content_for_room_archive(children: &[View<'_>]) -> bool {
    let has_subject = || children.iter().any(|one| one.is("subject", CLIENT));
    has_archivable_content(children) || has_subject() && !forbids_archives(children)
}

fn forbids_archives(children: &[View<'_>]) -> bool {
    children.iter().any(|one| one.is("no-store", HINTS) || one.is("no-permanent-store", HINTS))
}

fn has_archivable_content(children: &[View<'_>]) -> bool {
    let is_archived = |child: &View<'_>| {
        child.is("body", CLIENT)
            || child.is("store", HINTS)
            || is_user_content(child)
            || amends_earlier_message(child)
            || child.is("received", RECEIPTS)
            || (child.ns() == CHAT_MARKERS && child.name() != "markable")
            // the progress of a call, except ringing (XEP-0353)
            || (is_about_call(child) && child.name() != "ringing")
    };
    children.iter().any(is_archived) && !forbids_archives(children)
}

/// Whether an element is content from a user, such as a text, a call or an invitation. Returns
/// `false` for information that clients exchange automatically, such as a typing notification.
pub fn is_user_content(element: &impl Inspect) -> bool {
    let has = |name: &str| element.elements().any(|child| child.name() == name);
    match (element.name(), element.ns()) {
        ("body", CLIENT) => element.has_text(),
        // OMEMO of any version; without a payload it only exchanges keys
        ("encrypted", _) => has("payload"),
        ("openpgp", OPENPGP) | ("x", OLD_OPENPGP) => true,
        ("propose", CALLS) | ("invite", CALL_INVITES) => true,
        ("x", CONFERENCE) => true,
        ("x", MUC_USER) => has("invite"),
        _ => false,
    }
}

/// Whether an element only exchanges keys of OMEMO. A body beside it is for clients that lack OMEMO.
pub fn exchanges_keys(element: &impl Inspect) -> bool {
    element.name() == "encrypted"
        && element.elements().any(|child| child.name() == "header")
        && !is_user_content(element)
}

/// Whether an element begins, answers or ends a call (XEP-0353, XEP-0482).
pub fn is_about_call(element: &impl Inspect) -> bool {
    element.ns() == CALLS || element.ns() == CALL_INVITES
}

/// Whether an element retracts an earlier message (XEP-0424) or reacts to it (XEP-0444). Every
/// device that shows the earlier message needs it, also if it comes without a body.
pub fn amends_earlier_message(element: &impl Inspect) -> bool {
    element.is("retract", RETRACTION)
        || element.is("reactions", REACTIONS)
        || is_old_retraction(element)
}

fn is_old_retraction(element: &impl Inspect) -> bool {
    element.is("apply-to", FASTENING)
        && element.elements().any(|child| child.is("retract", OLD_RETRACTION))
}

/// The child whose `id` names the message that is retracted (XEP-0424, also before version 0.4).
pub fn retraction<E: Inspect>(children: &[E]) -> Option<&E> {
    let retraction = children.iter().find(|element| element.is("retract", RETRACTION));
    retraction.or_else(|| children.iter().find(|element| is_old_retraction(*element)))
}

/// The id of the message that a message with these children retracts.
pub fn retracted_id(children: &[Element]) -> Option<&str> {
    retraction(children)?.attribute("id")
}

/// The text of `body`, one of a message's `children`, without the quote that a reply has for clients that
/// lack XEP-0461.
pub fn text_without_quote<'a, E: Inspect + 'a>(
    body: &'a E,
    children: impl Iterator<Item = &'a E>,
) -> Cow<'a, str> {
    without_quote(body.own_text(), quote_of_reply(children).as_ref())
}

/// As [`text_without_quote`] for all bodies. There may be thousands, so the quote is sought once.
pub fn texts_without_quote<E: Inspect>(children: &[E]) -> impl Iterator<Item = Cow<'_, str>> {
    let quote = quote_of_reply(children.iter());
    let bodies = children.iter().filter(|child| child.is("body", CLIENT));
    bodies.map(move |body| without_quote(body.own_text(), quote.as_ref()))
}

fn without_quote<'a>(text: Cow<'a, str>, quote: Option<&Range<usize>>) -> Cow<'a, str> {
    let Some(quote) = quote else { return text };
    let own = text.chars().enumerate().filter(|(at, _)| !quote.contains(at));
    own.map(|(_, character)| character).collect()
}

/// The characters of the body that quote the message to which it replies.
fn quote_of_reply(mut children: impl Iterator<Item = impl Inspect>) -> Option<Range<usize>> {
    let fallback = children.find(|child| {
        child.is("fallback", FALLBACK) && child.attribute("for").as_deref() == Some(REPLY)
    })?;
    let range = fallback.elements().find(|child| child.is("body", FALLBACK))?;
    let number = |name| range.attribute(name)?.parse().ok();
    Some(number("start")?..number("end")?)
}

/// Whether this is a message of type `chat` or `normal`, the types of one-to-one conversations.
pub fn is_conversation(kind: Kind) -> bool {
    matches!(kind, Kind::Message(MessageType::Chat | MessageType::Normal))
}

#[cfg(test)]
mod tests {
    use MessageType::{Chat, Error, Groupchat, Headline, Normal};
    use bytes::Bytes;

    use super::*;

    #[track_caller]
    fn check(kind: MessageType, payload: &'static str, expected: bool) {
        let payload = Bytes::from_static(payload.as_bytes());
        let stanza = Stanza::new(Kind::Message(kind), None, None, payload);
        assert_eq!(is_archivable(&stanza), expected, "{kind:?} {:?}", stanza.payload);
    }

    #[test]
    fn texts_receipts_and_read_markers_are_archived() {
        check(Chat, "<body>hi</body>", true);
        check(Normal, "<body>hi</body>", true);
        check(Groupchat, "<body>hi</body>", false);
        check(Headline, "<body>hi</body>", false);
        check(Error, "<body>hi</body><error/>", false);
        check(Chat, "", false);
        check(Chat, "<received xmlns='urn:xmpp:receipts' id='1'/>", true);
        check(Chat, "<request xmlns='urn:xmpp:receipts'/>", false);
        check(Normal, "<displayed xmlns='urn:xmpp:chat-markers:0' id='1'/>", true);
        check(Chat, "<markable xmlns='urn:xmpp:chat-markers:0'/>", false);
        check(Chat, "<composing xmlns='http://jabber.org/protocol/chatstates'/>", false);
        check(Normal, "<x xmlns='jabber:x:conference' jid='a@b'/>", true);
        let by_room = "<x xmlns='http://jabber.org/protocol/muc#user'><invite from='a@b'/></x>";
        check(Normal, by_room, true);
        check(Normal, "<x xmlns='http://jabber.org/protocol/muc#user'/>", false);
        check(Normal, "<event xmlns='http://jabber.org/protocol/pubsub#event'/>", false);
    }

    #[test]
    fn calls_and_encrypted_messages_are_archived() {
        check(Chat, "<propose xmlns='urn:xmpp:jingle-message:0' id='1'/>", true);
        check(Chat, "<reject xmlns='urn:xmpp:jingle-message:0' id='1'/>", true);
        check(Chat, "<left xmlns='urn:xmpp:call-invites:0' id='1'/>", true);
        check(Chat, "<ringing xmlns='urn:xmpp:jingle-message:0' id='1'/>", false);
        check(Chat, "<encrypted xmlns='urn:xmpp:omemo:2'><payload>x</payload></encrypted>", true);
    }

    #[test]
    fn processing_hints_decide_about_archiving() {
        check(Chat, "<encrypted xmlns='urn:xmpp:omemo:2'/>", false);
        check(Chat, "<encrypted xmlns='urn:xmpp:omemo:2'/><store xmlns='urn:xmpp:hints'/>", true);
        check(Chat, "<body>x</body><no-store xmlns='urn:xmpp:hints'/>", false);
        check(Chat, "<body>x</body><no-permanent-store xmlns='urn:xmpp:hints'/>", false);
        check(Chat, "<no-store xmlns='urn:xmpp:hints'/><store xmlns='urn:xmpp:hints'/>", false);
        check(Groupchat, "<body>x</body><store xmlns='urn:xmpp:hints'/>", false);
        check(Chat, "<body>x</body><no-copy xmlns='urn:xmpp:hints'/>", true);
        check(Chat, "<body>x</body><no-store xmlns='urn:xmpp&#58;hints'/>", false);
    }

    #[test]
    fn room_archives_contain_subjects() {
        for (payload, expected) in [
            ("<body>hi</body>", true),
            ("<subject>tea</subject>", true),
            ("<composing xmlns='http://jabber.org/protocol/chatstates'/>", false),
            ("<body>x</body><no-store xmlns='urn:xmpp:hints'/>", false),
            ("<reactions xmlns='u'/><store xmlns='urn:xmpp:hints'/>", true),
        ] {
            let kind = Kind::Message(Groupchat);
            let stanza = Stanza::new(kind, None, None, Bytes::from_static(payload.as_bytes()));
            assert_eq!(is_archivable_in_room(&stanza), expected, "{payload}");
        }
    }
}
