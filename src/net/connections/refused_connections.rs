//! Counts refused connections, and logs their number at intervals.

use std::fmt::Display;
use std::net::SocketAddr;

use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::metrics;
use jabiru_util::{debug, warn};
use parking_lot::Mutex;

/// Counts the refused connections of one listener in a metric, and logs them at a limited rate.
#[derive(Debug)]
pub struct RefusedConnections {
    /// The kind of peers in log messages, for example `clients`.
    peer_kind: &'static str,
    metric: &'static str,
    log_limiter: Mutex<LogRateLimiter>,
}

impl RefusedConnections {
    /// Creates the counter of a listener. `metric` is the name of the metric that counts refused
    /// connections by reason.
    pub fn new(peer_kind: &'static str, metric: &'static str) -> Self {
        Self { peer_kind, metric, log_limiter: Mutex::default() }
    }

    /// Counts a refused connection. `reason` is for the metric, `error` for the log.
    pub fn record(&self, reason: &'static str, address: SocketAddr, error: &dyn Display) {
        metrics::count(self.metric, reason);
        debug!(whose = self.peer_kind, %address, %error, "connection refused");
        let mut log_limiter = self.log_limiter.lock();
        if let Some(count) = log_limiter.record_event() {
            warn!(
                whose = self.peer_kind,
                count,
                last = %address,
                %error,
                "connections were refused"
            );
        }
    }
}
