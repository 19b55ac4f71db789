//! A client's connection: it sends the text of the scenario unchanged, and keeps what it receives
//! until the scenario waits for it. It answers the requests that every client answers.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jabiru::xml::pieces::pieces;
use jabiru_host::net::blocking::TcpStream;
use sha1::{Digest, Sha1};
use sha2::Sha256;
use tungstenite::Message;

use super::sasl::ClientBinding;
use super::scenario::{Participant, Transport};
use super::servers::ServerAddresses;
use crate::support::raw::Raw;
use crate::tree::{Item, Reader, Tree};

/// Longest wait for an answer of the server: above what a busy machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Number and length of the received elements that a failure shows.
const SHOWN_ELEMENTS_MAX: usize = 6;
const SHOWN_CHARS_MAX: usize = 500;

const CLIENT: &str = "jabber:client";
const DISCO_INFO: &str = "http://jabber.org/protocol/disco#info";
const STREAM_MANAGEMENT: &str = "urn:xmpp:sm:3";
const STREAMS: &str = "http://etherx.jabber.org/streams";
const SASL: [&str; 2] = ["urn:ietf:params:xml:ns:xmpp-sasl", "urn:xmpp:sasl:2"];

/// Why a step failed.
pub type StepError = String;

pub struct ScenarioConnection {
    /// `None` between `<proceed/>` and TLS, and after [`Self::disconnect`].
    raw: Option<Raw>,
    reader: Reader,
    /// Text for the next flush: clients send consecutive elements in one write.
    outgoing: String,
    /// Elements that the scenario has not waited for yet.
    received: Vec<Tree>,
    /// The features of this stream.
    features: Option<Tree>,
    /// The last features with SASL mechanisms, also of an earlier connection.
    pub login_features: Option<Tree>,
    pub binding: ClientBinding,
    /// Its full JID, once it is bound.
    pub jid: String,
    /// What it needs to resume its stream (XEP-0198): the id of the stream, and how many stanzas it
    /// has received.
    pub previd: String,
    pub handled: Option<u32>,
    is_closed: bool,
    /// The longest time that a step waits for something.
    timeout: Duration,
    identity: [String; 3],
    caps_features: Vec<String>,
}

impl ScenarioConnection {
    /// Connects. `timeout` is the longest time that later steps wait for something.
    pub fn connect(
        addresses: &ServerAddresses,
        transport: Transport,
        participant: &Participant,
        timeout: Duration,
    ) -> Result<ScenarioConnection, StepError> {
        let address = match transport {
            Transport::StartTls => addresses.starttls,
            Transport::Tls => addresses.tls,
            Transport::WebSocket => addresses.web,
        };
        let tcp = TcpStream::connect(address).map_err(|error| error.to_string())?;
        tcp.set_nodelay(true).map_err(|error| error.to_string())?;
        let raw = match transport {
            Transport::StartTls => Raw::Plain(tcp),
            Transport::Tls => Raw::tls_over(tcp),
            Transport::WebSocket => Raw::web_over(tcp),
        };
        let mut connection = ScenarioConnection {
            raw: None,
            reader: Reader::new(),
            outgoing: String::new(),
            received: Vec::new(),
            features: None,
            login_features: None,
            binding: ClientBinding::default(),
            jid: String::new(),
            previd: String::new(),
            handled: None,
            is_closed: false,
            timeout,
            identity: participant.identity.clone(),
            caps_features: participant.features.clone(),
        };
        connection.use_transport(raw)?;
        Ok(connection)
    }

