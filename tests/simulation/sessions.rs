//! Simulates the life of resumable sessions with real outboxes, mirrors and copies: streams are
//! enabled, get messages, are adopted, are resumed and expire, while batches travel to a
//! backup node that is replaced now and then. After every step, the run checks what that node would
//! adopt if the sessions' node were killed at this moment. Sometimes it is, and the run goes on with
//! the adopted sessions.
//!
//! The requests between nodes are not simulated: `tests/c2s/stream_management/kill_at_each_step.rs`
//! kills real nodes amid them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use jabiru::cluster::node::NodeId;
use jabiru::cluster::replicated::mirror::{Held, MirrorCopies};
use jabiru::net::outbox::{HoldRule, Outbox, OutboxItem};
use jabiru::session_manager::client_tokens::{ClientTokens, CountedClient};
use jabiru::session_manager::delivery_token::DeliveryToken;
use jabiru::session_manager::recovery::recovery_channel;
use jabiru::session_manager::session_copy::{SessionCopy, SessionStep};
use jabiru::session_manager::session_mirror::{BackupLink, SessionMirror};
use jabiru::session_manager::stream_facts::{StreamFacts, Suspension};
use jabiru::xmpp::jid::FullJid;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const NODE: NodeId = NodeId { generation: 1, random: 1 };
const BACKUP: NodeId = NodeId { generation: 1, random: 2 };
const STREAMS: usize = 3;
const STEPS: usize = 300;

/// What the server has of a stream.
struct Session {
    number: u64,
    outbox: Arc<Outbox<DeliveryToken>>,
    mirror: Arc<SessionMirror>,
    /// The number of the first batch that has all of the session. `None` until that is made.
    complete_with: Option<u64>,
}

/// A stream as its client and its senders see it. Messages are numbered from 1, and the number of a
/// message is its deduplication id.
struct Stream {
    session: Session,
    /// `None` while the client is connected.
    suspension: Option<Suspension>,
    sent: u64,
    /// The senders have forgotten the messages up to this one.
    promised: Arc<AtomicU64>,
    /// The messages that the client has received. Their count is its `h`.
    received: Vec<u64>,
    /// Messages that no copy had when their node was killed.
    may_repeat: BTreeSet<u64>,
    /// The server's latest `h`.
    acknowledged: u32,
}

/// Acknowledges messages to their senders when it is dropped.
struct Promise(Arc<AtomicU64>, u64);

impl Drop for Promise {
    fn drop(&mut self) {
        self.0.fetch_max(self.1, Ordering::Relaxed);
    }
}

/// The way from the sessions' node to their backup node.
struct Link {
    steps: Arc<BackupLink>,
    under_way: VecDeque<(u64, Bytes)>,
    arrived: Vec<(u64, Bytes)>,
    confirmed: usize,
    /// The number of the last session that was created.
    last_number: u64,
    /// Sessions that have ended, with the batch that says so once it is made.
    ended: Vec<(u64, Option<u64>)>,
}

fn message(number: u64) -> Bytes {
    format!("<message to='romeo@d/r' type='chat'><body>{number}</body></message>").into()
}

impl Link {
    fn new(epoch: u64, last_number: u64) -> Self {
        let (under_way, arrived, ended) = Default::default();
        let steps = BackupLink::new(BACKUP, epoch);
        Self { steps, under_way, arrived, confirmed: 0, last_number, ended }
    }

    fn replace(&mut self) {
        self.steps.fail();
        *self = Self::new(self.steps.epoch() + 1, self.last_number);
    }

    fn new_session(&mut self, copy: SessionCopy) -> Session {
        self.last_number += 1;
        let (number, outbox) = (self.last_number, Arc::new(Outbox::new(1 << 20)));
        let jid = FullJid::parse("romeo@d/r").expect("an address");
        let client = CountedClient { jid, lang: None, recovery: recovery_channel().0 };
        let tokens = ClientTokens::new(copy.handled, &outbox, client);
        let mirror = SessionMirror::new(number, StreamFacts::new("id".into(), None), copy, tokens);
        outbox.set_tap(Arc::<SessionMirror>::clone(&mirror), None);
        mirror.fill(Some(Arc::clone(&self.steps)));
        Session { number, outbox, mirror, complete_with: None }
    }

