//! The interface through which replication accesses a node's log.
//! [`LocalLog`](super::store::LocalLog) implements it with files, and the simulation implements
//! it in memory.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::engine::StoreError;
use crate::log::record::{LogRecord, OwnedRecord, RecordId};

/// A point in the write history of a node's store. Another node remembers this position, so that it
/// can later ask for only the archives that have changed since.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorePosition {
    /// Random id of the epoch that this position belongs to. An epoch lasts from opening the store
    /// to closing it.
    pub epoch: u64,
    /// The number of the journal that the store was appending to at this position.
    pub journal: u64,
    /// The size in bytes that the store's current journal had at this position.
    pub bytes: u64,
}

/// One page of the list of owners that [`RecordStore::changed_owners`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnerPage {
    /// The owners whose archives may have changed, sorted by name. Each owner comes with a lower
    /// bound for the ids of its changed records.
    pub owners: Vec<(Box<str>, RecordId)>,
    /// Whether this is the last page.
    pub is_last: bool,
}

/// The digest of a range of one owner's records. The struct names only the range's upper bound: in
/// a list of digests, each range begins directly after the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeDigest {
    /// The last id in the range.
    pub last: RecordId,
    /// The sum of the hashes of all records in the range (`LogRecord::digest`).
    pub digest: u64,
}

/// The records on the disk of one node.
pub trait RecordStore {
    /// Stores records. They are on the disk when this method returns. Storing a record again has no
    /// effect.
    ///
    /// # Errors
    /// [`StoreError`]; then some of the records may be stored.
    fn append(&self, records: &[OwnedRecord]) -> Result<(), StoreError>;

    /// Returns the current end of this store's write history. Records that are stored later come
    /// after the returned position.
    fn position(&self) -> StorePosition;

    /// Lists the owners whose archives have changed, one page at a time and sorted by name. The
    /// list may also contain unchanged owners.
    ///
    /// - `since` is a value that `Self::position` has returned earlier. Only later changes count.
    ///   If `since` is `None` or unknown to this store, all owners are listed.
    /// - `after` is the name after which the page begins.
    /// - `limit` is the maximum number of owners on the page.
    ///
    /// # Errors
    /// [`StoreError`].
    fn changed_owners(
        &self,
        since: Option<StorePosition>,
        after: &str,
        limit: usize,
    ) -> Result<OwnerPage, StoreError>;

    /// Splits an owner's records in `range` into consecutive smaller ranges, and returns the digest
    /// of each. Two stores may split the same records differently.
    ///
    /// # Errors
    /// [`StoreError`].
    fn digests(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
    ) -> Result<Vec<RangeDigest>, StoreError>;

    /// Returns up to `limit` records from the start of `range`, including removals.
    ///
    /// # Errors
    /// [`StoreError`].
    fn records_with_removals(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError>;

    /// The digest of all records in a range.
    ///
    /// # Errors
    /// [`StoreError`].
    fn digest(&self, owner: &str, range: RangeInclusive<RecordId>) -> Result<u64, StoreError> {
        let ranges = self.digests(owner, range)?;
        Ok(ranges.iter().fold(0, |sum: u64, range| sum.wrapping_add(range.digest)))
    }
}
