//! Sessions of one account: resource conflicts, limits, and clients that do not read.

use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{self, Nodes};

/// No rate limits for accounts.
const NO_RATE_LIMITS: &str =
    "[c2s.per_account]\nbytes_per_second_max = '0B'\nstanzas_per_second_max = 0\n";

/// One node with these keys in `[c2s]`, and `extra` at the end of its configuration.
fn start_with(c2s: &str, extra: &str) -> Nodes {
    let mut nodes = Nodes::prepare(1, extra);
    nodes.list[0].configure("[c2s]", &format!("[c2s]\n{c2s}"));
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes
}

#[test]
fn resource_conflict_policies() {
    simulated!();
    let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'>\
        <resource>garden</resource></bind></iq>";
    for (policy, expected) in [("refuse", "<conflict"), ("rename", "<jid>romeo@localhost/")] {
        let nodes = start_with("", &format!("[session_manager]\nconflict = '{policy}'"));
        let mut first = Raw::direct(&nodes.list[0]);
        first.bind("romeo", "r0m30", "garden");
        let mut second = Raw::direct(&nodes.list[0]);
        second.authenticate("romeo", "r0m30");
        second.send(bind.as_bytes());
        let received = second.read_until("</iq>");
        assert!(received.contains(expected), "{policy}: {received}");
        assert!(!received.contains("/garden<"), "{policy}: {received}");
        first.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
        assert!(first.read_until("/>").contains("result"), "{policy}: the first session stays");
    }
}

#[test]
fn session_limit_ends_the_oldest_session() {
    simulated!();
    let nodes = start_with("", "[session_manager]\nsessions_per_user_max = 2");
    let mut sessions: Vec<Raw> = (0..3).map(|_| Raw::direct(&nodes.list[0])).collect();
    for (at, raw) in sessions.iter_mut().enumerate() {
        raw.bind("romeo", "r0m30", &format!("r{at}"));
    }
    assert!(sessions[0].read_until_closed().contains("<policy-violation"));
    assert_eq!(nodes.list[0].sessions().len(), 2);
}

#[test]
fn client_that_does_not_read_is_disconnected_without_message_loss() {
    simulated!();
    const COUNT: usize = 6_000;
    // the queue can hold a thousand errors for a client that reads
    let nodes = start_with("outbox_bytes_max = '512KiB'", NO_RATE_LIMITS);
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("juliet", "jul13t", "asleep");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "loud");
    // far more than the kernel buffers for a client that does not read
    let body = "x".repeat(4_000);
    // everything that romeo receives, because one read may end in the middle of a stanza
    let mut received_by_romeo = String::new();
    for number in 0..COUNT {
        let message = format!(
            "<message type='chat' id='m{number}' to='juliet@localhost/asleep'><body>{body}</body></message>"
        );
        romeo.send(message.as_bytes());
        if number % 100 == 99 {
            // the answer shows that the server has processed all earlier messages
            romeo.send(
                b"<iq type='get' id='ping' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>",
            );
            received_by_romeo += &romeo.read_until("id='ping'");
        }
    }
    let output = juliet.read_until_closed();
    assert!(output.contains("<resource-constraint"), "its stream was closed");
    let delivered: std::collections::BTreeSet<usize> = output
        .split("</message>")
        .filter_map(|one| one.split("id='m").nth(1)?.split('\'').next()?.parse().ok())
        .collect();
    // messages that were cut off are stored as long as there is space, and the others are returned
    let mut active = Raw::direct(&nodes.list[0]);
    active.bind("juliet", "jul13t", "awake");
    active.send(b"<presence/>");
    let mut stored = String::new();
    let mut lost = Vec::new();
    support::wait_for("each message is delivered, stored or returned", || {
        stored += &active.read_available();
        received_by_romeo += &romeo.read_available();
        let returned: std::collections::BTreeSet<usize> = received_by_romeo
            .split("<message ")
            .filter(|one| one.contains("type='error'"))
            .filter_map(|one| one.split("id='m").nth(1)?.split('\'').next()?.parse().ok())
            .collect();
        let stored: std::collections::BTreeSet<usize> = stored
            .split("</message>")
            .filter_map(|one| one.split("id='m").nth(1)?.split('\'').next()?.parse().ok())
            .collect();
        lost = (0..COUNT)
            .filter(|one| {
                !delivered.contains(one) && !stored.contains(one) && !returned.contains(one)
            })
            .collect();
        lost.is_empty()
    });
    assert!(stored.contains("urn:xmpp:delay"), "some messages were stored");
}

#[test]
fn messages_of_a_disconnected_device_reach_the_other_device_once() {
    simulated!();
    const COUNT: usize = 6_000;
    let nodes = start_with("outbox_bytes_max = '512KiB'", NO_RATE_LIMITS);
    let mut stalled = Raw::direct(&nodes.list[0]);
    stalled.bind("juliet", "jul13t", "asleep");
    stalled.send(b"<presence/>");
    stalled.read_until("from='juliet@localhost/asleep'");
    let mut active = Raw::direct(&nodes.list[0]);
    active.bind("juliet", "jul13t", "awake");
    active.send(b"<presence/>");
    active.read_until("from='juliet@localhost/awake'");
    // a client with a negative priority, which gets no messages and changes its presence from time
    // to time
    let mut third = Raw::direct(&nodes.list[0]);
    third.bind("juliet", "jul13t", "third");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "loud");
    let body = "x".repeat(4_000);
    let mut received = String::new();
    for number in 0..COUNT {
        let message = format!(
            "<message type='chat' id='m{number}' to='juliet@localhost'><body>{body}</body></message>"
        );
        romeo.send(message.as_bytes());
        if number % 50 == 49 {
            let status = format!("<priority>-1</priority><status>s{number}</status>");
            third.send(format!("<presence>{status}</presence>").as_bytes());
        }
        if number % 100 == 99 {
            received += &active.read_until(&format!("id='m{number}'"));
            // a sender is refused when about 4,000 of these messages wait for the disk
            support::wait_for("the archives keep up", || {
                nodes.list[0].metric("jabiru_waiting{") < 2_000.0
            });
        }
    }
    let output = stalled.read_until_closed();
    assert!(output.contains("<resource-constraint"), "its stream was closed");
    // presence takes another path than messages
    received = active.read_more_until(received, &format!("<status>s{}<", COUNT - 1));
    // arrives after all messages that were meant for the disconnected client
    romeo.send(b"<message type='chat' id='end' to='juliet@localhost/awake'/>");
    received += &active.read_until("id='end'");
    let numbers = |before: &str, after: char| {
        let found = received.split(before).skip(1).filter_map(|one| one.split(after).next());
        let mut numbers: Vec<usize> = found.filter_map(|one| one.parse().ok()).collect();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(numbers("<status>s", '<'), (49..COUNT).step_by(50).collect::<Vec<_>>());
    assert_eq!(numbers("id='m", '\''), (0..COUNT).collect::<Vec<_>>());
}