    /// Completes the TLS handshake if there is one, and uses this transport from then on.
    fn use_transport(&mut self, mut raw: Raw) -> Result<(), StepError> {
        if let Raw::Tls(tls) = &mut raw {
            tls.conn.complete_io(&mut tls.sock).map_err(|error| format!("TLS: {error}"))?;
            let exported =
                tls.conn.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None);
            self.binding.exporter = exported.map(Vec::from).unwrap_or_default();
            let certificate = tls.conn.peer_certificates().and_then(|chain| chain.first());
            self.binding.end_point =
                certificate.map(|one| Sha256::digest(one).to_vec()).unwrap_or_default();
        }
        self.raw = Some(raw);
        Ok(())
    }

    /// Starts TLS after `<proceed/>`.
    pub fn start_tls(&mut self) -> Result<(), StepError> {
        self.wait_for("<proceed/>", |tree| tree.is("proceed"))?;
        let raw = self.raw.take().ok_or("there is no connection")?;
        self.use_transport(raw.secured())
    }

    /// Adds text to what is sent with the next flush. A new stream header resets the parser.
    pub fn queue(&mut self, text: &str) {
        if text.contains("<stream:stream") || text.contains("<open ") {
            self.reader = Reader::new();
            self.features = None;
            self.received.retain(|tree| tree.name.0 == CLIENT);
        }
        self.outgoing.push_str(text);
    }

    pub fn flush(&mut self) {
        let text = std::mem::take(&mut self.outgoing);
        match &mut self.raw {
            None => {}
            Some(_) if text.is_empty() => {}
            // each element is a message of its own (RFC 7395 §3.3.3)
            Some(Raw::Web(web)) => {
                for piece in pieces(&Bytes::from(text)).expect("elements") {
                    let text = String::from_utf8_lossy(&piece.bytes).into_owned();
                    // the server may have closed the stream: the next read reports it
                    let _ = web.socket.send(Message::text(text));
                }
            }
            Some(raw) => raw.send(text.as_bytes()),
        }
    }

    /// The bytes of the next successful read, as text. They are parsed like any other.
    pub fn read_once(&mut self) -> Result<String, StepError> {
        self.flush();
        let deadline = Instant::now() + self.timeout;
        loop {
            let bytes = self.read(deadline)?;
            if !bytes.is_empty() || self.is_closed {
                return Ok(String::from_utf8_lossy(&bytes).into_owned());
            }
        }
    }

    /// Closes the socket without closing the stream. What the client needs to resume is kept.
    pub fn disconnect(&mut self) {
        self.raw = None;
        self.received.clear();
        self.is_closed = true;
    }

    /// Waits until the server has closed the stream.
    pub fn wait_for_close(&mut self) -> Result<(), StepError> {
        self.flush();
        let deadline = Instant::now() + self.timeout;
        while !self.is_closed {
            self.read(deadline).map_err(|why| format!("waits for the end of the stream: {why}"))?;
        }
        Ok(())
    }

    /// Takes out the first received element that `wanted` accepts.
    pub fn wait_for(
        &mut self,
        what: &str,
        wanted: impl Fn(&Tree) -> bool,
    ) -> Result<Tree, StepError> {
        self.wait_for_match(what, |received| Ok(received.iter().position(&wanted)))
    }

    /// Takes out the received element that `find` chooses. An error of `find` ends the wait.
    pub fn wait_for_match(
        &mut self,
        what: &str,
        mut find: impl FnMut(&[Tree]) -> Result<Option<usize>, StepError>,
    ) -> Result<Tree, StepError> {
        self.flush();
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(index) = find(&self.received)? {
                return Ok(self.received.remove(index));
            }
            let read = match self.is_closed {
                true => Err("the stream has ended".to_owned()),
                false => self.read(deadline),
            };
            if let Err(why) = read {
                return Err(format!("waits for {what}: {why}{}", self.describe_received()));
            }
        }
    }

    /// The next element of SASL or SASL2.
    pub fn wait_for_sasl(&mut self) -> Result<Tree, StepError> {
        self.wait_for("the outcome of SASL", |tree| SASL.contains(&tree.name.0.as_str()))
    }

    /// Returns an element to the received ones.
    pub fn put_back(&mut self, tree: Tree) {
        self.received.push(tree);
    }

    /// Waits for the features of this stream.
    pub fn wait_for_features(&mut self) -> Result<Tree, StepError> {
        self.flush();
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(features) = &self.features {
                return Ok(features.clone());
            }
            let is_closed = self.is_closed;
            let read =
                if is_closed { Err("the stream has ended".into()) } else { self.read(deadline) };
            read.map_err(|why: StepError| {
                format!("waits for features: {why}{}", self.describe_received())
            })?;
        }
    }

    pub fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// The hash of its identity and features (XEP-0115 §5.1).
    pub fn caps_hash(&self) -> String {
        let [category, kind, name] = &self.identity;
        let mut features = self.caps_features.clone();
        features.sort();
        let features: String = features.iter().map(|feature| format!("{feature}<")).collect();
        STANDARD.encode(Sha1::digest(format!("{category}/{kind}//{name}<{features}")))
    }

    /// The last received elements that the scenario has not waited for.
    fn describe_received(&self) -> String {
        let from = self.received.len().saturating_sub(SHOWN_ELEMENTS_MAX);
        let lines = self.received[from..].iter().map(|tree| {
            let text: String = tree.to_string().chars().take(SHOWN_CHARS_MAX).collect();
            format!("\n    received {text}")
        });
        lines.collect()
    }

    /// Reads once.
    fn read(&mut self, deadline: Instant) -> Result<Vec<u8>, StepError> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err("timed out".into());
        }
        let raw = self.raw.as_mut().ok_or("there is no connection")?;
        raw.tcp().set_read_timeout(Some(left)).map_err(|error| error.to_string())?;
        let mut buffer = vec![0; 65_536];
        let count = match raw.read(&mut buffer) {
            Ok(count) => count,
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {
                    return Ok(Vec::new());
                }
                _ => 0,
            },
        };
        buffer.truncate(count);
        self.is_closed = count == 0;
        for item in self.reader.read(&buffer)? {
            match item {
                Item::Open => {}
                Item::Close => self.is_closed = true,
                Item::Tree(tree) => self.handle_element(tree),
            }
        }
        Ok(buffer)
    }

    fn handle_element(&mut self, tree: Tree) {
        let is_in = |ns: &str, name: &str| tree.name.0 == ns && tree.is(name);
        if is_in(STREAMS, "features") {
            self.features = Some(tree.clone());
            if SASL.iter().any(|ns| tree.child(ns).is_some()) {
                let types = tree.child("urn:xmpp:sasl-cb:0").map(|list| &list.children[..]);
                let types = types.unwrap_or_default().iter();
                let types = types.filter_map(|one| one.attribute("type"));
                self.binding.offered = types.map(str::to_owned).collect();
                self.login_features = Some(tree.clone());
            }
        }
        if is_in(STREAM_MANAGEMENT, "r") {
            let handled = self.handled.unwrap_or_default();
            self.send_answer(&format!("<a xmlns='{STREAM_MANAGEMENT}' h='{handled}'/>"));
            return;
        }
        // by itself, or inside the answer to SASL2
        let inside = tree.child("urn:xmpp:bind:0").and_then(|bound| bound.child(STREAM_MANAGEMENT));
        let enabled = if is_in(STREAM_MANAGEMENT, "enabled") { Some(&tree) } else { inside };
        if let Some(enabled) = enabled.filter(|enabled| enabled.is("enabled")) {
            self.previd = enabled.attribute("id").unwrap_or_default().to_owned();
            self.handled = Some(0);
        }
        let bound = tree.child("urn:ietf:params:xml:ns:xmpp-bind").unwrap_or(&tree);
        let address = ["jid", "authorization-identifier"];
        let mut address =
            bound.children.iter().filter(|one| address.iter().any(|name| one.is(name)));
        if let Some(jid) = address.next().filter(|jid| jid.text.contains('/')) {
            self.jid = jid.text.clone();
        }
        if tree.name.0 == CLIENT {
            self.handled = self.handled.map(|handled| handled + 1);
            self.handle_request(&tree);
        }
        self.received.push(tree);
    }

    /// Answers the requests that every client answers.
    fn handle_request(&mut self, iq: &Tree) {
        let (true, Some("get" | "set")) = (iq.is("iq"), iq.attribute("type")) else { return };
        let id = iq.attribute("id").unwrap_or_default();
        let to = iq.attribute("from").map(|from| format!(" to='{}'", escape(from)));
        let begin = format!("<iq type='result' id='{}'{}", escape(id), to.unwrap_or_default());
        let Some(child) = iq.children.first() else { return };
        let answer = match child.name.0.as_str() {
            "jabber:iq:roster" | "urn:xmpp:blocking" | "urn:xmpp:ping" => format!("{begin}/>"),
            DISCO_INFO => {
                let node = child.attribute("node").map(|node| format!(" node='{}'", escape(node)));
                let [category, kind, name] = &self.identity;
                let features =
                    self.caps_features.iter().map(|one| format!("<feature var='{one}'/>"));
                format!(
                    "{begin}><query xmlns='{DISCO_INFO}'{}><identity category='{category}' \
                     type='{kind}' name='{name}'/>{}</query></iq>",
                    node.unwrap_or_default(),
                    features.collect::<String>()
                )
            }
            _ => return,
        };
        self.send_answer(&answer);
    }

    fn send_answer(&mut self, text: &str) {
        let web = matches!(self.raw, Some(Raw::Web(_)));
        let text =
            if web { text.replacen("<iq ", "<iq xmlns='jabber:client' ", 1) } else { text.into() };
        self.outgoing.push_str(&text);
        self.flush();
    }
}

pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;").replace('"', "&quot;")
}
