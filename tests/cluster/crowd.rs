//! Many clients that chat, and that connect again whenever their stream ends. The test counts all
//! messages.
//!
//! The clients form pairs, and each pair exchanges a few chains of messages: a client that receives
//! the third message of a chain sends the fourth. A message counts as sent when it was written to a
//! stream with a bound resource. It is never sent again, so if one is lost, its chain stops.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::support::DOMAIN;
use crate::support::raw::HEADER;

/// Number of message chains of each pair.
const CHAINS_PER_PAIR: usize = 2;

/// Time between receiving a message and sending the next. All clients together then send 600
/// messages a second, which leaves enough CPU time for other tests.
const REPLY_DELAY: Duration = Duration::from_millis(500);

/// Maximum time for one step of a login.
const STEP_TIME_MAX: Duration = Duration::from_secs(60);

/// A message: the pair, the chain, and the sequence number in the chain.
type MessageId = (usize, usize, u64);

/// What all clients have recorded.
#[derive(Debug, Default)]
pub(crate) struct ClientRecords {
    /// The messages that were sent, and how often each has arrived.
    pub(crate) arrivals: BTreeMap<MessageId, u32>,
    /// How often a stream has ended, by the condition of the stream error.
    pub(crate) stream_ends: BTreeMap<String, u32>,
    /// Errors that must not happen.
    pub(crate) errors: Vec<String>,
    /// The local address of each connected client.
    pub(crate) online: BTreeMap<usize, SocketAddr>,
}

/// The clients. They run until this is dropped.
pub(crate) struct ChatClients {
    pub(crate) records: Arc<Mutex<ClientRecords>>,
    /// Set when no more messages are to be sent.
    is_over: Arc<AtomicBool>,
    _clients: JoinSet<()>,
}

pub(crate) fn name(client: usize) -> String {
    format!("client{client}")
}

/// A client, connected or not.
struct Client {
    number: usize,
    balancer: SocketAddr,
    tls: Arc<ClientConfig>,
    records: Arc<Mutex<ClientRecords>>,
    is_over: Arc<AtomicBool>,
    /// Messages that the client has to send, each with the time at which it is due.
    pending: VecDeque<(Instant, MessageId)>,
}

/// A stream, with the text that was read and not processed yet.
struct Stream {
    tls: TlsStream<TcpStream>,
    received: String,
}

impl ChatClients {
    /// Connects `count` clients, an even number, through the load balancer at this port. Each has
    /// an account with the password `secret`.
    pub(crate) fn connect(count: usize, port: u16, ca: &Path) -> ChatClients {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).expect("PEM")).expect("an authority");
        let provider = jabiru_net::crypto::provider();
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let tls = Arc::new(tls);
        let records = Arc::<Mutex<ClientRecords>>::default();
        let is_over = Arc::<AtomicBool>::default();
        let mut clients = JoinSet::new();
        for number in 0..count {
            // the first client of each pair starts all chains
            let chains = if number % 2 == 0 { 0..CHAINS_PER_PAIR } else { 0..0 };
            let client = Client {
                number,
                balancer: SocketAddr::from(([127, 0, 0, 1], port)),
                tls: Arc::clone(&tls),
                records: Arc::clone(&records),
                is_over: Arc::clone(&is_over),
                pending: chains.map(|chain| (Instant::now(), (number / 2, chain, 0))).collect(),
            };
            clients.spawn(client.run());
        }
        ChatClients { records, is_over, _clients: clients }
    }

    /// The number of messages that have arrived in the shortest chain of `count` clients.
    pub(crate) fn shortest_chain_length(&self, count: usize) -> u64 {
        let records = self.records.lock().expect("no panic");
        let mut lengths = BTreeMap::new();
        for ((pair, chain, sequence), count) in &records.arrivals {
            if *count > 0 {
                lengths.insert((*pair, *chain), *sequence + 1);
            }
        }
        if lengths.len() < count / 2 * CHAINS_PER_PAIR {
            return 0;
        }
        lengths.values().copied().min().unwrap_or(0)
    }

    /// Ends the chat: no more messages are sent.
    pub(crate) fn stop_sending(&self) {
        self.is_over.store(true, Ordering::Release);
    }

    /// Messages that were sent and have not arrived.
    pub(crate) fn in_flight(&self) -> BTreeSet<MessageId> {
        let records = self.records.lock().expect("no panic");
        let missing = records.arrivals.iter().filter(|(_, arrival_count)| **arrival_count == 0);
        missing.map(|(message_id, _)| *message_id).collect()
    }
}

