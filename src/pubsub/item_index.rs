//! The ids, times and sizes of the items of an account, or of one node of a service. Their home node
//! keeps them in memory, so that a publication checks the quota without reading the other items.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;

use crate::options::{Lapse, NodeOptions};
use crate::store::{Item, NodeStore};

/// Maximum approximate size of all indexes in memory. If one more would exceed it, the others are
/// dropped, and read again when they are needed. This is an unmeasured default.
const KEPT_BYTES_MAX: usize = 32 << 20;

/// Approximate memory for an item or a node in an index, without its name.
const ENTRY_BYTES: usize = 144;

/// The indexes of the owners of rows that have published recently, with their total size.
#[derive(Debug, Default)]
pub(super) struct ItemIndexes(Mutex<(HashMap<String, ItemIndex>, usize)>);

/// The stored items of one owner of rows, including expired ones.
#[derive(Debug, Default)]
pub(super) struct ItemIndex {
    /// The index is current while the account's write counter has this value.
    write_count: u64,
    nodes: BTreeMap<String, NodeItems>,
}

#[derive(Debug, Default)]
struct NodeItems {
    /// The latest first.
    items: VecDeque<ItemEntry>,
    /// Sum of the items' `bytes`.
    bytes: usize,
    /// Sum of the lengths of the items' ids.
    id_bytes: usize,
    /// [`NodeOptions::item_micros`].
    item_micros: Option<u64>,
    lapse: Option<Lapse>,
}

/// An item without its payload.
#[derive(Debug)]
pub(super) struct ItemEntry {
    pub(super) id: String,
    pub(super) time: u64,
    /// [`NodeStore::item_bytes`].
    pub(super) bytes: usize,
    /// The address in [`Item::publisher`].
    pub(super) publisher: Option<BareJid>,
}

/// One write to a node.
#[derive(Debug)]
pub(super) struct NodeWrite<'a> {
    pub(super) node: &'a str,
    /// The configuration, if the node is created.
    pub(super) new_options: Option<&'a NodeOptions>,
    /// The item to store, and its id.
    pub(super) item: Option<(&'a str, Item)>,
    /// Ids of other items, which are removed.
    pub(super) removed: Vec<String>,
}

impl ItemIndexes {
    /// Takes the account's index out of the cache, or reads it if it is missing or outdated. Must
    /// be called in the account's queue.
    pub(super) fn take(&self, store: &NodeStore<'_>) -> Result<ItemIndex, StoreError> {
        let write_count = store.write_count()?;
        let kept = {
            let (indexes, bytes) = &mut *self.0.lock();
            indexes.remove(store.owner).inspect(|index| *bytes -= index.memory_bytes())
        };
        match kept.filter(|index| index.write_count == write_count) {
            Some(index) => Ok(index),
            None => ItemIndex::read(store, write_count),
        }
    }

    /// Calls `read` with the account's index, on any cluster node and outside the account's queue.
    /// `read` must not use the store, because it runs under a lock.
    pub(super) fn inspect<T>(
        &self,
        store: &NodeStore<'_>,
        read: impl FnOnce(&ItemIndex) -> T,
    ) -> Result<T, StoreError> {
        let write_count = store.write_count()?;
        if let Some(index) = self.0.lock().0.get(store.owner)
            && index.write_count == write_count
        {
            return Ok(read(index));
        }
        let index = ItemIndex::read(store, write_count)?;
        let result = read(&index);
        self.keep(store.owner, index);
        Ok(result)
    }

    /// The id of a node's latest item, if an index in memory has it and is current.
    pub(super) fn latest_id(&self, owner: &str, write_count: u64, node: &str) -> Option<String> {
        let kept = self.0.lock();
        let index = kept.0.get(owner).filter(|index| index.write_count == write_count)?;
        index.items(node).next().map(|item| item.id.clone())
    }

