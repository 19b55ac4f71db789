//! Schedules comparisons, in which this node compares its message archives with those of another
//! node and fetches the records that it lacks. A record is an archived message, or the removal of
//! one. This node compares with each other node whenever the cluster membership changes, and then
//! once a minute. Only one comparison runs at a time.
//!
//! After a comparison, this node has all the records that it needs up to a certain position in the
//! other node's log. It stores this position as a mark, and the next comparison covers only the
//! archives that have changed since the mark. Marks become invalid when the set of nodes that store
//! archives changes, or when this node loses records.

use std::collections::BTreeMap;

use jabiru_cluster::members::ClusterMember;
use jabiru_cluster::node::{NodeId, NodeState};

use crate::log::comparison_state::{ArchiveComparison, Marks};
use crate::log::events::{ReadAction, ReplicationAction};
use crate::log::replication::{ReplicationCore, is_settled};
use crate::log::requests::{ListRequest, ListedOwners, LogRequest, WantedRecords, encode};

/// Time between two comparisons with the same node, in milliseconds.
const INTERVAL_MILLIS: u64 = 60_000;

/// Pause before a failed comparison is repeated, in milliseconds.
const RETRY_MILLIS: u64 = 1_000;

/// How long a periodic comparison waits before it looks for missing records, in milliseconds.
///
/// The wait begins when this node receives the other node's list of changed archives. The newest
/// records may still be on their way to this node, and need not be fetched if they arrive in time.
/// An urgent comparison, such as the first after a membership change, does not wait.
const GRACE_MILLIS: u64 = 3_000;

/// How long the cluster waits for a lost node to return, in milliseconds. Afterwards, the archives
/// that the lost node stored are copied to other nodes. During the wait, these archives have two
/// copies instead of three. This is an unmeasured default, chosen to be longer than an upgrade or a
/// reboot.
const ABSENCE_MILLIS: u64 = 900_000;

impl ReplicationCore {
    /// Schedules the comparisons that are needed after a change in the cluster membership.
    ///
    /// Returns the nodes that have just joined or rejoined the cluster. These nodes may have missed
    /// records, so the caller asks each of them to start its own comparison with this node.
    pub(super) fn update_comparisons(&mut self, now: u64) -> Vec<NodeId> {
        let members = &self.members;
        let state = &mut self.comparison;
        // this node's membership state does not show whether its disk works
        let may_be_home = |member: &ClusterMember| match member.node.id == members.me() {
            true => members.is_home_candidate(),
            false => is_settled(member),
        };
        let candidate =
            |member: &ClusterMember| (member.node.id, (member.arrival, may_be_home(member)));
        let candidates: BTreeMap<NodeId, (u64, bool)> = members.iter().map(candidate).collect();
        let has_changed = candidates != state.candidates;
        let has_stayed = |member: &&ClusterMember| {
            let known = state.candidates.get(&member.node.id);
            known.is_some_and(|(arrival, _)| *arrival == member.arrival)
        };
        let new = members.others().filter(|member| !has_stayed(member));
        let new = new.map(|member| member.node.id).collect();
        state.candidates = candidates;
        for (name, lost_at) in &mut state.names {
            if members.named(name).is_none() {
                lost_at.get_or_insert(now);
            }
        }
        for member in members.iter() {
            match member.state {
                // the other nodes take over the archives of a leaving node before it is gone
                NodeState::Leaving => drop(state.names.remove(&member.node.name)),
                _ => drop(state.names.insert(member.node.name.clone(), None)),
            }
        }
        if has_changed {
            // This node may have become the home node of more archives, and their former home node
            // may have sent its last records to only some of the nodes.
            state.caught_up_with.clear();
            state.changed_at = now;
            state.due = members.others().map(|member| (member.node.id, now)).collect();
            if let Some(running) = &mut state.running {
                running.is_outdated = true;
            }
        }
        new
    }

