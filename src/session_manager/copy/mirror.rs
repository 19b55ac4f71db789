//! The mirror runs on a session's own node, and keeps the copy on the backup node current. It turns each
//! change of the outbox into a step for the backup node. Writes to the client do not wait for the steps.
//!
//! A stanza is recognised by the memory address of its bytes, which the outbox never copies. A message that
//! got a `<delay/>` in the outbox has new bytes, and is recognised by its deduplication id.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::mirror::{CopyChange, Held, MirrorLink, MirroredState};
use jabiru_net::outbox::{OutboxItem, OutboxTap};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::client_tokens::{ClientTokens, CountMirror};
use crate::copy::erased_stanzas::{ErasedStanzas, emptied};
use crate::copy::{CopiedStanza, QueuePart, SessionCopy, SessionStep};
use crate::dedup::{DedupId, EncodedId};
use crate::delay_stamp::{is_late, stamped, stampers};
use crate::delivery_token::{DeliveryToken, TokenWatch, Transit};
use crate::session_ref::SessionNumber;
use crate::stream_life::CopyPhase;
use crate::written_stanza::written_attribute;

/// Maximum number of a client's unanswered requests that the copy records. Beyond it, the oldest request is
/// forgotten. This is an unmeasured default.
const REQUESTS_MAX: usize = 32;

/// A client's IQ request with a longer id is not recorded in the session's copy.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// Upper bound of [`SessionMirror::wait_for_copy`], in case the backup node does not answer but is not lost
/// yet. This is an unmeasured default, below the 5 s for which Smack waits for an answer.
pub(crate) const COPY_TIME_MAX: Duration = Duration::from_secs(4);

/// The link over which this node sends the steps of its sessions to one backup node.
pub type BackupLink = MirrorLink<SessionCopy>;

/// A client's IQ request that has no answer yet. The client will not resend it after a resumption, because
/// the server's count includes it.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRequest {
    /// The node that has received the request.
    pub node: NodeId,
    /// The request's number among the client's stanzas.
    number: u32,
    /// The request's id, a space, and its recipient.
    pub payload: Bytes,
}

/// A message that the client has not acknowledged.
#[derive(Debug)]
pub struct QueuedMessage {
    /// The message as it was queued.
    pub stanza: Bytes,
    /// Its deduplication id.
    pub dedup_id: Option<DedupId>,
    /// When the message was queued. `None` if the session was created with the message in its queue.
    pub since: Option<SystemTime>,
}

/// Keeps the copy of one session on its backup node current.
#[derive(Debug)]
pub struct SessionMirror {
    number: SessionNumber,
    /// The counts of the client's stanzas.
    pub client_tokens: Arc<ClientTokens>,
    /// Can be locked while the outbox is locked. While it is held, no other lock is taken except the link's.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// This node's own instance of the session's copy. Its `description` stays empty.
    copy: SessionCopy,
    /// When each of the latest messages was queued. Has no more entries than the queue of `copy`.
    queued_at: VecDeque<(DedupId, SystemTime)>,
    /// Queued messages whose texts were deleted. `copy` keeps their old bytes, to match them with the outbox.
    erased: ErasedStanzas,
    /// For each request inherited from a predecessor: its stanza number, and the node that received it.
    inherited_requests: Box<[(u32, NodeId)]>,
    link: Option<Arc<BackupLink>>,
    silent_backup: Option<NodeId>,
    /// Whether `link` was already asked to call [`SessionMirror::catch_up`] before its next batch.
    is_touched: bool,
    is_described: bool,
    phase: CopyPhase,
    /// One sender for each task in `wait_for_copy`. They are dropped to wake the tasks when the wait is over.
    on_copied: Vec<oneshot::Sender<()>>,
}

impl State {
    fn working_link(&self) -> Option<&Arc<BackupLink>> {
        self.link.as_ref().filter(|link| !link.has_failed())
    }

