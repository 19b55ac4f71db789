//! Removes accounts with all their data. An account is first marked as being removed, on all nodes. From then
//! on, it does not exist for users. Then its data is deleted, and the listeners clean up other data that
//! refers to it ([`AccountEndListener`]). The mark is deleted last, so that an interrupted removal can be
//! continued later.

pub(crate) mod announcement;
mod revoked_sessions;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jabiru_accounts::account_commands::AccountCommandError;
use jabiru_accounts::accounts::removed_names::RemovedName;
use jabiru_accounts::accounts::{ACCOUNTS, AccountStore};
use jabiru_session_manager::server_events::ServerEvent;
use jabiru_store::change::{
    CHANGE_BYTES_MAX, ChangeConfirmation, ChangeError, DurableChange, Precondition,
};
use jabiru_store::engine::StoreError;
use jabiru_store::index::{RECREATED, REMOVED};
use jabiru_store::log::record::RecordId;
use jabiru_store::nodes::node_registry::NodeRegistry;
use jabiru_store::reads::recent_deletions::{DeletionPass, RecentDeletions};
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_util::backoff::Backoff;
use jabiru_util::supervision::spawn;
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::BareJid;
use tokio::sync::Notify;

use self::announcement::ADDRESSES_MAX;
use crate::RouterRef;
use crate::account_end::{change_holders, search};
use crate::extension::{AccountEndListener, Effect, EndedAccounts, Modules};
use crate::im::subscriptions;

/// Maximum total size in bytes of the keys that are deleted in one transaction: half a transaction's limit.
/// Large batches save time, because each transaction waits for the other nodes.
const REMOVED_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;

/// Interval at which this node checks whether it has received the database rows of newly joined nodes.
const SYNC_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long [`AccountRemoval::complete_removals`] waits before it starts work, so that it can handle several
/// removals together. The pause grows with each failure. These are unmeasured defaults.
const BATCH_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How often this node looks for records of removed accounts' names that have expired, to delete them.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3_600);

/// Decides when the cleanup after removed accounts runs, and for which of them.
#[derive(Debug, Default)]
struct RemovalSchedule {
    /// Wakes [`AccountRemoval::complete_removals`].
    has_work: Notify,
    /// Whether nodes have joined that may have missed the removal of accounts.
    may_have_missed: AtomicBool,
    /// The time up to which all removals were announced to all nodes. Later checks skip these removals.
    announced: RecentDeletions,
    /// The time up to which all removed accounts are known to have left no data. Later checks skip them.
    emptied: RecentDeletions,
}

/// Removes accounts, and whatever they have left behind.
#[derive(Debug)]
pub struct AccountRemoval {
    router: RouterRef,
    modules: Arc<Modules>,
    /// The modules that clean up data which refers to a removed account. Set once, when the server starts.
    listeners: OnceLock<Vec<Arc<dyn AccountEndListener>>>,
    schedule: RemovalSchedule,
}

