//! The scenarios of rooms and publish-subscribe while the home node of their subject is killed or
//! frozen, and comes back. Users must not notice it.

use std::sync::Mutex;

use crate::parser::{Scenario, Step};
use crate::runner::{map, mapped, run_with_fault};
use crate::service::{Fault, Rounds, Service};
use crate::{NODES, scenarios};

const FILES: [&str; 3] = ["groups", "pubsub", "rooms"];

/// Number of runs at the same time, each with nodes of its own.
const PARALLEL_RUNS: usize = 3;

/// The first room or node of a service that the scenario addresses, or else its first account.
fn subject(scenario: &Scenario) -> String {
    let value =
        |xml: &str, name: &str| Some(xml.split(name).nth(1)?.split('\'').next()?.to_owned());
    let addressed = scenario.lines.iter().find_map(|line| {
        let Step::Send { xml, .. } = &line.step else { return None };
        let to = value(xml, " to='")?;
        match to.split('/').next()? {
            "pubsub.localhost" => Some(format!("{to}/{}", value(xml, " node='")?)),
            room => room.ends_with("@conference.localhost").then(|| room.to_owned()),
        }
    });
    let account = scenario.participants[0].jid.split('/').next().unwrap_or_default();
    addressed.unwrap_or_else(|| map(account, 0))
}

fn run(scenario: &Scenario, fault: Fault) -> Result<(), String> {
    let config = mapped(&scenario.config, 0);
    let service = Service::start(NODES, &config).with_victim(&subject(scenario));
    let mut rounds = Rounds::start(&service, "rounds")?;
    run_with_fault(scenario, 0, &service, &mut rounds, Some(fault))
}

/// Makes each `step`th run.
fn check(step: usize) {
    let mut scenarios = scenarios();
    scenarios.retain(|scenario| FILES.contains(&scenario.file.as_str()));
    let runs = scenarios.iter().flat_map(|one| [(one, Fault::Kill), (one, Fault::Freeze)]);
    let (runs, failures) = (Mutex::new(runs.step_by(step)), Mutex::new(Vec::new()));
    let next = || runs.lock().expect("no panic").next();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_RUNS {
            scope.spawn(|| {
                while let Some((scenario, fault)) = next() {
                    if let Err(why) = run(scenario, fault) {
                        let Scenario { file, title, .. } = scenario;
                        let failure = format!("{file}.play: {title} ({fault:?}), {why}");
                        failures.lock().expect("no panic").push(failure);
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().expect("no panic");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn sample_of_rooms_and_pubsub() {
    // an odd step takes kills and freezes in turn
    check(15);
}

#[test]
#[ignore = "starts a cluster for each scenario and fault"]
fn all_of_rooms_and_pubsub() {
    check(1);
}
