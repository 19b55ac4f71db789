//! Reads the messages in the archive log for backups, and counts the messages that are older than a
//! given time. An archive's owner is an account or a chat room, and its home node is the node that
//! makes all changes to the archive. With more than three nodes, no single node has all archives,
//! so each home node is asked for its own archives.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_router::archive::OldMessageCounts;
use jabiru_store::backup::{BackupRow, FurtherBackupRows};
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::{OwnedRecord, RecordId};
use jabiru_store::log::requests::{CountRequest, ExportRequest};
use jabiru_store::row_owners::AccountIncarnation;
use jabiru_store::{Table, key_of};
use jabiru_util::supervision::spawn;
use tokio::sync::mpsc;

use crate::archive::store::ArchiveStore;
use crate::archive::store::record::{LoggedMessage, archive_id};

/// Maximum number of pages of messages that wait to be written to a backup. While the queue is
/// full, no further pages are requested.
const WAITING_PAGES_MAX: usize = 2;

/// The owner of an archive, with the data needed to decide which of its messages belong in a
/// backup.
struct BackupOwner {
    name: Arc<str>,
    /// Distinguishes the account from former accounts of the same name. It is `None` for a room,
    /// for a removed account, and for an account created by an older server version.
    account: Option<AccountIncarnation>,
    /// Messages before this id were deleted, or belonged to a removed account.
    first_kept: RecordId,
}

impl ArchiveStore {
    /// Reads all messages in the log for a backup. They are converted to rows of the database table
    /// `Archive`, a format that every server version can restore.
    pub fn backup_rows(self: Arc<Self>) -> FurtherBackupRows {
        let (pages, further_rows) = mpsc::channel(WAITING_PAGES_MAX);
        spawn(async move {
            if let Err(error) = self.send_backup_rows(&pages).await {
                // fails if the backup has ended with another error
                let _ = pages.send(Err(error)).await;
            }
        });
        FurtherBackupRows::new(further_rows)
    }

    async fn send_backup_rows(
        &self,
        pages: &mpsc::Sender<Result<Vec<BackupRow>, StoreError>>,
    ) -> Result<(), StoreError> {
        let Some(log) = &self.log else { return Ok(()) };
        for (node, share) in log.shares() {
            let mut next = Some((Box::default(), RecordId::MIN));
            while let Some((owner, from)) = next {
                let request = ExportRequest { owner, from, share: Some(share.clone()) };
                let (records, following) = log.export(node, request).await?;
                if pages.send(Ok(self.to_backup_rows(records)?)).await.is_err() {
                    return Ok(());
                }
                next = following;
            }
        }
        Ok(())
    }

    fn to_backup_rows(&self, records: Vec<OwnedRecord>) -> Result<Vec<BackupRow>, StoreError> {
        let mut rows = Vec::with_capacity(records.len());
        let mut last_owner: Option<BackupOwner> = None;
        for OwnedRecord { owner, record } in records {
            let owner = match last_owner.take().filter(|last| last.name == owner) {
                Some(last) => last,
                None => BackupOwner {
                    account: self.durable.incarnation(&owner)?,
                    first_kept: self.deletions.find_first_kept(&owner)?,
                    name: owner,
                },
            };
            let message = record.value.as_deref().and_then(LoggedMessage::decode);
            if let Some(message) = message.filter(|message| owner.has(record.id, message)) {
                let key = key_of(&owner.name, &archive_id(record.id).key());
                let value = Bytes::from(message.record.encode());
                let time = owner.row_time(message.record.archived_millis);
                rows.push(BackupRow::new(Table::Archive, key, value, time));
            }
            last_owner = Some(owner);
        }
        Ok(rows)
    }

    /// Counts each owner's old messages in the log. Implements `MessageArchive::old_messages`.
    ///
    /// A message is old if it was archived earlier than `before`, in microseconds since 1970. The
    /// counts are returned in pages, and `from` is the name of the owner at which the page starts.
    ///
    /// # Errors
    /// [`StoreError`]: a node has not answered.
    pub async fn old_messages(
        &self,
        before: u64,
        from: &str,
    ) -> Result<OldMessageCounts, StoreError> {
        let Some(log) = &self.log else { return Ok(OldMessageCounts::default()) };
        let (mut owners, mut next): (BTreeMap<Box<str>, u64>, Option<Box<str>>) =
            (BTreeMap::new(), None);
        for (node, share) in log.shares() {
            let before = RecordId::first_at(before);
            let request = CountRequest { share, first: from.into(), before };
            let counts = log.count_old(node, request).await?;
            owners.extend(counts.owners);
            // the page ends at the earliest name at which any node has more to report
            next = match (next, counts.next) {
                (Some(next), Some(other)) => Some(next.min(other)),
                (next, other) => next.or(other),
            };
        }
        if let Some(next) = &next {
            owners.retain(|owner, _| owner < next);
        }
        let owners = owners.into_iter().map(|(owner, count)| (owner.into(), count)).collect();
        Ok(OldMessageCounts { owners, next: next.map(Into::into) })
    }
}

impl BackupOwner {
    /// Whether a message belongs in the backup. It does unless it was deleted or belongs to a
    /// former account of the same name.
    fn has(&self, id: RecordId, message: &LoggedMessage) -> bool {
        id >= self.first_kept && message.belongs_to(self.account, id)
    }

    /// Returns the timestamp for a message's row in the backup, in milliseconds since 1970. The
    /// timestamp is always after the account's creation, even if the nodes' clocks differ.
    /// Otherwise the row would be attributed to a former account of the same name.
    fn row_time(&self, archived_millis: u64) -> u64 {
        let created = self.account.map_or(0, |account| account.created_millis() + 1);
        archived_millis.max(created)
    }
}
