//! Receive state for the envelopes (numbered messages) from one peer node. Decides which envelopes
//! are accepted, and when they are acknowledged.
//!
//! An accepted envelope is "received". It is passed to the upper modules (the modules that use the
//! cluster), and is "processed" once they have finished with it. An acknowledgement reports both
//! stages. The path to the peer is a direct link, or leads through a third node.
//!
//! The rules are in `reliable_delivery`, and the sending side is in `outbound`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::frame::{Envelope, EnvelopeAck};
use crate::support::moment::Moment;

/// Maximum number of unprocessed envelopes that one acknowledgement lists. If there are more, all
/// envelopes after the last listed one count as unprocessed too, and stay in the peer's queue.
///
/// It is more than the peer's queue holds, because an envelope may wait for the acknowledgement of
/// a later one in the other direction: with shorter lists, two nodes would wait for each other. A
/// frame holds this many numbers of seven bytes, which last for 17 years.
const UNPROCESSED_MAX: usize = 280_000;

/// Room for more envelopes than this is freed when a backlog has gone. Unmeasured default.
const CAPACITY_KEPT: usize = 8_192;

/// Pause after an acknowledgement for each full thousand of envelopes that it lists. It bounds the
/// work for long lists. This is an unmeasured default.
const PAUSE_PER_THOUSAND: Duration = Duration::from_millis(2);

/// Minimum time between two acknowledgements to the same peer. The pause saves work, because each
/// acknowledgement wakes both nodes. An acknowledgement is sent sooner if it can travel with other
/// frames, or if `hasten_ack` or `path_changed` has made it urgent.
///
/// This is an unmeasured default. A longer interval would leave more delivered stanzas
/// unacknowledged. If this node dies, the peer routes those again, and clients may get them twice.
pub(super) const ACK_INTERVAL: Duration = Duration::from_millis(20);

/// Shorter replacement for [`ACK_INTERVAL`], used when this node is sending other frames to the
/// peer anyway. Adding an acknowledgement to those frames is cheap, so it is allowed this soon
/// after the previous acknowledgement. This is an unmeasured default.
const SHARED_ACK_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum time between receiving an envelope and reporting it to the peer as received.
///
/// The report does not wait for processing, because the envelope's stanza may come from a client of
/// the peer. That client gets its XEP-0198 acknowledgement only after the report.
///
/// The value was not measured. Most envelopes are processed within this time, and clients tolerate
/// delays of seconds. The value is longer than [`ACK_INTERVAL`], so that one acknowledgement can
/// report both received and processed envelopes.
const ACK_DELAY: Duration = Duration::from_millis(25);

/// Records which envelopes have arrived from a peer, and which must be acknowledged. The state
/// covers one run of the peer's process.
#[derive(Debug, Default)]
pub(crate) struct InboundEnvelopes {
    /// Number of the last envelope received in order. Each envelope up to this number was either
    /// passed to upper modules, or was withdrawn by the peer and will never arrive.
    received: u64,
    /// Numbers of the envelopes that were passed to upper modules, ascending, each with whether it
    /// is processed. The next acknowledgement removes the processed ones. It may list thousands of
    /// the others, which is slow from a tree.
    accepted: VecDeque<(u64, bool)>,
    /// Greatest number of a processed envelope.
    processed_max: u64,
    /// Whether an envelope was refused since the last acknowledgement.
    missed: bool,
    /// When the next acknowledgement must be sent, or `None` if there is nothing to acknowledge.
    ack_due: Option<Moment>,
    /// When the last acknowledgement was sent.
    acked_at: Moment,
    /// No acknowledgement is sent before this time: see [`PAUSE_PER_THOUSAND`].
    paused_until: Moment,
    /// Whether the last two acknowledgements were sent in quick succession, so that more envelopes
    /// are likely to follow.
    ///
    /// Normally an arriving envelope must wake a thread to set the timer for its acknowledgement.
    /// While this flag is set, `next_ack` schedules the timer in advance, which saves the wake-up.
    is_busy: bool,
    /// Whether the peer was given up, and has sent nothing since. It gets no acknowledgements then.
    is_given_up: bool,
}

