//! Enforces the limits of archives: removes expired messages, and the oldest messages of archives
//! that have too many messages or bytes.
//!
//! Messages are stored in the log (append-only files) or in the durable table (rows that every node
//! has on disk). A file of the log is deleted once all its messages have expired. To remove
//! messages from the log earlier, a deletion mark is written, which hides all messages of an
//! archive before a given id. Rows of the durable table are removed in small batches, one archive
//! at a time, to spread the load.
//!
//! Each archive has a home node, which writes its deletion marks and removes its rows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jabiru_router::archive::id::ArchiveId;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::{LogRecord, OwnedRecord, RecordId};
use jabiru_store::log::record_store::{OwnerPage, RecordStore};
use jabiru_store::log::requests::count_before;
use jabiru_store::{Table, key_of, owner_of};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::archive::store::ArchiveStore;
use crate::archive::store::paging::ArchiveEntries;
use crate::archive::store::record::{ArchiveEntry, record_id};

/// How often all archives are checked against their limits. This is an unmeasured default. It can
/// be long: expired messages are hidden from clients anyway, and an archive that grows far too
/// large is trimmed without waiting for this check.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// Page size for listing the archives in the log.
const OWNERS_PAGE: usize = 1_024;

/// Number of messages that are read at a time to compute the size of an archive. Messages can be
/// large, half a mebibyte each, so only a few are read together.
const LARGE_BATCH: usize = 16;

/// How often the archives that were flagged as too large (`ArchiveStore::oversized`) are trimmed.
const OVERSIZED_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of messages that are removed at once.
const BATCH_MAX: usize = 256;
/// Pause after each batch of removals. It limits the rate to about 2,500 messages per second.
const BATCH_PAUSE: Duration = Duration::from_millis(100);

/// [`ArchiveStore::remove_before`] returns after it has removed this many messages from the durable
/// table, so that a call takes only seconds.
const REMOVED_PER_CALL: usize = 4_096;

/// Page size for listing removed accounts.
const ACCOUNTS_PAGE: usize = 256;

/// Converts the failure of a task that panicked while reading from the disk to a `ChangeError`.
fn failed(error: JoinError) -> ChangeError {
    ChangeError::Store(error.to_string())
}

/// Returns the time of the oldest message to keep when an archive is cut to its newest
/// `messages_max` messages. The time is in microseconds since 1970.
///
/// `first` and `last` are the ids of the archive's oldest and newest message. `number` is the
/// expected sequence number of the oldest message to keep. A binary search finds that message.
///
/// Sequence numbers can be out of order, for example after an import. The function then counts back
/// from the newest message instead, and returns `None` if there are too few messages.
fn find_first_of_latest(
    messages: &impl ArchiveEntries,
    (first, last): (ArchiveId, ArchiveId),
    number: u64,
    messages_max: u64,
) -> Result<Option<u64>, StoreError> {
    // The numbers increase with the positions. The wanted message is after `before`, and at
    // `position` or earlier.
    let (mut before, mut position) = (first.micros, last.micros);
    let next_from = |micros| -> Result<Option<ArchiveEntry>, StoreError> {
        let previous = ArchiveId { micros, dedup_id: 0 }.previous();
        Ok(messages.after(previous, 1)?.into_iter().next())
    };
    while position - before > 1 {
        let middle = before.midpoint(position);
        match next_from(middle)?.filter(|next| next.record.number < number) {
            Some(next) => before = next.id.micros.clamp(middle, position),
            None => position = middle,
        }
    }
    let skipped = next_from(position)?.map_or(0, |kept| kept.record.number.saturating_sub(number));
    if skipped <= messages_max / 10 {
        return Ok(Some(position));
    }
    // The numbers are out of order: a home node did not know the latest messages, or the archive
    // was imported or restored. Relying on the numbers could remove far too many messages, so count
    // the messages instead.
    let (mut before, mut missing) = (None, usize::try_from(messages_max).unwrap_or(usize::MAX));
    while missing > 0 {
        let mut entries = messages.before(before, BATCH_MAX)?;
        entries.truncate(missing);
        let Some(oldest) = entries.last() else { return Ok(None) };
        before = Some(oldest.id);
        missing -= entries.len();
    }
    Ok(before.map(|first_kept| first_kept.micros))
}

