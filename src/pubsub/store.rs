//! Storage of nodes in durable tables. Each item, subscription and affiliation has its own row, so
//! none is lost if both sides of a network split change a node.
//!
//! The rows of an account's nodes belong to the account. Each node of a service owns its rows,
//! under the name `SERVICE/NODE`, so that the nodes of a service spread over the cluster.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_router::archive::period::Period;
use jabiru_store::DurableTables;
use jabiru_store::budget::Need;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_store::row::millis_from_hlc;
use jabiru_store::schema::{AccountTest, IndexTerms, IndexedRow, Place, TableSchema};
use jabiru_store::table::{OwnerTable, PostcardValue, RowValue};
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::system_time;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

use crate::affiliation::Affiliation;
use crate::creator_mark::{CreatorMark, Marked};
use crate::options::NodeOptions;
use crate::subscriber::Subscriber;

/// The tables for one kind of nodes. The key of a node is its name. The other keys are the name of
/// the node, a NUL, and the id of an item or a bare JID.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) nodes: OwnerTable<str, NodeOptions>,
    pub(crate) items: OwnerTable<str, Marked<Item>>,
    pub(crate) subscribers: OwnerTable<str, Marked<Subscriber>>,
    pub(crate) affiliations: OwnerTable<str, Marked<Affiliation>>,
    /// Subscriptions that wait for approval.
    pub(crate) pending: OwnerTable<str, Marked<Applicant>>,
}

pub(crate) const OF_ACCOUNTS: Tables = Tables {
    nodes: OwnerTable::of_accounts(11, "PEP nodes")
        .with_need(Need::Optional)
        .stored_at(Place::shared(11, b"n\0"))
        .merged_by_fields(NodeOptions::split, NodeOptions::join)
        .merging_creations(&NodeOptions::CREATIONS)
        .indexed(node_terms),
    items: OwnerTable::of_accounts(21, "PEP items")
        .with_need(Need::Optional)
        .stored_at(Place::shared(11, b"i\0")),
    subscribers: OwnerTable::of_accounts(22, "PEP subscribers")
        .with_need(Need::Optional)
        .stored_at(Place::shared(11, b"s\0"))
        .granting(names_subscriber),
    affiliations: OwnerTable::of_accounts(87, "PEP affiliations")
        .with_need(Need::Optional)
        .granting(names_affiliate),
    pending: OwnerTable::of_accounts(88, "pending PEP subscribers")
        .with_need(Need::Optional)
        .granting(names_subscriber),
};

pub(crate) const OF_SERVICES: Tables = Tables {
    nodes: OwnerTable::of_names(158, "pubsub nodes")
        .with_need(Need::Optional)
        .merged_by_fields(NodeOptions::split, NodeOptions::join)
        .merging_creations(&NodeOptions::CREATIONS)
        .indexed(node_terms),
    items: OwnerTable::of_names(159, "pubsub items").with_need(Need::Optional),
    subscribers: OwnerTable::of_names(160, "pubsub subscribers")
        .with_need(Need::Optional)
        .granting(names_subscriber),
    affiliations: OwnerTable::of_names(161, "pubsub affiliations")
        .with_need(Need::Optional)
        .granting(names_affiliate),
    pending: OwnerTable::of_names(162, "pending pubsub subscribers")
        .with_need(Need::Optional)
        .granting(names_subscriber),
};

/// The tables whose rows an account pays for in its own nodes.
pub const PAID_OF_ACCOUNTS: &[TableSchema] =
    &[OF_ACCOUNTS.nodes.schema(), OF_ACCOUNTS.items.schema(), OF_ACCOUNTS.affiliations.schema()];

/// The tables whose rows the payer of a service's node pays for.
pub const PAID_OF_SERVICES: &[TableSchema] =
    &[OF_SERVICES.nodes.schema(), OF_SERVICES.items.schema(), OF_SERVICES.affiliations.schema()];

/// The label of a node whose items expire.
pub(crate) const EXPIRING: &str = "expiring";

