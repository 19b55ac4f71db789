//! Measures the time until clients notice that a node is lost, compared with ejabberd in the same
//! run. A client sends requests to another one on that node, every few milliseconds, until it gets
//! an error. Requests that are never answered are counted as vanished.
//!
//! `-- idle` measures the CPU time of both servers and of Prosody while no client is connected,
//! `JABIRU_RUNS` times (5 by default).
//!
//! `cargo bench --bench gone` runs all of it; `-- killed`, `-- cut` or `-- idle` one part. Needs
//! root, iproute2, iptables, and Debian's ejabberd and Prosody.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(dead_code, unreachable_pub)]

#[path = "../tests/support/mod.rs"]
mod support;

#[path = "peers/ejabberd.rs"]
mod ejabberd;
#[path = "gone/idle.rs"]
mod idle;
#[path = "../tests/cluster/faults/net.rs"]
mod net;
#[path = "peers/ours.rs"]
mod ours;
#[path = "peers/prosody.rs"]
mod prosody;
#[path = "peers/server.rs"]
mod server;
#[path = "peers/table.rs"]
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use ejabberd::Ejabberd;
use net::TestNetwork;
use ours::Ours;
use server::Service;
use support::DOMAIN;
use support::wire::{Wire, attribute, trust};
use tokio::time::{interval, timeout};

/// Time between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// Time limit for noticing the loss, longer than any cluster needs: ejabberd waits for Erlang's
/// `net_ticktime`, 45 to 75 seconds.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(120);

/// How long the requester still waits for answers after the first error.
const LATE_ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// Number of nodes of each cluster. The last one is killed or cut off.
const NODES: usize = 3;

/// How often the last node of each cluster is killed, and how often it is cut off.
const KILLS: usize = 10;
const CUTS: usize = 3;

/// What happens to the last node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    CutOff,
}

/// What the requester observed after one fault.
struct Observation {
    /// Time from the fault until the first error.
    detected_after: Duration,
    requests: usize,
    vanished: usize,
}

/// A cluster that loses a node, and the simulated network between its nodes.
struct Cluster {
    service: Box<dyn Service>,
    network: TestNetwork,
}

const USERS: [&str; 2] = ["asks", "answers"];

fn start_jabiru(count: usize) -> Cluster {
    start_jabiru_with(count, "")
}

/// `extra` is appended to the configuration of each node.
fn start_jabiru_with(count: usize, extra: &str) -> Cluster {
    let network = TestNetwork::build(count);
    let ours = Ours::start_with(network.placements(), extra);
    USERS.iter().for_each(|name| ours.nodes.account(name, name));
    Cluster { service: Box::new(ours), network }
}

fn start_ejabberd(count: usize, folder: &Path) -> Cluster {
    let network = TestNetwork::build(count);
    let certificate_file = folder.join("papers.pem");
    let file = |name| fs::read_to_string(support::tls().join(name)).expect("readable");
    fs::write(&certificate_file, file("key.pem") + &file("cert.pem")).expect("writable");
    let ejabberd = Ejabberd::start(network.placements(), folder, &certificate_file);
    ejabberd.create_accounts(&USERS);
    Cluster { service: Box::new(ejabberd), network }
}

