//! State that a session passes to its successor, on this node or another, when its client resumes
//! the stream over a new connection (XEP-0198 §5). Stanzas that the client has not received follow
//! separately: see `router::resumption`.

use std::collections::BTreeSet;

use bytes::Bytes;
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::dedup::EncodedId;
use crate::session::{BoundSession, CONTINUED, DISCONNECTED, RESUMABLE};

/// The state of a session, apart from its connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionHandover {
    /// The session's full JID.
    pub jid: FullJid,
    /// The session's priority. `None` if the session is not available.
    pub priority: Option<i8>,
    /// Flags of the session's row, such as `CARBONS`, except `DISCONNECTED`, `RESUMABLE` and `CONTINUED`.
    pub flags: u8,
    /// The session's last broadcast presence, serialised. Empty if the session is not available.
    pub presence: Bytes,
    /// Addresses that the session has sent directed presence to.
    pub directed_to: BTreeSet<Jid>,
    /// Sessions that have sent directed presence to this session.
    pub directed_from: BTreeSet<FullJid>,
    /// The full JIDs that were reported to this client as unavailable because their node was lost.
    pub lost_sessions: BTreeSet<FullJid>,
    /// Ids of the latest messages that the client has received, so that the successor drops repetitions. The
    /// ids of messages that are still queued are left out: if the handover fails, these messages reach the
    /// successor by another route, and must not be dropped.
    pub dedup_ids: Vec<EncodedId>,
}

impl SessionHandover {
    /// The state of this session, without the deduplication ids.
    pub fn without_ids(session: &BoundSession) -> Self {
        let directed_from = session.directed_from().clone();
        let lost_sessions = session.lost_sessions().clone();
        let row = session.row();
        let (presence, directed_to) = {
            let sent_presence = session.sent_presence();
            (sent_presence.last.as_ref().map(Stanza::write), sent_presence.directed_to.clone())
        };
        Self {
            jid: session.jid.clone(),
            priority: row.priority,
            flags: row.flags & !(DISCONNECTED | RESUMABLE | CONTINUED),
            presence: presence.unwrap_or_default(),
            directed_to,
            directed_from,
            lost_sessions,
            dedup_ids: Vec::new(),
        }
    }

    /// Copies the state into `session`, the successor. The priority and the flags are not copied,
    /// because the successor was already created with them.
    pub fn apply_to(self, session: &BoundSession) {
        {
            let mut sent_presence = session.sent_presence();
            sent_presence.last = Stanza::parse_bytes(self.presence).ok();
            sent_presence.directed_to = self.directed_to;
        }
        *session.directed_from() = self.directed_from;
        *session.lost_sessions() = self.lost_sessions;
        let mut dedup_window = session.dedup_window();
        let count = self.dedup_ids.len();
        for dedup_id in self.dedup_ids.into_iter().filter_map(EncodedId::decode) {
            dedup_window.insert_behind(dedup_id, || count);
        }
    }
}
