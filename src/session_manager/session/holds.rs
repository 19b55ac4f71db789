//! A hold delays new stanzas for a client while earlier stanzas are still on their way: from the mailbox,
//! from another session of the stream, or from a round of catching up. This file decides which stanzas wait,
//! and in which order they are released.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;

use jabiru_net::outbox::{HoldRule, Outbox, OutboxError, OutboxItem};
use jabiru_xmpp::jid::FullJid;
use parking_lot::Mutex;

use super::stream::SessionStream;
use super::{ARCHIVE_RESULT_START, BoundSession, is_iq_set};
use crate::archive_order::{self, Source};
use crate::copy::SessionCopy;
use crate::copy::mirror::SessionMirror;
use crate::csi::CsiBuffer;
use crate::dedup::{DedupId, EncodedId};
use crate::delay_stamp::{stamp_if_late, stampers};
use crate::delivery_token::DeliveryToken;
use crate::stream_life::StreamEvent;
use crate::written_stanza::{
    behind_tag, is_temporary_message_error, written_attribute, written_sender,
};

/// The ids of the missed messages that are held back until a round of catching up ends, each with the place
/// where it was found. No other lock is taken while this one is held.
pub(super) type MissedMessages = Mutex<Vec<(DedupId, Source)>>;

/// A view of the parts of a session that are needed to hold stanzas back and to release them.
#[derive(Debug)]
pub struct Holds<'a> {
    pub(super) missed: &'a MissedMessages,
    pub(super) jid: &'a FullJid,
    pub(super) outbox: &'a Arc<Outbox<DeliveryToken>>,
    pub(super) stream: &'a SessionStream,
    /// Used only as a lock: while it is held, no other task can write to the session.
    pub(super) csi_buffer: &'a Mutex<CsiBuffer>,
}

