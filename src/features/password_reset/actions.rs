//! Actions that create and revoke the link with which a user resets the password.

use std::ops::RangeInclusive;

use clap::Args;
use jabiru_accounts::account_commands::AccountCommandError;
use jabiru_router::extension::Modules;
use jabiru_util::info;
use jabiru_util::units::Span;
use jabiru_util::unix_time::now_seconds;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::operator::catalog::Catalog;
use crate::operator::command::{ActionName, CommandResult, Printed, Terminal};
use crate::operator::scope::Scope;
use crate::operator::text::format_timestamp;
use crate::operator::{ActionError, ActionResult, Done, OfAccount, done, parse_account};
use crate::password_reset::ResetPages;
use crate::password_reset::link::{LINKS, PATH, ResetToken, StoredLink};

const CREATE: ActionName<LinkOptions, ResetLink> = ActionName::new("user-reset-link");
const REVOKE: ActionName<OfAccount, Done> = ActionName::new("user-reset-link-revoke");

/// For how many seconds a link is valid unless its creator says otherwise. Unmeasured default: time
/// to notice a mail.
const VALID_SECONDS_DEFAULT: u64 = 86_400;

const VALID_SECONDS: RangeInclusive<u64> = 1..=7 * 86_400;

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("accounts");
    catalog.custom_command(
        "user reset-link",
        "Print a link with which the user chooses a new password. It works once, and replaces an \
         earlier link.",
        command,
    );
    catalog
        .action(create)
        .on_socket(CREATE)
        .controls(|input| &input.account)
        .http("add_reset_link", "POST /accounts/{account}/reset-link", Scope::AccountsWrite)
        .summary(
            "Creates a link with which the user chooses a new password. It works once, replaces an \
             earlier link, and appears only in this response.",
        )
        .status(201, "the link")
        .missing("there is no such account")
        .status(409, "the account is banned, or another service has its password");
    catalog
        .action(revoke)
        .on_socket(REVOKE)
        .controls(|input| &input.account)
        .http("remove_reset_link", "DELETE /accounts/{account}/reset-link", Scope::AccountsWrite)
        .summary("Revokes the link that resets the password of an account.")
        .status(204, "the account has no link; also if it had none")
        .missing("there is no such account");
}

#[derive(Args)]
struct LinkArgs {
    /// The account, as user@domain.
    account: String,
    /// How long the link is valid: 30m, 3d. Default: 1d.
    #[arg(long = "for", value_name = "TIME")]
    life: Option<Span>,
    /// Revoke the account's link instead.
    #[arg(long, conflicts_with_all = ["life", "json"])]
    revoke: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

fn command(
    terminal: &Terminal<'_>,
    LinkArgs { account, life, revoke, json }: LinkArgs,
) -> CommandResult {
    if revoke {
        return terminal.show(REVOKE, &OfAccount { account }, false);
    }
    let valid_seconds = life.map(|life| life.get().as_secs());
    terminal.show(CREATE, &LinkOptions { account, valid_seconds }, json)
}

/// Options of a link that resets a password.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LinkOptions {
    /// `user@domain`
    account: String,
    /// How long the link is valid, in seconds. If it is null, one day.
    #[schema(minimum = 1, maximum = 604_800)]
    valid_seconds: Option<u64>,
}

/// A link that resets a password.
#[derive(Serialize, Deserialize, ToSchema)]
struct ResetLink {
    /// The address of the page. Whoever has it can take over the account.
    link: String,
    /// When the link expires, as an XEP-0082 timestamp.
    #[schema(format = DateTime)]
    ends: String,
}

impl Printed for ResetLink {
    fn text(&self) -> String {
        self.link.clone()
    }
}

async fn create(modules: &Modules, options: LinkOptions) -> ActionResult<ResetLink> {
    let account = parse_account(&options.account)?;
    let seconds = options.valid_seconds.unwrap_or(VALID_SECONDS_DEFAULT);
    if !VALID_SECONDS.contains(&seconds) {
        return Err(ActionError::argument(
            "valid_seconds",
            "a link is valid for 1 second to 7 days",
        ));
    }
    let refused = |why: &str| Err(ActionError::Refused(format!("{account}: {why}")));
    if modules.accounts.auth_service(&account).is_some() {
        return refused("another service has its password ([[auth]]): reset it there");
    }
    modules.durable.load(account.as_str()).await?;
    let credentials = modules.accounts.credentials(&account)?;
    let Some(credentials) = credentials.filter(|_| modules.serves(account.domain())) else {
        return Err(ActionError::Account { account, reason: AccountCommandError::NoAccount });
    };
    if !modules.accounts.may_be_used(&account)? {
        return refused("it is banned");
    }
    let ResetPages(Some(pages)) = modules.settings(account.domain()) else {
        return refused(
            "browsers cannot reach this server: see [c2s.websocket] and [invitations] url",
        );
    };
    let token = ResetToken::new(account.clone());
    let link = StoredLink {
        secret_hash: token.proof().secret_hash,
        expires_at: now_seconds() + seconds,
        fingerprint: credentials.fingerprint(),
        is_for_administrator: modules.administrators.contains(&account),
    };
    modules.durable.change([LINKS.put(account.as_str(), &(), &link)]).await?;
    info!(%account, "link that resets the password created");
    Ok(ResetLink {
        link: format!("{}{PATH}{}", pages.url(account.domain()), token.encode()),
        ends: format_timestamp(link.expires_at),
    })
}

async fn revoke(modules: &Modules, OfAccount { account }: OfAccount) -> ActionResult {
    let account = parse_account(&account)?;
    let has_link = modules.durable.load(account.as_str()).await?.get(&LINKS, &())?.is_some();
    if !modules.accounts.exists(&account)? {
        return Err(ActionError::Account { account, reason: AccountCommandError::NoAccount });
    }
    // the other side of a split may have made one
    modules.durable.change([LINKS.remove(account.as_str(), &())]).await?;
    if !has_link {
        return done(format!("{account} has no link"));
    }
    done(format!("the link of {account} is revoked"))
}
