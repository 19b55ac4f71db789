//! Clients of the services.

use crate::servers::service::{PASSWORD, Service};
use crate::support::raw::Raw;

/// A client that is online.
pub struct Person {
    pub jid: String,
    pub raw: Raw,
    received: String,
}

impl Person {
    /// Creates the account, logs in at a node, and becomes available.
    #[track_caller]
    pub fn online(service: &Service, node: usize, user: &str) -> Person {
        service.account(user);
        let mut person = Person::bound(service, node, user);
        person.send("<presence/>");
        person.read_until(&format!("<presence from='{}/phone'", person.jid.clone()));
        person
    }

    /// Logs in at a node.
    #[track_caller]
    pub fn bound(service: &Service, node: usize, user: &str) -> Person {
        let jid = format!("{user}@{}", service.domain);
        let mut raw = Raw::plain(&service.nodes.list[node]);
        raw.scram_at(service.domain, user, PASSWORD, "phone");
        let mut person = Person { jid, raw, received: String::new() };
        person.send("<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>");
        person.read_until("id='roster' type='result'");
        person
    }

    pub fn send(&mut self, stanza: &str) {
        self.raw.send(stanza.as_bytes());
    }

    /// Sends a chat message.
    pub fn send_chat(&mut self, other: &Person, text: &str) {
        let to = &other.jid;
        self.send(&format!("<message to='{to}' type='chat'><body>{text}</body></message>"));
    }

    /// Waits until this text has arrived. Returns what was received up to its end.
    #[track_caller]
    pub fn read_until(&mut self, text: &str) -> String {
        let received = self.raw.read_more_until(std::mem::take(&mut self.received), text);
        let Some(at) = received.find(text) else {
            panic!("{}: no {text:?} in {received:?}", self.jid)
        };
        let (before, after) = received.split_at(at + text.len());
        self.received = after.to_owned();
        before.to_owned()
    }

    /// Waits until the text of each of these clients has arrived, in any order. Returns what was
    /// received up to the end of the last one.
    #[track_caller]
    pub fn read_until_all(
        &mut self,
        people: &[Person],
        text: impl Fn(&Person) -> String,
    ) -> String {
        let mut received = std::mem::take(&mut self.received);
        for person in people {
            received = self.raw.read_more_until(received, &text(person));
        }
        received
    }

    /// Pings the server, and returns all that was received up to its response.
    #[track_caller]
    pub fn read_until_ping(&mut self) -> String {
        static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let id = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let domain = self.jid.split_once('@').expect("an address").1.to_owned();
        self.send(&format!(
            "<iq type='get' id='now{id}' to='{domain}'><ping xmlns='urn:xmpp:ping'/></iq>"
        ));
        self.read_until(&format!("id='now{id}' type='result'/>"))
    }
}
