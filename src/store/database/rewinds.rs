//! Notices that the database has gone back to an earlier state, as after a restore. Running nodes
//! go on numbering the messages of each archive, so the numbers have a gap at the time of the lost
//! ones. The table `state` has these times, and readers count the two sides apart.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use jabiru_util::compact::CompactCollect;
use jabiru_util::warn;
use parking_lot::Mutex;

use super::client::Client;
use super::record_table;
use super::sql::{DatabaseError, Parameter, Statement};
use crate::log::record::{LogRecord, OwnedRecord};

/// Covers more time than a probe needs to notice a restore. Older witnesses are dropped.
const WITNESSES_MAX: usize = 512;

/// The name of a row in `state` begins with this, and its value is the time.
const PREFIX: &str = "rewind ";

/// The last record of each recent insert, without its value.
#[derive(Debug, Default)]
pub(super) struct Witnesses(Mutex<VecDeque<OwnedRecord>>);

/// The times at which archives may have gaps, in microseconds since 1970.
pub(super) fn times(client: &Client) -> BTreeSet<u64> {
    let found = client.admitted();
    let names = found.iter().flat_map(|found| found.state.keys());
    names.filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect_set()
}

impl Witnesses {
    /// Notes records that the database has confirmed.
    pub(super) fn note(&self, records: &[OwnedRecord]) {
        let Some(last) = records.iter().max_by_key(|owned| owned.record.id) else { return };
        let mut all = self.0.lock();
        if all.len() == WITNESSES_MAX {
            all.pop_front();
        }
        let record = LogRecord { id: last.record.id, value: None };
        all.push_back(OwnedRecord { owner: Arc::clone(&last.owner), record });
    }

    /// Records a rewind if witnesses are missing, and forgets those before `expired_micros`. A
    /// witness may just have been deleted, which does not make a count wrong.
    pub(super) async fn check(
        &self,
        client: &Arc<Client>,
        expired_micros: u64,
    ) -> Result<(), DatabaseError> {
        let all = Vec::from(self.0.lock().clone());
        let mut missing: BTreeSet<_> = all.iter().map(|owned| owned.record.id).collect_set();
        for found in record_table::found(client.query(record_table::existing(&all)).await?) {
            missing.remove(&found.id);
        }
        // records are not inserted quite in the order of their times, so the middle is safest
        let is_missing = |owned: &&OwnedRecord| missing.contains(&owned.record.id);
        let from_end = all.iter().rev().skip_while(|owned| !is_missing(owned));
        let lost: Vec<_> = from_end.take_while(is_missing).collect();
        let Some(middle) = lost.get(lost.len().saturating_sub(1) / 2) else { return Ok(()) };
        let text = "WITH expired AS (DELETE FROM {s}.state \
                        WHERE CASE WHEN starts_with(name, $1) THEN value::bigint < $3 END) \
                    INSERT INTO {s}.state VALUES ($1 || $2, $2) ON CONFLICT DO NOTHING";
        let micros = Parameter::Text(middle.record.id.micros().to_string());
        let parameters = [Parameter::Text(PREFIX.into()), micros, Parameter::count(expired_micros)];
        client.query(Statement::new("upkeep", text, parameters)).await?;
        warn!("the database lacks recent messages: it has an earlier state, or they were deleted");
        self.0.lock().retain(|owned| !missing.contains(&owned.record.id));
        // the probe reads the new row
        client.suspicion.notify_one();
        Ok(())
    }
}
