//! Deletion marks, which delete the old messages of one archive before they expire. They are needed
//! because a file of the archive log is deleted only when all its messages have expired. A mark
//! holds the id of the first message to keep. It hides earlier messages at once, and their disk
//! space is freed later.
//!
//! A mark is written when an archive has too many messages, when an operator deletes old messages,
//! or when a chat room is closed. Messages that are stored in the durable table instead of the log
//! need no mark, because their rows are simply removed.
//!
//! A mark is a row of the durable table `Archive`, which all nodes have. The row's key contains the
//! archive's owner (an account or a room) and the id. The two sides of a network split therefore
//! cannot overwrite each other's marks, and the mark with the greatest id applies.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_router::archive::id::ArchiveId;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::log::driver::RetentionPolicy;
use jabiru_store::log::record::RecordId;
use jabiru_store::log::store::LogSize;
use jabiru_store::{DurableTables, Table, key_of};
use parking_lot::RwLock;

use crate::archive::metrics;
use crate::archive::store::record::{ArchiveRecord, record_id};

/// The bytes that identify a row as a mark. A mark's key consists of the owner, this prefix and the
/// id. A message's key consists only of the owner and the id.
///
/// An id begins with a timestamp, and every timestamp is smaller than this prefix. Marks therefore
/// sort after all messages of their owner.
///
/// Older versions of the server know no marks. They never return a mark to clients, because a
/// mark's key is longer than a message's key.
const MARK_PREFIX: [u8; 8] = [u8::MAX; 8];

/// Number of rows that are read at a time to find the latest mark. A small number is enough,
/// because the search runs backwards and a mark is usually its owner's last row.
const READ_ROWS: usize = 2;

/// The deletion marks of all archives.
#[derive(Debug)]
pub(super) struct DeletionMarks {
    durable: Arc<DurableTables>,
    /// How long messages are kept, in microseconds.
    kept: u64,
    /// For each owner, the first id to keep, as far as this node knows. There are two kinds of
    /// entries:
    /// - The id in a mark. The last periodic scan of the table found the mark, or this node has
    ///   written it since.
    /// - For a removed account, the lowest possible id for the time of the removal. The entry is
    ///   added once the account's messages are deleted from the log. A later scan that finds the
    ///   entry does not delete them again.
    known: RwLock<HashMap<Box<str>, RecordId>>,
}

/// The key of a mark in the table `Archive`.
pub(super) fn mark_key(owner: &str, first_kept: RecordId) -> Vec<u8> {
    let (micros, random) = (first_kept.micros().to_be_bytes(), first_kept.random().to_be_bytes());
    key_of(owner, &[MARK_PREFIX, micros, random].concat())
}

/// Encodes the value of a mark's row. `is_room_closed` says whether the messages are deleted
/// because their chat room was closed.
///
/// Older versions of the server mistake a mark for the archive's newest message. Those versions
/// remove each message whose sequence number is far below that of the newest message. The value is
/// therefore encoded as a message with the sequence number 0. Those versions then remove only
/// expired messages.
pub(super) fn mark_value(is_room_closed: bool) -> Vec<u8> {
    let with = if is_room_closed { "closed" } else { "" }.into();
    ArchiveRecord::new(0, 0, with, Bytes::new()).encode()
}

/// Extracts the id from a mark's key. `key` is the part of the row key after the owner. Returns
/// `None` if the row is not a mark.
pub(super) fn parse_mark(key: &[u8]) -> Option<RecordId> {
    key.strip_prefix(&MARK_PREFIX).and_then(ArchiveId::of_key).map(record_id)
}

impl DeletionMarks {
    pub(super) fn new(durable: Arc<DurableTables>, kept: u64) -> Self {
        Self { durable, kept, known: RwLock::default() }
    }

