//! Large rooms and long texts: they do not disturb other traffic between nodes, and a large room
//! moves completely to another node.

use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::{disk, simulated};

use crate::client::{Client, online, wait_for_sessions};
use crate::rooms::{INSTANT, enter, room_at};
use crate::support::component::Component;
use crate::support::{Node, Nodes, wait_for};

const CONFIG: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
                      [muc]\nhistory_bytes_max = \"256KiB\"\n";

fn destroy(reason: &str) -> String {
    let destroy = format!("<destroy><reason>{reason}</reason></destroy>");
    format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{destroy}</query>")
}

/// Lets `count` users of a component enter a room, each with this status text in the presence.
fn add_occupants(component: &mut Component, room: &str, count: usize, status: &str) {
    for number in 0..count {
        let x = "<x xmlns='http://jabber.org/protocol/muc'><history maxstanzas='0'/></x>";
        component.send(&format!(
            "<presence from='p{number}@gw.localhost/x' to='{room}/P{number}'>{x}\
             <status>{status}</status></presence>"
        ));
        let received = component.read_until("<status code='110'/>");
        assert!(
            received.contains(&format!("to='p{number}@gw.localhost/x'")),
            "the user has entered"
        );
    }
}

/// Asserts that each of the two clients receives a message of the other.
#[track_caller]
fn assert_reachable(one: &mut Client, other: &mut Client, to: (&str, &str)) {
    other.read_until_marker(one, to.1);
    one.read_until_marker(other, to.0);
}

#[test]
fn long_reason_for_closing_a_room_disturbs_no_node() {
    simulated!();
    let nodes = Nodes::start(2);
    for user in ["ann", "dan"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let session = |number: usize| online(&nodes.list[1], "ann", &format!("s{number}"));
    let mut ann: Vec<Client> = (0..10).map(session).collect();
    let mut dan = online(&nodes.list[0], "dan", "d");
    wait_for_sessions(&nodes, 11);
    for (number, session) in ann.iter_mut().enumerate() {
        enter(session, &room, &format!("Ann{number}"));
    }
    ann[0].succeed("set", &room, INSTANT);
    let answer = ann[0].request("set", &room, &destroy(&"x".repeat(240 << 10)));
    assert!(answer.contains("<not-acceptable") && answer.contains("4096"), "{answer}");
    assert_reachable(&mut ann[0], &mut dan, ("ann@localhost/s0", "dan@localhost/d"));
    ann[0].succeed("set", &room, &destroy(&"y".repeat(4_000)));
    for session in &mut ann[1..] {
        session.read_until("<destroy><reason>yyy");
    }
    assert_reachable(&mut ann[1], &mut dan, ("ann@localhost/s1", "dan@localhost/d"));
}

#[test]
fn room_of_hundreds_is_closed_with_a_reason() {
    simulated!();
    let nodes = Nodes::start_with(2, CONFIG);
    for user in ["ann", "dan"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[1], "ann", "a");
    let mut dan = online(&nodes.list[0], "dan", "d");
    wait_for_sessions(&nodes, 2);
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, INSTANT);
    let mut component = Component::online(&nodes.list[1], "gw.localhost", "s3cret");
    // more than a frame between nodes can hold if it contains the reason for each occupant
    const OCCUPANTS: usize = 540;
    add_occupants(&mut component, &room, OCCUPANTS, "");
    ann.succeed("set", &room, &destroy(&"y".repeat(4_000)));
    for _ in 0..OCCUPANTS {
        component.read_until("<destroy><reason>yyy");
    }
    assert_reachable(&mut ann, &mut dan, ("ann@localhost/a", "dan@localhost/d"));
}

/// Creates a room of ann with so many hundreds of members, and waits until they are stored.
fn room_of_members(node: &Node, ann: &mut Client, name: &str, hundreds: usize) -> String {
    let room = format!("{name}@conference.localhost");
    node.jabiru(&["room", "create", &room, "--owner", "ann@localhost"], "");
    for hundred in 0..hundreds {
        let item = |one| format!("<item affiliation='member' jid='{hundred}-{one}@far.test'/>");
        let items: String = (0..100).map(item).collect();
        let admin = "http://jabber.org/protocol/muc#admin";
        ann.succeed("set", &room, &format!("<query xmlns='{admin}'>{items}</query>"));
    }
    wait_for("the members are stored", || stored_members(node) >= hundreds * 100);
    room
}

fn stored_members(node: &Node) -> usize {
    let backup = node.folder.join("backup");
    node.jabiru(&["backup", backup.to_str().expect("text")], "");
    let content = fs::read(&backup).expect("a backup");
    fs::remove_file(&backup).expect("removed");
    String::from_utf8_lossy(&content).matches("@far.test").count()
}

