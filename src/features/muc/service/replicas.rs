//! The replicas of rooms on this node: found by address, and listed in the order of addresses.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use dashmap::DashMap;
use dashmap::iter::{Iter, IterMut};
use dashmap::mapref::multiple::RefMulti;
use dashmap::mapref::one::{Ref, RefMut};
use parking_lot::Mutex;

/// Number of addresses that [`RoomReplicas::visit_from`] takes from the sorted set at a time.
const BATCH: usize = 64;

/// A concurrent map whose keys are also kept in order, so that a page of rooms costs the same
/// however many rooms there are.
#[derive(Debug)]
pub(super) struct RoomReplicas<T> {
    by_address: DashMap<Box<str>, T>,
    /// The keys of `by_address`. Locked first when both are changed.
    sorted: Mutex<BTreeSet<Box<str>>>,
}

impl<T> RoomReplicas<T> {
    pub(super) fn new() -> Self {
        Self { by_address: DashMap::new(), sorted: Mutex::default() }
    }

    pub(super) fn get(&self, room: &str) -> Option<Ref<'_, Box<str>, T>> {
        self.by_address.get(room)
    }

    pub(super) fn get_mut(&self, room: &str) -> Option<RefMut<'_, Box<str>, T>> {
        self.by_address.get_mut(room)
    }

    pub(super) fn iter(&self) -> Iter<'_, Box<str>, T> {
        self.by_address.iter()
    }

    pub(super) fn iter_mut(&self) -> IterMut<'_, Box<str>, T> {
        self.by_address.iter_mut()
    }

    pub(super) fn insert(&self, room: Box<str>, replica: T) -> Option<T> {
        let mut sorted = self.sorted.lock();
        sorted.insert(room.clone());
        self.by_address.insert(room, replica)
    }

    pub(super) fn remove(&self, room: &str) -> Option<(Box<str>, T)> {
        self.remove_if(room, |_| true)
    }

    pub(super) fn remove_if(
        &self,
        room: &str,
        is_removed: impl FnOnce(&T) -> bool,
    ) -> Option<(Box<str>, T)> {
        let mut sorted = self.sorted.lock();
        let removed = self.by_address.remove_if(room, |_, replica| is_removed(replica))?;
        sorted.remove(room);
        Some(removed)
    }

    /// Passes the replicas to `visit` in the order of their addresses, beginning at `from`, until
    /// it breaks.
    pub(super) fn visit_from(&self, from: &str, mut visit: impl FnMut(&T) -> ControlFlow<()>) {
        let mut start: Bound<Box<str>> = Bound::Included(from.into());
        loop {
            let sorted = self.sorted.lock();
            let rooms = sorted.range::<Box<str>, _>((start, Bound::Unbounded));
            let mut rooms: Vec<Box<str>> = rooms.take(BATCH).cloned().collect();
            drop(sorted);
            if rooms.iter().filter_map(|room| self.get(room)).any(|found| visit(&found).is_break())
            {
                return;
            }
            let Some(last) = rooms.pop() else { return };
            start = Bound::Excluded(last);
        }
    }
}

impl<'a, T> IntoIterator for &'a RoomReplicas<T> {
    type Item = RefMulti<'a, Box<str>, T>;
    type IntoIter = Iter<'a, Box<str>, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_visits_only_its_own_rooms() {
        let replicas = RoomReplicas::new();
        for number in (0..10_000).rev() {
            replicas.insert(format!("{number:04}").into(), number);
        }
        replicas.remove("5001");
        replicas.remove_if("5002", |_| false);
        let page = |from: &str| {
            let mut visited = Vec::new();
            replicas.visit_from(from, |number| {
                visited.push(*number);
                if visited.len() < 100 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            visited
        };
        assert_eq!(page("5000"), [5_000].into_iter().chain(5_002..5_101).collect::<Vec<_>>());
        assert_eq!(page("9998"), [9_998, 9_999]);
        assert_eq!(replicas.sorted.lock().len(), 9_999);
    }
}
