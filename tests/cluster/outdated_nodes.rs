//! A node that lacks changes, because its disk fails or it was frozen, neither acts on the former
//! state nor brings it back.

use jabiru_simulator::{disk, seed, simulated};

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
