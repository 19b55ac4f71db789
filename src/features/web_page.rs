//! What the pages for users on the port of web clients share: HTML without scripts and without
//! resources of other servers, whose URLs contain a secret.

use axum::body::{Body, to_bytes};
use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jabiru_sasl::hash::HashFunction;

/// Maximum size of a submitted form. It is enough for a username and two passwords of 1 KiB each,
/// even if every byte is percent-encoded.
const FORM_BYTES_MAX: usize = 12 << 10;

/// HTTP headers of every page. A page's URL contains a secret, so `Referrer-Policy` keeps browsers
/// from sending the URL to other sites.
const COMMON_HEADERS: [(HeaderName, &str); 5] = [
    (CONNECTION, "close"),
    (CONTENT_TYPE, "text/html; charset=utf-8"),
    (CACHE_CONTROL, "no-store"),
    (REFERRER_POLICY, "same-origin"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
];

/// Header in which browsers say whether a form was sent from a page of the same origin. Forms from
/// other origins are refused.
const FETCH_SITE: &str = "sec-fetch-site";

/// Style sheet of the pages. All text has a contrast of at least 4.5:1 to its background, in light
/// and in dark mode.
const STYLE: &str = "\
:root{color-scheme:light dark;--ink:#1c2128;--soft:#57606a;--paper:#f4f5f7;--card:#fff;--line:#d0d7de;\
--accent:#1a5fb4;--on-accent:#fff;--wrong:#b3261e}\
@media(prefers-color-scheme:dark){:root{--ink:#e8eaed;--soft:#a8b0ba;--paper:#15181c;--card:#1f2329;\
--line:#3a414a;--accent:#8ab8f5;--on-accent:#10233c;--wrong:#f2b8b5}}\
*{box-sizing:border-box}\
body{margin:0;background:var(--paper);color:var(--ink);font:1.0625rem/1.5 system-ui,sans-serif}\
main{max-width:36rem;margin:0 auto;padding:1.5rem 1rem 3rem}\
h1{font-size:1.625rem;line-height:1.25;margin:0 0 .5rem;overflow-wrap:anywhere}\
h2{font-size:1.125rem;margin:0 0 .5rem}\
p{margin:0 0 .75rem}\
section{background:var(--card);border:1px solid var(--line);border-radius:.75rem;padding:1rem;margin:1rem 0}\
section>:last-child{margin-bottom:0}\
a{color:var(--accent)}\
ul{margin:0 0 .75rem;padding-left:1.25rem}\
li{padding:.25rem 0}\
.soft{color:var(--soft);font-size:.9375rem}\
.wrong{color:var(--wrong);font-weight:600}\
.go,button{display:block;width:100%;padding:.75rem 1rem;border:0;border-radius:.5rem;\
background:var(--accent);color:var(--on-accent);font:inherit;font-weight:600;text-align:center;\
text-decoration:none;cursor:pointer;margin:0 0 .75rem}\
:focus-visible{outline:3px solid var(--accent);outline-offset:2px}\
summary{cursor:pointer;padding:.25rem 0}\
label{display:block;margin:0 0 .75rem}\
input{display:block;width:100%;padding:.625rem;border:1px solid var(--soft);border-radius:.5rem;\
background:var(--paper);color:var(--ink);font:inherit}\
code{overflow-wrap:anywhere;user-select:all}\
svg{display:block;width:100%;max-width:13rem;margin:0 auto .75rem;border-radius:.5rem}";

/// The HTTP status and the HTML of an answer.
pub(crate) type WebPage = (StatusCode, String);

/// The response that carries a page.
pub(crate) fn response((status, page): WebPage) -> Response<Body> {
    let mut answer = Response::new(Body::from(page));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    for (name, value) in COMMON_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Ok(policy) = HeaderValue::from_str(&content_security_policy()) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    if status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(ALLOW, HeaderValue::from_static("GET, HEAD, POST"));
    }
    answer
}

/// Reads the body of a submitted form. `subject` says what its page is, for the page of an error.
pub(crate) async fn read_form(request: Request<Body>, subject: &str) -> Result<Bytes, WebPage> {
    if request.headers().get(FETCH_SITE).is_some_and(|site| site != "same-origin") {
        let text = format!("Open the {subject} again, and fill in the form there.");
        let page = error_page("This form was sent from another site", &text);
        return Err((StatusCode::FORBIDDEN, page));
    }
    let body = to_bytes(request.into_body(), FORM_BYTES_MAX).await;
    body.map_err(|_| (StatusCode::PAYLOAD_TOO_LARGE, error_page("This is too long", "")))
}

/// The value of the `Content-Security-Policy` header. The policy allows only the style sheet
/// `STYLE`, and lets forms be submitted only to this server.
fn content_security_policy() -> String {
    let hash = STANDARD.encode(HashFunction::Sha256.digest(STYLE.as_bytes()));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}'; form-action 'self'; base-uri 'none'; \
         frame-ancestors 'none'"
    )
}

/// Renders an error page, for example for an unusable invitation: a heading and an explanation.
pub(crate) fn error_page(title: &str, text: &str) -> String {
    let title = escape_html(title);
    html_page(&title, &format!("<h1>{title}</h1><p>{}</p>", escape_html(text)))
}

/// A whole page. `title` and `content` are HTML.
pub(crate) fn html_page(title: &str, content: &str) -> String {
    format!(
        "<!DOCTYPE html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"robots\" content=\"noindex\">\
         <title>{title}</title><style>{STYLE}</style></head><body><main>{content}</main></body>\
         </html>"
    )
}

/// Escapes a text for HTML content and attributes.
pub(crate) fn escape_html(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    jabiru_xml::escape::escape_attribute(text, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// Turns an error text into a sentence for a web page: capitalises the first letter and appends a
/// full stop.
pub(crate) fn sentence(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(characters).chain(['.']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_is_escaped() {
        assert_eq!(escape_html("<a b='c\" & d>"), "&lt;a b=&apos;c&quot; &amp; d&gt;");
        let page = error_page("<script>", "\"");
        assert!(!page.contains("<script") && page.contains("<title>&lt;script&gt;"), "{page}");
    }

    #[test]
    fn the_style_sheet_is_the_one_that_the_policy_allows() {
        let page = error_page("a", "b");
        let style = page.split("<style>").nth(1).and_then(|rest| rest.split("</style>").next());
        let hash =
            STANDARD.encode(HashFunction::Sha256.digest(style.expect("a style sheet").as_bytes()));
        assert!(content_security_policy().contains(&format!("style-src 'sha256-{hash}'")));
        assert!(!page.contains(" style="), "the policy allows no other style");
    }

    #[test]
    fn error_text_becomes_a_sentence() {
        assert_eq!(sentence("the passwords differ"), "The passwords differ.");
    }
}
