//! Offline messages are in the log of three nodes, for as long as they wait.

use std::ops::RangeInclusive;
use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::erasure::files_with;
use crate::support::raw::Raw;
use crate::support::resumption::{juliet, message_numbers, send_numbered};
use crate::support::{Node, Nodes, wait_for, wait_within};

const NEWER: &str = "cookie_file = \"../cookie\"";
const OLDER: &str = "cookie_file = \"../cookie\"\nprotocol_max = 4";

/// Nodes that erase every second. They have no archives, so a text is only in its mailbox.
fn start(count: usize, running: usize) -> Nodes {
    let mut nodes = Nodes::prepare(count, "[archive]\nenabled = false");
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", "erase:soon:9");
    }
    let later = nodes.list.split_off(running);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes.list.extend(later);
    nodes
}

#[track_caller]
fn wait_for_count(node: &Node, count: usize) {
    wait_for(&format!("{} counts {count} messages", node.name), || {
        node.jabiru(&["offline", "romeo@localhost", "count"], "") == format!("{count}\n")
    });
}

/// Leaves messages in Romeo's empty mailbox.
fn leave(nodes: &Nodes, numbers: RangeInclusive<usize>) {
    let mut juliet = juliet(nodes, 0);
    numbers.clone().for_each(|number| send_numbered(&mut juliet, "romeo@localhost", number));
    wait_for_count(&nodes.list[0], numbers.count());
}

#[track_caller]
fn fetch(node: &Node, numbers: RangeInclusive<usize>) {
    let mut romeo = Raw::direct(node);
    romeo.bind("romeo", "r0m30", "garden");
    romeo.send(b"<presence/>");
    let received = romeo.read_until(&format!("word {}.", numbers.end()));
    assert_eq!(message_numbers(&received), Vec::from_iter(numbers));
    wait_for_count(node, 0);
    drop(romeo);
    wait_for("Romeo has left", || node.sessions().is_empty());
}

/// Whether the log of mailboxes has `text`.
pub fn is_logged(node: &Node, text: &str) -> bool {
    let folder = node.folder.join("data/mailboxes");
    files_with(&node.folder, text).iter().any(|file| file.starts_with(&folder))
}

#[track_caller]
fn wait_for_disks(nodes: &Nodes, count: usize) {
    wait_for(&format!("{count} disks have the first message"), || {
        nodes.list.iter().filter(|node| !files_with(&node.folder, "word 1.").is_empty()).count()
            == count
    });
}

#[test]
fn mailbox_is_on_three_of_five_nodes_and_survives_two() {
    simulated!();
    let mut nodes = start(5, 5);
    leave(&nodes, 1..=70);
    wait_for_disks(&nodes, 3);
    nodes.list.iter().for_each(|node| wait_for_count(node, 70));
    nodes.list.sort_by_key(|node| is_logged(node, "word 1."));
    nodes.list[3..].iter_mut().for_each(Node::kill);
    nodes.wait_until_those_agree(&[0, 1, 2]);
    fetch(&nodes.list[0], 1..=70);
    nodes.list[3..].iter_mut().for_each(Node::start);
    wait_for_disks(&nodes, 0);
    leave(&nodes, 71..=71);
    fetch(&nodes.list[4], 71..=71);
}

#[test]
fn delivered_messages_leave_the_disks_of_former_keepers() {
    simulated!();
    let mut nodes = start(6, 3);
    leave(&nodes, 1..=2);
    nodes.list[3..].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    assert!(nodes.list[3..].iter().any(|node| is_logged(node, "word 1.")), "a keeper has changed");
    fetch(&nodes.list[0], 1..=2);
    wait_for_disks(&nodes, 0);
}

#[test]
fn backup_of_a_node_that_is_no_keeper_has_the_mailbox() {
    simulated!();
    let nodes = start(4, 4);
    leave(&nodes, 1..=3);
    wait_for_disks(&nodes, 3);
    let node = nodes.list.iter().find(|node| !is_logged(node, "word 1.")).expect("one of four");
    let file = nodes.folder.path().join("backup");
    let file = file.to_str().expect("text");
    node.jabiru(&["backup", file], "");
    node.jabiru(&["purge", "offline", "--older-than", "0s"], "");
    wait_for_disks(&nodes, 0);
    node.jabiru(&["restore", "--all", file], "");
    wait_for_count(node, 3);
    fetch(node, 1..=3);
}

#[test]
fn messages_are_rows_while_an_older_node_is_a_member() {
    simulated!();
    let mut nodes = start(3, 3);
    leave(&nodes, 1..=3);
    nodes.list[2].stop();
    // an older node does not read it
    fs::remove_dir_all(nodes.list[2].folder.join("data/mailboxes")).expect("a folder");
    nodes.list[2].configure(NEWER, OLDER);
    nodes.list[2].start();
    wait_for_count(&nodes.list[2], 3);
    assert!(!is_logged(&nodes.list[2], "romeo@localhost"));
    fetch(&nodes.list[2], 1..=3);
    leave(&nodes, 4..=6);
    assert!(!nodes.list.iter().any(|node| is_logged(node, "word 4.")));
    nodes.list[2].stop();
    nodes.list[2].configure(OLDER, NEWER);
    nodes.list[2].start();
    wait_for("the rows have moved", || nodes.list.iter().all(|node| is_logged(node, "word 6.")));
    fetch(&nodes.list[2], 4..=6);
}

#[test]
fn removals_are_dropped_and_waiting_messages_never_expire() {
    simulated!();
    let mut nodes = start(1, 1);
    leave(&nodes, 1..=400);
    fetch(&nodes.list[0], 1..=400);
    // first, so that the removals have a file of their own
    wait_for_disks(&nodes, 0);
    leave(&nodes, 401..=401);
    let node = &mut nodes.list[0];
    let bytes = |node: &Node| -> usize {
        let mut files = files_with(&node.folder, "romeo@localhost");
        files.retain(|file| file.starts_with(node.folder.join("data/mailboxes")));
        files.iter().map(|file| fs::read(file).map_or(0, |content| content.len())).sum()
    };
    let removals_bytes = 400 * 20;
    assert!(bytes(node) > removals_bytes);
    node.stop();
    node.placement.shift_clock("+366d");
    node.start();
    // the clock for deletions catches up slowly
    wait_within(Duration::from_secs(300), "the removals are gone", || {
        bytes(node) < removals_bytes / 4
    });
    fetch(node, 401..=401);
}
