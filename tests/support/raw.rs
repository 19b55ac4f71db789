//! A client that sends any bytes that a test wants.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru::sasl::hash::HashFunction;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use super::deadline::Deadline;
use super::web::Web;
use super::{DOMAIN, Node, SOON};

/// Default time to wait for input: see [`Raw::hear`].
const PATIENCE: Duration = SOON;

pub enum Raw {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    /// By WebSocket: each element is sent in a message of its own.
    Web(Box<Web>),
}

pub const HEADER: &str = "<?xml version='1.0'?><stream:stream xmlns='jabber:client' \
    xmlns:stream='http://etherx.jabber.org/streams' to='localhost' version='1.0'>";

pub fn config(
    alpn: &[&[u8]],
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    let ca = super::tls().join("ca.pem");
    roots.add(CertificateDer::from_pem_file(ca).expect("PEM")).expect("an authority");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config
}

impl Raw {
    pub fn plain(node: &Node) -> Raw {
        let tcp = TcpStream::connect((node.place.host, node.ports.plain)).expect("it listens");
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Raw::Plain(tcp)
    }

    /// Connects to the port for direct TLS.
    pub fn direct(node: &Node) -> Raw {
        Raw::direct_with(node, rustls::DEFAULT_VERSIONS)
    }

    /// Connects by WebSocket inside TLS.
    pub fn web(node: &Node) -> Raw {
        Raw::web_over(TcpStream::connect((node.place.host, node.ports.web)).expect("it listens"))
    }

    /// As [`Raw::web`], on an existing connection, which may have been used before.
    pub fn web_over(tcp: TcpStream) -> Raw {
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        match Raw::over(tcp, config(&[b"h2", b"http/1.1"], rustls::DEFAULT_VERSIONS)) {
            Raw::Tls(tls) => Raw::Web(Box::new(Web::ask(tls, &[]).expect("a WebSocket"))),
            raw => raw,
        }
    }

    /// Connects to any HTTPS port of this machine.
    pub fn https(port: u16) -> Raw {
        let tcp = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Raw::over(tcp, config(&[b"http/1.1"], rustls::DEFAULT_VERSIONS))
    }

    /// As [`Raw::direct`], to any server.
    pub fn direct_at(endpoint: std::net::SocketAddr) -> Raw {
        Raw::tls_over(TcpStream::connect(endpoint).expect("it listens"))
    }

    /// As [`Raw::direct`], on an existing connection.
    pub fn tls_over(tcp: TcpStream) -> Raw {
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Raw::over(tcp, config(&[b"xmpp-client"], rustls::DEFAULT_VERSIONS))
    }

