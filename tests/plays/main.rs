//! Runs scenarios: conversations of XMPP clients with real nodes. `README.md` has their
//! format. Each runs once with all clients on one node, and once with each client on another of
//! three nodes, one of them by WebSocket. Users must not notice the difference.
//!
//! `JABIRU_PLAY=words` runs only scenarios whose file or title contains the words, and
//! `JABIRU_PLAYS=folder` those of another folder. `JABIRU_PLAY_STEP=n` runs each nth, and
//! `JABIRU_DATABASE` runs them on PostgreSQL (`tests/support/postgres.rs`).
//!
//! The module `clients` has the scenarios of real clients, which have a format of their own.
//! The module `budget` sends the requests of all scenarios at their largest size.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

#[path = "../servers/mod.rs"]
mod servers;
#[path = "../support/mod.rs"]
mod support;

mod budget;
mod client;
mod clients;
mod failed_writes;
mod home_faults;
mod matching;
mod parser;
mod runner;
mod service;
mod tree;

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use parser::Scenario;
use runner::{Placement, run_scenario};
use service::{Rounds, Service};

/// Number of scenarios that run at the same time. They mostly wait.
const PARALLEL_SCENARIOS: usize = 8;

/// Number of nodes if the clients are on different ones.
const NODES: usize = 3;

/// The selected scenarios, in the order of their files.
fn scenarios() -> Vec<Scenario> {
    let folder = std::env::var("JABIRU_PLAYS").unwrap_or("tests/plays".into());
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let mut files: Vec<_> = fs::read_dir(folder)
        .expect("a folder")
        .map(|entry| entry.expect("readable").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "play"))
        .collect();
    files.sort();
    let wanted = std::env::var("JABIRU_PLAY").unwrap_or_default();
    let mut scenarios = Vec::new();
    for file in files {
        let name = file.file_stem().expect("a name").to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).expect("text");
        let parsed = parser::parse(&name, &text);
        let parsed =
            parsed.unwrap_or_else(|(line, why)| panic!("tests/plays/{name}.play:{line}: {why}"));
        scenarios.extend(parsed);
    }
    scenarios.retain(|scenario| format!("{}: {}", scenario.file, scenario.title).contains(&wanted));
    let step = std::env::var("JABIRU_PLAY_STEP").map_or(1, |step| step.parse().expect("a number"));
    scenarios.into_iter().step_by(step).collect()
}

/// The runs: each scenario with one placement of its clients.
fn runs(scenarios: &[Scenario]) -> Vec<(&Scenario, Placement)> {
    let mut all: Vec<_> = [Placement::OneNode, Placement::SeparateNodes]
        .into_iter()
        .flat_map(|placement| scenarios.iter().map(move |scenario| (scenario, placement)))
        .filter(|(scenario, placement)| {
            !scenario.needs_several_nodes || *placement == Placement::SeparateNodes
        })
        .collect();
    // scenarios that start nodes take longest
    all.sort_by_key(|(scenario, _)| !scenario.needs_own_nodes());
    all
}

fn start(placement: Placement, config: &[(String, String)]) -> Service {
    let count = if placement == Placement::OneNode { 1 } else { NODES };
    Service::start(count, config)
}

/// Runs one scenario after the other, until none is left.
fn run_worker(
    all: &[(&Scenario, Placement)],
    next: &AtomicUsize,
    services: &[(Placement, Service)],
    worker: usize,
    failures: &Mutex<Vec<String>>,
) {
    let mut shared: Vec<Rounds> = services
        .iter()
        .map(|(_, service)| Rounds::start(service, &format!("rounds{worker}")).expect("sessions"))
        .collect();
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let Some((scenario, placement)) = all.get(number) else { return };
        let outcome = if scenario.needs_own_nodes() {
            let config = runner::mapped(&scenario.config, number);
            let service = start(*placement, &config);
            let rounds = Rounds::start(&service, "rounds");
            rounds.and_then(|mut rounds| run_scenario(scenario, number, &service, &mut rounds))
        } else {
            let mut both = services.iter().zip(&mut shared);
            let ((_, service), rounds) = both
                .find(|((other, _), _)| other == placement)
                .expect("a service for each placement");
            run_scenario(scenario, number, service, rounds)
        };
        if let Err(why) = outcome {
            let failure =
                format!("{}.play: {} ({placement}), {why}", scenario.file, scenario.title);
            eprintln!("{failure}\n");
            failures.lock().expect("no panic").push(failure);
        }
    }
}

