//! A precise timer, and CPU time. The clocks of `std` and Tokio need no replacement: the simulator
//! answers their calls into the C library.

#[cfg(target_os = "linux")]
mod timer_file;

use std::io;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::is_simulated;

/// A timer that wakes its thread once, on Linux. One of Tokio, which is used elsewhere, wakes it
/// twice if it is set for more than 64 ms, and wake-ups are most of what an idle node costs.
#[derive(Debug)]
pub struct Alarm(Timer);

#[derive(Debug)]
enum Timer {
    #[cfg(target_os = "linux")]
    File(timer_file::TimerFile),
    Tokio,
}

impl Alarm {
    /// Must be called in the runtime that will wait.
    pub fn new() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if !crate::is_portable() && !is_simulated() {
            return Ok(Self(Timer::File(timer_file::TimerFile::new()?)));
        }
        Ok(Self(Timer::Tokio))
    }

    /// Waits until `time`. Cancel safe.
    pub async fn wait_until(&mut self, time: Instant) -> io::Result<()> {
        match &mut self.0 {
            #[cfg(target_os = "linux")]
            Timer::File(file) => file.wait_until(time).await?,
            Timer::Tokio => tokio::time::sleep_until(time.into()).await,
        }
        Ok(())
    }
}

/// The CPU time that this thread has used. Simulated threads use none.
pub fn thread_cpu_time() -> Duration {
    if is_simulated() {
        return Duration::ZERO;
    }
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn alarm_is_never_early_and_can_be_set_again() {
        check(Alarm::new().expect("a timer")).await;
        check(Alarm(Timer::Tokio)).await;
    }

    async fn check(mut alarm: Alarm) {
        const SHORT: Duration = Duration::from_millis(2);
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
