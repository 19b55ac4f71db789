//! `/accounts`: user accounts.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use jabiru_util::units::SecretText;
use jabiru_xmpp::date::utc;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions::accounts::{self, AccountDetails, AccountFilter};
use crate::api::extractors::{JsonBody, QueryParams, Segment};
use crate::api::problem::Problem;
use crate::api::{days_to_duration, parse_limit};
use crate::logins::{self, LoginReport};

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(list, add))
        .routes(routes!(show, remove))
        .routes(routes!(set_password))
        .routes(routes!(check_password))
        .routes(routes!(explain_login))
        .routes(routes!(ban, unban))
}

/// Query parameters that select the accounts to list.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AccountListQuery {
    /// Only accounts of this domain.
    domain: Option<String>,
    /// Only accounts that have been offline for at least this many days. For an account that was
    /// never used, the days are counted from its creation.
    #[param(minimum = 0, maximum = 36500)]
    inactive_days: Option<u32>,
    /// The account at which the page starts. Use the value of `next` from the previous page.
    from: Option<String>,
    /// Maximum number of accounts on the page.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of accounts, as bare JIDs.
#[derive(Serialize, ToSchema)]
struct AccountList {
    accounts: Vec<String>,
    /// First account of the next page; null on the last page.
    next: Option<String>,
}

/// A new account.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAccount {
    /// `user@domain`
    #[schema(example = "romeo@example.org")]
    account: String,
    #[schema(value_type = String, format = Password, min_length = 1)]
    password: SecretText,
}

/// A password to check.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PasswordCheck {
    #[schema(value_type = String, format = Password)]
    password: SecretText,
}

/// A new password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewPassword {
    #[schema(value_type = String, format = Password, min_length = 1)]
    password: SecretText,
}

/// Result of a password check.
#[derive(Serialize, ToSchema)]
struct PasswordCheckResult {
    /// Whether the password is right and the account is not banned.
    is_valid: bool,
}

/// Why an account is banned.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BanReason {
    #[serde(default)]
    reason: String,
}

/// An account.
#[derive(Serialize, ToSchema)]
struct AccountInfo {
    account: String,
    /// When the account was created, as an XEP-0082 timestamp; null if unknown.
    #[schema(format = DateTime)]
    made: Option<String>,
    /// Whether the account has a session.
    is_online: bool,
    /// When the account's last session ended, as an XEP-0082 timestamp; null if unknown.
    #[schema(format = DateTime)]
    last: Option<String>,
    /// Status text of the account's last unavailable presence. It is empty if that presence had no
    /// status text, and null if the presence is unknown.
    last_status: Option<String>,
    /// The ban, if the account is banned.
    banned: Option<BanInfo>,
}

/// When and why an account was banned.
#[derive(Serialize, ToSchema)]
struct BanInfo {
    #[schema(format = DateTime)]
    since: String,
    reason: String,
}

/// Lists accounts.
#[utoipa::path(
    get, path = "/api/v1/accounts", tag = "accounts", params(AccountListQuery),
    operation_id = "list_accounts",
    security(("token" = ["accounts:read"])),
    responses((status = 200, description = "a page of accounts", body = AccountList)),
)]
async fn list(
    State(admin): State<Arc<Admin>>,
    QueryParams(query): QueryParams<AccountListQuery>,
) -> Result<axum::Json<AccountList>, Problem> {
    let filter = AccountFilter::inactive(
        query.domain,
        query.inactive_days.map(days_to_duration).transpose()?,
    );
    let from = query.from.unwrap_or_default();
    let (accounts, next) =
        accounts::list(&admin.modules, filter, from, parse_limit(query.limit)?).await?;
    Ok(axum::Json(AccountList { accounts, next }))
}

/// Creates an account.
#[utoipa::path(
    post, path = "/api/v1/accounts", tag = "accounts", request_body = NewAccount,
    operation_id = "add_account",
    security(("token" = ["accounts:write"])),
    responses(
        (status = 201, description = "created, and stored on all reachable nodes"),
        (status = 409, description = "the account exists already"),
    ),
)]
async fn add(
    State(admin): State<Arc<Admin>>,
    JsonBody(new): JsonBody<NewAccount>,
) -> Result<StatusCode, Problem> {
    if let Ok(account) = accounts::parse_account(&new.account) {
        refuse_administrator(&admin, account.as_str())?;
    }
    accounts::add(&admin.modules, &new.account, &new.password.0).await?;
    Ok(StatusCode::CREATED)
}

