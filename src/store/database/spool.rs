//! Writes the records of archives to the database, and to the log while that is not possible. The
//! log is then the **spool**: each home node moves the records of its owners into the database, and
//! removes them from the log. So a removal in the log only says that the log has no such record.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use jabiru_cluster::members::ClusterMembers;
use jabiru_host::thread::spawn_blocking;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::supervision::{spawn, spawn_critical};
use jabiru_util::{info, warn};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::items::DELETED_MAX;
use super::record_table::{self, DescribeRecord};
use super::rewinds::Witnesses;
use super::sql::{DatabaseError, single_int};
use super::{Database, metrics};
use crate::engine::StoreError;
use crate::log::driver::{ReplicatedLog, RetentionPolicy};
use crate::log::record::{LogRecord, OwnedRecord, RecordId};
use crate::log::record_store::{RecordStore, StorePosition};

/// The number of disks that an append reports for records in the database.
const DATABASE_DISKS: u32 = 2;

/// Maximum number of appends that wait. Further ones fail, and their callers repeat them.
const APPENDS_MAX: usize = 4_096;

/// Size from which no further records join a statement, in bytes.
const BATCH_BYTES: usize = 2 << 20;

/// How long an insert may delay the acknowledgements of its messages before they are spooled.
pub(crate) const INSERT_TIME_MAX: Duration = Duration::from_secs(1);

/// Shortest time from the beginning of an insert to that of the next. A statement with its commit
/// costs the database as much as 30 rows, and acknowledgements wait for it.
const INSERT_INTERVAL: Duration = Duration::from_millis(30);

/// For how long after such an insert all records are spooled.
const SLOW_PAUSE: Duration = Duration::from_secs(5);

/// For how long after a repeated record further ones are expected, as after the loss of a node. Each
/// unexpected one costs a statement, and an error in the database's log. This is an unmeasured default.
const CAREFUL_TIME: Duration = Duration::from_secs(60);

/// Time between two looks at the spool.
const DRAIN_INTERVAL: Duration = Duration::from_millis(500);

/// Number of owners, and of records of one owner, that are read from the log at a time.
const READ_MAX: usize = 256;

/// Time between two deletions of expired records. Readers skip them until then.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

type AppendResult = Result<u32, StoreError>;
type Append = (Vec<OwnedRecord>, oneshot::Sender<AppendResult>);

pub(super) struct Spool {
    pub(super) database: Arc<Database>,
    log: Arc<ReplicatedLog>,
    pub(super) policy: Arc<dyn RetentionPolicy>,
    describe: DescribeRecord,
    appends: mpsc::Sender<Append>,
    witnesses: Witnesses,
}

fn encoded_bytes(records: &[OwnedRecord]) -> usize {
    records.iter().map(OwnedRecord::encoded_bytes).sum()
}

fn failure(text: &str) -> StoreError {
    DatabaseError::Unusable(text.into()).into()
}

// Offline messages are spooled in the log of mailboxes, within the same limit.
impl Database {
    pub(super) fn spool_bytes(&self) -> u64 {
        self.spooled_bytes.load(Ordering::Relaxed) + self.spooled_offline_bytes()
    }

    pub(crate) fn fits_into_spool(&self, bytes: u64) -> bool {
        self.spool_bytes() + bytes <= self.spool_bytes_max
    }

    pub(crate) fn spooled_offline_bytes(&self) -> u64 {
        self.spooled_offline_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn note_spooled_offline(&self, bytes: u64) {
        self.spooled_offline_bytes.fetch_add(bytes, Ordering::Relaxed);
        metrics::SPOOL_BYTES.set_bytes(self.spool_bytes());
    }

    pub(crate) fn note_drained_offline(&self, bytes: u64) {
        self.spooled_offline_bytes.fetch_sub(bytes, Ordering::Relaxed);
        metrics::SPOOL_BYTES.set_bytes(self.spool_bytes());
    }
}

impl Spool {
    pub(super) fn start(
        database: Arc<Database>,
        (log, policy): (Arc<ReplicatedLog>, Arc<dyn RetentionPolicy>),
        describe: DescribeRecord,
    ) -> Arc<Self> {
        let (appends, waiting) = mpsc::channel(APPENDS_MAX);
        database.is_spool_empty.store(false, Ordering::Relaxed);
        let witnesses = Witnesses::default();
        let spool = Arc::new(Self { database, log, policy, describe, appends, witnesses });
        spawn_critical("rewinds of the database", Arc::clone(&spool).watch_rewinds());
        spawn_critical("archives in the database", Arc::clone(&spool).write_appends(waiting));
        spawn_critical("spool", Arc::clone(&spool).drain());
        spawn_critical("age of archives in the database", Arc::clone(&spool).expire());
        spool
    }

