//! Decides whether a message deserves a push notification. Texts, calls and invitations do. Typing
//! notifications and read markers do not. No I/O.

use jabiru_router::archive::content::is_user_content;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CARBONS, CLIENT, FORWARD};
use jabiru_xmpp::stanza::Stanza;

/// Whether the user should be notified of this message. A carbon copy (XEP-0280) is judged by the
/// original message that it contains. Returns false for copies of messages that the account itself
/// has sent.
pub(super) fn is_worth_push(message: &Stanza) -> bool {
    let Kind::Message(MessageType::Chat | MessageType::Normal | MessageType::Groupchat) =
        message.kind
    else {
        return false;
    };
    let elements = message.elements().unwrap_or_default();
    match elements.iter().find(|element| element.ns == CARBONS && element.name != "private") {
        Some(copy) => {
            let original = copy.find("forwarded", FORWARD);
            let original = original.and_then(|forwarded| forwarded.find("message", CLIENT));
            copy.name == "received"
                && original.is_some_and(|message| message.elements().any(is_user_content))
        }
        None => elements.iter().any(is_user_content),
    }
}

#[cfg(test)]
mod tests {
    use MessageType::{Chat, Error, Groupchat, Headline, Normal};

    use super::*;

    #[track_caller]
    fn check(kind: MessageType, payload: &str, expected: bool) {
        let payload = bytes::Bytes::from(payload.to_owned());
        let message = Stanza::new(Kind::Message(kind), None, None, payload);
        assert_eq!(is_worth_push(&message), expected, "{kind:?}: {:?}", message.payload);
    }

    #[test]
    fn texts_are_worth_a_push() {
        let body = "<body>hi</body>";
        check(Chat, body, true);
        check(Normal, body, true);
        check(Groupchat, body, true);
        check(Headline, body, false);
        check(Error, body, false);
        check(Chat, "<body/>", false);
        check(Groupchat, "<subject>hi</subject>", false);
        check(Chat, "<composing xmlns='http://jabber.org/protocol/chatstates'/>", false);
        check(Chat, "<received xmlns='urn:xmpp:receipts' id='1'/>", false);
        check(Chat, "<displayed xmlns='urn:xmpp:chat-markers:0' id='1'/>", false);
    }

    #[test]
    fn encrypted_texts_are_worth_a_push() {
        let omemo = |inside| {
            format!(
                "<encrypted xmlns='eu.siacs.conversations.axolotl'><header/>{inside}</encrypted>"
            )
        };
        check(Chat, &omemo("<payload>x</payload>"), true);
        check(Chat, &omemo(""), false);
        check(Chat, "<x xmlns='jabber:x:encrypted'>x</x>", true);
        check(Chat, "<openpgp xmlns='urn:xmpp:openpgp:0'>x</openpgp>", true);
    }

    #[test]
    fn calls_and_invitations_are_worth_a_push() {
        check(Chat, "<propose xmlns='urn:xmpp:jingle-message:0' id='1'/>", true);
        check(Chat, "<retract xmlns='urn:xmpp:jingle-message:0' id='1'/>", false);
        check(Normal, "<x xmlns='jabber:x:conference' jid='a@b'/>", true);
        let muc = "http://jabber.org/protocol/muc#user";
        check(Normal, &format!("<x xmlns='{muc}'><invite from='a@b'/></x>"), true);
        check(Normal, &format!("<x xmlns='{muc}'/>"), false);
    }

    #[test]
    fn only_received_copies_are_worth_a_push() {
        let copy = |name: &str, inside: &str| {
            format!(
                "<{name} xmlns='urn:xmpp:carbons:2'><forwarded xmlns='urn:xmpp:forward:0'>\
                 <message xmlns='jabber:client'>{inside}</message></forwarded></{name}>"
            )
        };
        check(Chat, &copy("received", "<body>hi</body>"), true);
        check(Chat, &copy("received", "<thread>1</thread>"), false);
        check(Chat, &copy("sent", "<body>hi</body>"), false);
        check(Chat, "<body>hi</body><private xmlns='urn:xmpp:carbons:2'/>", true);
    }
}
