//! A delivery token stands for the responsibility for a message, until a client, another node or a
//! store has taken it over.
//!
//! The holder of a token ends it by a call: [`DeliveryToken::delivered`], [`DeliveryToken::stored`],
//! [`DeliveryToken::returned`] or [`DeliveryToken::forwarded`]. If a token is dropped instead, by an early
//! return, a cancelled task or a panic, its message was abandoned, and is routed again.
//!
//! A message that is sent to several recipients has one token with several holders. The sender may
//! forget the message when all holders have ended the token.
//!
//! Each token has a "duty": what it must notify when it ends, such as the client or node that waits for an
//! acknowledgement. A token can also wrap another token, which then ends with it. An "empty" token has no
//! duty.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use jabiru_cluster::events::ack_duty::AckDuty;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::mirror::MirrorObserver;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_util::flow_order::FlowGuard;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use crate::client_tokens::ClientToken;
use crate::dedup::DedupId;
use crate::offline::copies::OfflineCopy;
use crate::offline::delivery::OfflineDelivery;
use crate::recovery::{QueueDuty, RecoveryItem, RecoverySender};
use crate::submission::Submission;

/// The delivery token of one message. An empty token (the default) notifies nothing when it ends.
#[derive(Debug, Default)]
#[must_use = "a token is ended by a call: one that is dropped was abandoned"]
pub struct DeliveryToken(Option<Arc<SharedToken>>);

/// A weak reference to a delivery token, which shows whether all of the token's holders have ended it.
#[derive(Debug)]
pub struct TokenWatch(Weak<SharedToken>);

impl TokenWatch {
    /// Whether the token has no holder any more: each has ended or dropped it.
    pub fn has_ended(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// Notes that the message is on the disks of its archive: see [`DeliveryToken::expect_disk`].
    pub fn note_archived(&self) {
        if let Some(token) = self.0.upgrade() {
            token.note_archived();
        }
    }

    /// Returns the observer that the mirror notifies when the backup node has the message. See
    /// [`DeliveryToken::until_mirrored`].
    pub(crate) fn into_observer(self) -> Weak<dyn MirrorObserver> {
        self.0
    }
}

impl MirrorObserver for SharedToken {
    fn on_mirrored(&self) {
        if let Duty::Mirrored(duty) = &self.duty {
            duty.take_sender().forwarded();
        }
    }
}

/// Holds the sender's token for a message in a session's queue, until the backup node has the message.
#[derive(Debug)]
pub struct MirroredDuty {
    dedup_id: Option<DedupId>,
    /// The token that the message had before it was queued. Empty once the backup node has the message.
    sender: Mutex<DeliveryToken>,
    /// The message, for routing it again if this duty is dropped. That is needed only once `sender` is empty.
    message: Option<Bytes>,
    recovery: RecoverySender,
    overdue_count: AtomicU32,
}

impl MirroredDuty {
    /// Notes that the recipient's acknowledgement is overdue. Returns the number of earlier calls.
    pub fn note_overdue(&self) -> u32 {
        self.overdue_count.fetch_add(1, Ordering::Relaxed)
    }

    /// Takes out the token that the message had before it was queued. Call this when unqueuing the message.
    pub fn take_sender(&self) -> DeliveryToken {
        std::mem::take(&mut *self.sender.lock())
    }

    /// Calls `act` on the token in `sender`, without holding the lock: `act` can run the sender's callbacks.
    fn with_sender<T>(&self, act: impl FnOnce(&DeliveryToken) -> T) -> T {
        let sender = self.sender.lock().share();
        let result = act(&sender);
        sender.forwarded();
        result
    }

