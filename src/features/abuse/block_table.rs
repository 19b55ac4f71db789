//! Stores the blocks that operators set with a command or through the API. A block applies to a
//! server, to an account on another server, or to a network from which clients connect. Servers
//! that are blocked in the configuration (`[s2s_manager] block`) are not stored here.
//! `features/abuse/blocks` enforces the blocks of accounts and networks, and removes expired
//! blocks.
//!
//! Each block is a row in the settings table, which is on the disk of every node. Blocks therefore
//! apply on all nodes and survive restarts. Nodes that run a version without this feature keep the
//! rows, but do not enforce the blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::GlobalTable;
use jabiru_store::table::value_cache::ValueCache;
use jabiru_util::unix_time::now_seconds;
use serde::{Deserialize, Serialize};

/// The blocked servers, by domain.
pub(super) const SERVERS: GlobalTable<str, Bytes> =
    GlobalTable::global(35, "blocked servers").stored_at(Place::settings("blocked servers"));

/// The blocked accounts and networks, by address.
pub(super) const ADDRESSES: GlobalTable<str, Bytes> =
    GlobalTable::global(36, "blocked accounts and networks")
        .stored_at(Place::settings("blocked addresses"));

/// The stored row for one blocked server, account or network. New fields may only be added at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRow {
    /// Reason that the operator has given; may be empty.
    pub reason: String,
    /// When the operator set the block, in seconds since 1970.
    pub since: u64,
    /// When the block expires, in seconds since 1970, or `None` if it never does.
    ///
    /// `encode` appends this field by hand after the others. Rows from older versions of the server
    /// lack it, and postcard cannot decode a struct with a missing field.
    #[serde(skip)]
    pub until: Option<u64>,
}

/// A handle for reading and changing stored blocks of one kind. One handle covers the blocked
/// servers, and another covers the blocked accounts and networks.
#[derive(Debug)]
pub struct BlockTable {
    durable: Arc<DurableTables>,
    table: &'static GlobalTable<str, Bytes>,
    /// Holds `None` until the table has been read once.
    cache: ValueCache<Option<Arc<BlockRows>>>,
}

/// The stored blocks, keyed by the blocked server, account or network. Expired blocks are included
/// until they are removed.
pub type BlockRows = BTreeMap<String, BlockRow>;

impl BlockTable {
    /// Creates a handle to the stored blocks of servers. Each block is identified by the server's
    /// domain.
    pub fn servers(durable: Arc<DurableTables>) -> Self {
        Self { durable, table: &SERVERS, cache: ValueCache::default() }
    }

    /// Creates a handle to the stored blocks of accounts and networks. Each block is identified by
    /// the account's JID or by the network's IP address range.
    pub fn addresses(durable: Arc<DurableTables>) -> Self {
        Self { durable, table: &ADDRESSES, cache: ValueCache::default() }
    }

    /// Whether the server, account or network that `address` names is blocked. Until the table has
    /// been read once, all count as blocked.
    pub fn is_blocked(&self, address: &str) -> bool {
        let is_in_force = |block: &BlockRow| block.is_in_force(now_seconds());
        self.last_read().is_none_or(|rows| rows.get(address).is_some_and(is_in_force))
    }

    /// Returns all blocks, including expired ones. If the table cannot be read, returns the result
    /// of the last successful read.
    pub fn all(&self) -> Arc<BlockRows> {
        self.last_read().unwrap_or_default()
    }

    /// Like [`Self::all`]; `None` if no read has succeeded yet.
    pub(super) fn last_read(&self) -> Option<Arc<BlockRows>> {
        self.cache.get_or_last(self.durable.global().write_count(self.table), || self.read())
    }

