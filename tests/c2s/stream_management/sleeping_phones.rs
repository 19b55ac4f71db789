//! The session of a client that can be woken by push waits much longer than others, and its client
//! is woken when the server ends it.

use std::thread::sleep;
use std::time::Duration;

use jabiru_simulator::{seed, simulated};

use crate::support::component::Component;
use crate::support::crowds::{enter_room, open_room, room_message};
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered,
};
use crate::support::{Nodes, wait_for};

const SERVICE: &str = "push.localhost";
const ROOM: &str = "hall@conference.localhost";

fn start(count: usize, c2s_keys: &str) -> Nodes {
    super::start_with(
        count,
        c2s_keys,
        &format!("[archive]\nenabled = true\n[component.domains.\"{SERVICE}\"]\nsecret = \"s\"\n"),
    )
}

fn service(nodes: &Nodes, at: usize) -> Component {
    Component::online(&nodes.list[at], SERVICE, "s")
}

/// Romeo's phone registers for push at the first node.
fn register(nodes: &Nodes) -> ResumableClient {
    let mut phone = ResumableClient::online(nodes, 0, "phone");
    let enable = format!("<enable xmlns='urn:xmpp:push:0' jid='{SERVICE}' node='n'/>");
    phone.raw.send(format!("<iq type='set' id='push'>{enable}</iq>").as_bytes());
    phone.read_until("id='push'");
    phone
}

fn fall_asleep(nodes: &Nodes) -> ResumableClient {
    let mut phone = register(nodes);
    phone.raw = Raw::plain(&nodes.list[0]);
    phone
}

