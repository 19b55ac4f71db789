//! Deletion of old data: accounts that are no longer used, offline messages, and archives.
//!
//! A purge may need several calls. Each call works for a few seconds and then returns the position
//! at which the next call continues. This keeps callers from timing out, and lets them resume an
//! interrupted purge.

use std::time::{Duration, Instant};

use jabiru_accounts::account_commands::{self, AccountCommand, AccountCommandError};
use jabiru_features::operator::ActionError;
use jabiru_router::archive::{MessageArchive, OldMessageCounts};
use jabiru_router::extension::Modules;
use jabiru_router::storage_config::Config as StorageConfig;
use jabiru_store::change::ChangeError;
use jabiru_store::copies::absent_nodes;
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::{micros, system_time};
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::actions::accounts::{self, AccountFilter};

/// How long one call deletes data before it returns the position at which to continue. This is
/// shorter than the timeouts of the `jabiru` command and of HTTP clients.
const WORK_TIME: Duration = Duration::from_secs(5);

/// Batch size of a purge. It has two uses:
/// - [`purge_accounts`] reads at most this many accounts at a time.
/// - [`purge_messages`] searches at most this many accounts and rooms between two checks of its
///   time limit, [`WORK_TIME`].
const BATCH_MAX: usize = 100;

/// From which lag of the deletion clock on a purge warns. Unmeasured default, longer than a restart.
const REPORTED_LAG_MILLIS: u64 = 60_000;

/// Which messages are deleted.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum StoredMessageKind {
    /// Messages that wait for accounts that are offline.
    Offline,
    /// Archives of accounts and chat rooms.
    Archives,
    /// Archives of accounts only.
    AccountArchives,
    /// Archives of chat rooms only.
    RoomArchives,
}

/// Selects the old data to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgeOptions {
    /// For how long an account was not used, or a message is stored.
    pub age: Duration,
    /// Restricts the purge to the accounts and rooms of this domain. `None` selects all domains.
    pub domain: Option<String>,
    /// Whether to delete nothing, and only return what would be deleted.
    pub is_dry_run: bool,
    /// The position at which to continue, taken from [`PurgeResult::next`] of the previous call. It
    /// is empty for the first call.
    pub from: String,
}

/// What was deleted, or what a dry run would delete.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PurgeResult {
    /// The deleted accounts, or the accounts and rooms whose messages were deleted. The same
    /// address can appear in several responses, if deleting its messages takes several requests.
    pub owners: Vec<String>,
    /// Number of deleted messages; always 0 for a purge of accounts.
    pub messages: u64,
    /// The position at which to continue: pass it as `from` in the next request. It is null if the
    /// purge is complete.
    pub next: Option<String>,
    /// Why accounts that seem unused are kept, or why the purge may have missed something.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Says why no account can be purged, if the record of uses is younger than `age`.
pub(crate) fn young_record_warning(
    modules: &Modules,
    age: Duration,
) -> Result<Option<String>, StoreError> {
    let since = system_time(Duration::from_millis(modules.uses.recorded_since()?));
    let is_young = !age.is_zero() && modules.durable.purge_cutoff(age) <= since;
    Ok(is_young.then(|| {
        format!("all accounts are kept: their uses are recorded only since {}", utc(since))
    }))
}

/// Says that a purge may keep data that is older than `age`, if the deletion clock lags. The text has
/// no figure, so that the calls of one purge give the same warning.
fn lag_warning(modules: &Modules, age: Duration) -> Option<String> {
    if age.is_zero() {
        return None;
    }
    let durable = &modules.durable;
    let lag = durable.cluster_time_millis().saturating_sub(durable.deletion_time_millis());
    (lag >= REPORTED_LAG_MILLIS).then(|| {
        "ages are counted by a time that lags, because this node was stopped or the clock has leapt \
         forward, so older data may stay: repeat this later, the lag ends within a day"
            .to_owned()
    })
}

/// Says that a deletion of all that this node finds may be incomplete, if a node is away.
pub(crate) fn absence_warning(modules: &Modules) -> Option<String> {
    let absent = absent_nodes(&modules.cluster);
    let name = absent.first().filter(|_| !modules.durable.is_in_database())?;
    Some(format!("{name} is away, and what only it has stays: repeat this when it is back"))
}

/// Deletes the accounts that were certainly not used for `options.age`; with the age zero, all that
/// have no session. Those that the configuration needs are kept.
///
/// # Errors
///
/// [`ActionError`]; some accounts may have been deleted.
pub async fn purge_accounts(
    modules: &Modules,
    options: PurgeOptions,
) -> Result<PurgeResult, ActionError> {
    let started = Instant::now();
    let cutoff = modules.durable.purge_cutoff(options.age);
    let cutoff_millis = micros(cutoff) / 1_000;
    let warning = young_record_warning(modules, options.age)?;
    if warning.is_some() {
        return Ok(PurgeResult { warning, ..PurgeResult::default() });
    }
    let domain = options.domain;
    let inactive_since = Some(cutoff);
    let filter = AccountFilter { domain, inactive_since, ..AccountFilter::default() };
    let warning = lag_warning(modules, options.age);
    let mut purged = PurgeResult { warning, ..PurgeResult::default() };
    let mut from = Some(options.from);
    while let Some(at) = from {
        let (accounts, next) = accounts::list(modules, filter.clone(), at, BATCH_MAX).await?;
        let mut accounts = accounts.into_iter().peekable();
        while let Some(account) = accounts.next() {
            if !is_spared(modules, &account)
                && (options.age.is_zero()
                    || modules.uses.is_unused_since(&account, cutoff_millis).await?)
                && (options.is_dry_run || remove_if_unused(modules, &filter, &account).await?)
            {
                purged.owners.push(account);
            }
            if started.elapsed() > WORK_TIME && (accounts.peek().is_some() || next.is_some()) {
                purged.next = accounts.next().or(next);
                return Ok(purged);
            }
        }
        from = next;
    }
    Ok(purged)
}

