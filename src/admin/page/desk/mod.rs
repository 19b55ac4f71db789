//! The help desk: a page for the people who look after accounts. It is a client of the HTTP API,
//! and can do what the token of its user allows.

use std::sync::LazyLock;

use crate::page::document::PageDocument;

/// The URL path of the page.
pub(super) const PATH: &str = "/desk";

/// On the monitoring port, the start of the paths at which the page finds the API.
pub(super) const PREFIX: &str = "/desk/";

/// The page on the monitoring port.
pub(super) static FOR_MONITORING: LazyLock<PageDocument> = LazyLock::new(|| document("desk/"));

/// The page on the ports of the API.
pub(super) static FOR_API: LazyLock<PageDocument> = LazyLock::new(|| document("api/v1/"));

/// `api` is the URL of the API. It is relative, so that a proxy can add a prefix.
fn document(api: &str) -> PageDocument {
    let html = include_str!("desk.html").replace("{api}", api);
    let script = [
        include_str!("elements.js"),
        include_str!("api.js"),
        include_str!("accounts.js"),
        include_str!("views.js"),
        include_str!("desk.js"),
    ];
    PageDocument::new(&html, include_str!("desk.css"), &script.concat())
}
