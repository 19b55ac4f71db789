//! What the state machine in `core` waits for: answers of other nodes, and results of intents,
//! which are operations of the commit thread.

use crate::cluster::node::NodeId;
use crate::store::change::DurableChange;
use crate::store::requests::KeyRange;

/// Where a change comes from, and where its result is sent: a local caller, or another node.
/// `NodeRequest` contains the number of that node's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChangeOrigin {
    Caller(CallerChange),
    NodeRequest(u64),
}

/// A change requested by a local caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CallerChange {
    pub(super) number: u64,
    pub(super) change_id: u64,
    pub(super) changes: Vec<DurableChange>,
    pub(super) tries: u32,
    /// The home node to which the last attempt was sent, if that node did not answer; otherwise
    /// `None`.
    pub(super) silent_home: Option<NodeId>,
    /// When the change was requested or last tried again, as
    /// [`RowTimestamp::time`](super::row::RowTimestamp::time). The changed rows get no earlier
    /// timestamps.
    pub(super) time_min: u64,
}

/// A request to another node that has not been answered yet, with what is needed to handle the
/// answer.
#[derive(Debug)]
pub(super) enum PendingRowRequest {
    Change {
        change: CallerChange,
        home: NodeId,
    },
    Replicate {
        replication: u64,
        node: NodeId,
        /// When the request with the changed rows was sent, in milliseconds since this process
        /// started.
        since: u64,
    },
    Compare(u64),
    DamagedRow {
        key: Vec<u8>,
    },
    FutureRows,
    /// Asks another node to compare its rows with those of this node.
    CompareNotice(NodeId),
}

/// A page of rows that this node has fetched from another one, because a comparison has shown that
/// the two nodes have different rows.
#[derive(Debug)]
pub(super) struct FetchedPage {
    /// The number of the comparison for which the page was fetched.
    pub(super) serial: u64,
    pub(super) bytes: usize,
    /// The ranges of keys that remain to be copied after this page; `None`: the page is not part of
    /// a copy of whole tables.
    pub(super) uncopied: Option<Vec<KeyRange>>,
}

/// An operation that the commit thread has not finished yet, with what is needed to handle its
/// result.
#[derive(Debug)]
pub(super) enum PendingIntent {
    Change(ChangeOrigin),
    /// Writes rows that are sent to the other nodes at the same time. Contains the number of the
    /// [`ChangeReplication`](super::change_replication::ChangeReplication).
    Replicate(u64),
    /// Stores rows that another node has sent in a request.
    Merge {
        request: u64,
        from: NodeId,
    },
    /// Stores rows of other nodes, which are later than those that changes at this node have just
    /// written. Contains the origins of these changes: they are tried again or fail when the rows
    /// are stored.
    StoreLaterRows(Vec<ChangeOrigin>),
    /// Stores a page of rows that this node has fetched from another one, because a comparison has
    /// shown that the two nodes have different rows.
    Compare(FetchedPage),
    RepairRow {
        key: Vec<u8>,
    },
    Restamp,
    Housekeeping,
}
