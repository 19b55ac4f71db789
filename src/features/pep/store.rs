//! Storage of PEP nodes and their items in durable tables. Each item has its own row,
//! so no item is lost if both sides of a network split publish different items.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::owner_rows::OwnerRows;
use jabiru_store::schema::{AccountTest, Place, TableSchema};
use jabiru_store::table::{OwnerTable, PostcardValue, RowValue};
use jabiru_util::unix_time::micros;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

use crate::pep::options::PepNodeOptions;

/// The configuration of each PEP node, by the node's name.
pub(super) const NODES: OwnerTable<str, PepNodeOptions> =
    OwnerTable::of_accounts(11, "PEP nodes").stored_at(Place::shared(11, b"n\0"));
/// Items, by their node, a NUL and their id.
const ITEMS: OwnerTable<str, PepItem> =
    OwnerTable::of_accounts(21, "PEP items").stored_at(Place::shared(11, b"i\0"));
/// Subscribers, by their node, a NUL and their bare JID.
const SUBSCRIBERS: OwnerTable<str, PepSubscriber> = OwnerTable::of_accounts(22, "PEP subscribers")
    .stored_at(Place::shared(11, b"s\0"))
    .granting(names_subscriber);

pub(crate) const TABLES: &[TableSchema] = &[NODES.schema(), ITEMS.schema(), SUBSCRIBERS.schema()];

/// Maximum number of rows that one transaction removes. Their keys take less than 200 KiB of the
/// 512 KiB that a transaction may have (`CHANGE_BYTES_MAX`). So the same transaction can also store
/// an item of the default maximum size.
pub const BATCH_MAX: usize = 32;

/// What a row takes besides its key and the payload: its timestamp, its entry in the engine, and
/// the item's time. This is an unmeasured default. It also limits an account's number of items.
const ROW_BYTES: usize = 128;

/// A published item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PepItem {
    /// Time of publication in microseconds since 1970. Within a PEP node, the time strictly
    /// increases from one item to the next.
    pub time: u64,
    /// Payload of the item, unchanged.
    pub payload: Bytes,
}

/// The address with which a user has subscribed.
#[derive(Debug, Serialize, Deserialize)]
struct PepSubscriber(Jid);

impl PostcardValue for PepItem {}

impl PostcardValue for PepSubscriber {}

impl RowValue for PepNodeOptions {
    fn to_row(&self) -> Bytes {
        self.encode().into()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        Self::decode(&stored)
    }
}

/// Metadata of an item, without its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PepItemMetadata {
    /// Name of the item's PEP node.
    pub node: String,
    /// Id of the item.
    pub id: String,
    /// Time of publication in microseconds since 1970.
    pub time: u64,
    /// What the item counts towards the quota: [`PepStore::item_bytes`].
    pub bytes: usize,
}

/// The PEP data of one account, as stored on this cluster node.
#[derive(Debug, Clone, Copy)]
pub struct PepStore<'a> {
    /// The durable tables, which contain the data.
    pub durable: &'a Arc<DurableTables>,
    /// The account that has published the data.
    pub account: &'a BareJid,
}

impl<'a> PepStore<'a> {
    /// The PEP data of `account`.
    pub fn of(durable: &'a Arc<DurableTables>, account: &'a BareJid) -> Self {
        Self { durable, account }
    }

