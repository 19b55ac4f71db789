//! Ad-hoc commands that create invitations (XEP-0401), and decide about waiting registrations.

use std::sync::Arc;

use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_feature_base::setup::provided;
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::current_seed;
use jabiru_util::info;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::StanzaError;

use crate::invitations::invitation::InvitationToken;
use crate::invitations::{InviteError, InviteOptions, Invites, actions};
use crate::operator::ad_hoc::{
    ACCOUNTS, AdHocError, AdHocOutcome, AdHocRequest, AdHocResult, AdHocUser, removed,
};
use crate::operator::catalog::Catalog;
use crate::operator::form::{self, DataForm, FormField, FormFieldType};
use crate::operator::{ActionResult, OfAccount, parse_account};

/// `FORM_TYPE` of the form in which a command returns the new invitation.
const INVITATION: &str = "urn:xmpp:invite#invitation";

/// The command that invites people to create an account, and the `FORM_TYPE` of its form.
const CREATE_ACCOUNT: &str = "urn:xmpp:invite#create-account";

const USERNAME: FormField =
    FormField::optional("username", FormFieldType::Text, "Username (empty: any)");
const SUBSCRIPTION: FormField =
    FormField::optional("roster-subscription", FormFieldType::Flag, "Add each other as contacts");

/// What an invitation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdHocInvitation {
    /// The invited person becomes a contact of the inviting user. If the inviting user is allowed
    /// to invite new users, the invited person can also create an account.
    Contact,
    /// The invited person creates an account.
    Account,
}

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.ad_hoc("registrations", "Get List of Registrations to Approve", |request| {
        Box::pin(registrations(request))
    });
    catalog
        .ad_hoc("accept-registrations", "Accept Registrations", |request| {
            Box::pin(request.for_each_account("accepted", accept))
        })
        .form("Accept accounts that wait for approval", &[ACCOUNTS]);
    catalog
        .ad_hoc("refuse-registrations", "Refuse Registrations", |request| {
            Box::pin(request.for_each_account("refused", refuse))
        })
        .form("Refuse accounts that wait for approval", &[ACCOUNTS]);
    let command = catalog.ad_hoc("urn:xmpp:invite#invite", "Invite a Contact", |request| {
        Box::pin(invite(request, AdHocInvitation::Contact))
    });
    command.is_for = |_, _| true;
    let command = catalog.ad_hoc(CREATE_ACCOUNT, "Invite to Create an Account", |request| {
        Box::pin(invite(request, AdHocInvitation::Account))
    });
    command.is_for = may_invite_to_register;
    command.form = Some(DataForm {
        form_type: CREATE_ACCOUNT,
        title: "Invite somebody to create an account",
        fields: vec![USERNAME, SUBSCRIPTION],
    });
}

async fn accept(modules: &Modules, account: &str) -> ActionResult<()> {
    let result =
        actions::accept(Invites::of(modules), OfAccount { account: account.to_owned() }).await;
    if exists(modules, account) == Some(true) { removed(result) } else { result.map(drop) }
}

async fn refuse(modules: &Modules, account: &str) -> ActionResult<()> {
    let result =
        actions::refuse(Invites::of(modules), OfAccount { account: account.to_owned() }).await;
    if exists(modules, account) == Some(false) { removed(result) } else { result.map(drop) }
}

/// Tells how a registration that no longer waits was decided.
fn exists(modules: &Modules, account: &str) -> Option<bool> {
    modules.accounts.exists(&parse_account(account).ok()?).ok()
}

async fn registrations(request: AdHocRequest<'_>) -> AdHocResult {
    let waiting =
        Invites::of(request.modules).pending_registrations().map_err(StanzaError::from)?;
    let names = waiting.into_iter().map(|registration| registration.account);
    let names = Vec::from_iter(names.filter(|account| request.reaches(account).is_ok()));
    let count = names.len();
    Ok(AdHocOutcome::list("registrationjids", names, count))
}

/// Whether this user may invite people to create an account.
fn may_invite_to_register(user: &AdHocUser, modules: &Modules) -> bool {
    may_invite_at(user, modules, &user.domain)
}

fn may_invite_at(user: &AdHocUser, modules: &Modules, domain: &str) -> bool {
    let policy = Invites::of(modules).policy(domain);
    match modules.is_administrator_of(&user.account, domain) {
        true => policy.may_admins_invite(),
        false => policy.may_users_invite(),
    }
}

/// Creates an invitation. The outcome contains the invitation's URI, or the reason why the
/// invitation could not be created.
async fn invite(request: AdHocRequest<'_>, purpose: AdHocInvitation) -> AdHocResult {
    let AdHocRequest { modules, domain, user, .. } = request;
    let is_for_contact = purpose == AdHocInvitation::Contact;
    let name = request.value(USERNAME.var).trim();
    let wants_contact = matches!(request.value(SUBSCRIPTION.var), "1" | "true");
    let domain = if is_for_contact { user.account.domain() } else { domain };
    let is_by_operator = modules.is_administrator_of(&user.account, domain);
    if is_by_operator && !name.is_empty() {
        request.reaches(&format!("{name}@{domain}"))?;
    }
    let options = InviteOptions {
        is_by_operator,
        domain: domain.to_owned(),
        inviter: Some(user.account.clone()),
        is_for_contact,
        allows_registration: may_invite_at(user, modules, domain),
        username: Some(name.to_owned()).filter(|name| !name.is_empty()),
        adds_contact: is_for_contact || wants_contact,
        ..InviteOptions::default()
    };
    let secret: Arc<ClusterSecret> = provided(&modules.shared);
    let token =
        InvitationToken::of_request(&*secret.secret(), user.account.as_str(), current_seed());
    match Invites::of(modules).create_with_token(options, token).await {
        Ok(invitation) => {
            let page = invitation.page.map(|page| ("landing-url", FormFieldType::Text, vec![page]));
            let mut fields = vec![("uri", FormFieldType::Text, vec![invitation.uri])];
            fields.extend(page);
            fields.push(("expire", FormFieldType::Text, vec![utc(invitation.expires_at)]));
            Ok(AdHocOutcome {
                form: Some(form::result(INVITATION, &fields)),
                ..AdHocOutcome::default()
            })
        }
        Err(InviteError::Unable(error)) => {
            info!(%error, "cannot create an invitation");
            Err(AdHocError::Note("the invitation cannot be created now: try again".into()))
        }
        Err(error) => Err(AdHocError::Note(error.to_string())),
    }
}
