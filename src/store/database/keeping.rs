//! Decides which copies stay in the cache, and does the regular work of a node with a database.
//!
//! A copy is **kept**, whatever the limit of the cache is, if chat needs it while the database is
//! away: the rows of the cluster, of open rooms, and of online accounts on the nodes of their
//! sessions, their home node and the node that would follow it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_host::thread::spawn_blocking;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::supervision::spawn;
use tokio::time::{Instant, sleep};

use super::owner_copy::OwnerCopy;
use super::sql::DatabaseError;
use super::{Database, metrics};

const TICK: Duration = Duration::from_secs(1);

/// The pause after an eviction is at least this multiple of its duration, because kept copies may
/// exceed the limit for ever.
const EVICTION_PAUSE_FACTOR: u32 = 50;

/// Time between two deletions of expired tombstones. Unmeasured default.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of kept owners that are loaded at a time.
const LOADED_MAX: usize = 128;

fn bare(jid: &str) -> &str {
    jid.split_once('/').map_or(jid, |(bare, _)| bare)
}

impl Database {
    /// The nodes on which an account has sessions.
    pub(super) fn session_nodes(&self, owner: &[u8]) -> Vec<NodeId> {
        let Ok(account) = str::from_utf8(owner) else { return Vec::new() };
        self.cluster.tables().sessions.find(account).iter().map(|entry| entry.owner).collect()
    }

    pub(super) fn is_kept(&self, owner: &[u8]) -> bool {
        let is_wanted = |name: &str| self.keepers.read().iter().any(|keeps| keeps(name));
        self.is_global(owner)
            || self.is_kept_account(owner)
            || str::from_utf8(owner).is_ok_and(is_wanted)
    }

    fn is_kept_account(&self, owner: &[u8]) -> bool {
        let (nodes, members) = (self.session_nodes(owner), self.cluster.members());
        let (me, home) = (members.me(), members.home_node(owner));
        nodes.contains(&me)
            || !nodes.is_empty() && (home == me || members.next_home_node(owner, home) == Some(me))
            || nodes.iter().any(|node| members.backup_node(owner, *node) == Some(me))
    }

    /// Loads the account of a new session, if this node keeps it.
    pub(super) fn handle_new_session(self: &Arc<Self>, jid: &str) {
        let account = bare(jid);
        if self.cluster.members().home_node(account.as_bytes()) == self.cluster.me().id {
            self.report_at_home(account);
        }
        if !self.cache.contains(account.as_bytes()) && self.is_kept_account(account.as_bytes()) {
            let (this, account) = (Arc::clone(self), account.to_owned());
            // after an error, the next comparison loads it
            spawn(async move { this.load_once(account.as_bytes()).await });
        }
    }

    fn report_at_home(&self, account: &str) {
        if let Some(listener) = self.home_listener.get() {
            // if the channel is full, the listener finds out when the account is used
            let _ = listener.try_send(account.into());
        }
    }

    fn online_accounts(&self) -> BTreeSet<Box<str>> {
        let mut accounts = BTreeSet::new();
        self.cluster.tables().sessions.for_each(|entry| {
            accounts.insert(bare(&entry.row.jid).into());
        });
        accounts
    }

    /// Loads the rows of the cluster and the kept accounts, as far as they have no copies.
    pub(super) async fn load_kept(self: &Arc<Self>) -> Result<(), DatabaseError> {
        let accounts = self.online_accounts();
        let accounts = accounts.iter().map(|account| account.as_bytes());
        let mut missing: Vec<&[u8]> = self.globals.iter().map(|name| name.as_bytes()).collect();
        missing.extend(accounts.filter(|account| self.is_kept_account(account)));
        missing.retain(|owner| !self.cache.contains(owner));
        let mut result = Ok(());
        for owners in missing.chunks(LOADED_MAX) {
            let loads: Vec<_> = owners.iter().map(|owner| self.load_once(owner)).collect();
            result = join_all(loads).await.into_iter().fold(result, Result::and);
        }
        result
    }

    /// Reacts to nodes that come and go, and to the end of an outage.
    pub(super) async fn watch_events(self: Arc<Self>) {
        let (mut members, mut outages) =
            (self.cluster.watch_members(), self.client.watch_outages());
        let mut known = Arc::clone(&members.borrow_and_update());
        loop {
            let is_open = tokio::select! {
                changed = members.changed() => changed.is_ok(),
                changed = outages.changed() => changed.is_ok(),
                () = self.client.late_ends.notified() => {
                    // it may have been a change, of which no node has heard
                    self.doubt_all_nodes();
                    continue;
                }
            };
            if !is_open {
                return;
            }
            let before = std::mem::replace(&mut known, Arc::clone(&members.borrow_and_update()));
            if !self.is_in_use() {
                continue;
            }
            // a node that has just arrived may have known this one earlier than this one knew it
            let is_new = |id, arrival| before.get(id).is_none_or(|old| old.arrival != arrival);
            match known.others().any(|member| is_new(member.node.id, member.arrival)) {
                true => self.doubt_all_nodes(),
                false => self.doubt(),
            }
            self.report_new_homes(&before, &known);
            if self.client.is_away() {
                // the copies have to come from other nodes
                let _ = self.load_kept().await;
            }
        }
    }

    fn report_new_homes(&self, before: &ClusterMembers, now: &ClusterMembers) {
        for account in self.online_accounts().iter().filter(|_| before != now) {
            let is_home =
                |members: &ClusterMembers| members.home_node(account.as_bytes()) == now.me();
            if is_home(now) && !is_home(before) {
                self.report_at_home(account);
            }
        }
    }

    /// Holds the cache within its limit.
    pub(super) async fn limit_cache(self: Arc<Self>) {
        let mut next_eviction = Instant::now();
        loop {
            aligned_sleep(TICK).await;
            self.cache.tick();
            if self.cache.bytes() > self.cache_bytes_max && Instant::now() >= next_eviction {
                let (this, begun) = (Arc::clone(&self), Instant::now());
                // a panic has been logged
                let _ = spawn_blocking(move || this.evict()).await;
                if self.cache.bytes() > self.cache_bytes_max {
                    next_eviction = begun + begun.elapsed() * EVICTION_PAUSE_FACTOR;
                }
            }
            metrics::CACHE_BYTES.set_bytes(self.cache.bytes() as u64);
            self.tell_nodes_behind().await;
        }
    }

    fn evict(&self) {
        let bytes_wanted = self.cache_bytes_max - self.cache_bytes_max / 10;
        for owner in self.cache.unused().iter().filter(|owner| !self.is_global(owner)) {
            if self.cache.bytes() <= bytes_wanted {
                return;
            }
            match self.is_kept(owner) {
                true => self.cache.shrink(owner, OwnerCopy::unload_large_rows),
                false => self.cache.remove(owner),
            }
        }
    }

    /// Deletes expired tombstones from this node's copies.
    pub(super) async fn expire_tombstones(self: Arc<Self>) {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            let this = Arc::clone(&self);
            let now = self.durable.upgrade().map_or(0, |durable| durable.deletion_time_millis());
            let _ = spawn_blocking(move || {
                for (owner, _) in this.cache.versions() {
                    this.cache
                        .shrink(&owner, |copy| copy.remove_expired(now, this.tombstones_kept));
                }
            })
            .await;
        }
    }
}
