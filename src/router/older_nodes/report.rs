//! What the sessions of a node have missed while another node took it for lost, and what follows from
//! that for each of them. Does no I/O. Among newer nodes, a report has only its time and the adopted
//! sessions: `catch_up` brings the rest.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::hash::stable_hash;
use jabiru_session_manager::session::{CARBONS, INTERESTED, RESUMABLE, SessionNumber};
use serde::{Deserialize, Serialize};

/// Kind of a missed stanza: a message for all sessions of the account. [`CARBONS`] and
/// [`INTERESTED`] stand for what only sessions with those flags get.
pub(crate) const FOR_ALL: u8 = 128;

/// Kind of a missed stanza: a stored message, which only one session of the account fetches.
pub(crate) const STORED: u8 = 64;

/// What one node has sent to the accounts of an absent one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MissedReport {
    /// By the hash of the account's name.
    pub(crate) by_account: HashMap<u64, Missed>,
    /// Sessions that have missed a stanza that was addressed to them.
    pub(crate) sessions: BTreeSet<SessionNumber>,
    /// Sessions that were adopted. Rooms have written to the adopted ones.
    pub(crate) adopted: BTreeSet<SessionNumber>,
    /// Whether they may have missed more.
    pub(crate) is_incomplete: bool,
    /// For how long the node was absent.
    pub(crate) time: Duration,
}

/// What was sent to one account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missed {
    kinds: u8,
    /// The hashes of the full JIDs whose sessions on this side have got all of it.
    served: Vec<u64>,
}

/// What becomes of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consequence {
    /// It has missed only what is sent again: presence and PEP events.
    GoesOn,
    /// It goes on after it has fetched the stored messages.
    Fetches,
    /// The other side has a session with its address, whose queue has all that it has missed.
    NeedsMerge,
    /// Its client has to log in again, and catch up.
    Ends,
}

/// Whether a session is due stanzas of any of these kinds.
fn is_due(row: &SessionRow, kinds: u8) -> bool {
    kinds & row.flags & (CARBONS | INTERESTED) != 0
        || (kinds & (FOR_ALL | STORED) != 0 && row.priority.is_some_and(|priority| priority >= 0))
}

impl Missed {
    /// A stanza of this `kind` for an account that has the sessions `rows`.
    pub(crate) fn new<'a>(kind: u8, rows: impl Iterator<Item = &'a SessionRow>) -> Self {
        // the roster pushes of two sides do not add up to the merged roster
        let is_served = |row: &&SessionRow| {
            kind != INTERESTED && row.flags & RESUMABLE != 0 && is_due(row, kind)
        };
        let served = rows.filter(is_served).map(|row| stable_hash(row.jid.as_bytes()));
        Self { kinds: kind, served: served.collect() }
    }

    /// Whether adding `later` changes nothing.
    pub(crate) fn covers(&self, later: &Self) -> bool {
        later.kinds & !self.kinds == 0 && self.served.iter().all(|jid| later.served.contains(jid))
    }

    pub(crate) fn add(&mut self, later: &Self) {
        self.kinds |= later.kinds;
        self.served.retain(|jid| later.served.contains(jid));
    }
}

impl MissedReport {
    /// Judges the session `number`. `rows` are all sessions of its account, on both sides.
    pub(crate) fn consequence<'a>(
        &self,
        (number, row): (SessionNumber, &SessionRow),
        mut rows: impl Iterator<Item = &'a SessionRow>,
    ) -> Consequence {
        let account = row.jid.split('/').next().unwrap_or_default();
        let (kinds, served) = match self.by_account.get(&stable_hash(account.as_bytes())) {
            _ if self.is_incomplete => (CARBONS | INTERESTED | STORED, &[][..]),
            Some(missed) => (missed.kinds, &missed.served[..]),
            None => (0, &[][..]),
        };
        let (has_stored, has_missed) = (is_due(row, kinds & STORED), is_due(row, kinds & !STORED));
        if self.sessions.contains(&number)
            || (has_stored && rows.any(|other| other.jid != row.jid && is_due(other, STORED)))
            || (has_missed && !served.contains(&stable_hash(row.jid.as_bytes())))
        {
            Consequence::Ends
        } else if has_missed || self.adopted.contains(&number) {
            Consequence::NeedsMerge
        } else if has_stored {
            Consequence::Fetches
        } else {
            Consequence::GoesOn
        }
    }
}
