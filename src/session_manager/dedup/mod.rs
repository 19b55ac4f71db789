//! Suppression of duplicate messages. If a connection between two nodes breaks, the sending node
//! cannot know whether the last messages arrived, and sends them again. Each session remembers the
//! deduplication ids of its messages, so that the client gets no message twice.

mod id;
mod room_facts;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hashbrown::HashTable;

pub use self::id::{DedupId, EncodedId, encoded_id, salted_hash};
pub use self::room_facts::RoomFact;

/// A session remembers this many deduplication ids whatever their age, plus one for each stanza that its
/// client has not acknowledged. This is an unmeasured default, chosen to exceed the number of messages that a
/// session receives per second in a busy chat.
const DEDUP_IDS_MIN: usize = 512;

/// A session remembers more than `DEDUP_IDS_MIN` ids if they are younger than this. When a node is lost, the
/// repetitions come within this time: nodes resend their unacknowledged envelopes, and rooms repeat steps.
const RECENT_TIME: Duration = Duration::from_secs(10);

/// Limit on the ids that are kept for `RECENT_TIME`. This is an unmeasured default. After a node is lost,
/// rooms repeat their last steps, and the value is enough for 16 very busy rooms.
const RECENT_IDS_MAX: usize = 8_192;

/// When a stanza leaves the queue, the session's copy keeps its deduplication id, because the sender might
/// not know of the delivery yet, and send it again. The copy keeps at least this many ids. This is an
/// unmeasured default.
pub(crate) const SEEN_MIN: usize = 256;

/// Deduplication ids expire in groups of this size, so that the clock need not be read for each message.
pub(crate) const GROUP_SIZE: usize = 64;

const UUID_DIGITS: usize = 32;

/// Whether a client's `id` is long enough to be unique. Simple clients reuse ids such as `1`.
pub fn is_uuid(id: &str) -> bool {
    id.bytes().filter(u8::is_ascii_hexdigit).count() >= UUID_DIGITS
}

/// In a round of catching up, a session's ids show which messages it has missed. So while a round is
/// expected, sessions remember extra ids: this many per node, at about 25 bytes each. This is an unmeasured
/// default.
const EXTRA_IDS_MAX: usize = 4 << 20;

/// How many more deduplication ids each session remembers for catching up: a share of `EXTRA_IDS_MAX`, or 0.
#[derive(Debug, Default)]
pub(crate) struct ExtraIds(AtomicUsize);

impl ExtraIds {
    pub(crate) fn are_needed(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    /// Divides `EXTRA_IDS_MAX` among this number of sessions. `None` means that no catching up is expected.
    pub(crate) fn share(&self, sessions: Option<usize>) {
        let each =
            sessions.map_or(0, |count| (EXTRA_IDS_MAX / count.max(1)).clamp(1, RECENT_IDS_MAX));
        self.0.store(each, Ordering::Relaxed);
    }
}

/// The latest deduplication ids of one session.
#[derive(Debug, Default)]
pub struct DedupWindow {
    /// The ids in the order in which their messages arrived.
    in_order: VecDeque<DedupId>,
    /// The same ids in a hash table, for lookup. The ids are random, so each is its own hash.
    lookup: HashTable<DedupId>,
    /// For each recent group of `GROUP_SIZE` ids, the time at which the group became full.
    groups: VecDeque<Instant>,
    /// Number of ids that were added since the last group became full.
    ungrouped_count: usize,
    pub(crate) extra: Option<Arc<ExtraIds>>,
    /// The last result of [`Self::changed_need`].
    need: usize,
}

impl DedupWindow {
    /// Records that the session receives the message with this id. Returns `false` for a duplicate.
    pub fn insert(&mut self, dedup_id: DedupId) -> bool {
        self.insert_behind(dedup_id, || 0)
    }

    /// Like [`Self::insert`], but makes the window larger by `backlog`, the number of stanzas that the client
    /// has not acknowledged. Their ids must stay, because their senders may send them again at any time.
    pub fn insert_behind(&mut self, dedup_id: DedupId, backlog: impl FnOnce() -> usize) -> bool {
        if self.contains(dedup_id) {
            return false;
        }
        self.in_order.push_back(dedup_id);
        self.lookup.insert_unique(dedup_id.bits(), dedup_id, |id| id.bits());
        self.ungrouped_count += 1;
        if self.ungrouped_count == GROUP_SIZE {
            self.end_group(Instant::now(), backlog());
        }
        true
    }

    /// See [`ExtraIds`].
    pub(crate) fn extra_count(&self) -> usize {
        self.extra.as_ref().map_or(0, |extra| extra.0.load(Ordering::Relaxed))
    }

