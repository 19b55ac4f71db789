//! Deletion of old data: accounts that are no longer used, offline messages, and archives.
//!
//! A purge may need several calls. Each call works for a few seconds and then returns the position
//! at which the next call continues. This keeps callers from timing out, and lets them resume an
//! interrupted purge.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jabiru_router::archive::MessageArchive;
use jabiru_router::extension::Modules;
use jabiru_session_manager::account_commands::{self, AccountCommand, AccountCommandError};
use jabiru_session_manager::offline::time_of;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::{DurableTables, Table, owner_of};
use jabiru_util::unix_time::micros;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::actions::ActionError;
use crate::actions::accounts::{self, AccountFilter};

/// How long one call deletes data before it returns the position at which to continue. This is
/// shorter than the timeouts of the `jabiru` command and of HTTP clients.
const WORK_TIME: Duration = Duration::from_secs(5);

/// Batch size of a purge. It has two uses:
/// - [`purge_accounts`] reads at most this many accounts at a time.
/// - [`purge_messages`] searches at most this many accounts and rooms between two checks of its
///   time limit, [`WORK_TIME`].
const BATCH_MAX: usize = 100;

/// Maximum number of rows that are read from the store at a time.
const PAGE_ROWS_MAX: usize = 256;

/// Prefix that marks a position ([`PurgeResult::next`]) as being in the archive log.
///
/// [`purge_messages`] searches for archived messages in two places: first in the durable table
/// `Table::Archive`, then in the archive log. In both, a position is based on the address of an
/// account or room. The prefix tells the next call in which place to continue. No address begins
/// with this character.
const ELSEWHERE: char = '\u{2}';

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
    /// The cutoff time. [`purge_accounts`] deletes accounts whose last session ended before this
    /// time. [`purge_messages`] deletes messages that were stored before this time.
    pub before: SystemTime,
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
}

