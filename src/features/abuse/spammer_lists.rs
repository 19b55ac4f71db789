//! Subscribes to real-time lists of known spammers: PubSub nodes (XEP-0060) with one item for each
//! spammer. The item's id is the SHA-256 hash of the spammer's address, or the address itself.
//!
//! For each list, one node of the cluster (the list's home node) subscribes and fetches all items.
//! Notifications may arrive on any node. `features/abuse/spammers` stores the items for all nodes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_router::domains::DomainOwner;
use jabiru_router::extension::{Effect, Modules, RouterHandle};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::backoff::Backoff;
use jabiru_util::{debug, info, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, PUBSUB, PUBSUB_EVENT, RESULT_SET};
use jabiru_xmpp::stanza::Stanza;

use crate::abuse::AbuseFilter;
use crate::abuse::config::SpammerList;
use crate::abuse::spammers::{
    SPAMMERS, change_items, clear_items, replace_items, rows_owner, stored_items,
};

/// Interval at which [`keep_up_to_date`] checks whether a configured list must be fetched.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a whole list is fetched again, in case notifications were lost. This is an
/// unmeasured default.
const REFETCH_INTERVAL: Duration = Duration::from_secs(6 * 3_600);

/// The pauses after failed attempts to fetch a list. These are unmeasured defaults.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3_600));

/// Number of items of a list that are requested at a time. They must fit into one stanza.
const PAGE_ITEMS: usize = 500;

/// Maximum number of pages of a list that are fetched. The items on further pages are ignored.
const PAGES_MAX: usize = 200;

/// Maximum number of times in a row that a whole list is fetched. This is an unmeasured default.
///
/// A fetch is repeated if a notification has changed the stored list meanwhile. The reason is that
/// the fetched pages may contain an item that the notification has removed. The result of the last
/// allowed fetch is stored in any case.
const FETCHES_MAX: usize = 5;

/// The time of the next fetch of a list, and how long to wait before a retry if that fetch fails.
#[derive(Debug, Clone, Copy)]
struct NextListFetch {
    at: Instant,
    retry: Backoff,
}

/// A change of a list, as a notification reports it.
#[derive(Debug, Default, PartialEq, Eq)]
struct SpammerListEvent {
    added: Vec<String>,
    removed: Vec<String>,
    /// Whether all items were removed.
    is_emptied: bool,
}

/// Keeps the configured lists up to date. Never returns.
pub(super) async fn keep_up_to_date(router: Arc<dyn RouterHandle>) {
    let modules = router.modules();
    let mut next: HashMap<SpammerList, NextListFetch> = HashMap::new();
    loop {
        aligned_sleep(CHECK_INTERVAL).await;
        let lists = AbuseFilter::of(modules).spammer_lists();
        next.retain(|list, _| lists.contains(list));
        for list in lists {
            let owner = rows_owner(&list);
            let Ok(rows) = modules.durable.load(&owner).await else { continue };
            if !rows.is_home_node(&SPAMMERS) {
                next.remove(&list);
                continue;
            }
            let now = Instant::now();
            let known = next.get(&list).copied();
            if known.is_some_and(|next| next.at > now) {
                continue;
            }
            let (service, node) = (list.service.clone(), list.node.clone());
            let next_fetch = match fetch_list(&*router, &list).await {
                Ok(items) => {
                    info!(%service, %node, items, "list of spammers fetched");
                    NextListFetch { at: now + REFETCH_INTERVAL, retry: RETRY }
                }
                Err(error) => {
                    let mut retry = known.map_or(RETRY, |next| next.retry);
                    let pause = retry.next_pause();
                    let retry_seconds = pause.as_secs();
                    warn!(%service, %node, error, retry_seconds, "cannot fetch a list of spammers: the stored entries stay in use");
                    NextListFetch { at: Instant::now() + pause, retry }
                }
            };
            next.insert(list, next_fetch);
        }
    }
}

