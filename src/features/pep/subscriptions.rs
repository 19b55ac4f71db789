//! Explicit subscriptions to PEP nodes (XEP-0060 §6), which depend neither on the capabilities of
//! the client nor on the roster. `notifier` delivers the notifications.

use std::collections::BTreeSet;

use jabiru_router::extension::{Effect, IqContext, IqReply, IqResult};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{BOOKMARKS, OLD_BOOKMARKS, PUBSUB_ERRORS};
use jabiru_xmpp::stanza::Stanza;

use crate::pep::may_read;
use crate::pep::options::SendLastItem;
use crate::pep::pubsub_xml::{self, PepEvent};
use crate::pep::store::{BATCH_MAX, PepStore};

/// Maximum number of subscribers of a PEP node; further ones are refused. This is an
/// unmeasured default.
const SUBSCRIBERS_MAX: usize = 1_000;

/// Subscribes `jid` to a node. `from` is the sender of the request, and must belong to the same
/// account as `jid`. An account has only one subscription to a node: a new address replaces the
/// previous one.
pub(super) async fn subscribe(
    cx: &IqContext<'_>,
    store: &PepStore<'_>,
    from: &Jid,
    node: &str,
    jid: Jid,
) -> IqResult {
    let reader = jid.bare();
    if reader != from.bare() {
        return Err(pubsub_error(StanzaCondition::BadRequest, "invalid-jid"));
    }
    let options = store.visible_node(node)?.ok_or(StanzaCondition::ItemNotFound)?;
    may_read(cx.modules, store.account, from, &options.access)?;
    let before = store.subscriber(node, &reader)?;
    if before.is_none() && store.subscribers(node)?.len() >= SUBSCRIBERS_MAX {
        let error = pubsub_error(StanzaCondition::PolicyViolation, "too-many-subscriptions");
        return Err(error.with_type(ErrorType::Wait));
    }
    store.durable.change([store.put_subscriber(node, &jid)]).await?;
    let items = if options.send_last == SendLastItem::Never {
        Vec::new()
    } else {
        store.visible_items(node)?
    };
    let last = items.first().map(|(id, item)| {
        let event = pubsub_xml::event(
            store.account,
            node,
            PepEvent::published(&options, id, &item.payload),
        );
        Effect::Route(Stanza { to: Some(jid.clone()), ..event })
    });
    let news = (options.notify_sub && before.as_ref() != Some(&jid)).then(|| {
        Effect::Route(pubsub_xml::subscription_event(store.account, node, &jid, "subscribed"))
    });
    let effects_after = last.into_iter().chain(news).collect();
    Ok(IqReply {
        payload: pubsub_xml::subscribe_result(node, &jid),
        effects_after,
        ..IqReply::default()
    })
}

/// Unsubscribes the account of `jid` from a node. `from` is the sender of the request, and must
/// belong to the same account as `jid`.
pub(super) async fn unsubscribe(
    store: &PepStore<'_>,
    from: &Jid,
    node: &str,
    jid: &Jid,
) -> IqResult {
    let reader = jid.bare();
    if reader != from.bare() {
        return Err(StanzaCondition::Forbidden.into());
    }
    let Some(subscribed) = store.subscriber(node, &reader)? else {
        return Err(pubsub_error(StanzaCondition::UnexpectedRequest, "not-subscribed"));
    };
    let notifies = store.visible_node(node)?.is_some_and(|options| options.notify_sub);
    store.durable.change([store.remove_subscriber(node, &reader)]).await?;
    let news = notifies.then(|| {
        Effect::Route(pubsub_xml::subscription_event(store.account, node, &subscribed, "none"))
    });
    Ok(IqReply { effects_after: news.into_iter().collect(), ..IqReply::default() })
}

/// Lists the subscriptions that the account of `from` has to the PEP nodes in `store`. If `only`
/// names a node, lists only the subscription to that node.
pub(super) fn list_subscriptions(store: &PepStore<'_>, from: &Jid, only: Option<&str>) -> IqResult {
    let stored = store.nodes()?.into_iter().map(|(node, _)| node);
    let nodes: BTreeSet<String> = stored.chain([BOOKMARKS.into(), OLD_BOOKMARKS.into()]).collect();
    let (reader, mut all) = (from.bare(), Vec::new());
    for node in nodes.into_iter().filter(|node| only.is_none_or(|only| only == node)) {
        all.extend(store.subscriber(&node, &reader)?.map(|jid| (node, jid)));
    }
    Ok(pubsub_xml::subscriptions(&all).into())
}

/// Removes all subscribers of a PEP node. Called just before a PEP node is created, because a
/// deleted one with the same name may have left subscribers behind.
pub(super) async fn remove_subscribers(
    store: &PepStore<'_>,
    node: &str,
) -> Result<(), StanzaError> {
    for chunk in store.subscribers(node)?.chunks(BATCH_MAX) {
        let removals: Vec<_> = chunk
            .iter()
            .map(|subscriber| store.remove_subscriber(node, &subscriber.bare()))
            .collect();
        store.durable.change(removals).await?;
    }
    Ok(())
}

fn pubsub_error(condition: StanzaCondition, name: &'static str) -> StanzaError {
    StanzaError::from(condition).with_application(name, PUBSUB_ERRORS)
}
