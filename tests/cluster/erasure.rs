//! What is deleted leaves the disks of all nodes.

use std::path::{Path, PathBuf};

use jabiru_host::fs;
use jabiru_simulator::{seed, simulated};

use crate::support::raw::Raw;
use crate::support::wire::attribute;
use crate::support::{Node, Nodes, wait_for};

const ROOM: &str = "hall@conference.localhost";

/// Starts three nodes that erase every second, with the account Romeo.
fn start(archive: &str) -> Nodes {
    let mut nodes = Nodes::prepare(3, &format!("[archive]\nenabled = true\n{archive}"));
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", "erase:soon:9");
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "secret");
    nodes
}

fn log_in(nodes: &Nodes) -> Raw {
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.bind("romeo", "secret", "garden");
    raw
}

pub fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if fs::is_dir(&path) { files_in(&path) } else { vec![path] }).collect()
}

/// The files in the data directory of a node that contain `text`.
pub fn files_with(node_folder: &Path, text: &str) -> Vec<PathBuf> {
    let has_text = |content: Vec<u8>| memchr::memmem::find(&content, text.as_bytes()).is_some();
    let mut files = files_in(&node_folder.join("data"));
    files.retain(|path| fs::read(path).is_ok_and(has_text));
    files
}

#[track_caller]
fn wait_for_disks(nodes: &Nodes, text: &str, count: usize) {
    wait_for(&format!("{count} disks have {text}"), || {
        let all = nodes.list.iter().filter(|node| !files_with(&node.folder, text).is_empty());
        all.count() == count
    });
}

fn note_to_self(raw: &mut Raw, text: &str) {
    let body = format!("<body>{text}</body>");
    raw.send(
        format!("<message to='romeo@localhost/garden' type='chat'>{body}</message>").as_bytes(),
    );
    raw.read_until("</message>");
}

#[test]
fn retracted_and_purged_messages_and_closed_rooms_are_erased() {
    simulated!();
    let nodes = start("");
    let mut romeo = log_in(&nodes);
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    romeo.send(format!("<presence to='{ROOM}/Romeo'>{x}</presence>").as_bytes());
    romeo.read_until("</message>");
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    romeo.send(format!("<iq type='set' id='c' to='{ROOM}'>{query}</iq>").as_bytes());
    romeo.read_until("type='result'");
    let [id, _] = ["text-of-spam", "text-of-room"].map(|text| {
        let body = format!("<body>{text}</body>");
        romeo.send(format!("<message to='{ROOM}' type='groupchat'>{body}</message>").as_bytes());
        let rest = romeo.read_until("</message>");
        wait_for_disks(&nodes, text, 3);
        let id = rest.find("<stanza-id").and_then(|at| attribute(&rest[at..], "id"));
        id.expect("an id").to_owned()
    });
    let retract = "<retract xmlns='urn:xmpp:message-retract:1'/>";
    let moderate =
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id='{id}'>{retract}</moderate>");
    romeo.send(format!("<iq type='set' id='m' to='{ROOM}'>{moderate}</iq>").as_bytes());
    romeo.read_until("type='result'");
    wait_for_disks(&nodes, "text-of-spam", 0);
    wait_for_disks(&nodes, "text-of-room", 3);
    note_to_self(&mut romeo, "text-of-note");
    romeo.send(format!("<presence to='{ROOM}/Romeo' type='unavailable'/>").as_bytes());
    wait_for_disks(&nodes, "text-of-room", 0);
    wait_for_disks(&nodes, "text-of-note", 3);
    nodes.list[1].jabiru(&["purge", "archives", "--older-than", "0s"], "");
    wait_for_disks(&nodes, "text-of-note", 0);
}

fn chat(raw: &mut Raw, id: &str, content: &str) {
    let attributes = format!("to='juliet@localhost' type='chat' id='{id}'");
    raw.send(format!("<message {attributes}>{content}</message>").as_bytes());
}

fn retraction(id: &str) -> String {
    format!("<retract xmlns='urn:xmpp:message-retract:1' id='{id}'/>")
}

fn archive_of(nodes: &Nodes, user: &str) -> String {
    let mut raw = Raw::direct(&nodes.list[1]);
    raw.bind(user, "secret", "reader");
    raw.send(b"<iq type='set' id='a'><query xmlns='urn:xmpp:mam:2'/></iq>");
    raw.read_until("</iq>")
}

fn archive_ids(answer: &str) -> Vec<&str> {
    answer.split("<result ").skip(1).filter_map(|result| attribute(result, "id")).collect()
}