    /// Schedules an immediate comparison with every other node. Called after this process has
    /// stalled, because other nodes may have archived messages in the meantime.
    pub(super) fn catch_up_with_all(&mut self, now: u64) {
        let nodes: Vec<NodeId> = self.comparison.due.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.catch_up_with(now, node));
    }

    /// Schedules an immediate comparison with a node that is about to leave the cluster, or was out
    /// of contact with this one.
    pub(super) fn catch_up_with(&mut self, now: u64, node: NodeId) {
        let state = &mut self.comparison;
        state.changed_at = now;
        state.caught_up_with.remove(&node);
        if let Some(due) = state.due.get_mut(&node) {
            *due = now;
        }
        if let Some(running) = state.running.as_mut().filter(|running| running.node == node) {
            running.is_outdated = true;
        }
    }

    /// Schedules a comparison with every other node, to start within [`RETRY_MILLIS`]. Called when
    /// this node has failed to write records to its disk, and must fetch them again.
    pub(super) fn note_failed_write(&mut self, now: u64) {
        let state = &mut self.comparison;
        state.caught_up_with.clear();
        let soon = now + RETRY_MILLIS;
        state.due.values_mut().for_each(|due| *due = soon.min(*due));
        if let Some(running) = &mut state.running {
            running.has_failure = true;
        }
    }

    /// Forgets the results of all earlier comparisons, so that the next ones cover all archives.
    /// Called when this node has lost records.
    pub(super) fn forget_marks(&mut self, now: u64, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        // the names stay: without them, this node would copy all archives after a restart
        state.marks.positions.clear();
        state.caught_up_with.clear();
        state.due.values_mut().for_each(|due| *due = now);
        if let Some(running) = &mut state.running {
            running.is_outdated = true;
        }
        out.push(ReplicationAction::SaveMarks(encode(&state.marks)));
    }

    /// Starts the next comparison if one is due, or resumes a paused one.
    ///
    /// A periodic comparison pauses for [`GRACE_MILLIS`] after receiving a list of changed archives
    /// from the other node. The pause lets records arrive that are already on their way to this
    /// node.
    pub(super) fn continue_comparison(&mut self, now: u64, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        let may_come_back = |lost_at: &Option<u64>| {
            lost_at.is_none_or(|lost_at| now < lost_at.saturating_add(ABSENCE_MILLIS))
        };
        let known = state.names.len();
        state.names.retain(|_, lost_at| may_come_back(lost_at));
        if state.names.len() < known {
            state.due.values_mut().for_each(|due| *due = now);
        }
        if let Some(running) = &mut state.running {
            if running.delayed.is_some() && (running.is_outdated || running.has_failure) {
                // it is repeated in any case, so it need not wait
                return self.end_comparison(now, true, out);
            }
            if let Some((_, owners)) = running.delayed.take_if(|(until, _)| *until <= now) {
                self.read_for_comparison(ReadAction::FindMissing(owners), out);
            }
            return;
        }
        let next = state.due.iter().filter(|(_, due)| **due <= now).min_by_key(|(_, due)| **due);
        let Some(member) = next.and_then(|(node, _)| self.members.get(*node)) else { return };
        let (node, name, names) = (member.node.id, member.node.name.clone(), state.names());
        state.running = Some(ArchiveComparison {
            node,
            name,
            names,
            position: None,
            next: None,
            delayed: None,
            is_outdated: false,
            has_failure: false,
        });
        self.list_owners(out);
    }

    fn list_owners(&mut self, out: &mut Vec<ReplicationAction>) {
        let Some(ArchiveComparison { node, name, names, next, .. }) = &self.comparison.running
        else {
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
        answer: Option<ListedOwners>,
        out: &mut Vec<ReplicationAction>,
    ) {
        let Some(ListedOwners { position, owners, next }) = answer else {
            return self.end_comparison(now, false, out);
        };
        let state = &mut self.comparison;
        let Some(running) = &mut state.running else { return };
        running.position.get_or_insert(position);
        running.next = next;
        let is_urgent = !state.caught_up_with.contains(&running.node);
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
        // an outdated comparison begins again with the present members
        let has_next = |running: &ArchiveComparison| running.next.is_some() && !running.is_outdated;
        match is_complete && self.comparison.running.as_ref().is_some_and(has_next) {
            true => self.list_owners(out),
            false => self.end_comparison(now, is_complete, out),
        }
    }

    fn end_comparison(&mut self, now: u64, is_complete: bool, out: &mut Vec<ReplicationAction>) {
        let state = &mut self.comparison;
        let Some(running) = state.running.take() else { return };
        let is_complete = is_complete && !running.has_failure;
        let ArchiveComparison { node, name, names, position, is_outdated, .. } = running;
        let is_valid = is_complete && !is_outdated;
        if let Some(due) = state.due.get_mut(&node) {
            *due = match is_valid {
                true => now + INTERVAL_MILLIS,
                false if is_complete => now,
                false => now + RETRY_MILLIS,
            };
            if is_valid {
                state.caught_up_with.insert(node);
            }
        }
        if let Some(position) = position.filter(|_| is_valid) {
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
