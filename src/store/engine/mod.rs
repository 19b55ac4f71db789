//! A key-value store with ordered keys and atomic, synced writes. The modules that use the store
//! define the meaning of its rows.

pub mod embedded;
mod medium;
pub mod memory;
mod simulated_backend;

use std::ops::Bound;
use std::sync::Arc;

/// Maximum length of a row's key in bytes. The modules that use the store refuse longer ones.
pub const KEY_BYTES_MAX: usize = 8 << 10;

/// A change of one row, as part of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreWrite {
    /// Set the value of a key. Contains the key, then the value.
    Put(Vec<u8>, Vec<u8>),
    /// Remove a key.
    Delete(Vec<u8>),
}

/// An operation of the store failed. After a failed write, it is unknown whether the changes are
/// stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the store {place} failed: {reason}")]
pub struct StoreError {
    /// What failed: the path of the store's file, or a part of the store, such as its queue.
    pub place: Arc<str>,
    /// Why it failed, for example the error text of the storage engine.
    pub reason: Arc<str>,
}

/// Rows of a store: keys with their values.
pub type StoredRows = Vec<(Vec<u8>, Vec<u8>)>;

/// Read access to a store, or to a snapshot of a store. A snapshot returns the rows as they were
/// when it was taken. A store returns the current rows.
pub trait StoreReader {
    /// The value of a key. `None` if the store does not have the key.
    ///
    /// # Errors
    /// [`StoreError`].
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Returns up to `limit` rows whose keys begin with `prefix`, in ascending key order. Keys that
    /// are less than `from` are skipped.
    ///
    /// # Errors
    /// [`StoreError`].
    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<StoredRows, StoreError>;
}

/// Returns the lower and upper bound for a scan of the keys that begin with `prefix`. If `before`
/// is given, the range includes only keys that are less than `before`.
pub(crate) fn key_range(prefix: &[u8], before: Option<&[u8]>) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    // the first key after all keys with this prefix: the prefix up to its last byte below 0xFF,
    // with that byte increased
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    let after = last.and_then(|last| prefix.get(..=last)).map(|start| {
        let mut after = start.to_vec();
        after.iter_mut().next_back().into_iter().for_each(|byte| *byte += 1);
        after
    });
    let before = before.map(|before| before.max(prefix).to_vec());
    let end = match (before, after) {
        (Some(before), Some(after)) => Some(before.min(after)),
        (before, after) => before.or(after),
    };
    (Bound::Included(prefix.to_vec()), end.map_or(Bound::Unbounded, Bound::Excluded))
}

/// A key-value store that can be read and written: a file ([`embedded`]) or, in tests, memory
/// ([`memory`]).
pub trait Store: StoreReader + Send + Sync + 'static {
    /// The last `limit` rows whose keys begin with `prefix`, in descending key order. If `before`
    /// is given, only rows whose keys come before it are returned.
    ///
    /// # Errors
    /// [`StoreError`].
    fn scan_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<StoredRows, StoreError>;

    /// Consistent view of the current rows, which later writes do not change.
    ///
    /// # Errors
    /// [`StoreError`].
    fn snapshot(&self) -> Result<Box<dyn StoreReader + Send>, StoreError>;

    /// Writes all changes or none. The changes are on the disk when this method returns.
    ///
    /// # Errors
    /// [`StoreError`]. It is then unknown whether the changes were written, and the store may need
    /// [`Self::reopen`].
    fn write(&self, batch: &[StoreWrite]) -> Result<(), StoreError>;

    /// Tests whether the disk accepts writes, without using the store itself.
    ///
    /// # Errors
    /// [`StoreError`] if the disk accepts no writes.
    fn probe_disk(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Opens the store again after an error, as a new process would. Nothing can be read meanwhile.
    /// If the disk accepts no writes, the store is opened for reading only, and [`Self::write`]
    /// fails.
    ///
    /// # Errors
    /// [`StoreError`] if the store still fails.
    fn reopen(&self) -> Result<(), StoreError>;

    /// Closes the store cleanly. After that, [`Self::reopen`] fails. If a process exits without
    /// closing the store, the next process takes longer to open it, because it has to check the
    /// store first.
    fn close(&self);
}