    fn finish(mut self) -> DeliveryToken {
        self.message = None;
        self.take_sender()
    }
}

impl Drop for MirroredDuty {
    fn drop(&mut self) {
        if let Some(message) = self.message.take()
            && self.sender.get_mut().duty().is_none()
        {
            self.recovery.send("waiting", || RecoveryItem::Unwritten(message, self.dedup_id));
        }
    }
}

/// A guard that exists while a stanza is on its way to the nodes of its recipient's sessions. Later stanzas
/// wait for it, so that they do not overtake. Unlike a token, the guard ends when its last clone is dropped,
/// and does not wait for a client. The default value is empty, and guards nothing.
#[derive(Debug, Clone, Default)]
pub struct Transit(Option<Arc<dyn Any + Send + Sync>>);

impl Transit {
    /// Creates a transit that owns `guard`, and so drops it when the stanza has arrived.
    pub fn of(guard: impl Any + Send + Sync) -> Self {
        Self(Some(Arc::new(guard)))
    }

    /// Creates a transit that keeps `token` from ending until the stanza has arrived. If the stanza came in
    /// an envelope, this delays the envelope's acknowledgement, which then tells the sending node of the
    /// arrival.
    pub fn delaying(token: &DeliveryToken) -> Self {
        Self(Some(token.share().into_held()))
    }

    /// Like [`Self::delaying`], but also delays the early acknowledgement that the sender gets when two nodes
    /// have the message. If that acknowledgement is already due, it is not delayed.
    pub fn delaying_ack(token: &DeliveryToken) -> Self {
        struct Share(DeliveryToken);
        impl Drop for Share {
            fn drop(&mut self) {
                self.0.note_safe_archive();
                std::mem::take(&mut self.0).forwarded();
            }
        }
        if token.0.as_ref().is_some_and(|shared| !shared.await_further_event()) {
            return Self::delaying(token);
        }
        Self::of(Share(token.share()))
    }

    /// Combines two guards into one.
    pub fn and(self, other: Self) -> Self {
        if self.is_empty() {
            other
        } else if other.is_empty() {
            self
        } else {
            Self::of((self, other))
        }
    }

    /// Whether this value guards nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The value that all clones of this transit share. Holding it prolongs the transit. `None` if empty.
    pub(crate) fn held(&self) -> Option<&Arc<dyn Any + Send + Sync>> {
        self.0.as_ref()
    }
}

/// The state that all holders of a token share. Dropping it notifies whatever waits for the token ([`Duty`]).
#[derive(Debug)]
struct SharedToken {
    duty: Duty,
    /// The worst [`TokenEnd`] of any holder so far.
    end: AtomicU8,
    is_replicated: AtomicBool,
    /// Whether `awaited_events` includes a write to the archive's disks ([`DeliveryToken::expect_disk`]).
    awaits_disk: AtomicBool,
    is_released: AtomicBool,
    /// The sender can get an early acknowledgement, before the token ends. This counts the events that must
    /// happen first:
    /// - Two nodes have the message ([`DeliveryToken::note_replicated`]).
    /// - For each archive of the message: the archive is sure to get it, even if this node crashes.
    awaited_events: AtomicU8,
}

/// What a delivery token notifies when it ends. A variant with a `DeliveryToken` wraps that token, and ends
/// it too.
#[derive(Debug)]
pub enum Duty {
    /// The duty to acknowledge the message to the sending node, which keeps the message until then.
    Ack(AckDuty, Option<DedupId>),
    /// The duty to remove the message from the offline store after the delivery.
    OfflineStore(OfflineDelivery),
    /// The duty to acknowledge the message to the sending client.
    Client(ClientToken),
    /// The duty to tell the application that has submitted the message when it is safe.
    Submitted(Arc<Submission>, DeliveryToken),
    /// Adds a deduplication id to a wrapped token.
    WithDedupId(Option<DedupId>, DeliveryToken),
    /// The duty to remove a copy of the message from the offline store once the receiving client acknowledges
    /// the message. Without that acknowledgement, the copy is kept for another session.
    OfflineCopy(Arc<OfflineCopy>),
    /// See [`DeliveryToken::until_mirrored`].
    Mirrored(MirroredDuty),
    /// The message waits in a queue of this node, and no client or other node would send it again. If the
    /// token is dropped, this node itself routes the message again.
    Queue(QueueDuty),
    /// The message is on its way to the recipient's archive. The `FlowGuard` keeps later messages for that
    /// archive from overtaking it.
    RecipientArchive(FlowGuard<BareJid, NodeId>, DeliveryToken),
    /// A copy of the message is on its way to the sender's archive. Also used when a room's message is copied
    /// to a recipient's archive. The `FlowGuard` keeps the messages for that archive in order.
    ///
    /// The wrapped token is a share of the original message's token. So the sender's acknowledgement waits
    /// for the archive, while the delivery goes ahead. If the message is from a room, no sender waits.
    SenderArchive(FlowGuard<BareJid, NodeId>, DeliveryToken),
    /// This node is adding the message to the recipient's archive.
    LocalArchive(DeliveryToken),
    /// Keeps the `Transit` guard alive until the token ends.
    InTransit(Transit, DeliveryToken),
}

/// How a holder has ended its token. The variants are ordered from the best outcome to the worst.
/// If a token has several holders, the worst outcome counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
enum TokenEnd {
    Delivered,
    Stored,
    Abandoned,
}

impl DeliveryToken {
    /// Creates a token with one holder. When the token ends, `duty` is notified.
    pub fn new(duty: Duty) -> Self {
        Self(Some(Arc::new(SharedToken {
            duty,
            end: AtomicU8::new(TokenEnd::Delivered as u8),
            is_replicated: AtomicBool::new(false),
            awaits_disk: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            awaited_events: AtomicU8::new(1),
        })))
    }

