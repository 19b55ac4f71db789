//! Offline messages are in the log of three nodes, for as long as they wait.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru_host::fs;
use jabiru_simulator::{disk, network, simulated};

use crate::erasure::files_with;
use crate::failed_writes::{OFFLINE, acknowledged, log_in, with_acks};
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, juliet, message_numbers, send_numbered};
use crate::support::{Node, Nodes, Placement, wait_for, wait_within};

/// Makes nodes erase every second.
const ERASE_SOON: &str = "erase:soon:9";

fn start(count: usize, running: usize) -> Nodes {
    start_with(Nodes::prepare(count, ""), running, ERASE_SOON)
}

/// Starts nodes that have a fault at `place` as the returned file says.
fn start_fallible(count: usize, running: usize, place: &str) -> (Nodes, PathBuf) {
    let nodes = Nodes::prepare(count, "");
    let rule = nodes.folder.path().join("fault");
    (start_with(nodes, running, &format!("{place}:@{}", rule.display())), rule)
}

fn start_with(mut nodes: Nodes, running: usize, fault: &str) -> Nodes {
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", fault);
    }
    start_prepared(nodes, running)
}

fn start_prepared(mut nodes: Nodes, running: usize) -> Nodes {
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
        nodes.list.iter().filter(|node| is_logged(node, "word 1.")).count() == count
    });
}

#[test]
fn mailbox_works_without_archives_and_leaves_no_text() {
    simulated!();
    let nodes = start_with(Nodes::prepare(4, "[archive]\nenabled = false"), 4, ERASE_SOON);
    leave(&nodes, 1..=3);
    wait_for_disks(&nodes, 3);
    fetch(&nodes.list[3], 1..=3);
    wait_for("no file has the text", || {
        nodes.list.iter().all(|node| files_with(&node.folder, "word 1.").is_empty())
    });
}

