//! A client that sends requests, answers those of the server, and connects to another node when its
//! own is killed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use jabiru::xml::element::Element;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::limits::Limits;

use crate::support::raw::Raw;
use crate::support::{Node, STEP_TIME_MAX};

const CLIENT: &str = "jabber:client";
const ROSTER: &str = "jabber:iq:roster";

/// The connection is lost.
#[derive(Debug)]
pub struct Disconnected;

/// A contact as the roster shows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RosterItem {
    pub name: String,
    pub groups: BTreeSet<String>,
    pub subscription: String,
    pub is_pending_out: bool,
    pub is_approved: bool,
}

pub type Roster = BTreeMap<String, RosterItem>;

pub struct RosterClient {
    pub jid: String,
    user: String,
    raw: Raw,
    framer: Framer,
    buffer: BytesMut,
    responses: VecDeque<Element>,
    request_count: u64,
}

impl RosterClient {
    pub fn log_in(node: &Node, user: &str) -> RosterClient {
        let (raw, framer) = connect(node, user);
        let jid = format!("{user}@localhost");
        let (buffer, responses) = (BytesMut::new(), VecDeque::new());
        RosterClient { jid, user: user.into(), raw, framer, buffer, responses, request_count: 0 }
    }

    /// Logs in again at this node.
    pub fn reconnect(&mut self, node: &Node) {
        (self.raw, self.framer) = connect(node, &self.user);
        self.buffer.clear();
        self.responses.clear();
    }

    pub fn send(&mut self, xml: &str) {
        self.raw.send(xml.as_bytes());
    }

    /// Sends a request to the client's own account, and returns the response.
    pub fn request(&mut self, kind: &str, payload: &str) -> Result<Element, Disconnected> {
        self.request_count += 1;
        let id = format!("ask{}", self.request_count);
        self.send(&format!("<iq type='{kind}' id='{id}'>{payload}</iq>"));
        let begin = Instant::now();
        loop {
            while let Some(response) = self.responses.pop_front() {
                if response.attribute("id") == Some(&id) {
                    return Ok(response);
                }
            }
            assert!(begin.elapsed() < STEP_TIME_MAX, "{}: no response to {payload}", self.jid);
            self.read()?;
        }
    }

    pub fn roster(&mut self) -> Result<Roster, Disconnected> {
        let response = self.request("get", &format!("<query xmlns='{ROSTER}'/>"))?;
        let query = response.find("query", ROSTER).expect("a roster");
        Ok(query.elements().map(parse_item).collect())
    }

    fn read(&mut self) -> Result<(), Disconnected> {
        let Raw::Tls(tls) = &mut self.raw else { panic!("the connection does not use TLS") };
        tls.get_ref().set_read_timeout(Some(Duration::from_millis(200))).expect("a timeout");
        let mut chunk = [0; 16_384];
        match tls.read(&mut chunk) {
            Ok(0) => return Err(Disconnected),
            Ok(count) => self.buffer.extend_from_slice(&chunk[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => return Err(Disconnected),
        }
        while let Some(frame) = self.framer.next(&mut self.buffer).expect("XML") {
            let Frame::Element(raw) = frame else { return Err(Disconnected) };
            let stanza = Element::parse(&raw.bytes, CLIENT).expect("an element");
            let kind = stanza.attribute("type").unwrap_or_default();
            match (stanza.name.as_str(), kind) {
                ("iq", "result" | "error") => self.responses.push_back(stanza),
                ("iq", _) => {
                    let id = stanza.attribute("id").unwrap_or_default().to_owned();
                    self.send(&format!("<iq type='result' id='{id}'/>"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn connect(node: &Node, user: &str) -> (Raw, Framer) {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", "model");
    raw.send(b"<presence/>");
    (raw, Framer::inside(Limits::client()))
}

fn parse_item(item: &Element) -> (String, RosterItem) {
    let attribute = |name| item.attribute(name).unwrap_or_default().to_owned();
    let parsed = RosterItem {
        name: attribute("name"),
        groups: item.elements().map(Element::own_text).collect(),
        subscription: attribute("subscription"),
        is_pending_out: attribute("ask") == "subscribe",
        is_approved: attribute("approved") == "true",
    };
    (attribute("jid"), parsed)
}
