//! Measures the time until clients notice that a node is lost, compared with ejabberd in the same
//! run. A client sends requests to another one on that node, every few milliseconds, until it gets
//! an error. Requests that are never answered are counted as vanished.
//!
//! `-- idle` measures the CPU time of both servers and of Prosody while no client is connected,
//! `JABIRU_RUNS` times (5 by default).
//!
//! `cargo bench --bench gone` runs all of it; `-- killed`, `-- cut` or `-- idle` one part. Needs
//! root, iproute2, iptables, and Debian's ejabberd and Prosody.

#![allow(dead_code, unreachable_pub)]

#[path = "../tests/support/mod.rs"]
mod support;

#[path = "cluster/cpu_time.rs"]
mod cpu_time;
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
const PACE: Duration = Duration::from_millis(5);

/// Time limit for noticing the loss, longer than any cluster needs: ejabberd waits for Erlang's
/// `net_ticktime`, 45 to 75 seconds.
const GONE_TIME_MAX: Duration = Duration::from_secs(120);

/// How long answers are still waited for after the first error.
const LATE: Duration = Duration::from_secs(3);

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

/// What the client has seen after one fault.
struct Seen {
    /// Time from the fault until the first error.
    gone: Duration,
    asked: usize,
    vanished: usize,
}

/// A cluster that loses a node, and the simulated network between its nodes.
struct Cluster {
    service: Box<dyn Service>,
    network: TestNetwork,
}

const PEOPLE: [&str; 2] = ["asks", "answers"];

fn ours(count: usize) -> Cluster {
    let network = TestNetwork::build(count);
    let ours = Ours::start(network.places());
    PEOPLE.iter().for_each(|name| ours.nodes.account(name, name));
    Cluster { service: Box::new(ours), network }
}

fn theirs(count: usize, folder: &Path) -> Cluster {
    let network = TestNetwork::build(count);
    let papers = folder.join("papers.pem");
    let file = |name| fs::read_to_string(support::tls().join(name)).expect("readable");
    fs::write(&papers, file("key.pem") + &file("cert.pem")).expect("writable");
    let theirs = Ejabberd::start(network.places(), folder, &papers);
    theirs.people(&PEOPLE);
    Cluster { service: Box::new(theirs), network }
}

async fn see(cluster: &mut Cluster, fault: Fault) -> Seen {
    let addresses = cluster.service.client_addresses(true);
    let [near, far] = [addresses[0], addresses[NODES - 1]];
    let mut asks = Wire::open(&trust(), near, PEOPLE[0], "r").await.expect("a login");
    let mut answers = Wire::open(&trust(), far, PEOPLE[1], "r").await.expect("a login");
    let [from, to] = PEOPLE.map(|name| format!("{name}@{DOMAIN}/r"));
    // so that the other client may send it requests
    answers.say(&format!("<presence/><presence to='{from}'/>")).await.expect("it is served");
    let ask = |number: usize| {
        format!("<iq type='get' id='{number}' to='{to}'><ping xmlns='urn:xmpp:ping'/></iq>")
    };
    // until the first node knows the other session
    let mut number = 0;
    loop {
        number += 1;
        assert!(number < 100, "{}: the session is never found", cluster.service.name());
        asks.say(&ask(number)).await.expect("it is served");
        let come = async {
            while !answers
                .next()
                .await
                .is_ok_and(|one| one.is_some_and(|one| one.starts_with("<iq")))
            {}
        };
        if timeout(Duration::from_millis(500), come).await.is_ok() {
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
    let mut open: BTreeMap<usize, Instant> = BTreeMap::new();
    let mut pace = interval(PACE);
    let mut gone = None;
    loop {
        tokio::select! {
            _ = pace.tick(), if gone.is_none() => {
                number += 1;
                open.insert(number, Instant::now());
                asks.say(&ask(number)).await.expect("it is served");
            }
            heard = asks.next() => {
                let heard = heard.expect("it is served").expect("it is served");
                let Some(id) = attribute(&heard, "id").and_then(|id| id.parse().ok()) else { continue };
                open.remove(&id);
                if id >= first && attribute(&heard, "type") == Some("error") && gone.is_none() {
                    gone = Some(begin.elapsed());
                }
            }
            () = tokio::time::sleep(LATE), if gone.is_some() => break,
        }
        assert!(begin.elapsed() < GONE_TIME_MAX, "{}: never known", cluster.service.name());
        if gone.is_some() && open.is_empty() {
            break;
        }
    }
    (0..NODES).for_each(|at| cluster.network.mend(at));
    Seen { gone: gone.unwrap_or_default(), asked: number - first + 1, vanished: open.len() }
}

fn print_result(name: &str, fault: Fault, seen: &[Seen]) {
    let mut times: Vec<Duration> = seen.iter().map(|one| one.gone).collect();
    times.sort_unstable();
    let (asked, vanished) =
        seen.iter().fold((0, 0), |(a, v), one| (a + one.asked, v + one.vanished));
    println!(
        "{name}, {fault:?}: {} times, gone after {:.3?} ({:.3?} to {:.3?}); {asked} asked, {vanished} vanished",
        times.len(),
        times[times.len() / 2],
        times[0],
        times[times.len() - 1],
    );
}

fn main() {
    let asked: Vec<String> = std::env::args().skip(1).filter(|one| !one.starts_with('-')).collect();
    let wanted = |name: &str| asked.is_empty() || asked.iter().any(|one| one == name);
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
    let mut clusters = [ours(NODES), theirs(NODES, folder.path())];
    let faults = [(Fault::Killed, KILLS, "killed"), (Fault::CutOff, CUTS, "cut")];
    for (fault, times, name) in faults.into_iter().filter(|(.., name)| wanted(name)) {
        let mut seen: [Vec<Seen>; 2] = Default::default();
        for round in 0..times {
            for (cluster, seen) in clusters.iter_mut().zip(&mut seen) {
                if !cluster.service.heal() {
                    println!("{}: its nodes do not come together again", cluster.service.name());
                    continue;
                }
                let one = runtime.block_on(see(cluster, fault));
                eprintln!(
                    "{} {name} {round}: {:.3?}, {} vanished",
                    cluster.service.name(),
                    one.gone,
                    one.vanished
                );
                seen.push(one);
            }
        }
        let told = clusters.iter().zip(&seen).filter(|(_, seen)| !seen.is_empty());
        for (cluster, seen) in told {
            print_result(cluster.service.name(), fault, seen);
        }
    }
}
