//! Asks the other nodes for rows that this node may lack: for a reader that decides who is let in,
//! that takes a missing row as proof, or that meets a gap (`row_gaps`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use jabiru_cluster::core::peer::DepartureCause;
use jabiru_cluster::members::ClusterMember;
use jabiru_cluster::node::{NodeId, NodeName, NodeState};
use jabiru_cluster::services::CallError;
use jabiru_cluster::status::history::ClusterHistoryEvent;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use tokio::time::sleep;

use crate::DurableTables;
use crate::copies::other_nodes;
use crate::core::PAGE_TIME_MAX;
use crate::core::requests::{
    KEY_RANGES, KeyRange, KeyRangesAnswer, KeyRangesRequest, decode, encode,
};
use crate::engine::StoreError;
use crate::reads::row_gaps::{Gap, gap_of, outdated};
use crate::schema::{OwnerKind, TableSchema};

/// How often a gap is fetched while other rows are given up. Then its reader gets an error.
const FILL_TRIES_MAX: usize = 3;

/// How long a reader waits for a comparison. Unmeasured default.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(5);

/// The pause between the checks of that wait.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);

/// A node that could not be asked for its rows.
#[derive(Debug)]
pub struct UnaskedNode {
    /// Its name.
    pub name: NodeName,
    /// Whether it has stopped in order, and this node had its rows. It can then have further ones
    /// only if it has started again out of reach.
    pub has_stopped: bool,
}

impl KeyRange {
    pub(crate) fn of_key(key: &[u8]) -> Self {
        Self { from: key.to_vec(), until: [key, &[0]].concat() }
    }

    fn of_gap(gap: &[u8]) -> Self {
        // a NUL follows the name of an owner
        Self { from: gap.to_vec(), until: [gap, &[1]].concat() }
    }

    fn of_owner(table: &TableSchema, owner: &str) -> Self {
        let from = table.key_prefix(owner);
        match from.split_last().filter(|_| table.has_key) {
            // the prefix is text
            Some((last, start)) => {
                Self { until: [start, &[last + 1]].concat(), from: from.clone() }
            }
            None => Self::of_key(&from),
        }
    }
}

impl DurableTables {
    /// Makes sure that reads of the rows of `owner` in `tables` show the changes that the members
    /// have confirmed. `owner` is empty for tables of the cluster. A healthy node asks no other one.
    ///
    /// # Errors
    /// [`StoreError`] if this node may lack such a change, and cannot get it.
    pub async fn make_current(
        &self,
        owner: &str,
        tables: &[TableSchema],
    ) -> Result<(), StoreError> {
        let ranges = || tables.iter().map(|table| KeyRange::of_owner(table, owner)).collect();
        self.fetch_if_behind(&ranges).await
    }

    /// Whether reads show the changes that all nodes have confirmed, also those that are no members
    /// now. Only then does a missing row prove that there is none. A database has all changes, and
    /// [`Self::refresh`] reads them.
    pub fn has_all_changes(&self) -> bool {
        self.is_in_database() || self.members_to_ask().is_empty() && !self.may_be_stale()
    }