    /// Stores records, after those of earlier calls.
    pub(super) fn append(
        self: &Arc<Self>,
        records: Vec<OwnedRecord>,
    ) -> impl Future<Output = AppendResult> + Send + use<> {
        let (caller, result) = oneshot::channel();
        if !records.iter().all(OwnedRecord::is_valid) {
            let _ = caller.send(Err(failure("a message is too large")));
        } else if records.iter().any(|owned| owned.record.value.is_none()) {
            // a removal wins in any order, and cannot be spooled
            let this = Arc::clone(self);
            spawn(async move { drop(caller.send(this.store_with_removals(&records).await)) });
        } else {
            // a refused append drops `caller`
            let _ = self.appends.try_send((records, caller));
        }
        async move { result.await.unwrap_or_else(|_| Err(failure("too many messages wait for it"))) }
    }

    async fn store_with_removals(&self, records: &[OwnedRecord]) -> AppendResult {
        let (client, begun) = (&self.database.client, Instant::now());
        if records.iter().any(|owned| owned.record.value.is_some()) {
            client.query_patiently(begun, || record_table::insert(records, self.describe)).await?;
        }
        client.query_patiently(begun, || record_table::remove(records)).await?;
        Ok(DATABASE_DISKS)
    }

    /// Writes one batch at a time, so that no reader sees a record without the earlier ones.
    async fn write_appends(self: Arc<Self>, mut waiting: mpsc::Receiver<Append>) {
        let (mut slow_until, mut careful_until) = (Instant::now(), Instant::now());
        while let Some((mut records, caller)) = waiting.recv().await {
            let (mut bytes, mut callers) = (encoded_bytes(&records), vec![caller]);
            while bytes < BATCH_BYTES
                && let Ok((further, caller)) = waiting.try_recv()
            {
                bytes += encoded_bytes(&further);
                records.extend(further);
                callers.push(caller);
            }
            let (client, begun) = (&self.database.client, Instant::now());
            let mut is_inserted = false;
            if !client.is_away() && Instant::now() >= slow_until {
                match timeout(INSERT_TIME_MAX, self.insert(&records, &mut careful_until)).await {
                    Ok(result) => is_inserted = result.is_ok(),
                    Err(_) => slow_until = Instant::now() + SLOW_PAUSE,
                }
            }
            if is_inserted {
                self.witnesses.note(&records);
            }
            let result = match is_inserted {
                true => Ok(DATABASE_DISKS),
                false => self.append_to_log(records, bytes as u64).await,
            };
            // a caller may be gone
            callers.into_iter().for_each(|caller| drop(caller.send(result.clone())));
            if bytes < BATCH_BYTES {
                sleep_until(begun + INSERT_INTERVAL).await;
            }
        }
    }

    /// Takes the records to be new, unless one of the latest batches had one that was not.
    async fn insert(
        &self,
        records: &[OwnedRecord],
        careful_until: &mut Instant,
    ) -> Result<(), DatabaseError> {
        let client = &self.database.client;
        if Instant::now() >= *careful_until {
            match client.query(record_table::insert_new(records, self.describe)).await {
                Err(error) if error.is_duplicate() => {
                    *careful_until = Instant::now() + CAREFUL_TIME
                }
                result => return result.map(drop),
            }
        }
        client.query(record_table::insert(records, self.describe)).await.map(drop)
    }

    async fn append_to_log(&self, records: Vec<OwnedRecord>, bytes: u64) -> AppendResult {
        if !self.database.fits_into_spool(bytes) {
            return Err(failure("it takes no messages, and the spool is full"));
        }
        let disks = self.log.append_all(records).await?;
        self.database.is_spool_empty.store(false, Ordering::Relaxed);
        self.database.spooled_bytes.fetch_add(bytes, Ordering::Relaxed);
        metrics::SPOOL_BYTES.set_bytes(self.database.spool_bytes());
        Ok(disks)
    }

