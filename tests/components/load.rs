//! Many clients and many instances of one component, while instances and a node are killed: each
//! request gets one answer, or an error.
//!
//! `JABIRU_STANZAS` sets the number of requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use jabiru_simulator::simulated;

use crate::crowd::{self, Instance, Plan, Requester, Tally};
use crate::support::{self, Nodes, STEP_TIME_MAX};

/// Default number of requests.
const STANZAS: usize = 20_000;
const CLIENTS: usize = 200;
const INSTANCES: usize = 12;
/// The connections of the instances that no fault hits.
const UNHARMED: [&str; 4] = ["i6.0", "i7.1", "i9.0", "i10.1"];

const CONFIG: &str = "[session_manager]\nsessions_per_user_max = 1000\n\
    [component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\nalso = [\"even.localhost\"]\n\
    [domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\ncomponent_number = 1000\n\
    hold = \"5s\"\n\
    [domain_balancing.\"even.localhost\"]\nprefer_local = false\n";

fn stanzas() -> usize {
    std::env::var("JABIRU_STANZAS").ok().and_then(|text| text.parse().ok()).unwrap_or(STANZAS)
}

/// The instance that has answered all requests of a client, if there is one. Checks their order.
#[track_caller]
fn checked_instance(requester: &Requester, tally: &Tally) -> Option<String> {
    let instance = requester.only_instance()?;
    let seen = tally.seen(&instance, &requester.name);
    let is_in_order = !seen.is_empty() && seen.is_sorted_by(|one, next| one < next);
    assert!(is_in_order, "{} at {instance}: {seen:?}", requester.name);
    Some(instance)
}

#[test]
fn requests_are_answered_once_while_instances_and_a_node_are_killed() {
    simulated!();
    let mut nodes = Nodes::start_with(3, CONFIG);
    for number in 0..CLIENTS {
        nodes.account(&format!("user{number}"), "s3cret");
    }
    let ports: Vec<u16> = nodes.list.iter().map(|node| node.ports.component).collect();
    let tally = Arc::new(Tally::default());
    let mut instances: Vec<Instance> = (0..INSTANCES)
        .map(|number| {
            let name = format!("i{number}");
            let to = format!("gw.localhost/{name}");
            Instance::start((&name, &to), &ports, number % 3, &tally)
        })
        .collect();
    support::wait_for("all instances are connected", || tally.connected() == INSTANCES);

    // a random choice gives all instances the same share
    let plan = Plan {
        to: "even.localhost",
        count: stanzas() * 2 / CLIENTS,
        window: 50,
        lost_after: STEP_TIME_MAX,
    };
    let mut requesters: Vec<Requester> = (0..CLIENTS)
        .map(|number| {
            let node = &nodes.list[number % 3];
            let address = (node.placement.host, node.ports.direct).into();
            Requester::online(address, &format!("user{number}"), "s3cret")
        })
        .collect();
    crowd::run_all(&mut requesters, &plan, |_| {});
    let mean = (plan.count * CLIENTS / INSTANCES) as f64;
    let shares: BTreeMap<String, usize> = tally.shares();
    assert_eq!(shares.values().sum::<usize>(), plan.count * CLIENTS);
    for (instance, share) in &shares {
        let deviation = (*share as f64 - mean).abs() / mean;
        // with few requests, four standard deviations more are allowed
        let deviation_max = 0.1 + 4.0 / mean.sqrt() * f64::from(u8::from(mean < 3_000.0));
        assert!(deviation < deviation_max, "{instance} has {share} of {mean}: {shares:?}");
    }
    for requester in &requesters {
        assert_eq!((requester.bounced(), requester.duplicates()), (0, 0), "{}", requester.name);
    }

    // all requests of one user go to one instance
    tally.reset();
    requesters.iter_mut().for_each(Requester::reset);
    let mut plan = Plan { to: "x@gw.localhost", count: 10, window: 10, ..plan };
    crowd::run_all(&mut requesters, &plan, |_| {});
    let first_instances: Vec<String> = requesters
        .iter()
        .map(|requester| checked_instance(requester, &tally).expect("one instance"))
        .collect();

    // the clients go on until all faults have happened
    let due = [1, 2, 3, 4, 5, 6].map(|part| stanzas() * part / 10);
    let mut step = 0;
    while step < due.len() {
        plan.count += stanzas().div_ceil(CLIENTS);
        crowd::run_all(&mut requesters, &plan, |done| {
            if step < due.len() && done >= due[step] {
                match step {
                    2 => nodes.list[2].kill(),
                    5 => nodes.list[2].spawn(),
                    _ => instances[step].disconnect(),
                }
                step += 1;
            }
        });
        for (number, requester) in requesters.iter().enumerate() {
            assert!(number % 3 == 2 || !requester.is_disconnected(), "{}", requester.name);
        }
    }
    let (mut answered, mut bounced, mut duplicates, mut unharmed) = (0, 0, 0, 0);
    for (requester, first) in requesters.iter().zip(first_instances) {
        if requester.is_disconnected() {
            continue;
        }
        assert_eq!(requester.missing(), 0, "{} has unanswered requests", requester.name);
        answered += requester.answered();
        bounced += requester.bounced();
        duplicates += requester.duplicates();
        let instance = checked_instance(requester, &tally);
        if UNHARMED.contains(&first.as_str()) {
            assert_eq!(instance, Some(first), "{} has changed its instance", requester.name);
            unharmed += 1;
        }
    }
    println!("{answered} answered, {bounced} bounced, {duplicates} twice; {unharmed} unharmed");
    // the names of the clients and the instances decide this
    assert!(unharmed > CLIENTS / 4, "too few clients have an instance that no fault hits");
    assert_eq!(duplicates, 0, "requests were answered twice");
    assert!(bounced * 100 <= answered, "{bounced} bounced");
}
