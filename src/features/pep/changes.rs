//! Changes of an account's PEP nodes. They run at the account's home node, one after the other, so
//! that the preconditions of a publication still hold when the item is stored.

use bytes::Bytes;

use crate::features::pep::options::PepNodeOptions;
use crate::features::pep::pubsub_xml::{self, PepEvent};
use crate::features::pep::request::PubsubRequest;
use crate::features::pep::store::{PepItem, PepItemMetadata, PepStore};
use crate::features::pep::{Pep, avatar, bookmarks, displayed_sync, subscriptions};
use crate::router::extension::{Effect, IqContext, IqReply, IqResult};
use crate::util::unix_time::micros;
use crate::xml::element::Element;
use crate::xmpp::error::{StanzaCondition, StanzaError};
use crate::xmpp::jid::BareJid;
use crate::xmpp::namespaces::{AVATAR_METADATA, BOOKMARKS, OLD_BOOKMARKS, PUBSUB_ERRORS};

/// What a change of one PEP node needs: the request's context, the account, its PEP data and the
/// node's name.
struct PepNodeChange<'a> {
    cx: &'a IqContext<'a>,
    account: &'a BareJid,
    store: PepStore<'a>,
    node: String,
}

impl Pep {
    /// Answers a request by which an account changes one of its own PEP nodes.
    pub(in crate::features) async fn change(
        &self,
        cx: &IqContext<'_>,
        account: &BareJid,
        request: PubsubRequest,
    ) -> IqResult {
        let store = PepStore::of(&cx.modules.durable, account);
        match request.node() {
            Some(BOOKMARKS) => {
                bookmarks::merge_old_list(&store).await?;
                let mut reply = self.change_node(cx, account, request).await?;
                if !reply.effects_after.is_empty() {
                    reply.effects_after.push(bookmarks::old_notification(&store)?);
                }
                Ok(reply)
            }
            Some(AVATAR_METADATA) => {
                let removes_items = matches!(
                    request,
                    PubsubRequest::Retract { .. }
                        | PubsubRequest::Delete { .. }
                        | PubsubRequest::Purge { .. }
                );
                let reply = self.change_node(cx, account, request).await?;
                if removes_items {
                    avatar::remove_from_vcard(cx, account).await?;
                }
                Ok(reply)
            }
            Some(OLD_BOOKMARKS) => self.change_old_bookmarks(cx, store, request).await,
            _ => self.change_node(cx, account, request).await,
        }
    }

    /// Handles a request to change the PEP node that holds bookmarks in the old format (XEP-0048).
    /// Only publish requests have an effect.
    ///
    /// That PEP node only mirrors the account's private XEP-0402 bookmarks. So a request to let
    /// other users read it is refused. Other requests, such as a deletion, get an IQ result but
    /// change nothing.
    async fn change_old_bookmarks(
        &self,
        cx: &IqContext<'_>,
        store: PepStore<'_>,
        request: PubsubRequest,
    ) -> IqResult {
        let opens = |form: Option<&Element>| {
            let options = bookmarks::default_options(OLD_BOOKMARKS).unwrap_or_default();
            form.is_some_and(|form| {
                !options.apply(form).is_ok_and(|wanted| wanted.access == options.access)
            })
        };
        match request {
            PubsubRequest::Publish { options, .. } if opens(options.as_ref()) => {
                Err(precondition_error())
            }
            PubsubRequest::Publish { id, payload, .. } => {
                self.check_item_size(&payload)?;
                let effects_after = bookmarks::store_old_list(&store, &payload, cx.now).await?;
                let id = id.as_deref().unwrap_or(bookmarks::OLD_ITEM_ID);
                let payload = pubsub_xml::publish_result(OLD_BOOKMARKS, id);
                Ok(IqReply { payload, effects_after, ..IqReply::default() })
            }
            PubsubRequest::Create { options, .. } | PubsubRequest::Configure { options, .. }
                if opens(options.as_ref()) =>
            {
                Err(StanzaCondition::NotAcceptable.into())
            }
            _ => Ok(IqReply::default()),
        }
    }

