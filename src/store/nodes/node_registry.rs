//! Registry of all nodes of this cluster, running or not. It is stored by node name in the durable
//! (replicated) table `nodes`. A node adds itself when it begins to serve clients. A node that an
//! operator has removed stays in the table, so that the cluster refuses it until it is readmitted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::core::core_events::CoreEvent;
use jabiru_cluster::events::ClusterEvent;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::members::known_nodes::{KnownNodes, NodeChange};
use jabiru_cluster::node::{NodeName, NodeState};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::unix_time::now_millis;
use jabiru_util::{info, warn};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::DurableTables;
use crate::change::{ChangeConfirmation, ChangeError};
use crate::engine::{Store, StoreError};
use crate::nodes::sync_history::SyncHistory;
use crate::row::DurableRow;
use crate::row::layout::HISTORY_KEY;
use crate::schema::BackupPolicy;
use crate::table::OwnerTable;
use crate::table::value_cache::ValueCache;
use bytes::Bytes;

/// The [`NodeRow`] of each node. It is in no backup, because an old list could exclude current
/// nodes from the cluster.
pub const NODES: OwnerTable<(), Bytes> =
    OwnerTable::of_names(9, "nodes").with_backup(BackupPolicy::Excluded);

/// Pause between a commit to the durable tables and the check whether nodes were removed. It lets
/// several commits in a row share one check.
const CHECK_PAUSE: Duration = Duration::from_millis(250);

/// Pause between two checks of this node's own address while there are no commits. If the address
/// has changed, this node updates its row in the table `nodes`.
///
/// One task checks the address and also watches `nodes` for removed nodes. That task is notified of
/// commits, but is not told which table has changed. So after a commit to any durable table, the
/// next check follows after `CHECK_PAUSE`.
const REST_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two attempts to add this node to the table of nodes.
const TRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of rows that are read from the table of nodes at a time.
const PAGE_ROWS: usize = 1_024;

/// Row of a node in the durable table `nodes`. New fields may be added only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// Last address at which other nodes could reach the node.
    pub address: String,
    /// Software version of the node.
    pub version: String,
    /// Set if the node was removed.
    pub removed: Option<Removal>,
}

/// Who removed a node from the cluster, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Name of the node on which an operator requested the removal.
    pub by: String,
    /// Time of the removal, in milliseconds since 1970.
    pub at: u64,
}

/// The table of all nodes of the cluster, with a cache in memory.
#[derive(Debug)]
pub struct NodeRegistry {
    durable: Arc<DurableTables>,
    cache: ValueCache<Arc<BTreeMap<String, NodeRow>>>,
}

impl NodeRow {
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard can encode all fields")
    }
}

impl KnownNodes for NodeRegistry {
    fn is_removed(&self, name: &NodeName) -> bool {
        Self::is_removed(self, name)
    }

    fn addresses(&self) -> Vec<(NodeName, SocketAddr)> {
        let me = self.cluster().me().name.as_str();
        let rows = self.cached_rows();
        let others = rows.iter().filter(|(name, row)| *name != me && row.removed.is_none());
        let address = |(name, row): (&String, &NodeRow)| {
            Some((name.parse().ok()?, row.address.parse().ok()?))
        };
        others.filter_map(address).collect()
    }

    fn removed_addresses(&self) -> Vec<SocketAddr> {
        let rows = self.cached_rows();
        let removed = rows.values().filter(|row| row.removed.is_some());
        removed.filter_map(|row| row.address.parse().ok()).collect()
    }

    fn readmit<'a>(&'a self, name: &'a NodeName) -> NodeChange<'a> {
        Box::pin(async { self.revoke_removal(name).await.map_err(|error| error.to_string()) })
    }
}

impl NodeRegistry {
    /// Creates the registry for the table `nodes` in `durable`. Also gives the `Cluster` a
    /// reference to the registry, so that the cluster can look up addresses and removed nodes.
    pub fn new(durable: Arc<DurableTables>) -> Arc<Self> {
        let registry = Arc::new(Self { durable, cache: ValueCache::default() });
        // this fails if the cluster has a registry already, which it keeps using
        let _ = registry.cluster().registry.set(Arc::<Self>::downgrade(&registry));
        registry
    }

