//! The direction from this server to the peer on a stream that the peer has opened. It always
//! carries elements that are not stanzas, such as acknowledgements.
//!
//! If the stream is bidirectional (XEP-0288), it can also carry a link (`s2s::manager::link`). A
//! link is a route for this server's stanzas between one pair of domains, with a queue of the
//! stanzas that wait to be sent. To retire a link is to stop adding stanzas to it, so that it can
//! end.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_net::ack_window::AckTooHigh;
use jabiru_net::connection::StreamConnection;
use jabiru_net::outbox::{Outbox, OutboxAction, OutboxItem};
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::debug;
use jabiru_xmpp::domain_pair::DomainPair;
use tokio::time::{sleep, sleep_until};

use crate::manager::link::{S2sLink, S2sLinkProperties};
use crate::manager::link_rate_limiter::S2sLinkRateLimiter;
use crate::manager::links::S2sLinks;
use crate::manager::stream_receipts::StreamReceipts;
use crate::manager::stream_sender::{PeerNotReading, S2sStreamSender};
use crate::manager::transit::TransitToken;

/// Maximum total size in bytes of the non-stanza elements, such as acknowledgements, that are
/// queued for the peer. If this size is exceeded, the stream is closed. This is an unmeasured
/// default.
const PROTOCOL_BYTES_MAX: usize = 64 << 10;

/// The sending side of a stream that the peer has opened. Holds the output for the peer, and the
/// stream's link if there is one.
pub(super) struct ReverseDirection {
    links: Arc<S2sLinks<DeliveryToken>>,
    sender: S2sStreamSender<TransitToken<DeliveryToken>>,
    link: Option<Arc<S2sLink<TransitToken<DeliveryToken>>>>,
    /// The pair of domains for which [`Self::attach_link`] has failed, kept for a retry. The number
    /// is the peer's size limit for stanzas. `None` if there is nothing to retry.
    refused_pair: Option<(DomainPair, usize)>,
    /// Whether the link has stopped accepting new stanzas. Such a link ends once the peer has
    /// received all stanzas that were already sent.
    is_retired: bool,
    rate_limiter: S2sLinkRateLimiter,
}

/// State of a stream whose connection was lost, kept until the peer resumes the stream.
pub(super) struct SuspendedS2sStream {
    /// Number of stanzas received from the peer since stream management was enabled.
    pub(super) handled: u32,
    pub(super) receipts: StreamReceipts,
    /// The direction from this server to the peer, with the stanzas that the peer has not
    /// acknowledged.
    pub(super) reverse: ReverseDirection,
}

/// An event that the task of the stream must handle.
pub(super) enum ReverseEvent {
    /// Stanzas from the link's queue, to be written now.
    ///
    /// The list is empty if the event only reports the end of a pause for the outgoing rate limit.
    Stanzas(VecDeque<OutboxItem<TransitToken<DeliveryToken>>>),
    /// The link has to end, for example because another node has a link for the same domains. The
    /// stream stays open.
    Retire,
    /// The peer has not acknowledged stanzas within the time limit.
    AckMissing,
}

impl ReverseDirection {
    pub(super) fn new(links: &Arc<S2sLinks<DeliveryToken>>) -> Self {
        let sender = S2sStreamSender::new(PROTOCOL_BYTES_MAX);
        let (links, rate_limiter) = (Arc::clone(links), S2sLinkRateLimiter::default());
        Self { links, sender, link: None, refused_pair: None, is_retired: false, rate_limiter }
    }

    /// The queue of output that waits to be written to the connection.
    pub(super) fn outbox(&self) -> &Outbox<TransitToken<DeliveryToken>> {
        self.sender.outbox()
    }

    /// Sends an element that is not a stanza, such as an acknowledgement.
    ///
    /// # Errors
    /// [`PeerNotReading`] if the peer does not read.
    pub(super) fn send_element(&self, bytes: Bytes) -> Result<(), PeerNotReading> {
        self.sender.send_element(bytes)
    }

