//! Reads archives from the local disk. Clients' queries are answered by the account's home node,
//! which makes all changes to the account.
//!
//! Messages are stored in two places. Most are in the archive log. The others are in the durable
//! table, a database table that every node has. The table holds, for example, messages that an
//! older version of the server archived, that the log could not store, or that were restored from a
//! backup.
//!
//! A message's position is the timestamp that orders it in its archive. The tail of an archive is
//! the in-memory state needed to append to it.

use std::collections::HashMap;
use std::sync::Arc;

use jabiru_router::archive::id::ArchiveId;
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::{LogRecord, RecordId};
use jabiru_store::log::store::ArchiveLog;
use jabiru_store::row_owners::AccountIncarnation;
use jabiru_store::{DurableTables, Table};
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::archive::store::paging::{
    ArchiveEntries, ArchivePage, ArchivePageError, ArchiveQuery, select_page,
};
use crate::archive::store::record::{
    ArchiveEntry, ArchiveRecord, LoggedMessage, archive_id, is_index_key, record_id,
};
use crate::archive::store::{ArchiveStore, OWN_IDS_MAX, RECENT_MICROS, TableStart, Tail};

/// Minimum number of rows per read of the durable table. The tombstones of removed rows count as
/// rows but are not returned, so a read of a single row could come back empty.
const READ_ROWS_MIN: usize = 8;

/// Number of rows or log records per read when a large part of an archive is scanned.
const READ_ROWS: usize = 256;

/// How far back an archive is searched for an earlier copy of a resent message, in microseconds.
/// This is far longer than one node waits for another to acknowledge a message.
const DUPLICATE_AGE_MICROS_MAX: u64 = 600_000_000;

/// Reads the messages of one account or room.
pub(super) struct ArchiveReader<'a> {
    durable: &'a DurableTables,
    account: &'a str,
    /// Lower bound for the positions of the messages that are read from the durable table, in
    /// microseconds since 1970. Earlier messages were removed, have expired, or are not needed by
    /// the caller.
    start_position: u64,
    /// The reader for messages in the log. If it is `None`, only the durable table is read.
    log: Option<LogReader<'a>>,
}

/// Reads those messages that are in the log.
struct LogReader<'a> {
    log: &'a ArchiveLog,
    owner: &'a str,
    /// Distinguishes the account whose archive is read from former ones of the same name: see
    /// [`LoggedMessage::belongs_to`].
    incarnation: Option<AccountIncarnation>,
    /// The smallest id that is still kept. Earlier messages were deleted or have expired.
    first_kept: RecordId,
}

/// A batch of messages from one source, either the log or the durable table. The batch is sorted by
/// id: ascending for a forward read, descending for a backward read.
struct EntryList {
    entries: Vec<ArchiveEntry>,
    /// The id of the last entry, if more messages may follow that were not read. `None` if the list
    /// is complete.
    end: Option<ArchiveId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryOrder {
    Ascending,
    Descending,
}

/// Records `id` in `ids`, unless `ids` already has a greater id for the same message.
///
/// A resent message can be archived twice, with different ids. Only the copy with the greatest id
/// stays in the archive (see `late_messages`).
fn keep_latest(ids: &mut HashMap<DedupId, ArchiveId>, id: ArchiveId) {
    let latest = ids.entry(id.dedup_id).or_insert(id);
    *latest = id.max(*latest);
}

impl ArchiveStore {
    /// Reads a page of an account's archive from the local disk. Must be called at the account's
    /// home node, after [`Self::wait_until_complete`].
    ///
    /// # Errors
    /// [`ArchivePageError`].
    pub fn read_page(
        &self,
        account: &BareJid,
        query: &ArchiveQuery,
    ) -> Result<ArchivePage, ArchivePageError> {
        let start = self.table_start(account)?;
        select_page(&self.reader(account, start)?, query)
    }

