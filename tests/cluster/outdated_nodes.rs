//! A node that lacks changes, because its disk fails or it was frozen, neither acts on the former
//! state nor brings it back.

use std::time::Duration;

use jabiru::cluster::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru_host::fs;
use jabiru_simulator::{disk, seed, simulated};
use serde_json::json;

use crate::drain::run_command;
use crate::failed_writes::{log_in, say};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const ROMEO: &str = "romeo@localhost";

fn start() -> Nodes {
    let nodes = Nodes::start(3);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    nodes.wait_until_all_agree();
    nodes
}

fn freeze(frozen: &Node, witness: &Node) {
    frozen.signal("-STOP");
    wait_for("the node is given up", || witness.log().contains("node gone"));
}

#[test]
fn node_with_a_failing_disk_checks_logins_against_current_accounts() {
    simulated!(0..6);
    let nodes = start();
    let [outdated, healthy] = [0, 1].map(|at| &nodes.list[at]);
    let data = outdated.folder.join("data");
    let break_disk = |is_broken| match seed() % 2 {
        0 => disk::fail_writes(&data, is_broken),
        _ => disk::hang(&data, is_broken),
    };
    break_disk(true);
    let is_away = seed() % 3 == 2;
    if is_away {
        freeze(outdated, healthy);
    } else {
        healthy.jabiru(&["user", "add", "nurse@localhost"], "secret");
    }
    healthy.jabiru(&["user", "password", ROMEO], "second");
    healthy.jabiru(&["ban", "juliet@localhost"], "");
    if is_away {
        outdated.signal("-CONT");
    }
    assert!(!Raw::direct(outdated).can_log_in("romeo", "secret"));
    assert!(!Raw::direct(outdated).can_log_in("juliet", "secret"));
    assert!(Raw::direct(outdated).can_log_in("romeo", "second"));
    break_disk(false);
    nodes.wait_until_all_agree();
    assert!(Raw::direct(outdated).can_log_in("romeo", "second"));
}

#[test]
fn node_with_a_failing_disk_shows_what_was_changed_while_it_was_away() {
    simulated!();
    let nodes = start();
    let [outdated, healthy] = [0, 1].map(|at| &nodes.list[at]);
    let users = Vec::from_iter((0..20).map(|number| format!("user{number}")));
    users.iter().for_each(|user| nodes.account(user, "secret"));
    let set_all = |text: &str| {
        let vcard = format!("<vCard xmlns='vcard-temp'><NOTE>{text}</NOTE></vCard>");
        for user in &users {
            let account = format!("{user}@localhost");
            let request = json!({ "do": "vcard-set", "account": account, "vcard": vcard });
            let answer = healthy.control(&request).expect("an answer");
            assert_eq!(answer["is"], "done", "{answer}");
        }
    };
    set_all("first");
    disk::fail_writes(outdated.folder.join("data"), true);
    freeze(outdated, healthy);
    // many pages of rows
    set_all(&"second".repeat(10_000));
    outdated.signal("-CONT");
    for user in &users {
        let request = json!({ "do": "vcard", "account": format!("{user}@localhost") });
        wait_for(&format!("the vCard of {user} is current"), || {
            outdated.control(&request).is_ok_and(|answer| answer.to_string().contains("second"))
        });
    }
}

#[test]
fn block_holds_at_a_node_with_a_failing_disk() {
    simulated!();
    let nodes = start();
    let [outdated, healthy] = [0, 1].map(|at| &nodes.list[at]);
    let mut phone = log_in(outdated, "romeo");
    let mut laptop = log_in(healthy, "romeo");
    say(&mut phone, "juliet@localhost", "before");
    disk::fail_writes(outdated.folder.join("data"), true);
    healthy.jabiru(&["user", "add", "nurse@localhost"], "secret");
    wait_for("the disk fails", || outdated.log().contains("the store has failed"));
    let block = "<block xmlns='urn:xmpp:blocking'><item jid='juliet@localhost'/></block>";
    laptop.send(format!("<iq type='set' id='block'>{block}</iq>").as_bytes());
    assert!(laptop.read_until("id='block'").contains("type='result'"));
    say(&mut phone, "juliet@localhost", "after");
    assert!(phone.read_until("</message>").contains("<blocked"));
}

/// Freezes Romeo's home node while `command` waits there for the disk, and runs `later` at the node
/// that has repeated the command.
fn interrupt(nodes: &Nodes, command: &[&str], later: impl FnOnce(&Node)) {
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let home = home_node(ROMEO.as_bytes(), &names);
    let at = names.iter().position(|name| Some(name) == home).expect("a home node");
    let [home, other] = [at, at + 1].map(|at| &nodes.list[at % 3]);
    disk::hang_syncs(home.folder.join("data"), true);
    std::thread::scope(|scope| {
        // the command waits behind another one, or has written its first rows
        if seed() % 2 == 1 {
            scope.spawn(|| other.run(&["roster", ROMEO, "add", "juliet@localhost"], ""));
            wait_for("the first command runs", || {
                other.jabiru(&["roster", ROMEO, "list"], "").contains("juliet")
            });
        }
        scope.spawn(|| other.run(command, "second"));
        // virtual time, in which the nodes do all that the disk does not hold up
        std::thread::sleep(Duration::from_millis(300));
        freeze(home, other);
    });
    later(other);
    disk::hang_syncs(home.folder.join("data"), false);
    home.signal("-CONT");
    nodes.wait_until_all_agree();
    // follows the interrupted commands in the account's queue
    home.jabiru(&["roster", ROMEO, "add", "nurse@elsewhere"], "");
}

