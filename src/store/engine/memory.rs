//! Store in memory, for tests and simulations.

use std::collections::BTreeMap;

use parking_lot::RwLock;

use crate::engine::{Store, StoreError, StoreReader, StoreWrite, StoredRows, key_range};

/// A store that keeps its rows in memory. A snapshot is a copy of all rows.
#[derive(Debug, Default)]
pub struct MemoryStore {
    rows: RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl StoreReader for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.rows.read().get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<StoredRows, StoreError> {
        let rows = self.rows.read();
        let first = from.max(prefix).to_vec();
        let found = rows.range(first..).take_while(|(key, _)| key.starts_with(prefix));
        Ok(found.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

impl Store for MemoryStore {
    fn scan_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<StoredRows, StoreError> {
        let rows = self.rows.read();
        let found = rows.range(key_range(prefix, before)).rev().take(limit);
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn snapshot(&self) -> Result<Box<dyn StoreReader + Send>, StoreError> {
        let rows = self.rows.read().clone();
        Ok(Box::new(Self { rows: RwLock::new(rows) }))
    }

    fn write(&self, batch: &[StoreWrite]) -> Result<(), StoreError> {
        let mut rows = self.rows.write();
        for write in batch {
            match write {
                StoreWrite::Put(key, value) => rows.insert(key.clone(), value.clone()),
                StoreWrite::Delete(key) => rows.remove(key),
            };
        }
        Ok(())
    }

    fn reopen(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&self) {}
}
