//! Anti-entropy: finds and fetches the durable rows that this node has missed.
//!
//! The rows are divided into **buckets** by a hash of their keys, and the buckets into **groups**.
//! In a **comparison** with another node, this node first compares the checksums of the groups, and
//! then the checksums of the buckets in each group that differs. Finally it fetches the rows of the
//! buckets that differ. If this node lacks most rows, it first copies whole tables (`table_copy`).
//! A comparison with a node that is still copying may be postponed (`joining_peers`).
//!
//! Rows are fetched in pages, one after the other. The next pages are fetched while earlier ones
//! wait for the disk, so that a slow disk writes many pages with one sync. About 32 MiB of fetched
//! rows may wait at a time.

pub(super) mod comparison;
pub(crate) mod comparison_schedule;
mod joining_peers;
mod page_size;
mod table_copy;

use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;

use crate::clock::ClockReading;
use crate::commit::intent::{BucketCursor, DiscardRange, IncomingRows, Intent, IntentOutcome};
use crate::core::anti_entropy::comparison::{
    Comparison, ComparisonStep, PagePosition, announce_keys, announce_new_rows,
};
use crate::core::anti_entropy::comparison_schedule::RETRY_PAUSE_MILLIS;
use crate::core::anti_entropy::page_size::PageSize;
use crate::core::events::{DurableAction, DurableLogMessage};
use crate::core::pending::{FetchedPage, PendingIntent, PendingRowRequest};
use crate::core::requests::{
    BucketChecksumsAnswer, BucketChecksumsRequest, BucketRowsAnswer, BucketRowsRequest,
    DeletionTime, GroupChecksumsAnswer, GroupChecksumsRequest, KeyRangesAnswer, KeyRangesRequest,
    StoreSummary, decode, decode_group_checksums, encode, topic,
};
use crate::core::{DurableCore, PAGE_TIME_MAX, QUICK_ANSWER_TIME_MAX, is_joining};
use crate::engine::{StoreError, StoredRows};
use crate::nodes::sync_history::{FreshnessRank, NodeFreshness, StaleNode};
use crate::row::checksums::BucketChecksums;
use crate::row::layout::GROUP_BUCKETS;
use crate::table::row_announcement::RowAnnouncement;

/// Limit on the size of the rows that have been fetched but not yet written to the disk, in bytes.
/// At this limit, no further page is requested.
const UNWRITTEN_BYTES_MAX: usize = 32 << 20;

/// Maximum interval between comparisons after this node has refused rows with timestamps in the
/// future, in milliseconds. The rows may soon become acceptable. This is an unmeasured default.
const REFUSED_PAUSE_MILLIS: u64 = 10_000;

impl DurableCore {
    /// Starts the most overdue comparison. Does nothing if no comparison is due, or if one is
    /// already running.
    pub(super) fn start_next_comparison(&mut self, at: ClockReading, out: &mut Vec<DurableAction>) {
        let Some(node) = self.comparisons.schedule.start_next(at.steady) else { return };
        self.comparisons.serial += 1;
        let serial = self.comparisons.serial;
        self.comparisons.running = Some(Comparison {
            node,
            serial,
            step: ComparisonStep::GroupChecksums,
            asked_at: at.steady,
            peer_freshness: None,
            stale_node: StaleNode::Neither,
            horizon: 0,
            peer_summary: None,
            has_found_difference: false,
            differing_buckets: Vec::new(),
            buckets_done: 0,
            next_page: None,
            page_size: PageSize::default(),
            unwritten_pages: 0,
            unwritten_bytes: 0,
            is_copying: false,
            has_copied: false,
            has_failed_write: false,
            has_refused_rows: false,
            fetched_rows: 0,
            announcement: RowAnnouncement::default(),
            discarded_rows: 0,
        });
        self.request_group_checksums(at, serial, node, out);
    }

    fn request_group_checksums(
        &mut self,
        at: ClockReading,
        serial: u64,
        node: NodeId,
        out: &mut Vec<DurableAction>,
    ) {
        let body = encode(&GroupChecksumsRequest { wall: at.wall });
        let timeout = self.checksums_timeout(node);
        self.send_request(
            PendingRowRequest::Compare(serial),
            node,
            topic::GROUP_CHECKSUMS,
            body,
            timeout,
            out,
        );
    }