/// The request for the mailbox waits behind a message that the home node cannot store.
#[test]
fn stored_message_precedes_a_new_one_if_the_disk_of_its_home_node_hangs_at_the_login() {
    simulated!();
    let nodes = start_prepared(Nodes::prepare(3, ""), 3);
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let home = home_node(b"romeo@localhost", &names);
    let home = names.iter().position(|name| Some(name) == home).expect("a home node");
    let other = (home + 1) % 3;
    let mut juliet = juliet(&nodes, other);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    wait_for_count(&nodes.list[home], 1);
    wait_for_disks(&nodes, 3);
    let mut romeo = Raw::direct(&nodes.list[other]);
    romeo.bind("romeo", "r0m30", "garden");
    nodes.wait_until_all_agree();

    disk::hang(&nodes.list[home].folder, true);
    send_numbered(&mut juliet, "romeo@localhost", 2);
    send_numbered(&mut juliet, "romeo@localhost/garden", 3);
    romeo.read_until("word 3.");
    romeo.send(b"<presence/>");
    let received = romeo.read_until("<presence");
    send_numbered(&mut juliet, "romeo@localhost/garden", 4);
    let received = romeo.read_more_until(received, "word 4.");
    assert_eq!(message_numbers(&received).first(), Some(&1), "{received}");
    disk::hang(&nodes.list[home].folder, false);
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

fn back_up(nodes: &Nodes) -> String {
    let file = nodes.folder.path().join("backup").display().to_string();
    nodes.list[0].jabiru(&["backup", &file], "");
    file
}

#[test]
fn message_that_is_restored_while_it_waits_counts_once() {
    simulated!();
    // restored messages of an archive are rows too, for a while
    let nodes = start_prepared(Nodes::prepare(4, "[archive]\nenabled = false"), 4);
    leave(&nodes, 1..=3);
    let dry_run = |node: &Node| {
        let output = node.run(&["purge", "offline", "--older-than=0s", "--dry-run"], "");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let bytes = |node: &Node| {
        let usage = node.jabiru(&["user", "storage", "romeo@localhost", "--json"], "");
        let usage: serde_json::Value = serde_json::from_str(&usage).expect("JSON");
        usage["own_rows_bytes"].as_u64().expect("a number")
    };
    let bytes_before = bytes(&nodes.list[0]);
    nodes.list[0].jabiru(&["restore", "--all", &back_up(&nodes)], "");
    nodes.wait_until_all_agree();
    for node in &nodes.list {
        assert!(dry_run(node).contains("3 messages"), "{}", dry_run(node));
        // a row has a longer header than a record
        assert!(bytes(node) < bytes_before * 5 / 4, "{} of {bytes_before}", bytes(node));
    }
    assert_eq!(count_in_backup(&back_up(&nodes)), 3);
    fetch(&nodes.list[0], 1..=3);
}

/// One of the two nodes is the home node.
#[test]
fn restored_account_keeps_its_messages_before_all_nodes_have_erased_them() {
    simulated!();
    for erasing in 0..2 {
        let mut nodes = Nodes::prepare(2, "");
        nodes.list[erasing].placement.set("JABIRU_FAULT", ERASE_SOON);
        let nodes = start_prepared(nodes, 2);
        leave(&nodes, 1..=3);
        let file = back_up(&nodes);
        nodes.list[0].jabiru(&["ctl", "unregister", "romeo", "localhost"], "");
        wait_for("one node forgets him", || !is_logged(&nodes.list[erasing], "romeo@localhost"));
        nodes.list[0].jabiru(&["restore", "--all", &file], "");
        let restored = Instant::now();
        wait_for("that node has looked for rows", || restored.elapsed() > Duration::from_secs(3));
        nodes.list.iter().for_each(|node| wait_for_count(node, 3));
        fetch(&nodes.list[0], 1..=3);
    }
}

#[test]
fn messages_for_an_account_that_the_other_side_has_removed_are_erased() {
    simulated!();
    let nodes = start_with(Nodes::prepare_at(Placement::separate(2), ""), 2, ERASE_SOON);
    let [one, other] = [0, 1].map(|at| nodes.list[at].placement.host);
    network::cut(one, other);
    network::cut(other, one);
    wait_for("the nodes are apart", || {
        nodes.list.iter().all(|node| node.log().contains("node gone"))
    });
    nodes.list[1].jabiru(&["ctl", "unregister", "romeo", "localhost"], "");
    leave(&nodes, 1..=3);
    wait_for_disks(&nodes, 1);
    network::heal_all();
    nodes.wait_until_all_agree();
    wait_for_disks(&nodes, 0);
    wait_within(Duration::from_secs(120), "only the sender's archive has the text", || {
        let file = back_up(&nodes);
        memchr::memmem::find_iter(&fs::read(file).expect("a backup"), "word 1.").count() == 1
    });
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

/// The number of offline messages in a backup. Archives have none with this text of their `<delay/>`.
fn count_in_backup(file: &str) -> usize {
    memchr::memmem::find_iter(&fs::read(file).expect("a backup"), "Offline Storage").count()
}

#[test]
fn delivered_messages_are_removed_when_the_disks_work_again() {
    simulated!();
    let (nodes, rule) = start_fallible(2, 2, "change");
    leave(&nodes, 1..=3);
    fs::write(&rule, format!("{OFFLINE}romeo@:1000000")).expect("writable");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");
    romeo.send(b"<presence/>");
    romeo.read_until("word 3.");
    drop(romeo);
    let delivered = Instant::now();
    wait_for("no request waits any more", || delivered.elapsed() > Duration::from_secs(5));
    fs::remove_file(rule).expect("it was written");
    wait_for_count(&nodes.list[0], 0);
}

/// Ends a session at this node with two messages that only it and its copy have.
fn end_session_with_messages(nodes: &Nodes, at: usize) {
    let mut phone = ResumableClient::online(nodes, at, "phone");
    phone.raw.send(b"<r xmlns='urn:xmpp:sm:3'/>");
    phone.read_until("h='1'");
    let mut juliet = with_acks(juliet(nodes, at));
    (1..=2).for_each(|number| send_numbered(&mut juliet, "romeo@localhost", number));
    phone.read_until("word 2.");
    wait_for("the copy has them", || acknowledged(&mut juliet) == "2");
    drop(juliet);
    phone.raw.send(b"</stream:stream>");
    phone.raw.read_until_closed();
    wait_for("both have left", || nodes.list.iter().all(|node| node.sessions().is_empty()));
}

/// One of the two nodes is the home node.
#[test]
fn messages_of_an_ended_session_survive_its_node_before_they_are_stored() {
    simulated!();
    for at in 0..2 {
        let (mut nodes, rule) = start_fallible(2, 2, "change");
        fs::write(&rule, format!("{OFFLINE}romeo@:1000000")).expect("writable");
        end_session_with_messages(&nodes, at);
        wait_for("a second write fails", || {
            nodes.list.iter().any(|node| node.log().matches("cannot store messages").count() > 1)
        });
        nodes.list[at].kill();
        fs::remove_file(&rule).expect("it was written");
        fetch(&nodes.list[1 - at], 1..=2);
    }
}

#[test]
fn copy_of_an_ended_session_goes_when_its_messages_are_stored() {
    simulated!();
    let mut nodes = start(2, 2);
    end_session_with_messages(&nodes, 0);
    // a login in the next millisecond would get them before they are stored
    wait_for_disks(&nodes, 2);
    fetch(&nodes.list[1], 1..=2);
    wait_for_disks(&nodes, 0);
    nodes.list[0].kill();
    nodes.list.swap(0, 1);
    nodes.wait_until_those_agree(&[0]);
    leave(&nodes, 3..=3);
    fetch(&nodes.list[0], 3..=3);
}

/// Two nodes without archives, and Romeo's phone at the first one.
fn start_without_archives() -> (Nodes, ResumableClient) {
    let nodes = start_prepared(Nodes::prepare(2, "[archive]\nenabled = false"), 2);
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    phone.raw.send(b"<r xmlns='urn:xmpp:sm:3'/>");
    phone.read_until("h='1'");
    phone.acknowledge();
    (nodes, phone)
}

#[test]
fn acknowledgements_after_a_second_store_nothing_without_archives() {
    simulated!();
    // more than the nodes leave unacknowledged among themselves
    const BURST: usize = 300;
    let (nodes, mut phone) = start_without_archives();
    let mut juliet = with_acks(juliet(&nodes, 1));
    for number in 1..=BURST {
        send_numbered(&mut juliet, "romeo@localhost", number);
    }
    phone.read_until(&format!("word {BURST}."));
    // virtual time
    thread::sleep(Duration::from_secs(1));
    phone.acknowledge();
    while acknowledged(&mut juliet) != BURST.to_string() {}
    assert!(!nodes.list.iter().any(|node| is_logged(node, "word ")));
}

#[test]
fn no_sender_waits_long_for_a_silent_phone_without_archives() {
    simulated!();
    for at in 0..2 {
        let (nodes, _phone) = start_without_archives();
        let mut juliet = with_acks(juliet(&nodes, at));
        let begin = Instant::now();
        send_numbered(&mut juliet, "romeo@localhost", 1);
        while acknowledged(&mut juliet) != "1" {}
        assert!(begin.elapsed() < Duration::from_millis(600), "{at}: {:?}", begin.elapsed());
    }
}

#[test]
fn text_for_a_phone_that_lags_steadily_is_stored_without_archives() {
    simulated!();
    let (nodes, mut phone) = start_without_archives();
    let mut juliet = juliet(&nodes, 1);
    for number in 1..=8 {
        send_numbered(&mut juliet, "romeo@localhost", number);
    }
    let before = phone.handled;
    phone.read_until("word 8.");
    for h in before + 1..=before + 6 {
        // virtual time
        thread::sleep(Duration::from_millis(600));
        phone.raw.send(format!("<a xmlns='urn:xmpp:sm:3' h='{h}'/>").as_bytes());
    }
    assert!(nodes.list.iter().any(|node| is_logged(node, "word 8.")));
}

#[test]
fn text_for_a_silent_phone_survives_the_kill_of_all_nodes_without_archives() {
    simulated!();
    for at in 0..2 {
        let (mut nodes, _phone) = start_without_archives();
        let mut juliet = with_acks(juliet(&nodes, at));
        send_numbered(&mut juliet, "romeo@localhost", 1);
        while acknowledged(&mut juliet) != "1" {}
        if at == 1 {
            // it was confirmed when both nodes had it in memory
            wait_within(Duration::from_secs(2), "the text is stored", || {
                nodes.list.iter().all(|node| is_logged(node, "word 1."))
            });
        }
        nodes.list.iter_mut().for_each(Node::kill);
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        wait_for_count(&nodes.list[0], 1);
    }
}

#[test]
fn texts_for_a_silent_phone_wait_after_the_kill_of_all_nodes() {
    simulated!();
    for (count, at) in [(1, 0), (3, 0), (3, 1)] {
        let mut nodes = start(count, count);
        let phone = ResumableClient::online(&nodes, 0, "phone");
        let mut juliet = with_acks(juliet(&nodes, at));
        (1..=215).for_each(|number| send_numbered(&mut juliet, "romeo@localhost", number));
        while acknowledged(&mut juliet) != "215" {}
        // virtual time
        thread::sleep(Duration::from_secs(5));
        nodes.list.iter_mut().for_each(Node::kill);
        drop(phone);
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        // this client reads no archive
        fetch(&nodes.list[0], 1..=215);
    }
}

#[test]
fn text_for_a_phone_that_has_just_lost_its_connection_survives_the_kill_of_all_nodes() {
    simulated!();
    let mut nodes = start(2, 2);
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    send_numbered(&mut juliet(&nodes, 1), "romeo@localhost", 1);
    phone.read_until("word 1.");
    drop(phone);
    // virtual time, in which the session falls asleep
    thread::sleep(Duration::from_secs(2));
    nodes.list.iter_mut().for_each(Node::kill);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    // this client reads no archive
    fetch(&nodes.list[0], 1..=1);
}

#[test]
fn unacknowledged_text_survives_the_node_of_its_session_without_archives() {
    simulated!();
    let (mut nodes, mut phone) = start_without_archives();
    send_numbered(&mut juliet(&nodes, 1), "romeo@localhost", 1);
    // the phone does not count it
    phone.raw.read_until("word 1.");
    // virtual time, in which the backup node releases the sender's node
    thread::sleep(Duration::from_millis(500));
    nodes.list[0].kill();
    assert!(phone.resume(&nodes, 1).starts_with("<resumed"));
    phone.read_until("word 1.");
}

#[test]
fn silent_phone_without_archives_has_only_its_texts_stored() {
    simulated!();
    let (nodes, mut phone) = start_without_archives();
    let mut juliet = juliet(&nodes, 1);
    for content in [
        "<received xmlns='urn:xmpp:receipts' id='1'/>",
        "<displayed xmlns='urn:xmpp:chat-markers:0' id='1'/><store xmlns='urn:xmpp:hints'/>",
        "<encrypted xmlns='urn:xmpp:omemo:2'><payload>secret</payload></encrypted>",
        "<body>plain</body>",
    ] {
        let message = format!("<message to='romeo@localhost' type='chat'>{content}</message>");
        juliet.send(message.as_bytes());
    }
    phone.read_until("plain");
    let is_stored = |text: &str| nodes.list.iter().any(|node| is_logged(node, text));
    wait_for("the texts are stored", || is_stored("secret") && is_stored("plain"));
    assert!(!is_stored("<received") && !is_stored("<displayed"));
}

/// A node that its disk has barred from being a home node does not change the home nodes when it begins
/// to leave. But from then on it gets no new records.
#[test]
fn node_that_stops_after_a_full_disk_reads_the_messages_that_it_was_not_sent() {
    simulated!(0..3);
    let mut nodes = Nodes::start(3);
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    let (stopping, staying) = (&nodes.list[0], &nodes.list[1]);
    // the node waits some seconds for this client to close its stream
    let mut lingering = log_in(stopping, "juliet");
    let mut sender = with_acks(log_in(staying, "juliet"));

    let data = stopping.folder.join("data");
    disk::set_capacity(&data, Some(0));
    let mut number = 0;
    wait_for("the store fails", || {
        number += 1;
        staying.jabiru(&["user", "add", &format!("u{number}@localhost")], "secret");
        stopping.log().contains("the store has failed")
    });
    disk::set_capacity(&data, None);
    wait_for("the store works", || stopping.log().contains("the store works again"));
    // the node compares its logs within this time, and is a home node again only after 10 s
    thread::sleep(Duration::from_secs(3));

    stopping.signal("-TERM");
    lingering.read_until("</stream:stream>");
    let sees_leaving = |node: &Node| {
        let status = node.status().unwrap_or_default();
        status["nodes"].as_array().into_iter().flatten().any(|one| one["state"] == "leaving")
    };
    wait_for("the others know of the stop", || nodes.list[1..].iter().all(sees_leaving));
    sender.send(b"<message to='romeo@localhost' type='chat'><body>late</body></message>");
    sender.send(b"<r xmlns='urn:xmpp:sm:3'/>");
    sender.read_until("h='1'");
    for node in &nodes.list {
        let count = node.jabiru(&["ctl", "get_offline_count", "romeo", "localhost"], "");
        assert_eq!(count.trim(), "1", "{}", node.name);
    }
    drop(lingering);
    assert_eq!(nodes.list[0].wait(), Some(0));
}
