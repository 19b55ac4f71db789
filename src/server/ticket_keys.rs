//! Shares the keys of TLS session tickets among the nodes, so that a client can resume its TLS
//! session at any node. The keys are never stored. They are sent over the connections between
//! nodes, which are encrypted with other keys.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_net::tls::Certificates;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, warn};

/// Asks a node for its own ticket keys.
const KEYS: Service<(), Bytes> = Service::new(30, "TLS ticket keys", Codec::POSTCARD, Codec::BYTES);

/// How often this node fetches the ticket keys of the other nodes again. The interval can be long,
/// because a node shares each key hours before it starts to use it. This is an unmeasured default.
const REQUEST_INTERVAL: Duration = Duration::from_secs(600);

/// Interval between retries when another node does not answer a request for its ticket keys. Until
/// the keys arrive, a client with a ticket from that node needs a full TLS handshake here. This is
/// an unmeasured default.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Answers other nodes that ask for this node's ticket keys.
pub(super) fn serve(cluster: &Cluster, certificates: &Arc<Certificates>) {
    cluster.serve_now(KEYS, certificates, |certificates, ()| {
        certificates.ticket_keys().export_own(Instant::now()).into()
    });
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
        let others = current.others().map(|member| member.node.clone());
        let new = others.filter(|node| !known.contains(&node.id)).collect();
        for (node, keys) in cluster.call_each(KEYS, new, &()).await {
            let node = node.id;
            match keys {
                Ok(keys) => {
                    if !certificates.ticket_keys().import(&keys, Instant::now()) {
                        warn!(%node, "cannot read the TLS ticket keys of a node");
                    }
                    // unreadable keys too, because the next answer would be the same
                    known.insert(node);
                }
                Err(error) => debug!(%node, %error, "a node did not send its TLS ticket keys"),
            }
        }
    }
}
