//! Measures how fast a phone that has lost its connection resumes its session at another node: the
//! time from opening the TCP connection until the first missed message arrives, TLS included.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use rustix::thread::{CpuSet, sched_setaffinity};
use rustls::ClientConfig;

use crate::Setup;
use crate::ejabberd::Ejabberd;
use crate::ours::Ours;
use crate::server::{CORES, Service};
use crate::support::raw::{HEADER, Raw, config, field};
use crate::table::Table;

/// Nodes of each cluster.
const NODES: usize = 2;

/// Round-trip times of the phone's network, and how often the phone resumes with each in a run:
/// without a network in between, and as in a mobile network.
const NETWORKS: [(Duration, usize); 2] = [(Duration::ZERO, 20), (Duration::from_millis(100), 4)];

/// Maximum number of chunks of data in transit through a slow network. When this number is reached,
/// the sender has to wait.
const CHUNKS_MAX: usize = 64;

/// The accounts; each password is the name.
const PHONE: &str = "phone";
const FRIEND: &str = "friend";

const SM: &str = "urn:xmpp:sm:3";
const USER_AGENT: &str = "<user-agent id='d4565fa7-4d72-4749-b3d3-740edbf87770'/>";

/// How the phone logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Login {
    /// SCRAM-SHA-1, a new stream, then XEP-0198: each step waits for the one before.
    Sasl,
    /// SASL2 with a token, which resumes the session in the same request (XEP-0388, XEP-0484).
    Token,
}

/// What the phone remembers from one connection to the next.
struct Phone {
    /// TLS settings, which contain the session tickets of earlier connections.
    tls: Arc<ClientConfig>,
    /// The salted password, with its salt.
    salted: Option<(Vec<u8>, Vec<u8>)>,
    token: String,
    /// The id of the session to resume (XEP-0198).
    previd: String,
    /// Number of stanzas that the phone has received in that session.
    handled: usize,
}

/// Runs the part `resumption`.
pub fn resumption(setup: &Setup, table: &mut Table) {
    let folder = setup.folder.path().join("resumption");
    let ours = Ours::start(setup.placements(NODES));
    let ejabberd =
        Ejabberd::start(setup.placements(NODES), &folder, &setup.write_certificate_file());
    [PHONE, FRIEND].iter().for_each(|name| ours.nodes.account(name, name));
    ejabberd.create_accounts(&[PHONE, FRIEND]);
    let services: [(&(dyn Service + Sync), &[Login]); 2] =
        [(&ours, &[Login::Sasl, Login::Token]), (&ejabberd, &[Login::Sasl])];
    // the phone and the threads that it starts run on the load generator's core
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut cores = CpuSet::new();
            cores.set(CORES[1].parse().expect("a number"));
            sched_setaffinity(None, &cores).expect("the core exists");
            for (round_trip, rounds) in NETWORKS {
                for (service, logins) in services {
                    for login in logins {
                        measure(service, *login, round_trip, rounds * setup.runs, table);
                    }
                }
            }
        });
    });
}

fn measure(
    service: &dyn Service,
    login: Login,
    round_trip: Duration,
    rounds: usize,
    table: &mut Table,
) {
    let row = format!(
        "phone resumes at another node, round trip {} ms, ms until the first message, {}",
        round_trip.as_millis(),
        match login {
            Login::Sasl => "SASL",
            Login::Token => "SASL2 with a token",
        }
    );
    let addresses = service.client_addresses(true);
    let tls = Arc::new(config(&[b"xmpp-client"], rustls::DEFAULT_VERSIONS));
    let mut friend = Raw::tls_with(addresses[0], &tls);
    friend.bind(FRIEND, FRIEND, "r");
    let (salted, token, previd) = (None, String::new(), String::new());
    let mut phone = Phone { tls, salted, token, previd, handled: 0 };
    // the first time is not counted: the phone has no TLS ticket and no salted password yet
    for round in 0..=rounds {
        phone.start_session(addresses[round % NODES], login);
        let text = format!("missed {round}");
        // the answer to the request shows that the message before it has been processed
        friend.send(
            format!(
                "<message type='chat' to='{PHONE}@localhost'><body>{text}</body></message>\
                 <iq type='get' id='sent{round}'><query xmlns='jabber:iq:roster'/></iq>"
            )
            .as_bytes(),
        );
        friend.read_until(&format!("sent{round}"));
        let address = with_delay(addresses[(round + 1) % NODES], round_trip);
        let begin = Instant::now();
        let (mut stream, received) = phone.resume(address, login);
        let elapsed = begin.elapsed();
        assert!(received.contains("<resumed") && received.contains(&text), "{login:?}: {received}");
        if round > 0 {
            table.add(&row, service.name(), &(elapsed.as_secs_f64() * 1_000.0).into());
        }
        // without the acknowledgement, the next session would get the message again
        phone.handled += count_stanzas(&received);
        let end = format!("<a xmlns='{SM}' h='{}'/></stream:stream>", phone.handled);
        stream.send(end.as_bytes());
        stream.read_until("</stream:stream>");
    }
}

