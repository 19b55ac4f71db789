//! `/purge`: deletion of old data.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::extract::State;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions::purge::{self, PurgeOptions, PurgeResult, StoredMessageKind};
use crate::api::days_to_duration;
use crate::api::extractors::JsonBody;
use crate::api::problem::Problem;

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new().routes(routes!(accounts)).routes(routes!(messages))
}

/// Selects the accounts to delete.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OldAccounts {
    /// Selects accounts that have been offline for at least this many days.
    #[schema(minimum = 0, maximum = 36500)]
    inactive_days: u32,
    /// Only accounts of this domain.
    #[serde(default)]
    domain: Option<String>,
    /// Only list what would be deleted.
    #[serde(default)]
    is_dry_run: bool,
    /// The position at which to continue. Use the value of `next` from the previous response.
    #[serde(default)]
    from: String,
}

/// Selects the messages to delete.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OldMessages {
    messages: StoredMessageKind,
    /// Minimum age of the messages to delete, in days.
    #[schema(minimum = 0, maximum = 36500)]
    days: u32,
    /// Limits the purge to the accounts and chat rooms whose address has exactly this domain.
    /// Subdomains are not included.
    #[serde(default)]
    domain: Option<String>,
    /// Only count what would be deleted.
    #[serde(default)]
    is_dry_run: bool,
    /// The position at which to continue. Use the value of `next` from the previous response.
    #[serde(default)]
    from: String,
}

/// Deletes accounts that are no longer used, with all their data. Administrators' accounts are
/// never deleted. Each request stops after a few seconds. To continue, repeat the request with
/// `from` set to the response's `next`, until `next` is null.
#[utoipa::path(
    post, path = "/api/v1/purge/accounts", tag = "purge", request_body = OldAccounts,
    operation_id = "purge_accounts",
    security(("token" = ["accounts:write"])),
    responses((status = 200, description = "what was deleted, or would be", body = PurgeResult)),
)]
async fn accounts(
    State(admin): State<Arc<Admin>>,
    JsonBody(request): JsonBody<OldAccounts>,
) -> Result<axum::Json<PurgeResult>, Problem> {
    let before = time_before("inactive_days", request.inactive_days)?;
    let options = PurgeOptions {
        before,
        domain: request.domain,
        is_dry_run: request.is_dry_run,
        from: request.from,
    };
    Ok(axum::Json(purge::purge_accounts(&admin.modules, options, &admin.administrators).await?))
}

/// Deletes old messages. Each request stops after a few seconds. To continue, repeat the request
/// with `from` set to the response's `next`, until `next` is null.
#[utoipa::path(
    post, path = "/api/v1/purge/messages", tag = "purge", request_body = OldMessages,
    operation_id = "purge_messages",
    security(("token" = ["messages:delete"])),
    responses((status = 200, description = "what was deleted, or would be", body = PurgeResult)),
)]
async fn messages(
    State(admin): State<Arc<Admin>>,
    JsonBody(request): JsonBody<OldMessages>,
) -> Result<axum::Json<PurgeResult>, Problem> {
    let before = time_before("days", request.days)?;
    let options = PurgeOptions {
        before,
        domain: request.domain,
        is_dry_run: request.is_dry_run,
        from: request.from,
    };
    let (modules, archive) = (&admin.modules, &**admin.router.archive());
    Ok(axum::Json(purge::purge_messages(modules, archive, request.messages, options).await?))
}

/// Returns the time `age` days ago. `field` is the name of the request field that `age` came from.
/// If `age` is too large, the error names that field.
fn time_before(field: &str, age: u32) -> Result<SystemTime, Problem> {
    let age =
        days_to_duration(age).map_err(|problem| Problem::invalid_field(field, problem.detail))?;
    Ok(SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH))
}
