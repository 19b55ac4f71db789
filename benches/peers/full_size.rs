//! Nine nodes with 15,000 TLS sessions each, under the load of `phones`. One node is killed and restarted,
//! and a tenth is added. Nodes and load generators share all cores, so delays include those of the generators.
//!
//! There is a load generator for each node, because a process may open only so many files. Each has its own
//! accounts and rooms, and connects to all nodes directly, from loopback addresses, which have no limits by
//! default. Phones do not sleep here: they resume as often, but at once, so all sessions have a connection.
//!
//! The traffic is the highest of [`STEPS`] at which a text's p99 stays below [`P99_MILLIS_MAX`]. A percentile
//! is that of the load generator with the highest one.
//!
//! | variable | |
//! |---|---|
//! | `JABIRU_SESSIONS` | sessions on each node |
//! | `JABIRU_CONTACTS` | contacts of each account |
//! | `JABIRU_SECONDS` | duration of each step, and of each later period |
//! | `JABIRU_SPEED` | each device acts so many times as often |
//! | `JABIRU_PERCENT` | the share of the day's traffic, instead of a search |

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::capacity::P99_MILLIS_MAX;
use crate::day::DEVICES;
use crate::generator::{Generator, highest, sum};
use crate::machine::{mebibytes_together, usage};
use crate::ours::{ARCHIVES, Ours, wait_until};
use crate::rings::{PASSWORD, Rings};
use crate::server::Service;
use crate::support::crowds::size;
use crate::table::Table;
use crate::{SOURCES, Setup, cap_to_file_limit};

const NODES: usize = 9;

/// Number of sessions on each node.
const SESSIONS: usize = 15_000;

/// Fewer than in `day`: a contact is two rows, and ten copies of all rows share one disk and one page cache.
const CONTACTS: usize = 20;

/// A load generator fills whole rooms of so many sessions.
const OCCUPANTS: usize = 20;

const SECONDS: usize = 30;

/// Percent of the day's traffic.
const STEPS: [usize; 6] = [5, 10, 25, 50, 75, 100];

/// Number of clients of each load generator that log in, or come back from the killed node, at a time.
const AT_ONCE: usize = 32;

/// The cluster with its clients.
struct Site<'a> {
    /// They are dropped first, so that their clients do not try to come back.
    generators: Vec<Generator>,
    ours: Ours,
    /// Of all nodes together.
    sessions: usize,
    period: Duration,
    table: &'a mut Table,
}

/// What the clients have seen in a stretch of time, and what it has cost.
struct Period {
    /// Of each load generator.
    results: Vec<Value>,
    seconds: f64,
    nodes_cpu_seconds: f64,
    generators_cpu_seconds: f64,
}

/// Runs the part `full-size`.
pub fn full_size(_: &Setup, table: &mut Table) {
    let setup = Setup { shares_cores: true, ..Setup::new() };
    let mut site = Site::start(&setup, table);
    site.choose_traffic();
    site.measure_steady("nine nodes");
    site.kill_node();
    site.measure_steady("eight nodes");
    site.start_node(NODES - 1, "the node restarts");
    site.start_node(NODES, "a tenth node joins");
    site.finish();
}

/// The number of sessions on each node. Eight nodes must have enough files for the clients of nine.
fn sessions_of_a_node() -> usize {
    let room = cap_to_file_limit(usize::MAX) * (NODES - 1) / NODES;
    size("JABIRU_SESSIONS", SESSIONS).min(room) / OCCUPANTS * OCCUPANTS
}

fn start_generator(setup: &Setup, ours: &Ours, rings: Rings, ring: usize) -> Generator {
    let mut load = setup.load_command("phones", ours, true);
    load.args(["--sources", SOURCES, "--password", PASSWORD]);
    for (option, number) in [
        ("--steered", NODES),
        ("--first", ring * rings.accounts),
        ("--users", rings.accounts * DEVICES),
        ("--resources", DEVICES),
        ("--contacts", rings.contacts),
        ("--speed", size("JABIRU_SPEED", 1)),
        ("--at-once", AT_ONCE),
    ] {
        load.args([option, &number.to_string()]);
    }
    Generator::start(&mut load)
}

