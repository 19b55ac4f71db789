//! What `jabiru status` says of nodes that drain, have died or have left.

use std::time::{Duration, Instant};

use jabiru_simulator::simulated;

use crate::check;
use crate::domains::{has, log_in};
use crate::support::{Node, Nodes, wait_for};

fn status(node: &Node) -> String {
    String::from_utf8_lossy(&node.run(&["status"], "").stdout).into_owned()
}

#[test]
fn node_is_drained_by_its_name_from_another_one() {
    simulated!();
    let nodes = Nodes::start(2);
    let [n0, n1] = &nodes.list[..] else { panic!("two nodes") };
    nodes.account("romeo", "secret");
    let mut romeo = log_in(n1, "romeo@localhost", "a");
    has(&n0.jabiru(&["drain", "n1"], ""), &["n1 drains", "1 session stays"], &[]);
    has(&status(n0), &["draining, 1 left"], &["drained"]);
    assert_eq!(n0.jabiru(&["drain", "n1", "--deadline=20s"], ""), "n1 is drained: 0 left\n");
    has(&status(n0), &[" drained "], &["draining"]);
    romeo.read_until("</stream:stream>");
    let begin = Instant::now();
    n0.jabiru(&["drain", "n1", "--deadline=5s"], "");
    assert!(begin.elapsed() >= Duration::from_secs(5), "a balancer has the time to notice");

    let socket = format!("--socket={}", n0.socket());
    check(&["drain", "n0", "--deadline=1s", &socket], 1, "no other node serves");
    check(&["drain", "n7", &socket], 1, "no node named \"n7\" runs");
    assert_eq!(n0.jabiru(&["undrain", "n1"], ""), "n1 serves again\n");
    assert_eq!(n1.jabiru(&["ready"], ""), "ready\n");
}

#[test]
fn status_counts_a_dead_node_and_does_not_ask_to_start_a_removed_seed() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.list[0].kill();
    nodes.wait_until_all_agree();
    let n1 = &nodes.list[1];
    has(&status(n1), &["\n2 of 3 nodes: n0 is gone\n", "start it again"], &["all agree"]);

    n1.jabiru(&["leave", "n0"], "");
    wait_for("the seed is noticed", || n1.log().contains("no node answers at a seed"));
    has(&n1.log(), &["name another node"], &["start it, or correct"]);
    has(&status(n1), &["2 nodes, all agree", "was removed", "name another node"], &["start it"]);
}
