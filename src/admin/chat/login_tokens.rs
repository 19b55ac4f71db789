//! The action that lets an application's user log in without knowing a password.

use std::time::Duration;

use clap::Args;
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::command::Printed;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::{ActionError, ActionResult};
use jabiru_router::extension::Modules;
use jabiru_xmpp::date::utc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::chat::{NO_ACCOUNT, use_account};

/// The lifetime of a token by default: enough to load a page and connect.
const SECONDS_DEFAULT: u32 = 300;

/// The longest lifetime of a token.
const SECONDS_MAX: u32 = 86_400;

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .action(issue)
        .command(
            "user login-token",
            "Create a token that any client can use as the password of an account, for a short time.",
        )
        .controls(|input| &input.account)
        .http("add_login_token", "POST /accounts/{account}/login-tokens", Scope::LoginsWrite)
        .status(201, "the token")
        .missing(NO_ACCOUNT)
        .status(409, "the account is banned");
}

/// A new login token.
#[derive(Debug, Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewLoginToken {
    /// The account, as user@domain.
    account: String,
    /// For how many seconds clients can log in with the token. Default: 300. Their sessions stay.
    #[arg(long, value_name = "SECONDS")]
    #[schema(minimum = 1, maximum = 86400)]
    valid_seconds: Option<u32>,
}

/// A token that stands in for the password of an account.
#[derive(Serialize, Deserialize, ToSchema)]
struct LoginToken {
    account: String,
    /// The token. It cannot be shown again.
    token: String,
    /// When it expires.
    #[schema(format = DateTime)]
    ends: String,
}

impl Printed for LoginToken {
    fn text(&self) -> String {
        self.token.clone()
    }
}

async fn issue(modules: &Modules, new: NewLoginToken) -> ActionResult<LoginToken> {
    let seconds = new.valid_seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        let message = format!("a token is valid for 1 to {SECONDS_MAX} seconds");
        return Err(ActionError::argument("valid_seconds", message));
    }
    let account = use_account(modules, &new.account).await?;
    if !modules.accounts.may_be_used(&account)? {
        return Err(ActionError::Refused(format!("{account} is banned")));
    }
    let lifetime = Duration::from_secs(seconds.into());
    let is_administrator = modules.administrators.contains(&account);
    let (token, ends) =
        modules.accounts.issue_temporary_password(&account, lifetime, is_administrator).await?;
    Ok(LoginToken { account: account.to_string(), token, ends: utc(ends) })
}
