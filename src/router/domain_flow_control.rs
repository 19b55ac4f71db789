//! Flow control for streams of other servers and components. While the recipients' queues are full,
//! the sender's stream is read slowly. Writing to the stream is not affected.
//! `net::throttled_domains` decides how long the slowdown lasts.

use std::time::Instant;

use jabiru_net::throttled_domains::THROTTLE_CHECK_INTERVAL;
use jabiru_session_manager::congestion::Congestion;

use crate::cluster_backpressure::ClusterBackpressure;

/// Decides when one stream may be read.
#[derive(Debug, Default)]
pub struct DomainFlowControl {
    backpressure: ClusterBackpressure,
    /// The domain of the last sender on this stream that had to be slowed down, because its
    /// recipients' queues were full. Each pause for that domain holds up the whole stream,
    /// including stanzas from other domains.
    slowed_domain: Option<Box<str>>,
}

impl DomainFlowControl {
    /// Counts a stanza of size `bytes` towards the limits for reading this stream. `domain` is the
    /// sender's domain. If senders of that domain must be slowed down, this stream is read slowly.
    pub fn count(&mut self, congestion: &Congestion, domain: &str, bytes: usize) {
        self.backpressure.count(bytes, &congestion.cluster);
        if congestion.throttled_domains.count_bytes(domain, bytes)
            && self.slowed_domain.as_deref() != Some(domain)
        {
            self.slowed_domain = Some(domain.into());
        }
    }

    /// If reading must pause because the recipients' queues are full, returns when to check again.
    pub fn slowed_until(&self, congestion: &Congestion) -> Option<Instant> {
        congestion.throttled_domains.next_read_at(self.slowed_domain.as_deref()?)
    }

    /// Checks whether reading must pause because other nodes are behind in processing this stream's
    /// stanzas. If so, returns the time at which to check again. Otherwise returns `None`.
    pub fn backpressure_until(&self) -> Option<Instant> {
        self.backpressure.must_pause().then(|| Instant::now() + THROTTLE_CHECK_INTERVAL)
    }
}