impl InboundEnvelopes {
    /// Creates the receive state for a peer, starting after the envelope number `received`.
    ///
    /// `received` is 0 for a new peer. For a peer that is back after a long absence, the caller
    /// passes the last number that had arrived. Duplicates are then still refused.
    pub(crate) fn after(received: u64) -> InboundEnvelopes {
        InboundEnvelopes { received, ..InboundEnvelopes::default() }
    }

    /// Number up to which all envelopes were received.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// Accepts an envelope if it is the next one in order, and returns its payload.
    ///
    /// Returns `None` if the envelope is refused. That happens if it is too old (`fresh` is false),
    /// if it is a duplicate, or if an earlier envelope is missing.
    pub(crate) fn receive(
        &mut self,
        now: Moment,
        envelope: Envelope,
        fresh: bool,
    ) -> Option<Bytes> {
        if fresh {
            self.received = self.received.max(envelope.base.saturating_sub(1));
        }
        let next = self.received.checked_add(1)?;
        if envelope.number < next {
            // the peer has repeated it to find out what has arrived
            self.plan_ack(now);
            return None;
        }
        if !fresh || envelope.number > next {
            self.missed = true;
            self.plan_ack(now);
            return None;
        }
        self.received = next;
        self.accepted.push_back((next, false));
        self.ack_by(now.after(ACK_DELAY));
        Some(envelope.body)
    }

    /// Records that upper modules have processed an envelope.
    pub(super) fn mark_processed(&mut self, now: Moment, number: u64) {
        if let Ok(at) = self.accepted.binary_search_by_key(&number, |entry| entry.0)
            && !std::mem::replace(&mut self.accepted[at].1, true)
        {
            self.processed_max = self.processed_max.max(number);
            self.plan_ack(now);
        }
    }

    /// Makes an acknowledgement due at once. Call this when the path to the peer has changed,
    /// because the peer does not know which envelopes arrived by the old path.
    pub(crate) fn path_changed(&mut self, now: Moment) {
        self.ack_by(now);
    }

    /// Withholds all acknowledgements until [`Self::resume_acks`].
    pub(super) fn withhold_acks(&mut self) {
        self.is_given_up = true;
    }

    /// Makes an acknowledgement due at once if they were withheld.
    pub(super) fn resume_acks(&mut self, now: Moment) {
        if std::mem::take(&mut self.is_given_up) {
            self.ack_by(now);
        }
    }

    /// Makes the next acknowledgement due at once, if there is anything to acknowledge.
    pub(super) fn hasten_ack(&mut self, now: Moment) {
        self.ack_due = self.ack_due.map(|due| due.min(now.max(self.paused_until)));
    }

    fn plan_ack(&mut self, now: Moment) {
        self.ack_by(now.max(self.acked_at.after(ACK_INTERVAL)));
    }

    fn ack_by(&mut self, time: Moment) {
        let time = time.max(self.paused_until);
        self.ack_due = Some(self.ack_due.map_or(time, |due| due.min(time)));
    }

    /// Whether the last acknowledgement was sent less than `ACK_INTERVAL` ago.
    pub(super) fn was_just_acked(&self, now: Moment) -> bool {
        now.since(self.acked_at) < ACK_INTERVAL
    }

    /// Returns the time at which this node plans to send its next acknowledgement, or `None` if it
    /// plans none.
    pub(super) fn next_ack(&self, now: Moment) -> Option<Moment> {
        let expected = self.acked_at.after(ACK_INTERVAL);
        self.ack_due.or((self.is_busy && expected > now).then_some(expected))
    }

