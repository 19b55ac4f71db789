//! Blocks that operators set with a command. A block applies to another server, to an account on
//! another server, or to a client's IP address or network. `s2s/manager` enforces the blocks of
//! servers.
//!
//! Each block is stored as a row in a replicated table. One node, the row's home node, is
//! responsible for changing it.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jabiru_net::network::Network;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_store::engine::StoreError;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::{BareJid, Domain, Jid};
use parking_lot::{Mutex, RwLock};

use crate::abuse::AbuseRefusal;
use crate::abuse::block_table::{BlockRow, BlockRows as Rows, BlockTable};

/// Maximum number of blocked accounts and networks. Attempts to block more are refused. Note that
/// each new connection is checked against every blocked network. This is an unmeasured default.
const BLOCKS_MAX: usize = 10_000;

/// What an operator can block.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockTarget {
    /// Another server.
    Server(Domain),
    /// An account on another server.
    Account(BareJid),
    /// An IP address or a network from which clients connect.
    Network(Network),
}

/// The text is neither a domain, an account, an IP address nor a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a domain, an account (user@domain), an IP address or a network like 192.0.2.0/24"
)]
pub struct InvalidBlockTarget;

/// Why a target was not blocked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// `BLOCKS_MAX` accounts and networks are already blocked.
    #[error("{BLOCKS_MAX} accounts and addresses are blocked: unblock some")]
    Full,
    /// The cluster could not store the new block.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// The stored blocks of servers, accounts and networks.
#[derive(Debug)]
pub struct OperatorBlocks {
    /// Blocked servers.
    pub servers: Arc<BlockTable>,
    others: BlockTable,
    /// The rows from which `index` was last built. If the stored rows differ from these, `index` is
    /// out of date.
    indexed_rows: Mutex<Arc<Rows>>,
    index: RwLock<BlockIndex>,
    /// Whether any account or network is blocked. If not, checks skip `index` and avoid taking its
    /// lock.
    has_any: AtomicBool,
    /// Whether both tables have been read once. Until then, all accounts and addresses are refused.
    is_known: AtomicBool,
}

/// In-memory index of the blocked accounts and networks, which is searched for each stanza and each
/// connection. Each entry holds the time at which the block expires, in seconds since 1970, or
/// `None` if it never does.
#[derive(Debug, Default)]
struct BlockIndex {
    accounts: HashMap<Box<str>, Option<u64>>,
    networks: Vec<(Network, Option<u64>)>,
}

impl FromStr for BlockTarget {
    type Err = InvalidBlockTarget;

    fn from_str(text: &str) -> Result<Self, InvalidBlockTarget> {
        if let Ok(network) = text.parse::<Network>() {
            return Ok(Self::Network(network.to_client_network()));
        }
        let jid = BareJid::parse(text).map_err(|_| InvalidBlockTarget)?;
        match jid.local() {
            Some(_) => Ok(Self::Account(jid)),
            None => Domain::parse(jid.as_str()).map(Self::Server).map_err(|_| InvalidBlockTarget),
        }
    }
}

impl fmt::Display for BlockTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(domain) => domain.fmt(f),
            Self::Account(account) => account.fmt(f),
            Self::Network(network) => network.fmt(f),
        }
    }
}

impl BlockIndex {
    fn from_rows(rows: &Rows) -> Self {
        let mut index = Self::default();
        for (address, BlockRow { until, .. }) in rows {
            match address.parse() {
                Ok(BlockTarget::Network(network)) => index.networks.push((network, *until)),
                Ok(BlockTarget::Account(account)) => {
                    index.accounts.insert(account.as_str().into(), *until);
                }
                // a newer version, which can block other things, has written this row
                Ok(BlockTarget::Server(_)) | Err(InvalidBlockTarget) => {}
            }
        }
        index
    }

    fn is_empty(&self) -> bool {
        self.accounts.is_empty() && self.networks.is_empty()
    }
}

fn is_in_force(until: Option<u64>) -> bool {
    until.is_none_or(|until| now_seconds() < until)
}

impl OperatorBlocks {
    /// Creates the table of blocks, and reads those that are stored.
    pub fn new(durable: &Arc<DurableTables>) -> Self {
        let blocks = Self {
            servers: Arc::new(BlockTable::servers(Arc::clone(durable))),
            others: BlockTable::addresses(Arc::clone(durable)),
            indexed_rows: Mutex::default(),
            index: RwLock::default(),
            has_any: AtomicBool::new(false),
            is_known: AtomicBool::new(false),
        };
        blocks.refresh();
        blocks
    }

    /// Why no stanzas are exchanged with an account on another server, if that is so.
    pub(super) fn refusal(&self, jid: &Jid) -> Option<AbuseRefusal> {
        match self.is_known() {
            true => self.has_account(jid).then_some(AbuseRefusal::Blocked),
            false => Some(AbuseRefusal::Unreadable),
        }
    }

    /// Whether the blocks have been read. If not, tries it again first.
    fn is_known(&self) -> bool {
        if !self.is_known.load(Ordering::Acquire) {
            self.refresh();
        }
        self.is_known.load(Ordering::Acquire)
    }

    fn has_account(&self, jid: &Jid) -> bool {
        self.has_any.load(Ordering::Acquire) && {
            let index = self.index.read();
            index.accounts.get(jid.bare_str()).is_some_and(|until| is_in_force(*until))
        }
    }