impl Holds<'_> {
    /// Holds back new messages until the returned value is dropped. The caller keeps it until all
    /// messages from the offline store are on their way to the client, because new messages must
    /// not overtake older ones (RFC 6120 §10.1).
    pub fn hold_messages(&self) -> MessageHold {
        self.outbox.hold_back();
        self.guard_of_hold()
    }

    fn guard_of_hold(&self) -> MessageHold {
        MessageHold {
            outbox: Arc::clone(self.outbox),
            mirror: self.stream.mirror().cloned(),
            jid: self.jid.clone(),
        }
    }

    /// Holds back new messages until a round of catching up ends. The missed messages that the round finds
    /// are held back too: they come from several queues and archives, and must be sorted first.
    pub fn hold_for_round(&self, now: Instant) {
        let _no_writes = self.csi_buffer.lock();
        if self.stream.awaited_round().is_none() {
            self.outbox.hold_back();
        }
        self.stream.apply(StreamEvent::AwaitRound(now));
    }

    /// Stops holding messages back for the round of catching up that began at `begin`. The missed messages
    /// are released first, in the order of their archives. See [`StreamEvent::EndRound`].
    pub fn end_round_hold(&self, begin: Instant) {
        let _no_writes = self.csi_buffer.lock();
        if !self.stream.apply(StreamEvent::EndRound(begin)) {
            return;
        }
        let missed = std::mem::take(&mut *self.missed.lock());
        self.outbox.reorder_held(|items| {
            let mirror = self.stream.mirror();
            // do not sort if the session's copy holds back different stanzas, as it might in a handover
            if mirror.is_none_or(|mirror| mirror.copy(|copy| copy.held.len()) == items.len())
                && let Some(order) = archive_order::restore_missed(items, &missed)
                && let Some(mirror) = mirror
            {
                mirror.note_reordered(&order);
            }
        });
        drop(self.guard_of_hold());
    }

    /// Keeps `stored`, a message from the mailbox, from overtaking older held-back messages: releases those
    /// that have a `<delay/>`. Call this before writing `stored`. `micros` is its time in the mailbox.
    pub fn release_before(&self, stored: &[u8], micros: u64) {
        let _no_writes = self.csi_buffer.lock();
        if self.stream.is_in_handover() || self.stream.awaited_round().is_some() {
            return;
        }
        // prefer the time in the archive id, because the mailbox may have given the message a later one
        let micros = archive_order::place_of(stored).map_or(micros, |(_, time)| time);
        let is_older = |held: &[u8]| {
            // trust a message's age only if it has a `<delay/>` from this server or from its archive
            let archive = archive_order::place_of(held).map(|(by, _)| by);
            stampers(held).any(|from| from == self.jid.domain().as_bytes() || archive == Some(from))
                && archive_order::time_of(held).is_some_and(|time| time < micros)
        };
        // Release everything up to the last message that is older than `stored`. Stanzas that no mailbox
        // stores, such as pubsub events, can be among them. The search stops at any other stanza, which must
        // wait for the mailbox.
        let may_be_stored = |held: &OutboxItem<DeliveryToken>| {
            held.class.is_message()
                && !matches!(written_attribute(&held.bytes, b" type='"), b"groupchat" | b"headline")
        };
        let due_count = Cell::new(0_usize);
        self.outbox.reorder_held(|items| {
            for (index, item) in items.iter().enumerate() {
                if is_older(&item.bytes) {
                    due_count.set(index + 1);
                } else if may_be_stored(item) {
                    break;
                }
            }
        });
        self.outbox.release_while(|_| due_count.replace(due_count.get().saturating_sub(1)) > 0);
    }

    /// Returns the earliest archive time among the held-back messages that are in the archive of `owner`.
    pub fn oldest_held_micros(&self, owner: &str) -> Option<u64> {
        let mut oldest = None;
        self.outbox.reorder_held(|items| {
            let places = items.iter().filter_map(|item| archive_order::place_of(&item.bytes));
            oldest = places.filter(|(by, _)| *by == owner.as_bytes()).map(|(_, time)| time).min();
        });
        oldest
    }

    /// See [`BoundSession::hold_again`].
    pub(super) fn hold_again(
        &self,
        mut item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        adopted_stamp: impl FnOnce() -> u64,
    ) {
        if self.stream.is_behind_gap() && self.stream.is_being_adopted() {
            self.note_missed(&mut item, dedup_id, Source::BehindGap(adopted_stamp()));
        }
        let from = written_attribute(&item.bytes, b" from='");
        let is_iq_of_server = item.class.is_iq() && from == self.jid.domain().as_bytes();
        let flow = if is_iq_of_server { 0 } else { flow_of(&item.bytes) };
        let pushed =
            self.outbox.push_tagged(item, EncodedId::new(dedup_id).0, |_| HoldRule::Always(flow));
        if let Err(OutboxError::Full(item)) = pushed {
            drop(self.outbox.push_returned_tagged(item, EncodedId::new(dedup_id).0));
        }
    }

    /// Decides whether a stanza waits during a [`MessageHold`]. A new message always waits. Any other stanza
    /// waits only behind a message of the same sender, and never if it is from the account itself.
    ///
    /// During a handover, earlier stanzas of any sender can still arrive. So all stanzas wait then, except
    /// the server's own answers.
    ///
    /// A temporary error for a message never waits. The acknowledgement of that message would overtake the
    /// error, and the client would take the message for accepted if the stream then ended.
    pub(super) fn hold_rule(
        &self,
        OutboxItem { bytes: stanza, class, .. }: &OutboxItem<DeliveryToken>,
    ) -> HoldRule {
        if is_temporary_message_error(stanza) {
            return HoldRule::Never;
        }
        let from = written_attribute(stanza, b" from='");
        let is_of_account = from.is_empty() || from == self.jid.as_jid().bare_str().as_bytes();
        let is_of_server = is_of_account || from == self.jid.domain().as_bytes();
        let may_overtake = self.stream.is_in_handover() && (!is_of_server || is_iq_set(stanza));
        if may_overtake || (class.is_message() && !is_archive_result(stanza)) {
            HoldRule::Always(flow_of(stanza))
        } else if is_of_account {
            HoldRule::Never
        } else {
            HoldRule::BehindFlow(flow_of(stanza))
        }
    }

    /// Releases the message `dedup_id`. It was held back as a new message, but has now also arrived as a
    /// missed one. It stays held during catching up, or if an older message of its archive is ahead of it.
    fn release_repetition(&self, dedup_id: DedupId) {
        let dedup_id = Some(dedup_id);
        let Some(mirror) = self.stream.mirror().filter(|_| self.stream.awaited_round().is_none())
        else {
            return;
        };
        let find = |copy: &SessionCopy| copy.held.iter().find(|(_, id)| *id == dedup_id).cloned();
        let Some((copied, _)) = mirror.copy(find) else { return };
        let place = archive_order::place_of(&copied);
        let is_older = |item: &OutboxItem<DeliveryToken>| {
            let places = archive_order::place_of(&item.bytes).zip(place);
            places.is_some_and(|(other, own)| other.0 == own.0 && other.1 < own.1)
        };
        // While the outbox is reordered, its order differs from that of the session's copy. Add a hold of our
        // own, so that no other task can release the stanzas meanwhile.
        self.outbox.hold_back();
        let is_due = Cell::new(false);
        self.outbox.reorder_held(|items| {
            mirror.add_dedup_ids(items.iter_mut());
            if let Some(index) = items.iter().position(|item| item.token.dedup_id() == dedup_id)
                && !items.iter().take(index).any(is_older)
            {
                let mut item = items.remove(index);
                stamp_if_late(&mut item.bytes, dedup_id, self.jid.domain());
                items.insert(0, item);
                is_due.set(true);
            }
        });
        self.outbox.release_while(|_| is_due.take());
        self.outbox.release();
    }

    /// Records where the missed message `item` was found. [`Self::end_round_hold`] sorts by these records.
    fn note_missed(
        &self,
        item: &mut OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        source: Source,
    ) {
        let mark = item.token.dedup_id().or(dedup_id).unwrap_or_else(DedupId::random);
        item.token = std::mem::take(&mut item.token).with_dedup_id(mark);
        self.missed.lock().push((mark, source));
    }

    /// Decides whether a missed stanza must wait until catching up ends. If so, records it for sorting.
    /// `source` says where the stanza was found. With `None`, the stanza never waits.
    pub(super) fn rule_for_missed(
        &self,
        item: &mut OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        source: Option<Source>,
    ) -> HoldRule {
        let must_wait = self.stream.awaited_round().is_some()
            && (dedup_id.is_some() || archive_order::place_of(&item.bytes).is_some())
            && !is_archive_result(&item.bytes)
            && !is_temporary_message_error(&item.bytes);
        match source {
            Some(source @ Source::BehindGap(_)) if self.stream.awaited_round().is_some() => {
                match self.hold_rule(item) {
                    rule @ HoldRule::Always(_) => {
                        self.note_missed(item, dedup_id, source);
                        rule
                    }
                    HoldRule::Never | HoldRule::BehindFlow(_) => HoldRule::Never,
                }
            }
            Some(source) if must_wait => {
                self.note_missed(item, dedup_id, source);
                HoldRule::Always(flow_of(&item.bytes))
            }
            // The results of an archive query may be held back, if they have also arrived as new stanzas. The
            // `<fin/>` that ends their page must not overtake them.
            Some(_) if item.class.is_iq() && is_page_end(&item.bytes) => {
                match self.hold_rule(item) {
                    HoldRule::Always(flow) => HoldRule::BehindFlow(flow),
                    rule => rule,
                }
            }
            _ => HoldRule::Never,
        }
    }

    /// Handles a missed message that turns out to be a duplicate of one that the session already has.
    pub(super) fn note_repetition(&self, dedup_id: DedupId, source: Option<Source>) {
        if let Some(source @ (Source::Queue | Source::BehindGap(_))) = source {
            // A message from before a gap is wrongly recorded as `BehindGap` if it arrives after the
            // predecessor has announced the gap. To correct that, keep the source that sorts first.
            let mut missed = self.missed.lock();
            let known = missed
                .iter_mut()
                .find(|(id, known)| *id == dedup_id && matches!(known, Source::BehindGap(_)));
            if let Some((_, known_source)) = known {
                *known_source = source.min(*known_source);
            }
        }
        self.release_repetition(dedup_id);
    }

    /// Sorts stanzas that are taken out of the session during catching up, as `end_round_hold` would have.
    pub(super) fn restore_order(&self, held_back: &mut Vec<OutboxItem<DeliveryToken>>) {
        let missed = self.missed.lock();
        if !missed.is_empty() {
            archive_order::restore_missed(held_back, &missed);
        }
    }
}