    /// Returns a lower bound for the positions of the account's messages in the durable table.
    pub(super) fn table_start(&self, account: &BareJid) -> Result<u64, StoreError> {
        let write_count = self.durable.write_count(Table::Archive);
        let known = self.with_tail(account, |tail| tail.table_start);
        if let Some(start) = known.filter(|start| start.write_count == write_count) {
            return Ok(start.position);
        }
        let first = self.table_reader(account, 0).after(None, 1)?.into_iter().next();
        // if there is none, removed ones need not be read again; a recent one may still be written
        let recent = self.now_micros().saturating_sub(RECENT_MICROS);
        let position = first.map_or(recent, |first| first.id.micros);
        let start = TableStart { position, write_count };
        self.with_tail(account, |tail| tail.table_start = Some(start));
        Ok(position)
    }

    /// The first and the last message of an archive, if there are any.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn first_and_last(
        &self,
        account: &BareJid,
    ) -> Result<Option<(ArchiveEntry, ArchiveEntry)>, StoreError> {
        self.reader(account, 0)?.first_and_last()
    }

    /// Returns a map from deduplication id to archive id for an account's recent messages. The
    /// caller uses it to recognise resent messages. Implements `MessageArchive::recent_ids`.
    pub async fn recent_ids(self: Arc<Self>, account: &BareJid) -> HashMap<DedupId, ArchiveId> {
        if self.with_tail(account, |tail| tail.own_ids.len() >= OWN_IDS_MAX) {
            // more messages may wait to be written than the tail remembers
            self.flush().await;
        }
        self.fetch_missing(account).await;
        let (store, name) = (Arc::clone(&self), account.clone());
        let read = move || {
            let since = store.now_micros().saturating_sub(DUPLICATE_AGE_MICROS_MAX);
            store.ids_since(&name, since).unwrap_or_else(|error| {
                warn!(%error, "cannot read an archive: messages may be archived twice");
                HashMap::new()
            })
        };
        // a panic has been logged
        let mut ids = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        self.with_tail(account, |tail| {
            tail.own_ids.iter().for_each(|id| keep_latest(&mut ids, *id));
        });
        ids
    }

    fn ids_since(
        &self,
        account: &BareJid,
        since: u64,
    ) -> Result<HashMap<DedupId, ArchiveId>, StoreError> {
        let reader = self.reader(account, since)?;
        let (mut latest, mut before) = (HashMap::new(), None);
        loop {
            let entries = reader.before(before, READ_ROWS)?;
            let Some(oldest) = entries.last().map(|entry| entry.id) else { return Ok(latest) };
            entries.iter().for_each(|entry| keep_latest(&mut latest, entry.id));
            if oldest.micros < since {
                return Ok(latest);
            }
            before = Some(oldest);
        }
    }

    /// Returns the next page of an archive for an export. The page starts after the id `after`, or
    /// at the beginning if `after` is `None`. An empty list means that there are no more messages.
    ///
    /// Works on any node: it reads the local durable table, and asks the account's home node for
    /// the messages in the log.
    ///
    /// # Errors
    /// [`StoreError`], also if the home node does not answer.
    pub(super) async fn export_page(
        &self,
        account: &BareJid,
        after: Option<ArchiveId>,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let start = ArchiveId { micros: self.expired_before(), dedup_id: 0 };
        let first = after.and_then(ArchiveId::next).map_or(start, |first| first.max(start));
        let reader = self.reader(account, 0)?;
        let rows = reader.rows_from(first, READ_ROWS)?;
        let Some((replicated_log, log)) = self.log.as_ref().zip(reader.log) else {
            return Ok(rows.entries);
        };
        let mut from = record_id(first);
        loop {
            let (records, next) = replicated_log.export_archive(account.as_str(), from).await?;
            let records = records.into_iter().map(|owned| owned.record);
            let entries: Vec<ArchiveEntry> =
                records.filter_map(|record| log.entry(record)).collect();
            match next {
                Some(next) if entries.is_empty() => from = next,
                next => {
                    let logged = EntryList::new(entries, next.is_some());
                    return Ok(rows.merge(logged, EntryOrder::Ascending));
                }
            }
        }
    }

    /// The current cluster time in microseconds since 1970.
    pub(super) fn now_micros(&self) -> u64 {
        self.durable.cluster_time_millis().saturating_mul(1_000)
    }

