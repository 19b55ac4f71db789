//! `/invitations` and `/registrations`: who may create an account.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use jabiru_features::invitations::Invites;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::actions::ActionError;
use crate::actions::invitations::{self, OperatorInvitation};
use crate::api::accounts::parse_path_account;
use crate::api::extractors::{JsonBody, Segment};
use crate::api::problem::Problem;
use crate::control_protocol::{InvitationInfo, NewInvitation, PendingRegistration};
use crate::{Admin, invitations as admin_invitations};

pub(super) fn routes() -> OpenApiRouter<Arc<Admin>> {
    OpenApiRouter::new()
        .routes(routes!(list, invite))
        .routes(routes!(revoke))
        .routes(routes!(registrations))
        .routes(routes!(accept, refuse))
}

/// The invitations of all users and operators.
#[derive(Serialize, ToSchema)]
struct InvitationList {
    invitations: Vec<InvitationInfo>,
}

/// The registrations that wait for an administrator.
#[derive(Serialize, ToSchema)]
struct RegistrationList {
    registrations: Vec<PendingRegistration>,
}

/// Options of a new invitation to create an account.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct InvitationOptions {
    /// The domain of the new account. If it is null, it defaults to the domain of `contact`, or
    /// else to the server's only domain.
    domain: Option<String>,
    /// The username of the new account. If it is null, the invited person chooses the username.
    account: Option<String>,
    /// An existing account that becomes a contact of the invited person.
    contact: Option<String>,
    /// Whether several accounts can be created with the invitation. Must be false if the invitation
    /// is for a specific username.
    is_reusable: bool,
    /// How long the invitation is valid, in seconds. If it is null, the configured lifetime
    /// applies.
    valid_seconds: Option<u32>,
}

/// Lists the invitations of all users and operators, the oldest first, without their links.
#[utoipa::path(
    get, path = "/api/v1/invitations", tag = "invitations",
    operation_id = "list_invitations",
    security(("token" = ["invitations:read"])),
    responses((status = 200, description = "the invitations", body = InvitationList)),
)]
async fn list(State(admin): State<Arc<Admin>>) -> Result<axum::Json<InvitationList>, Problem> {
    Ok(axum::Json(InvitationList { invitations: admin_invitations::list(&admin)? }))
}

/// Creates an invitation to register an account. The invitation's links appear only in this
/// response, and cannot be retrieved later.
#[utoipa::path(
    post, path = "/api/v1/invitations", tag = "invitations", request_body = InvitationOptions,
    operation_id = "add_invitation",
    security(("token" = ["invitations:write"])),
    responses(
        (status = 201, description = "the invitation", body = NewInvitation),
        (status = 404, description = "the contact does not exist"),
        (status = 409, description = "the account exists, or there are too many invitations"),
    ),
)]
async fn invite(
    State(admin): State<Arc<Admin>>,
    JsonBody(options): JsonBody<InvitationOptions>,
) -> Result<(StatusCode, axum::Json<NewInvitation>), Problem> {
    let InvitationOptions { domain, account, contact, is_reusable, valid_seconds } = options;
    let lifetime = valid_seconds.map(|seconds| Duration::from_secs(u64::from(seconds)));
    let is_by_application = true;
    let invitation =
        OperatorInvitation { domain, account, contact, is_reusable, lifetime, is_by_application };
    let created = invitations::create(&admin.modules, invitation).await?;
    Ok((StatusCode::CREATED, axum::Json(created.into())))
}

/// Revokes an invitation. Accounts that were created with it stay.
#[utoipa::path(
    delete, path = "/api/v1/invitations/{id}", tag = "invitations",
    operation_id = "remove_invitation",
    params(("id" = String, Path, description = "the id of the invitation")),
    security(("token" = ["invitations:write"])),
    responses(
        (status = 204, description = "revoked"),
        (status = 404, description = "there is no such invitation"),
    ),
)]
async fn revoke(
    State(admin): State<Arc<Admin>>,
    Segment(id): Segment,
) -> Result<StatusCode, Problem> {
    Invites::of(&admin.modules).revoke(&id).await.map_err(ActionError::from)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the registrations that wait for an administrator.
#[utoipa::path(
    get, path = "/api/v1/registrations", tag = "invitations",
    operation_id = "list_registrations",
    security(("token" = ["invitations:read"])),
    responses((status = 200, description = "the registrations", body = RegistrationList)),
)]
async fn registrations(
    State(admin): State<Arc<Admin>>,
) -> Result<axum::Json<RegistrationList>, Problem> {
    Ok(axum::Json(RegistrationList { registrations: admin_invitations::registrations(&admin)? }))
}

/// Accepts a registration: the account can be used from now on.
#[utoipa::path(
    put, path = "/api/v1/registrations/{account}", tag = "invitations",
    operation_id = "accept_registration",
    params(("account" = String, Path, description = "user@domain")),
    security(("token" = ["invitations:write"])),
    responses(
        (status = 204, description = "accepted"),
        (status = 404, description = "the account does not wait"),
        (status = 409, description = "the account exists already"),
    ),
)]
async fn accept(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<StatusCode, Problem> {
    invitations::accept(&admin.modules, &parse_path_account(&account)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Refuses a registration.
#[utoipa::path(
    delete, path = "/api/v1/registrations/{account}", tag = "invitations",
    operation_id = "refuse_registration",
    params(("account" = String, Path, description = "user@domain")),
    security(("token" = ["invitations:write"])),
    responses(
        (status = 204, description = "refused"),
        (status = 404, description = "the account does not wait"),
    ),
)]
async fn refuse(
    State(admin): State<Arc<Admin>>,
    Segment(account): Segment,
) -> Result<StatusCode, Problem> {
    invitations::refuse(&admin.modules, &parse_path_account(&account)?).await?;
    Ok(StatusCode::NO_CONTENT)
}
