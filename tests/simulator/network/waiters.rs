//! The tasks and threads that wait for a socket.

use std::task::Waker;
use std::thread::{self, Thread};

use jabiru_host::net::simulated::Wait;

/// Those that wait for one direction of one socket.
#[derive(Default)]
pub(super) struct Waiters {
    /// Only the task that has polled last, as in Tokio.
    task: Option<Waker>,
    threads: Vec<Thread>,
}

impl Waiters {
    /// Returns the waker that this replaces, which must not be dropped under the kernel's lock.
    pub(super) fn add(&mut self, wait: Wait<'_>) -> Option<Waker> {
        if let Wait::Task(waker) = wait {
            return self.task.replace(waker.clone());
        }
        let current = thread::current();
        if self.threads.iter().all(|thread| thread.id() != current.id()) {
            self.threads.push(current);
        }
        None
    }

    /// For a process that ends: none of its code may run, not even a waker's destructor.
    pub(super) fn forget(&mut self) {
        std::mem::forget(self.task.take());
        self.threads.clear();
    }
}

/// Waiters that are woken when the kernel's lock is free again.
#[derive(Default)]
pub(super) struct Wakes(Vec<Waiters>);

impl Wakes {
    pub(super) fn take_from(&mut self, waiters: &mut Waiters) {
        if waiters.task.is_some() || !waiters.threads.is_empty() {
            self.0.push(std::mem::take(waiters));
        }
    }

    pub(super) fn wake(self) {
        for waiters in self.0 {
            if let Some(task) = waiters.task {
                task.wake();
            }
            waiters.threads.iter().for_each(Thread::unpark);
        }
    }
}