impl AccountRemoval {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            listeners: OnceLock::default(),
            schedule: RemovalSchedule::default(),
        })
    }

    /// Removes an account: informs its contacts, closes its sessions, deletes its data, and has other modules
    /// clean up. If that cleanup fails, the account stays marked as being removed until a retry succeeds.
    /// Call this only at the account's home node, by a job in the account queue.
    pub(crate) async fn remove_account(
        &self,
        account: &BareJid,
    ) -> Result<ChangeConfirmation, AccountCommandError> {
        let accounts = &self.modules.accounts;
        let marked = match accounts.begin_removal(account).await {
            // an external account has no row before its first login, but other data can already refer to it
            Err(ChangeError::Missing) if accounts.auth_service(account).is_some() => {
                self.announce_end(self.ending_now([account])?).await?;
                return Err(ChangeError::Missing.into());
            }
            marked => marked?,
        };
        self.empty_account(account).await?;
        match self.announce_end(self.ending_now([account])?).await {
            Ok(is_complete) => return self.delete_mark(account, is_complete).await,
            Err(error) => info!(%account, %error, "the removal of an account is completed later"),
        }
        self.schedule.has_work.notify_one();
        Ok(marked)
    }

    /// Has all modules clean up after these guests (anonymous logins), as if they were removed accounts.
    ///
    /// # Errors
    /// If the cleanup fails. The call can be repeated.
    pub async fn end_guests(&self, guests: &[&BareJid]) -> Result<(), ChangeError> {
        for guests in guests.chunks(ADDRESSES_MAX) {
            self.announce_end(self.ending_now(guests.iter().copied())?).await?;
        }
        Ok(())
    }

    /// Makes sure that nothing is left of a former account with this name, before a new account gets the
    /// name. Like [`Self::remove_account`], this must run in the account queue at the home node.
    pub(crate) async fn free_name(&self, account: &BareJid) -> Result<(), AccountCommandError> {
        let unfinished = |error| {
            let text = "the removal of the former account with this name is not complete";
            ChangeError::Store(format!("{text} ({error}): try again"))
        };
        if self.modules.accounts.is_being_removed(account)? {
            self.empty_account(account).await?;
            let announced = self.announce_end(self.ending_now([account])?).await;
            return self.delete_mark(account, announced.map_err(unfinished)?).await.map(drop);
        }
        let removed = self.modules.accounts.removed_name(account)?;
        if let Some(removed) = removed.filter(|removed| !removed.is_complete) {
            let ended = EndedAccounts([(account.clone(), removed.at_millis)].into());
            self.announce_end(ended).await.map_err(unfinished)?;
        }
        self.delete_account_data(account).await
    }

    /// Pairs each of `accounts` with the current time as its time of removal.
    fn ending_now<'a>(
        &self,
        accounts: impl IntoIterator<Item = &'a BareJid>,
    ) -> Result<EndedAccounts, StoreError> {
        let mut ended = EndedAccounts::default();
        for account in accounts {
            // a fast clock may have dated the creation in the future, and the removal must not be earlier
            let incarnation = self.modules.accounts.incarnation(account)?;
            let created_millis = incarnation.map_or(0, AccountIncarnation::created_millis);
            let now = self.modules.durable.cluster_time_millis();
            ended.0.insert(account.clone(), now.max(created_millis));
        }
        Ok(ended)
    }

    /// Ends the subscriptions of an account that is being removed, closes its sessions, and deletes its data.
    async fn empty_account(&self, account: &BareJid) -> Result<(), AccountCommandError> {
        let effects = subscriptions::end_all_subscriptions(&self.modules, account)
            .map_err(|_| ChangeError::Store("the roster cannot be read".into()))?;
        self.router.apply_effects(effects);
        self.router.apply_effects(vec![Effect::CloseSessions(account.clone())]);
        // delete the archive too: clients no longer see it, but it would still show in the database's views
        let now =
            RecordId::first_at(self.modules.durable.cluster_time_millis().saturating_mul(1_000));
        self.delete_account_data(account).await?;
        Ok(self.modules.durable.delete_records_before(account.as_str(), now).await?)
    }

    /// Deletes the row that marks `account` as being removed, which frees its name. To be called after the
    /// other modules have cleaned up. `is_complete` says whether that cleanup has reached all nodes.
    async fn delete_mark(
        &self,
        account: &BareJid,
        is_complete: bool,
    ) -> Result<ChangeConfirmation, AccountCommandError> {
        // Report the removal before the mark is deleted. If this node dies in between, another node finds the
        // mark and reports the removal, so the report is never lost.
        let created = self.modules.accounts.incarnation(account)?;
        let created = created.map_or(0, AccountIncarnation::created_millis);
        let event = ServerEvent::AccountRemoved(account, created);
        self.modules.sessions.events.report_and_wait(event).await?;
        let confirmation = self.modules.accounts.finish_removal(account).await?;
        info!(%account, "account removed");
        // the tombstone is read next, but the change may have been confirmed before it reached this disk
        self.modules.durable.flush().await;
        let tombstone = self.modules.accounts.removed_name(account)?;
        let now = self.modules.durable.cluster_time_millis();
        let at_millis = tombstone.map_or(now, |removed| removed.at_millis.max(now));
        let change =
            AccountStore::removed_name_change(account, RemovedName { at_millis, is_complete });
        if let Err(error) = self.modules.durable.change([change]).await {
            // not fatal: the tombstone of the account's own row also shows that the account was removed
            info!(%account, %error, "cannot record that an account was removed");
        }
        Ok(confirmation)
    }

    /// Completes the removal of marked accounts: has the other modules clean up, then deletes the mark. It
    /// also repeats a cleanup that a node may have missed, and forgets the names of removed accounts when
    /// they expire. Runs forever.
    pub async fn complete_removals(self: Arc<Self>) {
        let mut failures = 0;
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        loop {
            tokio::select! {
                () = self.schedule.has_work.notified() => {}
                _ = expiry.tick() => {
                    if let Err(error) = self.forget_expired_names().await {
                        warn!(%error, "cannot forget the names of removed accounts");
                    }
                    if !self.is_synced_with_all() {
                        continue;
                    }
                    self.schedule.emptied.skip_if_undisturbed(&self.modules.durable);
                    self.schedule.may_have_missed.store(true, Ordering::Relaxed);
                }
            }
            tokio::time::sleep(BATCH_PAUSES.pause_after(failures + 1)).await;
            let may_have_missed = self.schedule.may_have_missed.swap(false, Ordering::Relaxed);
            let mut result = self.complete_marked().await;
            if may_have_missed {
                result = result.and(self.repeat_missed_ends().await);
            }
            match result {
                Ok(()) => failures = 0,
                Err(error) => {
                    warn!(%error, "cannot complete the removal of accounts yet: their names stay taken");
                    failures += 1;
                    self.schedule.may_have_missed.fetch_or(may_have_missed, Ordering::Relaxed);
                    self.schedule.has_work.notify_one();
                }
            }
        }
    }

    async fn complete_marked(self: &Arc<Self>) -> Result<(), ChangeError> {
        for accounts in self.marked_accounts().await?.chunks(ADDRESSES_MAX) {
            let mut ended = self.ending_now(accounts)?;
            // Check again that each account is being removed: a new account might have taken the name since
            // the search. One that is created after this check is safe, because the cleanup skips accounts
            // younger than the time in `ended`.
            ended.0.retain(|account, _| {
                self.modules.accounts.is_being_removed(account).is_ok_and(|is_marked| is_marked)
            });
            let is_complete = self.announce_end(ended.clone()).await?;
            let (accounts, ended) = (Vec::from_iter(ended.accounts().cloned()), Arc::new(ended));
            let complete = |account: BareJid| {
                let (this, ended) = (Arc::clone(self), Arc::clone(&ended));
                async move {
                    let is_same = !ended.unused(&this.modules, [&account])?.is_empty();
                    if !is_same || !this.modules.accounts.is_being_removed(&account)? {
                        return Ok(());
                    }
                    let failed = |error| ChangeError::Store(format!("{account}: {error}"));
                    this.empty_account(&account).await.map_err(failed)?;
                    this.delete_mark(&account, is_complete).await.map(drop).map_err(failed)
                }
            };
            change_holders(&self.router.handle(), accounts, complete).await?;
        }
        Ok(())
    }

    /// Repeats the cleanup after accounts that were removed while a node was away or ran an older version.
    async fn repeat_missed_ends(&self) -> Result<(), ChangeError> {
        if !self.is_synced_with_all() || !NodeRegistry::are_all_members(&self.modules.durable)? {
            // `finish_removals` causes another attempt when all nodes are members and their rows are here
            return Ok(());
        }
        let pass = self.schedule.announced.begin(&self.modules.durable);
        let mut are_all_complete = true;
        for accounts in self.ended_accounts(&pass, &[REMOVED]).await?.chunks(ADDRESSES_MAX) {
            let mut ended = EndedAccounts::default();
            for account in accounts {
                if !self.is_removed(account)? {
                    continue;
                }
                let removed = self.modules.accounts.removed_name(account)?;
                if let Some(removed) = removed.filter(|removed| !removed.is_complete) {
                    ended.0.insert(account.clone(), removed.at_millis);
                }
            }
            if ended.0.is_empty() {
                continue;
            }
            let is_complete = self.announce_end(ended.clone()).await?;
            are_all_complete &= is_complete;
            let change = |(account, at_millis): (&BareJid, &u64)| {
                let removed = RemovedName { at_millis: *at_millis, is_complete };
                AccountStore::removed_name_change(account, removed)
            };
            let changes: Vec<DurableChange> = ended.0.iter().map(change).collect();
            self.modules.durable.change(changes).await?;
        }
        if are_all_complete {
            self.schedule.announced.finish(pass);
        }
        Ok(())
    }

    /// Returns the accounts that may have been removed and have this node as their home node. Usually these
    /// are the accounts whose rows were written since the last pass. An occasional full pass
    /// (`pass.is_review`) takes all accounts whose row in `ACCOUNTS` has one of the `labels` instead.
    async fn ended_accounts(
        &self,
        pass: &DeletionPass,
        labels: &[&str],
    ) -> Result<Vec<BareJid>, StoreError> {
        let durable = &self.modules.durable;
        let found = if pass.is_review {
            durable.find_by_label(&ACCOUNTS, labels).await?
        } else {
            durable.find_by_time(&ACCOUNTS, pass.written()).await?
        };
        let accounts = found.0.iter().filter_map(|(name, ())| BareJid::parse(name).ok());
        Ok(self.at_home(accounts.collect()))
    }

    fn is_removed(&self, account: &BareJid) -> Result<bool, StoreError> {
        Ok(self.modules.durable.loaded(account.as_str())?.removed_millis(&ACCOUNTS, &())?.is_some())
    }

    async fn forget_expired_names(&self) -> Result<(), ChangeError> {
        let accounts = Arc::clone(&self.modules.accounts);
        if !accounts.is_home_of_removed_names() || !self.is_synced_with_all() {
            return Ok(());
        }
        for changes in search(move || accounts.expired_name_changes()).await?.chunks(ADDRESSES_MAX)
        {
            self.modules.durable.change(changes.to_vec()).await?;
        }
        Ok(())
    }

    async fn marked_accounts(&self) -> Result<Vec<BareJid>, ChangeError> {
        let store = Arc::clone(&self.modules.accounts);
        Ok(self.at_home(search(move || store.being_removed()).await?))
    }

    fn at_home(&self, mut accounts: Vec<BareJid>) -> Vec<BareJid> {
        accounts.retain(|account| self.router.home_node_of(account) == self.router.me());
        accounts
    }

    /// Deletes all data of an account that is removed, or marked as being removed. The mark itself stays.
    async fn delete_account_data(&self, account: &BareJid) -> Result<(), AccountCommandError> {
        if self.modules.accounts.exists(account)? {
            return Err(ChangeError::Exists.into());
        }
        // offline messages are removed separately, because some may be on their way to a session
        self.modules.offline.clear(account).await?;
        let (mut batches, mut bytes) = (Vec::<Vec<DurableChange>>::new(), 0);
        for change in self.modules.durable.load(account.as_str()).await?.removals()? {
            bytes += change.key_bytes();
            match batches.last_mut().filter(|_| bytes <= REMOVED_BYTES_MAX) {
                Some(batch) => batch.push(change),
                None => {
                    batches.push(vec![change]);
                    bytes = 0;
                }
            }
        }
        for batch in batches {
            // the account may have been created again in the meantime
            if self.modules.accounts.exists(account)? {
                return Err(ChangeError::Exists.into());
            }
            self.modules.durable.change(batch).await?;
        }
        Ok(())
    }

    pub(crate) fn queue_removal(&self, account: BareJid) {
        let this = Arc::clone(&self.router.removal);
        let name = account.clone();
        let queued = self.router.account_queues.push(name.as_str(), async move {
            match this.remove_if_marked(&account).await {
                // another node has already removed it
                Ok(()) | Err(AccountCommandError::Change(ChangeError::Missing)) => {}
                Err(error) => warn!(%account, %error, "cannot remove an account yet"),
            }
        });
        if queued.is_err() {
            warn!(account = %name, "cannot remove an account yet: account queue is full");
        }
    }

    /// Removes the account if it is still marked as being removed. An earlier job in the account queue might
    /// have completed the removal, and given the name to a new account.
    async fn remove_if_marked(&self, account: &BareJid) -> Result<(), AccountCommandError> {
        // this node's disk may get the account's row later than other disks
        self.modules.durable.flush().await;
        if self.modules.accounts.is_being_removed(account)? {
            self.remove_account(account).await?;
        }
        Ok(())
    }

    /// Whether this node has received the database rows of all connected nodes. Until it has, an
    /// account that appears removed here may already have been created again on another node.
    fn is_synced_with_all(&self) -> bool {
        self.modules.durable.has_caught_up()
    }

    /// Queues the deletion of data that still exists for a removed account. Such data appears if
    /// the account was removed on one side of a network split and still used on the other side.
    fn queue_leftover_deletion(&self, account: BareJid) {
        let this = Arc::clone(&self.router.removal);
        let name = account.clone();
        let queued = self.router.account_queues.push(name.as_str(), async move {
            // if a node has just joined, `finish_removals` checks again once that node's rows are here
            if !this.is_synced_with_all() || this.modules.accounts.exists(&account).unwrap_or(true) {
                return;
            }
            match subscriptions::end_all_subscriptions(&this.modules, &account) {
                Ok(effects) => this.router.apply_effects(effects),
                Err(_) => return warn!(%account, "cannot read the roster of a removed account"),
            }
            match this.delete_account_data(&account).await {
                Ok(()) => info!(%account, "deleted leftover data of a removed account"),
                Err(error) => warn!(%account, %error, "could not delete leftover data of a removed account; tried again when a node joins or leaves"),
            }
        });
        if queued.is_err() {
            warn!(account = %name, "could not delete leftover data of a removed account: queue full");
        }
    }

    /// Starts a task that continues interrupted removals of the accounts whose home node is this
    /// node. Called when this node starts and whenever nodes join or leave.
    ///
    /// The task searches this node's database for accounts that are marked as being removed. This
    /// node may still be fetching missed rows, including marks, from other nodes. In that case, the
    /// task searches again when this node has caught up.
    pub fn finish_removals(&self) {
        let this = Arc::clone(&self.router.removal);
        spawn(async move {
            let members = this.modules.cluster.members();
            loop {
                let is_synced = this.is_synced_with_all();
                if let Err(error) = this.queue_unfinished_removals(is_synced).await {
                    warn!(%error, "cannot search for accounts to remove");
                }
                if is_synced {
                    return;
                }
                while !this.is_synced_with_all() {
                    tokio::time::sleep(SYNC_CHECK_INTERVAL).await;
                    if this.modules.cluster.members() != members {
                        // the membership has changed, so `finish_removals` has started a new task
                        return;
                    }
                }
            }
        });
    }

    /// Queues the interrupted removals of accounts that have this node as their home node. If
    /// `is_synced` is true, also queues the deletion of data that removed accounts have left
    /// behind. `is_synced` means that this node has received the database rows of all other nodes.
    async fn queue_unfinished_removals(
        self: &Arc<Self>,
        is_synced: bool,
    ) -> Result<(), ChangeError> {
        for account in self.marked_accounts().await? {
            self.queue_removal(account);
        }
        if !is_synced {
            return Ok(());
        }
        self.schedule.may_have_missed.store(true, Ordering::Relaxed);
        self.schedule.has_work.notify_one();
        let pass = self.schedule.emptied.begin(&self.modules.durable);
        let ended = self.ended_accounts(&pass, &[REMOVED, RECREATED]).await?;
        let this = Arc::clone(self);
        search(move || this.queue_deletions(ended, pass)).await
    }

    /// Queues the deletion of any data that removed or former accounts with the names in `ended` have left.
    fn queue_deletions(&self, ended: Vec<BareJid>, pass: DeletionPass) -> Result<(), StoreError> {
        let mut is_clean = true;
        for account in ended {
            let is_removed = self.is_removed(&account)?;
            if is_removed && self.has_account_data(&account)? {
                self.queue_leftover_deletion(account);
                is_clean = false;
            } else if !is_removed && self.has_former_rows(&account)? {
                self.queue_former_data_deletion(account);
                is_clean = false;
            }
        }
        // the search counts as done only if it found nothing, because a queued deletion might fail
        if is_clean {
            self.schedule.emptied.finish(pass);
        }
        Ok(())
    }

    /// Queues the deletion of the rows that an earlier incarnation of `account` has left on disk.
    ///
    /// The store already hides these rows, but only while the current account exists. If the
    /// current account were removed too, the rows would become visible again. So they must be
    /// deleted.
    fn queue_former_data_deletion(&self, account: BareJid) {
        let this = Arc::clone(&self.router.removal);
        let name = account.clone();
        let queued = self.router.account_queues.push(name.as_str(), async move {
            match this.delete_former_data(&account).await {
                Ok(0) => {}
                Ok(rows) => {
                    info!(%account, rows, "deleted leftover data of a former account")
                }
                Err(error) => {
                    warn!(%account, %error, "could not delete leftover data of a former account");
                }
            }
        });
        if queued.is_err() {
            warn!(account = %name, "could not delete leftover data of a former account: queue full");
        }
    }

    async fn delete_former_data(&self, account: &BareJid) -> Result<usize, ChangeError> {
        let mut count = 0;
        let durable = &self.modules.durable;
        for change in durable.load(account.as_str()).await?.removals_of_former_accounts()? {
            // the change is refused if the current account has a row with this key by now
            match durable.change([change.with_precondition(Precondition::Absent)]).await {
                Ok(_) => count += 1,
                Err(ChangeError::Exists) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(count)
    }

    fn has_former_rows(&self, account: &BareJid) -> Result<bool, StoreError> {
        let rows = self.modules.durable.loaded(account.as_str())?;
        Ok(!rows.removals_of_former_accounts()?.is_empty())
    }

    fn has_account_data(&self, account: &BareJid) -> Result<bool, StoreError> {
        let name = account.as_str();
        Ok(!self.modules.durable.loaded(name)?.removals()?.is_empty()
            || self.modules.offline.mailboxes.has_any(name)?)
    }
}