    /// The timeout of a request for checksums. A slow member gets as much time as for a lookup: logins
    /// ask it until a comparison has succeeded.
    fn checksums_timeout(&self, node: NodeId) -> Duration {
        if self.comparisons.unanswered_nodes.contains(&node) {
            PAGE_TIME_MAX
        } else {
            QUICK_ANSWER_TIME_MAX
        }
    }

    /// Builds the answer to a request for this node's checksums. `from` is the requesting node,
    /// which is running a comparison with this node. Returns `None` if the request is malformed.
    pub(super) fn answer_comparison_request(
        &mut self,
        at: ClockReading,
        checksums: &BucketChecksums,
        from: NodeId,
        topic: u8,
        body: &[u8],
    ) -> Option<Bytes> {
        match topic {
            topic::GROUP_CHECKSUMS => {
                let GroupChecksumsRequest { wall } = decode(body)?;
                self.clock.record_peer_time(at, from, wall);
                let answer = GroupChecksumsAnswer {
                    wall: at.wall,
                    freshness: self.freshness(at),
                    horizon: self.horizon(at),
                    groups: checksums.groups().to_vec(),
                };
                let time = DeletionTime { millis: self.deletion_clock.time };
                Some(encode(&(answer, StoreSummary { rows: checksums.row_count() }, time)))
            }
            topic::BUCKET_CHECKSUMS => {
                let BucketChecksumsRequest { groups } = decode(body)?;
                let bucket_checksums = |group: u8| (group, checksums.group(group).to_vec());
                Some(encode(&BucketChecksumsAnswer {
                    groups: groups.into_iter().map(bucket_checksums).collect(),
                }))
            }
            _ => None,
        }
    }

    /// Handles an answer from the other node in the comparison `serial`, and continues that
    /// comparison. `answer` is `None` if the request failed. Does nothing if the comparison has
    /// already ended.
    pub(super) fn handle_comparison_answer(
        &mut self,
        at: ClockReading,
        checksums: &BucketChecksums,
        serial: u64,
        answer: Option<Bytes>,
        out: &mut Vec<DurableAction>,
    ) {
        let Some(mut comparison) = self.comparisons.take_running(serial) else { return };
        if answer.is_none() {
            self.comparisons.unanswered_nodes.insert(comparison.node);
        }
        let step = std::mem::replace(&mut comparison.step, ComparisonStep::Rows(None));
        let action = match (step, answer) {
            (_, None) | (ComparisonStep::Rows(None), _) => None,
            (ComparisonStep::GroupChecksums, Some(answer)) => decode_group_checksums(&answer)
                .and_then(|(answer, summary, time)| {
                    if let Some(time) = time {
                        self.meet_deletion_clock(at, comparison.node, time.millis);
                        self.clock.record_lead(Some(comparison.node), time.millis, answer.wall);
                    }
                    comparison.peer_summary = summary;
                    self.handle_group_checksums(at, checksums, &mut comparison, answer)
                }),
            (ComparisonStep::BucketChecksums, Some(answer)) => {
                self.handle_bucket_checksums(checksums, &mut comparison, &answer)
            }
            (ComparisonStep::Rows(Some(position)), Some(answer)) => {
                comparison.page_size.record_answer(at);
                self.handle_page(at, &mut comparison, position, &answer, out)
            }
        };
        self.continue_comparison(at, comparison, action, out);
    }