    /// Like [`Self::make_current`], but asks also the members with which this node has caught up:
    /// they may have given it up unnoticed. Returns the nodes whose changes may still be missing.
    /// Without `tables`, these include the members with which it has not caught up.
    pub async fn ask_all_nodes(&self, owner: &str, tables: &[TableSchema]) -> Vec<UnaskedNode> {
        self.cluster.standstill.settled().await;
        let members = self.cluster.members();
        let ranges = || Vec::from_iter(tables.iter().map(|table| KeyRange::of_owner(table, owner)));
        let can_fetch = self.database.is_none() && !tables.is_empty();
        let ask = |node: NodeId, state: NodeState| {
            let ranges = ranges();
            async move {
                // a node that joins confirms nothing
                let is_done = state == NodeState::Joining && self.has_caught_up_with(node);
                if can_fetch && !is_done {
                    return self.fetch_from(node, ranges).await;
                }
                self.cluster.barrier_with(node).await;
                let begin = Instant::now();
                while !self.has_caught_up_with(node)
                    && self.cluster.members().contains(node)
                    && begin.elapsed() < CATCH_UP_TIME_MAX
                {
                    sleep(CATCH_UP_PAUSE).await;
                }
                self.has_caught_up_with(node)
            }
        };
        let asking = Vec::from_iter(members.others().map(|other| ask(other.node.id, other.state)));
        let answers = join_all(asking).await;
        let mut unasked = other_nodes(&self.cluster);
        unasked.retain(|name| members.named(name).is_none());
        let silent = members.others().zip(answers).filter(|(_, has_answered)| !has_answered);
        unasked.extend(silent.map(|(other, _)| other.node.name.clone()));
        let judge = |name: NodeName| {
            let now = self.cluster.members();
            let is_silent = members.named(&name).is_some_and(|one| now.contains(one.node.id));
            UnaskedNode { has_stopped: !is_silent && self.has_seen_stop_of(&name), name }
        };
        unasked.into_iter().map(judge).collect()
    }

