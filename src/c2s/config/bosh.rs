//! `[c2s.bosh]`: BOSH, for web clients that cannot use WebSocket.

use axum::http::Uri;
use serde::{Deserialize, Serialize};

/// The section `[c2s.bosh]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether the listeners for web clients accept BOSH requests.
    pub enabled: bool,
    /// BOSH URL that is announced to clients in host-meta. If it is not set, the URL is
    /// `/http-bind` on the host and port of the WebSocket URL.
    pub service_url: Option<BoshUrl>,
}

/// URL for BOSH requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BoshUrl(String);

/// The text is not an `https` or `http` URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the URL for BOSH requests: \"https://chat.example.org/http-bind\"")]
pub struct InvalidBoshUrl;

impl BoshUrl {
    /// The URL as sent to clients.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for BoshUrl {
    type Error = InvalidBoshUrl;

    fn try_from(text: String) -> Result<Self, InvalidBoshUrl> {
        let uri: Uri = text.parse().map_err(|_| InvalidBoshUrl)?;
        match uri.scheme_str() {
            Some("https" | "http") if uri.host().is_some_and(|host| !host.is_empty()) => {
                Ok(Self(text))
            }
            _ => Err(InvalidBoshUrl),
        }
    }
}

impl From<BoshUrl> for String {
    fn from(url: BoshUrl) -> Self {
        url.0
    }
}

impl Default for Config {
    fn default() -> Self {
        Self { enabled: true, service_url: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bosh_url_is_an_http_url() {
        let is_valid = |text: &str| BoshUrl::try_from(text.to_owned()).is_ok();
        assert!(is_valid("https://a.example/http-bind") && is_valid("http://[::1]:80/"));
        for text in ["", "a.example", "wss://a.example/ws", "https:", "https:///http-bind"] {
            assert!(!is_valid(text), "{text}");
        }
    }
}
