//! Actions on the client sessions of all nodes.

use std::collections::HashSet;

use jabiru_features::operator::{ActionError, check_text};
use jabiru_router::extension::Modules;
use jabiru_session_manager::all_nodes::{self, AllNodesResult};
use jabiru_session_manager::session::SessionRef;
use jabiru_xmpp::jid::Jid;

/// Closes the sessions of a bare JID, or the session of a full JID.
///
/// # Errors
///
/// [`ActionError::Argument`].
pub async fn kick(modules: &Modules, address: &str) -> Result<AllNodesResult, ActionError> {
    kick_with_reason(modules, address, "").await
}

/// Like [`kick`], and tells the clients `reason` unless it is empty.
///
/// # Errors
///
/// [`ActionError::Argument`].
pub async fn kick_with_reason(
    modules: &Modules,
    address: &str,
    reason: &str,
) -> Result<AllNodesResult, ActionError> {
    if !reason.is_empty() {
        check_text(reason)?;
    }
    let message = || format!("{address:?} is not an address");
    let jid = Jid::parse(address).map_err(|_| ActionError::argument("address", message()))?;
    Ok(all_nodes::kick_with_reason(&modules.cluster, &jid, reason).await)
}

/// The latest session with a full JID.
pub(crate) fn find(modules: &Modules, address: &str) -> Option<SessionRef> {
    let jid = Jid::parse(address).ok()?;
    let entries = modules.sessions.of(jid.bare_str()).into_iter();
    let entry = entries
        .filter(|entry| *entry.row.jid == *jid.as_str())
        .max_by_key(|entry| entry.row.bound)?;
    Some(SessionRef { owner: entry.owner, number: entry.number })
}

/// Bare JIDs of a domain's accounts that have an available session.
pub fn online_accounts(modules: &Modules, domain: &str) -> HashSet<String> {
    let mut names = HashSet::new();
    modules.cluster.tables().sessions.for_each(|entry| {
        let bare = bare_jid(&entry.row.jid);
        if entry.row.priority.is_some() && is_in_domain(bare, domain) {
            names.insert(bare.to_owned());
        }
    });
    names
}

/// Counts the sessions of `domain`, or of all domains if it is `None`. Sessions count whether or
/// not they are available.
pub fn count(modules: &Modules, domain: Option<&str>) -> usize {
    let mut count = 0;
    modules.cluster.tables().sessions.for_each(|entry| {
        count +=
            usize::from(domain.is_none_or(|domain| is_in_domain(bare_jid(&entry.row.jid), domain)));
    });
    count
}

/// Removes the resource from an address.
pub fn bare_jid(jid: &str) -> &str {
    jid.split('/').next().unwrap_or_default()
}

/// Whether a bare JID belongs to this domain.
pub fn is_in_domain(bare: &str, domain: &str) -> bool {
    bare.split_once('@').is_some_and(|(_, own)| own == domain)
}
