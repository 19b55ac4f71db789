//! A node joins two others that have many accounts and rosters: how long it takes, what it costs
//! each node, and what the clients of the others notice. `JABIRU_RUNS` is the number of runs, 5 by
//! default, and `JABIRU_ROWS` the number of rows. `JABIRU_GIVER` and `JABIRU_TAKER` are programs of
//! other versions, for the first two nodes and for the one that joins.
//!
//! All nodes share one disk, so the new node's writes slow the syncs for which the others' changes wait.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use jabiru::cluster::node::NodeId;
use jabiru::store::commit::intent::{IncomingRows, Intent};
use jabiru::store::commit::planner::CommitPlanner;
use jabiru::store::engine::embedded::EmbeddedStore;
use jabiru::store::engine::{Store as _, StoreReader as _, StoredRows};
use jabiru::store::row::layout::{KeySpace, row_key};
use jabiru_simulator::cpu_time;

use crate::quantile;
use crate::support::raw::{HEADER, Raw};
use crate::support::{DOMAIN, Node, Nodes};
use crate::table::{self, runs};

/// Rows if `JABIRU_ROWS` is not set.
const ROWS: usize = 1_000_000;

/// Contacts of each account. So a fifth of the rows are accounts.
const CONTACTS: usize = 4;

/// Rows that are written to the store at a time.
const BATCH_ROWS: usize = 50_000;

/// The account and the contact whose rows are the template for all others.
const TEMPLATE_USER: &str = "model";
const TEMPLATE_CONTACT: &str = "friend";

const PASSWORD: &str = "secret";

/// Clients that change their rosters, one change every `CHANGE_INTERVAL` each: 100 a second in all.
const ROSTER_CLIENTS: usize = 10;
const CHANGE_INTERVAL: Duration = Duration::from_millis(100);

/// Clients that log in repeatedly, once every `LOGIN_INTERVAL` each: 20 a second in all.
const LOGIN_CLIENTS: usize = 4;
const LOGIN_INTERVAL: Duration = Duration::from_millis(200);

/// How long clients are measured before the node joins.
const BASELINE_TIME: Duration = Duration::from_secs(5);

/// Time limit for joining, longer than any version needs.
const JOIN_TIME_MAX: Duration = Duration::from_secs(900);

/// What a node logs when it has all rows.
const SYNCED_LOG_MESSAGE: &str = "this node's durable tables are in sync with the other nodes";

/// For each login or roster change of the clients: when it began, and how long it took.
type Samples = Mutex<Vec<(Instant, Duration)>>;

pub(crate) fn join() {
    let rows = std::env::var("JABIRU_ROWS").map_or(ROWS, |rows| rows.parse().expect("a number"));
    let mut nodes = Nodes::prepare(3, "");
    for (node, variable) in nodes.list.iter_mut().zip(["GIVER", "GIVER", "TAKER"]) {
        if let Ok(program) = std::env::var(format!("JABIRU_{variable}")) {
            node.placement.program = program;
        }
    }
    let filled = create_store(&mut nodes, rows);
    let mut table = table::Table::default();
    for _ in 0..runs() {
        reset(&nodes, &filled);
        join_once(&mut nodes, rows, &mut table);
        nodes.list.iter_mut().for_each(Node::kill);
    }
    println!("{table}");
}