/// A guard that holds back a session's new messages, so that messages from the offline store are delivered
/// first. Dropping the guard releases the new messages, with a `<delay/>` if they are old.
#[derive(Debug)]
#[must_use]
pub struct MessageHold {
    outbox: Arc<Outbox<DeliveryToken>>,
    mirror: Option<Arc<SessionMirror>>,
    jid: FullJid,
}

impl Drop for MessageHold {
    fn drop(&mut self) {
        self.outbox.reorder_held(|items| stamp_late(items, self.mirror.as_ref(), &self.jid));
        self.outbox.release();
    }
}

/// Adds a `<delay/>` to each archived message in the queue of `jid` that is at least a second old.
pub(super) fn stamp_late(
    items: &mut [OutboxItem<DeliveryToken>],
    mirror: Option<&Arc<SessionMirror>>,
    jid: &FullJid,
) {
    if let Some(mirror) = mirror.filter(|_| !items.is_empty()) {
        mirror.add_dedup_ids(items.iter_mut());
    }
    for item in items {
        stamp_if_late(&mut item.bytes, item.token.dedup_id(), jid.domain());
    }
}

/// A guard that holds back new stanzas while another session of the stream might still have earlier ones.
/// Unlike a plain [`MessageHold`], it also holds back presence and roster pushes.
#[derive(Debug)]
#[must_use]
pub struct GapHold {
    session: Arc<BoundSession>,
    _messages: MessageHold,
}

