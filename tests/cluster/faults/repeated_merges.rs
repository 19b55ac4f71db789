//! A stream has three sessions, which are merged one after the other.

use std::thread::sleep;

use jabiru_simulator::{seed, simulated};

use super::interrupted_work::{GAP, ROMEO, cut_off, device, unavailable_device};
use super::net::TestNetwork;
use super::session_copies::{HOP, resume, send_headline, slow_down, start_in_backup_order};
use crate::drain::run_command;
use crate::support::resumption::{juliet, message_numbers, send_numbered};
use crate::support::{Node, Nodes, wait_for};

fn adoption_count(node: &Node) -> usize {
    node.log().matches("adopted sessions").count()
}

fn has_released_phone(node: &Node) -> bool {
    node.log().contains(&format!("session released jid={ROMEO}/phone"))
}

/// Makes the node `third` adopt what the node `backup` has adopted.
fn adopt_again(hosts: &TestNetwork, nodes: &Nodes, backup: usize, third: usize) {
    // the adopted session gets its copy
    sleep(4 * GAP);
    cut_off(hosts, backup, &[third]);
    nodes.wait_until_those_agree(&[backup]);
    wait_for("it is adopted again", || adoption_count(&nodes.list[third]) > 0);
}

/// Only the first adoption gets a headline. The second takes its queue, and its node is killed before the
/// original session returns. With odd seeds, drains first move it away and back.
#[test]
fn message_outlives_a_kill_between_two_merges() {
    simulated!(0..4);
    let (hosts, mut nodes, [own, backup, third]) = start_in_backup_order();
    let mut phone = device(&nodes, own, "phone");
    nodes.list[own].signal("-STOP");
    wait_for("it is adopted", || adoption_count(&nodes.list[backup]) > 0);
    let mut sender = juliet(&nodes, backup);
    send_headline(&mut sender, 1);
    adopt_again(&hosts, &nodes, backup, third);
    (0..3).for_each(|at| hosts.heal(at));
    wait_for("the adoptions are merged", || has_released_phone(&nodes.list[backup]));
    nodes.wait_until_those_agree(&[backup, third]);
    sleep(4 * GAP);
    if seed() % 2 == 1 {
        for at in [third, backup] {
            let (_, text) = run_command(&nodes.list[at], &["drain", "--deadline", "0s"]);
            assert!(text.contains("1 session handed over"), "{text}");
            nodes.list[at].jabiru(&["undrain"], "");
            sleep(4 * GAP);
        }
    }
    nodes.list[third].kill();
    sleep(4 * GAP);
    sender = juliet(&nodes, backup);
    nodes.list[own].signal("-CONT");
    send_headline(&mut sender, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// The session that the phone has left gets the latest row, by a merge with an adoption. In the other one,
/// the phone enables carbons; with odd seeds, it becomes available instead.
#[test]
fn session_that_the_client_has_left_hides_no_message_until_its_merge() {
    simulated!(0..4);
    let (hosts, nodes, [own, backup, third]) = start_in_backup_order();
    let wants_carbons = seed().is_multiple_of(2);
    let mut phone = unavailable_device(&nodes, own, "phone");
    let mut juliet = juliet(&nodes, own);
    sleep(4 * GAP);
    cut_off(&hosts, own, &[backup, third]);
    wait_for("it is adopted", || adoption_count(&nodes.list[backup]) > 0);
    adopt_again(&hosts, &nodes, backup, third);
    resume(&mut phone, &nodes, backup);
    if wants_carbons {
        phone.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        phone.read_until("id='c'");
    } else {
        phone.raw.send(b"<presence/>");
        phone.read_until("<presence");
    }
    hosts.heal(own);
    hosts.heal(third);
    cut_off(&hosts, backup, &[own, third]);
    wait_for("the second adoption is merged", || has_released_phone(&nodes.list[third]));
    let _desk = device(&nodes, own, "desk");

    (0..3).for_each(|at| hosts.heal(at));
    slow_down(&hosts);
    let mut last = 0;
    while !has_released_phone(&nodes.list[own]) {
        assert!(last < 500, "the sessions are not merged");
        last += 1;
        send_numbered(&mut juliet, ROMEO, last);
        sleep(HOP);
    }
    assert!(last > 0, "the first session has ended during the split");
    (1..=last).for_each(|number| phone.read_until(&format!("word {number}.")));
}