    /// Passes a fetched page of rows to the commit thread, which writes it to the disk. Returns the
    /// next step of the comparison, or `None` if `answer` is malformed.
    fn handle_page(
        &mut self,
        at: ClockReading,
        comparison: &mut Comparison,
        position: PagePosition,
        answer: &[u8],
        out: &mut Vec<DurableAction>,
    ) -> Option<ComparisonAction> {
        let (incoming, uncopied) = match position {
            PagePosition::Buckets(from) => {
                let BucketRowsAnswer { rows, next } = decode(answer)?;
                let incoming =
                    self.incoming_rows_for_comparison(at, comparison, from, next.clone(), rows);
                comparison.next_page = match next {
                    Some(next) => Some(PagePosition::Buckets(next)),
                    None => {
                        comparison.buckets_done += comparison.chunk().len();
                        comparison.first_page_of_chunk()
                    }
                };
                (incoming, None)
            }
            PagePosition::Ranges(_) => {
                let KeyRangesAnswer { rows, rest } = decode(answer)?;
                let is_sender_stale = comparison.stale_node == StaleNode::Remote;
                let incoming = IncomingRows { is_sender_stale, ..self.incoming_rows(at, rows) };
                comparison.next_page =
                    (!rest.is_empty()).then(|| PagePosition::Ranges(rest.clone()));
                if rest.is_empty() && !comparison.is_copying {
                    self.comparisons.copy.finish_scan();
                }
                (incoming, comparison.is_copying.then_some(rest))
            }
        };
        let bytes = incoming.rows.iter().map(|(key, row)| key.len() + row.len()).sum();
        comparison.unwritten_pages += 1;
        comparison.unwritten_bytes += bytes;
        let page = FetchedPage { serial: comparison.serial, bytes, uncopied };
        self.submit_intent(PendingIntent::Compare(page), Intent::Merge(incoming), out);
        Some(ComparisonAction::FetchRows)
    }

    /// Returns a report on how long ago this node was last in sync with another node. Nodes
    /// exchange these reports to find out whether one of them was away for longer than tombstones
    /// are kept.
    ///
    /// The time away is counted up to the current time. Too short a result could bring removed rows
    /// back, so the function uses the clock that is furthest ahead (`ClusterClock::latest`).
    fn freshness(&mut self, at: ClockReading) -> NodeFreshness {
        let (now, tombstones_kept) = (self.clock.latest(at), self.settings.tombstones_kept);
        self.history.judge_downtime(now.saturating_sub(at.steady), tombstones_kept);
        self.history.freshness(&self.name, now, tombstones_kept)
    }

    /// Handles the result of writing a page of fetched rows to the disk. Continues the comparison
    /// that fetched the page, if that comparison is still running.
    pub(super) fn handle_page_written(
        &mut self,
        at: ClockReading,
        page: FetchedPage,
        result: Result<IntentOutcome, StoreError>,
        out: &mut Vec<DurableAction>,
    ) {
        let outcome = match result {
            Ok(IntentOutcome::Merged(outcome)) => Some(outcome),
            Ok(_) => None,
            Err(error) => {
                out.push(DurableAction::Log(DurableLogMessage::NotStored(error)));
                None
            }
        };
        if let (Some(uncopied), Some(_)) = (page.uncopied, &outcome) {
            self.comparisons.copy.record_copied(uncopied);
        }
        let Some(mut comparison) = self.comparisons.take_running(page.serial) else {
            // the comparison has failed or was cancelled while this page was being written
            let keys = outcome.map(|outcome| outcome.new_value_keys).unwrap_or_default();
            return announce_keys(keys, out);
        };
        comparison.unwritten_pages = comparison.unwritten_pages.saturating_sub(1);
        comparison.unwritten_bytes = comparison.unwritten_bytes.saturating_sub(page.bytes);
        let Some(outcome) = outcome else {
            // a node that joins has no readers
            let goes_on =
                self.comparisons.note_failed_write(&mut comparison) && !is_joining(&self.members);
            let action = goes_on.then_some(ComparisonAction::FetchRows);
            return self.continue_comparison(at, comparison, action, out);
        };
        comparison.fetched_rows += outcome.stored_rows;
        if outcome.stored_rows > 0 {
            self.comparisons.fetched_at = Some(at.steady);
        }
        // a node that joins has no clients and is the home node of no account
        if !is_joining(&self.members) {
            comparison.announcement.add(&self.settings.tables, outcome.new_value_keys);
        }
        if comparison.announcement.is_full() {
            announce_new_rows(&mut comparison, out);
        }
        comparison.discarded_rows += outcome.discarded_rows;
        comparison.has_refused_rows |= !outcome.future_rows.is_empty();
        self.report_future_rows(at, comparison.node, outcome.future_rows, out);
        self.continue_comparison(at, comparison, Some(ComparisonAction::FetchRows), out);
    }

