//! OpenAPI 3.1 description of the API, generated from the handlers. The scope that each operation
//! needs is read from this description, so that the description and the checks always agree.

use std::collections::HashMap;

use axum::http::Method;
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};

use crate::api::problem::Problem;
use crate::api_tokens::Scope;

/// Name of the security scheme that the handlers refer to.
const SECURITY_SCHEME: &str = "token";

/// Error responses of every request that needs a token.
const COMMON_ERRORS: [(&str, &str); 5] = [
    ("401", "the token is unknown or has expired"),
    ("403", "the token lacks the scope that the request needs"),
    ("422", "a field is invalid; `field` names it"),
    ("429", "too many requests; Retry-After has the seconds to wait"),
    ("503", "the storage fails, or another node does not answer"),
];

/// Further error responses of requests with a body.
const BODY_ERRORS: [(&str, &str); 3] = [
    ("408", "the body did not arrive in time"),
    ("413", "the body is too large"),
    ("415", "the body is not JSON"),
];

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Jabiru",
        description = "Administers accounts, sessions, chat rooms and servers of the whole \
                       cluster, at any node. `jabiru api token add` makes a token.",
        license(name = "MIT OR Apache-2.0", identifier = "MIT OR Apache-2.0"),
    ),
    components(schemas(Problem))
)]
struct OpenApiHead;

/// Scope needed by each request, by method and path. Requests without an entry are refused.
pub(super) type RequiredScopes = HashMap<(Method, String), Scope>;

/// The OpenAPI description without any paths. The caller adds the paths of each module.
pub(super) fn base_document() -> utoipa::openapi::OpenApi {
    let mut head = OpenApiHead::openapi();
    let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build();
    if let Some(components) = &mut head.components {
        components.add_security_scheme(SECURITY_SCHEME, SecurityScheme::Http(scheme));
    }
    head
}

/// Returns `document` as JSON, with the common error responses added to each operation. Also
/// returns the scope that each operation needs. `document` must already contain all paths.
pub(super) fn complete(document: &utoipa::openapi::OpenApi) -> (Value, RequiredScopes) {
    let mut document = serde_json::to_value(document).unwrap_or_default();
    let mut scopes = RequiredScopes::new();
    let paths = document.get_mut("paths").and_then(Value::as_object_mut);
    for (path, methods) in paths.into_iter().flatten() {
        for (method, operation) in methods.as_object_mut().into_iter().flatten() {
            let needed = operation.pointer(&format!("/security/0/{SECURITY_SCHEME}/0"));
            let needed = needed.and_then(Value::as_str);
            let scope = Scope::ALL.iter().find(|scope| Some(scope.word()) == needed);
            let method = Method::from_bytes(method.to_uppercase().as_bytes());
            let (Some(scope), Ok(method)) = (scope, method) else { continue };
            scopes.insert((method, path.clone()), *scope);
            let has_body = operation.get("requestBody").is_some();
            let body_errors = BODY_ERRORS.iter().filter(|_| has_body);
            let responses = operation.get_mut("responses").and_then(Value::as_object_mut);
            let Some(responses) = responses else { continue };
            for (status, description) in COMMON_ERRORS.iter().chain(body_errors) {
                responses.entry(*status).or_insert_with(|| json!({ "description": description }));
            }
            for (_, response) in responses.iter_mut().filter(|(status, _)| status.as_str() >= "400")
            {
                let schema = json!({ "$ref": "#/components/schemas/Problem" });
                response["content"] = json!({ "application/problem+json": { "schema": schema } });
            }
        }
    }
    (document, scopes)
}
