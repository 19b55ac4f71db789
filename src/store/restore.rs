//! Restores the rows of a backup into the running cluster. By default, rows that were removed after
//! the backup stay removed. Rows that are probably outdated, such as offline messages, are also
//! left out.
//!
//! A row of the backup that is missing in the cluster normally counts as removed. But if the
//! cluster has lost its data since the backup, missing rows count as lost, and are restored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use tracing::info;

use crate::store::backup::{BackupError, BackupRow, SHA512_KEYS, TOKEN_IDENTITY, read_backup_file};
use crate::store::change::{ChangeConfirmation, ChangeError, DurableChange, Precondition};
use crate::store::engine::StoreError;
use crate::store::fields::{split_field_times, without_field_times};
use crate::store::merge::restored_value;
use crate::store::row::{DurableRow, hlc_from_millis, millis_from_hlc};
use crate::store::{DurableTables, Table, owner_of};

/// Maximum number of rows that are restored at the same time.
const PARALLEL_ROWS_MAX: usize = 1_024;

/// Options of the restore command.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Overwrite existing rows that differ from the backup. Otherwise they stay as they are.
    pub overwrite: bool,
    /// Also restore rows that are left out by default: those that were removed since the backup,
    /// and those that may be outdated, such as offline messages and blocked addresses.
    pub everything: bool,
}

/// How many rows of a backup were restored or left out.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    /// Rows that were restored.
    pub restored: u64,
    /// Rows that existed already and were not changed.
    pub kept: u64,
    /// Rows that were removed after the backup and stay removed.
    pub removed: u64,
    /// Number of rows that were left out because [`RestoreOptions::everything`] was not set. The
    /// key names the kind of row, such as `waiting messages`.
    pub left_out: BTreeMap<&'static str, u64>,
}

/// If a restore skips `table` by default, returns the label under which
/// [`RestoreSummary::left_out`] counts the skipped rows. Returns `None` for other tables.
///
/// Offline messages are skipped because they may have been delivered since the backup. Some other
/// tables, such as blocked addresses, are skipped because their rows could bring back what users
/// have since deleted.
///
/// `missing_were_removed` is false if the cluster has lost its data. Outdated rows are then better
/// than none, so only offline messages are skipped.
fn skipped_rows_name(table: Table, missing_were_removed: bool) -> Option<&'static str> {
    match table {
        Table::Accounts
        | Table::Roster
        | Table::Subscriptions
        | Table::Private
        | Table::Vcard
        | Table::Nodes
        | Table::Settings
        | Table::Pubsub
        | Table::Rooms => None,
        Table::Offline => Some("waiting messages"),
        Table::Last | Table::Blocked | Table::Archive | Table::Push if !missing_were_removed => {
            None
        }
        Table::Last => Some("last activities"),
        Table::Blocked => Some("blocked addresses"),
        Table::Archive => Some("archive entries"),
        Table::Push => Some("push registrations"),
    }
}

/// What to do with a row of a backup.
enum RestoreDecision {
    Write,
    Keep,
    KeepRemoved,
    Skip(&'static str),
}

impl DurableTables {
    /// Restores missing rows from the backup file at `path`, by ordinary changes to the durable
    /// tables. If the caller has already opened that file, the caller passes it as `file`.
    ///
    /// By default, existing rows keep their values, and rows that were removed on purpose stay
    /// removed. `options` can override both rules.
    ///
    /// # Errors
    /// [`BackupError`]. A damaged file changes nothing.
    pub async fn restore(
        self: &Arc<Self>,
        path: PathBuf,
        file: Option<File>,
        options: RestoreOptions,
    ) -> Result<RestoreSummary, BackupError> {
        let (part_sender, mut part_receiver) = tokio::sync::mpsc::channel(2);
        let durable = Arc::clone(self);
        let reader_task = tokio::task::spawn_blocking(move || {
            let failed = |source| BackupError::File { path: path.clone(), source };
            let file = file.map_or_else(|| File::open(&path), Ok).map_err(failed)?;
            // the first pass checks that the file is intact, the second restores its rows
            let mut is_same_store = Ok(false);
            read_backup_file(&file, &path, |part| {
                for backup_row in part {
                    if matches!(is_same_store, Ok(false)) {
                        is_same_store = durable.is_same_as_backup(&backup_row);
                    }
                }
                true
            })?;
            let is_same_store = is_same_store?;
            read_backup_file(&file, &path, |part| {
                part_sender.blocking_send((part, is_same_store)).is_ok()
            })
        });
        let mut summary = RestoreSummary::default();
        let mut changes = JoinSet::new();
        let mut table = Table::Accounts;
        // accounts that were removed and created again since the backup
        let mut recreated_accounts = BTreeSet::new();
        while let Some((part, is_same_store)) = part_receiver.recv().await {
            for backup_row in part {
                // Before the next table begins, all rows of this one must be on the local disk,
                // which may get them later than other disks. Otherwise an account's rows could be
                // restored before the account itself.
                let is_next = backup_row.table != std::mem::replace(&mut table, backup_row.table);
                while changes.len() >= if is_next { 1 } else { PARALLEL_ROWS_MAX } {
                    count_result(changes.join_next().await, &mut summary)?;
                }
                if is_next {
                    self.flush().await;
                }
                if backup_row.table == Table::Accounts && self.is_other_account(&backup_row)? {
                    recreated_accounts.insert(backup_row.key.clone());
                }
                let is_of_recreated_account = backup_row.table.belongs_to_accounts()
                    && recreated_accounts.contains(owner_of(&backup_row.key));
                match self.decide_restore(
                    &backup_row,
                    options,
                    is_same_store || is_of_recreated_account,
                )? {
                    RestoreDecision::Write => {}
                    RestoreDecision::Keep => {
                        summary.kept += 1;
                        continue;
                    }
                    RestoreDecision::KeepRemoved => {
                        summary.removed += 1;
                        continue;
                    }
                    RestoreDecision::Skip(name) => {
                        *summary.left_out.entry(name).or_default() += 1;
                        continue;
                    }
                }
                let precondition =
                    if options.overwrite { Precondition::Any } else { Precondition::Absent };
                let has_fields =
                    self.field_codecs.iter().any(|codec| codec.table == backup_row.table);
                let value = match has_fields {
                    true => restored_value(backup_row.value, hlc_from_millis(backup_row.time)),
                    false => backup_row.value,
                };
                let change = DurableChange::put(backup_row.table, backup_row.key, value)
                    .with_precondition(precondition);
                let durable = Arc::clone(self);
                changes.spawn(async move { durable.change([change]).await });
            }
        }
        while let Some(result) = changes.join_next().await {
            count_result(Some(result), &mut summary)?;
        }
        reader_task.await.unwrap_or(Err(BackupError::Stopping))?;
        info!(restored = ?summary, "backup restored");
        Ok(summary)
    }

