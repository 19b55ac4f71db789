//! Sorting and collecting with little generated code, for all but the hot paths.
//!
//! The standard library's sort is about 15 kB of code, which is compiled again for each closure and
//! each type. `collect` into a `BTreeMap` or a `BTreeSet` contains such a sort too.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

/// Stable sorts that share one copy of the algorithm. They cost an index for each item, and an
/// indirect call for each comparison.
pub trait CompactSort<T> {
    /// As [`slice::sort_by`].
    fn compact_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn compact_sort_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.compact_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// As [`slice::sort`].
    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }
        let order = sorted_indices(self.len(), &|one, other| compare(&self[one], &self[other]));
        permute(order, &mut |one, other| self.swap(one, other));
    }
}

/// A short list needs no allocation.
type Indices = SmallVec<[usize; 16]>;

fn sorted_indices(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Indices {
    let mut indices: Indices = (0..count).collect();
    indices.sort_by(|one, other| compare(*one, *other));
    indices
}

/// Moves the item at `order[i]` to `i`, one cycle of the permutation at a time.
fn permute(mut order: Indices, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut to = start;
        loop {
            let from = std::mem::replace(&mut order[to], to);
            if from == start {
                break;
            }
            swap(to, from);
            to = from;
        }
    }
}

/// Collects by inserting one item at a time. For a large tree that is kept, `collect` is better,
/// because it fills the tree's nodes.
pub trait CompactCollect: Iterator + Sized {
    /// Collects into a map. Of the values with equal keys, the last one stays.
    fn collect_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: Iterator<Item = (K, V)>,
    {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }

    /// Collects into a set.
    fn collect_set(self) -> BTreeSet<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut set = BTreeSet::new();
        for item in self {
            set.insert(item);
        }
        set
    }
}

impl<I: Iterator> CompactCollect for I {}

#[cfg(test)]
mod tests {
    use super::*;

    /// All lists of up to five keys below five. Each key is paired with its position.
    fn lists() -> impl Iterator<Item = Vec<(u32, u32)>> {
        (0..=5).flat_map(|length| {
            let digits = move |n| (0..length).map(|at| (n / 5_u32.pow(at) % 5, at)).collect();
            (0..5_u32.pow(length)).map(digits)
        })
    }

    #[test]
    fn compact_sort_equals_the_stable_sort() {
        for mut list in lists() {
            let mut expected = list.clone();
            expected.sort_by_key(|(key, _)| *key);
            list.compact_sort_by_key(|(key, _)| *key);
            assert_eq!(list, expected);
        }
    }

    #[test]
    fn compact_collect_equals_collect() {
        for list in lists() {
            assert_eq!(list.iter().collect_set(), BTreeSet::from_iter(&list));
            assert_eq!(list.iter().copied().collect_map(), BTreeMap::from_iter(list));
        }
    }
}
