//! Cost of durable rows: changes a second on three nodes, the time for one change and for the disk
//! syncs alone, and the start of a node with a million accounts.
//!
//! The three nodes are in one process, each with its own store on the same disk. A change is written
//! to all three, and counts when two have confirmed it.
//!
//! `cargo bench --bench durable` runs all of it; `-- changes`, `-- paced` or `-- open` one part.
//! The last one writes half a GB.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use jabiru::cluster::config::Config;
use jabiru::cluster::driver::{self, ClusterThread};
use jabiru::cluster::node::{ClusterNode, NodeId};
use jabiru::cluster::secret::cookie::Cookie;
use jabiru::cluster::secret::keyring::Keyring;
use jabiru::store::change::{ChangeConfirmation, DurableChange};
use jabiru::store::commit::intent::Intent;
use jabiru::store::commit::planner::CommitPlanner;
use jabiru::store::core::events::DurableSettings;
use jabiru::store::engine::Store as _;
use jabiru::store::engine::embedded::EmbeddedStore;
use jabiru::store::row::hlc_from_millis;
use jabiru::store::row::layout::KeySpace;
use jabiru::store::{DurableTables, key_of};
use support::Nodes;

/// Number of accounts in the store of the part `open`.
const ACCOUNTS: u64 = 1_000_000;

/// Size of the file for measuring syncs alone: that of a store after some thousand changes.
const FILE_BYTES: u64 = 16 << 20;

/// Size of a page of the store, in bytes.
const PAGE_BYTES: u64 = 4_096;

/// Size of an account's row, which holds two kinds of SCRAM keys.
const ACCOUNT_BYTES: usize = 150;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
    if wanted("changes") {
        measure_file_sync();
        tokio::runtime::Runtime::new().expect("a runtime").block_on(measure_changes());
        measure_file_sync();
    }
    if wanted("paced") {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        for _ in 0..3 {
            measure_syncs_only(500);
            runtime.block_on(measure_rate_on_empty_stores());
        }
    }
    if wanted("open") {
        measure_startup();
    }
}

fn print_result(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    let (count, p50, p99, worst) = (times.len(), at(0.5), at(0.99), at(1.0));
    println!("{what}: {count} times, p50 {p50:.2?}, p99 {p99:.2?}, worst {worst:.2?}");
}

/// Measures writes and syncs of a file, without a store.
fn measure_file_sync() {
    let mut file = tempfile::tempfile().expect("a file");
    let write = |_| {
        let begin = Instant::now();
        file.write_all(&[7; 4_096]).expect("written");
        file.sync_data().expect("synced");
        begin.elapsed()
    };
    print_result("a bare write of 4 KiB and its sync", (0..1_000).map(write).collect());
}

/// Approximate number of pages that a commit of one change writes: leaf, branches and the tables of
/// the store. Counted in a trace of its writes.
const COMMIT_PAGES: usize = 6;

/// A write that waits for its sync; it is notified through this channel.
type SyncWaiter = mpsc::Sender<()>;

/// Measures only the disk syncs of `rate` changes a second: the minimum time for a change on this
/// disk. Each of three nodes has a file and a thread, which writes all waiting changes with one
/// sync.
fn measure_syncs_only(rate: u32) {
    let folder = tempfile::tempdir().expect("a folder");
    let writers: Vec<mpsc::Sender<SyncWaiter>> = ["a", "b", "c"]
        .iter()
        .map(|name| {
            let file = fs::File::create(folder.path().join(name)).expect("a file");
            file.write_all_at(&vec![7; FILE_BYTES as usize], 0).expect("written");
            file.sync_all().expect("synced");
            let (sender, waiting) = mpsc::channel::<SyncWaiter>();
            thread::spawn(move || {
                while let Ok(first) = waiting.recv() {
                    let mut batch = vec![first];
                    batch.extend(waiting.try_iter());
                    for _ in 0..COMMIT_PAGES {
                        let page = rand::random_range(0..FILE_BYTES / PAGE_BYTES);
                        let page = file.write_all_at(&[8; PAGE_BYTES as usize], page * PAGE_BYTES);
                        page.expect("written");
                    }
                    file.sync_data().expect("synced");
                    // the measurement may have ended
                    for waiter in batch {
                        let _ = waiter.send(());
                    }
                }
            });
            sender
        })
        .collect();
    let begin = Instant::now();
    let changes: Vec<_> = (0..rate * 10)
        .map(|number: u32| {
            let due = begin + Duration::from_secs(1) * number / rate;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let writers = writers.clone();
            thread::spawn(move || {
                let begin = Instant::now();
                let (sync_sender, sync_receiver) = mpsc::channel();
                writers.iter().for_each(|writer| {
                    writer.send(sync_sender.clone()).expect("the writer thread runs")
                });
                sync_receiver.iter().take(writers.len()).for_each(drop);
                begin.elapsed()
            })
        })
        .collect();
    let times = changes.into_iter().map(|change| change.join().expect("no panic")).collect();
    print_result(&format!("the syncs alone of {rate} changes a second"), times);
}

