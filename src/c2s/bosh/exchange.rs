//! Orders the HTTP requests and responses ("answers") of one BOSH session (XEP-0124 §8 to §14). It
//! decides which request is handled next, which one is held, and what each answer contains. An
//! answer is "confirmed" once a later request shows that the client has received it.
//!
//! The module does no I/O. The caller passes in the current time, and supplies each request with a
//! channel for its answer.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use jabiru_xmpp::stanza::is_stanza;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::bosh::body::{BoshBody, BoshPurpose, BoshSessionParameters, terminate_body, write_body};

/// Upper limit for the client's `hold` value, the number of requests that the server leaves
/// unanswered until it has data. This is an unmeasured default. One held request is enough, because
/// the client can send its own data in a second request.
const HOLD_MAX: usize = 1;
/// Upper limit for the client's `wait` value, the time for which the server holds a request. This
/// is an unmeasured default, chosen because many proxies abort an unanswered request after little
/// more than a minute.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// How long the server may hold the first request of a session while it waits for the stream
/// features. This applies even if the client's `wait` value is shorter.
const FEATURES_TIME_MAX: Duration = Duration::from_secs(5);

/// A session ends if it has had no pending request for this long. This is an unmeasured default,
/// chosen because browsers may run the scripts of a background page only once a minute.
const INACTIVITY_MAX: Duration = Duration::from_secs(75);

/// Maximum pause that a client may request, for example while it loads another page (XEP-0124 §10).
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// Maximum total size of the elements in one answer. A larger element is sent alone.
///
/// If another node has forwarded the client's request, the answer goes back through that node. An
/// answer of this size fits into a single response between nodes (`cluster::services`).
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// Size limit for the queue of elements that wait for the next answer. When the queue reaches it,
/// the session stops reading from the XMPP stream. Further elements then stay in the stream's own
/// output queue, which has separate limits.
const QUEUED_BYTES_MAX: usize = 64 << 10;

/// Maximum number of retransmitted requests in a row. If the client exceeds it, the session ends.
/// This is an unmeasured default, chosen to be higher than the number of retries that clients make.
const REPEATS_MAX: u32 = 50;

/// Channel for the answer to a request.
pub(crate) type BoshReply = oneshot::Sender<Bytes>;

