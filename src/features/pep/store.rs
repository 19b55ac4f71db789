//! Storage of PEP nodes and their items in a replicated database table. Each item has its own row,
//! so no item is lost if both sides of a network split publish different items.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::{DurableTables, Table, key_of, owner_of};
use jabiru_util::unix_time::micros;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

use crate::pep::options::PepNodeOptions;

/// The part of a row's key that marks the row as the configuration of a PEP node. This part comes
/// right after the account, so an account's configurations can be listed without reading items.
const NODES: &str = "n";
/// The part of a row's key that marks the row as an item. It comes right after the account.
const ITEMS: &str = "i";
/// The part of a row's key that marks the row as a subscriber. It comes right after the account.
const SUBSCRIBERS: &str = "s";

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

    /// Configuration of a PEP node; `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn node(&self, node: &str) -> Result<Option<PepNodeOptions>, StoreError> {
        let row = self.durable.get(Table::Pubsub, &node_key(self.account, node))?;
        row.as_deref().map(decode_options).transpose()
    }

    /// All PEP nodes of the account with their configurations, sorted by name.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn nodes(&self) -> Result<Vec<(String, PepNodeOptions)>, StoreError> {
        let rows = self.durable.rows_of_owner(Table::Pubsub, &key_prefix(self.account, NODES))?;
        rows.into_iter().map(|(name, row)| Ok((text(name)?, decode_options(&row)?))).collect()
    }

    /// The item with this id, or `None` if the node has no such item or it has expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn item(&self, node: &str, id: &str) -> Result<Option<PepItem>, StoreError> {
        let row = self.durable.get(Table::Pubsub, &item_key(self.account, node, id))?;
        let Some(item) = row.as_deref().map(decode::<PepItem>).transpose()? else {
            return Ok(None);
        };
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
        let owner = format!("{}\0{node}", key_prefix(self.account, ITEMS));
        let rows = self.durable.rows_of_owner(Table::Pubsub, &owner)?.into_iter();
        let items = rows.map(|(id, row)| Ok((text(id)?, decode::<PepItem>(&row)?)));
        let mut items = items.collect::<Result<Vec<_>, StoreError>>()?;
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
        let rows = self.durable.rows_of_owner(Table::Pubsub, &key_prefix(self.account, ITEMS))?;
        let metadata = |(key, row): (Vec<u8>, Bytes)| {
            let PepItem { time, payload } = decode(&row)?;
            let key = text(key)?;
            let (node, id) = key.split_once('\0').ok_or_else(unreadable)?;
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
        let owner = format!("{}\0{node}", key_prefix(self.account, SUBSCRIBERS));
        let rows = self.durable.rows_of_owner(Table::Pubsub, &owner)?;
        rows.into_iter().map(|(_, row)| decode(&row)).collect()
    }

    /// The subscriptions to all nodes: the name of the node, and the subscribed address.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn all_subscriptions(&self) -> Result<Vec<(String, Jid)>, StoreError> {
        let rows =
            self.durable.rows_of_owner(Table::Pubsub, &key_prefix(self.account, SUBSCRIBERS))?;
        let subscription = |(key, row): (Vec<u8>, Bytes)| {
            let key = text(key)?;
            let (node, _) = key.split_once('\0').ok_or_else(unreadable)?;
            Ok((node.to_owned(), decode(&row)?))
        };
        rows.into_iter().map(subscription).collect()
    }

    /// The address with which `reader` has subscribed to a node, if any.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn subscriber(&self, node: &str, reader: &BareJid) -> Result<Option<Jid>, StoreError> {
        let row = self.durable.get(Table::Pubsub, &subscriber_key(self.account, node, reader))?;
        row.as_deref().map(decode).transpose()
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
        DurableChange::put(Table::Pubsub, node_key(self.account, node), options.encode())
    }

    /// Returns the change that deletes a PEP node. The items and the subscribers remain, because
    /// they have rows of their own.
    pub fn remove_node(&self, node: &str) -> DurableChange {
        DurableChange::remove(Table::Pubsub, node_key(self.account, node))
    }

    /// Returns the change that stores an item. An existing item with the same id is replaced.
    pub fn put_item(&self, node: &str, id: &str, item: &PepItem) -> DurableChange {
        DurableChange::put(Table::Pubsub, item_key(self.account, node, id), encode(item))
    }

    /// Returns the change that subscribes `jid` to a node. A user has at most one subscription per
    /// node, so this replaces an earlier subscription with the same bare JID.
    pub fn put_subscriber(&self, node: &str, jid: &Jid) -> DurableChange {
        let key = subscriber_key(self.account, node, &jid.bare());
        DurableChange::put(Table::Pubsub, key, encode(jid))
    }

    /// Returns the change that removes a subscriber of a PEP node.
    pub fn remove_subscriber(&self, node: &str, reader: &BareJid) -> DurableChange {
        DurableChange::remove(Table::Pubsub, subscriber_key(self.account, node, reader))
    }

    /// Returns the change that removes an item.
    pub fn remove_item(&self, node: &str, id: &str) -> DurableChange {
        DurableChange::remove(Table::Pubsub, item_key(self.account, node, id))
    }
}