impl<'a> Site<'a> {
    /// Starts the cluster, and logs all clients in.
    fn start(setup: &Setup, table: &'a mut Table) -> Self {
        let accounts = sessions_of_a_node() / DEVICES;
        let contacts = size("JABIRU_CONTACTS", CONTACTS);
        assert!(
            contacts.is_multiple_of(2) && (2..accounts).contains(&contacts),
            "JABIRU_CONTACTS must be even, at least 2, and less than half of JABIRU_SESSIONS"
        );
        let rings = Rings { count: NODES, accounts, contacts };
        let begin = Instant::now();
        let mut site = Site {
            generators: Vec::new(),
            ours: Ours::prepare(setup.placements(NODES + 1), ARCHIVES)
                .start_importing(NODES, |node| rings.import(node)),
            sessions: NODES * accounts * DEVICES,
            period: Duration::from_secs(size("JABIRU_SECONDS", SECONDS) as u64),
            table,
        };
        site.add("all nodes have the accounts after, seconds", begin.elapsed().as_secs_f64());
        site.add("sessions", site.sessions as f64);
        site.add("contacts of an account", contacts as f64);
        site.log_in(setup, rings);
        site
    }

    fn log_in(&mut self, setup: &Setup, rings: Rings) {
        let before = mebibytes_together(&self.ours.pids());
        self.add("memory before the first login, MiB", before);
        let begin = Instant::now();
        for ring in 0..rings.count {
            self.generators.push(start_generator(setup, &self.ours, rings, ring));
        }
        for generator in &mut self.generators {
            generator.wait_until_ready(self.ours.name);
        }
        self.add("all clients are online after, seconds", begin.elapsed().as_secs_f64());
        let after = self.add_memory("all online");
        self.add("all online, bytes that a session has added", self.bytes_each(after - before));
        let store = std::fs::metadata(self.ours.nodes.list[0].folder.join("data/store.redb"));
        let store_bytes = store.expect("a node has a store").len() as f64;
        let accounts = (self.sessions / DEVICES) as f64;
        self.add(
            "all online, file of a node's store, bytes for each account",
            store_bytes / accounts,
        );
    }

    /// Sets the traffic for the rest of the benchmark.
    fn choose_traffic(&mut self) {
        let percent = match std::env::var("JABIRU_PERCENT") {
            Ok(text) => text.parse().expect("JABIRU_PERCENT is a number"),
            Err(_) => self.find_best_step(),
        };
        self.add("percent of the day's traffic", percent as f64);
        self.ask(&format!("traffic {percent}"));
        // not reported: a step that has failed leaves a backlog, and logins follow their logouts late
        self.observe(Self::let_period_pass);
    }

    fn find_best_step(&mut self) -> usize {
        let mut best = None;
        for percent in STEPS {
            self.ask(&format!("traffic {percent}"));
            let period = self.observe(Self::let_period_pass);
            let p99 = highest(&period.results, "p99_milliseconds");
            self.add(&format!("step to {percent} percent, delivery, p99 ms"), p99);
            if p99 >= P99_MILLIS_MAX || sum(&period.results, "failed_connections") > 0.0 {
                break;
            }
            best = Some(percent);
        }
        best.unwrap_or_else(|| {
            self.table.note("full size: the machine does not carry even the lowest step".into());
            STEPS[0]
        })
    }

    fn measure_steady(&mut self, name: &str) {
        let period = self.observe(Self::let_period_pass);
        self.add_period(name, &period);
        self.add_memory(name);
    }

    /// Kills the ninth node, and waits for its clients.
    fn kill_node(&mut self) {
        let name = "a node is killed";
        let mut clients = 0.0;
        let mut seconds = 0.0;
        let mut absent = 0.0;
        // the CPU time of the period is that of the other nodes
        let mut process = self.ours.nodes.list[NODES - 1].take_process();
        let period = self.observe(|site| {
            clients = sum(&site.ask(&format!("servers {}", NODES - 1)), "clients");
            let begin = Instant::now();
            process.kill();
            absent = sum(&site.ask("wait"), "clients");
            seconds = begin.elapsed().as_secs_f64();
        });
        self.add(&format!("{name}, its clients"), clients);
        if absent > 0.0 {
            self.table
                .note(format!("full size: {absent} clients are not back after {seconds:.0} s"));
        } else {
            self.add(&format!("{name}, all are back after, seconds"), seconds);
        }
        let logins = sum(&period.results, "forced_logins");
        self.add(&format!("{name}, logins instead of resumptions"), logins);
        self.add_period(name, &period);
    }

