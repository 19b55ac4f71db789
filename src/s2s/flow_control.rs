//! Flow control for an incoming stream from another server. Reading pauses while the peer's domain
//! exceeds its rate limit, or while other nodes are behind in processing the stream's stanzas.
//! Reading slows down while the recipients' queues are full.

use tokio::time::Instant;

use crate::s2s::connection::S2sConnection;
use crate::xmpp::stanza::Stanza;

impl S2sConnection<'_> {
    /// Returns the time until which reading from the stream is paused, or `None` if it is not
    /// paused.
    pub(super) fn read_paused_until(&self) -> Option<Instant> {
        let congested_until =
            self.flow_control.slowed_until(self.listener.modules.router.congestion());
        let rate_limited_until = self.rate_limiter.next_allowed_at();
        if let Some(guard) = &self.registry_entry {
            guard.entry.note_paused(rate_limited_until.is_some());
        }
        self.reverse.note_unread(rate_limited_until.is_some());
        rate_limited_until
            .max(congested_until)
            .max(self.flow_control.backpressure_until())
            .map(Instant::from_std)
    }

    /// Counts a received stanza towards flow control and the rate limit. Its size is taken to be
    /// the number of bytes read since the previous stanza.
    pub(super) fn count_stanza(&mut self, stanza: &Stanza) {
        let bytes = std::mem::take(&mut self.uncounted_bytes);
        let links = &self.listener.modules.links;
        let theirs = stanza.from.as_ref().map_or("", |from| from.domain());
        self.flow_control.count(self.listener.modules.router.congestion(), theirs, bytes);
        let rate = links.trust().config.incoming_rate(theirs);
        if !rate.is_unlimited() {
            self.rate_limiter.count(&links.incoming_rates, (theirs, rate), (bytes, 1));
        }
    }
}
