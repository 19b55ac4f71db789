//! Remembers that a server which answers refuses statements: its disk is full, or rights were
//! revoked. That is no outage, but an operator must know.

use std::collections::BTreeMap;
use std::time::Duration;

use jabiru_util::error;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::metrics;
use super::sql::{DatabaseError, Row, Statement};

/// For how long a refusal counts if no statement of its kind follows. Unmeasured default.
const REMEMBERED: Duration = Duration::from_secs(600);

/// The last refusal of each kind of statement, until one of that kind succeeds.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<BTreeMap<&'static str, (Instant, String)>>);

impl Refusals {
    pub(super) fn note(&self, statement: &Statement, result: &Result<Vec<Row>, DatabaseError>) {
        let mut all = self.0.lock();
        match result {
            Ok(_) => drop(all.remove(statement.reason)),
            // see `record_table::insert_new`
            Err(error) if error.is_duplicate() && statement.reason == "archive-write" => {}
            // migrations and checks expect some of theirs to fail
            Err(DatabaseError::Refused { text, .. }) if statement.reason != "upkeep" => {
                if all.insert(statement.reason, (Instant::now(), text.clone())).is_none() {
                    error!(statement = statement.reason, reason = %text, "the database refuses statements");
                }
            }
            Err(_) => {}
        }
        metrics::REFUSING.set(usize::from(!all.is_empty()));
    }

    /// The latest refusal that still counts, in words.
    pub(super) fn latest(&self) -> Option<String> {
        let mut all = self.0.lock();
        all.retain(|_, (at, _)| at.elapsed() < REMEMBERED);
        metrics::REFUSING.set(usize::from(!all.is_empty()));
        all.values().max().map(|(_, text)| format!("it refuses statements: {text}"))
    }
}
