//! State of a running comparison with another node. In a comparison, this node finds out which rows
//! it lacks, and fetches them. `anti_entropy` runs comparisons, and `comparison_schedule` decides
//! when.
//!
//! Rows are divided into **buckets** by a hash of their keys. The nodes compare the checksums of
//! their buckets, and this node fetches the rows of the differing buckets in pages.

use std::collections::{BTreeMap, BTreeSet};

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;

use crate::commit::intent::BucketCursor;
use crate::core::anti_entropy::comparison_schedule::ComparisonSchedule;
use crate::core::anti_entropy::joining_peers::PeerGrowth;
use crate::core::anti_entropy::page_size::PageSize;
use crate::core::anti_entropy::table_copy::TableCopy;
use crate::core::events::DurableAction;
use crate::core::requests::{KeyRange, StoreSummary};
use crate::nodes::sync_history::{NodeFreshness, StaleNode};
use crate::table::row_announcement::RowAnnouncement;

/// Maximum number of buckets in one request for rows. It limits the request to a few kilobytes.
const REQUESTED_BUCKETS_MAX: usize = 1_024;

/// After so many comparisons in a row that find a difference, the other node is no longer asked to compare
/// too. While rows are changed all the time, some are always on their way, and two nodes would ask each other
/// without end. A row that one of them really lacks then waits for its next regular comparison.
const ASKED_BACK_MAX: u32 = 2;

/// The state of this node's comparisons of rows.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    pub(crate) schedule: ComparisonSchedule,
    pub(crate) running: Option<Comparison>,
    pub(crate) serial: u64,
    /// Whether this node has refused rows with timestamps in the future. If so, comparisons run
    /// more often, because the rows become acceptable as time passes.
    pub(crate) has_refused: bool,
    /// Whether this node has been in sync with the other nodes at least once since it started.
    /// Ensures that `DurableLogMessage::InSync` is logged only once.
    pub(crate) has_been_in_sync: bool,
    /// When a comparison last stored rows that this node lacked, by the monotonic clock.
    pub(crate) fetched_at: Option<u64>,
    /// When this node has last lost a member, by the monotonic clock.
    pub(crate) lost_at: Option<u64>,
    pub(crate) copy: TableCopy,
    /// The sizes of the stores of joining members, as comparisons have last seen them.
    pub(super) peer_growth: BTreeMap<NodeId, PeerGrowth>,
    /// For each node, the number of comparisons in a row whose rows the disk has not taken.
    pub(crate) unwritten_counts: BTreeMap<NodeId, u32>,
    /// The members that have left a request unanswered since the last complete comparison with them.
    pub(crate) unanswered_nodes: BTreeSet<NodeId>,
    /// For each node, the number of comparisons in a row that have found a difference.
    differing_counts: BTreeMap<NodeId, u32>,
}

/// A running comparison of this node's rows with those of one other node.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) node: NodeId,
    pub(crate) serial: u64,
    pub(crate) step: ComparisonStep,
    /// When the checksums of the groups were last requested, by the monotonic clock.
    pub(crate) asked_at: u64,
    pub(crate) peer_freshness: Option<NodeFreshness>,
    pub(crate) stale_node: StaleNode,
    pub(crate) horizon: u64,
    /// The size of the other node's store. `None` until that node has answered.
    pub(crate) peer_summary: Option<StoreSummary>,
    pub(crate) has_found_difference: bool,
    /// The differing buckets whose rows are to be fetched.
    pub(crate) differing_buckets: Vec<u16>,
    /// How many buckets at the start of `differing_buckets` have been fetched completely.
    pub(crate) buckets_done: usize,
    /// Where the next page of rows begins, or `None` if no page is left to request.
    pub(crate) next_page: Option<PagePosition>,
    pub(crate) page_size: PageSize,
    /// Number of pages of rows that were fetched and are not written yet.
    pub(crate) unwritten_pages: usize,
    /// Size in bytes of the fetched rows that are not written yet.
    pub(crate) unwritten_bytes: usize,
    /// Whether this node is copying whole tables (`table_copy`). Afterwards, the comparison begins
    /// again.
    pub(crate) is_copying: bool,
    /// Whether this comparison has completed a copy. It makes no second one.
    pub(crate) has_copied: bool,
    /// Whether the disk has not taken a page, so that the comparison cannot succeed.
    pub(crate) has_failed_write: bool,
    /// Whether rows were refused, so that the next comparison may find the same difference.
    pub(crate) has_refused_rows: bool,
    pub(crate) fetched_rows: usize,
    /// The keys of the offline messages and archived messages that this comparison has copied from
    /// the other node. When the comparison ends, the keys are reported to the rest of the server,
    /// so that clients get the messages.
    pub(crate) announcement: RowAnnouncement,
    pub(crate) discarded_rows: usize,
}

