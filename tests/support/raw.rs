//! A client that sends any bytes that a test wants.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru::sasl::hash::HashFunction;
use jabiru_host::net::blocking::TcpStream;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use super::deadline::Deadline;
use super::web::Web;
use super::{DOMAIN, Node, STEP_TIME_MAX, read_pem};

/// Default time to wait for input: see [`Raw::read_until`].
const READ_TIMEOUT: Duration = STEP_TIME_MAX;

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
    roots.add(read_pem::<CertificateDer>(ca)).expect("an authority");
    let provider = jabiru_net::crypto::provider();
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
        let tcp =
            TcpStream::connect((node.placement.host, node.ports.plain)).expect("the port is open");
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
        Raw::Plain(tcp)
    }

    /// Connects to the port for direct TLS.
    pub fn direct(node: &Node) -> Raw {
        Raw::direct_with(node, rustls::DEFAULT_VERSIONS)
    }

    /// Connects by WebSocket inside TLS.
    pub fn web(node: &Node) -> Raw {
        Raw::web_over(
            TcpStream::connect((node.placement.host, node.ports.web)).expect("the port is open"),
        )
    }

    /// As [`Raw::web`], on an existing connection, which may have been used before.
    pub fn web_over(tcp: TcpStream) -> Raw {
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
        match Raw::over(tcp, config(&[b"h2", b"http/1.1"], rustls::DEFAULT_VERSIONS)) {
            Raw::Tls(tls) => Raw::Web(Box::new(Web::connect(tls, &[]).expect("a WebSocket"))),
            raw => raw,
        }
    }

    /// Connects to any HTTPS port of this machine.
    pub fn https(port: u16) -> Raw {
        Raw::https_at(([127, 0, 0, 1], port).into())
    }

    /// As [`Raw::https`], to any server.
    pub fn https_at(endpoint: std::net::SocketAddr) -> Raw {
        let tcp = TcpStream::connect(endpoint).expect("the port is open");
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
        Raw::over(tcp, config(&[b"http/1.1"], rustls::DEFAULT_VERSIONS))
    }

    /// As [`Raw::direct`], to any server.
    pub fn direct_at(endpoint: std::net::SocketAddr) -> Raw {
        Raw::tls_over(TcpStream::connect(endpoint).expect("the port is open"))
    }

    /// As [`Raw::direct`], on an existing connection.
    pub fn tls_over(tcp: TcpStream) -> Raw {
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
        Raw::over(tcp, config(&[b"xmpp-client"], rustls::DEFAULT_VERSIONS))
    }

    pub fn direct_with(node: &Node, versions: &[&'static rustls::SupportedProtocolVersion]) -> Raw {
        let tcp =
            TcpStream::connect((node.placement.host, node.ports.direct)).expect("the port is open");
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
        Raw::over(tcp, config(&[b"xmpp-client"], versions))
    }

    /// As [`Raw::direct`], with the TLS session tickets of earlier connections in `config`.
    pub fn direct_as(node: &Node, config: &Arc<ClientConfig>) -> Raw {
        Raw::tls_with((node.placement.host, node.ports.direct).into(), config)
    }

    /// As [`Raw::direct_as`], to any server.
    pub fn tls_with(address: std::net::SocketAddr, config: &Arc<ClientConfig>) -> Raw {
        let tcp = TcpStream::connect(address).expect("the port is open");
        tcp.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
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
            Raw::Tls(_) | Raw::Web(_) => panic!("the connection already uses TLS"),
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
    pub fn set_timeout(&self, timeout: Duration) {
        self.tcp().set_read_timeout(Some(timeout)).expect("a timeout");
    }

    /// Appends the next input to `received`, unless the read times out. `false`: end of stream.
    pub fn read_more(&mut self, received: &mut String) -> bool {
        let mut buffer = [0; 16_384];
        let read = self.read(&mut buffer);
        match read {
            Ok(0) => false,
            Ok(count) => {
                received.push_str(&String::from_utf8_lossy(&buffer[..count]));
                true
            }
            Err(error) => matches!(
                error.kind(),
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
            ),
        }
    }

    /// Removes the limit for the time to wait for input.
    pub fn clear_timeout(&self) {
        self.tcp().set_read_timeout(None).expect("no timeout");
    }

    pub fn send(&mut self, bytes: &[u8]) {
        // the server may have closed the connection already
        let _ = match self {
            Raw::Plain(tcp) => tcp.write_all(bytes),
            Raw::Tls(tls) => tls.write_all(bytes),
            Raw::Web(web) => web.send(bytes),
        };
    }

    /// Reads until `end` has arrived, and fails if the connection ends first. Returns all that was read.
    #[track_caller]
    pub fn read_until(&mut self, end: &str) -> String {
        self.read_more_until(String::new(), end)
    }

    /// As [`Raw::read_until`]; `before` was read earlier, and may contain `end` already.
    #[track_caller]
    pub fn read_more_until(&mut self, before: String, end: &str) -> String {
        self.read_more_until_any(before, &[end])
    }

    /// As [`Raw::read_more_until`], until one of `ends` has arrived.
    #[track_caller]
    pub fn read_more_until_any(&mut self, before: String, ends: &[&str]) -> String {
        match self.try_read_until(before, ends) {
            Ok(received) => received,
            Err(received) => panic!("closed; received {received:?}, waited for {ends:?}"),
        }
    }

    /// As [`Raw::read_until`], for a connection that the server may close first.
    #[track_caller]
    pub fn read_until_or_closed(&mut self, end: &str) -> String {
        self.try_read_until(String::new(), &[end]).unwrap_or_else(|received| received)
    }

    /// Returns all that was read: as an error if the connection has ended first.
    #[track_caller]
    fn try_read_until(&mut self, before: String, ends: &[&str]) -> Result<String, String> {
        let timeout = self.tcp().read_timeout().expect("a timeout");
        let deadline = timeout.map(Deadline::after);
        let mut received = before.into_bytes();
        let mut buffer = [0; 16_384];
        // searching a large roster again after each read would take long
        let (mut searched, longest) = (0, ends.iter().map(|end| end.len()).max().unwrap_or(0));
        let has_arrived = loop {
            let new = received.get(searched..).unwrap_or_default();
            let is_in_new =
                |end: &&str| !end.is_empty() && memchr::memmem::find(new, end.as_bytes()).is_some();
            if ends.iter().any(is_in_new) {
                break true;
            }
            searched = (received.len() + 1).saturating_sub(longest.max(1));
            let limited = deadline.map_or(Ok(()), |deadline| deadline.limit(self.tcp()));
            let read = limited.and_then(|()| self.read(&mut buffer));
            match read {
                Ok(0) => break false,
                Ok(count) => received.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if is_closed(&error) => break false,
                Err(error) => {
                    let received = String::from_utf8_lossy(&received);
                    panic!("{error}; received {received:?}, waited for {ends:?}");
                }
            }
        };
        // fails if the server has closed the connection
        let _ = self.tcp().set_read_timeout(timeout);
        let received = String::from_utf8_lossy(&received).into_owned();
        if has_arrived { Ok(received) } else { Err(received) }
    }

    /// Reads until nothing has arrived for 50 ms.
    pub fn read_available(&mut self) -> String {
        let tcp = self.tcp().try_clone().expect("a socket");
        let before = tcp.read_timeout().expect("a timeout");
        tcp.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout");
        let mut received = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.read(&mut buffer);
            match read {
                Ok(count) if count > 0 => received.extend_from_slice(&buffer[..count]),
                Ok(_) | Err(_) => break,
            }
        }
        tcp.set_read_timeout(before).expect("a timeout");
        String::from_utf8_lossy(&received).into_owned()
    }

    /// Reads until the server closes the connection.
    #[track_caller]
    pub fn read_until_closed(&mut self) -> String {
        self.read_until_or_closed("")
    }

    /// Logs in by PLAIN and binds a resource.
    #[track_caller]
    pub fn bind(&mut self, user: &str, password: &str, resource: &str) {
        self.authenticate(user, password);
        self.bind_resource(resource);
    }

    /// Logs in by PLAIN, and returns the stream features that follow.
    #[track_caller]
    pub fn authenticate(&mut self, user: &str, password: &str) -> String {
        self.send_plain(user, password);
        self.read_until("<success");
        self.open_stream()
    }

    /// Opens a stream and sends a password by PLAIN.
    #[track_caller]
    pub fn send_plain(&mut self, user: &str, password: &str) {
        use base64::Engine as _;
        self.send(HEADER.as_bytes());
        self.read_until("</stream:features>");
        let plain = format!("\0{user}\0{password}");
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        self.send(format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>").as_bytes());
    }

    /// Sends the stream header and a SASL2 request (XEP-0388) at once, without waiting for
    /// features.
    pub fn send_sasl2(&mut self, (mechanism, message): (&str, &[u8]), inside: &str) {
        use base64::Engine as _;
        let message = base64::engine::general_purpose::STANDARD.encode(message);
        let begin = format!("<authenticate xmlns='urn:xmpp:sasl:2' mechanism='{mechanism}'>");
        let first = format!("<initial-response>{message}</initial-response>");
        self.send(format!("{HEADER}{begin}{first}{inside}</authenticate>").as_bytes());
    }

    /// As [`Raw::send_sasl2`], with a login token (XEP-0484).
    pub fn send_fast_token(&mut self, user: &str, token: &str, inside: &str) {
        let hash = HashFunction::Sha256.hmac(token.as_bytes(), b"Initiator");
        let message = [user.as_bytes(), &[0], &hash].concat();
        self.send_sasl2(("HT-SHA-256-NONE", &message), inside);
    }

    /// Whether a login with this password succeeds.
    pub fn can_log_in(&mut self, user: &str, password: &str) -> bool {
        self.send_plain(user, password);
        self.read_more_until_any(String::new(), &["<success", "<failure"]).contains("<success")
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
        self.send(header.as_bytes());
        self.read_until("</stream:features>");
        self.bind_resource(resource);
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
        self.send(header.as_bytes());
        self.read_until("</stream:features>");
        let bare = format!("n={user},r=abcdef");
        let first = STANDARD.encode(format!("n,,{bare}"));
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let auth = format!("<auth xmlns='{sasl}' mechanism='{mechanism}'>{first}</auth>");
        self.send(auth.as_bytes());
        let received = self.read_until("</challenge>");
        let inside = received.split_once("</challenge>").expect("a challenge").0;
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
        self.send(format!("<response xmlns='{sasl}'>{last}</response>").as_bytes());
        self.read_until("</success>")
    }

    fn open_stream(&mut self) -> String {
        self.send(HEADER.as_bytes());
        self.read_until("</stream:features>")
    }

    /// Binds a resource after [`Self::authenticate`].
    pub fn bind_resource(&mut self, resource: &str) {
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        let bind = format!("<bind xmlns='{bind}'><resource>{resource}</resource></bind>");
        self.send(format!("<iq type='set' id='b'>{bind}</iq>").as_bytes());
        self.read_until("</iq>");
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
pub fn open_and_close(mut raw: Raw) -> String {
    raw.send(format!("{HEADER}</stream:stream>").as_bytes());
    raw.read_until_closed()
}

/// The first certificate in a file.
pub fn certificate(file: &std::path::Path) -> Vec<u8> {
    read_pem::<CertificateDer>(file).to_vec()
}

/// The certificate that a client gets if it sends this name in TLS (SNI).
pub fn certificate_for(node: &Node, name: &str) -> Vec<u8> {
    let tcp =
        TcpStream::connect((node.placement.host, node.ports.direct)).expect("the port is open");
    peer_certificate(tcp, Some(name))
}

/// The certificate that a client gets for a stream to this domain if it sends no name in TLS.
pub fn certificate_after_starttls(node: &Node, domain: &str) -> Vec<u8> {
    let mut raw = Raw::plain(node);
    raw.send(HEADER.replace("to='localhost'", &format!("to='{domain}'")).as_bytes());
    raw.read_until("</stream:features>");
    raw.send(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
    raw.read_until("<proceed");
    match raw {
        Raw::Plain(tcp) => peer_certificate(tcp, None),
        Raw::Tls(_) | Raw::Web(_) => panic!("the connection is not plain"),
    }
}

fn peer_certificate(tcp: TcpStream, name: Option<&str>) -> Vec<u8> {
    let mut client = config(&[], rustls::DEFAULT_VERSIONS);
    // only the certificate itself matters, not who has signed it
    client.dangerous().set_certificate_verifier(AnyCertificateVerifier::new());
    client.enable_sni = name.is_some();
    let name = ServerName::try_from(name.unwrap_or("x").to_owned()).expect("a name");
    let connection = ClientConnection::new(Arc::new(client), name).expect("TLS");
    let mut tls = StreamOwned::new(connection, tcp);
    tls.conn.complete_io(&mut tls.sock).expect("a handshake");
    let leaf = tls.conn.peer_certificates().and_then(|chain| chain.first());
    leaf.expect("a certificate").to_vec()
}

/// Received XML without the ids that archives have given to its messages (XEP-0359).
pub fn without_archive_ids(xml: &str) -> String {
    let mut parts = xml.split("<stanza-id ");
    let first = parts.next();
    first.into_iter().chain(parts.map(|part| part.split_once("/>").map_or("", |it| it.1))).collect()
}
