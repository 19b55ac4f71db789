//! Publishes, reads and removes items (XEP-0060 §6.5, §7, §8.5).

use std::collections::HashSet;

use bytes::Bytes;
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;

use crate::affiliation::Affiliation;
use crate::errors::{over_quota, precondition_error, pubsub_error, unsupported};
use crate::item_index::{ItemEntry, ItemIndex, NodeWrite};
use crate::node::{NodeContext, NodeResult, Outcome};
use crate::options::{NodeOptions, PublishModel, UNSUPPORTED};
use crate::pages::PageRequest;
use crate::store::{Item, Publisher};
use crate::xml::{self, NodeEvent};

/// A publication that was allowed.
struct Publication<'a> {
    options: &'a NodeOptions,
    /// Whether the node is created too.
    is_new: bool,
    affiliation: Affiliation,
    id: &'a str,
}

impl NodeContext<'_> {
    pub(super) async fn publish(
        &self,
        id: &str,
        payload: Bytes,
        form: Option<&Element>,
    ) -> NodeResult {
        let (store, node) = (&self.store, self.node);
        let existing = store.node(node)?;
        // a service has created a missing node before
        let affiliation = match store.is_account() && self.is_host() {
            true => Affiliation::Owner,
            false => self.check_publish(&self.node_to_change()?)?,
        };
        if payload.len() > self.limits.item_bytes {
            return Err(pubsub_error(StanzaCondition::NotAcceptable, "payload-too-big"));
        }
        let defaults = self.rules.default_options(node);
        let options = publish_options(existing.as_ref(), defaults, form, self.limits.items)?;
        if !options.is_persistent && !options.delivery.has_payloads {
            return Err(pubsub_error(StanzaCondition::BadRequest, "item-forbidden"));
        }
        if payload.is_empty() && options.delivery.has_payloads {
            return Err(pubsub_error(StanzaCondition::BadRequest, "payload-required"));
        }
        if existing.is_none() {
            self.prepare_new_node().await?;
        }
        let publisher = (!self.is_host()).then(|| Publisher {
            jid: self.actor.clone(),
            verified_millis: micros(self.now) / 1_000,
        });
        let item = Item { time: 0, payload, publisher };
        let publication =
            Publication { options: &options, is_new: existing.is_none(), affiliation, id };
        let mut index = self.keeper.indexes.take(store)?;
        let stored = self.store_item(&mut index, &publication, item.clone()).await;
        self.keeper.keep(store, index);
        let stored = stored?.map(|time| (id.to_owned(), time));
        let event = NodeEvent::published(store.address, &options, id, &item);
        Ok(Outcome {
            payload: xml::publish_result(node, id),
            item: stored,
            ..self.announce(&options, event)
        })
    }

    pub(super) fn notify_without_item(&self) -> NodeResult {
        let item_required = pubsub_error(StanzaCondition::BadRequest, "item-required");
        if self.store.is_account() && self.store.node(self.node)?.is_none() && self.is_host() {
            return Err(item_required);
        }
        let options = self.node_to_change()?;
        self.check_publish(&options)?;
        match options.is_persistent || options.delivery.has_payloads {
            true => Err(item_required),
            false => Ok(self.announce(&options, NodeEvent::Notified)),
        }
    }

    /// Checks that the actor may publish, and returns the actor's affiliation.
    pub(crate) fn check_publish(&self, options: &NodeOptions) -> Result<Affiliation, StanzaError> {
        let affiliation = self.affiliation()?;
        let is_allowed = match (affiliation, options.publish_model) {
            (Affiliation::Owner | Affiliation::Publisher | Affiliation::PublishOnly, _) => true,
            (Affiliation::Outcast, _) | (_, PublishModel::Publishers) => false,
            (_, PublishModel::Open) => self.may_read(options, &self.actor)?,
            (_, PublishModel::Subscribers) => {
                self.store.subscriber(self.node, &self.actor)?.is_some()
                    && self.may_read(options, &self.actor)?
            }
        };
        if is_allowed { Ok(affiliation) } else { Err(StanzaCondition::Forbidden.into()) }
    }

    /// Stores a published item, if the quotas allow it. Returns its time, unless the node keeps no items.
    async fn store_item(
        &self,
        index: &mut ItemIndex,
        publication: &Publication<'_>,
        mut item: Item,
    ) -> Result<Option<u64>, StanzaError> {
        let (store, node, now) = (&self.store, self.node, micros(self.now));
        let Publication { options, is_new, affiliation, id } = *publication;
        index.remove_expired(store, self.modules.durable.deletion_time_micros()).await?;
        let items_max = options.stored_items_max(self.limits.items);
        // also removes items left by a former node of this name
        let (removed, freed) = index.surplus(node, id, if is_new { 0 } else { items_max });
        let added = store.item_bytes(node, id, &item.payload);
        if affiliation != Affiliation::Owner {
            if let Some(replaced) = store.item(node, id)?
                && !self.is_publisher_of(&replaced)?
            {
                return Err(StanzaCondition::Forbidden.into());
            }
            if items_max > 0 && matches!(affiliation, Affiliation::None | Affiliation::Member) {
                self.check_writer_quota(index, (id, added), &removed)?;
            }
        }
        // a store that is above its limit can still replace its items
        if items_max > 0 && added > freed {
            // while the deletion clock lags, expired items stay. Up to a second quota is theirs
            let expired = index.expired_bytes(now);
            let exceeds = |bytes: usize, bytes_max: usize| {
                bytes + (added - freed) > bytes_max.saturating_add(expired.min(bytes_max))
            };
            // others leave room for the account's own keys and bookmarks
            let is_guest = store.is_account() && !self.is_host();
            if exceeds(index.bytes(), self.limits.bytes)
                || exceeds(index.node_bytes(node), self.limits.node_bytes)
                || is_guest && exceeds(index.foreign_bytes(), self.limits.bytes / 2)
            {
                return Err(over_quota("the account's storage limit is exceeded"));
            }
        }
        item.time = index.next_time(node, now);
        let time = (items_max > 0).then_some(item.time);
        let (new_options, item) =
            (is_new.then_some(options), (items_max > 0).then_some((id, item)));
        index.write(store, NodeWrite { node, new_options, item, removed }).await?;
        Ok(time)
    }

    /// Checks the quota of one who writes by the publish model. In a full node, such a writer pushes
    /// out the oldest item only if it is that of another such writer.
    fn check_writer_quota(
        &self,
        index: &ItemIndex,
        (id, added): (&str, usize),
        removed: &[String],
    ) -> Result<(), StanzaError> {
        for pushed_out in index.items(self.node).filter(|item| removed.contains(&item.id)) {
            let by =
                pushed_out.publisher.as_ref().map(|jid| self.store.affiliation(self.node, jid));
            if !matches!(
                by.transpose()?,
                Some(Affiliation::None | Affiliation::Member | Affiliation::Outcast)
            ) {
                return Err(pubsub_error(StanzaCondition::Conflict, "node-full"));
            }
        }
        let stays = |item: &&ItemEntry| {
            item.publisher.as_ref() == Some(&self.actor)
                && item.id != id
                && !removed.contains(&item.id)
        };
        let others = index.items(self.node).filter(stays);
        let (count, bytes) =
            others.fold((1, added), |(count, bytes), item| (count + 1, bytes + item.bytes));
        match count <= self.limits.writer.0 && bytes <= self.limits.writer.1 {
            true => Ok(()),
            false => Err(over_quota("the limit for one writer in this node is exceeded")),
        }
    }

    /// Whether the actor, and not an earlier account with its address, has published `item`.
    fn is_publisher_of(&self, item: &Item) -> Result<bool, StoreError> {
        let Some(publisher) = item.publisher.as_ref().filter(|it| it.jid == self.actor) else {
            return Ok(false);
        };
        let account = match self.modules.serves(self.actor.domain()) {
            true => self.modules.accounts.incarnation(&self.actor)?,
            false => None,
        };
        Ok(account.is_none_or(|account| account.created_millis() <= publisher.verified_millis))
    }

    /// Checks that the actor may retract these items, and returns the node's configuration.
    pub(crate) fn check_retract(&self, ids: &[String]) -> Result<NodeOptions, StanzaError> {
        let (options, affiliation) = (self.node_to_change()?, self.affiliation()?);
        let is_owner = affiliation == Affiliation::Owner;
        // whether an item exists is not told to those who may neither read nor publish
        let is_told = affiliation == Affiliation::PublishOnly || self.check_read(&options).is_ok();
        if is_told && !options.is_persistent {
            return Err(unsupported!("persistent-items"));
        }
        for id in ids {
            match self.store.item(self.node, id)? {
                Some(_) if is_owner => {}
                Some(item)
                    if affiliation != Affiliation::Outcast && self.is_publisher_of(&item)? => {}
                None if is_told && (is_owner || self.check_publish(&options).is_ok()) => {
                    if !self.is_repeated {
                        return Err(StanzaCondition::ItemNotFound.into());
                    }
                }
                _ => return Err(StanzaCondition::Forbidden.into()),
            }
        }
        Ok(options)
    }

    pub(super) async fn retract(&self, ids: &[String], notifies: bool) -> NodeResult {
        let options = self.check_retract(ids)?;
        self.remove_items(ids.to_vec()).await?;
        Ok(match notifies || options.notify_retract {
            true => self.announce(&options, NodeEvent::Retracted(ids)),
            false => Outcome::default(),
        })
    }

    pub(super) async fn purge(&self) -> NodeResult {
        let options = self.owned_node()?;
        self.store.node(self.node)?.ok_or(StanzaCondition::ItemNotFound)?;
        if !options.is_persistent {
            return Err(unsupported!("persistent-items"));
        }
        self.remove_items(self.stored_ids()?).await?;
        Ok(match options.notify_retract {
            true => self.announce(&options, NodeEvent::Purged),
            false => Outcome::default(),
        })
    }

    async fn remove_items(&self, removed: Vec<String>) -> Result<(), StanzaError> {
        let mut index = self.keeper.indexes.take(&self.store)?;
        let write = NodeWrite { node: self.node, new_options: None, item: None, removed };
        index.write(&self.store, write).await?;
        self.keeper.keep(&self.store, index);
        Ok(())
    }

    /// Calls `read` with the index. Only for the home node.
    pub(crate) fn with_index<T>(
        &self,
        read: impl FnOnce(&ItemIndex) -> T,
    ) -> Result<T, StoreError> {
        let index = self.keeper.indexes.take(&self.store)?;
        let result = read(&index);
        self.keeper.keep(&self.store, index);
        Ok(result)
    }

    /// The ids of all stored items of the node, the latest first.
    pub(super) fn stored_ids(&self) -> Result<Vec<String>, StoreError> {
        self.with_index(|index| index.items(self.node).map(|item| item.id.clone()).collect())
    }

    pub(super) fn items(&self, ids: &[String], page: &PageRequest) -> NodeResult {
        let options = self.existing_node()?;
        self.check_read(&options)?;
        // XEP-0060 §6.5.9. Clients of accounts have always got an empty list
        if !options.is_persistent && !self.store.is_account() {
            return Err(unsupported!("persistent-items"));
        }
        let (items, set) = self.read_items(&options, ids, page)?;
        Ok(xml::items(self.store.address, (self.node, &options), &items, set).into())
    }

    /// The latest item, as an event for `to`. `None` if `to` has blocked its publisher.
    pub(crate) fn last_event(
        &self,
        options: &NodeOptions,
        to: &Jid,
    ) -> Result<Option<Stanza>, StanzaError> {
        let first = PageRequest { max: Some(1), ..PageRequest::default() };
        let latest = match self.rules.generated_items(&self.store, self.node)? {
            Some(items) => items.into_iter().next(),
            None if self.store.is_account() => {
                self.keeper.latest_item(&self.store, (self.node, options))?
            }
            None => self.read_items(options, &[], &first)?.0.pop(),
        };
        let Some((id, item)) = latest else {
            return Ok(None);
        };
        if item.publisher.as_ref().is_some_and(|by| !self.is_welcome(&by.jid, to)) {
            return Ok(None);
        }
        let event = NodeEvent::published(self.store.address, options, &id, &item);
        let mut event = self.announce(options, event).event.map(|(event, _)| event);
        if let Some(event) = event.as_mut().filter(|_| !self.store.is_account()) {
            xml::add_delay(event, item.time);
        }
        Ok(event.map(|event| Stanza { to: Some(to.clone()), ..event }))
    }

    /// One page of the items with these ids, or of all items.
    pub(super) fn read_items(
        &self,
        options: &NodeOptions,
        ids: &[String],
        page: &PageRequest,
    ) -> Result<ItemPage, StanzaError> {
        let (store, node) = (&self.store, self.node);
        let wanted: HashSet<&String> = ids.iter().collect();
        let is_wanted = |id: &String| ids.is_empty() || wanted.contains(id);
        let fetch = |ids: &mut dyn Iterator<Item = &String>| -> Result<Vec<_>, StoreError> {
            let found = ids.map(|id| Ok(store.item(node, id)?.map(|item| (id.clone(), item))));
            found.filter_map(Result::transpose).collect()
        };
        let mut all = match self.rules.generated_items(store, node)? {
            Some(items) => items,
            None if ids.len() == 1 => fetch(&mut ids.iter())?,
            None if !self.reads_by_index(options, page) => store.items(node)?,
            None => {
                let bytes = |item: &ItemEntry| {
                    let publisher = item.publisher.as_ref().map_or(0, |jid| jid.as_str().len());
                    item.bytes - item.id.len() + xml::escaped_bytes(&item.id) + publisher
                };
                let (ids, set) = self.indexed_page(page, is_wanted, bytes)?;
                return Ok((fetch(&mut ids.iter())?, set));
            }
        };
        all.retain(|(id, _)| is_wanted(id));
        let bytes = |(id, item): &(String, Item)| {
            let publisher = item.shown_publisher(store.address, options);
            xml::escaped_bytes(id)
                + item.payload.len()
                + publisher.map_or(0, |jid| jid.as_str().len())
        };
        Ok(page.select_items(all, |(id, _)| id, bytes)?)
    }

    /// The index of an account covers all its nodes, so it pays only for a client that pages.
    pub(super) fn reads_by_index(&self, options: &NodeOptions, page: &PageRequest) -> bool {
        !self.store.is_account()
            || options.items_max != Some(1) && (page.is_explicit || page.max > Some(1))
    }

    /// The ids on a page of items, and its `<set/>`.
    pub(super) fn indexed_page(
        &self,
        page: &PageRequest,
        is_wanted: impl Fn(&String) -> bool,
        bytes: impl Fn(&ItemEntry) -> usize,
    ) -> Result<(Vec<String>, Option<Element>), StanzaError> {
        let since = self.store.live_since(self.node)?;
        self.keeper.indexes.inspect(&self.store, |index| {
            let all = index.items(self.node).filter(|it| it.time >= since && is_wanted(&it.id));
            let all: Vec<&ItemEntry> = all.collect();
            let (items, set) = page.select_items(all, |item| &item.id, |item| bytes(item))?;
            Ok((items.into_iter().map(|item| item.id.clone()).collect(), set))
        })?
    }
}

