//! An XMPP client. It connects, logs in and binds a resource, then reads and writes stanzas.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru::net::socket::Socket;
use jabiru::sasl::hash::HashFunction;
use jabiru_host::net::TcpStream;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, NamedGroup};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::scan;
use crate::{Mechanism, Target, Tls};

/// Time limit for a login, and for an answer of the server.
pub const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);

/// The local ports from which clients connect if they use several addresses (`--sources`). They are below
/// those that Linux assigns, because it assigns no port that is bound at any address: a server on the same
/// machine would have few left for its own connections.
const PORTS: Range<u16> = 10_000..32_768;

/// Maximum number of local ports that are tried for one connection.
const PORT_ATTEMPTS_MAX: u32 = 1_000;

/// The next local port. The first one is random, because the ports of the previous run may still be
/// in the state TIME-WAIT.
static NEXT_PORT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));

const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";
const BIND: &str = "urn:ietf:params:xml:ns:xmpp-bind";

/// A client with its connection.
#[derive(Debug)]
pub struct Client {
    pub socket: Socket,
    /// Bytes that were received but not processed yet.
    pub buffer: BytesMut,
    /// The full JID.
    pub jid: String,
    /// Whether stream management (XEP-0198) is on.
    pub is_managed: bool,
}

/// Connects clients. Contains the settings and caches that they share.
#[derive(Clone)]
pub struct Dialer {
    pub target: Target,
    tls: Arc<ClientConfig>,
    /// With `--resume`: the TLS settings of each session, which contain its session tickets.
    session_tls: Arc<Mutex<HashMap<usize, Arc<ClientConfig>>>>,
    /// Salted passwords, by password and salt.
    salted: SaltedPasswords,
}

/// Cache of salted passwords, by password and salt. RFC 5802 §3 allows clients to store them.
/// Without this cache, one core would compute the passwords of thousands of clients.
type SaltedPasswords = Arc<Mutex<HashMap<(String, Vec<u8>), Vec<u8>>>>;

/// Lists P-384 last, as OpenSSL does. rustls lists it before X25519, so a server that lacks the post-quantum key
/// exchange would choose it, and would look slower than it is with real clients.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(jabiru_net::crypto::provider());
    provider.kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    Arc::new(provider)
}