    fn advance(&mut self, phase: CopyPhase) -> bool {
        let has_advanced = self.phase.advance(phase);
        if !self.phase.is_pending() {
            self.on_copied = Vec::new();
        }
        has_advanced
    }
}

/// A guard that lives until the backup node has the steps that `SessionMirror::catch_up` has sent. When it is
/// dropped, it tells the mirror that the steps have arrived, unless the link to that node has failed.
struct Confirmation {
    mirror: Arc<SessionMirror>,
    link: Weak<BackupLink>,
    /// The server's count that was sent to the backup node. When it has arrived, the client can be told.
    count: u64,
    completes_copy: bool,
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        if self.link.upgrade().is_some_and(|link| !link.has_failed()) {
            if self.completes_copy {
                self.mirror.state.lock().advance(CopyPhase::Confirmed);
            }
            self.mirror.client_tokens.note_mirrored(self.count);
        }
    }
}

impl SessionMirror {
    /// Creates a mirror that has no backup node yet. `copy` is the initial state of the session's copy.
    pub fn new(
        number: SessionNumber,
        copy: SessionCopy,
        client_tokens: Arc<ClientTokens>,
    ) -> Arc<Self> {
        let state = Mutex::new(State {
            copy,
            queued_at: VecDeque::new(),
            erased: ErasedStanzas::default(),
            inherited_requests: Box::default(),
            link: None,
            silent_backup: None,
            is_touched: false,
            is_described: false,
            phase: CopyPhase::Missing,
            on_copied: Vec::new(),
        });
        let mirror = Arc::new(Self { number, client_tokens, state });
        mirror.client_tokens.set_mirror(Arc::<Self>::downgrade(&mirror));
        mirror
    }

    /// Calls `read` with this node's instance of the session's copy, which exists even with no backup node.
    pub fn copy<T>(&self, read: impl FnOnce(&SessionCopy) -> T) -> T {
        read(&self.state.lock().copy)
    }

    /// Whether the session has a backup node. Also `true` once the mirroring has ended.
    pub fn has_backup(&self) -> bool {
        let state = self.state.lock();
        state.phase == CopyPhase::Ended || state.working_link().is_some()
    }

    /// The node that has a copy of the session, or is getting one.
    pub fn backup_node(&self) -> Option<NodeId> {
        self.state.lock().working_link().map(|link| link.to())
    }

    /// Whether the session's latest change might still be waiting to be sent to the backup node in a batch.
    pub fn awaits_batch(&self) -> bool {
        self.state.lock().link.as_ref().is_some_and(|link| link.may_have_waiting_step(self.number))
    }

    /// Makes the node at the other end of `link` the backup node, and sends it the local copy. The next
    /// [`Self::catch_up`] adds the description and the server's count. `None` means that there is no backup
    /// node, so acknowledgements do not wait for one.
    pub fn fill(&self, link: Option<Arc<BackupLink>>) {
        let has_link = link.is_some();
        {
            let mut state = self.state.lock();
            if state.phase == CopyPhase::Ended || state.working_link().is_some() {
                return;
            }
            state.link = link;
            self.begin_copy(&mut state);
        }
        self.client_tokens.wait_for_mirror(has_link);
    }

    /// Sends the whole copy again, after `link` has dropped steps because too many were waiting. Returns
    /// `false` if `link` is not this session's link.
    pub(crate) fn copy_anew(&self, link: &Arc<BackupLink>) -> bool {
        let mut state = self.state.lock();
        let is_current = state.link.as_ref().is_some_and(|own| Arc::ptr_eq(own, link));
        if is_current {
            self.begin_copy(&mut state);
        }
        is_current
    }

