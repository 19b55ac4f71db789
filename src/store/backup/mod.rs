//! Writes backups. A backup is one file with the rows of the durable tables at one point in time.
//! The module `restore` restores backups. The file states its format version and ends with a
//! checksum, so a truncated or modified file is refused before anything is restored.
//!
//! The declaration of a table says whether its rows are left out ([`BackupPolicy`]).
//!
//! Format, version 1:
//!
//! - a line of text,
//! - any number of **parts**. A part is a list of rows in postcard encoding, preceded by its length
//!   in bytes (u32, little endian). A row consists of key space, key, value and time.
//! - the end: a length of 0, the number of rows (u64), and the SHA-256 of all bytes before it.
//!
//! Version 2 has the contents of uploaded files behind the other rows, as rows of a key space that
//! no table has ([`FilePart`]). A backup without files has version 1, which older nodes can restore.

pub mod restore;
mod restored_accounts;

use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use jabiru_host::fs::{self, File};
use jabiru_host::thread::spawn_blocking;
use jabiru_util::folders::sync_name;
use jabiru_util::info;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use crate::DurableTables;
use crate::change::{ChangeError, DurableChange};
use crate::core::requests::{decode, encode};
use crate::engine::{StoreError, StoreReader};
use crate::row::layout::{KeySpace, owner_in, row_key, split_key};
use crate::row::{DurableRow, millis_from_hlc};
use crate::schema::{BackupPolicy, TableRegistry};
use crate::table::row_owners::RowOwnerCache;

/// The first line of a backup.
const HEADER: &[u8] = b"jabiru backup 1\n";

/// The first line of a backup with uploaded files.
const HEADER_WITH_FILES: &[u8] = b"jabiru backup 2\n";

/// The key space of [`FilePart`]s. No table may have this id.
const FILES_SPACE: KeySpace = KeySpace(140);

/// The bytes with which every backup begins, whatever its format version.
const HEADER_PREFIX: &[u8] = b"jabiru backup ";

/// Maximum number of rows of the durable tables that are written to one part of a backup.
const PART_ROWS: usize = 512;

/// Maximum size of a part that is accepted when a backup is read, in bytes. A larger part is
/// treated as damage. This version writes much smaller parts.
const PART_BYTES_MAX: u32 = 512 << 20;

/// Target size of a part, in bytes. The writer starts a new part as soon as the rows of the current
/// one reach this size.
const PART_BYTES: usize = 1 << 20;

/// How many rows a backup contains, and how many it lacks because they are damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupSummary {
    /// Number of rows in the backup.
    pub rows: u64,
    /// Number of rows that are missing in the backup, because they are damaged on this node's disk.
    pub damaged: u64,
}

/// Why a backup was not written or not restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is not a backup.
    #[error("{0} is not a Jabiru backup; nothing was changed")]
    NotABackup(PathBuf),
    /// Another version of Jabiru has written the file, in a format that this version cannot read.
    #[error("{0} was written by another version of Jabiru; nothing was changed")]
    OtherVersion(PathBuf),
    /// The file is truncated or was modified.
    #[error("{0} is damaged or not complete; nothing was changed")]
    Damaged(PathBuf),
    /// The backup lacks an account that was to be restored.
    #[error("the backup has no account {0}; nothing was changed")]
    NoAccount(String),
    /// An account that was to be restored is still being removed.
    #[error("{0} is still being removed: try again in a moment; nothing was changed")]
    BeingRemoved(String),
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A row could not be restored.
    #[error(
        "stopped after {restored} rows: {source}; the restored rows stay, and the command can be repeated"
    )]
    Change {
        /// How many rows were restored before the error.
        restored: u64,
        /// Why a row could not be restored.
        source: ChangeError,
    },
    /// The node is stopping.
    #[error("this node is stopping")]
    Stopping,
}

/// Additional rows for a backup: the archived messages, which are kept in a separate log rather
/// than in the durable tables. The rows arrive over a channel, in pages. An error in the channel
/// aborts the backup.
#[derive(Debug)]
pub struct FurtherBackupRows(Vec<BackupPages>, Option<BackupPages>);

/// Pages of rows for a backup. They end when the channel is closed.
pub type BackupPages = mpsc::Receiver<Result<Vec<BackupRow>, StoreError>>;

