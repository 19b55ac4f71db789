//! Flow control for streams of other servers and components. While the recipients' queues are full,
//! the sender's stream is read slowly. Writing to the stream is not affected.
//! `net::throttled_domains` decides how long the slowdown lasts.

use std::time::Instant;

use crate::net::throttled_domains::THROTTLE_CHECK_INTERVAL;
use crate::router::cluster_backpressure::ClusterBackpressure;
use crate::session_manager::congestion::Congestion;

/// Decides when one stream may be read.
#[derive(Debug, Default)]
pub struct DomainFlowControl {
    backpressure: ClusterBackpressure,
    /// The slowed domain that most recently sent a stanza on this stream. Its slowdown applies to
    /// the whole stream, even if the stream also carries stanzas from other domains. The field
    /// stays set after the slowdown has ended.
    slowed_domain: Option<Box<str>>,
}

impl DomainFlowControl {
    /// Counts a stanza of size `bytes` towards the limits for reading this stream. `domain` is the
    /// sender's domain. If that domain is slowed, its slowdown then applies to this stream.
    pub fn count(&mut self, congestion: &Congestion, domain: &str, bytes: usize) {
        self.backpressure.count(bytes, &congestion.cluster);
        if congestion.throttled_domains.count_bytes(domain, bytes)
            && self.slowed_domain.as_deref() != Some(domain)
        {
            self.slowed_domain = Some(domain.into());
        }
    }

    /// Checks whether reading must pause because the recipients' queues are full. If so, returns
    /// the time at which to check again. Otherwise returns `None`.
    pub fn slowed_until(&self, congestion: &Congestion) -> Option<Instant> {
        congestion.throttled_domains.next_read_at(self.slowed_domain.as_deref()?)
    }

    /// Checks whether reading must pause until other nodes have processed the stream's earlier
    /// stanzas. If so, returns the time at which to check again. Otherwise returns `None`.
    pub fn backpressure_until(&self) -> Option<Instant> {
        self.backpressure.must_pause().then(|| Instant::now() + THROTTLE_CHECK_INTERVAL)
    }
}
