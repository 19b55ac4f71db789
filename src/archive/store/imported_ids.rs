//! Finds imported messages by the ids that another server has given them.
//!
//! An [`ArchiveId`] says where its message is. The id of another server does not, but clients know
//! it and go on naming it: to catch up, and in replies, reactions and retractions. An imported
//! message therefore keeps that id ([`ArchiveRecord::imported_id`]), and an index leads from a hash
//! of it to the message's position.
//!
//! The index consists of rows of a durable table, each for some consecutive messages. It takes
//! about nine bytes for a message, on every node.

use std::collections::HashSet;

use bytes::Bytes;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_router::archive::config::Config;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::preferences::BACKUP;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{IndexTerms, Place};
use jabiru_store::table::OwnerTable;
use jabiru_util::compact::CompactSort;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::store::ArchiveStore;
use crate::store::paging::{ArchiveEntries, find_entry};
use crate::store::record::{ArchiveEntry, ArchiveRecord, RESENT_MICROS_MAX};
use crate::store::storage::ArchiveReader;

/// The index. A key has the positions of the row's last and first message, so the rows that expire
/// first come first. A value is a list of [`IndexEntry`].
pub(crate) const INDEX: OwnerTable<[u8], Bytes> = OwnerTable::of_accounts(25, "imported ids")
    .stored_at(Place::shared(12, &[0; 8]))
    .with_backup(BACKUP)
    .indexed(|row| {
        IndexTerms::time(row.key.first_chunk().map(|last| u64::from_be_bytes(*last) / 1_000))
    });

/// Maximum length of an imported id in bytes. Those of known servers have at most 36.
pub(super) const IMPORTED_ID_BYTES_MAX: usize = 1_023;

/// Maximum number of messages in one index row, which then has about 2 kB.
const ROW_MESSAGES_MAX: usize = 256;

/// Number of rows that are read at a time.
const READ_ROWS: usize = 64;

/// The part of an id's hash that the index has. A match is checked against the message itself.
type IdHash = [u8; 4];

/// A message in an index row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct IndexEntry {
    hash: IdHash,
    /// Microseconds from the previous message of the row to this one; from 1970 for the first.
    distance: u64,
}

/// Finds the messages of one archive by the ids that clients know.
pub struct MessageFinder<'a> {
    durable: &'a DurableTables,
    owner: &'a BareJid,
    pub(crate) messages: ArchiveReader<'a>,
    /// The hash and the position of each imported message, read when they are first needed.
    index: Option<Vec<(IdHash, u64)>>,
}

fn hash_of(id: &str) -> IdHash {
    let [first, second, third, fourth, ..] = stable_hash(id.as_bytes()).to_be_bytes();
    [first, second, third, fourth]
}

/// Returns the index rows for `messages`, which are about to be imported into the archive of
/// `owner`. If several of them have the same imported id, only the first keeps it: a client that
/// pages by such an id would miss messages, or never come to an end.
pub(super) fn index_rows(owner: &BareJid, messages: &mut [ArchiveEntry]) -> Vec<DurableChange> {
    messages.compact_sort_by_key(|entry| entry.id);
    let (mut seen, mut indexed) = (HashSet::new(), Vec::new());
    for ArchiveEntry { id, record: ArchiveRecord { imported_id, .. } } in messages {
        *imported_id = imported_id.take().filter(|imported| seen.insert(imported.clone()));
        indexed.extend(imported_id.as_deref().map(|imported| (hash_of(imported), id.micros)));
    }
    let row = |messages: &[(IdHash, u64)]| {
        let (mut entries, mut last) = (Vec::new(), 0);
        for (hash, micros) in messages.iter().copied() {
            entries.push(IndexEntry { hash, distance: micros - last });
            last = micros;
        }
        let first = entries.first().map_or(0, |entry| entry.distance);
        let key = [last.to_be_bytes(), first.to_be_bytes()].concat();
        let value = postcard::to_vec(&entries).expect("it has only fields that postcard knows");
        INDEX.put(owner.as_str(), &key, &value.into())
    };
    indexed.chunks(ROW_MESSAGES_MAX).map(row).collect()
}

impl MessageFinder<'_> {
    /// Reads the message that clients know by `id`. Returns `None` if the archive has none.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn find(&mut self, id: &str) -> Result<Option<ArchiveEntry>, StoreError> {
        if let Ok(own) = id.parse::<ArchiveId>() {
            let found = find_entry(&self.messages, own).transpose();
            let found = found.or_else(|| find_later(&self.messages, own).transpose());
            if let Some(entry) = found.or_else(|| find_earlier(&self.messages, own).transpose()) {
                return entry.map(Some);
            }
        }
        let index = match &self.index {
            Some(index) => index,
            None => self.index.insert(read_index(self.durable, self.owner)?),
        };
        let hash = hash_of(id);
        for (_, micros) in index.iter().rev().filter(|(other, _)| *other == hash) {
            let found = find_at(&self.messages, *micros, id)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}

/// Finds the message that has the id `id`, and a later place. It is a copy, has reached the
/// archive after a newer message, or was given another time when it was sent again.
fn find_later(
    messages: &impl ArchiveEntries,
    id: ArchiveId,
) -> Result<Option<ArchiveEntry>, StoreError> {
    let (mut after, mut limit) = (ArchiveId { suffix: 0, ..id }.previous(), 2);
    let end = id.micros.saturating_add(RESENT_MICROS_MAX);
    loop {
        let entries = messages.after(after, limit)?;
        after = entries.last().map(|last| last.id).filter(|last| last.micros <= end);
        let is_same = |own: ArchiveId| own.suffix == id.suffix;
        let found = entries.into_iter().find(|entry| entry.own_id().is_some_and(is_same));
        if found.is_some() || after.is_none() {
            return Ok(found);
        }
        limit = READ_ROWS;
    }
}

