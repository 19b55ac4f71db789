//! Status page for browsers, served on the monitoring port. The page is a single self-contained
//! file. It gets its data from a subset of the HTTP API, which is served under `/page`.

use std::sync::{Arc, LazyLock, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use jabiru_sasl::hash::HashFunction;

use crate::Admin;
use crate::api;
use crate::page_access::{self, PageAccess};

/// Start of the URL paths at which the page requests its data. The rest of the path is as in the
/// HTTP API.
const PREFIX: &str = "/page/";

/// Path prefix of the HTTP API. Before a request from the page is passed to the API, [`PREFIX`] in
/// its path is replaced with this prefix.
const API: &str = "/api/v1/";

/// Headers added to every response. They forbid other sites to show the page in a frame or to read
/// its data, and forbid the browser to cache responses.
const HEADERS: [(HeaderName, HeaderValue); 5] = [
    (X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    ),
];

/// The status page of this node.
#[derive(Debug)]
pub(super) struct StatusPage {
    access: PageAccess,
    /// Routes of the HTTP API, from which the page gets its data. They are built at the first
    /// request for data after the node has started.
    api: OnceLock<Router>,
}

/// The HTML file of the page, and its `Content-Security-Policy`. The policy allows only the style
/// sheet and the script that are embedded in the file.
struct PageDocument {
    text: String,
    policy: HeaderValue,
}

static DOCUMENT: LazyLock<PageDocument> = LazyLock::new(|| {
    let (style, script) = (include_str!("page.css"), include_str!("page.js"));
    let text = include_str!("page.html");
    let text = text.replace("/* page.css */", style).replace("/* page.js */", script);
    let hash = |part: &str| STANDARD.encode(HashFunction::Sha256.digest(part.as_bytes()));
    let policy = format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
        hash(style),
        hash(script)
    );
    let policy = HeaderValue::from_str(&policy).expect("it is ASCII");
    PageDocument { text, policy }
});

impl StatusPage {
    /// The status page. `None` if `access` turns it off.
    pub(super) fn new(access: PageAccess) -> Option<Self> {
        (access != PageAccess::Off).then(|| Self { access, api: OnceLock::new() })
    }

    /// Answers a request for the page or its data. Returns `None` if the path does not belong to
    /// the page.
    ///
    /// `admin` is `Ok` once the node has started. Until then, it holds the reason why the node is
    /// not running, and requests for data are answered with that reason.
    pub(super) async fn answer(
        &self,
        request: Request,
        admin: Result<&Arc<Admin>, String>,
    ) -> Option<Response> {
        let mut response = match request.uri().path() {
            "/" => self.answer_document(&request),
            path if path.starts_with(PREFIX) => match admin {
                Ok(admin) => self.answer_data(request, admin).await,
                Err(why) => api::not_started(&why),
            },
            _ => return None,
        };
        response.headers_mut().extend(HEADERS);
        Some(response)
    }

    /// Responds with the HTML file of the page. If the client needs a token, the status is 401, and
    /// the page prompts the user for the token. The file is sent even then, because it contains no
    /// data.
    fn answer_document(&self, request: &Request) -> Response {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let status = match page_access::check_local(self.access, request) {
            Ok(()) => StatusCode::OK,
            Err(_) => StatusCode::UNAUTHORIZED,
        };
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        let headers = [(CONTENT_TYPE, html), (CONTENT_SECURITY_POLICY, DOCUMENT.policy.clone())];
        (status, headers, DOCUMENT.text.as_str()).into_response()
    }

    async fn answer_data(&self, mut request: Request, admin: &Arc<Admin>) -> Response {
        let path_and_query = request.uri().path_and_query().map_or("", |path| path.as_str());
        let path = path_and_query.strip_prefix(PREFIX).unwrap_or_default();
        let Ok(uri) = format!("{API}{path}").parse::<Uri>() else {
            return StatusCode::NOT_FOUND.into_response();
        };
        *request.uri_mut() = uri;
        let api = self.api.get_or_init(|| api::page_routes(admin, self.access));
        match TowerToHyperService::new(api.clone()).call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_one_file_that_refers_to_no_other() {
        let text = &DOCUMENT.text;
        assert!(!text.contains("/* page."), "its parts are in it");
        assert_eq!(text.matches("</script").count(), 1, "the script does not end early");
        assert_eq!(text.matches("</style").count(), 1);
        let is_known = |url: &str| url.starts_with("http://www.w3.org/2000/svg");
        let urls = text.match_indices("http").map(|(at, _)| &text[at..]);
        let urls: Vec<_> = urls
            .filter(|url| url.starts_with("http://") || url.starts_with("https://"))
            .filter(|url| !is_known(url))
            .map(|url| url.chars().take(40).collect::<String>())
            .collect();
        assert!(urls.is_empty(), "{urls:?}");
        for word in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
            assert!(!text.contains(word), "{word} can turn text into markup");
        }
    }
}
