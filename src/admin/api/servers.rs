//! `/servers`: blocking of other servers.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::api::abuse::BlockTerms;
use crate::api::extractors::{JsonBody, Segment};
use crate::api::problem::Problem;
use crate::control_protocol::ServerBlockInfo;
use crate::servers::{self, ServersError};

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(block, unblock))
}

/// The blocked servers.
#[derive(Serialize, ToSchema)]
struct BlockedServerList {
    servers: Vec<ServerBlockInfo>,
}

/// Lists the servers that were blocked by a command or through this API. Servers blocked in the
/// configuration are not listed.
#[utoipa::path(
    get, path = "/api/v1/servers/blocked", tag = "servers",
    operation_id = "list_blocked_servers",
    security(("token" = ["servers:read"])),
    responses((status = 200, description = "the blocked servers", body = BlockedServerList)),
)]
async fn list(State(admin): State<Arc<Admin>>) -> axum::Json<BlockedServerList> {
    axum::Json(BlockedServerList { servers: servers::list_blocked(&admin) })
}

/// Blocks a server on all nodes, and closes all streams from and to it.
#[utoipa::path(
    put, path = "/api/v1/servers/blocked/{domain}", tag = "servers", request_body = BlockTerms,
    operation_id = "block_server",
    params(("domain" = String, Path, description = "the domain of the other server")),
    security(("token" = ["servers:write"])),
    responses((status = 204, description = "blocked")),
)]
async fn block(
    State(admin): State<Arc<Admin>>,
    Segment(domain): Segment,
    JsonBody(BlockTerms { reason, duration }): JsonBody<BlockTerms>,
) -> Result<StatusCode, Problem> {
    servers::block(&admin, &domain, reason, duration).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Unblocks a server.
#[utoipa::path(
    delete, path = "/api/v1/servers/blocked/{domain}", tag = "servers",
    operation_id = "unblock_server",
    params(("domain" = String, Path, description = "the domain of the other server")),
    security(("token" = ["servers:write"])),
    responses(
        (status = 204, description = "unblocked"),
        (status = 404, description = "it was not blocked"),
    ),
)]
async fn unblock(
    State(admin): State<Arc<Admin>>,
    Segment(domain): Segment,
) -> Result<StatusCode, Problem> {
    match servers::unblock(&admin, &domain).await {
        // An invalid domain gets the same answer as a domain that is not blocked.
        Err(error @ ServersError::Domain(_)) => Err(Problem::new(StatusCode::NOT_FOUND, error)),
        unblocked => Ok(unblocked.map(|()| StatusCode::NO_CONTENT)?),
    }
}
