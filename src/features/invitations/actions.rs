//! Actions on invitations, and on registrations that wait for an administrator's approval.

use std::time::SystemTime;

use clap::{Args, Subcommand};
use jabiru_router::extension::Modules;
use jabiru_util::units::Span;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::invitations::approval::UnapprovedRegistration;
use crate::invitations::registration::RegisterError;
use crate::invitations::{
    CreatedInvitation, InviteError, InviteOptions, Invites, ListedInvitation,
};
use crate::operator::catalog::Catalog;
use crate::operator::command::{ActionName, CommandResult, Exit, Printed, Terminal};
use crate::operator::reach::Reach;
use crate::operator::scope::Scope;
use crate::operator::text::{or_dash, table};
use crate::operator::{ActionError, ActionResult, Done, NoInput, OfAccount, done, parse_account};

const INVITE: ActionName<OperatorInvitation, Invited> = ActionName::new("invitations invite");
const LIST: ActionName<NoInput, InvitationList> = ActionName::new("invitations list");
const REVOKE: ActionName<OfInvitation, Done> = ActionName::new("invitations revoke");

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("invitations");
    catalog.custom_command(
        "invite",
        "Invite people to create an account: print a link to send them. Also list and revoke \
         invitations.",
        invite_command,
    );
    catalog.action(invite).on_socket(INVITE);
    catalog
        .action(invite_for_application)
        .http("add_invitation", "POST /invitations", Scope::InvitationsWrite)
        .checks_domains()
        .summary(
            "Creates an invitation to register an account. The invitation's links appear only in \
             this response, and cannot be retrieved later.",
        )
        .status(201, "the invitation")
        .status(404, "the contact does not exist")
        .status(409, "the account exists, or there are too many invitations");
    catalog
        .action(list)
        .on_socket(LIST)
        .http("list_invitations", "GET /invitations", Scope::InvitationsRead)
        .checks_domains()
        .summary("Lists the invitations of all users and operators, the oldest first, without their links.")
        .status(200, "the invitations");
    catalog
        .action(revoke)
        .on_socket(REVOKE)
        .http("remove_invitation", "DELETE /invitations/{id}", Scope::InvitationsWrite)
        .checks_domains()
        .summary("Revokes an invitation. Accounts that were created with it stay.")
        .status(204, "revoked")
        .missing("there is no such invitation");
    catalog
        .action(registrations)
        .on_socket("invitations registrations")
        .command("user requests", "List the registrations that wait for approval.")
        .http("list_registrations", "GET /registrations", Scope::InvitationsRead)
        .checks_domains()
        .status(200, "the registrations");
    catalog
        .action(accept)
        .on_socket("invitations accept")
        .command("user accept", "Accept a registration: the account can be used from now on.")
        .controls(|input| &input.account)
        .http("accept_registration", "PUT /registrations/{account}", Scope::InvitationsWrite)
        .status(204, "accepted")
        .missing("the account does not wait")
        .status(409, "the account exists already");
    catalog
        .action(refuse)
        .on_socket("invitations refuse")
        .command("user refuse", "Refuse a registration.")
        .http("refuse_registration", "DELETE /registrations/{account}", Scope::InvitationsWrite)
        .status(204, "refused")
        .missing("the account does not wait");
}

#[derive(Args)]
struct InviteArgs {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    #[command(flatten)]
    new: OperatorInvitation,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum InviteCommand {
    /// List all invitations, and who has used them.
    List,
    /// Revoke an invitation. Accounts that were created with it stay.
    Revoke(OfInvitation),
}

fn invite_command(terminal: &Terminal<'_>, args: InviteArgs) -> CommandResult {
    match args.command {
        None => terminal.show(INVITE, &args.new, args.json),
        Some(_) if args.new != OperatorInvitation::default() => {
            let message = "options for a new invitation do not go with `list` or `revoke`";
            Err((terminal.fail)(message, Exit::Usage))
        }
        Some(InviteCommand::List) => terminal.show(LIST, &NoInput {}, args.json),
        Some(InviteCommand::Revoke(input)) => terminal.show(REVOKE, &input, args.json),
    }
}

/// The options with which an operator creates an invitation to register an account.
#[derive(Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperatorInvitation {
    /// The domain of the new account; needed if several are served.
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// The username of the new account. Default: the invited person chooses one.
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
    /// An existing account that becomes a contact of the invited person: user@domain
    #[arg(long, value_name = "ACCOUNT")]
    pub contact: Option<String>,
    /// Let several people use the invitation, each to create one account.
    #[arg(long = "reusable", conflicts_with = "account")]
    pub is_reusable: bool,
    /// How long the invitation is valid: 12h, 7d. Default: `[invitations] keep`.
    #[arg(long = "for", value_name = "TIME")]
    pub life: Option<Span>,
}

