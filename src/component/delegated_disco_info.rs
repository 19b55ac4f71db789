//! Service discovery for delegated namespaces (XEP-0355 §7.2): asks each component which features
//! it provides for the server and for accounts. When a client asks the server or an account for
//! features, the answer includes them.

use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO};
use jabiru_xmpp::stanza::Stanza;

use crate::config::Component;
use crate::instance::ComponentInstance;

/// Prefixes for the names of the service discovery nodes at which a component lists its features.
/// The full name is a prefix followed by a delegated namespace.
///
/// Each prefix is paired with a letter: `h` for features of the server's domain, `a` for features
/// of accounts. In the cluster's table of components, each feature is tagged with its letter.
const NODES: [(&str, char); 2] =
    [("urn:xmpp:delegation:2::", 'h'), ("urn:xmpp:delegation:2:bare:", 'a')];

/// Prefix for the ids of disco#info requests to components. The rest of an id is the request's
/// `node` attribute.
const REQUEST_ID_PREFIX: &str = "jabiru-nested ";

/// Maximum number of features and identities that are stored from one answer; the rest are ignored.
/// Each feature or identity is stored as one line of text. This is an unmeasured default, chosen to
/// be higher than services normally need.
const LINES_MAX: usize = 50;

/// Maximum length of a stored feature or identity in bytes. Longer ones are ignored. This is an
/// unmeasured default.
const LINE_BYTES_MAX: usize = 256;

/// Asks a component which features it provides for the server and for accounts, in each namespace
/// that is delegated to it. `own_domain` is the domain of this server that is used as the sender of
/// the requests. If it is `None`, the requests have no sender.
pub(super) fn request(
    instance: &ComponentInstance,
    component: &Component,
    own_domain: Option<&Domain>,
) {
    let Some((domain, _)) = instance.domains.first() else { return };
    for ns in &component.delegation {
        for (node, _) in NODES {
            let node = format!("{node}{ns}");
            let query = Element::new("query", DISCO_INFO).attr("node", node.as_str());
            let (from, to) = (own_domain.cloned().map(Jid::from), Some(domain.clone().into()));
            let request = Stanza::new(Kind::Iq(IqType::Get), from, to, query.to_bytes(CLIENT));
            let id = Some(format!("{REQUEST_ID_PREFIX}{node}").into());
            instance.send_request(&Stanza { id, ..request });
        }
    }
}

/// Stores the features from a component's answer to a [`request`], and returns whether they have
/// changed. Returns `None` if `stanza` is not such an answer, or is not addressed to `own_domain`.
pub(super) fn handle_answer(
    instance: &ComponentInstance,
    component: &Component,
    own_domain: Option<&Domain>,
    stanza: &Stanza,
) -> Option<bool> {
    let is_to_server = stanza.to.as_ref()?.as_str() == own_domain?.as_str();
    let node = stanza.id.as_deref()?.strip_prefix(REQUEST_ID_PREFIX)?;
    if !is_to_server || !stanza.kind.is_answer() {
        return None;
    }
    let delegated =
        NODES.iter().find_map(|(prefix, letter)| Some((*letter, node.strip_prefix(prefix)?)));
    let Some((letter, _)) = delegated.filter(|(_, ns)| component.delegation.contains(*ns)) else {
        return Some(false);
    };
    let elements = stanza.elements().unwrap_or_default();
    let query = elements.iter().find(|element| element.is("query", DISCO_INFO));
    let lines = query.map(|query| lines(query, letter)).unwrap_or_default();
    Some(
        instance.update_properties(|properties| drop(properties.nested.insert(node.into(), lines))),
    )
}

fn lines(query: &Element, letter: char) -> Vec<String> {
    let line = |element: &Element| match element.name.as_str() {
        "feature" => Some(format!("{letter}f{}", element.attribute("var")?)),
        "identity" => {
            let part = |name| element.attribute(name).unwrap_or_default();
            Some(format!("{letter}i{}\t{}\t{}", part("category"), part("type"), part("name")))
        }
        _ => None,
    };
    let is_valid = |line: &String| {
        line.len() <= LINE_BYTES_MAX && !line.chars().any(|c| c.is_control() && c != '\t')
    };
    query.elements().filter_map(line).filter(is_valid).take(LINES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_and_identities_are_converted_to_lines() {
        let query = "<query xmlns='http://jabber.org/protocol/disco#info'>\
            <identity category='pubsub' type='pep' name='P'/><feature var='u:one'/>\
            <feature/><feature var='a&#10;b'/><x xmlns='jabber:x:data'/></query>";
        let query = Element::parse(query.as_bytes(), CLIENT).expect("XML");
        assert_eq!(lines(&query, 'a'), ["aipubsub\tpep\tP", "afu:one"]);
    }
}
