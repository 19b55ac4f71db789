//! Carries the encoded requests and answers of services between nodes. The path to the other node
//! is a direct connection, or leads through a third node. When the path changes, requests and
//! answers may be lost, so callers must cope without an answer.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::large_values::{self, Offer};
use super::remembered::Arrival;
use super::{CallError, RequestKind, ServiceTerms};
use crate::core::core_events::CoreEvent;
use crate::events::{ClusterEvent, ClusterJob};
use crate::handle::Cluster;
use crate::members::ClusterMembers;
use crate::node::NodeId;
use crate::support::shared_bytes;

/// Message type of a request. The type is sent in the `channel` field of
/// [`CoreEvent::SendUnacked`].
const REQUEST_CHANNEL: u8 = 0;
/// Message type of an answer.
const ANSWER_CHANNEL: u8 = 1;
/// Message type of [`Refusal::TooLong`].
const TOO_LONG_CHANNEL: u8 = 2;
/// Message type of any other [`Refusal`].
const REFUSAL_CHANNEL: u8 = 3;

/// Request number reserved for notices, which are requests that get no answer.
const NOTICE_NUMBER: u64 = 0;

/// Maximum size of a request or an answer that travels in one message, less than the maximum size
/// of a frame. A larger one travels in parts.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of requests that wait for an answer. At this limit, a new request fails with
/// [`CallError::Unreachable`].
const WAITING_MAX: usize = 65_536;

/// How long an answer is kept while there is no path to the asking node. A request can arrive
/// before this node has a path back. The value was not measured; it is many times the usual
/// round-trip time.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Overall time limit for a request of the kind [`RequestKind::LongAnswer`]. It applies even if the
/// answer is still arriving. This is an unmeasured default, chosen because an answer of the maximum
/// size takes 34 seconds at 250 kbit/s.
const LONG_ANSWER_TIME_MAX: Duration = Duration::from_secs(60);

/// Interval at which this node checks that a large answer is still arriving. The checks begin when
/// the timeout of a [`RequestKind::LongAnswer`] request has passed. The request fails as soon as a
/// check finds no data arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of answers that wait for a path to the node that asked. At this limit, a new
/// answer is dropped, and its request times out.
const ANSWERS_MAX: usize = 4_096;

/// A request, an answer or a refusal.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) number: u64,
    pub(crate) topic: u8,
    pub(crate) body: Bytes,
    pub(crate) extras: Extras,
}

/// The optional part of a message. It follows the body, and is left out if it is empty.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extras {
    /// The receiver refuses the request unless it takes itself for the home node of this key.
    pub(crate) home_key: Option<Box<str>>,
    /// Takes the place of a body that exceeds [`MESSAGE_BYTES_MAX`].
    pub(crate) offer: Option<Offer>,
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let Self { number, topic, body, extras } = self;
        if *extras == Extras::default() {
            shared_bytes::encode(&(number, topic, body))
        } else {
            shared_bytes::encode(&(number, topic, body, extras))
        }
    }

    /// The body is not copied.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let ((number, topic, body), rest) = postcard::take_from_bytes(bytes).ok()?;
        let body = bytes.slice_ref(body);
        let extras =
            if rest.is_empty() { Extras::default() } else { postcard::from_bytes(rest).ok()? };
        Some(Self { number, topic, body, extras })
    }

    /// Creates a message for the node `to`. If `body` is too large for it, offers `body` instead.
    fn new(cluster: &Cluster, to: NodeId, topic: u8, body: Bytes) -> Result<Self, CallError> {
        if body.len() <= MESSAGE_BYTES_MAX || to == cluster.me().id {
            return Ok(Self { topic, body, ..Self::default() });
        }
        let offer = cluster.services.large_values.offer(body).ok_or(CallError::TooLong)?;
        let extras = Extras { offer: Some(offer), home_key: None };
        Ok(Self { topic, extras, ..Self::default() })
    }
}

/// Why a node sends no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    TooLong,
    UnknownService,
    Unreadable,
    Dropped,
    NotHome,
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::TooLong => Self::TooLong,
            Refusal::UnknownService => Self::OlderVersion,
            Refusal::Unreadable => Self::Unreadable,
            Refusal::Dropped => Self::Dropped,
            Refusal::NotHome => Self::NoHome,
        }
    }
}

