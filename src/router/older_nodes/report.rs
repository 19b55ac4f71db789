//! Decides from the `notes` in a report what becomes of a session.

use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::hash::stable_hash;
use jabiru_session_manager::session::{BoundSession, CARBONS, INTERESTED, RESUMABLE};

use crate::Router;
use crate::absence_report::{Consequence, Missed, MissedReport};

/// Kind of a missed stanza: a message for all sessions of the account. [`CARBONS`] and
/// [`INTERESTED`] stand for what only sessions with those flags get.
pub(crate) const FOR_ALL: u8 = 128;

/// Kind of a missed stanza: a stored message, which only one session of the account fetches.
pub(crate) const STORED: u8 = 64;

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

/// Returns `None` if the notes do not keep `session` from going on. It then fetches the stored messages
/// that it has missed, unless it was adopted.
pub(crate) fn judge(
    router: &Router,
    report: &MissedReport,
    session: &BoundSession,
) -> Option<Consequence> {
    let account = session.jid.as_jid().bare_str();
    let entries = router.modules.sessions.of(account);
    let mut rows = entries.iter().map(|entry| &entry.row);
    let row = &session.row();
    let (kinds, served) = match report.by_account.get(&stable_hash(account.as_bytes())) {
        _ if report.is_incomplete => (CARBONS | INTERESTED | STORED, &[][..]),
        Some(missed) => (missed.kinds, &missed.served[..]),
        None => (0, &[][..]),
    };
    let (has_stored, has_missed) = (is_due(row, kinds & STORED), is_due(row, kinds & !STORED));
    if report.sessions.contains(&session.number)
        || (has_stored && rows.any(|other| other.jid != row.jid && is_due(other, STORED)))
        || (has_missed && !served.contains(&stable_hash(row.jid.as_bytes())))
    {
        // what a stand-in has missed does not matter to the session that gets its queue
        let is_stand_in = session.adoption().is_some_and(|from| from.is_silent);
        return Some(if is_stand_in { Consequence::NeedsMerge } else { Consequence::Ends });
    }
    if has_stored && !has_missed && !report.adopted.contains(&session.number) {
        router.offline.fetch(session, None);
    }
    has_missed.then(|| Consequence::of_fork(session))
}
