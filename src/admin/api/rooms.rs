//! `/rooms`: the chat rooms of all nodes.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use jabiru_features::muc::actions::{self as rooms, REASON_BYTES_MAX, RoomAffiliation, RoomError};
use jabiru_features::muc::service::admin::RoomSummary;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions::accounts;
use crate::actions::messages::check_text;
use crate::api::extractors::{JsonBody, QueryParams, Segment, Segments};
use crate::api::parse_limit;
use crate::api::problem::Problem;

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(list, add))
        .routes(routes!(close))
        .routes(routes!(set_affiliation))
}

/// Query parameters that select the chat rooms to list.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct RoomListQuery {
    /// Only rooms of this domain.
    domain: Option<String>,
    /// The room at which the page starts. Use the value of `next` from the previous page.
    from: Option<String>,
    /// Maximum number of rooms on the page. A page may have fewer rooms even if it is not the last
    /// page.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of chat rooms.
#[derive(Serialize, ToSchema)]
struct RoomList {
    rooms: Vec<RoomSummary>,
    /// First room of the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not answer. Temporary rooms on these nodes are missing from the list.
    /// Persistent rooms on these nodes may be listed with outdated data.
    silent: Vec<String>,
}

/// A new chat room.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewRoom {
    /// `room@domain`
    #[schema(example = "hall@conference.example.org")]
    room: String,
    /// The account that owns the room. If it is null, the room has no owner.
    #[schema(example = "romeo@example.org")]
    owner: Option<String>,
}

/// New affiliation of an account.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAffiliation {
    affiliation: RoomAffiliation,
}

/// Query parameters for closing a chat room.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CloseRoomQuery {
    /// The reason for closing the room. It is shown to the occupants, and to users who try to enter
    /// later.
    #[param(
        max_length = 1024,
        pattern = r"^[^\u0000-\u0008\u000b\u000c\u000e-\u001f\ufffe\uffff]*$"
    )]
    reason: Option<String>,
}

/// Lists chat rooms, including hidden ones.
#[utoipa::path(
    get, path = "/api/v1/rooms", tag = "rooms", params(RoomListQuery),
    operation_id = "list_rooms",
    security(("token" = ["rooms:read"])),
    responses((status = 200, description = "a page of rooms", body = RoomList)),
)]
async fn list(
    State(admin): State<Arc<Admin>>,
    QueryParams(query): QueryParams<RoomListQuery>,
) -> Result<axum::Json<RoomList>, Problem> {
    let (limit, from) = (parse_limit(query.limit)?, query.from.unwrap_or_default());
    let page = admin.rooms.list_all_rooms(query.domain.as_deref(), &from, limit).await?;
    Ok(axum::Json(RoomList { rooms: page.rooms, next: page.next, silent: page.silent }))
}

/// Creates a persistent chat room.
#[utoipa::path(
    post, path = "/api/v1/rooms", tag = "rooms", request_body = NewRoom,
    operation_id = "add_room",
    security(("token" = ["rooms:write"])),
    responses(
        (status = 201, description = "created; users can enter it"),
        (status = 409, description = "the room exists already"),
    ),
)]
async fn add(
    State(admin): State<Arc<Admin>>,
    JsonBody(new): JsonBody<NewRoom>,
) -> Result<StatusCode, Problem> {
    let owner = new.owner.as_deref().map(accounts::parse_account).transpose();
    let owner = owner.map_err(|error| Problem::invalid_field("owner", error))?;
    rooms::create(&admin.modules, &new.room, owner.as_ref()).await?;
    Ok(StatusCode::CREATED)
}

/// Closes a chat room. For 30 days, users who try to enter it are shown the reason.
#[utoipa::path(
    delete, path = "/api/v1/rooms/{room}", tag = "rooms",
    operation_id = "remove_room",
    params(("room" = String, Path, description = "`room@domain`"), CloseRoomQuery),
    security(("token" = ["rooms:write"])),
    responses(
        (status = 204, description = "closed; all occupants were removed"),
        (status = 404, description = "there is no such room"),
    ),
)]
async fn close(
    State(admin): State<Arc<Admin>>,
    Segment(room): Segment,
    QueryParams(CloseRoomQuery { reason }): QueryParams<CloseRoomQuery>,
) -> Result<StatusCode, Problem> {
    let reason = reason.unwrap_or_default();
    if !reason.is_empty() {
        check_text(&reason).map_err(|error| Problem::invalid_field("reason", error))?;
    }
    if reason.len() > REASON_BYTES_MAX {
        let message = format!("the reason may have at most {REASON_BYTES_MAX} bytes");
        return Err(Problem::invalid_field("reason", message));
    }
    let closed = rooms::close(&admin.modules, &room, &reason).await;
    room_response(closed)
}

/// Changes the affiliation of an account with a chat room, for example to appoint a new owner for
/// an abandoned room.
#[utoipa::path(
    put, path = "/api/v1/rooms/{room}/affiliations/{account}", tag = "rooms",
    operation_id = "set_room_affiliation", request_body = NewAffiliation,
    params(
        ("room" = String, Path, description = "`room@domain`"),
        ("account" = String, Path, description = "`user@domain`, here or on another server"),
    ),
    security(("token" = ["rooms:write"])),
    responses(
        (status = 204, description = "changed"),
        (status = 404, description = "there is no such room"),
        (status = 409, description = "the room would have no owner"),
    ),
)]
async fn set_affiliation(
    State(admin): State<Arc<Admin>>,
    Segments(room, account): Segments,
    JsonBody(NewAffiliation { affiliation }): JsonBody<NewAffiliation>,
) -> Result<StatusCode, Problem> {
    let account = accounts::parse_account(&account)?;
    room_response(rooms::set_affiliation(&admin.modules, &room, account, affiliation).await)
}

/// Converts the result of an action on a room to a response. If the room's address is invalid, the
/// response is the same as for a room that does not exist: status 404.
fn room_response(result: Result<(), RoomError>) -> Result<StatusCode, Problem> {
    match result.map_err(Problem::from) {
        Err(problem) if problem.field.as_deref() == Some("room") => {
            Err(Problem::new(StatusCode::NOT_FOUND, problem.detail))
        }
        result => result.map(|()| StatusCode::NO_CONTENT),
    }
}