fn node_terms(row: &IndexedRow<'_>) -> IndexTerms {
    let has_expiry = NodeOptions::decode(row.value).is_some_and(|options| options.has_expiry());
    IndexTerms::label_if(has_expiry, EXPIRING)
}

/// Maximum number of removals in one node of which a session is told late. This is an unmeasured default.
const LATE_REMOVALS_MAX: usize = 1_000;

/// What a row takes besides its key and the payload: its timestamp, its entry in the engine, and
/// the item's time. This is an unmeasured default. It also limits an account's number of items.
const ROW_BYTES: usize = 128;

/// A published item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Time of publication in microseconds since 1970. Within a node, the time strictly
    /// increases from one item to the next.
    pub time: u64,
    /// Payload of the item, unchanged.
    pub payload: Bytes,
    /// `None` if the account that has the node, or an operator, has published the item.
    pub publisher: Option<Publisher>,
}

/// Who has published an item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publisher {
    /// The address.
    pub jid: BareJid,
    /// A time at which the publisher had the address, in milliseconds since 1970. An account that
    /// is created with the address later has no rights to the item.
    pub verified_millis: u64,
}

impl Item {
    /// An item that names no publisher.
    pub fn new(time: u64, payload: Bytes) -> Self {
        Self { time, payload, publisher: None }
    }

    /// The publisher that readers see in a node of `address`. An account's node always names a
    /// publisher other than the account, so that nobody speaks in its name.
    pub fn shown_publisher<'a>(
        &'a self,
        address: &'a BareJid,
        options: &NodeOptions,
    ) -> Option<&'a BareJid> {
        let publisher = self.publisher.as_ref().map(|publisher| &publisher.jid);
        match options.origin {
            Some(_) => publisher.filter(|_| options.names_publisher),
            None => publisher.or(options.names_publisher.then_some(address)),
        }
    }
}

/// The publisher follows only if there is one.
impl RowValue for Item {
    fn to_row(&self) -> Bytes {
        let row = match &self.publisher {
            Some(publisher) => postcard::to_vec(&(self.time, &self.payload, publisher)),
            None => postcard::to_vec(&(self.time, &self.payload)),
        };
        row.expect("it has only fields that postcard knows").into()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        let ((time, payload), rest) = postcard::take_from_bytes(&stored).ok()?;
        let publisher = (!rest.is_empty()).then(|| postcard::from_bytes(rest)).transpose().ok()?;
        Some(Self { time, payload, publisher })
    }
}

/// The address with which a user waits for approval.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Applicant(Jid);

impl PostcardValue for Applicant {}

impl PostcardValue for Affiliation {}

impl RowValue for NodeOptions {
    fn to_row(&self) -> Bytes {
        self.encode_whole().into()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        Self::decode(&stored)
    }
}

/// Metadata of an item, without its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemMetadata {
    /// Name of the item's node.
    pub node: String,
    /// Id of the item.
    pub id: String,
    /// Time of publication in microseconds since 1970.
    pub time: u64,
    /// What the item counts towards the quota: [`NodeStore::item_bytes`].
    pub bytes: usize,
    /// The address in [`Item::publisher`].
    pub publisher: Option<BareJid>,
}

/// An account, or one node of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowOwner {
    address: BareJid,
    name: String,
}

impl RowOwner {
    /// All nodes of `account`.
    pub fn of_account(account: &BareJid) -> Self {
        Self { address: account.clone(), name: account.to_string() }
    }

    /// The node `node` of `service`.
    pub fn of_node(service: &BareJid, node: &str) -> Self {
        Self { address: service.clone(), name: format!("{service}/{node}") }
    }

    /// The owner with this name in the tables.
    pub fn parse(name: &str) -> Option<Self> {
        let address = name.split_once('/').map_or(name, |(service, _)| service);
        Some(Self { address: BareJid::parse(address).ok()?, name: name.to_owned() })
    }

    /// The name in the tables, which also decides the home node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The account or the service.
    pub fn address(&self) -> &BareJid {
        &self.address
    }

