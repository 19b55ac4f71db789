//! Commands for accounts.

use jabiru_session_manager::account_commands::{
    self, AccountCommand, AccountCommandDone, AccountCommandResult,
};
use jabiru_util::units::Span;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::BareJid;

use crate::Admin;
use crate::actions::accounts::{AccountDetails, AccountFilter};
use crate::actions::{ActionError, accounts};
use crate::control_protocol::{BannedAccount, ControlResponse, UserInfo};
use crate::responses::{done, failed, stored_on};

/// Maximum number of accounts in one response. If there are more, the response says where the next
/// page begins.
const PAGE_ACCOUNTS_MAX: usize = 1_000;

/// Creates an account.
pub async fn add(admin: &Admin, account: &str, password: &str) -> ControlResponse {
    change_response(accounts::add(&admin.modules, account, password).await, account, "added")
}

/// Changes the password of an account. Its sessions stay connected.
pub async fn set_password(admin: &Admin, account: &str, password: &str) -> ControlResponse {
    let changed = accounts::set_password(&admin.modules, account, password).await;
    change_response(changed, account, "has a new password")
}

/// Removes an account and all its data.
pub async fn remove(admin: &Admin, account: &str) -> ControlResponse {
    change_response(accounts::remove(&admin.modules, account).await, account, "removed")
}

/// Bans an account: it cannot log in until the ban is lifted. Its data is kept, and messages to it
/// are stored as for any offline account.
pub async fn ban(admin: &Admin, account: &str, reason: String) -> ControlResponse {
    change_response(accounts::ban(&admin.modules, account, reason).await, account, "is banned")
}

/// Lifts the ban of an account.
pub async fn unban(admin: &Admin, account: &str) -> ControlResponse {
    let unbanned = accounts::unban(&admin.modules, account).await;
    match &unbanned {
        Ok(outcome) if outcome.count == 0 => done(format!("{} was not banned", normalize(account))),
        _ => change_response(unbanned, account, "may be used again"),
    }
}

/// Forgets the issuer and subject of an account's signed tokens. The answer counts 1 if the account
/// had any, and else 0.
pub async fn reset_identity(admin: &Admin, account: &str) -> ControlResponse {
    let account = match accounts::parse_existing(&admin.modules, account) {
        Ok(account) => account,
        Err(error) => return failed(error),
    };
    match admin.modules.accounts.reset_identity(&account).await {
        Ok(was_known) => ControlResponse::Count { count: was_known.into() },
        Err(error) => failed(format!("{account}: {error}")),
    }
}

/// Builds the response to a command that changes `account`.
///
/// `what` describes the change, for example "has a new password". The response to a successful
/// command also says how many nodes have stored the change.
fn change_response(
    result: Result<AccountCommandDone, ActionError>,
    account: &str,
    what: &str,
) -> ControlResponse {
    match result {
        Ok(outcome) => {
            done(format!("{} {what} ({})", normalize(account), stored_on(outcome.confirmation)))
        }
        Err(error) => failed(error),
    }
}

/// The normalised address of an account, for the text of a response. An invalid address is returned
/// as the operator wrote it.
fn normalize(account: &str) -> String {
    accounts::parse_account(account).map_or_else(|_| account.to_owned(), |jid| jid.to_string())
}

/// Lists a page of accounts. The page starts at the address `from`, which is empty for the first
/// page. The other arguments are optional filters:
/// - `domain` selects the accounts of one domain.
/// - `inactive` selects accounts that have been offline for at least that long.
/// - `lacks_sha512_keys` selects accounts that have no keys for SCRAM-SHA-512.
pub async fn list(
    admin: &Admin,
    from: String,
    domain: Option<String>,
    inactive: Option<Span>,
    lacks_sha512_keys: bool,
) -> ControlResponse {
    let filter = AccountFilter::inactive(domain, inactive.map(Span::get));
    let filter = AccountFilter { lacks_sha512_keys, ..filter };
    match accounts::list(&admin.modules, filter, from, PAGE_ACCOUNTS_MAX).await {
        Ok((accounts, next)) => ControlResponse::Users { accounts, next },
        Err(error) => failed(error),
    }
}

/// Counts accounts. The arguments are optional filters:
/// - `domain` selects the accounts of one domain.
/// - `inactive` selects accounts that have been offline for at least that long.
/// - `lacks_sha512_keys` selects accounts that have no keys for SCRAM-SHA-512.
pub async fn count(
    admin: &Admin,
    domain: Option<String>,
    inactive: Option<Span>,
    lacks_sha512_keys: bool,
) -> ControlResponse {
    let filter = AccountFilter::inactive(domain, inactive.map(Span::get));
    let filter = AccountFilter { lacks_sha512_keys, ..filter };
    match accounts::count(&admin.modules, filter).await {
        Ok(count) => ControlResponse::Count { count },
        Err(error) => failed(error),
    }
}

/// Shows when an account was created and last online, and whether it is banned.
pub fn show(admin: &Admin, account: &str) -> ControlResponse {
    match accounts::details(&admin.modules, account) {
        Ok(AccountDetails { created_at, is_online, last_activity, ban }) => {
            ControlResponse::User(UserInfo {
                account: normalize(account),
                made: created_at.map(utc),
                is_online,
                last: last_activity.map(|activity| utc(activity.when())),
                banned: ban.map(|ban| utc(ban.since())),
            })
        }
        Err(error) => failed(error),
    }
}

/// Checks whether a login with this password would succeed.
pub async fn check_password(admin: &Admin, account: &str, password: &str) -> ControlResponse {
    if let Err(error) = accounts::parse_existing(&admin.modules, account) {
        return failed(error);
    }
    match accounts::check_password(&admin.modules, account, password).await {
        Ok(true) => done(format!("{} can log in with this password", normalize(account))),
        Ok(false) => failed(format!("{} cannot log in with this password", normalize(account))),
        Err(error) => failed(error),
    }
}

/// Lists a page of banned accounts. The page starts at the address `from`, which is empty for the
/// first page.
pub fn list_banned(admin: &Admin, from: &str) -> ControlResponse {
    let info = |(account, ban): (String, jabiru_session_manager::accounts::AccountBan)| {
        BannedAccount { account, since: utc(ban.since()), reason: ban.reason }
    };
    match admin.modules.accounts.banned(from) {
        Ok((bans, next)) => {
            ControlResponse::Bans { bans: bans.into_iter().map(info).collect(), next }
        }
        Err(error) => failed(error),
    }
}

/// Sends `command` to the home node of `account`, and returns the result from that node.
pub async fn send_command(
    admin: &Admin,
    account: &BareJid,
    command: AccountCommand,
) -> AccountCommandResult {
    account_commands::send(&admin.cluster, account, &command).await
}
