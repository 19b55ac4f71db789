//! What only nodes of release 0.2.0 need for sessions. It goes with protocol 4.

pub mod adoption;
pub mod notes;
pub(crate) mod report;
pub(crate) mod sleepers;

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;

/// Whether a node of 0.2.0 is a member.
pub fn are_among(members: &ClusterMembers) -> bool {
    members.version() < Protocol::V5
}

/// Whether `node` is a member, and not one of 0.2.0.
pub(crate) fn is_newer(members: &ClusterMembers, node: NodeId) -> bool {
    members.protocol_of(node) >= Some(Protocol::V5)
}