    /// Returns another handle (a "share") of this token. The token ends when all its shares have ended.
    pub fn share(&self) -> Self {
        Self(self.0.clone())
    }

    /// Wraps this share in a token of its own, which ends without waiting for the other shares. So the caller
    /// can [`Self::watch`] the new token to learn when its own delivery has ended.
    pub fn child(self) -> Self {
        Self::new(Duty::WithDedupId(self.dedup_id(), self))
    }

    /// Returns a value that ends this token as forwarded when its last clone is dropped.
    pub fn into_held(mut self) -> Arc<dyn Any + Send + Sync> {
        // dropping the inner `Arc` records no outcome, which has the same effect as calling `forwarded`
        match self.0.take() {
            Some(shared) => shared,
            None => Arc::new(()),
        }
    }

    /// Returns a weak reference to the token, which does not keep the token from ending.
    pub fn watch(&self) -> TokenWatch {
        TokenWatch(self.0.as_ref().map(Arc::downgrade).unwrap_or_default())
    }

    /// Ends the token: the recipient has the message, as far as the server can know, or there is no
    /// recipient who could get it.
    pub fn delivered(self) {
        self.end(TokenEnd::Delivered);
    }

    /// Ends the token: the message is in the offline store, and stays there.
    pub fn stored(self) {
        self.end(TokenEnd::Stored);
    }

    /// Ends the token: the message was returned to its sender as an error, or was discarded because
    /// XMPP forbids an error reply.
    pub fn returned(self) {
        self.end(TokenEnd::Delivered);
    }

    /// Ends the token: another holder, node or server has become responsible for the message.
    pub fn forwarded(self) {
        self.end(TokenEnd::Delivered);
    }

    /// The token's duty: what the token notifies when it ends. `None` if the token is empty.
    pub fn duty(&self) -> Option<&Duty> {
        self.0.as_deref().map(|token| &token.duty)
    }

    /// Whether the stanza is handled again if this token is dropped without being ended.
    pub fn is_recoverable(&self) -> bool {
        match self.duty() {
            Some(Duty::InTransit(_, token)) => token.is_recoverable(),
            duty => duty.is_some(),
        }
    }

    /// The message's deduplication id, if it has one.
    pub fn dedup_id(&self) -> Option<DedupId> {
        match self.duty() {
            None => None,
            Some(Duty::Queue(queue_duty)) => Some(queue_duty.dedup_id()),
            Some(Duty::Ack(_, dedup_id) | Duty::WithDedupId(dedup_id, _)) => *dedup_id,
            Some(Duty::Client(client_token)) => Some(client_token.dedup_id()),
            Some(
                Duty::Submitted(_, token)
                | Duty::RecipientArchive(_, token)
                | Duty::SenderArchive(_, token)
                | Duty::LocalArchive(token)
                | Duty::InTransit(_, token),
            ) => token.dedup_id(),
            Some(Duty::OfflineCopy(copy)) => Some(copy.dedup_id),
            Some(Duty::Mirrored(duty)) => duty.dedup_id,
            Some(Duty::OfflineStore(delivery)) => Some(delivery.dedup_id()),
        }
    }

