//! Hashes the passwords of imported accounts, with one thread per CPU core. More threads would not
//! be faster, and would take CPU time from connected clients. Each thread takes its next password
//! directly from a queue, so it never waits for the async runtime.
//!
//! Hashing the passwords that the old server has stored as plain text takes most of an import's time.
//! `[sasl] iterations = 4096` more than halves that time, but makes stolen hashes easier to crack.

use std::collections::VecDeque;

use jabiru_host::process::ProcessLocal;
use jabiru_host::thread::spawn_blocking;
use jabiru_util::supervision::catch_panic;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The passwords that are waiting to be hashed. The queue needs no size limit, because only a
/// limited number of import commands run at once, each with a limited number of accounts.
static QUEUE: ProcessLocal<Mutex<HashingQueue>> = ProcessLocal::new(Mutex::default);

static THREADS_MAX: ProcessLocal<usize> = ProcessLocal::new(jabiru_host::thread::cores);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct HashingQueue {
    jobs: VecDeque<Job>,
    /// Number of threads that work on the queue.
    thread_count: usize,
}

fn lock() -> MutexGuard<'static, HashingQueue> {
    QUEUE.lock()
}

/// Runs `hash` on one of the hashing threads, and returns its result. Returns `None` if `hash`
/// panics.
pub(crate) async fn run<T: Send + 'static>(hash: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    let job: Job = Box::new(move || {
        if !sender.is_closed() {
            // fails if the request has ended in the meantime
            let _ = sender.send(hash());
        }
    });
    if add(job) {
        spawn_blocking(work);
    }
    receiver.await.ok()
}

/// Queues a job. Returns `true` if the caller must start another thread, which runs [`work`].
fn add(job: Job) -> bool {
    let mut queue = lock();
    queue.jobs.push_back(job);
    let needs_thread = queue.thread_count < *THREADS_MAX;
    queue.thread_count += usize::from(needs_thread);
    needs_thread
}

/// Runs queued jobs one after the other, until the queue is empty.
fn work() {
    while let Some(job) = next() {
        // the caller of `run` notices a panic, because the job drops its sender
        let _ = catch_panic(job);
    }
}

fn next() -> Option<Job> {
    let mut queue = lock();
    let job = queue.jobs.pop_front();
    queue.thread_count -= usize::from(job.is_none());
    job
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_passwords_are_hashed_although_one_panics() {
        let mut running = tokio::task::JoinSet::new();
        for number in 0..100 {
            running.spawn(run(move || {
                assert!(number != 7, "on purpose");
                number
            }));
        }
        let mut results: Vec<Option<i32>> = running.join_all().await;
        results.sort_unstable();
        let expected = (0..100).filter(|number| *number != 7).map(Some);
        assert_eq!(results, [None].into_iter().chain(expected).collect::<Vec<_>>());
        assert_eq!(run(|| "the next one").await, Some("the next one"));
    }
}
