//! A cluster of real processes: memory of idle sessions, time until a session is routable on the
//! other nodes, time until a killed node is gone, and how a node joins.
//!
//! `cargo bench --bench cluster` runs all of it; `-- memory`, `-- routable`, `-- kill` or
//! `-- join` one part. It needs 30,000 open files (`ulimit -n`).

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "cluster/join.rs"]
mod join;
#[path = "../tests/support/mod.rs"]
mod support;
#[path = "peers/table.rs"]
mod table;

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru::cluster::config::Config;
use jabiru::cluster::driver::{self, ClusterThread};
use jabiru::cluster::ephemeral_rows::{EphemeralRow, SessionRow};
use jabiru::cluster::events::ClusterEvent;
use jabiru::cluster::events::ClusterEvents;
use jabiru::cluster::handle::Cluster;
use jabiru::cluster::node::{ClusterNode, NodeId};
use jabiru::cluster::secret::cookie::Cookie;
use jabiru::cluster::secret::keyring::Keyring;
use jabiru::cluster::status::peer_view::{PeerPath, PeerView};
use support::Nodes;
use support::raw::Raw;

/// Idle sessions whose memory is measured.
const SESSIONS: usize = 10_000;

/// Sessions of each account.
const SESSIONS_PER_ACCOUNT: usize = 1_000;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
    rlimit::increase_nofile_limit(65_536).expect("the limit of open files can be raised");
    if wanted("routable") {
        measure_routable();
    }
    if wanted("kill") {
        measure_kill(3);
        measure_kill(2);
    }
    if wanted("join") {
        join::join();
    }
    if wanted("memory") {
        measure_memory("TLS", true);
        measure_memory("plain", false);
    }
}

fn print_result(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |share| quantile(&times, share);
    println!(
        "{what}: {} times, p50 {:.2?}, p99 {:.2?}, worst {:.2?}",
        times.len(),
        at(0.5),
        at(0.99),
        at(1.0)
    );
}

/// The time that this share of the times does not exceed. `times` are sorted.
fn quantile(times: &[Duration], share: f64) -> Duration {
    times[((times.len() - 1) as f64 * share) as usize]
}

struct Member {
    cluster: Arc<Cluster>,
    cluster_thread: ClusterThread,
    events: std::thread::JoinHandle<()>,
}

