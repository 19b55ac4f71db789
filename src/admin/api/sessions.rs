//! `/sessions`: the client sessions of all nodes.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions;
use crate::api::accounts::parse_path_account;
use crate::api::extractors::{QueryParams, Segment};
use crate::api::parse_limit;
use crate::api::problem::Problem;
use crate::control_protocol::SessionInfo;
use crate::sessions::{SessionListFilter, list as list_sessions};

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(end))
}

/// Query parameters that select the sessions to list.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SessionListQuery {
    /// Only sessions of this account.
    account: Option<String>,
    /// Only sessions of this domain.
    domain: Option<String>,
    /// The full JID at which the page starts. Use the value of `next` from the previous page.
    from: Option<String>,
    /// Maximum number of sessions on the page.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of sessions, sorted by full JID.
#[derive(Serialize, ToSchema)]
struct SessionList {
    sessions: Vec<SessionInfo>,
    /// First full JID of the next page; null on the last page.
    next: Option<String>,
}

/// Query parameters that select the sessions to close.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CloseSessionsQuery {
    /// Close only the session with this resource. If this parameter is omitted, all sessions of the
    /// account are closed.
    resource: Option<String>,
}

/// Number of sessions that were closed.
#[derive(Serialize, ToSchema)]
struct ClosedSessions {
    ended: u64,
}

/// Lists sessions.
#[utoipa::path(
    get, path = "/api/v1/sessions", tag = "sessions", params(SessionListQuery),
    operation_id = "list_sessions",
    security(("token" = ["sessions:read"])),
    responses((status = 200, description = "a page of sessions", body = SessionList)),
)]
async fn list(
    State(admin): State<Arc<Admin>>,
    QueryParams(query): QueryParams<SessionListQuery>,
) -> Result<axum::Json<SessionList>, Problem> {
    let limit = parse_limit(query.limit)?;
    let from = query.from.unwrap_or_default();
    let filter = SessionListFilter { account: query.account, domain: query.domain, from };
    let (sessions, next, _) = list_sessions(&admin, &filter, limit).await?;
    Ok(axum::Json(SessionList { sessions, next }))
}

/// Closes sessions of an account, on all nodes.
#[utoipa::path(
    delete, path = "/api/v1/accounts/{account}/sessions", tag = "sessions",
    operation_id = "end_sessions",
    params(("account" = String, Path, description = "`user@domain`"), CloseSessionsQuery),
    security(("token" = ["sessions:write"])),
    responses(
        (status = 200, description = "closed", body = ClosedSessions),
        (status = 404, description = "there is no such session"),
    ),
)]
async fn end(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
    QueryParams(CloseSessionsQuery { resource }): QueryParams<CloseSessionsQuery>,
) -> Result<axum::Json<ClosedSessions>, Problem> {
    let mut address = parse_path_account(&account)?;
    if let Some(resource) = resource {
        address += &format!("/{resource}");
    }
    // An invalid resource gets the same answer as a resource without a session.
    let result = actions::sessions::kick(&admin.modules, &address).await;
    let result = result.map_err(|error| Problem::new(StatusCode::NOT_FOUND, error))?;
    match (result.silent_nodes, result.sessions) {
        (1.., _) => Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not all nodes answered: some sessions may still be open",
        )),
        (0, 0) => Err(Problem::new(StatusCode::NOT_FOUND, format!("{address} has no session"))),
        (0, ended) => Ok(axum::Json(ClosedSessions { ended })),
    }
}
