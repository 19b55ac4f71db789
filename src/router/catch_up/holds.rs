//! The sessions that hold back new messages since nodes have met. A round releases each one that it has
//! served. The others are released when no node needs a round, or when the time is over.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long new messages wait for missed ones that cannot be read, or for nodes that do not agree on the
/// members. After that they overtake them. It is longer than a session waits for its merge.
const HOLD_TIME_MAX: Duration = Duration::from_secs(8);

#[derive(Debug)]
struct Held {
    since: Instant,
    sessions: BTreeMap<SessionNumber, Weak<BoundSession>>,
}

impl Held {
    fn add(&mut self, session: &Arc<BoundSession>) {
        session.hold_for_round(self.since);
        self.sessions.insert(session.number, Arc::downgrade(session));
    }
}

/// See the top of this file.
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

    /// Lets `session` hold back messages if others do.
    pub(super) fn include(&self, session: &Arc<BoundSession>) {
        if let Some(held) = self.held.lock().as_mut() {
            held.add(session);
        }
    }

    /// Waits for a hold, and ends it when `needless` completes. Returns early if a further one begins.
    pub(super) async fn end_next(&self, needless: impl Future<Output = ()>) {
        self.has_begun.notified().await;
        let since = self.held.lock().as_ref().map(|held| held.since);
        tokio::select! {
            biased;
            () = self.has_begun.notified() => return self.has_begun.notify_one(),
            _ = timeout(HOLD_TIME_MAX, needless) => {}
        }
        let ended = self.held.lock().take_if(|held| Some(held.since) == since);
        let Some(Held { since, sessions }) = ended else { return };
        for session in sessions.values().filter_map(Weak::upgrade) {
            if !session.awaits_predecessor() {
                session.end_round_hold(since);
                continue;
            }
            // the rest of its predecessor's messages would pass those that are held back already
            spawn(async move {
                session.wait_for(|life| life.inheritance().is_none()).await;
                session.end_round_hold(since);
            });
        }
    }
}
