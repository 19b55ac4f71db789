//! Measures the cluster as people run it: three nodes, archives, and clients with stream management.
//! Beside it run the same without archives, and ejabberd without archives and with PostgreSQL.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::database::measure_archived;
use crate::ours::{self, Ours};
use crate::server::Service;
use crate::table::Table;
use crate::with_postgres::Database;
use crate::{CHAT_USERS, Setup};

const NODES: usize = 3;

/// The name, the subcommand and the options of each load, and whether ejabberd can archive that much.
const LOADS: [(&str, &str, &[&str], bool); 3] = [
    ("saturated", "chat", &[], true),
    ("2,000 a second", "rate", &["--rate", "2000"], false),
    ("500 a second", "rate", &["--rate", "500"], true),
];

/// The threads that a node has only once, and that take part in each message.
const SINGLE_THREADS: [&str; 2] = ["cluster", "archive log"];

/// Runs the part `default`.
pub fn default(_: &Setup, table: &mut Table) {
    let setup = &Setup { has_archives: false, ..Setup::new() };
    let archiving = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
    let before = Ours::start_before(setup.placements(NODES), ours::ARCHIVES);
    let plain = setup.ours(NODES);
    let mut accounts = 0..;
    let mut measure = |service: &dyn Service, (_, subcommand, options, _): (_, _, &[&str], _)| {
        let args = [&["--managed", "--warm", "1", "--seconds", "3"], options].concat();
        // new accounts, whose archives are empty
        setup.load_with_accounts(accounts.next().expect("a number"), subcommand, service, &args)
    };
    let (theirs, database) = (setup.ejabberd(NODES, setup.folder.path()), Database::start(setup));
    let in_database = database.ejabberd(setup, NODES);
    for _ in 0..setup.runs {
        for load @ (name, .., can_ejabberd_archive) in LOADS {
            let times = thread_times(&archiving);
            add(table, name, archiving.name(), &measure(&archiving, load));
            add_threads(table, name, &times, &thread_times(&archiving));
            if let Some(before) = &before {
                add(table, name, before.name(), &measure(before, load));
            }
            add(table, name, "Jabiru without archives", &measure(&*plain, load));
            add(table, name, "ejabberd without archives", &measure(&*theirs, load));
            if can_ejabberd_archive {
                let results = measure_archived(&in_database, "archive", |one| measure(one, load));
                add(table, name, "ejabberd with PostgreSQL", &results);
            }
        }
    }
}

/// Runs the part `default-nodes`: three nodes and nine, with as many people on each.
pub fn nodes(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for nodes in [NODES, 3 * NODES] {
            // one cluster at a time: idle nodes would disturb the other one
            let ours = Ours::start_with(setup.placements(nodes), ours::ARCHIVES);
            let users = (CHAT_USERS * nodes / NODES).to_string();
            setup.load("register", &ours, false, &["--users", &users]);
            let args = ["--users", &users, "--managed", "--warm", "1", "--seconds", "4"];
            let results = setup.load("chat", &ours, false, &args);
            add(table, LOADS[0].0, &format!("{nodes} nodes"), &results);
        }
    }
}

fn add(table: &mut Table, load: &str, service: &str, results: &Value) {
    let cost = 1e6 / results["messages_a_cpu_second"].as_f64().expect("a figure");
    table.add(&format!("{load}, CPU seconds for a million messages"), service, &cost.into());
    if load != LOADS[0].0 {
        table.add(&format!("{load}, delivery, p99 ms"), service, &results["p99_milliseconds"]);
        let row = format!("{load}, acknowledgement, p99 ms");
        table.add(&row, service, &results["ack_p99_milliseconds"]);
    }
    table.check_delivery(service, results);
}

/// The CPU time of the threads of all nodes, by their names.
fn thread_times(service: &dyn Service) -> BTreeMap<String, f64> {
    let mut times = BTreeMap::new();
    for pid in service.pids() {
        for thread in fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten() {
            // a thread may end at any time
            let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
            let nanos = read("schedstat").split(' ').next().and_then(|time| time.parse().ok());
            *times.entry(read("comm").trim().to_owned()).or_default() += nanos.unwrap_or(0.0);
        }
    }
    times
}

fn add_threads(
    table: &mut Table,
    load: &str,
    before: &BTreeMap<String, f64>,
    after: &BTreeMap<String, f64>,
) {
    let all = after.values().sum::<f64>() - before.values().sum::<f64>();
    for thread in SINGLE_THREADS {
        let share = 100.0 * (after[thread] - before[thread]) / all;
        table.add(&format!("{load}, percent in the thread `{thread}`"), "Jabiru", &share.into());
    }
}