/// The unanswered HTTP requests of one BOSH session, and the data for their responses.
#[derive(Debug)]
pub(crate) struct BoshExchange {
    hold: usize,
    wait: Duration,
    acknowledges: bool,
    /// Request id (`rid`) of the request that is handled next.
    next_rid: u64,
    /// Requests that arrived out of order, by request id. They wait until all earlier requests have arrived.
    early_requests: BTreeMap<u64, (BoshBody, BoshReply)>,
    /// Requests that were accepted and not yet answered, in order.
    pending: VecDeque<PendingBoshRequest>,
    /// The most recent answers, each with its request id. They are kept so that a client that
    /// repeats a request gets the same answer again.
    sent_answers: VecDeque<(u64, Bytes)>,
    repeats: u32,
    /// Session parameters to send as attributes of the first answer. Empty once that answer has been sent.
    session_attributes: Vec<(&'static str, String)>,
    /// Elements that wait for the next answer.
    queued: VecDeque<Bytes>,
    queued_bytes: usize,
    /// Number of stanzas that were queued for the client since the session began.
    stanzas: u64,
    confirmations: AnswerConfirmations,
    /// Whether to answer the held HTTP request early, because the server is waiting for an
    /// acknowledgement of its stanzas (XEP-0198).
    ///
    /// With BOSH, stanzas are acknowledged once the answers that carried them are confirmed. The
    /// early answer makes the client send a new HTTP request, which provides that confirmation.
    is_ack_requested: bool,
    /// Start of the inactivity timeout: the last time that a request was answered or lost its HTTP
    /// connection. If no new request arrives within `idle_max` of this time, the session ends.
    idle_since: Instant,
    idle_max: Duration,
    end: Option<BoshSessionEnd>,
}

#[derive(Debug)]
struct PendingBoshRequest {
    rid: u64,
    reply: BoshReply,
    since: Instant,
    /// Whether the HTTP connection of this request was lost. The client will then repeat the
    /// request or send another one.
    is_lost: bool,
}

/// How a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BoshSessionEnd {
    /// The XMPP stream has ended, and the next answer will tell the client so. The value is the
    /// BOSH error condition, or `None` if the stream ended without an error.
    StreamEnded(Option<&'static str>),
    /// The client has received the final answer, or is gone.
    Finished,
}

/// Counts the stanzas that the client is known to have received. A stanza counts as received once a
/// later request has confirmed the answer that contained it.
#[derive(Debug, Default)]
struct AnswerConfirmations {
    /// Total number of stanzas in all answers.
    sent: u64,
    /// The answers that the client has not confirmed yet. Each entry is the request id, and the
    /// total number of stanzas sent up to and including that answer.
    unconfirmed: VecDeque<(u64, u64)>,
    received: u64,
}

impl AnswerConfirmations {
    /// Records that the client has received all answers up to the answer to request `rid`.
    fn confirm_until(&mut self, rid: u64) {
        while let Some((_, count)) = self.unconfirmed.pop_front_if(|(known, _)| *known <= rid) {
            self.received = count;
        }
    }
}

impl BoshExchange {
    /// Creates the state of a new session. `rid` is the id of the session creation request, and
    /// `reply` is the channel for the answer to that request.
    pub(crate) fn new(
        sid: &str,
        rid: u64,
        parameters: &BoshSessionParameters,
        reply: BoshReply,
        now: Instant,
    ) -> Self {
        let (hold, wait) = (parameters.hold.min(HOLD_MAX), parameters.wait.min(WAIT_MAX));
        let (major, minor) = parameters.version;
        let mut exchange = Self {
            hold,
            wait,
            acknowledges: parameters.acknowledges,
            next_rid: rid + 1,
            early_requests: BTreeMap::new(),
            pending: VecDeque::new(),
            sent_answers: VecDeque::new(),
            repeats: 0,
            session_attributes: Vec::new(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            stanzas: 0,
            confirmations: AnswerConfirmations::default(),
            is_ack_requested: false,
            idle_since: now,
            idle_max: INACTIVITY_MAX,
            end: None,
        };
        exchange.session_attributes = vec![
            ("sid", sid.into()),
            ("ver", format!("{major}.{minor}")),
            ("wait", wait.as_secs().to_string()),
            ("hold", hold.to_string()),
            ("requests", exchange.requests_max().to_string()),
            ("inactivity", INACTIVITY_MAX.as_secs().to_string()),
            ("maxpause", PAUSE_MAX.as_secs().to_string()),
            ("xmpp:version", "1.0".into()),
            ("xmpp:restartlogic", "true".into()),
        ];
        // hold the session's first request, so that its answer can carry the stream features or an error
        exchange.pending.push_back(PendingBoshRequest { rid, reply, since: now, is_lost: false });
        exchange
    }

    /// Maximum number of requests that the client may have open at the same time (attribute
    /// `requests`, XEP-0124 §7.2).
    fn requests_max(&self) -> u64 {
        self.hold as u64 + 1
    }

    /// Accepts a request, and returns the requests that can now be handled, in order. If an earlier
    /// request is still missing, the result is empty. If this request fills a gap, the result also
    /// contains the later requests that were waiting for it.
    pub(super) fn accept_request(
        &mut self,
        request: BoshBody,
        reply: BoshReply,
        now: Instant,
    ) -> Vec<BoshBody> {
        let rid = request.rid;
        if self.end == Some(BoshSessionEnd::Finished) {
            // a failure is ignored: it means that the client has closed the connection of the request
            let _ = reply.send(terminate_body(Some("item-not-found")));
            return Vec::new();
        }
        if rid < self.next_rid {
            self.answer_repeated(rid, reply);
            return Vec::new();
        }
        // a client may exceed `requests_max` by one request, to pause or to end the session (XEP-0124 §11)
        if rid > self.next_rid + self.requests_max() {
            let _ = reply.send(terminate_body(Some("item-not-found")));
            self.finish("item-not-found");
            return Vec::new();
        }
        if let Some((_, previous)) = self.early_requests.insert(rid, (request, reply)) {
            let _ = previous.send(write_body(&[("type", "error".into())], &[]));
        }
        let mut ready = Vec::new();
        while let Some((request, reply)) = self.early_requests.remove(&self.next_rid) {
            self.next_rid += 1;
            self.repeats = 0;
            self.add_pending(&request, reply, now);
            ready.push(request);
        }
        ready
    }

    /// Adds an accepted request to those that wait for an answer.
    fn add_pending(&mut self, request: &BoshBody, reply: BoshReply, now: Instant) {
        let rid = request.rid;
        // A client sends an empty request only after it has received all earlier answers (XEP-0124 §10). So
        // if no request is pending, an empty request confirms all answers.
        let has_all_answers = self.pending.is_empty() && (request.is_empty() || self.acknowledges);
        match request.ack {
            Some(ack) => self.confirmations.confirm_until(ack.min(rid)),
            None if has_all_answers => self.confirmations.confirm_until(rid - 1),
            None => self.confirmations.confirm_until(rid.saturating_sub(self.requests_max())),
        }
        self.idle_max = INACTIVITY_MAX;
        self.pending.push_back(PendingBoshRequest { rid, reply, since: now, is_lost: false });
        if let BoshPurpose::Pause(time) = request.purpose {
            // answer all pending requests without stanzas, because a pausing client might miss the answers
            (0..self.pending.len()).for_each(|_| self.answer_oldest(Vec::new(), now));
            self.idle_max = time.min(PAUSE_MAX);
        }
    }

    /// Handles a repeated request: a client that has lost its connection gets the same answer again
    /// (XEP-0124 §14.3).
    fn answer_repeated(&mut self, rid: u64, reply: BoshReply) {
        self.repeats += 1;
        if let Some(request) = self.pending.iter_mut().find(|request| request.rid == rid) {
            let previous = std::mem::replace(&mut request.reply, reply);
            request.is_lost = false;
            let _ = previous.send(write_body(&[("type", "error".into())], &[]));
        } else if let Some((_, answer)) =
            self.sent_answers.iter().find(|(answered, _)| *answered == rid)
        {
            let _ = reply.send(answer.clone());
        } else {
            let _ = reply.send(terminate_body(Some("item-not-found")));
            self.finish("item-not-found");
        }
        if self.repeats > REPEATS_MAX {
            self.finish("policy-violation");
        }
    }

    /// Queues an element for the client. The next HTTP answers contain the queued elements in order.
    pub(super) fn queue_element(&mut self, element: Bytes) {
        self.stanzas += u64::from(is_stanza(&element));
        self.queued_bytes += element.len();
        self.queued.push_back(element);
    }

    /// Records the id of the XMPP stream and the server's domain (`from`), to be sent as attributes
    /// of the session's first answer. Does nothing if that answer has been sent.
    pub(super) fn set_stream_origin(&mut self, id: String, from: Option<String>) {
        if !self.session_attributes.is_empty() {
            self.session_attributes.push(("authid", id));
            self.session_attributes.extend(from.map(|from| ("from", from)));
        }
    }

    /// Records that the XMPP stream has ended. `condition` is the BOSH error condition, or `None`
    /// if there was no error. Elements that are already queued are still sent.
    pub(super) fn stream_ended(&mut self, condition: Option<&'static str>) {
        self.end.get_or_insert(BoshSessionEnd::StreamEnded(condition));
    }

    /// Ends the session at once, and answers all pending requests with this error condition.
    pub(super) fn finish(&mut self, condition: &'static str) {
        for request in self.pending.drain(..) {
            let _ = request.reply.send(terminate_body(Some(condition)));
        }
        self.end = Some(BoshSessionEnd::Finished);
    }

    /// Ends the session at the client's request (XEP-0124 §13). The oldest pending request is
    /// answered with `type='terminate'`, and all other pending requests get an empty answer.
    pub(super) fn terminated(&mut self) {
        let mut answer = terminate_body(None);
        for request in self.pending.drain(..) {
            let _ = request.reply.send(answer);
            answer = write_body(&[], &[]);
        }
        self.end = Some(BoshSessionEnd::Finished);
    }

    /// Whether the session is over: the final answer was sent, or the client is gone.
    pub(super) fn is_over(&self) -> bool {
        self.end == Some(BoshSessionEnd::Finished)
    }

    /// Whether more elements can be queued.
    pub(super) fn has_capacity(&self) -> bool {
        self.queued_bytes < QUEUED_BYTES_MAX && self.end.is_none()
    }

    /// Number of stanzas that were queued for the client since the session began.
    pub(super) fn stanzas(&self) -> u64 {
        self.stanzas
    }

    /// Number of stanzas in the answers that the client has confirmed.
    pub(super) fn received(&self) -> u64 {
        self.confirmations.received
    }

    /// Prompts the client to confirm the answers sent so far, because the XMPP stream waits for an
    /// acknowledgement. The pending request will be answered early. The client then sends its next
    /// request, which serves as the confirmation.
    pub(super) fn request_ack(&mut self) {
        self.is_ack_requested = true;
    }

    /// Answers each pending request whose wait time has expired, or for which there is data to
    /// send. Ends the session if the client has been inactive for too long.
    pub(super) fn answer_due_requests(&mut self, now: Instant) {
        while let Some(first) = self.pending.front() {
            let is_last = self.pending.len() == 1;
            let is_due = now >= first.since + self.wait_time_max();
            let exceeds_hold = self.pending.len() > self.hold && self.session_attributes.is_empty();
            let has_data = !self.queued.is_empty() || self.end.is_some();
            // an early answer makes the client send a new request, which confirms the earlier answers
            let needs_ack = self.is_ack_requested && !self.confirmations.unconfirmed.is_empty();
            match (first.is_lost, is_last) {
                // the only request lost its connection: wait until the client repeats it or sends another
                (true, true) => break,
                (true, false) => self.answer_oldest(Vec::new(), now),
                _ if exceeds_hold || is_due || has_data || needs_ack => {
                    let payload = self.next_payload();
                    self.answer_oldest(payload, now);
                }
                _ => break,
            }
        }
        let is_idle = self.pending.iter().all(|request| request.is_lost);
        if is_idle
            && self.end != Some(BoshSessionEnd::Finished)
            && now >= self.idle_since + self.idle_max
        {
            self.finish("item-not-found");
        }
    }

    /// Takes the elements of the next answer from the queue.
    fn next_payload(&mut self) -> Vec<Bytes> {
        let (mut payload, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.queued.pop_front_if(|next| {
            bytes += next.len();
            bytes == next.len() || bytes <= ANSWER_BYTES_MAX
        }) {
            self.queued_bytes -= next.len();
            payload.push(next);
        }
        payload
    }

    fn answer_oldest(&mut self, payload: Vec<Bytes>, now: Instant) {
        let Some(PendingBoshRequest { rid, reply, .. }) = self.pending.pop_front() else { return };
        let stanzas = payload.iter().filter(|element| is_stanza(element)).count();
        if stanzas > 0 {
            self.confirmations.sent += stanzas as u64;
            self.confirmations.unconfirmed.push_back((rid, self.confirmations.sent));
        }
        self.is_ack_requested = false;
        let mut attributes = std::mem::take(&mut self.session_attributes);
        if let (Some(BoshSessionEnd::StreamEnded(condition)), true) =
            (self.end, self.queued.is_empty())
        {
            attributes.push(("type", "terminate".into()));
            attributes.extend(condition.map(|condition| ("condition", condition.into())));
            self.end = Some(BoshSessionEnd::Finished);
        }
        let answer = write_body(&attributes, &payload);
        self.sent_answers.push_back((rid, answer.clone()));
        if self.sent_answers.len() as u64 > self.requests_max() + 1 {
            self.sent_answers.pop_front();
        }
        // a failure is harmless: the client repeats its request, and gets the answer from `sent_answers`
        let _ = reply.send(answer);
        self.idle_since = now;
    }

    /// How long a pending request may wait for its answer. For the first request of a session, the
    /// result is at least `FEATURES_TIME_MAX`, so that the answer can include the stream features.
    fn wait_time_max(&self) -> Duration {
        if self.session_attributes.is_empty() {
            self.wait
        } else {
            self.wait.max(FEATURES_TIME_MAX)
        }
    }

    /// The time at which the caller must next call [`Self::answer_due_requests`]. If a request is
    /// held, this is the end of the oldest request's wait time. If none is held, or that request
    /// has lost its connection, this is the end of the inactivity timeout.
    pub(super) fn deadline(&self) -> Instant {
        match self.pending.front() {
            Some(first) if !first.is_lost => first.since + self.wait_time_max(),
            _ => self.idle_since + self.idle_max,
        }
    }

    /// Returns `Ready` when the HTTP connection of a pending request has been lost, and marks that
    /// request as lost.
    pub(super) fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut is_lost = false;
        for request in self.pending.iter_mut().filter(|request| !request.is_lost) {
            if request.reply.poll_closed(cx).is_ready() {
                request.is_lost = true;
                is_lost = true;
            }
        }
        if !is_lost {
            return Poll::Pending;
        }
        self.idle_since = Instant::now();
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    /// A session whose first request id is 10, with the answers to all requests.
    struct TestSession {
        exchange: BoshExchange,
        answers: BTreeMap<(u64, usize), oneshot::Receiver<Bytes>>,
        now: Instant,
    }

    impl TestSession {
        fn new(hold: usize) -> Self {
            let (reply, answer) = oneshot::channel();
            let (now, wait) = (Instant::now(), Duration::from_secs(60));
            let parameters = BoshSessionParameters {
                header: Bytes::new(),
                hold,
                wait,
                acknowledges: false,
                version: (1, 6),
            };
            let exchange = BoshExchange::new("s", 10, &parameters, reply, now);
            Self { exchange, answers: BTreeMap::from([((10, 0), answer)]), now }
        }

        /// Sends a request with this payload. Returns the payloads of the requests that can be
        /// handled as soon as this one has arrived.
        fn send(&mut self, rid: u64, payload: &'static str) -> String {
            self.send_with_purpose(rid, payload, BoshPurpose::Transfer)
        }

        fn send_with_purpose(
            &mut self,
            rid: u64,
            payload: &'static str,
            purpose: BoshPurpose,
        ) -> String {
            let (reply, answer) = oneshot::channel();
            let payload = if payload.is_empty() { vec![] } else { vec![Bytes::from(payload)] };
            let request = BoshBody { rid, sid: Some("s".into()), ack: None, purpose, payload };
            let attempt = self.answers.keys().filter(|(known, _)| *known == rid).count();
            self.answers.insert((rid, attempt), answer);
            let ready = self.exchange.accept_request(request, reply, self.now);
            self.exchange.answer_due_requests(self.now);
            let ready = ready.into_iter().flat_map(|request| request.payload);
            ready.map(|element| String::from_utf8_lossy(&element).into_owned()).collect()
        }

        fn queue(&mut self, element: &'static str) {
            self.exchange.queue_element(element.into());
            self.exchange.answer_due_requests(self.now);
        }

        /// The answer to a request; `None` while it waits. `attempt`: 0 for the first time that the
        /// request was sent, 1 for its first repetition.
        #[track_caller]
        fn answer(&mut self, rid: u64, attempt: usize) -> Option<String> {
            let answer = self.answers.get_mut(&(rid, attempt)).expect("the request was sent");
            match answer.try_recv() {
                Ok(answer) => Some(String::from_utf8_lossy(&answer).into_owned()),
                Err(TryRecvError::Empty) => None,
                Err(TryRecvError::Closed) => panic!("{rid} has no answer"),
            }
        }

        fn advance(&mut self, time: Duration) {
            self.now += time;
            self.exchange.answer_due_requests(self.now);
        }
    }

    const EMPTY: &str = "<body xmlns='http://jabber.org/protocol/httpbind'/>";

    fn body(inside: &str) -> Option<String> {
        Some(format!("{}>{inside}</body>", &EMPTY[..EMPTY.len() - 2]))
    }

    /// Returns a session in its usual state: one request, with id 11, waits for its answer.
    fn session_with_pending_request() -> TestSession {
        let mut session = TestSession::new(1);
        assert_eq!(session.answer(10, 0), None);
        session.queue("<stream:features/>");
        let first = session.answer(10, 0).expect("an answer");
        assert!(first.contains(" sid='s'") && first.contains(" requests='2'"), "{first}");
        assert!(first.contains(" xmlns:stream="), "{first}");
        assert_eq!(session.send(11, ""), "");
        assert_eq!(session.answer(11, 0), None);
        session
    }

    #[test]
    fn request_waits_for_data() {
        let mut session = session_with_pending_request();
        session.queue("<message/>");
        assert_eq!(session.answer(11, 0), body("<message/>"));
        session.queue("<iq/>");
        session.queue("<presence/>");
        assert_eq!(session.send(12, "<a/>"), "<a/>");
        assert_eq!(session.answer(12, 0), body("<iq/><presence/>"));
        // a waiting request is answered when the next one arrives
        session.send(13, "");
        session.send(14, "<b/>");
        assert_eq!((session.answer(13, 0), session.answer(14, 0)), (Some(EMPTY.into()), None));
        session.advance(WAIT_MAX);
        assert_eq!(session.answer(14, 0).as_deref(), Some(EMPTY));
    }

    #[test]
    fn polling_request_is_answered_at_once() {
        let mut session = TestSession::new(0);
        session.advance(Duration::ZERO);
        assert_eq!(session.answer(10, 0), None, "the features come in a moment");
        session.queue("<stream:features/>");
        assert!(session.answer(10, 0).expect("an answer").contains(" requests='1'"));
        session.send(11, "");
        assert_eq!(session.answer(11, 0).as_deref(), Some(EMPTY));
    }

    #[test]
    fn requests_are_handled_in_order() {
        let mut session = session_with_pending_request();
        assert_eq!(session.send(13, "<c/>"), "");
        assert_eq!(session.answer(13, 0), None);
        assert_eq!(session.send(12, "<b/>"), "<b/><c/>");
        assert_eq!(session.answer(11, 0).as_deref(), Some(EMPTY));
        assert_eq!(session.answer(12, 0).as_deref(), Some(EMPTY));
        assert_eq!(session.answer(13, 0), None);
        session.send(17, "");
        let end = session.answer(17, 0).expect("an answer");
        assert!(end.contains("type='terminate' condition='item-not-found'"), "{end}");
        assert!(session.exchange.is_over());
        assert!(session.answer(13, 0).expect("an answer").contains("item-not-found"));
    }

    #[test]
    fn repeated_request_is_handled_once_and_gets_the_same_answer() {
        let mut session = session_with_pending_request();
        session.queue("<message/>");
        assert_eq!(session.send(12, "<a/>"), "<a/>");
        assert_eq!(session.send(11, ""), "");
        assert_eq!(session.answer(11, 1), body("<message/>"));
        // repeats a pending request
        assert_eq!(session.send(12, "<a/>"), "");
        assert!(session.answer(12, 0).expect("an answer").contains("type='error'"));
        session.queue("<iq/>");
        assert_eq!(session.answer(12, 1), body("<iq/>"));
        // repeats a request that was answered long ago
        (13..18).for_each(|rid| {
            session.send(rid, "<a/>");
        });
        session.send(11, "");
        assert!(session.answer(11, 2).expect("an answer").contains("condition='item-not-found'"));
        assert!(session.exchange.is_over());
    }

    #[test]
    fn data_waits_while_the_connection_is_lost() {
        let mut session = session_with_pending_request();
        let lose = |session: &mut TestSession, rid| {
            session.answers.insert((rid, 0), oneshot::channel().1);
            let mut cx = Context::from_waker(std::task::Waker::noop());
            assert!(session.exchange.poll_lost(&mut cx).is_ready());
            assert!(session.exchange.poll_lost(&mut cx).is_pending());
        };
        lose(&mut session, 11);
        session.queue("<message/>");
        session.send(11, "");
        assert_eq!(session.answer(11, 1), body("<message/>"));
        session.send(12, "");
        lose(&mut session, 12);
        session.queue("<iq/>");
        // a newly loaded page knows only the next request id
        session.send(13, "");
        assert_eq!(session.answer(13, 0), body("<iq/>"));
        session.send(14, "");
        lose(&mut session, 14);
        session.now = Instant::now();
        session.advance(INACTIVITY_MAX);
        assert!(session.exchange.is_over());
    }

    #[test]
    fn session_without_requests_expires() {
        let mut session = session_with_pending_request();
        session.queue("<message/>");
        session.advance(INACTIVITY_MAX - Duration::from_secs(1));
        assert!(!session.exchange.is_over());
        session.send_with_purpose(12, "", BoshPurpose::Pause(Duration::from_secs(600)));
        assert_eq!(session.answer(12, 0).as_deref(), Some(EMPTY));
        session.advance(PAUSE_MAX - Duration::from_secs(1));
        assert!(!session.exchange.is_over());
        session.advance(Duration::from_secs(1));
        assert!(session.exchange.is_over());
    }

    #[test]
    fn ended_session_answers_pending_requests() {
        let mut session = session_with_pending_request();
        session.send_with_purpose(12, "<presence/>", BoshPurpose::Terminate);
        session.exchange.terminated();
        assert!(session.answer(12, 0).expect("an answer").ends_with(" type='terminate'/>"));
        let mut session = session_with_pending_request();
        session.exchange.queue_element("<stream:error/>".into());
        session.exchange.stream_ended(Some("remote-stream-error"));
        session.advance(Duration::ZERO);
        let last = session.answer(11, 0).expect("an answer");
        assert!(last.contains("condition='remote-stream-error'><stream:error/>"), "{last}");
        assert!(session.exchange.is_over());
    }

    #[test]
    fn requests_confirm_previous_answers() {
        let mut session = session_with_pending_request();
        session.queue("<message/>");
        assert_eq!(session.exchange.received(), 0);
        // the client may have sent this request before it received the answer
        session.send(12, "<a/>");
        assert_eq!((session.exchange.received(), session.answer(12, 0)), (0, None));
        session.exchange.request_ack();
        session.advance(Duration::ZERO);
        assert_eq!(session.answer(12, 0).as_deref(), Some(EMPTY));
        session.send(13, "");
        assert_eq!((session.exchange.received(), session.answer(13, 0)), (1, None));
        // all answers are confirmed
        session.exchange.request_ack();
        session.advance(Duration::ZERO);
        assert_eq!(session.answer(13, 0), None);
        session.queue("<iq/>");
        session.send(14, "<a/>");
        session.send(15, "<a/>");
        assert_eq!(session.exchange.received(), 2, "no client has three requests");
    }
}