/// A new invitation. Only this response contains the invitation's links; they cannot be retrieved
/// later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewInvitation {
    /// The id of the invitation.
    pub id: String,
    /// The link for XMPP apps.
    pub uri: String,
    /// The address of the invitation's web page; null if browsers cannot reach the web pages of the
    /// account's domain.
    pub page: Option<String>,
    /// When the invitation expires, as an XEP-0082 timestamp.
    pub ends: String,
}

/// The output of [`invite`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Invited {
    /// The invitation with its links.
    pub invitation: NewInvitation,
}

impl Printed for Invited {
    const TAG: &str = "invited";

    fn text(&self) -> String {
        self.invitation.page.as_ref().unwrap_or(&self.invitation.uri).clone()
    }

    fn json(&self) -> impl Serialize {
        &self.invitation
    }
}

/// Creates an invitation.
///
/// # Errors
///
/// [`ActionError`].
pub async fn invite(invites: &Invites, input: OperatorInvitation) -> ActionResult<Invited> {
    let OperatorInvitation { domain, account, contact, is_reusable, life } = input;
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
    let inviter = contact.as_deref().map(parse_account).transpose();
    let inviter = inviter.map_err(|error| ActionError::argument("contact", error))?;
    let reach = Reach::current();
    match account_domain.as_ref().or(domain.as_ref()) {
        Some(domain) => reach.check(domain)?,
        None if reach.is_limited() => {
            return Err(ActionError::argument("domain", "a limited caller must name the domain"));
        }
        None => {}
    }
    contact.iter().try_for_each(|contact| reach.check_represent(contact))?;
    let options = InviteOptions {
        is_by_operator: true,
        domain: account_domain.or(domain).unwrap_or_default(),
        adds_contact: inviter.is_some(),
        inviter,
        allows_registration: true,
        username: account,
        is_reusable,
        lifetime: life.map(Span::get),
        ..InviteOptions::default()
    };
    let CreatedInvitation { id, uri, page, expires_at } = invites.create(options).await?;
    Ok(Invited { invitation: NewInvitation { id, uri, page, ends: utc(expires_at) } })
}

/// Options of a new invitation to create an account.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct InvitationOptions {
    /// The domain of the new account. If it is null, it defaults to the domain of `contact`, or
    /// else to the server's only domain.
    domain: Option<String>,
    /// The username of the new account. If it is null, the invited person chooses the username.
    account: Option<String>,
    /// An existing account that becomes a contact of the invited person.
    contact: Option<String>,
    /// Whether several accounts can be created with the invitation. Must be false if the invitation
    /// is for a specific username.
    is_reusable: bool,
    /// How long the invitation is valid, in seconds. If it is null, the configured lifetime
    /// applies.
    #[schema(minimum = 60, maximum = 31622400)]
    valid_seconds: Option<u32>,
}

