//! A client of any of the servers.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::support::STEP_TIME_MAX;
use crate::support::wire::{Wire, attribute};

/// A client, and the stanzas that it has received and the test has not read yet.
pub struct Person {
    wire: Wire,
    pub jid: String,
    received: Vec<String>,
    request_count: usize,
}

impl Person {
    /// Logs in and is available.
    pub async fn online(
        trust: &TlsConnector,
        endpoint: SocketAddr,
        user: &str,
        domain: &str,
    ) -> Person {
        let mut person = Person::bound(trust, endpoint, user, domain).await;
        // servers send roster pushes only to clients that have requested the roster
        person.send("<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>").await;
        let is_roster = |stanza: &str| attribute(stanza, "id") == Some("roster");
        person.read_until("its roster", is_roster).await;
        person.send("<presence/>").await;
        let own = format!("{user}@{domain}");
        person.read_until("its own presence", |stanza| is_from(stanza, "<presence", &own)).await;
        person
    }

    async fn bound(trust: &TlsConnector, endpoint: SocketAddr, user: &str, domain: &str) -> Person {
        // the first login at ejabberd takes many seconds on a busy machine
        let login = async {
            let mut wire = Wire::authenticate_at(trust, endpoint, domain, user).await?;
            wire.bind("r").await?;
            Ok::<Wire, std::io::Error>(wire)
        };
        let wire = timeout(STEP_TIME_MAX, login).await.expect("a login in time");
        let wire = wire.unwrap_or_else(|error| panic!("{user}@{domain}: {error}"));
        Person { wire, jid: format!("{user}@{domain}/r"), received: Vec::new(), request_count: 0 }
    }

    pub fn bare(&self) -> &str {
        self.jid.split('/').next().unwrap_or_default()
    }

    pub async fn send(&mut self, xml: &str) {
        self.wire.send(xml).await.unwrap_or_else(|error| panic!("{}: {error}", self.jid));
    }

    /// Sends a chat message whose id is its text.
    pub async fn send_chat(&mut self, to: &str, text: &str) {
        let body = format!("<body>{text}</body>");
        self.send(&format!("<message type='chat' id='{text}' to='{to}'>{body}</message>")).await;
    }

    /// Waits for the message with this id, or for its error.
    pub async fn read_message(&mut self, text: &str) -> String {
        let is_match =
            |stanza: &str| stanza.starts_with("<message") && attribute(stanza, "id") == Some(text);
        self.read_until(&format!("message {text}"), is_match).await
    }

    /// Sends a request, and waits for the response.
    pub async fn request(&mut self, kind: &str, to: &str, payload: &str) -> String {
        self.request_count += 1;
        let id = format!("ask{}", self.request_count);
        self.send(&format!("<iq type='{kind}' id='{id}' to='{to}'>{payload}</iq>")).await;
        let is_match =
            |stanza: &str| stanza.starts_with("<iq") && attribute(stanza, "id") == Some(&*id);
        self.read_until(&format!("a response from {to}"), is_match).await
    }

    /// Waits for a stanza. Others are kept.
    pub async fn read_until(&mut self, what: &str, is_match: impl Fn(&str) -> bool) -> String {
        if let Some(at) = self.received.iter().position(|stanza| is_match(stanza)) {
            return self.received.remove(at);
        }
        let search = async {
            loop {
                match self.wire.next().await {
                    Ok(Some(stanza)) if is_match(&stanza) => return stanza,
                    Ok(Some(stanza)) => self.received.push(stanza),
                    Ok(None) => panic!("the stream of {} was closed", self.jid),
                    Err(error) => panic!("{}: {error}", self.jid),
                }
            }
        };
        match timeout(STEP_TIME_MAX, search).await {
            Ok(stanza) => stanza,
            Err(_) => {
                panic!("{} timed out waiting for {what}; received {:#?}", self.jid, self.received)
            }
        }
    }

    /// Waits for presence from `from`. `kind` is its type, or "" for available.
    pub async fn read_presence(&mut self, from: &str, kind: &str) -> String {
        let what = format!("presence {kind:?} of {from}");
        let is_match = |stanza: &str| {
            is_from(stanza, "<presence", from)
                && attribute(stanza, "type").unwrap_or_default() == kind
        };
        self.read_until(&what, is_match).await
    }

    /// Whether a message with this id arrives within `time_max`.
    pub async fn arrives_within(&mut self, text: &str, time_max: Duration) -> bool {
        let is_match = |stanza: &str| attribute(stanza, "id") == Some(text);
        let begin = std::time::Instant::now();
        while let Some(left) = time_max.checked_sub(begin.elapsed()) {
            match timeout(left, self.wire.next()).await {
                Ok(Ok(Some(stanza))) if is_match(&stanza) => return true,
                Ok(Ok(Some(stanza))) => self.received.push(stanza),
                Ok(Ok(None) | Err(_)) => panic!("the stream of {} was closed", self.jid),
                Err(_) => return false,
            }
        }
        false
    }

    /// Logs out.
    pub async fn log_out(mut self) {
        self.send("<presence type='unavailable'/></stream:stream>").await;
        let ended = async { while let Ok(Some(_)) = self.wire.next().await {} };
        let _ = timeout(STEP_TIME_MAX, ended).await;
    }

    /// The stanzas that were not read yet, and all that arrive until a pause of `idle_time`.
    pub async fn read_available(&mut self, idle_time: Duration) -> Vec<String> {
        while let Ok(Ok(Some(stanza))) = timeout(idle_time, self.wire.next()).await {
            self.received.push(stanza);
        }
        std::mem::take(&mut self.received)
    }
}

fn is_from(stanza: &str, prefix: &str, bare: &str) -> bool {
    let from = attribute(stanza, "from").unwrap_or_default();
    stanza.starts_with(prefix) && from.split('/').next() == Some(bare)
}
