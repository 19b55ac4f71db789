//! A read that fails is an error: never an empty list, a refusal that lasts, or a permission.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru_simulator::{disk, network, seed, simulated};

use crate::support::crowds::enter_room;
use crate::support::raw::{HEADER, Raw};
use crate::support::resumption::{SM, message_numbers, send_numbered};
use crate::support::{Node, Nodes, Placement, wait_for};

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

/// With these accounts, each of three nodes is the home node of some archive.
const RECIPIENTS: [&str; 5] = ["bob", "cyd", "dan", "eve", "fay"];

fn online(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    raw.send(b"<presence/>");
    raw.read_until("<presence");
    raw
}

/// Ann writes to each recipient, and waits until that is confirmed.
fn write_to_all(node: &Node, number: usize) {
    let mut ann = online(node, "ann", "pc");
    ann.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    for user in RECIPIENTS {
        send_numbered(&mut ann, &format!("{user}@localhost"), number);
    }
    ann.send(format!("<r xmlns='{SM}'/>").as_bytes());
    ann.read_until(&format!("h='{}'", RECIPIENTS.len()));
}

fn fail_archives(node: &Node, fails: bool) {
    disk::fail_reads(node.folder.join("data/archives"), fails);
}

/// Cuts off the last of three nodes, which confirms a message for each recipient and then cannot read its
/// archives. Returns the recipients' phones, which are at the first node.
fn split_with_unreadable_messages() -> (Nodes, [Raw; 5]) {
    let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("ann", "secret");
    RECIPIENTS.iter().for_each(|user| nodes.account(user, "secret"));
    let phones = RECIPIENTS.map(|user| online(&nodes.list[0], user, "phone"));
    let apart = &nodes.list[2];
    for other in &nodes.list[..2] {
        network::cut(apart.placement.host, other.placement.host);
        network::cut(other.placement.host, apart.placement.host);
    }
    wait_for("the node is alone", || apart.log().matches("node gone").count() == 2);
    // no mailbox has a message that a device has got
    let mut laptops = RECIPIENTS.map(|user| online(apart, user, "laptop"));
    write_to_all(apart, 1);
    for laptop in &mut laptops {
        laptop.read_until("word 1.");
    }
    fail_archives(apart, true);
    (nodes, phones)
}

fn restart(node: &mut Node) {
    node.kill();
    node.start();
}

/// With odd seeds, the node restarts while the file is set aside.
#[test]
fn devices_get_the_messages_of_a_split_when_a_file_that_was_given_up_is_read_again() {
    simulated!(0..4);
    let (mut nodes, mut phones) = split_with_unreadable_messages();
    network::heal_all();
    wait_for("a round has ended", || {
        nodes.list.iter().any(|node| node.log().contains("sessions have caught up"))
    });
    assert!(nodes.list[2].log().contains(".unreadable"));
    write_to_all(&nodes.list[1], 2);
    let before = phones.each_mut().map(|phone| phone.read_until("word 2."));
    if seed() % 2 == 1 {
        // the node has noted the end of the round by then
        sleep(Duration::from_secs(5));
        restart(&mut nodes.list[2]);
        sleep(Duration::from_secs(15));
    }
    fail_archives(&nodes.list[2], false);
    for (phone, before) in phones.iter_mut().zip(before) {
        assert_eq!(message_numbers(&phone.read_more_until(before, "word 1.")), [2, 1]);
    }
}

#[test]
fn new_messages_wait_for_a_file_that_was_set_aside_at_an_earlier_start() {
    simulated!(0..2);
    let (mut nodes, mut phones) = split_with_unreadable_messages();
    restart(&mut nodes.list[2]);
    assert!(nodes.list[2].log().contains(".unreadable"));
    nodes.list[2].kill();
    let joined = |nodes: &Nodes| nodes.list[0].log().matches("node joined").count();
    let count = joined(&nodes);
    network::heal_all();
    nodes.list[2].spawn();
    wait_for("the nodes have met", || joined(&nodes) > count);
    let mut ann = online(&nodes.list[0], "ann", "pc");
    for user in RECIPIENTS {
        send_numbered(&mut ann, &format!("{user}@localhost"), 2);
    }
    // long enough for a round, and shorter than the wait for a file
    sleep(Duration::from_secs(2));
    fail_archives(&nodes.list[2], false);
    for phone in &mut phones {
        assert_eq!(message_numbers(&phone.read_until("word 2.")), [1, 2]);
    }
}