    /// Whether the address of a client is blocked.
    pub fn has_address(&self, address: IpAddr) -> bool {
        if !self.is_known() {
            return true;
        }
        self.has_any.load(Ordering::Acquire) && {
            let index = self.index.read();
            index
                .networks
                .iter()
                .any(|(network, until)| network.contains(address) && is_in_force(*until))
        }
    }

    /// Rebuilds the search index of blocked accounts and networks if this or another node has
    /// changed a block. Called every second.
    pub(super) fn refresh(&self) {
        let mut indexed_rows = self.indexed_rows.lock();
        let Some(rows) = self.others.last_read() else { return };
        if *indexed_rows != rows {
            let index = BlockIndex::from_rows(&rows);
            let has_any = !index.is_empty();
            *self.index.write() = index;
            self.has_any.store(has_any, Ordering::Release);
            *indexed_rows = rows;
        }
        self.is_known.store(self.servers.last_read().is_some(), Ordering::Release);
    }

    /// Returns the blocked accounts and networks as of the last [`Self::refresh`]. The maintenance
    /// task uses the result to notice when it must close the sessions of newly blocked clients.
    pub(super) fn rows(&self) -> Arc<Rows> {
        Arc::clone(&self.indexed_rows.lock())
    }

    /// All blocks that have not expired, each with its target and its stored row: servers first,
    /// then accounts, then networks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn all(&self) -> Result<Vec<(BlockTarget, BlockRow)>, StoreError> {
        let (servers, others) = (self.servers.current()?, self.others.current()?);
        let target = |(address, block): (&String, &BlockRow)| {
            Some((address.parse().ok()?, block.clone()))
                .filter(|(_, block)| block.is_in_force(now_seconds()))
        };
        // a blocked domain may look like an IP address, so its text does not tell the kind of block
        let servers = servers.iter().filter_map(|(domain, block)| {
            Some((BlockTarget::Server(Domain::parse(domain).ok()?), block.clone()))
        });
        let servers = servers.filter(|(_, block)| block.is_in_force(now_seconds()));
        let mut others: Vec<(BlockTarget, BlockRow)> = others.iter().filter_map(target).collect();
        others.compact_sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(servers.chain(others).collect())
    }

    /// Blocks a target for `duration`, or until an operator unblocks it if `duration` is `None`.
    ///
    /// # Errors
    /// [`BlockError`].
    pub async fn block(
        &self,
        target: &BlockTarget,
        reason: String,
        duration: Option<Duration>,
    ) -> Result<ChangeConfirmation, BlockError> {
        if let BlockTarget::Server(domain) = target {
            return Ok(self.servers.block(domain.as_str(), reason, duration).await?);
        }
        let key = target.to_string();
        if self.others.all().len() >= BLOCKS_MAX && !self.others.is_blocked(&key) {
            return Err(BlockError::Full);
        }
        let confirmation = self.others.block(&key, reason, duration).await?;
        self.refresh();
        Ok(confirmation)
    }

    /// Unblocks a target.
    ///
    /// # Errors
    /// [`ChangeError`]; `Missing` if the target was not blocked.
    pub async fn unblock(&self, target: &BlockTarget) -> Result<ChangeConfirmation, ChangeError> {
        if let BlockTarget::Server(domain) = target {
            return self.servers.unblock(domain.as_str()).await;
        }
        let confirmation = self.others.unblock(&target.to_string()).await?;
        self.refresh();
        Ok(confirmation)
    }

    /// Removes the rows of expired blocks of which this node is the home node.
    pub(super) async fn remove_expired(&self) {
        for table in [&*self.servers, &self.others].into_iter().filter(|one| one.is_home_node()) {
            // a failed removal is tried again a second later
            let _ = table.remove_expired(now_seconds()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_target_is_parsed_by_kind() {
        let check = |text: &str, expected: &str| {
            let kind = match text.parse() {
                Ok(target @ BlockTarget::Server(_)) => format!("server {target}"),
                Ok(target @ BlockTarget::Account(_)) => format!("account {target}"),
                Ok(target @ BlockTarget::Network(_)) => format!("network {target}"),
                Err(InvalidBlockTarget) => "none".to_owned(),
            };
            assert_eq!(kind, expected, "{text}");
        };
        check("Spam.example", "server spam.example");
        check("A@spam.example", "account a@spam.example");
        check("192.0.2.7", "network 192.0.2.7");
        check("192.0.2.7/24", "network 192.0.2.0/24");
        check("2001:db8::1", "network 2001:db8::/64");
        for text in ["", "@", "a@b/c", "192.0.2.0/33", "*"] {
            check(text, "none");
        }
    }

    #[test]
    fn expired_blocks_are_not_in_force() {
        let block = |until| BlockRow { reason: String::new(), since: 0, until };
        let rows = [
            ("a@spam.example", None),
            ("b@spam.example", Some(1)),
            ("192.0.2.0/24", None),
            ("something new", None),
        ];
        let rows = rows.map(|(address, until)| (address.to_owned(), block(until)));
        let index = BlockIndex::from_rows(&rows.into());
        assert_eq!((index.accounts.len(), index.networks.len()), (2, 1));
        assert!(
            is_in_force(index.accounts["a@spam.example"])
                && !is_in_force(index.accounts["b@spam.example"])
        );
        assert!(index.networks[0].0.contains("192.0.2.7".parse().expect("an address")));
    }
}