/// The owner of a row, if it is a valid address, and the key that follows all rows of that owner.
type NextAccount = (Option<BareJid>, Vec<u8>);

/// Finds the account of the first row at or after the key `from`, without reading its other rows.
pub(super) fn next_account(
    durable: &DurableTables,
    from: &[u8],
) -> Result<Option<NextAccount>, StoreError> {
    // the key of the next page begins with that of the row, even if the row was removed
    let (_, Some(key)) = durable.scan(Table::Pubsub, from, 1)? else { return Ok(None) };
    let owner = owner_of(&key);
    let account = std::str::from_utf8(owner).ok().and_then(|owner| BareJid::parse(owner).ok());
    Ok(Some((account, [owner, &[1]].concat())))
}

/// Returns the key prefix for one kind of an account's PEP data. `what` is the kind: `NODES`,
/// [`ITEMS`] or `SUBSCRIBERS`. Each kind has its own prefix, so that its rows can be listed
/// separately.
fn key_prefix(account: &BareJid, what: &str) -> String {
    format!("{account}\0{what}")
}

fn node_key(account: &BareJid, node: &str) -> Vec<u8> {
    key_of(&key_prefix(account, NODES), node.as_bytes())
}

fn item_key(account: &BareJid, node: &str, id: &str) -> Vec<u8> {
    key_of(&key_prefix(account, ITEMS), format!("{node}\0{id}").as_bytes())
}

fn subscriber_key(account: &BareJid, node: &str, reader: &BareJid) -> Vec<u8> {
    key_of(&key_prefix(account, SUBSCRIBERS), format!("{node}\0{reader}").as_bytes())
}

fn text(bytes: Vec<u8>) -> Result<String, StoreError> {
    String::from_utf8(bytes).map_err(|_| unreadable())
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("it has only fields that postcard knows")
}

fn decode<'b, T: Deserialize<'b>>(value: &'b (impl AsRef<[u8]> + ?Sized)) -> Result<T, StoreError> {
    postcard::from_bytes(value.as_ref()).map_err(|_| unreadable())
}

fn decode_options(row: &[u8]) -> Result<PepNodeOptions, StoreError> {
    PepNodeOptions::decode(row).ok_or_else(unreadable)
}

fn unreadable() -> StoreError {
    StoreError { place: "pubsub".into(), reason: "a node or an item cannot be read".into() }
}

#[cfg(test)]
mod tests {
    use jabiru_session_manager::access_model::AccessModel;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::pep::options::SendLastItem;

    #[test]
    fn pubsub_row_format() {
        let mut wire_format = WireFormatTest::load("xep", "pubsub");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        wire_format.check_encoding("a node's key", &node_key(&account, "urn:n"));
        wire_format.check_encoding("an item's key", &item_key(&account, "urn:n", "1"));
        let reader = Jid::parse("juliet@example.net/balcony").expect("an address");
        let key = subscriber_key(&account, "urn:n", &reader.bare());
        wire_format.check_encoding("a subscriber's key", &key);
        wire_format.check_codec("a subscriber", &reader, encode, |bytes| decode(bytes).ok());
        assert_eq!(owner_of(&item_key(&account, "urn:n", "1")), b"romeo@example.org");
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
        // older versions read the row with serde alone
        assert_eq!(decode(&node.encode()).ok(), Some(PepNodeOptions::default()));
        let item = PepItem { time: 1_790_000_000_000_000, payload: Bytes::from_static(b"<a/>") };
        wire_format.check_codec("an item", &item, encode, |bytes| decode(bytes).ok());
        wire_format.finish();
    }
}
