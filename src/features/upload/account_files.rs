//! Tracks how much disk space the uploaded files of each account use.
//!
//! Each upload slot is recorded as a row in a durable table, so the usage survives restarts. The
//! row is written by the account's home node, which is the node that makes all changes to the
//! account. That node removes the row when the file expires, or earlier if the slot was never used.

use std::sync::Arc;

use jabiru_session_manager::row_cache::AccountRowCache;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::{DurableTables, Table, key_of, owner_of};
use postcard::{from_bytes, to_stdvec};

use crate::upload::retention::Retention;
use crate::upload::slot::FileId;

/// Distinguishes the rows of uploaded files from the account's other rows in the same table. The
/// key of a file's row consists of the account, this prefix, and the file name.
const PREFIX: &[u8] = b"upload ";

/// Every file counts against its account's quota with at least this many bytes, because its row and
/// its directory entry also take space. This is an unmeasured default.
const COUNTED_BYTES_MIN: u64 = 16 << 10;

/// Maximum size of the cache of accounts and their files: the number of cached accounts plus the
/// number of cached files. A full cache takes about 5 MB.
const CACHED_FILES_MAX: usize = 100_000;

/// Maximum number of rows that are read or removed at a time. This is an unmeasured default.
const BATCH_ROWS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct AccountFiles {
    durable: Arc<DurableTables>,
    cache: AccountRowCache<AccountFile>,
}

/// An uploaded file, or a slot that may still be used to upload one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AccountFile {
    pub(super) file: FileId,
    /// Size of the file; for an unused slot, the size that the client has requested.
    pub(super) bytes: u64,
}

impl AccountFiles {
    pub(super) fn new(durable: Arc<DurableTables>) -> Self {
        Self { durable, cache: AccountRowCache::new(CACHED_FILES_MAX) }
    }

    /// Returns the files of an account, some of which may have expired. Files sent in messages come
    /// first, followed by profile files such as avatars. Each group is sorted oldest first.
    pub(super) fn of(&self, account: &str) -> Arc<[AccountFile]> {
        let changes = self.durable.write_count_of_owner(Table::Settings, account);
        self.cache.get_or_read(account, changes, || self.files_of_account(account))
    }

    fn files_of_account(&self, account: &str) -> Result<Vec<AccountFile>, StoreError> {
        let rows = self.durable.rows_of_owner(Table::Settings, account)?;
        Ok(rows.iter().filter_map(|(rest, row)| parse_row(rest, row)).collect())
    }

    /// Reads the files of an account from the store, each with the key of its row.
    pub(super) fn with_keys(&self, account: &str) -> Result<Vec<(Vec<u8>, FileId)>, StoreError> {
        let files = self.files_of_account(account)?;
        Ok(files.iter().map(|entry| (key(account, entry.file), entry.file)).collect())
    }

    /// Records a slot that was granted to an account.
    pub(super) async fn add(
        &self,
        account: &str,
        file: FileId,
        bytes: u64,
    ) -> Result<(), ChangeError> {
        let bytes = to_stdvec(&bytes).expect("a number can be written");
        self.durable
            .change([DurableChange::put(Table::Settings, key(account, file), bytes)])
            .await?;
        Ok(())
    }

    /// Searches the files of all accounts, and returns the selected ones with the keys of their
    /// rows. `is_selected` is called with each row's key and file.
    pub(super) fn find_all(
        &self,
        is_selected: impl Fn(&[u8], &AccountFile) -> bool,
    ) -> Result<Vec<(Vec<u8>, AccountFile)>, StoreError> {
        let (mut files, mut from) = (Vec::new(), Vec::new());
        loop {
            let (rows, next) = self.durable.scan(Table::Settings, &from, BATCH_ROWS_MAX)?;
            files.extend(rows.into_iter().filter_map(|(key, row)| {
                let rest = key.get(owner_of(&key).len() + 1..)?;
                let file = parse_row(rest, &row)?;
                is_selected(&key, &file).then_some((key, file))
            }));
            match next {
                Some(next) => from = next,
                None => return Ok(files),
            }
        }
    }

