//! Reads `known_failures.toml`: the violations that the server is known to commit.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;

use super::schedule::Schedule;

pub static KNOWN: LazyLock<KnownFailures> = LazyLock::new(|| {
    let path =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/faults/checker/known_failures.toml");
    toml::from_str(&std::fs::read_to_string(path).expect("readable")).expect("a valid list")
});

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownFailures {
    #[serde(default)]
    groups: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    pub failures: BTreeMap<String, KnownFailure>,
    #[serde(default)]
    pub mended: BTreeMap<String, KnownFailure>,
}

/// The file explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownFailure {
    violations: Vec<String>,
    #[serde(default)]
    causes: Vec<Vec<String>>,
    pub schedule: Schedule,
}

impl KnownFailures {
    pub fn explain(&self, schedule: &Schedule, violation: &str) -> bool {
        self.failures.values().any(|known| known.explains(schedule, violation))
    }
}

impl KnownFailure {
    pub fn explains(&self, schedule: &Schedule, violation: &str) -> bool {
        self.names(violation) && self.is_possible_in(schedule)
    }

    pub fn names(&self, violation: &str) -> bool {
        let fits = |pattern: &String| {
            let (kind, words) = pattern.split_once(": ").unwrap_or((pattern, ""));
            violation
                .split_once(": ")
                .is_some_and(|(other, text)| other == kind && text.contains(words))
        };
        self.violations.iter().any(fits)
    }

    fn is_possible_in(&self, schedule: &Schedule) -> bool {
        let conditions = schedule.conditions();
        self.causes.iter().any(|needs| are_met(needs, &conditions))
    }
}

/// Whether each need is met by a condition of its own.
fn are_met(needs: &[String], conditions: &[String]) -> bool {
    let Some((need, other_needs)) = needs.split_first() else { return true };
    conditions.iter().enumerate().any(|(at, condition)| {
        let fits = |name: &str| {
            name == condition || KNOWN.groups.get(name).is_some_and(|all| all.contains(condition))
        };
        need.split(" | ").any(fits)
            && are_met(other_needs, &[&conditions[..at], &conditions[at + 1..]].concat())
    })
}

#[test]
fn known_failure_explains_only_its_violation_after_its_faults() {
    use super::schedule::Fault::{Drain, Freeze, Split};
    let known = KnownFailure {
        violations: vec!["Order: twice".into()],
        causes: vec![vec!["Freeze | Split".into(), "Freeze".into()]],
        schedule: Schedule::default(),
    };
    let both = Schedule::of(3, &[Freeze, Split]);
    assert!(known.explains(&both, "Order: a twice"));
    assert!(!known.explains(&both, "Order: a after b"));
    assert!(!known.explains(&both, "Once: a twice"));
    assert!(!known.explains(&Schedule::of(3, &[Freeze, Drain]), "Order: a twice"));
}
