//! HTTPS client for requests to the ACME authority. It limits the time and size of answers, and
//! records when the authority asks for a pause (`Retry-After`).

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use axum::body::{Body, to_bytes};
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, Request, StatusCode};
use bytes::Bytes;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use jabiru_util::error_chain::error_chain;
use jabiru_util::unix_time::since_1970;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;

/// Time limit for sending one request and receiving its response. This is an unmeasured default.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);

/// Maximum size of a response in bytes. This is an unmeasured default, chosen to be far larger than
/// a certificate chain.
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// Upper limit for the pause that an authority asks for with `Retry-After`. A longer pause is
/// shortened to this value. This is an unmeasured default, chosen because the rate limits of Let's
/// Encrypt last a week.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Passes a `Retry-After` pause from the HTTP client to the task that orders certificates. Holds
/// the end of the pause, in seconds since 1970, or 0 if there is no need to wait.
pub(super) type SharedRetryAfter = Arc<Mutex<u64>>;

/// HTTPS client for the ACME authority. It trusts only the root certificates that are passed to
/// [`Self::new`].
pub(super) struct AcmeHttpClient {
    client: Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>,
    retry_after: SharedRetryAfter,
}

/// Reads the trusted root certificates: those in a file, or those of the system if the path is
/// empty.
///
/// # Errors
/// If the file cannot be read, or there are no root certificates.
pub(super) fn load_roots(path: &Path) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    let found = match path.as_os_str().is_empty() {
        true => rustls_native_certs::load_native_certs().certs,
        false => CertificateDer::pem_slice_iter(&fs::read(path)?)
            .collect::<Result<Vec<_>, _>>()
            .map_err(io::Error::other)?,
    };
    match roots.add_parsable_certificates(found) {
        (0, _) => Err(io::Error::other("there are no certificates in PEM")),
        _ => Ok(roots),
    }
}

impl AcmeHttpClient {
    /// Creates a client that trusts `roots`. If the authority asks for a pause, the client stores
    /// the end of the pause in `retry_after`.
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub(super) fn new(
        roots: RootCertStore,
        retry_after: SharedRetryAfter,
    ) -> Result<Self, rustls::Error> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_http1().build();
        Ok(Self { client: Client::builder(TokioExecutor::new()).build(connector), retry_after })
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let (answer, not_before) = (self.client.request(request), Arc::clone(&self.retry_after));
        Box::pin(async move {
            let exchange = async {
                let (parts, body) = answer.await?.into_parts();
                if matches!(
                    parts.status,
                    StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
                ) {
                    let until = retry_after(&parts.headers, SystemTime::now());
                    *not_before.lock() = until;
                }
                let body = to_bytes(Body::new(body), ANSWER_BYTES_MAX).await?;
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>((parts, body))
            };
            let failed = |reason: String| Error::Other(format!("{host} {reason}").into());
            match timeout(REQUEST_TIME_MAX, exchange).await {
                Ok(Ok((parts, body))) => Ok(BytesResponse { parts, body: Box::new(body) }),
                Ok(Err(error)) => {
                    Err(failed(format!("cannot be reached: {}", error_chain(&*error))))
                }
                Err(_) => Err(failed("does not answer".into())),
            }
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
