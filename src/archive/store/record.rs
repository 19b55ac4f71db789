//! An archived message, and its encoding in the log and in backups.

use bytes::Bytes;
use jabiru_router::archive::QueriedMessage;
use jabiru_router::archive::chat_retraction::IDENTIFYING;
use jabiru_router::archive::id::ArchiveId;
use jabiru_store::log::record::{LARGE_VALUE_BYTES, LogRecord, RecordId};
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{DELAY, RETRACTION, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use serde::Serialize;

/// An archived message, as it is encoded in a row of the durable table or in a record of the log.
/// New fields are only added at the end, because the encoded form has no field names. `take` reads them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ArchiveRecord {
    /// 1 for the first message that the archive ever had, 2 for the next one, and so on.
    pub number: u64,
    /// When the message was archived, in milliseconds since 1970.
    pub archived_millis: u64,
    /// In an account's archive, the address of the other party of the conversation. In a room's
    /// archive, the real address of the sender.
    pub with: Box<str>,
    /// The message stanza as XML.
    pub message: Bytes,
    /// The id that clients know instead of [`ArchiveEntry::id`]: that of the server from which the
    /// message was imported, that of the message of which this is a copy, or one with the time at
    /// which the message entered the cluster. It is encoded only if there is one. For a resent
    /// message, it begins with a NUL: read it with [`Self::known_id`].
    #[serde(skip)]
    pub imported_id: Option<Box<str>>,
}

/// An archived message with its id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveEntry {
    /// The id of the message in its archive.
    pub id: ArchiveId,
    /// The message, with its number and time.
    pub record: ArchiveRecord,
}

/// A message as it is stored in the log, with the data that only the log needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedMessage {
    /// A number that identifies the account's incarnation (`AccountIncarnation::tag`). It is 0 for
    /// a chat room, and for an account of an older server version, which recorded no incarnations.
    ///
    /// A message of a private room has the room's tag here (`RoomReader::tag`).
    pub incarnation: u32,
    /// Whether the message keeps its place in the archive, because it was imported or restored.
    /// Its number says nothing about the order in which messages arrived (`late_messages`).
    pub keeps_place: bool,
    /// The deletion mark that does not hide this message, because it was stored after that mark.
    /// It is encoded only if there is one, behind [`ArchiveRecord::imported_id`].
    pub restored_below: Option<RecordId>,
    /// The message, with its number and time.
    pub record: ArchiveRecord,
}

/// Maximum time between the id of a message and its place, in microseconds. This is far longer
/// than one node waits for another to acknowledge a message. Nodes of 0.2.0 search no further.
pub const RESENT_MICROS_MAX: u64 = 600_000_000;

/// How far a position may be ahead of the clock for ordinary reasons, in microseconds. This is an
/// unmeasured default.
pub(super) const DISPLACED_MICROS_MIN: u64 = 10_000_000;

/// Begins the [`ArchiveRecord::imported_id`] of a resent message. No id in XML can contain it.
const RESENT_MARK: char = '\0';

/// The bit for [`LoggedMessage::keeps_place`]. It is stored in the same `u32` as the field
/// `incarnation`, which needs at most 31 of the bits.
const KEEPS_PLACE: u32 = 1 << 31;

/// Maximum encoding overhead of a message in the log, in bytes. It covers the incarnation, the
/// sequence number, the time and two length prefixes. The stanza and the other party's address are
/// counted separately.
const ENCODING_BYTES: usize = 4 + 10 + 10 + 5 + 5;

/// Converts the id of an archived message to the id of its record in the log.
pub fn record_id(id: ArchiveId) -> RecordId {
    RecordId::new(id.micros, id.suffix)
}

/// Converts the id of a record in the log to the id of the message in its archive.
pub fn archive_id(id: RecordId) -> ArchiveId {
    ArchiveId { micros: id.micros(), suffix: id.random() }
}

