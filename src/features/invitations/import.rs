//! Invitations of another server, whose links stay valid after an import.

use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::now_seconds;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Domain};

use crate::invitations::invitation::{Invitation, InvitationToken, LinkPurpose};
use crate::invitations::{INVITATIONS, Invites, LIFETIME_MAX};
use crate::operator::import::{DomainImport, Importer};

pub(super) fn importer(_: &DomainImport<'_>) -> Result<Importer, StoreError> {
    Ok(Box::new(|import, element| {
        let inviter = element.attribute("inviter").filter(|inviter| !inviter.is_empty());
        let inviter = inviter.map(|inviter| import.existing_account(inviter)).transpose()?;
        let row = Invites::of(import.modules).import_change(import.domain, inviter, element);
        Ok(vec![row.map_err(|why| format!("an invitation: {why}"))?])
    }))
}

impl Invites {
    /// Returns the row for an `<invitation/>` of an import.
    ///
    /// # Errors
    /// Why the invitation could not be used here.
    fn import_change(
        &self,
        domain: &str,
        inviter: Option<BareJid>,
        element: &Element,
    ) -> Result<DurableChange, &'static str> {
        let text = |name| element.attribute(name).unwrap_or_default();
        let token = InvitationToken::parse(text("token")).ok_or("its token is not supported")?;
        let domain = Domain::parse(domain).map_err(|_| "it has no domain")?;
        let (now, expires_at) = (now_seconds(), text("expires").parse::<u64>().unwrap_or(0));
        if expires_at <= now {
            return Err("it has expired");
        }
        let allows_registration = text("registers") == "true";
        if allows_registration && !self.policy(domain.as_str()).may_admins_invite() {
            return Err("invitations to create accounts are turned off ([invitations] accounts)");
        }
        let account = Some(text("username")).filter(|name| !name.is_empty());
        let account = account.map(|name| BareJid::of_account(name, &domain)).transpose();
        let account = account.map_err(|_| "its username is not valid")?;
        let purpose = if inviter.is_some() { LinkPurpose::Contact } else { LinkPurpose::Account };
        let invitation = Invitation {
            adds_contact: inviter.is_some(),
            inviter: inviter.as_ref().map_or("", BareJid::as_str).to_owned(),
            allows_registration,
            username: account.as_ref().and_then(BareJid::local).unwrap_or_default().to_owned(),
            is_reusable: text("reusable") == "true",
            // an invitation that is older than the account of its inviter is not valid
            created_at: now,
            expires_at: expires_at.min(now + LIFETIME_MAX.as_secs()),
            ..Invitation::with_token(&token, purpose, domain.as_str())
        };
        Ok(INVITATIONS.put(&token.invitation_id(), &invitation.encode().into()))
    }
}