impl Dialer {
    pub fn new(target: &Target) -> anyhow::Result<Dialer> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(AnyCertificateVerifier::new())
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        if target.tls == Tls::Direct {
            config.alpn_protocols = vec![b"xmpp-client".to_vec()];
        }
        let (target, session_tls) = (target.clone(), Arc::default());
        Ok(Dialer { target, tls: Arc::new(config), session_tls, salted: Arc::default() })
    }

    /// The TLS settings of a session. With `--resume`, they contain the tickets from its earlier
    /// connections.
    fn tls_of(&self, number: usize) -> Arc<ClientConfig> {
        if !self.target.resume {
            return Arc::clone(&self.tls);
        }
        let mut session_tls = self.session_tls.lock().unwrap_or_else(PoisonError::into_inner);
        let new_config = || {
            let mut config = ClientConfig::clone(&self.tls);
            config.resumption = Resumption::in_memory_sessions(1);
            Arc::new(config)
        };
        Arc::clone(session_tls.entry(number).or_insert_with(new_config))
    }

    /// The username of a session's account.
    pub fn user(&self, number: usize) -> String {
        format!("load{}", self.target.first + number / self.target.resources.max(1))
    }

    /// The password of an account. It is not equal to the username, because servers may refuse such a
    /// password.
    fn password(&self, user: &str) -> String {
        self.target.password.clone().unwrap_or_else(|| format!("pw-{user}"))
    }

    /// The full JID of a session.
    pub fn jid(&self, number: usize) -> String {
        format!("{}@{}/r{number}", self.user(number), self.target.domain)
    }

    /// Connects a session to one of the servers, which are used in turn. `failed`: the number of
    /// failed attempts. After each, the next server is used.
    pub async fn dial(&self, number: usize, failed: usize) -> anyhow::Result<TcpStream> {
        let servers = &self.target.server;
        let server = servers[(number + failed) % servers.len()];
        let tcp = connect(server, self.target.sources, number).await;
        let tcp = tcp.with_context(|| format!("{server} does not answer"))?;
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }

    /// Logs in and binds a resource.
    pub async fn login(&self, number: usize) -> anyhow::Result<Client> {
        self.login_after(number, 0).await
    }

    /// Like [`Self::login`], after `failed` failed attempts. After each, the next server is used.
    pub async fn login_after(&self, number: usize, failed: usize) -> anyhow::Result<Client> {
        let login = async {
            let mut client = self.authenticate(number, failed).await?;
            self.bind(&mut client, number).await?;
            anyhow::Ok(client)
        };
        let user = self.user(number);
        timeout(RESPONSE_TIME_MAX, login).await.context("a login takes too long")?.context(user)
    }

    /// Like [`Self::login_after`], without binding a resource.
    pub async fn authenticate(&self, number: usize, failed: usize) -> anyhow::Result<Client> {
        let mut client = self.connect_and_open(number, failed).await?;
        let user = self.user(number);
        let password = self.password(&user);
        match self.target.mechanism {
            Mechanism::Plain => client.authenticate_plain(&user, &password).await?,
            Mechanism::Scram1 => {
                let mechanism = (HashFunction::Sha1, "SCRAM-SHA-1");
                client.authenticate_scram(mechanism, &user, &password, &self.salted).await?;
            }
            Mechanism::Scram256 => {
                let mechanism = (HashFunction::Sha256, "SCRAM-SHA-256");
                client.authenticate_scram(mechanism, &user, &password, &self.salted).await?;
            }
        }
        client.open(&self.target.domain).await?;
        Ok(client)
    }

    /// Binds the resource of a session.
    pub async fn bind(&self, client: &mut Client, number: usize) -> anyhow::Result<()> {
        let bind = format!("<bind xmlns='{BIND}'><resource>r{number}</resource></bind>");
        client.send(&format!("<iq type='set' id='bind'>{bind}</iq>")).await?;
        client.read_until("iq").await?;
        client.jid = self.jid(number);
        Ok(())
    }

    /// Creates the account of a session. It is no error if the account exists already.
    pub async fn register(&self, number: usize) -> anyhow::Result<()> {
        let mut client = self.connect_and_open(number, 0).await?;
        let user = self.user(number);
        let password = self.password(&user);
        let form = format!("<username>{user}</username><password>{password}</password>");
        let query = format!("<query xmlns='jabber:iq:register'>{form}</query>");
        client.send(&format!("<iq type='set' id='reg'>{query}</iq>")).await?;
        let answer = client.read_until("iq").await?;
        if !answer.contains("result") && !answer.contains("conflict") {
            bail!("{user} cannot be registered: {answer}");
        }
        client.send("</stream:stream>").await
    }

    /// Connects to a server, starts TLS if `--tls` says so, and opens a stream.
    async fn connect_and_open(&self, number: usize, failed: usize) -> anyhow::Result<Client> {
        let tcp = self.dial(number, failed).await?;
        let domain = &self.target.domain;
        let socket = match self.target.tls {
            Tls::None => Socket::Plain(tcp),
            Tls::Direct => self.start_tls(number, tcp).await?,
            Tls::Starttls => {
                let mut client = Client::new(Socket::Plain(tcp));
                client.open(domain).await?;
                client.send("<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>").await?;
                client.read_until("proceed").await?;
                match client.socket {
                    Socket::Plain(tcp) => self.start_tls(number, tcp).await?,
                    Socket::Tls(_) | Socket::WebSocket(_) | Socket::InProcess(_) => {
                        bail!("it was TLS before")
                    }
                }
            }
        };
        let mut client = Client::new(socket);
        client.open(domain).await?;
        Ok(client)
    }

    async fn start_tls(&self, number: usize, tcp: TcpStream) -> anyhow::Result<Socket> {
        let name = ServerName::try_from(self.target.domain.clone())?;
        let tls = TlsConnector::from(self.tls_of(number));
        Ok(Socket::Tls(Box::new(tls.connect(name, tcp).await?.into())))
    }
}

/// Connects from one of `sources` loopback addresses. Also chooses the local port, because the
/// kernel needs 10 ms to find one if half of the ports of an address are in use or in the state
/// TIME-WAIT.
async fn connect(server: SocketAddr, sources: u8, number: usize) -> io::Result<TcpStream> {
    if sources <= 1 {
        return TcpStream::connect(server).await;
    }
    let address = Ipv4Addr::new(127, 0, 1, 1 + (number % usize::from(sources)) as u8);
    let mut attempts = 0;
    loop {
        let port = PORTS.start + NEXT_PORT.fetch_add(1, Ordering::Relaxed) % PORTS.len() as u16;
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        let bound = socket.bind((address, port).into());
        let connected = match bound {
            Ok(()) => socket.connect(server).await.map(TcpStream::from),
            Err(error) => Err(error),
        };
        attempts += 1;
        match connected {
            Err(error) if is_port_in_use(&error) && attempts < PORT_ATTEMPTS_MAX => {}
            connected => return connected,
        }
    }
}

