//! Tracks accounts that were imported from other servers and have only SCRAM-SHA-1 keys. Each such
//! account is marked by a row in the table `Settings`. When its user changes the password, the
//! account also gets SCRAM-SHA-256 keys.
//!
//! The server must offer its SASL mechanisms before it knows which account a client will use. So as
//! long as a domain has a marked account, SCRAM-SHA-256 is not offered to any client of that
//! domain.

use std::sync::Arc;
use std::time::Duration;

use jabiru_sasl::hash::HashFunction;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::value_cache::ValueCache;
use jabiru_store::{DurableTables, Table, key_of};
use jabiru_util::{debug, info};
use jabiru_xmpp::jid::{BareJid, Domain};

use crate::accounts::AccountStore;

/// Key prefix of the marks. A mark is a row which says that an account has only SCRAM-SHA-1 keys.
/// Its key consists of this prefix, the domain and the account.
const NAME: &str = "accounts without SCRAM-SHA-256";

/// Interval at which accounts with only SCRAM-SHA-1 keys are checked for new passwords. This is an
/// unmeasured default.
const LOOK_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum number of rows that are read from the store at a time.
const BATCH_ROWS_MAX: usize = 256;

/// Finds the domains that have accounts with SCRAM-SHA-1 keys only, and caches the result.
#[derive(Debug)]
pub struct Sha1Accounts {
    durable: Arc<DurableTables>,
    accounts: Arc<AccountStore>,
    /// The domains of this server.
    domains: Vec<Domain>,
    /// The result of [`Self::domains`].
    cache: ValueCache<Arc<[Domain]>>,
}

impl Sha1Accounts {
    /// Creates the tracker. `domains` are all domains of this server. Nothing is read from the
    /// store until [`Self::domains`] is called.
    pub fn new(
        durable: Arc<DurableTables>,
        accounts: Arc<AccountStore>,
        domains: Vec<Domain>,
    ) -> Self {
        Self { durable, accounts, domains, cache: ValueCache::default() }
    }

    /// Returns a change to the durable tables that marks `account` as having only SCRAM-SHA-1 keys.
    pub fn mark_change(account: &BareJid) -> DurableChange {
        let rest = [account.domain().as_bytes(), &[0], account.as_str().as_bytes()].concat();
        DurableChange::put(Table::Settings, key_of(NAME, &rest), "")
    }

    /// The domains that have accounts with SCRAM-SHA-1 keys only. If the durable tables cannot be
    /// read, the result of the last successful reading is returned.
    pub fn domains(&self) -> Arc<[Domain]> {
        let changes = self.durable.write_count_of_owner(Table::Settings, NAME);
        self.cache.get_or_read(changes, || self.find_domains())
    }

    fn find_domains(&self) -> Result<Arc<[Domain]>, StoreError> {
        let mut found = Vec::new();
        for domain in &self.domains {
            if self.has_accounts(domain)? {
                found.push(domain.clone());
            }
        }
        Ok(found.into())
    }

    fn has_accounts(&self, domain: &Domain) -> Result<bool, StoreError> {
        let owner = [NAME, domain.as_str()].join("\0");
        let mut from = Some(Vec::new());
        while let Some(start) = from {
            let (rows, next) =
                self.durable.scan_owner(Table::Settings, &owner, &start, BATCH_ROWS_MAX)?;
            if !rows.is_empty() {
                return Ok(true);
            }
            from = next;
        }
        Ok(false)
    }

    /// Periodically removes the marks (see [`Self::mark_change`]) of accounts that have a new
    /// password or no longer exist. Never returns.
    pub async fn run_cleanup(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            if let Err(error) = self.remove_renewed().await {
                debug!(%error, "cannot check accounts that have only SCRAM-SHA-1 keys");
            }
        }
    }

    /// Removes the marks of accounts that have got SCRAM-SHA-256 keys or no longer exist.
    ///
    /// Only an account's home node removes its mark, so no two nodes remove the same row.
    async fn remove_renewed(&self) -> Result<(), ChangeError> {
        let cluster = self.durable.cluster();
        let mut from = Vec::new();
        loop {
            let (rows, next) =
                self.durable.scan_owner(Table::Settings, NAME, &from, BATCH_ROWS_MAX)?;
            let mut removals = Vec::new();
            for (rest, _) in rows {
                let account = rest.rsplit(|byte| *byte == 0).next().unwrap_or_default();
                let is_home = cluster.members().home_node(account) == cluster.me().id;
                if is_home && !self.has_only_sha1(account)? {
                    removals.push(DurableChange::remove(Table::Settings, key_of(NAME, &rest)));
                }
            }
            if !removals.is_empty() {
                info!(accounts = removals.len(), "accounts now have SCRAM-SHA-256 keys");
                self.durable.change(removals).await?;
            }
            match next {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
    }

    fn has_only_sha1(&self, account: &[u8]) -> Result<bool, StoreError> {
        let account = std::str::from_utf8(account).ok().and_then(|text| BareJid::parse(text).ok());
        let Some(account) = account else { return Ok(false) };
        let credentials = self.accounts.credentials(&account)?;
        Ok(credentials.is_some_and(|credentials| credentials.keys(HashFunction::Sha256).is_none()))
    }
}
