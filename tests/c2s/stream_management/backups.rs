//! A resumable session outlives its node: the backup node adopts it after a kill, and `stop`,
//! `drain` and `leave` hand it over.

use std::thread;

use super::{start, wait_for_ack};
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered,
};
use crate::support::{Nodes, wait_for};

const COPIES: &str = "jabiru_session_manager_copies";
const ROOM: &str = "hall@conference.localhost";

fn enter(nick: &str) -> String {
    format!("<presence to='{ROOM}/{nick}'><x xmlns='http://jabber.org/protocol/muc'/></presence>")
}

fn say(from: &mut Raw, number: usize) {
    let body = format!("<body>word {number}.</body>");
    from.send(format!("<message to='{ROOM}' type='groupchat'>{body}</message>").as_bytes());
}

/// Romeo at the first node and Juliet at the last one, both in a room. Romeo has sent two stanzas.
fn meet(nodes: &Nodes) -> (ResumableClient, Raw) {
    let mut romeo = ResumableClient::online(nodes, 0, "garden");
    let mut juliet = juliet(nodes, nodes.list.len() - 1);
    juliet.read_until("from='romeo@localhost/garden'");
    juliet.send(enter("Juliet").as_bytes());
    juliet.read_until("<subject");
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    juliet.send(format!("<iq type='set' id='open' to='{ROOM}'>{query}</iq>").as_bytes());
    juliet.read_until("id='open'");
    romeo.raw.send(enter("Romeo").as_bytes());
    romeo.read_until("<subject");
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='2'");
    (romeo, juliet)
}

#[track_caller]
fn resume(romeo: &mut ResumableClient, nodes: &Nodes, at: usize) -> String {
    let resumed = romeo.resume(nodes, at);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    resumed
}

/// Romeo is still in the room, and Juliet has not seen him leave.
#[track_caller]
fn check_nobody_noticed(romeo: &mut ResumableClient, juliet: &mut Raw) {
    say(&mut romeo.raw, 99);
    let received = juliet.read_until("word 99.");
    assert!(!received.contains("unavailable") && !received.contains("type='error'"), "{received}");
    romeo.read_until("word 99.");
}

/// Romeo's node ends by `end`, with a message in transit. Further messages are sent after that.
fn check_session_outlives(end: impl FnOnce(&mut Nodes)) {
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    send_numbered(&mut juliet, "romeo@localhost", 2);
    romeo.read_until("word 2.");
    romeo.handled -= 1;
    // this acknowledgement shows that the copy has both messages; otherwise both may come again
    romeo.raw.send(b"<iq type='result' id='none' to='localhost'/>");
    wait_for_ack(&mut romeo.raw, 3);
    end(&mut nodes);
    send_numbered(&mut juliet, "romeo@localhost", 3);
    send_numbered(&mut juliet, "romeo@localhost/garden", 4);
    say(&mut juliet, 5);
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 1), " h"), "3");
    for number in 2..=5 {
        romeo.read_until(&format!("word {number}."));
    }
    check_nobody_noticed(&mut romeo, &mut juliet);
    let mut numbers = message_numbers(&romeo.received);
    // the room's messages have no order in relation to the others
    numbers.retain(|number| *number != 5);
    assert_eq!(numbers, [2, 3, 4, 99]);
    assert_eq!(romeo.received.matches("word 5.").count(), 1);
}

#[test]
fn session_outlives_a_kill() {
    check_session_outlives(|nodes| nodes.list[0].kill());
}

fn check_handover(command: &[&str]) {
    check_session_outlives(|nodes| {
        let output = nodes.list[0].jabiru(command, "");
        assert!(output.contains("1 session handed over"), "{output}");
    });
}

#[test]
fn stop_hands_the_session_over() {
    check_handover(&["stop"]);
}

#[test]
fn drain_hands_the_session_over() {
    check_handover(&["drain", "--deadline", "0s"]);
}

#[test]
fn leave_hands_the_session_over() {
    check_handover(&["leave"]);
}

#[test]
fn session_stays_in_its_room_when_its_former_node_is_killed() {
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    resume(&mut romeo, &nodes, 1);
    nodes.list[0].kill();
    check_nobody_noticed(&mut romeo, &mut juliet);
}

#[test]
fn session_outlives_one_node_after_the_other() {
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    nodes.list[0].kill();
    resume(&mut romeo, &nodes, 1);
    say(&mut romeo.raw, 1);
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='3'");
    nodes.list[1].kill();
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 2), " h"), "3");
    check_nobody_noticed(&mut romeo, &mut juliet);
}

#[test]
fn session_gets_another_backup_node() {
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    let has_copy = |nodes: &Nodes, at: usize| nodes.list[at].metric(COPIES) > 0.0;
    wait_for("a node has the copy", || has_copy(&nodes, 1) || has_copy(&nodes, 2));
    let (backup, other) = if has_copy(&nodes, 1) { (1, 2) } else { (2, 1) };
    nodes.list[backup].kill();
    wait_for("the other node has a copy", || has_copy(&nodes, other));
    nodes.list[0].kill();
    assert_eq!(attribute(&resume(&mut romeo, &nodes, other), " h"), "1");
}

/// Freezes the first node until the last one has given it up.
fn freeze(nodes: &Nodes) {
    nodes.list[0].signal("-STOP");
    wait_for("the node is given up", || nodes.list[2].metric("jabiru_cluster_nodes_gone") > 0.0);
}

