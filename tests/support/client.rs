//! Clients of tokio-xmpp, which share no code with the server.

use std::time::Duration;

use futures::StreamExt;
use tokio_xmpp::Stanza;
use tokio_xmpp::connect::{DirectTlsServerConnector, DnsConfig, StartTlsServerConnector};
use tokio_xmpp::jid::Jid;
use tokio_xmpp::parsers::message::{Id, Lang, Message, MessageType};
use tokio_xmpp::parsers::presence::{Presence, Type};
use tokio_xmpp::stanzastream::{Event, StanzaStage, StanzaState, StanzaStream, StreamEvent};
use tokio_xmpp::xmlstream::Timeouts;

use super::{DOMAIN, Node, STEP_TIME_MAX};

/// How many stanzas may wait in each direction.
const QUEUE_DEPTH: usize = 16;

/// A client that is online. It uses the stream of tokio-xmpp, not its `Client`: that one can miss a
/// stanza that arrives while it sends another one, and then receives nothing more.
pub struct XmppClient {
    stream: StanzaStream,
    pub jid: Jid,
}

/// How a client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    StartTls,
    Direct,
}

pub fn address(user: &str, resource: &str) -> Jid {
    Jid::new(&format!("{user}@{DOMAIN}/{resource}")).expect("an address")
}

fn timeouts() -> Timeouts {
    Timeouts { read_timeout: Duration::from_secs(60), response_timeout: Duration::from_secs(60) }
}

/// Connects and logs in.
fn connect(
    node: &Node,
    tls_mode: TlsMode,
    user: &str,
    resource: &str,
    password: &str,
) -> StanzaStream {
    super::require_real_host("tokio-xmpp");
    let (jid, password) = (address(user, resource), password.to_owned());
    match tls_mode {
        TlsMode::StartTls => {
            let addr = format!("{}:{}", node.placement.host, node.ports.plain);
            let connector = StartTlsServerConnector(DnsConfig::Addr { addr });
            StanzaStream::new_c2s(connector, jid, password, timeouts(), QUEUE_DEPTH)
        }
        TlsMode::Direct => {
            let addr = format!("{}:{}", node.placement.host, node.ports.direct);
            let connector = DirectTlsServerConnector(DnsConfig::Addr { addr });
            StanzaStream::new_c2s(connector, jid, password, timeouts(), QUEUE_DEPTH)
        }
    }
}

impl XmppClient {
    /// Logs in and becomes available.
    pub async fn online(
        node: &Node,
        tls_mode: TlsMode,
        user: &str,
        resource: &str,
        password: &str,
    ) -> XmppClient {
        let mut stream = connect(node, tls_mode, user, resource, password);
        let online = async {
            loop {
                match stream.next().await {
                    Some(Event::Stream(StreamEvent::Reset { bound_jid, .. })) => return bound_jid,
                    Some(_) => {}
                    None => panic!("{user}: the client has ended"),
                }
            }
        };
        let jid = tokio::time::timeout(STEP_TIME_MAX, online).await.expect("online in time");
        let mut client = XmppClient { stream, jid };
        client.send(Presence::new(Type::None).into()).await;
        client
    }

    pub async fn send(&mut self, stanza: Stanza) {
        let mut token = self.stream.send(Box::new(stanza)).await;
        let state = token.wait_for(StanzaStage::Sent).await;
        let is_sent = matches!(state, Some(StanzaState::Sent { .. } | StanzaState::Acked { .. }));
        assert!(is_sent, "{}: {state:?}", self.jid);
    }

    /// Sends a chat message whose id is its text.
    pub async fn send_chat(&mut self, to: &Jid, text: &str) {
        let mut message = Message::new(Some(to.clone()));
        message.type_ = MessageType::Chat;
        message.id = Some(Id(text.to_owned()));
        message.bodies.insert(Lang::from(String::new()), text.to_owned());
        self.send(message.into()).await;
    }

    /// The next message.
    pub async fn message(&mut self) -> Message {
        let next = async {
            loop {
                match self.stream.next().await {
                    Some(Event::Stanza(Stanza::Message(message))) => return message,
                    Some(_) => {}
                    None => panic!("{}: the client has ended", self.jid),
                }
            }
        };
        tokio::time::timeout(STEP_TIME_MAX, next).await.expect("a message in time")
    }

    /// The sender and the text of the next message.
    pub async fn next_chat(&mut self) -> (Jid, String) {
        let message = self.message().await;
        let text = message.bodies.values().next().cloned().unwrap_or_default();
        (message.from.expect("the server sets `from`"), text)
    }
}