    fn handle_group_checksums(
        &mut self,
        at: ClockReading,
        checksums: &BucketChecksums,
        comparison: &mut Comparison,
        answer: GroupChecksumsAnswer,
    ) -> Option<ComparisonAction> {
        let GroupChecksumsAnswer { wall, freshness, horizon, groups } = answer;
        self.clock.record_answer_time(at, comparison.node, wall, comparison.asked_at);
        if !self.clock.is_in_sync(at, wall) {
            // The comparison is tried again after a pause. By then, this node may know the clocks
            // of more nodes, or a clock may have been corrected.
            return None;
        }
        comparison.stale_node = self.freshness(at).stale_node(&freshness);
        if freshness.rank != FreshnessRank::New && horizon > self.history.peer_horizon {
            let before = self.horizon(at);
            self.history.peer_horizon = horizon;
            if self.horizon(at) > before {
                // stored before the tombstones go
                self.history_saved_at = None;
            }
        }
        comparison.peer_freshness = Some(freshness);
        comparison.horizon = horizon;
        let groups = checksums.differing_groups(&groups);
        if groups.is_empty() {
            return Some(ComparisonAction::Done);
        }
        let peer_rows = comparison.peer_summary.map_or(0, |summary| summary.rows);
        if self.must_postpone(at, comparison.node, peer_rows, checksums.row_count()) {
            return None;
        }
        Some(ComparisonAction::RequestBucketChecksums(groups))
    }

    /// Finds the buckets whose checksums differ between the two nodes, and prepares to fetch their
    /// rows. If many buckets differ, prepares to copy whole tables instead. Returns the next step
    /// of the comparison, or `None` if `answer` is malformed.
    fn handle_bucket_checksums(
        &mut self,
        checksums: &BucketChecksums,
        comparison: &mut Comparison,
        answer: &[u8],
    ) -> Option<ComparisonAction> {
        let BucketChecksumsAnswer { groups } = decode(answer)?;
        let must_discard = comparison.stale_node == StaleNode::Local;
        comparison.differing_buckets.clear();
        for (group, peer_checksums) in &groups {
            let differing = checksums.differing_buckets(*group, peer_checksums);
            comparison.has_found_difference |= !differing.is_empty();
            // a bucket without rows has the checksum 0: there is nothing to fetch
            let has_rows = |bucket: &u16| {
                let checksum = peer_checksums.get(usize::from(*bucket) % GROUP_BUCKETS);
                checksum.is_some_and(|checksum| *checksum != 0)
            };
            let fetched = differing.into_iter().filter(|bucket| must_discard || has_rows(bucket));
            comparison.differing_buckets.extend(fetched);
        }
        // only the comparison of buckets finds the rows that a stale node has to discard
        let peer = comparison.peer_summary.filter(|_| !must_discard);
        let bucket_count = comparison.differing_buckets.len();
        let copy = &mut self.comparisons.copy;
        if !comparison.has_copied {
            copy.renew(checksums.row_count(), peer);
        }
        let ranges = copy.ranges_to_copy(checksums.row_count(), peer, bucket_count);
        comparison.is_copying = ranges.is_some();
        let ranges = ranges.or_else(|| copy.begin_scan(peer, bucket_count));
        comparison.next_page =
            ranges.map(PagePosition::Ranges).or_else(|| comparison.first_page_of_chunk());
        Some(ComparisonAction::FetchRows)
    }

    fn incoming_rows_for_comparison(
        &self,
        at: ClockReading,
        comparison: &Comparison,
        from: BucketCursor,
        next: Option<BucketCursor>,
        rows: StoredRows,
    ) -> IncomingRows {
        let discard = (comparison.stale_node == StaleNode::Local).then(|| DiscardRange {
            buckets: comparison.chunk().to_vec(),
            from,
            next,
            horizon: comparison.horizon,
        });
        let is_sender_stale = comparison.stale_node == StaleNode::Remote;
        IncomingRows { is_sender_stale, discard, ..self.incoming_rows(at, rows) }
    }

