//! Measures what must not grow with the number of accounts.
//!
//! - `rows-read`: three nodes on PostgreSQL with 1,000 and 1,000,000 accounts. The rows that the
//!   database reads for an idle hour, a restart and a removal; memory, start and connections.
//! - `start-time`: of these, only start and memory. It runs only if it is named.
//! - `removal-cpu`: the CPU time of a removal among 2,000 and 20,000 accounts in the embedded store.
//!
//! `JABIRU_ACCOUNTS=SMALL,LARGE` sets other sizes, and `JABIRU_IDLE_SECONDS` another idle time.
//!
//! Both sizes run at the same time and take turns, so other load on the machine affects both. Each
//! account has four contacts, OMEMO keys and four archived messages; there are no rooms or files.
//! PostgreSQL runs with `fsync = off`. SQL copies a few imported accounts under other names, and
//! their keys compress well, so the database is smaller than a real one.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru_simulator::cpu_time;
use support::population::{self, CIRCLE, jid, user};
use support::postgres::{self, Postgres};
use support::raw::Raw;
use support::{Node, Nodes, wait_for};

/// Time for the work that follows an event, and for the connections to report what they have read.
const REPORT_TIME: Duration = Duration::from_secs(15);

/// Time from the start of a node until the jobs that follow it have run.
const FIRST_JOBS_TIME: Duration = Duration::from_secs(65);

/// Time between two counts of the connections.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

const STARTS: usize = 9;
const ROUNDS: usize = 3;
const REMOVALS_PER_ROUND: usize = 100;

/// A figure for the small size and for the large one.
type Pair = [f64; 2];

/// Three nodes and their database.
struct Service {
    nodes: Nodes,
    server: Postgres,
    connections_max: u64,
}

/// What the start of a node has taken until it was ready.
struct Start {
    millis: f64,
    cpu_millis: f64,
    mebibytes: f64,
}

impl Service {
    /// Fills a database. The nodes do not run afterwards.
    fn fill(accounts: usize) -> Self {
        let mut server =
            Postgres::start_with("fsync = off\nwal_level = minimal\nmax_wal_senders = 0\n");
        let sections = format!("[archive]\n[database]\nurl = \"{}\"\n", server.url());
        let mut nodes = Nodes::start_with(3, &sections);
        population::import(&nodes.list[0], 0..CIRCLE);
        wait_for("the schema has all its indexes", || {
            server.sql("SELECT to_regclass('jabiru.records_by_address') IS NOT NULL") == "t"
        });
        nodes.list.iter_mut().for_each(Node::stop);
        let script = nodes.folder.path().join("fill.sql");
        let rows = population::copies("jabiru", accounts);
        fs::write(&script, include_str!("accounts/bulk_load.sql").replace("{rows}", &rows))
            .expect("writable");
        let begin = Instant::now();
        // this may take longer than the deadline of `Postgres::sql`
        let mut psql = Command::new(postgres::program("psql"));
        psql.args(["-Xq", &server.url(), "-f"]).arg(script);
        assert!(psql.status().expect("psql").success());
        let size = server.sql("SELECT pg_size_pretty(pg_database_size(current_database()))");
        println!("{accounts} accounts: {size}, filled in {} s", begin.elapsed().as_secs());
        server.configure("postgresql.conf", "wal_level = replica\nmax_wal_senders = 10\n");
        server.restart();
        Self { nodes, server, connections_max: 0 }
    }

    fn rows_read(&self) -> f64 {
        population::rows_read(&self.server.url(), "jabiru") as f64
    }

    fn restart_node(&mut self) -> Start {
        let node = &mut self.nodes.list[2];
        node.stop();
        let begin = Instant::now();
        node.spawn();
        while !(node.is_listening() && node.http("/readyz").starts_with("HTTP/1.1 200")) {
            assert!(begin.elapsed() < FIRST_JOBS_TIME, "the node does not start");
            sleep(Duration::from_millis(5));
        }
        let millis = begin.elapsed().as_secs_f64() * 1_000.0;
        let cpu_millis = cpu_time(node.id()).as_secs_f64() * 1_000.0;
        let start = Start { millis, cpu_millis, mebibytes: peak_mebibytes(node) };
        self.count_connections();
        self.nodes.wait_until_all_agree();
        start
    }

    fn count_connections(&mut self) {
        let count = population::connections(&self.server.url());
        self.connections_max = self.connections_max.max(count);
    }
}

/// Checks that an account which SQL has made logs in, and has its contacts, keys and messages.
fn check_account(node: &Node, number: usize) {
    let mut client = Raw::direct(node);
    client.bind(&user(number), "secret", "r");
    let bundles = "<pubsub xmlns='http://jabber.org/protocol/pubsub'>\
                   <items node='urn:xmpp:omemo:2:bundles'/></pubsub>";
    for (kind, request, entry, count) in [
        ("get", "<query xmlns='jabber:iq:roster'/>", "subscription='both'", CIRCLE - 1),
        ("get", bundles, "<prekeys>", 1),
        ("set", "<query xmlns='urn:xmpp:mam:2'/>", "<body>", CIRCLE - 1),
    ] {
        client.send(format!("<iq type='{kind}' id='q'>{request}</iq>").as_bytes());
        let answer = client.read_until("</iq>");
        assert_eq!(answer.matches(entry).count(), count, "{answer}");
    }
}

fn remove(node: &Node, circle: usize) {
    node.jabiru(&["user", "remove", &jid(circle * CIRCLE)], "");
}

fn peak_mebibytes(node: &Node) -> f64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).expect("a process");
    let kibibytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    kibibytes.and_then(|number| number.parse::<f64>().ok()).expect("a size") / 1_024.0
}