#[test]
fn message_that_its_author_retracts_leaves_both_archives_and_the_offline_store() {
    simulated!();
    let mut nodes = start("");
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let (mut romeo, mut tybalt) = (log_in(&nodes), Raw::direct(&nodes.list[1]));
    tybalt.bind("tybalt", "secret", "street");
    let correction = "<replace xmlns='urn:xmpp:message-correct:0' id='m2'/>";
    chat(&mut romeo, "m1", "<body>text-that-stays</body>");
    chat(&mut romeo, "m2", "<body>text-of-error</body>");
    chat(&mut romeo, "m3", &format!("<body>text-of-error, corrected</body>{correction}"));
    wait_for_disks(&nodes, "text-of-error, corrected", 3);
    let before = ["romeo", "juliet"].map(|user| archive_of(&nodes, user));
    nodes.list[2].kill();
    chat(&mut tybalt, "r1", &retraction("m1"));
    wait_for("Tybalt has tried", || archive_of(&nodes, "juliet").contains("<retract "));
    chat(&mut romeo, "r2", &retraction("m2"));
    wait_for("Romeo has retracted", || archive_of(&nodes, "juliet").contains("<retracted "));
    nodes.list[2].start();
    wait_for_disks(&nodes, "text-of-error", 0);
    for (user, before) in ["romeo", "juliet"].into_iter().zip(before) {
        let after = archive_of(&nodes, user);
        assert_eq!(archive_ids(&after)[..3], archive_ids(&before), "{after}");
        assert_eq!(after.matches("<retracted ").count(), 2, "{after}");
        assert!(after.contains("text-that-stays") && after.contains(&retraction("m2")), "{after}");
    }
    let mut juliet = Raw::direct(&nodes.list[2]);
    juliet.bind("juliet", "secret", "balcony");
    juliet.send(b"<presence/>");
    juliet.read_until("text-that-stays");
}

/// The retraction goes to a device and not into the mailbox, so only the archive can find the message.
#[test]
fn retraction_for_a_device_removes_a_message_from_the_end_of_a_long_mailbox() {
    simulated!();
    let nodes = start("");
    nodes.account("juliet", "secret");
    let (mut romeo, mut juliet) = (log_in(&nodes), Raw::direct(&nodes.list[1]));
    for number in 0..150 {
        chat(&mut romeo, &format!("m{number}"), "<body>text-that-stays</body>");
    }
    chat(&mut romeo, "error", "<body>text-of-error</body>");
    chat(&mut romeo, "last", "<body>text-of-last</body>");
    wait_for_disks(&nodes, "text-of-last", 3);
    juliet.bind("juliet", "secret", "balcony");
    let attributes = "to='juliet@localhost/balcony' type='chat' id='r'";
    romeo.send(format!("<message {attributes}>{}</message>", retraction("error")).as_bytes());
    juliet.read_until("<retract ");
    wait_for_disks(&nodes, "text-of-error", 0);
    juliet.send(b"<presence/>");
    let received = juliet.read_until("text-of-last");
    assert_eq!(received.matches("text-that-stays").count(), 150);
    assert!(!received.contains("text-of-error"), "{received}");
}

#[test]
fn retracted_offline_message_is_removed_without_archives() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "[archive]\nenabled = false");
    nodes.list[0].placement.set("JABIRU_FAULT", "erase:soon:9");
    nodes.list[0].start();
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = log_in(&nodes);
    chat(&mut romeo, "m1", "<body>text-that-stays</body>");
    chat(&mut romeo, "m2", "<body>text-of-error</body>");
    wait_for_disks(&nodes, "text-of-error", 1);
    chat(&mut romeo, "r", &retraction("m2"));
    wait_for_disks(&nodes, "text-of-error", 0);
    wait_for_disks(&nodes, "text-that-stays", 1);
}

#[test]
fn former_account_is_erased_although_its_name_is_used_again() {
    simulated!();
    let mut nodes = start("");
    note_to_self(&mut log_in(&nodes), "text-of-former");
    wait_for_disks(&nodes, "text-of-former", 3);
    nodes.list[2].kill();
    nodes.list[0].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "secret");
    note_to_self(&mut log_in(&nodes), "text-of-present");
    nodes.list[2].start();
    wait_for_disks(&nodes, "text-of-former", 0);
    wait_for_disks(&nodes, "text-of-present", 3);
}

#[test]
fn every_keeper_frees_the_space_of_an_archive_over_its_limit() {
    simulated!();
    let nodes = start("messages_max = 10");
    let (mut romeo, filler) = (log_in(&nodes), "x".repeat(2_000));
    for number in 0..100 {
        note_to_self(&mut romeo, &format!("text-{number}-{filler}"));
    }
    wait_for_disks(&nodes, "text-99-", 3);
    wait_for_disks(&nodes, "text-0-", 0);
}

#[test]
fn archive_that_exceeds_its_limit_just_before_a_kill_is_trimmed() {
    simulated!(0..4);
    let mut nodes = start("messages_max = 10");
    let (mut romeo, filler) = (log_in(&nodes), "x".repeat(2_000));
    for number in 0..100 {
        note_to_self(&mut romeo, &format!("text-{number}-{filler}"));
    }
    wait_for_disks(&nodes, "text-99-", 3);
    // one of the first three seeds takes away the home node
    match nodes.list.get_mut(seed() as usize % 4) {
        Some(node) => node.kill(),
        None => {
            nodes.list.iter_mut().for_each(Node::kill);
            nodes.list.iter_mut().for_each(Node::start);
        }
    }
    let reader = nodes.list.iter().find(|node| node.is_running()).expect("a node");
    wait_for("the oldest messages have left its disk", || {
        files_with(&reader.folder, "text-0-").is_empty()
    });
}
