//! The outline of an archive: what each message means for a list of conversations, without its
//! text. No I/O.

use std::num::NonZeroU64;
use std::sync::Arc;

use jabiru_cluster::support::hash::stable_hash;
use jabiru_session_manager::description::{Description, Part};
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::namespaces::STANZA_ID;
use jabiru_xmpp::stanza::Stanza;

use crate::archive::content::retraction;
use crate::archive::id::ArchiveId;
use crate::archive::rooms::Sending;

/// The hash of an id by which one message refers to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MessageName(NonZeroU64);

/// What a message does to its conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meaning {
    /// What a person sees as a new message: see [`Description::is_news`].
    Content,
    /// The new content of an earlier message (XEP-0308).
    Correction(MessageName),
    /// What remains of a retracted message.
    Tombstone,
    /// Retracts an earlier message (XEP-0424, XEP-0425).
    Retraction(MessageName),
    /// Its sender has read up to a message (XEP-0333).
    Displayed(MessageName),
    /// Its sender has taken or rejected a call (XEP-0353, XEP-0482).
    CallAnswer(MessageName),
    /// A receipt, a reaction, a subject or the like.
    Other,
}

/// One message in an [`Outline`].
#[derive(Debug, Clone)]
pub struct OutlinedMessage {
    /// Where the message is in the archive.
    pub place: ArchiveId,
    /// The message's timestamp as clients see it, in microseconds since 1970.
    pub micros: u64,
    /// The other party: a bare address, or an occupant's address for a private message through a room. In the
    /// archive of a room, this is the bare JID of the sender's account.
    pub with: Arc<str>,
    /// In the archive of a room, the sender's address in the room.
    pub occupant: Option<Arc<str>>,
    /// Whether the owner of the archive has sent the message. Always `false` in a room.
    pub is_sent: bool,
    /// What the message does to its conversation.
    pub meaning: Meaning,
    /// The id that clients know from the archive (XEP-0359).
    pub archive_id: MessageName,
    /// The ids that its sender has chosen: see [`MessageName::given`].
    pub names: [Option<MessageName>; 2],
}

/// The latest messages of an archive.
#[derive(Debug, Clone, Default)]
pub struct Outline {
    /// The messages, the oldest first, in parts that are shared with a cache.
    pub parts: Vec<Arc<[OutlinedMessage]>>,
    /// Messages with a lower archive id have expired, even if `parts` still has them.
    pub first: Option<ArchiveId>,
}

impl OutlinedMessage {
    /// When the message was added to the archive, which can be after it was sent. If it was added more than
    /// `WAIT_MICROS_MAX` later, a clock was wrong, and the time of sending is returned instead.
    pub fn placed_micros(&self) -> u64 {
        // adds a millisecond, because the time of a message that has waited is rounded down to milliseconds
        let latest = self.micros.saturating_add(Sending::WAIT_MICROS_MAX + 1_000);
        if self.place.micros <= latest { self.place.micros } else { self.micros }
    }
}

impl MessageName {
    /// Hashes `id`.
    pub fn of(id: &str) -> Self {
        Self(NonZeroU64::MIN | stable_hash(id.as_bytes()))
    }

    /// The hashed ids by which other messages can refer to a message. The first is its `id`. The second is
    /// the id of its call or file offer, or else its `<origin-id/>`.
    pub fn given(id: Option<&str>, children: &[View<'_>]) -> [Option<Self>; 2] {
        let call = children
            .iter()
            .find(|child| matches!(Part::of(child), Part::CallOffer | Part::FileOffer));
        let origin = children.iter().find(|child| child.is("origin-id", STANZA_ID));
        [id.map(Self::of), call.and_then(Self::within).or_else(|| Self::within(origin?))]
    }

    fn within(element: &View<'_>) -> Option<Self> {
        element.attribute("id").map(|id| Self::of(&id))
    }
}

/// Whether a message shows that its sender has read the conversation, which may lower their unread count.
pub fn is_reading(message: &Stanza) -> bool {
    message.inspect(Meaning::of).is_ok_and(|meaning| meaning != Meaning::Other)
}

impl Meaning {
    /// Finds out from a message's child elements what the message does to its conversation.
    pub fn of(children: &[View<'_>]) -> Self {
        let description = Description::of_children(children);
        let named = |part: Part| {
            let children = if description.has(part) { children } else { &[] };
            MessageName::within(children.iter().find(|child| Part::of(child) == part)?)
        };
        if description.has(Part::Retraction)
            && let Some(name) = retraction(children).and_then(MessageName::within)
        {
            return Self::Retraction(name);
        }
        if description.is_news() {
            return named(Part::Correction).map_or(Self::Content, Self::Correction);
        }
        if description.has(Part::Tombstone) {
            return Self::Tombstone;
        }
        let answer = || named(Part::CallAcceptance).or_else(|| named(Part::CallRejection));
        let displayed = named(Part::ReadMarker).map(Self::Displayed);
        displayed.or_else(|| answer().map(Self::CallAnswer)).unwrap_or(Self::Other)
    }
}

impl Outline {
    /// The messages, the oldest first.
    pub fn messages(&self) -> impl Iterator<Item = &OutlinedMessage> + Clone {
        let all = self.parts.iter().flat_map(|part| part.iter());
        all.skip_while(|message| Some(message.place) < self.first)
    }
}
