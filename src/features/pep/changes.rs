//! Changes of an account's PEP nodes. They run at the account's home node, one after the other, so
//! that the preconditions of a publication still hold when the item is stored.

use std::collections::HashSet;

use bytes::Bytes;
use jabiru_router::extension::{Effect, IqContext, IqReply, IqResult};
use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::invalid_form;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{AVATAR_METADATA, BOOKMARKS, OLD_BOOKMARKS, PUBSUB_ERRORS};

use crate::pep::item_index::{ItemIndex, NodeWrite};
use crate::pep::options::{InvalidPepOptions, PepNodeOptions};
use crate::pep::pubsub_xml::{self, PepEvent};
use crate::pep::request::PubsubRequest;
use crate::pep::store::{PepItem, PepStore};
use crate::pep::{Pep, avatar, bookmarks, displayed_sync, subscriptions};

/// The text of the error for a form that cannot be applied.
const UNSUPPORTED: &str = "an option is unknown or repeated, or has a value that is not supported";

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
    pub(crate) async fn change(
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
        let usual = bookmarks::default_options(OLD_BOOKMARKS).unwrap_or_default();
        let opens = |wanted: Result<PepNodeOptions, InvalidPepOptions>| {
            !wanted.is_ok_and(|wanted| wanted.access == usual.access)
        };
        match request {
            PubsubRequest::Publish { options: Some(form), .. } if opens(usual.apply(&form)) => {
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
                if options.as_ref().is_some_and(|form| opens(usual.configure(form))) =>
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
        if existing.is_none() {
            self.check_node_count(store)?;
            remove_former_subscribers(store, node).await?;
        }
        let id = id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
        let mut index = self.items.indexes.take(store)?;
        let node_options = (&options, existing.is_none());
        let stored = self.store_item(&change, &mut index, node_options, (&id, &payload)).await;
        self.items.keep(change.account, index);
        stored?;
        let effects_after = change.notify(&options, PepEvent::published(&options, &id, &payload));
        Ok(IqReply {
            payload: pubsub_xml::publish_result(node, &id),
            effects_after,
            ..IqReply::default()
        })
    }

    /// Stores a published item, if the quota allows it. `is_new`: the node is created too.
    async fn store_item(
        &self,
        PepNodeChange { cx, store, node, .. }: &PepNodeChange<'_>,
        index: &mut ItemIndex,
        (options, is_new): (&PepNodeOptions, bool),
        (id, payload): (&str, &Bytes),
    ) -> Result<(), StanzaError> {
        let now = micros(cx.now);
        index.remove_expired(store, now).await?;
        let items_max = options.stored_items_max(self.limits.items_max);
        // also removes items left by a former node of this name
        let (removed, freed) = index.surplus(node, id, if is_new { 0 } else { items_max });
        let mut item = None;
        if items_max > 0 {
            let added = store.item_bytes(node, id, payload);
            let exceeds = |bytes: usize, bytes_max: usize| bytes + added - freed > bytes_max;
            let is_full = exceeds(index.bytes(), self.limits.bytes_max.bytes())
                || node == BOOKMARKS && exceeds(index.node_bytes(node), bookmarks::BYTES_MAX);
            // an account that is above its limit can still replace its items
            if is_full && added > freed {
                return Err(StanzaError::from(StanzaCondition::ResourceConstraint)
                    .with_text("the account's storage limit is exceeded"));
            }
            item =
                Some((id, PepItem { time: index.next_time(node, now), payload: payload.clone() }));
        }
        let new_options = is_new.then_some(options);
        Ok(index.write(store, NodeWrite { node, new_options, item, removed }).await?)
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
        // expired items go first: with a longer lifetime they would be served again
        let mut index = self.items.indexes.take(store)?;
        index.remove_expired(store, micros(change.cx.now)).await?;
        let removed: Vec<String> = change.ids()?.into_iter().skip(items_max).collect();
        store.apply_changes(vec![store.put_node(node, &after)], node, &removed).await?;
        if after.item_seconds.is_some() {
            self.items.note(change.account, 0);
        }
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
        let existing: HashSet<String> =
            self.store.items(&self.node)?.into_iter().map(|(id, _)| id).collect();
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

    /// The ids of all stored items of the node, the latest first.
    fn ids(&self) -> Result<Vec<String>, StanzaError> {
        Ok(self.store.stored_items(&self.node)?.into_iter().map(|(id, _)| id).collect())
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
    let wanted = options.apply(form).map_err(|_| precondition_error().with_text(UNSUPPORTED))?;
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
    let filled = form.map_or_else(|| Ok(options.clone()), |form| options.configure(form));
    filled.map_err(|_| invalid_form(UNSUPPORTED))
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::application::Application;
    use jabiru_xmpp::namespaces::DATA;

    use super::*;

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
