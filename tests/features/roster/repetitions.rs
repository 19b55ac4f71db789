//! A home node is killed when it has stored a request and has not acknowledged it. The request is
//! repeated after a later change.

use std::time::Duration;

use jabiru_simulator::{disk, network, simulated};

use super::kills::log_in;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, Placement, wait_for};

/// The sender, whose home node is the first one, and its contact, whose home node is the second one.
struct Pair {
    nodes: Nodes,
    clients: [Raw; 2],
    jids: [String; 2],
}

const SENDER: usize = 0;
const CONTACT: usize = 1;

impl Pair {
    /// The sender connects to the third node.
    fn log_in() -> Self {
        let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        let (one, sender) = log_in(&nodes, "a", SENDER, 2);
        let (other, contact) = log_in(&nodes, "b", CONTACT, CONTACT);
        let jids = [one, other].map(|user| format!("{user}@localhost"));
        Self { nodes, clients: [sender, contact], jids }
    }

    fn send(&mut self, actor: usize, kind: &str) {
        let to = &self.jids[1 - actor];
        self.clients[actor].send(format!("<presence to='{to}' type='{kind}'/>").as_bytes());
    }

    /// Sends a stanza, and waits until the other client has it.
    fn pass(&mut self, actor: usize, kind: &str) {
        self.send(actor, kind);
        self.clients[1 - actor].read_until(&format!("type='{kind}'"));
    }

    fn set_item(&mut self, actor: usize, id: &str, attributes: &str) {
        let query = format!("<query xmlns='jabber:iq:roster'><item {attributes}/></query>");
        self.clients[actor].send(format!("<iq type='set' id='{id}'>{query}</iq>").as_bytes());
    }

    fn remove_contact(&mut self) {
        let attributes = format!("jid='{}' subscription='remove'", self.jids[CONTACT]);
        self.set_item(SENDER, "remove", &attributes);
    }

    /// Waits until both home nodes have handled all earlier requests, and what these have caused.
    /// Returns what the sender has received.
    fn settle(&mut self) -> String {
        let mut received = [String::new(), String::new()];
        for actor in [SENDER, CONTACT, SENDER, CONTACT] {
            self.set_item(actor, "settle", "jid='friar@localhost'");
            received[actor] += &self.clients[actor].read_until("id='settle'");
        }
        std::mem::take(&mut received[SENDER])
    }

    fn state(&self, actor: usize) -> String {
        let (own, other) = (&self.jids[actor], &self.jids[1 - actor]);
        let state = self.nodes.list[CONTACT].subscription_state(own, other);
        let (subscription, pending) = state.expect("the node runs");
        format!("{subscription}/{pending}")
    }

    /// Kills the sender's home node when it has stored what `request` sends. The sender's own node
    /// hears nothing of either, so it is the last to miss the home node and to repeat the request.
    fn kill_after(&mut self, request: impl FnOnce(&mut Self)) {
        self.settle();
        let [from, to] = [SENDER, 2].map(|at| self.nodes.list[at].placement.host);
        network::set_delay(from, to, Duration::from_secs(600));
        request(self);
        // virtual time, in which the second node gets the rows
        std::thread::sleep(Duration::from_millis(30));
        self.nodes.list[SENDER].kill();
    }

    /// Checks the states after the repetition. Returns what the sender has received.
    #[track_caller]
    fn check(&mut self, states: [&str; 2]) -> String {
        self.nodes.wait_until_all_agree();
        let received = self.settle();
        assert_eq!([SENDER, CONTACT].map(|actor| self.state(actor)), states);
        received
    }
}

#[test]
fn repeated_refusal_does_not_end_the_next_request() {
    simulated!();
    let mut pair = Pair::log_in();
    pair.pass(CONTACT, "subscribe");
    pair.kill_after(|pair| pair.send(SENDER, "unsubscribed"));
    pair.clients[CONTACT].read_until("type='unsubscribed'");
    pair.send(CONTACT, "subscribe");
    pair.check(["none/in", "none/out"]);
}

#[test]
fn repeated_stanza_that_had_changed_nothing_changes_nothing() {
    simulated!();
    let mut pair = Pair::log_in();
    pair.kill_after(|pair| pair.send(SENDER, "unsubscribed"));
    pair.send(CONTACT, "subscribe");
    pair.check(["none/in", "none/out"]);
}

#[test]
fn repeated_request_does_not_ask_a_contact_that_has_refused_it() {
    simulated!();
    let mut pair = Pair::log_in();
    pair.kill_after(|pair| pair.send(SENDER, "subscribe"));
    pair.clients[CONTACT].read_until("type='subscribe'");
    pair.send(CONTACT, "unsubscribed");
    pair.check(["none/", "none/"]);
}

#[test]
fn repeated_removal_gets_its_first_answer_and_spares_a_contact_that_was_added_since() {
    simulated!(0..2);
    let is_known = jabiru_simulator::seed().is_multiple_of(2);
    let mut pair = Pair::log_in();
    if is_known {
        pair.pass(SENDER, "subscribe");
    }
    pair.kill_after(Pair::remove_contact);
    let user = pair.jids[SENDER].trim_end_matches("@localhost");
    let mut laptop = Raw::direct(&pair.nodes.list[CONTACT]);
    laptop.bind(user, "secret", "laptop");
    laptop.send(format!("<presence to='{}' type='subscribe'/>", pair.jids[CONTACT]).as_bytes());
    let received = pair.check(["none/out", "none/in"]);
    assert!(received.contains("id='remove'"), "{received}");
    assert_eq!(received.contains("item-not-found"), !is_known, "{received}");
}

#[test]
fn contact_is_asked_again_by_a_request_behind_a_repeated_removal() {
    simulated!();
    let mut pair = Pair::log_in();
    pair.pass(SENDER, "subscribe");
    pair.pass(CONTACT, "subscribed");
    pair.settle();
    disk::set_sync_time(&pair.nodes.list[2].folder, Duration::from_millis(400));
    pair.remove_contact();
    pair.send(SENDER, "subscribe");
    wait_for("the removal is stored", || pair.state(SENDER) == "none/");
    pair.nodes.list[SENDER].kill();
    disk::set_sync_time(&pair.nodes.list[2].folder, Duration::ZERO);
    pair.check(["none/out", "none/in"]);
}

#[test]
fn refusal_that_the_next_home_node_announces_again_does_not_end_the_next_request() {
    simulated!();
    let mut pair = Pair::log_in();
    pair.pass(CONTACT, "subscribe");
    pair.settle();
    // a home node waits for it before it announces a change
    disk::set_sync_time(&pair.nodes.list[2].folder, Duration::from_millis(400));
    pair.send(SENDER, "unsubscribed");
    wait_for("the contact's roster has the refusal", || pair.state(CONTACT) == "none/");
    pair.send(CONTACT, "subscribe");
    pair.nodes.list[SENDER].kill();
    disk::set_sync_time(&pair.nodes.list[2].folder, Duration::ZERO);
    pair.check(["none/in", "none/out"]);
}
