//! Suppression of duplicate messages. If a connection between two nodes breaks, the sending node
//! cannot know whether the last messages arrived, and sends them again. Each session remembers the
//! deduplication ids of its messages, so that the client gets no message twice.

use std::collections::VecDeque;

use hashbrown::HashTable;

/// Maximum number of deduplication ids that are remembered for a session. Recent ids are enough,
/// because a node resends only its last messages when its connection to a peer breaks. This is an
/// unmeasured default, chosen to exceed the number of messages that a session receives per second
/// in a busy chat.
const DEDUP_IDS_MAX: usize = 512;

/// Deduplication id of a message. It stays the same when the message is sent again on another
/// route. 0 means that the message has no id. A message that has never left its first node needs no
/// id, because no other node can send it again.
pub type DedupId = u64;

/// The latest deduplication ids of one session. If the window is full, a new id replaces the oldest
/// one.
#[derive(Debug, Default)]
pub struct DedupWindow {
    /// The ids in the order in which their messages arrived.
    in_order: VecDeque<DedupId>,
    /// The ids in the window, as a hash table for lookup. The ids are random, so each is its own
    /// hash.
    lookup: HashTable<DedupId>,
}

impl DedupWindow {
    /// Records that the session receives the message with this id. Returns `false` if the message
    /// is a duplicate.
    pub fn insert(&mut self, dedup_id: DedupId) -> bool {
        if dedup_id == 0 {
            return true;
        }
        if self.lookup.find(dedup_id, |id| *id == dedup_id).is_some() {
            return false;
        }
        if self.in_order.len() >= DEDUP_IDS_MAX
            && let Some(first) = self.in_order.pop_front()
            && let Ok(found) = self.lookup.find_entry(first, |id| *id == first)
        {
            found.remove();
        }
        self.in_order.push_back(dedup_id);
        self.lookup.insert_unique(dedup_id, dedup_id, |id| *id);
        true
    }

    /// Forgets the id of a message, so that the message is accepted if it arrives again.
    ///
    /// Called before a session forwards its undelivered messages to the session that resumes its
    /// stream. If forwarding fails, a message may come back before the old session has ended. It
    /// must not be dropped as a duplicate then.
    pub fn remove(&mut self, dedup_id: DedupId) {
        if let Ok(found) = self.lookup.find_entry(dedup_id, |id| *id == dedup_id) {
            found.remove();
            self.in_order.retain(|id| *id != dedup_id);
        }
    }

    /// Whether the session has already received the message with this id.
    pub fn contains(&self, dedup_id: DedupId) -> bool {
        dedup_id != 0 && self.lookup.find(dedup_id, |id| *id == dedup_id).is_some()
    }

    /// All ids, in the order in which their messages arrived.
    pub fn dedup_ids(&self) -> Vec<DedupId> {
        self.in_order.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedup_window_accepts_a_message_once() {
        let mut window = DedupWindow::default();
        assert!(window.insert(7) && !window.insert(7) && window.insert(8));
        assert!(
            window.insert(0) && window.insert(0),
            "a message without an id is never a duplicate"
        );
        window.remove(7);
        assert!(window.insert(7) && window.contains(8));
    }

    #[test]
    fn dedup_window_keeps_the_latest_ids() {
        let mut window = DedupWindow::default();
        assert!((1..=DEDUP_IDS_MAX as u64 + 1).all(|dedup_id| window.insert(dedup_id)));
        assert_eq!(window.in_order.len(), DEDUP_IDS_MAX);
        assert!(window.insert(1) && !window.insert(3));
    }
}