    /// Skips the wrapping tokens, and returns the one that notifies the sender: a client, application or
    /// node. Returns `self` if there is nothing to skip.
    pub fn of_sender(&self) -> &Self {
        match self.duty() {
            Some(
                Duty::WithDedupId(_, token)
                | Duty::RecipientArchive(_, token)
                | Duty::SenderArchive(_, token)
                | Duty::LocalArchive(token)
                | Duty::InTransit(_, token),
            ) => token.of_sender(),
            _ => self,
        }
    }

    /// Returns the state of the message if an application, not a client, has submitted it at this node.
    pub fn submission(&self) -> Option<&Arc<Submission>> {
        match self.of_sender().duty()? {
            Duty::Submitted(submission, _) => Some(submission),
            _ => None,
        }
    }

    /// Attaches a deduplication id to the token. With `None`, the returned token has no id.
    pub fn with_dedup_id(self, dedup_id: impl Into<Option<DedupId>>) -> Self {
        let dedup_id = dedup_id.into();
        if dedup_id == self.dedup_id() {
            self
        } else {
            Self::new(Duty::WithDedupId(dedup_id, self))
        }
    }

    /// Wraps this token in a new token, which keeps `transit` alive until the new token ends.
    pub fn with_transit(self, transit: Transit) -> Self {
        Self::new(Duty::InTransit(transit, self))
    }

    /// Keeps a stanza from being lost while it waits in a queue. A token with a duty does that already, and
    /// is returned as it is. An empty token is replaced by one that routes the stanza again if it is dropped.
    pub fn with_queue_duty(self, recovery: &RecoverySender, stanza: &Stanza) -> Self {
        match self.duty() {
            Some(_) => self,
            None => Self::new(Duty::Queue(QueueDuty::new(recovery, stanza))),
        }
    }

    /// Returns the token for `message` while it is in the queue of a resumable session. The new token wraps
    /// `self`, and ends it as soon as the backup node has the message. So the sender need not wait for the
    /// receiving client. If the new token ends before that, `self` ends with it.
    pub fn until_mirrored(self, recovery: &RecoverySender, message: &Bytes) -> Self {
        Self::new(Duty::Mirrored(MirroredDuty {
            dedup_id: self.dedup_id(),
            sender: Mutex::new(self),
            message: Some(message.clone()),
            recovery: recovery.clone(),
            overdue_count: AtomicU32::new(0),
        }))
    }

    /// Replaces the token, so that the sending client or node need not wait for the delivery. The old token
    /// ends as `forwarded`. The new token has the same deduplication id, but notifies nothing.
    ///
    /// Exception: a token that must notify the offline store is returned unchanged.
    pub fn without_sender_duty(self) -> Self {
        let is_of_store =
            |duty: &Duty| matches!(duty, Duty::OfflineStore(_) | Duty::OfflineCopy(_));
        if self.duty().is_none_or(is_of_store) {
            return self;
        }
        let dedup_id = self.dedup_id();
        self.forwarded();
        Self::default().with_dedup_id(dedup_id)
    }

    /// Notes that two nodes have the message in memory, so that the sender can be acknowledged before the
    /// token ends. If the message goes to archives, the acknowledgement still waits until it is safe there
    /// too ([`Self::expect_archive`]).
    pub fn note_replicated(&self) {
        if let Some(token) = &self.0
            && !token.is_replicated.swap(true, Ordering::SeqCst)
        {
            token.note_awaited_event();
        }
    }

