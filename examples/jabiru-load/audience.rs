//! Many clients that only count what they receive, and send what a measurement gives them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use memchr::memmem;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::client::{Client, RESPONSE_TIME_MAX};
use crate::machine::{Usage, usage};
use crate::sessions::log_all_in;
use crate::{Target, scan};

/// Precedes the number of a text.
const MARK: &str = "text number ";

/// Length of a text, as in `chat`.
const TEXT_BYTES: usize = 300;

/// The kinds of stanzas that are counted.
#[derive(Clone, Copy, Debug)]
pub enum Counted {
    Presence,
    /// A message with a text of [`Audience::spread_texts`].
    Text,
    Result,
}

/// What all clients together have received.
#[derive(Debug, Default)]
struct Progress {
    /// For each kind, how many stanzas are still expected.
    missing: [i64; 3],
    failure: Option<anyhow::Error>,
}

/// The clients of a measurement.
#[derive(Debug)]
pub struct Audience {
    /// The bare address of each client.
    pub accounts: Vec<String>,
    outputs: Vec<mpsc::Sender<String>>,
    shared: Arc<(Mutex<Progress>, Notify)>,
    texts_sent: u64,
}

impl Audience {
    /// Logs in all clients.
    pub async fn log_in(target: &Target) -> anyhow::Result<Audience> {
        let (accounts, outputs, shared) = Default::default();
        let mut audience = Audience { accounts, outputs, shared, texts_sent: 0 };
        for client in log_all_in(target, target.users).await? {
            let (output, to_send) = mpsc::channel(1);
            audience.accounts.push(client.jid.split('/').next().unwrap_or_default().to_owned());
            audience.outputs.push(output);
            let shared = Arc::clone(&audience.shared);
            tokio::spawn(async move {
                if let Err(error) = count_stanzas(client, to_send, &shared).await {
                    shared.0.lock().failure.get_or_insert(error);
                    shared.1.notify_one();
                }
            });
        }
        Ok(audience)
    }

    /// Has a client send `xml`, which causes `count` stanzas of a kind. Waits until at most `slack`
    /// stanzas of that kind are still to come.
    pub async fn send(
        &self,
        (client, xml): (usize, String),
        (kind, count): (Counted, usize),
        slack: usize,
    ) -> anyhow::Result<()> {
        self.shared.0.lock().missing[kind as usize] += count as i64;
        // a client that has ended has recorded why
        let _ = self.outputs[client].send(xml).await;
        self.wait(kind, slack).await
    }

    /// Has a client send an IQ of type `set`, and waits until at most `slack` results are to come.
    pub async fn set(
        &self,
        client: usize,
        (to, payload): (&str, &str),
        slack: usize,
    ) -> anyhow::Result<()> {
        let iq = format!("<iq type='set' id='set' to='{to}'>{payload}</iq>");
        self.send((client, iq), (Counted::Result, 1), slack).await
    }

    /// Waits until at most `slack` stanzas of a kind are still to come.
    pub async fn wait(&self, kind: Counted, slack: usize) -> anyhow::Result<()> {
        loop {
            let missing = {
                let mut progress = self.shared.0.lock();
                progress.failure.take().map_or(Ok(progress.missing[kind as usize]), Err)?
            };
            if missing <= slack as i64 {
                return Ok(());
            }
            let woken = timeout(RESPONSE_TIME_MAX, self.shared.1.notified()).await;
            woken.with_context(|| format!("{missing} stanzas do not arrive: {kind:?}"))?;
        }
    }

    /// The first client sends texts for `time`, `burst` at once, and waits until all clients have
    /// them before it sends more. `stanza` wraps a text. Returns the number of deliveries, and
    /// what the server has used for them.
    pub async fn spread_texts(
        &mut self,
        target: &Target,
        (time, burst): (Duration, usize),
        stanza: impl Fn(&str) -> String,
    ) -> anyhow::Result<(usize, Usage)> {
        let (before, begin, mut count) = (usage(&target.pid), Instant::now(), 0);
        while begin.elapsed() < time {
            let mut xml = String::new();
            for _ in 0..burst {
                self.texts_sent += 1;
                xml += &stanza(&format!("{:x<TEXT_BYTES$}", format!("{MARK}{} ", self.texts_sent)));
            }
            let deliveries = burst * self.accounts.len();
            self.send((0, xml), (Counted::Text, deliveries), 0).await?;
            count += deliveries;
        }
        Ok((count, usage(&target.pid).since(before)))
    }
}

/// Fails if the client gets an error, or does not get each text once and in order.
async fn count_stanzas(
    mut client: Client,
    mut to_send: mpsc::Receiver<String>,
    (progress, changed): &(Mutex<Progress>, Notify),
) -> anyhow::Result<()> {
    let (mark, mut last_text) = (memmem::Finder::new(MARK), 0);
    loop {
        tokio::select! {
            xml = to_send.recv() => match xml {
                Some(xml) => client.send(&xml).await?,
                None => return Ok(()),
            },
            read = client.read() => read?,
        }
        let mut progress = progress.lock();
        while let Some((element, end)) = scan::next(&client.buffer) {
            if element.is_error() || element.is("stream:error") {
                bail!("{}", String::from_utf8_lossy(element.text));
            } else if element.is("presence") {
                progress.missing[Counted::Presence as usize] -= 1;
            } else if element.is("iq") && element.attribute("id") == Some("set") {
                progress.missing[Counted::Result as usize] -= 1;
            } else if let Some(at) = mark.find(element.text) {
                last_text += 1;
                let is_next =
                    element.text[at + MARK.len()..].starts_with(format!("{last_text} ").as_bytes());
                ensure!(is_next, "{} has got another text instead of {last_text}", client.jid);
                progress.missing[Counted::Text as usize] -= 1;
            }
            let _ = client.buffer.split_to(end);
        }
        changed.notify_one();
    }
}