    async fn change_node(
        &self,
        cx: &IqContext<'_>,
        account: &BareJid,
        request: PubsubRequest,
    ) -> IqResult {
        let store = PepStore::of(&cx.modules.durable, account);
        let change = |node| PepNodeChange { cx, account, store, node };
        match request {
            PubsubRequest::Publish { node, id, payload, options } => {
                self.publish(change(node), id, payload, options.as_ref()).await
            }
            PubsubRequest::Retract { node, ids, notifies } => {
                change(node).retract(ids, notifies).await
            }
            PubsubRequest::Create { node, options } => {
                self.create(change(node), options.as_ref()).await
            }
            PubsubRequest::Configure { node, options } => {
                self.configure(change(node), options.as_ref()).await
            }
            PubsubRequest::Delete { node } => change(node).delete().await,
            PubsubRequest::Purge { node } => change(node).purge().await,
            PubsubRequest::Items { .. }
            | PubsubRequest::Configuration { .. }
            | PubsubRequest::Default
            | PubsubRequest::Subscribe { .. }
            | PubsubRequest::Unsubscribe { .. }
            | PubsubRequest::Subscriptions { .. } => Err(StanzaCondition::BadRequest.into()),
        }
    }

    async fn publish(
        &self,
        change: PepNodeChange<'_>,
        id: Option<String>,
        payload: Bytes,
        form: Option<&Element>,
    ) -> IqResult {
        let PepNodeChange { store, node, .. } = &change;
        self.check_item_size(&payload)?;
        let existing = store.node(node)?;
        let options =
            publish_options(existing.as_ref(), default_options(node), form, self.limits.items_max)?;
        let mut rows = Vec::new();
        if existing.is_none() {
            self.check_node_count(store)?;
            remove_former_subscribers(store, node).await?;
            rows.push(store.put_node(node, &options));
        }
        let id = id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
        let items = store.item_metadata()?;
        let items_max = options.stored_items_max(self.limits.items_max);
        // also removes items left by a former node of this name
        let removed =
            surplus_items(&items, node, &id, if existing.is_some() { items_max } else { 0 });
        if items_max > 0 {
            let bytes = remaining_bytes(&items, node, &id, &removed) + payload.len();
            if bytes > self.limits.bytes_max.bytes() {
                return Err(StanzaError::from(StanzaCondition::ResourceConstraint)
                    .with_text("the account's storage limit is exceeded"));
            }
            let time = next_item_time(&items, node, change.cx);
            rows.push(store.put_item(node, &id, &PepItem { time, payload: payload.clone() }));
        }
        store.apply_changes(rows, node, &removed).await?;
        let effects_after = change.notify(&options, PepEvent::Published(&id, &payload));
        Ok(IqReply {
            payload: pubsub_xml::publish_result(node, &id),
            effects_after,
            ..IqReply::default()
        })
    }

    async fn create(&self, change: PepNodeChange<'_>, form: Option<&Element>) -> IqResult {
        let PepNodeChange { store, node, .. } = &change;
        if store.node(node)?.is_some() {
            return Err(StanzaCondition::Conflict.into());
        }
        self.check_node_count(store)?;
        let options = apply_form(&default_options(node), form)?;
        remove_former_subscribers(store, node).await?;
        let remaining = change.ids()?;
        store.apply_changes(vec![store.put_node(node, &options)], node, &remaining).await?;
        Ok(IqReply::default())
    }

    async fn configure(&self, change: PepNodeChange<'_>, form: Option<&Element>) -> IqResult {
        let PepNodeChange { store, node, .. } = &change;
        let before = store.visible_node(node)?.ok_or(StanzaCondition::ItemNotFound)?;
        let after = apply_form(&before, form)?;
        if after == before {
            return Ok(IqReply::default());
        }
        let items_max = after.stored_items_max(self.limits.items_max);
        let removed: Vec<String> = change.ids()?.into_iter().skip(items_max).collect();
        store.apply_changes(vec![store.put_node(node, &after)], node, &removed).await?;
        Ok(IqReply::default())
    }

    /// Returns an error if an item exceeds the size limit.
    fn check_item_size(&self, payload: &Bytes) -> Result<(), StanzaError> {
        match payload.len() <= self.limits.item_bytes_max.bytes() {
            true => Ok(()),
            false => Err(StanzaError::from(StanzaCondition::NotAcceptable)
                .with_application("payload-too-big", PUBSUB_ERRORS)),
        }
    }

    /// Returns an error if the account has the maximum number of PEP nodes already.
    fn check_node_count(&self, store: &PepStore<'_>) -> Result<(), StanzaError> {
        match store.nodes()?.len() < self.limits.nodes_max {
            true => Ok(()),
            false => Err(StanzaError::from(StanzaCondition::ResourceConstraint)
                .with_application("max-nodes-exceeded", PUBSUB_ERRORS)),
        }
    }
}

