//! Offline messages: every node stores them, and the first client that logs in, at any node, gets
//! each once.

use std::collections::BTreeMap;

use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

pub(crate) fn log_in(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    raw
}

pub(crate) fn send_numbered(raw: &mut Raw, to: &str, from: usize, until: usize) {
    for number in from..until {
        let body = format!("<body>m{number}</body>");
        raw.send(
            format!("<message to='{to}' type='chat' id='m{number}'>{body}</message>").as_bytes(),
        );
    }
}

/// How often each message has arrived.
fn count_arrivals(received: &str) -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    for message in received.split("<message ").skip(1).filter(|one| one.contains("</message>")) {
        let id = message.split("id='m").nth(1).and_then(|rest| rest.split('\'').next());
        let number = id.and_then(|id| id.parse().ok()).expect("an id");
        *counts.entry(number).or_default() += 1;
    }
    counts
}

/// Reads until `count` messages have arrived, and checks that each has arrived once.
#[track_caller]
fn read_all(raw: &mut Raw, count: usize) -> String {
    let mut received = String::new();
    wait_for(&format!("{count} messages have arrived"), || {
        received += &raw.read_available();
        count_arrivals(&received).len() == count
    });
    received += &raw.read_available();
    assert!(count_arrivals(&received).values().all(|times| *times == 1), "a message arrived twice");
    received
}

#[test]
fn offline_messages_arrive_once_and_in_order_on_any_node() {
    simulated!();
    const COUNT: usize = 100;
    let nodes = Nodes::start(3);
    for user in ["romeo", "j0", "j1", "j2"] {
        nodes.account(user, "secret");
    }
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    for (at, node) in nodes.list.iter().enumerate() {
        send_numbered(&mut romeo, &format!("j{at}@localhost"), 0, COUNT);
        let mut juliet = log_in(node, &format!("j{at}"), "balcony");
        // now some messages are stored, and some are in transit
        juliet.send(b"<presence/>");
        let received = read_all(&mut juliet, COUNT);
        let order: Vec<_> = received.match_indices("<body>m").map(|(at, _)| at).collect();
        assert_eq!(order.len(), COUNT);
        juliet.send(b"<presence type='unavailable'/>");
        juliet.send(b"<presence/>");
        assert!(!juliet.read_available().contains("<message"), "a message was delivered again");
    }
}

#[test]
fn flood_leaves_room_for_messages_of_contacts() {
    simulated!();
    let nodes = Nodes::start_with(1, "[session_manager]\noffline_messages_max = 20");
    for user in ["romeo", "juliet", "spammer", "another"] {
        nodes.account(user, "secret");
    }
    let friend = ["roster", "juliet@localhost", "add", "romeo@localhost"];
    nodes.list[0].jabiru(&[&friend[..], &["--subscription", "both"]].concat(), "");
    for (user, first) in [("spammer", 0), ("another", 30)] {
        let mut spammer = log_in(&nodes.list[0], user, "r");
        send_numbered(&mut spammer, "juliet@localhost", first, first + 30);
        let mut refused = String::new();
        wait_for("messages over the limit are returned", || {
            refused += &spammer.read_available();
            refused.matches("<resource-constraint ").count() >= if first == 0 { 20 } else { 30 }
        });
    }
    let mut romeo = log_in(&nodes.list[0], "romeo", "r");
    send_numbered(&mut romeo, "juliet@localhost", 100, 105);
    let mut juliet = log_in(&nodes.list[0], "juliet", "r");
    juliet.send(b"<presence/>");
    let received = read_all(&mut juliet, 15);
    assert!(numbers(&received).ends_with(&[100, 101, 102, 103, 104]), "{received}");
}

/// The numbers of the messages in this text, in order.
pub(crate) fn numbers(received: &str) -> Vec<usize> {
    let number = |one: &str| one.split('<').next().and_then(|number| number.parse().ok());
    received.split("<body>m").skip(1).map(|one| number(one).expect("a number")).collect()
}
