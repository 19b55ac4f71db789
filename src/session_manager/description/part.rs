//! Lists the child elements that a message can have, and what each means. No other module has such a list.

use jabiru_xml::view::Inspect;
use jabiru_xmpp::namespaces::{
    CALL_INVITES, CALLS, CAPS, CARBONS, CHAT_MARKERS, CHAT_STATES, CLIENT, CONFERENCE, DELAY,
    DISPLAYED, FASTENING, HATS, HINTS, JINGLE, MAM, MODERATION, MUC_USER, OCCUPANT_ID,
    OLD_MODERATION, OLD_OPENPGP, OLD_RETRACTION, OPENPGP, PUBSUB_EVENT, REACTIONS, RECEIPTS,
    RETRACTION, STANZA_ID,
};

/// Fallback indications (XEP-0428).
pub(super) const FALLBACK: &str = "urn:xmpp:fallback:0";

/// Replies (XEP-0461).
pub(super) const REPLY: &str = "urn:xmpp:reply:0";

/// Jingle sessions with audio or video (XEP-0167).
const RTP: &str = "urn:xmpp:jingle:apps:rtp:1";

/// What a child element of a message means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// A body with a text.
    Text,
    /// A body that has only child elements. Clients in browsers show their texts.
    NestedText,
    /// A body without any content.
    EmptyBody,
    /// A subject.
    Subject,
    /// A thread.
    Thread,
    /// The error of a returned message.
    Error,
    /// An encrypted message: OMEMO of any version, or OpenPGP.
    Cipher,
    /// OMEMO without a payload, which only exchanges keys.
    Keys,
    /// Says that the message is encrypted (XEP-0380).
    EncryptionNotice,
    /// An `<encrypted/>` of an unknown protocol.
    UnknownCipher,
    /// Points to a file (XEP-0066, XEP-0385, XEP-0447).
    File,
    /// A Jingle offer of something other than a call, usually of a file (XEP-0234).
    FileOffer,
    /// Content that usually accompanies a body, but may also be shown alone: XHTML, a location, a mention.
    Rendering,
    /// An invitation to a room (XEP-0045 §7.8, XEP-0249).
    Invitation,
    /// Declines such an invitation.
    Decline,
    /// Claims that the message has passed through a room (XEP-0045 §7.5).
    RoomMark,
    /// Begins a call (XEP-0353, XEP-0482).
    CallOffer,
    /// The caller has given up.
    CallWithdrawal,
    /// A device rings.
    Ringing,
    /// Takes a call.
    CallAcceptance,
    /// Rejects a call.
    CallRejection,
    /// A call is over, whether it was taken or not.
    CallFinish,
    /// Any other step of a call.
    CallProgress,
    /// Retracts an earlier message (XEP-0424, also before version 0.4).
    Retraction,
    /// Reacts to an earlier message (XEP-0444).
    Reaction,
    /// The message replaces an earlier one (XEP-0308).
    Correction,
    /// What remains of a retracted message.
    Tombstone,
    /// A receipt (XEP-0184).
    Receipt,
    /// A chat marker that says that its sender has read up to a certain message (XEP-0333).
    ReadMarker,
    /// Any other chat marker.
    Marker,
    /// Asks for a receipt or a marker.
    Request,
    /// A chat state (XEP-0085).
    ChatState,
    /// The hint `<store/>` (XEP-0334).
    Store,
    /// The hint `<no-store/>`.
    NoStore,
    /// The hint `<no-permanent-store/>`.
    NoPermanentStore,
    /// The hint `<no-copy/>`.
    NoCopy,
    /// Any other hint.
    OtherHint,
    /// Forbids carbon copies (XEP-0280 §9).
    Private,
    /// A carbon copy of another message.
    Carbon,
    /// A PubSub event, or a result from an archive.
    Event,
    /// A `<delay/>`, which says when the message was first sent (XEP-0203).
    Delay,
    /// An element that only carries an id, such as `<stanza-id/>`, `<occupant-id/>` or `<reply/>`.
    Label,
    /// Information about the message's other content, such as a fallback indication or a nickname.
    Annotation,
    /// An element that is not in this list.
    Unknown,
}