impl Client {
    async fn run(mut self) {
        loop {
            let end = match self.log_in().await {
                Ok(stream) => self.chat(stream).await,
                Err(end) => end,
            };
            let mut records = self.records.lock().expect("no panic");
            records.online.remove(&self.number);
            *records.stream_ends.entry(end).or_default() += 1;
        }
    }

    fn record_error(&self, what: String) {
        self.records
            .lock()
            .expect("no panic")
            .errors
            .push(format!("{}: {what}", name(self.number)));
    }

    /// Connects, logs in and becomes available.
    async fn log_in(&self) -> Result<Stream, String> {
        let mut tcp = match TcpStream::connect(self.balancer).await {
            Ok(tcp) => tcp,
            Err(error) => {
                self.record_error(format!("refused: {error}"));
                return Err("refused".into());
            }
        };
        let from = tcp.local_addr().expect("connected");
        tcp.set_nodelay(true).expect("a socket");
        let mut received = String::new();
        self.step(&mut tcp, &mut received, HEADER, "</stream:features>").await?;
        let starttls = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
        self.step(
            &mut tcp,
            &mut received,
            starttls,
            "<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>",
        )
        .await?;
        let domain = ServerName::try_from(DOMAIN).expect("a name");
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let mut tls = match connector.connect(domain, tcp).await {
            Ok(tls) => tls,
            Err(error) => {
                self.record_error(format!("no TLS: {error}"));
                return Err("no TLS".into());
            }
        };
        let mut received = String::new();
        self.step(&mut tls, &mut received, HEADER, "</stream:features>").await?;
        let plain = format!("\0{}\0secret", name(self.number));
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let auth = format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>");
        self.step(&mut tls, &mut received, &auth, "<success").await?;
        received.clear();
        self.step(&mut tls, &mut received, HEADER, "</stream:features>").await?;
        let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'>\
                    <resource>ball</resource></bind></iq>";
        self.step(&mut tls, &mut received, bind, "</iq>").await?;
        tls.write_all(b"<presence/>").await.map_err(|error| error.kind().to_string())?;
        self.records.lock().expect("no panic").online.insert(self.number, from);
        Ok(Stream { tls, received })
    }

    /// Sends a text, and reads to the end of the answer.
    async fn step<S: AsyncReadExt + AsyncWriteExt + Unpin>(
        &self,
        stream: &mut S,
        received: &mut String,
        request: &str,
        until: &str,
    ) -> Result<(), String> {
        // if the connection is closed, the server has sent the reason
        let _ = stream.write_all(request.as_bytes()).await;
        let _ = stream.flush().await;
        let answer = async {
            while !received.contains(until) {
                if let Some(end) = stream_error(received) {
                    return Err(end);
                }
                if received.contains("<failure") {
                    self.record_error(format!("authentication: {received}"));
                    return Err("failure".into());
                }
                let mut buffer = [0; 4096];
                match stream.read(&mut buffer).await {
                    Ok(count) if count > 0 => {
                        received.push_str(&String::from_utf8_lossy(&buffer[..count]))
                    }
                    ended => {
                        self.record_error(format!(
                            "closed at {until}: {ended:?} after {received:?}"
                        ));
                        return Err("closed".into());
                    }
                }
            }
            let consumed = received.find(until).expect("just found") + until.len();
            received.drain(..consumed);
            Ok(())
        };
        match timeout(STEP_TIME_MAX, answer).await {
            Ok(answered) => answered,
            Err(_) => {
                self.record_error(format!("no {until}"));
                Err("late".into())
            }
        }
    }