    /// Returns how many deduplication ids the session's copy must remember, or `None` if that has not changed
    /// since the last call. The copy needs the ids of the last `RECENT_TIME`, and more while a round of
    /// catching up is expected.
    pub(crate) fn changed_need(&mut self) -> Option<usize> {
        let extra = self.extra_count();
        let for_round = if extra > 0 { DEDUP_IDS_MIN + extra } else { 0 };
        let need = for_round.max(self.groups.len() * GROUP_SIZE) + GROUP_SIZE;
        (std::mem::replace(&mut self.need, need) != need).then_some(need)
    }

    fn end_group(&mut self, now: Instant, backlog: usize) {
        self.ungrouped_count = 0;
        self.groups.push_back(now);
        while self.groups.len() > RECENT_IDS_MAX / GROUP_SIZE
            || self.groups.front().is_some_and(|end| now.duration_since(*end) > RECENT_TIME)
        {
            self.groups.pop_front();
        }
        let kept =
            (self.groups.len() * GROUP_SIZE).max(DEDUP_IDS_MIN + backlog + self.extra_count());
        for first in self.in_order.drain(..self.in_order.len().saturating_sub(kept)) {
            if let Ok(found) = self.lookup.find_entry(first.bits(), |id| *id == first) {
                found.remove();
            }
        }
        if self.in_order.capacity() > 4 * kept {
            self.in_order.shrink_to_fit();
            self.lookup.shrink_to_fit(|id| id.bits());
        }
    }

    /// Forgets the ids of messages, so that these are accepted if they arrive again.
    ///
    /// Called before a session forwards its undelivered messages to the session that resumes its
    /// stream. If forwarding fails, a message may come back before the old session has ended. It
    /// must not be dropped as a duplicate then.
    pub fn remove_all(&mut self, dedup_ids: impl Iterator<Item = DedupId>) {
        for dedup_id in dedup_ids {
            if let Ok(found) = self.lookup.find_entry(dedup_id.bits(), |id| *id == dedup_id) {
                found.remove();
            }
        }
        self.in_order
            .retain(|dedup_id| self.lookup.find(dedup_id.bits(), |id| id == dedup_id).is_some());
    }

    /// Whether the session has already received the message with this id. Always `false` without an id.
    pub fn contains(&self, dedup_id: impl Into<Option<DedupId>>) -> bool {
        dedup_id
            .into()
            .is_some_and(|id| self.lookup.find(id.bits(), |known| *known == id).is_some())
    }

    /// Whether the window might have forgotten a message that arrived `age` ago, to make room for later ones.
    /// Allows for a session that was created from a copy, which remembers fewer ids.
    pub fn may_have_forgotten(&self, age: Duration) -> bool {
        self.in_order.len() >= if age > RECENT_TIME { SEEN_MIN } else { RECENT_IDS_MAX }
    }

    /// All ids, in the order in which their messages arrived.
    pub fn dedup_ids(&self) -> Vec<DedupId> {
        self.in_order.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(bits: u64) -> DedupId {
        DedupId::from_bits(bits)
    }

    #[test]
    fn dedup_window_accepts_a_message_once() {
        let mut window = DedupWindow::default();
        assert!(window.insert(id(7)) && !window.insert(id(7)) && window.insert(id(8)));
        assert!(!window.contains(None), "a message without an id is never a duplicate");
        window.remove_all(std::iter::once(id(7)));
        assert!(window.insert(id(7)) && window.contains(id(8)));
    }

    #[test]
    fn dedup_window_tells_whether_it_may_have_forgotten_an_id() {
        let mut window = DedupWindow::default();
        for (count, expected) in [
            (1, [false, false]),
            (DEDUP_IDS_MIN, [false, true]),
            (2 * RECENT_IDS_MAX, [true, true]),
        ] {
            for bits in 1..=count as u64 {
                window.insert(id(bits));
            }
            let ages = [RECENT_TIME, 2 * RECENT_TIME];
            assert_eq!(ages.map(|age| window.may_have_forgotten(age)), expected, "{count}");
        }
    }

    #[test]
    fn dedup_window_keeps_recent_ids_and_those_of_the_backlog() {
        let (mut window, count) = (DedupWindow::default(), (RECENT_IDS_MAX + GROUP_SIZE) as u64);
        assert!((1..=count).all(|bits| window.insert(id(bits))));
        assert!(window.in_order.len() <= RECENT_IDS_MAX && !window.contains(id(1)));
        assert!(window.contains(id(count - 4 * DEDUP_IDS_MIN as u64)), "it is recent");
        let later = Instant::now() + 2 * RECENT_TIME;
        window.end_group(later, 1_000);
        assert_eq!(window.in_order.len(), DEDUP_IDS_MIN + 1_000);
        window.end_group(later, 0);
        assert_eq!((window.in_order.len(), window.lookup.len()), (DEDUP_IDS_MIN, DEDUP_IDS_MIN));
    }
}