/// Starts a node in this process. It joins the cluster of `seeds`.
fn start_member(name: &str, seeds: Vec<String>, cookie: &Arc<Keyring>) -> Member {
    let config =
        Config { listen: "127.0.0.1:0".parse().expect("an address"), seeds, ..Config::default() };
    let generation =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    let id = NodeId::new(generation.as_millis() as u64, rand::random());
    let node = ClusterNode { id, name: name.parse().expect("a name") };
    let (cluster, events, cluster_thread) =
        driver::start(config, cookie, node).expect("the node starts");
    let events = std::thread::spawn(move || acknowledge_deliveries(events));
    Member { cluster, cluster_thread, events }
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

fn wait_for_member_count(cluster: &Cluster, count: usize) {
    support::wait_for("all nodes", || cluster.members().count() == count);
}

/// Measures the time from binding a session on one node until both others find its row.
fn measure_routable() {
    let cookie = Keyring::of(&Cookie::generate().expect("random bytes"));
    let first = start_member("a", Vec::new(), &cookie);
    let seeds = vec![first.cluster.address().to_string()];
    let others = [start_member("b", seeds.clone(), &cookie), start_member("c", seeds, &cookie)];
    wait_for_member_count(&first.cluster, 3);
    others.iter().for_each(|other| wait_for_member_count(&other.cluster, 3));
    let mut times = Vec::new();
    for number in 1..=5_000u64 {
        let user = format!("user{number}@example.org");
        let jid = format!("{user}/r").into();
        let row =
            EphemeralRow::Session(SessionRow { jid, priority: None, flags: 0, bound: number });
        let begin = Instant::now();
        first.cluster.put_row(number, row);
        for other in &others {
            while other.cluster.tables().sessions.find(&user).is_empty() {
                std::thread::yield_now();
            }
        }
        times.push(begin.elapsed());
    }
    print_result("a session is routable on both other nodes", times);
    drop((first.cluster_thread, first.events));
}

/// Measures the time from `kill -9` of one of `count` nodes until another one has removed it.
fn measure_kill(count: usize) {
    let mut nodes = Nodes::prepare(count - 1, "");
    let cookie = fs::read_to_string(nodes.folder.path().join("cookie")).expect("a cookie");
    let cookie = Keyring::new(&cookie).expect("a cookie");
    let seeds = nodes.list.iter().map(|node| format!("127.0.0.1:{}", node.ports.mesh)).collect();
    let watcher = start_member("watcher", seeds, &cookie);
    let (victim, others) = nodes.list.split_last_mut().expect("at least one node");
    others.iter_mut().for_each(support::Node::start);
    let mut times = Vec::new();
    for _ in 0..100 {
        victim.start();
        wait_for_member_count(&watcher.cluster, count);
        support::wait_for("all peers are connected directly", || {
            let is_direct = |peer: &&PeerView| peer.in_gossip && peer.path == PeerPath::Direct;
            watcher.cluster.peers().iter().filter(is_direct).count() == count - 1
        });
        let begin = Instant::now();
        victim.kill();
        while watcher.cluster.members().count() != count - 1 {
            std::thread::yield_now();
        }
        times.push(begin.elapsed());
    }
    print_result(&format!("a killed node of {count} is gone"), times);
    drop((watcher.cluster_thread, watcher.events));
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("a size");
    line.split_whitespace().nth(1).and_then(|size| size.parse().ok()).expect("a number")
}

/// Measures the memory of one idle, available session, in KiB.
fn measure_memory(name: &str, tls: bool) {
    let mut nodes = Nodes::prepare(1, "[session_manager]\nsessions_per_user_max = 1000");
    let node = &mut nodes.list[0];
    let path = node.folder.join("jabiru.toml");
    let config = fs::read_to_string(&path).expect("a config");
    fs::write(&path, config.replace("[c2s]", "[c2s]\nrequire_tls = false")).expect("writable");
    node.start();
    for user in 0..=SESSIONS / SESSIONS_PER_ACCOUNT {
        nodes.account(&format!("u{user}"), "secret");
    }
    let node = &nodes.list[0];
    let connect = |number: usize| {
        let mut raw = if tls { Raw::direct(node) } else { Raw::plain(node) };
        raw.scram(&format!("u{}", number / SESSIONS_PER_ACCOUNT), "secret", &format!("r{number}"));
        raw.send(b"<presence/>");
        raw
    };
    // the first thousand also allocate what all sessions share
    let _first: Vec<Raw> = (0..SESSIONS_PER_ACCOUNT).map(connect).collect();
    support::wait_for("the first sessions are bound", || {
        node.sessions().len() == SESSIONS_PER_ACCOUNT
    });
    let before = wait_for_stable_memory(node.id());
    let _others: Vec<Raw> =
        (SESSIONS_PER_ACCOUNT..SESSIONS_PER_ACCOUNT + SESSIONS).map(connect).collect();
    support::wait_for("all are available", || {
        node.sessions().len() == SESSIONS + SESSIONS_PER_ACCOUNT
    });
    let after = wait_for_stable_memory(node.id());
    let each = (after - before) as f64 / SESSIONS as f64;
    println!("memory of an idle session, {name}: {each:.2} KiB ({SESSIONS} sessions)");
}

/// Waits until the resident memory of a process no longer changes, and returns it in KiB.
fn wait_for_stable_memory(pid: u32) -> u64 {
    let mut last = resident_kib(pid);
    loop {
        std::thread::sleep(Duration::from_millis(500));
        let now = resident_kib(pid);
        if now == last {
            return now;
        }
        last = now;
    }
}
