//! Decides whether a message for an offline account is stored (XEP-0160 §3, XEP-0334 §4).

use jabiru_accounts::guests::is_guest;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;

use crate::description::{Description, Part};
use crate::session::ARCHIVE_RESULT_START;

/// What happens to a message for an offline account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfflineDecision {
    /// The message is stored.
    Store,
    /// The message is returned to its sender as an error.
    Bounce,
    /// The message is dropped.
    Ignore,
}

/// Whether a message is a result of an archive query (XEP-0313). It is for the session that has asked:
/// no other device gets it, and it is never stored.
pub fn is_query_result(stanza: &Stanza) -> bool {
    stanza.kind == Kind::Message(MessageType::Normal)
        && stanza.payload.starts_with(ARCHIVE_RESULT_START)
        && stanza.from.as_ref().is_some_and(|archive| archive.resource().is_none())
}

/// Decides what happens to a message. Messages without a body (receipts, keys, invitations) are
/// stored as well, unless they contain only a chat state.
pub fn decide_offline(stanza: &Stanza) -> OfflineDecision {
    match decide_by_content(stanza) {
        // a guest has no offline store
        OfflineDecision::Store if stanza.to.as_ref().is_some_and(|to| is_guest(to.as_str())) => {
            OfflineDecision::Bounce
        }
        decision => decision,
    }
}

fn decide_by_content(stanza: &Stanza) -> OfflineDecision {
    match stanza.kind {
        _ if is_query_result(stanza) => return OfflineDecision::Ignore,
        Kind::Message(MessageType::Chat | MessageType::Normal) => {}
        Kind::Message(MessageType::Groupchat) => return OfflineDecision::Bounce,
        _ => return OfflineDecision::Ignore,
    }
    let description = Description::of(stanza);
    // `no-permanent-store` forbids archives, not the offline store (XEP-0334 §4.1)
    if !description.has(Part::NoStore) && description.is_worth_keeping() {
        OfflineDecision::Store
    } else if description.has_body() || description.has(Part::File) {
        OfflineDecision::Bounce
    } else {
        OfflineDecision::Ignore
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[track_caller]
    fn check(kind: MessageType, payload: &'static str, expected: OfflineDecision) {
        let payload = Bytes::from_static(payload.as_bytes());
        let stanza = Stanza::new(Kind::Message(kind), None, None, payload);
        assert_eq!(decide_offline(&stanza), expected, "{:?}", stanza.payload);
    }

    #[test]
    fn messages_with_content_are_stored_offline() {
        use MessageType::{Chat, Error, Groupchat, Headline, Normal};
        check(Chat, "<body>hi</body>", OfflineDecision::Store);
        check(Normal, "<body>hi</body>", OfflineDecision::Store);
        check(Normal, "<x xmlns='jabber:x:conference' jid='a@b'/>", OfflineDecision::Store);
        check(Chat, "<received xmlns='urn:xmpp:receipts' id='1'/>", OfflineDecision::Store);
        check(Headline, "<body>hi</body>", OfflineDecision::Ignore);
        check(Groupchat, "<body>hi</body>", OfflineDecision::Bounce);
        check(Error, "<body>hi</body>", OfflineDecision::Ignore);
        check(Chat, "", OfflineDecision::Ignore);
        let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/><thread>t</thread>";
        check(Chat, typing, OfflineDecision::Ignore);
    }

    #[test]
    fn prefix_declared_in_the_message_tag_is_resolved() {
        let payload = Bytes::from_static(b"<r:received id='1'/>");
        let stanza = Stanza::new(Kind::Message(MessageType::Chat), None, None, payload);
        let extra = Bytes::from_static(b" xmlns:r='urn:xmpp:receipts'");
        assert_eq!(decide_offline(&Stanza { extra, ..stanza }), OfflineDecision::Store);
    }

    #[test]
    fn processing_hints_decide_about_offline_storage() {
        let chat = MessageType::Chat;
        check(chat, "<body>x</body><no-store xmlns='urn:xmpp:hints'/>", OfflineDecision::Bounce);
        let not_permanent = "<body>x</body><no-permanent-store xmlns='urn:xmpp:hints'/>";
        check(chat, not_permanent, OfflineDecision::Store);
        check(chat, "<no-store xmlns='urn:xmpp:hints'/><a xmlns='u'/>", OfflineDecision::Ignore);
        check(chat, "<store xmlns='urn:xmpp:hints'/>", OfflineDecision::Store);
        check(chat, "<no-copy xmlns='urn:xmpp:hints'/>", OfflineDecision::Ignore);
    }
}
