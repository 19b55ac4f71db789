//! The answer to a request for an account that does not exist. In service discovery, an existing account
//! gives strangers the same answer, so discovery does not reveal which accounts exist.

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_ITEMS};
use jabiru_xmpp::stanza::Stanza;

/// Returns an empty list of items, if `stanza` is a `disco#items` query to a bare address (XEP-0030 §8).
///
/// # Errors
/// `service-unavailable` for any other stanza (RFC 6121 §8.5.1).
pub fn answer_of_missing_account(stanza: &Stanza) -> Result<Bytes, StanzaError> {
    let asks_for_items = stanza.kind == Kind::Iq(IqType::Get)
        && stanza.to.as_ref().is_some_and(|to| to.resource().is_none())
        && stanza.child.as_ref().is_some_and(|it| &*it.name == "query" && &*it.ns == DISCO_ITEMS);
    if !asks_for_items {
        return Err(StanzaCondition::ServiceUnavailable.into());
    }
    let query = Element::parse_to_read(&stanza.payload, CLIENT).ok();
    let mut list = Element::new("query", DISCO_ITEMS);
    let node = query.as_ref().and_then(|query| query.attribute("node"));
    if let Some(node) = node.filter(|node| !node.is_empty()) {
        list = list.attr("node", node);
    }
    Ok(list.to_bytes(CLIENT))
}