/// A part of an uploaded file in a backup. The parts of a file follow each other from offset 0, and
/// an empty one ends it. A file that could not be read to its end may begin again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePart {
    /// The name of the file.
    pub name: String,
    /// The size of the whole file.
    pub size: u64,
    /// Where in the file `bytes` are.
    pub offset: u64,
    /// The content.
    pub bytes: Bytes,
}

impl FurtherBackupRows {
    /// Wraps the channel on which the pages of rows arrive. The sender signals the end of the rows
    /// by closing the channel.
    pub fn new(pages: mpsc::Receiver<Result<Vec<BackupRow>, StoreError>>) -> Self {
        Self(vec![pages], None)
    }

    /// Adds the rows of another source.
    #[must_use]
    pub fn with_rows(mut self, pages: BackupPages) -> Self {
        self.0.push(pages);
        self
    }

    /// Adds uploaded files, whose pages have rows of [`BackupRow::of_file`].
    #[must_use]
    pub fn with_files(self, pages: mpsc::Receiver<Result<Vec<BackupRow>, StoreError>>) -> Self {
        Self(self.0, Some(pages))
    }

    fn header(&self) -> &'static [u8] {
        if self.1.is_some() { HEADER_WITH_FILES } else { HEADER }
    }

    /// Blocks until the next page is there.
    fn next_page(&mut self) -> Option<Result<Vec<BackupRow>, StoreError>> {
        self.0.iter_mut().chain(&mut self.1).find_map(BackupPages::blocking_recv)
    }

    /// Creates an empty source of rows. The backup then contains only the durable tables, without
    /// the separate log of archived messages.
    pub fn none() -> Self {
        Self::new(mpsc::channel(1).1)
    }
}

/// A row in a backup. It holds either a row of a durable table or a message from the separate log
/// of archived messages.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRow {
    #[serde(with = "split_key")]
    pub(super) stored_key: Vec<u8>,
    pub(super) value: Bytes,
    /// When the row was written, in milliseconds since 1970.
    ///
    /// For a row of an account, this time is never earlier than the account's creation. With an
    /// earlier time, a restore would take the row for a leftover of a removed account with the same
    /// name.
    pub(super) time: u64,
}

impl BackupRow {
    /// Creates a row for a backup. `time` is when the row was written, in milliseconds since 1970.
    ///
    /// For a row of an account, the caller must raise `time` to at least the account's creation
    /// time. With an earlier time, a restore would take the row for a leftover of a removed account
    /// with the same name.
    pub fn new(space: KeySpace, key: Vec<u8>, value: Bytes, time: u64) -> Self {
        Self { stored_key: row_key(space, &key), value, time }
    }

    /// The row for a part of an uploaded file.
    pub fn of_file(part: &FilePart) -> Self {
        Self::new(FILES_SPACE, Vec::new(), encode(part), 0)
    }

    fn is_file_part(&self) -> bool {
        KeySpace::of(&self.stored_key) == FILES_SPACE
    }

    /// Like [`Self::new`], for the row that `change` would write.
    pub fn of(change: &DurableChange, time: u64) -> Self {
        Self {
            stored_key: change.stored_key.clone(),
            value: change.value.clone().unwrap_or_default(),
            time,
        }
    }
}

impl DurableTables {
    /// Writes a backup of the durable tables and of the archived messages (`further_rows`).
    ///
    /// If `file` is given, the backup is written to it, and `path` is used only in errors and in
    /// the log. Otherwise the backup is written to a new file at `path`, which replaces any
    /// existing file.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn back_up(
        self: &Arc<Self>,
        path: PathBuf,
        file: Option<File>,
        mut further_rows: FurtherBackupRows,
    ) -> Result<BackupSummary, BackupError> {
        let durable = Arc::clone(self);
        let write = move || {
            let snapshot = durable.rows.snapshot()?;
            let failed = |source| BackupError::File { path: path.clone(), source };
            let mut write = |file: &File| {
                let file = (BufWriter::new(file), further_rows.header());
                let next_page = || further_rows.next_page();
                write_backup(&*snapshot, &durable.tables, next_page, file, &failed)
            };
            let summary = match file {
                Some(file) => write(&file)?,
                None => replace_file(&path, failed, write)?,
            };
            info!(file = %path.display(), rows = summary.rows, "backup written");
            Ok(summary)
        };
        spawn_blocking(write).await.unwrap_or(Err(BackupError::Stopping))
    }
}