/// Starts the first two nodes and their clients, then the node that joins them.
fn join_once(nodes: &mut Nodes, rows: usize, table: &mut table::Table) {
    for node in &mut nodes.list[..2] {
        node.start();
    }
    nodes.wait_until_those_agree(&[0, 1]);
    let accounts = rows / (CONTACTS + 1);
    let (others, joining) = nodes.list.split_at_mut(2);
    let joining = &mut joining[0];
    let (changes, logins, is_over) =
        (Samples::default(), Samples::default(), AtomicBool::new(false));
    let (changes, logins, is_over) = (&changes, &logins, &is_over);
    thread::scope(|scope| {
        for number in 0..ROSTER_CLIENTS {
            let node = &others[number % 2];
            scope.spawn(move || change_roster(node, number, is_over, changes));
        }
        for number in 0..LOGIN_CLIENTS {
            let node = &others[number % 2];
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    drop(log_in(Raw::direct(node), rand::random_range(0..accounts)));
                    record_and_wait(logins, begin, LOGIN_INTERVAL);
                }
            });
        }
        thread::sleep(BASELINE_TIME);
        let cpu = || -> Duration { others.iter().map(|node| cpu_time(node.id())).sum() };
        let cpu_before = cpu();
        let begin = Instant::now();
        joining.spawn();
        let address = SocketAddr::new(joining.placement.host, joining.ports.direct);
        let other = &others[0];
        let first_client = scope.spawn(move || {
            let location = log_in_at_new_node(address, other, rand::random_range(0..accounts));
            (begin.elapsed(), location)
        });
        while !joining.log().contains(SYNCED_LOG_MESSAGE) {
            assert!(begin.elapsed() < JOIN_TIME_MAX, "{}", joining.log());
            thread::sleep(Duration::from_millis(10));
        }
        let end = Instant::now();
        let cpu = [cpu_time(joining.id()), cpu() - cpu_before].map(|time| time.as_secs_f64());
        let disk = fs::metadata(store_path(joining)).map_or(0, |file| file.len() >> 20);
        let memory = resident_mib_max(joining.id());
        eprintln!("a node takes over {rows} rows in {:.2?}", end - begin);
        let mut add = |row: &str, figure: f64| table.add(row, "Jabiru", &figure.into());
        add(&format!("a node takes over {rows} rows, s"), (end - begin).as_secs_f64());
        add("its CPU time, s", cpu[0]);
        add("CPU time of the two other nodes together, with their clients, s", cpu[1]);
        add("its store on the disk, MiB", disk as f64);
        add("its resident memory at most, MiB", memory as f64);
        let (waited, location) = first_client.join().expect("the first client logs in");
        let row = format!("a client that comes to the new node at once is logged in {location}, s");
        add(&row, waited.as_secs_f64());
        is_over.store(true, Ordering::Relaxed);
        for (what, samples) in [("roster change", changes), ("login", logins)] {
            let samples = samples.lock().unwrap_or_else(PoisonError::into_inner);
            let during = |(at, took): &(Instant, Duration)| *at + *took >= begin && *at < end;
            let (during, before): (Vec<_>, Vec<_>) =
                samples.iter().copied().filter(|(at, _)| *at < end).partition(during);
            for (when, samples) in [("before", before), ("meanwhile", during)] {
                let mut times: Vec<Duration> = samples.iter().map(|(_, took)| *took).collect();
                times.sort_unstable();
                for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
                    let row = format!("one {what} at the other nodes {when}, {name} ms");
                    add(&row, quantile(&times, share).as_secs_f64() * 1_000.0);
                }
            }
        }
    });
}

fn record_and_wait(samples: &Samples, begin: Instant, interval: Duration) {
    let took = begin.elapsed();
    samples.lock().unwrap_or_else(PoisonError::into_inner).push((begin, took));
    thread::sleep(interval.saturating_sub(took));
}

/// Connects to a node that is starting, and logs in there, or at `other` if the new node does not
/// serve clients yet. Returns which of them it was, as text for the results.
fn log_in_at_new_node(address: SocketAddr, other: &Node, account: usize) -> &'static str {
    // the node does not listen right after its start
    while TcpStream::connect(address).is_err() {
        thread::sleep(Duration::from_millis(2));
    }
    let mut raw = Raw::direct_at(address);
    raw.clear_timeout();
    raw.send(HEADER.as_bytes());
    let mut received = String::new();
    while !received.contains("</stream:features>") && raw.read_more(&mut received) {}
    let (raw, location) = match received.contains("</stream:features>") {
        true => (Raw::direct_at(address), "there"),
        false => (Raw::direct(other), "at another node"),
    };
    drop(log_in(raw, account));
    location
}

/// Logs in and fetches the roster.
fn log_in(mut raw: Raw, account: usize) -> Raw {
    raw.clear_timeout();
    raw.scram(&user(account), PASSWORD, "bench");
    raw.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    raw.read_until("</iq>");
    raw
}

/// Renames a contact again and again until `is_over` is set. Records how long each change takes.
fn change_roster(node: &Node, number: usize, is_over: &AtomicBool, samples: &Samples) {
    let mut raw = log_in(Raw::direct(node), number);
    for count in 0u64.. {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        let begin = Instant::now();
        let contact = user(number + 1);
        let item = format!("<item jid='{contact}@{DOMAIN}' name='friend {count}'/>");
        let query = format!("<query xmlns='jabber:iq:roster'>{item}</query>");
        raw.send(format!("<iq type='set' id='c{count}'>{query}</iq>").as_bytes());
        let received = raw.read_until(&format!("id='c{count}'"));
        assert!(received.contains("type='result'"), "{received}");
        record_and_wait(samples, begin, CHANGE_INTERVAL);
    }
}