    /// Creates the [`Tail`] of an archive from its first and last message in the durable table.
    ///
    /// The log is not read, because that would take too long: the delivery of a message may be
    /// waiting for this call. [`Self::read_log_end`] later updates the tail from the log.
    pub(super) fn read_tail(&self, account: &BareJid) -> Result<Tail, StoreError> {
        let is_numbered = self.log.is_none();
        let Some((first, last)) = self.table_reader(account, 0).first_and_last()? else {
            return Ok(Tail { is_numbered, ..Tail::default() });
        };
        Ok(Tail {
            last_position: last.id.micros,
            last_assigned: last.id.micros,
            last_number: last.record.number,
            first_number: first.record.number,
            is_numbered,
            ..Tail::default()
        })
    }

    /// Updates an archive's tail with the position and the sequence number of the last message on
    /// disk. Must be called before new messages are written, so that they continue from there.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn read_log_end(&self, owner: &BareJid) -> Result<(), StoreError> {
        let reader = self.reader(owner, 0)?;
        let last = reader.before(None, 1)?.into_iter().next();
        let (position, number) = last.map_or((0, 0), |last| (last.id.micros, last.record.number));
        // a new message must not come before the first one that is kept
        let position = reader.log.map_or(position, |log| log.first_kept.micros().max(position));
        let has_caught_up = self.has_caught_up();
        let tail = self.tail(owner);
        let mut tail = tail.lock();
        if has_caught_up && tail.followed_since.is_none() {
            tail.followed_since = Some(position);
        }
        tail.last_position = tail.last_position.max(position);
        tail.last_number = tail.last_number.max(number);
        tail.is_numbered = true;
        Ok(())
    }

    /// Returns a reader for the messages of an account. The reader skips messages that are older
    /// than `archive.keep`, even if they have not been removed yet.
    ///
    /// `start` is an optimisation: pass a position before which no row of the durable table is
    /// needed, or 0 to read all rows. The reader skips the earlier rows, but still returns earlier
    /// messages from the log.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn reader<'a>(
        &'a self,
        account: &'a BareJid,
        start: u64,
    ) -> Result<ArchiveReader<'a>, StoreError> {
        let mut reader = self.table_reader(account, start);
        if let Some(log) = &self.log {
            let expired = RecordId::first_at(self.expired_before());
            reader.log = Some(LogReader {
                log: log.log(),
                owner: account.as_str(),
                incarnation: self.incarnation(account)?,
                first_kept: self.deletions.find_first_kept(account.as_str())?.max(expired),
            });
        }
        Ok(reader)
    }

    fn table_reader<'a>(&'a self, account: &'a BareJid, start: u64) -> ArchiveReader<'a> {
        let start_position = start.max(self.expired_before());
        ArchiveReader {
            durable: &self.durable,
            account: account.as_str(),
            start_position,
            log: None,
        }
    }

    /// Messages archived before this time, in microseconds since 1970, have expired.
    pub(super) fn expired_before(&self) -> u64 {
        let keep = u64::try_from(self.config.keep.get().as_micros()).unwrap_or(u64::MAX);
        self.now_micros().saturating_sub(keep)
    }
}