/// Encodes an archived message (`record`) for the log. The result begins with `tag` as a
/// little-endian `u32`. The message follows, encoded like a row of the durable table.
pub fn encode_logged(tag: u32, record: &ArchiveRecord) -> Vec<u8> {
    let bytes = ENCODING_BYTES + record.with.len() + record.message.len();
    append_logged(Vec::with_capacity(bytes), tag, record)
}

/// Appends the result of [`encode_logged`] to `out`.
pub(super) fn append_logged(mut out: Vec<u8>, tag: u32, record: &ArchiveRecord) -> Vec<u8> {
    out.extend_from_slice(&tag.to_le_bytes());
    record.append_to(out)
}

/// The time of a message in microseconds since 1970. That is its position, unless it is
/// **displaced**: it had to follow a message that was archived while the clocks were ahead.
pub(super) fn message_time(position: u64, archived_millis: u64) -> u64 {
    let archived = archived_millis.saturating_mul(1_000);
    let is_displaced = archived > 0 && position.saturating_sub(archived) > DISPLACED_MICROS_MIN;
    if is_displaced { archived } else { position }
}

impl ArchiveEntry {
    /// See [`message_time`].
    pub(super) fn time(&self) -> u64 {
        message_time(self.id.micros, self.record.archived_millis)
    }

    /// The time that clients are told, in milliseconds since 1970. If the message has waited for its
    /// place, it is the time in its id, with which a late delivery is stamped too.
    pub fn stamp_millis(&self) -> u64 {
        let archived = self.record.archived_millis;
        let known = self.record.known_id().and_then(|id| id.parse::<ArchiveId>().ok());
        let own = known.filter(|known| known.suffix == self.id.suffix);
        own.map_or(archived, |own| archived.min(own.micros / 1_000))
    }

    /// [`Self::stamp_millis`] in microseconds. It is not after [`Self::time`].
    pub(super) fn stamp(&self) -> u64 {
        let (time, millis) = (self.time(), self.stamp_millis());
        if (1..time / 1_000).contains(&millis) { millis * 1_000 } else { time }
    }

    /// See [`message_time`].
    pub(super) fn is_displaced(&self) -> bool {
        self.time() != self.id.micros
    }

    /// The id by which clients know the message (XEP-0359).
    pub fn public_id(&self) -> String {
        self.record.known_id().map_or_else(|| self.id.to_string(), str::to_owned)
    }

    /// The message as an application gets it.
    pub(crate) fn queried(&self) -> QueriedMessage {
        QueriedMessage {
            id: self.public_id(),
            archived_millis: self.stamp_millis(),
            with: self.record.with.to_string(),
            message: self.record.message.clone(),
        }
    }

    /// [`Self::public_id`], unless it is the id of another server.
    pub fn own_id(&self) -> Option<ArchiveId> {
        self.record.known_id().map_or(Some(self.id), |id| id.parse().ok())
    }
}

impl LoggedMessage {
    /// Creates a message that keeps its place.
    pub fn keeping_place(incarnation: u32, record: ArchiveRecord) -> Self {
        Self { incarnation, keeps_place: true, restored_below: None, record }
    }

    /// Encodes the message as the value of a record in the log.
    pub fn encode(&self) -> Vec<u8> {
        let flag = if self.keeps_place { KEEPS_PLACE } else { 0 };
        let value = encode_logged(self.incarnation | flag, &self.record);
        match &self.restored_below {
            Some(mark) => {
                postcard::serialize_with_flavor(mark, value).expect("a number can be written")
            }
            None => value,
        }
    }

    /// Decodes the value of a record in the log; `None`: it is invalid.
    pub fn decode(value: &[u8]) -> Option<Self> {
        Self::decode_with(value, Bytes::copy_from_slice)
    }

    /// As [`Self::decode`], but a large stanza is not copied.
    pub(super) fn decode_shared(value: &Bytes) -> Option<Self> {
        Self::decode_with(value, |stanza| match stanza.len() >= LARGE_VALUE_BYTES {
            true => value.slice_ref(stanza),
            false => Bytes::copy_from_slice(stanza),
        })
    }

