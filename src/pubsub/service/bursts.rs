//! Finds the publications that a sender has sent right behind the one whose turn it is. They go to
//! the home node together, so that each subscriber gets their events in one write.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use dashmap::DashMap;
use jabiru_xmpp::stanza::Stanza;

/// Maximum number and size of the stanzas that follow the first one of a burst. Other requests to the
/// node wait for all of them. These are unmeasured defaults.
const FOLLOWERS_MAX: usize = 31;
const FOLLOWER_BYTES_MAX: usize = 64 << 10;

/// The stanzas that wait in the queues of senders, by the name of the queue.
#[derive(Debug, Default)]
pub(super) struct Bursts(DashMap<Box<str>, VecDeque<Weak<QueuedStanza>>>);

/// A stanza that waits for its turn.
#[derive(Debug)]
pub(super) struct QueuedStanza {
    pub(super) stanza: Stanza,
    /// Names what the stanza creates.
    pub(super) seed: u128,
    is_handled: AtomicBool,
}

impl QueuedStanza {
    /// Notes that the stanza was handled with an earlier one.
    pub(super) fn note_handled(&self) {
        self.is_handled.store(true, Ordering::Relaxed);
    }
}

impl Bursts {
    /// Notes that `stanza` waits in `queue`, until the result is dropped or its turn begins.
    pub(super) fn push(&self, queue: &str, stanza: Stanza, seed: u128) -> Arc<QueuedStanza> {
        let queued = Arc::new(QueuedStanza { stanza, seed, is_handled: AtomicBool::new(false) });
        self.0.entry(queue.into()).or_default().push_back(Arc::downgrade(&queued));
        queued
    }

    /// Begins the turn of `first`. Returns `None` if it was handled already, and otherwise the stanzas
    /// right behind it that have the same recipient and kind.
    pub(super) fn begin_turn(
        &self,
        queue: &str,
        first: &Arc<QueuedStanza>,
    ) -> Option<Vec<Arc<QueuedStanza>>> {
        let (is_due, mut followers) = (!first.is_handled.load(Ordering::Relaxed), Vec::new());
        self.0.remove_if_mut(queue, |_, waiting| {
            waiting.retain(|one| one.strong_count() > 0 && one.as_ptr() != Arc::as_ptr(first));
            let mut bytes = 0;
            let fits = |next: &Arc<QueuedStanza>| {
                bytes += next.stanza.payload.len();
                (&next.stanza.to, next.stanza.kind) == (&first.stanza.to, first.stanza.kind)
                    && bytes <= FOLLOWER_BYTES_MAX
            };
            let count = if is_due { FOLLOWERS_MAX } else { 0 };
            followers.extend(waiting.iter().filter_map(Weak::upgrade).take(count).take_while(fits));
            waiting.is_empty()
        });
        is_due.then_some(followers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_ends_before_another_kind_and_leaves_nothing_behind() {
        let bursts = Bursts::default();
        let [first, second, refused, get, last] = ["set", "set", "set", "get", "set"].map(|kind| {
            let iq = format!("<iq type='{kind}' id='1' to='pubsub.d'><a xmlns='b'/></iq>");
            bursts.push("sender", Stanza::parse_bytes(iq.into()).expect("a stanza"), 1)
        });
        drop(refused);
        let followers = bursts.begin_turn("sender", &first).expect("its turn");
        assert!(matches!(&followers[..], [only] if Arc::ptr_eq(only, &second)));
        second.note_handled();
        assert!(bursts.begin_turn("sender", &second).is_none());
        for next in [get, last] {
            assert_eq!(bursts.begin_turn("sender", &next).map(|all| all.len()), Some(0));
        }
        assert!(bursts.0.is_empty());
    }
}
