//! The session of a client that can be woken by push waits much longer than others, and its client
//! is woken when the server ends it.

use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, SM, attribute, juliet, send_numbered};
use crate::support::{Nodes, wait_for};

const SERVICE: &str = "push.localhost";

fn start(count: usize, c2s_keys: &str) -> Nodes {
    super::start_with(
        count,
        c2s_keys,
        &format!("[component.domains.\"{SERVICE}\"]\nsecret = \"s\"\n"),
    )
}

fn service(nodes: &Nodes, at: usize) -> Component {
    Component::online(&nodes.list[at], SERVICE, "s")
}

/// Romeo's phone registers for push at the first node, and loses its connection.
fn fall_asleep(nodes: &Nodes) -> ResumableClient {
    let mut phone = ResumableClient::online(nodes, 0, "phone");
    let enable = format!("<enable xmlns='urn:xmpp:push:0' jid='{SERVICE}' node='n'/>");
    phone.raw.send(format!("<iq type='set' id='push'>{enable}</iq>").as_bytes());
    phone.read_until("id='push'");
    phone.raw = Raw::plain(&nodes.list[0]);
    phone
}

fn wait_until_away(nodes: &Nodes) {
    wait_for("the phone is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
}

#[test]
fn sleeping_phone_outlasts_other_sessions_and_its_node() {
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
    let mut nodes = start(1, "");
    let _phone = fall_asleep(&nodes);
    wait_until_away(&nodes);
    nodes.list[0].stop();
    nodes.list[0].start();
    service(&nodes, 0).read_until("<publish node='n'");
}
