//! Notifies the parts of the router, and the domain services, when nodes are lost or come back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use jabiru_cluster::ephemeral_rows::RowChange;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;

use crate::RouterRef;
use crate::domain_service::PrivilegedHooks;
use crate::extension::{Modules, PresenceHooks};

/// Passes changes of the cluster's members, and of the ephemeral tables, to the parts of the router.
#[derive(Debug)]
pub struct NodeChanges {
    router: RouterRef,
    modules: Arc<Modules>,
    /// The other members of the cluster, as of the last change of membership.
    known_nodes: Mutex<BTreeSet<NodeId>>,
    /// When `known_nodes` has last changed, or this node has started. Locked after `known_nodes`.
    known_since: Mutex<Instant>,
    /// Whether this node was eligible as a home node at the last change of membership. A node is
    /// eligible if it has finished joining, is not leaving, and can write to its disk.
    was_home_candidate: AtomicBool,
    /// Number of lost nodes whose last changes of durable tables may not be on this node's disk yet.
    unsettled_losses: AtomicUsize,
}

impl NodeChanges {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            known_nodes: Mutex::default(),
            known_since: Mutex::new(Instant::now()),
            was_home_candidate: AtomicBool::default(),
            unsettled_losses: AtomicUsize::default(),
        })
    }

    /// Handles changes to the ephemeral tables, such as the session table.
    pub fn handle_row_changes(&self, changes: &[RowChange]) {
        self.router.adoption.absences.note_logouts(changes);
        self.router.offline.handle_session_rows(changes);
        self.router.services().for_each(|service| service.rows_changed(changes));
    }

    /// Handles a change of the cluster's members.
    pub fn handle_membership_change(&self, members: &Arc<ClusterMembers>) {
        let current: BTreeSet<NodeId> = members.others().map(|member| member.node.id).collect_set();
        let previous = {
            let mut known = self.known_nodes.lock();
            if *known != current {
                *self.known_since.lock() = Instant::now();
            }
            std::mem::replace(&mut *known, current.clone())
        };
        for node in previous.difference(&current) {
            self.settle_loss();
            self.router.presence.note_lost_node(*node);
            self.router.adoption.handle_lost_node(*node);
        }
        self.router.adoption.backups.members_changed(members);
        self.router.catch_up.members_changed(members);
        self.router.adoption.absences.members_changed(members);
        if !previous.is_subset(&current) {
            self.router.privileged_hooks().for_each(PrivilegedHooks::nodes_lost);
        }
        for node in current.difference(&previous) {
            self.router.erasures.tell_joined_node(*node);
            self.router.presence.meet_node(*node);
            self.router.offline.handle_joined_node(*node);
        }
        let is_home_candidate = members.is_home_candidate();
        let was_home_candidate = self.was_home_candidate.swap(is_home_candidate, Ordering::Relaxed);
        if is_home_candidate && !was_home_candidate {
            // This node has just become able to be a home node. Its disk may have offline messages that no
            // other node had, so it now tells the sessions of its accounts to fetch them.
            current.iter().for_each(|node| self.router.offline.handle_joined_node(*node));
        }
        // the home nodes of accounts may have changed: a node has joined or left, or its disk has failed
        self.router.local_router.presence_hooks().for_each(PresenceHooks::home_nodes_changed);
        self.modules.offline.home_nodes_changed(members);
        // finishes the removals of accounts that a lost node has begun, if this node is their new home node
        self.router.removal.finish_removals();
        self.router.services().for_each(|service| service.members_changed(members));
    }

    /// Whether `node` was a member at the last change of membership.
    pub(super) fn is_known(&self, node: NodeId) -> bool {
        self.known_nodes.lock().contains(&node)
    }

    /// Whether this node has run without a standstill, and with the same members, for the last `time`.
    pub(crate) fn is_steady_for(&self, time: Duration) -> bool {
        let cluster = &self.modules.cluster;
        let members = cluster.members();
        let known = self.known_nodes.lock().clone();
        let since = *self.known_since.lock();
        since.elapsed() > time
            && known.iter().all(|node| members.contains(*node))
            && cluster.standstill.periods_since(since).iter().all(|one| one.end.elapsed() > time)
    }

    /// Flushes this node's store if the last changes of a lost node might not be on disk yet.
    pub(super) async fn wait_for_lost_node(&self) {
        if self.unsettled_losses.load(Ordering::SeqCst) > 0 {
            self.modules.durable.flush().await;
        }
    }

    /// Counts a lost node in `unsettled_losses` until this node has stored the lost node's last rows,
    /// including those that other nodes were still passing on.
    fn settle_loss(&self) {
        let this = Arc::clone(&self.router.node_changes);
        self.unsettled_losses.fetch_add(1, Ordering::SeqCst);
        spawn(async move {
            this.modules.cluster.barrier().await;
            this.modules.durable.flush().await;
            this.unsettled_losses.fetch_sub(1, Ordering::SeqCst);
        });
    }
}
