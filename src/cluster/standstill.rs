//! Tells whether this process has stood still for so long that the other nodes may have given it up.
//! Its tables are then outdated until it has passed a barrier.
//!
//! Any thread may be the first to run again, so each compares the clock with the time at which the
//! cluster thread was due.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// How late the cluster thread must be: half of the silence after which a node is given up at the
/// earliest (twice `CoreSettings::fresh_max`).
const LATE_MIN: Duration = Duration::from_millis(300);

/// See the top of this file.
#[derive(Debug)]
pub struct Standstill {
    started: Instant,
    /// When the cluster thread is late by [`LATE_MIN`], in milliseconds since `started`.
    overdue_at: AtomicU64,
    /// Number of standstills after which the members have not answered yet.
    unanswered_count: AtomicUsize,
    changed: Notify,
}

impl Standstill {
    /// Upper bound for the wait for a member that is neither lost nor answers. It is longer than a silent
    /// node takes to count as lost (`CoreSettings::envelope_age_max`).
    pub const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            overdue_at: AtomicU64::new(u64::MAX),
            unanswered_count: AtomicUsize::new(0),
            changed: Notify::new(),
        }
    }

    /// Whether this node has stood still, and has not caught up with the members since.
    pub fn is_unsettled(&self) -> bool {
        self.is_overdue() || self.unanswered_count.load(Ordering::SeqCst) > 0
    }

    /// Waits until [`Self::is_unsettled`] is false.
    pub async fn settled(&self) {
        loop {
            let changed = self.changed.notified();
            if !self.is_unsettled() {
                return;
            }
            changed.await;
        }
    }

    /// Notes when the cluster thread runs next. Returns whether it has stood still; the caller must
    /// then ask the members, and call [`Self::note_answers`].
    pub(super) fn plan(&self, next: Instant) -> bool {
        let has_stood_still = self.is_overdue();
        if has_stood_still {
            self.unanswered_count.fetch_add(1, Ordering::SeqCst);
        }
        self.overdue_at.store(self.millis(next + LATE_MIN), Ordering::SeqCst);
        self.changed.notify_waiters();
        has_stood_still
    }

    pub(super) fn note_answers(&self) {
        self.unanswered_count.fetch_sub(1, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    fn is_overdue(&self) -> bool {
        self.millis(Instant::now()) >= self.overdue_at.load(Ordering::SeqCst)
    }

    fn millis(&self, at: Instant) -> u64 {
        u64::try_from(at.duration_since(self.started).as_millis()).unwrap_or(u64::MAX)
    }
}