    fn begin_copy(&self, state: &mut State) {
        if let Some(link) = &state.link {
            link.push(self.number, CopyChange::Begin, Bytes::new());
            state.copy.for_each_step(|step, payload| {
                link.push(self.number, CopyChange::Step(step), state.erased.filter(&payload));
            });
            link.touch(self.number);
        }
        state.is_touched = state.link.is_some();
        state.is_described = false;
        let phase = if state.link.is_some() { CopyPhase::Begun } else { CopyPhase::Missing };
        state.advance(phase);
    }

    /// Sends the server's count and the session's description to the backup node. Called once per batch.
    ///
    /// `describe` returns the encoded description, and whether the session may be adopted. A new copy is
    /// marked as complete only when that is `true`. `describe` returns `None` if the description is too
    /// large. The session then has no copy until the description fits again.
    pub fn catch_up(self: &Arc<Self>, describe: impl FnOnce() -> Option<(Bytes, bool)>) {
        self.state.lock().is_touched = false;
        // read the server's count first: the description must include the effects of all counted stanzas
        let count = self.client_tokens.mirrorable_count();
        let was_described = std::mem::replace(&mut self.state.lock().is_described, true);
        let description = (!was_described).then(describe);
        let may_be_adopted = matches!(description, Some(Some((_, true))));
        let mut state = self.state.lock();
        let Some(link) = state.link.clone() else { return };
        match description {
            Some(None) => {
                link.push(self.number, CopyChange::End, Bytes::new());
                state.link = None;
                state.advance(CopyPhase::Missing);
                drop(state);
                return self.client_tokens.wait_for_mirror(false);
            }
            Some(Some((bytes, _))) => {
                link.push(self.number, CopyChange::Step(SessionStep::Describe), bytes);
            }
            None => {}
        }
        let handled = crate::client_tokens::to_wire_count(count);
        if handled != state.copy.handled || !state.phase.is_complete() {
            self.step(&mut state, SessionStep::Handled(handled), Bytes::new());
        }
        let completes_copy = may_be_adopted && state.advance(CopyPhase::Complete);
        if completes_copy {
            link.push(self.number, CopyChange::Complete, Bytes::new());
        }
        drop(state);
        let mirror = Arc::clone(self);
        let confirmation: Held =
            Arc::new(Confirmation { mirror, link: Arc::downgrade(&link), count, completes_copy });
        link.hold(&confirmation);
    }

    /// Waits until the backup node can adopt the session. Returns at once if there is no backup node.
    pub async fn wait_for_copy(&self) {
        let copied = {
            let mut state = self.state.lock();
            if !state.phase.is_pending() {
                return;
            }
            let (on_copied, copied) = oneshot::channel();
            state.on_copied.retain(|waiter| !waiter.is_closed());
            state.on_copied.push(on_copied);
            copied
        };
        let _ = timeout(COPY_TIME_MAX, copied).await;
    }

    /// Waits until the backup node has confirmed a further batch, or its link has failed.
    pub(crate) async fn wait_for_answer(&self) {
        let (on_answer, answered) = oneshot::channel::<()>();
        let link = {
            let mut state = self.state.lock();
            let Some(link) = state.link.clone() else { return };
            let unchanged = SessionStep::Acknowledge(state.copy.acknowledged);
            self.step(&mut state, unchanged, Bytes::new());
            link.hold(&(Arc::new(on_answer) as Held));
            link
        };
        tokio::select! {
            biased;
            _ = answered => {}
            () = link.failed() => {}
        }
    }

    /// The node to which the last steps were sent, even if its link has failed since.
    pub fn last_backup_node(&self) -> Option<NodeId> {
        self.state.lock().link.as_ref().map(|link| link.to())
    }

    /// Returns the backup node whose silence has caused the latest fork of this session's stream.
    pub fn silent_backup_node(&self) -> Option<NodeId> {
        self.state.lock().silent_backup
    }

    /// Sets [`Self::silent_backup_node`].
    pub(crate) fn note_silent_backup(&self, node: NodeId) {
        self.state.lock().silent_backup = Some(node);
    }

