//! A page for operators as one self-contained HTML file, and the headers of all responses to pages.

use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru_sasl::hash::HashFunction;

/// Headers added to every response. They forbid other sites to show the page in a frame or to read
/// its data, and forbid the browser to cache responses.
pub(super) const HEADERS: [(HeaderName, HeaderValue); 5] = [
    (X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    ),
];

/// The HTML file of a page, and its `Content-Security-Policy`. The policy allows only the style
/// sheet and the script that are embedded in the file.
pub(super) struct PageDocument {
    pub(super) text: String,
    policy: HeaderValue,
}

impl PageDocument {
    /// Puts the style sheet, behind that of all pages, and the script into the empty elements that
    /// `html` has for them.
    pub(super) fn new(html: &str, style: &str, script: &str) -> Self {
        let style = &[include_str!("common.css"), style].concat();
        let text = html.replace("<style></style>", &format!("<style>{style}</style>"));
        let text = text.replace("<script></script>", &format!("<script>{script}</script>"));
        let hash = |part: &str| STANDARD.encode(HashFunction::Sha256.digest(part.as_bytes()));
        let policy = format!(
            "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; \
             img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'; trusted-types 'none'",
            hash(style),
            hash(script)
        );
        Self { text, policy: HeaderValue::from_str(&policy).expect("it is ASCII") }
    }

    /// The response to a request for the file.
    pub(super) fn response(&'static self, method: &Method, status: StatusCode) -> Response {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        let headers = [(CONTENT_TYPE, html), (CONTENT_SECURITY_POLICY, self.policy.clone())];
        (status, HEADERS, headers, self.text.as_str()).into_response()
    }
}