    fn end(&mut self, session: &Session) {
        session.mirror.end();
        self.ended.push((session.number, None));
    }

    fn send_batches(&mut self, streams: &mut [Stream]) {
        let touched = self.steps.take_touched();
        for Stream { session, .. } in
            streams.iter().filter(|one| touched.contains(&one.session.number))
        {
            session.mirror.catch_up(|| Some("description".into()));
        }
        self.under_way.extend(std::iter::from_fn(|| self.steps.next_batch(&[])));
        let last = self.under_way.back().map(|(number, _)| *number);
        let sessions = streams.iter_mut().map(|stream| &mut stream.session.complete_with);
        for batch in sessions.chain(self.ended.iter_mut().map(|(_, batch)| batch)) {
            *batch = batch.or(last);
        }
    }

    fn has_arrived(&self, batch: Option<u64>) -> bool {
        batch.is_some_and(|batch| batch <= self.arrived.len() as u64)
    }

    /// What the backup node would adopt.
    fn copies(&self) -> HashMap<u64, Box<SessionCopy>> {
        let copies = MirrorCopies::<SessionCopy>::default();
        self.arrived.iter().for_each(|(_, batch)| copies.receive(NODE, batch).expect("in order"));
        copies.take(NODE)
    }
}

impl Stream {
    fn enable(link: &mut Link) -> Self {
        Self {
            session: link.new_session(SessionCopy::default()),
            suspension: None,
            sent: 0,
            promised: Arc::default(),
            received: Vec::new(),
            may_repeat: BTreeSet::new(),
            acknowledged: 0,
        }
    }

    fn h(&self) -> u32 {
        self.received.len() as u32
    }

    fn queue(&self, number: u64, link: &Link) {
        let item = OutboxItem { bytes: message(number), token: DeliveryToken::default() };
        assert!(self.session.outbox.push_tagged(item, number, |_| HoldRule::Never).is_ok());
        let promise: Held = Arc::new(Promise(Arc::clone(&self.promised), number));
        link.steps.hold(&promise);
    }

    /// The client gets the next message, if there is one.
    fn receive(&mut self) -> bool {
        let at = |copy: &SessionCopy| (self.h() - copy.acknowledged) as usize;
        let next = self.session.mirror.copy(|copy| copy.ready.get(at(copy)).cloned());
        let Some((stanza, number)) = next else { return false };
        assert_eq!(stanza, message(number));
        let latest = self.received.iter().copied().max().unwrap_or(0);
        assert!(number <= latest + 1, "message {} is lost or late", latest + 1);
        assert!(number > latest || self.may_repeat.contains(&number), "{number} comes twice");
        self.received.push(number);
        true
    }

    /// A successor takes the place of the session, with what the client lacks.
    fn resume(&mut self, suspension: Suspension, link: &mut Link) {
        let former = self.session.mirror.copy(SessionCopy::clone);
        let count = suspension.received_count(former.acknowledged, self.h());
        let count = count.expect("the count of an honest client is refused") as usize;
        let ids = former.ready.iter().map(|(_, number)| *number);
        let copy = SessionCopy {
            handled: self.session.mirror.client_tokens.safe_count(),
            acknowledged: self.h(),
            seen: former.seen.iter().copied().chain(ids.clone().take(count)).collect(),
            ..SessionCopy::default()
        };
        link.end(&self.session);
        (self.session, self.suspension) = (link.new_session(copy), None);
        ids.skip(count).for_each(|number| self.queue(number, link));
    }

