//! Intents: operations on this node's rows for the commit thread, and their outcomes. Rows are
//! divided into buckets by a hash of their keys (`layout`).

use crate::store::change::{ChangeError, DurableChange};
use crate::store::engine::StoredRows;
use crate::store::row::RowTimestamp;
use crate::store::sync_history::SyncHistory;

/// One operation on this node's rows, done completely or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// A change made at this node.
    Change {
        /// The number of the change. If a row has this number already, an earlier attempt at the
        /// change has written that row.
        change_id: u64,
        /// When the change was requested or last tried again, as [`RowTimestamp::time`]. The rows
        /// get no earlier timestamps.
        time_min: u64,
        /// The rows to write or remove.
        changes: Vec<DurableChange>,
    },
    /// Stores those rows of another node that are later than this node's versions. In some tables,
    /// the two versions are merged instead (`fields`).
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
    /// Tombstones with an earlier timestamp ([`RowTimestamp::time`]) have expired. They are not
    /// stored if this node has no row with the same key.
    pub horizon: u64,
    /// Whether the other node was away for longer than tombstones are kept. If so, rows older than
    /// `horizon` that this node lacks were removed in the meantime, and are not stored.
    pub is_sender_stale: bool,
    /// Which local rows to discard, because this node was away for longer than tombstones are kept;
    /// `None`: it was not.
    pub discard: Option<DiscardRange>,
}

/// The part of this node's rows that a page of rows from another node covers. Used if this node was
/// away for longer than tombstones are kept. Then this node discards those of its rows in this part
/// that are older than `horizon` and not in the page, because other nodes have removed them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardRange {
    /// The buckets whose rows this node has requested from the other node, in ascending order.
    pub buckets: Vec<u16>,
    /// The position at which the page of rows from the other node begins.
    pub from: BucketCursor,
    /// The position before which the page of rows from the other node ends; `None`: the page
    /// reaches to the end of the last bucket.
    pub next: Option<BucketCursor>,
    /// The other node has no tombstones with a timestamp before this time ([`RowTimestamp::time`]).
    pub horizon: u64,
}

/// A position in the list of all rows, which is sorted by bucket and then by key: the bucket, and
/// the key in the store at which its next rows begin. An empty key means the first row of the
/// bucket.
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
    /// The keys of the stored rows that have a value which this node did not have before.
    /// Tombstones are not included.
    pub new_value_keys: Vec<Vec<u8>>,
    /// The rows that were refused because their timestamps are too far in the future: their keys in
    /// the store, and the timestamps.
    pub future_rows: Vec<(Vec<u8>, RowTimestamp)>,
    /// This node's rows that are later than those of the other node, or were merged from both
    /// versions. The other node lacks them. Beyond a size limit, only the keys are listed, with
    /// empty rows.
    pub later_rows: StoredRows,
    /// How many rows of this node were discarded, because other nodes had removed them while this
    /// node was away.
    pub discarded_rows: usize,
}