    /// Returns the acknowledgement to send now, or `None` if none is due.
    ///
    /// Pass `true` for `is_shared` if other frames are being sent to the peer anyway. An
    /// acknowledgement is then due sooner, so that it can travel with those frames.
    pub(super) fn take_ack(&mut self, now: Moment, is_shared: bool) -> Option<EnvelopeAck> {
        let since_last = now.since(self.acked_at);
        let is_early = is_shared && since_last >= SHARED_ACK_INTERVAL && now >= self.paused_until;
        self.ack_due.take_if(|due| is_early || *due <= now)?;
        if self.is_given_up {
            return None;
        }
        // timers are a little late
        self.is_busy = since_last <= 2 * ACK_INTERVAL;
        self.acked_at = now;
        // Envelopes after the last processed one need not be listed: the peer keeps them anyway.
        // Those before it are listed each time, so it does not matter if an acknowledgement is
        // lost.
        let mut unprocessed = self.remove_processed();
        unprocessed.truncate(UNPROCESSED_MAX);
        let thousands = u32::try_from(unprocessed.len() / 1_000).unwrap_or(u32::MAX);
        self.paused_until = now.after(PAUSE_PER_THOUSAND * thousands);
        let known_until = match unprocessed.last() {
            Some(last) if unprocessed.len() == UNPROCESSED_MAX => *last,
            _ => self.accepted.get(unprocessed.len()).map_or(self.received, |next| next.0 - 1),
        };
        let missed = std::mem::take(&mut self.missed);
        Some(EnvelopeAck { received: self.received, known_until, unprocessed, missed })
    }

