//! The shutdown signal of the process. One sender gives it, and many tasks wait for it.
//!
//! Each task finishes its own work and then drops its [`ShutdownWatch`]. The [`ShutdownTrigger`]
//! waits until all of these are dropped.

use std::time::Duration;

use tokio::sync::{mpsc, watch};

/// Gives the shutdown signal. Held by the code that may end the process.
#[derive(Debug)]
pub struct ShutdownTrigger {
    signal: watch::Sender<bool>,
    /// Yields `None` when the last [`ShutdownWatch`] has been dropped.
    watches_dropped: mpsc::Receiver<()>,
}

/// Receives the shutdown signal. Held by each task that has work to finish before the process ends.
#[derive(Debug, Clone)]
pub struct ShutdownWatch {
    signal: watch::Receiver<bool>,
    _alive: mpsc::Sender<()>,
}

/// Whether all tasks finished in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownResult {
    /// All tasks have finished.
    Finished,
    /// The deadline has passed, and some tasks have not finished.
    TimedOut,
}

/// Creates both ends of the signal. Clone the [`ShutdownWatch`] for each task.
pub fn shutdown_channel() -> (ShutdownTrigger, ShutdownWatch) {
    let (sender, receiver) = watch::channel(false);
    let (alive, watches_dropped) = mpsc::channel(1);
    (
        ShutdownTrigger { signal: sender, watches_dropped },
        ShutdownWatch { signal: receiver, _alive: alive },
    )
}

impl ShutdownTrigger {
    /// Gives the signal, and waits until all tasks have dropped their [`ShutdownWatch`], but no
    /// longer than `deadline`.
    pub async fn drain(mut self, deadline: Duration) -> ShutdownResult {
        self.signal.send_replace(true);
        match tokio::time::timeout(deadline, self.watches_dropped.recv()).await {
            Ok(_) => ShutdownResult::Finished,
            Err(_) => ShutdownResult::TimedOut,
        }
    }
}

impl ShutdownWatch {
    /// Waits for the signal. Also returns if the trigger was dropped, because then the signal can
    /// no longer be given.
    pub async fn started(&mut self) {
        // the error means that the trigger is gone, which has the same effect
        let _ = self.signal.wait_for(|draining| *draining).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_trigger_waits_for_the_last_watcher() {
        let (trigger, watch) = shutdown_channel();
        let mut second = watch.clone();
        let watcher = tokio::spawn(async move { second.started().await });
        drop(watch);
        assert_eq!(trigger.drain(Duration::from_secs(60)).await, ShutdownResult::Finished);
        watcher.await.expect("the watcher ends");
    }

    #[tokio::test(start_paused = true)]
    async fn drain_times_out_if_a_watcher_does_not_end() {
        let (trigger, watch) = shutdown_channel();
        assert_eq!(trigger.drain(Duration::from_secs(1)).await, ShutdownResult::TimedOut);
        drop(watch);
    }
}
