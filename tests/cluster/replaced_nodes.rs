//! Nodes that are created again with an empty disk: the former process brings back what only it has,
//! and the new one does not take its emptiness for the truth.

use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::{disk, network, seed, simulated};

use crate::copies::{Upload, expect_files, log_in, upload};
use crate::support::raw::Raw;
use crate::support::resumption::{message_numbers, send_numbered};
use crate::support::{Node, Nodes, Placement, wait_for};

const OLD: usize = 2;
const NEW: usize = 3;
const QUERY: &[u8] = b"<iq type='set' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>";

fn wait_until_ready(node: &Node) {
    wait_for("the node is ready", || node.http("/readyz").ends_with("\r\nready\n"));
}

/// Cuts a node off, lets Romeo work there, and starts another node under its name. Returns Juliet, who
/// is online at another node, and Romeo's file. The nurse is offline.
fn replace_isolated_node() -> (Nodes, Raw, Vec<Upload>) {
    let mut nodes = Nodes::prepare_at(Placement::separate(4), "");
    nodes.list[..NEW].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    ["romeo", "juliet", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut juliet = log_in(&nodes.list[0], "juliet");
    juliet.send(b"<presence/>");
    juliet.send(QUERY);
    juliet.read_until("</fin>");
    let old = nodes.list[OLD].placement.host;
    for other in [0, 1, NEW].map(|at| nodes.list[at].placement.host) {
        network::cut(old, other);
        network::cut(other, old);
    }
    nodes.wait_until_those_agree(&[OLD]);
    nodes.wait_until_those_agree(&[0, 1]);
    nodes.list[NEW].configure("name = \"n3\"", "name = \"n2\"");
    nodes.list[NEW].start();
    nodes.wait_until_those_agree(&[0, 1, NEW]);

    // this device takes her messages, so that no mailbox brings them to the other one
    let mut desk = Raw::direct(&nodes.list[OLD]);
    desk.bind("juliet", "secret", "desk");
    desk.send(b"<presence/>");
    desk.read_until("<presence");
    let uploads = upload(&nodes.list[OLD], "romeo", &[1_000]);
    let mut romeo = log_in(&nodes.list[OLD], "romeo");
    romeo.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
    send_numbered(&mut romeo, "juliet@localhost", 1);
    send_numbered(&mut romeo, "nurse@localhost", 2);
    romeo.send(
        b"<iq type='set' id='r'><query xmlns='jabber:iq:roster'><item jid='tybalt@localhost'/></query></iq>",
    );
    romeo.read_until("id='r'");
    desk.read_until("word 1.");
    wait_for("all is acknowledged", || {
        romeo.send(b"<r xmlns='urn:xmpp:sm:3'/>");
        romeo.read_until("<a ").contains("h='3'")
    });
    (nodes, juliet, uploads)
}

/// Waits until the old process has ended, and checks that nothing of Romeo's work is missing.
fn expect_hand_over((mut nodes, mut juliet, uploads): (Nodes, Raw, Vec<Upload>)) {
    assert_eq!(nodes.list[OLD].wait(), Some(1));
    let log = nodes.list[OLD].log();
    assert!(log.contains("another node with the name of this node has started"), "{log}");
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[0].status().expect("a status")["gone"], serde_json::json!([]));
    let node = &nodes.list[NEW];
    let mut romeo = log_in(node, "romeo");
    romeo.send(QUERY);
    assert_eq!(message_numbers(&romeo.read_until("</fin>")), [1, 2]);
    romeo.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    assert!(romeo.read_until("</iq>").contains("tybalt@localhost"));
    expect_files(node, &uploads);
    let mut nurse = log_in(node, "nurse");
    nurse.send(b"<presence/>");
    nurse.read_until("word 2.");
    juliet.read_until("word 1.");
}

#[test]
fn replaced_process_hands_over_what_only_it_has_before_it_exits() {
    simulated!(0..3);
    let site = replace_isolated_node();
    network::heal_all();
    expect_hand_over(site);
}

/// The old process has a missed message in its archive, and a later one in its mailbox.
#[test]
fn offline_message_of_a_replaced_process_does_not_overtake_a_missed_one() {
    simulated!(0..8);
    let (mut nodes, mut juliet, _) = replace_isolated_node();
    let old = &nodes.list[OLD];
    wait_for("her other device is gone", || old.sessions().is_empty());
    let mut romeo = log_in(old, "romeo");
    romeo.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
    send_numbered(&mut romeo, "juliet@localhost", 3);
    romeo.send(b"<r xmlns='urn:xmpp:sm:3'/>");
    romeo.read_until("h='1'");
    network::heal_all();
    // Juliet's node hears of the old process only through the others, so the two meet at different times
    let hosts = [old.placement.host, nodes.list[0].placement.host];
    network::cut(hosts[0], hosts[1]);
    network::cut(hosts[1], hosts[0]);
    let delay = |digit: u64| Duration::from_millis([0, 40, 110][(digit % 3) as usize]);
    for (at, digits) in [(1, seed()), (NEW, seed() / 9)] {
        let other = nodes.list[at].placement.host;
        network::set_delay(other, hosts[1], delay(digits));
        network::set_delay(hosts[1], other, delay(digits / 3));
    }
    assert_eq!(message_numbers(&juliet.read_until("word 3.")), [1, 3]);
    network::heal_all();
    assert_eq!(nodes.list[OLD].wait(), Some(1));
}

