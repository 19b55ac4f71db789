//! The highest load of `phones` that three nodes on one core carry while a text's p99 stays below
//! [`P99_MILLIS_MAX`].
//!
//! Few devices make the traffic of many: the load "100,000" is 1,000 devices (`JABIRU_SESSIONS`) for which the
//! day passes 100 times as fast. So the result says nothing about the memory for that many sessions.
//!
//! Short steps raise the load until one fails, and then halve the gap between the best step and the failed one
//! until it is a tenth. A longer run confirms the result, or else the next lower load. Each run has accounts
//! of its own, with empty archives. The part writes the delay of each run to `target/bench-capacity.svg`.

use std::fmt;
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::Setup;
use crate::capacity_plot::{self, Curve};
use crate::day::{CONTACTS, DEVICES, for_each_service};
use crate::phones::PEP;
use crate::server::Service;
use crate::support::crowds::size;
use crate::table::Table;

pub const P99_MILLIS_MAX: f64 = 250.0;

const SESSIONS: usize = 1_000;

/// The load of the first step, in devices.
const FIRST_LOAD: usize = 10_000;

const STEP_SECONDS: usize = 30;

/// The load of a confirming run times its duration. Each node of Jabiru fills a journal of its archives with
/// two thirds of this traffic.
const CONFIRMING_DEVICE_SECONDS: usize = 14_000_000;

/// A server without such journals gets the same amount, but for at most this time. A shorter run is to its
/// advantage, because its archives stay smaller.
const CONFIRMING_SECONDS_MAX: usize = 180;

/// Number of sets of accounts. A search with more runs uses them again.
const ACCOUNT_SETS: usize = 16;

/// A run may send so much less than its plan, besides three standard deviations of its random choices.
const SHORTFALL_MAX: f64 = 0.02;

/// A run may have so many missing or returned messages for each text. They are reported in any case.
const UNDELIVERED_SHARE_MAX: f64 = 0.01;

/// From this share of its core on, the load generator may have caused a failure itself.
const GENERATOR_BUSY_SHARE: f64 = 0.9;

/// Why a run does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    /// The load generator has given up, because the server did not answer.
    NoAnswer,
    Slow,
    /// Devices have waited for the server, and so have done less than their plan.
    Incomplete,
    /// A server that drops messages would keep a short delay.
    Undelivered,
}

/// One run of the load generator.
struct Run {
    /// See the option `--speed` of the load generator.
    speed: usize,
    /// `Null` after [`Failure::NoAnswer`].
    results: Value,
}

/// The search for the capacity of one service.
struct Search<'a> {
    setup: &'a Setup,
    service: &'a dyn Service,
    sessions: usize,
    runs: Vec<Run>,
}

/// Runs the part `capacity`.
pub fn capacity(setup: &Setup, table: &mut Table) {
    let sessions = size("JABIRU_SESSIONS", SESSIONS);
    let plot = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/bench-capacity.svg");
    let mut curves = Vec::new();
    for_each_service(setup, ACCOUNT_SETS, sessions / DEVICES, PEP, |service| {
        let mut search = Search { setup, service, sessions, runs: Vec::new() };
        let best_step = search.find_best_step();
        let is_confirmed = search.confirm(best_step);
        search.report(is_confirmed, table);
        curves.push(search.curve());
        capacity_plot::draw(&plot, &curves).expect("the plot is written");
    });
}

