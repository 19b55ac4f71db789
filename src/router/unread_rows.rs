//! Records the accounts for which this node has held back presence or events, because it could not read the
//! rows that say who is allowed to get them. These are called unreadable accounts here. `presence/omissions`
//! sends what was held back when the rows can be read again. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jabiru_accounts::contacts::{ROSTER, SUBSCRIPTIONS};
use jabiru_session_manager::session::BoundSession;
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Maximum number of unreadable accounts to record. More are ignored, with a warning. Unmeasured default.
const ACCOUNTS_MAX: usize = 50_000;

/// Maximum total size of the held-back unavailable presence. Presence between readable accounts can fill only
/// half of it. At the limit, the newest presence is dropped with a warning: clients are less likely to have
/// seen its sender online than the earlier senders. This is an unmeasured default.
const FAREWELL_BYTES_MAX: usize = 8 << 20;

/// A function that reads an account's rows again after a failed read, to test whether they are readable.
pub type RowsRead = fn(&Arc<DurableTables>, &BareJid) -> Result<(), StoreError>;

/// Unavailable presence that was held back: its sender, and its recipient or `None` for a broadcast. It must
/// be recorded because, unlike other presence, it cannot be derived from the current state.
pub type Farewell = (Jid, Option<Jid>);

fn bytes_of((from, to): &Farewell) -> usize {
    size_of::<Farewell>() + from.as_str().len() + to.as_ref().map_or(0, |to| to.as_str().len())
}

/// Tests whether an account's roster and subscriptions can be read: a [`RowsRead`].
///
/// # Errors
/// [`StoreError`].
pub fn read_contacts(durable: &Arc<DurableTables>, account: &BareJid) -> Result<(), StoreError> {
    let rows = durable.loaded(account.as_str())?;
    rows.all(&ROSTER)?;
    rows.all(&SUBSCRIPTIONS).map(drop)
}

/// What a node has held back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Omissions {
    /// For each unreadable account, since when its PEP events may be held back, in microseconds since 1970.
    pub(crate) accounts: BTreeMap<BareJid, u64>,
    pub(crate) farewells: BTreeSet<Farewell>,
}

#[derive(Debug, Default)]
pub(crate) struct UnreadState {
    pub(crate) omissions: Omissions,
    /// The read to retry for each unreadable account. `begin` removes the accounts that are readable again.
    pub(crate) reads: BTreeMap<BareJid, RowsRead>,
    farewell_bytes: usize,
    overflow_warning: LogRateLimiter,
}

impl UnreadState {
    fn warn_of_overflow(&mut self) {
        if let Some(count) = self.overflow_warning.record_event() {
            warn!(count, "too many rows cannot be read: clients may keep outdated presence");
        }
    }
}

/// The presence and events that this node has held back because it could not read the rows of accounts.
#[derive(Debug, Default)]
pub struct UnreadRows(watch::Sender<UnreadState>);

impl UnreadRows {
    pub(crate) fn watch(&self) -> watch::Receiver<UnreadState> {
        self.0.subscribe()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().omissions.accounts.is_empty()
    }

    /// Records that `read` has failed for `account`. Returns `true` if no retry was planned for it yet.
    pub(crate) fn insert(&self, account: &BareJid, since: u64, read: RowsRead) -> bool {
        self.0.send_if_modified(|state| {
            let accounts = &mut state.omissions.accounts;
            if accounts.len() >= ACCOUNTS_MAX && !accounts.contains_key(account) {
                state.warn_of_overflow();
                return false;
            }
            let first = accounts.entry(account.clone()).or_insert(since);
            *first = since.min(*first);
            state.reads.insert(account.clone(), read).is_none()
        })
    }

    /// Records that the accounts that are still unreadable might lack PEP events from as early as `since`.
    pub fn reach_back(&self, since: u64) {
        self.0.send_if_modified(|state| {
            let mut has_changed = false;
            for (account, first) in &mut state.omissions.accounts {
                if since < *first && state.reads.contains_key(account) {
                    *first = since;
                    has_changed = true;
                }
            }
            has_changed
        });
    }

    /// Records the unavailable presence in `farewells` that is from or to an account with unreadable rows.
    pub fn keep_farewells(&self, farewells: impl IntoIterator<Item = Farewell>) {
        self.keep(farewells, false);
    }

