//! The rules for which messages are worth archiving. No I/O.

use std::sync::LazyLock;

use jabiru_session_manager::description::{Description, Part};
use jabiru_xml::element::Element;
use jabiru_xml::view::Inspect;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::RETRACTION;
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::Finder;

/// Whether a one-to-one message is worth archiving: see [`Description::is_archived`].
pub fn is_archivable(message: &Stanza) -> bool {
    is_conversation(message.kind)
        && (is_plain_text(message) || Description::of(message).is_archived())
}

/// Whether a message begins with a body and cannot have a hint that forbids archives. This is faster than
/// parsing. Searching the bytes is safe, because names of elements cannot be written with character
/// references.
fn is_plain_text(message: &Stanza) -> bool {
    static NEGATIVE_HINT: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("no-"));
    message.extra.is_empty()
        && message.payload.starts_with(b"<body>")
        && NEGATIVE_HINT.find(&message.payload).is_none()
}

/// Whether a message to all occupants of a room is worth archiving. The rules are those for
/// one-to-one messages; in addition, changes of the room's subject are archived (XEP-0313 §6.1.2).
pub fn is_archivable_in_room(message: &Stanza) -> bool {
    Description::of(message).is_archived_in_room()
}

/// Returns the child whose `id` names the retracted message (XEP-0424, also in its form before version 0.4).
pub fn retraction<E: Inspect>(children: &[E]) -> Option<&E> {
    let retraction = children.iter().find(|element| element.is("retract", RETRACTION));
    retraction.or_else(|| children.iter().find(|element| Part::of(*element) == Part::Retraction))
}

/// If a message is a retraction, returns the id that it retracts. `children` are the message's elements.
pub fn retracted_id(children: &[Element]) -> Option<&str> {
    retraction(children)?.attribute("id")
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