    /// Exchanges messages until the stream ends. Returns the reason for the end.
    async fn chat(&mut self, mut stream: Stream) -> String {
        let mut end = None;
        loop {
            while let Some(message_id) = stream.next_message() {
                self.handle_message(message_id);
            }
            if end.is_none() {
                end = stream_error(&stream.received);
                if end.is_some() {
                    // the server still processes what was written before
                    let _ = stream.tls.write_all(b"</stream:stream>").await;
                    let _ = stream.tls.shutdown().await;
                }
            }
            let due = self.pending.front().map(|(at, _)| *at).filter(|_| end.is_none());
            let mut buffer = [0; 4096];
            let read = tokio::select! {
                read = stream.tls.read(&mut buffer) => read,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    if let Some((_, message_id)) = self.pending.pop_front()
                        && let Err(error) = self.send_message(&mut stream, message_id).await
                    {
                        end = Some(error);
                    }
                    continue;
                }
            };
            match read {
                Ok(count) if count > 0 => {
                    stream.received.push_str(&String::from_utf8_lossy(&buffer[..count]));
                }
                Ok(_) => return end.unwrap_or("closed".into()),
                Err(error) => return end.unwrap_or(error.kind().to_string()),
            }
        }
    }

    fn handle_message(&mut self, (pair, chain, sequence): MessageId) {
        {
            let mut records = self.records.lock().expect("no panic");
            let arrival_count = records.arrivals.entry((pair, chain, sequence)).or_default();
            *arrival_count += 1;
            if *arrival_count > 1 {
                // a duplicate: answering it would fork the chain
                return;
            }
        }
        if !self.is_over.load(Ordering::Acquire) {
            self.pending.push_back((Instant::now() + REPLY_DELAY, (pair, chain, sequence + 1)));
        }
    }

    async fn send_message(
        &mut self,
        stream: &mut Stream,
        message_id: MessageId,
    ) -> Result<(), String> {
        let (pair, chain, sequence) = message_id;
        let to = name(self.number ^ 1);
        let id = format!("{pair}-{chain}-{sequence}");
        let message = format!(
            "<message type='chat' to='{to}@{DOMAIN}' id='{id}'><body>{id}</body></message>"
        );
        // recorded first, because the message may arrive before the write returns
        self.records.lock().expect("no panic").arrivals.entry(message_id).or_default();
        let written = stream.tls.write_all(message.as_bytes()).await;
        let flushed = match written {
            Ok(()) => stream.tls.flush().await,
            Err(error) => Err(error),
        };
        flushed.map_err(|error| {
            // the message was not sent, so it is sent on the next stream
            self.pending.push_front((Instant::now(), message_id));
            error.kind().to_string()
        })
    }
}

impl Stream {
    /// The next received message.
    fn next_message(&mut self) -> Option<MessageId> {
        let start = self.received.find("<message")?;
        let end = start + self.received[start..].find("</message>")? + "</message>".len();
        let message: String = self.received.drain(..end).collect();
        let body = message.split("<body>").nth(1)?.split("</body>").next()?;
        let mut numbers = body.split('-').map(|number| number.parse::<u64>().expect("a number"));
        let mut next = || numbers.next().expect("three numbers");
        Some((next() as usize, next() as usize, next()))
    }
}

/// The condition of the stream error; `None`: there is none yet.
fn stream_error(received: &str) -> Option<String> {
    let inside = received.split("<stream:error><").nth(1)?;
    Some(inside.split([' ', '/', '>']).next()?.to_owned())
}
