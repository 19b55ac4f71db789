//! Requests that nodes send each other about the rows of the durable (replicated) tables, and the
//! answers.
//!
//! Rows are divided into buckets by a hash of their keys, and the buckets into groups. Nodes find
//! differing rows by comparing checksums of groups and buckets. Each row has a timestamp, and the
//! later version of a row wins. A node refuses rows whose timestamps are in the future. A removed
//! row leaves a marker, called a tombstone.

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use serde::{Deserialize, Serialize};

use crate::change::{ChangeConfirmation, ChangeError, DurableChange};
use crate::commit::intent::BucketCursor;
use crate::core::encoded_rows;
use crate::engine::StoredRows;
use crate::nodes::sync_history::NodeFreshness;
use crate::row::RowTimestamp;
use crate::row::layout::KeySpace;

/// The types of requests between nodes about durable rows.
pub mod topic {
    /// Change rows of one owner, usually an account or a chat room. The request is sent to the node
    /// that the sender regards as the owner's home node. The home node makes all changes to the
    /// owner's rows.
    pub const CHANGE: u8 = 1;
    /// Store rows that were changed at the sender.
    pub const MERGE: u8 = 2;
    /// Request the checksums of the groups of buckets.
    pub const GROUP_CHECKSUMS: u8 = 3;
    /// Request the checksums of the buckets in some of the groups.
    pub const BUCKET_CHECKSUMS: u8 = 4;
    /// Request the rows in some of the buckets.
    pub const ROWS: u8 = 5;
    /// Tell a node that some of its rows were refused, because their timestamps are in the future.
    pub const FUTURE_ROWS: u8 = 6;
    /// Request an intact copy of a row that is damaged on the sender's disk.
    pub const DAMAGED_ROW: u8 = 7;
    /// Ask the receiver to compare its rows with the sender's, because the receiver may have missed
    /// some rows. The receiver may be unaware of that, for example if its process was suspended for
    /// a while.
    pub const COMPARE: u8 = 8;
    /// Request the rows whose keys lie in the given ranges.
    pub const KEY_RANGES: u8 = 9;
}

/// The service of each [`topic`]. `core` encodes the requests and chooses their deadlines.
pub(crate) const SERVICES: [Service<Bytes, Bytes>; 9] = [
    // a change must not be made twice
    service(topic::CHANGE, "change rows"),
    service(topic::MERGE, "store rows").repeatable(),
    service(topic::GROUP_CHECKSUMS, "checksums of groups").repeatable(),
    service(topic::BUCKET_CHECKSUMS, "checksums of buckets").repeatable(),
    service(topic::ROWS, "rows of buckets").long_answer(),
    service(topic::FUTURE_ROWS, "rows from the future").repeatable(),
    service(topic::DAMAGED_ROW, "copy of a damaged row").long_answer(),
    service(topic::COMPARE, "compare rows").repeatable(),
    KEY_RANGES,
];

pub(crate) const KEY_RANGES: Service<Bytes, Bytes> =
    service(topic::KEY_RANGES, "rows of key ranges").long_answer();

const fn service(topic: u8, name: &'static str) -> Service<Bytes, Bytes> {
    Service::new(topic, name, Codec::BYTES, Codec::BYTES)
}

/// Request to change rows of one owner, mostly an account or a chat room ([`topic::CHANGE`]). It is
/// sent to the owner's home node, which makes all changes of the owner's rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// The id that is stored with the written rows. A retry of the change has the same id, and so
    /// recognises the rows of an earlier attempt.
    pub change_id: u64,
    /// When the change was requested, in the format of [`RowTimestamp::time`]. The timestamps of
    /// the new rows are based on this time, not on the time at which the home node makes the
    /// change.
    ///
    /// If the home node's process stalls, the home node may make the change much later. The new
    /// rows then still get early timestamps, and so do not overwrite what other nodes have written
    /// meanwhile.
    pub requested_at: u64,
    /// The rows to write or remove. They are changed atomically.
    pub changes: Vec<DurableChange>,
}

/// Answer to a [`ChangeRequest`]: whether the change was made.
#[derive(Debug, Serialize, Deserialize)]
pub enum ChangeAnswer {
    /// The change was made.
    Made(ChangeConfirmation),
    /// The change was not made.
    Refused(ChangeError),
    /// The answering node wrote the change, but then learned of a later version of one of the
    /// changed rows. The later version has won, and the answering node has stored it. The
    /// requesting node must retry the change.
    Superseded,
}

/// Request to store rows that were changed at the sender ([`topic::MERGE`]).
#[derive(Debug, Serialize, Deserialize)]
pub struct MergeRequest {
    /// The time of the sender's clock, in milliseconds since 1970.
    pub wall: u64,
    /// The encoded rows to store, by their keys in the store.
    #[serde(with = "encoded_rows")]
    pub rows: StoredRows,
}

/// Answer to a [`MergeRequest`]. It confirms that the answering node has stored every row of the
/// request, or a later version of it, except for the rows in `refused_rows`.
#[derive(Debug, Serialize, Deserialize)]
pub struct MergeAnswer {
    /// The time of the answering node's clock, in milliseconds since 1970.
    pub wall: u64,
    /// The refused rows: their keys in the store and their timestamps.
    pub refused_rows: Vec<(Vec<u8>, RowTimestamp)>,
    /// Newer versions of the request's rows. The answering node lists a row here if its own version
    /// is newer than the one in the request.
    ///
    /// Each entry is a key and the encoded row. Once the list reaches a size limit, further entries
    /// contain only the key, and the encoded row is left empty.
    #[serde(with = "encoded_rows")]
    pub later_rows: StoredRows,
}

