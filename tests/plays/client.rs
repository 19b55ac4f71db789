//! A client that a scenario controls. It keeps what it receives, in order, until the scenario
//! expects it.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::tree::{HEADER, Item, Reader, Tree};
use crate::support::raw::Raw;
use crate::support::{Node, STEP_TIME_MAX};

const ROSTER: &str = "jabber:iq:roster";
const BLOCKING: &str = "urn:xmpp:blocking";
const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";
const STREAMS: &str = "http://etherx.jabber.org/streams";
const STREAM_ERRORS: &str = "urn:ietf:params:xml:ns:xmpp-streams";

/// Prefix of the ids of requests that are not part of the scenario.
const OWN_ID_PREFIX: &str = "play-";

/// A request that changes nothing. A node answers it after a barrier with all other nodes, when it
/// has written the rows that have reached it.
pub const CATCH_UP: &str = "<iq type='get' id='play-catch-up' to='pubsub.localhost'>\
    <pubsub xmlns='http://jabber.org/protocol/pubsub'><affiliations/></pubsub></iq>";

pub struct Client {
    raw: Raw,
    reader: Reader,
    /// Stanzas that were received and that the scenario has not expected yet.
    pub received: VecDeque<Tree>,
    /// The last stream features.
    pub features: Option<Tree>,
    /// Answers to requests of the test program.
    answers: VecDeque<Tree>,
    /// Whether the server has closed the stream or the connection.
    pub is_closed: bool,
    request_count: u64,
    /// Whether it has bound a resource, so that it can send requests.
    pub is_bound: bool,
    /// Whether it has said that it is inactive (XEP-0352). An answer would bring what is held back.
    pub is_inactive: bool,
    unmap: Unmap,
}

/// How a client connects to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Direct,
    Web,
}

/// Replaces the addresses on the server by those in the scenario.
pub type Unmap = Box<dyn Fn(&str) -> String + Send>;

/// Why a step failed.
pub type StepError = String;

impl Client {
    /// Opens a stream, and waits for its features.
    pub fn open(node: &Node, transport: Transport, unmap: Unmap) -> Result<Client, StepError> {
        let mut client = Client {
            raw: match transport {
                Transport::Direct => Raw::direct(node),
                Transport::Web => Raw::web(node),
            },
            reader: Reader::new(),
            received: VecDeque::new(),
            features: None,
            answers: VecDeque::new(),
            is_closed: false,
            request_count: 0,
            is_bound: false,
            is_inactive: false,
            unmap,
        };
        client.open_stream()?;
        Ok(client)
    }

    /// Sends a stream header, also after authentication.
    fn open_stream(&mut self) -> Result<(), StepError> {
        self.reader = Reader::new();
        self.features = None;
        self.raw.send(HEADER.as_bytes());
        self.wait_for("features", |client| client.features.is_some().then_some(()))
    }