    /// Removes rows of expired files and of unused slots. `keys` come from [`Self::find_all`].
    pub(super) async fn remove(&self, keys: &[Vec<u8>]) -> Result<(), ChangeError> {
        for batch in keys.chunks(BATCH_ROWS_MAX) {
            let removal = |key: &Vec<u8>| DurableChange::remove(Table::Settings, key.clone());
            self.durable.change(batch.iter().map(removal).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }
}

fn key(account: &str, file: FileId) -> Vec<u8> {
    key_of(account, &[PREFIX, file.file_name().as_bytes()].concat())
}

fn parse_row(rest: &[u8], row: &[u8]) -> Option<AccountFile> {
    let name = std::str::from_utf8(rest.strip_prefix(PREFIX)?).ok()?;
    Some(AccountFile { file: FileId::from_file_name(name)?, bytes: from_bytes(row).ok()? })
}

/// Checks whether an account may store a new file of size `bytes`. Together with the account's
/// unexpired `files`, the new file must fit into the quota `bytes_max`. An account without
/// unexpired files may store one file of any size.
///
/// If the new file is refused, returns `Err(time)`. By that time, enough files will have expired to
/// accept it. Times are in seconds since 1970.
pub(super) fn check_quota(
    files: &[AccountFile],
    (bytes, bytes_max): (u64, u64),
    retention: Retention,
    now: u64,
) -> Result<(), u64> {
    let counted = |bytes: u64| bytes.max(COUNTED_BYTES_MIN);
    let files = files.iter().map(|entry| (retention.expires_at(entry.file), counted(entry.bytes)));
    let mut files: Vec<(u64, u64)> = files.filter(|(expires_at, _)| *expires_at > now).collect();
    // files of profiles are kept longer than others, so `files` is not in the order of expiry
    files.sort_unstable();
    let mut sum = files.iter().fold(counted(bytes), |sum, (_, size)| sum.saturating_add(*size));
    let mut last = None;
    for (expires_at, size) in files {
        if sum <= bytes_max {
            break;
        }
        sum = sum.saturating_sub(size);
        last = Some(expires_at);
    }
    last.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::upload::slot::{self, FilePurpose};

    #[test]
    fn uploaded_file_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("upload", "stored");
        let slot = slot::open(b"", &slot::seal(b"", 300, 1, "a/b", 7)).expect("a slot");
        wire_format.check_encoding("a key", &key("romeo@example.org", slot.file));
        wire_format.check_encoding("a row", &to_stdvec(&300_u64).expect("a number"));
        wire_format.finish();
    }

    #[test]
    fn upload_quota_counts_files_until_they_expire() {
        let file = |granted_at| {
            slot::open(b"", &slot::seal(b"", granted_at, 1, "", 7)).expect("a slot").file
        };
        let files =
            [1, 2, 3].map(|granted_at| AccountFile { file: file(granted_at), bytes: 100_000 });
        let retention = Retention { message_seconds: 100, profile_seconds: 100 };
        let check = |bytes, now, expected| {
            let result = check_quota(&files, (bytes, 400_000), retention, now);
            assert_eq!(result, expected, "{bytes} at {now}");
        };
        check(100_000, 100, Ok(()));
        check(100_001, 100, Err(101));
        check(200_001, 100, Err(102));
        check(200_000, 101, Ok(()));
        assert_eq!(
            check_quota(&files, (1, 315_000), retention, 100),
            Err(101),
            "the smallest file takes some space"
        );
        let row = to_stdvec(&300_u64).expect("a number");
        let key = key("a@b", file(7));
        assert_eq!(parse_row(&key[4..], &row), Some(AccountFile { file: file(7), bytes: 300 }));
        assert_eq!(parse_row(b"another setting", &row), None);
    }

    #[test]
    fn upload_quota_counts_files_in_the_order_in_which_they_expire() {
        let file = |purpose: FilePurpose, granted_at| {
            let token = slot::seal(b"", purpose.stamp(granted_at), 1, "", 7);
            let file = slot::open(b"", &token).expect("a slot").file;
            AccountFile { file, bytes: 100_000 }
        };
        let files = [file(FilePurpose::Message, 100), file(FilePurpose::Profile, 1)];
        let retention = Retention { message_seconds: 100, profile_seconds: 150 };
        let check = |bytes| check_quota(&files, (bytes, 300_000), retention, 110);
        assert_eq!(check(100_000), Ok(()));
        assert_eq!(check(200_000), Err(151), "the profile's file expires first");
        assert_eq!(check(300_000), Err(200));
    }
}
