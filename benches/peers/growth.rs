//! Measures how the cost of a message depends on the number of sessions and nodes of Jabiru. Also
//! compares all servers when they share both cores with the load generator.
//!
//! With more nodes for the same users, fewer messages share a wake-up and a write. So the larger cluster
//! is also measured with as many users on each node as the smaller one has.

use crate::server::Service;
use crate::table::Table;
use crate::{CHAT_USERS, RESOURCES, SOURCES, Setup, cap_to_file_limit, register_accounts};

/// Numbers of sessions on a node with which the cost of a message is measured.
const SESSIONS: [usize; 2] = [500, 50_000];

/// The clusters in which the cost of a message is measured: number of nodes, and number of accounts
/// that exchange messages.
const NODES: [(usize, usize); 3] = [(3, CHAT_USERS), (9, CHAT_USERS), (9, 3 * CHAT_USERS)];

/// Measures chat while the servers and the load generator share both cores.
pub fn both_cores(_: &Setup, table: &mut Table) {
    let setup = Setup { shares_cores: true, ..Setup::new() };
    let services = setup.start_single_nodes();
    register_accounts(&setup, &services, CHAT_USERS, 1);
    let count = CHAT_USERS.to_string();
    for _ in 0..setup.runs {
        for service in &services {
            let args = ["--users", &count, "--seconds", "8"];
            let results = setup.load("chat", service.as_ref(), false, &args);
            let row = "chat, both cores for both, messages a second";
            table.add(row, service.name(), &results["messages_a_second"]);
            table.check_delivery(service.name(), &results);
        }
    }
}

/// Measures the cost of a message with few and many sessions, and with few and many nodes.
pub fn growth(setup: &Setup, table: &mut Table) {
    sessions(setup, table);
    nodes(setup, table);
}

fn sessions(setup: &Setup, table: &mut Table) {
    let services: Vec<Box<dyn Service>> = vec![setup.ours(1)];
    let ours = services[0].as_ref();
    register_accounts(setup, &services, CHAT_USERS, 1);
    let counts = SESSIONS.map(cap_to_file_limit);
    let (chat_users, most) = (CHAT_USERS.to_string(), counts[1].to_string());
    let resources = RESOURCES.to_string();
    let args = ["--first", &chat_users, "--users", &most, "--resources", &resources];
    setup.load("register", ours, false, &args);
    for _ in 0..setup.runs {
        for count in counts {
            let idle = (count - CHAT_USERS).to_string();
            let args =
                ["--users", &chat_users, "--seconds", "8", "--idle", &idle, "--sources", SOURCES];
            let results = setup.load("chat", ours, false, &args);
            let row = format!("chat among {count} sessions, messages a CPU second");
            table.add(&row, ours.name(), &results["messages_a_cpu_second"]);
            table.check_delivery(ours.name(), &results);
        }
    }
}

fn nodes(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for (nodes, users) in NODES {
            // only one cluster runs at a time: the idle nodes of others would disturb the
            // measurement
            let services: Vec<Box<dyn Service>> = vec![setup.ours(nodes)];
            register_accounts(setup, &services, users, 1);
            let chat_users = users.to_string();
            let args = ["--users", &chat_users, "--seconds", "8"];
            let ours = services[0].as_ref();
            let results = setup.load("chat", ours, false, &args);
            let row = format!("{users} chat across {nodes} nodes, messages a CPU second");
            table.add(&row, ours.name(), &results["messages_a_cpu_second"]);
            table.check_delivery(ours.name(), &results);
        }
    }
}
