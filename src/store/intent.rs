//! Intents and their outcomes. An **intent** is an operation on this node's rows, to be executed by
//! the commit thread.
//!
//! Rows are divided into **buckets** by a hash of their keys (`layout`). A removed row leaves a
//! **tombstone**, which expires after some days. A node that was away for longer than that may
//! still have rows that the other nodes have removed.

use crate::store::change::{ChangeError, DurableChange};
use crate::store::engine::StoredRows;
use crate::store::row::RowTimestamp;
use crate::store::sync_history::SyncHistory;

/// One operation on this node's rows, done completely or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// A change made at this node.
    Change {
        /// Lets a retry recognise the rows that an earlier attempt at the same change has written.
        /// The first row of `changes` is stored with this id, and each further row with the next
        /// higher one.
        change_id: u64,
        /// Lower bound for the timestamps of the written rows, in the format of
        /// [`RowTimestamp::time`]. It is the time at which the change was requested or last
        /// retried.
        time_min: u64,
        /// The rows to write or remove.
        changes: Vec<DurableChange>,
    },
    /// Stores rows from another node if they are newer than this node's versions. In some tables,
    /// the two versions are merged field by field instead (`fields`).
    Merge(IncomingRows),
    /// Gives a new timestamp to rows that another node refused because their timestamps were in the
    /// future. Skips rows that no longer have the refused timestamp.
    Restamp {
        /// The rows that get a new timestamp: their keys in the store, and the refused timestamps.
        rows: Vec<(Vec<u8>, RowTimestamp)>,
        /// The new timestamp of the rows ([`RowTimestamp::time`]).
        time: u64,
    },
    /// Removes expired tombstones.
    Expire {
        /// Tombstones with an earlier timestamp ([`RowTimestamp::time`]) have expired.
        horizon: u64,
    },
    /// Stores the record of when this node was running, and when it last had the same rows as other
    /// nodes.
    SaveHistory(SyncHistory),
}

/// Rows of another node, and conditions for storing them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncomingRows {
    /// The encoded rows, by their keys in the store.
    pub rows: StoredRows,
    /// Maximum for the timestamps of the rows ([`RowTimestamp::time`]). Rows with later timestamps
    /// are refused.
    pub time_max: u64,
    /// The expiry cutoff for tombstones ([`RowTimestamp::time`]). An incoming tombstone that is
    /// older than this is ignored, unless this node has a row with the same key.
    pub horizon: u64,
    /// Whether the sending node was away for longer than tombstones are kept.
    ///
    /// Such a node may send rows that were removed while it was away. So if an incoming row is
    /// older than `horizon` and this node does not have it, the row is ignored.
    pub is_sender_stale: bool,
    /// The range in which to discard outdated local rows. Set only if this node was away for longer
    /// than tombstones are kept.
    pub discard: Option<DiscardRange>,
}

/// Says which local rows to check against a page of rows fetched from another node.
///
/// After being away for longer than tombstones are kept, this node may have rows that the other
/// nodes have removed. To find them, it checks its rows in the range that the page covers. A row is
/// discarded if it is missing from the page and older than `horizon`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardRange {
    /// The buckets whose rows this node has requested from the other node, in ascending order.
    pub buckets: Vec<u16>,
    /// The position at which the page of rows from the other node begins.
    pub from: BucketCursor,
    /// The position at which the page ends (exclusive). `None` if the page extends to the end of
    /// the last bucket.
    pub next: Option<BucketCursor>,
    /// The other node's expiry cutoff for tombstones ([`RowTimestamp::time`]). That node has no
    /// tombstones from before this time.
    pub horizon: u64,
}

/// A position in the list of all rows, which is sorted by bucket and then by key. It consists of a
/// bucket and the store key at which to continue in that bucket. An empty key means the start of
/// the bucket.
pub type BucketCursor = (u16, Vec<u8>);

/// The outcome of an operation on this node's rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IntentOutcome {
    /// A change was made, or rows got new timestamps. Contains the written rows, which must be sent
    /// to the other nodes.
    Changed(StoredRows),
    /// A change was refused.
    Refused(ChangeError),
    /// Rows of another node were processed.
    Merged(MergeOutcome),
    /// Expired tombstones were removed. Contains their number. There may be more expired ones.
    Expired(usize),
    /// The record requested by [`Intent::SaveHistory`] was stored.
    HistorySaved,
}

/// The outcome of storing another node's rows.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct MergeOutcome {
    /// How many rows of the other node were stored.
    pub stored_rows: usize,
    /// The keys of the stored rows whose values are new to this node. Tombstones are not included.
    pub new_value_keys: Vec<Vec<u8>>,
    /// The rows that were refused because their timestamps are too far in the future: their keys in
    /// the store, and the timestamps.
    pub future_rows: Vec<(Vec<u8>, RowTimestamp)>,
    /// Rows to send back to the other node, because it lacks these versions. Either this node's
    /// version was newer, or the two versions were merged. Once the list reaches a size limit,
    /// further entries have only a key and an empty row.
    pub later_rows: StoredRows,
    /// How many rows of this node were discarded, because other nodes had removed them while this
    /// node was away.
    pub discarded_rows: usize,
}
