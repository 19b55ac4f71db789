//! Signs requests as the Standard Webhooks specification says.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use jabiru_net::http_client::header::{CONTENT_TYPE, HeaderValue};
use jabiru_net::http_client::{HttpClient, Method, Request};
use jabiru_net::secret_file::SecretFile;
use jabiru_util::unix_time::now_seconds;
use sha2::Sha256;
use zeroize::Zeroizing;

/// The shortest secret that the specification allows.
const SECRET_BYTES_MIN: usize = 24;

/// The secrets in a file. Each signs every request, so that one can be replaced without a gap.
pub(crate) struct SigningKeys(SecretFile);

impl SigningKeys {
    /// Fails with what is wrong with the key `secret_file`.
    pub(crate) fn open(file: &Path) -> Result<Self, String> {
        let path = file.display();
        let keys = SecretFile::open_checked(file, |line| parse_key(line).is_some());
        keys.map(Self).map_err(|error| {
            if error.kind() != std::io::ErrorKind::InvalidInput {
                return format!("secret_file {path} cannot be read: {error}");
            }
            format!(
                "secret_file {path} must have lines with `whsec_` and at least {SECRET_BYTES_MIN} \
                 bytes in base64, as `echo whsec_$(openssl rand -base64 32)` prints"
            )
        })
    }

    /// A signed `POST` of `json` to the service of `client`. `id` must be printable ASCII.
    pub(crate) fn post(&self, client: &HttpClient, id: String, json: Bytes) -> Request<Bytes> {
        let timestamp = now_seconds().to_string();
        let signature = sign(&self.0.all(), &id, &timestamp, &json);
        let mut request = client.request(Method::POST, json);
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let signed = [
            ("webhook-id", id),
            ("webhook-timestamp", timestamp),
            ("webhook-signature", signature),
        ];
        for (name, value) in signed {
            headers
                .insert(name, HeaderValue::try_from(value.into_bytes()).expect("printable ASCII"));
        }
        request
    }
}

fn parse_key(line: &str) -> Option<Hmac<Sha256>> {
    let secret = STANDARD.decode(line.strip_prefix("whsec_").unwrap_or(line)).ok()?;
    let secret = Some(Zeroizing::new(secret)).filter(|all| all.len() >= SECRET_BYTES_MIN)?;
    Hmac::new_from_slice(&secret).ok()
}

fn sign(keys: &[Zeroizing<String>], id: &str, timestamp: &str, body: &[u8]) -> String {
    let sign = |mut mac: Hmac<Sha256>| {
        for part in [id.as_bytes(), b".", timestamp.as_bytes(), b".", body] {
            mac.update(part);
        }
        format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes()))
    };
    keys.iter().filter_map(|line| parse_key(line)).map(sign).collect::<Vec<_>>().join(" ")
}
