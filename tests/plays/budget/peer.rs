//! The sender of a request: a client, a component or another server, on one of their ports.

use jabiru::xml::limits::Limits;

use super::world::{GATEWAY, PASSWORD, REMOTE, World};
use crate::servers::initiator::{self, Initiator, SASL};
use crate::support::STEP_TIME_MAX;
use crate::support::component::{self, Component};
use crate::support::raw::{HEADER, Raw};

/// A way into the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Tcp,
    WebSocket,
    Bosh,
    Component,
    Server,
}

pub const PORTS: [Port; 5] =
    [Port::Tcp, Port::WebSocket, Port::Bosh, Port::Component, Port::Server];

/// How far a stream has come when the request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The request takes the place of the stream header. For BOSH, its session does not exist.
    Unopened,
    BeforeLogin,
    AfterLogin,
}

impl Port {
    /// The default limits of this port.
    pub fn limits(self, phase: Phase) -> Limits {
        match (self, phase) {
            (_, Phase::Unopened | Phase::BeforeLogin) => Limits::unauthenticated(),
            (Port::Component | Port::Server, _) => {
                Limits { stanza_bytes_max: 512 << 10, ..Limits::client() }
            }
            _ => Limits::client(),
        }
    }

    /// The address that the peer writes into its stanzas. Clients write none.
    pub fn sender(self) -> Option<String> {
        match self {
            Port::Component => Some(format!("romeo@{GATEWAY}/x")),
            Port::Server => Some(format!("romeo@{REMOTE}/x")),
            Port::Tcp | Port::WebSocket | Port::Bosh => None,
        }
    }
}

enum Link {
    Stream(Raw),
    Bosh { port: u16, sid: String, rid: u64 },
}

/// An open connection, or a BOSH session.
pub struct Peer {
    link: Link,
    /// The attribute `from` of its stanzas, or nothing.
    pub from: String,
    /// The domain that it is connected to.
    domain: String,
    pings: usize,
}

impl Peer {
    /// Connects to `domain`, up to `phase`. Clients log in as `user`.
    pub fn open(world: &World, (port, phase): (Port, Phase), user: &str, domain: &str) -> Peer {
        let node = world.node();
        let link = match port {
            Port::Tcp => Link::Stream(client_stream(Raw::direct(node), phase, user)),
            Port::WebSocket => Link::Stream(client_stream(Raw::web(node), phase, user)),
            Port::Bosh => bosh_session(node.ports.web, phase, user),
            Port::Component => Link::Stream(component_stream(world, phase)),
            Port::Server => Link::Stream(server_stream(world, phase, domain)),
        };
        let from = port.sender().map(|from| format!(" from='{from}'")).unwrap_or_default();
        Peer { link, from, domain: domain.to_owned(), pings: 0 }
    }

    /// Logs in by TCP.
    pub fn client(world: &World, user: &str) -> Peer {
        Peer::open(world, (Port::Tcp, Phase::AfterLogin), user, "localhost")
    }

    /// Sends stanzas and a ping. Returns what arrives until the ping is answered or the stream ends.
    pub fn exchange(&mut self, stanzas: &str) -> String {
        self.pings += 1;
        let (Peer { from, domain, .. }, id) = (&*self, format!("ping-{}-", self.pings));
        let ping = format!(
            "<iq type='get' id='{id}' to='{domain}'{from}><ping xmlns='urn:xmpp:ping'/></iq>"
        );
        self.link.exchange("", &[stanzas, &ping].concat(), &id)
    }

    /// Returns what arrives up to `end`, or until the stream ends.
    pub fn read_until(&mut self, end: &str) -> String {
        self.link.exchange("", "", end)
    }

    /// Sends an IQ set, waits for its answer, and returns whether that is a result.
    pub fn set(&mut self, to: &str, payload: &str) -> bool {
        self.set_all(to, [payload.to_owned()])
    }

    /// As [`Peer::set`], for several requests. Returns whether none has failed.
    pub fn set_all(&mut self, to: &str, payloads: impl IntoIterator<Item = String>) -> bool {
        let payloads: Vec<String> = payloads.into_iter().collect();
        // the queue of an account has a limit
        payloads.chunks(25).all(|chunk| {
            let requests = chunk.iter().enumerate().map(|(number, payload)| {
                format!("<iq type='set' id='set-{number}-' to='{to}'>{payload}</iq>")
            });
            let last = format!("id='set-{}-' type='", chunk.len() - 1);
            let received = self.link.exchange("", &requests.collect::<String>(), &last);
            received.contains(&last) && !received.contains("-' type='error'")
        })
    }

