//! HTTP API (`/api/v1`) through which applications administer the server. Each request carries a
//! token, whose scopes determine what the request may do. The status page, a web page for
//! operators, uses the same API.

pub mod config;

mod abuse;
mod accounts;
mod cluster;
mod extractors;
mod groups;
mod invitations;
mod openapi;
mod problem;
mod purge;
mod rate_limiter;
mod rooms;
mod servers;
mod sessions;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use jabiru_net::network;
use jabiru_util::info;
use utoipa_axum::router::OpenApiRouter;

use crate::Admin;
use crate::api::config::Config;
use crate::api::openapi::RequiredScopes;
use crate::api::problem::Problem;
use crate::api::rate_limiter::{ApiClientKey, ApiRateLimiter};
use crate::api_tokens::{self, Scope, ValidApiToken};
use crate::page_access::{self, PageAccess};
use crate::request_origin::ClientIp;

/// URL path of the API description; needs no token.
const OPENAPI_PATH: &str = "/api/v1/openapi.json";

/// Stands in for the token id when a user on this machine uses the status page without a token. All
/// such requests share one rate limit under this id.
const LOCAL_TOKEN_ID: &str = "none, from this machine";

/// Number of entries in a list response if the request has no `limit`.
const LIST_LIMIT_DEFAULT: usize = 100;

/// Largest `limit` that a request for a list may have.
const LIST_LIMIT_MAX: usize = 1_000;

/// Maximum value of parameters that are a number of days: a hundred years.
const DAYS_MAX: u32 = 36_500;

/// The scopes of a user on this machine who uses the status page without a token.
///
/// The scopes are minimal, because any program on this machine can send the same requests. So can a
/// remote host, if it connects through a local proxy or port forwarder.
const LOCAL_SCOPES: [Scope; 1] = [Scope::ClusterRead];

/// The only scopes that the status page can use. Other scopes of the user's token have no effect on
/// the page.
const PAGE_SCOPES: [Scope; 5] = [
    Scope::AccountsRead,
    Scope::SessionsRead,
    Scope::SessionsWrite,
    Scope::ClusterRead,
    Scope::ClusterWrite,
];

/// Maximum number of API requests per second from status pages. Requests with a valid token are
/// counted per token, and requests that need no token under `LOCAL_TOKEN_ID`. All others are
/// counted per IP address.
///
/// This is an unmeasured default. A page normally sends one or two requests per second.
const PAGE_REQUESTS_PER_SECOND_MAX: u32 = 100;

/// State of the middleware that checks every request.
struct ApiMiddlewareState {
    admin: Arc<Admin>,
    scopes: RequiredScopes,
    rate_limiter: ApiRateLimiter,
    /// The setting for who may use the status page. `None` if this middleware serves applications
    /// rather than the status page; applications always need a token.
    page_access: Option<PageAccess>,
}

/// Routes of the API, including authorisation and errors for unknown paths.
pub fn routes(admin: &Arc<Admin>, config: &Config) -> Router {
    build_router(admin, ApiRateLimiter::new(config.requests_per_second_max), None)
}

/// Routes of the API for the status page. `access` says whether requests from this machine need a
/// token.
pub(super) fn page_routes(admin: &Arc<Admin>, access: PageAccess) -> Router {
    build_router(admin, ApiRateLimiter::new(PAGE_REQUESTS_PER_SECOND_MAX), Some(access))
}

/// Builds the response that the status page gets while this node is starting. `why` says what the
/// node is still waiting for.
pub(super) fn not_started(why: &str) -> Response {
    let message = format!("this node does not serve yet: {why}");
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, message).unlogged()
}

