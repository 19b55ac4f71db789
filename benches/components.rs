//! Components, compared with those of Debian's ejabberd with the same configuration: stanzas per
//! second of CPU time, time until all nodes know an instance, and losses when instances and nodes
//! are killed.
//!
//! `scripts/bench components` runs all of it; `stanzas`, `known` and `killed` one part.
//! `JABIRU_STANZAS` sets the number of requests of `killed`.
//! That part counts only the requests of clients whose nodes stay.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(dead_code, unreachable_pub)]

#[path = "../tests/components/crowd.rs"]
mod crowd;
#[path = "peers/ejabberd.rs"]
mod ejabberd;
#[path = "peers/ours.rs"]
mod ours;
#[path = "peers/server.rs"]
mod server;
#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crowd::{Instance, Plan, Requester, Tally};
use ejabberd::Ejabberd;
use ours::Ours;
use server::Service;
use support::Placement;
use support::component::Component;
use support::raw::Raw;

/// Default number of requests while instances and a node are killed.
const STANZAS: usize = 100_000;
const CLIENTS: usize = 200;
/// Time after which an unanswered request counts as lost. Detecting a killed node is faster.
const LOST_AFTER: Duration = Duration::from_secs(15);
const INSTANCES: usize = 12;

/// How often an instance connects in the part `known`.
const REGISTRATIONS: usize = 1_000;

/// Jabiru's settings for components, equal to those of ejabberd.
const COMPONENT_CONFIG: &str = "[component.per_address]\nconnections_max = 100000\nattempts_max = 100000\n\
    [component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
    [domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\ncomponent_number = 12\n";

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |part: &str| args.is_empty() || args.iter().any(|arg| arg == part);
    if wanted("stanzas") {
        measure_stanzas();
    }
    if wanted("known") {
        measure_registration();
    }
    if wanted("killed") {
        measure_losses();
    }
}

fn usernames() -> Vec<String> {
    (0..CLIENTS).map(|number| format!("user{number}")).collect()
}

fn start_jabiru(count: usize) -> Ours {
    let ours = Ours::start_with(vec![Placement::default(); count], COMPONENT_CONFIG);
    for name in usernames() {
        ours.nodes.account(&name, &name);
    }
    ours
}

fn start_ejabberd(count: usize, folder: &std::path::Path) -> Ejabberd {
    let certificate_file = folder.join("papers.pem");
    let file = |name| fs::read_to_string(support::tls().join(name)).expect("readable");
    fs::write(&certificate_file, file("key.pem") + &file("cert.pem")).expect("writable");
    let ejabberd = Ejabberd::start(vec![Placement::default(); count], folder, &certificate_file);
    let names = usernames();
    ejabberd.create_accounts(&names.iter().map(String::as_str).collect::<Vec<_>>());
    ejabberd
}

/// CPU time of processes, in seconds (proc(5): fields 14 and 15 of `stat`, in hundredths).
fn cpu_seconds(pids: &[u32]) -> f64 {
    let ticks_of = |pid: &u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or("").split(' ').collect();
        let field = |at: usize| fields.get(at).and_then(|text| text.parse::<f64>().ok());
        field(11).unwrap_or(0.0) + field(12).unwrap_or(0.0)
    };
    pids.iter().map(ticks_of).sum::<f64>() / 100.0
}

/// Measures requests to the instances of a component on one node, and their answers.
fn measure_stanzas() {
    let folder = tempfile::tempdir().expect("a folder");
    let ours = start_jabiru(1);
    let ejabberd = start_ejabberd(1, folder.path());
    let our_ports = vec![ours.nodes.list[0].ports.component];
    let services: [(&dyn Service, Vec<u16>); 2] =
        [(&ours, our_ports), (&ejabberd, ejabberd.component_ports())];
    for (service, ports) in services {
        let tally = Arc::new(Tally::default());
        // as many as ejabberd has buckets (`component_number`): it drops requests for a bucket
        // without an instance
        let instances: Vec<Instance> = (0..INSTANCES)
            .map(|number| {
                Instance::start((&format!("i{number}"), "gw.localhost"), &ports, 0, &tally)
            })
            .collect();
        support::wait_for("all instances are connected", || tally.connected() == INSTANCES);
        let address = service.client_addresses(true)[0];
        let mut requesters: Vec<Requester> = usernames()
            .iter()
            .take(20)
            .map(|name| Requester::online(address, name, name))
            .collect();
        let plan = Plan { to: "x@gw.localhost", count: 10_000, window: 50, lost_after: LOST_AFTER };
        let (before, begin) = (cpu_seconds(&service.pids()), Instant::now());
        crowd::run_all(&mut requesters, &plan, |_| {});
        let (cpu_used, took) = (cpu_seconds(&service.pids()) - before, begin.elapsed());
        let stanzas = 2.0 * (plan.count * requesters.len()) as f64;
        println!(
            "{:10} {:9.0} component stanzas a CPU second ({:.0} a second; TLS to clients)",
            service.name(),
            stanzas / cpu_used,
            stanzas / took.as_secs_f64()
        );
        drop(instances);
    }
}

