//! Requests to several nodes at once: to close sessions, to send an announcement, or to look up the
//! IP addresses of clients.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::{ClusterNode, NodeId};
use jabiru_cluster::services::{CallError, Codec, Service, appended};
use jabiru_util::warn;
use jabiru_xmpp::jid::Jid;
use serde::{Deserialize, Serialize};

use crate::dedup::DedupId;
use crate::session::{SessionNumber, SessionRef};

/// Asks a node to close the sessions of a JID. The answer is the number of closed sessions. The same service
/// number is also used to announce the removal of an account (`router/accounts/removal/announcement`).
pub const KICK: Service<String, u64> =
    Service::new(13, "end of sessions", Codec::TEXT, COUNT).deadline(ANSWER_TIME_MAX);

/// Like [`KICK`], with a text for the clients.
pub const KICK_WITH_REASON: Service<(String, String), u64> =
    Service::new(221, "end of sessions with a reason", Codec::POSTCARD, COUNT)
        .deadline(ANSWER_TIME_MAX);

/// Asks a node to send an announcement to its sessions. The answer is the number of these sessions.
pub const ANNOUNCE: Service<Announcement, u64> =
    Service::new(14, "announcements", Codec::POSTCARD, COUNT).deadline(ANSWER_TIME_MAX);

/// Looks up the IP address and port of the client of each session. Sessions that have ended are left out.
pub const ADDRESSES: Service<Vec<SessionNumber>, Vec<(SessionNumber, SocketAddr)>> =
    Service::new(16, "addresses of sessions", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX);

/// A number of sessions.
pub const COUNT: Codec<u64> = Codec {
    encode: |count| Bytes::copy_from_slice(&count.to_be_bytes()),
    decode: |bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)),
};

/// How long a node may take to answer. If it takes longer, its data is left out of the result.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of sessions in one [`ADDRESSES`] request. This limits the size of the answer, which takes
/// at most 40 bytes for each session.
const REQUEST_SESSIONS_MAX: usize = 10_000;

/// A message from the operator to all online users of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The domain whose sessions get the announcement. It is also the sender of the announcement.
    pub domain: String,
    /// The subject of the announcement. May be empty.
    pub subject: String,
    /// The body of the message that the sessions get.
    pub text: String,
    /// Deduplication id: a session gets the announcement only once, even if it is sent again.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub id: Option<DedupId>,
}

/// The combined result of [`kick`] or [`announce`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AllNodesResult {
    /// Number of sessions that were closed or got the announcement, on all nodes that answered.
    pub sessions: u64,
    /// Number of nodes that did not answer in time.
    pub silent_nodes: usize,
}

/// Closes the sessions of a bare or full JID, on all nodes.
pub async fn kick(cluster: &Arc<Cluster>, address: &Jid) -> AllNodesResult {
    let entries = cluster.tables().sessions.find(address.bare().as_str());
    let members = cluster.members();
    let nodes = members.iter().map(|member| member.node.clone());
    let owners = nodes.filter(|node| entries.iter().any(|entry| entry.owner == node.id)).collect();
    add_up(cluster.call_each(KICK, owners, &address.as_str().to_owned()).await)
}

/// Like [`kick`], and tells the clients `reason`, unless it is empty.
pub async fn kick_with_reason(
    cluster: &Arc<Cluster>,
    address: &Jid,
    reason: &str,
) -> AllNodesResult {
    if reason.is_empty() {
        return kick(cluster, address).await;
    }
    add_up(cluster.call_all(KICK_WITH_REASON, &(address.to_string(), reason.to_owned())).await)
}

/// Sends an announcement to all available sessions of a domain.
pub async fn announce(cluster: &Arc<Cluster>, announcement: &Announcement) -> AllNodesResult {
    add_up(cluster.call_all(ANNOUNCE, announcement).await)
}

/// Returns the IP address and port of the client of each session in `session_refs`. If a node does
/// not answer in time, its sessions are missing from the result.
pub async fn client_addresses(
    cluster: &Arc<Cluster>,
    session_refs: impl IntoIterator<Item = SessionRef>,
) -> HashMap<SessionRef, SocketAddr> {
    let mut numbers_by_owner: BTreeMap<NodeId, Vec<SessionNumber>> = BTreeMap::new();
    for SessionRef { owner, number } in session_refs {
        numbers_by_owner.entry(owner).or_default().push(number);
    }
    let mut calls = Vec::new();
    for (owner, numbers) in numbers_by_owner {
        for batch in numbers.chunks(REQUEST_SESSIONS_MAX) {
            calls.push((owner, cluster.call(ADDRESSES, owner, &batch.to_vec())));
        }
    }
    let mut addresses = HashMap::new();
    for (owner, call) in calls {
        let found = call.await.into_iter().flatten();
        addresses.extend(found.map(|(number, address)| (SessionRef { owner, number }, address)));
    }
    addresses
}

fn add_up(answers: Vec<(ClusterNode, Result<u64, CallError>)>) -> AllNodesResult {
    let mut result = AllNodesResult::default();
    for (node, answer) in answers {
        match answer {
            Ok(sessions) => result.sessions += sessions,
            Err(error) => {
                warn!(node = %node.id, %error, "a node did not answer in time");
                result.silent_nodes += 1;
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn kick_with_a_reason_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "kick with a reason");
        wire_format.check_encoding(
            "topic, request and answer",
            &KICK_WITH_REASON.sample(&("a@b".to_owned(), "r".to_owned()), &2),
        );
        wire_format.finish();
    }
}