/// This node's unfinished exchanges with other nodes. These are its requests that have not been
/// answered yet, and its answers that cannot be sent until the asking node is reachable.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    last_number: AtomicU64,
    waiting: Mutex<PendingRequests>,
    /// This node's answers that wait until there is a path to the asking node.
    unsent_answers: Mutex<Vec<UnsentAnswer>>,
}

#[derive(Debug)]
struct UnsentAnswer {
    to: NodeId,
    channel: u8,
    body: Bytes,
    since: Instant,
}

type AnswerResult = Result<Message, CallError>;

#[derive(Debug, Default)]
struct PendingRequests {
    requests: HashMap<u64, PendingRequest>,
    /// Whether any request must be sent again ([`PendingRequest::is_doubtful`]).
    has_doubtful: bool,
}

#[derive(Debug)]
struct PendingRequest {
    to: NodeId,
    answer: oneshot::Sender<AnswerResult>,
    /// The encoded request, kept so that it can be sent again if it may have been lost.
    /// `None` if the request must not be sent twice.
    repeatable: Option<Bytes>,
    /// Whether the request must be sent again as soon as there is a path. This is set for a
    /// repeatable request when the path to the other node changes, because the request or its
    /// answer may have been lost on the old path.
    is_doubtful: bool,
}

impl Requests {
    fn begin(
        &self,
        (to, number): (NodeId, u64),
        repeatable: Option<Bytes>,
    ) -> Result<oneshot::Receiver<AnswerResult>, CallError> {
        let mut waiting = self.waiting.lock();
        if waiting.requests.len() >= WAITING_MAX {
            return Err(CallError::Unreachable);
        }
        let (answer, answered) = oneshot::channel();
        let request = PendingRequest { to, answer, repeatable, is_doubtful: false };
        waiting.requests.insert(number, request);
        Ok(answered)
    }

    /// Passes `result` to the caller of a request to the node `to`, if it still waits.
    fn end(&self, (to, number): (NodeId, u64), result: AnswerResult) {
        if let Entry::Occupied(request) = self.waiting.lock().requests.entry(number)
            && request.get().to == to
        {
            let _ = request.remove().answer.send(result);
        }
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.lock().requests.is_empty()
    }

    /// Ends requests to nodes that are no longer members; they fail with [`CallError::Lost`].
    pub(crate) fn retain_members(&self, members: &ClusterMembers) {
        self.waiting.lock().requests.retain(|_, request| members.contains(request.to));
    }

    /// Ends the requests to the node `to`; they fail with [`CallError::Lost`].
    pub(crate) fn end_all_to(&self, to: NodeId) {
        self.waiting.lock().requests.retain(|_, request| request.to != to);
    }

    /// Marks the repeatable requests to the node `to`, so that they are sent again. Called when the
    /// path to that node has changed, because requests or answers may have been lost on the old
    /// path.
    pub(crate) fn path_changed(&self, to: NodeId) {
        let mut waiting = self.waiting.lock();
        let PendingRequests { requests, has_doubtful, .. } = &mut *waiting;
        for request in requests.values_mut().filter(|request| request.to == to) {
            request.is_doubtful = request.repeatable.is_some();
            *has_doubtful |= request.is_doubtful;
        }
    }

    /// Returns the requests to send again now. A request is included if both conditions hold:
    ///
    /// - The request is repeatable, and may have been lost in a change of path.
    /// - Its receiver is reachable again, according to `has_path`.
    pub(crate) fn take_repeated(&self, has_path: impl Fn(NodeId) -> bool) -> Vec<CoreEvent> {
        let mut waiting = self.waiting.lock();
        if !std::mem::take(&mut waiting.has_doubtful) {
            return Vec::new();
        }
        let PendingRequests { requests, has_doubtful, .. } = &mut *waiting;
        let mut repeated = Vec::new();
        for request in requests.values_mut().filter(|request| request.is_doubtful) {
            if !has_path(request.to) {
                *has_doubtful = true;
                continue;
            }
            request.is_doubtful = false;
            repeated.extend(request.repeatable.clone().map(|body| CoreEvent::SendUnacked {
                to: request.to,
                channel: REQUEST_CHANNEL,
                body,
            }));
        }
        repeated
    }

