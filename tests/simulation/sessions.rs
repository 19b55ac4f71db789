//! Simulates the copies of resumable sessions: real outboxes and mirrors send batches to a backup
//! node, which is replaced now and then. After every step, the run checks what that node would
//! adopt if the sessions' node were killed at this moment.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use jabiru::cluster::node::NodeId;
use jabiru::cluster::replicated::mirror::{Held, MirrorCopies};
use jabiru::net::outbox::Outbox;
use jabiru::session_manager::client_tokens::{ClientTokens, CountedClient};
use jabiru::session_manager::delivery_token::DeliveryToken;
use jabiru::session_manager::recovery::recovery_channel;
use jabiru::session_manager::session_copy::{SessionCopy, SessionStep};
use jabiru::session_manager::session_mirror::{BackupLink, SessionMirror};
use jabiru::session_manager::stream_facts::StreamFacts;
use jabiru::xmpp::jid::FullJid;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const NODE: NodeId = NodeId { generation: 1, random: 1 };
const SESSIONS: u64 = 3;
const STEPS: usize = 200;

struct Session {
    outbox: Arc<Outbox<DeliveryToken>>,
    mirror: Arc<SessionMirror>,
    /// Numbers of messages: queued, received by the client, and acknowledged to their senders.
    queued: u32,
    received: u32,
    promised: Arc<AtomicU32>,
    /// The server's latest `h`.
    acknowledged: u32,
}

/// Acknowledges messages to their sender when it is dropped.
struct Promise(Arc<AtomicU32>, u32);

impl Drop for Promise {
    fn drop(&mut self) {
        self.0.fetch_max(self.1, Ordering::Relaxed);
    }
}

fn message(session: u64, number: u32) -> Bytes {
    format!("<message to='romeo@d/{session}' type='chat'><body>{number}</body></message>").into()
}

impl Session {
    fn new(number: u64, link: &Arc<BackupLink>) -> Self {
        let outbox = Arc::new(Outbox::new(1 << 20));
        let jid = FullJid::parse("romeo@d/r").expect("an address");
        let client = CountedClient { jid, lang: None, recovery: recovery_channel().0 };
        let (facts, tokens) =
            (StreamFacts::new("id".into(), None), ClientTokens::new(0, &outbox, client));
        let mirror = SessionMirror::new(number, facts, SessionCopy::default(), tokens);
        outbox.set_tap(Arc::<SessionMirror>::clone(&mirror), None);
        mirror.fill(Some(Arc::clone(link)));
        Self { outbox, mirror, queued: 0, received: 0, promised: Arc::default(), acknowledged: 0 }
    }

    /// A client that resumes from `copy` gets each promised message once, and in order.
    fn check(&self, number: u64, copy: &SessionCopy) {
        assert!(copy.acknowledged <= self.received, "the copy lacks what the client needs");
        let places = (copy.acknowledged..).map(|before| message(number, before + 1));
        assert!(copy.ready.iter().zip(places).all(|((stanza, _), expected)| *stanza == expected));
        let known = (copy.acknowledged + copy.ready.len() as u32).max(self.received);
        assert!(known >= self.promised.load(Ordering::Relaxed), "an acknowledged message is lost");
        assert!(copy.handled >= self.acknowledged, "the count of the server goes back");
    }
}

pub fn run_and_check(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut link = BackupLink::new(NodeId { generation: 1, random: 2 }, 1);
    let mut sessions: Vec<_> = (0..SESSIONS).map(|number| Session::new(number, &link)).collect();
    let (mut under_way, mut arrived, mut confirmed) = (VecDeque::new(), Vec::new(), 0);
    for _ in 0..STEPS {
        let number = random.random_range(0..SESSIONS);
        let session = &mut sessions[number as usize];
        let tokens = Arc::clone(&session.mirror.client_tokens);
        match random.random_range(0..40) {
            0..10 => {
                session.queued += 1;
                let stanza = message(number, session.queued);
                assert!(session.outbox.push(stanza, DeliveryToken::default()).is_ok());
                let promise: Held =
                    Arc::new(Promise(Arc::clone(&session.promised), session.queued));
                link.hold(&promise);
            }
            10..14 => session.received = random.random_range(session.received..=session.queued),
            14..17 => {
                session.mirror.record(SessionStep::Acknowledge(session.received), Bytes::new())
            }
            17..21 => {
                tokens.count_other();
                tokens.note_processed();
            }
            21..24 => session.acknowledged = tokens.requested_ack().unwrap_or(session.acknowledged),
            24..29 => {
                for touched in link.take_touched() {
                    sessions[touched as usize].mirror.catch_up(|| Some("description".into()));
                }
                under_way.extend(std::iter::from_fn(|| link.next_batch(&[])));
            }
            29..34 => arrived.extend(under_way.pop_front()),
            34..39 if confirmed < arrived.len() => {
                link.confirm(arrived[confirmed].0);
                confirmed += 1;
            }
            39 => {
                link.fail();
                link = BackupLink::new(link.to(), link.epoch() + 1);
                (under_way, arrived, confirmed) = Default::default();
                sessions.iter().for_each(|session| session.mirror.fill(Some(Arc::clone(&link))));
            }
            _ => {}
        }
        let copies = MirrorCopies::<SessionCopy>::default();
        arrived.iter().for_each(|(_, batch)| copies.receive(NODE, batch).expect("in order"));
        let copies = copies.take(NODE);
        assert!(arrived.is_empty() || copies.len() == sessions.len(), "a session has no copy");
        copies.iter().for_each(|(number, copy)| sessions[*number as usize].check(*number, copy));
    }
}
