//! Records when each account was last used: by a login, by a session with or without presence, or by an
//! application. A purge, which deletes unused accounts, relies on this record. Contacts are never shown this
//! record, only the account's `last_activity`.
//!
//! A node notes each use in its memory. It stores the use at once only if the stored time is old, so a busy
//! account costs a few writes a day. A purge asks all nodes for the uses that are not stored yet.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::{DashMap, DashSet};
use jabiru_accounts::accounts::AccountStore;
use jabiru_accounts::guests::is_guest;
use jabiru_accounts::last_activity::LAST_ACTIVITY;
use jabiru_cluster::services::{Codec, Service};
use jabiru_store::DurableTables;
use jabiru_store::change::ChangeError;
use jabiru_store::copies::absent_nodes;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{GlobalTable, OwnerTable};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::debug;
use jabiru_util::task::TaskSet;
use jabiru_util::unix_time::micros;
use jabiru_xmpp::jid::BareJid;

use crate::sessions::SessionRegistry;

/// The time of each account's last use, such as a login. Times in this file are milliseconds since 1970.
pub(super) const USES: OwnerTable<(), u64> = OwnerTable::of_accounts(96, "last uses");

/// Since when all nodes record the uses of accounts. Backups leave this row out: a restored backup lacks the
/// later uses, so active accounts would seem unused.
pub(super) const RECORDED_SINCE: GlobalTable<(), u64> =
    GlobalTable::global(139, "start of the record of uses").with_backup(BackupPolicy::Excluded);

/// Asks a node when it started, and when an account was last used there (0 if it has no time in memory).
const UNSTORED: Service<String, (u64, u64)> =
    Service::new(220, "last use of an account", Codec::TEXT, Codec::POSTCARD);

// Unmeasured defaults.

/// An account's time of last use is stored at once only if the stored time is at least this old, and
/// otherwise at this interval. So after a node has ended, a stored time can be too early by at most twice
/// this value.
const PRECISION_MILLIS: u64 = 6 * 3_600_000;
/// Interval between checks for accounts that were newly used.
const TICK: Duration = Duration::from_secs(1);
/// How long a node runs before it writes [`RECORDED_SINCE`]. A node that has not met the other nodes yet
/// might otherwise overwrite an earlier time that one of them has written.
const SETTLING_TIME: Duration = Duration::from_secs(600);
/// If more accounts than this have an unstored time of last use, each new time is stored at once.
const UNSTORED_MAX: usize = 100_000;
/// Maximum number of accounts whose times of last use are written to the store in parallel.
const PARALLEL_MAX: usize = 32;

/// Records when each account was last used, so that unused accounts can be deleted.
#[derive(Debug)]
pub struct AccountUses {
    durable: Arc<DurableTables>,
    /// For each account, the time of its last use at this node. An entry is removed once it is stored.
    unstored: DashMap<String, u64>,
    /// The accounts in `unstored` that were used since the last tick.
    fresh: DashSet<String>,
    /// When this node began to record the uses of accounts.
    started: Instant,
}

impl AccountUses {
    /// Begins to answer other nodes' queries for unstored uses. The caller must then start [`Self::run`].
    pub fn new(durable: Arc<DurableTables>) -> Arc<Self> {
        let started = Instant::now();
        let uses =
            Arc::new(Self { durable, unstored: DashMap::new(), fresh: DashSet::new(), started });
        uses.durable.cluster().serve_now(UNSTORED, &uses, move |uses, account| {
            (uses.time_of(started), uses.in_memory(&account))
        });
        uses
    }

    /// Notes that the account with this bare address is being used. Domains and guests have no record.
    pub fn note(&self, account: &str) {
        if account.contains('@') && !is_guest(account) {
            self.unstored.insert(account.to_owned(), self.durable.cluster_time_millis());
            self.fresh.insert(account.to_owned());
        }
    }

