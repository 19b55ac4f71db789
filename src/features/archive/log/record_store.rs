//! The interface through which the replication uses the log of a node.
//! [`ArchiveLog`](super::store::ArchiveLog) implements it with files, the simulation in memory. A
//! record is an archived message, or the removal of one; its owner is the account or chat room that
//! has the archive.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::features::archive::log::record::{LogRecord, OwnedRecord, RecordId};
use crate::store::engine::StoreError;

/// A position in the order in which a node has stored its records. Another node remembers it, and
/// later asks only for archives that have changed after it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorePosition {
    /// Identifies the run of the store: a random number that it has chosen when it was opened.
    pub epoch: u64,
    /// The number of the journal, which is the file to which the store was writing.
    pub journal: u64,
    /// The size in bytes that the journal had at this position.
    pub bytes: u64,
}

/// A part of the list of owners that [`RecordStore::changed_owners`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnerPage {
    /// Owners in the order of their names, each with a lower limit for the ids of its new records.
    pub owners: Vec<(Box<str>, RecordId)>,
    /// Whether this part ends the list of owners.
    pub is_last: bool,
}

/// The digest of a range of an owner's records, by which nodes find out whether they have the same
/// ones. In a list, each range begins directly after the one before.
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

    /// The present position: all records that are stored from now on are after it.
    fn position(&self) -> StorePosition;

    /// Lists the owners with records that were stored after the position `since`, and possibly some
    /// others. Lists all owners if `since` is `None` or not known to this store. Returns at most
    /// `limit` of them: the first ones that follow `after` in the order of names.
    ///
    /// # Errors
    /// [`StoreError`].
    fn changed_owners(
        &self,
        since: Option<StorePosition>,
        after: &str,
        limit: usize,
    ) -> Result<OwnerPage, StoreError>;

    /// The digests of consecutive ranges of an owner's records, which together cover `range`. Two
    /// stores may divide the records differently.
    ///
    /// # Errors
    /// [`StoreError`].
    fn digests(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
    ) -> Result<Vec<RangeDigest>, StoreError>;

    /// The first records in `range`, including removals; at most `limit`.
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