#[test]
fn session_of_a_frozen_node_gets_what_it_has_missed() {
    let nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    freeze(&nodes);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    say(&mut juliet, 2);
    let received = juliet.read_until("word 2.");
    assert!(!received.contains("unavailable"), "{received}");
    nodes.list[0].signal("-CONT");
    nodes.wait_until_all_agree();
    send_numbered(&mut juliet, "romeo@localhost", 3);
    romeo.read_until("word 3.");
    check_nobody_noticed(&mut romeo, &mut juliet);
    let mut numbers = message_numbers(&romeo.received);
    numbers[..2].sort_unstable();
    assert_eq!(numbers, [1, 2, 3, 99]);
}

#[test]
fn session_without_a_copy_is_ended_if_it_has_missed_a_message() {
    let nodes = start(3, "");
    let [mut phone, mut desk] = [(0, "phone"), (1, "desk")].map(|(at, resource)| {
        let mut raw = Raw::direct(&nodes.list[at]);
        raw.bind("romeo", "r0m30", resource);
        raw.send(b"<presence/>");
        raw.read_until("<presence");
        raw
    });
    let mut juliet = juliet(&nodes, 2);
    juliet.read_until("from='romeo@localhost/phone'");
    freeze(&nodes);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    desk.read_until("word 1.");
    nodes.list[0].signal("-CONT");
    let end = phone.read_until_closed();
    assert!(end.contains("<reset"), "{end}");
}

#[test]
fn session_stays_ended_when_its_former_node_is_killed() {
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    resume(&mut romeo, &nodes, 2);
    nodes.list[0].kill();
    romeo.raw.send(b"</stream:stream>");
    romeo.raw.read_until_closed();
    nodes.wait_until_those_agree(&[1, 2]);
    wait_for("no session is left", || nodes.list[1].sessions().is_empty());
}

#[test]
fn stored_message_reaches_both_devices_when_they_resume() {
    let nodes = start(1, "");
    let mut devices = ["phone", "desk"].map(|name| ResumableClient::online(&nodes, 0, name));
    for device in &mut devices {
        device.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        device.read_until("id='c'");
        device.raw = Raw::plain(&nodes.list[0]);
    }
    let ask = |command: &[&str]| nodes.list[0].jabiru(command, "");
    wait_for("both are away", || ask(&["sessions"]).matches("away").count() == 2);
    let mut juliet = juliet(&nodes, 0);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    wait_for("it is stored", || ask(&["offline", "romeo@localhost"]).contains("juliet@localhost"));
    thread::scope(|scope| {
        for device in &mut devices {
            let nodes = &nodes;
            scope.spawn(move || {
                resume(device, nodes, 0);
                device.read_until("word 1.");
            });
        }
    });
}

fn ask_to_resume(nodes: &Nodes, at: usize, id: &str, handled: usize) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.authenticate("romeo", "r0m30");
    raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    raw
}

#[test]
fn bad_resumptions_leave_an_adopted_session_alone() {
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    nodes.list[0].kill();
    let unknown = ask_to_resume(&nodes, 1, "unknown", 0).read_until("</failed>");
    assert!(unknown.contains("<item-not-found"), "{unknown}");
    let mut other_user = Raw::direct(&nodes.list[2]);
    other_user.authenticate("juliet", "jul13t");
    other_user.send(format!("<resume xmlns='{SM}' h='0' previd='{}'/>", romeo.id).as_bytes());
    let foreign = other_user.read_until("</failed>");
    assert!(foreign.contains("<item-not-found") && !foreign.contains(" h="), "{foreign}");
    let too_high = ask_to_resume(&nodes, 2, &romeo.id, 100_000).read_until("</failed>");
    assert!(too_high.contains("<handled-count-too-high"), "{too_high}");
    resume(&mut romeo, &nodes, 1);
}

#[test]
fn one_of_two_resumptions_wins() {
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    nodes.list[0].kill();
    let mut streams = [1, 2].map(|at| {
        let mut raw = Raw::direct(&nodes.list[at]);
        raw.authenticate("romeo", "r0m30");
        raw
    });
    let resume = format!("<resume xmlns='{SM}' h='{}' previd='{}'/>", romeo.handled, romeo.id);
    streams.iter_mut().for_each(|raw| raw.send(resume.as_bytes()));
    let answers = streams.each_mut().map(|raw| raw.read_until("/>"));
    send_numbered(&mut juliet(&nodes, 1), "romeo@localhost/garden", 1);
    // the loser is refused, or is resumed and then closed in favour of the winner
    let has_message = |(mut raw, mut received): (Raw, String)| {
        let is_decided = |text: &str| ["<failed", "word 1."].iter().any(|end| text.contains(end));
        while !is_decided(&received) && raw.read_more(&mut received) {}
        (received.contains("word 1."), raw)
    };
    let readers: Vec<_> = streams
        .into_iter()
        .zip(answers)
        .map(|stream| thread::spawn(move || has_message(stream)))
        .collect();
    let ends: Vec<_> = readers.into_iter().map(|one| one.join().expect("no panic")).collect();
    assert_eq!(ends.iter().filter(|(has_message, _)| *has_message).count(), 1);
}
