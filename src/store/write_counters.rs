//! Counts the writes to each durable table, and to the rows of each owner (such as an account). A
//! cache compares the counts to notice that its data is outdated.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::DefaultHashBuilder;

use crate::engine::StoreWrite;
use crate::{Table, owner_of};

/// Number of per-table counters. They are indexed by the first byte of a table's keys (its prefix),
/// so this number must be greater than every prefix.
const PREFIXES_MAX: usize = 16;

/// Number of per-owner counters for each table. They take 8 KiB per table. Owners are assigned to
/// counters by hash, so several owners share a counter.
const OWNER_COUNTERS: usize = 1_024;

/// Counters of writes to the local disk since this process started.
#[derive(Debug)]
pub(super) struct WriteCounters {
    /// The number of writes to each table. The index is the first byte of the table's keys.
    tables: [AtomicU64; PREFIXES_MAX],
    /// The counters of writes per owner. Each table has a block of [`OWNER_COUNTERS`] consecutive
    /// counters. A hash of the owner's name selects one counter in the block.
    owners: Box<[AtomicU64]>,
    hasher: DefaultHashBuilder,
}

impl Default for WriteCounters {
    fn default() -> Self {
        Self {
            tables: Default::default(),
            owners: (0..PREFIXES_MAX * OWNER_COUNTERS).map(|_| AtomicU64::new(0)).collect(),
            hasher: DefaultHashBuilder::default(),
        }
    }
}

impl WriteCounters {
    /// The number of writes to `table`.
    pub(super) fn of_table(&self, table: Table) -> u64 {
        let count = self.tables.get(usize::from(table.prefix()));
        count.map_or(0, |count| count.load(Ordering::Acquire))
    }

    /// The number of writes to the rows of `owner` in `table`. Owners share counters, so the number
    /// may include writes to other owners' rows. In the archive table, only writes of archiving
    /// preferences are counted; archived messages are not.
    pub(super) fn of_owner(&self, table: Table, owner: &[u8]) -> u64 {
        let count = self.owners.get(self.owner_index(table.prefix(), owner));
        count.map_or(0, |count| count.load(Ordering::Acquire))
    }

    fn owner_index(&self, prefix: u8, owner: &[u8]) -> usize {
        let hash = self.hasher.hash_one(owner) as usize;
        usize::from(prefix) * OWNER_COUNTERS + hash % OWNER_COUNTERS
    }

    /// Counts writes that were committed.
    pub(super) fn count_writes(&self, writes: &[StoreWrite]) {
        for write in writes {
            let (StoreWrite::Put(key, _) | StoreWrite::Delete(key)) = write;
            let Some((prefix, key)) = key.split_first() else { continue };
            let of_table = self.tables.get(usize::from(*prefix));
            let owner = owner_of(key);
            // archived messages are written all the time, and no cache holds them
            let is_archived_message = *prefix == Table::Archive.prefix() && owner != key;
            let of_owner = match is_archived_message {
                true => None,
                false => self.owners.get(self.owner_index(*prefix, owner)),
            };
            for count in of_table.into_iter().chain(of_owner) {
                count.fetch_add(1, Ordering::Release);
            }
        }
    }

    /// Increments all counters, so that every cache reloads its rows. Called after a store error,
    /// because it is then unknown which rows were written.
    pub(super) fn count_all(&self) {
        for count in self.tables.iter().chain(&self.owners) {
            count.fetch_add(1, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::row_key;

    #[test]
    fn writes_are_counted_for_each_table() {
        let counters = WriteCounters::default();
        for table in Table::ALL {
            let before = counters.of_table(*table);
            counters.count_writes(&[StoreWrite::Put(row_key(*table, b"a@b"), Vec::new())]);
            counters.count_writes(&[StoreWrite::Delete(row_key(*table, b"a@b"))]);
            assert_eq!(counters.of_table(*table), before + 2, "{table:?}");
        }
        assert_eq!(counters.of_table(Table::Accounts), 2, "the others are not counted with it");
        counters.count_all();
        assert_eq!(counters.of_table(Table::Accounts), 3);
    }

    #[test]
    fn writes_are_counted_for_each_owner() {
        let counters = WriteCounters::default();
        let count_of = |table, owner: &str| counters.of_owner(table, owner.as_bytes());
        counters.count_writes(&[StoreWrite::Put(row_key(Table::Roster, b"a@b\0c@d"), Vec::new())]);
        assert_eq!((count_of(Table::Roster, "a@b"), count_of(Table::Subscriptions, "a@b")), (1, 0));
        let others = (0..100).filter(|other| count_of(Table::Roster, &format!("{other}@b")) > 0);
        assert!(others.count() < 5, "few share a count");
        counters.count_writes(&[StoreWrite::Put(row_key(Table::Archive, b"a@b\0id"), Vec::new())]);
        assert_eq!(count_of(Table::Archive, "a@b"), 0, "a message");
        counters.count_writes(&[StoreWrite::Put(row_key(Table::Archive, b"a@b"), Vec::new())]);
        assert_eq!(count_of(Table::Archive, "a@b"), 1, "the preferences");
        counters.count_all();
        assert_eq!((count_of(Table::Roster, "a@b"), count_of(Table::Subscriptions, "a@b")), (2, 1));
    }
}
