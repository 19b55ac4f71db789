//! What the cluster needs to know about nodes from the disk. `store::node_registry` provides it.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;

use crate::cluster::node::NodeName;

/// The future that stores a change of a node. Its error is the reason, as text for the log.
pub type NodeChange<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// All nodes that have ever belonged to the cluster, including removed ones.
pub trait KnownNodes: fmt::Debug + Send + Sync {
    /// Whether the node of this name was removed.
    fn is_removed(&self, name: &NodeName) -> bool;

    /// Last addresses of all other nodes that were not removed.
    fn addresses(&self) -> Vec<(NodeName, SocketAddr)>;

    /// Stores that a removed node belongs to the cluster again.
    fn readmit<'a>(&'a self, name: &'a NodeName) -> NodeChange<'a>;
}
