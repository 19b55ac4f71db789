//! Queue of events from the cluster to upper modules, meaning the modules that use the cluster,
//! such as `router`. While `WAITING_MAX` or more events are queued, this node reads from its
//! connections to other nodes only enough to hear their heartbeats. A delivery is a message between
//! nodes that the receiver must acknowledge.

pub mod ack_duty;
pub mod envelope_lanes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use crate::core::core_events::ReturnReason;
use crate::core::envelope_token::EnvelopeToken;
use crate::ephemeral_rows::RowChange;
use crate::events::ack_duty::AckDuty;
use crate::members::ClusterMembers;
use crate::node::NodeId;

/// Length of the event queue at which this node slows its reading from connections to other nodes.
/// At twice this length it stops reading. This is an unmeasured default.
///
/// Events that originate on this node are still queued beyond this length. They have other bounds:
///
/// - Failed deliveries are bounded by the length of the send queues.
/// - Changes to this node's ephemeral rows are bounded by the rate limits of the modules that make
///   them.
const WAITING_MAX: usize = 8_192;

/// Event for upper modules.
#[derive(Debug)]
pub enum ClusterEvent {
    /// A delivery from another node.
    Delivery {
        /// The sending node.
        from: NodeId,
        /// The payload.
        body: Bytes,
        /// Duty to acknowledge the delivery: call [`AckDuty::acknowledge`] when the delivery has
        /// been processed.
        ack_duty: AckDuty,
    },
    /// A delivery that this node sent has failed, for example because the receiving node is gone.
    Returned {
        /// The node that should have received the delivery.
        to: NodeId,
        /// The payload.
        body: Bytes,
        /// The token that was passed to
        /// [`Cluster::deliver_with_token`](super::handle::Cluster::deliver_with_token).
        token: EnvelopeToken,
        /// Why the delivery failed.
        reason: ReturnReason,
    },
    /// Rows have changed in the ephemeral tables, which say who is connected to which node. Only
    /// rows that belong to current cluster members are reported.
    Rows(Vec<RowChange>),
    /// The set of cluster members, or the state of a member, has changed.
    Members(Arc<ClusterMembers>),
    /// Work that must run in order with the other events, such as the handler of a request.
    Job(ClusterJob),
    /// Another process with this node's name was started later than this one: this process must
    /// end.
    Replaced {
        /// Node id of the other process.
        by: NodeId,
    },
    /// This node was removed from the cluster: the process must end.
    Removed,
    /// The gossip protocol has stopped, so dead nodes are no longer detected and the process must
    /// end. The string gives the reason.
    GossipEnded(String),
}

/// Work that follows the events before it: call [`Self::run`] when those have been handled.
pub struct ClusterJob(Box<dyn FnOnce() + Send>);

impl ClusterJob {
    /// Wraps work that does not block.
    pub fn new(work: impl FnOnce() + Send + 'static) -> Self {
        Self(Box::new(work))
    }

    /// Does the work, which does not block.
    pub fn run(self) {
        (self.0)();
    }
}

impl std::fmt::Debug for ClusterJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterJob")
    }
}

/// Sending half of the event queue.
pub struct ClusterEventSender {
    sender: mpsc::UnboundedSender<ClusterEvent>,
    backlog: Arc<EventBacklog>,
}

/// Receiving half of the event queue.
#[derive(Debug)]
pub struct ClusterEvents {
    receiver: mpsc::UnboundedReceiver<ClusterEvent>,
    backlog: Arc<EventBacklog>,
}

/// Number of waiting events, and a notification when it falls below [`WAITING_MAX`].
#[derive(Debug, Default)]
struct EventBacklog {
    count: AtomicUsize,
    below_limit: Notify,
    /// Sequence number of the event that upper modules are handling or waiting for. Each call of
    /// [`ClusterEvents::next`] increases it by one.
    current: AtomicU64,
}

impl ClusterEventSender {
    pub(super) fn new() -> (Self, ClusterEvents) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let backlog = Arc::<EventBacklog>::default();
        (Self { sender, backlog: Arc::clone(&backlog) }, ClusterEvents { receiver, backlog })
    }

    /// Queues an event for the layers above.
    pub fn send(&self, event: ClusterEvent) {
        self.backlog.count.fetch_add(1, Ordering::Relaxed);
        if let Err(mpsc::error::SendError(ClusterEvent::Delivery { ack_duty, .. })) =
            self.sender.send(event)
        {
            // upper modules no longer read events: the process is ending
            ack_duty.abandon();
        }
    }

    /// Sequence number of the event that upper modules are currently handling or waiting for,
    /// starting at 1.
    ///
    /// [`AckDuty::acknowledge`] compares this number with the number of the event that carried its
    /// delivery. If the two are equal, upper modules are still handling that event, and the
    /// acknowledgement is sent without delay.
    pub(super) fn current(&self) -> u64 {
        self.backlog.current.load(Ordering::Relaxed)
    }

    /// Whether fewer than [`WAITING_MAX`] events are queued.
    pub(super) fn has_capacity(&self) -> bool {
        self.backlog.count.load(Ordering::Relaxed) < WAITING_MAX
    }

    /// Whether the queue still takes the events that are read together with heartbeats. If it does
    /// not, the links fall silent, so that other nodes give up a node whose upper modules hang.
    pub(super) fn has_reserve(&self) -> bool {
        self.backlog.count.load(Ordering::Relaxed) < 2 * WAITING_MAX
    }

    /// Waits while [`WAITING_MAX`] or more events are queued.
    pub(super) async fn wait_for_capacity(&self) {
        while !self.has_capacity() {
            let below_limit = self.backlog.below_limit.notified();
            if !self.has_capacity() {
                below_limit.await;
            }
        }
    }
}

impl ClusterEvents {
    /// The next event; `None` when the cluster has ended.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        self.backlog.current.fetch_add(1, Ordering::Relaxed);
        let event = self.receiver.recv().await?;
        Some(self.hand_out(event))
    }

    /// The next event, if one waits. It shares the sequence number of the event before it.
    pub(super) fn try_next(&mut self) -> Option<ClusterEvent> {
        let event = self.receiver.try_recv().ok()?;
        Some(self.hand_out(event))
    }

    /// Number of events that wait.
    pub(super) fn waiting(&self) -> usize {
        self.backlog.count.load(Ordering::Relaxed)
    }

    fn hand_out(&self, mut event: ClusterEvent) -> ClusterEvent {
        if let ClusterEvent::Delivery { ack_duty, .. } = &mut event {
            ack_duty.event = self.backlog.current.load(Ordering::Relaxed);
        }
        let before = self.backlog.count.fetch_sub(1, Ordering::Relaxed);
        if before == WAITING_MAX {
            self.backlog.below_limit.notify_waiters();
        }
        event
    }

    /// Answers requests, and acknowledges and drops all else. For programs that use the cluster
    /// only for services, such as tests.
    pub async fn run_jobs(mut self) {
        while let Some(event) = self.next().await {
            match event {
                ClusterEvent::Job(job) => job.run(),
                ClusterEvent::Delivery { ack_duty, .. } => ack_duty.acknowledge(),
                _ => {}
            }
        }
    }
}
