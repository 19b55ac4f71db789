//! Links to other servers: CPU time for each message, time until the first message to a new domain
//! is answered, and memory of idle links.
//!
//! `cargo bench --bench federation` runs all of it; `-- open`, `-- first` or `-- idle` one part.
//! Two services on loopback are connected with TLS 1.3 and certificates.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

#[path = "../tests/servers/mod.rs"]
mod servers;
#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::time::{Duration, Instant};

use jabiru_simulator::cpu_time;
use servers::authority::CertificateKind;
use servers::person::Person;
use servers::service::{Plan, Service, start};

/// Messages over one link, or within one service.
const MESSAGES: usize = 200_000;

/// Messages in transit at a time. They share reads and writes, so the rates cannot be compared with
/// those of `peers chat`, where each pair has one message in transit.
const WINDOW: usize = 1_000;

/// Number of domains that get a first message.
const DOMAINS: usize = 1_000;

/// Links that are opened before memory is measured: they also allocate what all links share.
const WARM_UP_LINKS: usize = 200;

const A: &str = "a.example";
const B: &str = "b.example";

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_wanted = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
    if is_wanted("open") {
        measure_open_link();
    }
    if is_wanted("first") || is_wanted("idle") {
        measure_first_and_idle();
    }
}

fn measure_open_link() {
    let services = start(vec![Plan::new(A), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut nurse = Person::online(&services[0], 0, "nurse");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let ids = [services[0].nodes.list[0].id(), services[1].nodes.list[0].id()];
    // opens the link, and fills caches
    send_messages(&mut juliet, &mut nurse, WINDOW);
    send_messages(&mut juliet, &mut romeo, WINDOW);
    let before = cpu_time(ids[0]);
    let local_time = send_messages(&mut juliet, &mut nurse, MESSAGES);
    let local = cpu_time(ids[0]) - before;
    let before = ids.map(cpu_time);
    let time = send_messages(&mut juliet, &mut romeo, MESSAGES);
    let [sending, receiving] = [cpu_time(ids[0]) - before[0], cpu_time(ids[1]) - before[1]];
    let rate = |spent: Duration| MESSAGES as f64 / spent.as_secs_f64();
    println!(
        "chat between two clients of one node: {:.0} a CPU-second, {:.0} a second",
        rate(local),
        rate(local_time)
    );
    println!(
        "client to link: {:.0} a CPU-second ({:.2} of that)",
        rate(sending),
        rate(sending) / rate(local)
    );
    println!(
        "link to client: {:.0} a CPU-second ({:.2} of that)",
        rate(receiving),
        rate(receiving) / rate(local)
    );
    println!("over the link: {:.0} a second", rate(time));
}

/// Sends `count` messages from `sender` to `receiver`. Returns how long this took.
fn send_messages(sender: &mut Person, receiver: &mut Person, count: usize) -> Duration {
    let begin = Instant::now();
    let to = receiver.jid.clone();
    let mut batch = String::new();
    for number in 1..=count {
        batch += &format!(
            "<message to='{to}' type='chat' id='m{number}'><body>{:0>200}</body></message>",
            number
        );
        if number % WINDOW == 0 {
            sender.send(&batch);
            batch.clear();
            receiver.read_until(&format!("id='m{number}'"));
        }
    }
    begin.elapsed()
}

fn measure_first_and_idle() {
    let names: Vec<String> =
        (0..DOMAINS + WARM_UP_LINKS).map(|at| format!("d{at}.example")).collect();
    let services =
        start(vec![Plan::new(A), Plan::new(B).certificate(CertificateKind::Names(names.clone()))]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut times = Vec::new();
    let (mut baseline, mut answered) = (resident_kib(&services), 0);
    for name in &names {
        let begin = Instant::now();
        juliet
            .send(&format!("<iq type='get' id='p' to='{name}'><ping xmlns='urn:xmpp:ping'/></iq>"));
        let response = juliet.read_until("id='p'");
        assert!(response.contains(&format!("from='{name}'")), "{response}");
        times.push(begin.elapsed());
        juliet.read_until("/>");
        answered += 1;
        if answered == WARM_UP_LINKS {
            baseline = resident_kib(&services);
            times.clear();
        }
    }
    let after = resident_kib(&services);
    times.sort_unstable();
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    println!(
        "first word to a new domain and its answer, two links: p50 {:?}, p99 {:?}, worst {:?}",
        at(0.5),
        at(0.99),
        at(1.0)
    );
    for (who, before, after) in
        [("asks", baseline[0], after[0]), ("answers", baseline[1], after[1])]
    {
        let each = (after - before) as f64 / DOMAINS as f64;
        println!("a peer of the one who {who}, a link and a stream that has come: {each:.1} KiB");
    }
}

/// Resident memory of both services, in KiB.
fn resident_kib(services: &[Service]) -> [i64; 2] {
    let of = |service: &Service| {
        let pid = service.nodes.list[0].id();
        let status =
            fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("a size");
        line.split_whitespace().nth(1).expect("a number").parse().expect("a number")
    };
    [of(&services[0]), of(&services[1])]
}
