//! Events about accounts, sessions and messages, for programs outside the server. All layers report their
//! events here, and the webhooks feature listens. An event that no listener wants costs one atomic load.

use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use jabiru_store::change::ChangeError;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::archive_ids::AwaitedArchiveIds;
use crate::dedup::DedupId;
use crate::delivery_token::Transit;

/// Maximum time that a login, a room or a command waits for its webhook event to be stored. The cluster needs
/// less time than this to replace a silent node, so the wait can outlast such a fault.
pub const HOLD_TIME_MAX: Duration = Duration::from_secs(8);

/// The error if an event is refused because too many events are waiting to be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventQueueFull;

impl From<EventQueueFull> for StanzaError {
    fn from(_: EventQueueFull) -> Self {
        Self::from(StanzaCondition::ResourceConstraint)
            .with_text("the server cannot store the message for its webhooks; try again later")
    }
}

/// The kind of a [`ServerEvent`]. The serialised name is used in the configuration and sent to webhooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventKind {
    /// [`ServerEvent::MessageSent`].
    #[serde(rename = "message.sent")]
    MessageSent,
    /// [`ServerEvent::MessageOffline`].
    #[serde(rename = "message.offline")]
    MessageOffline,
    /// [`ServerEvent::RoomMessage`].
    #[serde(rename = "room.message")]
    RoomMessage,
    /// [`ServerEvent::AccountCreated`].
    #[serde(rename = "account.created")]
    AccountCreated,
    /// [`ServerEvent::AccountRemoved`].
    #[serde(rename = "account.removed")]
    AccountRemoved,
    /// [`ServerEvent::SessionStarted`].
    #[serde(rename = "session.started")]
    SessionStarted,
    /// [`ServerEvent::SessionEnded`].
    #[serde(rename = "session.ended")]
    SessionEnded,
    /// [`ServerEvent::ReportMade`].
    #[serde(rename = "report.made")]
    ReportMade,
    /// [`ServerEvent::DeviceWake`].
    #[serde(rename = "device.wake")]
    DeviceWake,
}

