//! Keeps the copies of all nodes current. The node that has committed a change sends it to all
//! others, and confirms it when they have applied it or are late.
//!
//! A node may miss an update: it was late, the sender died after the commit, the network is split,
//! or the answer to a commit was lost in an outage. After each such event it has **doubts**, and
//! compares the versions of all its copies with the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Reply, Service};
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::owner_copy::{Extent, OwnerUpdate, Version};
use super::sql::DatabaseError;
use super::{Database, items};
use crate::DurableTables;
use crate::change::ChangeConfirmation;
use crate::nodes::node_registry::NodeRegistry;
use crate::row::DurableRow;

/// An update or, without one, the news that the receiver has missed some.
const UPDATE: Service<Option<OwnerUpdate>, ()> =
    Service::new(103, "updates of owners", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(1))
        .repeatable();

/// How many comparisons follow a doubt. A statement of a lost node or from before an outage may
/// be committed a moment after the first.
const ROUNDS: u32 = 3;

/// Shortest pause between two comparisons.
const ROUND_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The pause after a comparison is this multiple of the time of its work.
const ROUND_PAUSE_FACTOR: u32 = 5;

/// How much of a statement's time counts as work. The rest is a wait for a connection, a lock or a
/// frozen server, after which copies must not stay outdated. Unmeasured default.
const STATEMENT_WORK_MAX: Duration = Duration::from_millis(200);

/// Maximum number of versions that one statement reads.
const COMPARED_MAX: usize = 1_000;

/// What this node and others may have missed.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// The number of comparisons that this node still has to make.
    rounds: AtomicU32,
    /// How many doubts no finished comparison has covered.
    uncovered: AtomicU32,
    has_rounds: Notify,
    has_compared: Notify,
    /// The nodes that must be told that they have missed an update.
    behind: Mutex<BTreeSet<NodeId>>,
}

fn pause_after(comparison: Duration, copies: usize) -> Duration {
    let statements = u32::try_from(copies.div_ceil(COMPARED_MAX)).unwrap_or(u32::MAX);
    comparison.min(STATEMENT_WORK_MAX * statements) * ROUND_PAUSE_FACTOR
}

impl Database {
    pub(super) fn serve_updates(self: &Arc<Self>) {
        self.cluster.serve(UPDATE, self, Self::receive_update);
    }

    /// Applies a committed change here and on the other nodes.
    pub(super) async fn publish(self: &Arc<Self>, update: OwnerUpdate) -> ChangeConfirmation {
        let (members, update) = (self.cluster.members(), Some(update));
        let mut confirmation = ChangeConfirmation { nodes: 1, late: 0 };
        let mut calls = Vec::new();
        for node in members.others().map(|member| member.node.id) {
            let call = self.cluster.call(UPDATE, node, &update);
            let this = Arc::clone(self);
            let call = async move {
                let has_applied = call.await.is_ok();
                if !has_applied {
                    this.doubts.behind.lock().insert(node);
                }
                has_applied
            };
            // a node that was late a moment ago does not delay each further change
            if self.doubts.behind.lock().contains(&node) {
                confirmation.late += 1;
                spawn(call);
            } else {
                calls.push(call);
            }
        }
        if let Some(update) = update.map(Arc::new)
            && !self.apply(&update)
        {
            self.repair(&update).await;
        }
        for has_applied in join_all(calls).await {
            confirmation.nodes += u32::from(has_applied);
            confirmation.late += u32::from(!has_applied);
        }
        confirmation
    }

    fn receive_update(self: Arc<Self>, update: Option<OwnerUpdate>, reply: Reply<()>) {
        if !self.is_in_use() {
            self.phase_due.notify_one();
        }
        let Some(update) = update.map(Arc::new) else {
            self.doubt();
            return reply.send(&());
        };
        let has_value = |row: &[u8]| DurableRow::decode(row).is_some_and(|row| row.value.is_some());
        let is_announced =
            |key: &[u8]| self.tables.table_of(key).is_some_and(|table| table.arrivals.is_some());
        let new = update.rows.iter().filter(|(key, row)| is_announced(key) && has_value(row));
        let new_keys: Vec<Vec<u8>> = new.map(|(key, _)| key.clone()).collect();
        if self.apply(&update) {
            self.report_commit(&new_keys);
            return reply.send(&());
        }
        spawn(async move {
            self.repair(&update).await;
            self.report_commit(&new_keys);
            reply.send(&());
        });
    }

    /// Returns `false` if the owner's copy lacked an earlier update. It is then removed, so that
    /// nothing is decided without the update; only rows of the cluster have to stay readable.
    fn apply(&self, update: &Arc<OwnerUpdate>) -> bool {
        let is_applied = self.cache.apply(update);
        if !is_applied && !self.is_global(&update.owner) {
            self.cache.remove(&update.owner);
        }
        update.rows.iter().for_each(|(key, _)| self.counters.count_write(key));
        self.report_commit(&[]);
        is_applied
    }

    async fn repair(self: &Arc<Self>, update: &OwnerUpdate) {
        let owner = &update.owner[..];
        let repaired = match self.is_global(owner) {
            true => self.read_owners(&[owner], Extent::Whole).await,
            false if self.is_kept(owner) => self.load_once(owner).await,
            false => Ok(()),
        };
        if repaired.is_err() {
            self.doubt();
        }
    }

