//! Costs that grow with the cluster: the snapshot for a node that joins, the rows of a dead node,
//! and the traffic between nodes, idle and while users log in.
//!
//! `cargo bench --bench scale` runs all of it; `-- snapshot`, `-- dead` or `-- traffic` one part.
//! The nodes have real sockets for each other and no listeners for clients. The observed one is in
//! this process.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru::admin::http;
use jabiru::cluster::config::Config;
use jabiru::cluster::driver::{self, ClusterThread};
use jabiru::cluster::ephemeral::table::EphemeralTable;
use jabiru::cluster::ephemeral_rows::{EphemeralRow, SessionRow};
use jabiru::cluster::events::ClusterEvent;
use jabiru::cluster::events::ClusterEvents;
use jabiru::cluster::handle::Cluster;
use jabiru::cluster::node::{ClusterNode, NodeId};
use jabiru::cluster::secret::cookie::Cookie;
use jabiru::cluster::secret::keyring::Keyring;
use jabiru::units::Span;
use jabiru::util::metrics;

/// Sessions of the snapshot, and of the node that dies.
const SNAPSHOT_SESSIONS: u64 = 1_000_000;
const DEAD_NODE_SESSIONS: u64 = 100_000;

/// Number of lookups, and of accounts that are looked up repeatedly.
const LOOKUPS: u64 = 1_000_000;
const HOT_ACCOUNTS: usize = 1_000;

/// How often a node is killed.
const KILLS: usize = 5;

/// Numbers of nodes of the clusters whose traffic is measured, the duration of a measurement, and
/// the pause before it.
const CLUSTER_SIZES: [usize; 3] = [3, 10, 50];
const MEASURE_TIME: Duration = Duration::from_secs(10);
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Logins a second, in the whole cluster. Each binds, then becomes available.
const LOGINS_PER_SECOND: u64 = 1_000;

fn main() {
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    if let [role, rows, seed, cookie] = &args[..]
        && role == "owner"
    {
        return run_owner(rows.parse().expect("a number"), seed, cookie);
    }
    // drop the flags that cargo adds; doing so earlier would drop a cookie that begins with `-`
    args.retain(|arg| !arg.starts_with('-'));
    let wanted = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
    if wanted("snapshot") {
        measure_snapshot();
    }
    if wanted("dead") {
        measure_dead_node();
    }
    if wanted("traffic") {
        measure_traffic();
    }
}

struct Member {
    cluster: Arc<Cluster>,
    _cluster_thread: ClusterThread,
}

fn start_member(name: &str, seeds: Vec<String>, cookie: &Arc<Keyring>, interval: Span) -> Member {
    let listen = "127.0.0.1:0".parse().expect("an address");
    let config = Config { listen, seeds, gossip_interval: interval, ..Config::default() };
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let generation = now.expect("after 1970").as_millis() as u64;
    let id = NodeId::new(generation, rand::random());
    let node = ClusterNode { id, name: name.parse().expect("a name") };
    let (cluster, events, cluster_thread) =
        driver::start(config, cookie, node).expect("the node starts");
    std::thread::spawn(move || acknowledge_deliveries(events));
    Member { cluster, _cluster_thread: cluster_thread }
}

fn acknowledge_deliveries(mut events: ClusterEvents) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async move {
        while let Some(event) = events.next().await {
            if let ClusterEvent::Delivery { ack_duty, .. } = event {
                ack_duty.acknowledge();
            }
        }
    });
}

fn account(owner: u64, number: u64) -> String {
    format!("user{owner}-{number}@example.org")
}

fn row(owner: u64, number: u64, priority: Option<i8>) -> EphemeralRow {
    let jid = format!("{}/phone", account(owner, number)).into();
    EphemeralRow::Session(SessionRow { jid, priority, flags: 0, bound: number })
}

