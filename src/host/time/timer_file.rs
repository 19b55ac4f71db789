//! Linux's `timerfd`.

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

#[derive(Debug)]
pub(super) struct TimerFile(AsyncFd<OwnedFd>);

impl TimerFile {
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
