//! Finds the newest message of one conversation, and counts the unread ones. No I/O.

use jabiru_host::hash::{HashMap, HashSet};
use jabiru_router::archive::QueriedMessage;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::outline::{Meaning, MessageName, OutlinedMessage};
use serde::{Deserialize, Serialize};

use crate::conversations::model::NewestMessage;

/// The count stops here, so that only the end of a room's archive is read. Apps show `999+`.
pub(super) const UNREAD_MAX: u32 = 999;

/// How far the time in an id may be ahead of the moment at which it was read, in microseconds. An id
/// beyond that is of another server. This is an unmeasured default.
const ID_AHEAD_MICROS_MAX: u64 = 600_000_000;

/// What the rows of an account say about its reading of a conversation. Part of the protocol between
/// nodes. Times are in microseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reading {
    pub(super) position: Option<ReadPosition>,
    /// Earlier messages count as read.
    pub(super) since_micros: u64,
    /// When the conversation was marked as unread.
    pub(super) marked_micros: Option<u64>,
    /// The archive id for [`Summary::named`].
    pub(super) named: Option<String>,
}

/// The last message that was read (XEP-0490).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReadPosition {
    pub(super) archive_id: String,
    pub(super) stored_micros: u64,
}

/// The state of a conversation. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The time of the newest message, in microseconds since 1970.
    pub(super) newest_micros: Option<u64>,
    pub(super) unread: u32,
    /// `None` if the conversation has no message with the id in [`Reading::named`].
    pub(super) named: Option<NamedMessage>,
}

/// Where a message is, compared with the read position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum NamedMessage {
    Read,
    Unread,
}

/// Where the newest message is in its archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewestPlaces {
    original: ArchiveId,
    correction: Option<ArchiveId>,
    is_own: bool,
}

/// Whose conversation it is.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reader<'a> {
    /// The owner of the archive.
    Owner,
    /// This account, in the archive of a room.
    Member(&'a str),
}

/// A message as a user sees it.
struct ShownMessage<'a> {
    original: &'a OutlinedMessage,
    correction: Option<ArchiveId>,
    is_retracted: bool,
    is_answered_call: bool,
}

/// Where an id leads.
#[derive(Clone, Copy)]
struct Found {
    /// The index of the shown message.
    shown: usize,
    /// How many were shown when the message with the id had arrived.
    count: usize,
}

/// Plays a conversation as a client would.
struct Transcript<'a> {
    reader: Reader<'a>,
    shown: Vec<ShownMessage<'a>>,
    /// The ids that a message of the conversation refers to. Others are not remembered.
    mentioned: HashSet<MessageName>,
    /// By author, which is empty for the reader, and by the id that the author has chosen. Clients may use
    /// an id again: it then means the latest message.
    by_name: HashMap<(&'a str, MessageName), Found>,
    /// The number of shown messages at each archive id. Only rooms need it.
    by_archive_id: HashMap<MessageName, usize>,
    /// The same by the ids that authors have chosen, which the markers of MongooseIM's clients name.
    by_given_id: HashMap<MessageName, usize>,
    /// So many of the shown messages are read.
    read_count: usize,
    /// When the reader has last written or sent a marker.
    active_micros: u64,
}

/// `messages` are those of one conversation, the oldest first.
pub(super) fn summarize<'a>(
    messages: impl Iterator<Item = &'a OutlinedMessage> + Clone,
    reader: Reader<'a>,
    reading: &Reading,
) -> (Summary, Option<NewestPlaces>) {
    let position = reading.position.as_ref();
    let position_name = position.map(|position| MessageName::of(&position.archive_id));
    let wanted_name = reading.named.as_deref().map(MessageName::of);
    let mut transcript = Transcript::new(reader, messages.clone());
    let mut position_count = None;
    let mut named_count = None;
    for message in messages {
        transcript.add(message);
        if Some(message.archive_id) == position_name {
            position_count = Some(transcript.shown.len());
        }
        if Some(message.archive_id) == wanted_name {
            named_count = Some(transcript.shown.len());
        }
    }
    let read_count = transcript.read_count.max(position_count.unwrap_or(0));
    // the message at the position may be deleted, or on the other side of a split
    let lost = position.filter(|_| position_count.is_none()).and_then(ReadPosition::micros_in_id);
    let since_micros = lost.map_or(0, |micros| micros + 1);
    let is_unread = |shown: &&ShownMessage<'_>| {
        let is_new = shown.original.placed_micros() >= reading.since_micros;
        is_new
            && !shown.is_retracted
            && !shown.is_answered_call
            && shown.original.micros >= since_micros
    };
    let unread = transcript.shown.iter().skip(read_count).filter(is_unread).count();
    let unread = u32::try_from(unread).unwrap_or(u32::MAX).min(UNREAD_MAX);
    let newest = transcript.shown.iter().rfind(|shown| !shown.is_retracted);
    let is_marked = newest.is_some() && reading.marked_micros > Some(transcript.active_micros);
    let has_unread_until =
        |count| transcript.shown.iter().take(count).skip(read_count).any(|one| is_unread(&one));
    let summary = Summary {
        newest_micros: newest.map(|newest| newest.original.micros),
        unread: unread.max(is_marked.into()),
        named: named_count.map(|count| {
            if has_unread_until(count) { NamedMessage::Unread } else { NamedMessage::Read }
        }),
    };
    let places = newest.map(|newest| NewestPlaces {
        original: newest.original.place,
        correction: newest.correction,
        is_own: reader.has_sent(newest.original),
    });
    (summary, places)
}

