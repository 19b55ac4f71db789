//! Finds the sessions of an account that must be closed, because a later session has the same full
//! JID, or because the account has too many sessions.
//!
//! The functions do no I/O. Every node gets the same result from the same rows, and closes its own sessions.

use std::cmp::Reverse;

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_xmpp::error::{StreamCondition, StreamError};

/// A session that must be closed, and why.
#[derive(Debug)]
pub struct SessionToClose<'a> {
    /// The session's row.
    pub entry: &'a TableEntry<SessionRow>,
    /// Why the session must be closed.
    pub reason: SessionCloseReason,
}

/// Why a session is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionCloseReason {
    /// A later session has the same full JID.
    Replaced,
    /// The account has too many sessions, and this is one of the oldest.
    TooMany,
}

impl SessionCloseReason {
    /// The stream error that is sent to the client.
    pub fn stream_error(self) -> StreamError {
        match self {
            Self::Replaced => {
                StreamError::new(StreamCondition::Conflict, "replaced by a new session")
            }
            Self::TooMany => StreamError::new(
                StreamCondition::PolicyViolation,
                "too many sessions of this account",
            ),
        }
    }
}

/// Sorts sessions by the time when they were bound, the latest first. Sessions with equal times are
/// sorted by node and number, so that all nodes agree.
pub fn sort_latest_first(entries: &mut [TableEntry<SessionRow>]) {
    entries.sort_unstable_by_key(|entry| Reverse((entry.row.bound, entry.owner, entry.number)));
}

/// Returns the sessions that must be closed. `entries` are all sessions of one account, sorted by
/// [`sort_latest_first`]. If several sessions have the same full JID, all but the latest are
/// closed. If more than `sessions_max` sessions remain, the oldest ones are closed too. At least
/// one session always stays open.
pub fn sessions_to_close(
    entries: &[TableEntry<SessionRow>],
    sessions_max: usize,
) -> Vec<SessionToClose<'_>> {
    let mut remaining: Vec<&str> = Vec::new();
    let mut to_close = Vec::new();
    for entry in entries {
        if remaining.iter().any(|jid| **jid == *entry.row.jid) {
            to_close.push(SessionToClose { entry, reason: SessionCloseReason::Replaced });
        } else if remaining.len() >= sessions_max.max(1) {
            to_close.push(SessionToClose { entry, reason: SessionCloseReason::TooMany });
        } else {
            remaining.push(&entry.row.jid);
        }
    }
    to_close
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;

    use super::*;

    /// Checks which sessions are closed. Each of `sessions` is written as `resource@node:stamp`,
    /// where `stamp` is the time when it was bound, and each of `expected`, the closed ones, as
    /// `resource@node:reason`.
    #[track_caller]
    fn check(sessions: &str, sessions_max: usize, expected: &str) {
        let mut entries: Vec<_> = sessions
            .split_whitespace()
            .map(|word| {
                let (resource, rest) = word.split_once('@').expect("resource@node:stamp");
                let (node, stamp) = rest.split_once(':').expect("node:stamp");
                let jid = format!("juliet@im/{resource}").into();
                let bound = stamp.parse().expect("a number");
                TableEntry {
                    owner: NodeId::new(node.parse().expect("a number"), 0),
                    number: 1,
                    row: SessionRow { jid, priority: None, flags: 0, bound },
                }
            })
            .collect();
        sort_latest_first(&mut entries);
        let closed: Vec<_> = sessions_to_close(&entries, sessions_max)
            .iter()
            .map(|session| {
                let resource = session.entry.row.jid.rsplit('/').next().unwrap_or_default();
                let node = session.entry.owner.generation;
                format!("{resource}@{node}:{:?}", session.reason)
            })
            .collect();
        assert_eq!(closed.join(" "), expected, "{sessions}");
    }

    #[test]
    fn latest_session_keeps_the_full_jid() {
        check("", 9, "");
        check("a@1:5", 9, "");
        check("a@1:5 b@1:5", 9, "");
        check("a@1:5 a@2:6", 9, "a@1:Replaced");
        check("a@2:6 a@1:7", 9, "a@2:Replaced");
        check("a@1:5 a@2:5", 9, "a@1:Replaced");
        check("a@1:5 b@2:6 a@2:7 a@3:8", 9, "a@2:Replaced a@1:Replaced");
    }

    #[test]
    fn oldest_sessions_above_the_limit_are_closed() {
        check("a@1:1 b@2:2 c@3:3", 2, "a@1:TooMany");
        check("a@1:1 b@2:2 a@3:3", 2, "a@1:Replaced");
        check("a@1:1 b@2:2", 0, "a@1:TooMany");
    }
}