    /// Ends the mirroring without deleting the copy. If the copy has messages, returns the link to the backup
    /// node, through which the caller must delete the copy later.
    pub(crate) fn leave_copy(&self) -> Option<Arc<BackupLink>> {
        let mut state = self.state.lock();
        state.advance(CopyPhase::Ended);
        let has_messages = state.copy.stanzas().any(|(_, dedup_id)| dedup_id.is_some());
        state.link.take_if(|_| has_messages)
    }

    /// Deletes the copy. Acknowledgements stay limited to the copy's count: a backup node that is cut off
    /// still has the copy, and would tell the client that count.
    pub fn end(&self) {
        let mut state = self.state.lock();
        state.advance(CopyPhase::Ended);
        if let Some(link) = state.link.take() {
            link.push(self.number, CopyChange::End, Bytes::new());
        }
    }

    /// Ends `token` as forwarded when the backup node has all changes of the session so far. If that node is
    /// lost, the token waits until the next backup node has a new copy.
    pub fn forward_when_mirrored(&self, token: DeliveryToken) {
        let link = self.state.lock().link.clone();
        match link {
            Some(link) if token.duty().is_some() => link.hold(&token.into_held()),
            _ => token.forwarded(),
        }
    }

    /// Keeps the guard `transit` alive until the backup node has all changes of the session so far.
    pub fn hold(&self, transit: &Transit) {
        let link = self.state.lock().link.clone();
        if let (Some(link), Some(held)) = (link, transit.held()) {
            link.hold(held);
        }
    }

    /// Arranges that the sender of a queued message gets its acknowledgement when the backup node has the
    /// message. Does nothing if the copy is incomplete. The sender then waits until the receiving client or
    /// the offline store has the message.
    pub fn report_when_mirrored(&self, message: TokenWatch) {
        let state = self.state.lock();
        let Some(link) = state.link.clone().filter(|_| state.phase.is_complete()) else { return };
        drop(state);
        link.report(message.into_observer());
    }

    /// Notes that the session's description has changed, so that the next `catch_up` sends it.
    pub fn note_description_changed(&self) {
        let mut state = self.state.lock();
        state.is_described = false;
        self.touch(&mut state);
    }

    /// Applies a step to the local copy and sends it to the backup node. For changes that the outbox does not
    /// report itself.
    pub fn record(&self, step: SessionStep, payload: Bytes) {
        self.step(&mut self.state.lock(), step, payload);
    }

    /// Adds to the session's copy a stanza that bypasses the outbox and is forwarded to the successor. A
    /// message gets a deduplication id, because the successor might also get the message from the copy.
    pub fn note_late(&self, item: &mut OutboxItem<DeliveryToken>, part: QueuePart) {
        if item.class.is_message() && item.token.dedup_id().is_none() {
            item.token = std::mem::take(&mut item.token).with_dedup_id(DedupId::random());
        }
        self.note_queued(item, None, part == QueuePart::Held);
    }

    /// Makes the copy remember the deduplication ids of at least `count` stanzas that have left the queue.
    pub(crate) fn keep_seen(&self, count: usize) {
        let mut state = self.state.lock();
        if let Some(payload) = state.copy.change_of_seen_max(count) {
            self.step(&mut state, SessionStep::KEEP_SEEN, payload);
        }
    }

    /// Notes that the held-back stanzas were sorted. `order` lists their old indexes in the new order.
    pub(crate) fn note_reordered(&self, order: &[usize]) {
        let mut state = self.state.lock();
        let held = state.copy.held.clone();
        // append all before removing any, so that the copy lacks no stanza if only the first steps arrive
        for (stanza, dedup_id) in order.iter().filter_map(|index| held.get(*index)) {
            self.step(&mut state, SessionStep::Queue(QueuePart::Held, *dedup_id), stanza.clone());
        }
        for _ in &held {
            self.step(&mut state, SessionStep::Remove(QueuePart::Held, 0), Bytes::new());
        }
    }