    fn decode_with(value: &[u8], keep: impl FnOnce(&[u8]) -> Bytes) -> Option<Self> {
        let (tag, row) = value.split_first_chunk::<4>()?;
        let (tag, (record, rest)) = (u32::from_le_bytes(*tag), ArchiveRecord::take(row, keep)?);
        Some(Self {
            incarnation: tag & !KEEPS_PLACE,
            keeps_place: tag & KEEPS_PLACE != 0,
            restored_below: postcard::from_bytes(rest).ok(),
            record,
        })
    }

    /// Whether the message belongs to the current account, rather than to a removed account of the
    /// same name. `id` is the id of the message's record.
    ///
    /// `account` is the incarnation of the current account. Pass `None` for a room, and for an
    /// account that an older server version has created: neither has an incarnation. The result is
    /// then always `true`.
    pub fn belongs_to(&self, account: Option<AccountIncarnation>, id: RecordId) -> bool {
        account.is_none_or(|account| {
            self.incarnation == account.tag()
                // An older server version drops the incarnation when it changes an account. The
                // incarnation is later restored from another node's copy of the account.
                || self.incarnation == 0 && id.micros() / 1_000 > account.created_millis()
        })
    }

    /// The message as the record with this id.
    pub fn at(&self, id: RecordId) -> LogRecord {
        LogRecord { id, value: Some(self.encode().into()) }
    }
}

impl ArchiveRecord {
    /// Creates the record of a message that was not imported.
    pub fn new(number: u64, archived_millis: u64, with: Box<str>, message: Bytes) -> Self {
        Self { number, archived_millis, with, message, imported_id: None }
    }

    /// The id that clients know, if it is not the message's place.
    pub fn known_id(&self) -> Option<&str> {
        self.imported_id.as_deref().map(|id| id.trim_start_matches(RESENT_MARK))
    }

    /// Whether an earlier home node may have delivered the message, before the messages that
    /// precede it in the archive.
    pub fn is_resent(&self) -> bool {
        self.imported_id.as_deref().is_some_and(|id| id.starts_with(RESENT_MARK))
    }

    /// Makes `id` the id that clients know.
    pub fn set_known_id(&mut self, id: ArchiveId, is_resent: bool) {
        let text = if is_resent { format!("{RESENT_MARK}{id}") } else { id.to_string() };
        self.imported_id = Some(text.into());
    }

    /// Encodes the message as the value of a row in the durable table.
    pub fn encode(&self) -> Vec<u8> {
        self.append_to(Vec::new())
    }

    fn append_to(&self, value: Vec<u8>) -> Vec<u8> {
        let value = match &self.imported_id {
            Some(id) => postcard::serialize_with_flavor(&(self, id), value),
            None => postcard::serialize_with_flavor(self, value),
        };
        value.expect("it has only fields that postcard knows")
    }

