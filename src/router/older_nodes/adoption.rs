//! A node of 0.2.0 offers an adopted stream after ten seconds, even if it still lacks stanzas.

use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_session_manager::stream_life::StreamFacts;

use crate::Router;

/// Waits for the end of the adoption, if `owner` may have offered a stream too early. Returns
/// whether the stream has to be searched again.
pub async fn wait_for_older_adopter(router: &Router, owner: NodeId, facts: &StreamFacts) -> bool {
    let is_older = router.modules.cluster.members().protocol_of(owner) == Some(Protocol::V4);
    let from = facts.adoption().filter(|from| is_older && router.adoption.is_adopting(from.node));
    let Some(from) = from else { return false };
    router.adoption.wait_until_known(from.node).await;
    true
}
