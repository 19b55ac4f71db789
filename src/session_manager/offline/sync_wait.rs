//! Delays the delivery of offline messages until the account's home node has fetched the rows that it lacks
//! from other nodes. This keeps the messages in order. After a split, each side has stored different
//! messages, so a sender's last message might reach the home node before the first one.
//!
//! If a request for offline messages would have to wait too long, it is answered with "not yet".
//! The requesting node then knows that this node is alive, and asks again.
//!
//! The rows of another node may never arrive, for example if its disk cannot be read. So the total
//! wait for each node is limited too, with a higher limit while rows arrive. After that, this node
//! waits for the other node again only if it rejoins the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use jabiru_cluster::node::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Maximum time that one request for offline messages waits for the rows of other nodes. It is
/// shorter than the requesting node's timeout, and longer than the rows normally need to arrive.
/// Measured: usually under 0.1 s, and 1.2 s for 400 rows on a machine with two busy cores.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(2_500);

/// Maximum total time, over all requests for offline messages, to wait for the rows of one node.
/// This is an unmeasured default, chosen to allow three attempts to fetch the rows.
const NODE_TIME_MAX: Duration = Duration::from_secs(10);

/// Replaces [`NODE_TIME_MAX`] while rows keep arriving, that is, while the last one is younger than that.
/// Rows arrive in no order, so giving up early leaves gaps among the messages. The wait still needs a limit,
/// because sessions hold back new messages meanwhile. This is an unmeasured default.
const FETCH_TIME_MAX: Duration = Duration::from_secs(30);

/// How often the home node checks whether the rows of the other nodes have arrived.
const PAUSE: Duration = Duration::from_millis(20);

/// The connected nodes from which this node has yet to fetch durable rows. Each node maps to its
/// `ClusterMember::arrival`, a number that changes when the node rejoins the cluster.
pub(crate) type UnsyncedNodes = BTreeMap<NodeId, u64>;

/// Tracks how long this node has been waiting for the rows of each other node.
#[derive(Debug, Default)]
pub(crate) struct SyncWait {
    /// For each node whose rows are missing: its `ClusterMember::arrival`, and when the wait began. If the
    /// node rejoins the cluster, `arrival` changes and the wait begins anew.
    since: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
}

impl SyncWait {
    /// Waits until offline messages may be sent to sessions. The closure `unsynced` lists the nodes whose
    /// rows are still missing, and `since_fetch` says how long ago missing rows last arrived.
    ///
    /// The wait for a node is over when its rows have arrived, or at its time limit. Returns
    /// `true` once the wait is over for all nodes.
    ///
    /// Returns `false` if this call has lasted [`REQUEST_TIME_MAX`]. The caller must then call again before
    /// it sends offline messages.
    pub(crate) async fn wait(
        &self,
        unsynced: impl Fn() -> UnsyncedNodes,
        since_fetch: impl Fn() -> Option<Duration>,
    ) -> bool {
        let deadline = Instant::now() + REQUEST_TIME_MAX;
        while self.must_wait(&unsynced(), since_fetch()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(PAUSE).await;
        }
        true
    }

    /// Whether there is a node in `unsynced` whose time limit has not passed yet.
    fn must_wait(&self, unsynced: &UnsyncedNodes, since_fetch: Option<Duration>) -> bool {
        let is_fetching = since_fetch.is_some_and(|time| time < NODE_TIME_MAX);
        let time_max = if is_fetching { FETCH_TIME_MAX } else { NODE_TIME_MAX };
        let now = Instant::now();
        let mut since = self.since.lock();
        since.retain(|node, (arrival, _)| unsynced.get(node) == Some(arrival));
        for (node, arrival) in unsynced {
            since.entry(*node).or_insert((*arrival, now));
        }
        since.values().any(|(_, since)| now.duration_since(*since) < time_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId { generation: 1, random: 1 };
    const B: NodeId = NodeId { generation: 2, random: 2 };

    #[tokio::test(start_paused = true)]
    async fn sync_wait_gives_up_a_silent_node_after_some_time() {
        let sync_wait = SyncWait::default();
        // waits again and again until it need not, and returns how long that took
        let wait_for = async |unsynced: &[(NodeId, u64)]| {
            let begin = Instant::now();
            while !sync_wait.wait(|| unsynced.iter().copied().collect(), || None).await {}
            begin.elapsed()
        };
        let is_all = |took: Duration| took >= NODE_TIME_MAX && took <= NODE_TIME_MAX + 2 * PAUSE;
        assert_eq!(wait_for(&[]).await, Duration::ZERO, "all are in sync");
        assert!(is_all(wait_for(&[(A, 1)]).await));
        assert_eq!(wait_for(&[(A, 1)]).await, Duration::ZERO, "it was waited for in vain");
        assert!(is_all(wait_for(&[(A, 1), (B, 2)]).await), "another node has joined");
        assert!(is_all(wait_for(&[(A, 3), (B, 2)]).await), "the first one was away for a moment");
        assert_eq!(wait_for(&[(B, 2)]).await, Duration::ZERO);
        assert!(is_all(wait_for(&[(A, 3), (B, 2)]).await), "it was in sync in the meantime");
    }

    #[tokio::test(start_paused = true)]
    async fn sync_wait_lasts_longer_while_rows_arrive() {
        for (last_row, end) in [(5, 15), (60, 30)] {
            let sync_wait = SyncWait::default();
            let begin = Instant::now();
            let since_fetch =
                || Some(begin.elapsed().saturating_sub(Duration::from_secs(last_row)));
            while !sync_wait.wait(|| [(A, 1)].into(), since_fetch).await {}
            assert_eq!(begin.elapsed().as_secs(), end);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_is_answered_before_its_timeout() {
        let (sync_wait, begin) = (SyncWait::default(), Instant::now());
        assert!(!sync_wait.wait(|| [(A, 1)].into(), || None).await);
        assert!(begin.elapsed() <= REQUEST_TIME_MAX + 2 * PAUSE);
    }

    #[tokio::test(start_paused = true)]
    async fn sync_wait_ends_when_all_nodes_are_in_sync() {
        let sync_wait = SyncWait::default();
        let begin = Instant::now();
        let is_synced = || begin.elapsed() >= 5 * PAUSE;
        let unsynced = || if is_synced() { UnsyncedNodes::new() } else { [(A, 1)].into() };
        assert!(sync_wait.wait(unsynced, || None).await);
        assert!(begin.elapsed() <= 6 * PAUSE);
        assert!(sync_wait.since.lock().is_empty());
    }
}
