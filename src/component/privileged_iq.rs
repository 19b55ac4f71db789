//! Requests that a privileged component makes in the name of an account (XEP-0356 §4, §6). The
//! server answers such a request as if the account had made it.
//!
//! Each account has a home node, which makes all changes to the account. The changes run one at a
//! time, in a queue for that account (the account queue).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::route_context::RouteContext;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::oneshot;

use crate::delivery::ComponentService;

/// Forwards a component's IQ to the account's home node. The answer is empty if the IQ has none. The
/// deadline is an unmeasured default, longer than the home node itself waits for other nodes when it
/// makes a change.
const PRIVILEGED_IQ: Service<Stanza, Bytes> = Service::new(
    18,
    "privileged IQ",
    Codec { encode: Stanza::write, decode: |bytes| Stanza::parse_bytes(bytes).ok() },
    Codec::BYTES,
)
.deadline(Duration::from_secs(10));

impl ComponentService {
    /// Answers a request that a component makes on behalf of an account of this server. A request
    /// to the account is handled on its home node: this node's disk may still lack the component's
    /// last change. Returns `None` if the stanza cannot be answered, for example without a `from`.
    pub async fn answer_privileged_iq(&self, request: Stanza) -> Option<Stanza> {
        let account = request.from.as_ref().map(|from| from.bare())?;
        let exists = match self.modules.accounts.exists(&account) {
            Ok(exists) => exists,
            Err(error) => return request.error(error.into()),
        };
        if !self.modules.serves(account.domain()) || !exists {
            return request.error(StanzaCondition::ServiceUnavailable.into());
        }
        if request.to.as_ref() != Some(&account.clone().into()) {
            return self.router.outbound_iqs.send(request).await;
        }
        let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
        if home == self.router.me() {
            return self.answer_privileged_iq_here(request).await;
        }
        // a lost node may have made the change, and only the component knows if it can be repeated
        let result =
            self.modules.cluster.call_home_once(PRIVILEGED_IQ, account.as_str(), &request).await;
        match result.map(Stanza::parse_bytes) {
            Ok(Ok(answer)) => Some(answer),
            _ if request.kind == Kind::Iq(IqType::Get) => {
                self.answer_privileged_iq_here(request).await
            }
            Ok(Err(_)) | Err(_) => request.error(retry_later_error()),
        }
    }

    /// Answers the requests that other nodes forward here, because this node is the home node.
    pub(super) fn serve_privileged_iqs(self: &Arc<Self>) {
        self.modules.cluster.serve_async(PRIVILEGED_IQ, self, async |service, request| {
            let answer = service.answer_privileged_iq_here(request).await;
            answer.map_or(Bytes::new(), |answer| answer.write())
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
