//! Subscriptions as XML: in stanzas, and in the `<room/>` of an export or an import.

use jabiru_router::archive::rooms::Founder;
use jabiru_store::engine::StoreError;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::MUC_SUB;

use crate::affiliation::Affiliation;
use crate::limits::SUBSCRIBERS_MAX;
use crate::parts::nickname::FoldedNick;
use crate::parts::subscriber::{EventNode, EventNodes, MEMBERSHIP_REASON, Subscriber};
use crate::parts::{AffiliationEntry, StoredRoom};
use crate::rows::granted::Granted;
use crate::rows::row_access::RowChanges;
use crate::rows::tables::{Counted, SUBSCRIBERS};

fn named_nodes(parent: &Element) -> impl Iterator<Item = &str> {
    let events = parent.elements().filter(|child| child.is("event", MUC_SUB));
    events.filter_map(|event| event.attribute("node"))
}

/// The event nodes in the `<event/>` children of an element. Nodes that rooms do not support are ignored.
pub(super) fn read_nodes(parent: &Element) -> EventNodes {
    named_nodes(parent).filter_map(EventNode::of_uri).collect()
}

/// Adds an `<event/>` for each node.
pub(crate) fn with_nodes(parent: Element, nodes: EventNodes) -> Element {
    let events = nodes.iter().map(|node| Element::new("event", MUC_SUB).attr("node", node.uri()));
    events.fold(parent, Element::child)
}

/// An entry of a list of subscriptions. `jid` is the room in an account's list, and the account in a room's.
pub(crate) fn subscription_element(jid: Option<&BareJid>, subscriber: &Subscriber) -> Element {
    let mut element = Element::new("subscription", MUC_SUB);
    if let Some(jid) = jid {
        element = element.attr("jid", jid.as_str());
    }
    with_nodes(element.attr("nick", &*subscriber.nick), subscriber.nodes)
}

/// The `<subscriptions/>` of a room, if it has any.
///
/// # Errors
/// [`StoreError`].
pub fn export(rows: &OwnerRows<'_>, founder: Founder) -> Result<Option<Element>, StoreError> {
    let entries = Granted::all_by(rows.all(&SUBSCRIBERS)?, founder).map(|(account, one)| {
        subscription_element(Some(&account), &one).attr("since", one.since_micros.to_string())
    });
    let list = entries.fold(Element::new("subscriptions", MUC_SUB), Element::child);
    let is_empty = list.elements().next().is_none();
    Ok((!is_empty).then_some(list))
}

/// Adds the subscriptions of an imported `room` to `changes`. Returns remarks on those that were skipped.
///
/// ejabberd's commands can subscribe accounts without an affiliation to a members-only room. Jabiru sends the
/// events of such a room only to members, so these accounts become members of `stored`.
pub fn import(
    room: &Element,
    stored: &mut StoredRoom,
    changes: &mut RowChanges<'_>,
) -> Vec<String> {
    let entries = room.find("subscriptions", MUC_SUB).into_iter().flat_map(Element::elements);
    // An account's archive shows the room's messages from `since` on. The default is now, because the archive
    // has its own copies of the earlier events.
    let now = micros(std::time::SystemTime::now());
    let mut remarks = Vec::new();
    for (index, entry) in entries.enumerate() {
        let jid = entry.attribute("jid").unwrap_or_default();
        let Ok(account) = Jid::parse(jid).map(|jid| jid.bare()) else {
            remarks.push(format!("{jid}: the address is not valid"));
            continue;
        };
        if index >= SUBSCRIBERS_MAX {
            remarks.push(format!("{jid}: a room has at most {SUBSCRIBERS_MAX} subscribers"));
            continue;
        }
        let own = stored.affiliations.get(&account).map(|entry| entry.affiliation);
        let affiliation = own.unwrap_or_else(|| stored.of_domain(&account));
        if affiliation == Affiliation::Outcast {
            remarks.push(format!("{jid}: the account is banned from the room"));
            continue;
        }
        if !stored.settings.admits(affiliation) {
            let member = AffiliationEntry::of(Affiliation::Member);
            let entry = AffiliationEntry { reason: MEMBERSHIP_REASON.into(), ..member };
            stored.affiliations.insert(account.clone(), entry);
        }
        let mut nick = entry.attribute("nick").unwrap_or_default();
        if !nick.is_empty() && FoldedNick::of_new(nick).is_err() {
            remarks.push(format!("{jid}: the nickname is not valid"));
            nick = "";
        }
        let unknown = named_nodes(entry).filter(|node| EventNode::of_uri(node).is_none());
        remarks.extend(unknown.map(|node| format!("{jid}: there are no events of {node}")));
        let since_micros = entry.attribute("since").and_then(|it| it.parse().ok()).unwrap_or(now);
        let subscriber = Subscriber { nick: nick.into(), nodes: read_nodes(entry), since_micros };
        let row = Granted(subscriber, Founder::ANY);
        changes.set((&SUBSCRIBERS, Counted::Subscribers), &account, None, Some(&row));
    }
    remarks
}
