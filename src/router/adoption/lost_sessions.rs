//! Decides which copies of a lost node's sessions are adopted. Rows and copies travel separately, so
//! around a resumption the backup node can have one without the other:
//!
//! | row | copy | the session |
//! |---|---|---|
//! | yes | yes | is adopted |
//! | yes | of its predecessor on the same node | is adopted from that copy |
//! | no | yes | is adopted if another node has handed it a stream; otherwise it has ended |

use std::collections::HashMap;

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::copy::SessionCopy;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SessionNumber, SessionRef};
use jabiru_session_manager::session_description::SessionDescription;
use jabiru_session_manager::sessions::STAMP_STEP;
use jabiru_session_manager::stream_orders::LostSessions;
use jabiru_util::compact::CompactSort;

use super::{Adoption, STEP_TIME_MAX};
use crate::session_ref;

/// Asks a node to answer when it has noticed the loss of the given node. The answer lists the lost node's
/// sessions to which the asked node was handing over streams.
pub(super) const SUCCESSORS: Service<NodeId, Vec<SessionNumber>> =
    Service::new(156, "handovers to a lost node", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(STEP_TIME_MAX)
        .repeatable();

impl Adoption {
    /// Returns the sessions to adopt, and removes their copies from `copies`. The latest session comes first,
    /// so that a successor is preferred to its predecessor. `rows` are the resumable sessions of the lost
    /// `node`.
    pub(super) async fn lost_sessions(
        &self,
        node: NodeId,
        rows: &[TableEntry<SessionRow>],
        copies: &mut HashMap<SessionNumber, Box<SessionCopy>>,
    ) -> LostSessions {
        let mut lost = LostSessions::new();
        // maps a full JID to its latest successor: the bind stamp, and the row if the copy is missing
        let mut successors = HashMap::new();
        for entry in rows {
            let copy = copies.remove(&entry.number);
            if entry.row.flags & CONTINUED != 0 {
                let without_copy = copy.is_none().then_some(entry);
                successors.entry(&*entry.row.jid).or_insert((entry.row.bound, without_copy));
            }
            lost.extend(copy.map(|copy| (entry.clone(), copy)));
        }
        if copies.is_empty() {
            return lost;
        }
        let handed = self.ask_all(SUCCESSORS, node).await;
        for (number, copy) in std::mem::take(copies) {
            let Some(SessionDescription { state, bound, .. }) = SessionDescription::in_copy(&copy)
            else {
                continue;
            };
            match successors.get_mut(state.jid.as_str()) {
                Some((later, without_copy)) if *later > bound => {
                    lost.extend(without_copy.take().map(|entry| (entry.clone(), copy.clone())));
                }
                _ if handed.iter().any(|(_, numbers)| numbers.contains(&number)) => {}
                _ => {
                    copies.insert(number, copy);
                    continue;
                }
            }
            let jid = state.jid.as_str().into();
            let row = SessionRow { jid, priority: state.priority, flags: state.flags, bound };
            lost.push((TableEntry { owner: node, number, row }, copy));
        }
        lost.compact_sort_by_key(|(entry, _)| std::cmp::Reverse(entry.row.bound));
        lost
    }

    /// Among a lost node's `rows`, finds the sessions that this lost node had made by adoption, and maps each
    /// to its original session. Skips the rows that another node has `adopted` in turn.
    pub(super) fn find_originals(
        &self,
        rows: &[TableEntry<SessionRow>],
        adopted: &HashMap<SessionNumber, NodeId>,
    ) -> HashMap<SessionNumber, SessionRef> {
        let mut originals = HashMap::new();
        for lost in rows {
            if lost.row.flags & CONTINUED == 0 || adopted.contains_key(&lost.number) {
                continue;
            }
            if let Some(original) = self.original_of(lost.owner, &lost.row) {
                originals.insert(lost.number, original);
            }
        }
        originals
    }

    /// If `row` is a session that the node `owner` made by adoption, and no client has resumed it, returns
    /// the original session, from whose copy it was made. Returns `None` while the original's node is away.
    pub(super) fn original_of(&self, owner: NodeId, row: &SessionRow) -> Option<SessionRef> {
        let account = row.jid.split('/').next().unwrap_or_default();
        let entries = self.modules.cluster.tables().sessions.find(account);
        // the original has a slightly lower bind stamp: adoption adds 1, resumption at least `STAMP_STEP`
        let original = entries.iter().find(|entry| {
            entry.owner != owner
                && entry.row.jid == row.jid
                && (1..STAMP_STEP).contains(&row.bound.saturating_sub(entry.row.bound))
        });
        original.map(session_ref)
    }

    /// `lost` has the sessions that no node has adopted. If one shares its stream with an adopted session
    /// here, ends the adopted session, because it lacks the stanzas that only the lost one had.
    pub(super) fn end_incomplete_streams(&self, lost: &[TableEntry<SessionRow>]) {
        let (sessions, table) = (&self.modules.sessions, &self.modules.cluster.tables().sessions);
        for TableEntry { row, .. } in lost {
            let is_incomplete = |session: &BoundSession| {
                let stamp = session.adopted_stamp();
                let lacks_predecessor = row.bound < stamp && session.stream.is_being_adopted();
                let lacks_successor = row.flags & CONTINUED != 0
                    && stamp.saturating_add(STAMP_STEP) <= row.bound
                    && sessions.successor_of(session).is_none();
                lacks_predecessor || lacks_successor
            };
            let account = row.jid.split('/').next().unwrap_or_default();
            for number in table.numbers_of(self.router.me(), account) {
                if let Some(session) = sessions.local(number)
                    && session.stream.adoption().is_some()
                    && *row.jid == *session.jid.as_str()
                    && is_incomplete(&session)
                {
                    self.absences.end_after_second_fault(&session);
                }
            }
        }
    }
}
