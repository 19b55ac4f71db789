//! Does this node's part of a round, in one or more passes over its sessions. In a pass, sessions first get
//! their missed messages, and then *corrections* of rosters, block lists, presence and published items.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_session_manager::session::{
    BLOCKING, BoundSession, CONTINUED, INTERESTED, SessionNumber,
};
use jabiru_util::task::TaskSet;
use jabiru_xmpp::jid::BareJid;
use tokio::time::timeout_at;

use super::messages::{self, Recipient};
use super::{rosters, settings};
use crate::Router;
use crate::archive::period::{Coverage, Period};

/// How long `Sweep::serve` waits for the sessions that are being resumed or merged. Sessions that take longer
/// are left to its next call. This is an unmeasured default.
const SETTLE_TIME_MAX: Duration = Duration::from_millis(500);

/// Maximum number of archives that this node reads at the same time in a round. An unmeasured default.
const READING_MAX: usize = 16;

/// The progress of this node's sessions in one round.
#[derive(Debug)]
pub(super) struct Sweep {
    period: Period,
    /// The round releases only the sessions that began to hold back messages before this time.
    pub(super) begin: Instant,
    /// The sessions that have yet to catch up. If one of them leaves this node, all nodes must go through
    /// their sessions again, because its stream may continue on a node that has already finished.
    due: BTreeSet<SessionNumber>,
    done: BTreeSet<SessionNumber>,
    /// The sessions that have been through `correct_states`, but still lack some archived messages.
    corrected: BTreeSet<SessionNumber>,
}

/// Whether `session` is the only session of its stream. Only then does it know all that its client has got.
fn is_settled(router: &Router, session: &BoundSession) -> bool {
    let sessions = &router.modules.sessions;
    // reads the table directly, because `SessionRegistry::of` shows only the latest session of an address
    let rows = router.modules.cluster.tables().sessions.find(session.jid.as_jid().bare_str());
    sessions.local(session.number).is_some()
        && !session.stream.is_handed_over()
        && !session.stream.is_in_handover()
        // a second row for the address can be a successor whose handover has not begun yet
        && rows.iter().any(|entry| entry.owner == router.me() && entry.number == session.number)
        && rows.iter().filter(|entry| *entry.row.jid == *session.jid.as_str()).count() == 1
}

impl Sweep {
    pub(super) fn new(router: &Router, period: Period, begin: Instant) -> Self {
        let due = router.modules.sessions.all_local().iter().map(|one| one.number).collect();
        Self { period, begin, due, done: BTreeSet::new(), corrected: BTreeSet::new() }
    }

    /// Writes the missed messages to `sessions`. Returns the sessions that are ready for `Self::correct`.
    pub(super) async fn serve(
        &mut self,
        router: &Arc<Router>,
        mut sessions: Vec<Arc<BoundSession>>,
    ) -> Vec<Arc<BoundSession>> {
        for served in sessions.extract_if(.., |session| self.done.contains(&session.number)) {
            // this session has already caught up, but a later merge may have started a new hold
            served.holds().end_round_hold(self.begin);
        }
        self.due.extend(sessions.iter().map(|session| session.number));
        let deadline = tokio::time::Instant::now() + SETTLE_TIME_MAX;
        let mut archives = BTreeMap::<(bool, BareJid), Vec<Arc<Recipient>>>::new();
        // for each session: how many archives are still to be read, and the least complete result so far
        let mut progress = HashMap::new();
        let subscriptions = messages::subscriptions(router, &sessions).await;
        for session in sessions {
            let settled = async {
                router.adoption.absences.wait_for_merge(session.number).await;
                router.resumption.wait_until_settled(session.number).await;
            };
            if timeout_at(deadline, settled).await.is_err() || !is_settled(router, &session) {
                continue;
            }
            let mut rooms = messages::rooms_of(router, &session);
            let mut subscribed =
                subscriptions.get(&session.jid.bare()).cloned().unwrap_or_default();
            subscribed.retain(|one| !rooms.contains(&one.room));
            rooms.extend(subscribed.iter().map(|one| one.room.clone()));
            progress.insert(session.number, (rooms.len() + 1, Coverage::Whole));
            // the `false` in the key makes rooms come before accounts, because many sessions wait for a room
            let owners = rooms.into_iter().map(|room| (false, room));
            let mut recipient = Recipient::new(router, session);
            recipient.subscribed = subscribed;
            let recipient = Arc::new(recipient);
            for owner in owners.chain([(true, recipient.session.jid.bare())]) {
                archives.entry(owner).or_default().push(Arc::clone(&recipient));
            }
        }
        let mut finished = Vec::new();
        let mut reading = TaskSet::new();
        loop {
            while reading.len() < READING_MAX
                && let Some(((_, owner), recipients)) = archives.pop_first()
            {
                reading.spawn(catch_up(Arc::clone(router), owner, self.period, recipients));
            }
            let Some(served) = reading.join_next().await else { break };
            let (recipients, coverage) = served.unwrap_or_default();
            for session in recipients.iter().map(|recipient| &recipient.session) {
                let (count, overall) = progress.entry(session.number).or_insert((1, coverage));
                *overall = overall.least(coverage);
                *count -= 1;
                if *count == 0
                    && is_settled(router, session)
                    && self.finish(router, session, *overall)
                {
                    finished.push(Arc::clone(session));
                }
            }
        }
        finished
    }

