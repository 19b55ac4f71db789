//! Service discovery of components (XEP-0030): asks each one for its name and features when it
//! connects and at intervals. Clients that list the server's services get the answers. Also
//! announces the delegated namespaces to components.

use std::time::Duration;

use crate::component::config::Component;
use crate::component::instance::ComponentInstance;
use crate::xml::element::Element;
use crate::xmpp::jid::{Domain, Jid};
use crate::xmpp::kind::{IqType, Kind, MessageType};
use crate::xmpp::namespaces::{CLIENT, DELEGATION, DISCO_INFO};
use crate::xmpp::stanza::Stanza;

/// How often a component is asked for its name and features. Unmeasured default: the features of a
/// component change only with its software.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);

/// The id of each request for a component's name and features. The answer has the same id, by which
/// it is recognised.
const REQUEST_ID: &str = "jabiru-about";

/// Maximum length of a component's name in characters; the rest is cut off. Unmeasured default.
const TITLE_MAX: usize = 100;

/// Maximum number of a component's features; further ones are ignored. Unmeasured default, above
/// what services send.
const FEATURES_MAX: usize = 100;

/// Maximum length of a feature in bytes; longer ones are ignored. Unmeasured default.
const FEATURE_BYTES_MAX: usize = 256;

/// Asks a component for its name and features. The request comes from `own_domain`, a domain of
/// this server; `None`: this server has no domain of its own.
pub(super) fn request(instance: &ComponentInstance, own_domain: Option<&Domain>) {
    let Some((domain, _)) = instance.domains.first() else { return };
    let payload = Element::new("query", DISCO_INFO).to_bytes(CLIENT);
    let from = own_domain.cloned().map(Jid::from);
    let to = Some(domain.clone().into());
    let request = Stanza::new(Kind::Iq(IqType::Get), from, to, payload);
    instance.send_request(&Stanza { id: Some(REQUEST_ID.into()), ..request });
}

/// The message from `own_domain`, a domain of this server, that announces the delegated namespaces
/// to a component with the domain `to` (XEP-0355 §4.2). `None`: no namespace is delegated to the
/// component.
pub(super) fn delegation_announcement(
    component: &Component,
    own_domain: Option<&Domain>,
    to: &Domain,
) -> Option<Stanza> {
    if component.delegation.is_empty() {
        return None;
    }
    let delegated =
        |ns: &String| Element::new("delegated", DELEGATION).attr("namespace", ns.as_str());
    let delegated_namespaces = component.delegation.iter().map(delegated);
    let payload = delegated_namespaces.fold(Element::new("delegation", DELEGATION), Element::child);
    let (from, to) = (own_domain.cloned().map(Jid::from), Some(to.clone().into()));
    Some(Stanza::new(Kind::Message(MessageType::Normal), from, to, payload.to_bytes(CLIENT)))
}

/// If a stanza is the answer to a [`request`] from `own_domain`, stores the component's name and
/// features, and returns whether they have changed. `None`: the stanza is not such an answer.
pub(super) fn handle_answer(
    instance: &ComponentInstance,
    own_domain: Option<&Domain>,
    stanza: &Stanza,
) -> Option<bool> {
    let to = stanza.to.as_ref()?;
    let is_to_server = own_domain.is_some_and(|domain| domain.as_str() == to.as_str());
    if !is_to_server || !stanza.kind.is_answer() || stanza.id.as_deref() != Some(REQUEST_ID) {
        return None;
    }
    let elements = stanza.elements().unwrap_or_default();
    let Some(query) = elements.iter().find(|element| element.is("query", DISCO_INFO)) else {
        return Some(false);
    };
    let mut names = query.elements().filter(|element| element.name == "identity");
    let title = names.find_map(|element| element.attribute("name")).unwrap_or_default();
    let title: String = title.chars().filter(|c| !c.is_control()).take(TITLE_MAX).collect();
    let features = query.elements().filter(|element| element.name == "feature");
    let features = features.filter_map(|element| element.attribute("var"));
    let features = features.filter(|feature| feature.len() <= FEATURE_BYTES_MAX).take(FEATURES_MAX);
    let features: Vec<Box<str>> = features.map(Into::into).collect();
    Some(instance.update_properties(|properties| {
        properties.title = title.into();
        properties.features = features;
    }))
}