impl ReadPosition {
    fn micros_in_id(&self) -> Option<u64> {
        let id = self.archive_id.parse::<ArchiveId>().ok()?;
        (id.micros < self.stored_micros.saturating_add(ID_AHEAD_MICROS_MAX)).then_some(id.micros)
    }
}

impl NewestPlaces {
    /// The places that [`Self::message`] needs.
    pub(super) fn wanted(self) -> impl Iterator<Item = ArchiveId> {
        std::iter::once(self.original).chain(self.correction)
    }

    /// Takes the messages at [`Self::wanted`] from `read`. Returns `None` if one is gone.
    pub(super) fn message(
        self,
        read: &mut impl Iterator<Item = Option<QueriedMessage>>,
    ) -> Option<NewestMessage> {
        let original = read.next().flatten();
        let correction = self.correction.map(|_| read.next().flatten());
        let original = original?;
        Some(NewestMessage {
            archive_id: original.id,
            archived_millis: original.archived_millis,
            sender: original.with.split('/').next().map(Into::into),
            is_own: self.is_own,
            is_corrected: correction.is_some(),
            stanza: match correction {
                Some(correction) => correction?.message,
                None => original.message,
            },
        })
    }
}

impl Reader<'_> {
    fn has_sent(self, message: &OutlinedMessage) -> bool {
        match self {
            Self::Owner => message.is_sent,
            Self::Member(account) => *message.with == *account,
        }
    }
}

impl<'a> Transcript<'a> {
    fn new(reader: Reader<'a>, messages: impl Iterator<Item = &'a OutlinedMessage>) -> Self {
        let shown = Vec::with_capacity(messages.size_hint().0);
        let mention = |message: &OutlinedMessage| match message.meaning {
            Meaning::Correction(name) | Meaning::Retraction(name) => Some(name),
            Meaning::Displayed(name) | Meaning::CallAnswer(name) => {
                reader.has_sent(message).then_some(name)
            }
            Meaning::Content | Meaning::Tombstone | Meaning::Other => None,
        };
        Self {
            reader,
            shown,
            mentioned: messages.filter_map(mention).collect(),
            by_name: HashMap::default(),
            by_archive_id: HashMap::default(),
            by_given_id: HashMap::default(),
            read_count: 0,
            active_micros: 0,
        }
    }

    fn add(&mut self, message: &'a OutlinedMessage) {
        let is_own = self.reader.has_sent(message);
        let author = if is_own { "" } else { &*message.with };
        let is_room = matches!(self.reader, Reader::Member(_));
        match message.meaning {
            Meaning::Content | Meaning::Tombstone => self.show(message, author),
            Meaning::Correction(name) => match self.find(author, name) {
                Some((index, shown)) => {
                    shown.correction = Some(message.place);
                    self.name(message, author, index);
                }
                // as clients do
                None => self.show(message, author),
            },
            // the tombstone follows in a moment; in a room it is there already
            Meaning::Retraction(name) if !is_room => {
                if let Some((_, shown)) = self.find(author, name) {
                    shown.is_retracted = true;
                }
            }
            Meaning::Displayed(name) if is_own => {
                let count = if is_room {
                    self.by_archive_id.get(&name).or_else(|| self.by_given_id.get(&name)).copied()
                } else {
                    self.by_name.get(&(&*message.with, name)).map(|found| found.count)
                };
                self.read_count = self.read_count.max(count.unwrap_or(0));
                self.active_micros = message.micros;
            }
            Meaning::CallAnswer(name) if is_own => {
                if let Some((_, shown)) = self.find(&message.with, name) {
                    shown.is_answered_call = true;
                }
            }
            _ => {}
        }
        if is_room && !self.mentioned.is_empty() {
            self.by_archive_id.insert(message.archive_id, self.shown.len());
            if matches!(message.meaning, Meaning::Content | Meaning::Correction(_)) {
                for name in message.names.into_iter().flatten() {
                    self.by_given_id.insert(name, self.shown.len());
                }
            }
        }
    }

    fn show(&mut self, message: &'a OutlinedMessage, author: &'a str) {
        self.shown.push(ShownMessage {
            original: message,
            correction: None,
            is_retracted: message.meaning == Meaning::Tombstone,
            is_answered_call: false,
        });
        self.name(message, author, self.shown.len() - 1);
        if self.reader.has_sent(message) {
            self.read_count = self.shown.len();
            self.active_micros = message.micros;
        }
    }

    fn name(&mut self, message: &OutlinedMessage, author: &'a str, shown: usize) {
        for name in message.names.into_iter().flatten().filter(|one| self.mentioned.contains(one)) {
            self.by_name.insert((author, name), Found { shown, count: self.shown.len() });
        }
    }

    fn find(
        &mut self,
        author: &'a str,
        name: MessageName,
    ) -> Option<(usize, &mut ShownMessage<'a>)> {
        let index = self.by_name.get(&(author, name))?.shown;
        Some((index, self.shown.get_mut(index)?))
    }
}
