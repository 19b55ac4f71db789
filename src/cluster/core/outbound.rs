//! Queue of envelopes (numbered messages) to one peer node. The peer acknowledges an envelope in
//! two stages: as received, and later as processed. An envelope stays in the queue until it is
//! processed. If the peer is lost first, the envelope is returned to the module that sent it.
//!
//! The path to the peer is a direct link, or leads through a third node. When envelopes may have
//! been lost on the path, the first unreceived envelope is sent again on its own, as a probe. The
//! peer's answer shows which envelopes have arrived.
//!
//! The rules are in `reliable_delivery`, and the receiving side is in `inbound`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::envelope_token::EnvelopeToken;
use crate::frame::{Envelope, EnvelopeAck};
use crate::support::moment::Moment;

/// Maximum number of envelopes in flight, that is, sent but not yet confirmed as received. Further
/// envelopes wait in the queue. This is an unmeasured default. The peer confirms receipt within 25
/// ms, so this limit allows about 320,000 envelopes a second.
const WINDOW: u64 = 8_192;

/// Most entries that are allocated in advance for the envelopes that one acknowledgement ends.
/// Unmeasured default.
const RESERVED_MAX: usize = 128;

/// Room for more listed envelopes than this is freed when a backlog has gone. Unmeasured default.
const CAPACITY_KEPT: usize = 8_192;

/// Queue of the envelopes that a peer has not yet acknowledged as processed. It also records which
/// of them were sent and received. A restarted peer gets a new queue.
#[derive(Debug)]
pub(crate) struct OutboundEnvelopes {
    /// Number that the next queued envelope gets.
    next: u64,
    /// All envelopes that the peer has not acknowledged as processed, by number.
    envelopes: BTreeMap<u64, QueuedEnvelope>,
    /// The greatest [`EnvelopeAck::known_until`] so far.
    known_until: u64,
    /// The keys of `envelopes` up to `known_until`, ascending. Each acknowledgement is compared
    /// with them. There may be thousands, which are slow to read from the tree.
    listed: Vec<u64>,
    /// Total size of the payloads in `envelopes`, in bytes.
    bytes: usize,
    /// The peer is known to have received all envelopes up to this number.
    received: u64,
    /// Envelope number after which sending continues. All envelopes up to this number were sent on
    /// the current path, or confirmed as received. Never less than `received`.
    written: u64,
    /// The highest envelope number that was ever written, on any path. Later envelopes cannot have
    /// reached the peer.
    ever_written: u64,
    /// Time at which the latest probe was sent, or `None` if no probe is awaiting an answer. While
    /// a probe is unanswered, this node does not know what the peer has received, and writes no
    /// other envelopes.
    probed_at: Option<Moment>,
    /// Time of the last progress: this node sent an envelope, or the peer confirmed receipt of
    /// further envelopes. The delay before this node sends a probe counts from this time.
    progress_at: Moment,
    /// How long envelopes have been waiting without the peer confirming receipt of any.
    ///
    /// Each periodic check adds the time since the previous check. Each addition is capped, so that
    /// a stall of this process is not blamed on the peer.
    head_age: Duration,
    /// Whether the queue was blocked at the last periodic check. A queue is blocked if it has made
    /// no progress for the time `CoreSettings::blocked_after`.
    pub(crate) is_blocked: bool,
}

/// An envelope in the queue to a peer.
#[derive(Debug)]
pub(crate) struct QueuedEnvelope {
    pub(crate) body: Bytes,
    /// Token through which the sending module learns what happens to the envelope.
    pub(crate) token: EnvelopeToken,
}

impl QueuedEnvelope {
    /// Whether this envelope is an empty placeholder. When an envelope proves too large to send, a
    /// placeholder takes its number, so that the numbering has no gap.
    fn is_void(&self) -> bool {
        self.body.is_empty()
    }
}

