//! A device's side of stream management (XEP-0198): it acknowledges late, as over a mobile network, and
//! sends again what a lost connection has swallowed.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, timeout, timeout_at};

use crate::client::{Client, RESPONSE_TIME_MAX};
use crate::managed::attribute;
use crate::scan;

const SM: &str = "urn:xmpp:sm:3";

/// How long a device takes to answer `<r/>`.
const ACK_MILLIS: RangeInclusive<u64> = 100..=1_000;

/// A stream, with its connection unless the device sleeps.
pub struct Stream {
    client: Option<Client>,
    id: String,
    received: u32,
    acknowledged: u32,
    unacknowledged: VecDeque<String>,
    /// What is written before the next wait.
    output: String,
    /// Whether `output` has stanzas.
    wants_ack: bool,
    ack_due: Option<Instant>,
}

impl Stream {
    /// Begins a stream, for a client that has just bound its resource.
    pub async fn enable(mut client: Client) -> anyhow::Result<Self> {
        client.send(&format!("<enable xmlns='{SM}' resume='true'/>")).await?;
        let enabled = client.read_until("enabled").await?;
        Ok(Self {
            client: Some(client),
            id: attribute(&enabled, "id").context("the stream cannot be resumed")?.to_owned(),
            received: 0,
            acknowledged: 0,
            unacknowledged: VecDeque::new(),
            output: String::new(),
            wants_ack: false,
            ack_due: None,
        })
    }

    pub fn send(&mut self, stanza: String) {
        self.output += &stanza;
        self.wants_ack = true;
        self.unacknowledged.push_back(stanza);
    }

    /// The next stanza, or `None` at the time `until`.
    pub async fn next(&mut self, until: Instant) -> anyhow::Result<Option<String>> {
        loop {
            if let Some(stanza) = self.take_buffered()? {
                return Ok(Some(stanza));
            }
            if self.ack_due.take_if(|due| *due <= Instant::now()).is_some() {
                self.acknowledge();
            }
            self.flush().await?;
            let read = self.client.as_mut().context("no connection")?.read();
            match timeout_at(self.ack_due.map_or(until, |due| due.min(until)), read).await {
                Ok(read) => read?,
                Err(_) if Instant::now() >= until => return Ok(None),
                Err(_) => {}
            }
        }
    }

    /// Drops the connection without a word.
    pub fn lose_connection(&mut self) {
        self.client = None;
        self.output.clear();
        self.ack_due = None;
    }

    /// Continues on `client`, which has authenticated. Returns `false` if the server refuses.
    pub async fn resume(&mut self, mut client: Client) -> anyhow::Result<bool> {
        let request = format!("<resume xmlns='{SM}' previd='{}' h='{}'/>", self.id, self.received);
        client.send(&request).await?;
        let answer =
            timeout(RESPONSE_TIME_MAX, client.read_until_any(&["resumed", "failed"])).await;
        let answer = answer.context("the stream is not resumed")??;
        let is_resumed = answer.starts_with("<resumed");
        if is_resumed || attribute(&answer, "h").is_some() {
            self.note_ack(&answer)?;
        }
        if !is_resumed {
            return Ok(false);
        }
        self.output = self.unacknowledged.iter().map(String::as_str).collect();
        self.wants_ack = !self.output.is_empty();
        self.client = Some(client);
        Ok(true)
    }

    /// The messages that a device sends again on a new stream, if this one cannot be resumed.
    pub fn take_unacknowledged_messages(&mut self) -> Vec<String> {
        self.unacknowledged.drain(..).filter(|stanza| is_message(stanza)).collect()
    }

    pub fn has_unacknowledged_messages(&self) -> bool {
        self.unacknowledged.iter().any(|stanza| is_message(stanza))
    }

    /// Logs out, and waits until the server has ended the session. Stanzas that still come are not read.
    /// If the connection ends in another way, the unacknowledged stanzas are kept, because they may be lost.
    pub async fn close(&mut self) -> anyhow::Result<()> {
        self.acknowledge();
        self.output += "</stream:stream>";
        self.wants_ack = false;
        self.flush().await?;
        let mut client = self.client.take().context("no connection")?;
        while client.read().await.is_ok() {}
        let rest = String::from_utf8_lossy(&client.buffer);
        // the server handles all that the client has sent before it ends the stream
        if rest.contains("</stream:stream>") && !rest.contains("<stream:error") {
            self.unacknowledged.clear();
        }
        Ok(())
    }

    fn acknowledge(&mut self) {
        self.output += &format!("<a xmlns='{SM}' h='{}'/>", self.received);
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        if std::mem::take(&mut self.wants_ack) {
            self.output += &format!("<r xmlns='{SM}'/>");
        }
        match (&mut self.client, std::mem::take(&mut self.output)) {
            (Some(client), output) if !output.is_empty() => client.send(&output).await,
            _ => Ok(()),
        }
    }

    /// Handles the elements that have been read, up to the first stanza.
    fn take_buffered(&mut self) -> anyhow::Result<Option<String>> {
        while let Some(client) = &mut self.client
            && let Some((element, end)) = scan::next(&client.buffer)
        {
            let is_stanza = ["message", "presence", "iq"].iter().any(|name| element.is(name));
            let text = String::from_utf8_lossy(element.text).into_owned();
            let _ = client.buffer.split_to(end);
            if is_stanza {
                self.received = self.received.wrapping_add(1);
                return Ok(Some(text));
            } else if text.starts_with("<r ") {
                let delay = Duration::from_millis(rand::random_range(ACK_MILLIS));
                self.ack_due.get_or_insert(Instant::now() + delay);
            } else if text.starts_with("<a ") {
                self.note_ack(&text)?;
            } else if text.starts_with("<stream:error") {
                bail!("{text}");
            }
        }
        Ok(None)
    }

    fn note_ack(&mut self, element: &str) -> anyhow::Result<()> {
        let count: u32 = attribute(element, "h").context("no count")?.parse()?;
        let new = count.wrapping_sub(std::mem::replace(&mut self.acknowledged, count)) as usize;
        ensure!(new <= self.unacknowledged.len(), "the server has miscounted: {element}");
        self.unacknowledged.drain(..new);
        Ok(())
    }
}

fn is_message(stanza: &str) -> bool {
    stanza.starts_with("<message")
}
