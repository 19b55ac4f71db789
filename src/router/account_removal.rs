//! Removes accounts with all their data. An account is first marked as being removed, on all nodes.
//! From then on, it does not exist for users. The mark is deleted last, so that an interrupted
//! removal can be continued later.
//!
//! Each account has a home node, which makes all changes of the account, one after the other in the
//! account queue. An incarnation of an account is its life from creation to removal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use crate::router::Router;
use crate::router::extension::Effect;
use crate::router::im::subscriptions;
use crate::session_manager::account_commands::AccountCommandError;
use crate::session_manager::sessions::bound_at;
use crate::store::Table;
use crate::store::change::{
    CHANGE_BYTES_MAX, ChangeConfirmation, ChangeError, DurableChange, Precondition,
};
use crate::store::engine::StoreError;
use crate::store::row_owners::AccountIncarnation;
use crate::util::supervision::{for_each_caught, spawn};
use crate::xmpp::error::{StreamCondition, StreamError};
use crate::xmpp::jid::BareJid;

/// Maximum total size in bytes of the keys that are deleted in one transaction. It is half the size
/// limit of a transaction. Large batches save time, because each transaction has to wait for the
/// other nodes.
const REMOVED_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;

/// How often this node searches for sessions of removed accounts. This is an unmeasured default,
/// chosen so that such sessions are found soon after a network split ends, at little cost in
/// processor time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When the periodic check finds sessions of a removed or disabled account, it waits this long
/// before closing them. This gives the command that removes or disables the account time to send
/// unavailable presence to the contacts, and to close the sessions itself.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(2);

/// Interval at which this node checks whether it has received the database rows of newly joined
/// nodes.
const SYNC_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Assumed maximum difference between the clocks of two nodes, in milliseconds.
/// `belongs_to_former_account` allows for it when it compares the creation time of an account with
/// the time at which a session was bound.
const CLOCK_SKEW_MILLIS_MAX: u64 = 2_000;

/// Whether a session's account has been removed and created again since the session was bound.
///
/// Normally this compares two incarnations: the account's current one, and the one that it had when
/// the session was bound. But accounts that an older version of the server has created have no
/// incarnation:
/// - If `account_incarnation` is `None`, the result is `false`.
/// - If only `session_incarnation` is `None`, the result is whether the current account was created
///   after the session was bound. `bound_millis` is the time of binding, in milliseconds since
///   1970.
fn belongs_to_former_account(
    session_incarnation: Option<AccountIncarnation>,
    bound_millis: u64,
    account_incarnation: Option<AccountIncarnation>,
) -> bool {
    match (session_incarnation, account_incarnation) {
        (Some(session_incarnation), Some(account_incarnation)) => {
            session_incarnation != account_incarnation
        }
        (None, Some(account_incarnation)) => {
            account_incarnation.created_millis()
                > bound_millis.saturating_add(CLOCK_SKEW_MILLIS_MAX)
        }
        (_, None) => false,
    }
}

impl Router {
    /// Removes an account: informs its contacts, closes its sessions, and deletes its data. To be
    /// called only at the account's home node, by a job in the account queue.
    pub(super) async fn remove_account(
        &self,
        account: &BareJid,
    ) -> Result<ChangeConfirmation, AccountCommandError> {
        self.modules.accounts.begin_removal(account).await?;
        let effects = subscriptions::end_all_subscriptions(&self.modules, account)
            .map_err(|_| ChangeError::Store("the roster cannot be read".into()))?;
        self.apply_effects(effects);
        self.apply_effects(vec![Effect::CloseSessions(account.clone())]);
        self.delete_account_data(account).await?;
        self.modules.contacts.groups().remove_account(account).await?;
        let confirmation = self.modules.accounts.finish_removal(account).await?;
        info!(%account, "account removed");
        Ok(confirmation)
    }

