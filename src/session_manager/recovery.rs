//! Recovery of abandoned messages: those whose delivery token was dropped without being ended, for example in
//! a panic. The router receives them through the "recovery channel", and routes them again.
//!
//! Messages from other nodes do not use the recovery channel. If one of them is abandoned,
//! `cluster::events::ack_duty` passes it to this node's router again.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_util::metrics;
use jabiru_xmpp::jid::{BareJid, FullJid};
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::mpsc;

use crate::dedup::DedupId;
use crate::delivery_token::{DeliveryToken, Duty};
use crate::submission::Submission;

/// Maximum number of attempts to handle a message. If its token is dropped in the last attempt too, its
/// sender gets an error. This is an unmeasured default, chosen on the assumption that a transient fault is
/// over after this many attempts.
pub const TRIES_MAX: u8 = 3;

/// A message or request whose handling was abandoned, as by a panic. It is sent to the router.
#[derive(Debug)]
pub enum RecoveryItem {
    /// A message from a client of this node.
    ClientMessage(AbandonedMessage),
    /// A message whose token was dropped while it waited in a queue of this node. Only this node can route it
    /// again: no client or other node will resend it.
    QueuedMessage {
        /// The abandoned message.
        stanza: Box<Stanza>,
        /// How often the handling of the message was abandoned.
        tries: u8,
        /// The delivery token for the next attempt to deliver the message.
        token: DeliveryToken,
    },
    /// A message whose token was dropped in a session's queue. Its sender already has an acknowledgement.
    Unwritten(Bytes, Option<DedupId>),
    /// A request whose handling was abandoned. It is not handled again, because that may not be
    /// safe. Instead, its sender gets an error.
    Request(Box<Stanza>),
    /// Messages of this account are still in the offline store. One of its sessions must fetch them again.
    StoredMessages(BareJid),
}

/// A message from a client of this node, whose delivery token was dropped without being ended.
#[derive(Debug)]
pub struct AbandonedMessage {
    /// The stanza as it was received.
    pub message: Bytes,
    /// The full JID of the client's session.
    pub from: FullJid,
    /// The `xml:lang` of the client's stream.
    pub lang: Option<Box<str>>,
    /// How often the handling of the message was abandoned.
    pub tries: u8,
    /// The delivery token for the next attempt to deliver the message.
    pub token: DeliveryToken,
}

/// A guard that protects a queued message against loss, by keeping a copy. If the guard is dropped
/// before [`Self::done`] is called, the router routes the copy again.
///
/// A message needs this guard only if no client or other node would resend the message after a
/// failure. The guard is stored in the message's delivery token.
#[derive(Debug)]
#[must_use]
pub struct QueueDuty {
    recovery: RecoverySender,
    stanza: Option<Box<Stanza>>,
    /// The message's deduplication id. It stays the same when the message is routed again, so that
    /// no session gets the message twice.
    dedup_id: DedupId,
    tries: u8,
    submission: Option<Arc<Submission>>,
}

/// Responsibility for answering a request. If this value is dropped before [`Self::done`] is
/// called, the sender of the request gets an error.
#[derive(Debug)]
#[must_use]
pub struct ReplyDuty {
    recovery: RecoverySender,
    stanza: Option<Box<Stanza>>,
}

impl QueueDuty {
    /// Creates a guard that keeps a copy of `stanza`.
    pub fn new(recovery: &RecoverySender, stanza: &Stanza) -> Self {
        let (recovery, stanza) = (recovery.clone(), Some(Box::new(stanza.clone())));
        Self { recovery, stanza, dedup_id: DedupId::random(), tries: 0, submission: None }
    }

    /// Turns this guard into the delivery token of a message that an application has submitted. The token
    /// tells `submission` when the message is safe. If the message is routed again, so does the new token.
    pub fn submitted(
        mut self,
        submission: &Arc<Submission>,
        dedup_id: Option<DedupId>,
    ) -> DeliveryToken {
        self.submission = Some(Arc::clone(submission));
        self.dedup_id = dedup_id.unwrap_or(self.dedup_id);
        self.into_token()
    }

    fn into_token(self) -> DeliveryToken {
        let submission = self.submission.clone();
        let token = DeliveryToken::new(Duty::Queue(self));
        match submission {
            Some(submission) => DeliveryToken::new(Duty::Submitted(submission, token)),
            None => token,
        }
    }

    /// The message's deduplication id.
    pub fn dedup_id(&self) -> DedupId {
        self.dedup_id
    }

    /// Ends the responsibility: the message was handled, or another task, node or server has taken it over.
    pub fn done(mut self) {
        self.stanza = None;
    }
}

impl Drop for QueueDuty {
    fn drop(&mut self) {
        let Some(stanza) = self.stanza.take() else { return };
        let (recovery, dedup_id) = (self.recovery.clone(), self.dedup_id);
        let tries = self.tries.saturating_add(1);
        let submission = self.submission.take();
        self.recovery.send("waiting", move || {
            let duty = Self { recovery, stanza: Some(stanza.clone()), dedup_id, tries, submission };
            RecoveryItem::QueuedMessage { stanza, tries, token: duty.into_token() }
        });
    }
}

impl ReplyDuty {
    /// Creates a guard for the request `stanza`.
    pub fn new(recovery: &RecoverySender, stanza: &Stanza) -> Self {
        Self { recovery: recovery.clone(), stanza: Some(Box::new(stanza.clone())) }
    }

    /// Ends the responsibility: the request has been answered.
    pub fn done(mut self) {
        self.stanza = None;
    }
}

impl Drop for ReplyDuty {
    fn drop(&mut self) {
        let Some(stanza) = self.stanza.take() else { return };
        self.recovery.send("request", move || RecoveryItem::Request(stanza));
    }
}

/// Sends the router the stanzas whose handling was abandoned. The channel needs no limit, because it holds at
/// most the messages and requests that are being handled.
#[derive(Debug, Clone)]
pub struct RecoverySender(mpsc::UnboundedSender<RecoveryItem>);

/// The channel from which the router reads the stanzas whose handling was abandoned.
pub type RecoveryReceiver = mpsc::UnboundedReceiver<RecoveryItem>;

/// Creates the recovery channel.
pub fn recovery_channel() -> (RecoverySender, RecoveryReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (RecoverySender(sender), receiver)
}

impl RecoverySender {
    /// Sends an abandoned message or request to the router, and counts it in the metrics under
    /// `kind`. `make` creates the item to send.
    ///
    /// Does nothing if the router has stopped because the process is ending. A client can still
    /// resend its message then, unless this node has already acknowledged the message to that
    /// client.
    pub(super) fn send(&self, kind: &'static str, make: impl FnOnce() -> RecoveryItem) {
        if !self.0.is_closed() {
            metrics::count(metrics::DELIVERIES_ABANDONED, kind);
            let _ = self.0.send(make());
        }
    }
}
