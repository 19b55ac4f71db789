//! Registration of accounts, in-band (XEP-0077) or on a web page. The number of registrations per
//! IP address is limited.

use std::net::IpAddr;
use std::time::Instant;

use jabiru_features::invitations::registration::{
    Applicant, RegisterError, RegistrationOutcome, needs_approval,
};
use jabiru_features::register::request::NewAccountRequest;
use jabiru_util::info;
use jabiru_util::shell::shell_operand;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Domain, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::listener::C2sListener;
use crate::pending_client::PendingClient;

impl PendingClient<'_> {
    /// Checks an invitation that the client presents, and fails if it is not valid. Returns the
    /// username that the invitation reserves, or an empty string if it reserves none.
    pub(super) fn check_invitation(
        &self,
        domain: &Domain,
        token: &str,
    ) -> Result<String, StanzaError> {
        Ok(self.listener.invites.check_invitation(token, domain.as_str())?)
    }

    /// Creates an account for this client. If an administrator has to approve it first, the client
    /// gets an error that says so.
    pub(super) async fn register(&self, request: NewAccountRequest) -> Result<(), StanzaError> {
        match self.listener.register(self.address.ip(), &request).await? {
            RegistrationOutcome::Created => Ok(()),
            RegistrationOutcome::AwaitsApproval(_) => Err(needs_approval()),
        }
    }
}

impl C2sListener {
    /// Creates an account for the client with the IP address `address`. If an administrator has to
    /// approve new accounts, stores the registration for approval instead.
    pub(super) async fn register(
        &self,
        address: IpAddr,
        request: &NewAccountRequest,
    ) -> Result<RegistrationOutcome, RegisterError> {
        if self.addresses.admit_registration(address, Instant::now()).is_err() {
            info!(%address, "registration refused: too many accounts from one address");
            return Err(RegisterError::TooManyFromAddress);
        }
        let NewAccountRequest { account, password, invitation } = request;
        let invitation = invitation.as_ref();
        let outcome =
            self.invites.register(Applicant { account, password, invitation, address }).await;
        match &outcome {
            Ok(RegistrationOutcome::Created) => info!(%account, %address, "account registered"),
            Ok(RegistrationOutcome::AwaitsApproval(true)) => {
                info!(%account, %address, "registration waits for an administrator");
                self.notify_administrators(account);
            }
            Ok(RegistrationOutcome::AwaitsApproval(false)) | Err(_) => {}
        }
        // registrations with an invitation do not count: a school or a family may share an address
        let counts = matches!(
            outcome,
            Ok(RegistrationOutcome::Created | RegistrationOutcome::AwaitsApproval(true))
        );
        if !counts || invitation.is_some() {
            self.addresses.refund_registration(address);
        }
        outcome
    }

    /// Sends the administrators a message about an account that waits for approval.
    fn notify_administrators(&self, account: &BareJid) {
        let Ok(from) = Jid::parse(account.domain()) else { return };
        let operand = shell_operand(account);
        let text = format!(
            "{account} waits for approval. Accept or refuse it with the commands of this server, or \
             with `jabiru user accept {operand}` and `jabiru user refuse {operand}`."
        );
        let subject = Element::new("subject", CLIENT).text("New registration");
        let body = Element::new("body", CLIENT).text(text);
        let payload = [subject.to_bytes(CLIENT), body.to_bytes(CLIENT)].concat();
        for admin in &self.invites.policy().administrators {
            let kind = Kind::Message(MessageType::Normal);
            let to = admin.clone().into();
            let payload = payload.clone().into();
            self.router.inject(Stanza::new(kind, Some(from.clone()), Some(to), payload));
        }
    }
}
