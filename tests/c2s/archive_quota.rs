//! Limits for what a sender puts into archives: `[archive] sender_bytes_max` and `free_bytes_min`.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::account_end::create_room;
use crate::registration::log_in;
use crate::support::raw::Raw;
use crate::support::{Nodes, wait_for};

/// Sends a message with a text of this size. Returns the error that it gets, if any.
fn send(client: &mut Raw, attributes: &str, bytes: usize) -> Option<String> {
    let message = format!("<message {attributes}><body>{}</body></message>", "x".repeat(bytes));
    // the answer to a later request comes after the error
    let ping = "<iq type='get' id='after'><ping xmlns='urn:xmpp:ping'/></iq>";
    client.send(format!("{message}{ping}").as_bytes());
    let received = client.read_until("id='after'");
    received.split_once("<resource-constraint").map(|(_, error)| error.to_owned())
}

const TO_JULIET: &str = "to='juliet@localhost' type='chat'";
const TO_ROOM: &str = "to='hall@conference.localhost' type='groupchat'";

#[test]
fn sender_has_one_quota_for_rooms_and_accounts_on_all_nodes_and_over_restarts() {
    simulated!();
    let mut nodes = Nodes::start_with(2, "[archive]\nsender_bytes_max = \"100KiB\"\n");
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = log_in(&nodes.list[0], "romeo", "secret", "a");
    create_room(&mut romeo, "hall", false, "");
    // a message between two accounts is in two archives
    assert_eq!(send(&mut romeo, TO_JULIET, 20_000), None);
    assert_eq!(send(&mut romeo, TO_ROOM, 50_000), None);
    for attributes in [TO_ROOM, TO_JULIET] {
        let error = send(&mut romeo, attributes, 20_000).expect("an error");
        assert!(error.contains("too much space in the archives"), "{error}");
    }
    assert_eq!(nodes.list[0].metric("jabiru_archive_limited_total{reason=\"quota\"}"), 2.0);
    assert_eq!(send(&mut romeo, "to='juliet@localhost' type='headline'", 20_000), None);
    let mut juliet = log_in(&nodes.list[0], "juliet", "secret", "a");
    assert_eq!(send(&mut juliet, "to='romeo@localhost' type='chat'", 20_000), None);

    // the node stores the counter within a second, and the other node reads it within another
    let file = nodes.folder.path().join("backup");
    wait_for("the counter is stored", || {
        nodes.list[1].jabiru(&["backup", &file.display().to_string()], "");
        let backup = fs::read(&file).expect("a backup");
        memchr::memmem::find(&backup, b"archive quota\0juliet@localhost").is_some()
    });
    for at in [1, 0] {
        nodes.list[at].stop();
        nodes.list[at].start();
        let mut romeo = log_in(&nodes.list[at], "romeo", "secret", "b");
        assert!(send(&mut romeo, TO_JULIET, 40_000).is_some(), "at node {at}");
    }
}

#[test]
fn low_disk_of_one_node_stops_long_messages_on_all_nodes_but_not_chat() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "[archive]\nfree_bytes_min = \"0B\"\n");
    nodes.list[1].configure("\"0B\"", "\"900000GiB\"");
    nodes.list.iter_mut().for_each(|node| node.start());
    nodes.wait_until_all_agree();
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    for node in &nodes.list {
        let mut romeo = log_in(node, "romeo", "secret", "a");
        wait_for("long messages are refused", || {
            let error = send(&mut romeo, "to='nurse@localhost' type='chat'", 20_000);
            error.is_some_and(|error| error.contains("short of disk space"))
        });
        assert_eq!(send(&mut romeo, TO_JULIET, 100), None);
    }
    assert!(nodes.list[1].log().contains("below [archive] free_bytes_min"));
}
