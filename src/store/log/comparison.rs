//! Compares this node's records with those of another node, and fetches the ones that it lacks.
//! `comparison_schedule` decides when.
//!
//! After a comparison, this node has all the records that it needs up to a certain position in the
//! other node's log. It stores this position as a mark, and the next comparison covers only the
//! owners that have changed since the mark. Marks become invalid when the set of nodes that store
//! records changes, or when this node loses records.

use std::collections::BTreeMap;

use jabiru_cluster::hash::stable_hash;
use jabiru_cluster::members::ClusterMember;
use jabiru_cluster::node::{NodeId, NodeState};

use crate::comparison_schedule::RETRY_PAUSE_MILLIS;
use crate::log::comparison_state::{LogComparison, Marks};
use crate::log::events::{ReadAction, ReplicationAction};
use crate::log::replication::{ReplicationCore, is_settled};
use crate::log::requests::{ListRequest, ListedOwners, LogRequest, MemberView, WantedRecords};
use crate::requests::encode;

/// Time between two comparisons with the same node, in milliseconds.
const INTERVAL_MILLIS: u64 = 60_000;

/// How long a periodic comparison waits before it looks for missing records, in milliseconds.
///
/// The wait begins when this node receives the other node's list of changed owners. The newest
/// records may still be on their way to this node, and need not be fetched if they arrive in time.
/// An urgent comparison, such as the first after a membership change, does not wait.
const GRACE_MILLIS: u64 = 3_000;

/// How long the cluster waits for a lost node to return, in milliseconds. Afterwards, the records
/// that the lost node stored are copied to other nodes. During the wait, these records have two
/// copies instead of three. This is an unmeasured default, chosen to be longer than an upgrade or a
/// reboot.
const ABSENCE_MILLIS: u64 = 900_000;

impl ReplicationCore {
    /// Which nodes this node takes for members, and which of them for possible home nodes.
    pub fn view(&self) -> MemberView {
        let members = &self.members;
        // this node's membership state does not show whether its disk works
        let may_be_home = |member: &ClusterMember| match member.node.id == members.me() {
            true => members.is_home_candidate(),
            false => is_settled(member),
        };
        let view: Vec<(NodeId, bool)> =
            members.iter().map(|member| (member.node.id, may_be_home(member))).collect();
        MemberView(stable_hash(&encode(&view)))
    }

    /// Schedules the comparisons that are needed after a change in the cluster membership.
    ///
    /// Returns the nodes that have just joined or rejoined the cluster. These nodes may have missed
    /// records, so the caller asks each of them to start its own comparison with this node.
    pub(super) fn update_comparisons(&mut self, now: u64) -> Vec<NodeId> {
        let (view, members, state) = (Some(self.view()), &self.members, &mut self.comparison);
        for (name, lost_at) in &mut state.names {
            if members.named(name).is_none() {
                lost_at.get_or_insert(now);
            }
        }
        for member in members.iter() {
            match member.state {
                // the other nodes take over the records of a leaving node before it is gone
                NodeState::Leaving => drop(state.names.remove(&member.node.name)),
                _ => drop(state.names.insert(member.node.name.clone(), None)),
            }
        }
        let arrived = state.schedule.update_members(members, now);
        if std::mem::replace(&mut state.view, view) != view || !arrived.is_empty() {
            // This node may have become the home node of more owners, and their former home node
            // may have sent its last records to only some of the nodes.
            state.catch_up_with_all(now);
        }
        arrived
    }

    /// Forgets the results of all earlier comparisons, so that the next ones cover all owners.
    /// Called when this node has lost records.
    pub(super) fn forget_marks(&mut self, now: u64, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        // the names stay: without them, this node would copy all records after a restart
        state.marks.positions.clear();
        state.schedule.catch_up_with_all(now);
        out.push(ReplicationAction::SaveMarks(encode(&state.marks)));
    }

