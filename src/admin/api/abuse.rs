//! `/blocks` and `/reports`: protection against spam and abuse.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use jabiru_features::abuse::AbuseFilter;
use jabiru_util::units::Span;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::actions::ActionError;
use crate::api::extractors::{JsonBody, QueryParams, Segment};
use crate::api::parse_limit;
use crate::api::problem::Problem;
use crate::control_protocol::{AbuseReportInfo, BlockInfo};
use crate::{Admin, abuse};

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(blocks))
        .routes(routes!(block, unblock))
        .routes(routes!(reports))
        .routes(routes!(remove))
}

/// All blocks that were set by a command or through this API.
#[derive(Serialize, ToSchema)]
struct BlockList {
    blocks: Vec<BlockInfo>,
}

/// Query parameters that select the reports to list.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AbuseReportQuery {
    /// The report at which the page starts. Use the value of `next` from the previous page.
    from: Option<String>,
    /// Maximum number of reports on the page.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of reports.
#[derive(Serialize, ToSchema)]
struct AbuseReportList {
    reports: Vec<AbuseReportInfo>,
    /// Id of the first report of the next page; missing on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Why a block is set, and how long it lasts.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BlockTerms {
    /// Reason; may be empty.
    #[serde(default)]
    pub(super) reason: String,
    /// How long the block lasts: a whole number followed by `s`, `m`, `h` or `d`. If this field is
    /// omitted, the block lasts until it is removed.
    #[serde(default, rename = "for")]
    #[schema(value_type = Option<String>, example = "2h")]
    pub(super) duration: Option<Span>,
}

/// Lists the servers, accounts and IP addresses that were blocked by a command or through this API.
#[utoipa::path(
    get, path = "/api/v1/blocks", tag = "abuse",
    operation_id = "list_blocks",
    security(("token" = ["blocks:read"])),
    responses((status = 200, description = "all blocks", body = BlockList)),
)]
async fn blocks(State(admin): State<Arc<Admin>>) -> axum::Json<BlockList> {
    axum::Json(BlockList { blocks: abuse::list_blocks(&admin) })
}

/// Blocks a target on all nodes. The target is another server, an account on another server, or the
/// IP address or network of clients. Sessions from a blocked address are closed.
#[utoipa::path(
    put, path = "/api/v1/blocks/{target}", tag = "abuse", request_body = BlockTerms,
    operation_id = "add_block",
    params(("target" = String, Path, description = "a domain, an account, an IP address, or a network such as 192.0.2.0%2F24")),
    security(("token" = ["blocks:write"])),
    responses((status = 204, description = "blocked")),
)]
async fn block(
    State(admin): State<Arc<Admin>>,
    Segment(target): Segment,
    JsonBody(BlockTerms { reason, duration }): JsonBody<BlockTerms>,
) -> Result<StatusCode, Problem> {
    abuse::block(&admin, &target, reason, duration).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a block.
#[utoipa::path(
    delete, path = "/api/v1/blocks/{target}", tag = "abuse",
    operation_id = "remove_block",
    params(("target" = String, Path, description = "as it was blocked")),
    security(("token" = ["blocks:write"])),
    responses(
        (status = 204, description = "unblocked"),
        (status = 404, description = "it was not blocked"),
    ),
)]
async fn unblock(
    State(admin): State<Arc<Admin>>,
    Segment(target): Segment,
) -> Result<StatusCode, Problem> {
    match abuse::unblock(&admin, &target).await {
        Ok(true) => Ok(StatusCode::NO_CONTENT),
        // an invalid target gets the same answer as a target that is not blocked
        Ok(false) | Err(ActionError::Argument { .. }) => {
            Err(Problem::new(StatusCode::NOT_FOUND, format!("{target:?} is not blocked")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Lists the reports of abuse that users have made when they blocked an address.
#[utoipa::path(
    get, path = "/api/v1/reports", tag = "abuse", params(AbuseReportQuery),
    operation_id = "list_abuse_reports",
    security(("token" = ["reports:read"])),
    responses((status = 200, description = "a page of reports, the oldest first", body = AbuseReportList)),
)]
async fn reports(
    State(admin): State<Arc<Admin>>,
    QueryParams(query): QueryParams<AbuseReportQuery>,
) -> Result<axum::Json<AbuseReportList>, Problem> {
    let (from, limit) = (query.from.unwrap_or_default(), parse_limit(query.limit)?);
    let (reports, next) = abuse::list_reports(&admin, &from, limit)?;
    Ok(axum::Json(AbuseReportList { reports, next }))
}

/// Removes a report.
#[utoipa::path(
    delete, path = "/api/v1/reports/{id}", tag = "abuse",
    operation_id = "remove_abuse_report",
    params(("id" = String, Path, description = "the id of the report")),
    security(("token" = ["reports:write"])),
    responses(
        (status = 204, description = "removed"),
        (status = 404, description = "there is no such report"),
    ),
)]
async fn remove(
    State(admin): State<Arc<Admin>>,
    Segment(id): Segment,
) -> Result<StatusCode, Problem> {
    match AbuseFilter::of(&admin.modules).reports.remove(&[id]).await {
        Ok(None) => Ok(StatusCode::NO_CONTENT),
        Ok(Some(_)) => Err(Problem::new(StatusCode::NOT_FOUND, "there is no such report")),
        Err(error) => Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, error)),
    }
}
