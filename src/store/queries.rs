//! Reads rows of the durable (replicated) tables from this node's disk, in ascending or descending
//! order of their keys.
//!
//! A key begins with the name of the row's owner, such as an account. If an owner has several rows
//! in a table, a suffix follows the name. A removed row leaves a marker, called a tombstone.

use bytes::Bytes;
use jabiru_cluster::node::NodeId;

use crate::commit_overlay::damaged_row_error;
use crate::engine::{StoreError, StoredRows};
use crate::events::DurableEvent;
use crate::layout::row_key;
use crate::row::{DurableRow, millis_from_hlc};
use crate::row_owners::RowOwnerCache;
use crate::{DurableTables, KeyPage, KeyValuePage, Table, key_of};

/// Number of rows that are read from the store at a time.
pub(super) const PAGE_ROWS: usize = 256;

/// Some rows, and where the next ones are. A page may be empty although more rows follow, because
/// removed rows count towards its limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page<T> {
    /// The rows.
    pub rows: Vec<T>,
    /// The position to pass for the next page. `None` on the last page.
    pub next: Option<Vec<u8>>,
}

/// Values by their keys in the store, and the key in the store at which the next page begins.
pub(super) type LiveRows = Page<(Vec<u8>, Bytes)>;

impl DurableTables {
    /// Reads a page of at most `limit` rows of a table, starting at the key `from`. Returns the
    /// rows and the key at which the next page starts. That key is `None` if there are no more
    /// rows. A page may be empty although more rows follow, because removed rows count towards the
    /// limit.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn scan(
        &self,
        table: Table,
        from: &[u8],
        limit: usize,
    ) -> Result<KeyValuePage, StoreError> {
        self.scan_prefix(table, b"", from, limit)
    }

    /// Reads all rows of `owner` in `table`, and returns the key suffix and the value of each. A
    /// row whose key is only the owner's name, without a suffix, is not included.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn rows_of_owner(
        &self,
        table: Table,
        owner: &str,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        let mut all = Vec::new();
        let mut from = Vec::new();
        loop {
            let (rows, next) = self.scan_owner(table, owner, &from, PAGE_ROWS)?;
            all.extend(rows);
            match next {
                Some(next) => from = next,
                None => return Ok(all),
            }
        }
    }

    /// Reads a page of at most `limit` rows of `owner`, starting at the key `from`. Returns the
    /// rows and the key at which the next page starts. That key is `None` if there are no more
    /// rows. A page may be empty although more rows follow.
    ///
    /// `from` and the returned keys are suffixes: they do not include the owner's name.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn scan_owner(
        &self,
        table: Table,
        owner: &str,
        from: &[u8],
        limit: usize,
    ) -> Result<KeyValuePage, StoreError> {
        let prefix = key_of(owner, b"");
        let (rows, next) = self.scan_prefix(table, &prefix, &key_of(owner, from), limit)?;
        let rest = |key| without_first_bytes(key, prefix.len());
        Ok((rows.into_iter().map(|(key, value)| (rest(key), value)).collect(), next.map(rest)))
    }

    /// Reads a page of at most `limit` rows of `owner` in descending order, starting just below the
    /// key `before`. If `before` is `None`, the page starts at the owner's last row.
    ///
    /// Returns the rows and the key to pass as `before` for the next page. That key is `None` if
    /// there are no more rows. `before` and the returned keys do not include the owner's name.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn scan_owner_back(
        &self,
        table: Table,
        owner: &str,
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<KeyValuePage, StoreError> {
        let prefix = row_key(table, &key_of(owner, b""));
        let before = before.map(|before| row_key(table, &key_of(owner, before)));
        let rows = self.store.scan_back(&prefix, before.as_deref(), limit)?;
        let next = rows.last().filter(|_| rows.len() == limit);
        let next = next.map(|(key, _)| without_first_bytes(key.clone(), prefix.len()));
        let values = self.live_values(rows)?.into_iter();
        Ok((
            values.map(|(key, value)| (without_first_bytes(key, prefix.len()), value)).collect(),
            next,
        ))
    }

    /// The keys of all rows of the account `owner` in a table, including those left by a former
    /// account of the same name.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn keys_of(&self, table: Table, owner: &str) -> Result<Vec<Vec<u8>>, StoreError> {
        let is_live =
            |stored: &[u8]| DurableRow::decode(stored).is_none_or(|row| row.value.is_some());
        let account_key = row_key(table, owner.as_bytes());
        let mut keys = Vec::new();
        if self.store.get(&account_key)?.is_some_and(|stored| is_live(&stored)) {
            keys.push(without_first_bytes(account_key, 1));
        }
        let prefix = row_key(table, &key_of(owner, b""));
        let mut from = Vec::new();
        loop {
            let rows = self.store.scan(&prefix, &from, PAGE_ROWS)?;
            let is_last = rows.len() < PAGE_ROWS;
            for (key, stored) in rows {
                from = [&key, &[0][..]].concat();
                if is_live(&stored) {
                    keys.push(without_first_bytes(key, 1));
                }
            }
            if is_last {
                return Ok(keys);
            }
        }
    }

    /// Finds the tombstones in a table. Examines at most `limit` rows, starting at the key `from`.
    /// Returns the keys of the tombstones, and the key at which to continue. That key is `None` if
    /// there are no more rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn tombstone_keys(
        &self,
        table: Table,
        from: &[u8],
        limit: usize,
    ) -> Result<KeyPage, StoreError> {
        let rows = self.store.scan(&row_key(table, b""), &row_key(table, from), limit)?;
        let next = rows.last().filter(|_| rows.len() == limit);
        let next = next.map(|(key, _)| [key.get(1..).unwrap_or_default(), &[0]].concat());
        let is_removed =
            |stored: &[u8]| DurableRow::decode(stored).is_some_and(|row| row.value.is_none());
        let removed = rows.into_iter().filter(|(_, stored)| is_removed(stored));
        Ok((removed.map(|(key, _)| without_first_bytes(key, 1)).collect(), next))
    }

    /// Returns the time when the row with this key was removed, in milliseconds since 1970. Returns
    /// `None` if the key has no tombstone. If the tombstone is the result of merging two versions,
    /// the time may be later than the actual removal.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn removed_millis(&self, table: Table, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let tombstone = self.row(table, key)?.filter(|row| row.value.is_none());
        Ok(tombstone.map(|row| millis_from_hlc(row.stamp.time)))
    }

    /// Returns the id of the node that last wrote or removed the row with this key. Returns `None`
    /// if there is neither a row nor a tombstone. If the row is the result of merging two versions,
    /// the id may be synthetic and not that of a real node.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn writer_of(&self, table: Table, key: &[u8]) -> Result<Option<NodeId>, StoreError> {
        Ok(self.row(table, key)?.map(|row| row.stamp.node))
    }

    /// Reads at most `limit` rows whose keys in the store begin with `prefix`, starting at `from`.
    pub(super) fn live_rows(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<LiveRows, StoreError> {
        crate::injected_fault(prefix)?;
        let rows = self.store.scan(prefix, from, limit)?;
        let last = rows.last().filter(|_| rows.len() == limit);
        let next = last.map(|(key, _)| [key, &[0][..]].concat());
        Ok(Page { rows: self.live_values(rows)?, next })
    }

    /// Like [`Self::live_rows`], in descending order and starting below `before`.
    pub(super) fn live_rows_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<LiveRows, StoreError> {
        let rows = self.store.scan_back(prefix, before, limit)?;
        let next = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| key.clone());
        Ok(Page { rows: self.live_values(rows)?, next })
    }

    fn scan_prefix(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<KeyValuePage, StoreError> {
        crate::injected_fault(&row_key(table, prefix))?;
        let rows = self.store.scan(&row_key(table, prefix), &row_key(table, from), limit)?;
        let next = rows.last().filter(|_| rows.len() == limit);
        let next = next.map(|(key, _)| [key.get(1..).unwrap_or_default(), &[0]].concat());
        let values = self.live_values(rows)?.into_iter();
        Ok((values.map(|(key, value)| (without_first_bytes(key, 1), value)).collect(), next))
    }

    /// Decodes `rows`, and returns their keys and values. Skips tombstones, and skips the rows of
    /// removed accounts.
    fn live_values(&self, rows: StoredRows) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        let mut values = Vec::with_capacity(rows.len());
        let mut owners = RowOwnerCache::default();
        for (key, stored) in rows {
            match DurableRow::decode(&stored) {
                Some(row) => {
                    if row.value.is_some() && owners.is_owned(&*self.store, &key, &row)? {
                        values.extend(row.value.map(|value| (key, value)));
                    }
                }
                // another node may have an intact copy; if this node is alone, the row is left out
                None => {
                    self.handle_event(DurableEvent::RowDamaged { key });
                    if self.cluster.members().count() > 1 {
                        return Err(damaged_row_error());
                    }
                }
            }
        }
        Ok(values)
    }
}

/// Removes a prefix from `key`. `first` is the length of the prefix in bytes.
fn without_first_bytes(mut key: Vec<u8>, first: usize) -> Vec<u8> {
    key.drain(..first.min(key.len()));
    key
}
