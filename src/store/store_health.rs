//! Observes whether a store of this node accepts changes, and reports to the cluster when it stops
//! or starts accepting them. While a store fails, its disk does not answer, or the node's clock is
//! too far from cluster time, this node is the home node of no account: other nodes make the
//! changes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::store::engine::StoreError;
use crate::util::metrics;

/// If one commit takes longer than this, the disk counts as not answering, and changes that wait
/// for it are made at other nodes. Unmeasured default: longer than a commit takes on a disk under
/// load.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a store that failed must work before this node is the home node of accounts again. A
/// nearly full disk fails and recovers repeatedly, and the accounts would move each time.
/// Unmeasured default.
const TRUSTED_AFTER: Duration = Duration::from_secs(10);

/// How long a node whose store has recovered waits for the rows that it missed, before it becomes
/// the home node of accounts even without them. Without this limit, the node would wait for ever if
/// a member of the cluster does not answer. In this time, a node can copy about a million rows (not
/// measured).
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(120);

/// The state of the store.
#[derive(Debug, Default)]
struct State {
    /// The error of a failing store; `None`: the store works.
    error: Option<StoreError>,
    /// When the running commit began; `None`: no commit is running.
    commit_started: Option<Instant>,
    /// Whether the running commit has taken longer than [`COMMIT_TIME_MAX`].
    is_hanging: bool,
    /// When the store began to work again after a failure. Becomes `None` when the store has worked
    /// for long enough; until then, this node is the home node of no account.
    recovered_at: Option<Instant>,
    /// Whether the last report to the cluster was that the store does not accept changes.
    is_reported_down: bool,
}

/// Tracks the health of the store and reports changes.
pub struct StoreHealth {
    state: Mutex<State>,
    /// Called with `false` when this node can no longer be a home node, and with `true` when it can
    /// again.
    report: Box<dyn Fn(bool) + Send + Sync>,
}

impl std::fmt::Debug for StoreHealth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreHealth").field("state", &self.state).finish_non_exhaustive()
    }
}

impl State {
    fn update(&mut self, now: Instant, has_caught_up: bool) -> bool {
        let since = |from: Instant| now.saturating_duration_since(from);
        self.is_hanging |=
            self.commit_started.is_some_and(|started| since(started) >= COMMIT_TIME_MAX);
        self.recovered_at = self.recovered_at.filter(|recovered_at| {
            since(*recovered_at) < if has_caught_up { TRUSTED_AFTER } else { CATCH_UP_TIME_MAX }
        });
        self.error.is_none() && !self.is_hanging && self.recovered_at.is_none()
    }
}

impl StoreHealth {
    /// Creates the health record of a store that works at the moment. `report` is called with
    /// `false` when the store fails, and with `true` when this node can be the home node of
    /// accounts again.
    pub fn new(report: impl Fn(bool) + Send + Sync + 'static) -> Self {
        Self { state: Mutex::default(), report: Box::new(report) }
    }

    /// Records that a commit begins.
    pub fn begin_commit(&self, now: Instant) {
        self.lock().commit_started = Some(now);
    }

    /// Records that the running commit has ended, successfully or not.
    pub fn end_commit(&self, now: Instant) {
        let mut state = self.lock();
        if let Some(started) = state.commit_started.take() {
            metrics::record(metrics::COMMIT_TIME, now.saturating_duration_since(started));
        }
        if std::mem::take(&mut state.is_hanging) {
            state.recovered_at = Some(now);
        }
    }

    /// Records that the store fails: this node is the home node of no account until it works again.
    pub fn record_failure(&self, now: Instant, error: StoreError) {
        metrics::add(metrics::STORE_ERRORS, 1);
        self.lock().error = Some(error);
        self.update(now, false, false);
    }

    /// Records that a store that failed accepts changes again.
    pub fn record_recovery(&self, now: Instant) {
        let mut state = self.lock();
        state.error = None;
        state.recovered_at = Some(now);
    }

    /// Reports to the cluster if this node can no longer be the home node of accounts, or can be
    /// one again. Must be called regularly. `has_caught_up`: this node has fetched the rows that it
    /// missed from all other nodes. `is_clock_in_sync`: this node's clock is close enough to
    /// cluster time; otherwise the other nodes would refuse its rows.
    pub fn update(&self, now: Instant, has_caught_up: bool, is_clock_in_sync: bool) {
        let mut state = self.lock();
        let is_down = !(state.update(now, has_caught_up) && is_clock_in_sync);
        if std::mem::replace(&mut state.is_reported_down, is_down) != is_down {
            // called under the lock, so that reports arrive in order
            (self.report)(!is_down);
        }
    }

    /// The error of the store, if it fails; `None`: the store works.
    pub fn error(&self) -> Option<StoreError> {
        self.lock().error.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// The health of a store, and a function that returns what was reported since the last call.
    fn health() -> (StoreHealth, impl Fn() -> Vec<bool>) {
        let reports = Arc::<Mutex<Vec<bool>>>::default();
        let taken_reports = Arc::clone(&reports);
        let health = StoreHealth::new(move |is_writable| reports.lock().unwrap().push(is_writable));
        (health, move || std::mem::take(&mut *taken_reports.lock().unwrap()))
    }

    #[test]
    fn hanging_disk_is_reported_until_it_is_trusted_again() {
        let ((health, take_reports), start) = (health(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        health.begin_commit(at(0));
        health.update(at(1), true, true);
        assert_eq!(take_reports(), [true; 0], "a slow commit");
        health.update(at(60), true, true);
        assert_eq!(take_reports(), [false]);
        health.end_commit(at(61));
        health.update(at(62), true, true);
        assert_eq!(take_reports(), [true; 0], "it may hang again");
        health.update(at(90), true, true);
        assert_eq!(take_reports(), [true]);
    }

    #[test]
    fn recovered_store_is_trusted_after_catch_up() {
        let ((health, take_reports), start) = (health(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        health.record_failure(at(0), StoreError { place: "disk".into(), reason: "full".into() });
        assert_eq!(take_reports(), [false], "at once");
        health.update(at(30), true, true);
        health.record_recovery(at(31));
        health.update(at(32), true, true);
        health.update(at(60), false, true);
        assert_eq!(take_reports(), [true; 0], "rows are missing");
        health.update(at(61), true, true);
        assert_eq!(take_reports(), [true]);
        health.update(at(62), false, true);
        assert_eq!(
            take_reports(),
            [true; 0],
            "a node that joins does not change the trust in the disk"
        );
        health.update(at(63), true, false);
        assert_eq!(take_reports(), [false], "the other nodes refuse its rows");
    }
}