fn user(number: usize) -> String {
    format!("user{number:07}")
}

fn store_path(node: &Node) -> PathBuf {
    node.folder.join("data/store.redb")
}

/// Creates a store with accounts that have a password, and with their contacts. Returns its path.
fn create_store(nodes: &mut Nodes, rows: usize) -> PathBuf {
    let node = &mut nodes.list[0];
    node.start();
    node.jabiru(&["user", "add", &format!("{TEMPLATE_USER}@{DOMAIN}")], PASSWORD);
    let mut raw = Raw::direct(node);
    raw.scram(TEMPLATE_USER, PASSWORD, "bench");
    let item = format!(
        "<item jid='{TEMPLATE_CONTACT}@{DOMAIN}' name='A friend'><group>Friends</group></item>"
    );
    let query = format!("<query xmlns='jabber:iq:roster'>{item}</query>");
    raw.send(format!("<iq type='set' id='model'>{query}</iq>").as_bytes());
    raw.read_until("id='model'");
    drop(raw);
    node.stop();
    let begin = Instant::now();
    fill_store(&store_path(node), rows);
    let filled = nodes.folder.path().join("filled.redb");
    fs::rename(store_path(&nodes.list[0]), &filled).expect("moved");
    eprintln!("{rows} rows are there after {:.2?}", begin.elapsed());
    filled
}

/// Removes the data of all nodes, and gives the first two the store `filled`.
fn reset(nodes: &Nodes, filled: &Path) {
    for (at, node) in nodes.list.iter().enumerate() {
        let data = node.folder.join("data");
        // a node that was never started has no data
        if data.exists() {
            fs::remove_dir_all(&data).expect("removed");
            fs::remove_file(node.folder.join("log")).expect("removed");
        }
        if at < 2 {
            fs::create_dir(&data).expect("writable");
            let store = store_path(node);
            fs::copy(filled, &store).expect("copied");
            // otherwise the kernel would write the copy to the disk during the measurement
            File::open(&store).and_then(|file| file.sync_all()).expect("synced");
        }
    }
}

fn fill_store(path: &Path, rows: usize) {
    let store = EmbeddedStore::open(path).expect("a store");
    let template = format!("{TEMPLATE_USER}@{DOMAIN}");
    let contact_of = |owner: &str, contact: &str| format!("{owner}\0{contact}@{DOMAIN}");
    let stored = |table, key: &str| {
        let stored = store.get(&row_key(table, key.as_bytes())).expect("readable");
        stored.unwrap_or_else(|| panic!("{key:?} is in {table:?}"))
    };
    let account = stored(KeySpace::ACCOUNTS, &template);
    let contact = stored(KeySpace(2), &contact_of(&template, TEMPLATE_CONTACT));
    let accounts = rows / (CONTACTS + 1);
    let account_rows = (0..accounts).map(|number| {
        let key = format!("{}@{DOMAIN}", user(number));
        (row_key(KeySpace::ACCOUNTS, key.as_bytes()), account.clone())
    });
    let contact_rows = (0..accounts * CONTACTS).map(|at| {
        let owner = format!("{}@{DOMAIN}", user(at / CONTACTS));
        let key = contact_of(&owner, &user(at / CONTACTS + at % CONTACTS + 1));
        (row_key(KeySpace(2), key.as_bytes()), contact.clone())
    });
    let mut all = account_rows.chain(contact_rows);
    let (mut planner, mut checksums) =
        CommitPlanner::read(NodeId::new(1, 1), &store).expect("readable");
    loop {
        let batch: StoredRows = all.by_ref().take(BATCH_ROWS).collect();
        if batch.is_empty() {
            return;
        }
        let incoming = IncomingRows {
            rows: batch,
            time_max: u64::MAX,
            horizon: 0,
            is_sender_stale: false,
            discard: None,
        };
        let snapshot = store.snapshot().expect("readable");
        let plan = planner.plan(&*snapshot, &checksums, vec![Intent::Merge(incoming)]);
        let plan = plan.expect("planned");
        drop(snapshot);
        store.write(&plan.writes).expect("written");
        planner.record_committed(&plan, &mut checksums);
    }
}

/// The largest resident memory of a process in mebibytes.
fn resident_mib_max(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).expect("a size");
    let size: Option<u64> = line.split_whitespace().nth(1).and_then(|size| size.parse().ok());
    size.expect("a number") >> 10
}