    /// Puts an index back.
    pub(super) fn keep(&self, owner: &str, index: ItemIndex) {
        let (indexes, bytes) = &mut *self.0.lock();
        let added = index.memory_bytes();
        if *bytes + added > KEPT_BYTES_MAX {
            indexes.clear();
            *bytes = 0;
        }
        *bytes += added;
        *bytes -= indexes.insert(owner.to_owned(), index).map_or(0, |old| old.memory_bytes());
    }
}

impl ItemIndex {
    fn read(store: &NodeStore<'_>, write_count: u64) -> Result<Self, StoreError> {
        let mut index = Self { write_count, ..Self::default() };
        for (node, options) in store.nodes()? {
            let items = index.nodes.entry(node).or_default();
            items.item_micros = options.item_micros();
            items.lapse = options.lapse;
        }
        for item in store.item_metadata()?.into_iter().rev() {
            let entry = ItemEntry {
                id: item.id,
                time: item.time,
                bytes: item.bytes,
                publisher: item.publisher,
            };
            index.nodes.entry(item.node).or_default().add_latest(entry);
        }
        Ok(index)
    }

    fn memory_bytes(&self) -> usize {
        let bytes = |(name, node): (&String, &NodeItems)| {
            name.len() + node.id_bytes + (node.items.len() + 1) * ENTRY_BYTES
        };
        // the root of `nodes` has room for eleven entries
        12 * ENTRY_BYTES + self.nodes.iter().map(bytes).sum::<usize>()
    }

    /// The items of a node, the latest first.
    pub(super) fn items(&self, node: &str) -> impl DoubleEndedIterator<Item = &ItemEntry> {
        self.nodes.get(node).into_iter().flat_map(|node| &node.items)
    }

    /// What all items count towards the quota.
    pub(super) fn bytes(&self) -> usize {
        self.nodes.values().map(|node| node.bytes).sum()
    }

    /// What the items that name a publisher count towards the quota.
    pub(super) fn foreign_bytes(&self) -> usize {
        let items = self.nodes.values().flat_map(|node| &node.items);
        items.filter(|item| item.publisher.is_some()).map(|item| item.bytes).sum()
    }

    /// What the items of one node count towards the quota.
    pub(super) fn node_bytes(&self, node: &str) -> usize {
        self.nodes.get(node).map_or(0, |node| node.bytes)
    }

    /// The part of [`Self::bytes`] that has expired at `now`.
    pub(super) fn expired_bytes(&self, now: u64) -> usize {
        self.nodes.values().flat_map(|node| node.expired(now)).map(|item| item.bytes).sum()
    }

    /// What keeps the items of `node` that have expired at `now` from coming back.
    pub(super) fn lapse(&self, node: &str, now: u64) -> Option<Lapse> {
        let latest = self.nodes.get(node)?.expired(now).last()?;
        Some(Lapse { before: latest.time.saturating_add(1), at: now })
    }

    /// The time of a new item: `now`, but later than those of the node's other items.
    pub(super) fn next_time(&self, node: &str, now: u64) -> u64 {
        self.items(node).next().map_or(now, |last| now.max(last.time.saturating_add(1)))
    }

    /// Finds what must go so that `node` has at most `items_max` items after the item `id` is
    /// stored. Returns the ids of these oldest items, and the bytes that they and a former item
    /// `id` free.
    pub(super) fn surplus(&self, node: &str, id: &str, items_max: usize) -> (Vec<String>, usize) {
        let others = self.items(node).filter(|item| item.id != id);
        let surplus: Vec<&ItemEntry> = others.skip(items_max.saturating_sub(1)).collect();
        let replaced = self.items(node).find(|item| item.id == id);
        let bytes = surplus.iter().copied().chain(replaced).map(|item| item.bytes).sum();
        (surplus.into_iter().map(|item| item.id.clone()).collect(), bytes)
    }

