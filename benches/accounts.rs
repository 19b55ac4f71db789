//! Measures what must not grow with the number of accounts. Figures are in `benches/README.md`.
//!
//! - `rows-read`: three nodes on PostgreSQL with 1,000 and 1,000,000 accounts. The rows that the
//!   database reads for an idle hour, a restart and a removal; memory, start and connections.
//! - `removal-cpu`: the CPU time of a removal among 2,000 and 20,000 accounts in the embedded store.
//!
//! `JABIRU_ACCOUNTS=SMALL,LARGE` sets other sizes, and `JABIRU_IDLE_SECONDS` another idle time.

#[path = "cluster/cpu_time.rs"]
mod cpu_time;
#[path = "../tests/support/mod.rs"]
mod support;

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use cpu_time::cpu_time;
use support::population::{self, CIRCLE, jid};
use support::postgres::{self, Postgres};
use support::{Node, Nodes};

/// Time for the work that follows an event, and for the connections to report what they have read.
const REPORT_TIME: Duration = Duration::from_secs(15);

/// Time from the start of a node until the jobs that follow it have run.
const FIRST_JOBS_TIME: Duration = Duration::from_secs(65);

const STARTS: usize = 5;
const REMOVALS: usize = 100;

type Figures = Vec<(String, f64)>;

/// Three nodes and their database.
struct Service {
    nodes: Nodes,
    server: Postgres,
    connections_max: u64,
}

impl Service {
    fn start(accounts: usize) -> Self {
        let server = Postgres::start_with(population::SETTINGS);
        let sections = format!("[archive]\n[database]\nurl = \"{}\"\n", server.url());
        let mut nodes = Nodes::start_with(3, &sections);
        population::import(&nodes.list[0], 0..CIRCLE);
        nodes.list.iter_mut().for_each(Node::stop);
        // this may take longer than the deadline of `Postgres::sql`
        for sql in [&*population::copies("jabiru", accounts), "VACUUM"] {
            let mut psql = Command::new(postgres::program("psql"));
            assert!(psql.args(["-Xq", &server.url(), "-c", sql]).status().expect("psql").success());
        }
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.wait_until_all_agree();
        Self { nodes, server, connections_max: 0 }
    }

    /// The rows that are read from the beginning of `event` until `time` after its end.
    fn rows_read(&mut self, time: Duration, event: impl FnOnce(&mut Node)) -> f64 {
        let url = self.server.url();
        let before = population::rows_read(&url, "jabiru");
        event(&mut self.nodes.list[2]);
        let end = Instant::now() + time + REPORT_TIME;
        while Instant::now() < end {
            self.connections_max = self.connections_max.max(population::connections(&url));
            sleep(Duration::from_secs(2));
        }
        (population::rows_read(&url, "jabiru") - before) as f64
    }
}

/// Restarts a node, and returns the time from its start until it is ready.
fn restart(node: &mut Node) -> Duration {
    node.stop();
    let begin = Instant::now();
    node.spawn();
    while !(node.is_listening() && node.http("/readyz").starts_with("HTTP/1.1 200")) {
        assert!(begin.elapsed() < FIRST_JOBS_TIME, "the node does not start");
        sleep(Duration::from_millis(2));
    }
    begin.elapsed()
}

fn remove(node: &Node, circle: usize) {
    node.jabiru(&["user", "remove", &jid(circle * CIRCLE)], "");
}

fn peak_mebibytes(node: &Node) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).expect("a process");
    let kibibytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    kibibytes.and_then(|number| number.parse::<f64>().ok()).expect("a size") / 1_024.0
}

fn rows_read(accounts: usize) -> Figures {
    let seconds =
        std::env::var("JABIRU_IDLE_SECONDS").map_or(3_600, |text| text.parse().expect("seconds"));
    let mut service = Service::start(accounts);
    sleep(REPORT_TIME);
    let idle = service.rows_read(Duration::from_secs(seconds), |_| {});
    let memory = service.nodes.list.iter().map(peak_mebibytes).fold(0.0, f64::max);
    let mut starts = Vec::new();
    let restarted = service.rows_read(FIRST_JOBS_TIME, |node| starts.push(restart(node)));
    let removed = service.rows_read(Duration::ZERO, |node| remove(node, 0));
    starts.extend((1..STARTS).map(|_| restart(&mut service.nodes.list[2])));
    starts.sort_unstable();
    vec![
        (format!("rows read in {seconds} idle seconds"), idle),
        ("rows read for a node's restart".into(), restarted),
        ("rows read for a removal".into(), removed),
        ("MiB of a node, at most".into(), memory),
        ("ms until a node is ready, median".into(), starts[STARTS / 2].as_secs_f64() * 1_000.0),
        ("connections of all nodes, at most".into(), service.connections_max as f64),
    ]
}

fn removal_cpu(accounts: usize) -> Figures {
    let nodes = Nodes::start_with(1, "[archive]\n");
    let node = &nodes.list[0];
    population::import(node, 0..accounts);
    sleep(REPORT_TIME);
    let removals = REMOVALS.min(accounts / CIRCLE);
    let searched = || node.metric("jabiru_rows_searched_total");
    let rows_before = searched();
    let cpu_before = cpu_time(node.id());
    (0..removals).for_each(|circle| remove(node, circle));
    let millis = (cpu_time(node.id()) - cpu_before).as_secs_f64() * 1_000.0;
    vec![
        ("CPU ms for a removal".into(), millis / removals as f64),
        ("rows searched for a removal".into(), (searched() - rows_before) / removals as f64),
    ]
}

fn compare(part: &str, default_sizes: &str, measure: fn(usize) -> Figures) {
    let parts: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    if !parts.is_empty() && !parts.iter().any(|wanted| wanted == part) {
        return;
    }
    let sizes = std::env::var("JABIRU_ACCOUNTS").unwrap_or_else(|_| default_sizes.into());
    let (small, large) = sizes.split_once(',').expect("JABIRU_ACCOUNTS=SMALL,LARGE");
    let [few, many] = [small, large].map(|size| measure(size.parse().expect("a number")));
    println!("| `{part}` | {small} accounts | {large} accounts |\n|---|---|---|");
    for ((what, few), (_, many)) in few.into_iter().zip(many) {
        println!("| {what} | {few:.1} | {many:.1} |");
    }
}

fn main() {
    compare("removal-cpu", "2000,20000", removal_cpu);
    compare("rows-read", "1000,1000000", rows_read);
}
