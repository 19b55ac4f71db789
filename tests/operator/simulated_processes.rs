//! Nodes and commands in one simulation are as independent as real processes.

use jabiru_simulator::{Process, Run, enter, finish_all, seeds, simulated};

use crate::accounts::online;
use crate::support::program::{self, SHOW_LOG};
use crate::support::{Node, Nodes, wait_for};

fn chat(nodes: &Nodes) {
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut juliet = online(&nodes.list[1], "juliet");
    let mut romeo = online(&nodes.list[0], "romeo");
    romeo.send(b"<message to='juliet@localhost' type='chat'><body>hello</body></message>");
    juliet.read_until("hello");
}

#[test]
fn each_node_has_its_own_signals_log_and_metrics() {
    simulated!();
    let mut nodes = Nodes::start_with(3, "[log]\nlevel = 'info'\n");
    for node in &nodes.list {
        node.configure("level = 'info'", "level = 'debug'");
    }
    nodes.list[0].signal("-HUP");
    wait_for("the reload", || nodes.list[0].log().contains("log.level"));
    chat(&nodes);
    let is_verbose = nodes.list.iter().map(|node| node.log().contains(" DEBUG "));
    assert_eq!(Vec::from_iter(is_verbose), [true, false, false]);
    let logins = nodes.list.iter().map(|node| node.metric("jabiru_c2s_logins_total"));
    assert_eq!(Vec::from_iter(logins), [1.0, 1.0, 0.0]);
    nodes.list[2].signal("-TERM");
    assert_eq!(nodes.list[2].wait(), Some(0));
    nodes.wait_until_all_agree();

    let socket = [("JABIRU_SOCKET".to_owned(), nodes.list[0].socket())];
    for (environment, code) in [(&socket[..], 0), (&[], 2)] {
        let command = program::start("ready", Process::TEST.address(), &["ready"], environment, "");
        assert_eq!(command.wait().code(), Some(code));
    }
}

#[test]
fn a_failed_task_ends_only_its_own_process() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    nodes.list[1].placement.set("JABIRU_FAULT", "rows:tybalt:1");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("tybalt", "secret");
    let _tybalt = online(&nodes.list[0], "tybalt");
    assert_eq!(nodes.list[1].wait(), Some(1));
    let has_panic = nodes.list.iter().map(|node| node.log().contains("a test wants it"));
    assert_eq!(Vec::from_iter(has_panic), [false, true]);
    nodes.list[1].placement.environment.clear();
    nodes.list[1].start();
    nodes.wait_until_all_agree();
    chat(&nodes);
}

#[test]
fn a_seed_gives_the_same_run_at_each_level_of_the_log() {
    if let Some(_simulation) = enter() {
        let mut nodes = Nodes::start(3);
        chat(&nodes);
        nodes.list[1].kill();
        nodes.list[1].start();
        nodes.wait_until_all_agree();
        return nodes.list[0].stop();
    }
    for seed in seeds(1..2) {
        let with_log = |filter: &str| Run::new(seed).env(SHOW_LOG, filter);
        let outcomes = finish_all(vec![
            Run::new(seed),
            with_log("debug"),
            with_log("warn"),
            with_log("jabiru::c2s=trace,jabiru::store=off"),
        ]);
        for outcome in &outcomes {
            assert!(outcome.has_passed, "seed {seed}: {}", outcome.output);
            assert_eq!(outcome.trace, outcomes[0].trace, "seed {seed}");
        }
        assert!(outcomes[1].output.contains(" DEBUG "));
    }
}
