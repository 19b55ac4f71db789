//! What requests to all push services have in common: their limits, and the meaning of failures.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use jabiru_net::http_client::{
    HttpClient, HttpError, HttpLimits, HttpSetupError, Method, Repeat, Request, Response,
    asked_pause,
};
use jabiru_util::error_chain::error_chain;
use jabiru_util::units::Span;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::push::vendors::Outcome;
use crate::push::vendors::target::TargetError;

/// Maximum number of wake-ups that one node has under way to one service. Further ones fail at
/// once, and can be tried again. Unmeasured default.
const REQUESTS_MAX: usize = 1_024;

/// Connections to a service that does not speak HTTP/2. Unmeasured default.
const CONNECTIONS_MAX: usize = 8;

/// A longer answer is a failure. The longest are the error pages of Google's proxies.
const ANSWER_BYTES_MAX: usize = 16 << 10;

/// The longest pause that a service can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);

/// Why a service has not taken a wake-up.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) outcome: Outcome,
    /// For the log: without tokens, and without free text of the service.
    pub(super) reason: String,
}

impl Failure {
    pub(super) fn refused(reason: impl Into<String>) -> Self {
        Self { outcome: Outcome::Refused, reason: reason.into() }
    }

    pub(super) fn temporary(reason: impl Into<String>) -> Self {
        Self { outcome: Outcome::Retry(None), reason: reason.into() }
    }

    /// For an answer that is no success. `code` is the service's word for the error, if any.
    pub(super) fn of_answer(answer: &Response<Bytes>, code: &str, is_gone: bool) -> Self {
        let status = answer.status().as_u16();
        let pause = asked_pause(answer.headers()).map(|pause| pause.min(RETRY_AFTER_MAX));
        let outcome = match status {
            _ if is_gone => Outcome::Gone(None),
            // the service of Edge throttles with 406
            406 | 408 | 429 | 500.. => Outcome::Retry(pause),
            _ => Outcome::Refused,
        };
        let is_word = code.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
        let code = if is_word && code.len() <= 64 { code } else { "" };
        Self { outcome, reason: format!("it answers with {status} {code}").trim_end().into() }
    }

    /// Adds what the operator can do.
    pub(super) fn with_advice(mut self, advice: &str) -> Self {
        self.reason = format!("{}: {advice}", self.reason);
        self
    }
}

impl From<HttpError> for Failure {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::PrivateAddress => Self::refused(error.to_string()),
            // a second try could wake the device twice
            HttpError::TooLarge(status, _) if !status.is_server_error() => {
                Self::refused(error.to_string())
            }
            _ => Self::temporary(error.to_string()),
        }
    }
}

impl From<TargetError> for Failure {
    fn from(error: TargetError) -> Self {
        Self::refused(error.to_string())
    }
}

/// The places for wake-ups that are under way to one service.
pub(super) struct RequestSlots(Semaphore);

impl RequestSlots {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(REQUESTS_MAX))
    }

    pub(super) fn take(&self) -> Result<SemaphorePermit<'_>, Failure> {
        let full = |_| Failure::temporary(format!("{REQUESTS_MAX} wake-ups wait for its answers"));
        self.0.try_acquire().map_err(full)
    }
}

pub(super) fn limits(time_max: Duration) -> HttpLimits {
    HttpLimits { time_max, answer_bytes_max: ANSWER_BYTES_MAX, connections_max: CONNECTIONS_MAX }
}

/// Posts a body, and returns the answer, whatever its status.
pub(super) async fn post(
    client: &HttpClient,
    url: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<Response<Bytes>, Failure> {
    let mut request = Request::builder().method(Method::POST).uri(url);
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    let request = request.body(body).map_err(|error| Failure::refused(error.to_string()))?;
    Ok(client.send(request, Repeat::Harmless).await?)
}

/// The client for a service that the operator names by the key `name`.
pub(super) fn client(
    name: &str,
    url: &str,
    ca_file: Option<&Path>,
    timeout: Span,
) -> Result<HttpClient, String> {
    match HttpClient::new(url, ca_file, limits(timeout.get())) {
        Ok(client) => Ok(client.with_http2()),
        Err(HttpSetupError::Url(fault)) => Err(format!("{name}: {fault}")),
        Err(HttpSetupError::Trust(error)) => Err(format!("ca_file: {}", error_chain(&error))),
    }
}
