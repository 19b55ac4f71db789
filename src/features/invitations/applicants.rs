//! Registrations of clients, in-band (XEP-0077) or on a web page. The number of registrations per
//! IP address is limited.

use std::time::Instant;

use jabiru_router::Router;
use jabiru_util::info;
use jabiru_util::shell::shell_operand;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::feature::ClientContext;
use crate::invitations::Invites;
use crate::invitations::registration::{Applicant, RegisterError, RegistrationOutcome};
use crate::register::request::NewAccountRequest;

impl Invites {
    /// Creates an account for a client, unless its address has made too many. If an administrator
    /// has to approve new accounts, stores the registration for approval instead.
    ///
    /// # Errors
    /// [`RegisterError`].
    pub async fn register_client(
        &self,
        ClientContext { address, limiter, router }: ClientContext<'_>,
        request: &NewAccountRequest,
    ) -> Result<RegistrationOutcome, RegisterError> {
        if limiter.admit_registration(address, Instant::now()).is_err() {
            info!(%address, "registration refused: too many accounts from one address");
            return Err(RegisterError::TooManyFromAddress);
        }
        let NewAccountRequest { account, password, invitation } = request;
        let invitation = invitation.as_ref();
        let outcome = self.register(Applicant { account, password, invitation, address }).await;
        match &outcome {
            Ok(RegistrationOutcome::Created) => info!(%account, %address, "account registered"),
            Ok(RegistrationOutcome::AwaitsApproval(true)) => {
                info!(%account, %address, "registration waits for an administrator");
                self.notify_administrators(router, account);
            }
            Ok(RegistrationOutcome::AwaitsApproval(false)) | Err(_) => {}
        }
        // registrations with an invitation do not count: a school or a family may share an address
        let counts = matches!(
            outcome,
            Ok(RegistrationOutcome::Created | RegistrationOutcome::AwaitsApproval(true))
        );
        if !counts || invitation.is_some() {
            limiter.refund_registration(address);
        }
        outcome
    }

    /// Sends the administrators a message about an account that waits for approval.
    fn notify_administrators(&self, router: &Router, account: &BareJid) {
        let Ok(from) = Jid::parse(account.domain()) else { return };
        let operand = shell_operand(account);
        let text = format!(
            "{account} waits for approval. Accept or refuse it with the commands of this server, or \
             with `jabiru user accept {operand}` and `jabiru user refuse {operand}`."
        );
        let subject = Element::new("subject", CLIENT).text("New registration");
        let body = Element::new("body", CLIENT).text(text);
        let payload = [subject.to_bytes(CLIENT), body.to_bytes(CLIENT)].concat();
        for admin in router.modules.administrators.of(account.domain()) {
            let kind = Kind::Message(MessageType::Normal);
            let to = admin.clone().into();
            let payload = payload.clone().into();
            router.inject(Stanza::new(kind, Some(from.clone()), Some(to), payload));
        }
    }
}
