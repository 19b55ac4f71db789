//! A client session on this node: its address, its outbox (the queue of data for the client), its row in the
//! session table, and the presence that it has sent and received.
//!
//! Submodules: `stream` (resumption), `presence`, and `holds` (delays new stanzas behind earlier ones).

mod holds;
mod presence;
mod stream;

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use jabiru_accounts::guests::{is_guest, stream_id};
pub use jabiru_cluster::ephemeral::table::RESUMABLE;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::outbox::{HoldRule, Outbox, OutboxError, OutboxItem};
use jabiru_store::DurableTables;
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_util::debug;
use jabiru_util::random_id::random_id;
use jabiru_util::unix_time::now_millis;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::FullJid;
use jabiru_xmpp::kind::StanzaClass;
use jabiru_xmpp::namespaces::JINGLE;
use parking_lot::{Mutex, MutexGuard};

pub use self::holds::{GapHold, Holds, MessageHold};
use self::holds::{MissedMessages, stamp_late};
use self::presence::SessionPresence;
pub use self::presence::{SentPresence, keep_latest_presence};
pub use self::stream::{DescribedPart, SessionStream};
use crate::archive_order::Source;
use crate::client_tokens::ClientTokens;
use crate::copy::ended_copies::{EndedCopies, EndedCopy};
use crate::copy::mirror::SessionMirror;
use crate::copy::{QueuePart, SessionCopy, SessionStep};
use crate::csi::{CsiBuffer, CsiState};
use crate::dedup::{DedupId, DedupWindow, EncodedId};
use crate::delay_stamp::{is_late_at, stamp_if_late, stamped, stampers};
use crate::delivery_token::{DeliveryToken, Duty};
use crate::pep_interests::PepInterests;
pub use crate::session_ref::{SessionNumber, SessionRef};
use crate::shown_roster::ShownRoster;
use crate::stream_life::{StreamEvent, StreamFacts};
pub use crate::write_outcome::{SessionWriteError, SessionWriteOutcome};
use crate::written_stanza::{behind_tag, is_answer_or_push, written_attribute, written_sender};

/// A round of catching up reads this far back, counted from when a node's loss is noticed. That covers the
/// time to give up a silent node, and the last 10 s before it fell silent. Unmeasured default.
const LOOK_BACK_MILLIS_MAX: u64 = 30_000;

/// Flag of a session row: the client has requested the roster and gets roster pushes (RFC 6121 §2.2).
pub const INTERESTED: u8 = 1;

/// Flag of a session row: the client wants carbon copies of its account's messages (XEP-0280).
pub const CARBONS: u8 = 2;

/// Flag of a session row: the client has requested the block list and gets its changes (XEP-0191).
pub const BLOCKING: u8 = 4;

/// Flag of a session row: the connection is lost, and the client may resume the stream (XEP-0198 §5).
///
/// While the account has no connected client that accepts messages, a message for this session goes
/// to the mailbox as well. This applies only to the kinds of messages that the store keeps.
pub const DISCONNECTED: u8 = 8;

/// Flag of a session row: the session continues an earlier session with the same full JID, after a resumption
/// or an adoption.
pub const CONTINUED: u8 = 32;

/// Flag of a session row: the client has queried its archive, so it recognises messages by their ids.
pub const READS_ARCHIVE: u8 = 64;

/// Flag of a session row: the client enters its bookmarked rooms and reads their archives by itself.
pub const ENTERS_ROOMS: u8 = 128;

/// Maximum number of recipients, and of senders, of directed presence that a session remembers. At the limit,
/// presence to a further recipient is refused with `resource-constraint`. Presence from a further sender is
/// delivered, but the sender is not remembered.
///
/// This is an unmeasured default, higher than the number of rooms that a user joins.
pub const DIRECTED_MAX: usize = 1_000;

/// The first bytes of the content of a `<message/>` that carries an archive result (XEP-0313).
pub(crate) const ARCHIVE_RESULT_START: &[u8] = b"<result xmlns='urn:xmpp:mam:2'";

/// A session that a client has bound on this node. It also exists while the client has lost its
/// connection and may still resume the session.
#[derive(Debug)]
pub struct BoundSession {
    /// The session's number in the session table.
    pub number: SessionNumber,
    /// The session's full JID.
    pub jid: FullJid,
    address: Mutex<SocketAddr>,
    /// Distinguishes the session's account from other accounts that had the same name. `None` if it could not
    /// be read, or if an older version of the server created the account.
    pub incarnation: Option<AccountIncarnation>,
    outbox: Arc<Outbox<DeliveryToken>>,
    row: Mutex<SessionRow>,
    /// The state of the client's stream in this session.
    pub stream: SessionStream,
    presence: SessionPresence,
    /// Deduplication ids of the messages that this session has received. While this lock is held, no other
    /// lock is taken except the mirror's.
    dedup_window: Mutex<DedupWindow>,
    /// The PEP nodes whose events the client wants. While this lock is held, no other lock is
    /// taken, except to write to the session.
    pep_interests: Mutex<PepInterests>,
    /// No other lock is taken while this one is held.
    shown_roster: Mutex<ShownRoster>,
    csi_buffer: Mutex<CsiBuffer>,
    unmanaged_tokens: OnceLock<Arc<ClientTokens>>,
    bound: Instant,
    follows_failed_resumption: AtomicBool,
    /// How many changes the client has made to its account that might not be on this node's disk yet.
    pending_changes: AtomicU32,
    ended_copy: OnceLock<Arc<EndedCopy>>,
    missed: MissedMessages,
    /// Gives access to the cluster time. `None` if no `SessionRegistry` has created the session, as in tests.
    pub(crate) durable: Option<Arc<DurableTables>>,
}