    /// Returns the id of the first message to keep in the log for `owner`. Normally this is the id
    /// in the owner's mark.
    ///
    /// For a removed account, the id's timestamp is at least the time of the removal, so all
    /// earlier messages count as deleted. That no longer holds once the account is created again.
    /// Code that reads the archive must then skip the former account's messages itself.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn find_first_kept(&self, owner: &str) -> Result<RecordId, StoreError> {
        let removed = self.durable.removed_millis(Table::Accounts, owner.as_bytes())?;
        let removed = removed.map_or(0, |millis| millis.saturating_mul(1_000));
        Ok(self.find(owner)?.max(RecordId::first_at(removed)))
    }

    /// Returns the id of the first message to keep, according to the mark of `owner`. Returns
    /// [`RecordId::MIN`] if there is no mark.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn find(&self, owner: &str) -> Result<RecordId, StoreError> {
        Ok(self.latest(owner)?.map_or(RecordId::MIN, |(first_kept, _)| first_kept))
    }

    /// Returns the first id after the messages that were deleted when `room` was closed
    /// (destroyed). Returns [`RecordId::MIN`] if the room has no mark, or if the mark that applies
    /// was written for another reason.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn end_of_closed_room(&self, room: &str) -> Result<RecordId, StoreError> {
        let mark = self.latest(room)?.filter(|(_, value)| *value == mark_value(true));
        Ok(mark.map_or(RecordId::MIN, |(first_kept, _)| first_kept))
    }

    /// Reads the owner's mark with the greatest id, if the owner has any mark. Returns the id of
    /// the first message to keep, and the row's value. The value says whether a chat room was
    /// closed.
    fn latest(&self, owner: &str) -> Result<Option<(RecordId, Bytes)>, StoreError> {
        let mut before: Option<Vec<u8>> = None;
        loop {
            let (rows, next) = self.durable.scan_owner_back(
                Table::Archive,
                owner,
                before.as_deref(),
                READ_ROWS,
            )?;
            match (rows.into_iter().next(), next) {
                (Some((key, value)), _) => return Ok(parse_mark(&key).map(|id| (id, value))),
                // removed marks, or those of a former account
                (None, Some(next)) if next.starts_with(&MARK_PREFIX) => before = Some(next),
                _ => return Ok(None),
            }
        }
    }

    /// Deletes the messages before the id `first_kept` by writing a mark. Must be called on the
    /// archive's home node, the node that makes all changes to the archive. `is_room_closed` is
    /// stored in the mark: see [`mark_value`].
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn delete_before(
        &self,
        owner: &str,
        first_kept: RecordId,
        is_room_closed: bool,
    ) -> Result<(), ChangeError> {
        let previous = self.find(owner)?;
        if first_kept <= previous {
            return Ok(());
        }
        let (key, value) = (mark_key(owner, first_kept), mark_value(is_room_closed));
        let mark = DurableChange::put(Table::Archive, key, value);
        let mut changes = vec![mark];
        if previous > RecordId::MIN {
            changes.push(DurableChange::remove(Table::Archive, mark_key(owner, previous)));
        }
        self.durable.change(changes).await?;
        let mut known = self.known.write();
        known.insert(owner.into(), first_kept);
        Ok(())
    }

    /// Removes an archive's mark if all messages that it hides have expired. Must be called on the
    /// archive's home node, the node that makes all changes to the archive.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn remove_expired(&self, owner: &str) -> Result<(), ChangeError> {
        let mark = self.find(owner)?;
        if mark > RecordId::MIN && mark.micros().saturating_add(self.kept) < self.now() {
            let change = DurableChange::remove(Table::Archive, mark_key(owner, mark));
            self.durable.change([change]).await?;
        }
        Ok(())
    }

    /// Whether all messages of `owner` before the id `first_kept` are already deleted. Checks only
    /// the in-memory copy of the marks.
    pub(super) fn is_known(&self, owner: &str, first_kept: RecordId) -> bool {
        self.last_known(owner) >= first_kept
    }

    fn last_known(&self, owner: &str) -> RecordId {
        let known = self.known.read();
        known.get(owner).copied().unwrap_or(RecordId::MIN)
    }

    /// Replaces the marks in memory by those that were found in the table.
    pub(super) fn set_known(&self, marks: HashMap<Box<str>, RecordId>) {
        *self.known.write() = marks;
    }
}

impl RetentionPolicy for DeletionMarks {
    fn now(&self) -> u64 {
        self.durable.cluster_time_millis().saturating_mul(1_000)
    }

    fn kept(&self) -> u64 {
        self.kept
    }

    fn first_kept(&self, owner: &str) -> RecordId {
        // without the mark, nodes compare records that are not needed
        self.find_first_kept(owner).unwrap_or(RecordId::MIN)
    }

    fn first_stored(&self, owner: &str) -> RecordId {
        let known = self.last_known(owner);
        if known == RecordId::MIN {
            return known;
        }
        // The account may have been created again since then, and old messages may have been
        // imported, so the mark is read again. The time of the account's removal is ignored,
        // because the records that remove its messages must stay as long as those messages do.
        known.min(self.find(owner).unwrap_or(RecordId::MIN))
    }

    fn report_size(&self, size: LogSize) {
        metrics::ARCHIVE_BYTES.set_bytes(size.bytes);
        metrics::ARCHIVE_FILES.set(size.files);
    }
}