    /// Returns the time of the account's last use that this node knows of, in milliseconds since 1970. The
    /// caller must have loaded the account's rows from the store.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn last_known(&self, account: &str) -> Result<Option<u64>, StoreError> {
        let noted = Some(self.in_memory(account)).filter(|time| *time > 0);
        Ok(noted.max(self.stored(account)?))
    }

    /// Returns the time since which the uses of accounts have been recorded, in milliseconds since 1970.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn recorded_since(&self) -> Result<u64, StoreError> {
        let stored = self.durable.global().get(&RECORDED_SINCE, &())?;
        Ok(stored.unwrap_or_else(|| self.time_of(self.started)))
    }

    /// Whether the account was certainly not used at or after `cutoff`, in milliseconds since 1970. The
    /// caller must check separately that the account has no session.
    ///
    /// # Errors
    /// [`StoreError`], also if a node cannot be asked.
    pub async fn is_unused_since(&self, account: &str, cutoff: u64) -> Result<bool, StoreError> {
        let cluster = self.durable.cluster();
        let unknown = |node: String| StoreError {
            place: account.into(),
            reason: format!("it may be in use at the node {node}, which is away").into(),
        };
        if let Some(name) = absent_nodes(cluster).first() {
            return Err(unknown(name.to_string()));
        }
        let mut last = self.recorded_since()?;
        let mut last_start = 0;
        for (node, answer) in cluster.call_all(UNSTORED, &account.to_owned()).await {
            let (started, noted) = answer.map_err(|_| unknown(node.name.to_string()))?;
            last = last.max(noted);
            last_start = last_start.max(started);
        }
        // nodes do not report the uses that they have stored, and this node may still be writing those
        self.durable.flush().await;
        let stored = self.stored_or_created(account).await?;
        let forgotten = stored.saturating_add(2 * PRECISION_MILLIS).min(last_start);
        Ok(last.max(stored).max(forgotten) < cutoff)
    }

    /// Writes the accounts' times of last use to the store, in a loop that runs as long as the server.
    pub async fn run(self: Arc<Self>, accounts: Arc<AccountStore>, sessions: Arc<SessionRegistry>) {
        let mut swept = Instant::now();
        loop {
            aligned_sleep(TICK).await;
            if let Err(error) = self.update_start().await {
                debug!(%error, "cannot store since when uses of accounts are recorded");
            }
            let is_sweep = swept.elapsed() >= Duration::from_millis(PRECISION_MILLIS);
            if is_sweep {
                swept = Instant::now();
                for session in sessions.all_local() {
                    self.note(session.jid.bare().as_str());
                }
                for entry in &self.unstored {
                    self.fresh.insert(entry.key().clone());
                }
            }
            if !self.fresh.is_empty() {
                self.store_fresh(&accounts, is_sweep || self.unstored.len() > UNSTORED_MAX).await;
            }
        }
    }

    async fn store_fresh(self: &Arc<Self>, accounts: &Arc<AccountStore>, is_forced: bool) {
        let names = Vec::from_iter(self.fresh.iter().map(|name| name.clone()));
        for batch in names.chunks(PARALLEL_MAX) {
            let mut writes = TaskSet::new();
            for name in batch.iter().filter_map(|name| self.fresh.remove(name)) {
                let uses = Arc::clone(self);
                let accounts = Arc::clone(accounts);
                writes.spawn(async move {
                    let stored = uses.store(&accounts, &name, is_forced).await;
                    stored.inspect_err(|_| _ = uses.fresh.insert(name))
                });
            }
            if let Some(error) = writes.join_all().await.into_iter().find_map(Result::err) {
                return debug!(%error, "cannot store when an account was used; trying again");
            }
        }
    }

    async fn store(
        &self,
        accounts: &AccountStore,
        account: &str,
        is_forced: bool,
    ) -> Result<(), ChangeError> {
        let noted = self.in_memory(account);
        let stored = self.stored_or_created(account).await?;
        // compare whole seconds, because the stored last activity has no finer resolution
        if noted / 1_000 > stored / 1_000
            && let Ok(jid) = BareJid::parse(account)
            && accounts.exists(&jid)?
        {
            if !is_forced && noted - stored < PRECISION_MILLIS {
                return Ok(());
            }
            self.durable.change([USES.put(account, &(), &noted)]).await?;
        }
        self.unstored.remove_if(account, |_, time| *time == noted);
        Ok(())
    }

    /// Writes [`RECORDED_SINCE`], unless it exists.
    async fn update_start(&self) -> Result<(), ChangeError> {
        if self.started.elapsed() < SETTLING_TIME
            || !self.durable.has_caught_up()
            || self.durable.global().get(&RECORDED_SINCE, &())?.is_some()
        {
            return Ok(());
        }
        // this node's clock may be ahead, and a future time would delay the purge, so cap the time
        let time = self.time_of(self.started).min(self.durable.deletion_time_millis());
        self.durable.change([RECORDED_SINCE.put(&(), &time)]).await.map(drop)
    }

    fn in_memory(&self, account: &str) -> u64 {
        self.unstored.get(account).map_or(0, |time| *time)
    }

    fn stored(&self, account: &str) -> Result<Option<u64>, StoreError> {
        let rows = self.durable.loaded(account)?;
        let online = rows.get(&LAST_ACTIVITY, &())?.map(|last| micros(last.when()) / 1_000);
        Ok(online.max(rows.get(&USES, &())?))
    }

    /// Returns the time of the account's last stored use, but no earlier than its creation. This matters for
    /// an imported account, whose last activity is from before the import, and can be out of date.
    async fn stored_or_created(&self, account: &str) -> Result<u64, StoreError> {
        let incarnation = self.durable.load(account).await?.incarnation()?;
        let created = incarnation.map(|incarnation| incarnation.created_millis());
        Ok(created.max(self.stored(account)?).unwrap_or(0))
    }

    fn time_of(&self, moment: Instant) -> u64 {
        let elapsed = u64::try_from(moment.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.durable.cluster_time_millis().saturating_sub(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn uses_keep_their_stored_format() {
        assert!(USES.remove("a@b", &()).stored_key().starts_with(b"\x60a@b"));
        assert_eq!(RECORDED_SINCE.remove(&()).stored_key()[0], 139);
        assert_eq!(300_u64.to_row(), [0xac, 2][..]);
    }

    #[test]
    fn unstored_uses_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "last use");
        wire_format.check_encoding(
            "topic, request and answer",
            &UNSTORED.sample(&"a@b".to_owned(), &(1, 300)),
        );
        wire_format.finish();
    }
}
