//! The records of archives, wherever they are: in the log alone, or in the database with the log as
//! its spool. A read asks the log first, so a record that moves meanwhile is not missed.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use futures::future::Either;
use jabiru_util::compact::CompactCollect;

use super::client::wait_in_place;
use super::record_table::{self, DescribeRecord, Wanted};
use super::spool::Spool;
use super::sql::{DatabaseError, single_int};
use super::{Database, Phase, rewinds};
use crate::DurableTables;
use crate::engine::StoreError;
use crate::log::driver::{ReplicatedLog, RetentionPolicy};
use crate::log::record::{LogRecord, OwnedRecord, RecordId};
use crate::log::record_store::RecordStore;

/// Number of records in a page of an export.
const EXPORTED_MAX: usize = 128;

/// Appends and reads records. Without a database, each method is that of the log.
pub struct Records {
    log: Arc<ReplicatedLog>,
    spool: Option<Arc<Spool>>,
}

impl std::fmt::Debug for Records {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Records").finish_non_exhaustive()
    }
}

/// The records of both lists in ascending order. For the same id, that of `stored` counts.
fn merged(
    spooled: Vec<LogRecord>,
    stored: Vec<LogRecord>,
) -> impl DoubleEndedIterator<Item = LogRecord> {
    let all = spooled.into_iter().chain(stored).map(|record| (record.id, record));
    all.collect_map().into_values()
}

impl Records {
    /// Starts the tasks of the spool, if the node has a database.
    pub fn new(
        durable: &DurableTables,
        (log, policy): (Arc<ReplicatedLog>, Arc<dyn RetentionPolicy>),
        describe: DescribeRecord,
    ) -> Self {
        let start = |database| Spool::start(database, (Arc::clone(&log), policy), describe);
        Self { spool: durable.database.clone().map(start), log }
    }

    /// The database, if it may have records. Another node may begin a move before this one knows.
    fn database(&self) -> Option<&Arc<Database>> {
        let database = self.spool.as_ref().map(|spool| &spool.database);
        database.filter(|database| database.phase() != Phase::Embedded)
    }

    /// As [`ReplicatedLog::append`].
    pub fn append(
        &self,
        records: Vec<OwnedRecord>,
    ) -> impl Future<Output = Result<u32, StoreError>> + Send + use<> {
        match &self.spool {
            Some(spool) if spool.database.is_in_use() => Either::Left(spool.append(records)),
            _ => Either::Right(self.log.append(records)),
        }
    }

