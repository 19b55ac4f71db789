//! The load: clients that write to each other all the time, and record what they send and receive.
//! A client whose stream has ended connects to another node, as behind a load balancer.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_rustls::TlsConnector;

use super::history::{End, History, MessageId, PresenceChange, Received, SessionId, Time};
use crate::support::DOMAIN;
use crate::support::wire::{self, Wire, attribute, trust};

/// The resource of each client.
pub const RESOURCE: &str = "r";

/// Interval at which each client sends a message.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

/// How long a client waits before it connects again.
const RECONNECT_DELAY: Duration = Duration::from_millis(150);

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Sending,
    /// They only receive, and connect again if their stream ends.
    Receiving,
    Finished,
}

/// The address at which clients reach a node, and whether they may use it.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub is_open: bool,
}

/// What the clients of a test have in common.
pub struct Load {
    history: Arc<Mutex<History>>,
    begin: Instant,
    users: usize,
    endpoints: watch::Sender<Vec<Endpoint>>,
    phase: watch::Sender<Phase>,
    trust: TlsConnector,
    clients: JoinSet<()>,
}

/// A client.
struct Client {
    user: usize,
    users: usize,
    history: Arc<Mutex<History>>,
    begin: Instant,
    endpoints: watch::Receiver<Vec<Endpoint>>,
    phase: watch::Receiver<Phase>,
    trust: TlsConnector,
    /// Counts the messages of all its sessions, starting at `user`. Selects the next recipient.
    sent_count: usize,
}

impl Load {
    /// Creates a load for this number of users, without connecting them.
    pub fn new(users: usize, endpoints: Vec<Endpoint>) -> Load {
        Load {
            history: Arc::default(),
            begin: Instant::now(),
            users,
            endpoints: watch::Sender::new(endpoints),
            phase: watch::Sender::new(Phase::Receiving),
            trust: trust(),
            clients: JoinSet::new(),
        }
    }