    /// Sends text, ends the stream, and returns what arrives until the node has closed it.
    pub fn close(mut self, text: &str) -> String {
        match &mut self.link {
            Link::Stream(raw) => {
                raw.send([text, "</stream:stream>"].concat().as_bytes());
                raw.read_until_closed()
            }
            Link::Bosh { .. } => self.link.exchange("type='terminate'", text, "<body"),
        }
    }
}

impl Link {
    /// Sends text, and reads until `end` has arrived or the stream has ended. `attributes` are for
    /// the `<body/>` of BOSH.
    fn exchange(&mut self, attributes: &str, text: &str, end: &str) -> String {
        match self {
            Link::Stream(raw) => {
                raw.send(text.as_bytes());
                raw.read_until_or_closed(end)
            }
            Link::Bosh { port, sid, rid } => {
                *rid += 1;
                let received = post(*port, &format!("rid='{rid}' sid='{sid}' {attributes}"), text);
                match received.contains(end) || received.contains("type='terminate'") {
                    true => received,
                    false => received + &self.exchange("", "", end),
                }
            }
        }
    }
}

fn client_stream(mut raw: Raw, phase: Phase, user: &str) -> Raw {
    match phase {
        Phase::Unopened => {}
        Phase::BeforeLogin => {
            raw.send(HEADER.as_bytes());
            raw.read_until("</stream:features>");
        }
        Phase::AfterLogin => raw.bind(user, PASSWORD, "x"),
    }
    raw
}

fn component_stream(world: &World, phase: Phase) -> Raw {
    let mut component = Component::connect(world.node());
    if phase != Phase::Unopened {
        component.send(&component::header(GATEWAY));
    }
    if phase == Phase::AfterLogin {
        component.prove(PASSWORD);
        component.read_until("<handshake/>");
    }
    let tcp = component.tcp().try_clone().expect("a socket");
    tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
    Raw::Plain(tcp)
}

/// A stream of another server that also carries the answers (XEP-0288).
fn server_stream(world: &World, phase: Phase, domain: &str) -> Raw {
    let mut initiator = match phase {
        Phase::Unopened => Initiator::plain(world.s2s_port),
        _ => Initiator::secured(world.s2s_port, Some(&world.remote_tls), REMOTE, domain).0,
    };
    if phase == Phase::AfterLogin {
        initiator.send("<bidi xmlns='urn:xmpp:bidi'/>");
        initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>=</auth>"));
        initiator.read_until("<success");
        initiator.send(&initiator::header(REMOTE, domain));
        initiator.read_until("</stream:features>");
    }
    match initiator {
        Initiator::Plain(tcp) => Raw::Plain(tcp),
        Initiator::Tls(tls) => Raw::Tls(tls),
    }
}

fn bosh_session(port: u16, phase: Phase, user: &str) -> Link {
    use base64::Engine as _;
    if phase == Phase::Unopened {
        return Link::Bosh { port, sid: "invented".into(), rid: 1 };
    }
    let first = post(port, "rid='1' to='localhost' wait='50' hold='1' xmpp:version='1.0'", "");
    let sid = first.split(" sid='").nth(1).and_then(|rest| rest.split('\'').next());
    let mut link = Link::Bosh { port, sid: sid.expect("a session").to_owned(), rid: 1 };
    if phase == Phase::AfterLogin {
        let plain =
            base64::engine::general_purpose::STANDARD.encode(format!("\0{user}\0{PASSWORD}"));
        let auth = format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{plain}</auth>");
        link.exchange("", &auth, "<success");
        link.exchange("xmpp:restart='true'", "", "xmpp-bind");
        let bind = "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>x</resource></bind>";
        let bound = link.exchange("", &format!("<iq type='set' id='b'>{bind}</iq>"), "</jid>");
        assert!(bound.contains("</jid>"), "{bound}");
    }
    link
}

/// Sends one request of BOSH, and returns the response.
fn post(port: u16, attributes: &str, payload: &str) -> String {
    let body = format!(
        "<body xmlns='http://jabber.org/protocol/httpbind' xmlns:xmpp='urn:xmpp:xbosh' \
         {attributes}>{payload}</body>"
    );
    let head = "POST /http-bind HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
    let mut https = Raw::https(port);
    https.send(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes());
    let response = https.read_until_closed();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    response
}
