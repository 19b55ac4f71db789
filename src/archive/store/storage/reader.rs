//! Reads the messages of one archive from this node's log and the database.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use jabiru_rooms::merge::namesakes::stored_reader;
use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::RoomReader;
use jabiru_store::DurableTables;
use jabiru_store::database::Records;
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::RecordId;
use jabiru_util::compact::CompactCollect;

use crate::store::displaced_runs::RUNS;
use crate::store::paging::ArchiveEntries;
use crate::store::record::{ArchiveEntry, LoggedMessage, record_id};
use crate::store::storage::ArchiveStorage;
use crate::store::storage::deletions::ArchiveView;

/// Number of records per read while hidden ones are skipped.
const SKIPPED_RECORDS: usize = 256;

/// Age up to which the first message of an archive is not taken to follow one that has expired and left
/// no record, in microseconds. This is an unmeasured default.
const YOUNG_MICROS: u64 = 3_600_000_000;

/// Reads the messages of one account or room, without those that have expired.
pub(crate) struct ArchiveReader<'a> {
    log: &'a Records,
    durable: &'a DurableTables,
    owner: &'a str,
    view: ArchiveView,
    /// Earlier messages were deleted or have expired.
    first_id: RecordId,
}

impl ArchiveStorage {
    /// How `owner` reads its archive, if that is a persistent room.
    pub(crate) async fn room_reader(&self, owner: &str) -> Result<RoomReader, StoreError> {
        stored_reader(&self.durable.load(owner).await?)
    }

    /// Returns a reader, whose methods may block.
    pub(crate) fn reader<'a>(&'a self, owner: &'a str) -> Result<ArchiveReader<'a>, StoreError> {
        let (log, view) = (self.records()?, self.deletions.view(owner)?);
        let first_id = view.first_id().max(self.deletions.first_unexpired_of(owner));
        Ok(ArchiveReader { log, durable: &self.durable, owner, view, first_id })
    }

    /// Runs `read` with a reader, on a thread that may block.
    pub(crate) async fn page<T: Send + 'static>(
        self: &Arc<Self>,
        owner: &str,
        read: impl FnOnce(&ArchiveReader<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.blocking(owner, |storage, owner| read(&storage.reader(owner)?)).await
    }

    /// The position that new messages must follow. It needs no [`Self::complete`], for which a new
    /// message cannot wait.
    pub(crate) fn end(&self, owner: &str) -> Result<ArchivePosition, StoreError> {
        // the rows first: one that is moved meanwhile is then in the log
        let mut last = self.last_row(owner)?;
        let mut first_kept = 0;
        if self.log.is_some() {
            let reader = self.reader(owner)?;
            let logged = reader.before(None, 1)?.into_iter().next();
            last = last.into_iter().chain(logged).max_by_key(|entry| entry.id);
            first_kept = reader.first_id.max(reader.view.mark).micros();
        }
        let (micros, number) = last.map_or((0, 0), |last| (last.id.micros, last.record.number));
        Ok(ArchivePosition { micros: micros.max(first_kept), number })
    }
}