    /// When the next item expires, in microseconds since 1970.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.nodes.values().filter_map(|node| node.expiry(node.items.back()?)).min()
    }

    /// Removes the items that have expired at `now` from the disk.
    pub(super) async fn remove_expired(
        &mut self,
        store: &NodeStore<'_>,
        now: u64,
    ) -> Result<(), ChangeError> {
        let mut expired: Vec<(String, Vec<String>)> = Vec::new();
        for (name, node) in &self.nodes {
            let ids: Vec<String> = node.expired(now).map(|item| item.id.clone()).collect();
            if !ids.is_empty() {
                expired.push((name.clone(), ids));
            }
        }
        for (node, removed) in expired {
            self.write(store, NodeWrite { node: &node, new_options: None, item: None, removed })
                .await?;
        }
        Ok(())
    }

    /// Writes to the disk, and then to the index. If the write fails halfway, or if anything else
    /// writes too, the account's write counter differs afterwards, and the index is read again.
    pub(super) async fn write(
        &mut self,
        store: &NodeStore<'_>,
        NodeWrite { node, new_options, item, removed }: NodeWrite<'_>,
    ) -> Result<(), ChangeError> {
        let mut rows = Vec::new();
        rows.extend(new_options.map(|options| store.put_node(node, options)));
        rows.extend(item.as_ref().map(|(id, item)| store.put_item(node, id, item)));
        let writes = rows.len() + removed.len();
        store.apply_changes(rows, node, &removed).await?;
        self.write_count += writes as u64;
        let items = self.nodes.entry(node.to_owned()).or_default();
        if let Some(options) = new_options {
            items.item_micros = options.item_micros();
        }
        let replaced = item.as_ref().map(|(id, _)| *id);
        items.remove(&removed.iter().map(String::as_str).chain(replaced).collect());
        if let Some((id, item)) = item {
            let bytes = store.item_bytes(node, id, &item.payload);
            items.add_latest(ItemEntry {
                id: id.to_owned(),
                time: item.time,
                bytes,
                publisher: item.publisher.map(|publisher| publisher.jid),
            });
        }
        Ok(())
    }
}

impl NodeItems {
    fn add_latest(&mut self, item: ItemEntry) {
        self.bytes += item.bytes;
        self.id_bytes += item.id.len();
        self.items.push_front(item);
    }

    fn remove(&mut self, ids: &HashSet<&str>) {
        // a few comparisons cost less than hashing each id, which can have 3 KiB
        let is_removed = |id: &str| match ids.len() {
            ..=2 => ids.iter().any(|removed| *removed == id),
            _ => ids.contains(id),
        };
        self.items.retain(|item| !is_removed(&item.id));
        self.bytes = self.items.iter().map(|item| item.bytes).sum();
        self.id_bytes = self.items.iter().map(|item| item.id.len()).sum();
    }

    fn expiry(&self, item: &ItemEntry) -> Option<u64> {
        let by_age = self.item_micros.map(|lifetime| item.time.saturating_add(lifetime));
        let by_lapse = self.lapse.filter(|lapse| item.time < lapse.before).map(|lapse| lapse.at);
        by_age.into_iter().chain(by_lapse).min()
    }

    /// The items that have expired at `now`, the oldest first.
    fn expired(&self, now: u64) -> impl Iterator<Item = &ItemEntry> {
        self.items
            .iter()
            .rev()
            .take_while(move |item| self.expiry(item).is_some_and(|at| at <= now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks which items of node `n` are removed when the item `id` is published, and the total
    /// size of the items that remain. `existing`: the stored items as `node/id`, the latest first.
    #[track_caller]
    fn check(existing: &str, id: &str, items_max: usize, expected: (&str, usize)) {
        let mut index = ItemIndex::default();
        for (time, item) in (0..).zip(existing.split_whitespace().rev()) {
            let (node, id) = item.split_once('/').expect("node/id");
            let entry = ItemEntry { id: id.into(), time, bytes: 10, publisher: None };
            index.nodes.entry(node.into()).or_default().add_latest(entry);
        }
        let (removed, freed) = index.surplus("n", id, items_max);
        assert_eq!((removed.join(" ").as_str(), index.bytes() - freed), expected, "{existing}");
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
}