#[derive(Debug)]
pub(crate) enum ComparisonStep {
    GroupChecksums,
    BucketChecksums,
    /// Rows are being fetched and written. Contains the position of the page that this node is
    /// waiting for, or `None` if no request is outstanding.
    Rows(Option<PagePosition>),
}

/// Where a page of rows begins.
#[derive(Debug, Clone)]
pub(crate) enum PagePosition {
    /// The rows of differing buckets are being fetched, and the page begins at this position.
    Buckets(BucketCursor),
    /// Whole tables are being copied or scanned. Contains the key ranges that remain to be fetched.
    /// The page begins at the start of the first range.
    Ranges(Vec<KeyRange>),
}

impl Comparisons {
    /// Removes and returns the running comparison if its serial number is `serial`, and returns
    /// `None` otherwise. This check prevents a late answer for a cancelled comparison from being
    /// applied to a newer one.
    pub(super) fn take_running(&mut self, serial: u64) -> Option<Comparison> {
        self.running.take_if(|comparison| comparison.serial == serial)
    }

    /// Makes a new comparison with `node` due, and cancels one that is running.
    pub(crate) fn start_catch_up(&mut self, node: NodeId, now: u64, out: &mut Vec<DurableAction>) {
        self.schedule.catch_up(node, now);
        self.unwritten_counts.remove(&node);
        self.differing_counts.remove(&node);
        self.cancel_outdated(out);
    }

    pub(crate) fn update_members(
        &mut self,
        members: &ClusterMembers,
        now: u64,
        out: &mut Vec<DurableAction>,
    ) {
        let arrived = self.schedule.update_members(members, now);
        let has_stayed = |node: &NodeId| members.contains(*node) && !arrived.contains(node);
        self.unwritten_counts.retain(|node, _| has_stayed(node));
        // a lost node may have given its last rows to only some of the others
        self.differing_counts.clear();
        self.unanswered_nodes.retain(has_stayed);
        self.peer_growth.retain(|node, _| members.contains(*node));
        if std::mem::take(&mut self.has_refused) {
            // other members may change cluster time, and the refused rows may then be accepted
            self.schedule.compare_all(now);
        }
        self.cancel_outdated(out);
    }

    /// Notes that the disk has not taken a page of `comparison`, and returns whether to fetch the
    /// further pages. Readers get them from memory (`unwritten_rows`). Every attempt fetches the same
    /// rows again, so only the first, second, fourth and so on do that.
    pub(super) fn note_failed_write(&mut self, comparison: &mut Comparison) -> bool {
        let count = self.unwritten_counts.entry(comparison.node).or_default();
        if !std::mem::replace(&mut comparison.has_failed_write, true) {
            *count = count.saturating_add(1);
        }
        count.is_power_of_two()
    }

    /// Notes the result of a finished comparison, and returns whether to ask the other node to compare too,
    /// because it may lack rows that this node has.
    pub(super) fn must_ask_back(&mut self, comparison: &Comparison) -> bool {
        let count = self.differing_counts.entry(comparison.node).or_default();
        *count = if comparison.has_found_difference { count.saturating_add(1) } else { 0 };
        (1..=ASKED_BACK_MAX).contains(count)
    }

    fn cancel_outdated(&mut self, out: &mut Vec<DurableAction>) {
        if self.schedule.cancel_outdated()
            && let Some(mut cancelled) = self.running.take()
        {
            announce_new_rows(&mut cancelled, out);
        }
    }
}

impl Comparison {
    /// Returns the buckets to ask for in the next request. These are the next differing buckets
    /// that have not been fetched yet, at most [`REQUESTED_BUCKETS_MAX`].
    pub(crate) fn chunk(&self) -> &[u16] {
        let rest = self.differing_buckets.get(self.buckets_done..).unwrap_or_default();
        rest.get(..REQUESTED_BUCKETS_MAX).unwrap_or(rest)
    }

    pub(super) fn first_page_of_chunk(&self) -> Option<PagePosition> {
        self.chunk().first().map(|first| PagePosition::Buckets((*first, Vec::new())))
    }
}

/// Tells other modules which offline messages and archived messages the comparison has fetched.
pub(super) fn announce_new_rows(comparison: &mut Comparison, out: &mut Vec<DurableAction>) {
    announce_keys(comparison.announcement.take(), out);
}

/// Tells other modules that this node has fetched the rows with these `keys`. Only two kinds of
/// rows have an effect:
///
/// - An offline message is delivered to the account's clients.
/// - An archived message is moved to the end of its archive if clients may already have read past
///   its position. Those clients would otherwise miss the message.
pub(super) fn announce_keys(keys: Vec<Vec<u8>>, out: &mut Vec<DurableAction>) {
    if !keys.is_empty() {
        out.push(DurableAction::AnnounceNewRows(keys));
    }
}
