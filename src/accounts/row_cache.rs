//! Read-through cache of the rows that accounts have in a durable (on-disk) table. Each account has
//! a change counter, which increases whenever its rows change. Cached rows are valid only as long
//! as the counter stays the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use dashmap::DashMap;
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_store::engine::StoreError;
use parking_lot::Mutex;

/// Cached rows of one table, by account. For each account, the caller supplies a change counter,
/// which increases with each change of the account's rows.
#[derive(Debug)]
pub struct AccountRowCache<T> {
    accounts: DashMap<Box<str>, CachedRows<T>, DefaultHashBuilder>,
    /// Limit for the number of cached rows plus the number of cached accounts.
    rows_max: usize,
    rows_count: AtomicUsize,
    /// Locked while [`Self::evict`] runs.
    eviction: Mutex<()>,
}

/// The cached rows of one account.
#[derive(Debug)]
struct CachedRows<T> {
    rows: Arc<[T]>,
    /// The value of the account's change counter before `rows` were read, or after
    /// `AccountRowCache::change` updated them. The rows are outdated once the counter has another
    /// value.
    changes: u64,
    /// Whether the rows were used after they entered the cache. [`AccountRowCache::evict`] resets
    /// this flag.
    was_used: AtomicBool,
}

impl<T> AccountRowCache<T> {
    /// Creates an empty cache. `rows_max` limits the number of cached rows plus the number of
    /// cached accounts.
    pub fn new(rows_max: usize) -> Self {
        Self {
            accounts: DashMap::default(),
            rows_max,
            rows_count: AtomicUsize::new(0),
            eviction: Mutex::default(),
        }
    }

    /// Returns the rows of an account. `changes` is the account's current change counter. If no
    /// rows are cached for that counter value, calls `read` and caches the result.
    ///
    /// # Errors
    /// The error of `read`.
    pub fn get(
        &self,
        account: &str,
        changes: u64,
        read: impl FnOnce() -> Result<Vec<T>, StoreError>,
    ) -> Result<Arc<[T]>, StoreError> {
        if let Some(rows) = self.current(account, changes) {
            return Ok(rows);
        }
        let rows = Arc::from(read()?);
        self.insert(account, changes, &rows);
        Ok(rows)
    }

    /// The rows of an account, if they are cached for the counter value `changes`.
    pub(crate) fn current(&self, account: &str, changes: u64) -> Option<Arc<[T]>> {
        let cached = self.accounts.get(account).filter(|cached| cached.changes == changes)?;
        if !cached.was_used.load(Ordering::Relaxed) {
            cached.was_used.store(true, Ordering::Relaxed);
        }
        Some(Arc::clone(&cached.rows))
    }

    /// The rows of an account as they were last read, even if they are outdated.
    pub fn last_read(&self, account: &str) -> Option<Arc<[T]>> {
        self.accounts.get(account).map(|cached| Arc::clone(&cached.rows))
    }

    /// Applies one change to the account's cached rows, so that they need not be read again. The
    /// change has raised the account's change counter from `from` to `to`.
    ///
    /// The cache is updated only if the rows were cached at the counter value `from`. Any other
    /// value means that a different node or task has changed the rows too. Outdated rows are read
    /// again on the next access.
    pub fn change(
        &self,
        account: &str,
        (from, to): (u64, u64),
        change: impl FnOnce(&[T]) -> Vec<T>,
    ) {
        let cached = self.accounts.get(account).filter(|cached| cached.changes == from);
        let rows = cached.map(|cached| Arc::clone(&cached.rows));
        if let Some(rows) = rows {
            self.insert(account, to, &Arc::from(change(&rows)));
        }
    }

    fn insert(&self, account: &str, changes: u64, rows: &Arc<[T]>) {
        let added = rows.len() + 1;
        if self.rows_count.fetch_add(added, Ordering::Relaxed) + added > self.rows_max {
            self.evict();
        }
        let rows = Arc::clone(rows);
        let cached = CachedRows { rows, changes, was_used: AtomicBool::new(false) };
        if let Some(replaced) = self.accounts.insert(account.into(), cached) {
            self.rows_count.fetch_sub(replaced.rows.len() + 1, Ordering::Relaxed);
        }
    }

    /// Makes room in the cache. First removes the accounts whose rows were not used since the last
    /// eviction. If the cache is then still more than half full, removes half of the remaining
    /// accounts, so that it does not fill up again soon.
    fn evict(&self) {
        let _eviction = self.eviction.lock();
        // if another thread has just made room, no account was used since, and all would be removed
        if self.rows_count.load(Ordering::Relaxed) <= self.rows_max {
            return;
        }
        self.retain(|cached| std::mem::take(cached.was_used.get_mut()));
        if self.rows_count.load(Ordering::Relaxed) > self.rows_max / 2 {
            let mut stays = false;
            self.retain(|_| {
                stays = !stays;
                stays
            });
        }
    }