/// An application may not create an invitation for the username of an administrator.
async fn invite_for_application(
    modules: &Modules,
    input: InvitationOptions,
) -> ActionResult<NewInvitation> {
    let InvitationOptions { domain, account, contact, is_reusable, valid_seconds } = input;
    let name = account.as_deref().and_then(|account| account.split('@').next());
    let has_name = |admin: BareJid| {
        let wanted = name.zip(Domain::parse(admin.domain()).ok());
        wanted
            .is_some_and(|(name, domain)| BareJid::of_account(name, &domain).as_ref() == Ok(&admin))
    };
    let admins = modules.administrators.all.iter().filter_map(|admin| BareJid::parse(admin).ok());
    // the name of another domain's administrator is an ordinary one
    let named = account.as_deref().and_then(|account| Some(account.split_once('@')?.1));
    let named = named.or(domain.as_deref()).and_then(|domain| Domain::parse(domain).ok());
    let counts = |admin: &BareJid| {
        named.as_ref().is_none_or(|named| named.as_str() == admin.domain())
            || modules.administrators.is_of_server(admin)
    };
    if admins.filter(counts).any(has_name) {
        let message = "the account of an administrator cannot be created through the API";
        return Err(ActionError::Refused(message.into()));
    }
    let life = valid_seconds.map(|seconds| Span::seconds(seconds.into()));
    let input = OperatorInvitation { domain, account, contact, is_reusable, life };
    Ok(invite(Invites::of(modules), input).await?.invitation)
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

/// An invitation in a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct InvitationInfo {
    /// The id of the invitation.
    id: String,
    /// The domain on which an account can be created.
    domain: String,
    /// Username of the new account; null if the invited person chooses it, or if the invitation
    /// cannot be used to create an account.
    account: Option<String>,
    /// The inviting account. If an operator created the invitation, this is the account that the
    /// operator gave as `contact`, or null if none was given.
    inviter: Option<String>,
    /// Whether the invitation can be used to create an account. If not, it only makes the invited
    /// person a contact of the inviter.
    registers: bool,
    /// Whether the invitation can be used several times.
    is_reusable: bool,
    /// `open`, `used` or `expired`.
    state: String,
    /// The accounts that have used the invitation.
    used_by: Vec<String>,
    /// When the invitation was created, as an XEP-0082 timestamp.
    made: String,
    /// When the invitation expires, as an XEP-0082 timestamp.
    ends: String,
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

/// The invitations of all users and operators.
#[derive(Serialize, Deserialize, ToSchema)]
struct InvitationList {
    invitations: Vec<InvitationInfo>,
}

impl Printed for InvitationList {
    const TAG: &str = "invitations";

    fn text(&self) -> String {
        let row = |invitation: &InvitationInfo| {
            let what = match (&invitation.account, invitation.registers) {
                (Some(name), _) => format!("{name}@{}", invitation.domain),
                (None, true) => invitation.domain.clone(),
                (None, false) => "contact".to_owned(),
            };
            let reusable = if invitation.is_reusable { ", reusable" } else { "" };
            let (inviter, state) =
                (or_dash(invitation.inviter.as_ref()), format!("{}{reusable}", invitation.state));
            let used_by = invitation.used_by.join(" ");
            [invitation.id.clone(), what, inviter, state, invitation.ends.clone(), used_by]
        };
        table(["ID", "FOR", "FROM", "STATE", "ENDS", "USED BY"], self.invitations.iter().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.invitations
    }
}

async fn list(invites: &Invites, _: NoInput) -> ActionResult<InvitationList> {
    let (mut all, reach) = (invites.list()?, Reach::current());
    all.retain(|listed| reach.has(&listed.invitation.domain));
    Ok(InvitationList { invitations: all.into_iter().map(Into::into).collect() })
}

#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfInvitation {
    /// The id of the invitation, as in `jabiru invite list`.
    id: String,
}

async fn revoke(invites: &Invites, OfInvitation { id }: OfInvitation) -> ActionResult {
    if Reach::current().is_limited()
        && !list(invites, NoInput {}).await?.invitations.iter().any(|listed| listed.id == id)
    {
        return Err(ActionError::Missing(format!("there is no invitation {id}")));
    }
    invites.revoke(&id).await?;
    done(format!("{id} is revoked"))
}

/// A registration that waits for an administrator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct PendingRegistration {
    /// Bare JID of the requested account.
    account: String,
    /// The IP address of the client that sent the registration.
    address: String,
    /// When the account was requested, as an XEP-0082 timestamp.
    since: String,
}

/// The registrations that wait for an administrator.
#[derive(Serialize, Deserialize, ToSchema)]
struct RegistrationList {
    registrations: Vec<PendingRegistration>,
}

impl Printed for RegistrationList {
    const TAG: &str = "registrations";

    fn text(&self) -> String {
        let rows = self.registrations.iter().cloned();
        table(
            ["ACCOUNT", "SINCE", "ADDRESS"],
            rows.map(|one| [one.account, one.since, one.address]),
        )
    }

    fn json(&self) -> impl Serialize {
        &self.registrations
    }
}

async fn registrations(invites: &Invites, _: NoInput) -> ActionResult<RegistrationList> {
    let info = |one: UnapprovedRegistration| PendingRegistration {
        account: one.account,
        address: one.address,
        since: utc(one.since),
    };
    let (mut all, reach) = (invites.pending_registrations()?, Reach::current());
    all.retain(|one| reach.has(&one.account));
    let registrations = all.into_iter().map(info).collect();
    Ok(RegistrationList { registrations })
}

pub(super) async fn accept(invites: &Invites, OfAccount { account }: OfAccount) -> ActionResult {
    decision_result(&account, invites.accept(&parse_account(&account)?).await)?;
    done(format!("{account} is accepted"))
}

pub(super) async fn refuse(invites: &Invites, OfAccount { account }: OfAccount) -> ActionResult {
    decision_result(&account, invites.refuse(&parse_account(&account)?).await)?;
    done(format!("{account} is refused"))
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
