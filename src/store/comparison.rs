//! A running comparison of this node's rows with those of another node. `anti_entropy` carries it
//! out, `comparison_schedule` decides when. The rows are compared in buckets, into which they are
//! divided by a hash of their keys.

use crate::cluster::node::NodeId;
use crate::store::events::DurableAction;
use crate::store::intent::BucketCursor;
use crate::store::page_size::PageSize;
use crate::store::requests::{KeyRange, StoreSummary};
use crate::store::row_announcement::RowAnnouncement;
use crate::store::sync_history::{NodeFreshness, StaleNode};

/// Maximum number of buckets in one request for rows. It limits the request to a few kilobytes.
const REQUESTED_BUCKETS_MAX: usize = 1_024;

/// A running comparison of this node's rows with those of one other node.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) node: NodeId,
    pub(super) serial: u64,
    /// Whether this node has missed rows since the comparison began. If so, it may lack rows even
    /// if the comparison succeeds.
    pub(super) has_missed_rows: bool,
    pub(super) step: ComparisonStep,
    pub(super) peer_freshness: Option<NodeFreshness>,
    pub(super) stale_node: StaleNode,
    pub(super) horizon: u64,
    /// The size of the other node's store; `None`: the other node runs an older version, which does
    /// not send this.
    pub(super) peer_summary: Option<StoreSummary>,
    pub(super) has_found_difference: bool,
    /// The differing buckets whose rows are to be fetched.
    pub(super) differing_buckets: Vec<u16>,
    /// Number of the buckets in `differing_buckets` whose rows have been fetched, counted from the
    /// first.
    pub(super) buckets_done: usize,
    /// Where the next page of rows begins; `None`: no page is left to request.
    pub(super) next_page: Option<PagePosition>,
    pub(super) page_size: PageSize,
    /// Number of pages of rows that were fetched and are not written yet.
    pub(super) unwritten_pages: usize,
    /// Size in bytes of the fetched rows that are not written yet.
    pub(super) unwritten_bytes: usize,
    /// Whether this node is copying whole tables (`table_copy`). Afterwards, the comparison begins
    /// again.
    pub(super) is_copying: bool,
    pub(super) fetched_rows: usize,
    /// The keys of the offline messages and archived messages that were fetched. They are reported
    /// to the rest of the server when the comparison ends, so that clients get the messages.
    pub(super) announcement: RowAnnouncement,
    pub(super) discarded_rows: usize,
}

#[derive(Debug)]
pub(super) enum ComparisonStep {
    GroupChecksums,
    BucketChecksums,
    /// Rows are being fetched and written. Contains the position of the page that was requested
    /// from the other node; `None`: no page is requested at the moment.
    Rows(Option<PagePosition>),
}

/// Where a page of rows begins.
#[derive(Debug, Clone)]
pub(super) enum PagePosition {
    /// In a fetch of differing buckets, the page begins at this position.
    Buckets(BucketCursor),
    /// In a copy of whole tables, the page begins with the first of these ranges of keys, which are
    /// still to be fetched.
    Ranges(Vec<KeyRange>),
}

impl Comparison {
    /// The buckets whose rows are requested next, in one request: the first differing buckets that
    /// are not fetched yet, at most [`REQUESTED_BUCKETS_MAX`].
    pub(super) fn chunk(&self) -> &[u16] {
        let rest = self.differing_buckets.get(self.buckets_done..).unwrap_or_default();
        rest.get(..REQUESTED_BUCKETS_MAX).unwrap_or(rest)
    }

    pub(super) fn first_page_of_chunk(&self) -> Option<PagePosition> {
        self.chunk().first().map(|first| PagePosition::Buckets((*first, Vec::new())))
    }
}

/// Reports the offline messages and archived messages that a comparison has fetched to the rest of
/// the server, so that clients get them.
pub(super) fn announce_new_rows(comparison: &mut Comparison, out: &mut Vec<DurableAction>) {
    announce_keys(comparison.announcement.take(), out);
}

/// Reports the offline messages and archived messages among the rows with these keys to the rest of
/// the server, so that clients get them.
pub(super) fn announce_keys(keys: Vec<Vec<u8>>, out: &mut Vec<DurableAction>) {
    if !keys.is_empty() {
        out.push(DurableAction::AnnounceNewRows(keys));
    }
}