impl ArchiveReader<'_> {
    /// The first and the last message, if there are any.
    pub(super) fn first_and_last(
        &self,
    ) -> Result<Option<(ArchiveEntry, ArchiveEntry)>, StoreError> {
        let (first, last) = (self.after(None, 1)?, self.before(None, 1)?);
        Ok(first.into_iter().next().zip(last.into_iter().next()))
    }

    fn entries(&self, rows: Vec<(Vec<u8>, bytes::Bytes)>) -> impl Iterator<Item = ArchiveEntry> {
        let start = self.start_position;
        let entry = |(key, value): (Vec<u8>, bytes::Bytes)| {
            Some(ArchiveEntry {
                id: ArchiveId::of_key(&key)?,
                record: ArchiveRecord::decode(&value)?,
            })
        };
        rows.into_iter().filter_map(entry).filter(move |entry| entry.id.micros >= start)
    }

    /// Reads the next batch of messages from the durable table, oldest first, starting at the id
    /// `first`. If a batch has only removed rows, the next batch is read. So an empty list means
    /// that the table has no more messages of this archive.
    fn rows_from(&self, first: ArchiveId, limit: usize) -> Result<EntryList, StoreError> {
        let (mut from, mut limit) = (first.key(), limit.max(READ_ROWS_MIN));
        loop {
            let (rows, next) =
                self.durable.scan_owner(Table::Archive, self.account, &from, limit)?;
            let entries: Vec<ArchiveEntry> = self.entries(rows).collect();
            match next {
                // removed rows may be many
                Some(next) if entries.is_empty() => (from, limit) = (next, READ_ROWS),
                next => return Ok(EntryList::new(entries, next.is_some())),
            }
        }
    }

    /// Reads messages from the durable table backwards, newest first. Starts before the id
    /// `before`, or at the end of the archive if `before` is `None`.
    ///
    /// The result may be shorter than `limit` even if the table has more messages to read. It is
    /// empty only if none are left.
    fn rows_before(
        &self,
        before: Option<ArchiveId>,
        limit: usize,
    ) -> Result<EntryList, StoreError> {
        let (mut before, mut limit) = (before.map(ArchiveId::key), limit.max(READ_ROWS_MIN));
        loop {
            let page = self.durable.scan_owner_back(
                Table::Archive,
                self.account,
                before.as_deref(),
                limit,
            );
            let (rows, next) = page?;
            // the key of the last row that was read, which may be a removed one
            let next = next.filter(|key| {
                !is_index_key(key)
                    && ArchiveId::of_key(key).is_none_or(|id| id.micros >= self.start_position)
            });
            let entries: Vec<ArchiveEntry> = self.entries(rows).collect();
            match next {
                // removed rows may be many
                Some(next) if entries.is_empty() => (before, limit) = (Some(next), READ_ROWS),
                next => return Ok(EntryList::new(entries, next.is_some())),
            }
        }
    }
}

impl LogReader<'_> {
    /// Reads the next batch of messages from the log in the given order, starting at the id `from`.
    /// The batch may be shorter than `limit` even if more messages follow. It is empty only at the
    /// end of the messages.
    fn read(
        &self,
        mut from: RecordId,
        order: EntryOrder,
        mut limit: usize,
    ) -> Result<EntryList, StoreError> {
        if order == EntryOrder::Ascending {
            from = from.max(self.first_kept);
        }
        loop {
            let records = match order {
                EntryOrder::Ascending => self.log.records_from(self.owner, from, limit)?,
                EntryOrder::Descending => self.log.records_back_from(self.owner, from, limit)?,
            };
            let last = records.last().filter(|_| records.len() >= limit).map(|record| record.id);
            // none is kept before the first one
            let is_end =
                |last: &RecordId| order == EntryOrder::Descending && *last <= self.first_kept;
            let last = last.filter(|last| !is_end(last));
            let entries: Vec<ArchiveEntry> =
                records.into_iter().filter_map(|record| self.entry(record)).collect();
            let next = last.and_then(|last| match order {
                EntryOrder::Ascending => last.next(),
                EntryOrder::Descending => last.previous(),
            });
            match next {
                // messages of a former account may be many
                Some(next) if entries.is_empty() => (from, limit) = (next, READ_ROWS),
                next => return Ok(EntryList::new(entries, next.is_some())),
            }
        }
    }

    fn entry(&self, LogRecord { id, value }: LogRecord) -> Option<ArchiveEntry> {
        let message = LoggedMessage::decode(&value?)?;
        let is_visible = id >= self.first_kept && message.belongs_to(self.incarnation, id);
        is_visible.then(|| ArchiveEntry { id: archive_id(id), record: message.record })
    }
}

impl EntryList {
    fn new(entries: Vec<ArchiveEntry>, has_more: bool) -> Self {
        let end = entries.last().map(|entry| entry.id).filter(|_| has_more);
        Self { entries, end }
    }