    /// Authenticates. Returns the SASL condition if the server refuses.
    pub fn authenticate(
        &mut self,
        user: &str,
        password: &str,
    ) -> Result<Result<(), String>, StepError> {
        let plain = STANDARD.encode(format!("\0{user}\0{password}"));
        self.send(&format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{plain}</auth>"));
        let outcome = self.wait_for("the outcome of SASL", |client| {
            let index = client.received.iter().position(|tree| tree.name.0 == SASL)?;
            client.received.remove(index)
        })?;
        if outcome.is("success") {
            self.open_stream()?;
            return Ok(Ok(()));
        }
        let condition = outcome.children.first().map(|child| child.name.1.clone());
        Ok(Err(condition.unwrap_or_default()))
    }

    pub fn bind(&mut self, resource: &str) -> Result<(), StepError> {
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        let answer = self.request(&format!(
            "<iq type='set' id='{OWN_ID_PREFIX}bind'><bind xmlns='{bind}'>\
             <resource>{resource}</resource></bind></iq>"
        ))?;
        match answer.attribute("type") {
            Some("result") => {
                self.is_bound = true;
                Ok(())
            }
            _ => Err(format!("cannot bind: {answer}")),
        }
    }

    pub fn send(&mut self, xml: &str) {
        self.raw.send(xml.as_bytes());
    }

    /// Sends a request that is not part of the scenario, and waits for the answer.
    pub fn request(&mut self, xml: &str) -> Result<Tree, StepError> {
        self.send(xml);
        self.next_answer()
    }

    /// The next answer to a request that is not part of the scenario.
    pub fn next_answer(&mut self) -> Result<Tree, StepError> {
        self.wait_for("an answer to the harness", |client| client.answers.pop_front())
    }

    /// Sends a ping and waits for the answer. After that, the client has received everything that
    /// was sent to it before, and the server has read everything that the client has sent.
    pub fn ping(&mut self) -> Result<(), StepError> {
        self.request_count += 1;
        let id = format!("{OWN_ID_PREFIX}{}", self.request_count);
        self.request(&format!(
            "<iq type='get' to='localhost' id='{id}'><ping xmlns='urn:xmpp:ping'/></iq>"
        ))
        .map(drop)
    }

    /// Sends a request that the home node of the account answers after all earlier jobs for this
    /// account. The request removes a contact that does not exist, which changes nothing.
    pub fn query_home_node(&mut self) -> Result<(), StepError> {
        self.request_count += 1;
        let id = format!("{OWN_ID_PREFIX}{}", self.request_count);
        self.request(&format!(
            "<iq type='set' id='{id}'><query xmlns='{ROSTER}'>\
             <item jid='nobody@play.invalid' subscription='remove'/></query></iq>"
        ))
        .map(drop)
    }

    /// Waits until the stanzas `sent` are acknowledged, and those that are requests are answered.
    /// Returns `false` if that does not happen in time.
    pub fn wait_for_receipts(&mut self, sent: &[Tree], deadline: Instant) -> bool {
        let is_request = |tree: &&Tree| matches!(tree.attribute("type"), Some("get" | "set"));
        let is_ack = |tree: &Tree| {
            tree.is("a") && tree.attribute("h").and_then(|h| h.parse().ok()) >= Some(sent.len())
        };
        if self.is_bound {
            self.send("<r xmlns='urn:xmpp:sm:3'/>");
        }
        loop {
            let is_answered = |request: &Tree| {
                self.received
                    .iter()
                    .any(|tree| tree.is("iq") && tree.attribute("id") == request.attribute("id"))
            };
            if sent.iter().filter(is_request).all(is_answered)
                && (sent.iter().all(|tree| is_request(&tree)) || self.received.iter().any(is_ack))
            {
                return true;
            }
            if self.is_closed || self.read(deadline).is_err() {
                return false;
            }
        }
    }

    /// The next stanza.
    pub fn next(&mut self) -> Result<Tree, StepError> {
        self.wait_for("a stanza", |client| client.received.pop_front())
    }

    /// Removes and returns the first stanza that `wanted` accepts.
    pub fn find(&mut self, what: &str, wanted: impl Fn(&Tree) -> bool) -> Result<Tree, StepError> {
        self.wait_for(what, |client| {
            let index = client.received.iter().position(&wanted)?;
            client.received.remove(index)
        })
    }

    /// Closes the stream, and waits until the server has closed it too.
    pub fn close(&mut self) -> Result<(), StepError> {
        self.send("</stream:stream>");
        self.wait_for_close()
    }

    /// Waits until the server has closed the stream.
    pub fn wait_for_close(&mut self) -> Result<(), StepError> {
        let deadline = Instant::now() + STEP_TIME_MAX;
        while !self.is_closed {
            self.read(deadline).map_err(|why| format!("waits for the end of its stream: {why}"))?;
        }
        Ok(())
    }

    fn wait_for<T>(
        &mut self,
        what: &str,
        mut found: impl FnMut(&mut Client) -> Option<T>,
    ) -> Result<T, StepError> {
        let deadline = Instant::now() + STEP_TIME_MAX;
        loop {
            if let Some(found) = found(self) {
                return Ok(found);
            }
            if self.is_closed {
                return Err(format!("waits for {what}, but its stream has ended"));
            }
            self.read(deadline).map_err(|why| format!("waits for {what}: {why}"))?;
        }
    }

    /// Reads once from the connection.
    fn read(&mut self, deadline: Instant) -> Result<(), StepError> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err("timed out".into());
        }
        self.raw.tcp().set_read_timeout(Some(left)).map_err(|error| error.to_string())?;
        let mut buffer = [0; 16_384];
        match self.raw.read(&mut buffer) {
            Ok(0) => self.is_closed = true,
            Ok(count) => return self.parse(&buffer[..count]),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {}
                _ => self.is_closed = true,
            },
        }
        Ok(())
    }

    fn parse(&mut self, bytes: &[u8]) -> Result<(), StepError> {
        for item in self.reader.read(bytes)? {
            match item {
                Item::Open => {}
                Item::Close => self.is_closed = true,
                Item::Tree(tree) => self.handle_element(tree),
            }
        }
        Ok(())
    }

    /// Keeps a stanza for the scenario, unless it is an answer to the test program. Answers roster
    /// and block list pushes.
    fn handle_element(&mut self, tree: Tree) {
        let id = tree.attribute("id").unwrap_or_default();
        if tree.is("features") && tree.name.0 == STREAMS {
            self.features = Some(self.unmapped(tree));
        } else if tree.is("iq") && id.starts_with(OWN_ID_PREFIX) {
            self.answers.push_back(tree);
        } else {
            let is_push = tree.child(ROSTER).or(tree.child(BLOCKING)).is_some();
            if tree.is("iq") && tree.attribute("type") == Some("set") && is_push {
                let answer = format!("<iq type='result' id='{id}'/>");
                self.send(&answer);
            }
            let tree = self.unmapped(tree);
            self.received.push_back(tree);
        }
    }

    fn unmapped(&self, mut tree: Tree) -> Tree {
        tree.text = (self.unmap)(&tree.text);
        for value in tree.attributes.values_mut() {
            *value = (self.unmap)(value);
        }
        tree.children = tree.children.into_iter().map(|child| self.unmapped(child)).collect();
        tree
    }
}

/// The condition of a stream error; `None`: this is no stream error.
pub fn condition(tree: &Tree) -> Option<&str> {
    let is_error = tree.is("error") && tree.name.0 == STREAMS;
    let child =
        tree.children.iter().find(|child| child.name.0 == STREAM_ERRORS && !child.is("text"));
    child.filter(|_| is_error).map(|child| child.name.1.as_str())
}
