//! Reads and stores the private XML of an account (XEP-0049) by the requests that a client would
//! send, so with the same limits and the same conversion of bookmarks.

use jabiru_features::operator::{ActionError, ActionResult};
use jabiru_xml::element::Element;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::PRIVATE;

use crate::Admin;
use crate::actions::stanzas::{own_request, parse_element};
use crate::chat::load_account;

/// Returns a `<query/>` with the stored element, or with an empty one.
pub(crate) async fn get(
    admin: &Admin,
    account: &str,
    name: &str,
    ns: &str,
) -> ActionResult<String> {
    let element = Element::new(name, ns).to_bytes(PRIVATE);
    request(admin, account, "get", &String::from_utf8_lossy(&element)).await
}

/// Stores an element, which must have a namespace.
pub(crate) async fn set(admin: &Admin, account: &str, element: &str) -> ActionResult<()> {
    match request(admin, account, "set", element).await {
        // the home node may have been lost, and storing the same element again does no harm
        Err(ActionError::Unable(_)) => request(admin, account, "set", element).await.map(drop),
        result => result.map(drop),
    }
}

async fn request(admin: &Admin, account: &str, kind: &str, element: &str) -> ActionResult<String> {
    // alone first, so that it cannot close the query
    parse_element("element", element)?;
    let account = load_account(&admin.modules, account).await?;
    let request =
        own_request(&account, kind, &format!("<query xmlns='{PRIVATE}'>{element}</query>"))?;
    let answer = admin.component_service.answer_privileged_iq(request).await;
    let answer = answer.ok_or_else(|| ActionError::Unable("the request got no answer".into()))?;
    if answer.kind == Kind::Iq(IqType::Result) {
        return Ok(String::from_utf8_lossy(&answer.payload).into_owned());
    }
    let children = answer.elements().unwrap_or_default();
    let error = children.iter().find(|child| child.name == "error");
    let describe =
        |part: &Element| if part.name == "text" { part.own_text() } else { part.name.clone() };
    let reasons = Vec::from_iter(error.into_iter().flat_map(Element::elements).map(describe));
    let message = format!("the request was refused: {}", reasons.join(", "));
    match error.and_then(|error| error.attribute("type")) {
        Some("wait") => Err(ActionError::Unable(message)),
        _ => Err(ActionError::argument("element", message)),
    }
}
