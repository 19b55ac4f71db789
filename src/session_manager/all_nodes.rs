//! Requests to several nodes at once: to close sessions, to send an announcement, or to look up the
//! IP addresses of clients.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_util::warn;
use jabiru_xmpp::jid::Jid;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::session::{SessionNumber, SessionRef};

/// Numbers that identify the requests of this module among all requests between nodes.
pub mod topic {
    /// Close the sessions of the JID in the request. Also carries the end of accounts
    /// (`router/account_removal/announcement`).
    pub const KICK: u8 = 13;
    /// Send an announcement to sessions of the node that gets the request.
    pub const ANNOUNCE: u8 = 14;
    /// Look up the client's IP address and port for each session in the request.
    pub const ADDRESSES: u8 = 16;
}

/// How long a node may take to answer. If it takes longer, its data is left out of the result.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of sessions in one [`topic::ADDRESSES`] request. Further sessions are sent in
/// other requests. This limits the size of the answer, which takes at most 40 bytes for each
/// session.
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
}

/// The combined result of [`kick`] or [`announce`]: how many sessions were affected, and how many
/// nodes did not answer.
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
    let mut owners: Vec<_> = entries.iter().map(|entry| entry.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    let body = Bytes::copy_from_slice(address.as_str().as_bytes());
    request_all(cluster, owners, topic::KICK, body).await
}

/// Sends an announcement to all available sessions of a domain.
pub async fn announce(cluster: &Arc<Cluster>, announcement: &Announcement) -> AllNodesResult {
    let nodes = cluster.members().iter().map(|member| member.node.id).collect();
    let body = postcard::to_stdvec(announcement).expect("texts can be written");
    request_all(cluster, nodes, topic::ANNOUNCE, body.into()).await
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
    let mut requests = JoinSet::new();
    for (owner, numbers) in numbers_by_owner {
        for batch in numbers.chunks(REQUEST_SESSIONS_MAX) {
            let cluster = Arc::clone(cluster);
            let body = postcard::to_stdvec(batch).expect("numbers can be written");
            requests.spawn(async move {
                let topic = topic::ADDRESSES;
                let answer =
                    cluster.request(owner, topic, body.into(), ANSWER_TIME_MAX).await.ok()?;
                let answer: Vec<(SessionNumber, SocketAddr)> =
                    postcard::from_bytes(&answer).ok()?;
                Some((owner, answer))
            });
        }
    }
    let mut addresses = HashMap::new();
    while let Some(answer) = requests.join_next().await {
        let Some((owner, found)) = answer.ok().flatten() else { continue };
        let found = found.into_iter();
        addresses.extend(found.map(|(number, address)| (SessionRef { owner, number }, address)));
    }
    addresses
}

/// How long [`wait_until_caught_up`] waits for a node's answer before it gives up.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);

/// Waits until the other nodes have processed everything that this node has sent them so far. This
/// keeps a fast node from running ahead of slow ones. Gives up after `CATCH_UP_TIME_MAX`.
pub async fn wait_until_caught_up(cluster: &Arc<Cluster>) {
    let mut requests = JoinSet::new();
    for member in cluster.members().others() {
        let (cluster, node) = (Arc::clone(cluster), member.node.id);
        requests.spawn(async move { wait_for_node(&cluster, node, CATCH_UP_TIME_MAX).await });
    }
    while requests.join_next().await.is_some() {}
}

/// Waits until `node` has processed everything that this node has sent it so far, or is lost. Gives
/// up after `time_max`.
///
/// It works by sending the node a request and waiting for the answer. A node handles requests and
/// stanzas in order of arrival, so its answer shows that it has caught up. Any request would do. An
/// empty [`topic::ADDRESSES`] request is used because every version of this server answers it.
pub async fn wait_for_node(cluster: &Arc<Cluster>, node: NodeId, time_max: Duration) {
    let no_sessions = postcard::to_stdvec(&Vec::<SessionNumber>::new()).unwrap_or_default();
    drop(cluster.request(node, topic::ADDRESSES, no_sessions.into(), time_max).await);
}

/// Builds the answer to a [`topic::ADDRESSES`] request, whose body is `request`. For each requested
/// session, `address` is called to get the client's IP address and port. If it returns `None`, the
/// session is left out of the answer.
pub fn answer_addresses(
    request: &[u8],
    address: impl Fn(SessionNumber) -> Option<SocketAddr>,
) -> Bytes {
    let numbers: Vec<SessionNumber> = postcard::from_bytes(request).unwrap_or_default();
    let numbers = numbers.into_iter().take(REQUEST_SESSIONS_MAX);
    let addresses: Vec<(SessionNumber, SocketAddr)> =
        numbers.filter_map(|number| Some((number, address(number)?))).collect();
    postcard::to_stdvec(&addresses).expect("addresses can be written").into()
}

async fn request_all(
    cluster: &Arc<Cluster>,
    nodes: Vec<NodeId>,
    topic: u8,
    body: Bytes,
) -> AllNodesResult {
    let mut requests = JoinSet::new();
    for node in nodes {
        let (cluster, body) = (Arc::clone(cluster), body.clone());
        requests.spawn(async move {
            (node, cluster.request(node, topic, body, ANSWER_TIME_MAX).await.ok())
        });
    }
    let mut result = AllNodesResult::default();
    while let Some(Ok((node, answer))) = requests.join_next().await {
        match answer.as_deref().map(TryInto::try_into) {
            Some(Ok(bytes)) => result.sessions += u64::from_be_bytes(bytes),
            _ => {
                warn!(%node, topic, "a node did not answer in time");
                result.silent_nodes += 1;
            }
        }
    }
    result
}

/// Encodes the answer to [`topic::KICK`] and [`topic::ANNOUNCE`]: the number of sessions that were
/// closed or got the announcement.
pub fn encode_count(sessions: usize) -> Bytes {
    Bytes::copy_from_slice(&(sessions as u64).to_be_bytes())
}
