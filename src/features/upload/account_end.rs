//! Deletes the files of an account that has ended, and ends its upload slots.
//!
//! A slot's URL is valid without any row. So each deleted file gets a mark in the settings table
//! until it would have expired. The mark also tells a node that was away to delete its copy.

use std::sync::Arc;

use jabiru_cluster::hash::stable_hash;
use jabiru_router::account_end::{AccountEndFuture, AccountEndListener, EndedAccounts, search};
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::{Table, key_of};
use jabiru_util::unix_time::now_seconds;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::upload::Uploads;
use crate::upload::slot::FileId;

/// First part of a mark's key; the name of the file follows. The value is [`account_hash`].
const NAME: &str = "deleted uploads";

/// Maximum number of marks in one transaction. This is an unmeasured default.
const MARKS_PER_CHANGE_MAX: usize = 256;

impl AccountEndListener for Uploads {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            for account in ended.unused(&modules, ended.accounts())? {
                let (uploads, name) = (Arc::clone(&self), account.clone());
                let files = search(move || uploads.account_files.with_keys(name.as_str())).await?;
                let hash = account_hash(&account);
                for part in files.chunks(MARKS_PER_CHANGE_MAX) {
                    let (keys, files): (Vec<Vec<u8>>, Vec<FileId>) = part.iter().cloned().unzip();
                    let mark = |file| DurableChange::put(Table::Settings, key(file), hash.clone());
                    self.durable.change(files.into_iter().map(mark).collect::<Vec<_>>()).await?;
                    self.account_files.remove(&keys).await?;
                }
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
            let hashes: Vec<Vec<u8>> = ended.accounts().map(account_hash).collect();
            for file in
                self.marked_files(move |mark| hashes.iter().any(|hash| hash == mark)).await?
            {
                self.files.remove(file).await;
            }
            Ok(())
        })
    }
}

impl Uploads {
    /// Whether a file must not be uploaded or downloaded, because its account has ended. Also true
    /// if the store cannot be read.
    pub(super) fn is_deleted(&self, file: FileId) -> bool {
        let mark = self.durable.get(Table::Settings, &key(file));
        let mark =
            mark.inspect_err(|error| warn!(%error, "cannot read whether a file was deleted"));
        !matches!(mark, Ok(None))
    }

    /// Deletes this node's copies of marked files, and removes the marks of expired files.
    pub(super) async fn tidy_deleted_files(&self) -> Result<(), ChangeError> {
        let is_home = self.cluster.members().home_node(NAME.as_bytes()) == self.cluster.me().id;
        let mut expired = Vec::new();
        for file in self.marked_files(|_| true).await? {
            self.files.remove(file).await;
            if is_home && self.retention.expires_at(file) < now_seconds() {
                expired.push(DurableChange::remove(Table::Settings, key(file)));
            }
        }
        for part in expired.chunks(MARKS_PER_CHANGE_MAX) {
            self.durable.change(part.to_vec()).await?;
        }
        Ok(())
    }

    async fn marked_files(
        &self,
        is_selected: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<Vec<FileId>, ChangeError> {
        let durable = Arc::clone(&self.durable);
        search(move || {
            let rows = durable.rows_of_owner(Table::Settings, NAME)?;
            let names = rows.iter().filter(|(_, mark)| is_selected(mark)).map(|(name, _)| name);
            Ok(names
                .filter_map(|name| FileId::from_file_name(str::from_utf8(name).ok()?))
                .collect())
        })
        .await
    }
}

fn key(file: FileId) -> Vec<u8> {
    key_of(NAME, file.file_name().as_bytes())
}

/// Stands for the account in a mark, which may outlast the account by a year.
fn account_hash(account: &BareJid) -> Vec<u8> {
    stable_hash(account.as_str().as_bytes()).to_le_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn deleted_file_row_format() {
        let mut wire_format = WireFormatTest::load("account_end", "deleted files");
        let file = FileId::from_file_name(&format!("{:010x}{:032x}", 300, 7)).expect("a name");
        wire_format.check_encoding("a key", &key(file));
        wire_format.finish();
    }
}