    /// Whether this node still has `backup_row`, with the same timestamp as in the backup.
    ///
    /// A row that was lost and written again would have a new timestamp. So one match proves that
    /// the cluster has not lost its data, and that missing rows were removed on purpose.
    fn is_same_as_backup(&self, backup_row: &BackupRow) -> Result<bool, StoreError> {
        let row = self.row(backup_row.table, &backup_row.key)?;
        Ok(row.is_some_and(|row| {
            row.value.is_some() && millis_from_hlc(row.stamp.time) == backup_row.time
        }))
    }

    /// Whether the account in `backup_row` and the current account of that name are two different
    /// accounts. That happens if the account was removed and created again after the backup. It
    /// also happens if both sides of a network split created an account with that name.
    fn is_other_account(&self, backup_row: &BackupRow) -> Result<bool, StoreError> {
        let backup_incarnation =
            split_field_times(&backup_row.value).1.map_or(0, |times| times.incarnation);
        let current_incarnation =
            self.account_times(&backup_row.key)?.map_or(0, |account| account.incarnation);
        Ok(backup_incarnation > 0
            && current_incarnation > 0
            && backup_incarnation != current_incarnation)
    }

    /// Decides what to do with a row of a backup. If `missing_were_removed` is true, a row that is
    /// missing on this node counts as removed since the backup, even if no record of its removal
    /// (tombstone) is left.
    fn decide_restore(
        &self,
        backup_row: &BackupRow,
        options: RestoreOptions,
        missing_were_removed: bool,
    ) -> Result<RestoreDecision, StoreError> {
        // keys for SCRAM-SHA-512 and the subject of tokens belong to the password, which is restored
        let rest = backup_row.key.get(owner_of(&backup_row.key).len() + 1..);
        let is_credential = backup_row.table == Table::Last
            && rest.is_some_and(|rest| rest.starts_with(SHA512_KEYS) || rest == TOKEN_IDENTITY);
        if let Some(name) = skipped_rows_name(backup_row.table, missing_were_removed)
            .filter(|_| !options.everything && !is_credential)
        {
            return Ok(RestoreDecision::Skip(name));
        }
        let row = self.row(backup_row.table, &backup_row.key)?;
        let is_known = row.is_some();
        if let Some(DurableRow { value: Some(current), .. }) = row {
            let is_same = |current: &Bytes| {
                without_field_times(current) == without_field_times(&backup_row.value)
            };
            let is_kept = !options.overwrite || is_same(&current);
            return Ok(if is_kept { RestoreDecision::Keep } else { RestoreDecision::Write });
        }
        let is_removed =
            is_known || missing_were_removed || self.belonged_to_former_account(backup_row)?;
        Ok(if is_removed && !options.everything {
            RestoreDecision::KeepRemoved
        } else {
            RestoreDecision::Write
        })
    }

    /// Whether the row's account has been removed since the backup, even if a new account now has
    /// the same name.
    fn belonged_to_former_account(&self, backup_row: &BackupRow) -> Result<bool, StoreError> {
        if !backup_row.table.belongs_to_accounts() {
            return Ok(false);
        }
        let owner = owner_of(&backup_row.key);
        match self.row(Table::Accounts, owner)? {
            // there never was such an account: the owner is a chat room
            None => return Ok(false),
            Some(row) if row.value.is_none() => return Ok(true),
            Some(_) => {}
        }
        let account = self.account_times(owner)?;
        Ok(account.is_some_and(|account| hlc_from_millis(backup_row.time) < account.incarnation))
    }
}

type RestoreTaskResult = Result<Result<ChangeConfirmation, ChangeError>, tokio::task::JoinError>;

fn count_result(
    result: Option<RestoreTaskResult>,
    summary: &mut RestoreSummary,
) -> Result<(), BackupError> {
    match result {
        Some(Ok(Ok(_))) => summary.restored += 1,
        // another client has created the row in the meantime
        Some(Ok(Err(ChangeError::Exists))) => summary.kept += 1,
        Some(Ok(Err(source))) => {
            return Err(BackupError::Change { restored: summary.restored, source });
        }
        Some(Err(_)) => return Err(BackupError::Stopping),
        None => {}
    }
    Ok(())
}