fn is_port_in_use(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}

impl Client {
    pub fn new(socket: Socket) -> Client {
        Client { socket, buffer: BytesMut::new(), jid: String::new(), is_managed: false }
    }

    pub async fn send(&mut self, xml: &str) -> anyhow::Result<()> {
        self.socket.write_all(xml.as_bytes()).await?;
        self.socket.flush().await?;
        Ok(())
    }

    /// Reads more bytes into the buffer. Fails at the end of the stream.
    pub async fn read(&mut self) -> anyhow::Result<()> {
        self.buffer.reserve(4096);
        match self.socket.read_buf(&mut self.buffer).await? {
            0 => bail!("the server has closed the stream"),
            _ => Ok(()),
        }
    }

    /// Returns the next stanza with this name, and drops those before it. Fails if the server
    /// reports an error.
    pub async fn read_until(&mut self, name: &str) -> anyhow::Result<String> {
        self.read_until_any(&[name]).await
    }

    /// Like [`Self::read_until`], for a stanza with one of these names.
    pub async fn read_until_any(&mut self, names: &[&str]) -> anyhow::Result<String> {
        loop {
            while let Some((element, end)) = scan::next(&self.buffer) {
                let is_match = names.iter().any(|name| element.is(name));
                let is_error = element.is("failure") || element.is("stream:error");
                let text = String::from_utf8_lossy(element.text).into_owned();
                let _ = self.buffer.split_to(end);
                if is_match {
                    return Ok(text);
                }
                if is_error {
                    bail!("{text}");
                }
            }
            self.read().await?;
        }
    }

    /// Turns stream management on (XEP-0198).
    pub async fn enable_stream_management(&mut self, is_resumable: bool) -> anyhow::Result<()> {
        self.send(&format!("<enable xmlns='urn:xmpp:sm:3' resume='{is_resumable}'/>")).await?;
        self.read_until("enabled").await?;
        self.is_managed = true;
        Ok(())
    }

    async fn open(&mut self, domain: &str) -> anyhow::Result<()> {
        self.send(&format!(
            "<?xml version='1.0'?><stream:stream to='{domain}' version='1.0' \
             xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams'>"
        ))
        .await?;
        self.read_until("stream:features").await.map(drop)
    }

    async fn authenticate_plain(&mut self, user: &str, password: &str) -> anyhow::Result<()> {
        let response = STANDARD.encode(format!("\0{user}\0{password}"));
        self.send(&format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{response}</auth>")).await?;
        self.read_until("success").await.map(drop)
    }

    async fn authenticate_scram(
        &mut self,
        (hash, name): (HashFunction, &str),
        user: &str,
        password: &str,
        cache: &SaltedPasswords,
    ) -> anyhow::Result<()> {
        let nonce = STANDARD.encode(rand::random::<[u8; 18]>());
        let bare = format!("n={user},r={nonce}");
        let first = STANDARD.encode(format!("n,,{bare}"));
        self.send(&format!("<auth xmlns='{SASL}' mechanism='{name}'>{first}</auth>")).await?;
        let challenge = self.read_until("challenge").await?;
        let inside = challenge.split('>').nth(1).and_then(|rest| rest.split('<').next());
        let challenge = String::from_utf8(STANDARD.decode(inside.unwrap_or_default())?)?;
        let field = |name: &str| {
            let found = challenge.split(',').find_map(|field| field.strip_prefix(name));
            found.with_context(|| format!("no {name} in the challenge"))
        };
        let salt = STANDARD.decode(field("s=")?)?;
        let iterations = field("i=")?.parse()?;
        let key = (password.to_owned(), salt);
        let cached = cache.lock().unwrap_or_else(PoisonError::into_inner).get(&key).cloned();
        let salted = cached.unwrap_or_else(|| {
            let salted = hash.pbkdf2(password.as_bytes(), &key.1, iterations);
            cache.lock().unwrap_or_else(PoisonError::into_inner).insert(key, salted.clone());
            salted
        });
        let client_key = hash.hmac(&salted, b"Client Key");
        let without_proof = format!("c=biws,r={}", field("r=")?);
        let signed = format!("{bare},{challenge},{without_proof}");
        let signature = hash.hmac(&hash.digest(&client_key), signed.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        let last = STANDARD.encode(format!("{without_proof},p={}", STANDARD.encode(proof)));
        self.send(&format!("<response xmlns='{SASL}'>{last}</response>")).await?;
        self.read_until("success").await.map(drop)
    }
}
