//! Sends errors for the requests that a lost node had received and not answered. Clients do not send these
//! requests again, and would wait for ever.
//!
//! An adopted session sends the errors only when it is resumed. So a client that stays connected to a frozen
//! node gets no errors, only that node's answers. If the lost node was already handling a request, the client
//! can get first the error and then the answer.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::copy::mirror::OpenRequest;
use jabiru_session_manager::session::BoundSession;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::stanza::Stanza;

use super::Adoption;

impl Adoption {
    /// Answers the open IQs of `session` with errors, if the node that received them is lost. Call this right
    /// before a successor takes the stream, but not in a merge. Until then, an adopted session must not send
    /// the errors, because the lost node may come back, keep the client, and answer the IQs.
    pub fn hand_requests_over(&self, session: &BoundSession) {
        let is_adopted = session.stream.adoption().is_some();
        for request in self.open_requests(session) {
            if is_adopted || !self.modules.cluster.members().contains(request.node) {
                fail(session, &request);
            } else {
                self.absences.note_waiting_client(session.jid.as_jid());
            }
        }
    }

    /// A client may have sent IQs to `lost` before its stream moved here. Answers the open ones with errors.
    pub(super) fn fail_inherited_requests(self: &Arc<Self>, lost: NodeId) {
        for session in self.modules.sessions.all_local() {
            if !self.open_requests(&session).iter().any(|request| request.node == lost) {
                continue;
            }
            let this = Arc::clone(self);
            spawn(async move {
                // waits for an unfinished handover or merge, which may still bring the answers
                session
                    .stream
                    .wait_for(|life| life.inheritance().is_none() && life.awaited_merge().is_none())
                    .await;
                for request in this.open_requests(&session).iter().filter(|it| it.node == lost) {
                    fail(&session, request);
                }
            });
        }
    }

    fn open_requests(&self, session: &BoundSession) -> Vec<OpenRequest> {
        let Some(mirror) = session.mirror() else { return Vec::new() };
        mirror.open_requests(mirror.client_tokens.received_count(), self.router.me())
    }
}

fn fail(session: &BoundSession, request: &OpenRequest) {
    let text = str::from_utf8(&request.payload).unwrap_or_default();
    let Some((id, to)) = text.split_once(' ') else { return };
    let (from, to) = (Some(session.jid.as_jid().clone()), Jid::parse(to).ok());
    let request = Stanza::new(Kind::Iq(IqType::Get), from, to, Bytes::new());
    let error = StanzaError::from(StanzaCondition::InternalServerError)
        .with_type(ErrorType::Wait)
        .with_text("a node of the server has failed; send the request again");
    if let Some(answer) = (Stanza { id: Some(id.into()), ..request }).error(error) {
        let item = OutboxItem::from(answer.write());
        drop(session.write_missed(item, None));
    }
}
