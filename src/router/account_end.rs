//! Helpers for the listeners that clean up after a removed account ([`AccountEndListener`]). They find the
//! holders, which are the accounts whose rows refer to the removed account, and change each holder in its
//! account queue. `router/accounts/removal` calls the listeners.

use std::sync::Arc;

use jabiru_host::thread::spawn_blocking;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::table::{OwnerTable, RowValue};
use jabiru_util::task::TaskSet;
use jabiru_xmpp::jid::BareJid;
use tokio::sync::oneshot;

pub use crate::extension::{AccountEndFuture, AccountEndListener, EndedAccounts};
use crate::extension::{Modules, RouterHandle};

/// If at most this many accounts were removed, `named_in` looks each one up by its key. Otherwise it reads
/// all of the owner's rows in the table instead. This is an unmeasured default.
const LOOKUPS_MAX: usize = 8;

/// Maximum number of accounts or rooms that one cleanup after a removal changes at a time. Further ones wait.
/// This is an unmeasured default, enough for changes to share commits.
const PARALLEL_CHANGES_MAX: usize = 64;

impl EndedAccounts {
    /// Returns those of `accounts` that were removed, and whose names no new account has taken. Call this
    /// right before deleting data, so that a late cleanup does not delete a new account's data.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn unused<'a>(
        &self,
        modules: &Modules,
        accounts: impl IntoIterator<Item = &'a BareJid>,
    ) -> Result<Vec<BareJid>, StoreError> {
        let mut unused = Vec::new();
        for account in accounts {
            let Some(ended_millis) = self.0.get(account) else { continue };
            let current = modules.accounts.incarnation(account)?;
            if current.is_none_or(|current| current.created_millis() <= *ended_millis) {
                unused.push(account.clone());
            }
        }
        Ok(unused)
    }

    /// Those of the removed accounts for which `owner` has a row in `table`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn named_in<V: RowValue>(
        &self,
        modules: &Modules,
        table: &OwnerTable<BareJid, V>,
        owner: &BareJid,
    ) -> Result<Vec<BareJid>, StoreError> {
        let (stored, mut named) = (modules.durable.loaded(owner.as_str())?, Vec::new());
        if self.0.len() <= LOOKUPS_MAX {
            for account in self.accounts() {
                named.extend(stored.get(table, account)?.map(|_| account.clone()));
            }
        } else {
            let keys = stored.all(table)?.into_iter().map(|(account, _)| account);
            named.extend(keys.filter(|account| self.contains(account)));
        }
        Ok(named)
    }

    /// The removed accounts.
    pub fn accounts(&self) -> impl ExactSizeIterator<Item = &BareJid> {
        self.0.keys()
    }

    /// The addresses of the removed accounts as strings, to search the store for rows that refer to them.
    pub fn names(&self) -> Vec<&str> {
        self.accounts().map(BareJid::as_str).collect()
    }

    /// Whether `account` is one of the removed accounts.
    pub fn contains(&self, account: &BareJid) -> bool {
        self.0.contains_key(account)
    }
}

/// Runs a search of the store on a blocking thread.
///
/// # Errors
/// The error of `search`.
pub async fn search<T: Send + 'static>(
    search: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, ChangeError> {
    Ok(spawn_blocking(search).await.map_err(|_| aborted())??)
}

/// Finds the existing accounts that refer to a removed account. Such an account has a row whose key ends in
/// the removed address. `is_holder` is then asked about each account, and can leave it out.
///
/// # Errors
/// [`ChangeError`] if the store cannot be read.
pub async fn find_holders(
    modules: Arc<Modules>,
    ended: Arc<EndedAccounts>,
    is_holder: impl Fn(&Modules, &BareJid) -> Result<bool, StoreError> + Send + 'static,
) -> Result<Vec<BareJid>, ChangeError> {
    let owners = modules.durable.owners_naming(&ended.names()).await?;
    search(move || {
        let mut holders = Vec::new();
        for account in owners.iter().filter_map(|name| BareJid::parse(name).ok()) {
            if modules.accounts.exists(&account)? && is_holder(&modules, &account)? {
                holders.push(account);
            }
        }
        Ok(holders)
    })
    .await
}

/// Runs `change` for each account in `holders`, in its account queue, and waits for all of them.
///
/// # Errors
/// The first error. The other accounts are changed all the same.
pub async fn change_holders<F>(
    router: &Arc<dyn RouterHandle>,
    holders: impl IntoIterator<Item = BareJid>,
    change: impl Fn(BareJid) -> F,
) -> Result<(), ChangeError>
where
    F: Future<Output = Result<(), ChangeError>> + Send + 'static,
{
    let (mut running, mut result) = (TaskSet::new(), Ok(()));
    for holder in holders {
        if running.len() >= PARALLEL_CHANGES_MAX
            && let Some(finished) = running.join_next().await
        {
            result = result.and(finished.unwrap_or_else(|_| Err(aborted())));
        }
        let ((sender, receiver), job) = (oneshot::channel(), change(holder.clone()));
        // if the queue is full, the job is dropped, and `receiver` gets an error
        router.run_in_account_queue(
            holder.as_str(),
            Box::pin(async move { drop(sender.send(job.await)) }),
        );
        running.spawn(async move {
            let busy = |_| Err(ChangeError::Store(format!("{holder} is busy")));
            receiver.await.unwrap_or_else(busy)
        });
    }
    running.join_all().await.into_iter().fold(result, Result::and)
}

fn aborted() -> ChangeError {
    ChangeError::Store("a task was aborted".into())
}
