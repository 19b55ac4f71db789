//! Builders of Tokio runtimes, with the drivers that timers and this crate's sockets need.

use tokio::runtime::Builder;

/// A runtime that runs its tasks on the thread that calls `block_on`.
pub fn current_thread() -> Builder {
    with_drivers(Builder::new_current_thread())
}

/// A runtime with a worker thread for each core.
pub fn multi_thread() -> Builder {
    with_drivers(Builder::new_multi_thread())
}

fn with_drivers(mut builder: Builder) -> Builder {
    if crate::is_simulated() {
        // without the I/O driver an idle thread waits on a futex, which the simulator sees
        builder.enable_time().worker_threads(crate::thread::cores());
    } else {
        builder.enable_all();
    }
    builder
}