    /// Waits until this node has the rows that lost nodes have confirmed without it. That takes a
    /// comparison with each member. If a disk hangs or a member does not answer, the wait ends a few
    /// seconds after the loss.
    pub async fn wait_for_rows_of_lost_nodes(&self) {
        let begin = Instant::now();
        while self.awaits_rows_of_lost_nodes() && begin.elapsed() < CATCH_UP_TIME_MAX {
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    fn awaits_rows_of_lost_nodes(&self) -> bool {
        if self.is_in_database() {
            return false;
        }
        let members = self.cluster.members();
        let now = self.read_clocks().steady;
        let is_recent = |at: u64| Duration::from_millis(now.saturating_sub(at)) < CATCH_UP_TIME_MAX;
        let core = self.core.lock();
        (core.comparisons.lost_at.is_some_and(is_recent) || core.lacks_member(&members))
            && !core.uncompared_since_loss(&members).is_empty()
    }

    fn has_seen_stop_of(&self, name: &NodeName) -> bool {
        let entries = self.cluster.history.entries();
        let has_stopped = entries.iter().rev().find_map(|entry| match &entry.event {
            ClusterHistoryEvent::Gone { node, cause, .. } if node == name.as_str() => {
                Some(*cause == DepartureCause::Stopped)
            }
            ClusterHistoryEvent::Split { nodes, .. } => {
                nodes.iter().any(|node| node == name.as_str()).then_some(false)
            }
            _ => None,
        });
        has_stopped == Some(true) && self.core.lock().had_caught_up_with(name)
    }

    pub(crate) async fn fetch_if_behind(
        &self,
        ranges: &(dyn Fn() -> Vec<KeyRange> + Sync),
    ) -> Result<(), StoreError> {
        self.cluster.standstill.settled().await;
        let nodes = self.members_to_ask();
        let answers = join_all(nodes.iter().map(|node| self.fetch_from(*node, ranges()))).await;
        for (node, has_answered) in nodes.into_iter().zip(answers) {
            if !has_answered {
                self.check_silent(node)?;
            }
        }
        if self.has_gaps() {
            let gaps = Vec::from_iter(ranges().iter().map(|range| gap_of(&range.from).to_vec()));
            // the caller may read only tables without a gap; other reads fail
            let _ = Box::pin(self.fill_gaps(gaps)).await;
        }
        Ok(())
    }

    /// Fails if `node`, which has not answered, may have changes that this node lacks.
    fn check_silent(&self, node: NodeId) -> Result<(), StoreError> {
        if self.members_ahead().contains(&node) {
            return Err(outdated("another node does not answer"));
        }
        Ok(())
    }

    /// [`Self::members_ahead`], and those that may have the last changes of a lost node. One of the latter
    /// that does not answer counts as lost too: otherwise one bad disk and a restart would stop all logins.
    fn members_to_ask(&self) -> Vec<NodeId> {
        let mut nodes = self.members_ahead();
        if self.database.is_none() {
            let members = self.cluster.members();
            let mut uncompared = self.core.lock().uncompared_since_loss(&members);
            uncompared.retain(|node| !nodes.contains(node));
            nodes.append(&mut uncompared);
        }
        nodes
    }

    /// The members that may have confirmed changes which this node's disk lacks.
    fn members_ahead(&self) -> Vec<NodeId> {
        if self.database.is_some() {
            return Vec::new();
        }
        let members = self.cluster.members();
        {
            let mut checked = self.standstills_checked.lock();
            if self.cluster.standstill.take_new(&mut checked) {
                members.others().for_each(|member| self.start_catch_up(member.node.id));
            }
        }
        let is_late = self.is_late();
        let is_ahead = |member: &&ClusterMember| {
            member.state != NodeState::Joining
                && (is_late || !self.has_caught_up_with(member.node.id))
                && self.clock_deviations().iter().all(|(node, _)| *node != member.node.id)
        };
        members.others().filter(is_ahead).map(|member| member.node.id).collect()
    }

    /// Keeps the rows that `node` has in `ranges`. Returns whether it has answered.
    async fn fetch_from(&self, node: NodeId, mut ranges: Vec<KeyRange>) -> bool {
        while !ranges.is_empty() {
            let request = encode(&KeyRangesRequest { ranges });
            let ask = || self.cluster.call(KEY_RANGES.deadline(PAGE_TIME_MAX), node, &request);
            let mut answer = ask().await;
            if matches!(answer, Err(CallError::Unreachable | CallError::Lost)) {
                self.cluster.barrier_with(node).await;
                answer = ask().await;
            }
            let answer = answer.ok().and_then(|answer| decode(&answer));
            let Some(KeyRangesAnswer { mut rows, rest }) = answer else { return false };
            rows.retain(|(key, stored)| !self.unwritten.is_written(key, stored));
            self.keep(rows);
            ranges = rest;
        }
        true
    }

    pub(super) fn has_gaps(&self) -> bool {
        self.unwritten.kept().is_some_and(|kept| !kept.gaps.is_empty())
    }

    pub(super) async fn fill_gaps_of(&self, owner: &str) -> Result<(), StoreError> {
        let tables = self.tables.tables().iter().filter(|table| table.owner != OwnerKind::Cluster);
        let gaps = Vec::from_iter(tables.map(|table| gap_of(&table.key_prefix(owner)).to_vec()));
        self.fill_gaps(gaps).await
    }

    /// Begins to fetch the rows that readers who cannot wait have missed.
    pub(crate) fn fill_wanted_gaps(self: &Arc<Self>) {
        let gaps = self.unwritten.kept().map(|mut kept| kept.gaps.take_wanted());
        if let Some(gaps) = gaps.filter(|gaps| !gaps.is_empty()) {
            let durable = Arc::clone(self);
            spawn(async move {
                if let Err(error) = durable.fill_gaps(gaps).await {
                    debug!(%error, "cannot fetch rows for which this node had no room");
                }
            });
        }
    }

    async fn fill_gaps(&self, mut gaps: Vec<Gap>) -> Result<(), StoreError> {
        gaps.sort_unstable();
        gaps.dedup();
        for _ in 0..FILL_TRIES_MAX {
            let version = self.unwritten.kept().and_then(|kept| {
                gaps.retain(|gap| kept.gaps.is_open(gap));
                (!gaps.is_empty()).then_some(kept.gaps.version)
            });
            let Some(version) = version else { break };
            let members = self.cluster.members();
            let serving = members.others().filter(|other| other.state != NodeState::Joining);
            let nodes = Vec::from_iter(serving.map(|other| other.node.id));
            let mut has_answer = false;
            for node in nodes {
                let ranges = Vec::from_iter(gaps.iter().map(|gap| KeyRange::of_gap(gap)));
                if self.fetch_from(node, ranges).await {
                    has_answer = true;
                } else {
                    self.check_silent(node)?;
                }
            }
            if !has_answer {
                return Err(outdated("no other node answers"));
            }
            if let Some(mut kept) = self.unwritten.kept() {
                kept.gaps.fill(gaps.clone(), version);
            }
        }
        Ok(())
    }
}
