//! Records which stored message was handed out (sent for delivery) to which session, so that two sessions do
//! not receive the same message. The account's home node keeps these records in memory.
//!
//! The records are locked only for single look-ups, never while rows are read from the disk.

use std::collections::HashMap;

use dashmap::DashMap;

/// Records which offline message was sent to which session. `S` identifies a session.
#[derive(Debug)]
pub(crate) struct HandedOutMessages<S> {
    /// For each account, the keys of the messages that were sent to a session, and the session that got each.
    accounts: DashMap<Box<str>, HashMap<Vec<u8>, S>>,
}

impl<S> Default for HandedOutMessages<S> {
    fn default() -> Self {
        Self { accounts: DashMap::new() }
    }
}

impl<S: Copy + PartialEq> HandedOutMessages<S> {
    /// Reserves the messages with these keys for `session`, even if another session got them before.
    pub(super) fn assign(
        &self,
        account: &str,
        keys: impl IntoIterator<Item = Vec<u8>>,
        session: S,
    ) {
        let keys = keys.into_iter().map(|key| (key, session));
        self.accounts.entry(account.into()).or_default().extend(keys);
    }

    /// Tries to reserve a message for `session`. Returns `false` if the message was already sent to another
    /// session, and `is_connected` returns `true` for that session.
    pub(super) fn claim(
        &self,
        account: &str,
        key: &[u8],
        session: S,
        is_connected: impl Fn(S) -> bool,
    ) -> bool {
        let mut holders = self.accounts.entry(account.into()).or_default();
        let holder = holders.get(key).copied();
        if holder.is_some_and(|holder| holder != session && is_connected(holder)) {
            return false;
        }
        if holder != Some(session) {
            holders.insert(key.to_vec(), session);
        }
        true
    }

    /// Returns the sessions that were sent offline messages of `account`, with one entry for each message.
    pub(super) fn holders(&self, account: &str) -> Vec<S> {
        self.accounts.get(account).map(|all| all.values().copied().collect()).unwrap_or_default()
    }

    /// Removes the record of a message, because the message is no longer stored.
    pub(super) fn forget(&self, account: &str, key: &[u8]) {
        self.accounts.remove_if_mut(account, |_, holders| {
            holders.remove(key);
            holders.is_empty()
        });
    }

    /// Removes the records of all accounts for which `is_kept` returns `false`. The stored messages
    /// are not affected. Called when another node has become the home node of those accounts.
    pub(super) fn retain_accounts(&self, is_kept: impl Fn(&str) -> bool) {
        self.accounts.retain(|account, _| is_kept(account));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_message_is_handed_out_to_one_session_at_a_time() {
        let handed_out = HandedOutMessages::default();
        let claim = |key: &[u8], session: u8, others_exist| {
            handed_out.claim("a@im", key, session, |_| others_exist)
        };
        assert!(claim(b"1", 1, true), "nobody had it");
        assert!(claim(b"1", 1, true), "the session asks again");
        assert!(!claim(b"1", 2, true));
        assert!(claim(b"2", 2, true), "another message");
        assert!(claim(b"1", 2, false), "the first session has ended");
        assert!(!claim(b"1", 1, true), "now the second one has it");
        handed_out.assign("a@im", [b"1".to_vec()], 3);
        assert!(!claim(b"1", 2, true));
        handed_out.forget("a@im", b"1");
        assert!(claim(b"1", 2, true));
        for key in [b"1", b"2"] {
            handed_out.forget("a@im", key);
        }
        assert!(handed_out.accounts.is_empty(), "no memory is kept for delivered messages");
    }

    #[test]
    fn handed_out_messages_are_forgotten_with_their_account() {
        let handed_out = HandedOutMessages::default();
        handed_out.assign("a@im", [b"1".to_vec()], 1);
        handed_out.assign("b@im", [b"2".to_vec()], 1);
        handed_out.retain_accounts(|account| account == "b@im");
        assert!(handed_out.accounts.contains_key("b@im") && handed_out.accounts.len() == 1);
    }
}