/// Finds the oldest message to keep if an archive is trimmed to `bytes_max` bytes. The newest
/// message is always kept, whatever its size. Returns `None` if the archive is empty.
fn find_first_within(
    messages: &impl ArchiveEntries,
    bytes_max: usize,
) -> Result<Option<ArchiveEntry>, StoreError> {
    let (mut first, mut bytes): (Option<ArchiveEntry>, _) = (None, 0);
    loop {
        let entries = messages.before(first.as_ref().map(|first| first.id), LARGE_BATCH)?;
        if entries.is_empty() {
            return Ok(first);
        }
        for entry in entries {
            bytes += entry.record.message.len();
            if bytes > bytes_max && first.is_some() {
                return Ok(first);
            }
            first = Some(entry);
        }
    }
}

impl ArchiveStore {
    /// Removes messages that exceed the limits for age, message count and size; runs until the
    /// process ends.
    pub(super) async fn enforce_retention(self: Arc<Self>) {
        let mut next_round = Instant::now() + CHECK_INTERVAL;
        loop {
            aligned_sleep(OVERSIZED_INTERVAL).await;
            let oversized: Vec<Box<str>> =
                self.oversized.iter().map(|account| account.clone()).collect();
            for account in oversized {
                self.oversized.remove(&account);
                self.shorten_if_home(&account).await;
            }
            if Instant::now() >= next_round {
                if let Err(error) = self.shorten_all().await {
                    warn!(%error, "cannot check archives for old messages");
                }
                next_round = Instant::now() + CHECK_INTERVAL;
            }
        }
    }

    /// Applies the limits for age, message count and size to all archives whose home node is this
    /// node. Also deletes the messages of removed accounts from the log, and loads all deletion
    /// marks into memory.
    async fn shorten_all(self: &Arc<Self>) -> Result<(), ChangeError> {
        let (mut from, mut marks) = (Vec::new(), self.removed_accounts()?);
        let removed: Vec<(Box<str>, RecordId)> =
            marks.iter().map(|(name, removed_at)| (name.clone(), *removed_at)).collect();
        for (name, removed_at) in removed {
            if self.deletions.is_known(&name, removed_at) {
                continue;
            }
            let is_done =
                self.delete_removed_account(&name, removed_at).await.unwrap_or_else(|error| {
                    warn!(account = %name, %error, "cannot delete the messages of a removed account");
                    false
                });
            if !is_done {
                marks.remove(&name);
            }
        }
        loop {
            let (rows, next) = self.durable.scan(Table::Archive, &from, 1)?;
            let account = rows.first().map(|(key, _)| owner_of(key).to_vec());
            from = match (account, next) {
                (Some(account), _) => {
                    let name = String::from_utf8_lossy(&account);
                    let mark = self.deletions.find(&name)?;
                    if mark > RecordId::MIN {
                        marks.insert((&*name).into(), mark);
                    }
                    self.shorten_if_home(&name).await;
                    // skip the remaining rows of this account
                    [&account[..], &[1]].concat()
                }
                (None, Some(next)) => next,
                (None, None) => {
                    self.deletions.set_known(marks);
                    return self.shorten_logged().await;
                }
            };
        }
    }

    /// Applies the limits for age, message count and size to the archives that have no rows in the
    /// durable table.
    async fn shorten_logged(self: &Arc<Self>) -> Result<(), ChangeError> {
        let Some(log) = &self.log else { return Ok(()) };
        let mut after = Box::<str>::default();
        loop {
            let log = Arc::clone(log);
            let list =
                spawn_blocking(move || log.log().changed_owners(None, &after, OWNERS_PAGE)).await;
            let OwnerPage { mut owners, is_last } = list.map_err(failed)??;
            for (owner, _) in &owners {
                if self.durable.scan_owner(Table::Archive, owner, &[], 1)?.0.is_empty() {
                    self.shorten_if_home(owner).await;
                }
            }
            match owners.pop().filter(|_| !is_last) {
                Some((last, _)) => after = last,
                None => return Ok(()),
            }
        }
    }

