//! `POST /api/COMMAND`: ejabberd's commands, with its status codes and bodies.

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_MAX_AGE, AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use jabiru_util::warn;
use serde_json::Value;

use crate::api::operation::read_body;
use crate::api::problem::Problem;
use crate::api::{ApiState, authorize};
use crate::ejabberd::call::{Call, Inputs, Interface};
use crate::ejabberd::commands;
use crate::ejabberd::outcome::{Failure, Outcome};
use crate::ejabberd::table::{Command, VERSION_MAX};

/// Maximum size of a request body in bytes: enough for a vCard with a photo.
const BODY_BYTES_MAX: usize = 512 << 10;

/// The header with what the shell prints on standard error, cut to a length that proxies accept.
const WARNING: &str = "jabiru-warning";
const WARNING_BYTES_MAX: usize = 1_024;

/// What a path below `/api` names. `vN` may stand before or after the command.
pub(super) struct CommandPath {
    name: String,
    version: Option<u8>,
}

impl CommandPath {
    /// Returns `None` for other paths, and for unknown ones of Jabiru's own API.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut segments = path.split('/').filter(|segment| !segment.is_empty());
        segments.next().filter(|first| *first == "api")?;
        let mut found = Self { name: String::new(), version: None };
        for segment in segments {
            match segment.strip_prefix('v').and_then(|number| number.parse::<u64>().ok()) {
                Some(version) => found.version = u8::try_from(version.min(VERSION_MAX.into())).ok(),
                None if found.name.is_empty() => segment.clone_into(&mut found.name),
                None => return None,
            }
        }
        let is_known = || {
            !commands().forms(&found.name, 0).is_empty() || commands().advice(&found.name).is_some()
        };
        (!path.starts_with(super::PREFIX) || is_known()).then_some(found)
    }
}