    fn rows(&self) -> Result<OwnerRows<'a>, StoreError> {
        self.durable.loaded(self.account.as_str())
    }

    /// A counter that increases with each write to the account's nodes, items or subscribers.
    pub(super) fn write_count(&self) -> Result<u64, StoreError> {
        // the three tables are in one key space, and so have one counter
        Ok(self.rows()?.write_count(&NODES))
    }

    /// Configuration of a PEP node; `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn node(&self, node: &str) -> Result<Option<PepNodeOptions>, StoreError> {
        self.rows()?.get(&NODES, node)
    }

    /// All PEP nodes of the account with their configurations, sorted by name.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn nodes(&self) -> Result<Vec<(String, PepNodeOptions)>, StoreError> {
        self.rows()?.all(&NODES)
    }

    /// The item with this id, or `None` if the node has no such item or it has expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn item(&self, node: &str, id: &str) -> Result<Option<PepItem>, StoreError> {
        let Some(item) = self.rows()?.get(&ITEMS, &key_in(node, id))? else { return Ok(None) };
        Ok((item.time >= self.live_since(node)?).then_some(item))
    }

    /// The time of the oldest item of a node that has not expired.
    fn live_since(&self, node: &str) -> Result<u64, StoreError> {
        let lifetime = self.node(node)?.and_then(|options| options.item_micros());
        Ok(lifetime.map_or(0, |lifetime| (micros(SystemTime::now()) + 1).saturating_sub(lifetime)))
    }

    /// The items of a node that have not expired, with their ids, the latest first.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn items(&self, node: &str) -> Result<Vec<(String, PepItem)>, StoreError> {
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
    pub fn stored_items(&self, node: &str) -> Result<Vec<(String, PepItem)>, StoreError> {
        let prefix = key_in(node, "");
        let mut items = self.rows()?.starting_with(&ITEMS, prefix.as_bytes())?;
        items.iter_mut().for_each(|(key, _)| key.replace_range(..prefix.len(), ""));
        items.sort_by(|(a_id, a), (b_id, b)| (b.time, b_id.as_str()).cmp(&(a.time, a_id.as_str())));
        Ok(items)
    }

    /// What an item counts towards the account's quota: its key, its payload and its row.
    pub fn item_bytes(&self, node: &str, id: &str, payload: &[u8]) -> usize {
        self.account.as_str().len() + node.len() + id.len() + payload.len() + ROW_BYTES
    }

    /// Metadata of all stored items of all nodes, the latest first.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn item_metadata(&self) -> Result<Vec<PepItemMetadata>, StoreError> {
        let rows = self.rows()?.all(&ITEMS)?;
        let metadata = |(key, PepItem { time, payload }): (String, PepItem)| {
            let (node, id) = split_key(&key)?;
            let bytes = self.item_bytes(node, id, &payload);
            Ok(PepItemMetadata { node: node.into(), id: id.into(), time, bytes })
        };
        let mut items = rows.into_iter().map(metadata).collect::<Result<Vec<_>, StoreError>>()?;
        items.sort_by(|a, b| (b.time, &b.id).cmp(&(a.time, &a.id)));
        Ok(items)
    }

    /// Subscribers of a node: bare JIDs and full JIDs.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn subscribers(&self, node: &str) -> Result<Vec<Jid>, StoreError> {
        let rows = self.rows()?.starting_with(&SUBSCRIBERS, key_in(node, "").as_bytes())?;
        Ok(rows.into_iter().map(|(_, subscriber)| subscriber.0).collect())
    }

    /// The subscriptions to all nodes: the name of the node, and the subscribed address.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn all_subscriptions(&self) -> Result<Vec<(String, Jid)>, StoreError> {
        let rows = self.rows()?.all(&SUBSCRIBERS)?.into_iter();
        rows.map(|(key, subscriber)| Ok((split_key(&key)?.0.to_owned(), subscriber.0))).collect()
    }

    /// The address with which `reader` has subscribed to a node, if any.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn subscriber(&self, node: &str, reader: &BareJid) -> Result<Option<Jid>, StoreError> {
        let row = self.rows()?.get(&SUBSCRIBERS, &key_in(node, reader.as_str()))?;
        Ok(row.map(|subscriber| subscriber.0))
    }

    /// Stores `changes`, and deletes from `node` the items whose ids are in `removed`. The first
    /// transaction contains all of `changes` and up to [`BATCH_MAX`] deletions. Further
    /// transactions delete the remaining items.
    ///
    /// Must be called from the account's job queue on its home node, the cluster node that makes
    /// all changes to the account. That queue runs the changes one at a time.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; some items that should be removed may still exist.
    pub async fn apply_changes(
        &self,
        mut changes: Vec<DurableChange>,
        node: &str,
        removed: &[String],
    ) -> Result<(), ChangeError> {
        let remove = |id: &String| self.remove_item(node, id);
        let (first, rest) = removed.split_at(removed.len().min(BATCH_MAX));
        changes.extend(first.iter().map(remove));
        if !changes.is_empty() {
            self.durable.change(changes).await?;
        }
        for chunk in rest.chunks(BATCH_MAX) {
            self.durable.change(chunk.iter().map(remove).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }

    /// Returns the change that creates a PEP node, or replaces its configuration.
    pub fn put_node(&self, node: &str, options: &PepNodeOptions) -> DurableChange {
        NODES.put(self.account.as_str(), node, options)
    }

    /// Returns the change that deletes a PEP node. The items and the subscribers remain, because
    /// they have rows of their own.
    pub fn remove_node(&self, node: &str) -> DurableChange {
        NODES.remove(self.account.as_str(), node)
    }

    /// Returns the change that stores an item. An existing item with the same id is replaced.
    pub fn put_item(&self, node: &str, id: &str, item: &PepItem) -> DurableChange {
        ITEMS.put(self.account.as_str(), &key_in(node, id), item)
    }

    /// Returns the change that subscribes `jid` to a node. A user has at most one subscription per
    /// node, so this replaces an earlier subscription with the same bare JID.
    pub fn put_subscriber(&self, node: &str, jid: &Jid) -> DurableChange {
        let key = key_in(node, jid.bare_str());
        SUBSCRIBERS.put(self.account.as_str(), &key, &PepSubscriber(jid.clone()))
    }

    /// Returns the change that removes a subscriber of a PEP node.
    pub fn remove_subscriber(&self, node: &str, reader: &BareJid) -> DurableChange {
        SUBSCRIBERS.remove(self.account.as_str(), &key_in(node, reader.as_str()))
    }

    /// Returns the change that removes an item.
    pub fn remove_item(&self, node: &str, id: &str) -> DurableChange {
        ITEMS.remove(self.account.as_str(), &key_in(node, id))
    }
}

/// The key of an item or a subscriber of `node`.
fn key_in(node: &str, name: &str) -> String {
    format!("{node}\0{name}")
}

fn split_key(key: &str) -> Result<(&str, &str), StoreError> {
    let unreadable = || StoreError { place: "PEP".into(), reason: "a key has no node".into() };
    key.split_once('\0').ok_or_else(unreadable)
}

/// A subscription grants something to the subscriber only, whatever the name of the node is.
fn names_subscriber(key: &[u8], _: &[u8], is_account: AccountTest<'_>) -> bool {
    let last = key.rsplit(|byte| *byte == 0).next().unwrap_or_default();
    str::from_utf8(last).is_ok_and(is_account)
}

#[cfg(test)]
mod tests {
    use jabiru_session_manager::access_model::AccessModel;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::pep::options::SendLastItem;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        postcard::to_stdvec(value).expect("it has only fields that postcard knows")
    }

    #[test]
    fn pubsub_row_format() {
        let mut wire_format = WireFormatTest::load("xep", "pubsub");
        let (account, reader) = ("romeo@example.org", "juliet@example.net/balcony");
        let reader = Jid::parse(reader).expect("an address");
        for (name, change) in [
            ("a node's key", NODES.remove(account, "urn:n")),
            ("an item's key", ITEMS.remove(account, &key_in("urn:n", "1"))),
            (
                "a subscriber's key",
                SUBSCRIBERS.remove(account, &key_in("urn:n", reader.bare_str())),
            ),
        ] {
            wire_format.check_encoding(name, &change.stored_key()[1..]);
        }
        let write = |jid: &Jid| PepSubscriber(jid.clone()).to_row().to_vec();
        let read = |bytes: &[u8]| Some(PepSubscriber::from_row(bytes.to_vec().into())?.0);
        wire_format.check_codec("a subscriber", &reader, write, read);
        let roster = AccessModel::Roster(["Friends".to_owned()].into());
        for (name, access, send_last) in [
            ("a node: open, never", AccessModel::Open, SendLastItem::Never),
            ("a node: presence, on_sub", AccessModel::Presence, SendLastItem::Subscribed),
            ("a node: roster", roster, SendLastItem::Online),
            ("a node: whitelist", AccessModel::Whitelist, SendLastItem::Online),
        ] {
            let (title, payload_type) = ("T".into(), "urn:t".into());
            let node = PepNodeOptions {
                access,
                send_last,
                title,
                payload_type,
                ..PepNodeOptions::default()
            };
            wire_format.check_codec(name, &node, PepNodeOptions::encode, PepNodeOptions::decode);
        }
        let node = PepNodeOptions {
            item_seconds: Some(86_400),
            names_publisher: true,
            notify_sub: true,
            description: "D".into(),
            ..PepNodeOptions::default()
        };
        let name = "a node: item_expire, itemreply, notify_sub, description";
        wire_format.check_codec(name, &node, PepNodeOptions::encode, PepNodeOptions::decode);
        // the further options stand behind the first ones
        assert_eq!(postcard::from_bytes(&node.encode()).ok(), Some(PepNodeOptions::default()));
        let item = PepItem { time: 1_790_000_000_000_000, payload: Bytes::from_static(b"<a/>") };
        wire_format.check_codec("an item", &item, encode, |bytes| {
            PepItem::from_row(bytes.to_vec().into())
        });
        wire_format.finish();
    }
}
