//! Queue of events from the cluster to upper modules, which are those that use the cluster, for
//! example `router`. While `WAITING_MAX` events wait, this node does not read from its connections
//! to other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use crate::cluster::ack_duty::AckDuty;
use crate::cluster::core_events::ReturnReason;
use crate::cluster::envelope_token::EnvelopeToken;
use crate::cluster::ephemeral_rows::RowChange;
use crate::cluster::members::ClusterMembers;
use crate::cluster::node::NodeId;
use crate::cluster::node_request::NodeRequest;

/// Number of waiting events at which this node stops reading from its connections to other nodes.
/// Events that this node itself causes are still queued. They have other limits: returned
/// deliveries come from queues of limited length, and the modules that change this node's rows
/// limit how often they do so. Unmeasured default.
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
    /// A delivery of this node failed, for example because the receiving node is gone.
    Returned {
        /// The node that should have received the delivery.
        to: NodeId,
        /// The payload.
        body: Bytes,
        /// The delivery token that was passed to
        /// [`Cluster::deliver_with_token`](super::handle::Cluster::deliver_with_token).
        token: EnvelopeToken,
        /// Why the delivery failed.
        reason: ReturnReason,
    },
    /// Rows of cluster members in the ephemeral tables have changed.
    Rows(Vec<RowChange>),
    /// Offline messages for these accounts (bare JIDs) were copied from other nodes to this one.
    OfflineMessages(Vec<Box<str>>),
    /// Rows with these keys in the durable table of archived messages were copied from other nodes
    /// to this one.
    ArchiveRows(Vec<Vec<u8>>),
    /// The set of cluster members, or the state of a member, has changed.
    Members(Arc<ClusterMembers>),
    /// A request from another node, to be answered.
    NodeRequest(NodeRequest),
    /// Another process with this node's name was started later than this one: this process must
    /// end.
    Replaced {
        /// Node id of the other process.
        by: NodeId,
    },
    /// This node was removed from the cluster: the process must end.
    Removed,
    /// Gossip has ended for this reason, and with it the detection of dead nodes: the process must
    /// end.
    GossipEnded(String),
}

/// Sending half of the event queue.
pub(crate) struct ClusterEventSender {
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
    /// How often upper modules have called [`ClusterEvents::next`]. This is the number of the event
    /// that they handle or wait for.
    current: AtomicU64,
}

impl ClusterEventSender {
    pub(super) fn new() -> (Self, ClusterEvents) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let backlog = Arc::<EventBacklog>::default();
        (Self { sender, backlog: Arc::clone(&backlog) }, ClusterEvents { receiver, backlog })
    }

    pub(crate) fn send(&self, event: ClusterEvent) {
        self.backlog.count.fetch_add(1, Ordering::Relaxed);
        if let Err(mpsc::error::SendError(ClusterEvent::Delivery { ack_duty, .. })) =
            self.sender.send(event)
        {
            // upper modules no longer read events: the process is ending
            ack_duty.abandon();
        }
    }

    /// Number of the event that upper modules handle or wait for; the first event has the number 1.
    /// [`AckDuty::acknowledge`] finds out by this number whether they have taken another event
    /// since the delivery.
    pub(super) fn current(&self) -> u64 {
        self.backlog.current.load(Ordering::Relaxed)
    }

    /// Waits while [`WAITING_MAX`] or more events are queued.
    pub(super) async fn wait_for_room(&self) {
        while self.backlog.count.load(Ordering::Relaxed) >= WAITING_MAX {
            let below_limit = self.backlog.below_limit.notified();
            if self.backlog.count.load(Ordering::Relaxed) >= WAITING_MAX {
                below_limit.await;
            }
        }
    }
}

impl ClusterEvents {
    /// The next event; `None` when the cluster has ended.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        let current = self.backlog.current.fetch_add(1, Ordering::Relaxed) + 1;
        let mut event = self.receiver.recv().await?;
        if let ClusterEvent::Delivery { ack_duty, .. } = &mut event {
            ack_duty.event = current;
        }
        let before = self.backlog.count.fetch_sub(1, Ordering::Relaxed);
        if before == WAITING_MAX {
            self.backlog.below_limit.notify_waiters();
        }
        Some(event)
    }
}