    /// Decodes the value of a row in the durable table; `None`: it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self::take(bytes, Bytes::copy_from_slice)?.0)
    }

    /// Decodes a message, and returns the bytes that follow it. `keep` gets its stanza.
    fn take(bytes: &[u8], keep: impl FnOnce(&[u8]) -> Bytes) -> Option<(Self, &[u8])> {
        let ((number, archived_millis, with, stanza), rest) =
            postcard::take_from_bytes::<(u64, u64, Box<str>, &[u8])>(bytes).ok()?;
        let (imported_id, rest) = postcard::take_from_bytes(rest).ok().unzip();
        let record = Self { number, archived_millis, with, message: keep(stanza), imported_id };
        Some((record, rest.unwrap_or_default()))
    }

    /// Whether the record is a tombstone: the placeholder that remains of a retracted message
    /// (XEP-0424, XEP-0425).
    pub fn is_tombstone(&self) -> bool {
        let message = Stanza::parse_bytes(self.message.clone()).ok();
        let mut elements = message.and_then(|message| message.elements().ok()).unwrap_or_default();
        // a sender can add `<retracted/>` to a message, so it must be the only content
        elements.retain(|element| {
            let is_empty = element.elements().next().is_none() && element.own_text().is_empty();
            !(is_empty && IDENTIFYING.iter().any(|(name, ns)| element.is(name, ns))
                || element.is("stanza-id", STANZA_ID)
                || element.is("delay", DELAY))
        });
        matches!(elements.as_slice(), [only] if only.is("retracted", RETRACTION))
    }

    /// Whether the message was exchanged with this address. A bare address matches all its
    /// resources (XEP-0313 §4.1.1).
    pub fn is_with(&self, other: &Jid) -> bool {
        match other.resource() {
            Some(_) => *self.with == *other.as_str(),
            None => self.with.split('/').next() == Some(other.as_str()),
        }
    }

    /// Whether a message in a room's archive is from this occupant, given as `ROOM/NICKNAME`. The
    /// address of the room alone matches all occupants.
    pub fn is_from_occupant(&self, occupant: &Jid) -> bool {
        let from = Stanza::parse_bytes(self.message.clone()).ok().and_then(|message| message.from);
        from.is_some_and(|from| match occupant.resource() {
            Some(_) => from == *occupant,
            None => from.bare_str() == occupant.as_str(),
        })
    }
}

#[cfg(test)]
mod tests {
    use jabiru_router::archive::config::ArchivePolicy;
    use jabiru_router::archive::preferences::ArchivePreferences;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::store::storage::{MESSAGE_ROWS, tagged_message_row};

    #[test]
    fn logged_message_belongs_to_one_account_of_its_name() {
        let [former, present] = [1_000, 2_000].map(AccountIncarnation::of);
        let with_tag = |incarnation| {
            let (with, message) = ("a@b".into(), Bytes::new());
            let record = ArchiveRecord::new(1, 2, with, message);
            LoggedMessage::keeping_place(incarnation, record)
        };
        let check = |tag, account, millis: u64, expected: bool| {
            let id = RecordId::first_at(millis * 1_000);
            assert_eq!(
                with_tag(tag).belongs_to(account, id),
                expected,
                "{tag} {account:?} {millis}"
            );
        };
        check(present.tag(), Some(present), 1_999, true);
        check(former.tag(), Some(present), 3_000, false);
        check(former.tag(), None, 3_000, true);
        check(0, None, 3_000, true);
        check(0, Some(present), 3_000, true);
        check(0, Some(present), 1_500, false);
    }

    #[test]
    fn only_a_large_stanza_keeps_the_memory_that_it_was_read_from() {
        for (bytes, is_shared) in [(LARGE_VALUE_BYTES - 1, false), (LARGE_VALUE_BYTES, true)] {
            let mut record = ArchiveRecord::new(1, 2, "a@b".into(), vec![b'x'; bytes].into());
            record.imported_id = Some("id".into());
            let logged = LoggedMessage::keeping_place(7, record);
            let value = Bytes::from(logged.encode());
            let decoded = LoggedMessage::decode_shared(&value);
            assert_eq!(!value.is_unique(), is_shared, "{bytes}");
            assert_eq!(decoded, Some(logged));
        }
    }

    #[test]
    fn record_matches_all_resources_of_a_bare_address() {
        let record = |with: &str| ArchiveRecord {
            number: 1,
            archived_millis: 2,
            with: with.into(),
            message: Bytes::from_static(b"<message/>"),
            imported_id: None,
        };
        let check = |with: &str, other: &str, expected: bool| {
            let other = Jid::parse(other).expect("an address");
            assert_eq!(record(with).is_with(&other), expected, "{with} {other}");
        };
        check("a@b/c", "a@b", true);
        check("a@b", "a@b", true);
        check("a@b/c", "a@b/c", true);
        check("a@b/c/d", "a@b/c", false);
        check("a@b/c/d", "a@b", true);
        check("a@b", "a@b/c", false);
        check("a@bc", "a@b", false);
        check("b/c", "b", true);
    }

