//! A client that a scenario controls. It keeps what it receives, in order, until the scenario
//! expects it.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::tree::{HEADER, Item, Reader, Tree};
use crate::support::raw::Raw;
use crate::support::{Node, SOON};

const ROSTER: &str = "jabber:iq:roster";
const BLOCKING: &str = "urn:xmpp:blocking";
const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";
const STREAMS: &str = "http://etherx.jabber.org/streams";
const STREAM_ERRORS: &str = "urn:ietf:params:xml:ns:xmpp-streams";

/// Begins the ids of requests that the test program sends by itself.
const OWN_ID: &str = "play-";

pub struct Client {
    raw: Raw,
    reader: Reader,
    /// Stanzas that were received and that the scenario has not expected yet.
    pub heard: VecDeque<Tree>,
    /// The last stream features.
    pub features: Option<Tree>,
    /// Answers to requests of the test program.
    answers: VecDeque<Tree>,
    /// Whether the server has closed the stream or the connection.
    pub is_over: bool,
    asked: u64,
    /// Whether it has bound a resource, so that it can send requests.
    pub is_bound: bool,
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

/// What went wrong, for the person who reads the test's output.
pub type Fault = String;

impl Client {
    /// Opens a stream, and waits for its features.
    pub fn open(node: &Node, transport: Transport, unmap: Unmap) -> Result<Client, Fault> {
        let mut client = Client {
            raw: match transport {
                Transport::Direct => Raw::direct(node),
                Transport::Web => Raw::web(node),
            },
            reader: Reader::new(),
            heard: VecDeque::new(),
            features: None,
            answers: VecDeque::new(),
            is_over: false,
            asked: 0,
            is_bound: false,
            unmap,
        };
        client.header()?;
        Ok(client)
    }

    /// Sends a stream header, also after authentication.
    fn header(&mut self) -> Result<(), Fault> {
        self.reader = Reader::new();
        self.features = None;
        self.raw.say(HEADER.as_bytes());
        self.wait("features", |client| client.features.is_some().then_some(()))
    }

    /// Authenticates. Returns the SASL condition if the server refuses.
    pub fn authenticate(
        &mut self,
        user: &str,
        password: &str,
    ) -> Result<Result<(), String>, Fault> {
        let plain = STANDARD.encode(format!("\0{user}\0{password}"));
        self.say(&format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{plain}</auth>"));
        let outcome = self.wait("the outcome of SASL", |client| {
            let place = client.heard.iter().position(|tree| tree.name.0 == SASL)?;
            client.heard.remove(place)
        })?;
        if outcome.is("success") {
            self.header()?;
            return Ok(Ok(()));
        }
        let condition = outcome.children.first().map(|child| child.name.1.clone());
        Ok(Err(condition.unwrap_or_default()))
    }

    pub fn bind(&mut self, resource: &str) -> Result<(), Fault> {
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        let answer = self.ask(&format!(
            "<iq type='set' id='{OWN_ID}bind'><bind xmlns='{bind}'>\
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

    pub fn say(&mut self, words: &str) {
        self.raw.say(words.as_bytes());
    }

    /// Sends a request that is not part of the scenario, and waits for the answer.
    pub fn ask(&mut self, words: &str) -> Result<Tree, Fault> {
        self.say(words);
        self.wait("an answer to the harness", |client| client.answers.pop_front())
    }

    /// Sends a ping and waits for the answer. After that, the client has received everything that
    /// was sent to it before, and the server has read everything that the client has sent.
    pub fn ping(&mut self) -> Result<(), Fault> {
        self.asked += 1;
        let id = format!("{OWN_ID}{}", self.asked);
        self.ask(&format!(
            "<iq type='get' to='localhost' id='{id}'><ping xmlns='urn:xmpp:ping'/></iq>"
        ))
        .map(drop)
    }

    /// Sends a request that the home node of the account answers after all earlier jobs for this
    /// account. The request removes a contact that does not exist, which changes nothing.
    pub fn ask_home(&mut self) -> Result<(), Fault> {
        self.asked += 1;
        let id = format!("{OWN_ID}{}", self.asked);
        self.ask(&format!(
            "<iq type='set' id='{id}'><query xmlns='{ROSTER}'>\
             <item jid='nobody@play.invalid' subscription='remove'/></query></iq>"
        ))
        .map(drop)
    }

    /// The next stanza.
    pub fn next(&mut self) -> Result<Tree, Fault> {
        self.wait("a stanza", |client| client.heard.pop_front())
    }

    /// The first stanza that is `wanted`. Those before it stay.
    pub fn find(&mut self, what: &str, wanted: impl Fn(&Tree) -> bool) -> Result<Tree, Fault> {
        self.wait(what, |client| {
            let place = client.heard.iter().position(&wanted)?;
            client.heard.remove(place)
        })
    }

    /// Closes the stream, and waits until the server has closed it too.
    pub fn close(&mut self) -> Result<(), Fault> {
        self.say("</stream:stream>");
        self.ends()
    }

    /// Waits until the server has closed the stream.
    pub fn ends(&mut self) -> Result<(), Fault> {
        let deadline = Instant::now() + SOON;
        while !self.is_over {
            self.read(deadline).map_err(|why| format!("waits for the end of its stream: {why}"))?;
        }
        Ok(())
    }

    fn wait<T>(
        &mut self,
        what: &str,
        mut found: impl FnMut(&mut Client) -> Option<T>,
    ) -> Result<T, Fault> {
        let deadline = Instant::now() + SOON;
        loop {
            if let Some(found) = found(self) {
                return Ok(found);
            }
            if self.is_over {
                return Err(format!("waits for {what}, but its stream has ended"));
            }
            self.read(deadline).map_err(|why| format!("waits for {what}: {why}"))?;
        }
    }

    /// Reads once from the connection.
    fn read(&mut self, deadline: Instant) -> Result<(), Fault> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err("nothing comes".into());
        }
        self.raw.tcp().set_read_timeout(Some(left)).map_err(|error| error.to_string())?;
        let mut buffer = [0; 16_384];
        match self.raw.read(&mut buffer) {
            Ok(0) => self.is_over = true,
            Ok(count) => return self.take(&buffer[..count]),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {}
                _ => self.is_over = true,
            },
        }
        Ok(())
    }

    fn take(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        for item in self.reader.read(bytes)? {
            match item {
                Item::Open => {}
                Item::Close => self.is_over = true,
                Item::Tree(tree) => self.sort(tree),
            }
        }
        Ok(())
    }

    /// Keeps a stanza for the scenario, unless it is an answer to the test program. Answers roster
    /// and block list pushes.
    fn sort(&mut self, tree: Tree) {
        let id = tree.attribute("id").unwrap_or_default();
        if tree.is("features") && tree.name.0 == STREAMS {
            self.features = Some(self.unmapped(tree));
        } else if tree.is("iq") && id.starts_with(OWN_ID) {
            self.answers.push_back(tree);
        } else {
            let is_push = tree.child(ROSTER).or(tree.child(BLOCKING)).is_some();
            if tree.is("iq") && tree.attribute("type") == Some("set") && is_push {
                let answer = format!("<iq type='result' id='{id}'/>");
                self.say(&answer);
            }
            let tree = self.unmapped(tree);
            self.heard.push_back(tree);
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