    /// The backup node goes on with `copy`. Senders repeat what they had not forgotten, `promised`.
    fn adopt(&mut self, mut copy: SessionCopy, promised: u64, link: &mut Link) {
        let queued = copy.ready.iter().map(|(_, number)| number);
        let known: BTreeSet<u64> = copy.seen.iter().chain(queued).copied().collect();
        let lost = Suspension::of_lost_node(copy.acknowledged, copy.ready.len() as u32);
        self.suspension.get_or_insert(lost);
        copy.keep_only_window();
        (self.session, self.promised) = (link.new_session(copy), Arc::new(promised.into()));
        for number in (promised + 1..=self.sent).filter(|number| !known.contains(number)) {
            self.may_repeat.insert(number);
            self.queue(number, link);
        }
    }

    /// A client that resumes from `copy` gets each message that its sender has forgotten.
    fn check(&self, copy: &SessionCopy) {
        assert!(copy.acknowledged <= self.h(), "the copy lacks what the client needs");
        let queued = copy.ready.iter().map(|(_, number)| number);
        let known: BTreeSet<u64> = self.received.iter().chain(queued).copied().collect();
        let mut promised = 1..=self.promised.load(Ordering::Relaxed);
        assert!(promised.all(|number| known.contains(&number)), "an acknowledged message is lost");
        assert!(copy.handled >= self.acknowledged, "the count of the server goes back");
    }
}

pub fn run_and_check(seed: u64) {
    let (mut random, mut link) = (StdRng::seed_from_u64(seed), Link::new(1, 0));
    let mut streams: Vec<_> = (0..STREAMS).map(|_| Stream::enable(&mut link)).collect();
    for _ in 0..STEPS {
        let stream = &mut streams[random.random_range(0..STREAMS)];
        let tokens = Arc::clone(&stream.session.mirror.client_tokens);
        match (random.random_range(0..60), stream.suspension) {
            (0..12, _) => {
                stream.sent += 1;
                stream.queue(stream.sent, &link);
            }
            (12..22, None) => _ = stream.receive(),
            (22..25, None) => {
                stream.session.mirror.record(SessionStep::Acknowledge(stream.h()), Bytes::new());
            }
            (25..29, None) => {
                tokens.count_other();
                tokens.note_processed();
            }
            (29..32, None) => {
                stream.acknowledged = tokens.requested_ack().unwrap_or(stream.acknowledged);
            }
            (12..18, Some(suspension)) => stream.resume(suspension, &mut link),
            // the stream expires, and its client begins a new one
            (18, Some(_)) => {
                link.end(&stream.session);
                *stream = Stream::enable(&mut link);
            }
            (32..40, _) => link.send_batches(&mut streams),
            (40..50, _) => link.arrived.extend(link.under_way.pop_front()),
            (50..57, _) if link.confirmed < link.arrived.len() => {
                link.steps.confirm(link.arrived[link.confirmed].0);
                link.confirmed += 1;
            }
            // the backup node is killed
            (57, _) => {
                link.replace();
                for Stream { session, .. } in &mut streams {
                    session.mirror.fill(Some(Arc::clone(&link.steps)));
                    session.complete_with = None;
                }
            }
            // the sessions' node is killed, and so acknowledges nothing more
            (58.., _) => {
                let promised = |stream: &Stream| stream.promised.load(Ordering::Relaxed);
                let (promised, mut copies) =
                    (Vec::from_iter(streams.iter().map(promised)), link.copies());
                link.replace();
                for (stream, promised) in streams.iter_mut().zip(promised) {
                    match copies.remove(&stream.session.number) {
                        Some(copy) => stream.adopt(*copy, promised, &mut link),
                        None => *stream = Stream::enable(&mut link),
                    }
                }
            }
            _ => {}
        }
        let copies = link.copies();
        for stream in &streams {
            let copy = copies.get(&stream.session.number);
            assert_eq!(copy.is_some(), link.has_arrived(stream.session.complete_with), "a copy");
            copy.into_iter().for_each(|copy| stream.check(copy));
        }
        for (number, batch) in &link.ended {
            assert!(!copies.contains_key(number) || !link.has_arrived(*batch), "a session is back");
        }
    }
    for stream in &mut streams {
        stream.suspension.into_iter().for_each(|suspension| stream.resume(suspension, &mut link));
        while stream.receive() {}
        assert_eq!(stream.received.iter().copied().max().unwrap_or(0), stream.sent);
    }
}
