//! Deletes the files of an account that has ended, and ends its upload slots.
//!
//! A slot's URL is valid without any row. So each deleted file gets a mark
//! until it would have expired. The mark also tells a node that was away to delete its copy.

use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use jabiru_cluster::hash::stable_hash;
use jabiru_router::account_end::{AccountEndFuture, AccountEndListener, EndedAccounts, search};
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_store::change::ChangeError;
use jabiru_store::schema::{IndexTerms, Place};
use jabiru_store::table::GlobalTable;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::upload::Uploads;
use crate::upload::account_files::{BATCH_ROWS_MAX, UPLOADS};
use crate::upload::slot::FileId;

/// The marks of deleted files. The value is [`account_hash`], and the label its hex digits.
pub(super) const DELETED: GlobalTable<FileId, Bytes> = GlobalTable::global(40, "deleted uploads")
    .stored_at(Place::settings("deleted uploads"))
    .indexed(|row| IndexTerms {
        labels: vec![HEXLOWER.encode(row.value)],
        ..IndexTerms::written(row)
    });

impl AccountEndListener for Uploads {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            for account in ended.unused(&modules, ended.accounts())? {
                let (files, hash) =
                    (self.account_files.of(account.as_str()).await?, account_hash(&account));
                for part in files.chunks(BATCH_ROWS_MAX) {
                    let marks = part.iter().map(|entry| DELETED.put(&entry.file, &hash));
                    self.durable.change(marks.collect::<Vec<_>>()).await?;
                    let rows =
                        part.iter().map(|entry| UPLOADS.remove(account.as_str(), &entry.file));
                    self.durable.change(rows.collect::<Vec<_>>()).await?;
                }
                let files: Vec<FileId> = files.iter().map(|entry| entry.file).collect();
                self.erase_from_bucket(&files).await;
            }
            Ok(Vec::new())
        })
    }

    fn on_each_node(
        self: Arc<Self>,
        _: Arc<dyn RouterHandle>,
        ended: Arc<EndedAccounts>,
        _: Vec<BareJid>,
    ) -> AccountEndFuture {
        Box::pin(async move {
            let label = |account| HEXLOWER.encode(&account_hash(account));
            let labels: Vec<String> = ended.accounts().map(label).collect();
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            for file in self.durable.find_by_label(&DELETED, &labels).await?.keys() {
                if self.is_marked(file) {
                    self.files.remove(file).await;
                }
            }
            Ok(())
        })
    }
}

impl Uploads {
    /// Whether a file must not be uploaded or downloaded, because its account has ended. Also true
    /// if the store cannot be read.
    pub(super) fn is_deleted(&self, file: FileId) -> bool {
        let mark = self.durable.global().get(&DELETED, &file);
        let mark =
            mark.inspect_err(|error| warn!(%error, "cannot read whether a file was deleted"));
        !matches!(mark, Ok(None))
    }

    /// Like [`Self::is_deleted`], for a caller that would delete the file: false if the store cannot
    /// be read.
    pub(super) fn is_marked(&self, file: FileId) -> bool {
        matches!(self.durable.global().get(&DELETED, &file), Ok(Some(_)))
    }

    /// Whether a file has neither expired nor been deleted.
    pub(super) fn is_wanted(&self, file: FileId) -> bool {
        self.retention.expires_at(file) > now_seconds() && !self.is_marked(file)
    }

    /// Lets files be stored and served again.
    pub(super) async fn remove_marks(&self, files: &[FileId]) -> Result<(), ChangeError> {
        let marked = files.iter().filter(|file| self.is_marked(**file));
        let removals: Vec<_> = marked.map(|file| DELETED.remove(file)).collect();
        self.change_in_batches(&removals).await?;
        self.durable.flush().await;
        Ok(())
    }

    /// Deletes this node's copies of marked files, and removes the marks of expired files.
    pub(super) async fn tidy_deleted_files(&self) -> Result<(), ChangeError> {
        let is_home = self.durable.global().is_home_node(&DELETED);
        let mut expired = Vec::new();
        for file in self.marked_files().await? {
            self.files.remove(file).await;
            if is_home && self.retention.expires_at(file) < self.durable.deletion_time_seconds() {
                expired.push(DELETED.remove(&file));
            }
        }
        self.change_in_batches(&expired).await
    }

    pub(super) async fn marked_files(&self) -> Result<Vec<FileId>, ChangeError> {
        let durable = Arc::clone(&self.durable);
        search(move || {
            let marks = durable.global().all(&DELETED)?.into_iter();
            Ok(marks.map(|(file, _)| file).collect())
        })
        .await
    }
}

/// Stands for the account in a mark, which may outlast the account by a year.
fn account_hash(account: &BareJid) -> Bytes {
    Bytes::copy_from_slice(&stable_hash(account.as_str().as_bytes()).to_le_bytes())
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn deleted_file_row_format() {
        let mut wire_format = WireFormatTest::load("account_end", "deleted files");
        let file = FileId::from_file_name(&format!("{:010x}{:032x}", 300, 7)).expect("a name");
        wire_format.check_encoding("a key", &DELETED.remove(&file).stored_key()[1..]);
        wire_format.finish();
    }
}