    /// Handles a request or answer that could not be sent because there is no path to the node
    /// `to`.
    ///
    /// - An answer is kept for [`ANSWER_TIME_MAX`], in case a path appears.
    /// - A request stays pending if `path_changed` has marked it for resending. It is sent again
    ///   once there is a path.
    /// - Any other request fails.
    pub(crate) fn handle_unsent(&self, to: NodeId, channel: u8, body: Bytes) {
        if channel != REQUEST_CHANNEL {
            let mut unsent_answers = self.unsent_answers.lock();
            if unsent_answers.len() < ANSWERS_MAX {
                unsent_answers.push(UnsentAnswer { to, channel, body, since: Instant::now() });
            }
        } else if let Some(Message { number, .. }) = Message::decode(&body) {
            let is_doubtful = |request: &PendingRequest| request.is_doubtful;
            if !self.waiting.lock().requests.get(&number).is_some_and(is_doubtful) {
                self.end((to, number), Err(CallError::Unreachable));
            }
        }
    }

    /// Removes and returns the waiting answers whose receivers have become reachable. Answers that
    /// have waited too long are dropped.
    pub(crate) fn take_sendable_answers(
        &self,
        has_path: impl Fn(NodeId) -> bool,
    ) -> Vec<CoreEvent> {
        let mut unsent_answers = self.unsent_answers.lock();
        unsent_answers.retain(|answer| answer.since.elapsed() < ANSWER_TIME_MAX);
        let to_event =
            |UnsentAnswer { to, channel, body, .. }| CoreEvent::SendUnacked { to, channel, body };
        unsent_answers.extract_if(.., |answer| has_path(answer.to)).map(to_event).collect()
    }
}

/// Processes a request of another node, or an answer to a request of this node.
pub(crate) fn handle_message(
    cluster: &Arc<Cluster>,
    from: NodeId,
    channel: u8,
    body: &Bytes,
    is_fresh: bool,
) {
    let Some(message) = Message::decode(body) else {
        return warn!(%from, channel, "dropped a malformed request or answer from another node");
    };
    let number = message.number;
    let result = match channel {
        REQUEST_CHANNEL => return receive_request(cluster, from, message, is_fresh),
        ANSWER_CHANNEL => Ok(message),
        TOO_LONG_CHANNEL => Err(CallError::TooLong),
        REFUSAL_CHANNEL => {
            Err(postcard::from_bytes::<Refusal>(&message.body).unwrap_or(Refusal::Dropped).into())
        }
        _ => {
            return warn!(%from, channel, "dropped a message of another node for an unknown channel");
        }
    };
    cluster.services.requests.end((from, number), result);
}

/// Queues a request for its handler, after fetching it if it travels in parts.
///
/// A request for a home node is refused if it is old, as after a freeze of this node: its caller may
/// have had it carried out elsewhere, and may have made further changes since.
fn receive_request(cluster: &Arc<Cluster>, node: NodeId, message: Message, is_fresh: bool) {
    let Message { number, topic, body, extras: Extras { home_key, offer } } = message;
    let caller = Caller {
        cluster: Arc::clone(cluster),
        node,
        number,
        topic,
        home_key,
        is_outdated: !is_fresh && cluster.standstill.is_unsettled(),
        is_remembered: false,
    };
    if caller.home_key.is_some() && !is_fresh {
        // in a job, because the cluster's state is locked here
        let refuse = ClusterJob::new(move || caller.refuse(Refusal::NotHome));
        return cluster.events.send(ClusterEvent::Job(refuse));
    }
    let Some(offer) = offer else { return caller.queue_request(body) };
    let fetch = large_values::fetch(Arc::clone(cluster), node, offer);
    spawn(async move {
        match fetch.await {
            Ok(body) => caller.queue_request(body),
            Err(error) => {
                debug!(%node, topic, %error, "cannot fetch a large request");
                caller.refuse(Refusal::Dropped);
            }
        }
    });
}