    /// Returns the time at which each removed account was removed, by account name.
    ///
    /// The time is given as a record id of the log, because these ids are ordered by time. Messages
    /// with lower ids belong to the removed account and are no longer needed.
    fn removed_accounts(&self) -> Result<HashMap<Box<str>, RecordId>, StoreError> {
        let (mut from, mut removed) = (Vec::new(), HashMap::new());
        loop {
            let (keys, next) =
                self.durable.tombstone_keys(Table::Accounts, &from, ACCOUNTS_PAGE)?;
            for key in keys {
                let millis = self.durable.removed_millis(Table::Accounts, &key)?;
                let first_kept = millis.map(|millis| millis.saturating_mul(1_000));
                let name: Box<str> = String::from_utf8_lossy(&key).into();
                removed.extend(first_kept.map(|first| (name, RecordId::first_at(first))));
            }
            match next {
                Some(next) => from = next,
                None => return Ok(removed),
            }
        }
    }

    /// Deletes a removed account's messages from the log. `removed_at` is the time of the removal,
    /// expressed as a message id. Only messages with lower ids are deleted.
    ///
    /// The account's tombstone hides the messages only for a limited time. After that, they would
    /// reappear in backups. If accounts come from an external service such as LDAP, a new user with
    /// the same name could also get the messages.
    ///
    /// Only the account's home node deletes, and returns `true` when it is done. Any other node
    /// returns `false` and must try again later: it may become the home node before the messages
    /// are deleted.
    async fn delete_removed_account(
        self: &Arc<Self>,
        name: &str,
        removed_at: RecordId,
    ) -> Result<bool, ChangeError> {
        let members = self.durable.cluster().members();
        let Some(log) = &self.log else { return Ok(true) };
        if members.home_node(name.as_bytes()) != members.me() {
            return Ok(false);
        }
        let (owner, mut from) = (Arc::<str>::from(name), RecordId::MIN);
        loop {
            let (log_reader, reader_owner) = (Arc::clone(log), Arc::clone(&owner));
            let read = spawn_blocking(move || {
                log_reader.log().records_from(&reader_owner, from, BATCH_MAX)
            });
            let records = read.await.map_err(failed)??;
            let last = records.last().filter(|_| records.len() >= BATCH_MAX).map(|last| last.id);
            let ids = records.iter().map(|record| record.id).filter(|id| *id < removed_at);
            let removal = |id| OwnedRecord {
                owner: Arc::clone(&owner),
                record: LogRecord { id, value: None },
            };
            let removals: Vec<OwnedRecord> = ids.map(removal).collect();
            // by now there may be a new account, with old messages that were imported
            if self.durable.removed_millis(Table::Accounts, name.as_bytes())?.is_none() {
                return Ok(true);
            }
            if !removals.is_empty() {
                log.append(removals).await?;
            }
            match last.and_then(RecordId::next).filter(|next| *next < removed_at) {
                Some(next) => from = next,
                None => return Ok(true),
            }
        }
    }

    async fn shorten_if_home(self: &Arc<Self>, account: &str) {
        let home = self.durable.cluster().members().home_node(account.as_bytes());
        let Ok(account) = BareJid::parse(account) else { return };
        if home != self.durable.cluster().me().id {
            return;
        }
        match self.shorten(&account).await {
            Ok(0) => {}
            Ok(count) => debug!(%account, count, "removed old messages"),
            Err(error) => warn!(%account, %error, "cannot remove old messages"),
        }
    }

    /// Trims an archive to its limits, and returns the number of removed messages.
    ///
    /// First removes the messages that are older than `archive.keep`. Then removes the oldest
    /// messages until the archive is within `archive.messages_max` and [`Self::bytes_max`].
    async fn shorten(self: &Arc<Self>, account: &BareJid) -> Result<usize, ChangeError> {
        let expired = self.remove_rows(account, self.expired_before(), usize::MAX).await?;
        self.remove_index_rows(account, self.expired_before()).await?;
        self.deletions.remove_expired(account.as_str()).await?;
        let (store, owner) = (Arc::clone(self), account.clone());
        let search = spawn_blocking(move || store.find_excess(&owner));
        let Some((first_kept, count)) = search.await.map_err(failed)?? else { return Ok(expired) };
        self.remove_rows(account, first_kept.micros(), usize::MAX).await?;
        let (store, owner) = (Arc::clone(self), account.clone());
        let search = spawn_blocking(move || store.has_logged_before(&owner, first_kept));
        if search.await.map_err(failed)?? {
            self.deletions.delete_before(account.as_str(), first_kept, false).await?;
        }
        Ok(expired + count)
    }

