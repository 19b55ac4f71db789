//! Work that the simulated kernel does later, such as the arrival of a packet. It has a thread of
//! its own: Tokio does not wake a worker for a task that was woken on that worker's thread.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::now;
use crate::scheduler::{self, Resume, Thread, scheduler};

struct Timers {
    /// By time and sequence number.
    planned: BTreeMap<(Duration, u64), Box<dyn FnOnce() + Send>>,
    sequence: u64,
    /// The thread of [`run`], while it waits.
    sleeper: Option<&'static Thread>,
}

fn timers() -> MutexGuard<'static, Timers> {
    static TIMERS: Mutex<Timers> =
        Mutex::new(Timers { planned: BTreeMap::new(), sequence: 0, sleeper: None });
    TIMERS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Timers {
    fn first_time(&self) -> Option<Duration> {
        self.planned.first_key_value().map(|((time, _), _)| *time)
    }
}

/// Runs `work` after this time, behind all that is due earlier or at the same time. It must not
/// block.
pub fn after(delay: Duration, work: impl FnOnce() + Send + 'static) {
    let time = now() + delay;
    let mut timers = timers();
    if let Some(sleeper) = timers.sleeper
        && timers.first_time().is_none_or(|first| time < first)
    {
        scheduler().plan(sleeper, time);
    }
    timers.sequence += 1;
    let key = (time, timers.sequence);
    timers.planned.insert(key, Box::new(work));
}

pub(crate) fn run() {
    let thread = scheduler::current().expect("a simulated thread");
    loop {
        let first_time = timers().first_time();
        if first_time.is_some_and(|time| time <= now()) {
            let (_, work) = timers().planned.pop_first().expect("it has a time");
            work();
        } else {
            timers().sleeper = Some(thread);
            // no wake has this address: `after` moves the deadline instead
            thread.wait(0, first_time, Resume::AfterDelay);
            timers().sleeper = None;
        }
    }
}
