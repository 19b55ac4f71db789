//! The sessions that this node has adopted from a lost node, and which of them still need parked envelopes.
//! To "release" a session means to end its adoption, so that it delivers stanzas and can be resumed.

use std::collections::HashSet;
use std::sync::Arc;

use jabiru_cluster::node::NodeId;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_session_manager::stream_orders::AdoptedSessions;

/// The sessions that were adopted from one lost node, by the numbers that they had there.
#[derive(Debug, Default)]
pub(super) struct Adoptees {
    pub(super) all: AdoptedSessions,
    /// The sessions whose adoption was completed early, because their clients were waiting.
    ahead: HashSet<SessionNumber>,
    /// The envelopes that sessions in `ahead` have already got, as pairs of session and envelope hash.
    written: HashSet<(SessionNumber, u64)>,
    /// The sessions that are not in `ahead`. Fixed when the first parked envelope is passed on to this node.
    rest: Option<Arc<Recipients>>,
}

/// The sessions that get envelopes which were meant for all sessions of a lost node.
#[derive(Debug)]
pub(super) struct Recipients {
    pub(super) sessions: AdoptedSessions,
    choice: Choice,
}

/// Selects adopted sessions by the numbers that they have on this node.
#[derive(Debug)]
enum Choice {
    Only(HashSet<SessionNumber>),
    /// All sessions that were adopted from the given node, and all adopted sessions that are in a handover.
    /// The set has the sessions to leave out.
    AllBut(NodeId, HashSet<SessionNumber>),
}

impl Recipients {
    pub(super) fn contains(&self, session: &BoundSession) -> bool {
        match &self.choice {
            Choice::Only(numbers) => numbers.contains(&session.number),
            Choice::AllBut(lost, numbers) => {
                session
                    .stream
                    .adoption()
                    .is_some_and(|from| from.node == *lost || session.stream.is_in_handover())
                    && !numbers.contains(&session.number)
            }
        }
    }
}

impl Adoptees {
    /// Those of the sessions `numbers` whose adoption can still be completed ahead of the rest.
    pub(super) fn unreleased(&self, numbers: &[SessionNumber]) -> AdoptedSessions {
        let sessions = numbers.iter().filter_map(|number| self.all.get_key_value(number));
        sessions
            .filter(|(number, _)| !self.ahead.contains(*number))
            .filter(|(_, session)| self.rest.is_none() && session.stream.is_being_adopted())
            .map(|(number, session)| (*number, Arc::clone(session)))
            .collect()
    }

    /// Adds the [`Self::unreleased`] sessions to `ahead`, and returns them.
    pub(super) fn take_ahead(&mut self, numbers: &[SessionNumber]) -> Arc<Recipients> {
        let sessions = self.unreleased(numbers);
        self.ahead.extend(sessions.keys());
        let choice = Choice::Only(sessions.values().map(|session| session.number).collect());
        Arc::new(Recipients { sessions, choice })
    }

    pub(super) fn note_written(&mut self, number: SessionNumber, envelope: &[u8]) {
        self.written.insert((number, stable_hash(envelope)));
    }

    pub(super) fn has_written(&self, number: SessionNumber, envelope: &[u8]) -> bool {
        self.ahead.contains(&number) && self.written.contains(&(number, stable_hash(envelope)))
    }

    /// The sessions that were not released early. The first call fixes them, so all must be adopted by then.
    pub(super) fn rest(&mut self, lost: NodeId) -> Arc<Recipients> {
        Arc::clone(self.rest.get_or_insert_with(|| {
            let mut sessions = self.all.clone();
            let ahead = self.ahead.iter().filter_map(|number| sessions.remove(number));
            let choice = Choice::AllBut(lost, ahead.map(|session| session.number).collect());
            Arc::new(Recipients { sessions, choice })
        }))
    }
}