/// Creates or atomically replaces the file at `path`. The closure `write` fills a temporary file,
/// which is then renamed to `path`. If the temporary file stays empty, `path` is left untouched.
/// The new file has the mode 0600.
///
/// # Errors
/// Returns any error from `write`. I/O errors are converted with `failed`.
pub fn replace_file<T, E>(
    path: &Path,
    failed: impl Fn(io::Error) -> E,
    write: impl FnOnce(&File) -> Result<T, E>,
) -> Result<T, E> {
    let mut new_path = path.as_os_str().to_owned();
    new_path.push(".new");
    match fs::remove_file(&new_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let mut options = fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(&new_path).map_err(&failed)?;
    let written = write(&file).and_then(|result| {
        file.sync_all().map_err(&failed)?;
        if file.metadata().map_err(&failed)?.len() > 0 {
            fs::rename(&new_path, path).map_err(&failed)?;
            sync_name(path).map_err(&failed)?;
        }
        Ok(result)
    });
    // if the new file still has its temporary name, it is incomplete or empty
    let _ = fs::remove_file(&new_path);
    written
}

/// A writer that computes the checksum of everything written.
struct ChecksumWriter<W> {
    inner: W,
    hasher: Sha256,
}

impl<W: Write> ChecksumWriter<W> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.inner.write_all(bytes)
    }

    fn write_part(&mut self, rows: &[BackupRow]) -> io::Result<()> {
        let part = postcard::to_vec(rows).map_err(io::Error::other)?;
        let length = u32::try_from(part.len()).map_err(io::Error::other)?;
        self.put(&length.to_le_bytes())?;
        self.put(&part)
    }

    /// Writes the end of the file: the number of rows and the checksum.
    fn write_end(&mut self, rows: u64) -> io::Result<()> {
        self.put(&0u32.to_le_bytes())?;
        self.put(&rows.to_le_bytes())?;
        let sum = self.hasher.clone().finalize();
        self.inner.write_all(&sum)?;
        self.inner.flush()
    }
}

fn write_backup(
    reader: &dyn StoreReader,
    tables: &TableRegistry,
    mut next_further_page: impl FnMut() -> Option<Result<Vec<BackupRow>, StoreError>>,
    (file, header): (impl Write, &[u8]),
    failed: &impl Fn(io::Error) -> BackupError,
) -> Result<BackupSummary, BackupError> {
    let mut out = ChecksumWriter { inner: file, hasher: Sha256::new() };
    let mut summary = BackupSummary { rows: 0, damaged: 0 };
    out.put(header).map_err(failed)?;
    for space in KeySpace::in_use(reader)? {
        let (prefix, mut from) = ([space.0], Vec::new());
        let mut owners = RowOwnerCache::default();
        loop {
            let rows = reader.scan(&prefix, &from, PART_ROWS)?;
            let is_last = rows.len() < PART_ROWS;
            let mut part = Vec::new();
            let mut bytes = 0;
            for (key, stored) in rows {
                from = [&key, &[0][..]].concat();
                if tables.backup_policy(&key) == BackupPolicy::Excluded {
                    continue;
                }
                let Some(row) = DurableRow::decode(&stored) else {
                    summary.damaged += 1;
                    continue;
                };
                // rows left by a former account of this name are not needed
                if row.value.is_none() || !owners.is_owned(reader, &key, &row)? {
                    continue;
                }
                let Some(value) = row.value else { continue };
                bytes += stored.len();
                let mut time = millis_from_hlc(row.stamp.time);
                if space.belongs_to_accounts()
                    && let Some(account) = owners.account_times(reader, owner_in(&key))?
                    && account.incarnation > 0
                {
                    // The clock may have been ahead when the account was created. Then the row has
                    // an earlier time than its account, and would count as a row of a former
                    // account.
                    time = time.max(millis_from_hlc(account.incarnation) + 1);
                }
                part.push(BackupRow { stored_key: key, value, time });
                if bytes >= PART_BYTES {
                    out.write_part(&part).map_err(failed)?;
                    summary.rows += part.len() as u64;
                    (part, bytes) = (Vec::new(), 0);
                }
            }
            if !part.is_empty() {
                out.write_part(&part).map_err(failed)?;
                summary.rows += part.len() as u64;
            }
            if is_last {
                break;
            }
        }
    }
    let mut file_parts = 0;
    while let Some(page) = next_further_page() {
        let mut page = page?;
        // an offline message can be both a row and a record
        page.retain(|row| {
            KeySpace::of(&row.stored_key) != KeySpace::OFFLINE
                || !has_value(reader, &row.stored_key)
        });
        if !page.is_empty() {
            out.write_part(&page).map_err(failed)?;
            summary.rows += page.len() as u64;
            file_parts += page.iter().filter(|row| row.is_file_part()).count() as u64;
        }
    }
    out.write_end(summary.rows).map_err(failed)?;
    Ok(BackupSummary { rows: summary.rows - file_parts, ..summary })
}