/// Subscribes to a list, and stores all of its items. Returns their number.
async fn fetch_list(router: &dyn RouterHandle, list: &SpammerList) -> Result<usize, String> {
    let modules @ Modules { domains, durable, .. } = &**router.modules();
    let federated =
        domains.iter().find(|name| modules.settings::<DomainOwner>(name).has_federation);
    let from = federated
        .map(|name| &**name)
        .or_else(|| domains.first())
        .and_then(|domain| Domain::parse(domain).ok());
    let from = Jid::from(from.ok_or("this server has no domain")?);
    let subscribe =
        Element::new("subscribe", PUBSUB).attr("node", &*list.node).attr("jid", from.as_str());
    // the server subscribes before it fetches the items, so that it misses no change in between
    query_list(router, list, &from, (IqType::Set, subscribe, None)).await?;
    let owner = rows_owner(list);
    let rows = durable.load(&owner).await.map_err(|error| error.to_string())?;
    let mut fetches = 0;
    loop {
        let changes = rows.write_count(&SPAMMERS);
        let stored = stored_items(durable, list).map_err(|error| error.to_string())?;
        let items = fetch_items(router, list, &from).await?;
        fetches += 1;
        let has_changed = rows.write_count(&SPAMMERS) != changes;
        if !has_changed || fetches == FETCHES_MAX {
            let count = items.len();
            let replaced = replace_items(durable, list, stored, items).await;
            return replaced.map(|()| count).map_err(|error| error.to_string());
        }
    }
}

/// Fetches the ids of all items of a list. `from` is the address of this server that is used as the
/// sender of the requests.
async fn fetch_items(
    router: &dyn RouterHandle,
    list: &SpammerList,
    from: &Jid,
) -> Result<BTreeSet<String>, String> {
    let (mut items, mut after) = (BTreeSet::new(), None);
    for _ in 0..PAGES_MAX {
        let items_query = Element::new("items", PUBSUB).attr("node", &*list.node);
        let mut set = Element::new("set", RESULT_SET)
            .child(Element::new("max", RESULT_SET).text(PAGE_ITEMS.to_string()));
        if let Some(after) = after.take() {
            set = set.child(Element::new("after", RESULT_SET).text(after));
        }
        let answer = query_list(router, list, from, (IqType::Get, items_query, Some(set))).await?;
        let (page, last) = read_page(&answer, &list.node);
        let known = items.len();
        items.extend(page);
        // a service that does not support pages sends all items at once
        match last.filter(|_| items.len() > known) {
            Some(last) => after = Some(last),
            None => break,
        }
    }
    Ok(items)
}

async fn query_list(
    router: &dyn RouterHandle,
    list: &SpammerList,
    from: &Jid,
    (kind, request, set): (IqType, Element, Option<Element>),
) -> Result<Stanza, String> {
    let to = Jid::parse(&list.service).map_err(|error| error.to_string())?;
    let pubsub = Element::new("pubsub", PUBSUB).child(request);
    let pubsub = set.into_iter().fold(pubsub, Element::child);
    let payload = pubsub.to_bytes(CLIENT);
    let request = Stanza::new(Kind::Iq(kind), Some(from.clone()), Some(to), payload);
    let answer = router.send_request(request).await.ok_or("the request cannot be sent")?;
    match answer.kind {
        Kind::Iq(IqType::Result) => Ok(answer),
        _ => {
            let error = answer
                .elements()
                .unwrap_or_default()
                .into_iter()
                .find(|element| element.name == "error");
            let condition = error.and_then(|error| Some(error.elements().next()?.name.clone()));
            Err(condition.unwrap_or_else(|| "the service answers with an error".into()))
        }
    }
}

