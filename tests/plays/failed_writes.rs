//! Plays scenarios with a store that fails from a seeded write on, kills the nodes or takes their
//! power, restarts them, and finds all that was confirmed.
//!
//! A first run without a fault shows what each step changes in `jabiru export`. In the second, the
//! store fails during one of these steps. If the step is confirmed all the same, the export must
//! have changed in the same way. In any case it must have all that earlier steps have stored.

use std::collections::BTreeSet;
use std::time::Duration;

use jabiru_host::fs;

use crate::cases::{self, Case, Choices};
use crate::client::StepError;
use crate::parser::{Scenario, Step};
use crate::runner::{ScenarioRun, mapped};
use crate::service::{Fault, Rounds, Service};
use crate::support::deadline::Deadline;
use crate::support::{Node, STEP_TIME_MAX, temp_file};
use crate::tree::Tree;
use crate::{NODES, scenarios};

/// A step that has no answer after this time counts as not confirmed. The server may try for ever.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

struct FailedWrite {
    scenario: Scenario,
    /// What ends all nodes: a kill or a loss of power.
    end: Fault,
}

/// An element of an export: the names, attributes and texts on the way to it.
type Fact = Vec<String>;
type Facts = BTreeSet<Fact>;

/// What a step has changed, without the values that differ from run to run.
#[derive(Debug, Default, PartialEq)]
struct Change {
    added: Facts,
    removed: Facts,
}

impl Change {
    fn between(before: &Facts, after: &Facts, scenario: &Scenario) -> Self {
        let written = format!("{scenario:?}");
        // ids, times, salts and keys
        let is_random = |value: &str| {
            value.len() >= 10 && !value.contains(['@', '#', ' ', '<']) && !written.contains(value)
        };
        let masked = |fact: &Fact| -> Fact {
            fact.iter()
                .map(|part| if is_random(part) { "*".into() } else { part.clone() })
                .collect()
        };
        Self {
            added: after.difference(before).map(masked).collect(),
            removed: before.difference(after).map(masked).collect(),
        }
    }
}

fn collect_facts(tree: &Tree, mut fact: Fact, facts: &mut Facts) {
    fact.push(format!("<{}", tree.name.1));
    for ((_, name), value) in &tree.attributes {
        fact.extend([format!("@{name}"), value.clone()]);
    }
    fact.extend(Some(tree.text.trim().to_owned()).filter(|text| !text.is_empty()));
    tree.children.iter().for_each(|child| collect_facts(child, fact.clone(), facts));
    facts.insert(fact);
}

fn export(service: &Service) -> Result<Facts, StepError> {
    service.wait_until_stored();
    let output = service.run_command(&["export".into()])?;
    let text = String::from_utf8_lossy(&output.stdout);
    let document = text.split_once("?>").filter(|_| output.status.success());
    let (_, root) = document.ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let mut facts = Facts::new();
    Tree::parse_all(root.trim())?
        .iter()
        .for_each(|tree| collect_facts(tree, Fact::new(), &mut facts));
    Ok(facts)
}

/// Whether a step asks for a change, with no other one under way.
fn is_request(scenario: &Scenario, at: usize) -> bool {
    let is_writing = |tree: &Tree| {
        let kind = tree.attribute("type").unwrap_or_default();
        tree.is("message") || kind == "set" || kind.contains("subscribe")
    };
    let is_hasty = |at: usize| {
        scenario
            .lines
            .get(at)
            .is_some_and(|line| matches!(line.step, Step::Send { at_once: true, .. }))
    };
    match &scenario.lines[at].step {
        Step::Send { xml, .. } if !is_hasty(at) && !is_hasty(at + 1) => {
            Tree::parse_all(xml).is_ok_and(|trees| trees.iter().any(is_writing))
        }
        Step::RunCommand { fails, .. } => !fails,
        _ => false,
    }
}

/// The steps that change what is stored, by their indexes.
fn writing_steps(scenario: &Scenario) -> Result<Vec<(usize, Change)>, StepError> {
    let service = Service::start(1, &mapped(&scenario.config, 0));
    let mut rounds = Rounds::start(&service, "rounds")?;
    let mut run = ScenarioRun::begin(scenario, 0, &service, &mut rounds)?;
    let mut steps = Vec::new();
    for (at, line) in scenario.lines.iter().enumerate() {
        if !is_request(scenario, at) {
            run.run_line(line).map_err(|why| format!("line {}: {why}", line.number))?;
            continue;
        }
        run.wait_for_effects()?;
        let before = export(&service)?;
        run.run_line(line)?;
        run.wait_for_effects()?;
        steps.push((at, Change::between(&before, &export(&service)?, scenario)));
    }
    steps.retain(|(_, change)| *change != Change::default());
    Ok(steps)
}

