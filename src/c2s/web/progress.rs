//! Detects stalled HTTP connections, so that they can be closed to make room for others.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

/// Interval at which the progress of a connection is checked. A connection must transfer at least
/// [`MOVED_BYTES_MIN`] bytes in each interval, which amounts to 1 KiB a second. Both values are unmeasured
/// defaults: even the slowest phones reach that rate, and few lose their network for more than a minute.
const INTERVAL: Duration = Duration::from_secs(60);
const MOVED_BYTES_MIN: u64 = 60 << 10;

/// Maximum number of unsent bytes of a download in the kernel's send buffer. These bytes already
/// count as transferred, so a large buffer would hide a stalled connection.
pub(super) const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Counts what one HTTP connection transfers, to detect whether it makes progress.
#[derive(Debug, Default)]
pub(super) struct HttpProgress {
    bytes: AtomicU64,
    waits_for_server: AtomicBool,
}

impl HttpProgress {
    /// Counts transferred bytes.
    pub(super) fn count_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Sets whether the client is waiting for this node. While the client waits, the connection is
    /// not considered stalled.
    pub(super) fn set_waits_for_server(&self, is_waiting: bool) {
        self.waits_for_server.store(is_waiting, Ordering::Relaxed);
    }

    /// Whether the client is waiting for an answer from this node.
    pub(super) fn waits_for_server(&self) -> bool {
        self.waits_for_server.load(Ordering::Relaxed)
    }

    /// Records that a request was answered. This counts as enough progress for one [`INTERVAL`], so
    /// the connection stays open while it waits for the next request.
    pub(super) fn count_request(&self) {
        self.bytes.fetch_add(MOVED_BYTES_MIN, Ordering::Relaxed);
    }

    /// Waits until the connection has transferred too little during one [`INTERVAL`].
    pub(super) async fn stalled(&self) {
        let mut previous = self.bytes.load(Ordering::Relaxed);
        loop {
            sleep(INTERVAL).await;
            let now = self.bytes.load(Ordering::Relaxed);
            let is_server_busy = self.waits_for_server();
            if !is_server_busy && now.saturating_sub(previous) < MOVED_BYTES_MIN {
                return;
            }
            previous = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfer_without_progress_stalls_after_a_minute() {
        let (progress, begin) = (HttpProgress::default(), Instant::now());
        progress.set_waits_for_server(true);
        assert!(
            timeout(INTERVAL * 5, progress.stalled()).await.is_err(),
            "the client waits for this node"
        );
        progress.set_waits_for_server(false);
        let transfer = async {
            for _ in 0..10 {
                progress.count_bytes(MOVED_BYTES_MIN as usize);
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(transfer, progress.stalled());
        let minutes = begin.elapsed().as_secs() / INTERVAL.as_secs();
        assert!((15..=17).contains(&minutes), "{minutes}");
    }
}
