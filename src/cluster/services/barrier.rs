//! The barrier: waits until this node and the other members have caught up with each other.
//!
//! This node sends each member a marker with its [`Progress`]. The member waits until it has
//! received that much and has handled it, and answers with its own progress. This node then does
//! the same. A marker names what it follows, so it does not matter by which path it arrives, or
//! whether it overtakes envelopes that have to be sent again.

use std::sync::Arc;
use std::time::Duration;

use jabiru_util::backoff::Backoff;
use jabiru_util::supervision::spawn;
use jabiru_util::task::TaskSet;
use jabiru_util::warn;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::{CallError, Codec, Service};
use crate::core::progress::Progress;
use crate::handle::Cluster;
use crate::node::{NodeId, NodeState};

/// The marker. The deadline is that of the first try, and doubles with each further one.
const MARKER: Service<Progress, Progress> =
    Service::new(100, "barrier", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(1))
        .repeatable();

/// Upper bound for a member that sends heartbeats, so that it is not lost, but handles no events.
/// Unmeasured default.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Pause before the next marker while there is no path to a member.
const NO_PATH_PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of rounds of markers under way. At the limit, all further callers share the next
/// round, which adds an eighth of a round trip on average.
const ROUNDS_MAX: usize = 8;

/// The rounds of markers.
pub(super) struct Barriers {
    /// The round that has not begun yet.
    next_round: Mutex<Option<BarrierRound>>,
    rounds: Semaphore,
}

/// A [barrier](Cluster::barrier) that is under way. It has the members that have answered, and its
/// sender is dropped at its end.
#[derive(Debug, Clone)]
pub struct BarrierRound(watch::Receiver<Vec<NodeId>>);

impl BarrierRound {
    /// Whether the wait for `node` has ended while that was a member.
    pub fn is_passed_by(&self, node: NodeId) -> bool {
        self.0.borrow().contains(&node)
    }

    /// Waits for all members.
    pub async fn end(mut self) {
        let _ = self.0.changed().await;
    }
}

impl Default for Barriers {
    fn default() -> Self {
        Self { next_round: Mutex::default(), rounds: Semaphore::new(ROUNDS_MAX) }
    }
}

pub(super) fn serve(cluster: &Arc<Cluster>) {
    cluster.serve(MARKER, cluster, |cluster, progress, reply| {
        spawn(async move {
            if timeout(TIME_MAX, cluster.catch_up_with(reply.from(), progress)).await.is_ok() {
                let progress = cluster.progress_for(reply.from());
                reply.send(&progress);
            }
        });
    });
}

impl Cluster {
    /// Waits until, for each other member, the member is lost or all of this holds:
    ///
    /// 1. It has the ephemeral rows that this node had at the call, those of third nodes too, and
    ///    has handled their changes and the envelopes that this node had sent to it.
    /// 2. This node has handled the envelopes that the member had queued for it until then, and has
    ///    the rows that the member had then.
    ///
    /// An event is handled when its handler has returned; work that the handler has left to a task
    /// or a queue may be unfinished. The wait takes about one round trip, and callers share markers.
    ///
    /// The wait for a member that is neither lost nor answers ends after 30 seconds, with a warning.
    pub async fn barrier(self: &Arc<Self>) {
        if let Some(round) = self.begin_barrier() {
            round.end().await;
        }
    }

    /// Begins a [`Self::barrier`]. `None` if there is no other member.
    pub fn begin_barrier(self: &Arc<Self>) -> Option<BarrierRound> {
        if self.members().count() == 1 {
            return None;
        }
        let mut next_round = self.services.barriers.next_round.lock();
        let round = next_round.get_or_insert_with(|| {
            let (passed, round) = watch::channel(Vec::new());
            spawn(Arc::clone(self).run_round(passed));
            BarrierRound(round)
        });
        Some(round.clone())
    }

    /// Like [`Self::barrier`], for the one member `node`.
    pub async fn barrier_with(self: &Arc<Self>, node: NodeId) {
        if timeout(TIME_MAX, self.exchange_markers(node)).await.is_err() {
            warn!(%node, "a node is alive but has not caught up with this one for 30 seconds");
        }
    }

    /// Like [`Self::barrier`], without a time limit. A member that is joining handles no events for
    /// a while, and takes no work from this node unless all others are joining too.
    pub(crate) async fn wait_for_members(self: &Arc<Self>) {
        let mut asked = Vec::new();
        loop {
            let mut answers = TaskSet::new();
            let asked_count = asked.len();
            for member in self.members().others() {
                let node = member.node.id;
                if member.state == NodeState::Joining || asked.contains(&node) {
                    continue;
                }
                asked.push(node);
                let cluster = Arc::clone(self);
                answers.spawn(async move {
                    while timeout(TIME_MAX, cluster.exchange_markers(node)).await.is_err() {
                        warn!(%node, "this node has stood still, and waits for a node that is alive but does not answer: restart that one");
                    }
                });
            }
            if asked.len() == asked_count {
                break;
            }
            answers.join_all().await;
        }
        if asked.is_empty() {
            self.barrier().await;
        }
    }

    async fn run_round(self: Arc<Self>, passed: watch::Sender<Vec<NodeId>>) {
        let _turn = self.services.barriers.rounds.acquire().await;
        // a later caller needs markers that are sent after its call
        self.services.barriers.next_round.lock().take();
        let mut members = TaskSet::new();
        for member in self.members().others() {
            let (cluster, node, passed) = (Arc::clone(&self), member.node.id, passed.clone());
            members.spawn(async move {
                cluster.barrier_with(node).await;
                // the callers are woken only at the end
                passed.send_if_modified(|passed| {
                    passed.extend(cluster.members().contains(node).then_some(node));
                    false
                });
            });
        }
        members.join_all().await;
    }

    async fn exchange_markers(self: &Arc<Self>, node: NodeId) {
        let mut deadlines = Backoff::new(MARKER.terms.deadline, TIME_MAX);
        let mut deadline = deadlines.next_pause();
        while node != self.me().id && self.members().contains(node) {
            // Each try has a new marker: a node that took the other for lost has withdrawn the
            // envelopes that an earlier marker or answer names.
            let exchange = async {
                let marker = self.progress_for(node);
                let theirs = self.call(MARKER.deadline(TIME_MAX), node, &marker).await?;
                self.catch_up_with(node, theirs).await;
                Ok::<(), CallError>(())
            };
            match timeout(deadline, exchange).await {
                Ok(Ok(())) => return,
                Ok(Err(_)) => sleep(NO_PATH_PAUSE).await,
                Err(_) => deadline = deadlines.next_pause(),
            }
        }
        self.catch_up_with(node, Progress::default()).await;
    }
}
