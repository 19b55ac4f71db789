//! Aligns the pauses of periodic tasks so that the tasks wake at the same time, and an idle process
//! wakes rarely.

use std::time::Duration;

use jabiru_host::process::ProcessLocal;
use tokio::time::{Instant, sleep_until};

/// When this process first called [`aligned_sleep`]. Each pause ends at a multiple of its interval
/// after this time.
static START: ProcessLocal<Instant> = ProcessLocal::new(Instant::now);

/// Sleeps until the next tick of a schedule that the whole process shares. The ticks are `interval`
/// apart, counted from the first call of this function. All tasks with the same `interval`
/// therefore wake together, and a sleep may be shorter than `interval`. Cancel safe.
pub async fn aligned_sleep(interval: Duration) {
    sleep_until(next_time(*START, Instant::now(), interval)).await;
}

fn next_time(start: Instant, now: Instant, interval: Duration) -> Instant {
    let since_last = now.duration_since(start).as_nanos() % interval.as_nanos().max(1);
    now + interval.saturating_sub(Duration::from_nanos(u64::try_from(since_last).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_of_different_tasks_end_together() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        for (now, interval, expected) in [
            (0, 500, 500),
            (1, 500, 500),
            (999, 500, 1_000),
            (1_000, 500, 1_500),
            (7, 1_000, 1_000),
        ] {
            let next = next_time(start, at(now), Duration::from_millis(interval));
            assert_eq!(next, at(expected), "{now} ms");
        }
    }
}
