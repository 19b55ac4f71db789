//! Stream resumption (XEP-0198 §5): a client that has lost its connection may resume its stream on
//! any node. A new session, the successor, then replaces the old session, its predecessor. In the
//! handover, the successor is sent the stanzas that the client may not have received. A predecessor
//! that has been replaced is also called a former session.
//!
//! The successor holds back new stanzas until the predecessor's node ends the handover. That node does so
//! when no stanza can be on its way to the predecessor any more. It waits until the client's rooms know the
//! successor, and until all nodes have queued their last stanza for the predecessor. A barrier then makes
//! sure that these stanzas have arrived.
//!
//! The predecessor's row and copy stay until the successor's node has handled the end of the handover, and
//! the successor's copy has the stanzas.
//!
//! The predecessor's queue is complete (`offline/queues.rs`), so the successor reads no mailbox.
//! `c2s/resumption.rs` recognises the client when it resumes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::copy::{QueuePart, SessionCopy};
use jabiru_session_manager::csi::CsiState;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::session::{
    BoundSession, CARBONS, DISCONNECTED, GapHold, SessionNumber, SessionRef, SessionWriteError,
    content_id, may_wake,
};
use jabiru_session_manager::sessions::bound_at;
use jabiru_session_manager::stream_life::{InheritedPart, StreamEvent, StreamLife};
use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::{is_fault_wanted, spawn};
use jabiru_util::unix_time::since_1970;
use jabiru_util::warn;
use jabiru_xmpp::kind::{Kind, StanzaClass};
use jabiru_xmpp::stanza::Stanza;
use smallvec::SmallVec;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::dispatch::HOPS_MAX;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::extension::Modules;
use crate::offline::with_delay;
use crate::pair_order::WAIT_TIME_MAX;
use crate::route_choices::RouteChoices;
use crate::{RouterRef, session_ref};

/// Time from the loss of a connection until the session is marked as disconnected. During this time, the
/// client's messages are only in its queue, so a client that merely switches networks causes no writes and no
/// notifications. A marked session can still be resumed.
///
/// This is an unmeasured default, long enough for a handshake and a few round trips. It is below one second,
/// because the server aims to acknowledge each message to its sender within a second.
pub const DISCONNECTED_AFTER: Duration = Duration::from_millis(500);