impl PepNodeChange<'_> {
    async fn retract(self, ids: Vec<String>, notifies: bool) -> IqResult {
        let options = self.store.node(&self.node)?.ok_or(StanzaCondition::ItemNotFound)?;
        let existing = self.ids()?;
        if !ids.iter().all(|id| existing.contains(id)) {
            return Err(StanzaCondition::ItemNotFound.into());
        }
        self.store.apply_changes(Vec::new(), &self.node, &ids).await?;
        let notifies = notifies || options.notify_retract;
        let effects_after =
            if notifies { self.notify(&options, PepEvent::Retracted(&ids)) } else { Vec::new() };
        Ok(IqReply { effects_after, ..IqReply::default() })
    }

    async fn delete(self) -> IqResult {
        let options = self.store.node(&self.node)?.ok_or(StanzaCondition::ItemNotFound)?;
        let ids = self.ids()?;
        self.store
            .apply_changes(vec![self.store.remove_node(&self.node)], &self.node, &ids)
            .await?;
        let notifies = options.notify_delete;
        let effects_after =
            if notifies { self.notify(&options, PepEvent::Deleted) } else { Vec::new() };
        Ok(IqReply { effects_after, ..IqReply::default() })
    }

    async fn purge(self) -> IqResult {
        let options = self.store.node(&self.node)?.ok_or(StanzaCondition::ItemNotFound)?;
        self.store.apply_changes(Vec::new(), &self.node, &self.ids()?).await?;
        let notifies = options.notify_retract;
        let effects_after =
            if notifies { self.notify(&options, PepEvent::Purged) } else { Vec::new() };
        Ok(IqReply { effects_after, ..IqReply::default() })
    }

    /// The ids of all items of the node, the latest first.
    fn ids(&self) -> Result<Vec<String>, StanzaError> {
        Ok(self.store.items(&self.node)?.into_iter().map(|(id, _)| id).collect())
    }

    fn notify(&self, options: &PepNodeOptions, change: PepEvent<'_>) -> Vec<Effect> {
        let event = pubsub_xml::event(self.account, &self.node, change);
        let (node, access) = (self.node.as_str().into(), options.access.clone());
        vec![Effect::SendPepEvent { node, access, event }]
    }
}

/// Removes the subscribers left over from a deleted node, before a new node with the same name is
/// created. Bookmark nodes are exempt, because clients can subscribe to them before they exist.
async fn remove_former_subscribers(store: &PepStore<'_>, node: &str) -> Result<(), StanzaError> {
    match bookmarks::default_options(node) {
        Some(_) => Ok(()),
        None => subscriptions::remove_subscribers(store, node).await,
    }
}

/// Returns the default configuration of the PEP node named `node`. The PEP nodes for bookmarks and
/// for read markers have their own defaults.
fn default_options(node: &str) -> PepNodeOptions {
    bookmarks::default_options(node)
        .or_else(|| displayed_sync::default_options(node))
        .unwrap_or_default()
}

/// Error if the configuration of a node does not match the publish options.
fn precondition_error() -> StanzaError {
    StanzaError::from(StanzaCondition::Conflict)
        .with_application("precondition-not-met", PUBSUB_ERRORS)
}

/// Returns the configuration to use when an item is published to a PEP node. `form` holds the
/// publish options of the request (XEP-0060 §7.1.5).
///
/// - If the node exists, the result is its configuration, `existing`. If the publish options do not
///   match it, the request fails with `precondition-not-met`.
/// - Otherwise the result is the default configuration, `new`, with the publish options applied.
///
/// Two values of `max_items` match if they are equal after both are capped at `server_max`, the
/// server's limit on items per node.
fn publish_options(
    existing: Option<&PepNodeOptions>,
    new: PepNodeOptions,
    form: Option<&Element>,
    server_max: usize,
) -> Result<PepNodeOptions, StanzaError> {
    let options = existing.cloned().unwrap_or(new);
    let Some(form) = form else { return Ok(options) };
    let wanted = options.apply(form).map_err(|_| precondition_error())?;
    let Some(existing) = existing else { return Ok(wanted) };
    let keeps_as_many =
        existing.stored_items_max(server_max) == wanted.stored_items_max(server_max);
    match keeps_as_many && *existing == (PepNodeOptions { items_max: existing.items_max, ..wanted })
    {
        true => Ok(existing.clone()),
        false => Err(precondition_error()),
    }
}

