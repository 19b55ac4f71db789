//! Tracks the sessions that hold back new messages after a split, until a round has brought the missed ones.
//! The hold also ends when no node needs a round, the database is unreachable, or a round is stuck.
//!
//! A round releases a session once all nodes have sent their records of the session's archives. If a disk
//! hangs, that takes about 6 s more, until its node stops being a home node. If a file is unreadable, it
//! takes about 10 s more, until the file is set aside. After 30 s the hold ends with a warning, and the round
//! goes on. The hold does not wait for absent nodes, even if they are an archive's only keepers.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use jabiru_cluster::status::standstill::Standstill;
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long new messages wait for missed ones, so that a hanging disk does not stop all chat. This equals the
/// deadline of a barrier. It is long enough for the log to set an unreadable file aside and go on.
const HOLD_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Held {
    since: Instant,
    sessions: BTreeMap<SessionNumber, Weak<BoundSession>>,
}

impl Held {
    fn add(&mut self, session: &Arc<BoundSession>) {
        session.holds().hold_for_round(self.since);
        self.sessions.insert(session.number, Arc::downgrade(session));
    }
}

#[derive(Debug, Default)]
pub(super) struct Holds {
    held: Mutex<Option<Held>>,
    has_begun: Notify,
}

impl Holds {
    pub(super) fn begin(&self, sessions: &[Arc<BoundSession>]) {
        let mut guard = self.held.lock();
        let earlier = guard.take().map(|held| held.sessions).unwrap_or_default();
        let held = guard.insert(Held { since: Instant::now(), sessions: earlier });
        held.sessions.retain(|_, session| session.strong_count() > 0);
        sessions.iter().for_each(|session| held.add(session));
        self.has_begun.notify_one();
    }

    pub(super) fn include(&self, session: &Arc<BoundSession>) {
        if let Some(held) = self.held.lock().as_mut() {
            held.add(session);
        }
    }

    /// Waits for the next hold, and ends it when `needless` completes or `HOLD_TIME_MAX` has passed.
    /// Standstills do not count. If `begin` is called meanwhile, returns without ending the hold.
    pub(super) async fn end_next(&self, standstill: &Standstill, needless: impl Future) {
        self.has_begun.notified().await;
        let Some(since) = self.held.lock().as_ref().map(|held| held.since) else { return };
        let periods = standstill.periods_since(since);
        let stood_still: Duration = periods.iter().map(|one| one.end - one.start).sum();
        let time_left = (HOLD_TIME_MAX + stood_still).saturating_sub(since.elapsed());
        let wait = pin!(timeout(time_left, needless));
        let result = tokio::select! {
            biased;
            () = self.has_begun.notified() => None,
            result = standstill.interrupting(wait) => result.map(|result| result.is_ok()),
        };
        let Some(is_needless) = result else { return self.has_begun.notify_one() };
        let ended = self.held.lock().take_if(|held| held.since == since);
        let Some(Held { sessions, .. }) = ended else { return };
        let is_waiting = |session: Arc<BoundSession>| session.stream.awaited_round().is_some();
        if !is_needless && sessions.values().filter_map(Weak::upgrade).any(is_waiting) {
            warn!(
                "sessions cannot catch up after nodes were separated: new messages go ahead of missed ones; check the disks"
            );
        }
        for session in sessions.values().filter_map(Weak::upgrade) {
            if !session.stream.awaits_predecessor() {
                session.holds().end_round_hold(since);
                continue;
            }
            // keeps holding back until the handover ends, or the predecessor's messages would overtake
            spawn(async move {
                session.stream.wait_for(|life| life.inheritance().is_none()).await;
                session.holds().end_round_hold(since);
            });
        }
    }
}
