//! Remembers which addresses outside its roster an account has written to. The spam rules do not
//! treat these addresses as strangers to the account.
//!
//! Each address is stored as a row in the database table `last`, under a key that begins with the
//! account. Older versions of the server do not understand these rows, but keep them in this table,
//! and delete them together with the account.

use std::hash::BuildHasher;
use std::sync::Arc;

use dashmap::DashSet;
use jabiru_accounts::guests::is_guest;
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_store::DurableTables;
use jabiru_store::budget::{Payer, Purpose};
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{BackupPolicy, Place};
use jabiru_store::table::OwnerTable;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::{BareJid, Jid};
use tokio::sync::mpsc;

/// When each account last wrote to an address, in seconds since 1970.
pub(super) const CONTACTED: OwnerTable<BareJid, u64> =
    OwnerTable::of_accounts(16, "contacted addresses")
        .stored_at(Place::shared(8, b"wrote "))
        .with_backup(BackupPolicy::RestoredAfterLoss("last activities"));

/// Maximum number of addresses that are stored for one account. At the limit, a new address
/// replaces the oldest one. This is an unmeasured default: a person rarely writes to so many
/// addresses outside the roster.
const ADDRESSES_PER_ACCOUNT_MAX: usize = 200;

/// Minimum time between two updates of a stored address's timestamp: 30 days.
///
/// When an account has too many addresses, the address with the oldest timestamp is removed. A new
/// message to an address therefore updates the timestamp. To save writes to the store, the update
/// is skipped if the timestamp is recent, or if the address is in `ContactedAddresses::cache`.
const RENEWAL_SECONDS: u64 = 30 * 86_400;

/// Maximum number of entries in `ContactedAddresses::cache`. Each entry stands for an account and
/// one address that it has written to. At the limit, the cache is cleared. A full cache takes an
/// estimated 5 MB.
const CACHED_PAIRS_MAX: usize = 200_000;

/// Capacity of the queue of (account, address) pairs that are waiting to be stored. If the queue is
/// full, a new pair is dropped. The pair is queued again the next time the account writes to the
/// address.
const QUEUED_PAIRS_MAX: usize = 1_024;

/// An account, and the address that it has written to.
type ContactedPair = (BareJid, BareJid);

/// Records the addresses that accounts write to.
#[derive(Debug)]
pub(super) struct ContactedAddresses {
    durable: Arc<DurableTables>,
    hasher: DefaultHashBuilder,
    cache: DashSet<u64, DefaultHashBuilder>,
    queue: mpsc::Sender<ContactedPair>,
}

impl ContactedAddresses {
    /// Creates a `ContactedAddresses` with an empty cache. Also returns the receiving end of a
    /// channel. The method `record` sends (account, address) pairs into this channel, and the
    /// caller must pass each pair to [`ContactedAddresses::store`].
    pub(super) fn new(durable: Arc<DurableTables>) -> (Self, mpsc::Receiver<ContactedPair>) {
        let (queue, pairs) = mpsc::channel(QUEUED_PAIRS_MAX);
        let (hasher, cache) = (DefaultHashBuilder::default(), DashSet::default());
        (Self { durable, hasher, cache, queue }, pairs)
    }

    /// Whether the cache shows that `account` has written to `other`. The cache is incomplete, so
    /// `false` only means "unknown". [`Self::has_contacted`] gives a definite answer, but it reads
    /// the store, which is too slow for every message.
    pub(super) fn is_cached(&self, account: &Jid, other: &Jid) -> bool {
        self.cache.contains(&self.cache_key(account, other))
    }

    /// Notes in the cache that `account` has written to `other`, and queues the pair to be stored.
    /// Does nothing if the queue is full.
    pub(super) fn record(&self, account: &Jid, other: &Jid) {
        if self.queue.try_send((account.bare(), other.bare())).is_ok() {
            if self.cache.len() >= CACHED_PAIRS_MAX {
                self.cache.clear();
            }
            self.cache.insert(self.cache_key(account, other));
        }
    }

    /// Whether `account` has written to `other`. Messages that the account has sent on other nodes
    /// count too.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn has_contacted(&self, account: &Jid, other: &Jid) -> Result<bool, StoreError> {
        let stored = || self.durable.loaded(account.bare_str())?.get(&CONTACTED, &other.bare());
        Ok(self.is_cached(account, other) || stored()?.is_some())
    }

    /// Empties the cache, after stored addresses were removed.
    pub(super) fn clear_cache(&self) {
        self.cache.clear();
    }

    fn cache_key(&self, account: &Jid, other: &Jid) -> u64 {
        self.hasher.hash_one((account.bare_str(), other.bare_str()))
    }

    /// Stores that an account has written to an address. If the account then has more than
    /// `ADDRESSES_PER_ACCOUNT_MAX` addresses, the oldest are removed. A failure is only logged.
    pub(super) async fn store(&self, (account, other): ContactedPair) {
        // for a guest, the cache of its session's node has to do
        if is_guest(account.as_str()) {
            return;
        }
        let payer = Payer::new(account.as_jid(), Purpose::Accounts);
        match Payer::scope(Some(payer), self.try_store(&account, &other)).await {
            // the budget has logged it, and this node's cache has the address
            Err(ChangeError::OverBudget) => {}
            Ok(()) => debug!(%account, "the account has written to an address outside its roster"),
            Err(error) => {
                warn!(%account, %error, "cannot store that an account has written to an address");
                // so that the next message to this address is recorded again
                self.cache.remove(&self.cache_key(&account.into(), &other.into()));
            }
        }
    }

    async fn try_store(&self, account: &BareJid, other: &BareJid) -> Result<(), ChangeError> {
        let (account, now) = (account.as_str(), now_seconds());
        let mut rows = self.durable.load(account).await?.all(&CONTACTED)?;
        if rows
            .iter()
            .any(|(jid, time)| jid == other && now.saturating_sub(*time) < RENEWAL_SECONDS)
        {
            return Ok(());
        }
        // this row is written again below, so it must not be among the oldest rows, which are
        // removed
        rows.retain(|(jid, _)| jid != other);
        let mut changes = vec![CONTACTED.put(account, other, &now)];
        // a guest of an earlier day has probably left, and its address is never used again
        let may_return = |jid: &BareJid, time: u64| !is_guest(jid.as_str()) || time + 86_400 > now;
        rows.compact_sort_by_key(|(jid, time)| (may_return(jid, *time), *time));
        let surplus = (rows.len() + 1).saturating_sub(ADDRESSES_PER_ACCOUNT_MAX);
        changes.extend(rows.iter().take(surplus).map(|(jid, _)| CONTACTED.remove(account, jid)));
        self.durable.change(changes).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn contacted_address_row_format() {
        let mut wire_format = WireFormatTest::load("abuse", "answered");
        let jid = |text| BareJid::parse(text).expect("an address");
        wire_format.check_encoding(
            "a key",
            &CONTACTED.remove("romeo@example.org", &jid("nurse@example.net")).stored_key()[1..],
        );
        let encode = |time: &u64| postcard::to_vec(time).expect("a number");
        wire_format
            .check_codec("a time", &1_790_000_000, encode, |row| postcard::from_bytes(row).ok());
        wire_format.finish();
    }
}