fn has_value(reader: &dyn StoreReader, key: &[u8]) -> bool {
    let row = reader.get(key).ok().flatten().and_then(|stored| DurableRow::decode(&stored));
    row.is_some_and(|row| row.value.is_some())
}

/// Reads a backup from its start to its end, and calls `on_part` with the rows of each part. If
/// `on_part` returns `false`, reading stops without an error, and the checksum is not verified.
/// `path` is used only in errors. Uploaded files are left out.
pub(super) fn read_backup_file(
    file: &File,
    path: &Path,
    mut on_part: impl FnMut(Vec<BackupRow>) -> bool,
) -> Result<(), BackupError> {
    read_all_rows(file, path, |mut rows| {
        rows.retain(|row| !row.is_file_part());
        on_part(rows)
    })
}

/// Calls `on_part` with the parts of the uploaded files in a backup, until it returns `false`. The
/// checksum is verified only at the end, so the rows should have been restored before.
///
/// # Errors
/// [`BackupError`].
pub fn read_uploaded_files(
    file: &File,
    path: &Path,
    mut on_part: impl FnMut(FilePart) -> bool,
) -> Result<(), BackupError> {
    let mut header = [0; HEADER.len()];
    if file.read_exact_at(&mut header, 0).is_ok() && header == HEADER {
        return Ok(());
    }
    read_all_rows(file, path, |rows| {
        let parts = rows.iter().filter(|row| row.is_file_part());
        parts.filter_map(|row| decode(&row.value)).all(&mut on_part)
    })
}

fn read_all_rows(
    mut file: &File,
    path: &Path,
    on_part: impl FnMut(Vec<BackupRow>) -> bool,
) -> Result<(), BackupError> {
    let failed = |source| BackupError::File { path: path.to_owned(), source };
    file.rewind().map_err(failed)?;
    match read_backup(BufReader::new(file), on_part) {
        Ok(()) => Ok(()),
        Err(BackupReadError::NotABackup) => Err(BackupError::NotABackup(path.to_owned())),
        Err(BackupReadError::OtherVersion) => Err(BackupError::OtherVersion(path.to_owned())),
        Err(BackupReadError::Damaged) => Err(BackupError::Damaged(path.to_owned())),
        Err(BackupReadError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(BackupError::Damaged(path.to_owned()))
        }
        Err(BackupReadError::Io(error)) => Err(failed(error)),
    }
}

enum BackupReadError {
    NotABackup,
    OtherVersion,
    Damaged,
    Io(io::Error),
}

impl From<io::Error> for BackupReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

