//! Measures which share of a busy node's CPU time goes to each thread and task that exists only
//! once. The largest share limits how many cores the node can use.
//! That limit is calculated from the share, and was not measured.
//!
//! The shares of tasks are from `jabiru_task_cpu_seconds`. The task `traffic of other nodes` passes
//! envelopes to other tasks when many wait, so its share falls as the load rises.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::default::{BURSTS, NODES, SATURATED};
use crate::ours::{self, Ours};
use crate::server::Service;
use crate::table::Table;
use crate::{CHAT_USERS, Setup};

/// The nodes divide their work as on a machine with so many cores.
const WORKERS: &str = "16";

/// Long enough for many samples of each task, for full journals, and for the logins not to count.
const OPTIONS: &[&str] = &["--managed", "--warm", "0", "--seconds", "12"];

/// The threads of which several run at a time.
const MANY_THREADS: [&str; 2] = ["thread `tokio", "thread `archive rewrite"];

/// The name in [`Times`] of the whole processes, with the threads that have ended.
const ALL: &str = "all";

/// Smaller shares are left out, in percent.
const SHARE_MIN: f64 = 1.0;

/// CPU seconds of all nodes together, by the name of a thread or task.
type Times = BTreeMap<String, f64>;

/// Runs the part `default-tasks`.
pub fn shares(setup: &Setup, table: &mut Table) {
    let mut placements = setup.placements(NODES);
    placements.iter_mut().for_each(|placement| placement.set("TOKIO_WORKER_THREADS", WORKERS));
    let ours = Ours::start_with(placements, ours::ARCHIVES);
    let mut accounts = 0..;
    for (load, subcommand, options) in [SATURATED, BURSTS] {
        let mut runs: Vec<Times> = Vec::new();
        for accounts in accounts.by_ref().take(setup.runs) {
            let (first, count) = ((accounts * CHAT_USERS).to_string(), CHAT_USERS.to_string());
            let users = ["--first", &first, "--users", &count];
            setup.load("register", &ours, false, &users);
            let before = times(&ours);
            let results =
                setup.load(subcommand, &ours, false, &[&users, OPTIONS, options].concat());
            table.check_delivery(ours.name(), &results);
            let mut used = times(&ours);
            used.iter_mut().for_each(|(name, time)| *time -= before.get(name).unwrap_or(&0.0));
            let all = used.remove(ALL).expect("it was read");
            used.retain(|name, _| !MANY_THREADS.iter().any(|many| name.starts_with(many)));
            runs.push(used.into_iter().map(|(name, time)| (name, 100.0 * time / all)).collect());
        }
        let large = runs.iter().flatten().filter(|(_, share)| **share >= SHARE_MIN);
        for name in large.map(|(name, _)| name).collect::<BTreeSet<_>>() {
            for share in runs.iter().map(|run| run.get(name).copied().unwrap_or(0.0)) {
                table.add(&format!("{load}, percent in the {name}"), ours.name(), &share.into());
            }
        }
    }
}

fn times(ours: &Ours) -> Times {
    let mut times = Times::new();
    for node in &ours.nodes.list {
        let stat = fs::read_to_string(format!("/proc/{}/stat", node.id())).expect("it runs");
        // the time in user mode and that in the kernel, in hundredths of a second
        let ticks = stat.rsplit(')').next().expect("a line").split_whitespace().skip(11).take(2);
        let ticks: f64 = ticks.map(|ticks| ticks.parse::<f64>().expect("a figure")).sum();
        *times.entry(ALL.into()).or_default() += ticks / 100.0;
        for thread in fs::read_dir(format!("/proc/{}/task", node.id())).expect("it runs").flatten()
        {
            // a thread may end at any time
            let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
            let nanos = read("schedstat").split(' ').next().and_then(|time| time.parse().ok());
            let time = times.entry(format!("thread `{}`", read("comm").trim())).or_default();
            *time += nanos.unwrap_or(0.0) / 1e9;
        }
        for line in node.http("/metrics").lines() {
            let task = line.strip_prefix("jabiru_task_cpu_seconds{task=\"");
            if let Some((name, seconds)) = task.and_then(|task| task.split_once("\"} ")) {
                let seconds: f64 = seconds.parse().expect("a figure");
                *times.entry(format!("task `{name}`")).or_default() += seconds;
            }
        }
    }
    times
}
