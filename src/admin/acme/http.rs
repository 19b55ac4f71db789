//! Sends the requests of the ACME library, and records when the authority asks for a pause
//! (`Retry-After`).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use instant_acme::{BodyWrapper, BytesResponse, Error};
use jabiru_net::http_client::header::{HeaderMap, RETRY_AFTER};
use jabiru_net::http_client::{
    HttpClient, HttpError, HttpLimits, HttpSetupError, Repeat, Request, StatusCode,
};
use jabiru_net::service_tls::TrustError;
use jabiru_util::unix_time::since_1970;
use parking_lot::Mutex;

use crate::acme::config::Config;

/// These are unmeasured defaults. The size is far larger than a certificate chain.
const LIMITS: HttpLimits = HttpLimits {
    time_max: Duration::from_secs(30),
    answer_bytes_max: 256 << 10,
    connections_max: 4,
};

/// Upper limit for the pause that an authority asks for with `Retry-After`. A longer pause is
/// shortened to this value. This is an unmeasured default, chosen because the rate limits of Let's
/// Encrypt last a week.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Passes a `Retry-After` pause from the HTTP client to the task that orders certificates. Holds
/// the end of the pause, in seconds since 1970, or 0 if there is no need to wait.
pub(super) type SharedRetryAfter = Arc<Mutex<u64>>;

/// HTTPS client for the ACME authority.
pub(super) struct AcmeHttpClient {
    client: HttpClient,
    retry_after: SharedRetryAfter,
}

impl AcmeHttpClient {
    /// Creates a client that trusts `acme.roots`. If the authority asks for a pause, the client
    /// stores the end of the pause in `retry_after`.
    ///
    /// # Errors
    /// A text that names the setting that cannot be used.
    pub(super) fn new(config: &Config, retry_after: SharedRetryAfter) -> Result<Self, String> {
        let roots = Some(&*config.roots).filter(|path| !path.as_os_str().is_empty());
        let directory = config.directory.as_deref().unwrap_or_default();
        let client = HttpClient::new(directory, roots, LIMITS).map_err(|error| match error {
            HttpSetupError::Url(reason) => format!("{directory} (acme.directory): {reason}"),
            HttpSetupError::Trust(TrustError::File(path, reason)) => {
                format!("{} (acme.roots): {reason}", path.display())
            }
            HttpSetupError::Trust(TrustError::NoSystemAuthority) => {
                "this machine trusts no certificate authority: install ca-certificates, or set acme.roots".into()
            }
            HttpSetupError::Trust(error @ TrustError::Identity(_)) => error.to_string(),
        })?;
        Ok(Self { client, retry_after })
    }
}

impl instant_acme::HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (client, not_before) = (self.client.clone(), Arc::clone(&self.retry_after));
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let host = head.uri.host().unwrap_or_default().to_owned();
            let body = to_bytes(Body::new(body), usize::MAX).await;
            let request =
                Request::from_parts(head, body.map_err(|error| Error::Other(error.into()))?);
            // the nonce in a request keeps the authority from carrying it out twice (RFC 8555 §6.5)
            let answer =
                client.send(request, Repeat::Harmless).await.map_err(|error| match error {
                    HttpError::Timeout(_) => format!("{host} does not answer"),
                    error => format!("{host} cannot be reached: {error}"),
                });
            let (parts, body) = answer.map_err(|text| Error::Other(text.into()))?.into_parts();
            if matches!(
                parts.status,
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
            ) {
                *not_before.lock() = retry_after(&parts.headers, SystemTime::now());
            }
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

/// Reads the `Retry-After` header (RFC 9110 §10.2.3), and returns the time at which the authority
/// will accept requests again, in seconds since 1970. Returns 0 if the header is missing, is
/// invalid or names a time in the past.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> u64 {
    let text = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let pause = match text.trim().parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text).ok().and_then(|at| at.duration_since(now).ok()),
    };
    let until = pause.map(|pause| now + pause.min(RETRY_AFTER_MAX));
    until.map_or(0, |until| since_1970(until).as_secs())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn retry_after_header_is_parsed() {
        let now = UNIX_EPOCH + Duration::from_secs(1_445_412_420);
        let check = |text: &str, expected: u64| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().expect("a value"))]);
            assert_eq!(retry_after(&headers, now), expected, "{text}");
        };
        check("120", 1_445_412_540);
        check("Wed, 21 Oct 2015 07:28:00 GMT", 1_445_412_480);
        check("Wed, 21 Oct 2015 07:26:00 GMT", 0);
        check("soon", 0);
        check("99999999999", 1_445_412_420 + 7 * 86_400);
        assert_eq!(retry_after(&HeaderMap::new(), now), 0);
    }
}
