//! Durable tables: replicated key-value tables, with every row on the disk of every node.
//!
//! Each row has an **owner**, usually an account or a chat room. Each owner has a **home node**,
//! which makes all changes to the owner's rows. The home node writes a changed row to its own disk
//! and, at the same time, sends it to all other nodes. It confirms the change when enough disks
//! have the row (`replication`). To find rows that a node has missed, nodes compare checksums of
//! their rows (`anti_entropy`).
//!
//! If a row has two versions, the one with the later timestamp wins (`row`). In some tables, the
//! versions are merged field by field instead (`fields`). A removed row leaves a **tombstone**, a
//! record of the removal that is kept for some days.
//!
//! `core` and `commit_planner` hold the logic and do no I/O. `driver` and `commit_thread` connect
//! them to the clock, the cluster and the **store**, which is the key-value database on the local
//! disk (`engine`). The modules that use a table define the format of its values.

pub mod engine;
pub mod log;
pub mod node_registry;
pub mod readiness;
pub mod row;
pub mod schema;
pub mod table;
#[cfg(test)]
mod wire_format;

pub mod checksums;
pub mod layout;

pub mod change;
pub mod clock;
pub mod fields;
mod incarnation;
pub mod intent;
pub mod requests;
pub mod sync_history;

pub mod commit_overlay;
pub mod commit_planner;

mod anti_entropy;
mod catch_up;
mod change_replication;
mod comparison;
mod comparison_schedule;
pub mod core;
mod encoded_rows;
pub mod events;
mod expiry;
mod future_rows;
mod maintenance;
mod merge;
mod page_size;
mod pending;
pub mod read_requests;
mod replication;
mod row_announcement;
pub mod row_owners;
mod stanza_errors;
pub mod store_health;
mod table_copy;
pub mod value_cache;
mod write_counters;

pub mod backup;
mod commit_thread;
mod driver;
pub mod owner_rows;
mod queries;
pub mod restore;
mod restored_accounts;
pub mod table_scan;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_util::info;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::unix_time::now_millis;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot, watch};

use crate::change::{CHANGE_BYTES_MAX, ChangeConfirmation, ChangeError, DurableChange};
use crate::checksums::BucketChecksums;
use crate::clock::ClockReading;
use crate::commit_overlay::damaged_row_error;
use crate::commit_planner::CommitPlanner;
use crate::commit_thread::CommitHandle;
use crate::core::DurableCore;
use crate::engine::{KEY_BYTES_MAX, Store, StoreError};
use crate::events::{DurableEvent, DurableSettings};
use crate::fields::FieldCodec;
use crate::layout::{HISTORY_KEY, KeySpace, row_key};
use crate::row::{DurableRow, RowTimestamp, hlc_from_millis};
use crate::row_owners::RowOwnerCache;
use crate::store_health::StoreHealth;

/// Declares the enum `Table`, and gives each table a prefix: the first byte of its keys in the
/// store. The prefixes are stored on disk and sent between nodes, so they must never change.
macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $prefix:literal,)*) => {
        /// A durable table. Each key in a table begins with the row's owner. If the key has a
        /// second part, a NUL separates that part from the owner.
        ///
        /// The owner is the bare JID of an account or a chat room. In `Nodes` and `Settings`, the
        /// owner is a name instead, such as the name of a node.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        pub enum Table { $($(#[$doc])* $name,)* }

        impl Table {
            /// All tables.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The first byte of the table's keys in the store.
            fn prefix(self) -> u8 {
                match self { $(Self::$name => $prefix,)* }
            }
        }
    };
}

