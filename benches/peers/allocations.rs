//! Counts the allocations of three nodes for a message, in the measured program itself: `count-allocations`
//! puts probes on jemalloc. A reallocation counts as one. The probes slow the nodes, and the counts vary
//! widely between runs.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::default::{NODES, REAL_AND_BARE};
use crate::ours::{ARCHIVES, Ours};
use crate::server::Service;
use crate::table::Table;
use crate::{CHAT_USERS, Setup, run_load};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/peers/count-allocations");

/// Runs the part `default-allocations`.
pub fn allocations(setup: &Setup, table: &mut Table) {
    if !Path::new("/sys/kernel/tracing/uprobe_events").exists() {
        return eprintln!("  no figure, because counting allocations needs root and tracefs");
    }
    let ours = Ours::start_with(setup.placements(NODES), ARCHIVES);
    let [[_, bare], [real_with_two_devices, _]] = REAL_AND_BARE;
    let mut first = 0;
    for _ in 0..setup.runs {
        for (name, subcommand, options) in [real_with_two_devices, bare] {
            // both loads have as many logins, so their difference is only messages
            let [short, long] = ["2", "14"].map(|seconds| {
                first += CHAT_USERS;
                let users = ["--first", &first.to_string(), "--users", &CHAT_USERS.to_string()];
                setup.load("register", &ours, false, &users);
                let mut load = setup.load_command(subcommand, &ours, false);
                load.args(users).args(["--managed", "--warm", "0", "--seconds", seconds]);
                count(setup, &ours, load.args(options))
            });
            let each = (long.allocations - short.allocations) / (long.messages - short.messages);
            table.add(&format!("{name}, allocations for a message"), ours.name(), &each.into());
        }
    }
}

struct Counts {
    allocations: f64,
    messages: f64,
}

fn count(setup: &Setup, ours: &Ours, load: &Command) -> Counts {
    let file = setup.folder.path().join("allocations.csv");
    let pids = Vec::from_iter(ours.pids().iter().map(u32::to_string)).join(",");
    let mut counting = Command::new(SCRIPT);
    counting.arg(&ours.nodes.list[0].placement.program).arg(pids).arg(&file);
    counting.arg(load.get_program()).args(load.get_args());
    let messages = run_load(&mut counting, ours.name())["messages"].as_f64().expect("a count");
    let report = fs::read_to_string(&file).expect("perf has written it");
    let counts = report.lines().filter_map(|line| line.split(',').next()?.parse::<f64>().ok());
    let allocations: f64 = counts.sum();
    assert!(allocations > 0.0, "perf has counted nothing: {report}");
    Counts { allocations, messages }
}
