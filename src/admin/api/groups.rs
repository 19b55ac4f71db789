//! `/groups`: shared groups.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::Admin;
use crate::actions::ActionError;
use crate::actions::groups::{self, GroupInfo, GroupMembers, GroupSettings};
use crate::api::extractors::{JsonBody, Segment, Segments};
use crate::api::problem::Problem;

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(list, add))
        .routes(routes!(show, set, remove))
        .routes(routes!(join, leave))
}

/// All shared groups.
#[derive(Serialize, ToSchema)]
struct GroupList {
    groups: Vec<GroupInfo>,
}

/// A new shared group.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewGroup {
    /// The name of the group.
    #[schema(example = "Staff", min_length = 1, max_length = 255)]
    group: String,
    /// The name that rosters show for the group; by default the group's own name.
    #[serde(default)]
    label: Option<String>,
    /// The groups whose members appear in the rosters of this group's members. By default, the
    /// members of this group see only each other.
    #[serde(default)]
    sees: Option<BTreeSet<String>>,
    /// The members of the group. Each is an account (`user@domain`, or `Name <user@domain>` with
    /// the name that rosters show), or a domain, which stands for all its accounts.
    #[serde(default)]
    #[schema(example = json!(["Romeo Montague <romeo@example.org>", "example.com"]))]
    members: Vec<String>,
}

/// Changes of a shared group.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct GroupChanges {
    /// The name that rosters show for the group. If it is empty, rosters show the group's own name.
    /// Null leaves the setting unchanged.
    #[serde(default)]
    label: Option<String>,
    /// The groups that this group sees. This group's members have the members of those groups in
    /// their rosters. To let its members see each other, the group must list itself. An empty list
    /// restores the default: the group sees only itself. Null leaves the setting unchanged.
    #[serde(default)]
    sees: Option<BTreeSet<String>>,
}

/// The name that rosters show for a member.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MemberName {
    /// The member's name in rosters; may be empty.
    #[serde(default)]
    name: String,
}

/// Lists shared groups.
#[utoipa::path(
    get, path = "/api/v1/groups", tag = "groups",
    operation_id = "list_groups",
    security(("token" = ["groups:read"])),
    responses((status = 200, description = "all groups", body = GroupList)),
)]
async fn list(State(admin): State<Arc<Admin>>) -> Result<axum::Json<GroupList>, Problem> {
    Ok(axum::Json(GroupList { groups: groups::list(&admin.modules)? }))
}

/// Creates a shared group.
#[utoipa::path(
    post, path = "/api/v1/groups", tag = "groups", request_body = NewGroup,
    operation_id = "add_group",
    security(("token" = ["groups:write"])),
    responses(
        (status = 201, description = "created; its members have each other in their rosters"),
        (status = 409, description = "there is such a group already, or there are too many"),
    ),
)]
async fn add(
    State(admin): State<Arc<Admin>>,
    JsonBody(new): JsonBody<NewGroup>,
) -> Result<StatusCode, Problem> {
    let settings = GroupSettings { label: new.label, sees: new.sees };
    groups::add(&admin.modules, &new.group, settings, &new.members).await?;
    Ok(StatusCode::CREATED)
}

/// Shows a group with its members.
#[utoipa::path(
    get, path = "/api/v1/groups/{group}", tag = "groups",
    operation_id = "show_group",
    params(("group" = String, Path, description = "its name")),
    security(("token" = ["groups:read"])),
    responses(
        (status = 200, description = "the group", body = GroupMembers),
        (status = 404, description = "there is no such group"),
    ),
)]
async fn show(
    State(admin): State<Arc<Admin>>,
    Segment(group): Segment,
) -> Result<axum::Json<GroupMembers>, Problem> {
    Ok(axum::Json(groups::show(&admin.modules, &group)?))
}

/// Changes the settings of a group: the name that rosters show for it, and which groups its members
/// see in their rosters.
#[utoipa::path(
    put, path = "/api/v1/groups/{group}", tag = "groups", request_body = GroupChanges,
    operation_id = "change_group",
    params(("group" = String, Path, description = "its name")),
    security(("token" = ["groups:write"])),
    responses(
        (status = 204, description = "changed"),
        (status = 404, description = "there is no such group"),
        (status = 409, description = "the group is defined in the configuration"),
    ),
)]
async fn set(
    State(admin): State<Arc<Admin>>,
    Segment(group): Segment,
    JsonBody(GroupChanges { label, sees }): JsonBody<GroupChanges>,
) -> Result<StatusCode, Problem> {
    groups::set(&admin.modules, &group, GroupSettings { label, sees }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a group. Its members keep the contacts that they added to their rosters themselves.
#[utoipa::path(
    delete, path = "/api/v1/groups/{group}", tag = "groups",
    operation_id = "remove_group",
    params(("group" = String, Path, description = "its name")),
    security(("token" = ["groups:write"])),
    responses(
        (status = 204, description = "removed"),
        (status = 404, description = "there is no such group"),
        (status = 409, description = "the configuration or a directory has defined the group"),
    ),
)]
async fn remove(
    State(admin): State<Arc<Admin>>,
    Segment(group): Segment,
) -> Result<StatusCode, Problem> {
    groups::remove(&admin.modules, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Adds a member to a group, or changes the member's name.
#[utoipa::path(
    put, path = "/api/v1/groups/{group}/members/{member}", tag = "groups",
    operation_id = "add_group_member",
    request_body = MemberName,
    params(
        ("group" = String, Path, description = "the name of the group"),
        ("member" = String, Path, description = "`user@domain`, or a domain with all its accounts"),
    ),
    security(("token" = ["groups:write"])),
    responses(
        (status = 204, description = "it is a member"),
        (status = 404, description = "there is no such group"),
        (status = 409, description = "the group has too many members"),
    ),
)]
async fn join(
    State(admin): State<Arc<Admin>>,
    Segments(group, member): Segments,
    JsonBody(MemberName { name }): JsonBody<MemberName>,
) -> Result<StatusCode, Problem> {
    let member = if name.is_empty() { member } else { format!("{name} <{member}>") };
    groups::add_members(&admin.modules, &group, &[member]).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a member from a group.
#[utoipa::path(
    delete, path = "/api/v1/groups/{group}/members/{member}", tag = "groups",
    operation_id = "remove_group_member",
    params(
        ("group" = String, Path, description = "the name of the group"),
        ("member" = String, Path, description = "`user@domain`, or a domain with all its accounts"),
    ),
    security(("token" = ["groups:write"])),
    responses(
        (status = 204, description = "it is no longer a member"),
        (status = 404, description = "there is no such group, or no such member"),
        (status = 409, description = "the configuration or a directory has made it a member"),
    ),
)]
async fn leave(
    State(admin): State<Arc<Admin>>,
    Segments(group, member): Segments,
) -> Result<StatusCode, Problem> {
    match groups::remove_members(&admin.modules, &group, &[member]).await {
        // An invalid address gets the same answer as an address that is not a member.
        Err(error @ ActionError::Argument { .. }) => {
            Err(Problem::new(StatusCode::NOT_FOUND, error))
        }
        result => Ok(result.map(|_| StatusCode::NO_CONTENT)?),
    }
}