    /// Merges two lists that are both sorted by `order`.
    ///
    /// A list is incomplete if reading stopped before the end of the messages on disk. The result
    /// never goes past the last entry of an incomplete list. Otherwise it could skip messages that
    /// have not been read yet.
    fn merge(self, other: Self, order: EntryOrder) -> Vec<ArchiveEntry> {
        let (ends, mut entries) = ([self.end, other.end], self.entries);
        if !other.entries.is_empty() {
            entries.extend(other.entries);
            // a message that was restored from a backup may be in both places
            entries.sort_by_key(|entry| entry.id);
            entries.dedup_by_key(|entry| entry.id);
            if order == EntryOrder::Descending {
                entries.reverse();
            }
        }
        let ends = ends.into_iter().flatten();
        match order {
            EntryOrder::Ascending => {
                let end = ends.min();
                entries.retain(|entry| end.is_none_or(|end| entry.id <= end));
            }
            EntryOrder::Descending => {
                let end = ends.max();
                entries.retain(|entry| end.is_none_or(|end| entry.id >= end));
            }
        }
        entries
    }
}

impl ArchiveEntries for ArchiveReader<'_> {
    fn after(
        &self,
        after: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let start = ArchiveId { micros: self.start_position, dedup_id: 0 };
        let first = after.and_then(ArchiveId::next);
        let rows = self.rows_from(first.map_or(start, |first| first.max(start)), limit)?;
        let Some(log) = &self.log else { return Ok(rows.entries) };
        let from = first.map_or(RecordId::MIN, record_id);
        let logged = log.read(from, EntryOrder::Ascending, limit)?;
        Ok(rows.merge(logged, EntryOrder::Ascending))
    }

    fn before(
        &self,
        before: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let rows = self.rows_before(before, limit)?;
        let Some(log) = &self.log else { return Ok(rows.entries) };
        let from = match before.map(ArchiveId::previous) {
            None => RecordId::MAX,
            Some(Some(previous)) => record_id(previous),
            // nothing comes before the first id
            Some(None) => return Ok(rows.entries),
        };
        let logged = log.read(from, EntryOrder::Descending, limit)?;
        Ok(rows.merge(logged, EntryOrder::Descending))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(ids: &[u64], has_more: bool) -> EntryList {
        let entry = |micros: &u64| {
            let (with, message) = ("a@b".into(), bytes::Bytes::new());
            let record = ArchiveRecord::new(*micros, 0, with, message);
            ArchiveEntry { id: ArchiveId { micros: *micros, dedup_id: 7 }, record }
        };
        EntryList::new(ids.iter().map(entry).collect(), has_more)
    }

    #[track_caller]
    fn check(rows: EntryList, logged: EntryList, order: EntryOrder, expected: &[u64]) {
        let merged = rows.merge(logged, order).into_iter().map(|entry| entry.id.micros);
        assert_eq!(merged.collect::<Vec<u64>>(), expected);
    }

    #[test]
    fn message_that_is_archived_twice_is_known_by_its_latest_id() {
        let mut ids = HashMap::new();
        for micros in [5, 9, 7] {
            keep_latest(&mut ids, ArchiveId { micros, dedup_id: 7 });
        }
        assert_eq!(ids[&7].micros, 9);
    }

    #[test]
    fn archive_messages_in_table_and_log_are_read_in_one_order() {
        use EntryOrder::{Ascending, Descending};
        check(list(&[1, 3], false), list(&[2, 3, 4], false), Ascending, &[1, 2, 3, 4]);
        check(list(&[4, 2], false), list(&[3, 2, 1], false), Descending, &[4, 3, 2, 1]);
        check(list(&[1, 3], true), list(&[2, 5], false), Ascending, &[1, 2, 3]);
        check(list(&[1, 9], false), list(&[2, 5], true), Ascending, &[1, 2, 5]);
        check(list(&[9, 7], true), list(&[8, 1], true), Descending, &[9, 8, 7]);
        check(list(&[], false), list(&[8, 1], true), Descending, &[8, 1]);
        check(list(&[2, 3], true), list(&[], false), Ascending, &[2, 3]);
    }
}
