//! Read-through cache of a value that is computed from rows of a durable table, invalidated by a
//! change counter.

use std::sync::Mutex;

use tracing::warn;

use crate::store::engine::StoreError;
use crate::util::supervision::lock;

/// A cached value, with the change counter of its rows at the time when they were read. `None`:
/// nothing is cached yet.
#[derive(Debug, Default)]
pub struct ValueCache<T>(Mutex<Option<(u64, T)>>);

impl<T: Clone + Default> ValueCache<T> {
    /// Returns the cached value if the change counter of its rows is still `changes`. Otherwise,
    /// calls `read` to compute the value again. If `read` fails, returns the outdated value, or the
    /// default if there is none.
    pub fn get_or_read(&self, changes: u64, read: impl FnOnce() -> Result<T, StoreError>) -> T {
        // no lock is held during `read`, because it reads the disk
        let cached = lock(&self.0).clone();
        match cached {
            Some((old_changes, value)) if old_changes == changes => value,
            cached => match read() {
                Ok(value) => {
                    *lock(&self.0) = Some((changes, value.clone()));
                    value
                }
                Err(error) => {
                    warn!(%error, "cannot read rows; those that were read last are used, if there are any");
                    cached.map(|(_, value)| value).unwrap_or_default()
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_read_again_after_changes_and_kept_if_that_fails() {
        let cache = ValueCache::default();
        let broken = || Err(StoreError { place: "a test".into(), reason: "broken".into() });
        assert_eq!(cache.get_or_read(1, broken), 0);
        assert_eq!(cache.get_or_read(1, || Ok(7)), 7);
        assert_eq!(cache.get_or_read(1, || Ok(8)), 7);
        assert_eq!(cache.get_or_read(2, broken), 7);
        assert_eq!(cache.get_or_read(2, || Ok(8)), 8);
    }
}