    /// As [`ReplicatedLog::append_all`]. During the preparation of a move, it waits.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn append_all(&self, records: Vec<OwnedRecord>) -> Result<u32, StoreError> {
        match &self.spool {
            Some(spool) if !records.is_empty() && spool.database.is_chosen().await? => {
                spool.append(records).await
            }
            _ => self.log.append_all(records).await,
        }
    }

    /// At most `limit` records with values, beginning at `from`. Blocks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn records_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let Some(database) = self.database() else {
            return self.log.log().records_from(owner, from, limit);
        };
        let spooled = self.spooled(database, owner, (from, true), limit)?;
        let stored =
            wait_in_place(read(database, owner, from..=RecordId::MAX, Wanted::Values, limit))?;
        Ok(merged(spooled, stored).take(limit).collect())
    }

    /// Like [`Self::records_from`], in descending order.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn records_back_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let Some(database) = self.database() else {
            return self.log.log().records_back_from(owner, from, limit);
        };
        let spooled = self.spooled(database, owner, (from, false), limit)?;
        let stored = read(database, owner, RecordId::MIN..=from, Wanted::ValuesBackwards, limit);
        Ok(merged(spooled, wait_in_place(stored)?).rev().take(limit).collect())
    }

    /// At most `limit` records in a range, with values or without. Blocks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn records_with_removals(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let logged = self.log.log().records_with_removals(owner, range.clone(), limit)?;
        let Some(database) = self.database() else { return Ok(logged) };
        let stored = wait_in_place(read(database, owner, range, Wanted::All, limit))?;
        Ok(merged(logged, stored).take(limit).collect())
    }

    /// As [`Self::records_back_from`], with removals, so that [`Self::digest`] is the sum of
    /// [`LogRecord::digest`]. `None` with a database, whose digests are made differently.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn digestible_back_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Result<Option<Vec<LogRecord>>, StoreError> {
        let read = || self.log.log().records_with_removals_back_from(owner, from, limit);
        self.database().is_none().then(read).transpose()
    }

    /// A number that changes whenever a record in `range` is added or removed, and may change when one
    /// moves to the database. The numbers of adjacent ranges add up, wrapping around. Blocks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn digest(&self, owner: &str, range: RangeInclusive<RecordId>) -> Result<u64, StoreError> {
        let logged = self.log.log().digest(owner, range.clone())?;
        let Some(database) = self.database() else { return Ok(logged) };
        let stored = wait_in_place(database.client.query(record_table::digest(owner, &range)))?;
        Ok(logged.wrapping_add(single_int(stored).unsigned_abs()))
    }

    /// The times, in microseconds since 1970, whose records were lost by a restore of the database.
    pub fn rewinds(&self) -> BTreeSet<u64> {
        self.database().map(|database| rewinds::times(&database.client)).unwrap_or_default()
    }

    /// An upper bound for the size of the values from `from` on. Blocks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn bytes_from(&self, owner: &str, from: RecordId) -> Result<u64, StoreError> {
        let logged = self.log.log().bytes_from(owner, from)?;
        let Some(database) = self.database() else { return Ok(logged) };
        let stored = wait_in_place(database.client.query(record_table::bytes_from(owner, from)))?;
        Ok(logged + single_int(stored).unsigned_abs())
    }

    /// As [`ReplicatedLog::export_owner`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn export_owner(
        &self,
        owner: &str,
        from: RecordId,
    ) -> Result<(Vec<OwnedRecord>, Option<RecordId>), StoreError> {
        let (spooled, next) = self.log.export_owner(owner, from).await?;
        let Some(database) = self.database() else { return Ok((spooled, next)) };
        let stored = read(database, owner, from..=RecordId::MAX, Wanted::All, EXPORTED_MAX).await?;
        let last = stored.last().filter(|_| stored.len() == EXPORTED_MAX);
        let next = next.into_iter().chain(last.and_then(|last| last.id.next())).min();
        let owner = Arc::<str>::from(owner);
        let records = merged(spooled.into_iter().map(|owned| owned.record).collect(), stored)
            .filter(|record| record.value.is_some() && next.is_none_or(|next| record.id < next))
            .map(|record| OwnedRecord { owner: Arc::clone(&owner), record });
        Ok((records.collect(), next))
    }

    /// A page of the unexpired records that the database has of all owners, after the record
    /// `after`, and the record after which the next page begins.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn export_database(
        &self,
        after: Option<&OwnedRecord>,
    ) -> Result<(Vec<OwnedRecord>, Option<OwnedRecord>), StoreError> {
        let Some(database) = self.database() else { return Ok((Vec::new(), None)) };
        let rows = database.client.query(record_table::export(after, EXPORTED_MAX)).await?;
        let mut records = record_table::exported(rows);
        let last = records.last().cloned();
        records.retain(|owned| owned.record.id.micros() >= self.first_unexpired_micros());
        Ok((records, last))
    }

    /// For at most `limit` owners from the name `first` on, the number of their records in the
    /// database that are older than `before`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn count_in_database(
        &self,
        before: RecordId,
        first: &str,
        limit: usize,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let Some(database) = self.database() else { return Ok(Vec::new()) };
        let micros = self.first_unexpired_micros()..before.micros();
        let rows =
            database.client.query(record_table::count_by_owner(micros, first, limit)).await?;
        Ok(rows.into_iter().map(|mut row| (row.text(), row.int().unsigned_abs())).collect())
    }

    fn first_unexpired_micros(&self) -> u64 {
        self.spool
            .as_ref()
            .map_or(0, |spool| spool.policy.now().saturating_sub(spool.policy.kept()))
    }

    /// At least `limit` records of the spool that the database has not removed, or all of them.
    fn spooled(
        &self,
        database: &Database,
        owner: &str,
        (from, is_forward): (RecordId, bool),
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let (log, mut from, mut spooled) = (self.log.log(), Some(from), Vec::new());
        while let Some(start) = from.filter(|_| spooled.len() < limit) {
            let mut records = match is_forward {
                true => log.records_from(owner, start, limit)?,
                false => log.records_back_from(owner, start, limit)?,
            };
            let Some(end) = records.last().map(|last| last.id) else { break };
            from = if is_forward { end.next() } else { end.previous() }
                .filter(|_| records.len() >= limit);
            let first = records.first().map_or(end, |first| first.id);
            let range = first.min(end)..=first.max(end);
            let removed =
                wait_in_place(read(database, owner, range, Wanted::Removals, usize::MAX))?;
            records
                .retain(|record| removed.binary_search_by_key(&record.id, |one| one.id).is_err());
            spooled.extend(records);
        }
        Ok(spooled)
    }
}

async fn read(
    database: &Database,
    owner: &str,
    range: RangeInclusive<RecordId>,
    wanted: Wanted,
    limit: usize,
) -> Result<Vec<LogRecord>, DatabaseError> {
    let rows = database.client.query(record_table::read(owner, &range, wanted, limit)).await?;
    Ok(record_table::found(rows))
}