impl Drop for BoundSession {
    fn drop(&mut self) {
        // End the hold for catching up. After a failed resumption, the connection goes on using this outbox.
        if self.stream.awaited_round().is_some() {
            self.outbox.release();
        }
    }
}

impl BoundSession {
    /// Creates a session that is being bound.
    pub fn new(
        number: SessionNumber,
        jid: FullJid,
        address: SocketAddr,
        incarnation: Option<AccountIncarnation>,
        outbox: Arc<Outbox<DeliveryToken>>,
        row: SessionRow,
    ) -> Self {
        Self {
            number,
            jid,
            address: Mutex::new(address),
            incarnation,
            outbox,
            row: Mutex::new(row),
            stream: SessionStream::default(),
            presence: SessionPresence::default(),
            dedup_window: Mutex::default(),
            pep_interests: Mutex::default(),
            shown_roster: Mutex::default(),
            csi_buffer: Mutex::default(),
            unmanaged_tokens: OnceLock::new(),
            bound: Instant::now(),
            follows_failed_resumption: AtomicBool::new(false),
            pending_changes: AtomicU32::new(0),

            ended_copy: OnceLock::new(),
            missed: Mutex::default(),
            durable: None,
        }
    }

    /// Makes the session resumable, and attaches `mirror` to its outbox. Queues `enabled`, the `<enabled/>`
    /// element, after which the client starts to count stanzas. Without it, the client counts the whole
    /// queue.
    pub fn begin_stream(
        &self,
        facts: StreamFacts,
        mirror: Arc<SessionMirror>,
        enabled: Option<Bytes>,
    ) {
        self.stream.apply(StreamEvent::Begin(Box::new(facts)));
        let first = enabled.map(OutboxItem::from);
        self.outbox
            .set_tap(Arc::<SessionMirror>::clone(self.stream.mirror.get_or_init(|| mirror)), first);
    }

    /// Detaches the mirror from the outbox, which the connection goes on to use without this session.
    pub fn detach_mirror(&self) {
        self.outbox.remove_tap();
    }

    /// Returns the mirror, which keeps the session's copy current. `None` if the stream cannot be resumed.
    pub fn mirror(&self) -> Option<&Arc<SessionMirror>> {
        self.stream.mirror()
    }

    /// The network address that the client has last connected from.
    pub fn address(&self) -> SocketAddr {
        *self.address.lock()
    }

    /// Sets [`Self::address`].
    pub fn set_address(&self, address: SocketAddr) {
        *self.stream.described(&self.address) = address;
    }

    /// Whether extensions such as push notifications were already told which messages are queued for this
    /// sleeping client. If so, the caller must report each new message to these extensions.
    pub fn has_reported_queue(&self) -> bool {
        let is_disconnected = self.csi_buffer.lock().state == CsiState::Disconnected;
        self.stream.was_notified()
            || is_disconnected && self.stream.facts(|facts| facts.is_recorded) == Some(true)
    }

    /// Keeps the session's copy on the backup node until its queued messages are safe elsewhere. Call this
    /// when the session ends without a successor.
    pub fn keep_copy(&self, all: &Arc<EndedCopies>) {
        if let Some(link) = self.mirror().and_then(|mirror| mirror.leave_copy()) {
            self.ended_copy
                .get_or_init(|| all.add(self.jid.as_jid().bare_str(), link, self.number));
        }
    }

    /// Like [`Self::end`], for a client that must not be woken by a push notification: it was replaced,
    /// kicked or banned.
    pub fn dismiss(&self, error: &StreamError) {
        self.stream.apply(StreamEvent::Dismiss);
        self.end(error);
    }

    /// Whether the session is marked as disconnected.
    pub fn is_asleep(&self) -> bool {
        self.row.lock().flags & DISCONNECTED != 0
    }

    /// Adds `dedup_id` to the ids that the session has received, here and on the backup node.
    pub fn note_seen(&self, dedup_id: DedupId) {
        if self.remember(dedup_id) {
            self.stream.record(SessionStep::Seen(Some(dedup_id)));
        }
    }

    /// Remembers an IQ that was taken from a lost session's copy, so that a repetition can be recognised.
    pub fn note_from_copy(&self, stanza: &[u8]) {
        if let Some(id) = self.id_of_copied_iq(stanza) {
            self.remember(id);
        }
    }

    /// Whether `stanza` repeats an IQ that this session has already taken from a lost session's copy.
    pub fn has_iq_from_copy(&self, stanza: &[u8]) -> bool {
        self.id_of_copied_iq(stanza).is_some_and(|id| self.dedup_window().contains(id))
    }

    /// Derives an id from the bytes of an IQ. A successor inherits the ids, and must not mistake a new IQ
    /// with the same bytes for a repetition. So the id also depends on this session's number.
    fn id_of_copied_iq(&self, stanza: &[u8]) -> Option<DedupId> {
        StanzaClass::of(stanza)
            .is_iq()
            .then(|| DedupId::from_bits(stable_hash(stanza) ^ !self.number))
    }

    fn remember(&self, dedup_id: DedupId) -> bool {
        let backlog = || {
            self.mirror().map_or(0, |mirror| mirror.copy(|copy| copy.ready.len() + copy.held.len()))
        };
        let mut window = self.dedup_window();
        let is_new = window.insert_behind(dedup_id, backlog);
        if let Some(mirror) = self.mirror()
            && let Some(count) = window.changed_need()
        {
            mirror.keep_seen(count);
        }
        is_new
    }