    /// The name of the service's node; empty for an account.
    pub fn node(&self) -> &str {
        self.name.split_once('/').map_or("", |(_, node)| node)
    }

    /// The owner's rows.
    pub fn store<'a>(&'a self, durable: &'a Arc<DurableTables>) -> NodeStore<'a> {
        NodeStore { durable, address: &self.address, owner: &self.name }
    }
}

/// The nodes of one account, or one node of a service, as stored on this cluster node.
#[derive(Debug, Clone, Copy)]
pub struct NodeStore<'a> {
    /// The durable tables, which contain the data.
    pub durable: &'a Arc<DurableTables>,
    /// The account or the service.
    pub address: &'a BareJid,
    /// [`RowOwner::name`].
    pub owner: &'a str,
}

impl<'a> NodeStore<'a> {
    /// The nodes of `account`.
    pub fn of_account(durable: &'a Arc<DurableTables>, account: &'a BareJid) -> Self {
        Self { durable, address: account, owner: account.as_str() }
    }

    /// Whether these are the nodes of an account.
    pub fn is_account(&self) -> bool {
        self.owner.len() == self.address.as_str().len()
    }

    fn tables(&self) -> &'static Tables {
        if self.is_account() { &OF_ACCOUNTS } else { &OF_SERVICES }
    }

    fn rows(&self) -> Result<OwnerRows<'a>, StoreError> {
        self.durable.loaded(self.owner)
    }

    /// The marks of the rows of a service's node that exists: the payer's, and the creator's.
    fn marks(&self) -> Result<Option<[CreatorMark; 2]>, StoreError> {
        let node = self.owner.split_once('/').map(|(_, node)| self.node(node)).transpose()?;
        let Some(NodeOptions { origin: Some(origin), creator, .. }) = node.flatten() else {
            return Ok(None);
        };
        let payer = CreatorMark::of(&origin.payer);
        Ok(Some([payer, creator.filter(|_| origin.payer == *self.address).unwrap_or(payer)]))
    }

    /// The caller has read the node before, so reading it again does not fail.
    fn marked<V>(&self, value: V) -> Marked<V> {
        Marked(value, self.marks().ok().flatten().map(|[payer, _]| payer))
    }

    fn get<V: RowValue>(
        &self,
        table: &OwnerTable<str, Marked<V>>,
        key: &str,
    ) -> Result<Option<V>, StoreError> {
        let Some(row) = self.rows()?.get(table, key)? else { return Ok(None) };
        Ok(row.of_node(self.marks()?))
    }

    fn starting_with<V: RowValue>(
        &self,
        table: &OwnerTable<str, Marked<V>>,
        prefix: &[u8],
    ) -> Result<Vec<(String, V)>, StoreError> {
        let (rows, mark) = (self.rows()?.starting_with(table, prefix)?, self.marks()?);
        Ok(rows.into_iter().filter_map(|(key, row)| Some((key, row.of_node(mark)?))).collect())
    }

    /// A counter that increases by one with each write to a node or an item, and with other writes.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn write_count(&self) -> Result<u64, StoreError> {
        let (rows, tables) = (self.rows()?, self.tables());
        // an account's nodes, items and subscribers are in one key space, and so have one counter
        let of_items = if self.is_account() { 0 } else { rows.write_count(&tables.items) };
        Ok(rows.write_count(&tables.nodes).wrapping_add(of_items))
    }

    /// As [`Self::write_count`], for subscribers.
    pub(super) fn subscriber_write_count(&self) -> Result<u64, StoreError> {
        Ok(self.rows()?.write_count(&self.tables().subscribers))
    }

    /// A counter that increases with each write that may change who gets the events of a node.
    pub(super) fn audience_write_count(&self) -> Result<u64, StoreError> {
        let (rows, tables) = (self.rows()?, self.tables());
        let of_users = rows
            .write_count(&tables.subscribers)
            .wrapping_add(rows.write_count(&tables.affiliations));
        Ok(of_users.wrapping_add(rows.write_count(&tables.nodes)))
    }

    /// As [`Self::audience_write_count`], with pending subscriptions.
    pub(super) fn user_write_count(&self) -> Result<u64, StoreError> {
        let pending = self.rows()?.write_count(&self.tables().pending);
        Ok(self.audience_write_count()?.wrapping_add(pending))
    }

    /// Whether a node of this name was deleted, as far as the tables remember.
    pub(super) fn was_deleted(&self, node: &str) -> Result<bool, StoreError> {
        Ok(self.rows()?.removed_millis(&self.tables().nodes, node)?.is_some())
    }

    /// Configuration of a node; `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn node(&self, node: &str) -> Result<Option<NodeOptions>, StoreError> {
        self.rows()?.get(&self.tables().nodes, node)
    }

    /// All nodes with their configurations, sorted by name.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn nodes(&self) -> Result<Vec<(String, NodeOptions)>, StoreError> {
        self.rows()?.all(&self.tables().nodes)
    }

    /// The item with this id, or `None` if the node has no such item or it has expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn item(&self, node: &str, id: &str) -> Result<Option<Item>, StoreError> {
        let Some(item) = self.get(&self.tables().items, &key_in(node, id))? else {
            return Ok(None);
        };
        Ok((item.time >= self.live_since(node)?).then_some(item))
    }

    /// The time of the oldest item of a node that has not expired.
    pub(super) fn live_since(&self, node: &str) -> Result<u64, StoreError> {
        let options = self.node(node)?;
        Ok(options.map_or(0, |options| options.live_since(self.durable.cluster_time_micros())))
    }

    /// The items of a node that have not expired, with their ids, the latest first.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn items(&self, node: &str) -> Result<Vec<(String, Item)>, StoreError> {
        let mut items = self.stored_items(node)?;
        if !items.is_empty() {
            let since = self.live_since(node)?;
            items.retain(|(_, item)| item.time >= since);
        }
        Ok(items)
    }

    /// As [`Self::items`], with the expired items that are still on the disk.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn stored_items(&self, node: &str) -> Result<Vec<(String, Item)>, StoreError> {
        let prefix = key_in(node, "");
        let mut items = self.starting_with(&self.tables().items, prefix.as_bytes())?;
        items.iter_mut().for_each(|(key, _)| key.replace_range(..prefix.len(), ""));
        items.compact_sort_by(|(a_id, a), (b_id, b)| {
            (b.time, b_id.as_str()).cmp(&(a.time, a_id.as_str()))
        });
        Ok(items)
    }

    /// The ids of the items that were removed from a node in `period`, each with that time.
    pub(crate) fn removed_items(
        &self,
        node: &str,
        period: Period,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let rows = self.rows()?;
        let table = &self.tables().items;
        let mut removed = Vec::new();
        for key in rows.changed_in(table, &(period.first / 1_000..=period.last / 1_000))? {
            let (of, id) = split_key(&key)?;
            if of == node
                && removed.len() < LATE_REMOVALS_MAX
                && let Some(millis) = rows.removed_millis(table, key.as_str())?
            {
                removed.push((id.to_owned(), millis * 1_000));
            }
        }
        Ok(removed)
    }

    /// When `reader` has last changed its subscription to a node, in milliseconds since 1970.
    pub(crate) fn subscribed_millis(
        &self,
        node: &str,
        reader: &BareJid,
    ) -> Result<u64, StoreError> {
        let row =
            self.rows()?.stored_row(&self.tables().subscribers, &key_in(node, reader.as_str()))?;
        Ok(row.map_or(u64::MAX, |row| millis_from_hlc(row.stamp.time)))
    }

    /// What an item counts towards the account's quota: its key, its payload and its row.
    pub fn item_bytes(&self, node: &str, id: &str, payload: &[u8]) -> usize {
        self.owner.len() + node.len() + id.len() + payload.len() + ROW_BYTES
    }

    /// Metadata of all stored items of all nodes, the latest first.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn item_metadata(&self) -> Result<Vec<ItemMetadata>, StoreError> {
        let rows = self.starting_with(&self.tables().items, b"")?;
        let metadata = |(key, Item { time, payload, publisher }): (String, Item)| {
            let (node, id) = split_key(&key)?;
            let bytes = self.item_bytes(node, id, &payload);
            let publisher = publisher.map(|publisher| publisher.jid);
            Ok(ItemMetadata { node: node.into(), id: id.into(), time, bytes, publisher })
        };
        let mut items = rows.into_iter().map(metadata).collect::<Result<Vec<_>, StoreError>>()?;
        items.compact_sort_by(|a, b| (b.time, &b.id).cmp(&(a.time, &a.id)));
        Ok(items)
    }

    /// Subscribers of a node: bare JIDs and full JIDs. Those of one user follow each other.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn subscribers(&self, node: &str) -> Result<Vec<Jid>, StoreError> {
        let rows = self.starting_with(&self.tables().subscribers, key_in(node, "").as_bytes())?;
        Ok(rows.into_iter().flat_map(|(_, subscriber)| subscriber.0).collect())
    }

    /// The subscriptions to all nodes: the name of the node, and one address of each user.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn all_subscriptions(&self) -> Result<Vec<(String, Jid)>, StoreError> {
        let rows = self.starting_with(&self.tables().subscribers, b"")?.into_iter();
        let rows = rows.filter_map(|(key, mut subscriber)| Some((key, subscriber.0.pop()?)));
        rows.map(|(key, jid)| Ok((split_key(&key)?.0.to_owned(), jid))).collect()
    }

    /// The addresses with which `reader` has subscribed to a node, if any.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn subscriber(
        &self,
        node: &str,
        reader: &BareJid,
    ) -> Result<Option<Subscriber>, StoreError> {
        self.get(&self.tables().subscribers, &key_in(node, reader.as_str()))
    }

    /// The address with which `reader` waits for the approval of a subscription, if any.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn pending(&self, node: &str, reader: &BareJid) -> Result<Option<Jid>, StoreError> {
        let row = self.get(&self.tables().pending, &key_in(node, reader.as_str()))?;
        Ok(row.map(|subscriber| subscriber.0))
    }

    /// The addresses that wait for approval, each with its node: those of `node`, or all.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn all_pending(&self, node: Option<&str>) -> Result<Vec<(String, Jid)>, StoreError> {
        let prefix = node.map(|node| key_in(node, "")).unwrap_or_default();
        let rows = self.starting_with(&self.tables().pending, prefix.as_bytes())?;
        rows.into_iter().map(|(key, jid)| Ok((split_key(&key)?.0.to_owned(), jid.0))).collect()
    }

    /// The affiliation that is set for exactly this address. An account owns its nodes.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn own_affiliation(&self, node: &str, jid: &BareJid) -> Result<Affiliation, StoreError> {
        if self.is_account() && jid == self.address {
            return Ok(Affiliation::Owner);
        }
        let stored = self.get(&self.tables().affiliations, &key_in(node, jid.as_str()))?;
        Ok(stored.unwrap_or(Affiliation::None))
    }

    /// The affiliation that applies to an address. A ban of a domain, but nothing else, applies to
    /// those of its addresses that have no affiliation.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn affiliation(&self, node: &str, jid: &BareJid) -> Result<Affiliation, StoreError> {
        let own = self.own_affiliation(node, jid)?;
        if own != Affiliation::None || jid.local().is_none() {
            return Ok(own);
        }
        let of_domain = self.get(&self.tables().affiliations, &key_in(node, jid.domain()))?;
        Ok(of_domain.filter(|found| *found == Affiliation::Outcast).unwrap_or(own))
    }

    /// The stored affiliations, each with its node: those of `node`, or all.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn affiliations(
        &self,
        node: Option<&str>,
    ) -> Result<Vec<(String, BareJid, Affiliation)>, StoreError> {
        let prefix = node.map(|node| key_in(node, "")).unwrap_or_default();
        let rows = self.starting_with(&self.tables().affiliations, prefix.as_bytes())?;
        let read = |(key, affiliation): (String, Affiliation)| {
            let (node, jid) = key.split_once('\0')?;
            Some((node.to_owned(), BareJid::parse(jid).ok()?, affiliation))
        };
        Ok(rows.into_iter().filter_map(read).collect())
    }

    /// The owners of a node.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn owners(&self, node: &str) -> Result<Vec<BareJid>, StoreError> {
        let stored = self.affiliations(Some(node))?.into_iter();
        let owners = stored.filter(|(.., affiliation)| *affiliation == Affiliation::Owner);
        let account = self.is_account().then(|| self.address.clone());
        Ok(account.into_iter().chain(owners.map(|(_, jid, _)| jid)).collect())
    }

    /// Stores `changes`, and then deletes from `node` the items whose ids are in `removed`, as
    /// [`Self::commit`] does.
    ///
    /// # Errors
    /// [`ChangeError`]; some items that should be removed may still exist.
    pub async fn apply_changes(
        &self,
        mut changes: Vec<DurableChange>,
        node: &str,
        removed: &[String],
    ) -> Result<(), ChangeError> {
        changes.extend(removed.iter().map(|id| self.remove_item(node, id)));
        self.commit(changes).await
    }

    /// Stores `changes` in their order, in as few transactions as they fit into.
    ///
    /// Must be called from the owner's job queue on its home node, the cluster node that makes
    /// all changes to its rows. That queue runs the changes one at a time.
    ///
    /// # Errors
    /// As [`DurableTables::change_in_parts`].
    pub async fn commit(&self, mut changes: Vec<DurableChange>) -> Result<(), ChangeError> {
        // the addresses of one subscriber share a row
        changes.dedup();
        self.durable.change_in_parts(changes).await
    }

    /// Returns the change that gives an existing node a new configuration.
    pub(super) fn update_node(
        &self,
        node: &str,
        options: &NodeOptions,
    ) -> Result<DurableChange, StoreError> {
        let change = self.put_node(node, options);
        let stored = self.rows()?.stored_row(&self.tables().nodes, node)?.and_then(|row| row.value);
        Ok(match stored {
            Some(stored) => change.based_on(stored),
            None => change,
        })
    }

    /// Returns the change that sets or removes an affiliation.
    pub fn set_affiliation(&self, node: &str, jid: &BareJid, new: Affiliation) -> DurableChange {
        let (table, key) = (&self.tables().affiliations, key_in(node, jid.as_str()));
        match new {
            Affiliation::None => table.remove(self.owner, &key),
            _ => table.put(self.owner, &key, &self.marked(new)),
        }
    }

    /// Returns the change that makes `creator` the owner of a service's node that it is creating.
    pub(super) fn put_creator(&self, node: &str, creator: &BareJid) -> DurableChange {
        let owner = Marked(Affiliation::Owner, Some(CreatorMark::of(creator)));
        self.tables().affiliations.put(self.owner, &key_in(node, creator.as_str()), &owner)
    }

    /// Returns the changes that remove what `user` has in a node, except a ban.
    pub(crate) fn removal_of_user(
        &self,
        node: &str,
        user: &BareJid,
    ) -> Result<Vec<DurableChange>, StoreError> {
        let mut changes = Vec::new();
        changes.extend(self.subscriber(node, user)?.map(|_| self.remove_subscriber(node, user)));
        changes.extend(self.pending(node, user)?.map(|_| self.remove_pending(node, user)));
        if !matches!(self.own_affiliation(node, user)?, Affiliation::None | Affiliation::Outcast) {
            changes.push(self.set_affiliation(node, user, Affiliation::None));
        }
        Ok(changes)
    }

    /// Returns the change that lets `jid` wait for the approval of a subscription.
    pub fn put_pending(&self, node: &str, jid: &Jid) -> DurableChange {
        self.tables().pending.put(
            self.owner,
            &key_in(node, jid.bare_str()),
            &self.marked(Applicant(jid.clone())),
        )
    }

    /// Returns the change that removes a pending subscription.
    pub fn remove_pending(&self, node: &str, reader: &BareJid) -> DurableChange {
        self.tables().pending.remove(self.owner, &key_in(node, reader.as_str()))
    }

    /// Returns the change that creates a node, or replaces its configuration.
    pub fn put_node(&self, node: &str, options: &NodeOptions) -> DurableChange {
        self.tables().nodes.put(self.owner, node, options)
    }

    /// Returns the change that deletes a node. The items and the subscribers remain, because
    /// they have rows of their own.
    pub fn remove_node(&self, node: &str) -> DurableChange {
        self.tables().nodes.remove(self.owner, node)
    }

    /// Returns the change that stores an item. An existing item with the same id is replaced.
    pub fn put_item(&self, node: &str, id: &str, item: &Item) -> DurableChange {
        self.tables().items.put(self.owner, &key_in(node, id), &self.marked(item.clone()))
    }

    /// Returns the change that replaces the addresses with which `user` has subscribed to a node.
    pub fn put_subscriber(&self, node: &str, user: &BareJid, all: Subscriber) -> DurableChange {
        if all.is_empty() {
            return self.remove_subscriber(node, user);
        }
        self.tables().subscribers.put(self.owner, &key_in(node, user.as_str()), &self.marked(all))
    }

    /// Returns the change that removes a subscriber of a node.
    pub fn remove_subscriber(&self, node: &str, reader: &BareJid) -> DurableChange {
        self.tables().subscribers.remove(self.owner, &key_in(node, reader.as_str()))
    }

    /// Returns the change that removes an item.
    pub fn remove_item(&self, node: &str, id: &str) -> DurableChange {
        self.tables().items.remove(self.owner, &key_in(node, id))
    }
}