    fn retain(&self, mut stays: impl FnMut(&mut CachedRows<T>) -> bool) {
        self.accounts.retain(|_, cached| {
            let stays = stays(cached);
            if !stays {
                self.rows_count.fetch_sub(cached.rows.len() + 1, Ordering::Relaxed);
            }
            stays
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gets an account's rows from the cache. `stored` are the rows in the table, which are read if
    /// the cached ones are not valid for `changes`.
    fn get(cache: &AccountRowCache<u8>, account: &str, changes: u64, stored: &[u8]) -> Vec<u8> {
        cache.get(account, changes, || Ok(stored.to_vec())).expect("read").to_vec()
    }

    #[test]
    fn row_cache_has_no_current_rows_after_a_change() {
        let cache = AccountRowCache::new(10);
        assert!(cache.current("a", 1).is_none());
        get(&cache, "a", 1, &[7]);
        assert_eq!(cache.current("a", 1).map(|rows| rows.to_vec()), Some(vec![7]));
        assert!(cache.current("a", 2).is_none());
    }

    #[test]
    fn row_cache_reads_unchanged_rows_once() {
        let cache = AccountRowCache::new(100);
        assert_eq!(get(&cache, "a@b", 1, &[1]), [1]);
        assert_eq!(get(&cache, "a@b", 1, &[2]), [1]);
        assert_eq!(get(&cache, "c@b", 1, &[3]), [3]);
        assert_eq!(get(&cache, "a@b", 2, &[2]), [2]);
    }

    #[test]
    fn row_cache_applies_a_change_without_reading() {
        let cache = AccountRowCache::new(100);
        assert_eq!(get(&cache, "a@b", 1, &[1]), [1]);
        let add_row = |rows: &[u8]| [rows, &[2]].concat();
        cache.change("a@b", (1, 2), add_row);
        assert_eq!(get(&cache, "a@b", 2, &[]), [1, 2]);
        // another writer has changed the rows in between
        cache.change("a@b", (3, 4), add_row);
        assert_eq!(get(&cache, "a@b", 4, &[7]), [7]);
    }

    #[test]
    fn row_cache_gives_no_outdated_rows_if_reading_fails() {
        let cache = AccountRowCache::new(100);
        let broken = || Err(StoreError { place: "a test".into(), reason: "broken".into() });
        assert!(cache.get("a@b", 1, broken).is_err());
        assert_eq!(get(&cache, "a@b", 1, &[1]), [1]);
        assert_eq!(cache.get("a@b", 1, broken).as_deref(), Ok(&[1][..]));
        assert!(cache.get("a@b", 2, broken).is_err());
        assert_eq!(
            get(&cache, "a@b", 2, &[2]),
            [2],
            "the old rows do not count as the current ones"
        );
    }

    #[test]
    fn row_cache_is_limited() {
        let cache = AccountRowCache::new(10);
        for round in 0..5 {
            assert_eq!(get(&cache, "a@b", round, &[0; 4]), [0; 4]);
        }
        assert_eq!(cache.rows_count.load(Ordering::Relaxed), 5, "replaced rows do not count");
        get(&cache, "c@b", 0, &[0; 4]);
        assert_eq!(cache.accounts.len(), 2);
        get(&cache, "e@b", 0, &[]);
        assert_eq!((cache.accounts.len(), cache.rows_count.load(Ordering::Relaxed)), (1, 1));
    }

    #[test]
    fn row_cache_keeps_accounts_in_use() {
        let cache = AccountRowCache::new(100);
        for number in 0..1_000 {
            assert_eq!(get(&cache, "a@b", 0, &[u8::from(number > 0)]), [0], "{number}");
            get(&cache, &format!("{number}@b"), 0, &[0; 4]);
            assert!(cache.rows_count.load(Ordering::Relaxed) <= 100);
        }
        // all accounts are in use
        for number in 0..1_000 {
            get(&cache, &format!("{number}@c"), 0, &[0; 4]);
            get(&cache, &format!("{number}@c"), 0, &[0; 4]);
            assert!(cache.rows_count.load(Ordering::Relaxed) <= 100);
        }
        let counted: usize = cache.accounts.iter().map(|cached| cached.rows.len() + 1).sum();
        assert_eq!(cache.rows_count.load(Ordering::Relaxed), counted);
    }
}
