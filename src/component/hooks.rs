//! The hooks through which the router calls `ComponentService`, which delivers stanzas to external
//! components.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::RowChange;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_router::domain_service::{
    DomainService, PrivilegedHooks, ReturnedEnvelope, retry_context,
};
use jabiru_router::envelope::EnvelopeCommand;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::session::SessionRef;
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::stanza::Stanza;

use crate::delivery::ComponentService;

impl DomainService for ComponentService {
    fn route(&self, stanza: Stanza, context: RouteContext) -> Option<(Stanza, RouteContext)> {
        self.route_to_component(stanza, context)
    }

    fn has_command(&self, command: &EnvelopeCommand) -> bool {
        matches!(command, EnvelopeCommand::ComponentInstance(_))
    }

    fn receive_envelope(
        &self,
        _from: NodeId,
        command: EnvelopeCommand,
        content: Bytes,
        context: RouteContext,
    ) {
        let EnvelopeCommand::ComponentInstance(number) = command else {
            return context.token.returned();
        };
        self.write_to_instance(
            SessionRef { owner: self.router.me(), number },
            content.into(),
            context,
        );
    }

    /// Reroutes a stanza that this node had sent to an instance on another node. The other node has
    /// refused the stanza, or was lost before acknowledging it. The instance is chosen anew, among
    /// those that are available now.
    fn handle_returned_envelope(&self, returned: ReturnedEnvelope) {
        let (context, _) = retry_context(&returned.header, returned.token, returned.reason);
        self.router.reroute(returned.content, context);
    }

    fn rows_changed(&self, changes: &[RowChange]) {
        self.handle_component_rows(changes);
    }

    fn members_changed(&self, _members: &Arc<ClusterMembers>) {
        self.handle_component_membership();
    }

    fn privileged_hooks(&self) -> Option<&dyn PrivilegedHooks> {
        Some(self)
    }
}

impl PrivilegedHooks for ComponentService {
    fn delegate(&self, request: Stanza) -> Option<Stanza> {
        self.delegate_to_component(request)
    }

    fn handle_delegated_answer(&self, answer: &Stanza) {
        self.unwrap_delegated_answer(answer);
    }

    fn presence_broadcast(&self, presence: &Stanza) {
        self.send_presence_to_observers(presence);
    }

    fn presence_received(&self, account: &Jid, presence: &Stanza) {
        self.send_contact_presence_to_observers(account, presence);
    }

    fn node_needs_presence(&self, node: NodeId) {
        self.resend_presence_to_observers_on(node);
    }

    fn nodes_lost(&self) {
        self.send_all_presence_to_observers();
    }

    fn sessions_lost(&self, sessions: &[FullJid]) {
        self.tell_local_instances_of_loss(sessions);
    }
}
