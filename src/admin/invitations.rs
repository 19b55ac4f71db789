//! Commands for invitations and for registrations that wait for an administrator.

use std::time::SystemTime;

use jabiru_features::invitations::Invites;
use jabiru_features::invitations::{CreatedInvitation, ListedInvitation};
use jabiru_store::engine::StoreError;
use jabiru_util::units::Span;
use jabiru_xmpp::date::utc;

use crate::Admin;
use crate::actions::ActionError;
use crate::actions::invitations::{self, OperatorInvitation};
use crate::control_protocol::{
    ControlResponse, InvitationInfo, InvitationsRequest, NewInvitation, PendingRegistration,
};
use crate::responses::{done, failed};

impl From<CreatedInvitation> for NewInvitation {
    fn from(created: CreatedInvitation) -> Self {
        Self { id: created.id, uri: created.uri, page: created.page, ends: utc(created.expires_at) }
    }
}

impl From<ListedInvitation> for InvitationInfo {
    fn from(ListedInvitation { id, invitation, used_by }: ListedInvitation) -> Self {
        let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let state = match (invitation.is_reusable, used_by.is_empty()) {
            (false, false) => "used",
            _ if invitation.expiry_time() <= SystemTime::now() => "expired",
            _ => "open",
        };
        Self {
            id,
            account: non_empty(&invitation.username),
            inviter: non_empty(&invitation.inviter),
            registers: invitation.allows_registration,
            is_reusable: invitation.is_reusable,
            state: state.to_owned(),
            used_by,
            made: utc(invitation.creation_time()),
            ends: utc(invitation.expiry_time()),
            domain: invitation.domain,
        }
    }
}

/// Runs a command for invitations or waiting registrations, and returns the response for the
/// operator.
pub async fn run(admin: &Admin, request: InvitationsRequest) -> ControlResponse {
    let modules = &admin.modules;
    let outcome = match request {
        InvitationsRequest::Invite { domain, account, contact, is_reusable, life } => {
            let lifetime = life.map(Span::get);
            let is_by_application = false;
            let invitation = OperatorInvitation {
                domain,
                account,
                contact,
                is_reusable,
                lifetime,
                is_by_application,
            };
            let created = invitations::create(modules, invitation).await;
            created.map(|created| ControlResponse::Invited { invitation: created.into() })
        }
        InvitationsRequest::List => list(admin)
            .map(|invitations| ControlResponse::Invitations { invitations })
            .map_err(ActionError::from),
        InvitationsRequest::Revoke { id } => {
            let revoked = Invites::of(modules).revoke(&id).await;
            revoked.map(|()| done(format!("{id} is revoked"))).map_err(ActionError::from)
        }
        InvitationsRequest::Registrations => registrations(admin)
            .map(|registrations| ControlResponse::Registrations { registrations })
            .map_err(ActionError::from),
        InvitationsRequest::Accept { account } => {
            let accepted = invitations::accept(modules, &account).await;
            accepted.map(|()| done(format!("{account} is accepted")))
        }
        InvitationsRequest::Refuse { account } => {
            let refused = invitations::refuse(modules, &account).await;
            refused.map(|()| done(format!("{account} is refused")))
        }
    };
    outcome.unwrap_or_else(failed)
}

/// All invitations, the oldest first.
///
/// # Errors
///
/// [`StoreError`].
pub fn list(admin: &Admin) -> Result<Vec<InvitationInfo>, StoreError> {
    Ok(Invites::of(&admin.modules).list()?.into_iter().map(InvitationInfo::from).collect())
}

/// The registrations that wait for an administrator, ordered by account.
///
/// # Errors
///
/// [`StoreError`].
pub fn registrations(admin: &Admin) -> Result<Vec<PendingRegistration>, StoreError> {
    let waiting = Invites::of(&admin.modules).pending_registrations()?.into_iter();
    let info = |registration: jabiru_features::invitations::approval::UnapprovedRegistration| {
        PendingRegistration {
            account: registration.account,
            address: registration.address,
            since: utc(registration.since),
        }
    };
    Ok(waiting.map(info).collect())
}