    /// Attaches a link to this stream, so that the stream carries this server's stanzas to the
    /// peer. Called once the pair of domains is authenticated and the peer has agreed to receive
    /// stanzas.
    ///
    /// Returns `false`, and attaches no link, in these cases:
    /// - This node already has a link for the pair.
    /// - This node is stopping.
    /// - Other nodes already have the maximum number of links for the pair.
    pub(super) fn attach_link(&mut self, pair: &DomainPair, properties: S2sLinkProperties) -> bool {
        let stanza_bytes_max = properties.stanza_bytes_max;
        self.link = self.links.adopt_incoming_stream(pair, properties);
        match &self.link {
            Some(link) => {
                self.sender.allow_stanzas(link.outbox.bytes_max());
                let config = &self.links.trust().config;
                self.rate_limiter =
                    S2sLinkRateLimiter::new(config.outgoing_rate(pair.theirs.as_str()));
            }
            None => self.refused_pair = Some((pair.clone(), stanza_bytes_max)),
        }
        self.link.is_some()
    }

    /// Takes the values that a failed [`Self::attach_link`] has saved for a retry. The `usize` is
    /// the size in bytes of the largest stanza that the peer accepts. Returns `None` if there is
    /// nothing to retry.
    pub(super) fn take_refused_pair(&mut self) -> Option<(DomainPair, usize)> {
        self.refused_pair.take()
    }

    /// Takes over the link and the unacknowledged stanzas of `suspended`, the stream that the peer
    /// is resuming. `h` is the number of stanzas that the peer has received on that stream.
    ///
    /// # Errors
    /// [`AckTooHigh`] if the peer acknowledges more than was sent.
    pub(super) fn resume(
        &mut self,
        mut suspended: ReverseDirection,
        h: u32,
    ) -> Result<(), AckTooHigh> {
        if let Some(link) = suspended.link.take() {
            self.sender.allow_stanzas(link.outbox.bytes_max());
            (self.link, self.is_retired) = (Some(link), suspended.is_retired);
            self.rate_limiter = std::mem::take(&mut suspended.rate_limiter);
        }
        let window = suspended.sender.take_window().unwrap_or_default();
        self.sender.resume(window, h)?;
        self.end_if_done();
        Ok(())
    }

    /// The link, if the stream carries one.
    pub(super) fn link(&self) -> Option<Arc<S2sLink<TransitToken<DeliveryToken>>>> {
        self.link.clone()
    }

    /// Counts a stanza from the peer in the link's statistics, if the stream carries a link.
    pub(super) fn note_stanza(&self) {
        if let Some(link) = &self.link {
            link.note_stanza();
        }
    }

    /// Records whether the stream is left unread at the moment because of the incoming rate limit.
    /// The value is only shown to operators, in the link's status.
    pub(super) fn note_unread(&self, is_unread: bool) {
        if let Some(link) = &self.link {
            link.note_read_paused(is_unread);
        }
    }

    /// Records whether this server has paused reading from the stream, for any reason. During a
    /// pause, the wait for the peer's acknowledgements does not time out.
    pub(super) fn note_reading_paused(&mut self, is_paused: bool) {
        self.sender.note_reading_paused(is_paused);
    }

    /// Starts counting outgoing stanzas for stream management (XEP-0198). The peer starts its own
    /// count at the same point in the stream.
    pub(super) fn enable_counting(&mut self) {
        self.sender.enable_acks();
    }

    /// Number of stanzas sent to the peer since stream management was enabled, or 0 if it is not
    /// enabled.
    pub(super) fn sent(&self) -> u32 {
        self.sender.sent()
    }

    /// Handles the peer's acknowledgement of `h` stanzas. Returns `true` if this has ended the
    /// link, which happens when the link is retired and all of its stanzas are acknowledged.
    ///
    /// # Errors
    /// [`AckTooHigh`] if `h` exceeds the number of sent stanzas.
    pub(super) fn acknowledge(&mut self, h: u32) -> Result<bool, AckTooHigh> {
        self.sender.acknowledge(h)?;
        Ok(self.end_if_done())
    }

    /// Waits for the next event. Never returns if the stream carries no link. Safe to cancel.
    pub(super) async fn next(&self) -> ReverseEvent {
        let Some(link) = self.link.as_ref() else { return pending().await };
        let ack_timeout = self.links.trust().config.write_timeout.get();
        let ack_missing = async {
            match self.sender.waiting_for_ack_since() {
                Some(since) => sleep(ack_timeout.saturating_sub(since.elapsed())).await,
                None => pending().await,
            }
        };
        let paused_until = self.rate_limiter.write_paused_until(link).filter(|_| !self.is_retired);
        let pause_over = async {
            match paused_until {
                Some(until) => sleep_until(until.into()).await,
                None => pending().await,
            }
        };
        let has_capacity = !self.is_retired
            && paused_until.is_none()
            && self.sender.has_capacity(link.outbox.bytes_max());
        let (mut stanzas, stanzas_max) = (VecDeque::new(), self.rate_limiter.stanzas_max());
        let take_stanzas = poll_fn(|cx| link.outbox.poll_take(cx, &mut stanzas, stanzas_max));
        tokio::select! {
            action = take_stanzas, if has_capacity => match action {
                OutboxAction::Write => ReverseEvent::Stanzas(stanzas),
                OutboxAction::Finish(_) => ReverseEvent::Retire,
            },
            () = pause_over => ReverseEvent::Stanzas(VecDeque::new()),
            () = link.close_signal.notified(), if !self.is_retired => ReverseEvent::Retire,
            () = ack_missing => ReverseEvent::AckMissing,
        }
    }