    /// Like [`Self::all`], for a list that must be current.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn current(&self) -> Result<Arc<BlockRows>, StoreError> {
        let changes = self.durable.global().write_count(self.table);
        Ok(self.cache.get(changes, || self.read())?.unwrap_or_default())
    }

    fn read(&self) -> Result<Option<Arc<BlockRows>>, StoreError> {
        let rows = self.durable.global().all(self.table)?.into_iter();
        let rows = rows.filter_map(|(address, row)| Some((address, BlockRow::decode(&row)?)));
        Ok(Some(Arc::new(rows.collect())))
    }

    /// Blocks the server, account or network that `address` names. The block lasts for `duration`.
    /// If `duration` is `None`, the block lasts until it is removed.
    ///
    /// # Errors
    ///
    /// [`ChangeError`], if the block cannot be stored.
    pub async fn block(
        &self,
        address: &str,
        reason: String,
        duration: Option<Duration>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let since = now_seconds();
        let until = duration.map(|duration| since.saturating_add(duration.as_secs()));
        let row = BlockRow { reason, since, until }.encode();
        self.durable.change([self.table.put(address, &row.into())]).await
    }

    /// Unblocks the server, account or network that `address` names.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; `Missing` if it was not blocked.
    pub async fn unblock(&self, address: &str) -> Result<ChangeConfirmation, ChangeError> {
        if !self.is_blocked(address) {
            return Err(ChangeError::Missing);
        }
        self.durable.change([self.table.remove(address)]).await
    }

    /// Removes the blocks that have expired by `now`, which is in seconds since 1970. One call
    /// removes at most `EXPIRED_BATCH_MAX` blocks.
    ///
    /// # Errors
    ///
    /// [`ChangeError`], if the rows cannot be removed, or if another node changes one of them at
    /// the same time.
    pub async fn remove_expired(&self, now: u64) -> Result<(), ChangeError> {
        let now = now.min(self.durable.deletion_time_seconds());
        let blocks = self.all();
        let expired = blocks.iter().filter(|(_, block)| !block.is_in_force(now));
        // the change fails on a conflict, so that it cannot remove a block that an operator has
        // just renewed on another node
        let remove = |address: &String| self.table.remove(address).fail_on_conflict();
        let changes: Vec<DurableChange> =
            expired.take(EXPIRED_BATCH_MAX).map(|(address, _)| remove(address)).collect();
        match changes.is_empty() {
            true => Ok(()),
            false => self.durable.change(changes).await.map(drop),
        }
    }

    /// Whether this node is the home node of the blocks in this `BlockTable`, in its own view of
    /// the cluster. All blocks of servers share one home node, and all blocks of accounts and
    /// networks share one.
    ///
    /// The home node removes a block as soon as it expires.
    pub fn is_home_node(&self) -> bool {
        self.durable.global().is_home_node(self.table)
    }
}

/// Maximum number of expired blocks that one call of [`BlockTable::remove_expired`] removes; the
/// next call removes further ones.
const EXPIRED_BATCH_MAX: usize = 256;

impl BlockRow {
    /// Whether the block still applies at `now`, in seconds since 1970.
    pub fn is_in_force(&self, now: u64) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let (block, rest): (Self, _) = postcard::take_from_bytes(row).ok()?;
        let until = postcard::take_from_bytes(rest).ok().map(|(until, _)| until);
        Some(Self { until, ..block })
    }

    fn encode(&self) -> Vec<u8> {
        const SERIALIZABLE: &str = "it has only fields that postcard knows";
        let mut row = postcard::to_vec(self).expect(SERIALIZABLE);
        if let Some(until) = self.until {
            row.extend(postcard::to_vec(&until).expect(SERIALIZABLE));
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn block_row_wire_format() {
        let mut wire_format = WireFormatTest::load("s2s_manager", "blocked");
        wire_format.check_encoding("a key", &SERVERS.remove("spam.example").stored_key()[1..]);
        let block = BlockRow { reason: "spam".into(), since: 1_790_000_000, until: None };
        wire_format.check_codec("a server", &block, BlockRow::encode, BlockRow::decode);
        let block = BlockRow { until: Some(1_790_007_200), ..block };
        wire_format.check_codec(
            "a server for two hours",
            &block,
            BlockRow::encode,
            BlockRow::decode,
        );
        wire_format.check_encoding(
            "a key of an address",
            &ADDRESSES.remove("192.0.2.0/24").stored_key()[1..],
        );
        wire_format.finish();
    }

    #[test]
    fn block_expires() {
        let block = BlockRow { reason: String::new(), since: 10, until: Some(20) };
        assert!(block.is_in_force(19) && !block.is_in_force(20));
        assert!(BlockRow { until: None, ..block }.is_in_force(u64::MAX));
    }
}