async fn measure_fault(cluster: &mut Cluster, fault: Fault) -> Observation {
    let addresses = cluster.service.client_addresses(true);
    let [first_node, last_node] = [addresses[0], addresses[NODES - 1]];
    let mut requester = Wire::open(&trust(), first_node, USERS[0], "r").await.expect("a login");
    let mut responder = Wire::open(&trust(), last_node, USERS[1], "r").await.expect("a login");
    let [from, to] = USERS.map(|name| format!("{name}@{DOMAIN}/r"));
    // so that the other client may send it requests
    responder
        .send(&format!("<presence/><presence to='{from}'/>"))
        .await
        .expect("the connection is open");
    let request = |number: usize| {
        format!("<iq type='get' id='{number}' to='{to}'><ping xmlns='urn:xmpp:ping'/></iq>")
    };
    // until the first node knows the other session
    let mut number = 0;
    loop {
        number += 1;
        assert!(number < 100, "{}: the session is never found", cluster.service.name());
        requester.send(&request(number)).await.expect("the connection is open");
        let request_arrives = async {
            while !responder
                .next()
                .await
                .is_ok_and(|next| next.is_some_and(|stanza| stanza.starts_with("<iq")))
            {
            }
        };
        if timeout(Duration::from_millis(500), request_arrives).await.is_ok() {
            break;
        }
    }
    match fault {
        Fault::Killed => cluster.service.kill_last(),
        Fault::CutOff => {
            for other in 0..NODES - 1 {
                cluster.network.cut(other, NODES - 1);
                cluster.network.cut(NODES - 1, other);
            }
        }
    }
    let begin = Instant::now();
    let first = number + 1;
    let mut pending: BTreeMap<usize, Instant> = BTreeMap::new();
    let mut ticks = interval(REQUEST_INTERVAL);
    let mut detected_after = None;
    loop {
        tokio::select! {
            _ = ticks.tick(), if detected_after.is_none() => {
                number += 1;
                pending.insert(number, Instant::now());
                requester.send(&request(number)).await.expect("the connection is open");
            }
            received = requester.next() => {
                let received = received.expect("the connection is open").expect("the connection is open");
                let Some(id) = attribute(&received, "id").and_then(|id| id.parse().ok()) else { continue };
                pending.remove(&id);
                if id >= first && attribute(&received, "type") == Some("error") && detected_after.is_none() {
                    detected_after = Some(begin.elapsed());
                }
            }
            () = tokio::time::sleep(LATE_ANSWER_TIME_MAX), if detected_after.is_some() => break,
        }
        assert!(
            begin.elapsed() < DETECTION_TIME_MAX,
            "{}: the loss is never noticed",
            cluster.service.name()
        );
        if detected_after.is_some() && pending.is_empty() {
            break;
        }
    }
    (0..NODES).for_each(|at| cluster.network.heal(at));
    Observation {
        detected_after: detected_after.unwrap_or_default(),
        requests: number - first + 1,
        vanished: pending.len(),
    }
}

fn print_result(name: &str, fault: Fault, observations: &[Observation]) {
    let mut times: Vec<Duration> =
        observations.iter().map(|observation| observation.detected_after).collect();
    times.sort_unstable();
    let (requests, vanished) = observations
        .iter()
        .fold((0, 0), |(a, v), observation| (a + observation.requests, v + observation.vanished));
    println!(
        "{name}, {fault:?}: {} times, gone after {:.3?} ({:.3?} to {:.3?}); {requests} asked, {vanished} vanished",
        times.len(),
        times[times.len() / 2],
        times[0],
        times[times.len() - 1],
    );
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
    let parts = ["idle", "killed", "cut"].map(wanted);
    if parts == [false; 3] || !net::is_allowed() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    if parts[0] {
        idle::idle(folder.path());
    }
    if parts[1..] == [false; 2] {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut clusters = [start_jabiru(NODES), start_ejabberd(NODES, folder.path())];
    let faults = [(Fault::Killed, KILLS, "killed"), (Fault::CutOff, CUTS, "cut")];
    for (fault, times, name) in faults.into_iter().filter(|(.., name)| wanted(name)) {
        let mut observations: [Vec<Observation>; 2] = Default::default();
        for round in 0..times {
            for (cluster, observations) in clusters.iter_mut().zip(&mut observations) {
                if !cluster.service.heal() {
                    println!("{}: its nodes do not come together again", cluster.service.name());
                    continue;
                }
                let observation = runtime.block_on(measure_fault(cluster, fault));
                eprintln!(
                    "{} {name} {round}: {:.3?}, {} vanished",
                    cluster.service.name(),
                    observation.detected_after,
                    observation.vanished
                );
                observations.push(observation);
            }
        }
        let measured =
            clusters.iter().zip(&observations).filter(|(_, observations)| !observations.is_empty());
        for (cluster, observations) in measured {
            print_result(cluster.service.name(), fault, observations);
        }
    }
}