/// Prints a row of the table: the medians with their ranges, and the ratio of the medians.
fn report(what: &str, samples: impl IntoIterator<Item = Pair>) {
    let samples = Vec::from_iter(samples);
    let [(few, few_range), (many, many_range)] = [0, 1].map(|size| {
        let mut values = Vec::from_iter(samples.iter().map(|pair| pair[size]));
        values.sort_by(f64::total_cmp);
        let range = match values[..] {
            [least, .., most] => format!(" ({least:.1} to {most:.1})"),
            _ => String::new(),
        };
        (values[values.len() / 2], range)
    });
    println!("| {what} | {few:.1}{few_range} | {many:.1}{many_range} | {:.2} |", many / few);
}

fn sizes(default: [usize; 2]) -> [usize; 2] {
    let Ok(sizes) = std::env::var("JABIRU_ACCOUNTS") else { return default };
    let (small, large) = sizes.split_once(',').expect("JABIRU_ACCOUNTS=SMALL,LARGE");
    [small, large].map(|size| size.parse().expect("a number"))
}

fn print_head(part: &str, [small, large]: [usize; 2]) {
    println!("\n| `{part}` | {small} accounts | {large} accounts | ratio |\n|---|---|---|---|");
}

/// Starts both services, and measures restarts at each in turn.
fn start_time(part: &str) -> [Service; 2] {
    let sizes = sizes([1_000, 1_000_000]);
    let mut services = sizes.map(Service::fill);
    // at the same moment, so that their regular jobs fall into the same measurements
    services.iter_mut().flat_map(|service| &mut service.nodes.list).for_each(Node::spawn);
    for (service, accounts) in services.iter().zip(sizes) {
        service.nodes.wait_until_all_agree();
        check_account(&service.nodes.list[0], accounts - 1);
    }
    print_head(part, sizes);
    let starts = [(); STARTS].map(|()| services.each_mut().map(Service::restart_node));
    let figure = |of: fn(&Start) -> f64| starts.each_ref().map(|pair| pair.each_ref().map(of));
    report("ms until a node is ready", figure(|start| start.millis));
    report("its CPU ms until then", figure(|start| start.cpu_millis));
    report("its MiB until then", figure(|start| start.mebibytes));
    services
}

/// The rows that are read from the beginning of `event` until `time` after its end.
fn rows_for(services: &mut [Service; 2], time: Duration, event: impl Fn(&mut Service)) -> Pair {
    let before = services.each_ref().map(Service::rows_read);
    services.iter_mut().for_each(event);
    let end = Instant::now() + time + REPORT_TIME;
    while Instant::now() < end {
        services.iter_mut().for_each(Service::count_connections);
        sleep(SAMPLE_INTERVAL);
    }
    [0, 1].map(|size| services[size].rows_read() - before[size])
}

fn report_peaks(services: &[Service; 2], when: &str) {
    let memory = |one: &Service| one.nodes.list.iter().map(peak_mebibytes).fold(0.0, f64::max);
    report(&format!("most MiB of a node, {when}"), [services.each_ref().map(memory)]);
    let connections = services.each_ref().map(|one| one.connections_max as f64);
    report(&format!("most connections of all nodes, {when}"), [connections]);
}

fn rows_read() {
    let seconds =
        std::env::var("JABIRU_IDLE_SECONDS").map_or(3_600, |text| text.parse().expect("seconds"));
    let services = &mut start_time("rows-read");
    rows_for(services, FIRST_JOBS_TIME, |_| {});
    let removals = (1..=ROUNDS)
        .map(|circle| rows_for(services, Duration::ZERO, |one| remove(&one.nodes.list[2], circle)));
    report("rows read for a removal", removals);
    let restarts =
        (0..ROUNDS).map(|_| rows_for(services, FIRST_JOBS_TIME, |one| _ = one.restart_node()));
    report("rows read for a node's restart", restarts);
    report_peaks(services, "so far");
    let idle = rows_for(services, Duration::from_secs(seconds), |_| {});
    report(&format!("rows read in {seconds} idle seconds"), [idle]);
    report_peaks(services, "in the whole run");
}

fn removal_cpu() {
    let sizes = sizes([2_000, 20_000]);
    let clusters = sizes.map(|accounts| {
        let nodes = Nodes::start_with(1, "[archive]\n");
        population::import(&nodes.list[0], 0..accounts);
        nodes
    });
    sleep(REPORT_TIME);
    let count = REMOVALS_PER_ROUND.min(sizes[0] / CIRCLE / ROUNDS);
    let measure = |node: &Node, round: usize| {
        let searched = || node.metric("jabiru_rows_searched_total");
        let rows_before = searched();
        let cpu_before = cpu_time(node.id());
        (0..count).for_each(|at| remove(node, round * count + at));
        let millis = (cpu_time(node.id()) - cpu_before).as_secs_f64() * 1_000.0;
        (millis / count as f64, (searched() - rows_before) / count as f64)
    };
    let rounds: [_; ROUNDS] = std::array::from_fn(|round| {
        clusters.each_ref().map(|nodes| measure(&nodes.list[0], round))
    });
    print_head("removal-cpu", sizes);
    report("CPU ms for a removal", rounds.map(|pair| pair.map(|(millis, _)| millis)));
    report("rows searched for a removal", rounds.map(|pair| pair.map(|(_, rows)| rows)));
}

fn main() {
    let parts: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_named = |part: &str| parts.iter().any(|named| named == part);
    if parts.is_empty() || is_named("removal-cpu") {
        removal_cpu();
    }
    if is_named("start-time") {
        start_time("start-time");
    }
    if parts.is_empty() || is_named("rows-read") {
        rows_read();
    }
}