#[test]
fn replaced_process_finishes_its_hand_over_although_it_is_told_to_stop() {
    simulated!();
    let site = replace_isolated_node();
    let data = site.0.list[NEW].folder.join("data");
    disk::hang(&data, true);
    network::heal_all();
    let old = &site.0.list[OLD];
    wait_for("the hand-over has begun", || old.log().matches("serving").count() > 1);
    old.signal("-TERM");
    wait_for("it goes on", || old.log().contains("stops when the other nodes have its data"));
    disk::hang(&data, false);
    expect_hand_over(site);
}

#[test]
fn replaced_node_that_is_killed_goes_on_with_its_hand_over_at_the_next_start() {
    simulated!();
    let mut site = replace_isolated_node();
    network::heal_all();
    let old = &mut site.0.list[OLD];
    wait_for("the node starts again", || old.log().matches(" starting ").count() > 1);
    old.kill();
    old.spawn();
    expect_hand_over(site);
}

#[test]
fn removal_of_an_account_that_only_the_replaced_process_has_holds() {
    simulated!();
    let (mut nodes, _juliet, _) = replace_isolated_node();
    let removals = [("paris", 0), ("mercutio", NEW)];
    for (user, at) in removals {
        nodes.list[OLD].jabiru(&["ctl", "register", user, "localhost", "secret"], "");
        assert!(Raw::direct(&nodes.list[OLD]).can_log_in(user, "secret"));
        nodes.list[at].jabiru(&["ctl", "unregister", user, "localhost"], "");
    }
    network::heal_all();
    assert_eq!(nodes.list[OLD].wait(), Some(1));
    nodes.wait_until_all_agree();
    for (user, at) in removals {
        assert!(!Raw::direct(&nodes.list[at]).can_log_in(user, "secret"), "{user}");
    }
}

/// With real ports and locks of files, which the second start within the process needs again.
#[test]
fn real_process_that_was_replaced_while_it_was_frozen_hands_over_and_exits() {
    let mut nodes = Nodes::prepare(3, "");
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.list[1].signal("-STOP");
    nodes.wait_until_those_agree(&[0]);
    nodes.list[2].configure("name = \"n2\"", "name = \"n1\"");
    nodes.list[2].start();
    nodes.wait_until_those_agree(&[0, 2]);
    nodes.list[1].signal("-CONT");
    assert_eq!(nodes.list[1].wait(), Some(1));
    let log = nodes.list[1].log();
    assert!(
        log.contains("this node was replaced, and has left: n0, n1 have all its data"),
        "{log}"
    );
    assert!(!fs::exists(nodes.list[1].folder.join("data/replaced-1")));
    nodes.wait_until_all_agree();
}

/// The answer to a login by SASL PLAIN.
fn login_answer(node: &Node, user: &str, password: &str) -> String {
    let mut client = Raw::direct(node);
    client.send_plain(user, password);
    client.read_more_until_any(String::new(), &["<success", "</failure>"])
}

#[test]
fn empty_node_that_starts_first_refuses_no_password_for_good() {
    simulated!();
    let mut nodes = Nodes::start_with(3, "[register]\nenabled = true");
    nodes.account("romeo", "secret");
    nodes.list.iter_mut().for_each(Node::stop);
    fs::remove_dir_all(nodes.list[0].folder.join("data")).expect("its data");
    for _ in 0..2 {
        nodes.list[0].start();
        wait_until_ready(&nodes.list[0]);
        let answer = login_answer(&nodes.list[0], "romeo", "secret");
        assert!(answer.contains("temporary-auth-failure"), "{answer}");
        // a new account of this name would replace his
        let mut stranger = Raw::direct(&nodes.list[0]);
        stranger.send(
            b"<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' \
              to='localhost' version='1.0'><iq type='set' id='r'><query xmlns='jabber:iq:register'>\
              <username>romeo</username><password>another secret</password></query></iq>",
        );
        let answer = stranger.read_more_until_any(String::new(), &["</iq>", "type='result'"]);
        assert!(answer.contains("<error type='wait'"), "{answer}");
        nodes.list[0].stop();
    }
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    assert!(login_answer(&nodes.list[0], "romeo", "secret").contains("<success"));
    assert!(login_answer(&nodes.list[0], "nobody", "secret").contains("not-authorized"));
}

#[test]
fn new_cluster_refuses_unknown_accounts_once_it_is_known_to_be_new() {
    simulated!(0..3);
    let mut nodes = Nodes::prepare(3, "");
    nodes.list[0].start();
    wait_until_ready(&nodes.list[0]);
    assert!(login_answer(&nodes.list[0], "nobody", "secret").contains("temporary-auth-failure"));
    match seed() % 3 {
        0 => nodes.account("romeo", "secret"),
        1 => drop(nodes.list[0].jabiru(&["bootstrap"], "")),
        _ => nodes.list[1..].iter_mut().for_each(Node::start),
    }
    nodes.wait_until_all_agree();
    assert!(login_answer(&nodes.list[0], "nobody", "secret").contains("not-authorized"));
}