#[test]
fn all_scenarios_on_one_node_and_on_three() {
    let scenarios = scenarios();
    assert!(!scenarios.is_empty(), "no scenario has this name");
    let all = runs(&scenarios);
    let services = [Placement::OneNode, Placement::SeparateNodes].map(|one| (one, start(one, &[])));
    let (next, failures) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLEL_SCENARIOS)
            .map(|worker| {
                let (all, next, services, failures) = (&all, &next, &services, &failures);
                scope.spawn(move || run_worker(all, next, services, worker, failures))
            })
            .collect();
        // a panic in one thread is a failure, but the others finish their work
        for thread in threads {
            if thread.join().is_err() {
                failures.lock().expect("no panic").push("a thread panicked".into());
            }
        }
    });
    let failures = failures.into_inner().expect("no panic");
    let count = all.len();
    println!("{count} runs of {} scenarios", scenarios.len());
    assert!(
        failures.is_empty(),
        "{} of {count} runs failed:\n\n{}",
        failures.len(),
        failures.join("\n\n")
    );
}

/// Scenarios that must fail, and the reported reason.
/// `scripts/test --long` plays all of them, also without pgbouncer and with the default cache.
#[test]
fn sample_on_postgresql_through_pgbouncer_with_a_tiny_cache() {
    let mut test = std::process::Command::new(std::env::current_exe().expect("a path"));
    test.args(["--exact", "all_scenarios_on_one_node_and_on_three"]);
    test.env("JABIRU_DATABASE", "pgbouncer").env("JABIRU_DATABASE_CACHE", "1KiB");
    let mut test = test.env("JABIRU_PLAY_STEP", "12").spawn().expect("it starts");
    let time_max = 10 * support::STEP_TIME_MAX;
    assert!(support::deadline::wait_for_exit_within(&mut test, time_max).success());
}

#[test]
fn failing_scenario_names_its_line_and_the_reason() {
    const PING: &str =
        "Romeo says: <iq type='get' id='a' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>";
    const PONG: &str = "Romeo hears: <iq type='result' id='a' from='localhost'/>";
    let service = start(Placement::OneNode, &[]);
    let mut rounds = Rounds::start(&service, "rounds").expect("sessions");
    let mut assert_fails = |number: usize, lines: &[&str], why: &str| {
        let text =
            format!("Romeo is romeo@localhost/x\n=== One\nRomeo comes\n{}", lines.join("\n"));
        let scenarios = parser::parse("x", &text).expect("a scenario");
        let failure =
            run_scenario(&scenarios[0], number, &service, &mut rounds).expect_err("a failure");
        assert!(failure.starts_with(why), "{failure}");
    };
    let wrong = PONG.replace("result", "error");
    assert_fails(
        1,
        &[PING, &wrong],
        "line 5: type of <iq>: 'result' is not 'error'\n    heard   <iq ",
    );
    assert_fails(2, &[PING, &PONG.replace("'a'", "'b'")], "line 5: id of <iq>: 'a' is not 'b'");
    assert_fails(
        3,
        &[PING, "Romeo hears nothing"],
        "line 5: nobody expects this\n    heard   <iq ",
    );
    assert_fails(4, &[PING], "at the end: Romeo: nobody expects this");
    assert_fails(5, &[PING, "Romeo goes"], "line 5: nobody expects this");
    assert_fails(6, &["the operator: user remove nobody@localhost"], "line 4: [\"user\", ");
    assert_fails(7, &["the operator: kick romeo@localhost", PONG], "line 5: <error xmlns=");
}
