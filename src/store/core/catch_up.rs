//! Tells whether this node has caught up with the other nodes. To catch up with a peer, this node
//! fetches all of the peer's durable rows that it lacks. It must catch up again whenever the peer
//! rejoins the cluster. Operations that need all rows of an account wait until this node has caught
//! up.
//!
//! When a member is lost, this node compares its rows with all others: the lost one may have
//! confirmed rows without it. It stays caught up meanwhile, so that chat does not wait.
//!
//! Nodes whose clocks are too far from cluster time (the time of day that the nodes agree on)
//! exchange no rows with the others.

use std::time::Duration;

use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{NodeId, NodeName, NodeState};

use crate::DurableTables;
use crate::clock::ClockReading;
use crate::core::events::DurableEvent;
use crate::core::{DurableCore, PAGE_TIME_MAX};

impl DurableCore {
    /// Whether this node has finished fetching all rows of `node`. A fetch counts only if it took
    /// place after `node` last joined or rejoined the cluster.
    pub fn has_caught_up_with(&self, node: NodeId) -> bool {
        self.comparisons.schedule.has_caught_up_with(node)
    }

    /// Whether this node has caught up with every other member of the cluster. Members whose clocks
    /// are too far from cluster time do not count, because they exchange no rows with this node.
    pub fn has_caught_up(&self) -> bool {
        let deviations = self.clock.deviations();
        let is_deviating = |id| deviations.iter().any(|(deviating, _)| *deviating == id);
        let mut others = self.members.others().map(|member| member.node.id);
        others.all(|node| self.has_caught_up_with(node) || is_deviating(node))
    }

    /// Whether this node had caught up with the node `name` when that was last a member.
    pub(crate) fn had_caught_up_with(&self, name: &NodeName) -> bool {
        match self.members.named(name) {
            Some(member) => self.has_caught_up_with(member.node.id),
            None => self.departed_in_sync.contains(name),
        }
    }

    /// To be called before `next` replaces the members.
    pub(super) fn note_departures(&mut self, at: ClockReading, next: &ClusterMembers) {
        for member in self.members.others().filter(|member| !next.contains(member.node.id)) {
            if self.comparisons.schedule.has_caught_up_with(member.node.id) {
                self.departed_in_sync.insert(member.node.name.clone());
            } else {
                self.departed_in_sync.remove(&member.node.name);
            }
        }
        if self.lacks_member(next) {
            self.comparisons.schedule.record_loss(at.steady);
            self.comparisons.lost_at = Some(at.steady);
        }
    }

    /// Whether a node that this state machine takes for a member is not among `members`.
    pub(crate) fn lacks_member(&self, members: &ClusterMembers) -> bool {
        self.members.others().any(|member| !members.contains(member.node.id))
    }

    /// Those of `members` that may have rows which a lost node has confirmed without this one.
    /// `members` may show a loss of which this state machine has not been told yet.
    pub(crate) fn uncompared_since_loss(&self, members: &ClusterMembers) -> Vec<NodeId> {
        let is_loss_new = self.lacks_member(members);
        let uncompared = &self.comparisons.schedule.uncompared_since_loss;
        let is_uncompared = |member: &&ClusterMember| {
            (is_loss_new || uncompared.contains(&member.node.id))
                && member.state != NodeState::Joining
                && self.clock.deviations().iter().all(|(node, _)| *node != member.node.id)
        };
        members.others().filter(is_uncompared).map(|member| member.node.id).collect()
    }
}

impl DurableTables {
    /// Whether this node has finished fetching all rows of `node`. A fetch counts only if it took
    /// place after `node` last joined or rejoined the cluster.
    pub fn has_caught_up_with(&self, node: NodeId) -> bool {
        // the core may not know yet that the node was lost and has come back
        let members = self.cluster.members();
        let core = self.core.lock();
        members
            .get(node)
            .is_some_and(|member| core.comparisons.schedule.has_caught_up_with_member(member))
    }

    /// Whether this node has fetched all rows of all other members of the cluster. Members whose
    /// clocks are too far from cluster time do not count.
    pub fn has_caught_up(&self) -> bool {
        self.core.lock().has_caught_up()
    }

    /// How long ago this node last fetched rows that it lacked. `None` if it never has.
    pub fn time_since_fetch(&self) -> Option<Duration> {
        let fetched_at = self.core.lock().comparisons.fetched_at?;
        Some(Duration::from_millis(self.read_clocks().steady.saturating_sub(fetched_at)))
    }

    /// Whether rows that this node lacks are arriving.
    pub fn is_fetching(&self) -> bool {
        self.time_since_fetch().is_some_and(|time| time < PAGE_TIME_MAX)
    }

    /// Returns the other nodes whose clocks are too far from cluster time. They exchange no rows
    /// with this node. Each comes with the milliseconds by which it is ahead of this node's clock
    /// (not of cluster time).
    pub fn clock_deviations(&self) -> Vec<(NodeId, i64)> {
        self.core.lock().clock.deviations()
    }

    /// Starts fetching all rows that another node has at this moment; [`Self::has_caught_up_with`]
    /// returns `true` when this is complete.
    pub fn start_catch_up(&self, node: NodeId) {
        self.handle_event(DurableEvent::CatchUp { node });
    }
}