tables! {
    /// Local accounts with their credentials.
    Accounts = 1,
    /// Roster entries: name and groups of a contact. Key: account, contact's bare JID.
    Roster = 2,
    /// Presence subscriptions. Key: account, contact's bare JID.
    Subscriptions = 3,
    /// Offline messages. Key: account, time and a random number.
    Offline = 4,
    /// Private XML storage (XEP-0049). Key: account, namespace and name of the XML element.
    Private = 5,
    /// vCards (XEP-0054). Key: the bare JID of the owner.
    Vcard = 6,
    /// Blocked addresses (XEP-0191). Key: account, address.
    Blocked = 7,
    /// The last activity and other small data of each account.
    ///
    /// The last activity is stored under the account's name. The following data is stored under the
    /// name plus a suffix:
    /// - the account's login tokens (XEP-0484),
    /// - the addresses that the account has written to,
    /// - the stored answer of an authentication service,
    /// - the account's credentials for SCRAM-SHA-512.
    Last = 8,
    /// The nodes of this cluster by name: members, and nodes that were removed.
    Nodes = 9,
    /// Cluster-wide settings, and data of features that have no table of their own, such as API
    /// tokens and issued certificates. Key: a name that the feature chooses, and for some rows a
    /// further part.
    Settings = 10,
    /// PEP nodes, their items and their subscribers.
    /// - Key of a PEP node: (account, kind of row, node name).
    /// - Key of an item: (account, kind of row, node name, item id).
    /// - Key of a subscriber: (account, kind of row, node name, subscriber's address).
    Pubsub = 11,
    /// Data of message archives. The owner of an archive is an account or a chat room.
    ///
    /// Most messages are not in this table, but in a separate log (`features::archive::store`). The
    /// table has three kinds of rows:
    /// - Archiving preferences. Key: owner.
    /// - Messages that are not in the log, such as those from backups or from older versions of the
    ///   server. Key: (owner, position in the archive, random number).
    /// - Deletion marks, which say that all messages before a given one are deleted. Key: (owner,
    ///   id of the first message to keep).
    Archive = 12,
    /// Persistent chat rooms. Key: the room's address.
    Rooms = 13,
    /// Push registrations (XEP-0357). Key: account, address of the push service, and the service's
    /// pubsub node.
    Push = 14,
}

impl Table {
    fn of_prefix(prefix: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|table| table.prefix() == prefix)
    }

    /// Whether the table's rows belong to accounts, and so are removed when their account is
    /// removed. Such a table may also have rows of chat rooms. The match has no wildcard arm, so
    /// that this question must be answered for each new table.
    pub fn belongs_to_accounts(self) -> bool {
        match self {
            Self::Roster
            | Self::Subscriptions
            | Self::Offline
            | Self::Private
            | Self::Vcard
            | Self::Blocked
            | Self::Last
            | Self::Pubsub
            | Self::Archive
            | Self::Push => true,
            Self::Accounts | Self::Nodes | Self::Settings | Self::Rooms => false,
        }
    }
}

/// Extracts a row's owner, such as an account, from `key`, the row's key in its table.
pub fn owner_of(key: &[u8]) -> &[u8] {
    key.split(|byte| *byte == 0).next().unwrap_or(key)
}

/// Composes the key of a row in its table: the `owner` of the row, a NUL, and `rest`, which
/// distinguishes the rows of one owner.
pub fn key_of(owner: &str, rest: &[u8]) -> Vec<u8> {
    [owner.as_bytes(), &[0], rest].concat()
}

/// Maximum number of changes that callers on this node can have in progress at a time. Further
/// callers wait.
const CHANGES_MAX: usize = 4_096;

/// A page of rows as key-value pairs, and the key at which the next page begins (`None` on the last
/// page).
pub type KeyValuePage = (Vec<(Vec<u8>, Bytes)>, Option<Vec<u8>>);

/// A page of row keys, and the key at which the next page begins (`None` on the last page).
pub type KeyPage = (Vec<Vec<u8>>, Option<Vec<u8>>);

type ChangeWaiters = HashMap<u64, oneshot::Sender<Result<ChangeConfirmation, ChangeError>>>;

/// The durable tables on this node. Rows are read from the local disk; changes are made at the home
/// nodes of the rows' owners.
pub struct DurableTables {
    weak_self: Weak<Self>,
    cluster: Arc<Cluster>,
    store: Arc<dyn Store>,
    field_codecs: &'static [FieldCodec],
    core: Mutex<DurableCore>,
    checksums: Arc<RwLock<BucketChecksums>>,
    commit_handle: CommitHandle,
    runtime: Handle,
    started: Instant,
    next_number: AtomicU64,
    /// Signal that wakes the task [`Self::keep_in_sync`] early. Used when a peer may have missed
    /// rows. The task then asks the peer at once to compare its rows with this node's.
    tick_due: Notify,
    change_permits: Semaphore,
    /// Has a single permit, so that only one page of rows is read for other nodes at a time.
    page_permit: Semaphore,
    change_waiters: Mutex<ChangeWaiters>,
    node_requests: Mutex<HashMap<u64, NodeRequest>>,
    /// Rate-limits the warning about rows with timestamps in the future: every change from a node
    /// whose clock is wrong contains such rows.
    future_rows_warning: Mutex<LogRateLimiter>,
}

