//! Rate limiter for log messages that unauthenticated peers can cause: at most one every ten
//! seconds.

use std::time::{Duration, Instant};

/// Minimum time between two log messages. This is an unmeasured default.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits how often one kind of event is logged, and counts the events in between.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    count: u64,
    last_logged: Option<Instant>,
}

impl LogRateLimiter {
    /// Counts an event. If the caller may log a message now, returns the number of events since the
    /// last message, including this event. Returns `None` if it is too early for another message.
    pub fn record_event(&mut self) -> Option<u64> {
        self.count = self.count.saturating_add(1);
        let now = Instant::now();
        if self.last_logged.is_some_and(|last| now.duration_since(last) < INTERVAL) {
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}
