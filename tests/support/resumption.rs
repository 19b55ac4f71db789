//! Clients with stream management (XEP-0198), which count stanzas and resume their sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::raw::Raw;
use super::{Nodes, STEP_TIME_MAX, wait_for};

pub const SM: &str = "urn:xmpp:sm:3";

/// A client that counts the stanzas that it receives.
pub struct ResumableClient {
    pub raw: Raw,
    pub id: String,
    /// Number of stanzas received since stream management was enabled.
    pub handled: usize,
    pub received: String,
}

/// Number of stanzas that begin in this text.
pub fn stanzas(received: &str) -> usize {
    ["<message", "<presence", "<iq"].iter().map(|name| received.matches(name).count()).sum()
}

pub fn attribute(received: &str, name: &str) -> String {
    let (_, rest) = received.split_once(&format!("{name}='")).expect("an attribute");
    rest.split('\'').next().expect("its end").to_owned()
}

impl ResumableClient {
    /// Logs in, enables stream management, and becomes available.
    pub fn online(nodes: &Nodes, at: usize, resource: &str) -> ResumableClient {
        let mut raw = Raw::direct(&nodes.list[at]);
        raw.bind("romeo", "r0m30", resource);
        raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
        let enabled = raw.read_until("/>");
        assert!(enabled.contains("resume='true'"), "{enabled}");
        let id = attribute(&enabled, " id");
        let mut client = ResumableClient { raw, id, handled: 0, received: String::new() };
        client.raw.send(b"<presence/>");
        client.read_until("<presence");
        client
    }

    /// Reads until `end` has arrived, and counts the stanzas.
    #[track_caller]
    pub fn read_until(&mut self, end: &str) {
        let mut received = std::mem::take(&mut self.received);
        let before = stanzas(&received);
        received = self.raw.read_more_until(received, end);
        assert!(received.contains(end), "the connection has ended before {end}: {received}");
        self.handled += stanzas(&received) - before;
        self.received = received;
    }

    pub fn acknowledge(&mut self) {
        self.raw.send(format!("<a xmlns='{SM}' h='{}'/>", self.handled).as_bytes());
    }

    /// Resumes the session at this node. Returns the answer of the server.
    pub fn resume(&mut self, nodes: &Nodes, at: usize) -> String {
        self.raw = Raw::direct(&nodes.list[at]);
        let features = self.raw.authenticate("romeo", "r0m30");
        assert!(features.contains(&format!("<sm xmlns='{SM}'")), "{features}");
        let resume = format!("<resume xmlns='{SM}' h='{}' previd='{}'/>", self.handled, self.id);
        self.raw.send(resume.as_bytes());
        let received = self.raw.read_until("/>");
        let (first, rest) = received.split_at(received.find("/>").expect("an end") + 2);
        self.received = rest.to_owned();
        self.handled += stanzas(rest);
        first.to_owned()
    }
}

pub fn juliet(nodes: &Nodes, at: usize) -> Raw {
    let mut juliet = Raw::direct(&nodes.list[at]);
    juliet.bind("juliet", "jul13t", "balcony");
    juliet.send(b"<presence/>");
    juliet
}

pub fn send_numbered(from: &mut Raw, to: &str, number: usize) {
    let body = format!("<body>word {number}.</body>");
    from.send(format!("<message to='{to}' type='chat' id='m{number}'>{body}</message>").as_bytes());
}

/// The numbers of the messages in this text, in order of arrival.
pub fn message_numbers(received: &str) -> Vec<usize> {
    let number = |(at, _)| received[at + 11..].split('.').next()?.parse().ok();
    received.match_indices("<body>word ").filter_map(number).collect()
}

/// Interval at which the sender sends messages.
const SEND_INTERVAL: Duration = Duration::from_millis(5);

/// Number of messages that the client receives at a node before it moves on.
const MESSAGES_PER_NODE: usize = 6;

/// How often the client changes its node in one round.
const MOVES: usize = 12;

/// A client that counts only complete stanzas, because it may lose its connection at any byte.
pub struct MovingClient {
    pub raw: Raw,
    id: String,
    /// Number of stanzas that it received before the first message.
    before: usize,
    pub received: String,
}

impl MovingClient {
    pub fn online(nodes: &Nodes, at: usize) -> MovingClient {
        let ResumableClient { raw, id, handled, .. } = ResumableClient::online(nodes, at, "phone");
        MovingClient { raw, id, before: handled, received: String::new() }
    }

    fn handled(&self) -> usize {
        self.before + stanzas(&self.received)
    }

    /// Reads until `count` messages have arrived.
    fn read_messages(&mut self, count: usize) {
        self.read_while(|received| received.matches("</message>").count() < count);
    }