/// Runs a node with this many sessions in its own process, until it is killed. If `seed` is empty,
/// the node has no seeds.
fn run_owner(rows: u64, seed: &str, cookie: &str) {
    let keyring = Keyring::new(cookie).expect("a cookie");
    let seeds = if seed.is_empty() { Vec::new() } else { vec![seed.to_owned()] };
    let member = start_member("owner", seeds, &keyring, Span::millis(100));
    for number in 1..=rows {
        member.cluster.put_row(number, row(0, number, Some(0)));
    }
    println!("{}", member.cluster.address());
    // until the parent process ends
    let _ = std::io::stdin().read(&mut [0]);
}

/// Starts a process that runs [`run_owner`], and waits until its rows exist. Returns the process,
/// and the address of its node.
fn spawn_owner(rows: u64, seed: &str, cookie: &Cookie) -> (Child, String) {
    let mut child = Command::new(std::env::current_exe().expect("the path of this program"))
        .args(["owner", &rows.to_string(), seed, cookie.text()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the process starts");
    let mut line = String::new();
    let out = child.stdout.take().expect("piped");
    BufReader::new(out).read_line(&mut line).expect("a line");
    assert!(!line.is_empty(), "the child process exited without printing its address");
    (child, line.trim().to_owned())
}

fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("readable");
    let line = status.lines().find(|line| line.starts_with("VmRSS")).expect("a size");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("KiB") * 1024
}

/// Measures the time from the start of a node until it has the million sessions of another one.
fn measure_snapshot() {
    let cookie = Cookie::generate().expect("random bytes");
    let keyring = Keyring::of(&cookie);
    let (mut child, seed) = spawn_owner(SNAPSHOT_SESSIONS, "", &cookie);
    let before = resident_bytes();
    let begin = Instant::now();
    let joiner = start_member("joiner", vec![seed], &keyring, Span::millis(100));
    let sessions = &joiner.cluster.tables().sessions;
    while (sessions.len() as u64) < SNAPSHOT_SESSIONS {
        assert!(begin.elapsed() < Duration::from_secs(120), "the snapshot takes too long");
        std::thread::sleep(Duration::from_millis(2));
    }
    let took = begin.elapsed();
    let bytes = (resident_bytes() - before) / SNAPSHOT_SESSIONS;
    println!(
        "a joiner has {SNAPSHOT_SESSIONS} sessions: after {took:.2?}, {bytes} bytes a row in memory"
    );
    measure_lookups(sessions);
    child.kill().expect("the child can be killed");
    child.wait().expect("the child exits");
}

/// Measures lookups of accounts spread over the whole table, and of a few repeated ones.
fn measure_lookups(sessions: &EphemeralTable<SessionRow>) {
    let keys: Vec<String> = (0..LOOKUPS)
        .map(|number| account(0, number.wrapping_mul(0x9e37_79b9) % SNAPSHOT_SESSIONS + 1))
        .collect();
    support::wait_for("the rows are visible", || !sessions.find(&keys[0]).is_empty());
    let time = |keys: &mut dyn Iterator<Item = &String>| {
        let begin = Instant::now();
        let found: usize = keys.map(|key| sessions.find(key).len()).sum();
        assert!(found as u64 >= LOOKUPS, "some sessions were not found");
        begin.elapsed() / u32::try_from(LOOKUPS).expect("fits in u32")
    };
    let cold = time(&mut keys.iter());
    let hot = time(&mut keys.iter().take(HOT_ACCOUNTS).cycle().take(keys.len()));
    println!(
        "one of them is looked up in {cold:.0?}, one of {HOT_ACCOUNTS} that are busy in {hot:.0?}"
    );
}

/// Measures the time from the death of a node with many sessions until none of them is found.
fn measure_dead_node() {
    let cookie = Cookie::generate().expect("random bytes");
    let keyring = Keyring::of(&cookie);
    let watcher = start_member("watcher", Vec::new(), &keyring, Span::millis(100));
    let third = start_member(
        "third",
        vec![watcher.cluster.address().to_string()],
        &keyring,
        Span::millis(100),
    );
    let seed = watcher.cluster.address().to_string();
    let tables = watcher.cluster.tables();
    let (mut total_times, mut scan_times) = (Vec::new(), Vec::new());
    for _ in 0..KILLS {
        let (mut child, _) = spawn_owner(DEAD_NODE_SESSIONS, &seed, &cookie);
        support::wait_for("all rows and links", || {
            // the rows of its former incarnations are hidden, but still counted
            let name = "owner".parse().expect("a name");
            let owner = watcher.cluster.members().named(&name).map(|member| member.node.id);
            let has_rows = |id| tables.count_of(id) as u64 == DEAD_NODE_SESSIONS;
            third.cluster.members().count() == 3 && owner.is_some_and(has_rows)
        });
        let begin = Instant::now();
        child.kill().expect("the child can be killed");
        while watcher.cluster.members().count() == 3 {
            std::thread::yield_now();
        }
        let removed_at = Instant::now();
        let mut left = 0;
        tables.sessions.for_each(|_| left += 1);
        assert_eq!(left, 0, "sessions of the dead node are still found");
        total_times.push(begin.elapsed());
        scan_times.push(removed_at.elapsed());
        child.wait().expect("the child exits");
    }
    total_times.sort_unstable();
    scan_times.sort_unstable();
    println!(
        "{DEAD_NODE_SESSIONS} sessions of a killed node: none is found after {total_times:.2?}; of that, looking for all of them {scan_times:.2?}"
    );
}

/// Measures the traffic between all nodes of a cluster.
fn measure_traffic() {
    let handle = http::install_metrics_recorder().expect("there is no other recorder");
    for count in CLUSTER_SIZES {
        let keyring = Keyring::of(&Cookie::generate().expect("random bytes"));
        let interval = if count <= 20 { Span::millis(100) } else { Span::millis(200) };
        let first = start_member("n0", Vec::new(), &keyring, interval);
        let seeds = vec![first.cluster.address().to_string()];
        let others =
            (1..count).map(|at| start_member(&format!("n{at}"), seeds.clone(), &keyring, interval));
        let members: Vec<Member> =
            std::iter::once(first).chain(others.collect::<Vec<_>>()).collect();
        let begin = Instant::now();
        while members.iter().any(|member| member.cluster.members().count() != count) {
            assert!(begin.elapsed() < Duration::from_secs(120), "the nodes do not find each other");
            std::thread::sleep(Duration::from_millis(20));
        }
        println!("{count} nodes see each other after {:.2?}", begin.elapsed());
        // until all nodes have reported their links
        std::thread::sleep(SETTLE_TIME);
        let byte_counts = || {
            let text = handle.render();
            let sum_of = |name: &str| -> f64 {
                let lines = text.lines().filter(|line| line.starts_with(name));
                lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
            };
            (sum_of(metrics::GOSSIP_BYTES), sum_of(metrics::MESH_BYTES))
        };
        let print_result = |what: &str, before: (f64, f64), time: Duration| {
            let (gossip, mesh) = byte_counts();
            let each = |bytes: f64| bytes / time.as_secs_f64() / count as f64;
            let (gossip, mesh) = (each(gossip - before.0), each(mesh - before.1));
            println!(
                "{count} nodes, {what}: each says {gossip:.0} bytes a second by gossip, {mesh:.0} by mesh"
            );
        };
        let (before, begin) = (byte_counts(), Instant::now());
        std::thread::sleep(MEASURE_TIME);
        print_result("idle", before, begin.elapsed());
        let (before, begin) = (byte_counts(), Instant::now());
        let mut number = 0;
        while begin.elapsed() < MEASURE_TIME {
            let due = (begin.elapsed().as_secs_f64() * LOGINS_PER_SECOND as f64) as u64;
            while number < due {
                number += 1;
                let owner = number % count as u64;
                let cluster = &members[owner as usize].cluster;
                cluster.put_row(number, row(owner, number, None));
                cluster.put_row(number, row(owner, number, Some(0)));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        print_result(&format!("{LOGINS_PER_SECOND} logins a second"), before, begin.elapsed());
    }
}