    /// Looks up in this node's own `store` whether this node, called `name`, was removed from the
    /// cluster. Returns the record of the removal, or `None` if the node was not removed.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn stored_removal(
        store: &dyn Store,
        name: &NodeName,
    ) -> Result<Option<Removal>, StoreError> {
        let row = stored_row(store, name)?;
        Ok(row.and_then(|row| NodeRow::decode(&row)).and_then(|row| row.removed))
    }

    /// Whether this node was ever part of a cluster, according to its own `store`: it has served
    /// clients, or has received the durable tables of other nodes.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn was_ever_member(store: &dyn Store, name: &NodeName) -> Result<bool, StoreError> {
        let has_served = stored_row(store, name)?.is_some();
        let history: Option<SyncHistory> =
            store.get(HISTORY_KEY)?.and_then(|history| postcard::from_bytes(&history).ok());
        Ok(has_served || history.is_some_and(|history| history.last_in_sync.is_some()))
    }

    /// All nodes by name. If the table cannot be read, the last known rows are returned.
    pub fn rows(&self) -> BTreeMap<String, NodeRow> {
        BTreeMap::clone(&self.cached_rows())
    }

    /// Whether the node of this name was removed.
    pub fn is_removed(&self, name: &NodeName) -> bool {
        self.cached_rows().get(name.as_str()).is_some_and(|row| row.removed.is_some())
    }

    /// Whether all nodes of the cluster, except removed ones, are members at present.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn are_all_members(durable: &Arc<DurableTables>) -> Result<bool, StoreError> {
        let rows =
            Self { durable: Arc::clone(durable), cache: ValueCache::default() }.read_all()?;
        let members = durable.cluster().members();
        let is_member = |name: &str| members.iter().any(|member| member.node.name.as_str() == name);
        Ok(rows.iter().all(|(name, row)| row.removed.is_some() || is_member(name)))
    }

    fn cached_rows(&self) -> Arc<BTreeMap<String, NodeRow>> {
        self.cache.get_or_last(self.durable.table_write_count(&NODES), || self.read_all())
    }

    fn read_all(&self) -> Result<Arc<BTreeMap<String, NodeRow>>, StoreError> {
        let mut all = BTreeMap::new();
        let mut from = Some(Vec::new());
        while let Some(key) = from {
            let page = self.durable.scan_table_blocking(&NODES, &key, PAGE_ROWS)?;
            let rows = page.rows.into_iter();
            all.extend(rows.filter_map(|(name, (), value)| Some((name, NodeRow::decode(&value)?))));
            from = page.next;
        }
        Ok(Arc::new(all))
    }

    /// Removes a node from the cluster. The node is refused until it is readmitted. The result says
    /// how many nodes have stored the removal, and how many will get it later.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn remove(&self, name: &NodeName) -> Result<ChangeConfirmation, ChangeError> {
        let by = self.cluster().me().name.to_string();
        let known = self.rows().remove(name.as_str());
        let known = known.unwrap_or(NodeRow {
            address: String::new(),
            version: String::new(),
            removed: None,
        });
        self.write(name, &NodeRow { removed: Some(Removal { by, at: now_millis() }), ..known })
            .await
    }

    /// Revokes the removal of a node.
    ///
    /// # Errors
    /// [`ChangeError`].
    async fn revoke_removal(&self, name: &NodeName) -> Result<(), ChangeError> {
        let Some(row) = self.rows().remove(name.as_str()) else { return Ok(()) };
        self.write(name, &NodeRow { removed: None, ..row }).await.map(drop)
    }

    /// Adds this node to the table of nodes as soon as it serves clients. After that, updates the
    /// table when this node's address changes, and expels removed nodes that are still running.
    /// Runs for the lifetime of the cluster.
    pub async fn run(self: Arc<Self>) {
        let mut members = self.cluster().watch_members();
        let serves = |cluster: &Arc<Cluster>| {
            let members = cluster.members();
            members.get(members.me()).is_some_and(|me| me.state == NodeState::Serving)
        };
        while !serves(self.cluster()) {
            if members.changed().await.is_err() {
                return;
            }
        }
        while let Err(error) = self.register_self().await {
            warn!(%error, "cannot add this node to the table of nodes; retrying");
            sleep(TRY_INTERVAL).await;
        }
        let mut address = self.cluster().address();
        let mut last_changes = None;
        let mut commits = self.durable.watch_commits();
        loop {
            commits.mark_unchanged();
            let now = self.cluster().address();
            if now != address && self.register_self().await.is_ok() {
                address = now;
            }
            let changes = self.durable.table_write_count(&NODES);
            if last_changes.replace(changes) != Some(changes) {
                self.expel_removed();
            }
            tokio::select! {
                _ = commits.changed() => sleep(CHECK_PAUSE).await,
                () = aligned_sleep(REST_INTERVAL) => {}
            }
        }
    }

    /// Adds this node to the table of nodes, or updates its row.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn register_self(&self) -> Result<(), ChangeError> {
        let cluster = self.cluster();
        let name = &cluster.me().name;
        let row = NodeRow {
            address: cluster.address().to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            removed: None,
        };
        match self.rows().get(name.as_str()) {
            Some(known) if known.removed.is_some() || *known == row => Ok(()),
            _ => self.write(name, &row).await.map(drop),
        }
    }

    /// Expels nodes that were removed from the cluster but are still running. A node that is
    /// already leaving is skipped, because it notifies the cluster itself when it stops.
    fn expel_removed(&self) {
        let cluster = self.cluster();
        let members = cluster.members();
        for member in members.iter() {
            if member.state == NodeState::Leaving || !self.is_removed(&member.node.name) {
                continue;
            }
            if member.node.id == members.me() {
                cluster.events.send(ClusterEvent::Removed);
            } else {
                info!(node = %member.node.name, "expelled a node that was removed from the cluster");
                cluster.handle_events([CoreEvent::Expel { name: member.node.name.clone() }]);
            }
        }
    }

    async fn write(
        &self,
        name: &NodeName,
        row: &NodeRow,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.durable.change([NODES.put(name.as_str(), &(), &row.encode().into())]).await
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.durable.cluster()
    }
}

/// Reads the row of a node directly from `store`, before the durable tables are open.
fn stored_row(store: &dyn Store, name: &NodeName) -> Result<Option<Bytes>, StoreError> {
    let stored = store.get(&NODES.stored_key(name.as_str(), &()))?;
    Ok(stored.and_then(|stored| DurableRow::decode(&stored)).and_then(|row| row.value))
}
