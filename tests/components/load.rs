//! Many clients and many instances of one component, while instances and a node are killed: each
//! request gets one answer, or an error.
//!
//! `JABIRU_STANZAS` sets the number of requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::crowd::{self, Instance, Person, Plan, Tally};
use crate::support::{self, Nodes};

/// Default number of requests.
const STANZAS: usize = 20_000;
const CLIENTS: usize = 200;
const INSTANCES: usize = 12;

const CONFIG: &str = "[session_manager]\nsessions_per_user_max = 1000\n\
    [component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\nalso = [\"even.localhost\"]\n\
    [domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\ncomponent_number = 1000\n\
    hold = \"5s\"\n\
    [domain_balancing.\"even.localhost\"]\nprefer_local = false\n";

fn stanzas() -> usize {
    std::env::var("JABIRU_STANZAS").ok().and_then(|text| text.parse().ok()).unwrap_or(STANZAS)
}

#[test]
fn requests_are_answered_once_while_instances_and_a_node_are_killed() {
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
    support::wait_for("all instances are there", || tally.connected() == INSTANCES);

    // a random choice gives all instances the same share
    let plan = Plan { to: "even.localhost", count: stanzas() * 2 / CLIENTS, window: 50 };
    let mut people: Vec<Person> = (0..CLIENTS)
        .map(|number| {
            let node = &nodes.list[number % 3];
            let address = (node.place.host, node.ports.direct).into();
            Person::online(address, &format!("user{number}"), "s3cret")
        })
        .collect();
    crowd::all(&mut people, &plan, |_| {});
    let mean = (plan.count * CLIENTS / INSTANCES) as f64;
    let shares: BTreeMap<String, usize> = tally.shares();
    assert_eq!(shares.values().sum::<usize>(), plan.count * CLIENTS);
    for (instance, share) in &shares {
        let off = (*share as f64 - mean).abs() / mean;
        // with few requests, four standard deviations more are allowed
        let may = 0.1 + 4.0 / mean.sqrt() * f64::from(u8::from(mean < 3_000.0));
        assert!(off < may, "{instance} has {share} of {mean}: {shares:?}");
    }
    for person in &people {
        assert_eq!((person.bounced(), person.twice()), (0, 0), "{}", person.name);
    }

    // all requests of one user go to one instance, while some instances are killed
    tally.begin_again();
    people.iter_mut().for_each(Person::begin_again);
    let plan = Plan { to: "x@gw.localhost", count: stanzas() / CLIENTS, window: 10 };
    let all = plan.count * CLIENTS;
    let mut step = 0;
    crowd::all(&mut people, &plan, |done| {
        let due = [1, 2, 3, 4, 5, 6].map(|part| all * part / 9);
        if step < due.len() && done >= due[step] {
            match step {
                2 => nodes.list[2].kill(),
                5 => nodes.list[2].spawn(),
                _ => instances[step].break_off(),
            }
            step += 1;
        }
    });
    assert_eq!(step, 6, "all faults have happened");
    let (mut answered, mut bounced, mut twice, mut alone) = (0, 0, 0, 0);
    for person in people.iter().filter(|person| !person.was_cut_off()) {
        assert_eq!(person.missing(), 0, "{} waits for ever", person.name);
        answered += person.answered();
        bounced += person.bounced();
        twice += person.twice();
        if let Some(instance) = person.only_instance() {
            alone += 1;
            let seen = tally.seen(&instance, &person.name);
            let is_in_order = !seen.is_empty() && seen.is_sorted_by(|one, next| one < next);
            assert!(is_in_order, "{} at {instance}: {seen:?}", person.name);
        }
    }
    println!(
        "{answered} answered, {bounced} bounced, {twice} twice; {alone} clients with one instance"
    );
    assert!(alone > CLIENTS / 4, "most instances lived");
    assert_eq!(twice, 0, "nothing is answered twice");
    assert!(bounced * 100 <= answered, "{bounced} bounced");
}
