//! Decides between two sessions that continue the same stream. Two such sessions exist after a node that
//! counted as lost has come back, or after a client has resumed on both sides of a network split. The session
//! that the client has used last stays, and gets the queue of the other. The code calls the earlier session
//! `challenger`, and the later one `rival`.
//!
//! Until the merge, the later session gets the stanzas for both: routing gives it the higher of the two
//! priorities, and sends it carbons if either session has enabled them (`SessionRegistry::candidates`). So
//! the earlier session lacks these stanzas. If the client resumes the later session, and that session ends
//! before the merge, the earlier session must end too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::resumption::SETTLE_TIME_MAX;
use jabiru_session_manager::session::{BoundSession, SessionNumber, SessionRef};
use jabiru_session_manager::sessions::STAMP_STEP;
use jabiru_session_manager::stream_life::{Role, StreamEvent, StreamFacts, StreamRank};
use jabiru_util::{debug, info};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::listener::C2sListener;
use crate::stream_search::{ANSWER_TIME_MAX, Purpose, StreamTaking};

/// Starts a contest. The node of the earlier session sends this to the node of the later one. Two nodes that
/// meet again often open two connections and close one, so the request is repeated if its connection closes.
const CONTEST: Service<Challenge, Verdict> =
    Service::new(128, "two sessions of one stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX.saturating_add(SETTLE_TIME_MAX))
        .remembered();

/// Pause after a contest, so that an undecided one is not repeated at once. This is an unmeasured default.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
struct Challenge {
    id: Box<str>,
    challenger: SessionRef,
    rank: StreamRank,
    rival: SessionNumber,
    /// The number of stanzas that the client has acknowledged to the earlier session, `challenger`.
    acknowledged: Option<u32>,
}

fn acknowledged_count(session: &BoundSession) -> Option<u32> {
    session.mirror().map(|mirror| mirror.copy(|copy| copy.acknowledged))
}

/// Whether `session` loses its contest, because the client has used the other session last. `acknowledged`
/// and `rank` describe that other session.
fn outranks(acknowledged: Option<u32>, rank: StreamRank, session: &BoundSession) -> bool {
    // compare the acknowledged counts first: they only grow, whereas `rank` begins with the number of
    // resumptions, which each side of a split counts separately
    let counts = acknowledged.zip(acknowledged_count(session));
    let lead = counts.map_or(0, |(theirs, ours)| theirs.wrapping_sub(ours) as i32);
    (lead, Some(rank)) > (0, session.stream.facts(StreamFacts::rank))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Verdict {
    /// The later session belongs to another stream, and replaces the earlier one.
    OtherStream,
    /// The earlier session stays. The value is the bind stamp of the later session.
    ChallengerStays(u64),
    /// The later session has taken the earlier one's queue, or is gone itself.
    Done,
}

impl C2sListener {
    pub(super) fn serve_stream_contest(self: &Arc<Self>) {
        self.cluster.serve_in_queue(
            CONTEST,
            (self, &self.router.account_queues),
            |challenge| &challenge.id,
            async |listener, challenge| listener.judge(challenge).await,
        );
    }

    async fn judge(&self, challenge: Challenge) -> Verdict {
        let Challenge { id, challenger, rank, rival, acknowledged } = challenge;
        let Some(session) = self.sessions.local(rival) else { return Verdict::Done };
        if session.stream.facts(|facts| facts.id == id) != Some(true) {
            return Verdict::OtherStream;
        }
        session.stream.apply(StreamEvent::Offer);
        self.router.resumption.wait_until_settled(rival).await;
        self.wait_for_own_copy(&session, challenger).await;
        // the challenger must finish an interrupted merge: until it does, nodes send its stanzas to `session`
        if self.awaits_winner(rival, challenger) {
            return Verdict::ChallengerStays(session.row().bound);
        }
        if session.stream.is_handed_over() || self.sessions.local(rival).is_none() {
            return Verdict::Done;
        }
        if outranks(acknowledged, rank, &session) {
            return Verdict::ChallengerStays(session.row().bound);
        }
        let (_, was_used, ..) = rank;
        self.take_queue(&session, id, (challenger, 0), was_used).await;
        Verdict::Done
    }

    /// Waits until `session` has a copy, because the winner of a contest needs one before the loser ends. The
    /// old copy may be gone: the backup node may have turned it into the session `other`. After the barrier,
    /// this node knows whether that has happened, and makes a new copy if so.
    async fn wait_for_own_copy(&self, session: &BoundSession, other: SessionRef) {
        if session.stream.adoption().is_none() {
            self.cluster.barrier_with(other.owner).await;
            self.router.adoption.backups.fill_ahead(session).await;
        }
    }

    /// Moves the queue of the loser, `other`, to the winner, `session`. The loser ends, and the winner gets a
    /// bind stamp above `after`. `was_used` says whether the client might have used the loser.
    async fn take_queue(
        &self,
        session: &Arc<BoundSession>,
        id: Box<str>,
        (other, after): (SessionRef, u64),
        was_used: bool,
    ) {
        let resumption = &self.router.resumption;
        resumption.wait_for_predecessor(session, other.owner);
        let to = SessionRef { owner: self.cluster.me().id, number: session.number };
        let (account, purpose) = (session.jid.bare(), Purpose::Merge);
        let taking = StreamTaking { account, id, from: other.number, to, purpose };
        if !self.take_stream(other.owner, &taking).await {
            return resumption.end_predecessor_wait(session.number);
        }
        debug!(jid = %session.jid, "merged two sessions of one stream");
        self.router.offline.fetch(session, None);
        self.whereabouts.forget_move(&taking.id);
        self.sessions.renew(session, after);
        resumption.report_resumed_session(session);
        session.stream.apply(StreamEvent::Merge(Instant::now()));
        // end the fork only if the client cannot have received stanzas from `other` or from a silent node
        if !was_used && !self.router.adoption.absences.has_silent_nodes() {
            session.stream.apply(StreamEvent::EndFork);
        }
        self.router.presence.exchange_again(session);
    }

    /// Finds out whether `rival` continues the stream of `session`, and merges the two if it does.
    pub(super) async fn contest(&self, session: &Arc<BoundSession>, rival: SessionRef) {
        self.router.resumption.wait_until_settled(session.number).await;
        self.wait_for_own_copy(session, rival).await;
        let Some((id, rank)) = session.stream.facts(|facts| (facts.id.clone(), facts.rank()))
        else {
            return;
        };
        let challenger = SessionRef { owner: self.cluster.me().id, number: session.number };
        let acknowledged = acknowledged_count(session);
        let challenge = Challenge { id, challenger, rank, rival: rival.number, acknowledged };
        let is_current =
            || !session.stream.is_handed_over() && self.sessions.local(session.number).is_some();
        let verdict = self.cluster.call(CONTEST, rival.owner, &challenge).await;
        match verdict {
            Ok(Verdict::OtherStream) if is_current() => self.sessions.close_replaced(session),
            Ok(Verdict::ChallengerStays(stamp)) if is_current() => {
                // the bind stamp shows whether the client has resumed in the later session: an adoption
                // raises the stamp by one, and a resumption by at least `STAMP_STEP`
                let was_used = stamp >= session.row().bound.saturating_add(STAMP_STEP);
                self.take_queue(session, challenge.id, (rival, stamp), was_used).await;
            }
            _ => {}
        }
        sleep(RETRY_PAUSE).await;
        // `session` was adopted, and no later session is left to merge with. So the client has gone on in
        // `rival`, and has ended the stream there. Close `session` too.
        if session.stream.adoption().is_some()
            && !matches!(verdict, Ok(Verdict::ChallengerStays(_)))
            && is_current()
            && self.sessions.successor_of(session).is_none()
        {
            self.sessions.close_replaced(session);
        }
        // If `rival` has ended without a merge, end `session` too, because it lacks the stanzas that went
        // only to `rival`. That is not needed if the node of `rival` is lost: catching up then brings these
        // messages.
        if verdict.is_ok()
            && self.cluster.members().contains(rival.owner)
            && self.has_outlived_rival(session)
            && self.router.adoption.absences.end(session)
        {
            info!(jid = %session.jid, "ended a session: a later one of its stream has ended before their merge");
        }
        session.stream.apply(StreamEvent::EndContest);
        self.sessions.close_conflicting(&session.jid.bare());
    }

    /// Whether `session` is in a contest whose rival has ended without a merge, after the client resumed
    /// there. `session` then lacks the stanzas that went only to the rival.
    pub(super) fn has_outlived_rival(&self, session: &BoundSession) -> bool {
        let (owner, number) = (self.cluster.me().id, session.number);
        session.stream.role() == Role::Contested
            && self.sessions.has_outlived_successor(&TableEntry {
                owner,
                number,
                row: session.row(),
            })
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;

    use super::*;

    #[test]
    fn challenge_ends_with_the_count_of_the_client() {
        let challenger = SessionRef { owner: NodeId::new(1, 2), number: 3 };
        let fields = ("id", challenger, StreamRank::default(), 4_u64, Some(5_u32));
        let bytes = postcard::to_vec(&fields).unwrap();
        assert_eq!(postcard::from_bytes::<Challenge>(&bytes).unwrap().acknowledged, Some(5));
    }
}
