//! Keeps reads current on a node whose disk lacks confirmed changes. Rows that arrive while the disk
//! is late go to `unwritten_rows`. A reader that decides who is let in also asks the other nodes.

use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMember;
use jabiru_cluster::node::{NodeId, NodeState};
use jabiru_cluster::services::CallError;
use tokio::time::sleep;

use crate::DurableTables;
use crate::copies::absent_nodes;
use crate::core::PAGE_TIME_MAX;
use crate::engine::{StoreError, StoreReader, StoredRows};
use crate::intent::IncomingRows;
use crate::layout::is_row;
use crate::requests::{KEY_RANGES, KeyRange, KeyRangesAnswer, KeyRangesRequest, decode, encode};
use crate::row::DurableRow;
use crate::schema::TableSchema;
use crate::store_health::LATE_COMMIT_TIME;

/// Size of the unwritten rows from which those that arrive unasked are not kept. Unmeasured default.
const ARRIVED_BYTES_MAX: usize = 64 << 20;

/// Size from which a reader that needs a further row gets an error. Unmeasured default.
const FETCHED_BYTES_MAX: usize = 96 << 20;

/// How long [`DurableTables::wait_for_all_changes`] waits. Unmeasured default.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(5);

/// The pause between its checks.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);

fn outdated(reason: &str) -> StoreError {
    let reason = format!("it may lack changes, and {reason}").into();
    StoreError { place: "of this node".into(), reason }
}

impl KeyRange {
    pub(super) fn of_key(key: &[u8]) -> Self {
        Self { from: key.to_vec(), until: [key, &[0]].concat() }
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
        self.is_in_database() || self.members_ahead().is_empty() && !self.may_be_stale()
    }

    /// Waits until [`Self::has_all_changes`].
    ///
    /// # Errors
    /// Why this node may lack changes: at once if a node is away, else after a few seconds.
    pub async fn wait_for_all_changes(&self) -> Result<(), String> {
        let begin = Instant::now();
        while !self.has_all_changes() {
            if let Some(name) = absent_nodes(&self.cluster).first() {
                return Err(format!("{name} is away"));
            }
            if begin.elapsed() >= CATCH_UP_TIME_MAX {
                return Err("this node has not caught up with the others".into());
            }
            sleep(CATCH_UP_PAUSE).await;
        }
        Ok(())
    }

    pub(super) async fn fetch_if_behind(
        &self,
        ranges: &(dyn Fn() -> Vec<KeyRange> + Sync),
    ) -> Result<(), StoreError> {
        self.cluster.standstill.settled().await;
        for node in self.members_ahead() {
            Box::pin(self.fetch_from(node, ranges())).await?;
        }
        Ok(())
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
        let is_late = self.commit_handle.is_late();
        let is_ahead = |member: &&ClusterMember| {
            member.state != NodeState::Joining
                && (is_late || !self.has_caught_up_with(member.node.id))
                && self.clock_deviations().iter().all(|(node, _)| *node != member.node.id)
        };
        members.others().filter(is_ahead).map(|member| member.node.id).collect()
    }

    async fn fetch_from(&self, node: NodeId, mut ranges: Vec<KeyRange>) -> Result<(), StoreError> {
        while !ranges.is_empty() {
            let request = encode(&KeyRangesRequest { ranges });
            let ask = || self.cluster.call(KEY_RANGES.deadline(PAGE_TIME_MAX), node, &request);
            let mut answer = ask().await;
            if matches!(answer, Err(CallError::Unreachable | CallError::Lost)) {
                self.cluster.barrier_with(node).await;
                answer = ask().await;
            }
            match answer.ok().and_then(|answer| decode(&answer)) {
                Some(KeyRangesAnswer { rows, rest }) => {
                    self.keep_fetched(rows)?;
                    ranges = rest;
                }
                None if self.members_ahead().contains(&node) => {
                    return Err(outdated("another node does not answer"));
                }
                None => break,
            }
        }
        Ok(())
    }

    fn keep_fetched(&self, mut rows: StoredRows) -> Result<(), StoreError> {
        rows.retain(|(key, stored)| {
            self.unwritten.get(key).ok().flatten().as_ref() != Some(stored)
        });
        let incoming = self.core.lock().incoming_rows(self.read_clocks(), rows);
        if self.keep(&incoming, self.commit_handle.submitted_count(), FETCHED_BYTES_MAX) {
            Ok(())
        } else {
            Err(outdated("too many of them wait for the disk"))
        }
    }

    /// To be called before rows of another node are passed to the commit thread.
    pub(super) fn keep_if_late(&self, incoming: &IncomingRows) {
        if self.database.is_some() {
            return;
        }
        let count = self.commit_handle.submitted_count() + 1;
        if self.commit_handle.is_late() {
            self.keep(incoming, count, ARRIVED_BYTES_MAX);
            return;
        }
        // these may be the rows at which the disk begins to hang or to fail
        let durable = self.weak_self.clone();
        let incoming = incoming.clone();
        let mut commits = self.commit_handle.watch_finished();
        jabiru_util::supervision::spawn_on(&self.runtime, async move {
            let finished = commits.wait_for(|finished| *finished >= count);
            let is_finished = tokio::time::timeout(LATE_COMMIT_TIME, finished).await.is_ok();
            if let Some(durable) = durable.upgrade()
                && (!is_finished || durable.store_error().is_some())
            {
                durable.keep(&incoming, count, ARRIVED_BYTES_MAX);
            }
        });
    }

    /// Returns whether there was room for all rows.
    fn keep(&self, incoming: &IncomingRows, intent_count: u64, bytes_max: usize) -> bool {
        let mut has_room = true;
        for (key, stored) in &incoming.rows {
            let Some(row) = DurableRow::decode(stored).filter(|_| is_row(key)) else { continue };
            // its tombstone may have expired while the other node was away
            let may_be_removed =
                row.stamp.time < incoming.horizon && matches!(self.store.get(key), Ok(None));
            if row.stamp.time <= incoming.time_max && !may_be_removed {
                has_room &= self.unwritten.keep(key, stored, intent_count, bytes_max);
                self.commit_handle.write_counters().count_write(key);
            }
        }
        has_room
    }

    /// Frees the memory of the rows that have reached the disk.
    pub(super) fn forget_written_rows(&self) {
        let finished_count = *self.watch_commits().borrow();
        if self.store_error().is_none() && self.has_caught_up() {
            self.unwritten.forget_written(finished_count);
        }
    }
}