#[test]
fn interrupted_command_does_not_undo_a_later_password() {
    simulated!(0..2);
    let nodes = start();
    interrupt(&nodes, &["user", "password", ROMEO], |node| {
        node.jabiru(&["user", "password", ROMEO], "third");
    });
    assert!(nodes.list.iter().all(|node| Raw::direct(node).can_log_in("romeo", "third")));
}

#[test]
fn interrupted_command_does_not_undo_a_later_change_of_a_contact() {
    simulated!(0..2);
    let nodes = start();
    let add = |name| ["roster", ROMEO, "add", "tybalt@elsewhere", "--name", name];
    interrupt(&nodes, &add("friend"), |node| drop(node.jabiru(&add("foe"), "")));
    for node in &nodes.list {
        assert!(node.jabiru(&["roster", ROMEO, "list"], "").contains("foe"));
    }
}

#[test]
fn interrupted_removal_spares_the_next_account_of_that_name() {
    simulated!();
    let nodes = start();
    interrupt(&nodes, &["user", "remove", ROMEO], |node| {
        node.jabiru(&["user", "add", ROMEO], "third");
        node.jabiru(&["roster", ROMEO, "add", "tybalt@elsewhere"], "");
    });
    for node in &nodes.list {
        assert!(Raw::direct(node).can_log_in("romeo", "third"));
        assert!(node.jabiru(&["roster", ROMEO, "list"], "").contains("tybalt"));
    }
}

#[test]
fn thawed_node_drops_a_command_whose_caller_has_given_up() {
    simulated!();
    let nodes = start();
    let [frozen, other] = [0, 1].map(|at| &nodes.list[at]);
    freeze(frozen, other);
    assert!(!frozen.run(&["unban", ROMEO], "").status.success());
    other.jabiru(&["ban", ROMEO], "");
    frozen.signal("-CONT");
    nodes.wait_until_all_agree();
    frozen.jabiru(&["roster", ROMEO, "add", "nurse@elsewhere"], "");
    assert!(!Raw::direct(other).can_log_in("romeo", "secret"));
}

#[test]
fn thawed_node_removes_an_account_that_was_created_without_it() {
    simulated!();
    let nodes = start();
    let names = Vec::from_iter(nodes.list.iter().map(|it| it.name.parse::<NodeName>().unwrap()));
    let home = home_node(b"nurse@localhost", &names);
    let at = names.iter().position(|name| Some(name) == home).unwrap();
    let [frozen, other] = [at, at + 1].map(|at| &nodes.list[at % 3]);
    freeze(frozen, other);
    other.jabiru(&["user", "add", "nurse@localhost"], "secret");
    disk::set_sync_time(frozen.folder.join("data"), Duration::from_millis(150));
    frozen.signal("-CONT");
    frozen.jabiru(&["ctl", "unregister", "nurse", "localhost"], "");
    nodes.wait_until_all_agree();
    assert!(!Raw::direct(other).can_log_in("nurse", "secret"));
}

#[test]
fn removal_of_what_only_an_absent_node_has_is_not_confirmed() {
    simulated!();
    let mut nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let ctl = |node: &Node, command: &str| {
        run_command(node, &Vec::from_iter(["ctl"].into_iter().chain(command.split(' '))))
    };
    let rooms = nodes.folder.path().join("rooms");
    fs::write(&rooms, "hall@conference.localhost\n").expect("a file");
    nodes.list[1].stop();
    for command in [
        "register nurse localhost secret",
        "add_rosteritem romeo localhost nurse localhost Nurse Family both",
        "srg_add staff localhost",
        "srg_user_add romeo localhost staff localhost",
        "create_room hall conference.localhost localhost",
    ] {
        assert_eq!(ctl(&nodes.list[0], command).0, 0, "{command}");
    }
    nodes.list[0].stop();
    nodes.list[1].start();
    let destroy = format!("destroy_rooms_file {}", rooms.display());
    let removals = [
        "delete_rosteritem romeo localhost nurse localhost",
        "srg_user_del romeo localhost staff localhost",
        "srg_delete staff localhost",
        "unregister nurse localhost",
        &destroy,
    ];
    for command in removals {
        let (code, printed) = ctl(&nodes.list[1], command);
        assert!(code == 1 && printed.contains("n0 is away"), "{command}: {printed}");
    }
    let (code, printed) = run_command(&nodes.list[1], &["offline", ROMEO, "clear"]);
    assert!(code == 0 && printed.contains("n0 is away"), "{printed}");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    // the second time, there is nothing to remove
    for command in [removals, removals].concat() {
        let (code, printed) = ctl(&nodes.list[1], command);
        assert_eq!(code, 0, "{command}: {printed}");
    }
    assert!(!Raw::direct(&nodes.list[0]).can_log_in("nurse", "secret"));
}
