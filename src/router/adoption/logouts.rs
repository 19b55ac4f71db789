//! While a node is absent, one of its clients may go on at another node, and then log out there. No row in
//! the session table shows that afterwards, so the returning node would assume that the client is only
//! asleep. This module notes such logouts, so that they can be reported to the returning node.
//!
//! The notes are only in memory. If they are lost before the absent node is back, that node keeps such a
//! session until it expires. The only alternative is to end the sessions of all its sleeping clients.

use std::collections::BTreeMap;

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, RowChange, SessionRow};
use jabiru_session_manager::session::{DISCONNECTED, SessionNumber};
use jabiru_session_manager::sessions::STAMP_STEP;

/// The resumable sessions of one absent node, by their full JIDs.
#[derive(Debug, Default)]
pub(super) struct Logouts(BTreeMap<Box<str>, AbsentSession>);

#[derive(Debug)]
struct AbsentSession {
    number: SessionNumber,
    bound: u64,
    /// The lowest bind stamp that counts as a later session of this client. Rows below it are ignored.
    latest: u64,
    has_logged_out: bool,
}

impl Logouts {
    /// Watches the sessions in `rows`, which are those of the absent node, sorted with the latest first.
    pub(super) fn of(rows: &[TableEntry<SessionRow>]) -> Self {
        let mut sessions = BTreeMap::new();
        for entry in rows {
            sessions.entry(entry.row.jid.clone()).or_insert(AbsentSession {
                number: entry.number,
                bound: entry.row.bound,
                // skip sessions that were adopted but not resumed: an adoption adds less than `STAMP_STEP`
                latest: entry.row.bound.saturating_add(STAMP_STEP),
                has_logged_out: false,
            });
        }
        Self(sessions)
    }

    pub(super) fn note(&mut self, change: &RowChange) {
        let Some(EphemeralRow::Session(row)) = change.new.as_ref().or(change.old.as_ref()) else {
            return;
        };
        if let Some(session) = self.0.get_mut(&*row.jid)
            && row.bound >= session.latest
        {
            session.latest = row.bound;
            // a disconnected session that expires is no logout: the client may have gone to the absent node
            session.has_logged_out = change.new.is_none() && row.flags & DISCONNECTED == 0;
        }
    }

    /// The sessions whose clients have logged out, with their bind stamps.
    pub(super) fn sessions(&self) -> BTreeMap<SessionNumber, u64> {
        let ended = self.0.values().filter(|session| session.has_logged_out);
        ended.map(|session| (session.number, session.bound)).collect()
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;

    use super::*;

    #[test]
    fn only_the_end_of_the_latest_session_with_a_client_is_a_logout() {
        let owner = NodeId::new(1, 1);
        let row = |bound, flags| SessionRow { jid: "a@b/c".into(), priority: None, flags, bound };
        // each change: the bind stamp, the flags, and whether the row is removed
        let is_logout = |changes: &[(u64, u8, bool)]| {
            let mut logouts = Logouts::of(&[TableEntry { owner, number: 7, row: row(100, 0) }]);
            for &(bound, flags, is_removed) in changes {
                let row = Some(EphemeralRow::Session(row(bound, flags)));
                let (old, new) = if is_removed { (row, None) } else { (None, row) };
                logouts.note(&RowChange { owner, number: bound, old, new });
            }
            logouts.sessions().get(&7) == Some(&100)
        };
        assert!(is_logout(&[(200, 0, false), (101, 0, true), (200, 0, true)]));
        assert!(!is_logout(&[(101, 0, true)]), "an adoption");
        assert!(!is_logout(&[(200, DISCONNECTED, true)]), "an expiry");
        assert!(!is_logout(&[(300, 0, false), (200, 0, true)]), "a handover");
        assert!(!is_logout(&[(200, 0, true), (300, 0, false)]), "a further login");
    }
}