    pub fn direct_with(node: &Node, versions: &[&'static rustls::SupportedProtocolVersion]) -> Raw {
        let tcp = TcpStream::connect((node.place.host, node.ports.direct)).expect("it listens");
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        Raw::over(tcp, config(&[b"xmpp-client"], versions))
    }

    /// As [`Raw::direct`], with the TLS session tickets of earlier connections in `config`.
    pub fn direct_as(node: &Node, config: &Arc<ClientConfig>) -> Raw {
        Raw::tls_with((node.place.host, node.ports.direct).into(), config)
    }

    /// As [`Raw::direct_as`], to any server.
    pub fn tls_with(address: std::net::SocketAddr, config: &Arc<ClientConfig>) -> Raw {
        let tcp = TcpStream::connect(address).expect("it listens");
        tcp.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        tcp.set_nodelay(true).expect("a socket");
        Raw::over(tcp, Arc::clone(config))
    }

    /// Whether the handshake resumed an earlier TLS session.
    pub fn is_resumed(&self) -> bool {
        match self {
            Raw::Plain(_) | Raw::Web(_) => false,
            Raw::Tls(tls) => tls.conn.handshake_kind() == Some(HandshakeKind::Resumed),
        }
    }

    fn over(tcp: TcpStream, config: impl Into<Arc<ClientConfig>>) -> Raw {
        let name = ServerName::try_from(DOMAIN).expect("a name");
        let connection = ClientConnection::new(config.into(), name).expect("TLS");
        Raw::Tls(Box::new(StreamOwned::new(connection, tcp)))
    }

    /// Changes to TLS after `<proceed/>`.
    pub fn secured(self) -> Raw {
        match self {
            Raw::Plain(tcp) => Raw::over(tcp, config(&[], rustls::DEFAULT_VERSIONS)),
            Raw::Tls(_) | Raw::Web(_) => panic!("it is TLS already"),
        }
    }

    /// Reads the next bytes of the stream.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Raw::Plain(tcp) => tcp.read(buffer),
            Raw::Tls(tls) => read_tls(tls, buffer),
            Raw::Web(web) => web.read(buffer),
        }
    }

    pub fn tcp(&self) -> &TcpStream {
        match self {
            Raw::Plain(tcp) => tcp,
            Raw::Tls(tls) => tls.get_ref(),
            Raw::Web(web) => web.tcp(),
        }
    }

    /// Sets how long to wait for input.
    pub fn patience(&self, patience: Duration) {
        self.tcp().set_read_timeout(Some(patience)).expect("a timeout");
    }

    /// Adds the next input to `heard`, if there is any in time. `false`: the stream has ended.
    pub fn more(&mut self, heard: &mut String) -> bool {
        let mut buffer = [0; 16_384];
        let read = self.read(&mut buffer);
        match read {
            Ok(0) => false,
            Ok(count) => {
                heard.push_str(&String::from_utf8_lossy(&buffer[..count]));
                true
            }
            Err(error) => matches!(
                error.kind(),
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
            ),
        }
    }

    /// Removes the limit for the time to wait for input.
    pub fn wait_for_ever(&self) {
        self.tcp().set_read_timeout(None).expect("no timeout");
    }

    pub fn say(&mut self, words: &[u8]) {
        // the server may have closed the connection already
        let _ = match self {
            Raw::Plain(tcp) => tcp.write_all(words),
            Raw::Tls(tls) => tls.write_all(words),
            Raw::Web(web) => web.say(words),
        };
    }

    /// Reads until `end` has arrived, or until the stream is closed. Returns all that was read.
    #[track_caller]
    pub fn hear(&mut self, end: &str) -> String {
        self.hear_on(String::new(), end)
    }

    /// As [`Raw::hear`]; `before` was read earlier, and may contain `end` already.
    #[track_caller]
    pub fn hear_on(&mut self, before: String, end: &str) -> String {
        self.hear_one_of(before, &[end])
    }

    /// As [`Raw::hear_on`], until one of `ends` has arrived.
    #[track_caller]
    pub fn hear_one_of(&mut self, before: String, ends: &[&str]) -> String {
        let patience = self.tcp().read_timeout().expect("a timeout");
        let deadline = patience.map(Deadline::after);
        let mut heard = before.into_bytes();
        let mut buffer = [0; 16_384];
        // searching a large roster again after each read would take long
        let (mut searched, longest) = (0, ends.iter().map(|end| end.len()).max().unwrap_or(0));
        loop {
            let new = heard.get(searched..).unwrap_or_default();
            let is_in_new =
                |end: &&str| !end.is_empty() && memchr::memmem::find(new, end.as_bytes()).is_some();
            if ends.iter().any(is_in_new) {
                break;
            }
            searched = (heard.len() + 1).saturating_sub(longest.max(1));
            let limited = deadline.map_or(Ok(()), |deadline| deadline.limit(self.tcp()));
            let read = limited.and_then(|()| self.read(&mut buffer));
            match read {
                Ok(0) => break,
                Ok(count) => heard.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if is_closed(&error) => break,
                Err(error) => {
                    let heard = String::from_utf8_lossy(&heard);
                    panic!("{error}; heard {heard:?}, waited for {ends:?}");
                }
            }
        }
        // fails if the server has closed the connection
        let _ = self.tcp().set_read_timeout(patience);
        String::from_utf8_lossy(&heard).into_owned()
    }

    /// Reads until nothing has arrived for a moment.
    pub fn gather(&mut self) -> String {
        let tcp = self.tcp().try_clone().expect("a socket");
        let before = tcp.read_timeout().expect("a timeout");
        tcp.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout");
        let mut heard = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.read(&mut buffer);
            match read {
                Ok(count) if count > 0 => heard.extend_from_slice(&buffer[..count]),
                Ok(_) | Err(_) => break,
            }
        }
        tcp.set_read_timeout(before).expect("a timeout");
        String::from_utf8_lossy(&heard).into_owned()
    }

    /// Reads until the server closes the connection.
    #[track_caller]
    pub fn rest(&mut self) -> String {
        self.hear("")
    }

    /// Logs in by PLAIN and binds a resource.
    #[track_caller]
    pub fn bind(&mut self, user: &str, password: &str, resource: &str) {
        self.authenticate(user, password);
        self.take(resource);
    }

    /// Logs in by PLAIN, and returns the stream features that follow.
    #[track_caller]
    pub fn authenticate(&mut self, user: &str, password: &str) -> String {
        self.say_plain(user, password);
        self.hear("<success");
        self.open()
    }

    /// Opens a stream and sends a password by PLAIN.
    #[track_caller]
    fn say_plain(&mut self, user: &str, password: &str) {
        use base64::Engine as _;
        self.say(HEADER.as_bytes());
        self.hear("</stream:features>");
        let plain = format!("\0{user}\0{password}");
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        self.say(format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>").as_bytes());
    }

    /// Sends the stream header and a SASL2 request (XEP-0388) at once, without waiting for
    /// features.
    pub fn say_all(&mut self, (mechanism, message): (&str, &[u8]), inside: &str) {
        use base64::Engine as _;
        let message = base64::engine::general_purpose::STANDARD.encode(message);
        let begin = format!("<authenticate xmlns='urn:xmpp:sasl:2' mechanism='{mechanism}'>");
        let first = format!("<initial-response>{message}</initial-response>");
        self.say(format!("{HEADER}{begin}{first}{inside}</authenticate>").as_bytes());
    }

    /// As [`Raw::say_all`], with a login token (XEP-0484).
    pub fn redeem(&mut self, user: &str, token: &str, inside: &str) {
        let hash = HashFunction::Sha256.hmac(token.as_bytes(), b"Initiator");
        let message = [user.as_bytes(), &[0], &hash].concat();
        self.say_all(("HT-SHA-256-NONE", &message), inside);
    }

    /// Whether a login with this password succeeds.
    pub fn is_admitted(&mut self, user: &str, password: &str) -> bool {
        self.say_plain(user, password);
        self.hear_one_of(String::new(), &["<success", "<failure"]).contains("<success")
    }

    /// Logs in by SCRAM-SHA-256 and binds a resource.
    #[track_caller]
    pub fn scram(&mut self, user: &str, password: &str, resource: &str) {
        self.scram_at(DOMAIN, user, password, resource);
    }

    /// As [`Raw::scram`], at another domain.
    #[track_caller]
    pub fn scram_at(&mut self, domain: &str, user: &str, password: &str, resource: &str) {
        let mechanism = (HashFunction::Sha256, "SCRAM-SHA-256");
        self.scram_by(mechanism, domain, (user, password), resource);
    }

    /// As [`Raw::scram_at`], with another hash function.
    #[track_caller]
    pub fn scram_by(
        &mut self,
        (hash, mechanism): (HashFunction, &str),
        domain: &str,
        (user, password): (&str, &str),
        resource: &str,
    ) {
        use base64::Engine as _;
        use base64::engine::general_purpose::STANDARD;
        let header = HEADER.replace("to='localhost'", &format!("to='{domain}'"));
        let (bare, challenge) = self.challenge(&header, user, mechanism);
        let salt = STANDARD.decode(field(&challenge, "s=")).expect("base64");
        let iterations = field(&challenge, "i=").parse().expect("a number");
        let salted = hash.pbkdf2(password.as_bytes(), &salt, iterations);
        self.prove(hash, &salted, &bare, &challenge);
        self.say(header.as_bytes());
        self.hear("</stream:features>");
        self.take(resource);
    }

    /// The salt that the server sends for a user name in SCRAM-SHA-256 (RFC 5802 §5.1).
    #[track_caller]
    pub fn salt(&mut self, user: &str) -> String {
        field(&self.challenge(HEADER, user, "SCRAM-SHA-256").1, "s=")
    }

    /// Begins SCRAM. Returns the client's first message without its GS2 header, and the challenge.
    #[track_caller]
    pub fn challenge(&mut self, header: &str, user: &str, mechanism: &str) -> (String, String) {
        use base64::Engine as _;
        use base64::engine::general_purpose::STANDARD;
        self.say(header.as_bytes());
        self.hear("</stream:features>");
        let bare = format!("n={user},r=abcdef");
        let first = STANDARD.encode(format!("n,,{bare}"));
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let auth = format!("<auth xmlns='{sasl}' mechanism='{mechanism}'>{first}</auth>");
        self.say(auth.as_bytes());
        let heard = self.hear("</challenge>");
        let inside = heard.split_once("</challenge>").expect("a challenge").0;
        let challenge = STANDARD.decode(inside.rsplit('>').next().expect("text")).expect("base64");
        (bare, String::from_utf8(challenge).expect("text"))
    }

    /// Ends SCRAM: answers the challenge with the proof of the salted password. Returns the answer
    /// of the server.
    #[track_caller]
    pub fn prove(
        &mut self,
        hash: HashFunction,
        salted: &[u8],
        bare: &str,
        challenge: &str,
    ) -> String {
        use base64::Engine as _;
        use base64::engine::general_purpose::STANDARD;
        let client_key = hash.hmac(salted, b"Client Key");
        let without_proof = format!("c=biws,r={}", field(challenge, "r="));
        let signed = format!("{bare},{challenge},{without_proof}");
        let signature = hash.hmac(&hash.digest(&client_key), signed.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        let last = STANDARD.encode(format!("{without_proof},p={}", STANDARD.encode(proof)));
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        self.say(format!("<response xmlns='{sasl}'>{last}</response>").as_bytes());
        self.hear("</success>")
    }

    fn open(&mut self) -> String {
        self.say(HEADER.as_bytes());
        self.hear("</stream:features>")
    }

    fn take(&mut self, resource: &str) {
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        let bind = format!("<bind xmlns='{bind}'><resource>{resource}</resource></bind>");
        self.say(format!("<iq type='set' id='b'>{bind}</iq>").as_bytes());
        self.hear("</iq>");
    }
}

/// Whether this error means that the server has closed the connection.
pub fn is_closed(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Reads from a stream inside TLS, also what the server has sent before it closed the connection.
/// `StreamOwned` does not read it while it has data that can no longer be sent.
pub fn read_tls(
    tls: &mut StreamOwned<ClientConnection, TcpStream>,
    buffer: &mut [u8],
) -> io::Result<usize> {
    match tls.read(buffer) {
        Err(error) if is_closed(&error) => {}
        read => return read,
    }
    loop {
        match tls.conn.reader().read(buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            read => return read,
        }
        tls.conn.read_tls(&mut tls.sock)?;
        let processed = tls.conn.process_new_packets();
        processed.map_err(|error| io::Error::new(ErrorKind::UnexpectedEof, error))?;
    }
}

/// The value of a field in a SCRAM message. `name` includes the equals sign.
pub fn field(challenge: &str, name: &str) -> String {
    let mut fields = challenge.split(',');
    fields.find_map(|field| field.strip_prefix(name)).expect("a field").to_owned()
}

/// Opens and closes a stream. Returns all that the server sends.
pub fn greet(mut raw: Raw) -> String {
    raw.say(format!("{HEADER}</stream:stream>").as_bytes());
    raw.rest()
}

/// The first certificate in a file.
pub fn certificate(file: &std::path::Path) -> Vec<u8> {
    CertificateDer::from_pem_file(file).expect("PEM").to_vec()
}

/// The certificate that a client gets if it sends this name in TLS (SNI).
pub fn shown(node: &Node, name: &str) -> Vec<u8> {
    let tcp = TcpStream::connect((node.place.host, node.ports.direct)).expect("it listens");
    shown_on(tcp, Some(name))
}

/// The certificate that a client gets for a stream to this domain if it sends no name in TLS.
pub fn shown_after_starttls(node: &Node, domain: &str) -> Vec<u8> {
    let mut raw = Raw::plain(node);
    raw.say(HEADER.replace("to='localhost'", &format!("to='{domain}'")).as_bytes());
    raw.hear("</stream:features>");
    raw.say(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
    raw.hear("<proceed");
    match raw {
        Raw::Plain(tcp) => shown_on(tcp, None),
        Raw::Tls(_) | Raw::Web(_) => panic!("it was plain"),
    }
}

fn shown_on(tcp: TcpStream, name: Option<&str>) -> Vec<u8> {
    let mut client = config(&[], rustls::DEFAULT_VERSIONS);
    // only the certificate itself matters, not who has signed it
    client.dangerous().set_certificate_verifier(AnyCertificateVerifier::new());
    client.enable_sni = name.is_some();
    let name = ServerName::try_from(name.unwrap_or("x").to_owned()).expect("a name");
    let connection = ClientConnection::new(Arc::new(client), name).expect("TLS");
    let mut tls = StreamOwned::new(connection, tcp);
    tls.conn.complete_io(&mut tls.sock).expect("a handshake");
    let shown = tls.conn.peer_certificates().and_then(|chain| chain.first());
    shown.expect("a certificate").to_vec()
}
