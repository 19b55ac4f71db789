//! The interface of domain services: the modules that get all stanzas for domains without accounts
//! of this server. These are chat rooms, components and other servers. A service keeps its own
//! state, and sends its own envelopes and requests to the same service on other nodes.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::cluster::core_events::ReturnReason;
use crate::cluster::envelope_token::EnvelopeToken;
use crate::cluster::ephemeral_rows::RowChange;
use crate::cluster::members::ClusterMembers;
use crate::cluster::node::NodeId;
use crate::cluster::node_request::NodeRequest;
use crate::router::UnfinishedWork;
use crate::router::dispatch::RouteContext;
use crate::router::envelope::{EnvelopeCommand, EnvelopeHeader, StanzaEnvelopeToken};
use crate::session_manager::session::BoundSession;
use crate::xmpp::jid::{FullJid, Jid};
use crate::xmpp::stanza::Stanza;

/// A module that routes the stanzas for some domains. The router calls the services in the order
/// in which they were attached. No hook may wait: slow work belongs in a task.
pub trait DomainService: fmt::Debug + Send + Sync {
    /// Routes a stanza that is not addressed to a domain with accounts of this server. Returns the
    /// stanza if this service does not serve its domain.
    fn route(&self, stanza: Stanza, context: RouteContext) -> Option<(Stanza, RouteContext)>;

    /// Routes directed presence, if the service must know which session of this node has sent it.
    /// Otherwise returns the stanza, which is then routed like any other.
    fn route_directed_presence(&self, session: &BoundSession, presence: Stanza) -> Option<Stanza> {
        let _ = session;
        Some(presence)
    }

    /// Whether this service sends envelopes with this command, and therefore receives them.
    fn has_command(&self, command: &EnvelopeCommand) -> bool;

    /// Handles an envelope from this service on the node `from`. The envelope is acknowledged when
    /// the delivery token in `context` ends.
    fn receive_envelope(
        &self,
        from: NodeId,
        command: EnvelopeCommand,
        content: Bytes,
        context: RouteContext,
    );

    /// Handles an envelope of this service that another node has not acknowledged.
    fn handle_returned_envelope(&self, returned: ReturnedEnvelope);

    /// Answers a request from another node. Returns the request if its topic belongs to another
    /// module.
    fn answer_node_request(&self, request: NodeRequest) -> Option<NodeRequest> {
        Some(request)
    }

    /// Called when rows of ephemeral tables have changed, on any node.
    fn rows_changed(&self, changes: &[RowChange]) {
        let _ = changes;
    }

    /// Called when nodes have joined or gone, or have changed their state.
    fn members_changed(&self, members: &Arc<ClusterMembers>) {
        let _ = members;
    }

    /// Called when a client has resumed a session of another node as this session.
    fn session_resumed(&self, session: &BoundSession) {
        let _ = session;
    }

    /// Adds the work that this node must finish before it stops.
    fn add_unfinished_work(&self, work: &mut UnfinishedWork) {
        let _ = work;
    }

    /// Returns the service itself if it takes part in the traffic of this server's accounts,
    /// otherwise `None`.
    fn privileged_hooks(&self) -> Option<&dyn PrivilegedHooks> {
        None
    }
}

/// Hooks of a service that answers requests in place of the server (XEP-0355), or follows the
/// presence of accounts (XEP-0356).
pub trait PrivilegedHooks {
    /// Takes over a request to the server or to an account. Returns the request if the server
    /// itself has to answer it.
    fn delegate(&self, request: Stanza) -> Option<Stanza>;

    /// Handles an answer to one of this server's domains that no other module has expected.
    fn handle_delegated_answer(&self, answer: &Stanza);

    /// Called when a session of this node has broadcast presence.
    fn presence_broadcast(&self, presence: &Stanza);

    /// Called when presence arrives for an account of this server.
    fn presence_received(&self, account: &Jid, presence: &Stanza);

    /// Called when another node may have missed the presence of this node's sessions: one of the
    /// two nodes sees the other for the first time, or again.
    fn node_needs_presence(&self, node: NodeId);

    /// Called once for each change of membership in which nodes were lost.
    fn nodes_lost(&self);

    /// Called with the addresses of all sessions of a lost node. May block.
    fn sessions_lost(&self, sessions: &[FullJid]);
}

/// An envelope that this node has sent, and that its receiver has not acknowledged.
#[derive(Debug)]
pub struct ReturnedEnvelope {
    /// The node to which the envelope was sent.
    pub by: NodeId,
    /// Why the envelope was returned.
    pub reason: ReturnReason,
    /// The whole envelope, with its header.
    pub envelope: Bytes,
    /// The header of the envelope.
    pub header: EnvelopeHeader,
    /// The envelope without its header; mostly a stanza.
    pub content: Bytes,
    /// What the sender has attached to the envelope.
    pub token: EnvelopeToken,
}

/// The context for routing the stanza of a returned envelope again, and the time at which the
/// stanza was first sent (see [`RouteContext::time`]). `token` must be a [`StanzaEnvelopeToken`].
pub fn retry_context(
    header: &EnvelopeHeader,
    token: EnvelopeToken,
    reason: ReturnReason,
) -> (RouteContext, u64) {
    let StanzaEnvelopeToken { token, time } =
        token.into_inner::<StanzaEnvelopeToken>().unwrap_or_default();
    let context = RouteContext {
        hops: header.hops.saturating_sub(1),
        token,
        is_repeated: reason == ReturnReason::InDoubt,
        dedup_id: header.dedup_id,
        ..RouteContext::default()
    };
    (context, time)
}
