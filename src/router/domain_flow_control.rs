//! Flow control for streams of other servers and components: while the recipients' queues are full,
//! a stream is read slowly, and still written to. `net::throttled_domains` decides for how long.

use std::time::Instant;

use crate::net::throttled_domains::THROTTLE_CHECK_INTERVAL;
use crate::router::cluster_backpressure::ClusterBackpressure;
use crate::session_manager::congestion::Congestion;

/// Decides when one stream may be read.
#[derive(Debug, Default)]
pub struct DomainFlowControl {
    backpressure: ClusterBackpressure,
    /// The domain whose stanzas have filled recipients' queues, so that this stream is read slowly.
    /// If there are several such domains, the one whose stanza arrived last. `None`: there is none.
    slowed_domain: Option<Box<str>>,
}

impl DomainFlowControl {
    /// Counts a stanza of this size from a sender in `domain`.
    pub fn count(&mut self, congestion: &Congestion, domain: &str, bytes: usize) {
        self.backpressure.count(bytes, &congestion.cluster);
        if congestion.throttled_domains.count_bytes(domain, bytes)
            && self.slowed_domain.as_deref() != Some(domain)
        {
            self.slowed_domain = Some(domain.into());
        }
    }

    /// Until when the stream must not be read, because recipients' queues are full. `None`: the
    /// stream may be read at once.
    pub fn slowed_until(&self, congestion: &Congestion) -> Option<Instant> {
        congestion.throttled_domains.next_read_at(self.slowed_domain.as_deref()?)
    }

    /// Until when the stream must not be read, because other nodes have not processed its earlier
    /// stanzas yet. The caller must then call this method again, because the pause may have to
    /// continue. `None`: the stream may be read at once.
    pub fn backpressure_until(&self) -> Option<Instant> {
        self.backpressure.must_pause().then(|| Instant::now() + THROTTLE_CHECK_INTERVAL)
    }
}