    /// Like `keep_farewells`. If the rows of one of `viewers` are unreadable, also records all broadcasts of
    /// unavailable presence: without the viewer's roster, any sender might be its contact.
    pub(crate) fn keep_farewells_for(
        &self,
        viewers: &[Arc<BoundSession>],
        farewells: impl IntoIterator<Item = Farewell>,
    ) {
        let is_noted = |session: &Arc<BoundSession>| {
            self.0.borrow().omissions.accounts.contains_key(&session.jid.bare())
        };
        self.keep(farewells, !self.is_empty() && viewers.iter().any(is_noted));
    }

    fn keep(&self, farewells: impl IntoIterator<Item = Farewell>, keeps_broadcasts: bool) {
        self.0.send_if_modified(|state| {
            if state.omissions.accounts.is_empty() {
                return false;
            }
            let mut has_changed = false;
            for farewell in farewells {
                let (from, to) = &farewell;
                let is_noted = |jid: &Jid| state.omissions.accounts.contains_key(&jid.bare());
                let bytes_max = if is_noted(from) || to.as_ref().is_some_and(is_noted) {
                    FAREWELL_BYTES_MAX
                } else if keeps_broadcasts && to.is_none() {
                    FAREWELL_BYTES_MAX / 2
                } else {
                    continue;
                };
                let bytes = bytes_of(&farewell);
                if state.farewell_bytes + bytes > bytes_max {
                    state.warn_of_overflow();
                } else if state.omissions.farewells.insert(farewell) {
                    state.farewell_bytes += bytes;
                    has_changed = true;
                }
            }
            if has_changed && state.reads.len() < state.omissions.accounts.len() {
                for account in state.omissions.accounts.keys() {
                    state.reads.entry(account.clone()).or_insert(read_contacts);
                }
            }
            has_changed
        });
    }

    /// Adds records of held-back stanzas that another node has handed over, or whose sending has failed.
    pub(crate) fn merge(&self, omissions: Omissions) {
        for (account, since) in &omissions.accounts {
            self.insert(account, *since, read_contacts);
        }
        self.keep(omissions.farewells, true);
    }

    /// Returns what to send now that the accounts in `readable` can be read. [`Self::finish`] forgets it.
    pub(crate) fn begin(&self, readable: &BTreeSet<BareJid>) -> Omissions {
        let mut due = Omissions::default();
        self.0.send_modify(|state| {
            state.reads.retain(|account, _| !readable.contains(account));
            due = state.omissions.clone();
        });
        due.accounts.retain(|account, _| readable.contains(account));
        due
    }

    /// Forgets the accounts that [`Self::begin`] has returned, unless more was held back for them since then.
    pub(crate) fn finish(&self) {
        self.0.send_modify(|UnreadState { omissions, reads, farewell_bytes, .. }| {
            let all = std::mem::take(&mut omissions.accounts).into_iter();
            let (open, done): (BTreeMap<_, _>, BTreeMap<_, _>) =
                all.partition(|(account, _)| reads.contains_key(account));
            omissions.farewells.retain(|(from, to)| {
                !open.is_empty() && !done.contains_key(&to.as_ref().unwrap_or(from).bare())
            });
            *farewell_bytes = omissions.farewells.iter().map(bytes_of).sum();
            omissions.accounts = open;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jid(text: &str) -> Jid {
        Jid::parse(text).expect("an address")
    }

    fn with_unread_account() -> UnreadRows {
        let unread = UnreadRows::default();
        unread.insert(&jid("a@b").bare(), 0, read_contacts);
        unread
    }

    #[test]
    fn farewells_between_readable_accounts_are_not_kept() {
        let unread = with_unread_account();
        let needed = [(jid("a@b/1"), None), (jid("c@b/1"), Some(jid("a@b")))];
        unread.keep_farewells([(jid("c@b/2"), None), (jid("c@b/2"), Some(jid("d@b")))]);
        unread.keep_farewells(needed.clone());
        assert_eq!(unread.0.borrow().omissions.farewells, BTreeSet::from(needed));
    }

    #[test]
    fn farewells_of_others_leave_room_for_those_of_an_unread_account() {
        let unread = with_unread_account();
        unread.keep((0..200_000).map(|number| (jid(&format!("c@b/{number}")), None)), true);
        unread.keep_farewells([(jid("a@b/1"), None)]);
        let state = unread.0.borrow();
        assert!(state.omissions.farewells.len() < 200_000);
        assert!(state.omissions.farewells.contains(&(jid("a@b/1"), None)));
    }
}
