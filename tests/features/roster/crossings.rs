//! Subscription stanzas of two accounts pass each other between their home nodes.

use std::time::Duration;

use jabiru_simulator::{network, simulated};

use super::kills::log_in;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, Placement};

struct Party {
    raw: Raw,
    home: usize,
    own: String,
    other: String,
}

impl Party {
    fn send(&mut self, kind: &str) {
        self.raw.send(format!("<presence to='{}' type='{kind}'/>", self.other).as_bytes());
    }

    #[track_caller]
    fn expect(&mut self, kind: &str) {
        self.raw.read_until(&format!("type='{kind}'"));
    }

    /// Its subscription, and its pending requests.
    fn state(&self, nodes: &Nodes) -> String {
        let state = nodes.list[self.home].subscription_state(&self.own, &self.other);
        let (subscription, pending) = state.expect("the node runs");
        format!("{subscription}/{pending}")
    }
}

/// The first has asked the second, whose stanzas take longer.
fn ask() -> (Nodes, Party, Party) {
    let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let ((one, first), (other, second)) = (log_in(&nodes, "a", 0, 0), log_in(&nodes, "b", 1, 1));
    let [one, other] = [one, other].map(|user| format!("{user}@localhost"));
    let mut asker = Party { raw: first, home: 0, own: one.clone(), other: other.clone() };
    let mut contact = Party { raw: second, home: 1, own: other, other: one };
    asker.send("subscribe");
    contact.expect("subscribe");
    let [to, from] = [0, 1].map(|at| nodes.list[at].placement.host);
    network::set_delay(from, to, Duration::from_millis(150));
    (nodes, asker, contact)
}

/// The next home node repeats a request in the same way if the former has not acknowledged it.
#[test]
fn repeated_request_that_crosses_a_refusal_or_a_revocation_does_not_stay_pending() {
    simulated!();
    for is_approved in [false, true] {
        let (nodes, mut asker, mut contact) = ask();
        if is_approved {
            contact.send("subscribed");
            asker.expect("subscribed");
        }
        contact.send("unsubscribed");
        // virtual time, in which only the contact's own node learns that
        std::thread::sleep(Duration::from_millis(30));
        asker.send("subscribe");
        contact.expect("subscribe");
        asker.expect("unsubscribed");
        contact.expect("unsubscribe");
        assert_eq!([asker.state(&nodes), contact.state(&nodes)], ["none/", "none/"]);
    }
}

#[test]
fn request_right_behind_an_unsubscription_or_before_a_probe_can_be_approved() {
    simulated!();
    let (nodes, mut asker, mut contact) = ask();
    asker.send("probe");
    // virtual time, in which an answer would arrive
    std::thread::sleep(Duration::from_secs(1));
    contact.send("subscribed");
    asker.expect("subscribed");
    asker.send("unsubscribe");
    asker.send("subscribe");
    contact.expect("subscribe");
    contact.send("subscribed");
    asker.expect("subscribed");
    assert_eq!([asker.state(&nodes), contact.state(&nodes)], ["to/", "from/"]);
}