    fn continue_comparison(
        &mut self,
        at: ClockReading,
        mut comparison: Comparison,
        action: Option<ComparisonAction>,
        out: &mut Vec<DurableAction>,
    ) {
        let serial = comparison.serial;
        match action {
            Some(ComparisonAction::RequestBucketChecksums(groups)) => {
                let node = comparison.node;
                let timeout = self.checksums_timeout(node);
                comparison.step = ComparisonStep::BucketChecksums;
                self.comparisons.running = Some(comparison);
                self.send_request(
                    PendingRowRequest::Compare(serial),
                    node,
                    topic::BUCKET_CHECKSUMS,
                    encode(&BucketChecksumsRequest { groups }),
                    timeout,
                    out,
                );
            }
            Some(ComparisonAction::FetchRows) => self.fetch_rows(at, comparison, out),
            Some(ComparisonAction::Done) => {
                // Announced only when all rows are here. Clients that fetch messages earlier would
                // get only some of them, and out of order.
                announce_new_rows(&mut comparison, out);
                self.finish_comparison(at, &comparison, out);
            }
            None => {
                announce_new_rows(&mut comparison, out);
                self.comparisons.schedule.fail(at.steady);
                self.start_next_comparison(at, out);
            }
        }
    }

    /// Whether the disk hangs. A comparison then does not wait for it, because readers get the rows
    /// from memory (`queued_rows`).
    fn is_disk_hanging(&self) -> bool {
        self.is_commit_slow && self.has_lost_home_role()
    }

    /// Continues a comparison that waits for a disk that hangs. When it has all rows, it gives way to
    /// those with members whose rows this node has not asked for.
    pub(super) fn continue_without_disk(&mut self, at: ClockReading, out: &mut Vec<DurableAction>) {
        if !self.is_disk_hanging() {
            return;
        }
        let waits = |running: &mut Comparison| matches!(running.step, ComparisonStep::Rows(None));
        let Some(comparison) = self.comparisons.running.take_if(waits) else { return };
        self.comparisons.unwritten_counts.entry(comparison.node).or_default();
        let is_unasked = |node: NodeId| {
            !self.has_caught_up_with(node) && !self.comparisons.unwritten_counts.contains_key(&node)
        };
        if comparison.next_page.is_some()
            || !self.members.others().any(|other| is_unasked(other.node.id))
        {
            return self.fetch_rows(at, comparison, out);
        }
        self.continue_comparison(at, comparison, None, out);
        if let Some(next) = &self.comparisons.running {
            // once, even if it does not answer
            self.comparisons.unwritten_counts.entry(next.node).or_default();
        }
    }

    /// Takes the next step in fetching the rows of a comparison:
    ///
    /// - If a request is unanswered, or too many fetched rows are not written yet, it waits.
    /// - Otherwise, if pages remain to be fetched, it requests the next one.
    /// - Once all pages have been written, it finishes the comparison.
    ///
    /// After a copy of whole tables, the comparison is restarted rather than finished, because rows
    /// may have changed during the copy.
    fn fetch_rows(
        &mut self,
        at: ClockReading,
        mut comparison: Comparison,
        out: &mut Vec<DurableAction>,
    ) {
        let (serial, node) = (comparison.serial, comparison.node);
        let is_requested = matches!(comparison.step, ComparisonStep::Rows(Some(_)));
        let has_capacity =
            comparison.unwritten_bytes < UNWRITTEN_BYTES_MAX || self.is_disk_hanging();
        if !is_requested
            && has_capacity
            && let Some(position) = comparison.next_page.take()
        {
            let limit = comparison.page_size.request(at);
            let (topic, body) = match &position {
                PagePosition::Buckets(from) => {
                    let buckets = comparison.chunk().to_vec();
                    let request = BucketRowsRequest { buckets, from: from.clone() };
                    (topic::ROWS, encode(&(request, limit)))
                }
                PagePosition::Ranges(ranges) => {
                    let request = KeyRangesRequest { ranges: ranges.clone() };
                    (topic::KEY_RANGES, encode(&(request, limit)))
                }
            };
            comparison.step = ComparisonStep::Rows(Some(position));
            self.comparisons.running = Some(comparison);
            let request = PendingRowRequest::Compare(serial);
            self.send_request(request, node, topic, body, PAGE_TIME_MAX, out);
        } else if is_requested || comparison.next_page.is_some() || comparison.unwritten_pages > 0 {
            self.comparisons.running = Some(comparison);
        } else if comparison.has_failed_write {
            self.continue_comparison(at, comparison, None, out);
        } else if std::mem::take(&mut comparison.is_copying) {
            comparison.has_copied = true;
            comparison.has_found_difference = false;
            comparison.step = ComparisonStep::GroupChecksums;
            comparison.asked_at = at.steady;
            self.comparisons.running = Some(comparison);
            self.request_group_checksums(at, serial, node, out);
        } else {
            self.continue_comparison(at, comparison, Some(ComparisonAction::Done), out);
        }
    }