impl ArchiveReader<'_> {
    /// A reader that skips the private messages of a room's namesakes, and all from before its start.
    pub(crate) fn of_room(&self, room_reader: RoomReader) -> Result<Self, StoreError> {
        let view = self.view.of_room(&self.durable.loaded(self.owner)?, room_reader)?;
        Ok(Self { first_id: self.first_id.max(view.first_id()), view, ..*self })
    }

    /// The size of the messages from `first` on, without reading them. It may be too large.
    pub(crate) fn bytes_from(&self, first: ArchiveId) -> Result<u64, StoreError> {
        self.log.bytes_from(self.owner, record_id(first))
    }

    /// Whether a message keeps its place even if it arrives late: see
    /// [`LoggedMessage::keeps_place`].
    pub(crate) fn keeps_place(&self, id: ArchiveId) -> Result<bool, StoreError> {
        let found = self.log.records_from(self.owner, record_id(id), 1)?.pop();
        let value = found.filter(|record| record.id == record_id(id)).and_then(|found| found.value);
        let message = value.and_then(|value| LoggedMessage::decode(&value));
        Ok(message.is_some_and(|message| message.keeps_place))
    }

    /// Whether the message with this id, which the archive lacks, has expired or was deleted.
    pub(crate) fn is_deleted(&self, id: ArchiveId) -> Result<bool, StoreError> {
        let created_millis = self.view.account.map_or(0, |account| account.created_millis());
        let place = record_id(id);
        Ok(place < self.first_id.max(self.view.mark)
            || id.micros / 1_000 < created_millis
            || !self.log.records_with_removals(self.owner, place..=place, 1)?.is_empty())
    }

    /// Whether `left_out` numbers may be missing between two messages that follow each other: one of them
    /// has a number from elsewhere, or as many messages between them were removed or lost.
    pub(crate) fn explains_gap(
        &self,
        one: ArchiveId,
        next: ArchiveId,
        left_out: u64,
    ) -> Result<bool, StoreError> {
        let is_rewound = self.rewinds().iter().any(|at| (one.micros..next.micros).contains(at));
        Ok(is_rewound
            || self.has_records(record_id(one)..=record_id(next), left_out.saturating_add(2))?
            || self.keeps_place(one)?
            || self.keeps_place(next)?)
    }

    /// Whether `left_out` numbers may be missing before the first message: as many messages were removed,
    /// or earlier ones may have expired.
    pub(crate) fn explains_beginning(
        &self,
        first: ArchiveId,
        left_out: u64,
    ) -> Result<bool, StoreError> {
        let is_old = first.micros.saturating_add(YOUNG_MICROS) < self.durable.cluster_time_micros();
        if is_old || self.view.mark > RecordId::MIN || !self.rewinds().is_empty() {
            return Ok(true);
        }
        Ok(self.has_records(RecordId::MIN..=record_id(first), left_out.saturating_add(1))?
            || self.keeps_place(first)?)
    }

    /// Whether `range` has `count` records or removals. No more than [`SKIPPED_RECORDS`] are demanded.
    fn has_records(&self, range: RangeInclusive<RecordId>, count: u64) -> Result<bool, StoreError> {
        let count = count.min(SKIPPED_RECORDS as u64) as usize;
        Ok(self.log.records_with_removals(self.owner, range, count)?.len() >= count)
    }

    /// Reads the next batch of messages, starting at the id `from`. It is empty only at the end.
    fn read(
        &self,
        mut from: Option<RecordId>,
        is_forward: bool,
        mut limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        while let Some(start) = from.filter(|from| *from >= self.first_id) {
            let records = match is_forward {
                true => self.log.records_from(self.owner, start, limit)?,
                false => self.log.records_back_from(self.owner, start, limit)?,
            };
            let unexpired = records.iter().filter(|record| record.id >= self.first_id);
            let entries: Vec<_> = unexpired.filter_map(|record| self.view.entry(record)).collect();
            if !entries.is_empty() {
                return Ok(entries);
            }
            let last = records.last().filter(|_| records.len() >= limit);
            from =
                last.and_then(|last| if is_forward { last.id.next() } else { last.id.previous() });
            // messages of a former account may be many
            limit = SKIPPED_RECORDS;
        }
        Ok(Vec::new())
    }
}

impl ArchiveEntries for ArchiveReader<'_> {
    fn displaced_runs(&self) -> Result<BTreeSet<u64>, StoreError> {
        Ok(self
            .durable
            .loaded(self.owner)?
            .all(&RUNS)?
            .into_iter()
            .map(|(id, ())| id.micros)
            .collect_set())
    }

    fn rewinds(&self) -> BTreeSet<u64> {
        self.log.rewinds()
    }

    fn after(
        &self,
        after: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let from = after.map_or(Some(RecordId::MIN), |after| record_id(after).next());
        self.read(from.map(|from| from.max(self.first_id)), true, limit)
    }

    fn before(
        &self,
        before: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let from = before.map_or(Some(RecordId::MAX), |before| record_id(before).previous());
        self.read(from, false, limit)
    }
}