    /// Brings the roster, block list, presence and published items of the `finished` sessions up to date.
    /// Returns `false` if all nodes must go through their sessions again.
    pub(super) async fn correct(
        &mut self,
        router: &Arc<Router>,
        finished: Vec<Arc<BoundSession>>,
    ) -> bool {
        if !finished.is_empty() && !correct_states(router, self.period, finished.clone()).await {
            for session in &finished {
                self.done.remove(&session.number);
                self.corrected.remove(&session.number);
                self.due.insert(session.number);
            }
        }
        // a session that has moved meanwhile may have got only some of these updates
        let is_complete =
            self.due.is_empty() && !finished.iter().any(|one| one.stream.is_handed_over());
        self.due.retain(|number| router.modules.sessions.local(*number).is_some());
        is_complete
    }

    /// Returns whether `session` is ready for `correct_states`. Usually it is ready once it has all missed
    /// messages. In two cases it is ready without them, and stays in `due`:
    ///
    /// - A live node has not sent its records, and the session has stopped waiting for them.
    /// - The archive's keepers are absent. The session then stops holding back new messages at once.
    fn finish(&mut self, router: &Router, session: &BoundSession, coverage: Coverage) -> bool {
        let is_ready = match coverage {
            Coverage::Whole => true,
            Coverage::Partial => {
                session.stream.awaited_round().is_none() && self.corrected.insert(session.number)
            }
            Coverage::Reachable => {
                self.corrected.insert(session.number) || session.stream.awaited_round().is_some()
            }
        };
        if !is_ready {
            return false;
        }
        if session.is_available() {
            router.offline.fetch(session, None);
        }
        if coverage != Coverage::Partial {
            session.holds().end_round_hold(self.begin);
        }
        if coverage.is_whole() {
            self.due.remove(&session.number);
            self.done.insert(session.number);
        }
        true
    }
}

/// Updates the contacts, presence, occupants and published items of `sessions`. Returns `false` on failure.
async fn correct_states(
    router: &Arc<Router>,
    period: Period,
    sessions: Vec<Arc<BoundSession>>,
) -> bool {
    let Some(separation) = router.presence.correct(period, sessions.clone()).await else {
        return false;
    };
    // If only a node without clients was away, `separation` omits most sessions: they get their pushes when
    // the changed rows arrive by anti-entropy. With a database no rows arrive, so every roster is checked.
    let doubtful =
        if router.modules.durable.is_in_database() { &sessions } else { &separation.sessions };
    let rosters: BTreeSet<BareJid> = doubtful.iter().map(|session| session.jid.bare()).collect();
    let mut accounts = BTreeMap::<BareJid, Vec<Arc<BoundSession>>>::new();
    for session in sessions {
        accounts.entry(session.jid.bare()).or_default().push(session);
    }
    let has_pushed = push_changes(router, period, accounts, rosters).await;
    router.presence.correct_rooms_and_items(&separation).await && has_pushed
}

async fn push_changes(
    router: &Arc<Router>,
    period: Period,
    mut accounts: BTreeMap<BareJid, Vec<Arc<BoundSession>>>,
    doubtful_rosters: BTreeSet<BareJid>,
) -> bool {
    let mut pushing = TaskSet::new();
    let mut is_done = true;
    loop {
        while pushing.len() < READING_MAX
            && let Some((account, sessions)) = accounts.pop_first()
        {
            let router = Arc::clone(router);
            // Reads the flags from `sessions`, not from the session table. A stream may have moved to a node
            // that has finished its pass, and must still get its pushes.
            let lacks = |flag: u8| sessions.iter().all(|session| session.row().flags & flag == 0);
            let has_roster = lacks(INTERESTED) || !doubtful_rosters.contains(&account);
            let has_settings = lacks(BLOCKING);
            // A resumed or adopted session also gets the changes made after the period. Until the merge,
            // their pushes may have gone to the stream's other session, and a merge passes on only messages.
            let changed =
                if lacks(CONTINUED) { period } else { Period { last: u64::MAX, ..period } };
            pushing.spawn(async move {
                settings::hide_sessions(&router, &account, &sessions, period).await.is_ok()
                    && (has_roster
                        || rosters::push_changed(&router, &account, &sessions, changed).await)
                    && (has_settings || settings::push_changed(&router, &account, changed).await)
            });
        }
        let Some(pushed) = pushing.join_next().await else { return is_done };
        is_done &= matches!(pushed, Ok(true));
    }
}

/// Delivers the missed messages from the archive of `owner`. Returns `recipients`, and how completely the
/// archive was read. Returns no recipients if `owner` is an account that cannot be read.
async fn catch_up(
    router: Arc<Router>,
    owner: BareJid,
    period: Period,
    recipients: Vec<Arc<Recipient>>,
) -> (Vec<Arc<Recipient>>, Coverage) {
    // `CatchUp::prepare` does not wait for the other side's rows while this node's disk hangs. So the account
    // may still be unreadable here.
    if router.modules.durable.slow_commit().is_some()
        && router.modules.serves(owner.domain())
        && router.modules.accounts.load_credentials(&owner).await.is_err()
    {
        return (Vec::new(), Coverage::Partial);
    }
    // If the account was removed or disabled, its sessions must close before `finish` gives them the mailbox.
    for recipient in &recipients {
        let session = &recipient.session;
        if session.jid.bare() == owner && router.removal.close_if_revoked(session).await.is_err() {
            return (Vec::new(), Coverage::Partial);
        }
    }
    let coverage = messages::deliver(&router, &owner, period, &recipients).await;
    (recipients, coverage)
}