/// Shows an account: when it was created and last used, and whether it is banned.
#[utoipa::path(
    get, path = "/api/v1/accounts/{account}", tag = "accounts",
    operation_id = "show_account",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:read"])),
    responses(
        (status = 200, description = "the account", body = AccountInfo),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn show(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<axum::Json<AccountInfo>, Problem> {
    let account = parse_path_account(&account)?;
    let AccountDetails { created_at, is_online, last_activity, ban } =
        accounts::details(&admin.modules, &account)?;
    Ok(axum::Json(AccountInfo {
        account,
        made: created_at.map(utc),
        is_online,
        last_status: last_activity.as_ref().map(|activity| activity.status.clone()),
        last: last_activity.map(|activity| utc(activity.when())),
        banned: ban.map(|ban| BanInfo { since: utc(ban.since()), reason: ban.reason }),
    }))
}

/// Removes an account and all its data.
#[utoipa::path(
    delete, path = "/api/v1/accounts/{account}", tag = "accounts",
    operation_id = "remove_account",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:write"])),
    responses(
        (status = 204, description = "removed; its sessions have ended"),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn remove(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<StatusCode, Problem> {
    let account = parse_path_account(&account)?;
    refuse_administrator(&admin, &account)?;
    accounts::remove(&admin.modules, &account).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Changes the password of an account. Its sessions stay connected.
#[utoipa::path(
    put, path = "/api/v1/accounts/{account}/password", tag = "accounts", request_body = NewPassword,
    operation_id = "set_password",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:write"])),
    responses(
        (status = 204, description = "changed"),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn set_password(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
    JsonBody(new): JsonBody<NewPassword>,
) -> Result<StatusCode, Problem> {
    let account = parse_path_account(&account)?;
    refuse_administrator(&admin, &account)?;
    accounts::set_password(&admin.modules, &account, &new.password.0).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Checks the password of an account.
#[utoipa::path(
    post, path = "/api/v1/accounts/{account}/password/check", tag = "accounts",
    operation_id = "check_password",
    request_body = PasswordCheck,
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["passwords:check"])),
    responses(
        (status = 200, description = "the result", body = PasswordCheckResult),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn check_password(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
    JsonBody(request): JsonBody<PasswordCheck>,
) -> Result<axum::Json<PasswordCheckResult>, Problem> {
    let account = parse_path_account(&account)?;
    accounts::parse_existing(&admin.modules, &account)?;
    let is_valid = accounts::check_password(&admin.modules, &account, &request.password.0).await;
    Ok(axum::Json(PasswordCheckResult { is_valid: is_valid? }))
}

/// Explains why an account can or cannot log in. For an account that does not exist, the answer
/// says so.
#[utoipa::path(
    get, path = "/api/v1/accounts/{account}/login", tag = "accounts",
    operation_id = "explain_login",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:read"])),
    responses(
        (status = 200, description = "what prevents a login, and what has failed", body = LoginReport),
        (status = 404, description = "this is no address of an account"),
    ),
)]
async fn explain_login(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<axum::Json<LoginReport>, Problem> {
    Ok(axum::Json(logins::report(&admin, &parse_path_account(&account)?).await?))
}

/// Bans an account: it cannot log in until the ban is lifted. Its data is kept.
#[utoipa::path(
    put, path = "/api/v1/accounts/{account}/ban", tag = "accounts", request_body = BanReason,
    operation_id = "ban_account",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:write"])),
    responses(
        (status = 204, description = "banned; its sessions have ended"),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn ban(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
    JsonBody(BanReason { reason }): JsonBody<BanReason>,
) -> Result<StatusCode, Problem> {
    let account = parse_path_account(&account)?;
    refuse_administrator(&admin, &account)?;
    accounts::ban(&admin.modules, &account, reason).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lifts the ban of an account.
#[utoipa::path(
    delete, path = "/api/v1/accounts/{account}/ban", tag = "accounts",
    operation_id = "unban_account",
    params(("account" = String, Path, description = "`user@domain`")),
    security(("token" = ["accounts:write"])),
    responses(
        (status = 204, description = "the account is not banned; also if it was not banned before"),
        (status = 404, description = "there is no such account"),
    ),
)]
async fn unban(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<StatusCode, Problem> {
    let account = parse_path_account(&account)?;
    refuse_administrator(&admin, &account)?;
    accounts::unban(&admin.modules, &account).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns an error if `account` is an administrator's. The API must not change such accounts.
/// Otherwise, anyone with an `accounts:write` token could set an administrator's password and log
/// in with it.
fn refuse_administrator(admin: &Admin, account: &str) -> Result<(), Problem> {
    match admin.administrators.iter().any(|jid| jid.as_str() == account) {
        true => Err(Problem::new(
            StatusCode::FORBIDDEN,
            "the account of an administrator cannot be changed through the API",
        )),
        false => Ok(()),
    }
}

/// Parses and normalises the account address from a URL path. An invalid address results in status
/// 404, the same as an account that does not exist.
pub(super) fn parse_path_account(account: &str) -> Result<String, Problem> {
    let parsed = accounts::parse_account(account).map(|account| account.to_string());
    parsed.map_err(|error| Problem::new(StatusCode::NOT_FOUND, error))
}