/// Waits until the domain services, such as rooms, know a successor on the called node. If the stream has
/// moved without its client, the call also waits until the successor's backup node has a copy.
const AWAIT_ANNOUNCEMENT: Service<SessionNumber, ()> =
    Service::new(120, "announcement of a resumed session", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(WAIT_TIME_MAX)
        .repeatable();

/// Waits until the called node sends no more to a predecessor. The node answers when it has seen the given
/// account's successor, and has queued all stanzas that it had planned until then.
const AWAIT_CHOICES: Service<(Box<str>, SessionRef), ()> =
    Service::new(121, "last stanzas for a former session", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(WAIT_TIME_MAX)
        .repeatable();

/// Asks the node of a successor to answer when the successor's copy has all stanzas received so far.
const AWAIT_COPY: Service<SessionNumber, ()> =
    Service::new(135, "copy of a successor", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(WAIT_TIME_MAX)
        .repeatable();

/// A stream has moved from node A to B, and then to C. If A was lost before B had all its stanzas, B tells C
/// of the gap. The request has C's session, node A, and the time since A's handover began. C answers whether
/// its session waits for the missing stanzas.
const GAP: Service<(SessionNumber, NodeId, Duration), bool> =
    Service::new(134, "handover with a gap", Codec::POSTCARD, Codec::POSTCARD);

/// Asks a node whether it has more to send to this successor.
const IS_HANDING_OVER: Service<SessionRef, bool> =
    Service::new(79, "unfinished handover", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(WAIT_TIME_MAX)
        .repeatable();

/// Maximum length of each of the two queues in which a predecessor collects, for its successor, the stanzas
/// that arrive after the predecessor has ended.
///
/// This is an unmeasured default. If a queue is full, further stanzas are routed again as after a
/// failed delivery, so they may reach the client out of order.
const LATE_STANZAS_MAX: usize = 1_000;

/// A session of this node that has been replaced. Its successor may be on any node.
///
/// The session can have a predecessor of its own, if the client has resumed twice in quick
/// succession. Stanzas from that predecessor may still be on their way. To keep the order, the
/// successor gets:
/// 1. the stanzas from the predecessor (`from_predecessor`),
/// 2. the messages that this session held back to let those stanzas go first (`waiting`),
/// 3. the other stanzas that arrived after this session had ended (`late`).
#[derive(Debug)]
struct FormerSession {
    session: Arc<BoundSession>,
    successor: SessionRef,
    /// Messages that this session held back, so that they would not overtake its predecessor's stanzas.
    waiting: Vec<OutboxItem<DeliveryToken>>,
    /// Stanzas from this session's predecessor that arrived only after this session had ended.
    from_predecessor: LateStanzas,
    /// Stanzas that have arrived since this session ended, except those that belong in `from_predecessor`.
    late: LateStanzas,
    /// Whether all nodes send to the successor. Presence broadcasts then skip this session. If it still
    /// forwarded them, the successor would get them twice, and perhaps out of order.
    is_bypassed: bool,
}

/// A queue of stanzas that reach a predecessor during the handover. They are forwarded to the successor after
/// all earlier stanzas. The queue then becomes `None`, and new stanzas are forwarded immediately.
type LateStanzas = Option<Vec<OutboxItem<DeliveryToken>>>;

/// Protects a stanza that arrives during a handover, by adding it to the predecessor's copy. That is not
/// needed if the sending node keeps the stanza. An envelope for many sessions, as from a room, is not kept.
fn add_to_copy(session: &BoundSession, item: &mut OutboxItem<DeliveryToken>, part: QueuePart) {
    if !item.token.needs_ack()
        && let Some(mirror) = session.mirror()
    {
        mirror.note_late(item, part);
    }
}

/// A guard that is dropped when all domain services know a successor. That ends `wait_for_announcement`.
#[derive(Debug)]
struct Announcement(Arc<BoundSession>);

impl Drop for Announcement {
    fn drop(&mut self) {
        self.0.stream.apply(StreamEvent::Announce);
    }
}

/// How long the predecessor's node waits for the successor's row before it asks the successor's node. Also
/// how long a predecessor is remembered after the handover, in case a thread was just sending it a stanza.
/// This is an unmeasured default.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a successor holds back new stanzas before it asks whether the handover still goes on. Also the
/// upper bound of [`Resumption::wait_until_settled`], so a request to hand a stream over can take this long.
pub const SETTLE_TIME_MAX: Duration = HANDOVER_TIME_MAX.saturating_mul(2);

/// Maximum time for which an adopted session holds back new stanzas. Without a client, it waits until all
/// sessions of the lost node are adopted, which can take long. This unmeasured default is high, because
/// ending thousands of sessions would add to the load, and each wait for a node has its own limit anyway.
const ADOPTION_TIME_MAX: Duration = Duration::from_secs(300);

/// Call this if a session lacks some stanzas (the gap), and will get [later ones](InheritedPart::BehindGap)
/// first. The session then holds all of them back, as during a round of catching up, and sorts them when the
/// hold ends.
pub fn hold_behind_gap(session: &Arc<BoundSession>) {
    if session.stream.awaited_round().is_none() {
        let now = Instant::now();
        session.holds().hold_for_round(now);
        // an adopted session does not wait for a merge, because the merge gives its queue to another session
        let is_adopted = session.stream.is_being_adopted();
        let held = Arc::clone(session);
        spawn(async move {
            let has_all = move |life: &StreamLife| {
                life.inheritance().is_none() && (is_adopted || life.awaited_merge().is_none())
            };
            held.stream.wait_for(has_all).await;
            held.holds().end_round_hold(now);
        });
    }
    session.stream.apply(StreamEvent::SkipGap);
}

/// Passes the stanzas of sessions on to the sessions that resume them.
#[derive(Debug)]
pub struct Resumption {
    router: RouterRef,
    modules: Arc<Modules>,
    /// Tracks stanzas that are planned but not queued yet. They might go to a session that is being replaced.
    pub(crate) choices: RouteChoices,
    former_sessions: DashMap<SessionNumber, FormerSession>,
    /// For each predecessor on this node whose handover has not ended, its successor.
    unfinished: watch::Sender<HashMap<SessionNumber, SessionRef>>,
}

impl Resumption {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            choices: RouteChoices::default(),
            former_sessions: DashMap::default(),
            unfinished: watch::Sender::default(),
        })
    }

    pub(super) fn serve(self: &Arc<Self>) {
        self.modules.cluster.serve_async(AWAIT_ANNOUNCEMENT, self, |this, number| async move {
            this.wait_for_announcement(number).await;
        });
        self.modules.cluster.serve_async(AWAIT_COPY, self, |this, number| async move {
            let (on_copied, copied) = oneshot::channel::<()>();
            match this.current_or_former(number).as_deref().and_then(BoundSession::mirror) {
                Some(mirror) => mirror.hold(&Transit::of(on_copied)),
                None => return,
            }
            let _ = copied.await;
        });
        self.modules.cluster.serve_async(GAP, self, |this, (number, node, time)| async move {
            this.take_over_gap(number, node, time).await
        });
        self.modules.cluster.serve_now(IS_HANDING_OVER, self, |this: &Self, to: SessionRef| {
            this.unfinished.borrow().values().any(|successor| *successor == to)
        });
        self.modules.cluster.serve_async(AWAIT_CHOICES, self, |this, (account, to)| async move {
            let cluster = &this.modules.cluster;
            if !cluster.tables().sessions.find(&account).iter().any(|row| session_ref(row) == to) {
                cluster.barrier_with(to.owner).await;
            }
            while is_fault_wanted("handover", b"slow") {
                sleep(Duration::from_secs(1)).await;
            }
            this.choices.wait_for_open().await;
        });
    }

    pub(crate) fn unfinished_count(&self) -> usize {
        self.unfinished.borrow().len()
    }

    /// `session` is ending, but its client might continue at a silent node. Returns the session there: the
    /// successor, or else the session that the backup node might have adopted, given with the number 0.
    pub fn silent_successor(&self, session: &BoundSession) -> Option<SessionRef> {
        let successor = self.unfinished.borrow().get(&session.number).copied();
        let to = successor.or_else(|| {
            session.stream.suspension().and(session.stream.facts(|facts| facts.fork).flatten())?;
            Some(SessionRef { owner: session.mirror()?.silent_backup_node()?, number: 0 })
        })?;
        self.modules.cluster.members().is_silent(to.owner).then_some(to)
    }

    /// The sessions of `node` to which unfinished handovers go.
    pub(crate) fn successors_at(&self, node: NodeId) -> Vec<SessionNumber> {
        let unfinished = self.unfinished.borrow();
        unfinished.values().filter(|to| to.owner == node).map(|to| to.number).collect()
    }

    /// Waits until [`Self::successors_at`] is empty.
    pub(crate) async fn wait_for_handovers_to(&self, node: NodeId) {
        let mut unfinished = self.unfinished.subscribe();
        let finished = unfinished.wait_for(|all| all.values().all(|to| to.owner != node));
        let _ = timeout(WAIT_TIME_MAX, finished).await;
    }

    /// Starts handing over the stanzas of `session` to its successor `to`, which may be on any node. `items`
    /// holds the stanzas that the client has not acknowledged. The successor receives `items` first, followed
    /// by the messages that are still queued in `session`.
    ///
    /// `prepare` gets two lists, and may remove stanzas from them. The first is sent now. The second waits
    /// for the stanzas of this session's own predecessor. Call [`Self::finish_former_session`] next.
    pub fn begin_handover(
        &self,
        session: &Arc<BoundSession>,
        mut items: Vec<OutboxItem<DeliveryToken>>,
        to: SessionRef,
        prepare: impl FnOnce([&mut Vec<OutboxItem<DeliveryToken>>; 2]),
    ) {
        self.unfinished.send_modify(|all| _ = all.insert(session.number, to));
        // `waiting` must follow the stanzas of this session's own predecessor. If these have all arrived, it
        // can be sent at once. The check comes first, so that `take_split` misses none of them.
        let has_all = !session.stream.awaits_predecessor();
        let [first, mut waiting] = session.take_split();
        // marks the client as active, so that no further stanza is buffered for it (CSI) and left behind
        if let Err(SessionWriteError::Overflow(unwritten)) = session.set_csi_state(CsiState::Active)
        {
            waiting.extend(unwritten);
        }
        items.extend(first);
        if has_all {
            items.append(&mut waiting);
        }
        prepare([&mut items, &mut waiting]);
        if let Some(mirror) = session.mirror() {
            mirror.add_dedup_ids(items.iter_mut().chain(&mut waiting));
        }
        // A forwarded stanza can come back to this session while it still exists. The session forgets the
        // ids, so that it does not drop such a stanza as a duplicate.
        let all = items.iter().chain(&waiting);
        session.dedup_window().remove_all(all.filter_map(|item| item.token.dedup_id()));
        let former = FormerSession {
            session: Arc::clone(session),
            successor: to,
            waiting,
            from_predecessor: Some(Vec::new()),
            late: Some(Vec::new()),
            is_bypassed: false,
        };
        self.former_sessions.insert(session.number, former);
        self.send_to_successor(items, to);
    }

    /// Runs `send`, which chooses sessions from the session table and queues stanzas for them. If one of
    /// these sessions is being handed over, the handover does not end until `send` has returned.
    pub fn while_choosing(&self, send: impl FnOnce()) {
        let _choice = self.choices.begin();
        send();
    }

    /// Returns the session `number` of this node, if a successor has recently replaced it.
    pub fn former_session(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        self.former_sessions.get(&number).map(|former| Arc::clone(&former.session))
    }

    /// The session to which the session `number` was handed over.
    pub fn successor_of(&self, number: SessionNumber) -> Option<SessionRef> {
        self.former_sessions.get(&number).map(|former| former.successor)
    }

    /// Returns the account's sessions on this node; if several have the same full JID, only the latest. A
    /// replaced session is included for as long as other nodes may send it presence broadcasts.
    pub fn sessions_here(&self, account: &str) -> SmallVec<[Arc<BoundSession>; 2]> {
        let table = &self.modules.cluster.tables().sessions;
        let mut numbers = table.numbers_of(self.router.me(), account);
        numbers.compact_sort();
        let mut sessions = SmallVec::<[Arc<BoundSession>; 2]>::new();
        for number in numbers {
            let former = || {
                let former = self.former_sessions.get(&number)?;
                (!former.is_bypassed).then(|| Arc::clone(&former.session))
            };
            if let Some(session) = self.modules.sessions.local(number).or_else(former) {
                sessions.retain(|earlier| earlier.jid != session.jid);
                sessions.push(session);
            }
        }
        sessions
    }

    pub(crate) fn current_or_former(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        self.modules.sessions.local(number).or_else(|| self.former_session(number))
    }

    /// Forwards a stanza that has arrived for the predecessor `number` to its successor. The stanza is queued
    /// if earlier stanzas have yet to be forwarded.
    ///
    /// # Errors
    /// Returns the stanza if `number` is not a replaced session, if the queue is full, or if the client
    /// has no session any more.
    pub fn forward_to_successor(
        &self,
        number: SessionNumber,
        item: OutboxItem<DeliveryToken>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        // This node reports a new message to the extensions, so that they wake a sleeping client. The
        // successor cannot do that, because it cannot tell new messages from already reported ones.
        let sleeps_on = |former: &BoundSession| {
            let successor = self.modules.sessions.successor_of(former);
            successor.is_some_and(|row| row.flags & DISCONNECTED != 0)
        };
        let unread = self
            .former_session(number)
            .filter(|former| {
                former.stream.was_notified() && may_wake(&item.bytes) && sleeps_on(former)
            })
            .map(|former| (former, item.bytes.clone()));
        self.forward_or_queue(number, item, QueuePart::Held)?;
        if let Some((former, message)) = unread {
            self.router.hooks.report_messages_of_session(&former, &[message]);
        }
        Ok(())
    }

    /// Forwards or queues a stanza. `part` is [`QueuePart::Ready`] if it comes from a predecessor.
    fn forward_or_queue(
        &self,
        number: SessionNumber,
        mut item: OutboxItem<DeliveryToken>,
        part: QueuePart,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        let (session, to) = {
            let Some(mut former) = self.former_sessions.get_mut(&number) else { return Err(item) };
            let FormerSession { session, successor, from_predecessor, late, .. } = &mut *former;
            let queue = if part == QueuePart::Ready { from_predecessor } else { late };
            match queue {
                Some(queue) if queue.len() >= LATE_STANZAS_MAX => return Err(item),
                Some(queue) => {
                    add_to_copy(session, &mut item, part);
                    queue.push(item);
                    return Ok(());
                }
                None => (Arc::clone(session), *successor),
            }
        };
        // the successor has ended too: its node would only route the stanza back to this session
        if self.modules.sessions.successor_of(&session).is_none() {
            return Err(item);
        }
        add_to_copy(&session, &mut item, part);
        self.send_to_successor(vec![item], to);
        Ok(())
    }

    /// Forwards stanzas that arrived late for the predecessor `number` to its successor. `select_queue`
    /// chooses the field of `FormerSession` that holds them. Afterwards, new stanzas for that queue are
    /// forwarded immediately.
    fn forward_late_stanzas(
        &self,
        number: SessionNumber,
        select_queue: impl Fn(&mut FormerSession) -> &mut LateStanzas,
    ) {
        loop {
            let (to, items) = {
                let Some(mut former) = self.former_sessions.get_mut(&number) else { return };
                let to = former.successor;
                match select_queue(&mut former) {
                    Some(late) if !late.is_empty() => (to, std::mem::take(late)),
                    late => {
                        *late = None;
                        return;
                    }
                }
            };
            self.send_to_successor(items, to);
        }
    }

    fn send_to_successor(&self, items: Vec<OutboxItem<DeliveryToken>>, to: SessionRef) {
        for OutboxItem { bytes, token, .. } in items {
            // A fetch from the mailbox waits until its messages are written, and this node will never write
            // this one. So it counts as written, or the fetch would hold up later fetches on this node.
            token.note_written();
            let dedup_id = token.dedup_id();
            if to.owner == self.router.me() {
                self.receive_from_predecessor(to.number, bytes, token);
            } else {
                let command = EnvelopeCommand::FromPredecessor(to.number);
                let header = EnvelopeHeader { command, hops: HOPS_MAX, dedup_id };
                self.router.send_envelope(to.owner, header.pack(&bytes), token);
            }
        }
    }

    /// Tells the successor `to` that all stanzas of its predecessor have been sent.
    fn end_handover(&self, to: SessionRef) {
        if to.owner == self.router.me() {
            return self.end_predecessor_wait(to.number);
        }
        let header = EnvelopeHeader::new(EnvelopeCommand::FromPredecessor(to.number), HOPS_MAX);
        self.modules.cluster.deliver(to.owner, header.pack(&Bytes::new()));
    }

    /// Handles a stanza forwarded by a predecessor: writes it to the successor, which is the
    /// session `number` on this node. An empty `stanza` signals that the predecessor has sent all
    /// its stanzas.
    pub(super) fn receive_from_predecessor(
        &self,
        number: SessionNumber,
        stanza: Bytes,
        token: DeliveryToken,
    ) {
        if stanza.is_empty() {
            token.delivered();
            return self.end_predecessor_wait(number);
        }
        let written = match self.modules.sessions.local(number) {
            Some(session) => self.write_inherited(&session, stanza, token),
            None => Err(OutboxItem::new(stanza, token)),
        };
        let forward = |item| self.forward_or_queue(number, item, QueuePart::Ready);
        if let Err(item) = written.or_else(forward) {
            self.router.reroute_unwritten(vec![item]);
        }
    }

    /// Writes a stanza of its predecessor to `session`. Returns the stanza if the session has ended.
    fn write_inherited(
        &self,
        session: &BoundSession,
        stanza: Bytes,
        mut token: DeliveryToken,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        let mut dedup_id = token.dedup_id();
        if let Some(id) = content_id(&stanza) {
            // If the deduplication id is made from the content, this is an IQ or a subscription stanza from a
            // lost node's copy. The lost node may have forwarded it already, so it is usually dropped. It is
            // kept only if it is new to the session and fills the gap that a broken handover has left.
            if dedup_id == Some(id) {
                let is_lacking = session.stream.inherited_part() == Some(InheritedPart::Gap);
                if !is_lacking || session.dedup_window().contains(id) {
                    token.delivered();
                    return Ok(());
                }
                // clears the id, or the next successor would drop the stanza as a duplicate
                dedup_id = None;
            }
            session.note_seen(id);
        }
        let mut sender = DeliveryToken::default();
        if matches!(token.duty(), Some(Duty::Ack(duty, _)) if duty.from() != self.router.me()) {
            // In three cases, the envelope is acknowledged as soon as the session's copy has the stanza:
            // - The client sleeps, and the sending node must not wait for it.
            // - The stanza is not a message. It has no deduplication id, so it must not be sent again.
            // - Too many envelopes are unacknowledged. More would block all acks, even a backup node's.
            if session.is_asleep()
                || !StanzaClass::of(&stanza).is_message()
                || self.router.offline.has_too_many_pending_acks()
            {
                sender = std::mem::take(&mut token);
            }
            token = self.router.offline.token_of_uncertain(session, &stanza, dedup_id, token);
        } else {
            token = token.with_dedup_id(dedup_id);
        }
        let written = session.write_inherited(OutboxItem::new(stanza, token), dedup_id);
        session.forward_when_mirrored(sender);
        written
    }

    /// Holds back new stanzas for `session`, a successor on this node, until it has received the stanzas of
    /// its predecessor on `node`, or that node is lost. A successor without a client also fetches the
    /// mailbox, to learn which of its messages are stored. It cannot be resumed until that fetch has ended.
    pub fn wait_for_predecessor(&self, session: &Arc<BoundSession>, node: NodeId) {
        self.hold_back(session, node, SETTLE_TIME_MAX);
    }

    /// Like [`Self::wait_for_predecessor`], for a session that this node adopts.
    pub fn wait_for_adoption(&self, session: &Arc<BoundSession>) {
        session.stream.apply(StreamEvent::Adopt);
        self.hold_back(session, self.router.me(), ADOPTION_TIME_MAX);
    }

    fn hold_back(&self, session: &Arc<BoundSession>, node: NodeId, time_max: Duration) {
        let (this, session) = (Arc::clone(&self.router.resumption), Arc::clone(session));
        let last = session.sent_presence().last.clone();
        if let Some(last) = last {
            // the last argument is `false`: the client got the latest PEP items in its previous session
            self.router.hooks.report_sent_presence(&session, &last, false);
        }
        let hold = GapHold::new(Arc::clone(&session));
        let begin = Instant::now();
        session.stream.apply(StreamEvent::Inherit(begin));
        self.router.catch_up.hold_successor(&session);
        if session.stream.suspension().is_some() {
            self.router.offline.fetch(&session, None);
        }
        spawn(async move {
            let has_ended =
                move |life: &StreamLife| life.inheritance().is_none_or(|it| it.since != begin);
            let cluster = &this.modules.cluster;
            let own = SessionRef { owner: this.router.me(), number: session.number };
            while !this.wait_for_step(node, time_max, session.stream.wait_for(has_ended)).await {
                if cluster.members().contains(node)
                    && begin.elapsed() < ADOPTION_TIME_MAX
                    && cluster.call(IS_HANDING_OVER, node, &own).await == Ok(true)
                {
                    continue;
                }
                // the node's last envelope may still be on its way
                cluster.barrier_with(node).await;
                if session.stream.awaits_predecessor() {
                    this.handle_broken_handover(&session, node, begin.elapsed()).await;
                }
                this.router.erasures.check_inherited_queue(&session);
                session.stream.apply(StreamEvent::EndInheritance);
            }
            drop(hold);
        });
    }

    /// Called when the handover from `node`, which began `time` ago, has not brought all stanzas. If `node`
    /// is lost, its backup node has the rest, and `session` waits for a merge to bring them. If `node` is
    /// still there, `session` is ended, so that the client does not go on without them.
    async fn handle_broken_handover(
        &self,
        session: &Arc<BoundSession>,
        node: NodeId,
        time: Duration,
    ) {
        let (members, absences) = (self.modules.cluster.members(), &self.router.adoption.absences);
        if !members.contains(node) {
            self.demand_merge(session, node, time).await;
        } else if absences.end(session) {
            warn!(jid = %session.jid, %node, "ended a resumed session: its stanzas have not arrived in time");
        }
    }

    /// Makes `session` wait for a merge that brings the stanzas of its predecessor on the lost `node`. Only a
    /// stream's latest session takes part in a merge, so a replaced session passes this on to its successor.
    async fn demand_merge(&self, session: &Arc<BoundSession>, node: NodeId, time: Duration) {
        if let Some(to) = self.successor_of(session.number) {
            let request = (to.number, node, time);
            if self.modules.cluster.call(GAP, to.owner, &request).await == Ok(true) {
                return;
            }
        }
        self.router.adoption.absences.demand_merges(node, vec![Arc::clone(session)], time);
    }

    /// Answers [`GAP`]. The session `number` waits for a merge that brings the missing stanzas. Until then,
    /// it holds back the newer stanzas that its predecessor forwards.
    async fn take_over_gap(&self, number: SessionNumber, node: NodeId, time: Duration) -> bool {
        let Some(session) = self.current_or_former(number) else { return false };
        self.demand_merge(&session, node, time).await;
        if self.successor_of(number).is_none() {
            hold_behind_gap(&session);
        }
        true
    }

    /// Waits until a session without a connection has caught up and has fetched its offline messages. A
    /// resumption must wait for that, because a handover would not keep those messages in order. Gives up
    /// after [`SETTLE_TIME_MAX`], and returns `false` if new messages would then overtake the missing ones.
    pub async fn wait_until_resumable(&self, session: &BoundSession) -> bool {
        let complete = async {
            self.router.catch_up.wait_for_session(session.number).await;
            self.router.offline.wait_for_fetches(session).await;
        };
        if timeout(SETTLE_TIME_MAX, complete).await.is_ok() {
            return true;
        }
        // Two delays do not prevent a resumption. If the session is catching up, its successor will wait for
        // the same round. If the mailbox cannot be read, new messages do not wait for it anyway.
        !session.stream.awaits_predecessor()
            && (session.stream.awaited_round().is_some()
                || self.router.offline.is_fetch_failing(session))
    }

    /// Like [`Self::wait_for_handover`], for at most [`SETTLE_TIME_MAX`].
    pub async fn wait_until_settled(&self, number: SessionNumber) {
        let _ = timeout(SETTLE_TIME_MAX, self.wait_for_handover(number)).await;
    }

    /// Waits until the session `number` has all stanzas of its predecessor.
    pub async fn wait_for_handover(&self, number: SessionNumber) {
        if let Some(session) = self.current_or_former(number) {
            session.stream.wait_for(|life| life.inheritance().is_none()).await;
        }
    }

    /// Waits for a `step` that `node` has to do. Returns `false` if `node` is lost, or after `time_max`.
    async fn wait_for_step(&self, node: NodeId, time_max: Duration, step: impl Future) -> bool {
        let mut members = self.modules.cluster.watch_members();
        tokio::select! {
            biased;
            result = timeout(time_max, step) => result.is_ok(),
            // `node` may still be joining, and such a node is not lost: so this watches only a member
            _ = members.wait_for(|members| !members.contains(node)),
                if self.modules.cluster.members().contains(node) => false,
        }
    }

    /// Tells the domain services (chat rooms, components, other servers) that a client has resumed,
    /// on this node, a session that it had on another node. `session` is the new session.
    pub fn report_resumed_session(&self, session: &BoundSession) {
        let announcement = self.current_or_former(session.number).map(Announcement);
        let token = DeliveryToken::default().with_transit(Transit::of(announcement));
        self.router.services().for_each(|service| service.session_resumed(session, &token));
        match session.stream.suspension().is_some() {
            true => session.forward_when_mirrored(token),
            false => token.forwarded(),
        }
    }

    /// Waits until the domain services have learnt of the successor `number`, or its handover has ended.
    pub(crate) async fn wait_for_announcement(&self, number: SessionNumber) {
        if let Some(session) = self.current_or_former(number) {
            let is_known = |life: &StreamLife| life.inheritance().is_none_or(|it| it.is_announced);
            session.stream.wait_for(is_known).await;
        }
    }

    /// Ends the wait of the session `number` for its predecessor's stanzas, so it delivers what it held back.
    pub fn end_predecessor_wait(&self, number: SessionNumber) {
        if let Some(session) = self.current_or_former(number) {
            self.router.erasures.check_inherited_queue(&session);
            session.stream.apply(StreamEvent::EndInheritance);
        }
    }

    /// Completes the handover that `begin_handover` has started. Ends `session`, and
    /// forwards the stanzas that still arrive for it to the successor, `to`.
    ///
    /// The successor may have ended too, leaving no session with this full JID. In that case, the
    /// stanzas are routed again, and unavailable presence is sent for `session`.
    ///
    /// `described` are the stanzas that the successor got with the description of the session. This node
    /// keeps them until the successor's backup node has them too.
    pub async fn finish_former_session(
        &self,
        session: &BoundSession,
        to: SessionRef,
        described: Vec<OutboxItem<DeliveryToken>>,
    ) {
        let has_moved = self.forward_rest(session, to, described).await;
        session.stream.apply(StreamEvent::EndInheritance);
        // The successor must not go on if it appeared too late, or if this session lacks stanzas. In these
        // cases it is not told that the handover has ended, so it times out and finds the handover broken.
        if (has_moved || session.stream.is_dismissed()) && !session.stream.awaits_merge() {
            self.end_handover(to);
        }
        if has_moved {
            self.remove_former_row(session, to).await;
        }
        self.modules.sessions.end_handover(session);
        self.unfinished.send_modify(|all| _ = all.remove(&session.number));
        if has_moved {
            sleep(HANDOVER_TIME_MAX).await;
            self.former_sessions.remove(&session.number);
        }
    }

    /// Ends `session` and forwards its remaining stanzas. Returns `false` if the client has no session left.
    async fn forward_rest(
        &self,
        session: &BoundSession,
        to: SessionRef,
        mut described: Vec<OutboxItem<DeliveryToken>>,
    ) -> bool {
        let Modules { cluster, sessions, .. } = &*self.modules;
        let copied = async {
            if !described.is_empty()
                && cluster.call(AWAIT_ANNOUNCEMENT, to.owner, &to.number).await.is_err()
            {
                self.router.adoption.wait_until_known(to.owner).await;
            }
        };
        let replaced = async {
            if !self.wait_for_step(to.owner, HANDOVER_TIME_MAX, session.ended()).await
                && cluster.members().contains(to.owner)
            {
                // The successor's node answers when it has published the row, or when the resumption has
                // failed. An unreachable node may still publish the row later, so this retries.
                while cluster.call(AWAIT_ANNOUNCEMENT, to.owner, &to.number).await
                    == Err(CallError::Unreachable)
                    && cluster.members().contains(to.owner)
                {
                    cluster.barrier_with(to.owner).await;
                }
                cluster.barrier_with(to.owner).await;
            }
        };
        tokio::join!(replaced, copied);
        if !cluster.members().contains(to.owner) {
            self.router.adoption.wait_until_known(to.owner).await;
        }
        // a client that is still disconnected is not reported as online, so its push notification stays due
        if sessions.successor_of(session).is_none_or(|row| row.flags & DISCONNECTED == 0) {
            self.router.hooks.report_connected_client(session);
        } else {
            self.router.hooks.report_moved_stream(&session.jid);
        }
        sessions.release(session);
        // whether a session with the same full JID exists: `to`, or a session that has resumed `to`
        // and gets the forwarded stanzas from it
        let has_moved = sessions.successor_of(session).is_some();
        let [mut last, mut behind] = session.close_split();
        if !has_moved {
            session.keep_copy(&sessions.ended_copies);
            cluster.remove_row(session.number);
            if let Some((_, FormerSession { from_predecessor, waiting, late, .. })) =
                self.former_sessions.remove(&session.number)
            {
                last.extend(from_predecessor.into_iter().flatten().chain(waiting));
                behind.extend(late.into_iter().flatten());
            }
            described.extend(last.into_iter().chain(behind));
            self.router.presence.send_unavailable(session);
            self.router.reroute_unwritten(session.leftovers(described));
            return false;
        }
        described.into_iter().for_each(|item| item.token.stored());
        // a room that moves to another node repeats messages; the successor drops them by these ids
        if let Some(mirror) = session.mirror() {
            mirror.add_dedup_ids(last.iter_mut().chain(&mut behind));
        }
        self.send_to_successor(last, to);
        self.forward_late_stanzas(session.number, |former| &mut former.from_predecessor);
        tokio::join!(
            self.forward_held_stanzas(session, behind, to),
            self.wait_for_senders(session, to)
        );
        true
    }

    /// The replaced `session` may have a predecessor of its own. Waits for all stanzas from there, and then
    /// forwards those that `session` has held back. `behind` has those held back since the handover began.
    async fn forward_held_stanzas(
        &self,
        session: &BoundSession,
        behind: Vec<OutboxItem<DeliveryToken>>,
        to: SessionRef,
    ) {
        self.wait_for_handover(session.number).await;
        let former = self.former_sessions.get_mut(&session.number);
        let waiting = former.map(|mut former| std::mem::take(&mut former.waiting));
        self.send_to_successor(waiting.unwrap_or_default(), to);
        self.send_to_successor(behind, to);
        self.forward_late_stanzas(session.number, |former| &mut former.late);
    }

    /// Waits until no node sends stanzas to the replaced `session` any more, and all that were sent are here.
    async fn wait_for_senders(&self, session: &BoundSession, to: SessionRef) {
        let cluster = &self.modules.cluster;
        let may_be_in_rooms = !session.sent_presence().directed_to.is_empty();
        let account = session.jid.bare();
        // errors of these calls are ignored: at worst, some stanzas arrive out of order
        let rooms = async {
            if may_be_in_rooms {
                let _ = cluster.call(AWAIT_ANNOUNCEMENT, to.owner, &to.number).await;
            }
        };
        let request = (account.as_str().into(), to);
        tokio::join!(rooms, cluster.call_all(AWAIT_CHOICES, &request));
        cluster.barrier().await;
        if let Some(mut former) = self.former_sessions.get_mut(&session.number) {
            former.is_bypassed = true;
        }
    }

    /// Removes a predecessor's row once the successor and its copy have all the forwarded stanzas. If the
    /// successor is lost, waits until the adopted session has them. The row stays that long so that, if this
    /// node is lost first, its backup node adopts the predecessor's copy, which has the remaining stanzas.
    async fn remove_former_row(&self, session: &BoundSession, to: SessionRef) {
        let cluster = &self.modules.cluster;
        cluster.barrier_with(to.owner).await;
        let has_stanzas = |copy: &SessionCopy| copy.stanzas().next().is_some();
        if to.owner != self.router.me() && session.mirror().is_some_and(|it| it.copy(has_stanzas)) {
            let answer = cluster.call(AWAIT_COPY, to.owner, &to.number).await;
            if answer.is_err() {
                // the successor's node is lost: until the adoption, only this node has the forwarded stanzas
                self.router.adoption.wait_until_known(to.owner).await;
                cluster.barrier().await;
            }
        }
        cluster.remove_row(session.number);
        // If the successor was lost with its node, the other nodes still saw this row, and sent no
        // unavailable presence. So this node sends it, unless the successor was adopted.
        if !cluster.members().contains(to.owner) {
            self.router.adoption.wait_until_known(to.owner).await;
            if self.modules.sessions.successor_of(session).is_none() {
                self.router.presence.send_unavailable(session);
            }
        }
    }

    /// Handles a client that has not resumed its stream in time. The stanzas that it did not
    /// receive (`items`) go to other sessions of its account, or to the offline store. A message to
    /// the session's full JID is not passed on if another session already has a carbon copy of it.
    ///
    /// `since` is the time at which this node noticed that the connection was lost. `silence` is
    /// how long the client had been silent by then, so the connection may have been lost that much
    /// earlier.
    pub fn handle_expiry(
        &self,
        session: &BoundSession,
        items: Vec<OutboxItem<DeliveryToken>>,
        (since, silence): (SystemTime, Duration),
    ) {
        let entries = self.modules.sessions.of(session.jid.as_jid().bare_str());
        let lost = since_1970(since).saturating_sub(silence).as_millis();
        // carbon copies at a disconnected session do not count, because that session may expire too
        let has_copies = entries.iter().any(|entry| {
            entry.row.flags & (CARBONS | DISCONNECTED) == CARBONS
                && u128::from(bound_at(entry.row.bound)) <= lost
        });
        let is_message = |stanza: &Stanza| matches!(stanza.kind, Kind::Message(_));
        let was_copied = |item: &OutboxItem<DeliveryToken>| {
            // no client was connected when the mailbox got this message, so none has a carbon copy of it
            match item.token.duty() {
                Some(Duty::OfflineStore(_)) => return false,
                Some(Duty::OfflineCopy(copy)) if copy.was_stored => return false,
                _ => {}
            }
            let stanza = Stanza::parse_bytes(item.bytes.clone()).ok().filter(is_message);
            let is_for_session = |stanza: &Stanza| stanza.to.as_ref() == Some(session.jid.as_jid());
            has_copies
                && stanza.is_some_and(|stanza| {
                    is_for_session(&stanza) && self.router.local_router.is_copied(&stanza)
                })
        };
        // the account's other clients got a carbon copy when the message came (XEP-0280)
        let (copied, items): (Vec<_>, Vec<_>) = items.into_iter().partition(was_copied);
        copied.into_iter().for_each(|item| item.token.delivered());
        let mut others = self.router.offline.leave_in_store(items);
        for OutboxItem { bytes, token, .. } in &mut others {
            if let Some(message) = Stanza::parse_bytes(bytes.clone()).ok().filter(is_message) {
                *bytes = with_delay(&message, token.dedup_id(), session.jid.domain(), since);
            }
        }
        self.router.reroute_unwritten(others);
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn question_for_the_copy_of_a_successor_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("router", "handovers");
        wire_format.check_encoding("copy", &AWAIT_COPY.sample(&300, &()));
        wire_format.finish();
    }
}