/// An event for webhooks. After a fault, a node might report an event twice. Both reports then have the same
/// deduplication id (for a message), creation time (for an account) or bind stamp (for a session).
#[derive(Debug, Clone, Copy)]
pub enum ServerEvent<'a> {
    /// A message has entered the cluster at this node.
    MessageSent(&'a Stanza, Option<DedupId>, &'a AwaitedArchiveIds),
    /// A message was put into the offline store of its recipient.
    MessageOffline(&'a Stanza, Option<DedupId>),
    /// A room has sent a message to its occupants.
    RoomMessage {
        /// The room.
        room: &'a BareJid,
        /// The real address of the sender.
        sender: &'a Jid,
        /// The message as the occupants get it.
        message: &'a Bytes,
        /// The deduplication id of the step (the change of the room's state) that has sent the message.
        dedup_id: Option<DedupId>,
    },
    /// An account was created at this time, in milliseconds since 1970.
    AccountCreated(&'a BareJid, u64),
    /// An account was removed. The number is the time of its creation, in milliseconds since 1970.
    AccountRemoved(&'a BareJid, u64),
    /// A client has bound a resource, with this bind stamp.
    SessionStarted(&'a FullJid, u64),
    /// A session has ended. The number is its bind stamp. Not reported if a later session has taken over the
    /// address, or if the session's node was lost.
    SessionEnded(&'a FullJid, u64),
    /// A user has reported abuse.
    ReportMade {
        /// The id of the report.
        id: &'a str,
        /// The user.
        reporter: &'a BareJid,
        /// The address that is reported.
        reported: &'a str,
        /// `spam`, `abuse` or `other`.
        reason: &'a str,
        /// What the user has written.
        text: &'a str,
    },
    /// Asks the operator's webhook to wake the operator's own app on a user's device.
    DeviceWake {
        /// Its account.
        account: &'a BareJid,
        /// Its id within the account.
        device: &'a str,
        /// Identifies the wake-up. A repetition of the event has the same number.
        number: u64,
        /// The fields of the event, as a JSON object.
        data: &'a str,
    },
}

/// The future of a method of [`EventListener`].
pub type ListenerFuture<'a> = Pin<Box<dyn Future<Output = Result<(), ChangeError>> + Send + 'a>>;

/// Stores events for delivery to webhooks. No method waits for that delivery.
pub trait EventListener: fmt::Debug + Send + Sync {
    /// Takes an event, and keeps `guard` until the event is stored.
    ///
    /// # Errors
    /// [`EventQueueFull`]: the event is dropped.
    fn take(&self, event: ServerEvent<'_>, guard: Transit) -> Result<(), EventQueueFull>;

    /// Whether any webhook that gets the events of `account` wants `event`.
    fn wants(&self, event: ServerEvent<'_>, account: &str) -> bool;

    /// Whether the queue for events of this `kind` is full. The caller then refuses new messages that would
    /// cause such events. The queue still has room for the events of messages that are already under way.
    fn is_full(&self, kind: EventKind, account: &str) -> bool;

    /// Keeps `guard` until the events of `account` that this node has reported are stored, for
    /// [`HOLD_TIME_MAX`] at most.
    fn follow(&self, account: &str, guard: Transit);

    /// Stores a record that `account` is about to be created. If this node dies, another node finds the
    /// record and reports the new account.
    fn begin_creation<'a>(&'a self, account: &'a BareJid) -> ListenerFuture<'a>;

    /// Reports `account` as created if it exists, and removes the record that `begin_creation` has stored.
    fn end_creation<'a>(&'a self, account: &'a BareJid) -> ListenerFuture<'a>;

    /// The number of events that are not stored yet, and exist only in this node's memory.
    fn waiting_count(&self) -> usize;

    /// The number of events that are stuck in memory, because storing their queue has failed or is overdue.
    fn late_count(&self) -> usize;
}

/// Passes each reported event to the listener, if the listener wants events of that kind.
#[derive(Debug, Default)]
pub struct ServerEvents {
    /// One bit for each [`EventKind`].
    wanted: AtomicU16,
    listener: OnceLock<Arc<dyn EventListener>>,
}

impl EventKind {
    const fn bit(self) -> u16 {
        1 << self as u8
    }
}

impl ServerEvent<'_> {
    /// The kind of the event.
    #[inline]
    pub fn kind(&self) -> EventKind {
        match self {
            Self::MessageSent(..) => EventKind::MessageSent,
            Self::MessageOffline(..) => EventKind::MessageOffline,
            Self::RoomMessage { .. } => EventKind::RoomMessage,
            Self::AccountCreated(..) => EventKind::AccountCreated,
            Self::AccountRemoved(..) => EventKind::AccountRemoved,
            Self::SessionStarted(..) => EventKind::SessionStarted,
            Self::SessionEnded(..) => EventKind::SessionEnded,
            Self::ReportMade { .. } => EventKind::ReportMade,
            Self::DeviceWake { .. } => EventKind::DeviceWake,
        }
    }
}

impl ServerEvents {
    /// Sets the listener. Only the first call has an effect.
    pub fn attach(&self, listener: Arc<dyn EventListener>) {
        self.listener.get_or_init(|| listener);
    }

    /// Sets the kinds of events that the listener gets.
    pub fn set_wanted(&self, kinds: impl IntoIterator<Item = EventKind>) {
        let bits = kinds.into_iter().fold(0, |bits, kind| bits | kind.bit());
        self.wanted.store(bits, Ordering::Relaxed);
    }

    /// The listener, if it wants events of this kind.
    #[inline]
    pub fn listener_for(&self, kind: EventKind) -> Option<&dyn EventListener> {
        match self.wanted.load(Ordering::Relaxed) & kind.bit() {
            0 => None,
            _ => self.listener.get().map(|listener| &**listener),
        }
    }

    /// Reports an event. If the listener wants the event, calls `guard` and keeps the result until the event
    /// is stored.
    ///
    /// # Errors
    /// [`EventQueueFull`]: the event is dropped.
    #[inline]
    pub fn report(
        &self,
        event: ServerEvent<'_>,
        guard: impl FnOnce() -> Transit,
    ) -> Result<(), EventQueueFull> {
        self.listener_for(event.kind()).map_or(Ok(()), |listener| listener.take(event, guard()))
    }

    /// Reports an event, and waits until it is stored.
    ///
    /// # Errors
    /// If it is not stored within [`HOLD_TIME_MAX`].
    pub async fn report_and_wait(&self, event: ServerEvent<'_>) -> Result<(), ChangeError> {
        let Some(listener) = self.listener_for(event.kind()) else { return Ok(()) };
        let (guard, stored) = oneshot::channel::<()>();
        let taken = listener.take(event, Transit::of(guard));
        if taken.is_err() || timeout(HOLD_TIME_MAX, stored).await.is_err() {
            return Err(ChangeError::Store("the event for a webhook cannot be stored".into()));
        }
        Ok(())
    }

    /// Runs `create`, and then reports `account` as created if it exists.
    ///
    /// # Errors
    /// If the listener cannot record that the account is about to be created. `create` then does not run.
    pub async fn creation<T>(
        &self,
        account: &BareJid,
        create: impl Future<Output = T>,
    ) -> Result<T, ChangeError> {
        let listener = self.listener_for(EventKind::AccountCreated);
        if let Some(listener) = listener {
            listener.begin_creation(account).await?;
        }
        let created = create.await;
        if let Some(listener) = listener {
            // ignore an error: the listener later finds what `begin_creation` stored, and reports the account
            let _ = listener.end_creation(account).await;
        }
        Ok(created)
    }

    /// Waits until the events of `account` that this node has reported are stored, for a few seconds at most.
    /// Returns at once if no listener wants events of this kind.
    pub fn stored(&self, kind: EventKind, account: &str) -> impl Future<Output = ()> + use<> {
        let stored = self.listener_for(kind).map(|listener| {
            let (guard, stored) = oneshot::channel::<()>();
            listener.follow(account, Transit::of(guard));
            stored
        });
        async move {
            if let Some(stored) = stored {
                let _ = stored.await;
            }
        }
    }

    /// The number of events that are not stored yet, and exist only in this node's memory.
    pub fn waiting_count(&self) -> usize {
        self.listener.get().map_or(0, |listener| listener.waiting_count())
    }

    /// The number of events that are stuck in memory, because storing their queue has failed or is overdue.
    pub fn late_count(&self) -> usize {
        self.listener.get().map_or(0, |listener| listener.late_count())
    }
}