impl Part {
    /// Classifies a child element of a message.
    pub fn of(element: &impl Inspect) -> Self {
        let has = |name: &str| element.elements().any(|child| child.name() == name);
        match (element.ns(), element.name()) {
            (CLIENT, "body") if element.has_text() => Self::Text,
            (CLIENT, "body") if element.elements().next().is_some() => Self::NestedText,
            (CLIENT, "body") => Self::EmptyBody,
            (CLIENT, "subject") => Self::Subject,
            (CLIENT, "thread") => Self::Thread,
            (CLIENT, "error") => Self::Error,

            (_, "encrypted") if has("payload") => Self::Cipher,
            (_, "encrypted") if has("header") => Self::Keys,
            (OPENPGP, "openpgp") | (OLD_OPENPGP, "x") => Self::Cipher,
            (_, "encrypted" | "openpgp") => Self::UnknownCipher,
            (_, "encryption") => Self::EncryptionNotice,

            (CHAT_STATES, _) => Self::ChatState,
            (RECEIPTS, "received") => Self::Receipt,
            (RECEIPTS, _) | (CHAT_MARKERS, "markable") => Self::Request,
            (CHAT_MARKERS, "displayed") => Self::ReadMarker,
            (CHAT_MARKERS, _) => Self::Marker,
            (HINTS, "store") => Self::Store,
            (HINTS, "no-store") => Self::NoStore,
            (HINTS, "no-permanent-store") => Self::NoPermanentStore,
            (HINTS, "no-copy") => Self::NoCopy,
            (HINTS, _) => Self::OtherHint,
            (CARBONS, "sent" | "received") => Self::Carbon,
            (CARBONS, "private") => Self::Private,
            (DELAY, _) => Self::Delay,
            (PUBSUB_EVENT | MAM, _) => Self::Event,

            (RETRACTION, "retract") => Self::Retraction,
            (FASTENING, "apply-to")
                if element.elements().any(|child| child.is("retract", OLD_RETRACTION)) =>
            {
                Self::Retraction
            }
            (RETRACTION, "retracted") => Self::Tombstone,
            (REACTIONS, "reactions") => Self::Reaction,
            ("urn:xmpp:message-correct:0", "replace") => Self::Correction,

            (CONFERENCE, "x") => Self::Invitation,
            (MUC_USER, "x") if has("invite") => Self::Invitation,
            (MUC_USER, "x") if has("decline") => Self::Decline,
            (MUC_USER, "x") => Self::RoomMark,

            (CALLS, "propose") => Self::of_offer(is_rtp(element)),
            (CALL_INVITES, "invite") => Self::CallOffer,
            (CALLS | CALL_INVITES, "retract") => Self::CallWithdrawal,
            (CALLS | CALL_INVITES, "ringing") => Self::Ringing,
            (CALLS | CALL_INVITES, "proceed" | "accept") => Self::CallAcceptance,
            (CALLS | CALL_INVITES, "reject") => Self::CallRejection,
            (CALLS, "finish") => Self::CallFinish,
            (CALLS | CALL_INVITES, _) => Self::CallProgress,

            ("urn:xmpp:reference:0", "reference") if is_mention(element) => Self::Rendering,
            ("jabber:x:oob", "x")
            | ("urn:xmpp:reference:0", "reference")
            | ("urn:xmpp:sims:1", "media-sharing")
            | ("urn:xmpp:sfs:0", "file-sharing") => Self::File,
            ("http://jabber.org/protocol/xhtml-im", "html")
            | ("http://jabber.org/protocol/geoloc", "geoloc")
            | ("urn:xmpp:content", "content") => Self::Rendering,

            (STANZA_ID | OCCUPANT_ID | REPLY | DISPLAYED | FASTENING, _) => Self::Label,
            (
                FALLBACK
                | CAPS
                | HATS
                | MODERATION
                | OLD_MODERATION
                | OLD_RETRACTION
                | "http://jabber.org/protocol/address"
                | "http://jabber.org/protocol/amp"
                | "http://jabber.org/protocol/nick"
                | "jabber:x:delay"
                | "jabber:x:event"
                | "urn:xmpp:mam:tmp"
                | "urn:xmpp:rtt:0",
                _,
            ) => Self::Annotation,
            _ => Self::Unknown,
        }
    }

    /// The meaning of the child of an IQ, if it belongs to a Jingle session (XEP-0166).
    pub fn of_jingle(element: &impl Inspect) -> Option<Self> {
        if !element.is("jingle", JINGLE) {
            return None;
        }
        Some(match element.attribute("action").as_deref() {
            Some("session-initiate") => {
                let contents = element.elements().filter(|child| child.name() == "content");
                Self::of_offer(contents.filter_map(|content| is_rtp(&content)).max())
            }
            Some("session-terminate") => Self::CallWithdrawal,
            _ => Self::CallProgress,
        })
    }

    /// Classifies a Jingle offer: it is a call if it has an RTP description. An offer that names no
    /// application also counts as a call, because a needless ring does less harm than a missed call.
    fn of_offer(is_rtp: Option<bool>) -> Self {
        if is_rtp == Some(false) { Self::FileOffer } else { Self::CallOffer }
    }

    /// Whether the element is mere structure. A person sees only the texts in such an element, if it has any.
    /// It also stays valid if the message's content is replaced, unlike a fallback indication, for example.
    pub fn is_structure(self) -> bool {
        !matches!(
            self,
            Self::Cipher
                | Self::Keys
                | Self::EncryptionNotice
                | Self::UnknownCipher
                | Self::File
                | Self::FileOffer
                | Self::Rendering
                | Self::Reaction
                | Self::Event
                | Self::Annotation
                | Self::Unknown
        )
    }
}

/// Whether the Jingle element `parent` offers audio or video (RTP). The namespace of a `<description/>` says
/// what is offered. Returns `None` if no `<description/>` has a namespace of its own.
fn is_rtp(parent: &impl Inspect) -> Option<bool> {
    let descriptions = parent.elements().filter(|child| child.name() == "description");
    descriptions.filter(|one| one.ns() != parent.ns()).map(|one| one.ns() == RTP).max()
}

/// Whether a reference (XEP-0372) only names a person.
fn is_mention(reference: &impl Inspect) -> bool {
    reference.attribute("type").as_deref() == Some("mention")
        && reference.elements().next().is_none()
}
