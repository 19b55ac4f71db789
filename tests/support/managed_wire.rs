//! An asynchronous client with stream management (XEP-0198). It goes on reading while the server
//! does not take what it writes.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;

use super::resumption::SM;
use super::wire::{Wire, attribute, trust};

pub struct ManagedWire {
    wire: Option<Wire>,
    user: String,
    id: String,
    received: usize,
    acknowledged: usize,
    unacknowledged: VecDeque<String>,
    output: BytesMut,
}

impl ManagedWire {
    /// Logs in, and queues its first presence. `options` are the attributes of `<enable/>`.
    pub async fn open(
        address: SocketAddr,
        user: &str,
        resource: &str,
        options: &str,
    ) -> io::Result<Self> {
        let mut wire = Wire::open(&trust(), address, user, resource).await?;
        wire.send(&format!("<enable xmlns='{SM}' {options}/>")).await?;
        let enabled = wire.expect("<enabled").await?;
        let mut client = Self {
            wire: Some(wire),
            user: user.to_owned(),
            id: attribute(&enabled, "id").unwrap_or_default().to_owned(),
            received: 0,
            acknowledged: 0,
            unacknowledged: VecDeque::new(),
            output: BytesMut::new(),
        };
        client.queue(["<presence/>".to_owned()]);
        Ok(client)
    }

    /// Queues stanzas and a request for their acknowledgement. [`Self::next`] writes them.
    pub fn queue(&mut self, stanzas: impl IntoIterator<Item = String>) {
        for stanza in stanzas {
            self.output.extend_from_slice(stanza.as_bytes());
            self.unacknowledged.push_back(stanza);
        }
        self.output.extend_from_slice(format!("<r xmlns='{SM}'/>").as_bytes());
    }

    pub fn unacknowledged_count(&self) -> usize {
        self.unacknowledged.len()
    }

    /// The next element. No data is lost if the future is dropped.
    pub async fn next(&mut self) -> io::Result<String> {
        let wire = self.wire.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let element = wire.next_while_sending(&mut self.output).await?;
        match element.split([' ', '>']).next().unwrap_or_default() {
            "<message" | "<presence" => self.received += 1,
            "<iq" => {
                self.received += 1;
                self.answer_ping(&element);
            }
            "<r" => self.acknowledge(),
            "<a" => self.note_acknowledgement(&element),
            "<stream:error" | "</stream:stream" => return Err(io::Error::other(element)),
            _ => {}
        }
        Ok(element)
    }

    /// Until the ping behind `<resumed/>` is answered, the server takes all stanzas for repeated ones.
    fn answer_ping(&mut self, iq: &str) {
        if iq.contains("<ping ")
            && let (Some("get"), Some(id), Some(from)) =
                (attribute(iq, "type"), attribute(iq, "id"), attribute(iq, "from"))
        {
            self.queue([format!("<iq type='result' id='{id}' to='{from}'/>")]);
        }
    }

    fn acknowledge(&mut self) {
        let answer = format!("<a xmlns='{SM}' h='{}'/>", self.received);
        self.output.extend_from_slice(answer.as_bytes());
    }

    fn note_acknowledgement(&mut self, element: &str) {
        let count: usize = attribute(element, "h").and_then(|h| h.parse().ok()).expect("a count");
        assert!(count >= self.acknowledged, "the count of {} goes back: {element}", self.user);
        self.unacknowledged.drain(..count - self.acknowledged);
        self.acknowledged = count;
    }

    /// Drops the connection without closing the stream.
    pub fn disconnect(&mut self) {
        self.wire = None;
    }

    /// Returns whether the node at `address` has resumed the stream.
    pub async fn resume(&mut self, address: SocketAddr) -> io::Result<bool> {
        self.disconnect();
        let mut wire = Wire::authenticate(&trust(), address, &self.user).await?;
        let request = format!("<resume xmlns='{SM}' previd='{}' h='{}'/>", self.id, self.received);
        wire.send(&request).await?;
        let answer = wire.next().await?.unwrap_or_default();
        if answer.starts_with("<failed") {
            return Ok(false);
        } else if !answer.starts_with("<resumed") {
            return Err(io::Error::other(answer));
        }
        self.note_acknowledgement(&answer);
        self.wire = Some(wire);
        self.output.clear();
        let again = std::mem::take(&mut self.unacknowledged);
        self.queue(again);
        Ok(true)
    }

    /// Acknowledges all, and closes the stream.
    pub async fn close(mut self) {
        self.acknowledge();
        self.output.extend_from_slice(b"</stream:stream>");
        let Some(mut wire) = self.wire else { return };
        while wire.next_while_sending(&mut self.output).await.is_ok() {}
    }
}