fn build_router(
    admin: &Arc<Admin>,
    rate_limiter: ApiRateLimiter,
    page_access: Option<PageAccess>,
) -> Router {
    let routes = OpenApiRouter::with_openapi(openapi::base_document())
        .merge(accounts::routes())
        .merge(sessions::routes())
        .merge(rooms::routes())
        .merge(groups::routes())
        .merge(purge::routes())
        .merge(servers::routes())
        .merge(invitations::routes())
        .merge(abuse::routes())
        .merge(cluster::routes());
    let (routes, document) = routes.split_for_parts();
    let (document, scopes) = openapi::complete(&document);
    let text = serde_json::to_string_pretty(&document).unwrap_or_default();
    let serve_document =
        move || std::future::ready(([(CONTENT_TYPE, "application/json")], text.clone()));
    let state = Arc::new(ApiMiddlewareState {
        admin: Arc::clone(admin),
        scopes,
        rate_limiter,
        page_access,
    });
    routes
        .route_layer(from_fn_with_state(state, authorize))
        .route(OPENAPI_PATH, get(serve_document))
        .with_state(Arc::clone(admin))
        .fallback(async || {
            let message = format!("no such path; {OPENAPI_PATH} lists all");
            Problem::new(StatusCode::NOT_FOUND, message)
        })
        .method_not_allowed_fallback(async || {
            Problem::new(StatusCode::METHOD_NOT_ALLOWED, "the path does not support this method")
        })
}

/// Middleware that refuses a request if its client exceeds the rate limit, or if its token is
/// missing, invalid or lacks the scope that the request needs.
async fn authorize(
    State(state): State<Arc<ApiMiddlewareState>>,
    path: MatchedPath,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let token = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = token.and_then(|value| value.split_once(' '));
    let token = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let mut refusal = "the token is unknown or has expired: `jabiru api token add` creates one";
    let mut holder = match (token, state.page_access) {
        (Some((_, token)), _) => api_tokens::find_valid(&state.admin, token.trim())?,
        (None, None) => None,
        (None, Some(access)) => match page_access::check_without_token(access, &request) {
            Ok(()) => {
                Some(ValidApiToken { id: LOCAL_TOKEN_ID.into(), scopes: LOCAL_SCOPES.into() })
            }
            Err(why) => {
                refusal = why;
                None
            }
        },
    };
    if let (Some(holder), Some(_)) = (&mut holder, state.page_access) {
        holder.scopes.retain(|scope| PAGE_SCOPES.contains(scope));
    }
    let client = request.extensions().get::<ClientIp>().map(|client| network::client_key(client.0));
    let client_key = match &holder {
        Some(holder) => ApiClientKey::Token(holder.id.clone()),
        None => ApiClientKey::Unauthenticated(client.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))),
    };
    if let Err(wait) = state.rate_limiter.count_request(client_key, Instant::now()) {
        let retry_after = Some(wait.as_secs() + u64::from(wait.subsec_nanos() > 0));
        let message = "too many requests: see Retry-After";
        return Err(Problem {
            retry_after,
            ..Problem::new(StatusCode::TOO_MANY_REQUESTS, message)
        });
    }
    let holder = holder.ok_or_else(|| Problem::new(StatusCode::UNAUTHORIZED, refusal))?;
    let method = match request.method() {
        &Method::HEAD => Method::GET,
        method => method.clone(),
    };
    // a request to a path without a known scope is always refused
    let scope = state.scopes.get(&(method, path.as_str().to_owned()));
    if !scope.is_some_and(|scope| holder.scopes.contains(scope)) {
        let scope = scope.map_or("?", |scope| scope.word());
        return Err(match holder.id == LOCAL_TOKEN_ID {
            true => Problem::new(
                StatusCode::UNAUTHORIZED,
                format!("this needs a token with the scope {scope}"),
            ),
            false => {
                Problem::new(StatusCode::FORBIDDEN, format!("the token needs the scope {scope}"))
            }
        });
    }
    if request.method() != Method::GET && request.method() != Method::HEAD {
        let (method, path) = (request.method(), request.uri().path());
        info!(token = %holder.id, %method, %path, "API request that changes data");
    }
    Ok(next.run(request).await)
}

/// Validates the page size `limit` of a request, and returns it. Returns the default page size if
/// `limit` is `None`.
fn parse_limit(limit: Option<usize>) -> Result<usize, Problem> {
    match limit {
        None => Ok(LIST_LIMIT_DEFAULT),
        Some(limit @ 1..=LIST_LIMIT_MAX) => Ok(limit),
        Some(_) => Err(Problem::invalid_field(
            "limit",
            format!("a list has 1 to {LIST_LIMIT_MAX} entries"),
        )),
    }
}

fn days_to_duration(days: u32) -> Result<Duration, Problem> {
    match days {
        0..=DAYS_MAX => Ok(Duration::from_secs(u64::from(days) * 86_400)),
        _ => Err(Problem::invalid_field("inactive_days", format!("at most {DAYS_MAX} days"))),
    }
}