/// The key of an item or a subscriber of `node`.
fn key_in(node: &str, name: &str) -> String {
    format!("{node}\0{name}")
}

fn split_key(key: &str) -> Result<(&str, &str), StoreError> {
    let unreadable =
        || StoreError { place: "published nodes".into(), reason: "a key has no node".into() };
    key.split_once('\0').ok_or_else(unreadable)
}

/// A subscription grants something to the subscriber only, whatever the name of the node is.
fn names_subscriber(key: &[u8], _: &[u8], is_account: AccountTest<'_>) -> bool {
    let last = key.rsplit(|byte| *byte == 0).next().unwrap_or_default();
    str::from_utf8(last).is_ok_and(is_account)
}

/// A ban grants nothing, and holds for a later account with the address too.
fn names_affiliate(key: &[u8], value: &[u8], is_account: AccountTest<'_>) -> bool {
    postcard::from_bytes(value).ok() != Some(Affiliation::Outcast)
        && names_subscriber(key, value, is_account)
}

/// The clock of items, and of every time that is compared with that of an item.
pub fn cluster_time(durable: &DurableTables) -> SystemTime {
    system_time(Duration::from_micros(durable.cluster_time_micros()))
}

#[cfg(test)]
mod tests {
    use jabiru_accounts::access_model::AccessModel;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::options::{
        Delivery, Lapse, Origin, PublishModel, RequestMark, SendLastItem, SubscriptionRules,
    };

