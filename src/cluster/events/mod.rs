//! Queue of events from the cluster to upper modules, meaning the modules that use the cluster,
//! such as `router`. A delivery is a message between nodes that the receiver must acknowledge.
//!
//! A busy node goes on reading from other nodes, and lets this queue grow. Data that waited in the
//! sockets would hold up heartbeats and answers, and envelopes would become too old to be accepted.
//! The links would break, and all sessions would have to catch up, which adds to the load. The
//! other nodes slow down their fast clients instead, because their barriers wait in this queue.
//!
//! A node stops reading only if the queue is full, or if the upper modules hang. Its links then
//! fall silent, and the other nodes give it up.

pub mod ack_duty;
pub mod envelope_lanes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::core::core_events::ReturnReason;
use crate::core::envelope_token::EnvelopeToken;
use crate::ephemeral_rows::RowChange;
use crate::events::ack_duty::AckDuty;
use crate::members::ClusterMembers;
use crate::node::NodeId;

/// Length of the event queue at which this node stops reading from other nodes. This is an unmeasured
/// default: as many envelopes as one other node may have queued for this one.
///
/// Events that originate on this node are still queued beyond this length. They have other bounds:
///
/// - Failed deliveries are bounded by the length of the send queues.
/// - Changes to this node's ephemeral rows are bounded by the rate limits of the modules that make
///   them.
const WAITING_MAX: usize = 262_144;

/// The upper modules count as hanging if at least this many events have waited for
/// [`HANGING_AFTER`], and none was taken in that time. Unmeasured default.
const LONG_QUEUE_MIN: usize = 16_384;

/// Unmeasured default, longer than one event takes that concerns all sessions of a busy node.
const HANGING_AFTER: Duration = Duration::from_secs(10);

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

/// Number of waiting events, and the progress of the upper modules.
#[derive(Debug, Default)]
struct EventBacklog {
    count: AtomicUsize,
    /// When the queue became long, or an event was last taken from the long queue.
    moved_at: Mutex<Option<Instant>>,
    /// Notified when an event is taken from the long queue.
    moved: Notify,
    /// Sequence number of the event that upper modules are handling or waiting for. Each call of
    /// [`ClusterEvents::next`] increases it by one.
    current: AtomicU64,
}

impl EventBacklog {
    fn note_move(&self) {
        *self.moved_at.lock() = Some(Instant::now());
        self.moved.notify_waiters();
    }
}

impl ClusterEventSender {
    pub(super) fn new() -> (Self, ClusterEvents) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let backlog = Arc::<EventBacklog>::default();
        (Self { sender, backlog: Arc::clone(&backlog) }, ClusterEvents { receiver, backlog })
    }

    /// Queues an event for the layers above.
    pub fn send(&self, event: ClusterEvent) {
        if self.backlog.count.fetch_add(1, Ordering::Relaxed) + 1 == LONG_QUEUE_MIN {
            self.backlog.note_move();
        }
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

    /// Whether this node may read from other nodes: the queue is not full, and the upper modules do
    /// not hang.
    pub(super) fn has_capacity(&self) -> bool {
        match self.backlog.count.load(Ordering::Relaxed) {
            ..LONG_QUEUE_MIN => true,
            LONG_QUEUE_MIN..WAITING_MAX => {
                self.backlog.moved_at.lock().is_none_or(|at| at.elapsed() < HANGING_AFTER)
            }
            WAITING_MAX.. => false,
        }
    }

    /// Waits until [`Self::has_capacity`].
    pub(super) async fn wait_for_capacity(&self) {
        while !self.has_capacity() {
            let moved = self.backlog.moved.notified();
            if !self.has_capacity() {
                moved.await;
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
        if self.backlog.count.fetch_sub(1, Ordering::Relaxed) >= LONG_QUEUE_MIN {
            self.backlog.note_move();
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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;

    fn queue(sender: &ClusterEventSender, count: usize) {
        (0..count).for_each(|_| sender.send(ClusterEvent::Rows(Vec::new())));
    }

    #[tokio::test(start_paused = true)]
    async fn reading_stops_for_hanging_modules_but_not_for_slow_ones() {
        let (sender, mut events) = ClusterEventSender::new();
        queue(&sender, LONG_QUEUE_MIN - 1);
        advance(2 * HANGING_AFTER).await;
        assert!(sender.has_capacity(), "the queue is short");
        queue(&sender, LONG_QUEUE_MIN);
        for _ in 0..4 {
            advance(HANGING_AFTER / 2).await;
            assert!(sender.has_capacity(), "the modules are only slow");
            events.next().await.expect("an event");
        }
        advance(HANGING_AFTER).await;
        let mut reader = pin!(sender.wait_for_capacity());
        assert!((&mut reader).now_or_never().is_none(), "the modules hang");
        events.next().await.expect("an event");
        assert!(reader.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn reading_stops_while_the_queue_is_full() {
        let (sender, mut events) = ClusterEventSender::new();
        queue(&sender, WAITING_MAX + 1);
        let mut reader = pin!(sender.wait_for_capacity());
        for _ in 0..2 {
            assert!((&mut reader).now_or_never().is_none());
            events.next().await.expect("an event");
        }
        assert!(reader.now_or_never().is_some());
    }
}
