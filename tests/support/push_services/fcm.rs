//! FCM and Google's service for access tokens, after the reference of `projects.messages.send`, its
//! error codes, and "Using OAuth 2.0 for Server to Server Applications".

use aws_lc_rs::signature::{KeyPair, RsaKeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::server::{Answer, Request, Violation};
use super::tokens::{now, verify};
use super::{PROJECT, SERVICE_ACCOUNT, SERVICE_ACCOUNT_KEY, State};

const GRANT: &str = "grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer";

/// Either allows to send messages.
const SCOPES: [&str; 2] = [
    "https://www.googleapis.com/auth/firebase.messaging",
    "https://www.googleapis.com/auth/cloud-platform",
];

/// The objects of a message, each with the fields that it may have.
const FIELDS: [(&str, &str); 5] = [
    ("", "token fid data notification android apns webpush fcm_options"),
    ("/notification", "title body image"),
    ("/android", "collapse_key priority ttl restricted_package_name data notification"),
    ("/android/notification", "title body icon color sound tag click_action channel_id"),
    ("/apns", "headers payload fcm_options"),
];

pub(super) fn issue_token(state: &mut State, request: &Request) -> Result<Answer, Violation> {
    let require = |holds: bool, error: &str| {
        let answer = Answer(400, json!({ "error": error }).to_string());
        if holds { Ok(()) } else { Err(Violation(answer, error.into())) }
    };
    let is_form = request.header("content-type") == Some("application/x-www-form-urlencoded");
    require(request.is_post && request.path == "/token" && is_form, "invalid_request")?;
    let form = String::from_utf8_lossy(&request.body);
    require(form.split('&').any(|field| field == GRANT), "unsupported_grant_type")?;
    let key = PrivatePkcs8KeyDer::from_pem_slice(SERVICE_ACCOUNT_KEY.as_bytes()).expect("PEM");
    let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).expect("a key");
    let assertion = form.split('&').find_map(|field| field.strip_prefix("assertion="));
    let token = assertion.and_then(|token| verify(token, "RS256", key.public_key().as_ref()));
    let token = token.unwrap_or_default();
    let claims = &token[1];
    let [issued, end] = ["iat", "exp"].map(|name| claims[name].as_u64().unwrap_or_default());
    let is_current = issued <= now() + 60 && now() < end && end <= issued + 3_600;
    let is_for_google = claims["aud"] == "https://oauth2.googleapis.com/token";
    require(claims["iss"] == SERVICE_ACCOUNT && is_for_google && is_current, "invalid_grant")?;
    let scopes = claims["scope"].as_str().unwrap_or_default();
    require(scopes.split(' ').any(|scope| SCOPES.contains(&scope)), "invalid_scope")?;
    let access = format!("ya29.{:032x}", rand::random::<u128>());
    state.access_tokens.insert(format!("Bearer {access}"), (now() + 3_599, token));
    let answer = json!({ "access_token": access, "expires_in": 3_599, "token_type": "Bearer" });
    Ok(Answer(200, answer.to_string()))
}

fn error(code: u16, status: &str, message: &str, fcm_code: Option<&str>) -> Answer {
    let kind = "type.googleapis.com/google.firebase.fcm.v1.FcmError";
    let details = Vec::from_iter(fcm_code.map(|code| json!({ "@type": kind, "errorCode": code })));
    let error = json!({ "code": code, "message": message, "status": status, "details": details });
    Answer(code, json!({ "error": error }).to_string())
}

fn require(holds: bool, rule: &str) -> Result<(), Violation> {
    let answer = error(400, "INVALID_ARGUMENT", rule, Some("INVALID_ARGUMENT"));
    if holds { Ok(()) } else { Err(Violation(answer, rule.into())) }
}

pub(super) fn answer(state: &mut State, request: &Request) -> Result<Answer, Violation> {
    if !request.is_post || request.path != format!("/v1/projects/{PROJECT}/messages:send") {
        return Err(Violation(error(404, "NOT_FOUND", "not found", None), "wrong path".into()));
    }
    let unauthenticated = error(401, "UNAUTHENTICATED", "invalid credentials", None);
    let header = request.header("authorization").unwrap_or_default();
    let token = match state.access_tokens.get(header) {
        Some((end, token)) if now() < *end => token.clone(),
        // the test has let it expire
        None if header.starts_with("Bearer ya29.") => return Ok(unauthenticated),
        _ => return Err(Violation(unauthenticated, "no current access token".into())),
    };
    let content_type = request.header("content-type").unwrap_or_default();
    require(content_type.starts_with("application/json"), "the content is not JSON")?;
    let payload: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let message = &payload["message"];
    check_message(message)?;
    let address = match (message["token"].as_str(), message["fid"].as_str()) {
        (Some(token), None) => Some(token).filter(|token| token.contains(':')),
        (None, Some(id)) => Some(id).filter(|id| !id.contains(':')),
        _ => None,
    };
    require(address.is_some(), "the message needs either a token or an installation id")?;
    let device = address.and_then(|address| state.devices.get_mut(address));
    Ok(match device.filter(|device| device.service == request.service) {
        None => {
            let text = "The registration token is not a valid FCM registration token";
            error(400, "INVALID_ARGUMENT", text, Some("INVALID_ARGUMENT"))
        }
        Some(device) if device.is_gone => {
            error(404, "NOT_FOUND", "Requested entity was not found.", Some("UNREGISTERED"))
        }
        Some(device) => {
            device.accept(request.to_push(payload, token));
            Answer(200, json!({ "name": format!("projects/{PROJECT}/messages/1") }).to_string())
        }
    })
}

fn check_message(message: &Value) -> Result<(), Violation> {
    let entries =
        |path: &str| message.pointer(path).and_then(Value::as_object).into_iter().flatten();
    for (path, known) in FIELDS {
        for (name, value) in entries(path) {
            let is_known = known.split(' ').any(|one| one == name) && !value.is_null();
            require(is_known, &format!("unknown or empty field {path}/{name}"))?;
        }
    }
    let mut bytes = 0;
    for (name, value) in ["/data", "/notification", "/apns/headers"].into_iter().flat_map(entries) {
        let is_reserved = ["from", "message_type"].contains(&name.as_str())
            || ["google", "gcm"].iter().any(|prefix| name.starts_with(prefix));
        require(value.is_string() && !is_reserved, &format!("{name} is reserved, or no string"))?;
        bytes += name.len() + value.as_str().map_or(0, str::len);
    }
    require(bytes <= 4_096, "the message is too big")?;
    let android = &message["android"];
    let priority = android["priority"].as_str().unwrap_or("normal").to_lowercase();
    require(priority == "normal" || priority == "high", "invalid priority")?;
    let ttl =
        android.get("ttl").map_or(Some(0), |ttl| ttl.as_str()?.strip_suffix('s')?.parse().ok());
    require(ttl.is_some_and(|seconds: u64| seconds <= 2_419_200), "invalid ttl")
}