/// A request that waits for its answer. Dropping it ends the wait.
pub(crate) struct SentRequest {
    cluster: Arc<Cluster>,
    to: NodeId,
    number: u64,
    kind: RequestKind,
    sent_at: tokio::time::Instant,
    deadline: Duration,
    answered: oneshot::Receiver<AnswerResult>,
}

impl Drop for SentRequest {
    fn drop(&mut self) {
        self.cluster.services.requests.waiting.lock().requests.remove(&self.number);
    }
}

impl SentRequest {
    /// Waits for the answer until the deadline. For a [`RequestKind::LongAnswer`], waits longer
    /// while data arrives from the other node.
    pub(crate) async fn answer(mut self) -> Result<Bytes, CallError> {
        let mut deadline = self.sent_at + self.deadline;
        let message = loop {
            if let Ok(result) = timeout_at(deadline, &mut self.answered).await {
                break result.unwrap_or(Err(CallError::Lost))?;
            }
            let may_arrive = self.kind == RequestKind::LongAnswer
                && self.sent_at.elapsed() < LONG_ANSWER_TIME_MAX
                && self.cluster.is_receiving_from(self.to);
            if !may_arrive {
                return Err(CallError::TimedOut);
            }
            deadline = tokio::time::Instant::now() + PROGRESS_INTERVAL;
        };
        match message.extras.offer {
            Some(offer) => large_values::fetch(Arc::clone(&self.cluster), self.to, offer).await,
            None => Ok(message.body),
        }
    }
}

/// Sends a request. With `home_key`, the receiver refuses it unless it is that key's home node.
pub(crate) fn send_request(
    cluster: &Arc<Cluster>,
    to: NodeId,
    terms: ServiceTerms,
    body: Bytes,
    home_key: Option<&str>,
) -> Result<SentRequest, CallError> {
    let requests = &cluster.services.requests;
    let mut message = new_request(cluster, to, terms, body)?;
    message.number = requests.last_number.fetch_add(1, Ordering::Relaxed) + 1;
    message.extras.home_key = home_key.map(Into::into);
    let (number, kind, sent_at) = (message.number, terms.kind, tokio::time::Instant::now());
    let deadline =
        terms.deadline + message.extras.offer.map_or(Duration::ZERO, Offer::transfer_time);
    let repeatable = (kind != RequestKind::Once && to != cluster.me().id).then(|| message.encode());
    let answered = requests.begin((to, number), repeatable.clone())?;
    post_request(cluster, to, message, repeatable);
    Ok(SentRequest { cluster: Arc::clone(cluster), to, number, kind, sent_at, deadline, answered })
}

/// Sends a request that gets no answer.
pub(crate) fn send_notice(cluster: &Arc<Cluster>, to: NodeId, terms: ServiceTerms, body: Bytes) {
    match new_request(cluster, to, terms, body) {
        Ok(message) => {
            post_request(cluster, to, Message { number: NOTICE_NUMBER, ..message }, None)
        }
        Err(error) => debug!(%to, service = terms.name, %error, "cannot send a notice"),
    }
}

fn new_request(
    cluster: &Cluster,
    to: NodeId,
    terms: ServiceTerms,
    body: Bytes,
) -> Result<Message, CallError> {
    if cluster.members().protocol_of(to).is_some_and(|protocol| protocol < terms.since) {
        return Err(CallError::OlderVersion);
    }
    Message::new(cluster, to, terms.topic, body)
}

/// Sends `message`, of which the caller may have the encoding already.
fn post_request(cluster: &Arc<Cluster>, to: NodeId, message: Message, encoded: Option<Bytes>) {
    if to == cluster.me().id {
        return receive_request(cluster, to, message, true);
    }
    let body = encoded.unwrap_or_else(|| message.encode());
    cluster.handle_events([CoreEvent::SendUnacked { to, channel: REQUEST_CHANNEL, body }]);
}

/// The sender of a request that this node has received.
#[derive(Debug)]
pub(crate) struct Caller {
    cluster: Arc<Cluster>,
    pub(crate) node: NodeId,
    number: u64,
    pub(crate) topic: u8,
    pub(crate) home_key: Option<Box<str>>,
    pub(super) is_outdated: bool,
    is_remembered: bool,
}