    async fn drain(self: Arc<Self>) {
        let database = &self.database;
        // up to where the log has been drained, and with which members
        let mut drained: Option<(StorePosition, Arc<ClusterMembers>)> = None;
        let mut last_error = None;
        loop {
            aligned_sleep(DRAIN_INTERVAL).await;
            let members = database.cluster.members();
            if !database.is_in_use() || database.client.is_away() || !members.is_home_candidate() {
                continue;
            }
            let spooled = database.spooled_bytes.load(Ordering::Relaxed);
            let (has_caught_up, position) = (self.log.has_caught_up(), self.log.log().position());
            let since = drained.as_ref().filter(|(_, known)| *known == members).map(|(at, _)| *at);
            if since != Some(position) {
                // also for what other nodes have spooled here
                database.is_spool_empty.store(false, Ordering::Relaxed);
                match self.drain_changes(since, &members).await {
                    Ok(0) => {}
                    Ok(count) => {
                        info!(count, "messages have moved from the spool into the database")
                    }
                    Err(error) => {
                        if last_error.as_ref() != Some(&error) {
                            warn!(%error, "cannot move messages from the spool into the database");
                        }
                        last_error = Some(error);
                        continue;
                    }
                }
                (drained, last_error) = (Some((position, members)), None);
            }
            let left = database.spooled_bytes.fetch_sub(spooled, Ordering::Relaxed) - spooled;
            metrics::SPOOL_BYTES.set_bytes(database.spool_bytes());
            database.is_spool_empty.store(has_caught_up && left == 0, Ordering::Relaxed);
        }
    }

    /// Moves the records of this node's owners that the log has got since `since`.
    async fn drain_changes(
        self: &Arc<Self>,
        since: Option<StorePosition>,
        members: &ClusterMembers,
    ) -> Result<usize, StoreError> {
        let (mut after, mut batch, mut bytes, mut count) =
            (Some(Box::<str>::default()), Vec::new(), 0, 0);
        while let Some(name) = after {
            let list = move |this: &Self| this.log.log().changed_owners(since, &name, READ_MAX);
            let page = self.blocking(list).await?;
            after = page.owners.last().filter(|_| !page.is_last).map(|(last, _)| last.clone());
            for (owner, first) in page.owners {
                let owner = Arc::<str>::from(owner);
                let is_home = members.home_node(owner.as_bytes()) == members.me();
                let mut from = is_home.then_some(first);
                while let Some(start) = from {
                    let name = Arc::clone(&owner);
                    let records =
                        self.blocking(move |this| this.read_spooled(&name, start)).await?;
                    let last = records.last().filter(|_| records.len() >= READ_MAX);
                    from = last.and_then(|last| last.record.id.next());
                    bytes += encoded_bytes(&records);
                    batch.extend(records);
                    if bytes >= BATCH_BYTES {
                        count += self.move_records(std::mem::take(&mut batch)).await?;
                        bytes = 0;
                    }
                }
            }
        }
        Ok(count + self.move_records(batch).await?)
    }

    /// The next records of an owner, without those that are deleted or have expired.
    fn read_spooled(
        &self,
        owner: &Arc<str>,
        from: RecordId,
    ) -> Result<Vec<OwnedRecord>, StoreError> {
        let log = self.log.log();
        let from =
            from.max(RecordId::first_at(self.policy.now().saturating_sub(self.policy.kept())));
        // asking for the first kept record loads the owner
        if log.records_from(owner, from, 1)?.is_empty() {
            return Ok(Vec::new());
        }
        let records = log.records_from(owner, from.max(self.policy.first_kept(owner)), READ_MAX)?;
        Ok(records
            .into_iter()
            .map(|record| OwnedRecord { owner: Arc::clone(owner), record })
            .collect())
    }

    async fn move_records(&self, records: Vec<OwnedRecord>) -> Result<usize, StoreError> {
        let count = records.len();
        if count > 0 {
            self.database.client.query(record_table::insert(&records, self.describe)).await?;
            self.witnesses.note(&records);
            let removal = |OwnedRecord { owner, record }| OwnedRecord {
                owner,
                record: LogRecord { id: record.id, value: None },
            };
            self.log.append_all(records.into_iter().map(removal).collect()).await?;
            self.database.drained_records.fetch_add(count as u64, Ordering::Relaxed);
        }
        Ok(count)
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let this = Arc::clone(self);
        spawn_blocking(move || read(&this)).await.map_err(|_| failure("a read was aborted"))?
    }

    async fn watch_rewinds(self: Arc<Self>) {
        let client = &self.database.client;
        let mut outages = client.watch_outages();
        while outages.changed().await.is_ok() {
            client.wait_until_back().await;
            let expired = self.policy.deletion_time().saturating_sub(self.policy.kept());
            if let Err(error) = self.witnesses.check(client, expired).await {
                warn!(%error, "cannot check that the database has the latest messages");
            }
        }
    }

    async fn expire(self: Arc<Self>) {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            while self.database.is_in_use() && self.database.does_upkeep() {
                let delete =
                    record_table::delete_expired(self.policy.deletion_time(), self.policy.kept());
                match self.database.client.query(delete).await.map(single_int) {
                    Ok(DELETED_MAX) => {}
                    Ok(_) => break,
                    Err(error) => {
                        warn!(%error, "cannot delete expired messages from the database");
                        break;
                    }
                }
            }
        }
    }
}
