//! Service discovery of components (XEP-0030). The server asks each component for its name and
//! features when the component connects, and periodically after that. Clients see the results when
//! they list the server's services. This module also tells components which namespaces are
//! delegated to them.

use std::time::Duration;

use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, DELEGATION, DISCO_INFO};
use jabiru_xmpp::stanza::Stanza;

use crate::config::Component;
use crate::instance::ComponentInstance;

/// How often a component is asked for its name and features. This is an unmeasured default. It can
/// be long, because a component's features change only when its software does.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);

/// The IQ id of every request for a component's name and features. The server recognises the answer
/// by this id.
const REQUEST_ID: &str = "jabiru-about";

/// Maximum length of a component's name in characters. Longer names are truncated. This is an
/// unmeasured default.
const TITLE_MAX: usize = 100;

/// Maximum number of features that are stored for a component. Further ones are ignored. This is an
/// unmeasured default, chosen to be higher than services normally need.
const FEATURES_MAX: usize = 100;

/// Maximum length of a feature in bytes. Longer features are ignored. This is an unmeasured
/// default.
const FEATURE_BYTES_MAX: usize = 256;

/// Asks a component for its name and features. The request's `from` is `own_domain`, a domain of
/// this server. With `None`, the request is sent without `from`.
pub(super) fn request(instance: &ComponentInstance, own_domain: Option<&Domain>) {
    let Some((domain, _)) = instance.domains.first() else { return };
    let payload = Element::new("query", DISCO_INFO).to_bytes(CLIENT);
    let from = own_domain.cloned().map(Jid::from);
    let to = Some(domain.clone().into());
    let request = Stanza::new(Kind::Iq(IqType::Get), from, to, payload);
    instance.send_request(&Stanza { id: Some(REQUEST_ID.into()), ..request });
}

/// Builds the message that tells a component which namespaces are delegated to it (XEP-0355 §4.2).
/// The message goes from the server's `own_domain` to the component's domain `to`. Returns `None`
/// if no namespace is delegated to the component.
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

/// Stores the name and features that a component reports in its answer to a [`request`]. Returns
/// whether they have changed, or `None` if `stanza` is not such an answer. `own_domain` is the
/// domain from which the request was sent.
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