/// Request for the checksums of all groups of buckets ([`topic::GROUP_CHECKSUMS`]). It is the first
/// request when two nodes compare their rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupChecksumsRequest {
    /// The time of the sender's clock, in milliseconds since 1970.
    pub wall: u64,
}

/// Answer to a [`GroupChecksumsRequest`]: the checksums, and how current the answering node's rows
/// are.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupChecksumsAnswer {
    /// The time of the answering node's clock, in milliseconds since 1970.
    pub wall: u64,
    /// How current the answering node's rows are.
    pub freshness: NodeFreshness,
    /// The answering node's expiry cutoff: it has discarded all tombstones older than this time.
    /// Has the format of [`RowTimestamp::time`].
    pub horizon: u64,
    /// The checksums of all groups of buckets, in order.
    pub groups: Vec<u64>,
}

/// The size of the answering node's store, appended to the [`GroupChecksumsAnswer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSummary {
    /// The number of rows of the answering node, including tombstones.
    pub rows: u64,
}

/// The time of the answering node's deletion clock, appended to the [`StoreSummary`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionTime {
    /// Milliseconds since 1970.
    pub millis: u64,
}

/// The size of the page of rows that a node requests, appended to a [`BucketRowsRequest`] or a
/// [`KeyRangesRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageLimit {
    /// Requested size in bytes. The answer ends as soon as its rows have at least this size.
    pub bytes: u32,
}

/// Request for the checksums of the buckets in groups whose checksums differ
/// ([`topic::BUCKET_CHECKSUMS`]).
#[derive(Debug, Serialize, Deserialize)]
pub struct BucketChecksumsRequest {
    /// The groups whose buckets are compared.
    pub groups: Vec<u8>,
}

/// Answer to a [`BucketChecksumsRequest`]: the checksums of the buckets.
#[derive(Debug, Serialize, Deserialize)]
pub struct BucketChecksumsAnswer {
    /// The number of each group, and the checksums of its buckets in order.
    pub groups: Vec<(u8, Vec<u64>)>,
}

/// Request for the rows of buckets whose checksums differ ([`topic::ROWS`]).
#[derive(Debug, Serialize, Deserialize)]
pub struct BucketRowsRequest {
    /// The buckets whose rows are requested, in ascending order.
    pub buckets: Vec<u16>,
    /// The position at which the requested rows begin.
    pub from: BucketCursor,
}

/// Answer to a [`BucketRowsRequest`]: a page of rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct BucketRowsAnswer {
    /// One page of the rows in the requested buckets. The page begins at the position `from` of the
    /// request. It ends just before the position `next` of this answer, or with the last row if
    /// `next` is `None`.
    #[serde(with = "encoded_rows")]
    pub rows: StoredRows,
    /// The position at which the next request begins, or `None` if there are no more rows.
    pub next: Option<BucketCursor>,
}

/// A range of keys in the store, all of one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key.
    pub from: Vec<u8>,
    /// The key before which the range ends.
    pub until: Vec<u8>,
}

/// Request for the rows in ranges of keys ([`topic::KEY_RANGES`]). A node uses it to copy whole
/// tables, and without a [`PageLimit`] to look up the rows of one owner.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyRangesRequest {
    /// The requested ranges, in the order in which they are to be sent. Within a range, the rows
    /// are sent in key order.
    pub ranges: Vec<KeyRange>,
}

/// Answer to a [`KeyRangesRequest`]: a page of rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyRangesAnswer {
    /// The first rows of the requested ranges, as many as fit into an answer.
    #[serde(with = "encoded_rows")]
    pub rows: StoredRows,
    /// The ranges that still have to be requested. Empty if there are no more rows.
    pub rest: Vec<KeyRange>,
}

/// Tells a node that some of its rows were refused, because their timestamps are in the future
/// ([`topic::FUTURE_ROWS`]).
#[derive(Debug, Serialize, Deserialize)]
pub struct FutureRowsReport {
    /// The time of the sender's clock, in milliseconds since 1970.
    pub wall: u64,
    /// The refused rows: their keys in the store and their timestamps.
    pub rows: Vec<(Vec<u8>, RowTimestamp)>,
}

impl KeyRange {
    /// All rows of a key space.
    pub fn of_space(space: KeySpace) -> Self {
        Self { from: vec![space.0], until: vec![space.0 + 1] }
    }
}

/// Encodes a request or an answer.
pub fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(message)
        .expect("requests and answers have only fields that postcard knows")
        .into()
}

/// Decodes a request or an answer; `None` if it is malformed.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

/// Decodes a request or an answer, and the optional value that follows it.
///
/// Returns `None` if the request or answer is malformed.
pub fn decode_with_addition<'a, T: Deserialize<'a>, A: Deserialize<'a>>(
    bytes: &'a [u8],
) -> Option<(T, Option<A>)> {
    let (message, rest) = postcard::take_from_bytes(bytes).ok()?;
    Some((message, decode(rest)))
}

/// Decodes a [`GroupChecksumsAnswer`] and what the answering node's version appends to it.
pub(crate) fn decode_group_checksums(
    bytes: &[u8],
) -> Option<(GroupChecksumsAnswer, Option<StoreSummary>, Option<DeletionTime>)> {
    let (answer, rest) = postcard::take_from_bytes(bytes).ok()?;
    let (summary, time) = decode_with_addition::<StoreSummary, DeletionTime>(rest).unzip();
    Some((answer, summary, time.flatten()))
}