    /// Starts the node `at`, which follows the running ones. It gets its share of new connections as soon as
    /// it is ready. The period lasts at least until it has all its data.
    fn start_node(&mut self, at: usize, name: &str) {
        let period = self.observe(|site| {
            let begin = Instant::now();
            site.ours.nodes.list[at].spawn();
            let node = &site.ours.nodes.list[at];
            let is_ready =
                || node.is_listening() && node.http("/readyz").starts_with("HTTP/1.1 200");
            assert!(wait_until(is_ready), "{} does not take clients", node.name);
            site.add(
                &format!("{name}, takes clients after, seconds"),
                begin.elapsed().as_secs_f64(),
            );
            site.ask(&format!("servers {}", at + 1));
            if wait_until(|| site.ours.has_all_data(at)) {
                let seconds = begin.elapsed().as_secs_f64();
                site.add(&format!("{name}, has all data after, seconds"), seconds);
            } else {
                let verdict = site.ours.nodes.list[at].verdict().unwrap_or_default();
                site.table.note(format!("full size: {name}, and does not get its data: {verdict}"));
            }
            sleep(site.period.saturating_sub(begin.elapsed()));
        });
        self.add_period(name, &period);
        self.add_memory(name);
    }

    fn finish(&mut self) {
        let results = self.ask("finish");
        for (row, key) in [
            ("texts in chats", "chat_messages"),
            ("texts in rooms", "room_messages"),
            ("deliveries missing", "lost"),
            ("deliveries twice", "doubled"),
            ("texts after their carbon copy", "texts_after_carbon"),
            ("deliveries out of order", "overtaken"),
            ("messages returned with an error", "bounced"),
            ("connections that failed at a running node", "failed_connections"),
            ("logins instead of resumptions", "forced_logins"),
        ] {
            self.add(&format!("whole run, {row}"), sum(&results, key));
        }
    }

    /// Sends a command to all load generators, and returns their answers.
    fn ask(&mut self, command: &str) -> Vec<Value> {
        self.generators.iter_mut().for_each(|generator| generator.send(command));
        let answers = self.generators.iter_mut().map(Generator::results);
        answers.collect::<Option<_>>().expect("a load generator has ended with an error")
    }

    /// Measures the period in which `event` runs.
    fn observe(&mut self, event: impl FnOnce(&mut Self)) -> Period {
        self.ask("report");
        let generators: Vec<u32> = self.generators.iter().map(Generator::id).collect();
        let nodes_before = usage(&self.ours.pids());
        let generators_before = usage(&generators);
        let begin = Instant::now();
        event(self);
        Period {
            results: self.ask("report"),
            seconds: begin.elapsed().as_secs_f64(),
            nodes_cpu_seconds: usage(&self.ours.pids()).since(nodes_before).cpu,
            generators_cpu_seconds: usage(&generators).since(generators_before).cpu,
        }
    }

    fn let_period_pass(&mut self) {
        sleep(self.period);
    }

    fn add_period(&mut self, name: &str, period: &Period) {
        let Period { ref results, seconds, nodes_cpu_seconds, generators_cpu_seconds } = *period;
        for (row, figure) in [
            ("texts in chats a second", sum(results, "chat_messages") / seconds),
            ("delivery, p50 ms", highest(results, "p50_milliseconds")),
            ("delivery, p99 ms", highest(results, "p99_milliseconds")),
            ("percent of a core, nodes", 100.0 * nodes_cpu_seconds / seconds),
            ("percent of a core, load generators", 100.0 * generators_cpu_seconds / seconds),
        ] {
            self.add(&format!("{name}, {row}"), figure);
        }
    }

    /// Adds the memory of all nodes, and returns it in MiB.
    fn add_memory(&mut self, name: &str) -> f64 {
        let mebibytes = mebibytes_together(&self.ours.pids());
        self.add(&format!("{name}, memory, MiB"), mebibytes);
        self.add(
            &format!("{name}, all memory for each session, bytes"),
            self.bytes_each(mebibytes),
        );
        mebibytes
    }

    fn bytes_each(&self, mebibytes: f64) -> f64 {
        mebibytes * f64::from(1 << 20) / self.sessions as f64
    }

    /// Also prints the figure at once, so that a later failure does not lose it.
    fn add(&mut self, row: &str, figure: f64) {
        eprintln!("  {row}: {figure:.1}");
        self.table.add(&format!("full size, {row}"), self.ours.name, &figure.into());
    }
}