    #[test]
    fn tombstone_is_recognised_by_its_own_element() {
        let check = |kind: &str, content: &str, expected: bool| {
            let message = format!("<message from='r@c/Ann' type='{kind}'>{content}</message>");
            let message = message.into();
            let record = ArchiveRecord::new(1, 2, "a@b/c".into(), message);
            assert_eq!(record.is_tombstone(), expected, "{kind} {content}");
        };
        let retracted = "<retracted xmlns='urn:xmpp:message-retract:1' id='1'/>";
        check("groupchat", retracted, true);
        check("groupchat", &format!("<stanza-id xmlns='{STANZA_ID}' id='1'/>{retracted}"), true);
        check("groupchat", &format!("<body>x</body>{retracted}"), false);
        check("chat", &format!("<origin-id xmlns='{STANZA_ID}' id='1'/>{retracted}"), true);
        check("chat", &format!("<origin-id xmlns='{STANZA_ID}'>x</origin-id>{retracted}"), false);
        check("groupchat", &format!("<x xmlns='y'>{retracted}</x>"), false);
        check("groupchat", "<body>x</body><retracted xmlns='y' id='1'/>", false);
    }

    #[test]
    fn record_matches_room_occupant_by_nickname() {
        let message = Bytes::from_static(b"<message from='r@c/Ann' type='groupchat'/>");
        let record = ArchiveRecord::new(1, 2, "a@b/c".into(), message);
        for (occupant, expected) in
            [("r@c/Ann", true), ("r@c", true), ("r@c/ann", false), ("a@b/c", false), ("r@d", false)]
        {
            let occupant = Jid::parse(occupant).expect("an address");
            assert_eq!(record.is_from_occupant(&occupant), expected, "{occupant}");
        }
    }

    #[test]
    fn archive_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "rows");
        let id = ArchiveId { micros: 1_790_000_000_000_000, suffix: 300 };
        wire_format.check_encoding(
            "a key",
            &MESSAGE_ROWS.remove("romeo@example.org", &id).stored_key()[1..],
        );
        let (with, message) = ("juliet@example.org/balcony".into(), "<message/>".into());
        let record = ArchiveRecord::new(300, 1_790_000_000_000, with, message);
        wire_format.check_codec("a message", &record, ArchiveRecord::encode, ArchiveRecord::decode);
        let tagged = |record: &ArchiveRecord| {
            tagged_message_row("r@c", id, record, 300).value().expect("it is written").to_vec()
        };
        wire_format.check_codec("a message with a tag", &record, tagged, ArchiveRecord::decode);
        for (default, word) in ArchivePolicy::ALL {
            let (always, never) = (vec!["a@b".into()], vec!["c@d".into(), "e".into()]);
            let preferences = ArchivePreferences { default, always, never };
            let encode =
                |preferences: &ArchivePreferences| postcard::to_vec(preferences).expect("plain");
            let decode = |bytes: &[u8]| postcard::from_bytes(bytes).ok();
            wire_format.check_codec(&format!("wishes: {word}"), &preferences, encode, decode);
        }
        let logged = LoggedMessage::keeping_place(0x12_3456, record);
        let logged = LoggedMessage { keeps_place: false, ..logged };
        let name = "a message in the log";
        wire_format.check_codec(name, &logged, LoggedMessage::encode, LoggedMessage::decode);
        let record = ArchiveRecord { imported_id: Some("id".into()), ..logged.record };
        let restored_below = Some(RecordId::new(0, 300));
        let copy = LoggedMessage { restored_below, ..LoggedMessage::keeping_place(0, record) };
        let name = "a copy below a deletion mark";
        wire_format.check_codec(name, &copy, LoggedMessage::encode, LoggedMessage::decode);
        let mut resent = copy.record;
        resent.set_known_id(id, true);
        let name = "a resent message";
        wire_format.check_codec(name, &resent, ArchiveRecord::encode, ArchiveRecord::decode);
        wire_format.finish();
    }
}
