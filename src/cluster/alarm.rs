//! A timer that wakes its thread once. One of Tokio wakes it twice if it is set for more than 64 ms,
//! as that for the next heartbeat is, and wake-ups are most of what an idle node costs.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Longer times take several steps.
const STEP_MAX: Duration = Duration::from_secs(3_600);

/// See the top of this file.
#[derive(Debug)]
pub(super) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    /// Must be called in the runtime that will wait.
    #[expect(
        deprecated,
        reason = "its successor is `unsafe`, for a condition that `OwnedFd` meets"
    )]
    pub(super) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
    }

    /// Waits until `time`. Cancel safe.
    pub(super) async fn wait_until(&mut self, time: Instant) -> io::Result<()> {
        loop {
            // zero would turn the timer off
            let left = time.saturating_duration_since(Instant::now());
            let left = left.clamp(Duration::from_nanos(1), STEP_MAX);
            let it_value = left.try_into().map_err(io::Error::other)?;
            let once = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
            // setting the timer resets it, so it need not be read
            self.0.readable().await?.clear_ready();
            // the timer of a cancelled wait may have been reported
            if Instant::now() >= time {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn alarm_is_never_early_and_can_be_set_again() {
        const SHORT: Duration = Duration::from_millis(2);
        let mut alarm = Alarm::new().expect("a timer");
        let never = Instant::now() + Duration::from_micros(u64::MAX);
        for pause in [Duration::ZERO, SHORT, Duration::ZERO, SHORT] {
            // leaves a report of the timer behind
            drop(timeout(Duration::ZERO, alarm.wait_until(Instant::now() + SHORT)).await);
            tokio::time::sleep(2 * SHORT).await;
            let time = Instant::now() + pause;
            let waited = timeout(Duration::from_secs(20), alarm.wait_until(time)).await;
            waited.expect("in time").expect("it works");
            assert!(Instant::now() >= time);
            assert!(timeout(SHORT, alarm.wait_until(never)).await.is_err());
        }
    }
}
