//! Measures how the cost of a message depends on the number of sessions and nodes of Jabiru. Also
//! compares all servers when they share both cores with the load generator.

use crate::ours::Ours;
use crate::server::Service;
use crate::table::Table;
use crate::{CHATTING, RESOURCES, SOURCES, Setup, at_most, people};

/// Numbers of sessions on a node with which the cost of a message is measured.
const SESSIONS: [usize; 2] = [500, 50_000];

/// The clusters in which the cost of a message is measured: number of nodes, and number of accounts
/// that exchange messages.
const NODES: [(usize, usize); 3] = [(3, CHATTING), (9, CHATTING), (9, 3 * CHATTING)];

/// Measures chat while the servers and the load generator share both cores.
pub fn both_cores(_: &Setup, table: &mut Table) {
    let free = Setup { is_free: true, ..Setup::new() };
    let services = free.single();
    people(&free, &services, CHATTING, 1);
    let count = CHATTING.to_string();
    for _ in 0..free.runs {
        for service in &services {
            let words = ["--users", &count, "--seconds", "8"];
            let said = free.load("chat", service.as_ref(), false, &words);
            let row = "chat, both cores for both, messages a second";
            table.add(row, service.name(), &said["messages_a_second"]);
            table.must_be_none(service.name(), &said);
        }
    }
}

/// Measures the cost of a message with few and many sessions, and with few and many nodes.
pub fn growth(setup: &Setup, table: &mut Table) {
    sessions(setup, table);
    nodes(setup, table);
}

fn sessions(setup: &Setup, table: &mut Table) {
    let services: Vec<Box<dyn Service>> = vec![Box::new(Ours::start(setup.places(1)))];
    let ours = services[0].as_ref();
    people(setup, &services, CHATTING, 1);
    let counts = SESSIONS.map(at_most);
    let (chatting, most) = (CHATTING.to_string(), counts[1].to_string());
    let resources = RESOURCES.to_string();
    let words = ["--first", &chatting, "--users", &most, "--resources", &resources];
    setup.load("register", ours, false, &words);
    for _ in 0..setup.runs {
        for count in counts {
            let idle = (count - CHATTING).to_string();
            let words =
                ["--users", &chatting, "--seconds", "8", "--idle", &idle, "--sources", SOURCES];
            let said = setup.load("chat", ours, false, &words);
            let row = format!("chat among {count} sessions, messages a CPU second");
            table.add(&row, ours.name(), &said["messages_a_cpu_second"]);
            table.must_be_none(ours.name(), &said);
        }
    }
}

fn nodes(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for (nodes, people) in NODES {
            // only one cluster runs at a time: the idle nodes of others would disturb the
            // measurement
            let services: Vec<Box<dyn Service>> = vec![Box::new(Ours::start(setup.places(nodes)))];
            crate::people(setup, &services, people, 1);
            let chatting = people.to_string();
            let words = ["--users", &chatting, "--seconds", "8"];
            let ours = services[0].as_ref();
            let said = setup.load("chat", ours, false, &words);
            let row = format!("{people} chat across {nodes} nodes, messages a CPU second");
            table.add(&row, ours.name(), &said["messages_a_cpu_second"]);
            table.must_be_none(ours.name(), &said);
        }
    }
}
