//! Measures the CPU time for each message at a low rate, which is the usual load of most servers.

use serde_json::Value;

use crate::server::Service;
use crate::table::Table;
use crate::{CHAT_USERS, Setup};

/// Number of messages per second, of all clients together.
const RATE: usize = 2_000;

/// Number of messages per second for servers with archives, low enough for ejabberd, for which each
/// message is two transactions in SQLite, and for Prosody. Jabiru is measured at both rates.
const ARCHIVED_RATE: usize = 500;

/// Runs the part `quiet`. Each group of servers runs alone, because other idle servers would
/// disturb the measurement.
pub fn quiet(_: &Setup, table: &mut Table) {
    let setup = &Setup { has_archives: false, ..Setup::new() };
    chat(setup, &setup.start_single_nodes(), "one node", table);
    chat(setup, &setup.start_clusters(3), "three nodes", table);
    let archiving = Setup { has_archives: true, ..Setup::new() };
    chat(&archiving, &archiving.start_single_nodes(), "one node with archives", table);
}

/// Measures the CPU time of all nodes for each message. If there are several nodes, the two clients
/// of each pair are on different ones. With single nodes, also measures the relay, which shows how
/// much of that time this machine needs to wake a process for each message.
fn chat(setup: &Setup, services: &[Box<dyn Service>], topology: &str, table: &mut Table) {
    let mut add = |rate: &str, name: &str, results: &Value| {
        let figure = |what: &str| results[what].as_f64().expect("a figure");
        let cost = figure("cpu_seconds") / figure("messages") * 1e6;
        let row = format!("{rate} messages a second on {topology}, CPU seconds for a million");
        table.add(&row, name, &cost.into());
        table.check_delivery(name, results);
    };
    for run in 0..setup.runs {
        for service in services {
            let (name, service) = (service.name(), service.as_ref());
            let rates = match (setup.has_archives, name) {
                (false, _) => &[RATE][..],
                (true, "Jabiru") => &[RATE, ARCHIVED_RATE],
                (true, _) => &[ARCHIVED_RATE],
            };
            for (at, rate) in rates.iter().enumerate() {
                // with archives, each measurement has new accounts, whose archives are empty
                let accounts = if setup.has_archives { 2 * run + at } else { 0 };
                let rate = rate.to_string();
                add(
                    &rate,
                    name,
                    &setup.load_with_accounts(accounts, "rate", service, &rate_args(&rate)),
                );
            }
        }
        if services.iter().all(|service| service.pids().len() == 1) {
            let rate = if setup.has_archives { ARCHIVED_RATE } else { RATE }.to_string();
            let count = CHAT_USERS.to_string();
            let args = [&["--users", &count], &rate_args(&rate)[..]].concat();
            add(&rate, "bare relay", &setup.load_on_relay("rate", &args));
        }
    }
}

/// The options of a measurement at this rate.
fn rate_args(rate: &str) -> [&str; 6] {
    ["--warm", "1", "--seconds", "4", "--rate", rate]
}
