//! Nodes are killed, frozen, cut off and starved while clients count every message. `checker` records
//! what the clients see, and has what must hold after a fault.
//!
//! Most tests are simulated. Each kind of fault also strikes real processes in network namespaces,
//! which needs root, iproute2, iptables and faketime; `scripts/test` installs what is missing.
//! `JABIRU_STANDSTILL=60` makes the long freezes last a minute.
//! `cargo test --test cluster faults::` runs these tests without the others of the program.

mod absent_archives;
mod accounts;
mod address_changes;
mod balancers;
mod both_sides;
mod catching_up;
mod checker;
mod corrections;
mod counts;
mod delay;
mod firewall;
mod flood;
pub(crate) mod interrupted_work;
mod late_messages;
mod links;
mod long_partition;
mod moves;
mod namesakes;
mod net;
mod nodes;
mod occupants;
mod order;
mod partitions;
mod pubsub;
mod repeated_in_rooms;
mod repeated_merges;
mod resent_commands;
mod resent_messages;
mod rooms;
pub(crate) mod session_copies;
mod shared_rooms;
mod slow_disk;
mod slow_join;
mod splits;
mod upgrade;

use std::future::Future;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use self::checker::ScriptedRun;
use crate::support::Node;

/// One test at a time: each checks timings, and `cargo test` runs those of a program in parallel.
static TEST_LOCK: Mutex<()> = Mutex::new(());

fn lock_tests() -> MutexGuard<'static, ()> {
    TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run_alone(scenario: impl Future<Output = ()>) {
    let _guard = lock_tests();
    if !jabiru_simulator::is_active() && !net::is_allowed() {
        return;
    }
    let runtime = jabiru_host::runtime::multi_thread().build().expect("a runtime");
    runtime.block_on(scenario);
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Maximum latency of messages between healthy nodes while another node is frozen.
const LATENCY_MAX: Duration = Duration::from_millis(50);

/// Whether the status of a node reports this problem.
fn reports_problem(run: &ScriptedRun, at: usize, problem: &str) -> bool {
    run.nodes.list[at].verdict().is_some_and(|verdict| verdict.contains(problem))
}

/// The notes in the status of a node.
fn notes(run: &ScriptedRun, at: usize) -> Vec<String> {
    let status = run.nodes.list[at].status();
    let notes = status.map(|status| status["notes"].clone()).unwrap_or_default();
    serde_json::from_value(notes).unwrap_or_default()
}

/// Number of nodes that answer this one, including itself.
fn serving_node_count(node: &Node) -> Option<usize> {
    let status = node.status()?;
    let nodes = status["nodes"].as_array()?;
    Some(nodes.iter().filter(|node| node["state"] == "serving").count())
}
