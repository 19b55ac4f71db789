//! The BOSH sessions (XEP-0124, XEP-0206) of this node. `web::bosh` receives their HTTP requests. A request
//! that arrives at another node of the cluster is forwarded to the node that has the session.

mod ack_proxy;
pub(super) mod body;
pub(super) mod exchange;
pub(super) mod session;

use std::sync::Arc;

use dashmap::DashMap;
use jabiru_cluster::node::NodeId;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use crate::bosh::session::BoshRequest;

/// Maximum size of a small request, in bytes. Any request above this size counts as large. This node reads at
/// most [`LARGE_MAX`] large requests at a time, to limit the memory that unauthenticated clients can occupy.
pub(super) const SMALL_REQUEST_BYTES_MAX: usize = 32 << 10;
const LARGE_MAX: usize = 64;

/// BOSH sessions of this node, by session id.
#[derive(Debug)]
pub(super) struct BoshSessions {
    pub(super) sessions: Arc<DashMap<String, mpsc::Sender<BoshRequest>>>,
    pub(super) sessions_max: usize,
    pub(super) large_request_permits: Semaphore,
    /// Cancellation handles for the requests that other nodes have forwarded to this node. Dropping a handle
    /// cancels the request. The key is the forwarding node and the number that it gave to the request.
    pub(super) forwarded: DashMap<(NodeId, u64), oneshot::Sender<()>>,
    /// Whether this node is stopping.
    pub(super) is_stopping: watch::Sender<bool>,
}

/// Guard for one entry in this node's map of BOSH sessions. Dropping the guard removes the entry.
/// The fields are the map and the session id.
pub(super) struct BoshSessionEntry(
    pub(super) Arc<DashMap<String, mpsc::Sender<BoshRequest>>>,
    pub(super) String,
);

impl Drop for BoshSessionEntry {
    fn drop(&mut self) {
        self.0.remove(&self.1);
    }
}

impl BoshSessions {
    /// Creates an empty map of BOSH sessions, with a limit of `sessions_max` sessions.
    pub(super) fn new(sessions_max: usize) -> Self {
        Self {
            sessions: Arc::default(),
            sessions_max,
            large_request_permits: Semaphore::new(LARGE_MAX),
            forwarded: DashMap::new(),
            is_stopping: watch::Sender::new(false),
        }
    }

    /// Waits until this node is stopping, so that idle connections of BOSH clients can be closed.
    pub(super) async fn stopped(&self) {
        // cannot fail: `self` holds the sender
        let _ = self.is_stopping.subscribe().wait_for(|stops| *stops).await;
    }
}
