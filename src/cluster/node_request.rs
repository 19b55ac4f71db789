//! Requests between nodes, each with an answer or a timeout. The path to the other node is a direct
//! connection, or leads through a third node. When the path changes, requests and answers may be
//! lost, so callers must cope without an answer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_util::warn;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::core_events::CoreEvent;
use crate::events::ClusterEvent;
use crate::handle::Cluster;
use crate::members::ClusterMembers;
use crate::node::NodeId;

/// Message type of a request. The type is sent in the `channel` field of
/// [`CoreEvent::SendUnacked`].
const REQUEST_CHANNEL: u8 = 0;
/// Message type of an answer.
const ANSWER_CHANNEL: u8 = 1;
/// Message type of the error "the answer is too long". Older versions of the server ignore this
/// type, so their request times out.
const TOO_LONG_CHANNEL: u8 = 2;

/// Request number reserved for notices, which are requests that expect no answer
/// ([`Cluster::notify`]). No waiting request has this number, so an answer to a notice is dropped.
const NOTICE_NUMBER: u64 = 0;

/// Maximum size of a request or an answer in bytes, less than the maximum size of a frame.
pub const NODE_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Maximum number of requests that wait for an answer. At this limit, a new request fails with
/// [`NodeRequestError::Unreachable`].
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

/// Why a request has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NodeRequestError {
    /// There is no path to the other node, or that node is no longer a member. Also returned if the
    /// local node is already waiting for too many answers.
    #[error("the node cannot be reached")]
    Unreachable,
    /// The node did not answer in time. It may have carried out the request.
    #[error("the node did not answer in time")]
    TimedOut,
    /// The request or its answer exceeds [`NODE_REQUEST_BYTES_MAX`]. If the answer is too long, the
    /// node has carried out the request.
    #[error("the request or its answer is too long")]
    TooLong,
}

/// A request from another node. If it is dropped without an answer, the asking node waits until its
/// timeout.
#[derive(Debug)]
pub struct NodeRequest {
    /// The asking node.
    pub from: NodeId,
    /// Subject of the request. The modules that send and answer requests define the numbers.
    pub topic: u8,
    /// Content of the request, in the format of its topic.
    pub body: Bytes,
    number: u64,
    cluster: Arc<Cluster>,
}

#[derive(Serialize, Deserialize)]
struct NodeRequestMessage {
    number: u64,
    topic: u8,
    body: Bytes,
}

/// This node's unfinished exchanges with other nodes. These are its requests that have not been
/// answered yet, and its answers that cannot be sent until the asking node is reachable.
#[derive(Debug, Default)]
pub(super) struct NodeRequests {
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

type NodeRequestResult = Result<Bytes, NodeRequestError>;

/// Removes a request from [`NodeRequests`] when its caller stops waiting, also if the caller is
/// cancelled.
struct PendingRequestGuard<'a>(&'a NodeRequests, u64);

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

#[derive(Debug, Default)]
struct PendingRequests {
    next: u64,
    requests: HashMap<u64, PendingRequest>,
    /// Whether any request must be sent again ([`PendingRequest::is_doubtful`]).
    has_doubtful: bool,
}

#[derive(Debug)]
struct PendingRequest {
    to: NodeId,
    answer: oneshot::Sender<NodeRequestResult>,
    /// The topic and the body, kept so that the request can be sent again if it may have been lost.
    /// `None` if the request must not be sent twice.
    repeatable: Option<(u8, Bytes)>,
    /// Whether the request must be sent again as soon as there is a path. This is set for a
    /// repeatable request when the path to the other node changes, because the request or its
    /// answer may have been lost on the old path.
    is_doubtful: bool,
}

impl NodeRequests {
    fn begin(
        &self,
        to: NodeId,
        repeatable: Option<(u8, Bytes)>,
    ) -> Option<(u64, oneshot::Receiver<NodeRequestResult>)> {
        let mut waiting = self.lock_waiting();
        if waiting.requests.len() >= WAITING_MAX {
            return None;
        }
        waiting.next += 1;
        let number = waiting.next;
        let (answer, answered) = oneshot::channel();
        let request = PendingRequest { to, answer, repeatable, is_doubtful: false };
        waiting.requests.insert(number, request);
        Some((number, answered))
    }

    fn end(&self, number: u64) -> Option<oneshot::Sender<NodeRequestResult>> {
        self.lock_waiting().requests.remove(&number).map(|request| request.answer)
    }

