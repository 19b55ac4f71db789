//! Turns the records of a node of an account into those of a node of a publish-subscribe service.
//! Other servers store both kinds in the same way.

use jabiru_pubsub::transfer::part_of_node;
use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::PUBSUB;

use crate::source::ImportRecord;

/// `records` have a `<pubsub/>` each, or are remarks.
pub(super) fn of_service(service: &str, records: Vec<ImportRecord>) -> Vec<ImportRecord> {
    let convert = |record| match record {
        ImportRecord::Data(pubsub) => {
            let parts = pubsub.into_elements().map(|part| part_of_node(service, part));
            parts
                .map(|element| ImportRecord::DomainData { domain: String::new(), element })
                .collect()
        }
        other => vec![other],
    };
    records.into_iter().flat_map(convert).collect()
}

/// Adds the publisher, and the time in microseconds since 1970, to the one item in a `<pubsub/>`.
pub(super) fn with_history(pubsub: Element, publisher: Option<&str>, time: Option<u64>) -> Element {
    let Some(items) = pubsub.into_elements().next() else { return Element::new("pubsub", PUBSUB) };
    let list =
        Element::new("items", PUBSUB).attr("node", items.attribute("node").unwrap_or_default());
    let complete = |item: Element| {
        let item = publisher.into_iter().fold(item, |item, jid| item.attr("publisher", jid));
        time.into_iter().fold(item, |item, time| item.attr("time", time.to_string()))
    };
    Element::new("pubsub", PUBSUB)
        .child(items.into_elements().map(complete).fold(list, Element::child))
}
