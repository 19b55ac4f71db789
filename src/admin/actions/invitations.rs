//! Actions on invitations, and on registrations that wait for an administrator's approval.

use std::time::Duration;

use jabiru_features::invitations::Invites;
use jabiru_features::invitations::registration::RegisterError;
use jabiru_features::invitations::{CreatedInvitation, InviteError, InviteOptions};
use jabiru_router::extension::Modules;
use jabiru_xmpp::jid::{BareJid, Domain};

use crate::actions::{ActionError, accounts};

/// The options with which an operator or an application creates an invitation to register an
/// account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperatorInvitation {
    /// The domain of the new account. If it is `None`, the first available of these is used: the
    /// domain of `account`, the domain of `contact`, the server's only domain.
    pub domain: Option<String>,
    /// The username of the new account, with or without the domain. If it is `None`, the invited
    /// person chooses the username.
    pub account: Option<String>,
    /// An existing account that becomes a contact of the invited person.
    pub contact: Option<String>,
    /// Whether several accounts can be created with the invitation. Must be `false` if the
    /// invitation is for a specific username.
    pub is_reusable: bool,
    /// How long the invitation is valid. If it is `None`, the configured lifetime applies.
    pub lifetime: Option<Duration>,
    /// Whether the invitation is requested by an application through the HTTP API. An application
    /// may not create an invitation for an administrator's username.
    pub is_by_application: bool,
}

impl From<InviteError> for ActionError {
    fn from(error: InviteError) -> Self {
        let message = error.to_string();
        match error {
            InviteError::WhichDomain | InviteError::Domain(_) => Self::argument("domain", message),
            InviteError::Name(_) => Self::argument("account", message),
            InviteError::Lifetime => Self::argument("valid_seconds", message),
            InviteError::Inviter(_) | InviteError::Missing(_) => Self::Missing(message),
            InviteError::Exists(_)
            | InviteError::Kept(_)
            | InviteError::Outside(_)
            | InviteError::Full
            | InviteError::Off => Self::Refused(message),
            InviteError::Unable(_) => Self::Unable(message),
        }
    }
}

/// Creates an invitation.
///
/// # Errors
///
/// [`ActionError`].
pub async fn create(
    modules: &Modules,
    invitation: OperatorInvitation,
) -> Result<CreatedInvitation, ActionError> {
    let OperatorInvitation { domain, account, contact, is_reusable, lifetime, is_by_application } =
        invitation;
    if is_reusable && account.is_some() {
        let message = "an invitation for one account cannot be used for several";
        return Err(ActionError::argument("is_reusable", message));
    }
    let (account, account_domain) =
        match account.as_deref().map(|name| name.split_once('@').ok_or(name)) {
            Some(Ok((name, domain))) => (Some(name.to_owned()), Some(domain.to_owned())),
            Some(Err(name)) => (Some(name.to_owned()), None),
            None => (None, None),
        };
    if let (Some(account_domain), Some(domain)) = (&account_domain, &domain)
        && Domain::parse(account_domain) != Domain::parse(domain)
    {
        return Err(ActionError::argument("domain", "the account belongs to another domain"));
    }
    if is_by_application && account.as_deref().is_some_and(|name| is_administrator(modules, name)) {
        let message = "the account of an administrator cannot be created through the API";
        return Err(ActionError::Refused(message.into()));
    }
    let inviter = contact.as_deref().map(accounts::parse_account).transpose();
    let inviter = inviter.map_err(|error| ActionError::argument("contact", error))?;
    let options = InviteOptions {
        is_by_operator: true,
        domain: account_domain.or(domain).unwrap_or_default(),
        adds_contact: inviter.is_some(),
        inviter,
        allows_registration: true,
        username: account,
        is_reusable,
        lifetime,
        ..InviteOptions::default()
    };
    Ok(Invites::of(modules).create(options).await?)
}

/// Whether an administrator has this username, on any domain. Clients of the HTTP API may not
/// create invitations for an administrator's username.
fn is_administrator(modules: &Modules, name: &str) -> bool {
    let is_its = |admin: &BareJid| {
        let domain = Domain::parse(admin.domain()).ok();
        domain.and_then(|domain| BareJid::of_account(name, &domain).ok()).as_ref() == Some(admin)
    };
    Invites::of(modules).policy().administrators.iter().any(is_its)
}

/// Accepts a registration that waits for approval: the account can be used from now on.
///
/// # Errors
///
/// [`ActionError`].
pub async fn accept(modules: &Modules, account: &str) -> Result<(), ActionError> {
    let jid = accounts::parse_account(account)?;
    decision_result(account, Invites::of(modules).accept(&jid).await)
}

/// Refuses a registration that waits for approval: the account is not created.
///
/// # Errors
///
/// [`ActionError`].
pub async fn refuse(modules: &Modules, account: &str) -> Result<(), ActionError> {
    let jid = accounts::parse_account(account)?;
    decision_result(account, Invites::of(modules).refuse(&jid).await)
}

fn decision_result(
    account: &str,
    outcome: Result<Option<()>, RegisterError>,
) -> Result<(), ActionError> {
    match outcome {
        Ok(Some(())) => Ok(()),
        Ok(None) => Err(ActionError::Missing(format!("{account} does not wait for approval"))),
        Err(RegisterError::Taken) => {
            Err(ActionError::Refused(format!("{account}: the account exists already")))
        }
        Err(error) => Err(ActionError::Unable(format!("{account}: {error}"))),
    }
}
