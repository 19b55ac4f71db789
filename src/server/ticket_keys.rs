//! Shares the keys of TLS session tickets among the nodes, so that a client can resume its TLS
//! session at any node. The keys are never stored. They are sent over the connections between
//! nodes, which are encrypted with other keys.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_net::tls::Certificates;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, warn};

/// The topic of the requests between nodes for ticket keys.
const TOPIC: u8 = 30;

/// How often this node fetches the ticket keys of the other nodes again. The interval can be long,
/// because a node shares each key hours before it starts to use it. This is an unmeasured default.
const REQUEST_INTERVAL: Duration = Duration::from_secs(600);

/// Interval between retries when another node does not answer a request for its ticket keys. Until
/// the keys arrive, a client with a ticket from that node needs a full TLS handshake here. This is
/// an unmeasured default.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node may take to answer a request for its ticket keys. This is an unmeasured default.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// If `request` asks for this node's ticket keys, answers it and returns `None`. Any other request
/// is returned to the caller unanswered.
pub(super) fn answer_key_request(
    certificates: &Certificates,
    request: NodeRequest,
) -> Option<NodeRequest> {
    if request.topic != TOPIC {
        return Some(request);
    }
    request.answer(certificates.ticket_keys().export_own(Instant::now()).into());
    None
}

/// Fetches the other nodes' ticket keys: at once from a new node, and from all nodes every
/// [`REQUEST_INTERVAL`]. Returns when this node has left the cluster.
pub(super) async fn fetch_keys(certificates: Arc<Certificates>, cluster: Arc<Cluster>) {
    let mut members = cluster.watch_members();
    let mut known: HashSet<NodeId> = HashSet::new();
    let mut ticks = interval(RETRY_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_request = Instant::now();
    loop {
        tokio::select! {
            changed = members.changed() => if changed.is_err() {
                return;
            },
            _ = ticks.tick() => {}
        }
        certificates.ticket_keys().rotate(Instant::now());
        if last_request.elapsed() >= REQUEST_INTERVAL {
            known.clear();
            last_request = Instant::now();
        }
        let current = Arc::clone(&members.borrow_and_update());
        known.retain(|node| current.contains(*node));
        let others = current.others().map(|member| member.node.id);
        let requests = others.filter(|node| !known.contains(node)).map(|node| {
            let (certificates, cluster) = (Arc::clone(&certificates), Arc::clone(&cluster));
            async move { fetch_keys_of(&certificates, &cluster, node).await.then_some(node) }
        });
        known.extend(requests.collect::<JoinSet<_>>().join_all().await.into_iter().flatten());
    }
}

async fn fetch_keys_of(certificates: &Certificates, cluster: &Arc<Cluster>, node: NodeId) -> bool {
    match cluster.request(node, TOPIC, Bytes::new(), ANSWER_TIME_MAX).await {
        Ok(keys) if certificates.ticket_keys().import(&keys, Instant::now()) => true,
        // do not repeat the request soon, because the answer would be the same
        Ok(_) => {
            warn!(%node, "cannot read the TLS ticket keys of a node");
            true
        }
        Err(error) => {
            debug!(%node, %error, "a node did not send its TLS ticket keys");
            false
        }
    }
}