/// If `message` is a PubSub notification for a configured list, stores the changes that it reports
/// and returns `true`. Otherwise returns `false`. The caller may pass any message that is addressed
/// to one of this server's domains.
pub(super) fn handle_event(router: &Arc<dyn RouterHandle>, message: &Stanza) -> bool {
    let Kind::Message(MessageType::Normal | MessageType::Headline) = message.kind else {
        return false;
    };
    let is_event = memchr::memmem::find(&message.payload, PUBSUB_EVENT.as_bytes()).is_some();
    let (Some(from), true) = (&message.from, is_event) else { return false };
    let is_of_service =
        |list: &SpammerList| Jid::parse(&list.service).is_ok_and(|service| service == *from);
    let lists = AbuseFilter::of(router.modules()).spammer_lists().into_iter().filter(is_of_service);
    let events = lists.filter_map(|list| Some((read_event(message, &list.node)?, list)));
    let events: Vec<(SpammerListEvent, SpammerList)> = events.collect();
    let is_handled = !events.is_empty();
    for (event, list) in events {
        debug!(service = %list.service, node = %list.node, "a list of spammers has changed");
        // changes of a list are stored in the order in which they arrive
        let (owner, modules) = (rows_owner(&list), Arc::clone(router.modules()));
        let job = async move {
            let durable = &modules.durable;
            let stored = match event.is_emptied {
                true => clear_items(durable, &list).await,
                false => change_items(durable, &list, event.added, event.removed).await,
            };
            if let Err(error) = stored {
                warn!(%error, "cannot store a change of a list of spammers");
            }
        };
        if !router.run_in_account_queue(&owner, Box::pin(job)) {
            let error = message.error(StanzaCondition::ResourceConstraint.into());
            router.apply_effects(error.into_iter().map(Effect::Route).collect());
        }
    }
    is_handled
}

/// Parses one page of a list. Returns the item ids on the page, and the cursor for the next page:
/// the id after which that page begins. The cursor is `None` if there are no further pages.
fn read_page(answer: &Stanza, node: &str) -> (Vec<String>, Option<String>) {
    let elements = answer.elements().unwrap_or_default();
    let Some(pubsub) = elements.iter().find(|element| element.is("pubsub", PUBSUB)) else {
        return (Vec::new(), None);
    };
    let items = pubsub.elements().filter(|element| {
        element.is("items", PUBSUB) && element.attribute("node").is_none_or(|name| name == node)
    });
    let last = pubsub.find("set", RESULT_SET).and_then(|set| set.find("last", RESULT_SET));
    (items.flat_map(|items| item_ids(items, "item")).collect(), last.map(Element::own_text))
}

fn item_ids(items: &Element, name: &str) -> Vec<String> {
    let named = items.elements().filter(|element| element.name == name);
    named.filter_map(|element| element.attribute("id").map(str::to_owned)).collect()
}

/// Parses the change to the PubSub node `node` that a notification reports. Returns `None` if the
/// message reports no change to that node.
fn read_event(message: &Stanza, node: &str) -> Option<SpammerListEvent> {
    let elements = message.elements().ok()?;
    let event = elements.iter().find(|element| element.is("event", PUBSUB_EVENT))?;
    let node_element = event.elements().find(|element| element.attribute("node") == Some(node))?;
    match node_element.name.as_str() {
        "items" => {
            let (added, removed) =
                (item_ids(node_element, "item"), item_ids(node_element, "retract"));
            Some(SpammerListEvent { added, removed, is_emptied: false })
        }
        "purge" | "delete" => {
            Some(SpammerListEvent { is_emptied: true, ..SpammerListEvent::default() })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stanza(text: &str) -> Stanza {
        Stanza::parse_bytes(text.to_owned().into()).expect("a stanza")
    }

    #[test]
    fn items_are_read_from_pages_and_notifications() {
        let page = stanza(
            "<iq type='result' id='1'><pubsub xmlns='http://jabber.org/protocol/pubsub'>\
             <items node='x'><item id='a'/><item id='b'><report xmlns='u'/></item></items>\
             <set xmlns='http://jabber.org/protocol/rsm'><last>b</last></set></pubsub></iq>",
        );
        assert_eq!(read_page(&page, "x"), (vec!["a".into(), "b".into()], Some("b".into())));
        let event = |inside: &str| {
            let ns = "http://jabber.org/protocol/pubsub#event";
            read_event(
                &stanza(&format!("<message><event xmlns='{ns}'>{inside}</event></message>")),
                "x",
            )
        };
        let change = event("<items node='x'><item id='a'/><retract id='b'/></items>");
        let (added, removed) = (vec!["a".into()], vec!["b".into()]);
        assert_eq!(change, Some(SpammerListEvent { added, removed, is_emptied: false }));
        assert!(event("<purge node='x'/>").is_some_and(|change| change.is_emptied));
        assert_eq!(event("<items node='y'><item id='a'/></items>"), None);
    }
}