    fn lock_waiting(&self) -> MutexGuard<'_, PendingRequests> {
        self.waiting.lock()
    }

    /// Ends requests to nodes that are no longer members; they fail with
    /// [`NodeRequestError::Unreachable`].
    pub(super) fn retain_members(&self, members: &ClusterMembers) {
        self.lock_waiting().requests.retain(|_, request| members.contains(request.to));
    }

    /// Marks the repeatable requests to the node `to`, so that they are sent again. Called when the
    /// path to that node has changed, because requests or answers may have been lost on the old
    /// path.
    pub(super) fn path_changed(&self, to: NodeId) {
        let mut waiting = self.lock_waiting();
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
    pub(super) fn take_repeated(&self, has_path: impl Fn(NodeId) -> bool) -> Vec<CoreEvent> {
        let mut waiting = self.lock_waiting();
        if !std::mem::take(&mut waiting.has_doubtful) {
            return Vec::new();
        }
        let PendingRequests { requests, has_doubtful, .. } = &mut *waiting;
        let mut repeated = Vec::new();
        for (number, request) in requests.iter_mut().filter(|(_, request)| request.is_doubtful) {
            if !has_path(request.to) {
                *has_doubtful = true;
                continue;
            }
            request.is_doubtful = false;
            repeated.extend(request.repeatable.clone().map(|(topic, body)| {
                let body = encode_message(*number, topic, body);
                CoreEvent::SendUnacked { to: request.to, channel: REQUEST_CHANNEL, body }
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
    pub(super) fn handle_unsent(&self, to: NodeId, channel: u8, body: Bytes) {
        if channel != REQUEST_CHANNEL {
            let mut unsent_answers = self.unsent_answers.lock();
            if unsent_answers.len() < ANSWERS_MAX {
                unsent_answers.push(UnsentAnswer { to, channel, body, since: Instant::now() });
            }
        } else if let Ok(message) = postcard::from_bytes::<NodeRequestMessage>(&body) {
            // dropping the sender tells the caller that there will be no answer
            let mut waiting = self.lock_waiting();
            if waiting.requests.get(&message.number).is_some_and(|request| !request.is_doubtful) {
                waiting.requests.remove(&message.number);
            }
        }
    }

    /// Removes and returns the waiting answers whose receivers have become reachable. Answers that
    /// have waited too long are dropped.
    pub(super) fn take_sendable_answers(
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
pub(super) fn handle_message(cluster: &Arc<Cluster>, from: NodeId, channel: u8, body: &[u8]) {
    let Ok(NodeRequestMessage { number, topic, body }) = postcard::from_bytes(body) else {
        return warn!(%from, channel, "dropped a malformed request or answer from another node");
    };
    match channel {
        REQUEST_CHANNEL => {
            let cluster = Arc::clone(cluster);
            let request = NodeRequest { from, topic, body, number, cluster };
            request.cluster.clone().events.send(ClusterEvent::NodeRequest(request));
        }
        ANSWER_CHANNEL | TOO_LONG_CHANNEL => {
            let answer =
                if channel == ANSWER_CHANNEL { Ok(body) } else { Err(NodeRequestError::TooLong) };
            if let Some(caller) = cluster.requests.end(number) {
                // the caller may have stopped waiting
                let _ = caller.send(answer);
            }
        }
        _ => warn!(%from, channel, "dropped a message of another node for an unknown channel"),
    }
}

/// How a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Sent once ([`Cluster::request`]).
    Once,
    /// Sent again if the path to the other node changes ([`Cluster::request_repeatable`]).
    Repeatable,
    /// Sent again if the path to the other node changes. The time limit is extended while a long
    /// answer is arriving ([`Cluster::request_long_answer`]).
    LongAnswer,
}

/// Sends a request, and waits at most `time_max` for the answer. For a [`RequestKind::LongAnswer`],
/// waits longer while data arrives from the other node.
pub(super) async fn send_request(
    cluster: &Arc<Cluster>,
    to: NodeId,
    (topic, body): (u8, Bytes),
    time_max: Duration,
    kind: RequestKind,
) -> Result<Bytes, NodeRequestError> {
    if body.len() > NODE_REQUEST_BYTES_MAX {
        return Err(NodeRequestError::TooLong);
    }
    let begin = Instant::now();
    let repeatable = (kind != RequestKind::Once).then(|| (topic, body.clone()));
    let (number, mut answered) =
        cluster.requests.begin(to, repeatable).ok_or(NodeRequestError::Unreachable)?;
    let _guard = PendingRequestGuard(&cluster.requests, number);
    if to == cluster.me().id {
        let request = NodeRequest { from: to, topic, body, number, cluster: Arc::clone(cluster) };
        cluster.events.send(ClusterEvent::NodeRequest(request));
    } else {
        cluster.handle_events([CoreEvent::SendUnacked {
            to,
            channel: REQUEST_CHANNEL,
            body: encode_message(number, topic, body),
        }]);
    }
    let mut pause = time_max;
    loop {
        match timeout(pause, &mut answered).await {
            Ok(Ok(answer)) => return answer,
            Ok(Err(_)) => return Err(NodeRequestError::Unreachable),
            Err(_) => {}
        }
        let may_arrive = kind == RequestKind::LongAnswer
            && begin.elapsed() < LONG_ANSWER_TIME_MAX
            && cluster.is_receiving_from(to);
        if !may_arrive {
            return Err(NodeRequestError::TimedOut);
        }
        pause = PROGRESS_INTERVAL;
    }
}

/// Sends a request that expects no answer.
pub(super) fn send_notice(cluster: &Arc<Cluster>, to: NodeId, topic: u8, body: Bytes) {
    let body = encode_message(NOTICE_NUMBER, topic, body);
    cluster.handle_events([CoreEvent::SendUnacked { to, channel: REQUEST_CHANNEL, body }]);
}

impl NodeRequest {
    /// Sends the answer. If it exceeds [`NODE_REQUEST_BYTES_MAX`], the asking node gets
    /// [`NodeRequestError::TooLong`], and a warning is logged.
    pub fn answer(self, body: Bytes) {
        let Self { from, topic, number, cluster, .. } = self;
        let answer = match body.len() > NODE_REQUEST_BYTES_MAX {
            true => {
                warn!(
                    topic,
                    bytes = body.len(),
                    "an answer exceeds the size limit: the asking node gets an error"
                );
                Err(NodeRequestError::TooLong)
            }
            false => Ok(body),
        };
        if from == cluster.me().id {
            if let Some(caller) = cluster.requests.end(number) {
                let _ = caller.send(answer);
            }
            return;
        }
        let channel = if answer.is_ok() { ANSWER_CHANNEL } else { TOO_LONG_CHANNEL };
        let body = encode_message(number, topic, answer.unwrap_or_default());
        cluster.handle_events([CoreEvent::SendUnacked { to: from, channel, body }]);
    }
}

pub(super) fn encode_message(number: u64, topic: u8, body: Bytes) -> Bytes {
    let message = NodeRequestMessage { number, topic, body };
    postcard::to_stdvec(&message).expect("postcard can encode all fields").into()
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::node::NodeId;

    #[test]
    fn request_ends_with_its_caller() {
        let requests = NodeRequests::default();
        let (number, answered) = requests.begin(NodeId::new(1, 1), None).expect("there is room");
        assert_ne!(number, NOTICE_NUMBER, "the answer to a notice is no answer to a request");
        drop((PendingRequestGuard(&requests, number), answered));
        assert!(requests.end(number).is_none());
    }

    #[test]
    fn request_is_repeated_when_the_path_has_changed() {
        let (requests, a, b) = (NodeRequests::default(), NodeId::new(1, 1), NodeId::new(2, 2));
        let repeatable = || Some((7, Bytes::from_static(b"rows?")));
        let begin = |to, repeatable| requests.begin(to, repeatable).expect("there is room");
        let (number, mut answered) = begin(a, repeatable());
        let others = [begin(a, None), begin(b, repeatable())];
        let repeated = |has_path: bool| requests.take_repeated(|_| has_path);
        assert!(repeated(true).is_empty());
        requests.path_changed(a);
        assert!(repeated(false).is_empty(), "there is no path yet");
        let body = encode_message(number, 7, Bytes::from_static(b"rows?"));
        requests.handle_unsent(a, REQUEST_CHANNEL, body.clone());
        assert!(answered.try_recv().is_err_and(|error| error == TryRecvError::Empty));
        let sent = repeated(true);
        let [CoreEvent::SendUnacked { to, channel: REQUEST_CHANNEL, body: sent }] = &sent[..]
        else {
            panic!("{sent:?}")
        };
        assert_eq!((to, sent), (&a, &body), "no other request is sent again");
        assert!(repeated(true).is_empty(), "only once");
        requests.handle_unsent(a, REQUEST_CHANNEL, body);
        assert!(answered.try_recv().is_err_and(|error| error == TryRecvError::Closed), "it failed");
        drop(others);
    }
}