/// Finds the first copy of a message that two home nodes have archived, by the id of the second, or a
/// message whose id is from a clock that was ahead.
fn find_earlier(
    messages: &impl ArchiveEntries,
    id: ArchiveId,
) -> Result<Option<ArchiveEntry>, StoreError> {
    let (mut before, since) = (Some(id), id.micros.saturating_sub(RESENT_MICROS_MAX));
    while before.is_some() {
        let entries = messages.before(before, READ_ROWS)?;
        before = entries.last().map(|oldest| oldest.id).filter(|oldest| oldest.micros >= since);
        let is_same = |entry: &ArchiveEntry| {
            entry.id.micros >= since && entry.own_id().is_some_and(|own| own.suffix == id.suffix)
        };
        if let Some(found) = entries.into_iter().find(is_same) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Finds the message with the position `micros` that clients know by `id` instead of its own.
fn find_at(
    messages: &impl ArchiveEntries,
    micros: u64,
    id: &str,
) -> Result<Option<ArchiveEntry>, StoreError> {
    let mut after = ArchiveId { micros, suffix: 0 }.previous();
    loop {
        match messages.after(after, 1)?.into_iter().next().filter(|next| next.id.micros == micros) {
            Some(other) if other.record.known_id() != Some(id) => after = Some(other.id),
            found => return Ok(found),
        }
    }
}

fn read_index(durable: &DurableTables, owner: &BareJid) -> Result<Vec<(IdHash, u64)>, StoreError> {
    let mut index = Vec::new();
    for (_, value) in durable.loaded(owner.as_str())?.all(&INDEX)? {
        let entries: Vec<IndexEntry> = postcard::from_bytes(&value).unwrap_or_default();
        let mut micros = 0_u64;
        for IndexEntry { hash, distance } in entries {
            micros = micros.saturating_add(distance);
            index.push((hash, micros));
        }
    }
    Ok(index)
}

impl ArchiveStore {
    /// Returns a finder for the archive of `owner`. It reads the local disk.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn finder<'a>(&'a self, owner: &'a BareJid) -> Result<MessageFinder<'a>, StoreError> {
        let messages = self.storage.reader(owner.as_str())?;
        Ok(MessageFinder { durable: &self.durable, owner, messages, index: None })
    }

    /// Removes those index rows of this node's archives whose messages have all expired.
    pub(super) async fn remove_expired_index_rows(&self) -> Result<(), ChangeError> {
        let kept = self.by_domain.values().map(Config::keep_micros).max().unwrap_or_default();
        let since = self.durable.deletion_time_micros().saturating_sub(kept);
        let owners = self.durable.find_by_time(&INDEX, 0..since / 1_000).await?.owners();
        for owner in owners.iter().filter(|owner| self.storage.is_home(owner)) {
            self.remove_index_rows(owner, since).await?;
        }
        Ok(())
    }

    /// Removes the index rows whose messages were all archived before `since`, in microseconds
    /// since 1970.
    pub(super) async fn remove_index_rows(
        &self,
        owner: &str,
        since: u64,
    ) -> Result<(), ChangeError> {
        let (end, mut from) = (since.to_be_bytes().to_vec(), Some(Vec::new()));
        while let Some(start) = from {
            let page = self.durable.load(owner).await?.page(&INDEX, &start, READ_ROWS)?;
            let expired = page.rows.iter().filter(|(key, _)| *key < end);
            let removals: Vec<_> = expired.map(|(key, _)| INDEX.remove(owner, key)).collect();
            if !removals.is_empty() {
                self.durable.change(removals).await?;
            }
            from = page.next.filter(|key| *key < end);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn entry(micros: u64, imported_id: Option<&str>) -> ArchiveEntry {
        let record = ArchiveRecord::new(1, 2, "a@b".into(), Bytes::from_static(b"<message/>"));
        let record = ArchiveRecord { imported_id: imported_id.map(Into::into), ..record };
        ArchiveEntry { id: ArchiveId { micros, suffix: 7 }, record }
    }

    #[test]
    fn only_the_first_archived_message_keeps_a_repeated_id() {
        let owner = BareJid::parse("romeo@example.org").expect("an address");
        let mut messages = [entry(3, Some("a")), entry(1, Some("a")), entry(2, Some("b"))];
        assert_eq!(index_rows(&owner, &mut messages).len(), 1);
        assert_eq!(messages, [entry(1, Some("a")), entry(2, Some("b")), entry(3, None)]);
        assert!(index_rows(&owner, &mut [entry(1, None)]).is_empty());
    }

    #[test]
    fn imported_archive_ids_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "imported ids");
        let owner = BareJid::parse("romeo@example.org").expect("an address");
        let mut messages = [entry(300, Some("old")), entry(500, Some("older"))];
        let rows = index_rows(&owner, &mut messages);
        wire_format.check_encoding("the key of an index row", &rows[0].stored_key()[1..]);
        wire_format.check_encoding("an index row", rows[0].value().expect("a value"));
        let record = &messages[0].record;
        wire_format.check_codec("a message", record, ArchiveRecord::encode, ArchiveRecord::decode);
        wire_format.finish();
        // older versions read the beginning, and ignore the rest
        assert!(record.encode().starts_with(&entry(300, None).record.encode()));
    }
}
