//! Recognises stanzas that were **withdrawn** from this node while it stood still: other nodes have
//! handled or refused them, so an answer from here would be the second one.

use jabiru_cluster::node::NodeId;
use jabiru_cluster::status::standstill::request_start;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_util::info;
use jabiru_xmpp::stanza::Stanza;

use crate::service::MucService;

/// Returns the node that has sent the stanza of `token` and still keeps it. If that node gives this one up,
/// it sends the stanza again elsewhere.
pub(in crate::service) fn keeper_of(token: &DeliveryToken) -> Option<NodeId> {
    match token.duty() {
        Some(Duty::Ack(ack_duty, _)) if !ack_duty.is_released() => Some(ack_duty.from()),
        _ => None,
    }
}

impl MucService {
    /// Whether other nodes have taken over `stanza` while this node stood still. After a standstill, waits
    /// until they have reported whether they gave this node up. `keeper` is the result of `keeper_of`.
    pub(in crate::service) async fn is_withdrawn(
        &self,
        stanza: &Stanza,
        keeper: Option<NodeId>,
    ) -> bool {
        let standstill = &self.modules.cluster.standstill;
        let periods = standstill.periods_since(request_start());
        let Some(first) = periods.first() else { return false };
        let absences = &self.router.adoption.absences;
        standstill.settled().await;
        absences.wait_for_reports().await;
        // Only reports that have arrived since the standstill began count. An earlier report is about an
        // earlier absence, even if it has arrived after this stanza.
        let given_up_by = absences.given_up_by(first.start);
        let is_withdrawn = match keeper {
            Some(keeper) => given_up_by.contains(&keeper),
            None => !given_up_by.is_empty() && self.has_requester_moved(stanza, &given_up_by).await,
        };
        if is_withdrawn {
            let keeper = keeper.map(jabiru_util::log::field::display);
            info!(keeper, "a stanza for a room is left to the nodes that have taken it over");
        }
        is_withdrawn
    }

    /// Whether `stanza` is a request to a room, and its client has meanwhile moved to a node in
    /// `given_up_by`. A client that has moved has repeated the request there, or has got an error. Other
    /// clients still wait.
    async fn has_requester_moved(&self, stanza: &Stanza, given_up_by: &[NodeId]) -> bool {
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return false };
        let is_of_client = from.resource().is_some() && self.modules.serves(from.domain());
        if !stanza.kind.is_request() || !is_of_client || to.resource().is_some() {
            return false;
        }
        let sessions = self.modules.sessions.local_sessions(&from.bare());
        let session = sessions.into_iter().find(|session| session.jid.as_jid() == from);
        if let Some(session) = session {
            self.router.adoption.absences.wait_for_merge(session.number).await;
            if session.stream.role().has_stream() {
                return false;
            }
        }
        if self.router.adoption.absences.is_client_waiting(from) {
            return false;
        }
        let entries = self.modules.sessions.of(from.bare_str());
        entries.iter().any(|it| *it.row.jid == *from.as_str() && given_up_by.contains(&it.owner))
    }
}