    /// Connects a user, who then stays connected.
    pub fn connect(&mut self, user: usize) {
        let client = Client {
            user,
            users: self.users,
            history: Arc::clone(&self.history),
            begin: self.begin,
            endpoints: self.endpoints.subscribe(),
            phase: self.phase.subscribe(),
            trust: self.trust.clone(),
            sent_count: user,
        };
        self.clients.spawn(client.run());
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    pub fn now(&self) -> Time {
        self.begin.elapsed()
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    pub fn set_endpoint(&self, node: usize, is_open: bool) {
        self.endpoints.send_modify(|endpoints| endpoints[node].is_open = is_open);
    }

    /// Number of users who have a session.
    pub fn online_count(&self) -> usize {
        let history = self.history();
        let is_online = |user: &usize| history.sessions_of(*user).any(|one| one.ended.is_none());
        (0..self.users).filter(is_online).count()
    }

    /// Closes the streams of all clients. Panics if one of them has panicked.
    pub async fn end(&mut self) {
        self.set_phase(Phase::Finished);
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("a client does not panic");
        }
    }
}

fn lock(history: &Mutex<History>) -> MutexGuard<'_, History> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    async fn run(mut self) {
        let name = format!("u{}", self.user);
        // some clients connect to another node at once, some wait for their own
        let waits_for_own_node = self.user % 4 == 3;
        while *self.phase.borrow() != Phase::Finished {
            let endpoint = self.endpoint(waits_for_own_node);
            let Some((node, endpoint)) = endpoint else {
                let changed = async {
                    tokio::select! {
                        changed = self.endpoints.changed() => changed.is_ok(),
                        changed = self.phase.changed() => changed.is_ok(),
                    }
                };
                if !changed.await {
                    return;
                }
                continue;
            };
            match Wire::open(&self.trust, endpoint.address, &name, RESOURCE).await {
                Ok(wire) => self.session(wire, node).await,
                Err(_) => tokio::time::sleep(RECONNECT_DELAY).await,
            }
        }
    }

    /// The client's own node, or the next one that accepts clients.
    fn endpoint(&mut self, waits_for_own_node: bool) -> Option<(usize, Endpoint)> {
        let phase = *self.phase.borrow_and_update();
        let endpoints = self.endpoints.borrow_and_update();
        let own = self.user % endpoints.len();
        let candidate_count =
            if waits_for_own_node && phase == Phase::Sending { 1 } else { endpoints.len() };
        let mut candidates = (own..own + candidate_count).map(|at| at % endpoints.len());
        candidates.find(|at| endpoints[*at].is_open).map(|at| (at, endpoints[at]))
    }

    async fn session(&mut self, mut wire: Wire, node: usize) {
        let session = lock(&self.history).begin(self.user, node, self.begin.elapsed());
        let end = match self.chat(&mut wire, session).await {
            Ok(end) => end,
            Err(_) => End::Broken,
        };
        lock(&self.history).end(session, self.begin.elapsed(), end.clone());
        // a client with the same address has replaced this one, which does not come back
        if matches!(&end, End::StreamError(error) if error.contains("conflict")) {
            let over = self.phase.wait_for(|phase| *phase == Phase::Finished).await;
            let _ = over.map(|phase| *phase);
        } else if end != End::Closed {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn chat(&mut self, wire: &mut Wire, session: SessionId) -> std::io::Result<End> {
        wire.send("<presence/>").await?;
        let mut ticker = interval(SEND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut number = 0;
        loop {
            tokio::select! {
                element = wire.next() => {
                    let Some(element) = element? else { return Ok(End::Broken) };
                    if let Some(end) = self.record_element(session, &element) {
                        return Ok(end);
                    }
                }
                _ = ticker.tick() => {
                    let phase = *self.phase.borrow();
                    match phase {
                        Phase::Sending => {
                            self.send_message(wire, session, number).await?;
                            number += 1;
                        }
                        Phase::Receiving => {}
                        Phase::Finished => {
                            wire.send("</stream:stream>").await?;
                            return Ok(End::Closed);
                        }
                    }
                    wire.send(&ping(number)).await?;
                }
            }
        }
    }

    async fn send_message(
        &mut self,
        wire: &mut Wire,
        session: SessionId,
        number: u32,
    ) -> std::io::Result<()> {
        let id = MessageId { session, number };
        let to = self.sent_count % self.users;
        self.sent_count += 1;
        // every fourth message goes to the account, the others to its resource
        let resource =
            if self.sent_count.is_multiple_of(4) { String::new() } else { format!("/{RESOURCE}") };
        lock(&self.history).record_sent(id, to, self.begin.elapsed());
        let to = format!("u{to}@{DOMAIN}{resource}");
        wire.send(&format!("<message type='chat' to='{to}' id='{id}'><body>{id}</body></message>"))
            .await
    }

    /// Records an element. Returns how the stream ends if the server closes it.
    fn record_element(&self, session: SessionId, element: &str) -> Option<End> {
        let at = self.begin.elapsed();
        let mut history = lock(&self.history);
        let id = attribute(element, "id");
        let kind = attribute(element, "type");
        if element.starts_with("<message") {
            let id = id.and_then(MessageId::parse).expect("an id of this test");
            match kind {
                Some("error") => history.bounced.push((id, at)),
                _ => {
                    let was_stored = element.contains(">Offline Storage<");
                    history.received.push(Received { id, session, was_stored, at });
                }
            }
        } else if element.starts_with("<presence") {
            let from = attribute(element, "from").unwrap_or_default();
            let contact =
                from.split('@').next().and_then(|name| name.strip_prefix('u')?.parse().ok());
            let is_available = match kind {
                None => Some(true),
                Some("unavailable") => Some(false),
                _ => None,
            };
            if let (Some(contact), Some(is_available)) = (contact, is_available)
                && contact != self.user
            {
                history.presence_changes.push(PresenceChange {
                    session,
                    contact,
                    is_available,
                    at,
                });
            }
        } else if element.starts_with("<iq") {
            let below = id.and_then(|id| id.strip_prefix('p')?.parse().ok());
            if let (Some("result"), Some(below)) = (kind, below) {
                history.acknowledge(session, below, at);
            }
        } else if element.starts_with("<stream:error") {
            return Some(End::StreamError(element.to_owned()));
        } else if element.starts_with("</stream") {
            return Some(End::Broken);
        }
        None
    }
}

/// A request whose answer shows that the server has processed everything before it.
fn ping(number: u32) -> String {
    format!("<iq type='get' to='{DOMAIN}' id='p{number}'><ping xmlns='urn:xmpp:ping'/></iq>")
}

#[test]
fn elements_are_cut_where_they_end() {
    let check = |text: &str, first: Option<&str>| {
        assert_eq!(wire::element_end(text.as_bytes()).map(|end| &text[..end]), first, "{text}");
    };
    check("<a/><b/>", Some("<a/>"));
    check("<a><b/>x</a><c>", Some("<a><b/>x</a>"));
    check("<a t='/>'><b></b></a>", Some("<a t='/>'><b></b></a>"));
    check("<a><b></b></a", None);
    check("<stream:stream to='x'><a/>", Some("<stream:stream to='x'>"));
    check("</stream:stream>", Some("</stream:stream>"));
    check("", None);
    assert_eq!(attribute("<a id='1' type=\"t\"><b to='x'/></a>", "type"), Some("t"));
    assert_eq!(attribute("<a id='1'><b to='x'/></a>", "to"), None);
}
