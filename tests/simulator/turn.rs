//! Passes the turn from one thread to the next.
//!
//! Where the processor allows it, one thread of the kernel runs them all, and changes between their
//! [contexts](context). Elsewhere each wakes the next and sleeps, which takes longer than most turns.
//! A run is the same in both ways.

#[cfg(target_arch = "x86_64")]
mod context;

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Release};

use rustix::thread::futex;

/// Where a thread waits for its turn. Each method is called by that thread.
#[derive(Default)]
pub(crate) struct Seat {
    turn: Signal,
    #[cfg(target_arch = "x86_64")]
    context: context::Context,
}

impl Seat {
    /// Waits for the first turn of a thread that the simulation has started.
    pub(crate) fn enter(&'static self) {
        #[cfg(target_arch = "x86_64")]
        if context::is_supported() {
            return self.context.enter();
        }
        self.turn.wait();
    }

    /// Returns when another thread has passed the turn back.
    pub(crate) fn pass_to(&'static self, next: &'static Seat) {
        if std::ptr::eq(self, next) {
            return;
        }
        #[cfg(target_arch = "x86_64")]
        if context::is_supported() {
            return self.context.pass_to(&next.context);
        }
        next.turn.give();
        self.turn.wait();
    }

    /// Ends the last turn. The thread goes on outside the simulation.
    pub(crate) fn leave_to(&'static self, next: &'static Seat) {
        #[cfg(target_arch = "x86_64")]
        if context::is_supported() {
            return self.context.leave_to(&next.context);
        }
        next.turn.give();
    }
}

/// A real futex: rustix calls the kernel itself, not the C library.
#[derive(Default)]
struct Signal(AtomicU32);

impl Signal {
    fn give(&self) {
        self.0.store(1, Release);
        futex::wake(&self.0, futex::Flags::PRIVATE, 1).expect("a valid address");
    }

    fn wait(&self) {
        while self.0.swap(0, Acquire) == 0 {
            // it fails if the signal has just come
            let _ = futex::wait(&self.0, futex::Flags::PRIVATE, 0, None);
        }
    }
}
