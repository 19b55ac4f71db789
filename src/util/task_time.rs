//! Estimates the CPU time of a task, for the metric [`metrics::TASK_CPU`]. Reading a thread's CPU
//! time is a system call, so only a random sample of the task's polls is measured.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::metrics;

/// One of this many polls is measured.
const SAMPLE: u32 = 64;

/// Runs `task`, and counts its CPU time under `name`.
pub(crate) fn measured<T>(
    name: &'static str,
    mut task: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = T> {
    poll_fn(move |context| {
        let before = is_sampled().then(thread_time);
        let polled = task.as_mut().poll(context);
        if let Some(before) = before {
            add_sample(name, before);
        }
        polled
    })
}

fn is_sampled() -> bool {
    rand::random_ratio(1, SAMPLE)
}

fn add_sample(name: &'static str, before: Duration) {
    let estimate = thread_time().saturating_sub(before) * SAMPLE;
    ::metrics::gauge!(metrics::TASK_CPU, "task" => name).increment(estimate);
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
