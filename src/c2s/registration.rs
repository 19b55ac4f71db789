//! Connects streams with the feature that decides who may register (XEP-0077).

use std::net::IpAddr;

use jabiru_features::feature::ClientContext;
use jabiru_features::invitations::Invites;
use jabiru_features::invitations::registration::{RegistrationOutcome, needs_approval};
use jabiru_features::register::request::{
    InvitationRequirement, NewAccountRequest, RegistrationRules,
};
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::Domain;

use crate::listener::C2sListener;
use crate::pending_client::PendingClient;

/// Returns whether registration at `domain` accepts or requires an invitation, and the rules for new
/// accounts. The rules are `None` if no client can register.
pub(super) fn offer(
    modules: &Modules,
    domain: &Domain,
) -> (InvitationRequirement, Option<RegistrationRules>) {
    let mode = Invites::of(modules).registration_mode(domain.as_str());
    (mode, Invites::of(modules).rules(domain.as_str(), mode))
}

impl PendingClient<'_> {
    /// Checks an invitation that the client presents, and fails if it is not valid. Returns the
    /// username that the invitation reserves, or an empty string if it reserves none.
    pub(super) fn check_invitation(
        &self,
        domain: &Domain,
        token: &str,
    ) -> Result<String, StanzaError> {
        Ok(self.listener.invites().check_invitation(token, domain.as_str())?)
    }

    /// Creates an account for this client. If an administrator has to approve it first, the client
    /// gets an error that says so.
    pub(super) async fn register(&self, request: NewAccountRequest) -> Result<(), StanzaError> {
        let client = self.listener.client_context(self.address.ip());
        match self.listener.invites().register_client(client, &request).await? {
            RegistrationOutcome::Created => Ok(()),
            RegistrationOutcome::AwaitsApproval(_) => Err(needs_approval()),
        }
    }
}

impl C2sListener {
    pub(super) fn invites(&self) -> &Invites {
        Invites::of(self.router.modules())
    }

    /// Returns the context that features need to serve a client at `address` that has not logged in.
    pub(super) fn client_context(&self, address: IpAddr) -> ClientContext<'_> {
        ClientContext { address, limiter: &self.addresses, router: &self.router }
    }
}
