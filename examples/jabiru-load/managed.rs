//! A client with stream management (XEP-0198), which acknowledges stanzas and can resume its session.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tokio::time::{sleep, timeout};

use crate::client::{Client, RESPONSE_TIME_MAX};
use crate::scan;

const SM: &str = "urn:xmpp:sm:3";

/// Clients are taken to have received everything when no stanza has arrived for this long.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Messages count as lost when none of them has arrived for this long.
const LOSS_TIME: Duration = Duration::from_secs(10);

/// See the top of this file.
#[derive(Debug)]
pub struct ManagedClient {
    pub client: Client,
    /// The id of the stream. Empty if it cannot be resumed.
    id: String,
    received: u32,
}

/// An attribute in the start tag of `element`.
pub fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    scan::next(element.as_bytes())?.0.attribute(name)
}

/// Waits until the count of received stanzas has stopped growing.
pub async fn wait_until_quiet(count: &Cell<u64>) {
    loop {
        let before = count.get();
        sleep(QUIET_TIME).await;
        if count.get() == before {
            return;
        }
    }
}

/// Waits until no message is `missing`, or the rest is lost.
pub async fn wait_for_missing(missing: impl Fn() -> u64) {
    let mut count = missing();
    let mut changed_at = Instant::now();
    while count > 0 && changed_at.elapsed() < LOSS_TIME {
        sleep(Duration::from_millis(100)).await;
        let before = std::mem::replace(&mut count, missing());
        if count != before {
            changed_at = Instant::now();
        }
    }
}

impl ManagedClient {
    /// Turns stream management on, for a client that has just bound its resource.
    pub async fn enable(mut client: Client, is_resumable: bool) -> anyhow::Result<Self> {
        client.send(&format!("<enable xmlns='{SM}' resume='{is_resumable}'/>")).await?;
        let enabled = client.read_until("enabled").await?;
        let id = attribute(&enabled, "id").unwrap_or_default().to_owned();
        Ok(Self { client, id, received: 0 })
    }

    /// Asks to resume the stream on `client`, which has authenticated. Returns the time until the
    /// server has agreed, or `None` if it refuses.
    pub async fn resume(&mut self, client: Client) -> anyhow::Result<Option<Duration>> {
        self.client = Client { jid: self.client.jid.clone(), ..client };
        let request = format!("<resume xmlns='{SM}' previd='{}' h='{}'/>", self.id, self.received);
        let begin = Instant::now();
        self.client.send(&request).await?;
        let is_answer = |text: &str| text.starts_with("<resumed") || text.starts_with("<failed");
        Ok(self.wait_for(is_answer).await?.starts_with("<resumed").then(|| begin.elapsed()))
    }

    /// The next element that is not a request for an acknowledgement.
    pub async fn next(&mut self) -> anyhow::Result<String> {
        loop {
            let Some((element, end)) = scan::next(&self.client.buffer) else {
                self.client.read().await?;
                continue;
            };
            let is_stanza = ["message", "presence", "iq"].iter().any(|name| element.is(name));
            let (is_request, is_error) = (element.is("r"), element.is("stream:error"));
            let text = String::from_utf8_lossy(element.text).into_owned();
            let _ = self.client.buffer.split_to(end);
            self.received = self.received.wrapping_add(u32::from(is_stanza));
            if is_error {
                bail!("{text}");
            } else if !is_request {
                self.answer_ping(&text).await?;
                return Ok(text);
            }
            self.acknowledge().await?;
        }
    }

    /// Until a resumed client answers the server's ping, its messages take the slower way of repeated ones.
    async fn answer_ping(&mut self, element: &str) -> anyhow::Result<()> {
        if element.starts_with("<iq")
            && element.contains("urn:xmpp:ping")
            && attribute(element, "type") == Some("get")
            && let Some((id, from)) = attribute(element, "id").zip(attribute(element, "from"))
        {
            self.client.send(&format!("<iq type='result' id='{id}' to='{from}'/>")).await?;
        }
        Ok(())
    }

    /// Returns the next element that is wanted, and drops those before it.
    pub async fn wait_for(&mut self, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let search = async {
            loop {
                let element = self.next().await?;
                if is_wanted(&element) {
                    return Ok(element);
                }
            }
        };
        timeout(RESPONSE_TIME_MAX, search).await.context("the server does not answer")?
    }

    pub async fn acknowledge(&mut self) -> anyhow::Result<()> {
        self.client.send(&format!("<a xmlns='{SM}' h='{}'/>", self.received)).await
    }

    /// Gets the roster and becomes available, as clients do after a login.
    pub async fn go_online(&mut self) -> anyhow::Result<()> {
        let roster = "<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>";
        self.client.send(&format!("{roster}<presence/>")).await?;
        let jid = self.client.jid.clone();
        let is_own =
            |text: &str| text.starts_with("<presence") && attribute(text, "from") == Some(&jid);
        self.wait_for(is_own).await.map(drop)
    }
}