    /// Notes that a stanza was dropped from a part of the queue.
    pub fn note_removed(&self, part: QueuePart, stanza: &Bytes, dedup_id: Option<DedupId>) {
        let mut state = self.state.lock();
        let is_same = |copied: &CopiedStanza| is_copy_of(copied, stanza, dedup_id);
        if let Some(index) = state.copy.part(part).iter().rposition(is_same) {
            self.step(&mut state, SessionStep::Remove(part, index), Bytes::new());
        }
    }

    /// Notes that the client's latest stanza is an IQ request to `to`. If the session is adopted before the
    /// answer is queued, the client gets an error instead of waiting for ever.
    pub fn note_request(&self, id: &str, to: &str) {
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"<>&'\"".contains(&byte);
        if id.len() > REQUEST_ID_BYTES_MAX || !id.bytes().all(is_plain) {
            return;
        }
        let number = self.client_tokens.received_count();
        let mut state = self.state.lock();
        if state.copy.requests.len() >= REQUESTS_MAX {
            self.step(&mut state, SessionStep::Answer(0), Bytes::new());
        }
        self.step(&mut state, SessionStep::Ask(number), [id, to].join(" ").into());
    }

    /// Returns the unanswered requests among the first `count` stanzas from the client. `me` is this node.
    pub fn open_requests(&self, count: u32, me: NodeId) -> Vec<OpenRequest> {
        let state = self.state.lock();
        let mut open = Vec::new();
        for (number, payload) in &state.copy.requests {
            if count.wrapping_sub(*number) < u32::MAX / 2 {
                let inherited = state.inherited_requests.iter().find(|(one, _)| one == number);
                let node = inherited.map_or(me, |(_, node)| *node);
                open.push(OpenRequest { node, number: *number, payload: payload.clone() });
            }
        }
        open
    }

    /// Takes over the predecessor's [`Self::open_requests`]. Call this before the predecessor's stanzas
    /// arrive.
    pub fn inherit_requests(&self, requests: Vec<OpenRequest>) {
        let mut state = self.state.lock();
        state.inherited_requests = requests.iter().map(|one| (one.number, one.node)).collect();
        for OpenRequest { number, payload, .. } in requests {
            self.step(&mut state, SessionStep::Ask(number), payload);
        }
    }

    /// The queued messages for which `is_wanted` returns `true`, the oldest first.
    pub fn queued_messages(&self, is_wanted: impl Fn(&Bytes) -> bool) -> Vec<QueuedMessage> {
        let state = self.state.lock();
        let messages =
            state.copy.stanzas().filter(|(stanza, id)| id.is_some() && is_wanted(stanza));
        let mut messages = messages.peekable();
        if messages.peek().is_none() {
            return Vec::new();
        }
        let times: HashMap<DedupId, SystemTime> = state.queued_at.iter().copied().collect();
        let queued = |(stanza, dedup_id): &CopiedStanza| QueuedMessage {
            stanza: stanza.clone(),
            dedup_id: *dedup_id,
            since: dedup_id.and_then(|id| times.get(&id).copied()),
        };
        messages.map(queued).collect()
    }

