//! Events and actions of the state machine in `replication`. A record is an archived message, or
//! the removal of one; its owner is the account or chat room that has the archive.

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
    /// Fetch all records of an owner that other nodes have and this one lacks.
    Complete {
        /// Identifies the request in [`ReplicationAction::FinishCompletion`].
        number: u64,
        /// The account or chat room whose records are fetched.
        owner: Box<str>,
    },
    /// Another node requests that records are stored ([`LogRequest::Store`]).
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
        /// The encoded answer; `None`: the request has failed, for example because the node has not
        /// answered in time.
        answer: Option<Bytes>,
    },
    /// A [`ReplicationAction::Write`] has ended: the log of this node has stored the records, or
    /// could not.
    Written {
        /// The `write` of the [`ReplicationAction::Write`] that was carried out.
        write: u64,
        /// `Ok`: all records of the write are on this node's disk.
        result: Result<(), StoreError>,
    },
    /// The log of this node has been read: see [`ReplicationAction::Read`].
    Read {
        /// The `read` of the [`ReplicationAction::Read`] that was carried out.
        read: u64,
        /// Which records this node may lack, as requests to other nodes.
        result: Result<Vec<WantedRecords>, StoreError>,
    },
    /// A file was damaged, so any records may be missing on this node.
    RecordsLost,
    /// Fetch all records that another node has, by a comparison that starts as soon as possible.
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
        /// Whether another node has sent the records. If so, clients may have received newer
        /// messages already, and `store::late_messages` must check the positions of the records.
        is_foreign: bool,
    },
    /// Read the log of this node.
    Read {
        /// Identifies the action in [`ReplicationEvent::Read`].
        read: u64,
        /// What to read.
        what: ReadAction,
    },
    /// Tell the sender of [`ReplicationEvent::Append`] whether the records are stored.
    FinishAppend {
        /// The `number` of the [`ReplicationEvent::Append`] that is answered.
        number: u64,
        /// Each of the records is on at least this many disks; an error: some records are on no
        /// disk.
        result: Result<u32, StoreError>,
    },
    /// Tell the sender of [`ReplicationEvent::Complete`] that the records of the owner were
    /// fetched, or could not be.
    FinishCompletion {
        /// The `number` of the [`ReplicationEvent::Complete`] that is answered.
        number: u64,
        /// Whether this node has all records of the owner that other members of the cluster have.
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