pub(super) async fn answer(state: &ApiState, path: CommandPath, request: Request) -> Response {
    // Pages of any origin may call, as at ejabberd. With this value a browser adds no login by itself, so a page
    // needs a token like any other caller.
    let mut headers = HeaderMap::new();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    if request.method() == Method::OPTIONS {
        let allowed = [
            (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, OPTIONS"),
            (ACCESS_CONTROL_ALLOW_HEADERS, "Content-Type, Authorization, X-Admin"),
            (ACCESS_CONTROL_MAX_AGE, "86400"),
        ];
        return (headers, allowed).into_response();
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let (status, body) = match run(state, &path, request, &mut headers).await {
        Ok(body) => (StatusCode::OK, body),
        Err(failure) => (failure.status, failure.body),
    };
    // ejabberd also uses 500 for mistakes of the caller
    if status == StatusCode::SERVICE_UNAVAILABLE {
        warn!(%status, detail = body["message"].as_str(), "API request failed");
    }
    (status, headers, body.to_string()).into_response()
}

async fn run(
    state: &ApiState,
    path: &CommandPath,
    mut request: Request,
    headers: &mut HeaderMap,
) -> Outcome<Value> {
    let CommandPath { name, version } = path;
    if name.is_empty() || ![Method::POST, Method::GET].contains(request.method()) {
        return Err(Failure::coded(StatusCode::BAD_REQUEST, 40, "Missing command name."));
    }
    let version = version.unwrap_or(state.admin.ejabberd_version);
    let forms = commands().forms(name, version);
    let Some(&usual) = forms.first() else {
        let advice = commands().advice(name);
        return Err(Failure::coded(
            StatusCode::NOT_FOUND,
            40,
            advice.as_deref().unwrap_or("Endpoint not found."),
        ));
    };
    let Some((scope, _)) = usual.access else {
        return Err(Failure::of_status(
            StatusCode::FORBIDDEN,
            "only the command line has this command",
        ));
    };
    if let Some(bearer) = request.headers().get(AUTHORIZATION).and_then(bearer_of_basic) {
        request.headers_mut().insert(AUTHORIZATION, bearer);
    }
    let (reach, scopes, mut record) =
        authorize(state, scope, &mut request).await.map_err(|problem| {
            refusal(problem, request.headers().contains_key(AUTHORIZATION), headers)
        })?;
    let running = async {
        if request.method() == Method::GET && !scope.only_reads() {
            return Err(Failure::of_status(
                StatusCode::METHOD_NOT_ALLOWED,
                "this command changes data: use POST",
            ));
        }
        let fields = read_fields(request).await?;
        record.note_object(&fields);
        // the arguments of other versions work too
        let mut allowed =
            forms.into_iter().filter(|form| form.access.is_some_and(|(own, _)| own == scope));
        let command = allowed.find(|form| read_inputs(form, &fields).is_ok()).unwrap_or(usual);
        let mut call =
            Call::new(&state.admin, Interface::Http, version, read_inputs(command, &fields)?);
        call.scopes = Some(scopes);
        let outcome = reach.scope(command.run(&call)).await;
        if let Some(warning) = call.warning() {
            add_warning(headers, &warning);
        }
        Ok(outcome?.into_json(command.shape, version))
    };
    let outcome = super::run_request(state, running).await;
    record.finish(match &outcome {
        Ok(_) => StatusCode::OK.to_string(),
        Err(failure) => failure.for_log(),
    });
    outcome
}

/// Takes the password of HTTP Basic as the token. The user's name has no meaning.
fn bearer_of_basic(header: &HeaderValue) -> Option<HeaderValue> {
    let (_, encoded) = header
        .to_str()
        .ok()?
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let login = String::from_utf8(BASE64.decode(encoded.trim().as_bytes()).ok()?).ok()?;
    HeaderValue::from_bytes(format!("Bearer {}", login.split_once(':')?.1).as_bytes()).ok()
}

fn refusal(problem: Problem, has_login: bool, headers: &mut HeaderMap) -> Failure {
    if let Some(seconds) = problem.retry_after {
        headers.insert(RETRY_AFTER, seconds.into());
    }
    if problem.status != StatusCode::UNAUTHORIZED {
        return Failure::of_status(problem.status, &problem.detail);
    }
    add_warning(headers, &problem.detail);
    if has_login {
        return Failure::coded(problem.status, 10, "You are not authorized to call this command.");
    }
    let message = "AccessRules: Account does not have the right to perform the operation.";
    Failure::of_status(StatusCode::FORBIDDEN, message)
}

fn add_warning(headers: &mut HeaderMap, warning: &str) {
    let printable = warning.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' });
    if let Ok(value) = String::from_iter(printable.take(WARNING_BYTES_MAX)).parse() {
        headers.insert(WARNING, value);
    }
}

/// The query of a `GET`, or else the body, whatever its `Content-Type`.
async fn read_fields(request: Request) -> Outcome<Value> {
    if request.method() == Method::GET {
        let query = request.uri().query().unwrap_or_default();
        return Ok(form_urlencoded::parse(query.as_bytes()).into_owned().collect());
    }
    let body = read_body(request.into_body(), BODY_BYTES_MAX).await;
    let body = body.map_err(|problem| Failure::of_status(problem.status, &problem.detail))?;
    // PHP encodes an empty object as `[]`
    if matches!(body.trim_ascii(), b"" | b"[]") {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&body)
        .ok()
        .filter(Value::is_object)
        .ok_or_else(|| Failure::other("400 Bad Request"))
}

fn read_inputs(command: &Command, fields: &Value) -> Outcome<Inputs> {
    let fields = fields.as_object().into_iter().flatten();
    let mut unread = BTreeMap::from_iter(fields.map(|(name, value)| (name.as_str(), value)));
    let is_free = |alias: &&str| command.arguments.iter().all(|other| other.name != *alias);
    let mut inputs = Inputs::new();
    for argument in &command.arguments {
        let field =
            unread.remove(argument.name).or_else(|| unread.remove(argument.alias.filter(is_free)?));
        inputs.push((argument.name, argument.read_json(field).map_err(Failure::other)?));
    }
    if !unread.is_empty() {
        let names = Vec::from_iter(unread.into_keys()).join(",");
        return Err(Failure::other(format!("Request have unknown arguments: [{names}]")));
    }
    Ok(inputs)
}
