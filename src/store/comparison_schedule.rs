//! Schedules comparisons. In a comparison (`anti_entropy`), this node compares its rows with those
//! of another node and fetches the rows that it lacks. A comparison with a node is due when that
//! node becomes a member of the cluster, when it reports new rows, when a caller requests one, and
//! at a regular interval.

use std::collections::{BTreeMap, BTreeSet};

use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::NodeId;

use crate::clock::ClockReading;
use crate::comparison::{Comparison, announce_new_rows};
use crate::events::DurableAction;
use crate::table_copy::TableCopy;

/// The pause before a failed comparison is retried, in milliseconds. This is an unmeasured default.
pub(super) const RETRY_PAUSE_MILLIS: u64 = 1_000;

/// The shortened interval between comparisons after this node has refused rows with timestamps in
/// the future, in milliseconds. If the regular interval is even shorter, the regular interval
/// applies.
///
/// The interval is short because the refused rows may soon become acceptable. This is an unmeasured
/// default.
pub(super) const REFUSED_PAUSE_MILLIS: u64 = 10_000;

/// The schedule of this node's comparisons. It records when the next comparison with each other
/// node is due, and which comparison is running.
#[derive(Debug, Default)]
pub(super) struct ComparisonSchedule {
    /// For each other node, when the next comparison with it is due, in milliseconds of the
    /// monotonic clock (`ClockReading::steady`).
    pub(super) due: BTreeMap<NodeId, u64>,
    pub(super) running: Option<Comparison>,
    /// Whether the running comparison must be repeated, because the other node has reported more
    /// rows since it began.
    pub(super) must_repeat: bool,
    pub(super) serial: u64,
    /// The nodes from which this node has fetched all rows that it lacked. A node is removed from
    /// the set when it leaves the cluster. A failed write to the local disk clears the whole set,
    /// because the write may have held rows of any node.
    pub(super) caught_up_with: BTreeSet<NodeId>,
    /// The last known [`ClusterMember::arrival`] of each other member. This number changes when the
    /// member leaves the cluster and returns. A new comparison with the member is then due.
    arrivals: BTreeMap<NodeId, u64>,
    /// Whether this node has refused rows with timestamps in the future. If so, comparisons run
    /// more often, because the rows become acceptable as time passes.
    ///
    /// This node judges timestamps by the median of the members' clocks. So the rows may also
    /// become acceptable when a member joins or leaves. In that case, this node schedules all
    /// comparisons at once, and clears the flag.
    pub(super) has_refused: bool,
    /// Whether this node has been in sync with the other nodes at least once since it started.
    /// Ensures that `DurableLogMessage::InSync` is logged only once.
    pub(super) has_been_in_sync: bool,
    pub(super) copy: TableCopy,
}

impl ComparisonSchedule {
    /// Records that this node has missed rows, so that it must compare its rows with those of all
    /// other nodes again.
    pub(super) fn record_missed_rows(&mut self, at: ClockReading) {
        self.caught_up_with.clear();
        if let Some(comparison) = &mut self.running {
            comparison.has_missed_rows = true;
        }
        self.due.values_mut().for_each(|due| *due = (*due).min(at.steady + RETRY_PAUSE_MILLIS));
    }

    /// Schedules a comparison with `node`, which has reported rows that this node may lack.
    pub(super) fn handle_compare_notice(&mut self, node: NodeId, at: ClockReading) {
        self.due.insert(node, at.steady);
        self.must_repeat |= self.running.as_ref().is_some_and(|comparison| comparison.node == node);
    }

    /// Makes a new comparison with `node` due immediately. If a comparison with that node is
    /// already running, it is cancelled.
    pub(super) fn start_catch_up(
        &mut self,
        node: NodeId,
        at: ClockReading,
        out: &mut Vec<DurableAction>,
    ) {
        self.caught_up_with.remove(&node);
        self.due.insert(node, at.steady);
        self.cancel_running(|comparison| comparison.node == node, out);
    }

    /// Whether this node has finished fetching all rows of `member`. A fetch counts only if it took
    /// place after `member` last joined or rejoined the cluster.
    pub(super) fn has_caught_up_with_member(&self, member: &ClusterMember) -> bool {
        self.caught_up_with.contains(&member.node.id)
            && self.arrivals.get(&member.node.id) == Some(&member.arrival)
    }

    /// Removes and returns the running comparison if its serial number is `serial`, and returns
    /// `None` otherwise. This check prevents a late answer for a cancelled comparison from being
    /// applied to a newer one.
    pub(super) fn take_running(&mut self, serial: u64) -> Option<Comparison> {
        self.running.take_if(|comparison| comparison.serial == serial)
    }

    fn cancel_running(
        &mut self,
        is_cancelled: impl Fn(&Comparison) -> bool,
        out: &mut Vec<DurableAction>,
    ) {
        if let Some(mut cancelled) = self.running.take_if(|comparison| is_cancelled(comparison)) {
            announce_new_rows(&mut cancelled, out);
        }
    }

    /// Adapts the schedule to a changed set of cluster members: a comparison with each new or
    /// returned member is due at once.
    pub(super) fn update_members(
        &mut self,
        members: &ClusterMembers,
        at: ClockReading,
        out: &mut Vec<DurableAction>,
    ) {
        let arrivals: BTreeMap<NodeId, u64> =
            members.others().map(|member| (member.node.id, member.arrival)).collect();
        let former = std::mem::replace(&mut self.arrivals, arrivals.clone());
        // a node that was away for a moment may have rows that this node has missed
        let has_stayed =
            |node: NodeId| arrivals.contains_key(&node) && arrivals.get(&node) == former.get(&node);
        self.due.retain(|node, _| has_stayed(*node));
        self.caught_up_with.retain(|node| has_stayed(*node));
        for node in arrivals.keys() {
            self.due.entry(*node).or_insert(at.steady);
        }
        if std::mem::take(&mut self.has_refused) {
            // other members may change cluster time, and the refused rows may then be accepted
            self.due.values_mut().for_each(|due| *due = at.steady);
        }
        self.cancel_running(|comparison| !has_stayed(comparison.node), out);
    }
}