impl Phone {
    /// Logs in, goes online and loses its connection.
    fn start_session(&mut self, address: SocketAddr, login: Login) {
        let mut stream = Raw::tls_with(address, &self.tls);
        let enabled = match login {
            Login::Sasl => {
                stream.bind(PHONE, PHONE, "r");
                stream.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
                stream.read_until("<enabled")
            }
            Login::Token => {
                let plain = format!("\0{PHONE}\0{PHONE}");
                let inside = format!(
                    "{USER_AGENT}<bind xmlns='urn:xmpp:bind:0'><enable xmlns='{SM}' resume='true'/>\
                     </bind><request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-NONE'/>"
                );
                stream.send_sasl2(("PLAIN", plain.as_bytes()), &inside);
                let success = stream.read_until("</success>");
                self.token = attribute(&success, "<token", "token");
                success
            }
        };
        self.previd = attribute(&enabled, "<enabled", "id");
        stream.send(b"<presence/>");
        self.handled = count_stanzas(&stream.read_until("<presence"));
    }

    /// Resumes the session. Returns the stream, and what was received until the end of the first
    /// message.
    fn resume(&mut self, address: SocketAddr, login: Login) -> (Raw, String) {
        let mut stream = Raw::tls_with(address, &self.tls);
        let resume =
            format!("<resume xmlns='{SM}' previd='{}' h='{}'/>", self.previd, self.handled);
        match login {
            Login::Sasl => {
                self.authenticate(&mut stream);
                stream.send(HEADER.as_bytes());
                stream.read_until("</stream:features>");
                stream.send(resume.as_bytes());
            }
            Login::Token => {
                let inside = format!("{USER_AGENT}<fast xmlns='urn:xmpp:fast:0'/>{resume}");
                stream.send_fast_token(PHONE, &self.token, &inside);
            }
        }
        let received = stream.read_until("</message>");
        (stream, received)
    }

    /// Authenticates with SCRAM-SHA-1 (RFC 5802 §3), for which both servers store keys.
    fn authenticate(&mut self, stream: &mut Raw) {
        let hash = HashFunction::Sha1;
        let (bare, challenge) = stream.challenge(HEADER, PHONE, "SCRAM-SHA-1");
        let salt = STANDARD.decode(field(&challenge, "s=")).expect("Base64");
        let (_, salted) = match self.salted.take().filter(|(cached, _)| *cached == salt) {
            Some(cached) => self.salted.insert(cached),
            None => {
                let iterations = field(&challenge, "i=").parse().expect("a number");
                let salted = hash.pbkdf2(PHONE.as_bytes(), &salt, iterations);
                self.salted.insert((salt, salted))
            }
        };
        let received = stream.prove(hash, salted, &bare, &challenge);
        assert!(received.contains("<success"), "the login is refused: {received}");
    }
}

fn count_stanzas(text: &str) -> usize {
    ["<presence", "<message", "<iq"].iter().map(|stanza| text.matches(stanza).count()).sum()
}

/// An attribute of the first element that begins with `tag`.
fn attribute(text: &str, tag: &str, name: &str) -> String {
    let element = text.split(tag).nth(1).and_then(|rest| rest.split('>').next());
    let value = element.and_then(|element| element.split(&format!(" {name}='")).nth(1));
    value.and_then(|value| value.split('\'').next()).expect("the attribute").to_owned()
}

/// Returns an address that leads to `server` through a network with this round-trip time, for one
/// connection.
fn with_delay(server: SocketAddr, round_trip: Duration) -> SocketAddr {
    if round_trip.is_zero() {
        return server;
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        let (phone, _) = listener.accept().expect("a connection");
        let server = TcpStream::connect(server).expect("the server listens");
        let copy = |tcp: &TcpStream| {
            tcp.set_nodelay(true).expect("a socket");
            tcp.try_clone().expect("a socket")
        };
        // TCP's own handshake takes a round trip before the phone can send anything
        forward(copy(&phone), copy(&server), round_trip / 2, round_trip);
        forward(server, phone, round_trip / 2, Duration::ZERO);
    });
    address
}

/// Forwards data in one direction, each chunk after `delay`. Data that is sent before `handshake`
/// has passed since the start counts as sent at that time.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration, handshake: Duration) {
    let (chunk_sender, chunk_receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let connected = Instant::now() + handshake;
    thread::spawn(move || {
        let mut buffer = [0; 65_536];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let due = Instant::now().max(connected) + delay;
            if chunk_sender.send((due, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in chunk_receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                return;
            }
        }
        // it may be closed already
        let _ = to.shutdown(Shutdown::Write);
    });
}
