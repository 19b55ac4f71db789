//! Small empty containers that each thread keeps for its connections.
//!
//! An idle connection owns no queue, read buffer or timer, but needs them for each stanza. It takes
//! them from here, and returns them when they are empty again.

use std::any::Any;
use std::cell::RefCell;
use std::collections::VecDeque;

/// Maximum number of spares of one type that a thread keeps. Further ones are freed. This is an
/// unmeasured default.
const SPARES_MAX: usize = 64;

/// Maximum capacity of a spare queue: that of a `VecDeque` after its first item. Larger queues are
/// freed.
const QUEUE_CAPACITY_MAX: usize = 4;

thread_local! {
    /// A `Vec<T>` for each type `T` of spares, because a static cannot be generic.
    static LISTS: RefCell<Vec<Box<dyn Any>>> = const { RefCell::new(Vec::new()) };
}

fn list_of<T: 'static>(lists: &mut [Box<dyn Any>]) -> Option<&mut Vec<T>> {
    lists.iter_mut().find_map(|list| list.downcast_mut::<Vec<T>>())
}

/// Takes a spare, if this thread has one.
pub(super) fn take<T: 'static>() -> Option<T> {
    LISTS.try_with(|lists| list_of::<T>(&mut lists.borrow_mut())?.pop()).ok().flatten()
}

/// Keeps `spare`, which must be empty, for a later [`take`].
pub(super) fn keep<T: 'static>(spare: T) {
    // a thread that is ending keeps nothing
    let _ = LISTS.try_with(|lists| {
        let mut lists = lists.borrow_mut();
        match list_of::<T>(&mut lists) {
            Some(list) if list.len() < SPARES_MAX => list.push(spare),
            Some(_) => {}
            None => lists.push(Box::new(vec![spare])),
        }
    });
}

/// Appends `item`. A queue without memory gets that of a spare.
pub(super) fn push_back<T: 'static>(queue: &mut VecDeque<T>, item: T) {
    if queue.capacity() == 0 {
        *queue = take::<VecDeque<T>>().unwrap_or_default();
    }
    queue.push_back(item);
}

/// Takes the memory from `queue` if that is empty.
pub(super) fn release_if_empty<T: 'static>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        let spare = std::mem::take(queue);
        if (1..=QUEUE_CAPACITY_MAX).contains(&spare.capacity()) {
            keep(spare);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_keeps_a_limited_number_of_each_type() {
        (0..2 * SPARES_MAX).for_each(keep);
        assert_eq!(take::<char>(), None);
        assert_eq!(std::iter::from_fn(take::<usize>).count(), SPARES_MAX);
    }

    #[test]
    fn only_small_empty_queues_become_spares() {
        let mut queue = VecDeque::new();
        push_back(&mut queue, 7_u64);
        release_if_empty(&mut queue);
        assert_eq!(queue.pop_front(), Some(7));
        release_if_empty(&mut queue);
        assert_eq!(queue.capacity(), 0);
        assert!(take::<VecDeque<u64>>().is_some());
        queue.reserve(QUEUE_CAPACITY_MAX + 1);
        release_if_empty(&mut queue);
        assert_eq!(queue.capacity(), 0);
        assert!(take::<VecDeque<u64>>().is_none());
    }
}
