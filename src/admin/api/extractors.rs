//! Extractors for the path, the query and the body of a request. An error names the invalid field.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use serde::de::DeserializeOwned;
use serde_path_to_error::deserialize;
use tokio::time::timeout;

use crate::api::problem::Problem;

/// Maximum size of a request body in bytes. No field is longer than a few thousand bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Time limit for receiving the body of a request. This is an unmeasured default, equal to the time
/// limit for the headers.
const BODY_TIME_MAX: Duration = Duration::from_secs(10);

/// Value of the only parameter in a URL path, such as `{account}`.
pub(super) struct Segment(pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for Segment {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        // A name that is not UTF-8 cannot be the name of anything that exists.
        let unreadable = |_| Problem::new(StatusCode::NOT_FOUND, "the path is not UTF-8");
        path.map(|Path(segment)| Self(segment)).map_err(unreadable)
    }
}

/// Values of the two parameters in a URL path such as `/groups/{group}/members/{member}`, in this
/// order.
pub(super) struct Segments(pub(super) String, pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for Segments {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path = Path::<(String, String)>::from_request_parts(parts, state).await;
        let unreadable = |_| Problem::new(StatusCode::NOT_FOUND, "the path is not UTF-8");
        path.map(|Path((first, second))| Self(first, second)).map_err(unreadable)
    }
}

/// Parsed query string.
pub(super) struct QueryParams<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let query = parts.uri.query().unwrap_or_default().as_bytes();
        let pairs = serde_urlencoded::Deserializer::new(form_urlencoded::parse(query));
        deserialize(pairs).map(Self).map_err(|error| field_problem(&error))
    }
}

/// Parsed JSON body.
pub(super) struct JsonBody<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        if !request.headers().get(CONTENT_TYPE).is_some_and(is_json) {
            let message = "the body must be JSON, with Content-Type: application/json";
            return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
        let result = timeout(BODY_TIME_MAX, read_body(request.into_body())).await;
        let late = |_| Problem::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
        let bytes = result.map_err(late)??;
        // serde would also accept a list with the values of the object's fields in their order
        if bytes.trim_ascii_start().starts_with(b"[") {
            return Err(Problem::invalid_field("body", "expected an object"));
        }
        let mut json = serde_json::Deserializer::from_slice(&bytes);
        let value = deserialize(&mut json).map_err(|error| field_problem(&error))?;
        json.end().map_err(|error| Problem::invalid_field("body", error))?;
        Ok(Self(value))
    }
}

fn is_json(kind: &HeaderValue) -> bool {
    let kind = kind.to_str().unwrap_or_default().split(';').next().unwrap_or_default();
    kind.trim().eq_ignore_ascii_case("application/json")
}

async fn read_body(mut body: Body) -> Result<Vec<u8>, Problem> {
    let too_large = || {
        let message = format!("a body has at most {BODY_BYTES_MAX} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let frame = frame.map_err(|_| {
            Problem::new(StatusCode::BAD_REQUEST, "the connection ended within the body")
        })?;
        let more = frame.data_ref().map_or(&[][..], |more| more);
        if bytes.len() + more.len() > BODY_BYTES_MAX {
            return Err(too_large());
        }
        bytes.extend_from_slice(more);
    }
    Ok(bytes)
}

/// Converts a deserialisation error to an API error that names the invalid field.
///
/// The name normally comes from `error.path()`. For a missing or unknown field, it is taken from
/// the text of serde's error message instead.
fn field_problem<E: std::fmt::Display>(error: &serde_path_to_error::Error<E>) -> Problem {
    let (path, detail) = (error.path().to_string(), error.inner().to_string());
    let named = detail.starts_with("missing field") || detail.starts_with("unknown field");
    let name = detail.split('`').nth(1).filter(|_| named);
    let field = match path.as_str() {
        "." | "?" => "body",
        path => path,
    };
    Problem::invalid_field(name.unwrap_or(field), &detail)
}