    /// Whether the log has a message in the archive of `owner` whose id is lower than `id`.
    fn has_logged_before(&self, owner: &BareJid, id: RecordId) -> Result<bool, StoreError> {
        let Some(log) = &self.log else { return Ok(false) };
        let first = log.log().records_from(owner.as_str(), RecordId::MIN, 1)?.pop();
        Ok(first.is_some_and(|first| first.id < id))
    }

    /// Finds where to cut an archive that exceeds `archive.messages_max` or [`Self::bytes_max`].
    /// Returns the smallest id to keep, and the number of messages to remove. Returns `None` if the
    /// archive is within both limits.
    fn find_excess(&self, owner: &BareJid) -> Result<Option<(RecordId, usize)>, StoreError> {
        let reader = self.reader(owner, 0)?;
        let Some((first, last)) = reader.first_and_last()? else { return Ok(None) };
        // this sum counts duplicates too, so if it is too large, the messages are read and measured
        let logged_bytes = match &self.log {
            Some(log) => log.log().bytes_from(owner.as_str(), record_id(first.id))?,
            None => 0,
        };
        let is_large = logged_bytes > self.bytes_max() as u64;
        let kept = if is_large { find_first_within(&reader, self.bytes_max())? } else { None };
        let by_size = kept.filter(|kept| kept.id > first.id).map(|kept| {
            let count = kept.record.number.saturating_sub(first.record.number);
            (RecordId::first_at(kept.id.micros), usize::try_from(count).unwrap_or(usize::MAX))
        });
        Ok(by_size.max(self.find_excess_by_number(owner, &reader, (first, last))?))
    }

    fn find_excess_by_number(
        &self,
        owner: &BareJid,
        reader: &impl ArchiveEntries,
        (first, last): (ArchiveEntry, ArchiveEntry),
    ) -> Result<Option<(RecordId, usize)>, StoreError> {
        let messages_max = u64::try_from(self.config.messages_max).unwrap_or(u64::MAX);
        let number = (last.record.number + 1).saturating_sub(messages_max);
        let is_in_order = first.record.number <= last.record.number;
        // if the numbers are out of order, the numbering has restarted at 1
        let first_number = if is_in_order { first.record.number } else { 1 };
        // update the in-memory state of the archive, but do not create it for an idle archive
        if let Some(tail) = self.tails.get(owner.as_str()).map(|tail| Arc::clone(&tail)) {
            tail.lock().first_number = number.max(first_number);
        }
        if first_number >= number {
            return Ok(None);
        }
        let count = usize::try_from(number - first_number).unwrap_or(usize::MAX);
        let position = find_first_of_latest(reader, (first.id, last.id), number, messages_max)?;
        Ok(position.map(|position| (RecordId::first_at(position), count)))
    }