/// Limits of the queue to one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EnvelopeQueueLimits {
    pub(crate) bytes_max: usize,
    pub(crate) count_max: usize,
}

impl OutboundEnvelopes {
    pub(crate) fn new(now: Moment) -> OutboundEnvelopes {
        let last = now.micros();
        OutboundEnvelopes {
            next: last.saturating_add(1),
            envelopes: BTreeMap::new(),
            known_until: last,
            listed: Vec::new(),
            bytes: 0,
            received: last,
            written: last,
            ever_written: last,
            probed_at: None,
            progress_at: now,
            head_age: Duration::ZERO,
            is_blocked: false,
        }
    }

    /// Queues an envelope; returns it as an error if the queue is full.
    pub(crate) fn push(
        &mut self,
        envelope: QueuedEnvelope,
        limits: EnvelopeQueueLimits,
    ) -> Result<(), QueuedEnvelope> {
        let full = self.bytes.saturating_add(envelope.body.len()) > limits.bytes_max
            || self.envelopes.len() >= limits.count_max;
        if full && !envelope.token.has_own_limit() {
            return Err(envelope);
        }
        self.bytes += envelope.body.len();
        self.envelopes.insert(self.next, envelope);
        self.next = self.next.saturating_add(1);
        Ok(())
    }

    /// Removes and returns the envelope with this number, because it is too large for a frame. An
    /// empty envelope takes its place, since the peer does not accept a gap in the numbers. Returns
    /// `None` if the envelope is no longer in the queue.
    pub(super) fn take_oversized(&mut self, number: u64) -> Option<QueuedEnvelope> {
        let envelope = self.envelopes.get_mut(&number).filter(|envelope| !envelope.is_void())?;
        self.bytes -= envelope.body.len();
        Some(std::mem::replace(
            envelope,
            QueuedEnvelope { body: Bytes::new(), token: EnvelopeToken::default() },
        ))
    }

    /// Adds `step` to the time spent waiting for the peer's next confirmation of receipt, and
    /// returns the total. If nothing is unconfirmed, resets the time and returns `None`.
    pub(super) fn age_head(&mut self, step: Duration) -> Option<Duration> {
        self.head_age = match self.is_all_received() {
            true => Duration::ZERO,
            false => self.head_age.saturating_add(step),
        };
        self.blocked_for()
    }

    /// How long this queue has made no progress, or `None` if the peer has received all envelopes.
    pub(crate) fn blocked_for(&self) -> Option<Duration> {
        (!self.is_all_received()).then_some(self.head_age)
    }

