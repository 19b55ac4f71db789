//! The order in which a node adopts the sessions of a lost node: in "turns" of a few accounts each, and first
//! the accounts whose clients wait. Does no I/O.
//!
//! Sessions whose clients do not wait get their parked envelopes only after the last turn. Otherwise all
//! envelopes would be read once per turn, which would delay the waiting clients. The price is only that push
//! notifications for the messages of rooms come later.

use std::collections::{BTreeMap, HashMap, HashSet};

use jabiru_session_manager::session::SessionNumber;
use jabiru_session_manager::stream_orders::LostSessions;

/// Number of sessions that are adopted in one batch, unless more clients wait. This is an unmeasured default.
pub(super) const TURN_SESSIONS: usize = 256;

/// The sessions to adopt, by account.
#[derive(Debug, Default)]
pub(super) struct Turns {
    waiting: BTreeMap<Box<str>, LostSessions>,
    numbers: HashMap<Box<str>, Vec<SessionNumber>>,
}

impl Turns {
    /// Groups `sessions` by account, and keeps their order within each account.
    pub(super) fn new(sessions: LostSessions) -> Self {
        let mut turns = Self::default();
        for (entry, copy) in sessions {
            let account: Box<str> = entry.row.jid.split('/').next().unwrap_or_default().into();
            turns.numbers.entry(account.clone()).or_default().push(entry.number);
            turns.waiting.entry(account).or_default().push((entry, copy));
        }
        turns
    }

    pub(super) fn accounts(&self) -> HashSet<Box<str>> {
        self.numbers.keys().cloned().collect()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Takes the next batch to adopt: the sessions of the `wanted` accounts, then others until it is full.
    pub(super) fn take(&mut self, wanted: &[Box<str>]) -> LostSessions {
        let wanted = wanted.iter().filter_map(|account| self.waiting.remove(account));
        let mut turn: LostSessions = wanted.flatten().collect();
        while turn.len() < TURN_SESSIONS
            && let Some((_, sessions)) = self.waiting.pop_first()
        {
            turn.extend(sessions);
        }
        turn
    }

    /// The numbers that the sessions of `accounts` had on the lost node.
    pub(super) fn numbers_of(&self, accounts: &[Box<str>]) -> Vec<SessionNumber> {
        accounts.iter().filter_map(|account| self.numbers.get(account)).flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::ephemeral::table::TableEntry;
    use jabiru_cluster::ephemeral_rows::SessionRow;
    use jabiru_cluster::node::NodeId;

    use super::*;

    #[test]
    fn adoption_begins_with_the_accounts_whose_clients_wait() {
        let session = |number: u64| {
            let jid = format!("u{:03}@im/{number}", number / 2).into();
            let row = SessionRow { jid, priority: None, flags: 0, bound: 0 };
            (TableEntry { owner: NodeId::new(1, 1), number, row }, Box::default())
        };
        let mut turns = Turns::new((0..600).map(session).collect());
        let wanted = ["u299@im".into(), "other@im".into()];
        let mut numbers = Vec::new();
        while !turns.is_finished() {
            let turn = turns.take(&wanted);
            assert!(turn.len() <= TURN_SESSIONS);
            numbers.extend(turn.iter().map(|(entry, _)| entry.number));
        }
        assert_eq!(numbers, Vec::from_iter((598..600).chain(0..598)));
        assert_eq!(turns.numbers_of(&wanted), [598, 599]);
    }
}
