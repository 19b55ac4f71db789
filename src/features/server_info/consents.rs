//! Remembers which other servers consent to having their names published (XEP-0485 §7). A server
//! gives its consent by announcing the XEP-0485 feature in service discovery. This server asks for
//! a server's features on demand, when it wants to publish that server's name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_router::extension::RouterHandle;
use jabiru_xml::element::Element;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO, FEDERATION_INFO};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// How long the answer of another server is valid. This is an unmeasured default.
const KNOWN_TIME: Duration = Duration::from_secs(86_400);

/// Delay before a server that did not answer is queried again. This is an unmeasured default.
const RETRY_TIME: Duration = Duration::from_secs(3_600);

/// Maximum number of servers in each half (`recent` and `older`) of the cache [`KnownConsents`].
/// One half has room for all servers whose names this server publishes (at most `LISTED_MAX`).
const HALF_MAX: usize = 5_000;

/// Maximum number of servers that wait to be queried. If the queue is full, a server is skipped
/// until the next attempt to publish its name. This is an unmeasured default.
const WAITING_MAX: usize = 1_000;

/// The cached answers of other servers, and the queue of servers to query.
#[derive(Debug)]
pub(super) struct ServerInfoConsents {
    known: Mutex<KnownConsents>,
    queries: Sender<DomainPair>,
    query_receiver: Mutex<Option<Receiver<DomainPair>>>,
}

#[derive(Debug, Clone, Copy)]
struct ServerInfoConsent {
    has_consented: bool,
    next_query: Instant,
}

/// Bounded cache of the answers of other servers, in two halves: `recent` and `older`. An answer
/// that is used moves to `recent`. When `recent` is full, the answers in `older` are dropped, and
/// those in `recent` take their place.
#[derive(Debug, Default)]
struct KnownConsents {
    recent: HashMap<Box<str>, ServerInfoConsent>,
    older: HashMap<Box<str>, ServerInfoConsent>,
}

impl KnownConsents {
    fn get(&mut self, server: &str) -> Option<ServerInfoConsent> {
        if let Some((server, consent)) = self.older.remove_entry(server) {
            self.insert(&server, consent);
        }
        self.recent.get(server).copied()
    }

    fn insert(&mut self, server: &str, consent: ServerInfoConsent) {
        self.older.remove(server);
        if self.recent.len() >= HALF_MAX && !self.recent.contains_key(server) {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(server.into(), consent);
    }
}

impl Default for ServerInfoConsents {
    fn default() -> Self {
        let (queries, query_receiver) = channel(WAITING_MAX);
        Self { known: Mutex::default(), queries, query_receiver: Mutex::new(Some(query_receiver)) }
    }
}

impl ServerInfoConsents {
    /// Whether the name of the remote server, `pair.theirs`, may be published. Uses that server's
    /// cached answer, and returns `false` if there is none.
    ///
    /// If the answer is missing or too old, the server is queried in the background. An old answer
    /// stays valid until the new one arrives.
    pub(super) fn may_publish(&self, pair: &DomainPair, now: Instant) -> bool {
        let theirs = pair.theirs.as_str();
        let mut known = self.known.lock();
        let previous = known.get(theirs);
        let has_consented = previous.is_some_and(|known| known.has_consented);
        let is_expired = previous.is_none_or(|known| known.next_query <= now);
        if is_expired && self.queries.try_send(pair.clone()).is_ok() {
            // until the answer arrives, the server is not asked again
            known.insert(theirs, ServerInfoConsent { has_consented, next_query: now + KNOWN_TIME });
        }
        has_consented
    }

    /// Queries the servers whose names are to be published, one after the other. Runs until this
    /// process ends.
    pub(super) async fn ask(self: Arc<Self>, router: Arc<dyn RouterHandle>) {
        let Some(mut queries) = self.take_queries() else { return };
        while let Some(DomainPair { ours, theirs }) = queries.recv().await {
            let query = Element::new("query", DISCO_INFO).to_bytes(CLIENT);
            let (from, to) = (Some(ours.into()), Some(theirs.clone().into()));
            let request = Stanza::new(Kind::Iq(IqType::Get), from, to, query);
            let answer = router.send_request(request).await;
            self.note_answer(theirs.as_str(), answer.as_ref().and_then(consent), Instant::now());
        }
    }

    /// Records whether the server `theirs` allows publishing its name. If `answer` is `None` (no
    /// answer, or an error), that server's previous answer remains valid.
    fn note_answer(&self, theirs: &str, answer: Option<bool>, now: Instant) {
        let mut known = self.known.lock();
        let last_answer = known.get(theirs).is_some_and(|known| known.has_consented);
        let next_query = now + if answer.is_some() { KNOWN_TIME } else { RETRY_TIME };
        let has_consented = answer.unwrap_or(last_answer);
        known.insert(theirs, ServerInfoConsent { has_consented, next_query });
    }

    /// Takes the receiving end of the queue of servers to query. Every call after the first returns
    /// `None`.
    fn take_queries(&self) -> Option<Receiver<DomainPair>> {
        self.query_receiver.lock().take()
    }
}

/// Whether a server's disco#info answer lists the XEP-0485 feature, which means that the server's
/// name may be published. Returns `None` if the answer is an error, for example because the server
/// cannot be reached.
fn consent(answer: &Stanza) -> Option<bool> {
    let info = Element::parse(&answer.payload, CLIENT).ok();
    let mut features =
        info.iter().flat_map(Element::elements).filter(|feature| feature.is("feature", DISCO_INFO));
    (answer.kind == Kind::Iq(IqType::Result))
        .then(|| features.any(|feature| feature.attribute("var") == Some(FEDERATION_INFO)))
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::jid::Domain;

    use super::*;

    #[test]
    fn server_name_is_published_after_consent() {
        let consents = ServerInfoConsents::default();
        let mut queries = consents.take_queries().expect("they were not taken yet");
        let domain = |text| Domain::parse(text).expect("a domain");
        let pair = DomainPair { ours: domain("im.example"), theirs: domain("example.net") };
        let now = Instant::now();
        assert!(!consents.may_publish(&pair, now) && !consents.may_publish(&pair, now));
        assert_eq!(queries.try_recv().ok(), Some(pair.clone()));
        assert!(queries.try_recv().is_err());
        consents.note_answer("example.net", Some(true), now);
        assert!(consents.may_publish(&pair, now) && queries.try_recv().is_err());
        let later = now + KNOWN_TIME;
        assert!(consents.may_publish(&pair, later) && queries.try_recv().is_ok());
        consents.note_answer("example.net", None, later);
        assert!(consents.may_publish(&pair, later) && queries.try_recv().is_err());
        let later = later + RETRY_TIME;
        assert!(consents.may_publish(&pair, later) && queries.try_recv().is_ok());
        consents.note_answer("example.net", Some(false), later);
        assert!(!consents.may_publish(&pair, later));
    }

    #[test]
    fn unused_servers_are_forgotten() {
        let mut known = KnownConsents::default();
        let consent = ServerInfoConsent { has_consented: true, next_query: Instant::now() };
        known.insert("used.example", consent);
        for number in 0..3 * HALF_MAX {
            known.insert(&format!("{number}.example"), consent);
            assert!(known.get("used.example").is_some(), "after {number} others");
        }
        assert!(known.get("0.example").is_none());
        assert!(known.recent.len() + known.older.len() <= 2 * HALF_MAX);
    }
}
