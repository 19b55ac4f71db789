//! Tells a former primary from the current one. It does no I/O.
//!
//! PostgreSQL begins a higher **timeline** with each promotion. A server with a lower one lacks what
//! was confirmed since, and so does a server that was replaced by a dump or an upgrade.

use serde::{Deserialize, Serialize};

use crate::table::PostcardValue;

/// How many replaced systems are remembered.
const FORMER_MAX: usize = 8;

/// The place of a server in the history of the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timeline {
    /// The identifier that a primary shares with its standbys; 0 if the server does not tell.
    pub(super) system: i64,
    /// When an operator last accepted this server or an ancestor, in milliseconds since 1970.
    pub(super) accepted: u64,
    /// 0 if the server does not tell.
    pub(super) number: u32,
}

/// The timelines that the cluster has used: the last of each system, the current one first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(Vec<Timeline>);

impl PostcardValue for Lineage {}

impl Lineage {
    /// Takes what the server does not tell for unchanged. A right can be revoked at any time.
    fn completed(&self, mut found: Timeline) -> Timeline {
        let is_same = |known: &&Timeline| found.system == 0 || found.system == known.system;
        if let Some(known) = self.0.iter().find(is_same) {
            found.system = known.system;
            if found.number == 0 && found.accepted == known.accepted {
                found.number = known.number;
            }
        }
        found
    }

    /// Why a server must not be used, if so.
    pub(super) fn objection(&self, found: Timeline) -> Option<String> {
        self.conflict(self.completed(found))
    }

    fn conflict(&self, found: Timeline) -> Option<String> {
        let at = self.0.iter().position(|known| known.system == found.system)?;
        let known = self.0[at];
        if found.accepted > known.accepted {
            return None;
        }
        if at > 0 || found.accepted < known.accepted {
            return Some("it has a state of the database that the cluster has left".into());
        }
        (found.number < known.number).then(|| {
            format!("it has timeline {}, and the cluster has used {}", found.number, known.number)
        })
    }

    /// Of several servers without an objection, the one with the highest rank is used.
    pub(super) fn rank(&self, found: Timeline) -> (u64, bool, u32) {
        let is_current = self.0.first().is_some_and(|known| known.system == found.system);
        (found.accepted, is_current, found.number)
    }

    /// Makes `found` the current timeline, unless there is an objection.
    pub(super) fn follow(&mut self, found: Timeline) {
        let found = self.completed(found);
        if self.conflict(found).is_none() {
            self.0.retain(|known| known.system != found.system);
            self.0.truncate(FORMER_MAX);
            self.0.insert(0, found);
        }
    }

    /// Takes over what the cluster has stored, unless this node is ahead of it.
    pub(super) fn merge(&mut self, stored: &Self) {
        let refuses = |one: &Self, other: &Self| {
            other.0.first().is_none_or(|current| one.conflict(*current).is_some())
        };
        if !refuses(self, stored) || refuses(stored, self) {
            self.clone_from(stored);
        }
    }

    /// A value for [`Timeline::accepted`] that is above all known ones.
    pub(super) fn next_acceptance(&self, now_millis: u64) -> u64 {
        self.0.iter().map(|known| known.accepted.saturating_add(1)).fold(now_millis, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline((system, accepted, number): (i64, u64, u32)) -> Timeline {
        Timeline { system, accepted, number }
    }

    fn after(used: &[(i64, u64, u32)]) -> Lineage {
        let mut lineage = Lineage::default();
        used.iter().for_each(|used| lineage.follow(timeline(*used)));
        lineage
    }

    #[test]
    fn cluster_goes_back_only_to_an_accepted_server() {
        for (used, found, is_taken) in [
            (&[][..], (1, 0, 1), true),
            (&[(1, 0, 2)], (1, 0, 2), true),
            (&[(1, 0, 2)], (1, 0, 3), true),
            (&[(1, 0, 2)], (1, 0, 1), false),
            (&[(1, 0, 2)], (1, 0, 0), true),
            (&[(1, 0, 2), (0, 0, 0)], (1, 0, 2), true),
            (&[(1, 0, 2), (1, 0, 0)], (1, 0, 1), false),
            (&[(0, 0, 0), (1, 0, 2)], (0, 0, 0), true),
            (&[(1, 0, 2)], (1, 5, 1), true),
            (&[(1, 0, 2), (1, 5, 1)], (1, 0, 2), false),
            (&[(1, 5, 2)], (2, 0, 1), true),
            (&[(1, 5, 2), (2, 0, 1)], (1, 5, 3), false),
            (&[(1, 5, 2), (2, 0, 1)], (1, 6, 2), true),
        ] {
            let objection = after(used).objection(timeline(found));
            assert_eq!(objection.is_none(), is_taken, "{found:?} after {used:?}");
        }
    }

    #[test]
    fn later_lineage_wins_in_both_directions() {
        let history = [(1, 0, 1), (1, 0, 2), (1, 5, 1), (2, 0, 1), (1, 6, 1)];
        for one in 0..=history.len() {
            for other in 0..=history.len() {
                let mut merged = after(&history[..one]);
                merged.merge(&after(&history[..other]));
                assert_eq!(merged, after(&history[..one.max(other)]), "{one} and {other}");
            }
        }
    }
}
