//! `/cluster`, `/events`, `/nodes` and `/counts`: the state and event history of the nodes,
//! draining of nodes, and the numbers of accounts and sessions. A node that is being drained sends
//! new clients to other nodes.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions::accounts::{self, AccountFilter};
use crate::actions::sessions;
use crate::api::extractors::{QueryParams, Segment};
use crate::api::parse_limit;
use crate::api::problem::Problem;
use crate::lifecycle::{DEADLINE_SECONDS_MAX, DrainCommand, DrainError, drain_node};
use crate::membership::{self, MergedEvent};
use crate::report::ClusterStatus;
use crate::session_history::SessionHistory;

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(status))
        .routes(routes!(events))
        .routes(routes!(drain, undrain))
        .routes(routes!(counts))
        .routes(routes!(history))
}

/// Query parameters that select the events to list.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// Maximum number of events; older ones are left out.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// What happened to the nodes, the oldest event first.
#[derive(Serialize, ToSchema)]
struct EventList {
    events: Vec<MergedEvent>,
    /// Nodes that did not answer.
    silent: Vec<String>,
}

/// Query parameters of a drain.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DrainQuery {
    /// Seconds until the node tells its remaining clients to reconnect. If this parameter is
    /// omitted, they stay connected.
    #[param(minimum = 0, maximum = 604800)]
    deadline_seconds: Option<u64>,
}

/// Result of starting or stopping the draining of a node, as a text for operators.
#[derive(Serialize, ToSchema)]
struct DrainResult {
    detail: String,
}

/// Query parameters that restrict what is counted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CountQuery {
    /// Only accounts and sessions of this domain.
    domain: Option<String>,
}

/// Numbers of accounts and sessions in the whole cluster.
#[derive(Serialize, ToSchema)]
struct ClusterCounts {
    accounts: usize,
    sessions: usize,
}

/// Shows the state of all nodes, as `jabiru status --json` does.
#[utoipa::path(
    get, path = "/api/v1/cluster", tag = "cluster",
    operation_id = "show_cluster",
    security(("token" = ["cluster:read"])),
    responses((status = 200, description = "the state of the cluster", body = ClusterStatus)),
)]
async fn status(State(admin): State<Arc<Admin>>) -> axum::Json<ClusterStatus> {
    axum::Json(ClusterStatus::collect(&admin).await)
}

/// Shows what happened to the nodes, and why.
#[utoipa::path(
    get, path = "/api/v1/events", tag = "cluster", params(EventQuery),
    operation_id = "list_events",
    security(("token" = ["cluster:read"])),
    responses((status = 200, description = "the newest events", body = EventList)),
)]
async fn events(
    State(admin): State<Arc<Admin>>,
    QueryParams(EventQuery { limit }): QueryParams<EventQuery>,
) -> Result<axum::Json<EventList>, Problem> {
    let limit = parse_limit(limit)?;
    let (events, silent) = membership::newest_events(&admin, limit).await;
    let mut events = membership::merge_events(events);
    events.drain(..events.len().saturating_sub(limit));
    Ok(axum::Json(EventList { events, silent }))
}

/// Drains a node: sends new clients to other nodes. The response does not wait until the clients
/// have left.
#[utoipa::path(
    put, path = "/api/v1/nodes/{node}/drain", tag = "cluster",
    operation_id = "drain_node",
    params(("node" = String, Path, description = "name of the node"), DrainQuery),
    security(("token" = ["cluster:write"])),
    responses(
        (status = 200, description = "the node drains", body = DrainResult),
        (status = 404, description = "no such node runs"),
        (status = 409, description = "the node starts or stops at the moment"),
    ),
)]
async fn drain(
    State(admin): State<Arc<Admin>>,
    Segment(node): Segment,
    QueryParams(DrainQuery { deadline_seconds: deadline }): QueryParams<DrainQuery>,
) -> Result<axum::Json<DrainResult>, Problem> {
    if deadline.is_some_and(|seconds| seconds > DEADLINE_SECONDS_MAX) {
        let message = format!("at most {DEADLINE_SECONDS_MAX} seconds");
        return Err(Problem::invalid_field("deadline_seconds", message));
    }
    let detail = drain_node(&admin, &node, DrainCommand { drains: true, deadline }).await?;
    Ok(axum::Json(DrainResult { detail }))
}

/// Ends the drain of a node: it accepts new clients again.
#[utoipa::path(
    delete, path = "/api/v1/nodes/{node}/drain", tag = "cluster",
    operation_id = "undrain_node",
    params(("node" = String, Path, description = "name of the node")),
    security(("token" = ["cluster:write"])),
    responses(
        (status = 200, description = "the node serves, also if it did not drain", body = DrainResult),
        (status = 404, description = "no such node runs"),
        (status = 409, description = "the node starts or stops at the moment"),
    ),
)]
async fn undrain(
    State(admin): State<Arc<Admin>>,
    Segment(node): Segment,
) -> Result<axum::Json<DrainResult>, Problem> {
    let detail = drain_node(&admin, &node, DrainCommand { drains: false, deadline: None }).await?;
    Ok(axum::Json(DrainResult { detail }))
}

impl From<DrainError> for Problem {
    fn from(error: DrainError) -> Self {
        let status = match &error {
            DrainError::Unknown(_) => StatusCode::NOT_FOUND,
            DrainError::Silent(_) => StatusCode::SERVICE_UNAVAILABLE,
            DrainError::Unable(_) => StatusCode::CONFLICT,
        };
        Self::new(status, error)
    }
}

/// Shows how many sessions each node had over the last day.
#[utoipa::path(
    get, path = "/api/v1/counts/history", tag = "cluster",
    operation_id = "show_session_history",
    security(("token" = ["cluster:read"])),
    responses((status = 200, description = "the samples", body = SessionHistory)),
)]
async fn history(State(admin): State<Arc<Admin>>) -> axum::Json<SessionHistory> {
    axum::Json(admin.activity.session_history())
}

/// Counts accounts and sessions.
#[utoipa::path(
    get, path = "/api/v1/counts", tag = "cluster", params(CountQuery),
    operation_id = "count_accounts_and_sessions",
    security(("token" = ["cluster:read"])),
    responses((status = 200, description = "the numbers", body = ClusterCounts)),
)]
async fn counts(
    State(admin): State<Arc<Admin>>,
    QueryParams(CountQuery { domain }): QueryParams<CountQuery>,
) -> Result<axum::Json<ClusterCounts>, Problem> {
    let sessions = sessions::count(&admin.modules, domain.as_deref());
    let filter = AccountFilter { domain, ..AccountFilter::default() };
    let accounts = accounts::count(&admin.modules, filter).await?;
    Ok(axum::Json(ClusterCounts { accounts, sessions }))
}
