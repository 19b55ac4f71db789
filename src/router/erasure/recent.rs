//! Remembers recent erasures, to apply them to texts that were in transit when the erasure arrived.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::event::{Erasure, ErasureSet};

/// How long an erasure is remembered. This is longer than an adoption of sessions, and longer than a room
/// delays the push notifications for its members who are offline.
const AGE_MAX: Duration = Duration::from_secs(180);

/// Above this size, the oldest erasures are forgotten early. Unmeasured default: several thousand erasures.
const BYTES_MAX: usize = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct RecentErasures {
    /// Shared, so that a listener can check its texts against a snapshot without holding the lock.
    all: Arc<ErasureSet>,
    /// The parts of `all`, the oldest first.
    parts: VecDeque<Hearing>,
    bytes: usize,
}

#[derive(Debug)]
struct Hearing {
    at: Instant,
    erasures: Arc<ErasureSet>,
    /// Whether these erasures reached this node at once, and not late, when it joined the cluster.
    is_first_hand: bool,
}

impl RecentErasures {
    pub(super) fn add(&mut self, heard: &Arc<ErasureSet>, is_first_hand: bool) {
        Arc::make_mut(&mut self.all).extend(heard);
        self.bytes += heard.bytes();
        self.parts.push_back(Hearing {
            at: Instant::now(),
            erasures: Arc::clone(heard),
            is_first_hand,
        });
        self.forget_old();
    }

    pub(super) fn current(&mut self) -> Option<Arc<ErasureSet>> {
        self.forget_old();
        (!self.parts.is_empty()).then(|| Arc::clone(&self.all))
    }

    /// The erasures to pass on to a node that may have missed them: those that reached this node at once. If
    /// it passed on the ones that it got late, nodes that come and go would exchange them for ever.
    pub(super) fn first_hand(&mut self) -> Vec<Erasure> {
        self.forget_old();
        let parts = self.parts.iter().filter(|part| part.is_first_hand);
        parts.flat_map(|part| part.erasures.iter().cloned()).collect()
    }

    fn forget_old(&mut self) {
        while let Some(Hearing { erasures: old, .. }) =
            self.parts.pop_front_if(|part| self.bytes > BYTES_MAX || part.at.elapsed() > AGE_MAX)
        {
            Arc::make_mut(&mut self.all).remove(&old);
            self.bytes -= old.bytes();
        }
    }
}