/// Plays up to the step `at`, in which each node makes only `stored_count` writes. Returns whether
/// the step was confirmed.
fn play_with_failure(
    FailedWrite { scenario, end }: &FailedWrite,
    (at, expected): &(usize, Change),
    stored_count: u64,
) -> Result<bool, StepError> {
    let rule = temp_file();
    let fault = format!("change:@{}", rule.path().display());
    let service = Service::start_with_fault(NODES, &mapped(&scenario.config, 0), &fault);
    let mut rounds = Rounds::start(&service, "rounds")?;
    let mut run = ScenarioRun::begin(scenario, 0, &service, &mut rounds)?;
    scenario.lines[..*at].iter().try_for_each(|line| run.run_line(line))?;
    run.wait_for_effects()?;
    let before = export(&service)?;
    fs::write(rule.path(), format!(":1000000:{stored_count}")).expect("writable");
    let is_confirmed = run.is_confirmed(&scenario.lines[*at], ANSWER_TIME_MAX)?;
    service.end_all(if *end == Fault::PowerLoss { Node::lose_power } else { Node::kill });
    fs::write(rule.path(), "").expect("writable");
    service.restart();
    // some work is stored as a task, which the nodes finish after their start
    let deadline = Deadline::after(STEP_TIME_MAX);
    loop {
        let found = Change::between(&before, &export(&service)?, scenario);
        let mut wrong: Vec<_> =
            found.removed.difference(&expected.removed).map(|fact| ("lost", fact)).collect();
        if is_confirmed {
            wrong.extend(expected.added.difference(&found.added).map(|fact| ("not stored", fact)));
            wrong.extend(
                expected.removed.difference(&found.removed).map(|fact| ("not removed", fact)),
            );
        }
        match wrong.last() {
            None => return Ok(is_confirmed),
            Some((what, fact)) if deadline.left().is_zero() => {
                return Err(format!("{what}: {} ({} in all)", fact.join(" "), wrong.len()));
            }
            Some(_) => std::thread::sleep(Duration::from_secs(1)),
        }
    }
}

impl Case for FailedWrite {
    fn name(&self) -> String {
        format!("{}: {} ({:?})", self.scenario.file, self.scenario.title, self.end)
    }

    fn play(&self, choices: &mut Choices) -> Result<String, String> {
        let steps =
            writing_steps(&self.scenario).map_err(|why| format!("without a fault, {why}"))?;
        let Some(step) = choices.pick(&steps) else { return Ok("stores nothing".into()) };
        // a loss of power is a fault also if all writes succeed
        let counts = if self.end == Fault::PowerLoss { [1, 2, 1_000, 1_000] } else { [0, 0, 1, 2] };
        let stored_count = *choices.pick(&counts).expect("a number");
        let line = self.scenario.lines[step.0].number;
        let place = format!("line {line}, after {stored_count} writes");
        let outcome = play_with_failure(self, step, stored_count);
        let is_confirmed = outcome.map_err(|why| format!("{place}: {why}"))?;
        Ok(format!("{place}: {}", if is_confirmed { "confirmed" } else { "refused" }))
    }
}

fn check(scenarios: fn() -> Vec<Scenario>) {
    let results = cases::check(1, || {
        let mut all = Vec::new();
        for one in scenarios() {
            if !one.needs_several_nodes && (0..one.lines.len()).any(|at| is_request(&one, at)) {
                let case = |end| FailedWrite { scenario: one.clone(), end };
                all.extend([Fault::Kill, Fault::PowerLoss].map(case));
            }
        }
        all.retain(|case| !(case.end.needs_simulation() && cases::is_on_real_host()));
        all
    });
    let has_refusal = results.iter().any(|result| result.contains("refused"));
    assert!(has_refusal || cases::has_selection(), "no step was refused: has any write failed?");
}

#[test]
fn sample_keeps_what_was_confirmed() {
    const FILES: [&str; 6] = ["groups", "offline", "pep", "pubsub", "roster", "subscription"];
    check(|| {
        let mut scenarios = scenarios();
        scenarios.retain(|scenario| FILES.contains(&scenario.file.as_str()));
        scenarios.dedup_by(|later, first| later.file == first.file);
        scenarios
    });
}

#[test]
#[ignore = "starts and restarts a cluster for each scenario"]
fn all_keep_what_was_confirmed() {
    check(scenarios);
}
