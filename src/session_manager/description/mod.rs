//! Classifies messages by their content. Archives, mailboxes, carbons, rooms, notifications, webhooks and the
//! filter all use this description, instead of their own lists of elements. Pure functions.
//!
//! `part` classifies single elements, [`Description`] classifies a message by its parts, and [`texts`] finds
//! what a client might show.

mod part;
pub mod texts;

use jabiru_xml::view::{Inspect, inspect};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

pub use crate::description::part::Part;

/// The kind of a message, as its recipient sees it. If several variants apply, the first one is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// Offers or withdraws a call. Other steps of a call count too, if the message has no other content.
    Call,
    /// A retraction or a reaction. Its body is a fallback for clients that do not support them.
    Amendment,
    /// An invitation to a room.
    Invitation,
    /// A file, or the offer of one.
    File,
    /// A text message, encrypted or not. This includes corrections of earlier messages.
    Text,
    /// Content of an unknown protocol, with the hint `<store/>` (XEP-0334 §4.4).
    Application,
    /// A subject without other content.
    Subject,
    /// A message that software sends without a person's action: a chat state, receipt, marker, key exchange
    /// or event. Also unknown content without the hint `<store/>`.
    Automatic,
}

/// The [kinds of child elements](Part) that a message has. Computed in one pass, without allocation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Description {
    /// A bit for each part.
    parts: u64,
}

/// The kinds of child elements that a client shows as a message.
const CONTENT: u64 =
    bits(&[Part::Text, Part::Cipher, Part::File, Part::FileOffer, Part::Invitation]);
const UNKNOWN: u64 = bits(&[Part::Unknown, Part::UnknownCipher, Part::Rendering]);
const BODY: u64 = bits(&[Part::Text, Part::NestedText, Part::EmptyBody]);
const RINGS: u64 = bits(&[Part::CallOffer, Part::CallWithdrawal]);
const CALL_ANSWER: u64 = bits(&[Part::CallAcceptance, Part::CallRejection]);
const LASTING_CALL_STEP: u64 = RINGS | CALL_ANSWER | bits(&[Part::CallFinish, Part::CallProgress]);
const CALL_STEP: u64 = LASTING_CALL_STEP | bits(&[Part::Ringing]);
const AMENDMENT: u64 = bits(&[Part::Retraction, Part::Reaction]);
const ACKNOWLEDGEMENT: u64 = bits(&[Part::Receipt, Part::ReadMarker, Part::Marker]);
const HINT: u64 =
    bits(&[Part::Store, Part::NoStore, Part::NoPermanentStore, Part::NoCopy, Part::OtherHint]);
const TYPING: u64 = HINT | bits(&[Part::ChatState, Part::Thread]);

/// A message with one of these children is never a `MessageKind::Application`, even with unknown elements.
const AUTOMATIC: u64 = ACKNOWLEDGEMENT
    | bits(&[Part::Tombstone, Part::Event, Part::Carbon, Part::Decline, Part::NoStore]);

const fn bits(parts: &[Part]) -> u64 {
    match parts {
        [] => 0,
        [first, rest @ ..] => 1 << *first as u8 | bits(rest),
    }
}

impl Description {
    /// Describes a message. A message that cannot be parsed counts as having only unknown content.
    pub fn of(message: &Stanza) -> Self {
        if is_only_text(&message.payload) {
            return Part::Text.into();
        }
        message.inspect(|children| Self::of_children(children)).unwrap_or(Part::Unknown.into())
    }

    /// Like [`Self::of`], but takes the bytes of a whole message that this cluster has serialised.
    pub fn of_written(message: &[u8]) -> Self {
        inspect(message, CLIENT, |_, children| Self::of_children(children))
            .unwrap_or(Part::Unknown.into())
    }

    /// Describes a message, given its child elements.
    pub fn of_children(children: impl IntoIterator<Item = impl Inspect>) -> Self {
        let parts = children.into_iter().map(|child| bits(&[Part::of(&child)]));
        Self { parts: parts.fold(0, |all, part| all | part) }
    }

    /// Whether the message has this part.
    pub fn has(self, part: Part) -> bool {
        self.has_any(bits(&[part]))
    }

    fn has_any(self, parts: u64) -> bool {
        self.parts & parts != 0
    }