    /// Sends stanzas that were taken from the link's queue. Counts them towards the outgoing rate
    /// limit for the peer's domain.
    pub(super) fn send_stanzas(
        &mut self,
        stanzas: VecDeque<OutboxItem<TransitToken<DeliveryToken>>>,
    ) {
        if let Some(link) = &self.link {
            self.rate_limiter.count_stanzas(
                &self.links.outgoing_rates,
                link.pair.theirs.as_str(),
                &stanzas,
            );
        }
        self.sender.send_stanzas(stanzas);
    }

    /// Retires the link, and moves the stanzas that remain in its queue to the stream's outbox.
    /// Does nothing if the link is already retired.
    pub(super) fn send_remaining(&mut self) {
        let Some(link) = self.link.as_ref().filter(|_| !self.is_retired) else { return };
        self.is_retired = true;
        self.links.drain_adopted_link(link);
        let remaining = link.outbox.close();
        self.sender.send_stanzas(remaining);
    }

    /// Retires the link and sends the stanzas that remain in its queue. The link ends as soon as
    /// the peer has received them. Returns `true` if the link has ended during this call.
    ///
    /// # Errors
    /// Errors of the socket; the connection cannot be used afterwards.
    pub(super) async fn retire_link(
        &mut self,
        connection: &mut StreamConnection<TransitToken<DeliveryToken>>,
    ) -> io::Result<bool> {
        self.send_remaining();
        if !self.sender.has_acks() {
            // without acknowledgements, stanzas count as received when they are written
            connection.flush(self.sender.outbox()).await?;
        }
        Ok(self.end_if_done())
    }

    fn end_if_done(&mut self) -> bool {
        if !self.is_retired || !self.sender.is_acknowledged() {
            return false;
        }
        let Some(link) = self.link.take() else { return false };
        debug!(theirs = %link.pair.theirs, "a link on an incoming stream has ended");
        self.links.remove_adopted_link(&link, Vec::new());
        true
    }

    /// Ends the stream. The queued elements are written first, followed by `last_bytes`.
    pub(super) fn finish(&self, last_bytes: Bytes) {
        self.sender.outbox().finish(last_bytes);
    }

    /// Ends the stream with `last_bytes`, after the peer has closed its side.
    ///
    /// What happens to the output that is still queued depends on the stream:
    /// - If it carries a link, the output is returned unwritten, so that its stanzas can be
    ///   rerouted.
    /// - If not, the output stays queued ahead of `last_bytes`, and the returned list is empty.
    pub(super) fn abort(&self, last_bytes: Bytes) -> Vec<OutboxItem<TransitToken<DeliveryToken>>> {
        match &self.link {
            Some(_) => self.sender.outbox().abort(last_bytes),
            None => {
                self.finish(last_bytes);
                Vec::new()
            }
        }
    }

    /// Retires the link without sending the stanzas that remain in its queue. They stay there until
    /// the stream has ended, and are then rerouted.
    pub(super) fn stop_sending(&mut self) {
        if let Some(link) = self.link.as_ref().filter(|_| !self.is_retired) {
            self.is_retired = true;
            self.links.drain_adopted_link(link);
        }
    }

    /// Ends the link after the stream has ended. `unwritten` are the elements that were taken from
    /// the outbox and not written. Stanzas that the peer may not have received are routed again.
    pub(super) fn end(&mut self, unwritten: Vec<OutboxItem<TransitToken<DeliveryToken>>>) {
        let undelivered = self.sender.take_undelivered(unwritten);
        if let Some(link) = self.link.take() {
            self.links.remove_adopted_link(&link, undelivered);
        }
    }
}

impl Drop for ReverseDirection {
    /// If a stream is dropped, its undelivered stanzas are routed again.
    fn drop(&mut self) {
        self.end(Vec::new());
    }
}