impl Search<'_> {
    /// Returns the highest speed of a short run that counts, or 0.
    fn find_best_step(&mut self) -> usize {
        let mut good = 0;
        let mut next = FIRST_LOAD.div_ceil(self.sessions);
        while self.passes(next, STEP_SECONDS) {
            good = next;
            // a load far above the capacity would leave a backlog for the next run
            next = match self.last().figure("percent_of_a_core") {
                ..25.0 => 4 * good,
                25.0..50.0 => 2 * good,
                _ => (7 * good).div_ceil(5),
            };
        }
        let mut bad = next;
        while bad - good > (good / 10).max(1) {
            let middle = good.midpoint(bad);
            if self.passes(middle, STEP_SECONDS) {
                good = middle;
            } else {
                bad = middle;
            }
        }
        good
    }

    /// Lowers the speed until a long run counts. That run is then the last one.
    fn confirm(&mut self, mut speed: usize) -> bool {
        let mut device_seconds = CONFIRMING_DEVICE_SECONDS;
        while speed > 0 {
            let mut seconds = device_seconds / (speed * self.sessions);
            let before = self.service.rewritten_journals();
            if before.is_empty() {
                seconds = seconds.min(CONFIRMING_SECONDS_MAX);
            }
            if !self.passes(speed, seconds.max(2 * STEP_SECONDS)) {
                speed -= (speed / 11).max(1);
                continue;
            }
            let after = self.service.rewritten_journals();
            if before.iter().zip(&after).all(|(before, after)| !after.is_subset(before)) {
                return true;
            }
            assert!(device_seconds == CONFIRMING_DEVICE_SECONDS, "a node rewrites no journal");
            device_seconds *= 2;
        }
        false
    }

    fn passes(&mut self, speed: usize, seconds: usize) -> bool {
        let mut load = self.setup.load_command("phones", self.service, true);
        for (option, number) in [
            ("--first", self.runs.len() % ACCOUNT_SETS * self.sessions / DEVICES),
            ("--users", self.sessions),
            ("--resources", DEVICES),
            ("--contacts", CONTACTS),
            ("--speed", speed),
            ("--seconds", seconds),
            ("--at-once", 8),
            ("--logins", 0),
        ] {
            load.args([option, &number.to_string()]);
        }
        let output = load.arg("--log-out").stderr(Stdio::inherit()).output();
        let output = output.expect("the process starts");
        let results = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let run = Run { speed, results };
        eprintln!("  {}, {} devices, {seconds} s: {run}", self.service.name(), self.load(&run));
        self.runs.push(run);
        self.last().failure().is_none()
    }

    fn last(&self) -> &Run {
        self.runs.last().expect("a search begins with a run")
    }

    /// The number of devices whose traffic `run` has made.
    fn load(&self, run: &Run) -> usize {
        run.speed * self.sessions
    }

    fn report(&self, is_confirmed: bool, table: &mut Table) {
        let (name, last) = (self.service.name(), self.last());
        for run in &self.runs {
            let place = format!("{name} at {} devices", self.load(run));
            table.check_delivery(&place, &run.results);
            if run.failure().is_some() && run.figure("own_cpu_share") >= GENERATOR_BUSY_SHARE {
                table.note(format!("{place}: the load generator was at its own limit"));
            }
        }
        if !is_confirmed {
            return table.note(format!("{name}: carries no load, not even the lowest"));
        }
        table.add("capacity, traffic of so many devices", name, &self.load(last).into());
        let light_load = format!("at {} devices", self.load(&self.runs[0]));
        for (place, run) in [("at capacity", last), (&light_load, &self.runs[0])] {
            for (row, key) in [
                ("percent of a core", "percent_of_a_core"),
                ("percent of that in the kernel", "kernel_percent"),
                ("memory, MiB", "mebibytes"),
                ("delivery, p50 ms", "p50_milliseconds"),
                ("delivery, p99 ms", "p99_milliseconds"),
                ("texts in chats", "chat_messages"),
                ("deliveries missing", "lost"),
                ("deliveries twice", "doubled"),
                ("texts after their carbon copy", "texts_after_carbon"),
                ("deliveries out of order", "overtaken"),
            ] {
                if !run.results.is_null() {
                    table.add(&format!("{place}, {row}"), name, &run.results[key]);
                }
            }
        }
    }

    fn curve(&self) -> Curve {
        let answered = self.runs.iter().filter(|run| run.failure() != Some(Failure::NoAnswer));
        let point = |run: &Run| (self.load(run) as f64, run.figure("p99_milliseconds"));
        Curve::new(self.service.name(), answered.map(point).collect())
    }
}

impl Run {
    /// A figure of the results, or that of their only period. NaN if there are no results.
    fn figure(&self, key: &str) -> f64 {
        let figure = &self.results[key];
        figure.as_f64().or_else(|| figure[0].as_f64()).unwrap_or(f64::NAN)
    }

    fn failure(&self) -> Option<Failure> {
        let is_complete = |key: &str| {
            let planned = self.figure(&format!("planned_{key}"));
            self.figure(key) >= planned * (1.0 - SHORTFALL_MAX) - 3.0 * planned.sqrt()
        };
        let undelivered = self.figure("lost") + self.figure("bounced");
        if self.results.is_null() {
            Some(Failure::NoAnswer)
        } else if self.figure("p99_milliseconds") >= P99_MILLIS_MAX {
            Some(Failure::Slow)
        } else if !(is_complete("chat_messages") && is_complete("resumptions")) {
            Some(Failure::Incomplete)
        } else if undelivered > UNDELIVERED_SHARE_MAX * self.figure("chat_messages") {
            Some(Failure::Undelivered)
        } else {
            None
        }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.failure() {
            None => "counts",
            Some(Failure::NoAnswer) => return write!(f, "the load generator has given up"),
            Some(Failure::Slow) => "too slow",
            Some(Failure::Incomplete) => "not all traffic was sent",
            Some(Failure::Undelivered) => "messages were not delivered",
        };
        write!(f, "{verdict}: {}", self.results)
    }
}