    /// Starts the next comparison if one is due, or resumes one that has paused for
    /// [`GRACE_MILLIS`].
    pub(super) fn continue_comparison(&mut self, now: u64, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        let may_come_back = |lost_at: &Option<u64>| {
            lost_at.is_none_or(|lost_at| now < lost_at.saturating_add(ABSENCE_MILLIS))
        };
        let known = state.names.len();
        state.names.retain(|_, lost_at| may_come_back(lost_at));
        if state.names.len() < known {
            state.schedule.compare_all(now);
        }
        if let Some(running) = &mut state.running {
            if running.delayed.is_some() && !state.schedule.may_catch_up() {
                // it is repeated in any case, so it need not wait
                return self.end_comparison(now, true, out);
            }
            if let Some((_, owners)) = running.delayed.take_if(|(until, _)| *until <= now) {
                self.read_for_comparison(ReadAction::FindMissing(owners), out);
            }
            return;
        }
        let Some(node) = state.schedule.start_next(now) else { return };
        let Some(member) = self.members.get(node) else { return state.schedule.fail(now) };
        let (name, names) = (member.node.name.clone(), state.names());
        state.running =
            Some(LogComparison { node, name, names, start: None, next: None, delayed: None });
        self.list_owners(out);
    }

    fn list_owners(&mut self, out: &mut Vec<ReplicationAction>) {
        let Some(LogComparison { node, name, names, next, .. }) = &self.comparison.running else {
            return;
        };
        let node = *node;
        let marks = &self.comparison.marks;
        let since = marks.positions.get(name).filter(|_| marks.names == *names).copied();
        let request = ListRequest {
            keeper: self.name.clone(),
            names: names.clone(),
            since,
            after: next.clone().unwrap_or_default(),
        };
        self.request_owners(node, LogRequest::List(request), out);
    }

    pub(super) fn handle_listed_owners(
        &mut self,
        now: u64,
        answer: Option<(ListedOwners, Option<MemberView>)>,
        out: &mut Vec<ReplicationAction>,
    ) {
        let Some((ListedOwners { position, owners, next }, view)) = answer else {
            return self.end_comparison(now, false, out);
        };
        let state = &mut self.comparison;
        let Some(running) = &mut state.running else { return };
        running.start.get_or_insert((position, view));
        running.next = next;
        let is_urgent = !state.schedule.has_caught_up_with(running.node)
            || view.is_some() && !state.same_view.contains(&running.node);
        match owners.is_empty() || is_urgent {
            true => self.read_for_comparison(ReadAction::FindMissing(owners), out),
            false => running.delayed = Some((now + GRACE_MILLIS, owners)),
        }
    }

    pub(super) fn handle_missing(
        &mut self,
        now: u64,
        missing: Option<Vec<WantedRecords>>,
        out: &mut Vec<ReplicationAction>,
    ) {
        let Some(missing) = missing else { return self.end_comparison(now, false, out) };
        let Some(running) = &self.comparison.running else { return };
        let node = running.node;
        self.fetch_for_comparison(now, node, missing, out);
    }

    /// Continues the running comparison after an attempt to fetch missing records. `is_complete`
    /// says whether all of them were fetched. If not, the comparison ends and is retried later.
    pub(super) fn handle_fetch_end(
        &mut self,
        now: u64,
        is_complete: bool,
        out: &mut Vec<ReplicationAction>,
    ) {
        let state = &self.comparison;
        let has_next = state.running.as_ref().is_some_and(|running| running.next.is_some());
        // a comparison that no longer counts begins again with the present members
        match is_complete && has_next && state.schedule.may_catch_up() {
            true => self.list_owners(out),
            false => self.end_comparison(now, is_complete, out),
        }
    }

    fn end_comparison(&mut self, now: u64, is_complete: bool, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        let Some(LogComparison { node, name, names, start, .. }) = state.running.take() else {
            return;
        };
        let Some((position, view)) = start.filter(|_| is_complete) else {
            state.schedule.fail(now);
            return self.continue_comparison(now, out);
        };
        // the other node will learn of a change of the members in a moment, or this one will
        let differs = view.is_some() && view != state.view;
        let interval = if differs { RETRY_PAUSE_MILLIS } else { INTERVAL_MILLIS };
        if state.schedule.finish(now, interval) {
            match view.is_some() && !differs {
                true => state.same_view.insert(node),
                false => state.same_view.remove(&node),
            };
            if state.marks.names != names {
                state.marks = Marks { names, positions: BTreeMap::new() };
            }
            if state.marks.positions.insert(name, position) != Some(position) {
                out.push(ReplicationAction::SaveMarks(encode(&state.marks)));
            }
        }
        self.continue_comparison(now, out);
    }
}