fn wait_until_away(nodes: &Nodes) {
    wait_for("the phone is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
}

#[test]
fn sleeping_phone_outlasts_other_sessions_and_its_node() {
    simulated!();
    let mut nodes = start(2, "resume_time_max = \"3s\"");
    let mut service = service(&nodes, 1);
    let mut phone = fall_asleep(&nodes);
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    let mut juliet = juliet(&nodes, 1);
    juliet.read_until("from='romeo@localhost/desk'");
    desk.raw = Raw::plain(&nodes.list[0]);
    juliet.read_until("type='unavailable'");
    nodes.list[0].kill();
    send_numbered(&mut juliet, "romeo@localhost", 1);
    service.read_until("<publish node='n'");
    let resumed = phone.resume(&nodes, 1);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    phone.read_until("word 1.");
    let failed = desk.resume(&nodes, 1);
    assert!(failed.starts_with("<failed"), "{failed}");
}

#[test]
fn phone_is_told_its_time_and_woken_when_that_is_over() {
    simulated!();
    let nodes = start(1, "resume_time_max = \"1s\"\nresume_time_with_push_max = \"2s\"");
    let mut service = service(&nodes, 0);
    let mut phone = fall_asleep(&nodes);
    service.read_until("<publish node='n'");
    let failed = phone.resume(&nodes, 0);
    assert!(failed.starts_with("<failed"), "{failed}");
    assert_eq!(attribute(&failed, " h"), "2");
    let mut phone = Raw::direct(&nodes.list[0]);
    phone.bind("romeo", "r0m30", "phone");
    phone.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    assert_eq!(attribute(&phone.read_until("/>"), " max"), "2");
}

#[test]
fn phone_is_woken_after_a_restart_of_all_nodes() {
    simulated!();
    let mut nodes = start(1, "");
    let _phone = fall_asleep(&nodes);
    wait_until_away(&nodes);
    let output = nodes.list[0].jabiru(&["stop"], "");
    assert_eq!(output, "n0 has stopped: 1 session without a connection ended\n");
    nodes.list[0].wait();
    nodes.list[0].start();
    service(&nodes, 0).read_until("<publish node='n'");
    // the service has not accepted that notification
    nodes.list[0].kill();
    nodes.list[0].start();
    service(&nodes, 0).read_until("<publish node='n'");
}

/// Juliet opens the room at the last node. Then the phone enters it, and falls asleep.
fn sleep_in_room(nodes: &Nodes) -> (ResumableClient, Raw) {
    let mut juliet = juliet(nodes, nodes.list.len() - 1);
    juliet.send((enter_room(ROOM, "Juliet") + &open_room(ROOM)).as_bytes());
    juliet.read_until("id='open'");
    let mut phone = register(nodes);
    phone.raw.send(enter_room(ROOM, "Romeo").as_bytes());
    phone.read_until("<subject");
    phone.raw = Raw::plain(&nodes.list[0]);
    wait_until_away(nodes);
    (phone, juliet)
}

#[test]
fn sleeping_phone_keeps_its_messages_and_the_latest_presence_from_node_to_node() {
    simulated!();
    let mut nodes = start(3, "");
    let (mut phone, mut juliet) = sleep_in_room(&nodes);
    for number in 1..=3 {
        juliet.send(format!("<presence><status>mood {number}.</status></presence>").as_bytes());
        juliet.send(room_message(ROOM, &format!("word {number}.")).as_bytes());
    }
    juliet.read_until("word 3.");
    // this account's backup node is the second one
    nodes.list[0].kill();
    wait_for("it is adopted", || nodes.list[1].log().contains("adopted sessions"));
    let output = nodes.list[1].jabiru(&["stop"], "");
    assert_eq!(output, "n1 has stopped: 1 session handed over\n");
    let resumed = phone.resume(&nodes, 2);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    juliet.send(room_message(ROOM, "word 4.").as_bytes());
    phone.read_until("word 4.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3, 4]);
    let moods = Vec::from_iter(phone.received.split("mood ").skip(1).map(|rest| &rest[..1]));
    assert_eq!(moods, ["3"]);
    assert!(!juliet.read_until("word 4.").contains("unavailable"));
}

/// Gajim unwraps a carbon copy before it looks for a stamp.
#[test]
fn late_carbon_copy_has_its_stamp_on_the_forwarded_message_too() {
    simulated!();
    let nodes = start(1, "");
    let mut phone = register(&nodes);
    phone.raw.send(b"<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
    phone.read_until("id='carbons'");
    phone.raw = Raw::plain(&nodes.list[0]);
    wait_until_away(&nodes);
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    let mut juliet = juliet(&nodes, 0);
    send_numbered(&mut juliet, "romeo@localhost/desk", 1);
    desk.read_until("word 1.");
    send_numbered(&mut desk.raw, "juliet@localhost/balcony", 2);
    juliet.read_until("word 2.");
    let resumed = phone.resume(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    send_numbered(&mut juliet, "romeo@localhost/phone", 3);
    phone.read_until("word 3.");
    for name in ["received", "sent"] {
        let start_tag = format!("<{name} xmlns='urn:xmpp:carbons:2'>");
        let (_, copy) = phone.received.split_once(&start_tag).expect("a copy");
        let (inner, outer) = copy.split_once("</message></forwarded>").expect("its end");
        assert_eq!(inner.matches("<delay ").count(), 1, "{copy}");
        assert_eq!(attribute(inner, " stamp"), attribute(outer, " stamp"));
    }
}

#[test]
fn sleeping_phone_learns_of_an_occupant_before_its_message() {
    simulated!();
    let nodes = start(2, "");
    nodes.account("nurse", "secret");
    let (mut phone, mut juliet) = sleep_in_room(&nodes);
    let mut nurse = Raw::direct(&nodes.list[0]);
    nurse.bind("nurse", "secret", "kitchen");
    nurse.send(enter_room(ROOM, "Nurse").as_bytes());
    nurse.read_until("<subject");
    nurse.send(room_message(ROOM, "word 1.").as_bytes());
    nurse.read_until("word 1.");
    for number in 2..=3 {
        let status = format!("<status>mood {number}.</status>");
        nurse.send(format!("<presence to='{ROOM}/Nurse'>{status}</presence>").as_bytes());
        nurse.read_until(&status);
        let text = format!("word {number}.");
        juliet.send(room_message(ROOM, &text).as_bytes());
        nurse.read_until(&text);
    }
    let resumed = phone.resume(&nodes, 1);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    phone.read_until("word 3.");
    let received = phone.received;
    let (before, after) = received.split_once("word 1.").expect("her message");
    let (before, _) = before.rsplit_once("<message").expect("its start tag");
    assert!(before.contains(&format!(" from='{ROOM}/Nurse'")), "{received}");
    assert!(!after.contains("mood 2.") && after.contains("mood 3."), "{received}");
}

#[test]
fn phone_is_woken_when_too_much_waits_for_it() {
    simulated!();
    let nodes = start(1, "outbox_bytes_max = \"16KiB\"");
    let mut service = service(&nodes, 0);
    let (mut phone, mut juliet) = sleep_in_room(&nodes);
    // no message of this type causes a notification by itself
    let body = format!("<body>{}</body>", "x".repeat(5_000));
    let headline = format!("<message to='romeo@localhost/phone' type='headline'>{body}</message>");
    juliet.send(headline.repeat(5).as_bytes());
    juliet.read_until("type='unavailable'");
    service.read_until("<publish node='n'");
    let failed = phone.resume(&nodes, 0);
    assert!(failed.starts_with("<failed"), "{failed}");
}

/// With odd seeds the phone is connected again, so only the record on disk shows that it has slept.
#[test]
fn phone_is_woken_when_both_nodes_with_its_session_are_killed() {
    simulated!(0..2);
    let mut nodes = start(3, "");
    let mut service = service(&nodes, 2);
    let (mut phone, _juliet) = sleep_in_room(&nodes);
    if seed() % 2 == 1 {
        let resumed = phone.resume(&nodes, 0);
        assert!(resumed.starts_with("<resumed"), "{resumed}");
    }
    // a node also looks for sleeping clients shortly after its start
    sleep(Duration::from_secs(5));
    // frozen first, so that it cannot replace its backup node, which is the second one
    nodes.list[0].signal("-STOP");
    nodes.list[1].kill();
    nodes.list[0].kill();
    service.read_until("<publish node='n'");
    let failed = phone.resume(&nodes, 2);
    assert!(failed.starts_with("<failed"), "{failed}");
}

#[test]
fn stop_without_time_leaves_sessions_to_their_backup_nodes() {
    simulated!();
    let mut nodes = start(2, "");
    nodes.list[0].configure("[server]\n", "[server]\nstop_time_max = \"0s\"\n");
    nodes.list[0].jabiru(&["reload"], "");
    let (phone, mut juliet) = sleep_in_room(&nodes);
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    super::wait_for_ack(&mut desk.raw, 1);
    let output = nodes.list[0].jabiru(&["stop"], "");
    assert!(output.starts_with("n0 has stopped: 2 sessions left to backup nodes"), "{output}");
    nodes.list[0].wait();
    for mut device in [phone, desk] {
        let resumed = device.resume(&nodes, 1);
        assert!(resumed.starts_with("<resumed"), "{resumed}");
    }
    juliet.send(room_message(ROOM, "word 1.").as_bytes());
    assert!(!juliet.read_until("word 1.").contains("unavailable"));
}