/// Items with their ids, and the `<set/>` that describes them.
type ItemPage = (Vec<(String, Item)>, Option<Element>);

/// Returns the configuration to use when an item is published to a node. `form` holds the
/// publish options of the request (XEP-0060 §7.1.5).
///
/// - If the node exists, the result is its configuration, `existing`. If the publish options do not
///   match it, the request fails with `precondition-not-met`.
/// - Otherwise the result is the default configuration, `new`, with the publish options applied.
///
/// Two values of `max_items` match if they are equal after both are capped at `server_max`, the
/// server's limit on items per node.
fn publish_options(
    existing: Option<&NodeOptions>,
    new: NodeOptions,
    form: Option<&Element>,
    server_max: usize,
) -> Result<NodeOptions, StanzaError> {
    let options = existing.cloned().unwrap_or(new);
    let Some(form) = form else { return Ok(options) };
    let wanted = options.apply(form).map_err(|_| precondition_error().with_text(UNSUPPORTED))?;
    let Some(existing) = existing else { return Ok(wanted) };
    let keeps_as_many =
        existing.stored_items_max(server_max) == wanted.stored_items_max(server_max);
    match keeps_as_many && *existing == (NodeOptions { items_max: existing.items_max, ..wanted }) {
        true => Ok(existing.clone()),
        false => Err(precondition_error()),
    }
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::application::Application;
    use jabiru_xmpp::namespaces::{DATA, PUBSUB_ERRORS};

    use super::*;

    #[test]
    fn publish_options_must_match_an_existing_node() {
        fn options(
            existing: Option<&NodeOptions>,
            form: Option<&Element>,
        ) -> Result<NodeOptions, StanzaError> {
            publish_options(existing, NodeOptions::default(), form, 100)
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
        let error = options(Some(&NodeOptions::default()), Some(&opens)).expect_err("it is not");
        let name = Application::Named("precondition-not-met", PUBSUB_ERRORS);
        assert_eq!(error.application, Some(name));
        assert_eq!(error.condition, StanzaCondition::Conflict);
    }
}
