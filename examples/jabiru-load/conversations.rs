//! The CPU time of what a messenger asks of the HTTP API: the list of conversations, and a search.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::Target;
use crate::application::Connection;
use crate::client::{Client, Dialer, RESPONSE_TIME_MAX};
use crate::machine::with_exact_cpu_time;
use crate::report::Report;

/// The words of the messages. Some are not ASCII, so that a search has to fold their case.
const WORDS: [&str; 12] = [
    "Tomorrow", "the", "meeting", "in", "Zürich", "begins", "at", "nine,", "please", "bring",
    "Émile's", "notes.",
];

/// Only the oldest message has these words, so a search for them reads all.
const RARE_WORDS: &str = "Haystack and Needle";
const SEARCH: &str = "messages?newest_first=true&search=needle%20haystack";

/// No message is with this address, so the server reads all records, and looks into none.
const SCAN: &str = "messages?with=nobody@example.org";

/// Longer than a server needs to sync a message, whose cost is not to count.
const STORING_TIME: Duration = Duration::from_millis(200);

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Conversations {
    /// Address of the HTTP API.
    #[arg(long)]
    api: SocketAddr,
    /// A bearer token with the scope `messages:read`.
    #[arg(long)]
    token: String,
    /// Number of messages that the first account gets from the others, which take turns.
    #[arg(long, default_value_t = 10_000)]
    messages: usize,
    /// Number of characters in each message.
    #[arg(long, default_value_t = 300)]
    body: usize,
    /// Number of requests of each kind that can be repeated. The median is reported.
    #[arg(long, default_value_t = 11)]
    rounds: usize,
}

/// Reads lists of one account.
struct Reader<'a> {
    connection: Connection,
    options: &'a Conversations,
    account: String,
    pids: &'a [u32],
}

impl Reader<'_> {
    /// Reads all pages of the list `key`. Returns its entries, and the server's CPU time in ms.
    async fn read(&mut self, path: &str, key: &str) -> anyhow::Result<(Vec<Value>, f64)> {
        let (entries, seconds) = with_exact_cpu_time(self.pids, self.read_pages(path, key)).await;
        Ok((entries?, seconds * 1_000.0))
    }

    async fn read_pages(&mut self, path: &str, key: &str) -> anyhow::Result<Vec<Value>> {
        let Conversations { api, token, .. } = self.options;
        let mut entries = Vec::new();
        let mut from = String::new();
        loop {
            let request = format!(
                "GET /api/v1/accounts/{}/{path}{from} HTTP/1.1\r\nHost: {api}\r\n\
                 Authorization: Bearer {token}\r\n\r\n",
                self.account
            );
            let page: Value = serde_json::from_slice(&self.connection.ask(&request).await?)?;
            entries.extend_from_slice(page[key].as_array().context("no list")?);
            match page["next"].as_str() {
                Some(next) => from = format!("&from={next}"),
                None => return Ok(entries),
            }
        }
    }

    /// The cost of the list, which must have `count` conversations, the first one with `newest`.
    async fn list(&mut self, count: usize, newest: Option<&str>) -> anyhow::Result<f64> {
        let (list, cost) = self.read("conversations?limit=1000", "conversations").await?;
        ensure!(list.len() == count, "{} conversations instead of {count}", list.len());
        let id = list.first().and_then(|first| first["message"]["id"].as_str());
        ensure!(newest.is_none() || id == newest, "the list begins with {id:?}, not {newest:?}");
        Ok(cost)
    }

    /// The cost of a query that must find `count` messages.
    async fn find(&mut self, query: &str, count: usize) -> anyhow::Result<f64> {
        let (hits, cost) = self.read(query, "messages").await?;
        ensure!(hits.len() == count, "{query} finds {} messages instead of {count}", hits.len());
        Ok(cost)
    }
}

/// Runs the command `conversations`. The archive of the first account must be empty.
pub async fn measure(target: &Target, options: &Conversations) -> anyhow::Result<()> {
    ensure!(target.users > 1 && !target.pid.is_empty(), "this needs --pid, and two users or more");
    let dialer = Dialer::new(target)?;
    let mut owner = dialer.login(0).await?;
    owner.send("<presence/>").await?;
    owner.read_until("presence").await?;
    let mut peers = Vec::new();
    for number in 1..target.users {
        peers.push(dialer.login(number).await?);
    }
    let count = peers.len();
    let text = |number: usize| -> String {
        let words = WORDS.iter().cycle().skip(number % WORDS.len());
        words.flat_map(|word| word.chars().chain([' '])).take(options.body).collect()
    };
    send(&mut owner, &mut peers, 0, [RARE_WORDS.to_owned()]).await?;
    for first in (1..options.messages).step_by(count) {
        let numbers = first..options.messages.min(first + count);
        send(&mut owner, &mut peers, first, numbers.map(text)).await?;
    }
    sleep(10 * STORING_TIME).await;

    let connection = Connection::new(TcpStream::connect(options.api).await?)?;
    let account = format!("{}@{}", dialer.user(0), target.domain);
    let mut reader = Reader { connection, options, account, pids: &target.pid };
    let mut report = Report::default();
    report.figure("first_list_cpu_milliseconds", reader.list(count, None).await?);
    let [mut repeated, mut searches, mut scans, mut changed] = [const { Vec::new() }; 4];
    for _ in 0..options.rounds {
        repeated.push(reader.list(count, None).await?);
        searches.push(reader.find(SEARCH, 1).await?);
        scans.push(reader.find(SCAN, 0).await?);
    }
    // last, because a full archive drops its oldest message for each new one
    for number in options.messages..options.messages + options.rounds {
        send(&mut owner, &mut peers, number, [text(number)]).await?;
        sleep(STORING_TIME).await;
        changed.push(reader.list(count, Some(&number.to_string())).await?);
    }
    for (name, mut costs) in [
        ("repeated_list_cpu_milliseconds", repeated),
        ("changed_list_cpu_milliseconds", changed),
        ("search_cpu_milliseconds", searches),
        ("scan_cpu_milliseconds", scans),
    ] {
        costs.sort_by(f64::total_cmp);
        report.figure(name, *costs.get(costs.len() / 2).context("--rounds is 0")?);
    }
    report.print(target.json);
    Ok(())
}

/// Sends messages whose ids count from `first`, each from the next peer, and waits until they have
/// arrived.
async fn send(
    owner: &mut Client,
    peers: &mut [Client],
    first: usize,
    texts: impl IntoIterator<Item = String>,
) -> anyhow::Result<()> {
    let mut sent = 0;
    for (number, text) in (first..).zip(texts) {
        let head = format!("<message type='chat' id='{number}' to='{}'>", owner.jid);
        peers[number % peers.len()].send(&format!("{head}<body>{text}</body></message>")).await?;
        sent += 1;
    }
    for _ in 0..sent {
        let arrival = timeout(RESPONSE_TIME_MAX, owner.read_until("message")).await;
        arrival.context("messages do not arrive")??;
    }
    Ok(())
}