    /// Makes this node compare its copies.
    pub(super) fn doubt(&self) {
        self.doubts.uncovered.fetch_add(1, Ordering::SeqCst);
        self.doubts.rounds.store(ROUNDS, Ordering::SeqCst);
        self.doubts.has_rounds.notify_one();
    }

    /// Makes all nodes compare their copies.
    pub(super) fn doubt_all_nodes(&self) {
        self.doubt();
        let members = self.cluster.members();
        for node in members.others().map(|member| member.node.id) {
            let (call, this) = (self.cluster.call(UPDATE, node, &None), self.weak_self.clone());
            spawn(async move {
                if let (Err(_), Some(this)) = (call.await, this.upgrade()) {
                    this.doubts.behind.lock().insert(node);
                }
            });
        }
    }

    /// Whether a copy may lack an update.
    pub(crate) fn has_doubts(&self) -> bool {
        self.doubts.uncovered.load(Ordering::SeqCst) > 0
    }

    /// Waits until all comparisons that follow a doubt have been made.
    pub(super) async fn wait_for_comparisons(&self) {
        loop {
            let compared = self.doubts.has_compared.notified();
            if self.doubts.rounds.load(Ordering::SeqCst) == 0 {
                return;
            }
            compared.await;
        }
    }

    /// Whether a copy may be behind: there were doubts a moment ago, or a node is missing.
    pub(super) fn may_miss_updates(&self) -> bool {
        let lacks_node =
            |durable: Arc<DurableTables>| NodeRegistry::are_all_members(&durable) != Ok(true);
        self.doubts.rounds.load(Ordering::SeqCst) > 0
            || self.durable.upgrade().is_some_and(lacks_node)
    }

    /// Tells the nodes that have missed an update. Those that do not answer are told next time.
    pub(super) async fn tell_nodes_behind(&self) {
        let members = self.cluster.members();
        let behind = self.doubts.behind.lock().clone();
        let tell = async |node: NodeId| {
            let told = self.cluster.call(UPDATE, node, &None).await;
            if told.is_ok() || !members.contains(node) {
                self.doubts.behind.lock().remove(&node);
            }
        };
        let mut calls = Vec::new();
        for node in behind {
            calls.push(tell(node));
        }
        join_all(calls).await;
    }

    /// Compares the copies after each doubt, and regularly while a node is missing, which may be
    /// making changes on the other side of a split.
    pub(super) async fn compare_copies(self: Arc<Self>) {
        loop {
            let _ = timeout(ROUND_PAUSE_MIN, self.doubts.has_rounds.notified()).await;
            if !self.is_in_use() || !self.may_miss_updates() {
                continue;
            }
            self.client.wait_until_back().await;
            let (begun, covered) = (Instant::now(), self.doubts.uncovered.load(Ordering::SeqCst));
            let copies = self.cache.versions();
            let count = copies.len();
            match self.compare_all(copies).await {
                Ok(()) => {
                    if self.doubts.uncovered.fetch_sub(covered, Ordering::SeqCst) == covered {
                        let fewer = |rounds: u32| rounds.checked_sub(1);
                        let _ = self.doubts.rounds.try_update(
                            Ordering::SeqCst,
                            Ordering::SeqCst,
                            fewer,
                        );
                    }
                    if covered > 0 {
                        // missed updates may concern owners without copies
                        self.counters.count_spaces();
                        self.report_commit(&[]);
                    }
                    self.doubts.has_compared.notify_waiters();
                }
                Err(error) => debug!(%error, "cannot compare the copies with the database"),
            }
            sleep(pause_after(begun.elapsed(), count)).await;
        }
    }

    /// Compares one copy, and loads the owner if it differs or is missing.
    pub(crate) async fn refresh(&self, owner: &[u8]) -> Result<(), DatabaseError> {
        let begun = Instant::now();
        if let Some(version) = self.cache.read(owner, |copy| copy.version) {
            let versions = || items::versions(&[owner], self.client.has_citus());
            let rows = self.client.query_patiently(begun, versions).await?;
            if items::found_versions(&[owner], rows) == [version] {
                return Ok(());
            }
        }
        self.read_patiently(owner, Extent::Small, begun).await
    }

    async fn compare_all(
        self: &Arc<Self>,
        copies: Vec<(Box<[u8]>, Version)>,
    ) -> Result<(), DatabaseError> {
        for copies in copies.chunks(COMPARED_MAX) {
            let owners: Vec<&[u8]> = copies.iter().map(|(owner, _)| &owner[..]).collect();
            let rows = self.client.query(items::versions(&owners, self.client.has_citus())).await?;
            for ((owner, version), stored) in
                copies.iter().zip(items::found_versions(&owners, rows))
            {
                if *version == stored {
                    continue;
                }
                // The difference may be an update that is not missed, of an owner that is in use.
                // A change leaves its queue after it has reached the copy, hence this order.
                let is_changing = self.change_queues.contains(owner)
                    || self.cache.read(owner, |copy| copy.version != *version) == Some(true);
                match is_changing || self.is_kept(owner) {
                    true => self.read_owners(&[owner], Extent::Small).await?,
                    false => self.cache.remove(owner),
                }
            }
        }
        self.load_kept().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_that_has_waited_does_not_delay_the_next() {
        let seconds = |copies| pause_after(Duration::from_secs(6), copies).as_secs();
        assert_eq!([seconds(20), seconds(1_000_000)], [1, 30]);
    }
}