struct Member {
    durable: Arc<DurableTables>,
    cluster_thread: ClusterThread,
}

/// Starts a node with its own store in this process. It joins the cluster of `seeds`.
fn start_member(name: &str, seeds: Vec<String>, cookie: &Arc<Keyring>, folder: &Path) -> Member {
    let config =
        Config { listen: "127.0.0.1:0".parse().expect("an address"), seeds, ..Config::default() };
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let generation = since.expect("after 1970").as_millis() as u64;
    let id = NodeId::new(generation, rand::random());
    let node = ClusterNode { id, name: name.parse().expect("a name") };
    let store = EmbeddedStore::open(&folder.join(name)).expect("a store");
    let (cluster, events, cluster_thread) =
        driver::start(config, cookie, node).expect("the node starts");
    let durable =
        DurableTables::new(cluster, Arc::new(store), DurableSettings::default()).expect("tables");
    tokio::spawn(events.run_jobs());
    tokio::spawn(Arc::clone(&durable).keep_in_sync());
    Member { durable, cluster_thread }
}

async fn measure_changes() {
    let folder = tempfile::tempdir().expect("a folder");
    let nodes = start_three_members(folder.path()).await;
    for callers in [1, 64, 1_024] {
        measure_callers(&nodes, callers).await;
    }
    for rate in [100, 500, 1_000] {
        measure_rate(&nodes, rate).await;
    }
    for node in nodes {
        node.cluster_thread.leave(false).await;
    }
}

/// Measures 500 changes a second, beginning with empty stores.
async fn measure_rate_on_empty_stores() {
    let folder = tempfile::tempdir().expect("a folder");
    let nodes = start_three_members(folder.path()).await;
    measure_rate(&nodes, 500).await;
    for node in nodes {
        node.cluster_thread.leave(false).await;
    }
}

async fn start_three_members(folder: &Path) -> Vec<Member> {
    let cookie = Keyring::of(&Cookie::generate().expect("random bytes"));
    let first = start_member("a", Vec::new(), &cookie, folder);
    let seeds = vec![first.durable.cluster().address().to_string()];
    let mut nodes = vec![first];
    nodes.push(start_member("b", seeds.clone(), &cookie, folder));
    nodes.push(start_member("c", seeds, &cookie, folder));
    for node in &nodes {
        while node.durable.cluster().members().count() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    nodes
}

static NEXT_CHANGE: AtomicU64 = AtomicU64::new(0);

/// Stores an offline message for one of many users. The nodes take turns. Returns how long the
/// change took, and its confirmation.
async fn make_change(nodes: &[Arc<DurableTables>]) -> (Duration, ChangeConfirmation) {
    let number = NEXT_CHANGE.fetch_add(1, Ordering::Relaxed);
    let owner = format!("user{}@example.org", number % 10_000);
    let key = key_of(&owner, format!("{number:016}").as_bytes());
    let durable = &nodes[(number % nodes.len() as u64) as usize];
    let begin = Instant::now();
    let confirmation =
        durable.change([DurableChange::put(KeySpace(4), key, vec![b'x'; 200])]).await;
    (begin.elapsed(), confirmation.expect("the change succeeds"))
}

fn tables(nodes: &[Member]) -> Arc<[Arc<DurableTables>]> {
    nodes.iter().map(|node| Arc::clone(&node.durable)).collect()
}

/// Measures changes by `callers` tasks at the same time. Each task waits for its change before it
/// makes the next one.
async fn measure_callers(nodes: &[Member], callers: usize) {
    let begin = Instant::now();
    let end = begin + Duration::from_secs(10);
    let calls: Vec<_> = (0..callers)
        .map(|_| {
            let nodes = tables(nodes);
            tokio::spawn(async move {
                let mut times = Vec::new();
                let mut late = 0;
                while Instant::now() < end {
                    let (time, confirmation) = make_change(&nodes).await;
                    times.push(time);
                    late += u32::from(confirmation != ChangeConfirmation { nodes: 3, late: 0 });
                }
                (times, late)
            })
        })
        .collect();
    let (mut times, mut late) = (Vec::new(), 0);
    for call in calls {
        let (caller_times, caller_late) = call.await.expect("no panic");
        times.extend(caller_times);
        late += caller_late;
    }
    let rate = times.len() as f64 / begin.elapsed().as_secs_f64();
    println!("{callers} callers: {rate:.0} changes a second on 3 nodes, {late} late");
    print_result("  each", times);
}

/// Measures `rate` changes a second, regardless of how many are waiting.
async fn measure_rate(nodes: &[Member], rate: u32) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    let mut calls = Vec::new();
    for _ in 0..rate * 10 {
        ticks.tick().await;
        let nodes = tables(nodes);
        calls.push(tokio::spawn(async move { make_change(&nodes).await.0 }));
    }
    let mut times = Vec::new();
    for call in calls {
        times.push(call.await.expect("no panic"));
    }
    print_result(&format!("{rate} changes a second, each on 3 nodes"), times);
}