fn apply_form(
    options: &PepNodeOptions,
    form: Option<&Element>,
) -> Result<PepNodeOptions, StanzaError> {
    let filled = form.map_or_else(|| Ok(options.clone()), |form| options.apply(form));
    Ok(filled.map_err(|_| StanzaCondition::NotAcceptable)?)
}

/// Timestamp of a new item, in microseconds since 1970: later than those of the node's other items.
fn next_item_time(items: &[PepItemMetadata], node: &str, cx: &IqContext<'_>) -> u64 {
    let last = items.iter().filter(|item| item.node == node).map(|item| item.time).max();
    micros(cx.now).max(last.map_or(0, |last| last.saturating_add(1)))
}

/// Returns the ids of the oldest items of `node` that must be removed to make room for the item
/// `id`, so that the node keeps at most `items_max` items. `items` must be sorted with the latest
/// first.
fn surplus_items(items: &[PepItemMetadata], node: &str, id: &str, items_max: usize) -> Vec<String> {
    let others = items.iter().filter(|item| item.node == node && item.id != id);
    others.skip(items_max.saturating_sub(1)).map(|item| item.id.clone()).collect()
}

/// Returns the total size in bytes of the account's existing `items` that a publication leaves in
/// place. The new item is not counted.
///
/// The publication goes to the PEP node `node`. There it replaces the item `id`, and deletes the
/// items listed in `removed`.
fn remaining_bytes(items: &[PepItemMetadata], node: &str, id: &str, removed: &[String]) -> usize {
    let is_removed = |item: &&PepItemMetadata| {
        item.node == node && (item.id == id || removed.contains(&item.id))
    };
    items.iter().filter(|item| !is_removed(item)).map(|item| item.bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xmpp::application::Application;
    use crate::xmpp::namespaces::DATA;

    fn items(text: &str) -> Vec<PepItemMetadata> {
        let mut time = 100;
        let item = |text: &str| {
            let (node, id) = text.split_once('/').expect("node/id");
            time -= 1;
            PepItemMetadata { node: node.into(), id: id.into(), time, bytes: 10 }
        };
        text.split_whitespace().map(item).collect()
    }

    /// Checks which items of node `n` are removed when the item `id` is published, and the total
    /// size of the items that remain. `existing`: the stored items as `node/id`, the latest first.
    #[track_caller]
    fn check(existing: &str, id: &str, items_max: usize, expected: (&str, usize)) {
        let items = items(existing);
        let removed = surplus_items(&items, "n", id, items_max);
        let bytes = remaining_bytes(&items, "n", id, &removed);
        assert_eq!(
            (removed.join(" ").as_str(), bytes),
            expected,
            "{existing}, {id} of {items_max}"
        );
    }

    #[test]
    fn oldest_items_are_removed_first() {
        check("", "a", 1, ("", 0));
        check("n/a", "a", 1, ("", 0));
        check("n/a", "b", 1, ("a", 0));
        check("n/c m/x n/b n/a", "d", 3, ("a", 30));
        check("n/c m/x n/b n/a", "b", 3, ("", 30));
        check("n/c m/x n/b n/a", "d", 1, ("c b a", 10));
    }

    #[test]
    fn publish_options_must_match_an_existing_node() {
        fn options(
            existing: Option<&PepNodeOptions>,
            form: Option<&Element>,
        ) -> Result<PepNodeOptions, StanzaError> {
            publish_options(existing, PepNodeOptions::default(), form, 100)
        }
        let form = |name: &str, value: &str| {
            let value = Element::new("value", DATA).text(value);
            let field = Element::new("field", DATA).attr("var", name).child(value);
            Element::new("x", DATA).attr("type", "submit").child(field)
        };
        let opens = form("pubsub#access_model", "open");
        let open = options(None, Some(&opens)).expect("a new one is so");
        assert_eq!(options(Some(&open), Some(&opens)), Ok(open.clone()));
        assert_eq!(options(Some(&open), None), Ok(open));
        let many = options(None, Some(&form("pubsub#max_items", "max"))).expect("a new one is so");
        assert_eq!(options(Some(&many), Some(&form("pubsub#max_items", "100"))), Ok(many.clone()));
        assert!(options(Some(&many), Some(&form("pubsub#max_items", "99"))).is_err());
        let error = options(Some(&PepNodeOptions::default()), Some(&opens)).expect_err("it is not");
        let name = Application::Named("precondition-not-met", PUBSUB_ERRORS);
        assert_eq!(error.application, Some(name));
        assert_eq!(error.condition, StanzaCondition::Conflict);
    }
}