    /// Marks `messages` as deleted. They must come from [`Self::queued_messages`]. The present connection can
    /// still get their texts, but other nodes and a resumed client get empty messages. The backup node
    /// empties them in its copy too, if `can_replace` says that it knows [`SessionStep::Replace`].
    pub fn erase<'a>(
        &self,
        messages: impl Iterator<Item = &'a Bytes>,
        can_replace: impl Fn(NodeId) -> bool,
    ) {
        let new: HashSet<*const u8> = messages.map(|stanza| stanza.as_ptr()).collect();
        if new.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let known = std::mem::take(&mut state.erased);
        let link = state.link.clone().filter(|link| can_replace(link.to()));
        let mut erased = ErasedStanzas::default();
        for part in [QueuePart::Ready, QueuePart::Held] {
            for (index, copied) in state.copy.part(part).iter().enumerate() {
                if known.contains(&copied.0) {
                    erased.insert(copied.clone());
                } else if new.contains(&copied.0.as_ptr()) {
                    erased.insert(copied.clone());
                    if let Some(link) = &link {
                        let step = CopyChange::Step(SessionStep::Replace(part, index));
                        link.push(self.number, step, emptied(&copied.0));
                    }
                }
            }
        }
        state.erased = erased;
    }

    /// Removes the content of each message in `items` that was passed to [`Self::erase`].
    pub fn empty_erased<'a>(&self, items: impl Iterator<Item = &'a mut OutboxItem<DeliveryToken>>) {
        let eraser = self.state.lock().erased.eraser();
        items.for_each(eraser);
    }

    /// Returns the count that the client last acknowledged, and the following stanzas that are not held back.
    /// Messages whose texts were deleted are returned without their content.
    pub fn ready_stanzas(&self) -> (u32, Vec<CopiedStanza>) {
        let state = self.state.lock();
        let ready = state.copy.ready.iter().map(|(stanza, id)| (state.erased.filter(stanza), *id));
        (state.copy.acknowledged, ready.collect())
    }

    /// Prepares `items` to be sent again or to leave the session: a token without a deduplication id gets the
    /// one from the local copy, and [deleted messages lose their content](Self::empty_erased).
    pub fn add_dedup_ids<'a>(
        &self,
        items: impl Iterator<Item = &'a mut OutboxItem<DeliveryToken>>,
    ) {
        let ids: HashMap<*const u8, DedupId> = self.copy(|copy| {
            copy.stanzas().filter_map(|(stanza, id)| Some((stanza.as_ptr(), (*id)?))).collect()
        });
        let eraser = self.state.lock().erased.eraser();
        for item in items {
            if item.token.dedup_id().is_none()
                && let Some(dedup_id) = ids.get(&item.bytes.as_ptr())
            {
                item.token = std::mem::take(&mut item.token).with_dedup_id(*dedup_id);
            }
            eraser(item);
        }
    }

    /// Adds a `<delay/>` from `domain` to the messages in `items` that have waited a second or more. If
    /// another node has queued a message, this node does not know when, and uses the time `otherwise`. Adding
    /// a `<delay/>` reallocates the message, so the mirror can no longer find it by its memory address.
    pub fn add_delays(
        &self,
        items: &mut [OutboxItem<DeliveryToken>],
        domain: &str,
        otherwise: SystemTime,
    ) {
        self.add_dedup_ids(items.iter_mut());
        let times: HashMap<DedupId, SystemTime> =
            self.state.lock().queued_at.iter().copied().collect();
        let mut needs_stamp = false;
        // If a message has a `<delay/>`, all earlier messages need a `<delay/>` too. A client would otherwise
        // take them for new, and show them after that message.
        for item in items.iter_mut().rev().filter(|item| item.class.is_message()) {
            let dedup_id = item.token.dedup_id();
            let came = dedup_id.and_then(|id| times.get(&id).copied()).unwrap_or(otherwise);
            needs_stamp = needs_stamp
                || is_late(&item.bytes, dedup_id, came)
                || stampers(&item.bytes).any(|from| from == domain.as_bytes());
            if needs_stamp && let Some(bytes) = stamped(&item.bytes, dedup_id, domain, came) {
                item.bytes = bytes;
            }
        }
    }

    fn note_queued(
        &self,
        item: &OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
        is_held: bool,
    ) {
        if !item.class.is_stanza() {
            return;
        }
        // every message gets an id, by which any node can recognise the message in the mailbox
        let id_of_message =
            || dedup_id.or_else(|| item.token.dedup_id()).unwrap_or_else(DedupId::random);
        let dedup_id = item.class.is_message().then(id_of_message);
        let part = if is_held { QueuePart::Held } else { QueuePart::Ready };
        let mut state = self.state.lock();
        self.step(&mut state, SessionStep::Queue(part, dedup_id), item.bytes.clone());
        if !state.copy.requests.is_empty()
            && item.class.is_iq()
            && let id = written_attribute(&item.bytes, b" id='")
            && let Some(index) = state
                .copy
                .requests
                .iter()
                .position(|(_, request)| request.split(|byte| *byte == b' ').next() == Some(id))
        {
            self.step(&mut state, SessionStep::Answer(index), Bytes::new());
        }
    }

    fn step(&self, state: &mut State, step: SessionStep, payload: Bytes) {
        if let Some(link) = &state.link {
            // filtered: a message that moves in the queue is sent again, and must not bring back deleted text
            link.push(self.number, CopyChange::Step(step), state.erased.filter(&payload));
        }
        state.copy.apply_step(step, payload);
        match step {
            SessionStep::Queue(_, Some(dedup_id)) => {
                state.queued_at.push_back((dedup_id, SystemTime::now()));
            }
            SessionStep::Acknowledge(_) => {
                let waiting = state.copy.ready.len() + state.copy.held.len();
                state.queued_at.drain(..state.queued_at.len().saturating_sub(waiting));
                if waiting == 0 {
                    state.queued_at.shrink_to(4);
                    state.erased = ErasedStanzas::default();
                }
            }
            _ => {}
        }
    }

    fn touch(&self, state: &mut State) {
        if let Some(link) = &state.link
            && !std::mem::replace(&mut state.is_touched, true)
        {
            link.touch(self.number);
        }
    }
}

