//! Simulated nodes serve clients and operators, end, and start again.

use jabiru_simulator::simulated;
use serde_json::Value;

use crate::client::{online, wait_for_sessions};
use crate::support::{Node, Nodes, Placement, wait_for};

fn chat_across_a_restart(end: fn(&mut Node)) {
    let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    wait_for_sessions(&nodes, 2);
    romeo.send_chat("juliet@localhost", "before");
    juliet.read_until("<body>before</body>");

    let first_log = nodes.list[1].log();
    end(&mut nodes.list[1]);
    nodes.wait_until_all_agree();
    wait_for("her session has ended", || nodes.list[0].sessions().len() == 1);
    romeo.send_chat("juliet@localhost", "meanwhile");
    nodes.list[1].start();
    nodes.wait_until_all_agree();
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    juliet.read_until("<body>meanwhile</body>");
    juliet.send_chat("romeo@localhost", "after");
    romeo.read_until("<body>after</body>");

    let node = &mut nodes.list[1];
    let json = |command| -> Value {
        serde_json::from_slice(&node.run(&[command, "--json"], "").stdout).expect("JSON")
    };
    assert_eq!(json("sessions")[0]["jid"], "juliet@localhost/balcony");
    wait_for("the command agrees", || json("status")["verdict"] == "3 nodes, all agree");
    assert!(node.http("/metrics").starts_with("HTTP/1.1 200"));
    node.signal("-TERM");
    assert_eq!(node.wait(), Some(0));
    let log = node.log();
    assert!(!first_log.is_empty() && log.starts_with(&first_log) && log != first_log, "{log}");
}

#[test]
fn chat_across_a_kill() {
    simulated!();
    chat_across_a_restart(Node::kill);
}

#[test]
fn chat_across_a_loss_of_power() {
    simulated!();
    chat_across_a_restart(Node::lose_power);
}
