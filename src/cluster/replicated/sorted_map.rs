//! A concurrent map that can also be listed in the order of its keys.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use dashmap::DashMap;
use dashmap::iter::{Iter, IterMut};
use dashmap::mapref::entry::Entry;
use dashmap::mapref::one::{Ref, RefMut};
use parking_lot::Mutex;

/// Number of keys that [`SortedMap::visit_from`] takes from the sorted set at a time.
const BATCH: usize = 64;

/// A concurrent map whose keys are also kept in order, so that a page of values costs the same
/// however many there are.
#[derive(Debug)]
pub(super) struct SortedMap<T> {
    by_key: DashMap<Box<str>, T>,
    /// The keys of `by_key`. Locked first when both are changed.
    sorted: Mutex<BTreeSet<Box<str>>>,
}

impl<T> SortedMap<T> {
    pub(super) fn new() -> Self {
        Self { by_key: DashMap::new(), sorted: Mutex::default() }
    }

    pub(super) fn get(&self, key: &str) -> Option<Ref<'_, Box<str>, T>> {
        self.by_key.get(key)
    }

    pub(super) fn get_mut(&self, key: &str) -> Option<RefMut<'_, Box<str>, T>> {
        self.by_key.get_mut(key)
    }

    pub(super) fn iter(&self) -> Iter<'_, Box<str>, T> {
        self.by_key.iter()
    }

    pub(super) fn iter_mut(&self) -> IterMut<'_, Box<str>, T> {
        self.by_key.iter_mut()
    }

    /// Inserts `value`, unless the key has a value for which `is_replaced` returns `false`.
    pub(super) fn insert_if(
        &self,
        key: &str,
        value: T,
        is_replaced: impl FnOnce(&T) -> bool,
    ) -> bool {
        let mut sorted = self.sorted.lock();
        match self.by_key.entry(key.into()) {
            Entry::Occupied(entry) if !is_replaced(entry.get()) => return false,
            entry => drop(entry.insert(value)),
        }
        sorted.insert(key.into());
        true
    }

    pub(super) fn remove_if(&self, key: &str, is_removed: impl FnOnce(&T) -> bool) -> Option<T> {
        let mut sorted = self.sorted.lock();
        let (_, removed) = self.by_key.remove_if(key, |_, value| is_removed(value))?;
        sorted.remove(key);
        Some(removed)
    }

    /// Passes the values to `visit` in the order of their keys, beginning at `from`, until
    /// it breaks.
    pub(super) fn visit_from(&self, from: &str, mut visit: impl FnMut(&T) -> ControlFlow<()>) {
        let mut start: Bound<Box<str>> = Bound::Included(from.into());
        loop {
            let sorted = self.sorted.lock();
            let keys = sorted.range::<Box<str>, _>((start, Bound::Unbounded));
            let mut keys: Vec<Box<str>> = keys.take(BATCH).cloned().collect();
            drop(sorted);
            if keys.iter().filter_map(|key| self.get(key)).any(|found| visit(&found).is_break()) {
                return;
            }
            let Some(last) = keys.pop() else { return };
            start = Bound::Excluded(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_visits_only_its_own_keys() {
        let map = SortedMap::new();
        for number in (0..10_000).rev() {
            map.insert_if(&format!("{number:04}"), number, |_| true);
        }
        map.remove_if("5001", |_| true);
        map.remove_if("5002", |_| false);
        let page = |from: &str| {
            let mut visited = Vec::new();
            map.visit_from(from, |number| {
                visited.push(*number);
                if visited.len() < 100 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            visited
        };
        assert_eq!(page("5000"), [5_000].into_iter().chain(5_002..5_101).collect::<Vec<_>>());
        assert_eq!(page("9998"), [9_998, 9_999]);
        assert_eq!(map.sorted.lock().len(), 9_999);
    }
}
