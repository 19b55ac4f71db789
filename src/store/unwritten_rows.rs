//! Rows of other nodes that this node's disk has not taken, because it fails, hangs or is behind.
//! They are kept in memory, and readers get them merged with the rows on the disk. They count for
//! no checksum and no confirmation, so the disk gets them by the usual comparison.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use crate::engine::{Store, StoreError, StoreReader, StoreWrite, StoredRows, key_range};
use crate::merge::merge;
use crate::row::DurableRow;
use crate::schema::TableRegistry;

/// What an entry takes beside its key and its row, in bytes.
const ENTRY_BYTES: usize = 128;

/// A store with the rows that are missing on its disk.
pub(super) struct UnwrittenRows {
    disk: Arc<dyn Store>,
    tables: Arc<TableRegistry>,
    rows: RwLock<BTreeMap<Vec<u8>, UnwrittenRow>>,
    /// The size of `rows`. While it is 0, readers take no lock.
    bytes: AtomicUsize,
}

struct UnwrittenRow {
    stored: Vec<u8>,
    /// The row is kept at least until the commit thread has finished this many intents.
    intent_count: u64,
}

impl UnwrittenRows {
    pub(super) fn new(disk: Arc<dyn Store>, tables: Arc<TableRegistry>) -> Self {
        Self { disk, tables, rows: RwLock::default(), bytes: AtomicUsize::new(0) }
    }

    /// Keeps a version of a row. Returns `false` if the key is new and `bytes_max` are in use.
    pub(super) fn keep(
        &self,
        key: &[u8],
        stored: &[u8],
        intent_count: u64,
        bytes_max: usize,
    ) -> bool {
        let mut rows = self.rows.write();
        let former = rows.remove(key);
        // an earlier version may be kept after a later one
        let intent_count =
            former.as_ref().map_or(0, |former| former.intent_count).max(intent_count);
        let former = former.map(|former| former.stored);
        if former.is_none() && self.bytes.load(Ordering::Acquire) >= bytes_max {
            return false;
        }
        let stored = self.merged(key, former.as_deref(), stored);
        self.bytes.fetch_add(size(key, &stored), Ordering::Release);
        self.bytes.fetch_sub(former.map_or(0, |former| size(key, &former)), Ordering::Release);
        rows.insert(key.to_vec(), UnwrittenRow { stored, intent_count });
        true
    }

    /// Forgets the rows that the disk has after `finished_count` intents.
    pub(super) fn forget_written(&self, finished_count: u64) {
        self.rows.write().retain(|key, row| {
            let is_written = row.intent_count <= finished_count;
            if is_written {
                self.bytes.fetch_sub(size(key, &row.stored), Ordering::Release);
            }
            !is_written
        });
    }

    fn is_empty(&self) -> bool {
        self.bytes.load(Ordering::Acquire) == 0
    }

    fn merged(&self, key: &[u8], former: Option<&[u8]>, stored: &[u8]) -> Vec<u8> {
        match former.and_then(DurableRow::decode).zip(DurableRow::decode(stored)) {
            Some((former, row)) => merge(self.tables.field_codec(key), &former, &row).encode(),
            None => stored.to_vec(),
        }
    }

    /// Callers read `kept` first: a row that is forgotten meanwhile is then on the disk.
    fn united(&self, kept: StoredRows, on_disk: StoredRows) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut all = BTreeMap::new();
        for (key, stored) in on_disk.into_iter().chain(kept) {
            let former: Option<Vec<u8>> = all.remove(&key);
            let stored = self.merged(&key, former.as_deref(), &stored);
            all.insert(key, stored);
        }
        all
    }
}

fn size(key: &[u8], stored: &[u8]) -> usize {
    ENTRY_BYTES + key.len() + stored.len()
}

fn copy((key, row): (&Vec<u8>, &UnwrittenRow)) -> (Vec<u8>, Vec<u8>) {
    (key.clone(), row.stored.clone())
}

impl StoreReader for UnwrittenRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        if self.is_empty() {
            return self.disk.get(key);
        }
        let kept = self.rows.read().get(key).map(|row| row.stored.clone());
        let on_disk = self.disk.get(key)?;
        Ok(kept.map(|kept| self.merged(key, on_disk.as_deref(), &kept)).or(on_disk))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<StoredRows, StoreError> {
        if self.is_empty() {
            return self.disk.scan(prefix, from, limit);
        }
        let kept = {
            let rows = self.rows.read();
            let later =
                rows.range::<[u8], _>((Bound::Included(from.max(prefix)), Bound::Unbounded));
            later.take_while(|(key, _)| key.starts_with(prefix)).take(limit).map(copy).collect()
        };
        let all = self.united(kept, self.disk.scan(prefix, from, limit)?);
        Ok(all.into_iter().take(limit).collect())
    }
}

impl Store for UnwrittenRows {
    fn scan_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<StoredRows, StoreError> {
        if self.is_empty() {
            return self.disk.scan_back(prefix, before, limit);
        }
        let range = key_range(prefix, before);
        let kept = self.rows.read().range(range).rev().take(limit).map(copy).collect();
        let all = self.united(kept, self.disk.scan_back(prefix, before, limit)?);
        Ok(all.into_iter().rev().take(limit).collect())
    }

    /// Has only the rows on the disk.
    fn snapshot(&self) -> Result<Box<dyn StoreReader + Send>, StoreError> {
        self.disk.snapshot()
    }

    fn write(&self, batch: &[StoreWrite]) -> Result<(), StoreError> {
        self.disk.write(batch)
    }

    fn reopen(&self) -> Result<(), StoreError> {
        self.disk.reopen()
    }

    fn close(&self) {
        self.disk.close();
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;

    use super::*;
    use crate::engine::memory::MemoryStore;
    use crate::row::RowTimestamp;

    fn row(time: u64) -> Vec<u8> {
        let stamp = RowTimestamp { time, node: NodeId::new(1, 0) };
        DurableRow { stamp, change_id: 1, value: None }.encode()
    }

    #[test]
    fn readers_get_the_later_of_unwritten_and_written_rows() {
        let store = UnwrittenRows::new(Arc::new(MemoryStore::default()), Arc::default());
        store.write(&[1, 3, 4].map(|key| StoreWrite::Put(vec![6, key], row(5)))).unwrap();
        for (key, time) in [(1, 9), (1, 8), (2, 7), (3, 2)] {
            assert!(store.keep(&[6, key], &row(time), key.into(), usize::MAX));
        }
        assert!(!store.keep(&[6, 4], &row(9), 1, 1));
        let rows = |rows: [(u8, u64); 3]| rows.map(|(key, time)| (vec![6, key], row(time)));
        assert_eq!(store.scan(&[6], b"", 3).unwrap(), rows([(1, 9), (2, 7), (3, 5)]));
        assert_eq!(store.scan_back(&[6], None, 3).unwrap(), rows([(4, 5), (3, 5), (2, 7)]));
        store.forget_written(1);
        assert_eq!([1, 2].map(|key| store.get(&[6, key]).unwrap()), [Some(row(5)), Some(row(7))]);
        store.forget_written(3);
        assert!(store.is_empty());
    }
}
