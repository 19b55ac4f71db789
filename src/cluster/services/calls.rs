//! The ways to call a service: at one node, at the home node of a key, or at several nodes.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::{CallError, Codec, Service, ServiceTerms, transport};
use crate::handle::Cluster;
use crate::node::{ClusterNode, NodeId};

/// How often [`Cluster::call_home`] sends a request. With [`HOME_PAUSE`] the tries cover five
/// seconds, longer than the nodes need to notice that a host is silent.
const HOME_TRIES_MAX: u32 = 50;

/// During this many tries, a node that takes another one for the home node refuses the request.
/// Afterwards it handles the request, so that nodes with different members go on working.
/// Unmeasured default.
const HOME_REFUSALS_MAX: u32 = 5;

/// Longest pause between two tries. A change of the members ends it early.
const HOME_PAUSE: Duration = Duration::from_millis(100);

/// Boxed, so that the code that waits for an answer is not compiled again for each service.
type EncodedAnswer = Pin<Box<dyn Future<Output = Result<Bytes, CallError>> + Send>>;

impl Cluster {
    /// Calls a service at the node `to`, which may be this one.
    ///
    /// The request is sent before this function returns, so requests to one node are handled in the
    /// order of the calls. The exception is a request that travels in parts: later ones overtake it.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn call<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        to: NodeId,
        request: &Q,
    ) -> impl Future<Output = Result<A, CallError>> + Send + use<Q, A> {
        let call = self.call_encoded(service.terms, to, (service.request.encode)(request), None);
        let codec = service.answer;
        async move { decode(codec, call.await) }
    }

    /// Calls a service at the home node of `key`, a bare JID.
    ///
    /// The request is sent again, to the node that is the home node by then, if the node cannot be
    /// reached, is lost before it answers, or is not in charge of the key. So a node that was lost
    /// may have carried out the request as well.
    ///
    /// # Errors
    /// The [`CallError`] of the last try.
    pub async fn call_home<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        key: &str,
        request: &Q,
    ) -> Result<A, CallError> {
        self.try_home_nodes(service, key, request, true).await
    }

    /// Like [`Self::call_home`], for a request that must not be carried out twice.
    ///
    /// # Errors
    /// Also [`CallError::Lost`], if the home node is lost before it answers.
    pub async fn call_home_once<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        key: &str,
        request: &Q,
    ) -> Result<A, CallError> {
        self.try_home_nodes(service, key, request, false).await
    }

    async fn try_home_nodes<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        key: &str,
        request: &Q,
        may_repeat: bool,
    ) -> Result<A, CallError> {
        let body = (service.request.encode)(request);
        let mut members = self.watch_members();
        let mut last_error = CallError::NoHome;
        for tries in 0..HOME_TRIES_MAX {
            let home = members.borrow_and_update().home_node(key.as_bytes());
            let home_key = (tries < HOME_REFUSALS_MAX).then_some(key);
            let answer = self.call_encoded(service.terms, home, body.clone(), home_key).await;
            last_error = match decode(service.answer, answer) {
                Ok(answer) if (service.is_elsewhere)(&answer) => CallError::NoHome,
                Err(CallError::Lost) if !may_repeat => return Err(CallError::Lost),
                Err(error @ (CallError::Unreachable | CallError::Lost | CallError::NoHome)) => {
                    error
                }
                result => return result,
            };
            let _ = timeout(HOME_PAUSE, members.changed()).await;
        }
        Err(last_error)
    }

    /// Calls a service at all members, including this node, at the same time. The results are in
    /// the order of the nodes' ids.
    pub async fn call_all<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        request: &Q,
    ) -> Vec<(ClusterNode, Result<A, CallError>)> {
        self.call_each(service, self.member_nodes(), request).await
    }

    /// Calls a service at each of `nodes` at the same time. The results are in the same order.
    pub async fn call_each<Q, A>(
        self: &Arc<Self>,
        service: Service<Q, A>,
        nodes: Vec<ClusterNode>,
        request: &Q,
    ) -> Vec<(ClusterNode, Result<A, CallError>)> {
        let body = (service.request.encode)(request);
        let mut results = Vec::new();
        for (call, node) in self.call_each_encoded(service.terms, nodes, body) {
            results.push((node, decode(service.answer, call.await)));
        }
        results
    }

    /// Sends a notice: a request that gets no answer and may be lost. Notices arrive in the order of
    /// the calls, unless the path between the nodes changes.
    pub fn send_notice<Q, A>(self: &Arc<Self>, service: Service<Q, A>, to: NodeId, notice: &Q) {
        transport::send_notice(self, to, service.terms, (service.request.encode)(notice));
    }

    fn call_encoded(
        self: &Arc<Self>,
        terms: ServiceTerms,
        to: NodeId,
        body: Bytes,
        home_key: Option<&str>,
    ) -> EncodedAnswer {
        let sent = transport::send_request(self, to, terms, body, home_key);
        Box::pin(async move { sent?.answer().await })
    }

    fn call_each_encoded(
        self: &Arc<Self>,
        terms: ServiceTerms,
        nodes: Vec<ClusterNode>,
        body: Bytes,
    ) -> Vec<(EncodedAnswer, ClusterNode)> {
        let call =
            |node: ClusterNode| (self.call_encoded(terms, node.id, body.clone(), None), node);
        nodes.into_iter().map(call).collect()
    }

    fn member_nodes(&self) -> Vec<ClusterNode> {
        self.members().iter().map(|member| member.node.clone()).collect()
    }
}

fn decode<A>(codec: Codec<A>, answer: Result<Bytes, CallError>) -> Result<A, CallError> {
    (codec.decode)(answer?).ok_or(CallError::Unreadable)
}