    /// Forgets the processed envelopes. Returns the numbers of the others before `processed_max`.
    fn remove_processed(&mut self) -> Vec<u64> {
        while self.accepted.front().is_some_and(|entry| entry.1) {
            self.accepted.pop_front();
        }
        let count = self.accepted.partition_point(|entry| entry.0 <= self.processed_max);
        let mut others = Vec::with_capacity(count);
        others.extend(self.accepted.drain(..count).filter(|entry| !entry.1).map(|entry| entry.0));
        for number in others.iter().rev() {
            self.accepted.push_front((*number, false));
        }
        if self.accepted.len() < CAPACITY_KEPT / 2 {
            self.accepted.shrink_to(CAPACITY_KEPT);
        }
        others
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::core_settings::CoreSettings;
    use crate::frame::{FramePayload, MeshFrame};
    use crate::protocol::Protocol;

    fn at(millis: u64) -> Moment {
        Moment::from_micros(millis * 1_000)
    }

    fn receive(inbound: &mut InboundEnvelopes, millis: u64, number: u64) -> bool {
        let envelope = Envelope { number, base: 1, body: Bytes::from_static(b"text") };
        inbound.receive(at(millis), envelope, true).is_some()
    }

    fn ack(received: u64, known_until: u64, unprocessed: &[u64]) -> Option<EnvelopeAck> {
        let unprocessed = unprocessed.to_vec();
        Some(EnvelopeAck { received, known_until, unprocessed, missed: false })
    }

    #[test]
    fn acknowledgement_lists_only_envelopes_before_the_last_processed_one() {
        let mut inbound = InboundEnvelopes::default();
        assert!((1..=9).all(|number| receive(&mut inbound, 100, number)));
        assert_eq!(inbound.take_ack(at(124), false), None);
        assert_eq!(inbound.take_ack(at(125), false), ack(9, 0, &[]), "nothing is processed yet");
        for number in [1, 2, 5] {
            inbound.mark_processed(at(200), number);
        }
        assert_eq!(inbound.take_ack(at(200), false), ack(9, 5, &[3, 4]));
        inbound.path_changed(at(201));
        assert_eq!(inbound.take_ack(at(201), false), ack(9, 5, &[3, 4]), "one may be lost");
        for number in [3, 4, 6, 7, 8, 9] {
            inbound.mark_processed(at(300), number);
        }
        assert_eq!(inbound.take_ack(at(300), false), ack(9, 9, &[]));
    }

    #[test]
    fn envelope_counts_as_processed_only_once() {
        let mut inbound = InboundEnvelopes::default();
        assert!((1..=5).all(|number| receive(&mut inbound, 100, number)));
        for number in [4, 2, 4] {
            inbound.mark_processed(at(100), number);
        }
        assert_eq!(inbound.take_ack(at(100), false), ack(5, 4, &[1, 3]));
        inbound.mark_processed(at(200), 2);
        assert_eq!(inbound.take_ack(at(200), false), None);
        inbound.mark_processed(at(200), 3);
        assert_eq!(inbound.take_ack(at(200), false), ack(5, 4, &[1]));
    }

    #[test]
    fn peer_that_was_given_up_gets_its_acknowledgement_when_it_is_heard_again() {
        let mut inbound = InboundEnvelopes::default();
        assert!(receive(&mut inbound, 100, 1));
        inbound.withhold_acks();
        inbound.mark_processed(at(700), 1);
        inbound.path_changed(at(700));
        assert_eq!(inbound.take_ack(at(700), false), None);
        assert_eq!(inbound.next_ack(at(700)), None);
        inbound.resume_acks(at(900));
        assert_eq!(inbound.take_ack(at(900), false), ack(1, 1, &[]));
        inbound.resume_acks(at(1_000));
        assert_eq!(inbound.take_ack(at(1_000), false), None);
    }

    #[test]
    fn envelope_behind_a_full_queue_is_acknowledged_and_a_pause_follows() {
        let mut inbound = InboundEnvelopes::default();
        let waiting = CoreSettings::default().queue_envelopes_max;
        let last = waiting as u64 + 1;
        assert!((1..=last).all(|number| receive(&mut inbound, 100, number)));
        inbound.mark_processed(at(100), last);
        let ack = inbound.take_ack(at(100), false).expect("due");
        assert_eq!((ack.unprocessed.len(), ack.known_until), (waiting, last));
        inbound.mark_processed(at(200), 1);
        inbound.hasten_ack(at(200));
        assert!(inbound.take_ack(at(200), true).is_none());
        assert_eq!(inbound.next_ack(at(200)), Some(at(624)));
    }

    #[test]
    fn longest_list_fits_in_a_frame() {
        let unprocessed = vec![(1 << 49) - 1; UNPROCESSED_MAX];
        let payload = FramePayload::Ack(EnvelopeAck { unprocessed, ..EnvelopeAck::default() });
        let frame = MeshFrame::Direct { echo: u64::MAX, payload };
        assert_eq!(frame.encode(Protocol::OLDEST, &mut Vec::new()), Ok(()));
    }

    #[test]
    fn processed_envelopes_share_acknowledgements() {
        let mut inbound = InboundEnvelopes::default();
        let mut sent = Vec::new();
        // one envelope a millisecond, each processed half a millisecond later
        for (number, millis) in (1..).zip(100..130) {
            assert!(receive(&mut inbound, millis, number));
            let now = at(millis).after(Duration::from_micros(500));
            inbound.mark_processed(now, number);
            sent.extend(inbound.take_ack(now, false).map(|ack| ack.known_until));
        }
        assert_eq!(sent, [1, 21]);
        let due = at(140).after(Duration::from_micros(500));
        assert_eq!(inbound.next_ack(at(130)), Some(due));
        assert_eq!(inbound.take_ack(due, false), ack(30, 30, &[]));
        assert_eq!(inbound.next_ack(due), Some(due.after(ACK_INTERVAL)), "more will follow");
        assert_eq!(inbound.next_ack(at(200)), None, "none has followed");
    }

    #[test]
    fn acknowledgement_can_come_earlier() {
        let mut inbound = InboundEnvelopes::default();
        assert!(receive(&mut inbound, 100, 1) && receive(&mut inbound, 100, 2));
        inbound.mark_processed(at(100), 1);
        assert_eq!(inbound.take_ack(at(100), false), ack(2, 1, &[]));
        inbound.mark_processed(at(100), 2);
        assert_eq!(inbound.take_ack(at(101), true), None, "the last one was sent just before");
        assert_eq!(inbound.take_ack(at(102), false), None);
        assert_eq!(inbound.take_ack(at(102), true), ack(2, 2, &[]), "with other frames");
        assert!(receive(&mut inbound, 103, 3));
        inbound.mark_processed(at(103), 3);
        inbound.hasten_ack(at(103));
        assert_eq!(inbound.take_ack(at(103), false), ack(3, 3, &[]), "the peer waits for it");
        inbound.hasten_ack(at(104));
        assert_eq!(inbound.take_ack(at(104), false), None, "there is nothing to acknowledge");
    }
}
