//! Lets handovers and adoptions wait for *open choices*. A thread chooses a stanza's sessions from the
//! session table, and then queues the stanza. Between the two, the choice is open. A barrier is not enough:
//! it covers only queued stanzas, and the operating system can suspend the thread for longer than a barrier
//! takes.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::sleep;

/// Number of per-thread counters. Threads share one only if there are more threads than this.
const COUNTERS: usize = 64;

/// The low 32 bits of a counter are the number of stanzas that its thread is routing. The high 32 bits count
/// how often that number has returned to zero. Adding this constant increments the high bits.
const IDLE_UNIT: u64 = 1 << 32;

/// Pause between two polls of a counter. A wake-up instead of polling would cost every stanza a lock.
const POLL_PAUSE: Duration = Duration::from_millis(1);

static NEXT_COUNTER: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN_COUNTER: usize = NEXT_COUNTER.fetch_add(1, Ordering::Relaxed) % COUNTERS;
}

/// Counts the stanzas that a thread is routing. Aligned so that no two counters share a cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Counter(AtomicU64);

/// Counts the stanzas whose sessions a thread of this node has begun to choose, but that are not queued yet.
#[derive(Debug)]
pub(crate) struct RouteChoices(Box<[Counter]>);

/// A guard for the time from choosing a stanza's sessions until the stanza is queued.
#[derive(Debug)]
#[must_use]
pub(crate) struct RouteChoice<'a>(&'a AtomicU64);

impl Default for RouteChoices {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| Counter::default()).collect())
    }
}

impl RouteChoices {
    /// Records that this thread is routing a stanza. Call this before reading the session table.
    pub(crate) fn begin(&self) -> RouteChoice<'_> {
        let Counter(counter) = &self.0[OWN_COUNTER.with(|index| *index)];
        counter.fetch_add(1, Ordering::SeqCst);
        RouteChoice(counter)
    }

    /// Waits until all stanzas whose sessions are being chosen at this moment have been queued.
    pub(crate) async fn wait_for_open(&self) {
        for Counter(counter) in &self.0 {
            let before = counter.load(Ordering::SeqCst);
            while !before.is_multiple_of(IDLE_UNIT)
                && counter.load(Ordering::SeqCst) / IDLE_UNIT == before / IDLE_UNIT
            {
                sleep(POLL_PAUSE).await;
            }
        }
    }
}

impl Drop for RouteChoice<'_> {
    fn drop(&mut self) {
        let end = |value: u64| match value % IDLE_UNIT {
            1 => Some(value.wrapping_add(IDLE_UNIT - 1)),
            _ => Some(value - 1),
        };
        let _ = self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, end);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn wait_ends_with_the_open_choices_and_ignores_later_ones() {
        let choices = RouteChoices::default();
        choices.wait_for_open().await;
        let (outer, inner) = (choices.begin(), choices.begin());
        let mut wait = pin!(choices.wait_for_open());
        assert!(timeout(5 * POLL_PAUSE, &mut wait).await.is_err());
        drop(inner);
        assert!(timeout(5 * POLL_PAUSE, &mut wait).await.is_err());
        drop(outer);
        let _later = choices.begin();
        timeout(Duration::from_secs(30), wait).await.expect("no earlier choice is open");
    }
}