    /// What the message is.
    pub fn kind(self) -> MessageKind {
        if self.rings() {
            MessageKind::Call
        } else if self.is_amendment() {
            MessageKind::Amendment
        } else if self.exchanges_keys() {
            MessageKind::Automatic
        } else if self.has(Part::Invitation) {
            MessageKind::Invitation
        } else if self.has_file() {
            MessageKind::File
        } else if self.has_any(CONTENT) {
            MessageKind::Text
        } else if self.has_any(CALL_STEP) {
            MessageKind::Call
        } else if self.has_any(UNKNOWN) && self.has(Part::Store) && !self.has_any(AUTOMATIC) {
            MessageKind::Application
        } else if self.has(Part::Subject) {
            MessageKind::Subject
        } else {
            MessageKind::Automatic
        }
    }

    /// Whether a person sees a new message or call. Such a message wakes a device, and counts as unread.
    pub fn is_news(self) -> bool {
        self.has_content()
            && !matches!(self.kind(), MessageKind::Amendment | MessageKind::Automatic)
    }

    /// Whether some clients show the message as a new message or call. Unlike `is_news`, this
    /// includes a reaction or the like with a fallback body, which a client shows if it does not know the
    /// other elements.
    pub fn has_content(self) -> bool {
        self.has(Part::CallOffer) || self.has_content_besides_call()
    }

    /// As [`Self::has_content`], but the offer of a call does not count.
    pub fn has_content_besides_call(self) -> bool {
        self.has_any(CONTENT) || self.kind() == MessageKind::Application
    }

    /// Whether any client might show the message as something that its sender has written.
    pub fn may_be_shown(self) -> bool {
        self.has_content()
            || self.has_any(bits(&[Part::Subject, Part::NestedText, Part::Rendering]))
    }

    /// Whether the message has a body, also an empty one.
    pub fn has_body(self) -> bool {
        self.has_any(BODY)
    }

    /// Whether the message points to a file, or offers one.
    pub fn has_file(self) -> bool {
        self.has_any(bits(&[Part::File, Part::FileOffer]))
    }

    /// Whether the message offers or withdraws a call, so that a phone must start or stop ringing.
    pub fn rings(self) -> bool {
        self.has_any(RINGS)
    }

    /// Whether the sender takes or rejects a call.
    pub fn answers_call(self) -> bool {
        self.has_any(CALL_ANSWER)
    }

    /// Whether the message retracts an earlier one, or reacts to it. Every device that shows the
    /// earlier message needs it.
    pub fn is_amendment(self) -> bool {
        self.has_any(AMENDMENT)
    }

    /// Whether the message is a receipt or a marker, and nothing else that a person sees.
    pub fn is_acknowledgement(self) -> bool {
        self.has_any(ACKNOWLEDGEMENT) && self.kind() == MessageKind::Automatic && !self.has_body()
    }

    /// Whether the message only exchanges OMEMO keys. Any body is just a notice for clients without OMEMO.
    pub fn exchanges_keys(self) -> bool {
        self.has(Part::Keys) && !self.has(Part::Cipher)
    }

    /// Whether the message has a cipher text or keys.
    pub fn is_encrypted(self) -> bool {
        self.has_any(bits(&[Part::Cipher, Part::Keys, Part::UnknownCipher]))
    }

    /// Whether a body of the message is only a notice for clients that do not understand the rest.
    pub fn has_fallback_body(self) -> bool {
        self.is_amendment() || self.is_encrypted() || self.has(Part::EncryptionNotice)
    }

    /// Whether a message to all occupants of a room sets its subject (XEP-0045 §8.1).
    pub fn sets_subject(self) -> bool {
        self.has(Part::Subject) && !self.has_body() && !self.has(Part::Thread)
    }

    /// Whether the message is only a chat state, which the sender's next one replaces.
    pub fn is_only_chat_state(self) -> bool {
        self.has(Part::ChatState) && !self.has_any(!TYPING)
    }

    /// Whether the message is of use to a client that gets it later (XEP-0160 §3). Chat states are not.
    pub fn is_worth_keeping(self) -> bool {
        self.has(Part::Store) || self.has_any(!(TYPING | bits(&[Part::Delay])))
    }

    /// Whether the message belongs in an archive (XEP-0313 §6.1, XEP-0334 §4): all content, retractions,
    /// reactions, receipts, markers, and the steps of a call except ringing.
    pub fn is_archived(self) -> bool {
        let archived = BODY | CONTENT | AMENDMENT | ACKNOWLEDGEMENT | LASTING_CALL_STEP;
        self.has_any(archived | bits(&[Part::Store])) && !self.forbids_archives()
    }

    /// As [`Self::is_archived`] for a room, whose archive also has its subjects (XEP-0313 §6.1.2).
    pub fn is_archived_in_room(self) -> bool {
        self.is_archived() || self.has(Part::Subject) && !self.forbids_archives()
    }