impl GapHold {
    /// Holds back new stanzas for `session` until the value is dropped.
    pub fn new(session: Arc<BoundSession>) -> Self {
        session.stream.apply(StreamEvent::OpenGap);
        Self { _messages: session.holds().hold_messages(), session }
    }
}

impl Drop for GapHold {
    fn drop(&mut self) {
        self.session.stream.apply(StreamEvent::CloseGap);
    }
}

/// Returns the flow of `stanza` for a [`HoldRule`]: a hash of its sender's bare JID.
fn flow_of(stanza: &[u8]) -> u64 {
    let mut flow = DefaultHasher::new();
    written_sender(stanza).hash(&mut flow);
    flow.finish()
}

/// Whether a message is a result of an archive query (XEP-0313 §4.2). Holds treat a result like an IQ, so
/// that they do not delay the query. A `<result/>` is always the only child of its message.
fn is_archive_result(message: &[u8]) -> bool {
    behind_tag(message).starts_with(ARCHIVE_RESULT_START)
}

fn is_page_end(stanza: &[u8]) -> bool {
    behind_tag(stanza).starts_with(b"<fin xmlns='urn:xmpp:mam:2'")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bytes::Bytes;

    use super::*;
    use crate::csi::CsiState;
    use crate::session::tests::{item, session, some_id};

    const OLD_STATUS: &str = "<presence from='romeo@im/garden' id='old'/>";
    const NEW_STATUS: &str = "<presence from='romeo@im/garden' id='new'/>";

    #[test]
    fn stored_message_whose_record_is_lost_follows_the_older_missed_ones() {
        let session = session();
        let _fetch = session.holds().hold_messages();
        let now = jabiru_util::unix_time::micros(SystemTime::now());
        let message = |age: u64| {
            let id = format!("<stanza-id by='juliet@im' id='{:016x}'/>", now - age);
            format!("<message>{id}<delay from='im' stamp='2027-01-01T00:00:00Z'/></message>")
        };
        let event = || "<message type='headline'/>".to_owned();
        for stanza in [message(4), event(), message(3), event(), message(1)] {
            session.write(item(stanza), None).expect("space");
        }
        session.holds().release_before(message(2).as_bytes(), now);
        let [ready, held] = split_queue(&session);
        assert_eq!(ready, [message(4), event(), message(3)]);
        assert_eq!(held, [event(), message(1)]);
    }

    fn split_queue(session: &BoundSession) -> [Vec<Bytes>; 2] {
        session.take_split().map(|items| items.into_iter().map(|item| item.bytes).collect())
    }

    fn whole_queue(session: &BoundSession) -> Vec<Bytes> {
        split_queue(session).concat()
    }

    #[test]
    fn presence_follows_that_of_its_sender_which_is_held_again() {
        let session = session();
        let _hold = session.holds().hold_messages();
        let [ping, answer] = ["<iq from='im' type='get'/>", "<iq from='im' type='result'/>"];
        for stanza in [OLD_STATUS, ping] {
            session.hold_again(item(stanza), None);
        }
        for stanza in [NEW_STATUS, answer] {
            session.write(item(stanza), None).expect("space");
        }
        assert_eq!(whole_queue(&session), [answer, OLD_STATUS, ping, NEW_STATUS]);
    }

    #[test]
    fn presence_follows_a_missed_message_of_its_sender_that_waits_for_a_round() {
        let session = session();
        session.holds().hold_for_round(Instant::now());
        let message = "<message from='romeo@im/garden'/>";
        session.write_missed(item(message), some_id(7)).expect("an open outbox");
        session.write(item(NEW_STATUS), None).expect("space");
        assert_eq!(whole_queue(&session), [message, NEW_STATUS]);
    }

    #[test]
    fn temporary_error_for_a_message_is_never_held_back() {
        let session = Arc::new(session());
        let message = "<message from='room@muc/ann'/>";
        let error = "<message from='room@muc' type='error'><error type='wait'/></message>";
        session.holds().hold_for_round(Instant::now());
        session.write(item(message), None).expect("space");
        session.write(item(error), None).expect("space");
        session.write_missed(item(error), some_id(7)).expect("an open outbox");
        let _hold = GapHold::new(Arc::clone(&session));
        session.write(item(error), None).expect("space");
        let [ready, held] = split_queue(&session);
        assert_eq!(ready, [error; 3]);
        assert_eq!(held, [message]);
    }

    #[test]
    fn deferred_presence_is_handed_over_behind_what_is_held_back() {
        let session = Arc::new(session());
        let _hold = GapHold::new(Arc::clone(&session));
        session.write(item(OLD_STATUS), None).expect("space");
        session.set_csi_state(CsiState::Inactive).expect("nothing to write");
        session.write(item(NEW_STATUS), None).expect("space");
        assert_eq!(whole_queue(&session), [OLD_STATUS, NEW_STATUS]);
    }

    #[test]
    fn handover_during_a_round_has_missed_presence_ahead_of_newer() {
        let session = Arc::new(session());
        let _hold = GapHold::new(Arc::clone(&session));
        session.holds().hold_for_round(Instant::now());
        session.write(item(NEW_STATUS), None).expect("space");
        let source = Some(Source::BehindGap(1));
        session.queue_missed(item(OLD_STATUS), None, source).expect("an open outbox");
        assert_eq!(whole_queue(&session), [OLD_STATUS, NEW_STATUS]);
    }

    #[test]
    fn end_of_a_page_from_another_queue_follows_the_results_that_are_held_back() {
        let session = Arc::new(session());
        let _hold = GapHold::new(Arc::clone(&session));
        let result = "<message from='room@muc'><result xmlns='urn:xmpp:mam:2'/></message>";
        let end = |room: &str| format!("<iq from='{room}'><fin xmlns='urn:xmpp:mam:2'/></iq>");
        session.write(item(result), some_id(7)).expect("space");
        for (stanza, dedup_id) in
            [(result.to_owned(), some_id(7)), (end("room@muc"), None), (end("a@muc"), None)]
        {
            session.write_missed(item(stanza), dedup_id).expect("an open outbox");
        }
        let [ready, held] = split_queue(&session);
        assert_eq!(ready, [end("a@muc")]);
        assert_eq!(held, [result.to_owned(), end("room@muc")]);
    }

    #[test]
    fn stanzas_stay_in_order_behind_messages_that_wait_for_the_offline_store() {
        let session = session();
        let _hold = session.holds().hold_messages();
        let stanzas = [
            ("<presence from='room@muc/ann'/>", false),
            ("<message from='room@muc/ann'/>", true),
            ("<presence from='room@muc/bob'/>", true),
            ("<message from='room@muc'><result xmlns='urn:xmpp:mam:2'/></message>", true),
            ("<iq from='room@muc'/>", true),
            ("<iq from='romeo@im/garden'/>", false),
            ("<message from='juliet@im'/>", true),
            ("<iq from='juliet@im'/>", false),
        ];
        for (stanza, _) in stanzas {
            session.write(item(stanza), None).expect("space");
        }
        for (items, is_held) in split_queue(&session).into_iter().zip([false, true]) {
            let expected =
                stanzas.iter().filter(|stanza| stanza.1 == is_held).map(|stanza| stanza.0);
            assert_eq!(items, expected.collect::<Vec<_>>());
        }
    }
}