/// The request deletes only some of them.
#[test]
fn closed_room_leaves_no_rows_of_its_members_also_while_a_node_is_absent() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    for (name, hundreds, is_absent) in [("all", 7, false), ("absent", 22, true)] {
        let room = room_of_members(&nodes.list[0], &mut ann, name, hundreds);
        if is_absent {
            nodes.list[2].kill();
        }
        ann.succeed("set", &room, &destroy("Over"));
        wait_for("no member is left", || stored_members(&nodes.list[0]) == 0);
    }
}

#[test]
fn closed_room_leaves_no_rows_if_its_node_is_killed_amid_their_deletion() {
    simulated!();
    let mut nodes = Nodes::start(1);
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    let room = room_of_members(&nodes.list[0], &mut ann, "hall", 50);
    ann.succeed("set", &room, &destroy("Over"));
    // virtual time, between two parts
    std::thread::sleep(Duration::from_millis(170));
    nodes.list[0].kill();
    nodes.list[0].start();
    assert!(stored_members(&nodes.list[0]) > 0, "the kill has come too late");
    // virtual time, in which the node looks for such rooms
    std::thread::sleep(Duration::from_secs(330));
    assert_eq!(stored_members(&nodes.list[0]), 0);
    std::thread::sleep(Duration::from_secs(330));
    assert_eq!(nodes.list[0].log().matches("tidying rooms").count(), 1, "its note has gone");
}

#[test]
fn closed_room_leaves_no_rows_if_its_node_is_killed_before_their_deletion() {
    simulated!();
    let mut nodes = Nodes::start(1);
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    let room = room_of_members(&nodes.list[0], &mut ann, "hall", 7);
    disk::set_sync_time(&nodes.list[0].folder, Duration::from_millis(400));
    ann.send(&format!("<iq type='set' id='end' to='{room}'>{}</iq>", destroy("Over")));
    // virtual time, in which the room's end is written
    std::thread::sleep(Duration::from_millis(200));
    nodes.list[0].kill();
    disk::set_sync_time(&nodes.list[0].folder, Duration::ZERO);
    nodes.list[0].start();
    assert!(stored_members(&nodes.list[0]) > 0, "the kill has come too late");
    // virtual time, in which the node looks for such rooms
    std::thread::sleep(Duration::from_secs(330));
    assert_eq!(stored_members(&nodes.list[0]), 0);
}

/// The room moves to the first node when that starts, and back when it stops.
#[test]
fn room_of_more_than_a_mebibyte_moves_whole() {
    simulated!();
    let mut nodes = Nodes::prepare(3, CONFIG);
    nodes.list[1].start();
    nodes.list[2].start();
    nodes.wait_until_those_agree(&[1, 2]);
    for user in ["ann", "bob"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[1], "ann", "a");
    let mut bob = online(&nodes.list[2], "bob", "b");
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, INSTANT);
    enter(&mut bob, &room, "Bob");
    ann.read_until(&format!("from='{room}/Bob'"));

    let admin = |items: &str| {
        format!("<query xmlns='http://jabber.org/protocol/muc#admin'>{items}</query>")
    };
    let members = |first: usize| -> String {
        let account = |number: usize| format!("{}{number}@localhost", "a".repeat(1_000));
        let members = (first..first + 200).map(account);
        members.map(|jid| format!("<item jid='{jid}' affiliation='member'/>")).collect()
    };
    ann.succeed("set", &room, &admin(&members(0)));
    ann.succeed("set", &room, &admin(&members(200)));
    let mut send_message = |text: &str| {
        ann.send(&format!("<message to='{room}' type='groupchat'><body>{text}</body></message>"));
        for client in [&mut ann, &mut bob] {
            let received = client.read_until(&format!("{text}</body>"));
            assert!(!received.contains("unavailable"), "an occupant has left");
        }
    };
    send_message(&"x".repeat(120_000));
    send_message(&"y".repeat(120_000));
    let mut component = Component::online(&nodes.list[1], "gw.localhost", "s3cret");
    add_occupants(&mut component, &room, 120, &"z".repeat(4_000));
    send_message("one");

    nodes.list[0].start();
    nodes.wait_until_all_agree();
    send_message("two");
    nodes.list[0].stop();
    nodes.wait_until_those_agree(&[1, 2]);
    send_message("three");
    let response = ann.succeed("get", &room, &admin("<item affiliation='member'/>"));
    assert_eq!(response.matches("<item ").count(), 400, "the room still has all members");
    let query = "<query xmlns='http://jabber.org/protocol/disco#items'/>";
    let response = ann.succeed("get", &room, query);
    assert_eq!(response.matches("<item ").count(), 122, "the room still has all occupants");
}