fn read_backup(
    mut file: impl Read,
    mut on_part: impl FnMut(Vec<BackupRow>) -> bool,
) -> Result<(), BackupReadError> {
    let mut hasher = Sha256::new();
    let mut header = Vec::new();
    file.by_ref().take(HEADER.len() as u64).read_to_end(&mut header)?;
    match header.as_slice() {
        HEADER | HEADER_WITH_FILES => hasher.update(&header),
        header if header.starts_with(HEADER_PREFIX) => return Err(BackupReadError::OtherVersion),
        _ => return Err(BackupReadError::NotABackup),
    }
    let mut rows = 0u64;
    loop {
        let mut length = [0; 4];
        file.read_exact(&mut length)?;
        hasher.update(length);
        let length = u32::from_le_bytes(length);
        if length == 0 {
            break;
        }
        if length > PART_BYTES_MAX {
            return Err(BackupReadError::Damaged);
        }
        // memory is allocated only for bytes that are in the file, whatever length it states
        let mut part = Vec::new();
        file.by_ref().take(length.into()).read_to_end(&mut part)?;
        hasher.update(&part);
        let part: Vec<BackupRow> =
            postcard::from_bytes(&part).map_err(|_| BackupReadError::Damaged)?;
        rows += part.len() as u64;
        if !on_part(part) {
            return Ok(());
        }
    }
    let mut row_count = [0; 8];
    file.read_exact(&mut row_count)?;
    hasher.update(row_count);
    let mut checksum = Vec::new();
    file.read_to_end(&mut checksum)?;
    let is_intact =
        u64::from_le_bytes(row_count) == rows && checksum == hasher.finalize().as_slice();
    if is_intact { Ok(()) } else { Err(BackupReadError::Damaged) }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;

    use super::*;
    use crate::core::requests::encode as encode_value;
    use crate::engine::memory::MemoryStore;
    use crate::engine::{Store, StoreWrite};
    use crate::merge::fields::FieldTimes;
    use crate::row::incarnation::change_id;
    use crate::row::{RowTimestamp, hlc_from_millis};
    use crate::schema::Place;
    use crate::table::OwnerTable;
    use crate::wire_format::SPACE_NAMES;

    fn backup(rows: u32) -> (Vec<u8>, BackupSummary) {
        let store = MemoryStore::default();
        for row in 0..rows {
            let stamp = RowTimestamp::after(None, hlc_from_millis(5), NodeId::new(1, 1));
            // every tenth row was removed
            let value = (row % 10 != 0).then(|| Bytes::from(vec![7; 3_000]));
            let key = row_key(KeySpace(6), format!("u{row}@im").as_bytes());
            let stored = DurableRow { stamp, change_id: 1, value }.encode();
            store.write(&[StoreWrite::Put(key, stored)]).expect("written");
        }
        let mut file = Vec::new();
        let failed = |source| BackupError::File { path: "x".into(), source };
        let summary =
            write_backup(&store, &TableRegistry::default(), || None, (&mut file, HEADER), &failed)
                .expect("written");
        (file, summary)
    }

    #[test]
    fn backup_is_read_as_it_was_written() {
        let (file, summary) = backup(1_500);
        assert_eq!(summary, BackupSummary { rows: 1_350, damaged: 0 });
        let mut rows = Vec::new();
        let read = read_backup(&*file, |part| {
            rows.extend(part);
            true
        });
        assert!(read.is_ok());
        assert_eq!(rows.len(), 1_350);
        assert!(rows.iter().all(|row| row.stored_key[0] == 6 && row.value.len() == 3_000));
        assert!(rows.iter().any(|row| row.stored_key == b"\x06u11@im" && row.time == 5));
    }

    #[test]
    fn backup_leaves_out_rows_of_former_accounts() {
        let store = MemoryStore::default();
        let put = |table, key: &str, time, change_id, value: Bytes| {
            let stamp = RowTimestamp::after(None, hlc_from_millis(time), NodeId::new(1, 1));
            let stored = DurableRow { stamp, change_id, value: Some(value) }.encode();
            store
                .write(&[StoreWrite::Put(row_key(table, key.as_bytes()), stored)])
                .expect("written");
        };
        // the clock was ahead when the second account was created
        let [first, second] = [hlc_from_millis(10), hlc_from_millis(900)];
        let mut times = FieldTimes { incarnation: second, ..FieldTimes::default() };
        times.add_former_incarnation(first);
        put(KeySpace::ACCOUNTS, "romeo@im", 20, 1, times.append_to(b"keys".to_vec()));
        put(KeySpace(2), "romeo@im\0own", 25, change_id(second, 7), "x".into());
        put(KeySpace(2), "romeo@im\0former", 30, change_id(first, 7), "x".into());
        let mut file = Vec::new();
        let failed = |source| BackupError::File { path: "x".into(), source };
        let further = || {
            let (key, value) = (b"romeo@im\0message".to_vec(), "x".into());
            vec![BackupRow::new(KeySpace(12), key, value, 950)]
        };
        let mut pages = [Vec::new(), further()].into_iter().map(Ok);
        write_backup(
            &store,
            &TableRegistry::default(),
            || pages.next(),
            (&mut file, HEADER),
            &failed,
        )
        .expect("written");
        let mut rows = Vec::new();
        let read = read_backup(&*file, |part| {
            rows.extend(part);
            true
        });
        assert!(read.is_ok());
        let [account, own, further] = &rows[..] else { panic!("{rows:?}") };
        assert_eq!((further.stored_key[0], further.time), (12, 950));
        assert_eq!((account.stored_key[0], account.time), (1, 20));
        assert_eq!(own.stored_key, b"\x02romeo@im\0own");
        assert!(
            hlc_from_millis(own.time) > second,
            "otherwise it would count as a row of the former account"
        );
    }

    #[test]
    fn backup_leaves_out_excluded_tables_and_keeps_unknown_ones() {
        const KEPT: OwnerTable<str, ()> = OwnerTable::of_accounts(8, "kept");
        const EXCLUDED: OwnerTable<str, ()> = OwnerTable::of_accounts(15, "excluded")
            .stored_at(Place::shared(8, b"token "))
            .with_backup(BackupPolicy::Excluded);
        const UNKNOWN: OwnerTable<str, ()> = OwnerTable::of_names(130, "unknown");
        let store = MemoryStore::default();
        let keys = [&KEPT, &EXCLUDED, &UNKNOWN].map(|table| table.stored_key("romeo@im", "1"));
        let stamp = RowTimestamp::after(None, 5, NodeId::new(1, 1));
        let row = DurableRow { stamp, change_id: 1, value: Some(Bytes::new()) }.encode();
        store.write(&keys.clone().map(|key| StoreWrite::Put(key, row.clone()))).expect("written");
        let tables = TableRegistry::new([KEPT.schema(), EXCLUDED.schema()]).expect("valid");
        let (mut file, mut read) = (Vec::new(), Vec::new());
        let failed = |source| BackupError::File { path: "x".into(), source };
        write_backup(&store, &tables, || None, (&mut file, HEADER), &failed).expect("written");
        let result = read_backup(&*file, |part| {
            read.extend(part.into_iter().map(|row| row.stored_key));
            true
        });
        assert!(result.is_ok());
        assert_eq!(read, [keys[0].clone(), keys[2].clone()]);
    }

    #[test]
    fn backup_wire_format() {
        let mut wire_format = jabiru_util::wire_format::WireFormatTest::load("durable", "backup");
        let value = Bytes::from_static(b"value");
        let row_of =
            |space| vec![BackupRow::new(KeySpace(space), b"romeo@im".to_vec(), value.clone(), 300)];
        // one file with the first key spaces, and one for each that was added later
        let parts: Vec<_> = (1..=10).map(row_of).collect();
        let encode = |parts: &Vec<Vec<BackupRow>>| {
            let mut out = ChecksumWriter { inner: Vec::new(), hasher: Sha256::new() };
            out.put(HEADER).expect("written");
            parts.iter().for_each(|part| out.write_part(part).expect("written"));
            let rows = parts.iter().map(|part| part.len() as u64).sum();
            out.write_end(rows).expect("written");
            out.inner
        };
        let read = |file: &[u8]| {
            let mut parts = Vec::new();
            let read = read_backup(file, |part| {
                parts.push(part);
                true
            });
            read.is_ok().then_some(parts)
        };
        wire_format.check_codec("a row of each table", &parts, encode, read);
        for (space, name) in (1..).zip(SPACE_NAMES).skip(10) {
            wire_format.check_codec(
                &format!("a row of {name}"),
                &vec![row_of(space)],
                encode,
                read,
            );
        }
        wire_format.check_encoding("head", HEADER);
        wire_format.check_encoding("head with files", HEADER_WITH_FILES);
        let part = FilePart { name: "a".into(), size: 300, offset: 7, bytes: value.clone() };
        wire_format.check_encoding("a part of a file", &encode_value(&BackupRow::of_file(&part)));
        wire_format.finish();
    }

    #[test]
    fn modified_or_truncated_backup_is_refused() {
        let (file, _) = backup(30);
        let is_intact = |file: &[u8]| read_backup(file, |_| true).is_ok();
        assert!(is_intact(&file));
        for at in (0..file.len()).step_by(97).chain(file.len() - 45..file.len()) {
            let mut changed = file.clone();
            changed[at] ^= 0x10;
            assert!(!is_intact(&changed), "byte {at} was changed");
            assert!(!is_intact(&file[..at]), "only {at} bytes");
        }
        assert!(!is_intact(&[&file[..], b"x"].concat()));
        assert!(matches!(
            read_backup(&b"PK\x03\x04"[..], |_| true),
            Err(BackupReadError::NotABackup)
        ));
        assert!(matches!(
            read_backup(&b"jabiru backup 9\n"[..], |_| true),
            Err(BackupReadError::OtherVersion)
        ));
    }
}