    fn queued_ids(&self) -> HashSet<DedupId> {
        let ids = |mirror: &Arc<SessionMirror>| {
            mirror.copy(|copy| copy.stanzas().filter_map(|(_, dedup_id)| *dedup_id).collect())
        };
        self.mirror().map(ids).unwrap_or_default()
    }

    /// Whether a message with this id waits for the client, or for its acknowledgement. Known only if
    /// the stream can be resumed.
    pub fn is_queued(&self, dedup_id: DedupId) -> bool {
        let has = |copy: &SessionCopy| copy.stanzas().any(|(_, queued)| *queued == Some(dedup_id));
        self.mirror().is_some_and(|mirror| mirror.copy(has))
    }

    /// Returns `dedup_id` if the session has received that message, or the id of the message's carbon copy if
    /// the session has received the carbon copy. Otherwise `None`.
    pub fn known_id(&self, dedup_id: DedupId) -> Option<DedupId> {
        let window = self.dedup_window();
        [dedup_id, dedup_id.carbon()].into_iter().find(|id| window.contains(*id))
    }

    /// Drops the messages with these ids from a sleeping client's queue, but only those that have a copy in
    /// the mailbox. Returns the number of dropped messages.
    pub fn withdraw(&self, dedup_ids: &HashSet<DedupId>) -> usize {
        let csi_buffer = self.csi_buffer.lock();
        let mirror = self.mirror().filter(|_| csi_buffer.state == CsiState::Disconnected);
        let Some(mirror) = mirror else { return 0 };
        // the session's copy must stay equal to the outbox, so drop only the messages that both have
        let copied: HashSet<DedupId> = mirror.copy(|copy| {
            let queued = copy.ready.iter().filter_map(|(_, dedup_id)| *dedup_id);
            queued.filter(|dedup_id| dedup_ids.contains(dedup_id)).collect()
        });
        let items = self.outbox.remove_obsolete(|item| {
            item.token.dedup_id().is_some_and(|id| copied.contains(&id))
                && matches!(item.token.duty(), Some(Duty::OfflineCopy(copy)) if copy.is_stored())
        });
        // if the mailbox has refused a message, it might be sent again, and must not count as a duplicate
        self.dedup_window().remove_all(items.iter().filter_map(|item| item.token.dedup_id()));
        let count = items.len();
        items.into_iter().for_each(|item| item.token.stored());
        count
    }

    /// Returns the remembered deduplication ids of the messages that the client has acknowledged.
    pub fn delivered_ids(&self) -> Vec<EncodedId> {
        let ids = self.dedup_window().dedup_ids();
        let queued = self.queued_ids();
        ids.into_iter().filter(|id| !queued.contains(id)).map(EncodedId::new).collect()
    }

    /// Saves memory by forgetting the deduplication ids of the messages that the client has acknowledged.
    /// Call this when the client has been away for so long that these messages can no longer arrive again.
    pub fn forget_delivered_ids(&self) {
        if self.dedup_window().extra_count() > 0 {
            return;
        }
        let _no_writes = self.csi_buffer.lock();
        let (queued, mut window) = (self.queued_ids(), DedupWindow::default());
        for dedup_id in &queued {
            window.insert_behind(*dedup_id, || queued.len());
        }
        window.extra.clone_from(&self.dedup_window().extra);
        *self.dedup_window() = window;
        self.stream.record(SessionStep::ForgetSeen);
    }

    /// The session's current row in the session table. Other nodes might not have its last change yet.
    pub fn row(&self) -> SessionRow {
        self.row.lock().clone()
    }

    /// Whether the client has sent available presence.
    pub fn is_available(&self) -> bool {
        self.row.lock().priority.is_some()
    }

    /// Changes the session's row and returns the new one, which the caller must send to the other nodes.
    pub fn change(&self, change: impl FnOnce(&mut SessionRow)) -> SessionRow {
        let mut row = self.row.lock();
        change(&mut row);
        self.mirror().into_iter().for_each(|mirror| mirror.note_description_changed());
        row.clone()
    }

