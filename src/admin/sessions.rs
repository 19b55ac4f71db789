//! Lists the client sessions of all nodes.

use std::collections::BTreeMap;

use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::ephemeral_table::TableEntry;
use jabiru_cluster::node::NodeId;
use jabiru_session_manager::all_nodes;
use jabiru_session_manager::session::{DISCONNECTED, SessionNumber, SessionRef};
use jabiru_session_manager::sessions::bound_at;

use crate::Admin;
use crate::actions::ActionError;
use crate::actions::accounts::parse_account;
use crate::actions::sessions::{bare_jid, is_in_domain};
use crate::control_protocol::SessionInfo;

/// Sort key of a listed session: its full JID, its node, and its session number on that node. The
/// full JID alone is not unique, because two nodes may briefly have sessions with the same JID.
type SessionSortKey = (Box<str>, NodeId, SessionNumber);

/// Which sessions [`list`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionListFilter {
    /// Only sessions of this account.
    pub account: Option<String>,
    /// Only sessions of this domain.
    pub domain: Option<String>,
    /// Only sessions whose full JID is equal to this text or sorts after it. An empty text matches
    /// all sessions.
    pub from: String,
}

/// Lists one page of the sessions that match the filter, sorted by full JID. Returns three values:
///
/// - the first `limit` matching sessions;
/// - the full JID at which the next page begins, or `None` if this is the last page;
/// - the number of matching sessions on this page and all later pages.
///
/// # Errors
///
/// [`ActionError`].
pub async fn list(
    admin: &Admin,
    filter: &SessionListFilter,
    limit: usize,
) -> Result<(Vec<SessionInfo>, Option<String>, usize), ActionError> {
    let mut count = 0;
    let mut rows: BTreeMap<SessionSortKey, TableEntry<SessionRow>> = BTreeMap::new();
    let mut add_entry = |entry: TableEntry<SessionRow>| {
        let jid = &entry.row.jid;
        let of_domain =
            filter.domain.as_deref().is_none_or(|domain| is_in_domain(bare_jid(jid), domain));
        if !of_domain || **jid < *filter.from {
            return;
        }
        count += 1;
        let is_early = rows.last_key_value().is_none_or(|((last, ..), _)| jid < last);
        if rows.len() <= limit || is_early {
            rows.insert((jid.clone(), entry.owner, entry.number), entry);
        }
        if rows.len() > limit.saturating_add(1) {
            rows.pop_last();
        }
    };
    match &filter.account {
        None => admin.cluster.tables().sessions.for_each(add_entry),
        Some(account) => {
            let account = parse_account(account)?;
            admin.sessions.of(account.as_str()).into_iter().for_each(&mut add_entry);
        }
    }
    let next = (rows.len() > limit).then(|| rows.pop_last()).flatten();
    let session_ref =
        |entry: &TableEntry<SessionRow>| SessionRef { owner: entry.owner, number: entry.number };
    let addresses =
        all_nodes::client_addresses(&admin.cluster, rows.values().map(session_ref)).await;
    let members = admin.cluster.members();
    let info = |entry: TableEntry<SessionRow>| {
        let node = members.get(entry.owner).map(|member| member.node.name.to_string());
        let address = addresses.get(&session_ref(&entry)).map(ToString::to_string);
        SessionInfo {
            jid: entry.row.jid.into(),
            node: node.unwrap_or_default(),
            priority: entry.row.priority,
            bound: bound_at(entry.row.bound),
            address,
            is_away: entry.row.flags & DISCONNECTED != 0,
        }
    };
    let sessions = rows.into_values().map(info).collect();
    Ok((sessions, next.map(|((jid, ..), _)| jid.into()), count))
}
