//! Estimates the CPU time of a task, for the metric [`metrics::TASK_CPU`]. Reading a thread's CPU
//! time is a system call, so only a random sample of the task's polls is measured.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::{Duration, Instant};

use jabiru_host::time::thread_cpu_time;

use crate::metrics;

/// One of this many polls is measured.
const SAMPLE: u32 = 64;

/// If reading the CPU time takes longer, other threads have run meanwhile.
const READ_TIME_MAX: Duration = Duration::from_micros(100);

/// Runs `task`, and counts its CPU time under `name`.
pub(crate) fn measured<T>(
    name: &'static str,
    mut task: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = T> {
    // the number of polls that the next sample stands for
    let mut weight = 0;
    poll_fn(move |context| {
        let before = begin_sample(&mut weight);
        let polled = task.as_mut().poll(context);
        if let Some(before) = before {
            add_sample(name, before, std::mem::take(&mut weight));
        }
        polled
    })
}

/// Returns the thread's CPU time if the next poll is to be measured.
fn begin_sample(weight: &mut u32) -> Option<Duration> {
    if !rand::random_ratio(1, SAMPLE) {
        return None;
    }
    *weight = weight.saturating_add(SAMPLE);
    // The call makes Linux notice that the thread has had its share of a busy core. The threads that
    // then run give the task more work than its other polls find, so such a poll is no sample.
    let (start, time) = (Instant::now(), thread_cpu_time());
    (start.elapsed() <= READ_TIME_MAX).then_some(time)
}

fn add_sample(name: &'static str, before: Duration, weight: u32) {
    let estimate = thread_cpu_time().saturating_sub(before) * weight;
    ::metrics::gauge!(metrics::TASK_CPU, "task" => name).increment(estimate);
}