    fn forbids_archives(self) -> bool {
        self.has_any(bits(&[Part::NoStore, Part::NoPermanentStore]))
    }

    /// Whether the message belongs to a conversation, whatever its type (XEP-0280 §6.1).
    pub fn is_of_conversation(self) -> bool {
        let signals = bits(&[Part::Request, Part::ChatState, Part::Decline]);
        self.has_any(BODY | AMENDMENT | ACKNOWLEDGEMENT | CALL_STEP | signals) || self.has_content()
    }
}

impl From<Part> for Description {
    fn from(part: Part) -> Self {
        Self { parts: bits(&[part]) }
    }
}

/// Whether a payload is just one `<body/>` with a text. This check is faster than parsing the payload.
fn is_only_text(payload: &[u8]) -> bool {
    let text = payload.strip_prefix(b"<body>").and_then(|rest| rest.strip_suffix(b"</body>"));
    text.is_some_and(|text| !text.is_empty() && memchr::memchr(b'<', text).is_none())
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::kind::{Kind, MessageType};

    use super::*;

    const STORE: &str = "<store xmlns='urn:xmpp:hints'/>";
    const OWN: &str = "<poll xmlns='urn:example'/>";

    fn described(payload: &str) -> Description {
        let kind = Kind::Message(MessageType::Chat);
        let message = Stanza::new(kind, None, None, payload.to_owned().into());
        let description = Description::of(&message);
        assert_eq!(description, Description::of_children(message.elements().expect("XML")));
        assert_eq!(description, Description::of_written(&message.write()));
        description
    }

    #[test]
    fn unknown_content_is_a_message_only_if_it_asks_to_be_stored_and_stands_alone() {
        use MessageKind::{Amendment, Application, Automatic, Call, Text};
        assert_eq!(described(OWN).kind(), Automatic);
        for (beside, kind) in [
            ("", Application),
            ("<body/><active xmlns='http://jabber.org/protocol/chatstates'/>", Application),
            ("<request xmlns='urn:xmpp:receipts'/>", Application),
            ("<encryption xmlns='urn:xmpp:eme:0'/>", Application),
            ("<body>a</body>", Text),
            ("<no-store xmlns='urn:xmpp:hints'/>", Automatic),
            ("<received xmlns='urn:xmpp:receipts'/>", Automatic),
            ("<displayed xmlns='urn:xmpp:chat-markers:0'/>", Automatic),
            ("<encrypted xmlns='urn:xmpp:omemo:2'><header/></encrypted>", Automatic),
            ("<event xmlns='http://jabber.org/protocol/pubsub#event'/>", Automatic),
            ("<retracted xmlns='urn:xmpp:message-retract:1'/>", Automatic),
            ("<reactions xmlns='urn:xmpp:reactions:0'/>", Amendment),
            ("<finish xmlns='urn:xmpp:jingle-message:0'/>", Call),
        ] {
            let description = described(&format!("{OWN}{beside}{STORE}"));
            assert_eq!(description.kind(), kind, "{beside}");
            assert_eq!(description.is_news(), matches!(kind, Application | Text), "{beside}");
        }
    }

    #[test]
    fn what_servers_and_clients_add_to_each_message_is_no_content() {
        let added = "<origin-id xmlns='urn:xmpp:sid:0'/><stanza-id xmlns='urn:xmpp:sid:0'/>\
                     <occupant-id xmlns='urn:xmpp:occupant-id:0'/><delay xmlns='urn:xmpp:delay'/>\
                     <archived xmlns='urn:xmpp:mam:tmp'/><thread>t</thread>\
                     <x xmlns='http://jabber.org/protocol/muc#user'/>\
                     <nick xmlns='http://jabber.org/protocol/nick'>R</nick>";
        assert_eq!(described(&format!("{added}{STORE}")).kind(), MessageKind::Automatic);
    }

    #[test]
    fn a_body_counts_however_it_is_written() {
        for (payload, part) in [
            ("<body>a</body>", Part::Text),
            ("<body xml:lang='en'>a</body>", Part::Text),
            ("<c:body xmlns:c='jabber:client'>a</c:body>", Part::Text),
            ("<body><![CDATA[a]]></body>", Part::Text),
            ("<body><b>a</b></body>", Part::NestedText),
            ("<body></body>", Part::EmptyBody),
        ] {
            assert_eq!(described(payload), part.into(), "{payload}");
        }
        assert!(described(&format!("<body>a</body>{STORE}<body>b</body>")).has(Part::Store));
    }
}