    /// Called when a comparison has succeeded: this node now has all rows of the other node.
    /// Schedules the next comparison with that node.
    fn finish_comparison(
        &mut self,
        at: ClockReading,
        comparison: &Comparison,
        out: &mut Vec<DurableAction>,
    ) {
        let interval =
            u64::try_from(self.settings.comparison_interval.as_millis()).unwrap_or(u64::MAX);
        let pause_max = if self.comparisons.has_refused { REFUSED_PAUSE_MILLIS } else { u64::MAX };
        self.comparisons.schedule.finish(at.steady, interval.min(pause_max));
        let from = comparison.node;
        self.comparisons.unwritten_counts.remove(&from);
        self.comparisons.unanswered_nodes.remove(&from);
        if comparison.stale_node == StaleNode::Local {
            out.push(DurableAction::Log(DurableLogMessage::Discarded {
                from,
                rows: comparison.discarded_rows,
            }));
        }
        if comparison.fetched_rows > 0 {
            out.push(DurableAction::Log(DurableLogMessage::Fetched {
                from,
                rows: comparison.fetched_rows,
            }));
        }
        if comparison.has_refused_rows {
            // the difference lasts until the rows are accepted, so a notice is not urgent
            self.nodes_behind.entry(from).or_insert(at.steady + RETRY_PAUSE_MILLIS);
        } else if self.comparisons.must_ask_back(comparison) {
            self.nodes_behind.insert(from, at.steady);
            self.notify_nodes_behind(at, out);
        }
        let before = self.freshness(at);
        self.record_in_sync(at, comparison);
        let after = self.freshness(at);
        if after.rank == FreshnessRank::Good
            && !std::mem::replace(&mut self.comparisons.has_been_in_sync, true)
        {
            out.push(DurableAction::Log(DurableLogMessage::InSync));
        }
        // A changed freshness is written to the disk at once. Otherwise, after a restart, this node
        // might not notice that it was away for too long.
        let has_changed = (before.rank, before.known_nodes) != (after.rank, after.known_nodes);
        self.save_history(at, has_changed, out);
        self.start_next_comparison(at, out);
    }

    fn record_in_sync(&mut self, at: ClockReading, comparison: &Comparison) {
        let Some(peer_freshness) = &comparison.peer_freshness else { return };
        let (freshness, now) = (self.freshness(at), self.clock.now(at));
        if let Some(member) = self.members.get(comparison.node) {
            let visible_names = self.members.others().map(|member| member.node.name.clone());
            self.history.remember_node(&member.node.name, visible_names);
        }
        let has_caught_up = self.comparisons.schedule.has_caught_up(&self.members);
        match (comparison.stale_node, freshness.rank) {
            (StaleNode::Local, _) => {
                // from now on this node's rows are as current as those of the other node
                self.history.downtime = None;
                self.history.record_sync(peer_freshness.age.map(|age| now.saturating_sub(age)));
            }
            (StaleNode::Neither, FreshnessRank::New | FreshnessRank::Alone)
                if has_caught_up || peer_freshness.rank == FreshnessRank::Good =>
            {
                self.history.record_sync(Some(now));
            }
            (_, FreshnessRank::Good) => self.history.record_sync(Some(now)),
            _ => {}
        }
    }
}

/// The next step of a comparison.
enum ComparisonAction {
    /// Request the checksums of the buckets in these groups.
    RequestBucketChecksums(Vec<u8>),
    FetchRows,
    Done,
}
