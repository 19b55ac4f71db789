//! A stream that its client can ask for has a copy at every moment, and an outdated copy is not adopted.

use std::thread::sleep;
use std::time::Duration;

use jabiru_simulator::{network, seed, simulated};

use super::interrupted_work::{GAP, ROMEO, device, start};
use super::net::TestNetwork;
use crate::support::Nodes;
use crate::support::resumption::{ResumableClient, juliet, message_numbers, send_numbered};

/// The time from one node to another. Each seed kills a node that much later.
const HOP: Duration = Duration::from_millis(10);

fn slow_down(hosts: &TestNetwork) {
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
    }
}

#[track_caller]
fn resume(client: &mut ResumableClient, nodes: &Nodes, at: usize) {
    let answer = client.resume(nodes, at);
    assert!(answer.starts_with("<resumed"), "{answer}");
}

#[test]
fn session_outlives_a_kill_after_the_link_to_its_copy_has_overflowed() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "mirror:word 2.:1");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    slow_down(&hosts);
    (1..=3).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    phone.raw.read_until("word 3.");
    sleep(GAP / 10 * seed() as u32);
    nodes.list[own].kill();
    resume(&mut phone, &nodes, other);
    send_numbered(&mut juliet, ROMEO, 4);
    phone.read_until("word 4.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3, 4]);
}