    /// The presence that the session has sent. The caller must hold the lock while it sends
    /// presence to the recipients, so that they receive the changes in order.
    pub fn sent_presence(&self) -> DescribedPart<'_, SentPresence> {
        self.stream.described(&self.presence.sent)
    }

    /// Sessions that have sent directed presence to this session. The caller must hold the lock
    /// while it writes presence to this session, so that the set agrees with what the client has
    /// received.
    pub fn directed_from(&self) -> DescribedPart<'_, BTreeSet<FullJid>> {
        self.stream.described(&self.presence.directed_from)
    }

    /// Other sessions that were reported to this client as unavailable because their node was lost.
    /// The set prevents a second report. A session is removed from the set when it comes back.
    pub fn lost_sessions(&self) -> DescribedPart<'_, BTreeSet<FullJid>> {
        self.stream.described(&self.presence.lost_sessions)
    }

    /// Returns hashes of the roster data that the client was sent. Empty after a handover or adoption.
    pub fn shown_roster(&self) -> ShownRoster {
        let is_shared = self.row.lock().flags & CONTINUED != 0;
        if is_shared || self.stream.is_handed_over() {
            return ShownRoster::default();
        }
        self.shown_roster.lock().clone()
    }

    /// Deduplication ids of the messages that this session has received.
    pub fn dedup_window(&self) -> MutexGuard<'_, DedupWindow> {
        self.dedup_window.lock()
    }

    /// The PEP nodes whose events the client wants. The caller must hold the lock while it writes
    /// an event to this session, so that an old event does not follow a new one.
    pub fn pep_interests(&self) -> DescribedPart<'_, PepInterests> {
        self.stream.described(&self.pep_interests)
    }

    /// Returns the source of delivery tokens for a client without stream management. `new` creates it once.
    pub fn unmanaged_tokens(&self, new: impl FnOnce() -> Arc<ClientTokens>) -> &Arc<ClientTokens> {
        self.unmanaged_tokens.get_or_init(new)
    }

    /// Returns when the client logged in, in milliseconds since 1970. The time is read from the stream's
    /// resumption id. Without such an id, the result is the time at which this session was created.
    pub fn login_millis(&self) -> u64 {
        let age = u64::try_from(self.age().as_millis()).unwrap_or(u64::MAX);
        let bound = now_millis().saturating_sub(age);
        let begun =
            self.stream.facts(|facts| u64::from_str_radix(facts.id.split_once('-')?.1, 16).ok());
        begun.flatten().unwrap_or(bound)
    }

    /// An id for the resumption of the stream. It carries [`Self::login_millis`] to other nodes.
    pub fn new_resumption_id(&self) -> String {
        let id = format!("{}-{:x}", random_id(&mut rand::rng()), self.login_millis());
        if is_guest(self.jid.as_str()) { stream_id(&self.jid.bare(), &id) } else { id }
    }

    /// How long ago the session was bound on this node.
    pub fn age(&self) -> Duration {
        self.bound.elapsed()
    }

    /// Notes that the client has begun this session because it could not resume its former one.
    pub fn note_failed_resumption(&self) {
        self.follows_failed_resumption.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::note_failed_resumption`] was called.
    pub fn follows_failed_resumption(&self) -> bool {
        self.follows_failed_resumption.load(Ordering::Relaxed)
    }

    /// Records that the client has sent a stanza that changes its account's data. Each call must be
    /// matched by one of [`Self::end_account_change`].
    pub fn begin_account_change(&self) {
        self.pending_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a change that the client has made to its account is on this node's disk, or has failed.
    pub fn end_account_change(&self) {
        self.pending_changes.fetch_sub(1, Ordering::Release);
        self.stream.life_changed.notify_waiters();
    }

    /// Waits until this node's disk has the changes that the client has made to its account. If the client
    /// has sent a query behind such a change, also waits until that query is handled.
    pub async fn wait_for_changes(&self) {
        self.stream.wait_for(|_| !self.has_pending_change()).await;
    }

    /// Whether the client has changed its account, and this node's disk may not have the change yet.
    pub fn has_pending_change(&self) -> bool {
        self.pending_changes.load(Ordering::Acquire) > 0
    }

    /// Queues a stanza for the client. If the session has already received a message with the same
    /// `dedup_id`, the stanza is dropped as a duplicate.
    ///
    /// # Errors
    /// [`SessionWriteError`], with the stanzas that the caller must route again.
    pub fn write(
        &self,
        OutboxItem { mut bytes, token, class }: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<SessionWriteOutcome, SessionWriteError> {
        let mut csi_buffer = self.csi_buffer.lock();
        if dedup_id.is_some_and(|id| self.dedup_window().contains(id)) {
            // The task that delivers offline messages waits until each message is reported as written. So
            // report the duplicate at once, without waiting for the backup node.
            token.note_written();
            if matches!(token.duty(), Some(Duty::OfflineCopy(_))) {
                // the mailbox keeps its row until the client acknowledges the message that arrived first
                token.stored();
            } else {
                self.forward_when_mirrored(token);
            }
            return Ok(SessionWriteOutcome::Duplicate);
        }
        if class.is_iq() && ShownRoster::is_changed_by(&bytes) {
            let may_wait = self.stream.is_in_handover();
            self.shown_roster.lock().note(&bytes, self.jid.as_jid().bare_str(), may_wait);
        }
        let may_catch_up = self.dedup_window().extra_count() > 0;
        if let Some((fetched, millis)) = fetched_id_in(&bytes)
            && (may_catch_up || self.may_be_in_next_period(millis))
        {
            self.note_seen(fetched);
        }
        // Judge the message's age by cluster time first, so that a fast local clock causes no `<delay/>`.
        // After a standstill, cluster time can lag, so any message might be late then.
        let may_be_late = |durable: &DurableTables| {
            is_late_at(&bytes, dedup_id, || durable.cluster_time_millis())
                || durable.cluster().standstill.is_unsettled()
        };
        if dedup_id.is_some() && (may_catch_up || self.durable.as_deref().is_some_and(may_be_late))
        {
            self.stamp_with_earlier(&mut bytes, dedup_id, &csi_buffer);
        }
        let is_disconnected = csi_buffer.state == CsiState::Disconnected;
        // In two cases, the sender's token ends as soon as the backup node has the stanza:
        // - The client is disconnected. It can stay away for long, and the sender must not wait for it.
        // - The stanza is a presence or an IQ. It has no deduplication id, so it must not be sent again.
        let is_released = is_disconnected
            || (self.mirror().is_some() && !class.is_message() && token.needs_ack());
        let (sender, token) = match is_released {
            true => (token.share(), token.without_sender_duty()),
            false => (DeliveryToken::default(), token),
        };
        let result = self.queue(&mut csi_buffer, OutboxItem { bytes, token, class }, dedup_id);
        self.forward_when_mirrored(sender);
        result
    }

    /// Adds a `<delay/>` to `message` if it has waited a second or more. The sender's earlier messages in the
    /// queue then get one too. Otherwise the client would date them by their arrival, later than `message`.
    fn stamp_with_earlier(
        &self,
        message: &mut Bytes,
        dedup_id: Option<DedupId>,
        csi_buffer: &CsiBuffer,
    ) {
        let domain = self.jid.domain();
        // a sleeping client's earlier messages get their `<delay/>` when it resumes
        if !stamp_if_late(message, dedup_id, domain) || csi_buffer.state == CsiState::Disconnected {
            return;
        }
        let sender = written_sender(message);
        self.outbox.change_ready(|items| {
            // go back only to the last stamped message: this function has already checked those before it
            let mut earlier: Vec<&mut OutboxItem<DeliveryToken>> = items
                .iter_mut()
                .rev()
                .filter(|item| item.class.is_message() && written_sender(&item.bytes) == sender)
                .take_while(|item| !stampers(&item.bytes).any(|from| from == domain.as_bytes()))
                // Skip messages without an archive id, because their age is unknown. That saves looking up
                // their deduplication ids, which reads the session's whole copy.
                .filter(|item| memchr::memmem::find(&item.bytes, b"<stanza-id ").is_some())
                .collect();
            if let Some(mirror) = self.mirror().filter(|_| !earlier.is_empty()) {
                mirror.add_dedup_ids(earlier.iter_mut().map(|item| &mut **item));
            }
            for item in earlier {
                stamp_if_late(&mut item.bytes, item.token.dedup_id(), domain);
            }
        });
    }

    /// Whether the next round of catching up might read far enough back to find a message from `millis`.
    fn may_be_in_next_period(&self, millis: u64) -> bool {
        let Some(durable) = &self.durable else { return false };
        durable.cluster_time_millis().saturating_sub(millis) < LOOK_BACK_MILLIS_MAX
    }

    fn queue(
        &self,
        csi_buffer: &mut CsiBuffer,
        OutboxItem { bytes, token, class }: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<SessionWriteOutcome, SessionWriteError> {
        let report = |stanza: &Bytes, is_held_back| match self.mirror() {
            Some(mirror) if is_held_back => {
                mirror.record(SessionStep::Queue(QueuePart::Deferred, None), stanza.clone());
            }
            Some(mirror) => mirror.note_removed(QueuePart::Deferred, stanza, None),
            None => {}
        };
        let Some(bytes) = csi_buffer.hold_back_with(bytes, report) else {
            self.forward_when_mirrored(token);
            return Ok(SessionWriteOutcome::Written);
        };
        if let Err(error) = self.push_deferred(csi_buffer) {
            return Err(error.with_item(OutboxItem { bytes, token, class }));
        }
        let is_disconnected = csi_buffer.state == CsiState::Disconnected;
        if is_disconnected && self.outbox.counted_bytes() > self.outbox.bytes_max() {
            let full =
                self.check_overflow(Err(OutboxError::Full(OutboxItem { bytes, token, class })));
            return full.map(|()| SessionWriteOutcome::Written);
        }
        // if the client is disconnected, add the `<delay/>` now, so that the session's copy has it too
        let stamp = || stamped(&bytes, dedup_id, self.jid.domain(), SystemTime::now());
        let bytes = is_disconnected.then(stamp).flatten().unwrap_or(bytes);
        let is_reported = is_disconnected || self.stream.was_notified();
        let unread = (is_reported && may_wake(&bytes)).then(|| bytes.clone());
        self.push(OutboxItem { bytes, token, class }, dedup_id)?;
        // record the id only after the outbox has accepted the message. A refused message is sent
        // again, and must not count as a duplicate then.
        if let Some(dedup_id) = dedup_id {
            self.remember(dedup_id);
        }
        Ok(unread.map_or(SessionWriteOutcome::Written, SessionWriteOutcome::AwaitsResumption))
    }

    /// Ends `token` once the backup node has all stanzas queued so far, or at once without a backup node.
    pub fn forward_when_mirrored(&self, token: DeliveryToken) {
        match self.mirror() {
            Some(mirror) if token.duty().is_some() => mirror.forward_when_mirrored(token),
            _ => token.delivered(),
        }
    }

    /// Sets whether the client is active, inactive (XEP-0352) or disconnected.
    ///
    /// # Errors
    /// [`SessionWriteError`] if stanzas that were held back for the inactive client cannot be
    /// written.
    pub fn set_csi_state(&self, state: CsiState) -> Result<(), SessionWriteError> {
        let mut csi_buffer = self.csi_buffer.lock();
        let result = match state {
            CsiState::Active => self.push_deferred(&mut csi_buffer),
            CsiState::Inactive | CsiState::Disconnected => Ok(()),
        };
        csi_buffer.state = state;
        result
    }

    /// Writes the stanzas that were held back for an inactive client. For a disconnected client, a presence
    /// replaces its sender's earlier presence in the queue, unless that sender has sent a message in between.
    fn push_deferred(&self, csi_buffer: &mut CsiBuffer) -> Result<(), SessionWriteError> {
        let stanzas = csi_buffer.release();
        if stanzas.is_empty() {
            return Ok(());
        }
        if csi_buffer.state == CsiState::Disconnected {
            presence::drop_replaced(&self.outbox, &stanzas);
        }
        for bytes in stanzas {
            self.push(OutboxItem::from(bytes), None)?;
        }
        self.stream.record(SessionStep::ClearDeferred);
        Ok(())
    }

    /// Returns the methods that hold new stanzas back while earlier ones are still on their way.
    pub fn holds(&self) -> Holds<'_> {
        let Self { missed, jid, outbox, stream, csi_buffer, .. } = self;
        Holds { missed, jid, outbox, stream, csi_buffer }
    }

    /// Queues a stanza of any kind that must wait until the session's holds end, for example because the
    /// predecessor had held it back. Later stanzas of the same sender wait behind it. But the server's
    /// answers do not wait behind an IQ from the server, such as a ping.
    pub fn hold_again(&self, item: OutboxItem<DeliveryToken>, dedup_id: Option<DedupId>) {
        self.holds().hold_again(item, dedup_id, || self.adopted_stamp());
    }

    /// Adds a `<delay/>` to the queued messages that have grown old while the connection was not writing.
    pub fn stamp_waiting(&self) {
        self.outbox.change_ready(|items| stamp_late(items, self.mirror(), &self.jid));
    }

    fn push(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), SessionWriteError> {
        let is_stored = matches!(item.token.duty(), Some(Duty::OfflineStore(_)));
        let rule =
            |item: &_| if is_stored { HoldRule::Never } else { self.holds().hold_rule(item) };
        self.check_overflow(self.outbox.push_tagged(item, EncodedId::new(dedup_id).0, rule))
    }

    fn check_overflow(
        &self,
        result: Result<(), OutboxError<DeliveryToken>>,
    ) -> Result<(), SessionWriteError> {
        match result {
            Ok(()) => Ok(()),
            Err(OutboxError::Closed(item)) => Err(SessionWriteError::SessionEnded(item)),
            Err(OutboxError::Full(item)) => {
                let mut unwritten = self.outbox.abort(slow_client_error().last_words());
                unwritten.push(item);
                Err(SessionWriteError::Overflow(unwritten))
            }
        }
    }

    /// Queues a stanza that the client's previous session did not deliver, even if the outbox is full. The
    /// stanza goes ahead of the new messages that are held back.
    ///
    /// A duplicate is dropped. The session may be holding the same message back as a new one, for example
    /// because a room's new home node has repeated it. That message is then released.
    ///
    /// # Errors
    /// Returns the stanza if the session has ended or is ending.
    pub fn write_missed(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        self.write_for_lost(item, dedup_id, self.adopted_stamp())
    }

    /// Like [`Self::write_missed`], for a stanza that was addressed to a lost session. `stamp` is that
    /// session's bind stamp. If a node is lost during a handover between two of its own sessions, this
    /// session gets the stanzas of both, and sorts them by `stamp`.
    ///
    /// # Errors
    /// Returns the stanza if the session has ended or is ending.
    pub fn write_for_lost(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        stamp: u64,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        // The lost session may have been waiting for stanzas of its predecessor. This stanza belongs after
        // those. It also belongs after the stanzas that the lost node held back, because it never got there.
        let is_later = self.stream.is_behind_gap() && self.stream.is_being_adopted();
        let source = if is_later { Source::BehindGap(stamp) } else { Source::Queue };
        self.queue_missed(item, dedup_id, Some(source))
    }

    /// For an adopted session, returns the bind stamp of the lost original. An adoption adds 1 to the stamp.
    pub fn adopted_stamp(&self) -> u64 {
        self.row.lock().bound.saturating_sub(1)
    }

    /// Like [`Self::write_missed`], for a stanza that a predecessor forwards in a handover. If this session
    /// was adopted, the handover had begun with the lost session as the successor.
    ///
    /// # Errors
    /// Returns the stanza if the session has ended or is ending.
    pub fn write_inherited(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        let is_later = self.stream.is_behind_gap() && !self.stream.is_being_adopted();
        let source = if is_later { Source::BehindGap(u64::MAX) } else { Source::Queue };
        self.queue_missed(item, dedup_id, (!self.stream.lacks_marker()).then_some(source))
    }

    /// Like [`Self::write_missed`], for a message that was read from an archive.
    ///
    /// # Errors
    /// Returns the stanza if the session has ended or is ending.
    pub fn write_archived(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        self.queue_missed(item, dedup_id, Some(Source::Archive))
    }

    /// Like [`Self::write_missed`], but the message is not held back during a round of catching up.
    ///
    /// # Errors
    /// Returns the stanza if the session has ended or is ending.
    pub fn write_ahead(
        &self,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        self.queue_missed(item, dedup_id, None)
    }

    /// Queues a stanza that the client has missed. If `source` is `None`, it does not wait for catching up.
    fn queue_missed(
        &self,
        mut item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        source: Option<Source>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        let csi_buffer = self.csi_buffer.lock();
        // only messages are checked for duplicates, because a component's answer to an IQ reuses the
        // deduplication id of that IQ, and is no duplicate
        let dedup_id = dedup_id.filter(|_| item.class.is_message());
        if let Some(dedup_id) = dedup_id
            && self.dedup_window().contains(dedup_id)
        {
            self.holds().note_repetition(dedup_id, source);
            // the mailbox keeps its row until the client acknowledges the message that arrived first
            item.token.stored();
            return Ok(());
        }
        self.stamp_with_earlier(&mut item.bytes, dedup_id, &csi_buffer);
        let rule = self.holds().rule_for_missed(&mut item, dedup_id, source);
        if rule == HoldRule::Never {
            self.outbox.push_returned_tagged(item, EncodedId::new(dedup_id).0)?;
        } else if let Err(OutboxError::Full(item) | OutboxError::Closed(item)) =
            self.outbox.push_tagged(item, EncodedId::new(dedup_id).0, |_| rule)
        {
            self.outbox.push_returned_tagged(item, EncodedId::new(dedup_id).0)?;
        }
        if let Some(dedup_id) = dedup_id {
            self.remember(dedup_id);
        }
        Ok(())
    }

    /// Removes and returns all stanzas that are queued for the client. Queued elements that are not
    /// stanzas are dropped, because they would be meaningless on another stream.
    pub fn take_waiting(&self) -> Vec<OutboxItem<DeliveryToken>> {
        let held_back = self.csi_buffer.lock().release();
        let mut waiting = self.outbox.take_all();
        waiting.retain(|item| item.class.is_stanza());
        waiting.extend(held_back.into_iter().map(OutboxItem::from));
        waiting
    }

    /// Puts stanzas back into the outbox, ahead of any newer ones. Used for stanzas that were taken
    /// from the outbox but were not written to the client.
    pub fn put_back(&self, items: Vec<OutboxItem<DeliveryToken>>) {
        self.outbox.put_back(items);
    }

    /// Takes stanzas that this session has not delivered, and returns those that may go to another session.
    /// Each message carries its deduplication id, so that the client's next session can detect a duplicate.
    pub fn leftovers(
        &self,
        mut items: Vec<OutboxItem<DeliveryToken>>,
    ) -> Vec<OutboxItem<DeliveryToken>> {
        items.retain(|item| item.class.is_stanza());
        if let Some(mirror) = self.mirror() {
            mirror.add_dedup_ids(items.iter_mut());
        }
        // The router might send these stanzas to a lingering session of a lost node, and from there they can
        // come back to this session. Forget their ids, so that they do not count as duplicates then.
        self.dedup_window().remove_all(items.iter().filter_map(|item| item.token.dedup_id()));
        let account = self.jid.as_jid().bare_str();
        for item in items.extract_if(.., |item| is_answer_or_push(&item.bytes, account)) {
            debug!(jid = %self.jid, "an answer or a push ends with its session");
            item.token.returned();
        }
        items
    }

    /// Closes the outbox, and returns all stanzas that wait for the client.
    pub fn close(&self) -> Vec<OutboxItem<DeliveryToken>> {
        let mut waiting = self.take_waiting();
        waiting.extend(self.outbox.close().into_iter().filter(|item| item.class.is_stanza()));
        waiting
    }

    /// Empties the queue when the client resumes over another connection. Returns two lists:
    /// - The stanzas that are ready to be written.
    /// - The messages that [`Holds::hold_messages`] is holding back. They are followed by the newest stanzas,
    ///   those that were deferred while the client was inactive.
    pub fn take_split(&self) -> [Vec<OutboxItem<DeliveryToken>>; 2] {
        let inactive = self.csi_buffer.lock().release();
        let [mut waiting, mut held_back] = self.outbox.take_separately();
        waiting.retain(|item| item.class.is_stanza());
        self.holds().restore_order(&mut held_back);
        held_back.extend(inactive.into_iter().map(OutboxItem::from));
        [waiting, held_back]
    }

    /// Like [`Self::take_split`], and also closes the outbox.
    pub fn close_split(&self) -> [Vec<OutboxItem<DeliveryToken>>; 2] {
        let [mut waiting, mut held_back] = self.take_split();
        let [last, last_held_back] = self.outbox.close_separately();
        waiting.extend(last.into_iter().filter(|item| item.class.is_stanza()));
        held_back.extend(last_held_back);
        [waiting, held_back]
    }

    /// Waits until the server ends this session. Call this only while the client is disconnected.
    pub async fn ended(&self) {
        self.outbox.ended().await;
    }

    /// The queue of data that waits to be written to the client.
    pub fn outbox(&self) -> &Arc<Outbox<DeliveryToken>> {
        &self.outbox
    }

    /// Writes the queued stanzas and then the error to the client, and closes the stream.
    pub fn end(&self, error: &StreamError) {
        self.finish(error.last_words());
    }

    /// Writes the queued stanzas and then `last` to the client, and closes the stream. This releases the
    /// messages that are held back, so the late ones get a `<delay/>`, as at the end of a [`MessageHold`].
    pub fn finish(&self, last: Bytes) {
        self.outbox.reorder_held(|items| stamp_late(items, self.mirror(), &self.jid));
        self.outbox.finish(last);
    }
}

/// Derives an id from the content of an IQ or a subscription stanza, because these have no deduplication id
/// in a queue. Two separate stanzas with equal content get the same id. So the id is used only to drop
/// repetitions when two sessions of one stream have the same stanza.
pub fn content_id(stanza: &[u8]) -> Option<DedupId> {
    let class = StanzaClass::of(stanza);
    let is_subscription = class.is_presence()
        && memchr::memmem::find(written_attribute(stanza, b" type='"), b"subscribe").is_some();
    (is_subscription || class.is_iq()).then(|| DedupId::of_content(stanza))
}

/// Whether a stanza can be a reason to wake a disconnected client: it is a message or a Jingle request.
pub fn may_wake(stanza: &[u8]) -> bool {
    StanzaClass::of(stanza).is_message()
        || is_iq_set(stanza) && memchr::memmem::find(stanza, JINGLE.as_bytes()).is_some()
}

fn is_iq_set(stanza: &[u8]) -> bool {
    written_attribute(stanza, b" type='") == b"set"
}

/// Reads a result of an archive query. Returns the id that marks the archived message as
/// [fetched](DedupId::fetched_from) by the client, and its time in milliseconds. `None` for other stanzas.
fn fetched_id_in(message: &[u8]) -> Option<(DedupId, u64)> {
    let id = written_attribute(behind_tag(message).strip_prefix(ARCHIVE_RESULT_START)?, b" id='");
    let number = |digits: &[u8]| u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    let (micros, dedup_id) = id.split_at_checked(16)?;
    let fetched =
        DedupId::from_bits(number(dedup_id)?).fetched_from(written_attribute(message, b" from='"));
    Some((fetched, number(micros)? / 1_000))
}

fn slow_client_error() -> StreamError {
    StreamError::new(StreamCondition::ResourceConstraint, "too much unread data is queued")
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use jabiru_cluster::node::NodeId;
    use jabiru_cluster::replicated::mirror::{CopyChange, MirrorCopies};

    use super::*;
    use crate::client_tokens::CountedClient;
    use crate::copy::mirror::BackupLink;
    use crate::offline::copies::OfflineCopy;
    use crate::recovery::recovery_channel;

    pub(super) fn some_id(bits: u64) -> Option<DedupId> {
        Some(DedupId::from_bits(bits))
    }

    pub(super) fn session() -> BoundSession {
        let jid = FullJid::parse("juliet@im/balcony").expect("an address");
        let row = SessionRow { jid: jid.as_str().into(), priority: Some(0), flags: 0, bound: 0 };
        let (address, outbox) = (([127, 0, 0, 1], 1).into(), Arc::new(Outbox::new(10_000)));
        BoundSession::new(1, jid, address, None, outbox, row)
    }

    pub(super) fn item(stanza: impl Into<Bytes>) -> OutboxItem<DeliveryToken> {
        OutboxItem::new(stanza.into(), DeliveryToken::default())
    }

    fn mirrored_session() -> (Arc<BoundSession>, Arc<SessionMirror>) {
        let session = Arc::new(session());
        let jid = session.jid.clone();
        let client = CountedClient { jid, lang: None, recovery: recovery_channel().0 };
        let tokens = ClientTokens::new(0, &session.outbox, client);
        let mirror = SessionMirror::new(1, SessionCopy::default(), tokens);
        session.stream.mirror.get_or_init(|| Arc::clone(&mirror));
        session.outbox.set_tap(Arc::<SessionMirror>::clone(&mirror), None);
        (session, mirror)
    }

    #[test]
    fn held_message_is_stamped_if_the_stream_ends_before_the_hold() {
        let (session, _mirror) = mirrored_session();
        let _hold = session.holds().hold_messages();
        let message = format!("<message><stanza-id by='juliet@im' id='{:032x}'/></message>", 7);
        session.write(item(message), some_id(7)).expect("space");
        session.end(&slow_client_error());
        let [released] = session.outbox.take_ready().try_into().expect("one message");
        assert_eq!(stampers(&released.bytes).count(), 1);
    }

    #[test]
    fn message_that_was_stamped_in_the_outbox_is_withdrawn_from_it_and_from_the_copy() {
        let (session, mirror) = mirrored_session();
        for id in [7, 8] {
            let message = format!("<message><stanza-id by='juliet@im' id='{id:032x}'/></message>");
            let key = (DedupId::from_bits(id), 0);
            let copy = OfflineCopy::from_offline_store(&Weak::new(), &session.jid, key);
            let token = DeliveryToken::new(Duty::OfflineCopy(Arc::new(copy)));
            session.write(OutboxItem::new(message.into(), token), some_id(id)).expect("space");
        }
        session.stamp_waiting();
        session.set_csi_state(CsiState::Disconnected).expect("nothing to write");
        assert_eq!(session.withdraw(&HashSet::from([DedupId::from_bits(7)])), 1);
        let copied = mirror.copy(|copy| Vec::from_iter(copy.stanzas().map(|(_, id)| *id)));
        assert_eq!(copied, [some_id(8)]);
        let [left] = session.take_waiting().try_into().expect("one message");
        assert_eq!((left.token.dedup_id(), stampers(&left.bytes).count()), (some_id(8), 1));
        left.token.stored();
    }

    #[test]
    fn repeated_message_that_is_held_back_takes_the_place_of_the_missed_one() {
        for write in [BoundSession::write_inherited, BoundSession::write_missed] {
            let (session, mirror) = mirrored_session();
            let _hold = GapHold::new(Arc::clone(&session));
            let now = jabiru_util::unix_time::micros(SystemTime::now());
            let message = |id: u64| {
                let id = format!("<stanza-id by='room@muc' id='{:016x}'/>", now + id);
                Bytes::from(format!("<message>{id}</message>"))
            };
            for id in [4, 2, 5] {
                session.write(item(message(id)), some_id(id)).expect("space");
            }
            for id in [1, 2, 3, 5] {
                write(&session, item(message(id)), some_id(id)).expect("an open outbox");
            }
            let copied = mirror.copy(|copy| {
                [&copy.ready, &copy.held].map(|part| Vec::from_iter(part.iter().map(|(_, id)| *id)))
            });
            assert_eq!(copied, [&[1, 2, 3].map(some_id)[..], &[4, 5].map(some_id)]);
            let queued = session.take_split().map(|mut items| {
                mirror.add_dedup_ids(items.iter_mut());
                Vec::from_iter(items.iter().map(|item| item.token.dedup_id()))
            });
            assert_eq!(queued, copied);
        }
    }

    #[test]
    fn copy_has_a_repeated_message_if_a_batch_ends_while_it_is_released() {
        let (session, mirror) = mirrored_session();
        let (node, copies) = (NodeId::new(1, 1), MirrorCopies::<SessionCopy>::default());
        let link = BackupLink::new(node, 1);
        let send_batch = || copies.receive(node, &link.next_batch(&[]).expect("steps").1);
        mirror.fill(Some(Arc::clone(&link)));
        link.push(1, CopyChange::Complete, Bytes::new());
        let _hold = GapHold::new(Arc::clone(&session));
        session.write(item("<message/>"), some_id(7)).expect("space");
        send_batch().expect("the first batch");
        // leaves room for one step in the next batch
        mirror.record(SessionStep::Describe, vec![0_u8; (256 << 10) - 65].into());
        session.write_inherited(item("<message/>"), some_id(7)).expect("an open outbox");
        send_batch().expect("the second batch");
        assert!(link.next_batch(&[]).is_some());
        assert!(copies.take(node)[&1].stanzas().any(|(_, dedup_id)| *dedup_id == some_id(7)));
    }
}
