//! Notices that the clients of this node together send more than the cluster can handle. Without this check,
//! the queues between nodes would grow until calls time out and nodes give each other up. The lag is measured
//! with a barrier: a round trip to all nodes that waits behind their queued work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jabiru_cluster::handle::Cluster;
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;

/// This node begins a barrier after reading this many XML elements from its clients. A slow barrier counts as
/// overload only if the clients send this many more while it runs. Unmeasured default.
const ELEMENTS_MAX: u64 = 1_024;

/// A barrier that takes longer shows that other nodes are behind. Unmeasured default: more than a round trip.
const BARRIER_TIME_MAX: Duration = Duration::from_millis(200);

/// How far the cluster is behind the clients of this node.
#[derive(Debug, Default)]
pub struct ClusterLag {
    /// Elements that were read since the latest barrier began.
    elements: AtomicU64,
    /// When the running barrier began.
    since: Mutex<Option<Instant>>,
}

impl ClusterLag {
    /// Counts XML elements read from a client, and begins a barrier when one is due.
    pub fn count(self: &Arc<Self>, elements: u32, cluster: &Arc<Cluster>) {
        let elements = u64::from(elements);
        if self.elements.fetch_add(elements, Ordering::Relaxed) + elements < ELEMENTS_MAX {
            return;
        }
        let mut since = self.since.lock();
        if since.is_some() {
            return;
        }
        *since = Some(Instant::now());
        self.elements.store(0, Ordering::Relaxed);
        drop(since);
        let this = Arc::clone(self);
        let cluster = Arc::clone(cluster);
        spawn(async move {
            cluster.barrier().await;
            *this.since.lock() = None;
        });
    }

    /// How long the running barrier has taken so far. `None` if the cluster keeps up.
    pub fn get(&self) -> Option<Duration> {
        if self.elements.load(Ordering::Relaxed) < ELEMENTS_MAX {
            return None;
        }
        self.since.lock().map(|since| since.elapsed()).filter(|lag| *lag > BARRIER_TIME_MAX)
    }
}
