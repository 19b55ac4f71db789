//! Events and actions of the state machine that replicates the durable tables (`core`). These
//! key-value tables are on the disk of every node. A removed row leaves a tombstone, the record of
//! its removal. An intent is an operation of the commit thread, the only writer to the store
//! (`intent`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::members::ClusterMembers;
use crate::cluster::node::NodeId;
use crate::cluster::node_request::NodeRequestError;
use crate::store::Table;
use crate::store::change::{ChangeConfirmation, ChangeError, DurableChange};
use crate::store::engine::{StoreError, StoredRows};
use crate::store::fields::FieldCodec;
use crate::store::intent::{Intent, IntentOutcome};

/// Configuration of the durable tables.
#[derive(Debug, Clone)]
pub struct DurableSettings {
    /// How long the tombstone of a removed row is kept.
    pub tombstones_kept: Duration,
    /// The interval at which this node compares its rows with those of each other node.
    pub comparison_interval: Duration,
    /// How values are split into fields, for the tables whose rows are merged field by field.
    /// Operators cannot change this: the list is in `server/durable_settings.rs`.
    pub field_codecs: &'static [FieldCodec],
}

impl Default for DurableSettings {
    fn default() -> Self {
        let tombstones_kept = Duration::from_secs(7 * 86_400);
        Self { tombstones_kept, comparison_interval: Duration::from_secs(60), field_codecs: &[] }
    }
}

/// An event for the state machine in `core`.
#[derive(Debug, Clone)]
pub enum DurableEvent {
    /// Time has passed. The driver sends this event at least once a second.
    Tick,
    /// The set of cluster members, or the state of a member, has changed.
    Members(Arc<ClusterMembers>),
    /// A local caller requests a change.
    Change {
        /// Identifies the change in [`DurableAction::FinishChange`].
        number: u64,
        /// Identifies the change in the rows that it writes. It stays the same when the change is
        /// tried again.
        change_id: u64,
        /// The rows to write or remove. All rows belong to one owner, and so have the same home
        /// node.
        changes: Vec<DurableChange>,
    },
    /// Fetch all rows that another node has at this moment. For this, a new comparison with that
    /// node starts as soon as possible.
    CatchUp {
        /// The node to compare with.
        node: NodeId,
    },
    /// A request of another node, except for those that [`read_requests`](super::read_requests)
    /// answers.
    Request {
        /// Identifies the request in [`DurableAction::Reply`].
        number: u64,
        /// The requesting node.
        from: NodeId,
        /// The type of the request: one of the constants in [`topic`](super::requests::topic).
        topic: u8,
        /// The encoded request.
        body: Bytes,
    },
    /// A request of this node was answered or has failed.
    Answer {
        /// The number of the request in [`DurableAction::SendRequest`].
        request: u64,
        /// The encoded answer, or why there is none.
        answer: Result<Bytes, NodeRequestError>,
    },
    /// The next commit will write these rows, for changes made at this node. The core sends them to
    /// the other nodes. [`Self::Written`] says later whether they were written here. Each number is
    /// the `intent_number` of a [`DurableAction::Write`].
    Planned(Vec<(u64, StoredRows)>),
    /// The results of the operations in one commit. Each number is the `intent_number` of a
    /// [`DurableAction::Write`].
    Written(Vec<(u64, Result<IntentOutcome, StoreError>)>),
    /// A row was read that is damaged on this node's disk.
    RowDamaged {
        /// The key of the row in the store.
        key: Vec<u8>,
    },
}

/// Whether this row is an offline message or an archived message. When such a row comes from
/// another node, the rest of the server is told ([`DurableAction::AnnounceNewRows`]): offline
/// messages are then delivered to clients, and late archived messages are moved to the end of the
/// archive.
pub(super) fn is_announced(stored_key: &[u8]) -> bool {
    let table = stored_key.first().and_then(|prefix| Table::of_prefix(*prefix));
    matches!(table, Some(Table::Offline | Table::Archive))
}

/// An action that the state machine requests from `driver`.
#[derive(Debug, Clone)]
pub enum DurableAction {
    /// Send a request to another node.
    SendRequest {
        /// Identifies the request in [`DurableEvent::Answer`].
        request: u64,
        /// The receiving node.
        to: NodeId,
        /// The type of the request: one of the constants in [`topic`](super::requests::topic).
        topic: u8,
        /// The encoded request.
        body: Bytes,
        /// The time limit for the answer.
        timeout: Duration,
    },
    /// Answer a request of another node.
    Reply {
        /// The number of the request in [`DurableEvent::Request`].
        number: u64,
        /// The encoded answer.
        body: Bytes,
    },
    /// Drop a malformed request without an answer.
    DropRequest {
        /// The number of the request in [`DurableEvent::Request`].
        number: u64,
    },
    /// Pass an operation on this node's rows to the commit thread.
    Write {
        /// Identifies the intent in [`DurableEvent::Written`].
        intent_number: u64,
        /// The operation that the commit thread executes.
        intent: Intent,
    },
    /// Tell the caller of a change the result.
    FinishChange {
        /// The number of the change in [`DurableEvent::Change`].
        number: u64,
        /// The result of the change.
        answer: Result<ChangeConfirmation, ChangeError>,
    },
    /// New rows from other nodes are on the disk: tell the rest of the server which of them are
    /// offline messages or archived messages. Contains the keys of the rows in the store.
    AnnounceNewRows(Vec<Vec<u8>>),
    /// Write this message to the log.
    Log(DurableLogMessage),
}

/// What the state machine reports to operators. `driver` writes it to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DurableLogMessage {
    /// This node has the same rows as the other nodes, for the first time since it started.
    InSync,
    /// Missed rows were fetched.
    Fetched {
        /// The node that had the rows.
        from: NodeId,
        /// How many rows were fetched.
        rows: usize,
    },
    /// This node was away for longer than tombstones are kept. It has discarded rows that other
    /// nodes no longer have.
    Discarded {
        /// The node with which this node has compared its rows, and which does not have the
        /// discarded rows.
        from: NodeId,
        /// How many rows were discarded.
        rows: usize,
    },
    /// Rows were refused because their timestamps are in the future.
    FutureRowsRefused {
        /// The node that sent the rows.
        from: NodeId,
        /// How many rows were refused.
        rows: usize,
    },
    /// Rows of this node had timestamps far in the future and get new ones.
    Restamped {
        /// The node that refused the rows.
        by: NodeId,
        /// How many rows are to get new timestamps. Rows that have changed since the refusal keep
        /// theirs.
        rows: usize,
    },
    /// A damaged row was found and requested from the other nodes.
    RowDamaged {
        /// From how many other nodes the row was requested.
        others: usize,
    },
    /// Rows of another node could not be written.
    NotStored(StoreError),
}
