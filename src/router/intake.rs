//! Lets a node take new work from its clients only as fast as it finishes the work that it has.
//!
//! Otherwise an overloaded node would read all input at once. Its queues would grow until requests between
//! nodes time out and resumptions are refused, and the logins that follow would add to the load.
//!
//! A new connection needs a *turn*, and so do the stanzas that the node has read from a client. The node has a
//! fixed number of turns. Whenever a batch of them is used up, the node waits until it has handled the cluster
//! events and tasks that are queued at that moment, and then frees the batch. So clients wait only while the node
//! has a backlog, and in the order in which they came.
//!
//! Only the node's own queues count, so that a node that hangs does not stop the clients of the others.
//! [`crate::cluster_lag`] slows fast senders for the sake of other nodes.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jabiru_cluster::handle::Cluster;
use jabiru_util::supervision::{is_fault_wanted, spawn};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

/// The number of turns in a batch, for each thread of the runtime. A node has two batches. A larger value would
/// make its queues longer while it is overloaded.
const BATCH_PER_THREAD: usize = 16;

/// The smallest size of a batch. With fewer turns at a time, fewer stanzas would share a write to another node.
/// Unmeasured default.
const BATCH_MIN: usize = 32;

/// Time limit of the wait for the runtime's queued tasks. Traffic from other nodes, servers and components needs no
/// turns, so it could otherwise keep that queue long, and the clients waiting, for ever. Unmeasured default.
const TASKS_TIME_MAX: Duration = Duration::from_secs(1);

/// Ends when it is a client's turn. Its owner must keep polling it or drop it: otherwise it withholds a turn from
/// all other clients.
pub type Turn = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The turns of a node's clients. The line for them has at most one entry for each connection.
#[derive(Debug)]
pub struct Intake {
    cluster: Arc<Cluster>,
    turns: Semaphore,
    used_count: AtomicUsize,
    batch: usize,
    /// A new connection needs one of these places before it joins the line for turns. So the stanzas of other
    /// clients wait behind only a few new connections, even when all the clients of a lost node connect at once.
    places_of_connections: Semaphore,
    /// Each [`Turn`] holds a clone, so the reference count tells how many wait.
    waiting: Arc<()>,
}

impl Intake {
    pub(crate) fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let batch = (BATCH_PER_THREAD * Handle::current().metrics().num_workers()).max(BATCH_MIN);
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            turns: Semaphore::new(2 * batch),
            used_count: AtomicUsize::new(0),
            batch,
            places_of_connections: Semaphore::new(batch),
            waiting: Arc::default(),
        })
    }

    /// Takes a turn for stanzas that a client has sent. `None` if they need not wait for it.
    pub fn turn_for_stanzas(self: &Arc<Self>) -> Option<Turn> {
        self.take_turn(false)
    }

    /// Takes a turn for a new connection. `None` if the connection need not wait for it.
    pub fn turn_for_connection(self: &Arc<Self>) -> Option<Turn> {
        self.take_turn(true)
    }

    /// The number of connections that wait for a turn.
    pub fn waiting_count(&self) -> usize {
        Arc::strong_count(&self.waiting) - 1
    }

    fn take_turn(self: &Arc<Self>, is_for_connection: bool) -> Option<Turn> {
        if let Ok(turn) = self.turns.try_acquire() {
            self.use_up(turn);
            return None;
        }
        let (this, waiting) = (Arc::clone(self), Arc::clone(&self.waiting));
        Some(Box::pin(async move {
            // these cannot fail, because the semaphores are never closed
            let _place = match is_for_connection {
                true => this.places_of_connections.acquire().await.ok(),
                false => None,
            };
            if let Ok(turn) = this.turns.acquire().await {
                this.use_up(turn);
            }
            drop(waiting);
        }))
    }

    fn use_up(self: &Arc<Self>, turn: SemaphorePermit<'_>) {
        turn.forget();
        if (self.used_count.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(self.batch) {
            spawn(Arc::clone(self).return_batch());
        }
    }

    async fn return_batch(self: Arc<Self>) {
        while is_fault_wanted("turns", b"slow") {
            sleep(Duration::from_secs(1)).await;
        }
        self.cluster.barrier_with(self.cluster.me().id).await;
        // Wait until Tokio's global queue is short. It has the tasks for which a thread's own queue had no room,
        // and the barrier does not wait for those.
        let tasks = async {
            while Handle::current().metrics().global_queue_depth() > self.batch {
                yield_now().await;
            }
        };
        let _ = timeout(TASKS_TIME_MAX, tasks).await;
        self.turns.add_permits(self.batch);
    }
}