/// Deletes the accounts that have been offline since before the cutoff time, `options.before`. An
/// account that never had a session counts as offline since its creation. The accounts in `spared`
/// are kept.
///
/// # Errors
///
/// [`ActionError`]; some accounts may have been deleted.
pub async fn purge_accounts(
    modules: &Modules,
    options: PurgeOptions,
    spared: &BTreeSet<BareJid>,
) -> Result<PurgeResult, ActionError> {
    let started = Instant::now();
    let (domain, inactive_since) = (options.domain, Some(options.before));
    let filter = AccountFilter { domain, inactive_since, ..AccountFilter::default() };
    let (mut purged, mut from) = (PurgeResult::default(), Some(options.from));
    while let Some(at) = from {
        let (accounts, next) = accounts::list(modules, filter.clone(), at, BATCH_MAX).await?;
        let mut accounts = accounts.into_iter().peekable();
        while let Some(account) = accounts.next() {
            let is_spared = spared.iter().any(|jid| jid.as_str() == account);
            if !is_spared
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

/// Removes an account if it still matches `filter`. The filter is checked again because the account
/// may have been used since it was listed. Returns whether the account was removed.
async fn remove_if_unused(
    modules: &Modules,
    filter: &AccountFilter,
    account: &str,
) -> Result<bool, ActionError> {
    if !filter.matches((&modules.accounts, &modules.last_activity, &modules.sessions), account)? {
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

/// Deletes messages that were stored before `options.before`.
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
    let before = micros(options.before);
    let is_archive = kind != StoredMessageKind::Offline;
    let (mut purged, mut from) = (PurgeResult::default(), Some(options.from));
    let mut listed = BTreeSet::new();
    while let Some(at) = from {
        let search = OldMessageSearch {
            durable: Arc::clone(&modules.durable),
            table: if is_archive { Table::Archive } else { Table::Offline },
            before,
            domain: options.domain.clone(),
            is_room: match kind {
                StoredMessageKind::AccountArchives => Some(false),
                StoredMessageKind::RoomArchives => Some(true),
                StoredMessageKind::Offline | StoredMessageKind::Archives => None,
            },
            muc_domains: modules.muc_domains.clone(),
        };
        let elsewhere = |name: String| format!("{ELSEWHERE}{name}");
        let is_elsewhere = at.starts_with(ELSEWHERE);
        let (found, next) = if is_elsewhere {
            let counts = archive.old_messages(before, at.trim_start_matches(ELSEWHERE)).await?;
            let mut found = counts.owners;
            found.retain(|(owner, _)| search.matches(owner));
            (found, counts.next.map(elsewhere))
        } else {
            let found = tokio::task::spawn_blocking(move || search.next(at)).await;
            let (found, next) = found.map_err(|error| ActionError::Unable(error.to_string()))??;
            let next = next.or_else(|| is_archive.then(|| elsewhere(String::new())));
            (found.into_iter().collect(), next)
        };
        let mut found = found.into_iter().peekable();
        while let Some((owner, count)) = found.next() {
            let command = AccountCommand::DeleteOldMessages { is_archive, before };
            let (count, is_done) = match options.is_dry_run {
                true => (count, true),
                false => delete_old_messages(modules, &owner, command, started).await?,
            };
            purged.messages += count;
            // an archive can have messages in both places, and a dry run deletes neither
            if listed.insert(owner.clone()) {
                purged.owners.push(owner.clone());
            }
            let following =
                if is_done { found.peek().map(|(next, _)| next.clone()) } else { Some(owner) };
            if started.elapsed() > WORK_TIME
                && let Some(following) = following
            {
                purged.next = Some(if is_elsewhere { elsewhere(following) } else { following });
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
        let result = account_commands::send(&modules.cluster, &account, &command).await;
        match result.map_err(|reason| ActionError::Account { account: account.clone(), reason })? {
            outcome if outcome.count == 0 => return Ok((total, true)),
            outcome => total += outcome.count,
        }
        if started.elapsed() > WORK_TIME {
            return Ok((total, false));
        }
    }
}

/// A search for accounts and rooms with old messages, on the disk of this node.
struct OldMessageSearch {
    durable: Arc<DurableTables>,
    table: Table,
    /// Messages are old if they were stored before this time, in microseconds since 1970.
    before: u64,
    domain: Option<String>,
    /// `Some(true)` selects only rooms, `Some(false)` selects only accounts, and `None` selects
    /// both.
    is_room: Option<bool>,
    muc_domains: BTreeSet<Box<str>>,
}

/// Result of one call of [`OldMessageSearch::next`], as a pair:
/// - The next account or room that has old messages, with the number of those messages. `None` if
///   this call found none; a later call may still find one.
/// - The key at which the next call continues. `None` if the search is complete.
type OldMessageSearchStep = (Option<(String, u64)>, Option<String>);

impl OldMessageSearch {
    fn next(&self, from: String) -> Result<OldMessageSearchStep, StoreError> {
        let (mut from, mut searched, mut limit) = (from.into_bytes(), 0, 1);
        loop {
            let (rows, next) = self.durable.scan(self.table, &from, limit)?;
            // removed rows stay for a while as tombstones, often many together: skip them in large
            // pages
            limit = if rows.is_empty() { PAGE_ROWS_MAX } else { 1 };
            let owner = rows.first().map(|(key, _)| owner_of(key).to_vec());
            from = match (owner, next) {
                (None, None) => return Ok((None, None)),
                (None, Some(next)) => next,
                (Some(owner), _) => {
                    // the search continues after all other rows of this owner
                    let next = [&owner[..], &[1]].concat();
                    let owner = String::from_utf8_lossy(&owner).into_owned();
                    let count = if self.matches(&owner) { self.count_old(&owner)? } else { 0 };
                    searched += 1;
                    if count > 0 || searched == BATCH_MAX {
                        let found = (count > 0).then_some((owner, count));
                        return Ok((found, String::from_utf8(next).ok()));
                    }
                    next
                }
            };
        }
    }

    fn matches(&self, owner: &str) -> bool {
        let domain = owner.split_once('@').map_or(owner, |(_, domain)| domain);
        let is_room = self.muc_domains.contains(domain);
        self.domain.as_deref().is_none_or(|wanted| wanted == domain)
            && self.is_room.is_none_or(|of_rooms| of_rooms == is_room)
    }

    fn count_old(&self, owner: &str) -> Result<u64, StoreError> {
        let (mut count, mut from) = (0, Vec::new());
        loop {
            let (rows, next) = self.durable.scan_owner(self.table, owner, &from, PAGE_ROWS_MAX)?;
            let is_old = |key: &[u8]| time_of(key).is_some_and(|time| time < self.before);
            let old = rows.iter().take_while(|(key, _)| is_old(key)).count();
            // rows with the time 0 are no messages, but the index of an imported archive
            count +=
                rows.iter().take(old).filter(|(key, _)| time_of(key) != Some(0)).count() as u64;
            match next {
                Some(next) if old == rows.len() => from = next,
                _ => return Ok(count),
            }
        }
    }
}
