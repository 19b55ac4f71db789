//! A read that fails is an error: never an empty list, a refusal that lasts, or a permission.

use std::time::{Duration, Instant};

use jabiru_simulator::simulated;

use crate::support::Nodes;
use crate::support::crowds::enter_room;
use crate::support::raw::{HEADER, Raw};

/// The key spaces of accounts, subscriptions, block lists and archiving preferences.
const ACCOUNTS: char = '\x01';
const SUBSCRIPTIONS: char = '\x03';
const BLOCKED: char = '\x07';
const PREFERENCES: char = '\x0c';

const MESSAGE: &[u8] =
    b"<message to='romeo@localhost' type='chat' id='m'><body>hi</body></message>";

fn log_in(nodes: &Nodes, user: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.bind(user, "secret", "r");
    raw
}

/// Starts a node on which Romeo has blocked Juliet, and cannot read his rows in a key space.
fn start(unreadable: char) -> Nodes {
    let mut nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    if unreadable == BLOCKED {
        let mut romeo = log_in(&nodes, "romeo");
        romeo.send(b"<iq type='set' id='b'><block xmlns='urn:xmpp:blocking'><item jid='juliet@localhost'/></block></iq>");
        romeo.read_until("type='result'");
    }
    let node = &mut nodes.list[0];
    node.kill();
    node.placement.set("JABIRU_FAULT", &format!("read:{unreadable}romeo@:1000000"));
    node.start();
    nodes
}

#[track_caller]
fn expect_wait(raw: &mut Raw) {
    let error = raw.read_until("</error>");
    assert!(error.contains("type='wait'") && error.contains("<internal-server-error"), "{error}");
}

#[test]
fn unreadable_block_list_lets_nothing_pass() {
    simulated!();
    let nodes = start(BLOCKED);
    let mut juliet = log_in(&nodes, "juliet");
    juliet.send(MESSAGE);
    expect_wait(&mut juliet);
}

#[test]
fn unreadable_account_cannot_log_in_and_gets_no_message() {
    simulated!();
    let nodes = start(ACCOUNTS);
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.send(HEADER.as_bytes());
    // "romeo" and "secret"
    romeo.send(b"<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>AHJvbWVvAHNlY3JldA==</auth>");
    let failure = romeo.read_until("</failure>");
    assert!(failure.contains("<temporary-auth-failure"), "{failure}");
    let mut juliet = log_in(&nodes, "juliet");
    juliet.send(MESSAGE);
    expect_wait(&mut juliet);
    juliet.send(b"<iq type='get' id='p' to='romeo@localhost/r'><ping xmlns='urn:xmpp:ping'/></iq>");
    expect_wait(&mut juliet);
}

#[test]
fn unreadable_subscriptions_are_not_taken_for_none() {
    simulated!();
    let nodes = start(SUBSCRIPTIONS);
    let mut romeo = log_in(&nodes, "romeo");
    romeo.send(b"<presence/>");
    expect_wait(&mut romeo);
    let mut juliet = log_in(&nodes, "juliet");
    juliet.send(b"<iq type='get' id='l' to='romeo@localhost'><query xmlns='jabber:iq:last'/></iq>");
    expect_wait(&mut juliet);
}

#[test]
fn room_refuses_messages_while_it_cannot_read_whether_to_archive_them() {
    simulated!();
    const ROOM: &str = "romeo@conference.localhost";
    let mut nodes = Nodes::start(1);
    nodes.account("juliet", "secret");
    let node = &mut nodes.list[0];
    node.jabiru(&["ctl", "create_room", "romeo", "conference.localhost", "localhost"], "");
    node.kill();
    node.placement.set("JABIRU_FAULT", &format!("read:{PREFERENCES}romeo@:1000000"));
    node.start();
    let mut juliet = log_in(&nodes, "juliet");
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    juliet.send(format!("<presence to='{ROOM}/juliet'>{x}</presence>").as_bytes());
    juliet.read_until("<subject");
    juliet.send(
        format!("<message to='{ROOM}' type='groupchat'><body>hi</body></message>").as_bytes(),
    );
    expect_wait(&mut juliet);
}

/// A creation tries for 20 s to clear the archive, which includes the preferences.
#[test]
fn creations_that_wait_in_the_queue_of_a_room_are_refused_together() {
    simulated!();
    let nodes = start(PREFERENCES);
    let mut clients = ["one", "two"].map(|nick| {
        let mut raw = Raw::direct(&nodes.list[0]);
        raw.bind("juliet", "secret", nick);
        raw.send(enter_room("romeo@conference.localhost", nick).as_bytes());
        raw
    });
    let begin = Instant::now();
    clients.iter_mut().for_each(expect_wait);
    assert!(nodes.list[0].log().contains("cannot delete the archive of a room"));
    assert!(begin.elapsed() < Duration::from_secs(30), "{:?}", begin.elapsed());
}

#[test]
fn offline_message_is_refused_if_its_quota_cannot_be_read() {
    simulated!();
    let nodes = start(SUBSCRIPTIONS);
    let mut juliet = log_in(&nodes, "juliet");
    juliet.send(MESSAGE);
    assert!(juliet.read_until("</error>").contains("type='wait'"));
}
