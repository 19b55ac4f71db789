//! The queue through which lower modules ask `c2s` to merge, move or adopt resumable streams. Only `c2s` can
//! do that, because it has the streams' connections and unacknowledged stanzas.

use std::collections::HashMap;
use std::sync::Arc;

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::node::NodeId;
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::copy::SessionCopy;
use crate::session::{BoundSession, SessionNumber, SessionRef};

/// The sessions that this node has adopted. The key is the session's number on the lost node.
pub type AdoptedSessions = HashMap<SessionNumber, Arc<BoundSession>>;

/// The rows and the copies of sessions of a lost node.
pub type LostSessions = Vec<(TableEntry<SessionRow>, Box<SessionCopy>)>;

/// A job for `c2s` that concerns resumable streams.
#[derive(Debug)]
pub enum StreamOrder {
    /// Find out whether the later session (second field) continues the stream of the local session. If so,
    /// merge the two. Otherwise close the local session.
    Contest(Arc<BoundSession>, SessionRef),
    /// Close the session's connection, and hand its stream over to another node, where the client can resume
    /// it. The channel gets `true` if a node has taken the stream.
    Move(Arc<BoundSession>, oneshot::Sender<bool>),
    /// Adopt a lost node's sessions: turn each copy into a session that has a row and holds back new stanzas.
    Adopt(NodeId, LostSessions, oneshot::Sender<AdoptedSessions>),
}

/// The queue of jobs for `c2s`. It needs no limit: it holds at most a `Contest` and a `Move` for each
/// session, and an `Adopt` for each lost node.
#[derive(Debug)]
pub struct StreamOrders {
    sender: mpsc::UnboundedSender<StreamOrder>,
    receiver: Mutex<mpsc::UnboundedReceiver<StreamOrder>>,
}

impl Default for StreamOrders {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl StreamOrders {
    /// Queues a job for `c2s`.
    pub fn send(&self, order: StreamOrder) {
        self.sender.send(order).expect("the queue has both ends");
    }

    /// Waits for the next job.
    pub async fn next(&self) -> StreamOrder {
        self.receiver.lock().await.recv().await.expect("the queue has both ends")
    }
}