/// Measures the time from the handshake of an instance until requests from another node reach it.
fn measure_registration() {
    let ours = start_jabiru(3);
    let node = &ours.nodes.list[1];
    let mut user = Raw::direct_at((node.placement.host, node.ports.direct).into());
    user.bind("user0", "user0", "r");
    let mut times: Vec<Duration> = Vec::new();
    for number in 0..REGISTRATIONS {
        let mut component = Component::online(&ours.nodes.list[0], "gw.localhost", "s3cret");
        let begin = Instant::now();
        loop {
            let id = format!("k{number}");
            user.send(format!("<iq type='get' id='{id}' to='gw.localhost'><q xmlns='u'/></iq><iq type='get' id='e' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>").as_bytes());
            let response = user.read_until("id='e' type='result'/>");
            if !response.contains("type='error'") {
                break;
            }
        }
        times.push(begin.elapsed());
        component.read_until("<q xmlns='u'/>");
        // the other node must have forgotten this instance before the next one connects
        component.send("</stream:stream>");
        component.read_until_closed();
        loop {
            user.send(b"<iq type='get' id='g' to='gw.localhost'><q xmlns='u'/></iq>");
            if user.read_until("</iq>").contains("service-unavailable") {
                break;
            }
        }
    }
    times.sort();
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    println!(
        "known to another node of three, {REGISTRATIONS} times: p50 {:?}, p99 {:?}, worst {:?}",
        at(0.5),
        at(0.99),
        at(1.0)
    );
}

fn measure_losses() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut ours = start_jabiru(3);
    let ports = ours.nodes.list.iter().map(|node| node.ports.component).collect();
    run_with_faults(&mut ours, ports, |number| format!("gw.localhost/i{number}"));
    drop(ours);
    let mut ejabberd = start_ejabberd(3, folder.path());
    let ports = ejabberd.component_ports();
    run_with_faults(&mut ejabberd, ports, |_| "gw.localhost".into());
}

fn run_with_faults(service: &mut dyn Service, ports: Vec<u16>, to: impl Fn(usize) -> String) {
    let stanzas = std::env::var("JABIRU_STANZAS").ok().and_then(|text| text.parse().ok());
    let tally = Arc::new(Tally::default());
    let mut instances: Vec<Instance> = (0..INSTANCES)
        .map(|number| {
            Instance::start((&format!("i{number}"), &to(number)), &ports, number % 3, &tally)
        })
        .collect();
    support::wait_for("all instances are connected", || tally.connected() == INSTANCES);
    let addresses: Vec<SocketAddr> = service.client_addresses(true);
    let mut requesters: Vec<Requester> = usernames()
        .iter()
        .enumerate()
        .map(|(number, name)| Requester::online(addresses[number % 3], name, name))
        .collect();
    let plan = Plan {
        to: "x@gw.localhost",
        count: stanzas.unwrap_or(STANZAS) / CLIENTS,
        window: 10,
        lost_after: LOST_AFTER,
    };
    let total = plan.count * CLIENTS;
    let (mut step, begin) = (0, Instant::now());
    crowd::run_all(&mut requesters, &plan, |done| {
        let due = [1, 2, 3, 4, 5].map(|part| total * part / 9);
        if step < due.len() && done >= due[step] {
            match step {
                2 => service.kill_last(),
                _ => instances[step].disconnect(),
            }
            step += 1;
        }
    });
    let (mut answered, mut bounced, mut lost, mut duplicates) = (0, 0, 0, 0);
    let still_connected: Vec<&Requester> =
        requesters.iter().filter(|requester| !requester.is_disconnected()).collect();
    for requester in &still_connected {
        answered += requester.answered();
        bounced += requester.bounced();
        lost += requester.missing();
        duplicates += requester.duplicates();
    }
    println!(
        "{:10} {} clients stayed, {step} of 5 faults: {answered} answered, {bounced} bounced, {lost} lost, {duplicates} twice, in {:.0} s",
        service.name(),
        still_connected.len(),
        begin.elapsed().as_secs_f64()
    );
}
