//! Ad-hoc commands that create invitations (XEP-0401).

use jabiru_features::invitations::Invites;
use jabiru_features::invitations::{InviteError, InviteOptions};
use jabiru_router::extension::Modules;
use jabiru_xmpp::date::utc;

use crate::ad_hoc_commands::AdHocUser;
use crate::ad_hoc_commands::form::{self, FormFieldType, FormValues, value_of, values_of};
use crate::ad_hoc_commands::outcome::AdHocOutcome;

/// `FORM_TYPE` of the form in which a command returns the new invitation.
const INVITATION: &str = "urn:xmpp:invite#invitation";

/// Name of the form field for the username of the new account.
pub(super) const USERNAME: &str = "username";

/// Name of the form field that determines whether the inviter and the new account become contacts.
pub(super) const SUBSCRIPTION: &str = "roster-subscription";

/// What an invitation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdHocInvitation {
    /// The invited person becomes a contact of the inviting user. If the inviting user is allowed
    /// to invite new users, the invited person can also create an account.
    Contact,
    /// The invited person creates an account.
    Account,
}

/// Whether this user may invite people to create an account.
pub(super) fn may_invite_to_register(modules: &Modules, user: &AdHocUser) -> bool {
    match user.is_admin {
        true => Invites::of(modules).may_admins_invite(),
        false => Invites::of(modules).may_users_invite(),
    }
}

/// Creates an invitation. The outcome contains the invitation's URI, or the reason why the
/// invitation could not be created.
pub(super) async fn invite(
    modules: &Modules,
    (domain, user): (&str, &AdHocUser),
    purpose: AdHocInvitation,
    values: &FormValues,
) -> AdHocOutcome {
    let is_for_contact = purpose == AdHocInvitation::Contact;
    let name = value_of(values, USERNAME).trim();
    let wants_contact =
        values_of(values, SUBSCRIPTION).iter().any(|value| value == "1" || value == "true");
    let options = InviteOptions {
        is_by_operator: user.is_admin,
        domain: if is_for_contact { String::new() } else { domain.to_owned() },
        inviter: Some(user.account.clone()),
        is_for_contact,
        allows_registration: may_invite_to_register(modules, user),
        username: Some(name.to_owned()).filter(|name| !name.is_empty()),
        adds_contact: is_for_contact || wants_contact,
        ..InviteOptions::default()
    };
    match Invites::of(modules).create(options).await {
        Ok(invitation) => {
            let page = invitation.page.map(|page| ("landing-url", FormFieldType::Text, vec![page]));
            let mut fields = vec![("uri", FormFieldType::Text, vec![invitation.uri])];
            fields.extend(page);
            fields.push(("expire", FormFieldType::Text, vec![utc(invitation.expires_at)]));
            AdHocOutcome {
                form: Some(form::result(INVITATION, &fields)),
                ..AdHocOutcome::default()
            }
        }
        Err(InviteError::Unable(error)) => {
            jabiru_util::info!(%error, "cannot create an invitation");
            AdHocOutcome::failed("the invitation cannot be created now: try again")
        }
        Err(error) => AdHocOutcome::failed(error.to_string()),
    }
}
