//! References by which modules and nodes identify a session.

use jabiru_cluster::node::NodeId;
use serde::{Deserialize, Serialize};

/// Identifies a session among those of one node. A running node never reuses a number. A restarted
/// node may reuse numbers, but it has a new `NodeId`.
pub type SessionNumber = u64;

/// Reference to a session on any node of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRef {
    /// The node that the session's client is connected to.
    pub owner: NodeId,
    /// The session's number on that node.
    pub number: SessionNumber,
}