    /// Deletes all data of an account that is removed, or marked as being removed. The mark itself
    /// stays.
    pub(super) async fn delete_account_data(
        &self,
        account: &BareJid,
    ) -> Result<(), AccountCommandError> {
        if self.modules.accounts.exists(account)? {
            return Err(ChangeError::Exists.into());
        }
        // offline messages are removed separately, because some may be on their way to a session
        self.modules.offline.clear(account).await?;
        let (mut batches, mut bytes) = (Vec::<Vec<DurableChange>>::new(), 0);
        for table in Table::ALL.iter().copied().filter(|table| table.belongs_to_accounts()) {
            for key in self.modules.durable.keys_of(table, account.as_str())? {
                bytes += key.len();
                let change = DurableChange::remove(table, key);
                match batches.last_mut().filter(|_| bytes <= REMOVED_BYTES_MAX) {
                    Some(batch) => batch.push(change),
                    None => {
                        batches.push(vec![change]);
                        bytes = 0;
                    }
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

    /// Queues the removal of an account that is marked for removal.
    pub(super) fn queue_account_removal(&self, account: BareJid) {
        let Some(router) = self.this.upgrade() else { return };
        let name = account.clone();
        let queued = self.account_queues.push(name.as_str(), async move {
            match router.remove_account(&account).await {
                // another node has already removed it
                Ok(_) | Err(AccountCommandError::Change(ChangeError::Missing)) => {}
                Err(error) => warn!(%account, %error, "cannot remove an account yet"),
            }
        });
        if queued.is_err() {
            warn!(account = %name, "cannot remove an account yet: account queue is full");
        }
    }

    /// Whether this node has received the database rows of all connected nodes. Until it has, an
    /// account that appears removed here may already have been created again on another node.
    fn is_synced_with_all(&self) -> bool {
        self.modules.durable.has_caught_up()
    }

    /// Queues the deletion of data that still exists for a removed account. Such data appears if
    /// the account was removed on one side of a network split and still used on the other side.
    fn queue_leftover_deletion(&self, account: BareJid) {
        let Some(router) = self.this.upgrade() else { return };
        let name = account.clone();
        let queued = self.account_queues.push(name.as_str(), async move {
            // if a node has joined in the meantime, `finish_removals` repeats the check when its
            // rows are here
            if !router.is_synced_with_all() || router.modules.accounts.exists(&account).unwrap_or(true) {
                return;
            }
            match subscriptions::end_all_subscriptions(&router.modules, &account) {
                Ok(effects) => router.apply_effects(effects),
                Err(_) => return warn!(%account, "cannot read the roster of a removed account"),
            }
            match router.delete_account_data(&account).await {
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
        let Some(router) = self.this.upgrade() else { return };
        spawn(async move {
            let members = router.modules.cluster.members();
            loop {
                let is_synced = router.is_synced_with_all();
                let searcher = Arc::clone(&router);
                let search = move || searcher.queue_unfinished_removals(is_synced);
                // an error means a panic, which has been logged
                if let Ok(Err(error)) = tokio::task::spawn_blocking(search).await {
                    warn!(%error, "cannot search for accounts to remove");
                }
                if is_synced {
                    return;
                }
                while !router.is_synced_with_all() {
                    tokio::time::sleep(SYNC_CHECK_INTERVAL).await;
                    if router.modules.cluster.members() != members {
                        // `finish_removals` was called again for that change
                        return;
                    }
                }
            }
        });
    }

    /// Periodically closes sessions of accounts that were removed or disabled, in case the command
    /// to close them did not reach this node. Also closes sessions that belong to a former account
    /// with the same name as a current one. Runs forever.
    pub async fn close_sessions_of_removed_accounts(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let router = Arc::clone(&self);
            let check = tokio::task::spawn_blocking(move || {
                let sessions = router.modules.sessions.all_local();
                let accounts: BTreeSet<BareJid> =
                    sessions.iter().map(|session| session.jid.bare()).collect();
                for_each_caught(&sessions, |session| {
                    let (account, bound_millis) =
                        (session.jid.bare(), bound_at(session.row().bound));
                    let incarnation =
                        router.modules.accounts.incarnation(&account).unwrap_or_default();
                    if belongs_to_former_account(session.incarnation, bound_millis, incarnation) {
                        info!(%account, "closing a session: its account was deleted and created again");
                        let reason = "the account was removed";
                        let error = StreamError::new(StreamCondition::NotAuthorized, reason);
                        let resource = Some(session.jid.resource());
                        router.modules.sessions.end(&account, resource, &error);
                    }
                });
                let mut unusable = Vec::new();
                for_each_caught(accounts, |account| {
                    if router.is_unusable(&account) {
                        unusable.push(account);
                    }
                });
                unusable
            });
            // an error means a panic, which has been logged
            let unusable = check.await.unwrap_or_default();
            if unusable.is_empty() {
                continue;
            }
            tokio::time::sleep(COMMAND_TIME_MAX).await;
            for_each_caught(unusable, |account| {
                let sessions = self.modules.sessions.of(account.as_str());
                let has_sessions = sessions.iter().any(|entry| entry.owner == self.me());
                if has_sessions && self.is_unusable(&account) {
                    info!(%account, "closing sessions of a removed or disabled account");
                    self.end_sessions_here(&account);
                }
            });
        }
    }

    /// Whether the account was removed or disabled. `false` if the store cannot be read.
    fn is_unusable(&self, account: &BareJid) -> bool {
        self.modules.accounts.may_be_used(account).is_ok_and(|is_usable| !is_usable)
    }

    /// Queues the interrupted removals of accounts that have this node as their home node. If
    /// `is_synced` is true, also queues the deletion of data that removed accounts have left
    /// behind. `is_synced` means that this node has received the database rows of all other nodes.
    fn queue_unfinished_removals(&self, is_synced: bool) -> Result<(), StoreError> {
        let mut from = String::new();
        loop {
            let (being_removed, next) = self.modules.accounts.being_removed(&from)?;
            for account in being_removed.iter().filter_map(|name| BareJid::parse(name).ok()) {
                let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
                if home == self.me() {
                    self.queue_account_removal(account);
                }
            }
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        if !is_synced {
            return Ok(());
        }
        from = String::new();
        loop {
            let (removed, next) = self.modules.accounts.removed(&from)?;
            for account in removed.iter().filter_map(|name| BareJid::parse(name).ok()) {
                let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
                if home == self.me() && self.has_account_rows(&account)? {
                    self.queue_leftover_deletion(account);
                }
            }
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        from = String::new();
        loop {
            let (recreated, next) = self.modules.accounts.recreated(&from)?;
            for account in recreated.iter().filter_map(|name| BareJid::parse(name).ok()) {
                let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
                if home == self.me() && self.has_former_rows(&account)? {
                    self.queue_former_data_deletion(account);
                }
            }
            match next {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
    }

    /// Queues the deletion of the rows that an earlier incarnation of `account` has left on disk.
    ///
    /// The store already hides these rows, but only while the current account exists. If the
    /// current account were removed too, the rows would become visible again. So they must be
    /// deleted.
    fn queue_former_data_deletion(&self, account: BareJid) {
        let Some(router) = self.this.upgrade() else { return };
        let name = account.clone();
        let queued = self.account_queues.push(name.as_str(), async move {
            match router.delete_former_data(&account).await {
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
        for table in Table::ALL.iter().copied().filter(|table| table.belongs_to_accounts()) {
            for key in self.modules.durable.keys_of_former_account(table, account.as_str())? {
                // the change is refused if the current account has a row with this key by now
                let change =
                    DurableChange::remove(table, key).with_precondition(Precondition::Absent);
                match self.modules.durable.change([change]).await {
                    Ok(_) => count += 1,
                    Err(ChangeError::Exists) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(count)
    }

    fn has_former_rows(&self, account: &BareJid) -> Result<bool, StoreError> {
        for table in Table::ALL.iter().copied().filter(|table| table.belongs_to_accounts()) {
            if !self.modules.durable.keys_of_former_account(table, account.as_str())?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_account_rows(&self, account: &BareJid) -> Result<bool, StoreError> {
        for table in Table::ALL.iter().copied().filter(|table| table.belongs_to_accounts()) {
            if !self.modules.durable.keys_of(table, account.as_str())?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_of_former_accounts_are_recognised_despite_wrong_clocks() {
        let created_at = |at| Some(AccountIncarnation::of(at));
        let (now, ahead) = (1_790_000_000_000, 1_790_007_200_000);
        assert!(
            !belongs_to_former_account(created_at(ahead), now, created_at(ahead)),
            "the same account"
        );
        assert!(
            belongs_to_former_account(created_at(now - 9), now, created_at(now - 5)),
            "another account, whatever the clock"
        );
        assert!(belongs_to_former_account(created_at(ahead), now, created_at(now)));
        // the former account was created by an older version
        assert!(
            belongs_to_former_account(None, now, created_at(ahead))
                && !belongs_to_former_account(None, now, created_at(now))
        );
        assert!(
            !belongs_to_former_account(created_at(now), now, None),
            "a removed account is not a former one"
        );
    }
}