/// Measures how long a node with a million accounts takes to start, to list them and to back them
/// up.
fn measure_startup() {
    let mut nodes = Nodes::prepare(1, "");
    let node = &mut nodes.list[0];
    let path = node.folder.join("data/store.redb");
    fill_store(&path);
    let size = fs::metadata(&path).expect("a file").len() >> 20;
    println!("{ACCOUNTS} accounts are {size} MiB on disk");
    for how in ["after a clean close", "after a clean stop", "after a kill"] {
        // empties the page cache, as after a start of the machine
        let _ = fs::write("/proc/sys/vm/drop_caches", "1");
        let begin = Instant::now();
        node.start();
        println!(
            "{how}: started in {:.2?}, {} MiB resident",
            begin.elapsed(),
            resident_mib(node.id())
        );
        let status = node.status().expect("the node reports its status");
        assert!(status["nodes"][0]["durable_rows"].as_u64() >= Some(ACCOUNTS));
        let begin = Instant::now();
        assert_eq!(node.accounts().len() as u64, ACCOUNTS);
        println!(
            "  all listed in {:.2?}, {} MiB resident",
            begin.elapsed(),
            resident_mib(node.id())
        );
        let backup = node.folder.join("backup");
        let begin = Instant::now();
        node.jabiru(&["backup", backup.to_str().expect("text")], "");
        println!(
            "  backed up in {:.2?}, {} MiB resident",
            begin.elapsed(),
            resident_mib(node.id())
        );
        node.jabiru(&["user", "add", &format!("{}@localhost", how.replace(' ', "-"))], "secret");
        node.jabiru(&["user", "remove", &format!("{}@localhost", how.replace(' ', "-"))], "");
        match how {
            "after a clean close" => node.stop(),
            _ => node.kill(),
        }
    }
}

fn fill_store(path: &Path) {
    let store = EmbeddedStore::open(path).expect("a store");
    let node_id = NodeId::new(1, 1);
    let (mut planner, mut checksums) = CommitPlanner::read(node_id, &store).expect("empty");
    for batch in 0..ACCOUNTS / 10_000 {
        let intents = (0..10_000).map(|at| {
            let number = batch * 10_000 + at;
            // spread over the table, like real names
            let name = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let key = format!("user{name:020}@localhost");
            let changes = vec![DurableChange::put(KeySpace::ACCOUNTS, key, vec![7; ACCOUNT_BYTES])];
            Intent::Change {
                change_id: number,
                time_min: hlc_from_millis(1_700_000_000_000),
                changes,
            }
        });
        let snapshot = store.snapshot().expect("readable");
        let plan = planner.plan(&*snapshot, &checksums, intents.collect()).expect("planned");
        drop(snapshot);
        store.write(&plan.writes).expect("written");
        planner.record_committed(&plan, &mut checksums);
    }
}

/// The resident memory of a process, in MiB.
fn resident_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("a size");
    let size: Option<u64> = line.split_whitespace().nth(1).and_then(|size| size.parse().ok());
    size.expect("a number") >> 10
}