impl CountMirror for SessionMirror {
    fn count_changed(&self) {
        self.touch(&mut self.state.lock());
    }
}

impl OutboxTap<DeliveryToken> for SessionMirror {
    fn queued(&self, item: &OutboxItem<DeliveryToken>, tag: u64, is_held: bool) {
        self.note_queued(item, EncodedId(tag).decode(), is_held);
    }

    fn released(&self) {
        self.record(SessionStep::Release, Bytes::new());
    }

    fn released_first(&self, item: &OutboxItem<DeliveryToken>) {
        let mut state = self.state.lock();
        let is_same =
            |copied: &CopiedStanza| is_copy_of(copied, &item.bytes, item.token.dedup_id());
        let index = state.copy.held.iter().position(is_same).unwrap_or(0);
        let dedup_id = state.copy.held.get(index).and_then(|(_, dedup_id)| *dedup_id);
        self.step(&mut state, SessionStep::Queue(QueuePart::Ready, dedup_id), item.bytes.clone());
        self.step(&mut state, SessionStep::Remove(QueuePart::Held, index), Bytes::new());
    }

    fn removed(&self, item: &OutboxItem<DeliveryToken>) {
        // match only messages by deduplication id: a room's presence can share its id with a message that
        // came in the same envelope
        let dedup_id = item.token.dedup_id().filter(|_| item.class.is_message());
        self.note_removed(QueuePart::Ready, &item.bytes, dedup_id);
    }
}

/// Whether an entry of the copy stands for `stanza`: both have the same memory address or deduplication id.
fn is_copy_of((bytes, id): &CopiedStanza, stanza: &Bytes, dedup_id: Option<DedupId>) -> bool {
    bytes.as_ptr() == stanza.as_ptr() || (id.is_some() && *id == dedup_id)
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn open_requests_keep_their_wire_format() {
        let request = OpenRequest { node: NodeId::new(1, 2), number: 3, payload: "q im".into() };
        let bytes = postcard::to_vec(&request).expect("postcard knows all fields");
        let mut wire_format = WireFormatTest::load("c2s", "open requests");
        wire_format.check_encoding("a request", &bytes);
        wire_format.finish();
    }
}
