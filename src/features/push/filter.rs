//! Decides whether a message deserves a push notification. Texts, calls and invitations do. Typing
//! notifications and read markers do not. No I/O.

use jabiru_router::archive::content::{is_about_call, is_user_content};
use jabiru_xml::element::Element;
use jabiru_xmpp::kind::{IqType, Kind, MessageType};
use jabiru_xmpp::namespaces::{CARBONS, CLIENT, FORWARD, JINGLE};
use jabiru_xmpp::stanza::Stanza;

/// How soon a client has to hear of a stanza.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// It may share a later notification.
    Message,
    /// The phone has to ring, or to stop ringing.
    Call,
}

/// Returns `None` if the user should not be notified of this stanza. A carbon copy (XEP-0280) is
/// judged by the original message that it contains. Of what the account itself has sent, only the
/// answer to a call counts.
pub(super) fn urgency_of(stanza: &Stanza) -> Option<Urgency> {
    let elements = stanza.elements().unwrap_or_default();
    match stanza.kind {
        Kind::Message(MessageType::Chat | MessageType::Normal) => {}
        Kind::Message(MessageType::Groupchat) => {
            return elements.iter().filter_map(urgency_of_received).max();
        }
        Kind::Iq(IqType::Set) => {
            let jingle = elements.iter().find(|one| one.is("jingle", JINGLE))?;
            return Some(match jingle.attribute("action") {
                Some("session-initiate" | "session-terminate") => Urgency::Call,
                // a call has many of these, which must not delay its end
                _ => Urgency::Message,
            });
        }
        _ => return None,
    }
    let Some(copy) = elements.iter().find(|one| one.ns == CARBONS && one.name != "private") else {
        return elements.iter().filter_map(urgency_of_received).max();
    };
    let mut original = copy.find("forwarded", FORWARD)?.find("message", CLIENT)?.elements();
    if copy.name == "received" {
        return original.filter_map(urgency_of_received).max();
    }
    original
        .any(|one| {
            is_about_call(one) && matches!(one.name.as_str(), "proceed" | "accept" | "reject")
        })
        .then_some(Urgency::Call)
}

fn urgency_of_received(element: &Element) -> Option<Urgency> {
    if is_about_call(element) && matches!(element.name.as_str(), "propose" | "invite" | "retract") {
        return Some(Urgency::Call);
    }
    is_user_content(element).then_some(Urgency::Message)
}

#[cfg(test)]
mod tests {
    use MessageType::{Chat, Error, Groupchat, Headline, Normal};

    use super::*;

    #[track_caller]
    fn check(kind: MessageType, payload: &str, expected: bool) {
        let payload = bytes::Bytes::from(payload.to_owned());
        let message = Stanza::new(Kind::Message(kind), None, None, payload);
        assert_eq!(urgency_of(&message).is_some(), expected, "{kind:?}: {:?}", message.payload);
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
        check(Chat, "<retract xmlns='urn:xmpp:jingle-message:0' id='1'/>", true);
        check(Groupchat, "<invite xmlns='urn:xmpp:call-invites:0' id='1'/>", true);
        check(Groupchat, "<left xmlns='urn:xmpp:call-invites:0' id='1'/>", false);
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
        check(Chat, &copy("sent", "<proceed xmlns='urn:xmpp:jingle-message:0' id='1'/>"), true);
        check(Chat, &copy("sent", "<body>hi</body>"), false);
        check(Chat, "<body>hi</body><private xmlns='urn:xmpp:carbons:2'/>", true);
    }
}
