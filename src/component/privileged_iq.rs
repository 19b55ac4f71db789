//! Requests that a privileged component makes in the name of an account (XEP-0356 §4, §6). The
//! server answers such a request as if the account had made it.
//!
//! Each account has a home node, which makes all changes to the account. The changes run one at a
//! time, in a queue for that account (the account queue).

use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_router::dispatch::RouteContext;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::oneshot;

use crate::delivery::ComponentService;

/// Topic of the request between nodes (`NodeRequest::topic`) that forwards a component's IQ to the
/// account's home node.
pub(super) const TOPIC: u8 = 18;

/// How long this node waits for the account's home node to answer. This is an unmeasured default,
/// chosen to be longer than the home node itself waits for other nodes when it makes a change.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

impl ComponentService {
    /// Answers a request that a component makes on behalf of an account of this server. A request
    /// that changes the account is handled on the account's home node. Returns `None` if the stanza
    /// cannot be answered, for example because it has no `from`.
    pub async fn answer_privileged_iq(&self, request: Stanza) -> Option<Stanza> {
        let account = request.from.as_ref().map(|from| from.bare())?;
        if !self.modules.serves(account.domain())
            || !self.router.account_exists(&account.clone().into())
        {
            return request.error(StanzaCondition::ServiceUnavailable.into());
        }
        if request.to.as_ref() != Some(&account.clone().into()) {
            return self.router.outbound_iqs.send(request).await;
        }
        let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
        let changes_account = request.kind == Kind::Iq(IqType::Set);
        if !changes_account || home == self.router.me() {
            return self.answer_privileged_iq_here(request).await;
        }
        let result =
            self.modules.cluster.request(home, TOPIC, request.write(), ANSWER_TIME_MAX).await;
        match result.map(Stanza::parse_bytes) {
            Ok(Ok(answer)) => Some(answer),
            Ok(Err(_)) | Err(_) => request.error(retry_later_error()),
        }
    }

    /// Answers a component's request that another node has forwarded here, because this node is the
    /// account's home node.
    pub(super) fn handle_privileged_iq_request(&self, node_request: NodeRequest) {
        let Ok(request) = Stanza::parse_bytes(node_request.body.clone()) else {
            return warn!("cannot parse a request from another node");
        };
        let Some(service) = self.this.upgrade() else { return };
        spawn(async move {
            let answer = service.answer_privileged_iq_here(request).await;
            node_request.answer(answer.map_or(Bytes::new(), |answer| answer.write()));
        });
    }

    /// Handles a request on this node, in the account queue, and returns the answer.
    async fn answer_privileged_iq_here(&self, request: Stanza) -> Option<Stanza> {
        let account = request.to.as_ref().map(|to| to.bare())?;
        let (sender, receiver) = oneshot::channel();
        let copy = request.clone();
        self.router.run_in_account_queue(
            account.as_str(),
            request,
            RouteContext::default(),
            |router, request| async move {
                let answer = match router.answer_privileged(&request).await {
                    Ok(reply) => {
                        router.apply_effects(reply.effects_before);
                        let result = request.result(reply.payload);
                        router.apply_effects(reply.effects_after);
                        result
                    }
                    Err(error) => request.error(error),
                };
                // the task that waits for the answer may have ended
                let _ = sender.send(answer);
            },
        );
        // the sender was dropped without an answer, because the account queue is full
        receiver.await.unwrap_or_else(|_| copy.error(retry_later_error()))
    }
}

fn retry_later_error() -> StanzaError {
    StanzaError::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
}