    /// Whether this queue needs no further periodic checks. True if the peer has received all
    /// envelopes, and the queue no longer counts as waiting or blocked.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_all_received() && self.head_age.is_zero() && !self.is_blocked
    }

    /// Whether the peer has received all envelopes.
    fn is_all_received(&self) -> bool {
        self.last_unreceived().is_none()
    }

    pub(crate) fn token(&self, number: u64) -> Option<&EnvelopeToken> {
        self.envelopes.get(&number).map(|envelope| &envelope.token)
    }

    /// Number of the last envelope, unless the peer has confirmed its receipt.
    pub(super) fn last_unreceived(&self) -> Option<u64> {
        self.envelopes.last_key_value().map(|(last, _)| *last).filter(|last| *last > self.received)
    }

    /// Number of envelopes whose receipt the peer has not confirmed.
    ///
    /// Envelopes that are received but still unprocessed are not counted. This node and the peer
    /// each have a copy of those, so they are lost only if both nodes die.
    pub(super) fn unreceived(&self) -> usize {
        self.envelopes.range(self.received.saturating_add(1)..).count()
    }

    /// Whether there are envelopes to write now on the current path.
    pub(super) fn has_due(&self) -> bool {
        self.probed_at.is_none() && self.written < self.last_in_window()
    }

    /// The highest envelope number that may be written now. Later envelopes must wait until the
    /// peer confirms receipt of earlier ones.
    fn last_in_window(&self) -> u64 {
        self.next.saturating_sub(1).min(self.received.saturating_add(WINDOW))
    }

    /// Returns the envelopes to write now on the current path, and marks them as written.
    pub(crate) fn due(&mut self, now: Moment) -> Option<impl Iterator<Item = Envelope>> {
        if !self.has_due() {
            return None;
        }
        let first = self.written.saturating_add(1);
        let last = self.last_in_window();
        let base = self.base();
        self.written = last;
        self.ever_written = self.ever_written.max(last);
        self.progress_at = now;
        Some(self.envelopes.range(first..=last).map(move |(number, envelope)| Envelope {
            number: *number,
            base,
            body: envelope.body.clone(),
        }))
    }

    /// Restarts sending on a new path. Envelopes that were written on the old path may have been
    /// lost, so this method returns the first unreceived envelope for the caller to send as a
    /// probe. Returns `None` if the peer has received all envelopes.
    pub(crate) fn path_changed(&mut self, now: Moment) -> Option<Envelope> {
        self.written = self.received;
        self.probed_at = None;
        self.probe(now)
    }

    /// Returns an envelope to send as a probe, if one is needed. Call this method regularly.
    ///
    /// The queue is stuck if no envelope has been sent or acknowledged as received for the time
    /// `probe_after`. A stuck queue needs a probe in either of two cases:
    ///
    /// - An earlier probe is still unanswered.
    /// - The path can lose envelopes (`lossy`), and a sent envelope is not yet acknowledged as
    ///   received.
    pub(crate) fn tick(
        &mut self,
        now: Moment,
        probe_after: Duration,
        lossy: bool,
    ) -> Option<Envelope> {
        let unsure = lossy && self.received < self.written;
        let waits = self.probed_at.is_some() || unsure;
        let due = waits && now.since(self.progress_at) >= probe_after;
        if due { self.probe(now) } else { None }
    }

    /// Processes an acknowledgement from the peer. If the peer reports that it has missed an
    /// envelope, this method may return an envelope to send again as a probe. The payloads and
    /// tokens of the envelopes that the peer has processed are moved to `processed`.
    ///
    /// Call [`Self::due`] afterwards, because the acknowledgement may allow more envelopes to be
    /// sent.
    pub(super) fn handle_ack(
        &mut self,
        now: Moment,
        ack: &EnvelopeAck,
        is_within_zone: bool,
        processed: &mut Vec<(Bytes, EnvelopeToken)>,
    ) -> Option<Envelope> {
        if ack.received >= self.next || ack.known_until > ack.received {
            return None;
        }
        self.take_processed(ack, processed);
        let progress = ack.received > self.received;
        if progress {
            let arrived = self.envelopes.range(self.received.saturating_add(1)..=ack.received);
            arrived.for_each(|(_, envelope)| envelope.token.notify_copied(is_within_zone));
            self.received = ack.received;
            self.written = self.written.max(self.received);
            self.progress_at = now;
            self.head_age = Duration::ZERO;
        }
        if progress && self.probed_at.take().is_some() {
            self.written = self.received;
        }
        let must_probe = ack.missed && self.probed_at.is_none() && self.received < self.written;
        if must_probe { self.probe(now) } else { None }
    }

    /// Removes and returns all envelopes in order, each with a flag. The flag is `true` if the
    /// envelope was sent at least once, so that the peer may have processed it. The numbers of the
    /// removed envelopes are not used again.
    pub(super) fn take_back(&mut self) -> Vec<(QueuedEnvelope, bool)> {
        let (last, sent) = (self.next.saturating_sub(1), self.ever_written);
        self.received = last;
        self.written = last;
        self.probed_at = None;
        self.bytes = 0;
        self.listed = Vec::new();
        let envelopes = std::mem::take(&mut self.envelopes).into_iter();
        // an empty envelope is the placeholder of one that was returned earlier
        let envelopes = envelopes.filter(|(_, envelope)| !envelope.is_void());
        envelopes.map(|(number, envelope)| (envelope, number <= sent)).collect()
    }

    fn probe(&mut self, now: Moment) -> Option<Envelope> {
        let base = self.base();
        let unreceived = self.envelopes.range(self.received.saturating_add(1)..);
        let Some((number, envelope)) = unreceived.into_iter().next() else {
            self.probed_at = None;
            return None;
        };
        self.probed_at = Some(now);
        self.progress_at = now;
        self.ever_written = self.ever_written.max(*number);
        Some(Envelope { number: *number, base, body: envelope.body.clone() })
    }

    fn take_processed(&mut self, ack: &EnvelopeAck, processed: &mut Vec<(Bytes, EnvelopeToken)>) {
        // must be called with ascending numbers
        let mut unprocessed = ack.unprocessed.iter().copied().peekable();
        let mut is_processed = |number: u64| {
            while unprocessed.next_if(|other| *other < number).is_some() {}
            number <= ack.known_until && unprocessed.peek() != Some(&number)
        };
        let expected = self.envelopes.len().saturating_sub(ack.unprocessed.len()).min(RESERVED_MAX);
        let mut take = |envelope: QueuedEnvelope| {
            if processed.is_empty() {
                processed.reserve(expected);
            }
            self.bytes -= envelope.body.len();
            processed.push((envelope.body, envelope.token));
        };
        for number in self.listed.extract_if(.., |number| is_processed(*number)) {
            if let Some(envelope) = self.envelopes.remove(&number) {
                take(envelope);
            }
        }
        if ack.known_until > self.known_until {
            let is_ended = |number: &u64, _: &mut QueuedEnvelope| {
                if is_processed(*number) {
                    return true;
                }
                self.listed.push(*number);
                false
            };
            let first = self.known_until + 1;
            for (_, envelope) in self.envelopes.extract_if(first..=ack.known_until, is_ended) {
                take(envelope);
            }
            self.known_until = ack.known_until;
        }
        if self.listed.len() < CAPACITY_KEPT / 2 {
            self.listed.shrink_to(CAPACITY_KEPT);
        }
    }

    /// Returns the sequence number of the oldest envelope in the queue. If the queue is empty,
    /// returns the number that the next queued envelope will get.
    fn base(&self) -> u64 {
        self.envelopes.first_key_value().map_or(self.next, |(number, _)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acknowledges, and returns the payloads of the envelopes that leave the queue.
    fn ended(outbound: &mut OutboundEnvelopes, known_until: u64, unprocessed: &[u64]) -> Vec<u8> {
        let unprocessed = unprocessed.to_vec();
        let ack = EnvelopeAck { received: 6, known_until, unprocessed, missed: false };
        let mut processed = Vec::new();
        outbound.take_processed(&ack, &mut processed);
        processed.iter().map(|(body, _)| body[0]).collect()
    }

    #[test]
    fn listed_envelopes_stay_until_an_acknowledgement_covers_and_omits_them() {
        let mut outbound = OutboundEnvelopes::new(Moment::from_micros(0));
        let limits = EnvelopeQueueLimits { bytes_max: 6, count_max: 6 };
        for number in 1..=6_u8 {
            let body = Bytes::from(vec![number]);
            let envelope = QueuedEnvelope { body, token: EnvelopeToken::default() };
            outbound.push(envelope, limits).expect("there is room");
        }
        assert_eq!(ended(&mut outbound, 4, &[1, 3]), [2, 4]);
        assert!(ended(&mut outbound, 2, &[1]).is_empty(), "an older one arrives late");
        assert_eq!(ended(&mut outbound, 6, &[3, 5]), [1, 6]);
        assert_eq!(ended(&mut outbound, 6, &[]), [3, 5]);
        assert_eq!(outbound.bytes, 0);
    }
}