    #[test]
    fn pubsub_row_format() {
        let mut wire_format = WireFormatTest::load("xep", "pubsub");
        let (account, reader) = ("romeo@example.org", "juliet@example.net/balcony");
        let reader = Jid::parse(reader).expect("an address");
        for (name, change) in [
            ("a node's key", OF_ACCOUNTS.nodes.remove(account, "urn:n")),
            ("an item's key", OF_ACCOUNTS.items.remove(account, &key_in("urn:n", "1"))),
            (
                "a subscriber's key",
                OF_ACCOUNTS.subscribers.remove(account, &key_in("urn:n", reader.bare_str())),
            ),
        ] {
            wire_format.check_encoding(name, &change.stored_key()[1..]);
        }
        let write = |all: &Subscriber| all.to_row().to_vec();
        let read = |bytes: &[u8]| Subscriber::from_row(bytes.to_vec().into());
        wire_format.check_codec("a subscriber", &Subscriber(vec![reader.clone()]), write, read);
        let both = Subscriber(vec![reader.clone(), reader.bare().into()]);
        wire_format.check_codec("a subscriber with two addresses", &both, write, read);
        let roster = AccessModel::Roster(["Friends".to_owned()].into());
        for (name, access, send_last) in [
            ("a node: open, never", AccessModel::Open, SendLastItem::Never),
            ("a node: presence, on_sub", AccessModel::Presence, SendLastItem::Subscribed),
            ("a node: roster", roster, SendLastItem::Online),
            ("a node: whitelist", AccessModel::Whitelist, SendLastItem::Online),
        ] {
            let (title, payload_type) = ("T".into(), "urn:t".into());
            let node =
                NodeOptions { access, send_last, title, payload_type, ..NodeOptions::default() };
            wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        }
        let node = NodeOptions {
            item_seconds: Some(86_400),
            names_publisher: true,
            notify_sub: true,
            description: "D".into(),
            ..NodeOptions::default()
        };
        let name = "a node: item_expire, itemreply, notify_sub, description";
        wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        // the further options stand behind the first ones
        assert_eq!(postcard::from_bytes(&node.encode()).ok(), Some(NodeOptions::default()));
        let node = NodeOptions {
            access: AccessModel::Whitelist,
            needs_approval: true,
            publish_model: PublishModel::Subscribers,
            delivery: Delivery { is_normal: true, ..Delivery::default() },
            ..NodeOptions::of_service(Origin {
                payer: reader.bare(),
                created: 1_790_000_000_000_000,
            })
        };
        wire_format.check_codec(
            "a node of a service",
            &node,
            NodeOptions::encode,
            NodeOptions::decode,
        );
        let node = NodeOptions { creator: Some(CreatorMark(*b"abcdefgh")), ..node };
        let name = "a node of a service with its creator";
        wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        let node = NodeOptions { lapse: Some(Lapse { before: 1, at: 2 }), ..node };
        wire_format.check_codec(
            "a node with its creator and a lapse",
            &node,
            NodeOptions::encode,
            NodeOptions::decode,
        );
        let node = NodeOptions { creator: None, ..node };
        wire_format.check_codec(
            "a node with a lapse",
            &node,
            NodeOptions::encode,
            NodeOptions::decode,
        );
        let node = NodeOptions { creation: Some(RequestMark([9, 0, 0, 0, 0, 0, 0])), ..node };
        let name = "a node with a lapse and its creation";
        wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        let subscriptions = SubscriptionRules { is_closed: true, is_presence_based: true };
        let node = NodeOptions { subscriptions, ..node };
        let name = "a node with a lapse, its creation and rules for subscriptions";
        wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        let node = NodeOptions { creation: None, ..node };
        let name = "a node with a lapse and rules for subscriptions";
        wire_format.check_codec(name, &node, NodeOptions::encode, NodeOptions::decode);
        let (write, read) = (
            |item: &Item| item.to_row().to_vec(),
            |bytes: &[u8]| Item::from_row(bytes.to_vec().into()),
        );
        let mut item = Item::new(1_790_000_000_000_000, Bytes::from_static(b"<a/>"));
        wire_format.check_codec("an item", &item, write, read);
        item.publisher = Some(Publisher { jid: reader.bare(), verified_millis: 1_790_000_000_000 });
        wire_format.check_codec("an item with its publisher", &item, write, read);
        let words = ["none", "owner", "publisher", "publish-only", "member", "outcast"];
        let rows = words.into_iter().filter_map(Affiliation::read).flat_map(|one| one.to_row());
        wire_format.check_encoding("the affiliations", &rows.collect::<Vec<u8>>());
        wire_format.finish();
    }
}