    /// Removes the account's messages that were archived earlier than `before`, in microseconds
    /// since 1970, and returns how many were removed. A call can stop early: see
    /// `REMOVED_PER_CALL`. Implements `MessageArchive::remove_before`.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn remove_before(
        self: Arc<Self>,
        account: &BareJid,
        before: u64,
    ) -> Result<usize, ChangeError> {
        self.complete(account).await;
        let rows = self.remove_rows(account, before, REMOVED_PER_CALL).await?;
        if rows >= REMOVED_PER_CALL {
            return Ok(rows);
        }
        let (store, owner, end) = (Arc::clone(&self), account.clone(), RecordId::first_at(before));
        let counting = spawn_blocking(move || -> Result<(u64, Option<RecordId>), StoreError> {
            let Some(log) = &store.log else { return Ok((0, None)) };
            let expired = RecordId::first_at(store.expired_before());
            let first = store.deletions.find_first_kept(owner.as_str())?.max(expired);
            let count = count_before(log.log(), owner.as_str(), first, end)?;
            // a mark at `before` would also hide new messages if the clock of the caller is ahead
            let last =
                end.previous().map(|end| log.log().records_back_from(owner.as_str(), end, 1));
            let last = last.transpose()?.and_then(|records| records.first()?.id.next());
            Ok((count, last))
        });
        let (logged, first_kept) = counting.await.map_err(failed)??;
        if let Some(first_kept) = first_kept.filter(|_| logged > 0) {
            self.deletions.delete_before(account.as_str(), first_kept, false).await?;
        }
        Ok(rows + usize::try_from(logged).unwrap_or(usize::MAX))
    }

    /// Removes an account's old messages from the durable table, and returns their number. `since`
    /// is the start of the period to keep, in microseconds since 1970. Stops early once at least
    /// `enough` messages are removed.
    async fn remove_rows(
        &self,
        account: &BareJid,
        since: u64,
        enough: usize,
    ) -> Result<usize, ChangeError> {
        let (mut from, mut count) = (Vec::new(), 0);
        loop {
            let (rows, next) =
                self.durable.scan_owner(Table::Archive, account.as_str(), &from, BATCH_MAX)?;
            let messages: Vec<ArchiveId> =
                rows.iter().filter_map(|(key, _)| ArchiveId::of_key(key)).collect();
            let removals: Vec<DurableChange> = messages
                .iter()
                .take_while(|id| id.micros < since)
                .map(|id| {
                    DurableChange::remove(Table::Archive, key_of(account.as_str(), &id.key()))
                })
                .collect();
            let is_done = removals.len() < messages.len();
            if !removals.is_empty() {
                count += removals.len();
                self.durable.change(removals).await?;
                sleep(BATCH_PAUSE).await;
            }
            match next {
                Some(next) if !is_done && count < enough => from = next,
                _ => return Ok(count),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::archive::store::record::ArchiveRecord;

    /// Messages at the positions 1, 2 and so on.
    struct NumberedMessages(Vec<ArchiveEntry>);

    impl ArchiveEntries for NumberedMessages {
        fn after(
            &self,
            after: Option<ArchiveId>,
            limit: usize,
        ) -> Result<Vec<ArchiveEntry>, StoreError> {
            let later = self.0.iter().filter(|entry| Some(entry.id) > after);
            Ok(later.take(limit).cloned().collect())
        }

        fn before(
            &self,
            before: Option<ArchiveId>,
            limit: usize,
        ) -> Result<Vec<ArchiveEntry>, StoreError> {
            let is_earlier = |id: ArchiveId| before.is_none_or(|before| id < before);
            let earlier = self.0.iter().rev().filter(|entry| is_earlier(entry.id));
            Ok(earlier.take(limit).cloned().collect())
        }
    }

    /// The position of the first message that stays in an archive with these sequence numbers if
    /// ten messages are allowed.
    fn first_kept(numbers: impl IntoIterator<Item = u64>) -> Option<u64> {
        let entry = |(micros, number): (u64, u64)| {
            let (with, message) = ("a@b".into(), Bytes::new());
            let record = ArchiveRecord::new(number, 0, with, message);
            ArchiveEntry { id: ArchiveId { micros, dedup_id: 7 }, record }
        };
        let messages = NumberedMessages((1..).zip(numbers).map(entry).collect());
        let (first, last) = messages.0.first().zip(messages.0.last()).expect("some messages");
        let number = last.record.number + 1 - 10;
        find_first_of_latest(&messages, (first.id, last.id), number, 10).expect("readable")
    }

    #[test]
    fn archive_keeps_its_latest_messages_up_to_a_size() {
        let entry = |(micros, bytes): (u64, usize)| {
            let (with, message) = ("a@b".into(), vec![b'x'; bytes].into());
            let record = ArchiveRecord::new(micros, 0, with, message);
            ArchiveEntry { id: ArchiveId { micros, dedup_id: 7 }, record }
        };
        let first_kept = |sizes: &[usize]| {
            let sizes = sizes.iter().copied();
            let messages = NumberedMessages((1..).zip(sizes).map(entry).collect());
            find_first_within(&messages, 10).expect("readable").map(|first| first.id.micros)
        };
        assert_eq!(first_kept(&[]), None);
        assert_eq!(first_kept(&[1; 40]), Some(31));
        assert_eq!(first_kept(&[3, 3, 3]), Some(1));
        assert_eq!(first_kept(&[1, 99, 2]), Some(3));
        assert_eq!(first_kept(&[1, 99]), Some(2), "the newest message stays");
    }

    #[test]
    fn archive_keeps_its_latest_messages_whatever_their_numbers() {
        assert_eq!(first_kept(1..=25), Some(16));
        let unknown_latest = (91_u64..=100).chain(1..=20).chain(101..=103);
        assert_eq!(first_kept(unknown_latest), Some(24), "the last ten of 33");
        assert_eq!(first_kept([1, 2, 101, 102]), None, "there are only four");
        assert_eq!(first_kept((91_u64..=100).chain(1..=15)), Some(16), "they begin again");
    }
}