    /// Makes the acknowledgement to the sender wait until the message is safe in one more archive.
    ///
    /// Call this before sending the message to that archive. Then wrap `self` in an outer token with the duty
    /// [`Duty::RecipientArchive`] or [`Duty::SenderArchive`]. The wait is over in either of these cases:
    /// - The outer token is ended by a call, not dropped.
    /// - Two nodes have the message, and [`Self::note_replicated`] is called on the outer token. If
    ///   [`Self::expect_disk`] was called on that token, the message must also be on the archive's disks.
    pub fn expect_archive(&self) {
        if let Some(token) = &self.0 {
            token.awaited_events.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Delays the sender's acknowledgement until the archive has the message on its disks
    /// ([`TokenWatch::note_archived`]), or until the token ends. Does nothing if the acknowledgement waits
    /// for the disks already, or is already due.
    pub fn expect_disk(&self) {
        let Some(token) = &self.0 else { return };
        if !token.awaits_disk.load(Ordering::SeqCst) && token.await_further_event() {
            token.awaits_disk.store(true, Ordering::SeqCst);
        }
    }

    fn note_safe_archive(&self) {
        if let Some(token) = &self.0 {
            token.note_awaited_event();
        }
    }

    /// Returns a share of this token for an archive on this node, which ends it after storing the message.
    ///
    /// The sender's acknowledgement then waits for that archive. It is not enough that a second node has the
    /// message: that node only delivers it, and would not archive it if this node crashed.
    pub fn share_with_archive(&self) -> Self {
        match self.duty() {
            Some(Duty::RecipientArchive(..)) => {
                self.expect_disk();
                Self::new(Duty::LocalArchive(self.share()))
            }
            _ => self.share(),
        }
    }

    /// Refuses the message: calls `send_error`, which must send a temporary error. A client of this node
    /// cannot get the error if its stream is ending. In that case the server does not acknowledge the
    /// message, so that the client sends it again.
    pub fn refuse(&self, send_error: impl FnOnce()) {
        match self.of_sender().duty() {
            Some(Duty::Client(client_token)) => client_token.refuse(send_error),
            _ => send_error(),
        }
    }

    /// Whether a client waits for the acknowledgement of the message.
    pub fn is_awaited(&self) -> bool {
        match self.duty() {
            Some(Duty::Client(client_token)) => client_token.is_awaited(),
            Some(Duty::Submitted(submission, _)) => !submission.is_safe(),
            Some(
                Duty::WithDedupId(_, token)
                | Duty::RecipientArchive(_, token)
                | Duty::InTransit(_, token),
            ) => token.is_awaited(),
            Some(Duty::OfflineCopy(copy)) => copy.check_token(Self::is_awaited),
            Some(Duty::Mirrored(duty)) => duty.with_sender(Self::is_awaited),
            _ => false,
        }
    }

    /// Whether another node keeps the message until this node acknowledges it.
    pub fn needs_ack(&self) -> bool {
        match self.duty() {
            Some(Duty::Ack(ack_duty, _)) => !ack_duty.is_released(),
            Some(
                Duty::WithDedupId(_, token)
                | Duty::RecipientArchive(_, token)
                | Duty::InTransit(_, token),
            ) => token.needs_ack(),
            Some(Duty::OfflineCopy(copy)) => copy.check_token(Self::needs_ack),
            Some(Duty::Mirrored(duty)) => duty.with_sender(Self::needs_ack),
            _ => false,
        }
    }

    /// Acknowledges the message to the client or node that sent it, although the token has not
    /// ended. The sender will not send the message again, so use this only if it is acceptable to
    /// lose the delivery when this node fails. The acknowledgement still waits for the archives.
    pub fn release_sender(&self) {
        let Some(shared) = &self.0 else { return };
        shared.is_released.store(true, Ordering::SeqCst);
        self.note_replicated();
        shared.pass_on_release();
    }

    fn end(mut self, end: TokenEnd) {
        self.note(end);
    }

    fn note(&mut self, end: TokenEnd) {
        if let Some(token) = self.0.take()
            && end != TokenEnd::Delivered
        {
            token.end.fetch_max(end as u8, Ordering::Relaxed);
        }
    }
}

impl Drop for DeliveryToken {
    fn drop(&mut self) {
        self.note(TokenEnd::Abandoned);
    }
}

impl SharedToken {
    /// Adds one to `awaited_events`. Returns `false`, and does nothing, if that count has already reached 0.
    fn await_further_event(&self) -> bool {
        let one_more = |count: u8| (count > 0).then(|| count + 1);
        self.awaited_events.try_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_ok()
    }

    fn note_archived(&self) {
        if self.awaits_disk.swap(false, Ordering::SeqCst) {
            self.note_awaited_event();
            self.pass_on_release();
        }
    }

    /// If [`DeliveryToken::release_sender`] was called, passes that call on to the duty or the wrapped token.
    /// A wrapped token gets it only when this token's archives have the message: it does not know of these
    /// archives, and would acknowledge too early.
    fn pass_on_release(&self) {
        if !self.is_released.load(Ordering::SeqCst) {
            return;
        }
        match &self.duty {
            Duty::Ack(ack_duty, _) if !self.awaits_disk.load(Ordering::SeqCst) => {
                ack_duty.release()
            }
            _ if self.awaited_events.load(Ordering::SeqCst) != 0 => {}
            Duty::WithDedupId(_, token)
            | Duty::RecipientArchive(_, token)
            | Duty::InTransit(_, token) => token.release_sender(),
            Duty::OfflineCopy(copy) => copy.release_sender(),
            Duty::Mirrored(duty) => duty.with_sender(DeliveryToken::release_sender),
            _ => {}
        }
    }

    /// Counts down `awaited_events`. At 0, the message is safe: this token acknowledges it to the sender, or
    /// tells the token that it wraps.
    fn note_awaited_event(&self) {
        // only the call for the last event continues, so that the wrapped token is notified only once
        if self.awaited_events.fetch_sub(1, Ordering::SeqCst) != 1 {
            return;
        }
        match &self.duty {
            Duty::Client(client_token) => client_token.note_safe(),
            Duty::Submitted(submission, _) => submission.note_safe(),
            Duty::WithDedupId(_, token) | Duty::InTransit(_, token) => token.note_replicated(),
            Duty::RecipientArchive(_, token) => {
                token.note_safe_archive();
                token.note_replicated();
            }
            Duty::SenderArchive(_, token) => token.note_safe_archive(),
            Duty::Mirrored(duty) => duty.with_sender(DeliveryToken::note_replicated),
            _ => {}
        }
        self.pass_on_release();
    }
}

impl Drop for SharedToken {
    fn drop(&mut self) {
        let end = *self.end.get_mut();
        if *self.awaited_events.get_mut() != 0 && end != TokenEnd::Abandoned as u8 {
            match &self.duty {
                Duty::RecipientArchive(_, token) | Duty::SenderArchive(_, token) => {
                    token.note_safe_archive();
                }
                Duty::LocalArchive(token) => token.watch().note_archived(),
                _ => {}
            }
        }
        let duty =
            std::mem::replace(&mut self.duty, Duty::WithDedupId(None, DeliveryToken::default()));
        if end == TokenEnd::Delivered as u8 {
            duty.fulfil(TokenEnd::Delivered);
        } else if end == TokenEnd::Stored as u8 {
            duty.fulfil(TokenEnd::Stored);
        } else {
            // a holder has dropped the token without ending it; dropping `duty` routes the message again
            drop(duty);
        }
    }
}

impl Duty {
    fn fulfil(self, end: TokenEnd) {
        match self {
            Self::Ack(ack_duty, _) => ack_duty.acknowledge(),
            Self::OfflineStore(delivery) if end == TokenEnd::Stored => delivery.keep(),
            Self::OfflineStore(delivery) => delivery.delivered(),
            Self::OfflineCopy(copy) if end == TokenEnd::Stored => copy.keep(),
            Self::OfflineCopy(copy) => copy.note_acknowledged(),
            Self::Client(client_token) => client_token.done(),
            Self::Submitted(submission, token) => {
                submission.note_safe();
                token.delivered();
            }
            Self::Queue(queue_duty) => queue_duty.done(),
            Self::WithDedupId(_, token)
            | Self::RecipientArchive(_, token)
            | Self::SenderArchive(_, token)
            | Self::LocalArchive(token)
            | Self::InTransit(_, token) => token.end(end),
            Self::Mirrored(duty) => duty.finish().end(end),
        }
    }
}

impl OutboxToken for DeliveryToken {
    fn note_written(&self) {
        if let Some(Duty::OfflineStore(delivery)) = self.duty() {
            delivery.note_written();
        }
    }

    fn delivered(self) {
        Self::delivered(self);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use jabiru_net::outbox::Outbox;
    use jabiru_util::flow_order::FlowOrder;
    use jabiru_xmpp::jid::FullJid;

    use super::*;
    use crate::client_tokens::{ClientTokens, CountedClient};
    use crate::recovery::{RecoveryReceiver, recovery_channel};
    use crate::session_ref::SessionRef;

    /// A client that has sent messages, and the receiving end of its recovery channel.
    struct Client {
        client_tokens: Arc<ClientTokens>,
        recovered: RecoveryReceiver,
        _outbox: Arc<Outbox<DeliveryToken>>,
    }

    impl Client {
        fn new() -> Self {
            let (recovery, recovered) = recovery_channel();
            let jid = FullJid::parse("romeo@localhost/garden").expect("an address");
            let outbox = Arc::new(Outbox::new(1_000));
            let client_tokens =
                ClientTokens::new(0, &outbox, CountedClient { jid, lang: None, recovery });
            Self { client_tokens, recovered, _outbox: outbox }
        }

        fn send_message(&self) -> DeliveryToken {
            let token = self.client_tokens.count_message(Bytes::from_static(b"<message/>"));
            DeliveryToken::new(Duty::Client(token))
        }

        /// Whether all messages of the client are acknowledged.
        fn is_acknowledged(&self) -> bool {
            self.client_tokens.are_all_safe()
        }

        /// The new token of the message that is to be routed again, and how often the message was
        /// abandoned. `None` if there is no such message.
        fn recovered_message(&mut self) -> Option<(DeliveryToken, u8)> {
            match self.recovered.try_recv().ok()? {
                RecoveryItem::ClientMessage(message) => Some((message.token, message.tries)),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn token_for_a_component_holds_its_flow_until_it_ends() {
        let (client, flows) = (Client::new(), Arc::new(FlowOrder::default()));
        let instance = SessionRef { owner: NodeId::new(1, 0), number: 1 };
        let guard = flows.begin(&7, Some(instance)).expect("it is the first");
        let token = client.send_message().with_transit(Transit::of(guard));
        assert!(flows.begin(&7, None).is_err() && !client.is_acknowledged());
        token.delivered();
        assert!(flows.begin(&7, None).is_ok() && client.is_acknowledged());
    }

    #[test]
    fn each_end_of_a_token_acknowledges_the_message() {
        for end in [
            DeliveryToken::delivered,
            DeliveryToken::stored,
            DeliveryToken::returned,
            DeliveryToken::forwarded,
        ] {
            let mut client = Client::new();
            let token = client.send_message();
            assert!(!client.is_acknowledged());
            end(token);
            assert!(client.is_acknowledged() && client.recovered_message().is_none());
        }
    }

    #[track_caller]
    fn check_planned_again(mut client: Client) {
        assert!(!client.is_acknowledged(), "it is not safe");
        let (token, tries) = client.recovered_message().expect("it is planned again");
        assert_eq!(tries, 1);
        drop(token);
        let (token, tries) = client.recovered_message().expect("and once more");
        assert_eq!(tries, 2);
        token.delivered();
        assert!(client.is_acknowledged() && client.recovered_message().is_none());
    }

    #[test]
    fn replicated_message_is_acknowledged_when_its_archives_are_safe() {
        let (client, transfers) = (Client::new(), Arc::<FlowOrder<BareJid, NodeId>>::default());
        let account = BareJid::parse("a@b").expect("an address");
        let for_archive = |token: &DeliveryToken, duty: fn(_, _) -> Duty| {
            token.expect_archive();
            let transfer = transfers.begin(&account, NodeId::new(1, 0)).expect("free");
            DeliveryToken::new(duty(transfer, token.share()))
        };
        // both archives are on other nodes
        let token = client.send_message();
        let sender = for_archive(&token, Duty::SenderArchive);
        let recipient = for_archive(&token, Duty::RecipientArchive);
        for archive in [&recipient, &sender] {
            archive.expect_disk();
            archive.note_replicated();
        }
        recipient.watch().note_archived();
        recipient.watch().note_archived();
        assert!(!client.is_acknowledged(), "the archive of the sender has it only in memory");
        sender.watch().note_archived();
        assert!(client.is_acknowledged());
        [token, sender, recipient].into_iter().for_each(DeliveryToken::delivered);
        // both archives are on this node, and the session of the recipient is on another one
        let token = client.send_message();
        let sender = for_archive(&token, Duty::SenderArchive);
        let recipient = for_archive(&token, Duty::RecipientArchive);
        let archive = recipient.share_with_archive();
        recipient.note_replicated();
        sender.stored();
        assert!(!client.is_acknowledged(), "the archive of the recipient may lack it");
        archive.stored();
        assert!(client.is_acknowledged(), "although its delivery has not ended");
        [token, recipient].into_iter().for_each(DeliveryToken::delivered);
    }

    #[test]
    fn released_sender_waits_for_the_archive_of_a_message_on_a_detour() {
        let (client, transfers) = (Client::new(), Arc::<FlowOrder<BareJid, NodeId>>::default());
        let account = BareJid::parse("a@b").expect("an address");
        let detour = client.send_message().with_transit(Transit::default());
        detour.expect_archive();
        let transfer = transfers.begin(&account, NodeId::new(1, 0)).expect("free");
        let recipient = DeliveryToken::new(Duty::RecipientArchive(transfer, detour));
        let archive = recipient.share_with_archive();
        recipient.release_sender();
        assert!(!client.is_acknowledged(), "no disk has the message");
        archive.stored();
        assert!(client.is_acknowledged(), "although its delivery has not ended");
        recipient.delivered();
    }

    #[test]
    fn transit_ends_its_tokens_as_forwarded_with_its_last_clone() {
        let mut client = Client::new();
        let tokens = [client.send_message(), client.send_message()];
        let both = Transit::delaying(&tokens[0]).and(Transit::delaying(&tokens[1]));
        let transit = Transit::default().and(both).and(Transit::default());
        tokens.into_iter().for_each(DeliveryToken::delivered);
        drop(transit.clone());
        assert!(!client.is_acknowledged());
        drop(transit);
        assert!(client.is_acknowledged() && client.recovered_message().is_none());
    }

    #[test]
    fn token_is_abandoned_by_an_early_return() {
        let client = Client::new();
        let handle = |token: DeliveryToken, fails: bool| -> Option<()> {
            (!fails).then_some(())?;
            token.delivered();
            Some(())
        };
        assert!(handle(client.send_message(), true).is_none());
        check_planned_again(client);
    }

    #[test]
    fn token_is_abandoned_by_a_panic() {
        let client = Client::new();
        let token = client.send_message();
        let handled = catch_unwind(AssertUnwindSafe(|| {
            let _token = token;
            panic!("on purpose");
        }));
        assert!(handled.is_err());
        check_planned_again(client);
    }

    #[tokio::test]
    async fn token_is_abandoned_by_a_cancelled_task() {
        let client = Client::new();
        let token = client.send_message();
        let task = tokio::spawn(async move {
            std::future::pending::<()>().await;
            token.delivered();
        });
        tokio::task::yield_now().await;
        task.abort();
        assert!(task.await.is_err());
        check_planned_again(client);
    }

    #[test]
    fn shared_token_is_abandoned_if_one_holder_fails() {
        let mut client = Client::new();
        let (token, other_token) = (client.send_message(), client.send_message());
        let (first, second) = (token.share(), token.child());
        first.delivered();
        assert!(second.watch().0.strong_count() == 1 && client.recovered_message().is_none());
        second.forwarded();
        assert!(client.recovered_message().is_none());
        assert!(!client.is_acknowledged(), "the other message is not safe yet");
        let copy = other_token.share().with_dedup_id(DedupId::from_bits(7));
        drop(copy);
        assert!(client.recovered_message().is_none(), "its other holder may still deliver it");
        other_token.delivered();
        check_planned_again(client);
    }
}
