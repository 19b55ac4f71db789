//! Finds the latest item of an account's node, which each contact gets at each login, without
//! reading the node's other items each time.

use jabiru_accounts::row_cache::AccountRowCache;
use jabiru_store::engine::StoreError;

use crate::item_index::ItemIndexes;
use crate::options::NodeOptions;
use crate::store::{Item, NodeStore};

/// Twice the number of nodes in the cache. Beyond it, unused ones are dropped. Unmeasured default.
const CACHED_MAX: usize = 20_000;

/// The id of the latest item of each node. The index of an account covers all its nodes and stays
/// current only at the home node, so it is not read just for this.
#[derive(Debug)]
pub(super) struct LatestItems(AccountRowCache<String>);

impl Default for LatestItems {
    fn default() -> Self {
        Self(AccountRowCache::new(CACHED_MAX))
    }
}

impl LatestItems {
    pub(super) fn read(
        &self,
        indexes: &ItemIndexes,
        store: &NodeStore<'_>,
        (node, options): (&str, &NodeOptions),
    ) -> Result<Option<(String, Item)>, StoreError> {
        if options.items_max == Some(1) {
            return Ok(store.items(node)?.into_iter().next());
        }
        let writes = store.write_count()?;
        let find = || -> Result<Vec<String>, StoreError> {
            if let Some(id) = indexes.latest_id(store.owner, writes, node) {
                return Ok(vec![id]);
            }
            let all = store.stored_items(node)?;
            Ok(all.into_iter().take(1).map(|(id, _)| id).collect())
        };
        let ids = self.0.get(&format!("{}\0{node}", store.owner), writes, find)?;
        let Some(id) = ids.first() else { return Ok(None) };
        // if the latest has expired, all have
        Ok(store.item(node, id)?.map(|item| (id.clone(), item)))
    }
}
