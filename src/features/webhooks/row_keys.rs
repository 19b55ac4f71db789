//! Chooses the keys of the rows of an outbox. A removed row leaves a tombstone for days, so keys are
//! used again: the number of tombstones then follows the rate of events, not their total.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a key rests. Another node that has read the old row would remove a new one under the
/// same key. It can do so only after a change of the members, which begins a new series of keys.
/// This is an upper bound of the time until this node notices such a change.
const REST_TIME: Duration = Duration::from_secs(60);

/// A series of keys that no other node and no other series uses.
#[derive(Debug)]
pub(super) struct RowKeys {
    series: [u8; 8],
    count: u64,
    /// Keys whose rows are removed, the oldest first.
    free: VecDeque<(Instant, Arc<[u8]>)>,
}

impl RowKeys {
    pub(super) fn new() -> Self {
        Self { series: rand::random(), count: 0, free: VecDeque::new() }
    }

    pub(super) fn take(&mut self, now: Instant) -> Arc<[u8]> {
        if let Some((_, key)) = self.free.pop_front_if(|(since, _)| *since + REST_TIME <= now) {
            return key;
        }
        self.count += 1;
        [self.series, self.count.to_be_bytes()].concat().into()
    }

    /// Notes that the removal of a row is confirmed.
    pub(super) fn release(&mut self, key: Arc<[u8]>, now: Instant) {
        if key.starts_with(&self.series) {
            self.free.push_back((now, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_day_of_rows_of_a_webhook_leaves_a_minute_of_tombstones() {
        let (mut keys, start) = (RowKeys::new(), Instant::now());
        let foreign = RowKeys::new().take(start);
        keys.release(Arc::clone(&foreign), start);
        let mut used = BTreeSet::new();
        for now in (0..86_400).map(|second| start + Duration::from_secs(second)) {
            let key = keys.take(now);
            used.insert(Arc::clone(&key));
            keys.release(key, now);
        }
        assert!(used.len() == 60 && !used.contains(&foreign), "{}", used.len());
    }
}