    /// Reads as long as `is_incomplete` is true for all that has arrived.
    #[track_caller]
    pub fn read_while(&mut self, is_incomplete: impl Fn(&str) -> bool) {
        let begin = Instant::now();
        while is_incomplete(&self.received) {
            let is_open = self.raw.read_more(&mut self.received);
            let last = self.received.get(self.received.len().saturating_sub(2_000)..);
            assert!(is_open, "the stream has ended: {last:?}");
            assert!(begin.elapsed() < STEP_TIME_MAX, "still waiting after {last:?}");
        }
    }

    /// Loses its connection, and resumes its session at this node.
    pub fn move_to(&mut self, nodes: &Nodes, at: usize) {
        let end_of = |tag: &str| self.received.rfind(tag).map_or(0, |at| at + tag.len());
        let complete_len = end_of("</message>").max(end_of("</presence>"));
        self.received.truncate(complete_len);
        self.raw = Raw::direct(&nodes.list[at]);
        self.raw.authenticate("romeo", "r0m30");
        let (handled, id) = (self.handled(), &self.id);
        self.raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
        let answer = self.raw.read_until("/>");
        assert!(answer.starts_with("<resumed"), "{answer}");
        self.received.push_str(&answer[answer.find("/>").expect("an end") + 2..]);
    }
}

/// Checks a client that changes its node again and again while it receives messages: each must
/// arrive once, in order, and not again at the next login.
#[track_caller]
pub fn check_quick_moves(nodes: &Nodes, rounds: usize) {
    let rounds: Vec<_> = (0..rounds).map(|at| move_quickly(nodes, at % nodes.list.len())).collect();
    let is_correct = |(out_of_order, again): &(Vec<usize>, Vec<usize>)| {
        out_of_order.is_empty() && again.is_empty()
    };
    assert!(rounds.iter().all(is_correct), "out of order, and received again: {rounds:?}");
}

/// The messages that arrived out of order, and those that arrived once more at the next login.
fn move_quickly(nodes: &Nodes, sender: usize) -> (Vec<usize>, Vec<usize>) {
    let mut phone = MovingClient::online(nodes, 0);
    let mut juliet = juliet(nodes, sender);
    // until her node knows his session, her messages would take the way of stored ones
    phone.raw.send(b"<message to='juliet@localhost' type='chat'><body>online</body></message>");
    juliet.read_until("<body>online</body>");
    let stop = Arc::new(AtomicBool::new(false));
    let sent_count = Arc::new(AtomicUsize::new(0));
    let (should_stop, counter) = (Arc::clone(&stop), Arc::clone(&sent_count));
    let sending = thread::spawn(move || {
        let mut sent = 0;
        while !should_stop.load(Ordering::Relaxed) {
            sent += 1;
            send_numbered(&mut juliet, "romeo@localhost", sent);
            counter.store(sent, Ordering::Relaxed);
            thread::sleep(SEND_INTERVAL);
        }
        (juliet, sent)
    });
    // on a slow machine the queue would grow with each move, until no link carries it in time
    let mut sent_before = [0; 2];
    for at in 1..=MOVES {
        phone.read_messages(sent_before[0].max(at * MESSAGES_PER_NODE));
        sent_before = [sent_before[1], sent_count.load(Ordering::Relaxed)];
        phone.move_to(nodes, at % nodes.list.len());
    }
    stop.store(true, Ordering::Relaxed);
    let (mut juliet, sent) = sending.join().expect("the sender does not panic");
    phone.read_messages(sent);
    phone.raw.send(format!("<a xmlns='{SM}' h='{}'/>", phone.handled()).as_bytes());
    // a copy that an earlier session has stored is removed by way of all later ones
    let count = ["ctl", "get_offline_count", "romeo", "localhost"];
    wait_for("no copy is stored", || nodes.list.iter().all(|it| it.jabiru(&count, "") == "0\n"));
    phone.raw.send(b"</stream:stream>");
    phone.raw.read_until_closed();
    let received = message_numbers(&phone.received);
    let expected = (1..=sent).zip(&received);
    let out_of_order = expected.filter(|(one, other)| one != *other).map(|(one, _)| one).collect();
    // stored messages would arrive first
    let mut again = Raw::direct(&nodes.list[MOVES % nodes.list.len()]);
    again.bind("romeo", "r0m30", "phone");
    again.send(b"<presence/>");
    send_numbered(&mut juliet, "romeo@localhost", 0);
    let mut received = message_numbers(&again.read_until("word 0."));
    received.retain(|number| *number != 0);
    again.send(b"</stream:stream>");
    again.read_until_closed();
    (out_of_order, received)
}