impl Caller {
    /// Returns `None` if the request is for a remembered service and has arrived before. The caller
    /// then gets the answer of that time.
    pub(crate) fn unless_repeated(self, terms: ServiceTerms) -> Option<Self> {
        if terms.kind != RequestKind::Remembered
            || self.number == NOTICE_NUMBER
            || self.node == self.cluster.me().id
        {
            return Some(self);
        }
        let now = Instant::now();
        let end = now + terms.deadline;
        match self.cluster.services.remembered.arrive((self.node, self.number), now, end) {
            Arrival::First => return Some(Self { is_remembered: true, ..self }),
            Arrival::Running => {}
            Arrival::Answered((channel, body)) => self.send_encoded(channel, body),
        }
        None
    }

    fn queue_request(self, body: Bytes) {
        let cluster = Arc::clone(&self.cluster);
        let handle = move || Arc::clone(&self.cluster).handle_request(body, self);
        cluster.events.send(ClusterEvent::Job(ClusterJob::new(handle)));
    }

    pub(crate) fn answer(self, body: Bytes) {
        if self.number == NOTICE_NUMBER {
            return;
        }
        let (topic, bytes) = (self.topic, body.len());
        let Ok(message) = Message::new(&self.cluster, self.node, topic, body) else {
            warn!(topic, bytes, "an answer exceeds the size limit: the asking node gets an error");
            return self.refuse(Refusal::TooLong);
        };
        match self.node == self.cluster.me().id {
            true => self.cluster.services.requests.end((self.node, self.number), Ok(message)),
            false => self.send(ANSWER_CHANNEL, message),
        }
    }

    pub(crate) fn refuse(self, refusal: Refusal) {
        if self.number == NOTICE_NUMBER {
            return;
        }
        let empty = Message { topic: self.topic, ..Message::default() };
        if self.node == self.cluster.me().id {
            self.cluster.services.requests.end((self.node, self.number), Err(refusal.into()));
        } else if refusal == Refusal::TooLong {
            self.send(TOO_LONG_CHANNEL, empty);
        } else {
            let body = postcard::to_vec(&refusal).expect("postcard can encode a variant").into();
            self.send(REFUSAL_CHANNEL, Message { body, ..empty });
        }
    }

    fn send(self, channel: u8, message: Message) {
        let body = Message { number: self.number, ..message }.encode();
        if self.is_remembered {
            self.cluster
                .services
                .remembered
                .keep((self.node, self.number), (channel, body.clone()));
        }
        self.send_encoded(channel, body);
    }

    fn send_encoded(self, channel: u8, body: Bytes) {
        self.cluster.handle_events([CoreEvent::SendUnacked { to: self.node, channel, body }]);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn request_is_repeated_when_the_path_has_changed() {
        let (requests, a, b) = (Requests::default(), NodeId::new(1, 1), NodeId::new(2, 2));
        let body = Message { number: 1, topic: 7, body: "rows?".into(), ..Message::default() };
        let body = body.encode();
        let begin = |request, repeatable| requests.begin(request, repeatable).expect("room");
        let mut answered = begin((a, 1), Some(body.clone()));
        let others = [begin((a, 2), None), begin((b, 3), Some(body.clone()))];
        let repeated = |has_path: bool| requests.take_repeated(|_| has_path);
        assert!(repeated(true).is_empty());
        requests.path_changed(a);
        assert!(repeated(false).is_empty(), "there is no path yet");
        requests.handle_unsent(a, REQUEST_CHANNEL, body.clone());
        assert_eq!(answered.try_recv(), Err(TryRecvError::Empty));
        let sent = repeated(true);
        let [CoreEvent::SendUnacked { to, channel: REQUEST_CHANNEL, body: sent }] = &sent[..]
        else {
            panic!("{sent:?}")
        };
        assert_eq!((to, sent), (&a, &body), "no other request is sent again");
        assert!(repeated(true).is_empty(), "only once");
        requests.handle_unsent(a, REQUEST_CHANNEL, body);
        assert_eq!(answered.try_recv(), Ok(Err(CallError::Unreachable)));
        drop(others);
    }
}
