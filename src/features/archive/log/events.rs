//! The inputs (events) and outputs (actions) of the state machine in `replication`, which
//! replicates message archives between nodes.
//!
//! A record is an archived message, or the removal of one. Its owner is the account or chat room to
//! which the archive belongs. Each node stores its records on disk in a log. In a comparison, a
//! node finds out which records it lacks, and fetches them from another node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::members::ClusterMembers;
use crate::cluster::node::NodeId;
use crate::features::archive::log::record::OwnedRecord;
use crate::features::archive::log::requests::{ListedOwner, LogRequest, WantedRecords};
use crate::store::engine::StoreError;

/// An event for the state machine.
#[derive(Debug, Clone)]
pub enum ReplicationEvent {
    /// Time has passed; sent every half second.
    Tick,
    /// The set of cluster members, or the state of one, has changed.
    Members(Arc<ClusterMembers>),
    /// Store new records on this node and on others. Storing a record again has no effect.
    Append {
        /// Identifies the records in [`ReplicationAction::FinishAppend`].
        number: u64,
        /// The records to store.
        records: Vec<OwnedRecord>,
    },
    /// Complete this node's copy of one owner's archive, by fetching the missing records from other
    /// nodes.
    Complete {
        /// Identifies the request in [`ReplicationAction::FinishCompletion`].
        number: u64,
        /// The account or chat room whose records are fetched.
        owner: Box<str>,
    },
    /// Another node asks this node to store records ([`LogRequest::Store`]).
    StoreRequest {
        /// Identifies the request in [`ReplicationAction::Reply`].
        number: u64,
        /// The encoded records.
        records: Bytes,
    },
    /// A request of this node was answered, or has failed.
    Answer {
        /// The `request` of the [`ReplicationAction::SendRequest`] that is answered.
        request: u64,
        /// The encoded answer, or `None` if the request failed, for example because it timed out.
        answer: Option<Bytes>,
    },
    /// A [`ReplicationAction::Write`] to this node's log has finished, successfully or not.
    Written {
        /// The `write` of the [`ReplicationAction::Write`] that was carried out.
        write: u64,
        /// `Ok` if all records of the write are on this node's disk.
        result: Result<(), StoreError>,
    },
    /// The log of this node has been read: see [`ReplicationAction::Read`].
    Read {
        /// The `read` of the [`ReplicationAction::Read`] that was carried out.
        read: u64,
        /// What to request from other nodes: a description of the records that this node may lack.
        result: Result<Vec<WantedRecords>, StoreError>,
    },
    /// A file of the log was damaged, so this node may have lost any of its records.
    RecordsLost,
    /// Start a comparison with another node as soon as possible, to fetch the records that this
    /// node lacks.
    CatchUp {
        /// The node to compare with: it is about to leave the cluster, or was out of contact with
        /// this node.
        node: NodeId,
    },
}

/// An action that the state machine requests from its driver.
#[derive(Debug, Clone)]
pub enum ReplicationAction {
    /// Send a request to another node.
    SendRequest {
        /// Identifies the request in [`ReplicationEvent::Answer`].
        request: u64,
        /// The node that gets the request.
        to: NodeId,
        /// The request to send.
        body: LogRequest,
        /// The time limit for the answer.
        timeout: Duration,
    },
    /// Answer a request to store records.
    Reply {
        /// The `number` of the [`ReplicationEvent::StoreRequest`] that is answered.
        number: u64,
        /// The encoded answer.
        body: Bytes,
    },
    /// Store records in the log of this node. Records of several such actions should be written and
    /// synced together.
    Write {
        /// Identifies the records in [`ReplicationEvent::Written`].
        write: u64,
        /// The records to store.
        records: Vec<OwnedRecord>,
        /// Whether the records came from another node. If so, clients may already have received
        /// newer messages, and the driver must have `store::late_messages` check whether the
        /// records are late.
        is_foreign: bool,
    },
    /// Read the log of this node.
    Read {
        /// A number that identifies this read. The result must be reported with the same number, in
        /// [`ReplicationEvent::Read`].
        read: u64,
        /// What to read.
        what: ReadAction,
    },
    /// Tell the sender of [`ReplicationEvent::Append`] whether the records are stored.
    FinishAppend {
        /// The `number` of the [`ReplicationEvent::Append`] that is answered.
        number: u64,
        /// On how many disks the records are stored. The record with the fewest copies decides. If
        /// a record is on no disk at all, the result is an error.
        result: Result<u32, StoreError>,
    },
    /// Tell the sender of [`ReplicationEvent::Complete`] whether the owner's missing records were
    /// fetched.
    FinishCompletion {
        /// The `number` of the [`ReplicationEvent::Complete`] that is answered.
        number: u64,
        /// Whether this node now has every record that other cluster members have for the owner.
        is_complete: bool,
    },
    /// Write the marks, which are the results of comparisons with other nodes, to the disk. After a
    /// restart they are passed to
    /// [`ReplicationCore::new`](super::replication::ReplicationCore::new).
    SaveMarks(Bytes),
}

/// What is read from the log of this node.
#[derive(Debug, Clone)]
pub enum ReadAction {
    /// Find out which records of these owners this node lacks: see
    /// [`find_missing`](super::requests::find_missing).
    FindMissing(Vec<ListedOwner>),
    /// Describe which records of this owner this node has, so that other nodes can send the missing
    /// ones: see [`describe_archive`](super::requests::describe_archive).
    DescribeArchive(Box<str>),
}