/// Why the durable tables cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum DurableError {
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The declarations of the tables contradict each other.
    #[error(transparent)]
    Schema(#[from] schema::SchemaError),
    /// The commit thread cannot be started.
    #[error("cannot start the commit thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl std::fmt::Debug for DurableTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DurableTables").finish_non_exhaustive()
    }
}

impl DurableTables {
    /// Opens the durable tables in `store`. Must be called within a Tokio runtime, which then runs
    /// the requests to other nodes.
    ///
    /// # Errors
    /// [`DurableError`].
    pub fn new(
        cluster: Arc<Cluster>,
        store: Arc<dyn Store>,
        settings: DurableSettings,
    ) -> Result<Arc<Self>, DurableError> {
        let me = cluster.me().clone();
        let (planner, checksums) = CommitPlanner::read(me.id, &*store.snapshot()?)?;
        let field_codecs = settings.field_codecs;
        let planner =
            planner.with_field_codecs(field_codecs).with_tombstones_kept(settings.tombstones_kept);
        info!(rows = checksums.row_count(), "durable tables are open");
        let history = store.get(HISTORY_KEY)?;
        let at = ClockReading { steady: 0, wall: now_millis() };
        let core = DurableCore::new(me.name, cluster.members(), settings, history.as_deref(), at);
        let checksums = Arc::new(RwLock::new(checksums));
        let health = StoreHealth::new({
            let cluster = Arc::clone(&cluster);
            move |is_writable| cluster.set_store_writable("durable tables", is_writable)
        });
        let (commit_handle, commit_thread) =
            CommitHandle::new(Arc::clone(&store), planner, Arc::clone(&checksums), health);
        let durable = Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            cluster,
            store,
            field_codecs,
            core: Mutex::new(core),
            checksums,
            commit_handle,
            runtime: Handle::current(),
            started: Instant::now(),
            next_number: AtomicU64::new(1),
            tick_due: Notify::new(),
            change_permits: Semaphore::new(CHANGES_MAX),
            page_permit: Semaphore::new(1),
            change_waiters: Mutex::default(),
            node_requests: Mutex::default(),
            future_rows_warning: Mutex::default(),
        });
        let weak = Arc::downgrade(&durable);
        commit_thread.start(move |event| {
            weak.upgrade().inspect(|durable| durable.handle_event(event)).is_some()
        })?;
        Ok(durable)
    }

    /// Reads the value of a key from this node's disk. Returns `None` if the key has no value.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.row(table, key)?.and_then(|row| row.value))
    }

    /// Reads the value of a key and the timestamp of its row from this node's disk. Returns `None`
    /// if the key has no value. Each write to a row gives it a greater timestamp.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_with_timestamp(
        &self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<(RowTimestamp, Bytes)>, StoreError> {
        Ok(self.row(table, key)?.and_then(|row| Some((row.stamp, row.value?))))
    }

    /// Whether the key has a value on this node's disk, or had one that was removed. Removals are
    /// remembered for some days (as tombstones).
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn has_row_or_tombstone(&self, table: Table, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.row(table, key)?.is_some())
    }

    /// Applies `changes` atomically. All changed rows must have the same owner, and the owner's
    /// home node makes the change. When this function returns `Ok`, the rows are on at least one
    /// disk, and the [`ChangeConfirmation`] says how many nodes have them.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn change(
        self: &Arc<Self>,
        changes: impl Into<Vec<DurableChange>>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let mut changes = changes.into();
        let now = hlc_from_millis(self.cluster_time_millis());
        changes.iter_mut().for_each(|change| change.record_changed_fields(self.field_codecs, now));
        let is_key_long = changes.iter().any(|change| change.key_bytes() >= KEY_BYTES_MAX);
        let bytes = |size: fn(&DurableChange) -> usize| changes.iter().map(size).sum::<usize>();
        // field times do not count against the limit, but excluding them is only worth the effort
        // if the total size exceeds it
        let are_long = bytes(DurableChange::size_bytes) > CHANGE_BYTES_MAX
            && bytes(DurableChange::content_bytes) > CHANGE_BYTES_MAX;
        if is_key_long || are_long {
            return Err(ChangeError::Store("the rows are too large to be stored".into()));
        }
        let stopping = || ChangeError::Store("this node is stopping".into());
        // callers wait here while `CHANGES_MAX` other changes are in progress
        let _permit = self.change_permits.acquire().await.map_err(|_| stopping())?;
        let (sender, receiver) = oneshot::channel();
        let number = self.register_waiter(sender);
        let change_id = self.new_change_id(&changes);
        self.handle_event(DurableEvent::Change { number, change_id, changes });
        receiver.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// The cluster that these tables belong to.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The number of rows in all tables on this node's disk, including tombstones.
    pub fn row_count(&self) -> u64 {
        self.checksums.read().row_count()
    }

    /// A checksum over all rows: equal on two nodes that have the same rows.
    pub fn digest(&self) -> u64 {
        self.checksums.read().digest()
    }

    /// The number of writes to a table on the local disk since this process started. Data read from
    /// the table is current as long as this number stays the same.
    pub fn write_count(&self, table: Table) -> u64 {
        self.commit_handle.write_counters().of_space(KeySpace(table.prefix()))
    }

    /// Returns a channel that is notified after each commit to the local disk. By then,
    /// [`Self::write_count`] already includes the commit. Ignore the value in the channel.
    pub fn watch_commits(&self) -> watch::Receiver<u64> {
        self.commit_handle.watch_finished()
    }

    /// Returns a counter that increases with each write to the rows of `owner` in `table`.
    ///
    /// Data read from those rows is up to date as long as the counter stays the same. Archived
    /// messages and deletion marks are exceptions, because their writes are not counted.
    ///
    /// Read the counter before the rows, so that a concurrent change is noticed. Several owners
    /// share one counter, so it may also increase when the rows of `owner` have not changed.
    pub fn write_count_of_owner(&self, table: Table, owner: &str) -> u64 {
        let counters = self.commit_handle.write_counters();
        let count_of = |table: Table, has_key| {
            counters.of_owner(KeySpace(table.prefix()), owner.as_bytes(), has_key)
        };
        // the account's own row decides which rows belong to it
        count_of(table, false)
            + if table == Table::Archive { 0 } else { count_of(table, true) }
            + if table.belongs_to_accounts() { count_of(Table::Accounts, false) } else { 0 }
    }

    /// For each other node, returns the number of changes that it acknowledged late, never
    /// acknowledged, or refused to store. The counts cover the changes that this node has sent
    /// since this process started.
    pub fn late_acks_by_node(&self) -> BTreeMap<NodeId, u64> {
        self.core.lock().late_acks().clone()
    }

    /// Waits until this node has finished writing all changes that have reached it so far. A failed
    /// write also counts as finished, although its rows are not on the disk.
    pub async fn flush(&self) {
        self.commit_handle.flush().await;
    }

    /// Closes the store cleanly. No row can be read or changed afterwards.
    pub fn close(&self) {
        self.store.close();
    }

    /// Returns the store's error while the store is failing, or `None` while it works.
    pub fn store_error(&self) -> Option<StoreError> {
        self.commit_handle.store_error()
    }

    fn row(&self, table: Table, key: &[u8]) -> Result<Option<DurableRow>, StoreError> {
        self.row_at(&row_key(table, key))
    }

    fn row_at(&self, key: &[u8]) -> Result<Option<DurableRow>, StoreError> {
        let Some(stored) = self.store.get(key)? else { return Ok(None) };
        let Some(row) = DurableRow::decode(&stored) else {
            // request an intact copy from the other nodes
            self.handle_event(DurableEvent::RowDamaged { key: key.to_vec() });
            return Err(damaged_row_error());
        };
        Ok(RowOwnerCache::default().is_owned(&*self.store, key, &row)?.then_some(row))
    }
}
