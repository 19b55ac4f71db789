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
    let mut choice = PollChoice::default();
    // the number of polls that the next sample stands for
    let mut weight = 0;
    poll_fn(move |context| {
        let before = if choice.is_next_chosen() { begin_sample(&mut weight) } else { None };
        let polled = task.as_mut().poll(context);
        if let Some(before) = before {
            add_sample(name, before, std::mem::take(&mut weight));
        }
        polled
    })
}

/// Chooses one of each [`SAMPLE`] consecutive polls, with one random number for all of them.
#[derive(Default)]
struct PollChoice {
    left: u32,
    chosen: u32,
}

impl PollChoice {
    #[inline]
    fn is_next_chosen(&mut self) -> bool {
        if self.left == 0 {
            self.choose();
        }
        self.left -= 1;
        self.left == self.chosen
    }

    #[cold]
    fn choose(&mut self) {
        self.left = SAMPLE;
        self.chosen = rand::random_range(0..SAMPLE);
    }
}

/// Returns the thread's CPU time, unless the next poll is unfit as a sample.
fn begin_sample(weight: &mut u32) -> Option<Duration> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_poll_of_each_group_is_chosen() {
        let mut choice = PollChoice::default();
        for _ in 0..100 {
            assert_eq!((0..SAMPLE).filter(|_| choice.is_next_chosen()).count(), 1);
        }
    }
}