/// Whether the configuration names the account as an administrator, as one to keep, or as one that
/// receives messages without logging in.
fn is_spared(modules: &Modules, account: &str) -> bool {
    let storage = modules.per_domain::<StorageConfig>().of_address(account);
    let domain = account.split_once('@').map_or(account, |(_, domain)| domain);
    modules.administrators.all.contains(account)
        || storage.never_purged.iter().any(|named| [account, domain].contains(&named.as_str()))
        || storage.without_offline_store.iter().any(|named| named.as_str() == account)
}

/// Removes an account if it still matches `filter`. The filter is checked again because the account
/// may have been used since it was listed. Returns whether the account was removed.
async fn remove_if_unused(
    modules: &Modules,
    filter: &AccountFilter,
    account: &str,
) -> Result<bool, ActionError> {
    if !filter.matches((&modules.accounts, &modules.uses, &modules.sessions), account)? {
        return Ok(false);
    }
    match accounts::remove(modules, account).await {
        // another command has removed it
        Err(ActionError::Account {
            reason:
                AccountCommandError::NoAccount | AccountCommandError::Change(ChangeError::Missing),
            ..
        }) => Ok(false),
        removed => removed.map(|_| true),
    }
}

/// Deletes messages that are older than `options.age`.
///
/// # Errors
///
/// [`ActionError`]; some messages may have been deleted.
pub async fn purge_messages(
    modules: &Modules,
    archive: &dyn MessageArchive,
    kind: StoredMessageKind,
    options: PurgeOptions,
) -> Result<PurgeResult, ActionError> {
    let started = Instant::now();
    let before = micros(modules.durable.purge_cutoff(options.age));
    let is_archive = kind != StoredMessageKind::Offline;
    let warning = lag_warning(modules, options.age);
    let mut purged = PurgeResult { warning, ..PurgeResult::default() };
    let mut from = Some(options.from);
    let is_selected = |owner: &str| {
        let domain = owner.split_once('@').map_or(owner, |(_, domain)| domain);
        let is_of_kind = match kind {
            StoredMessageKind::AccountArchives => !modules.muc_domains.contains(domain),
            StoredMessageKind::RoomArchives => modules.muc_domains.contains(domain),
            StoredMessageKind::Offline | StoredMessageKind::Archives => true,
        };
        is_of_kind && options.domain.as_deref().is_none_or(|wanted| wanted == domain)
    };
    while let Some(at) = from {
        let OldMessageCounts { mut owners, next } = match is_archive {
            true => archive.old_messages(before, &at).await?,
            false => old_offline_messages(modules, before, &at).await?,
        };
        owners.retain(|(owner, _)| is_selected(owner));
        let mut found = owners.into_iter().peekable();
        while let Some((owner, count)) = found.next() {
            let command = AccountCommand::DeleteOldMessages { is_archive, before };
            let (count, is_done) = match options.is_dry_run {
                true => (count, true),
                false => delete_old_messages(modules, &owner, command, started).await?,
            };
            purged.messages += count;
            purged.owners.push(owner.clone());
            let following =
                if is_done { found.peek().map(|(next, _)| next.clone()) } else { Some(owner) };
            if started.elapsed() > WORK_TIME
                && let Some(following) = following
            {
                purged.next = Some(following);
                return Ok(purged);
            }
        }
        if next.is_some() && started.elapsed() > WORK_TIME {
            purged.next = next;
            break;
        }
        from = next;
    }
    Ok(purged)
}

/// Deletes the old messages of `owner`, which is an account or a room. Repeatedly sends `command`
/// to the node responsible for `owner`, which deletes one batch each time. Stops when no old
/// messages are left, or when [`WORK_TIME`] has passed since `started`.
///
/// Returns the number of deleted messages, and whether all old messages are gone.
async fn delete_old_messages(
    modules: &Modules,
    owner: &str,
    command: AccountCommand,
    started: Instant,
) -> Result<(u64, bool), ActionError> {
    let account = BareJid::parse(owner)
        .map_err(|_| ActionError::Unable(format!("{owner:?} is not an account")))?;
    let mut total = 0;
    loop {
        let result = account_commands::send(&modules.durable, &account, &command).await;
        match result.map_err(|reason| ActionError::Account { account: account.clone(), reason })? {
            outcome if outcome.count == 0 => return Ok((total, true)),
            outcome => total += outcome.count,
        }
        if started.elapsed() > WORK_TIME {
            return Ok((total, false));
        }
    }
}

/// Counts the offline messages from before the time `before` of some accounts, beginning with the
/// account `from`.
async fn old_offline_messages(
    modules: &Modules,
    before: u64,
    from: &str,
) -> Result<OldMessageCounts, StoreError> {
    let accounts = modules.offline.mailboxes.count_old(before, from).await?;
    Ok(OldMessageCounts {
        owners: accounts.rows,
        next: accounts.next.and_then(|next| String::from_utf8(next).ok()),
    })
}
