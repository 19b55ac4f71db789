//! Admission check for nodes that connect: they must have the cookie, a name that no other running
//! node has, and must not have been removed.

use std::sync::{Arc, Weak};

use tracing::{info, warn};

use crate::cluster::handle::Cluster;
use crate::cluster::node::ClusterNode;
use crate::cluster::proof::{AdmissionVerdict, HandshakeRequest};

/// Decides whether to admit `node`, which has proved that it knows the cookie. A node that only
/// asks whether it would be admitted is refused if another running node has its name. A node that
/// requests a [`HandshakeRequest::Link`] is not refused for that reason: of two connected nodes
/// with the same name, the core keeps the one that started later.
pub(super) async fn decide_admission(
    cluster: &Arc<Cluster>,
    node: &ClusterNode,
    request: HandshakeRequest,
) -> AdmissionVerdict {
    let me = cluster.me();
    if node.id == me.id {
        return AdmissionVerdict::SameNode;
    }
    if request != HandshakeRequest::Link
        && (node.name == me.name || cluster.is_name_in_use(&node.name, node.id))
    {
        warn!(node = %node.name, id = %node.id, "refused a node: another running node has its name");
        return AdmissionVerdict::NameTaken;
    }
    if !cluster.is_removed(&node.name) {
        return AdmissionVerdict::Admitted;
    }
    if request != HandshakeRequest::Return {
        return AdmissionVerdict::Removed;
    }
    let Some(registry) = cluster.registry.get().and_then(Weak::upgrade) else {
        return AdmissionVerdict::ReturnNotStored;
    };
    match registry.readmit(&node.name).await {
        Ok(()) => {
            info!(node = %node.name, "a removed node was admitted again");
            AdmissionVerdict::Admitted
        }
        Err(error) => {
            warn!(node = %node.name, %error, "cannot store that a removed node returns");
            AdmissionVerdict::ReturnNotStored
        }
    }
}
