//! A node of 0.2.0 offers an adopted stream after ten seconds, even if it still lacks stanzas.

use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_session_manager::stream_life::StreamFacts;

use crate::adoption::Adoption;

impl Adoption {
    /// Waits for the end of the adoption, if `owner` may have offered a stream too early. Returns
    /// whether the stream has to be searched again.
    pub async fn wait_for_older_adopter(&self, owner: NodeId, facts: &StreamFacts) -> bool {
        let is_older = self.modules.cluster.members().protocol_of(owner) == Some(Protocol::V4);
        let from = facts.adoption().filter(|from| is_older && self.is_adopting(from.node));
        let Some(from) = from else { return false };
        self.wait_until_known(from.node).await;
        true
    }
}
