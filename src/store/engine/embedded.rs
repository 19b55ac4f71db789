//! The default store. It is a single file, managed by redb.
//!
//! redb was chosen because it refuses to open a file that was cut, or damaged after a crash. fjall
//! 3.1.13, the alternative, opened a damaged journal without an error, and thousands of synced rows
//! were missing. fjall writes more rows a second, but changes are committed in batches, and fjall's
//! longest stall of a commit was seven times that of redb 4.6.0.

mod erasure;

use std::fmt;
use std::ops::Bound;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use jabiru_host::fs;
use jabiru_util::folders::sync_name;
use parking_lot::{Mutex, RwLock};
use redb::{
    Database, DatabaseError, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, Table,
    TableDefinition, TableError,
};

use self::erasure::{WrittenKeys, copy_path};
use crate::engine::medium::{FileMedium, StoreMedium, SyncTrackingBackend};
use crate::engine::{Store, StoreError, StoreReader, StoreWrite, StoredRows, key_range};

/// The only table in the file. Modules that use the store separate their rows by key prefixes.
const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

/// Smallest size of redb's page cache, in bytes: see [`cache_bytes`]. With it, each of three nodes
/// with 600 busy devices reads about 125 pages a second from its file.
const CACHE_BYTES_MIN: u64 = 2 << 20;

/// Largest size of redb's page cache, in bytes. This is an unmeasured default.
const CACHE_BYTES_MAX: u64 = 64 << 20;

/// Minimum number of consecutive new rows for which a redb cursor is used. Shorter runs are
/// inserted one by one, because opening a cursor costs as much as several inserts. This is an
/// unmeasured default.
const RUN_ROWS_MIN: usize = 32;

/// A store whose rows are in a single file.
pub struct EmbeddedStore {
    /// `None` if the store is closed, or has failed and could not be opened again yet.
    database: RwLock<Option<OpenDatabase>>,
    is_closed: AtomicBool,
    /// Why the last write failed, if it did. The errors that follow from it name this cause.
    write_failure: Mutex<Option<String>>,
    written: Mutex<WrittenKeys>,
    path: PathBuf,
    place: Arc<str>,
    medium: Arc<dyn StoreMedium>,
}

/// An open store file.
struct OpenDatabase {
    /// What readers get, unless the last write has failed. Beginning a read takes longer than finding a
    /// row. redb also lets none begin while it grows and syncs its file, so a hanging disk would stop
    /// each thread that reads a row. This field is dropped before the database is closed.
    committed: RwLock<Option<CommittedRows>>,
    database: Database,
    /// Whether the file is open for reading only. redb may repair a file when it opens it. If the
    /// file is read-only, such repairs are kept in memory.
    is_read_only: bool,
    /// Each snapshot has a clone.
    readers: Arc<()>,
}

type CommittedRows = Arc<ReadOnlyTable<&'static [u8], &'static [u8]>>;

impl OpenDatabase {
    fn new(database: Database, is_read_only: bool) -> Self {
        let committed = RwLock::new(read_rows(&database).ok());
        Self { committed, database, is_read_only, readers: Arc::default() }
    }

    fn committed_rows(&self) -> Result<CommittedRows, redb::Error> {
        // the guard keeps a write from beginning meanwhile
        let committed = self.committed.read();
        committed.clone().map_or_else(|| read_rows(&self.database), Ok)
    }
}

fn read_rows(database: &Database) -> Result<CommittedRows, redb::Error> {
    Ok(Arc::new(database.begin_read()?.open_table(ROWS)?))
}

/// Consistent view of all rows of the store, as they were when it was taken.
struct EmbeddedSnapshot {
    rows: CommittedRows,
    place: Arc<str>,
    _reader: Arc<()>,
}

/// Why the store's file cannot be opened. The file is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    /// Another process has opened the file.
    #[error("the store {path} is in use: does another node run with this data directory?")]
    InUse {
        /// The path of the store's file.
        path: PathBuf,
    },
    /// The file is not a store, or is damaged.
    #[error(
        "the store {path} is damaged or not a store of this program ({reason}); nothing was changed. Restore a backup, or move the file away: this node then copies all data from the other nodes"
    )]
    Damaged {
        /// The path of the store's file.
        path: PathBuf,
        /// Error text of redb.
        reason: String,
    },
    /// The operating system cannot open, read or write the file, for example because of its
    /// permissions, a full or failing disk, or too many open files. The file may be intact.
    #[error("the store {path} cannot be opened: {reason}")]
    Inaccessible {
        /// The path of the store's file.
        path: PathBuf,
        /// Error text of the operating system.
        reason: String,
    },
}

impl EmbeddedStore {
    /// Opens the file, or creates it with access for its owner only.
    ///
    /// # Errors
    /// [`StoreOpenError`].
    pub fn open(path: &Path) -> Result<Self, StoreOpenError> {
        let inaccessible = |error: &dyn fmt::Display| StoreOpenError::Inaccessible {
            path: path.to_owned(),
            reason: error.to_string(),
        };
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder).map_err(|error| inaccessible(&error))?;
        }
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        options.open(path).map_err(|error| inaccessible(&error))?;
        let medium = FileMedium::new(path);
        let is_empty = || fs::metadata(path).is_ok_and(|file| file.len() == 0);
        if is_empty()
            && let Ok(Some(_lock)) = medium.try_lock()
            && is_empty()
        {
            // if this fails, redb fills the file in place, or reports why it cannot
            let _ = erasure::replace_by_empty_store(path);
        }
        fs::canonicalize(path)
            .and_then(|path| sync_name(&path))
            .map_err(|error| inaccessible(&error))?;
        let store = Self::open_at(path, Arc::new(medium))?;
        // only a crash leaves it behind
        let _ = fs::remove_file(copy_path(path));
        Ok(store)
    }

    /// Whether any process has opened the file as a store.
    pub fn is_in_use(path: &Path) -> bool {
        matches!(FileMedium::new(path).try_lock(), Ok(None))
    }

    fn open_at(path: &Path, medium: Arc<dyn StoreMedium>) -> Result<Self, StoreOpenError> {
        let place = path.display().to_string().into();
        let database = RwLock::new(Some(open(path, &medium, open_writable)?));
        let (is_closed, written) = (AtomicBool::new(false), Mutex::default());
        let write_failure = Mutex::default();
        Ok(Self {
            database,
            is_closed,
            write_failure,
            written,
            path: path.to_owned(),
            place,
            medium,
        })
    }

    fn failed(&self, error: &redb::Error) -> StoreError {
        StoreError { place: Arc::clone(&self.place), reason: error.to_string().into() }
    }

    fn begin_snapshot(&self) -> Result<EmbeddedSnapshot, StoreError> {
        let database = self.database.read();
        let database = database.as_ref().ok_or_else(|| self.closed_error())?;
        let rows = database.committed_rows().map_err(|error| self.failed(&error))?;
        let _reader = Arc::clone(&database.readers);
        Ok(EmbeddedSnapshot { rows, place: Arc::clone(&self.place), _reader })
    }

    fn closed_error(&self) -> StoreError {
        self.unusable("it is closed, or it failed and cannot be opened again yet")
    }

    fn unusable(&self, state: &str) -> StoreError {
        let reason = match &*self.write_failure.lock() {
            Some(cause) => format!("{state} ({cause})").into(),
            None => state.into(),
        };
        StoreError { place: Arc::clone(&self.place), reason }
    }
}

/// Opens the store's file by calling `open_medium`. An error, or a panic in redb, is returned as a
/// [`StoreOpenError`]. `path` is used only in that error.
fn open(
    path: &Path,
    medium: &Arc<dyn StoreMedium>,
    open_medium: impl Fn(&Arc<dyn StoreMedium>) -> Result<OpenDatabase, redb::Error>,
) -> Result<OpenDatabase, StoreOpenError> {
    // redb panics if it finds some kinds of damage
    let opened = std::panic::catch_unwind(AssertUnwindSafe(|| open_medium(medium)));
    let damaged = |reason: String| StoreOpenError::Damaged { path: path.to_owned(), reason };
    match opened {
        Ok(Ok(database)) => Ok(database),
        Ok(Err(redb::Error::DatabaseAlreadyOpen)) => {
            Err(StoreOpenError::InUse { path: path.to_owned() })
        }
        Ok(Err(redb::Error::Io(error))) if is_system_error(&error) => {
            Err(StoreOpenError::Inaccessible { path: path.to_owned(), reason: error.to_string() })
        }
        Ok(Err(error)) => Err(damaged(error.to_string())),
        Err(_) => Err(damaged("its pages are invalid".into())),
    }
}

/// Whether the error comes from the operating system, in which case the file itself may be intact.
/// Such errors are recognised by their OS error code. The errors that redb reports for an invalid
/// or truncated file have no such code.
fn is_system_error(error: &std::io::Error) -> bool {
    // the system refuses an offset that no file can have, which only a damaged file contains
    error.raw_os_error().is_some() && error.kind() != std::io::ErrorKind::InvalidInput
}

/// Opens the store's file for writing. If an earlier write or sync failed, the whole file is first
/// rewritten to the disk and verified. If the rewrite fails, the file is opened for reading only.
fn open_writable(medium: &Arc<dyn StoreMedium>) -> Result<OpenDatabase, redb::Error> {
    let backend = SyncTrackingBackend::open(medium).map_err(redb::Error::Io)?;
    let is_rewritten = medium.is_unsynced() && {
        let lock =
            medium.try_lock().map_err(redb::Error::Io)?.ok_or(redb::Error::DatabaseAlreadyOpen)?;
        let is_rewritten = backend.rewrite().is_ok();
        drop(lock);
        is_rewritten
    };
    if medium.is_unsynced() && !is_rewritten {
        drop(backend);
        return open_read_only(medium);
    }
    let database = open_database(backend, is_rewritten)?;
    if is_rewritten {
        medium.set_unsynced(false);
    }
    // write only if the table is missing: a full disk accepts no writes, but can be read
    if let Err(TableError::TableDoesNotExist(_)) = database.begin_read()?.open_table(ROWS) {
        let transaction = database.begin_write()?;
        transaction.open_table(ROWS)?;
        transaction.commit()?;
    }
    Ok(OpenDatabase::new(database, false))
}

/// Opens the store's file for reading only. Any repairs that redb makes to the file are kept in
/// memory.
fn open_read_only(medium: &Arc<dyn StoreMedium>) -> Result<OpenDatabase, redb::Error> {
    let backend = SyncTrackingBackend::open_read_only(medium).map_err(redb::Error::Io)?;
    Ok(OpenDatabase::new(open_database(backend, false)?, true))
}

fn open_database(backend: SyncTrackingBackend, is_checked: bool) -> Result<Database, redb::Error> {
    let file_bytes = redb::StorageBackend::len(&backend)?;
    let mut builder = Database::builder();
    builder.set_cache_size(cache_bytes(file_bytes)).set_check_integrity_on_open(is_checked);
    builder.create_with_backend(backend).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => redb::Error::DatabaseAlreadyOpen,
        other => other.into(),
    })
}

/// The size of redb's page cache for a file. It is chosen whenever the file is opened, so also after
/// each erasure.
///
/// The cache is for the inner pages of the tree and the rows that are read most. The operating
/// system caches the rest. redb keeps each page that it reads or writes until its cache is full, so
/// a larger cache would fill with pages that only an import or a scrub has used.
fn cache_bytes(file_bytes: u64) -> usize {
    (file_bytes / 8).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX) as usize
}

/// Applies the writes in `batch` in order. Returns whether a value was deleted or has shrunk, as it
/// does when a tombstone replaces it.
fn apply(
    rows: &mut Table<'_, &'static [u8], &'static [u8]>,
    mut batch: &[StoreWrite],
) -> Result<bool, redb::Error> {
    let (mut until_next_try, mut has_removed) = (0, false);
    while let Some((write, rest)) = batch.split_first() {
        if until_next_try == 0 && batch.len() >= RUN_ROWS_MIN {
            let inserted = insert_run(rows, batch)?;
            if inserted > 0 {
                batch = batch.get(inserted..).unwrap_or_default();
                continue;
            }
            until_next_try = RUN_ROWS_MIN;
        }
        until_next_try = until_next_try.saturating_sub(1);
        has_removed |= match write {
            StoreWrite::Put(key, value) => {
                rows.insert(&**key, &**value)?.is_some_and(|old| old.value().len() > value.len())
            }
            StoreWrite::Delete(key) => rows.remove(&**key)?.is_some(),
        };
        batch = rest;
    }
    Ok(has_removed)
}

/// Inserts the first writes of `batch` into `rows` in bulk, if they form a run. A run is a sequence
/// of puts with ascending keys that all fall into one gap between the table's existing keys. A bulk
/// insert saves space, because it fills whole pages.
///
/// Returns the number of inserted rows. Inserts nothing if the run has fewer than [`RUN_ROWS_MIN`]
/// puts.
fn insert_run(
    rows: &mut Table<'_, &'static [u8], &'static [u8]>,
    batch: &[StoreWrite],
) -> Result<usize, redb::Error> {
    let Some(StoreWrite::Put(first, _)) = batch.first() else { return Ok(0) };
    let mut cursor = rows.lower_bound_mut(Bound::Included(&**first))?;
    let next = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
    let mut last: Option<&[u8]> = None;
    let puts = batch.iter().map_while(|write| match write {
        StoreWrite::Put(key, value) => {
            let is_in_run = last.replace(key).is_none_or(|last| last < &**key)
                && next.as_ref().is_none_or(|next| key < next);
            is_in_run.then_some((key, value))
        }
        StoreWrite::Delete(_) => None,
    });
    let run: Vec<_> = puts.collect();
    let count = run.len();
    if count < RUN_ROWS_MIN {
        return Ok(0);
    }
    for (key, value) in run {
        cursor.insert_before(&**key, &**value)?;
    }
    cursor.close()?;
    Ok(count)
}

impl StoreReader for EmbeddedSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let value = self.rows.get(key).map_err(|error| self.failed(error))?;
        Ok(value.map(|value| value.value().to_vec()))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<StoredRows, StoreError> {
        let mut found = Vec::new();
        let range = self.rows.range(from.max(prefix)..).map_err(|error| self.failed(error))?;
        for row in range.take(limit) {
            let (key, value) = row.map_err(|error| self.failed(error))?;
            if !key.value().starts_with(prefix) {
                break;
            }
            found.push((key.value().to_vec(), value.value().to_vec()));
        }
        Ok(found)
    }
}

impl EmbeddedSnapshot {
    fn scan_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<StoredRows, StoreError> {
        let (first, end) = key_range(prefix, before);
        let bounds = (first.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice));
        let range = self.rows.range(bounds).map_err(|error| self.failed(error))?;
        let mut found = Vec::new();
        for row in range.rev().take(limit) {
            let (key, value) = row.map_err(|error| self.failed(error))?;
            found.push((key.value().to_vec(), value.value().to_vec()));
        }
        Ok(found)
    }

    fn failed(&self, error: redb::StorageError) -> StoreError {
        StoreError { place: Arc::clone(&self.place), reason: error.to_string().into() }
    }
}

impl StoreReader for EmbeddedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.begin_snapshot()?.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<StoredRows, StoreError> {
        self.begin_snapshot()?.scan(prefix, from, limit)
    }
}

impl Store for EmbeddedStore {
    fn scan_back(
        &self,
        prefix: &[u8],
        before: Option<&[u8]>,
        limit: usize,
    ) -> Result<StoredRows, StoreError> {
        self.begin_snapshot()?.scan_back(prefix, before, limit)
    }

    fn snapshot(&self) -> Result<Box<dyn StoreReader + Send>, StoreError> {
        Ok(Box::new(self.begin_snapshot()?))
    }

    fn write(&self, batch: &[StoreWrite]) -> Result<(), StoreError> {
        let mut written = self.written.lock();
        written.note(batch);
        if self.medium.is_unsynced() {
            return Err(self.unusable(
                "a sync failed, and the disk may lack some of the rows that can be read",
            ));
        }
        let database = self.database.read();
        let opened = database.as_ref().ok_or_else(|| self.closed_error())?;
        if opened.is_read_only {
            return Err(self.unusable("the disk accepted no writes when the store was opened"));
        }
        let write = || -> Result<_, redb::Error> {
            let rows = opened.committed_rows()?;
            *opened.committed.write() = Some(rows);
            let mut transaction = opened.database.begin_write()?;
            transaction.set_durability(Durability::Immediate)?;
            let has_removed = apply(&mut transaction.open_table(ROWS)?, batch)?;
            transaction.commit()?;
            Ok(has_removed)
        };
        let result = write();
        let rows = result.as_ref().ok().and_then(|_| read_rows(&opened.database).ok());
        *opened.committed.write() = rows;
        *self.write_failure.lock() = result.as_ref().err().map(ToString::to_string);
        written.is_clean &= matches!(result, Ok(false));
        result.map(drop).map_err(|error| self.failed(&error))
    }

    fn probe_disk(&self) -> Result<(), StoreError> {
        let failed = |error: std::io::Error| self.failed(&redb::Error::Io(error));
        self.medium.probe_disk().map_err(failed)
    }

    fn reopen(&self) -> Result<(), StoreError> {
        let lock = || self.database.write();
        // close the file first, because it can be opened only once. The lock is released, so that
        // readers get an error at once instead of waiting.
        let previous = lock().take();
        drop(previous);
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(self.closed_error());
        }
        let opened = open(&self.path, &self.medium, open_writable)
            .or_else(|error| match error {
                // it may still be possible to read the file, for example if the disk is full
                StoreOpenError::Inaccessible { .. } => {
                    open(&self.path, &self.medium, open_read_only)
                }
                other => Err(other),
            })
            .map_err(|error| StoreError {
                place: Arc::clone(&self.place),
                reason: error.to_string().into(),
            })?;
        let mut database = lock();
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(self.closed_error());
        }
        *database = Some(opened);
        Ok(())
    }

    fn close(&self) {
        let mut database = self.database.write();
        self.is_closed.store(true, Ordering::Relaxed);
        drop(database.take());
    }
}

impl fmt::Debug for EmbeddedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EmbeddedStore({})", self.place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::medium::tests::FakeMachine;
    use crate::engine::memory::MemoryStore;

    /// Checks the behaviour that every store must have.
    fn check_store_contract(store: &dyn Store) {
        let put = |key: &str, value: &str| StoreWrite::Put(key.into(), value.into());
        store.write(&[put("a/1", "x"), put("a/2", "y"), put("b/1", "z")]).expect("written");
        store.write(&[StoreWrite::Delete(b"a/1".to_vec()), put("a/3", "w")]).expect("written");
        assert_eq!(store.get(b"a/1").expect("read"), None);
        assert_eq!(store.get(b"a/2").expect("read"), Some(b"y".to_vec()));
        let keys = |prefix: &[u8], from: &[u8], limit| -> Vec<String> {
            let rows = store.scan(prefix, from, limit).expect("read");
            rows.into_iter().map(|(key, _)| String::from_utf8(key).expect("text")).collect()
        };
        assert_eq!(keys(b"a/", b"", 9), ["a/2", "a/3"]);
        assert_eq!(keys(b"a/", b"a/2\0", 9), ["a/3"]);
        assert_eq!(keys(b"", b"", 2), ["a/2", "a/3"]);
        assert_eq!(keys(b"c", b"", 9), [""; 0]);
        let back = |prefix: &[u8], before: Option<&[u8]>, limit| -> Vec<String> {
            let rows = store.scan_back(prefix, before, limit).expect("read");
            rows.into_iter().map(|(key, _)| String::from_utf8(key).expect("text")).collect()
        };
        assert_eq!(back(b"a/", None, 9), ["a/3", "a/2"]);
        assert_eq!(back(b"a/", Some(b"a/3"), 9), ["a/2"]);
        assert_eq!(back(b"a/", Some(b"z"), 1), ["a/3"]);
        assert_eq!(back(b"", None, 2), ["b/1", "a/3"]);
        for empty in [back(b"a/", Some(b"a/"), 9), back(b"b/", Some(b"a"), 9), back(b"c", None, 9)]
        {
            assert_eq!(empty, [""; 0]);
        }
        store.write(&[StoreWrite::Put(vec![0xFF, 0xFF, 7], vec![])]).expect("written");
        let rows = store.scan_back(&[0xFF, 0xFF], None, 9).expect("read");
        assert_eq!(rows, [(vec![0xFF, 0xFF, 7], vec![])], "no key follows these");
    }

    #[test]
    fn all_stores_fulfil_the_contract() {
        check_store_contract(&MemoryStore::default());
        let folder = tempfile::tempdir().expect("a folder");
        check_store_contract(&EmbeddedStore::open(&folder.path().join("rows")).expect("a store"));
    }

    #[test]
    fn cache_grows_with_the_file() {
        assert_eq!(cache_bytes(0), 2 << 20);
        assert_eq!(cache_bytes(80 << 20), 10 << 20);
        assert_eq!(cache_bytes(u64::MAX), 64 << 20);
    }

    #[test]
    fn large_batches_are_written_like_single_changes() {
        let folder = tempfile::tempdir().expect("a folder");
        let store = EmbeddedStore::open(&folder.path().join("rows")).expect("a store");
        let expected = MemoryStore::default();
        let put = |key: u32, value: &str| StoreWrite::Put(key.to_be_bytes().into(), value.into());
        let batches: [Vec<StoreWrite>; 4] = [
            (0..9_000).step_by(100).map(|key| put(key, "new")).collect(),
            (500..5_000).map(|key| put(key, "between and over others")).collect(),
            (4_000..9_999)
                .map(|key: u32| match key % 70 {
                    0 => StoreWrite::Delete(key.to_be_bytes().into()),
                    _ => put(key, "some removed"),
                })
                .collect(),
            (8_000..20_000).rev().chain(8_000..8_100).map(|key| put(key, "descending")).collect(),
        ];
        for batch in &batches {
            store.write(batch).expect("written");
            expected.write(batch).expect("written");
            let rows = |store: &dyn Store| store.scan(b"", b"", usize::MAX).expect("readable");
            assert!(rows(&store) == rows(&expected), "after {:?}", batch.first());
        }
    }

    #[test]
    fn store_file_is_persistent_locked_and_private() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("new/rows");
        let store = EmbeddedStore::open(&path).expect("a store");
        store.write(&[StoreWrite::Put(b"k".to_vec(), b"v".to_vec())]).expect("written");
        let second = EmbeddedStore::open(&path).expect_err("it is in use");
        assert!(matches!(second, StoreOpenError::InUse { .. }), "{second}");
        assert!(EmbeddedStore::is_in_use(&path));
        drop(store);
        assert!(!EmbeddedStore::is_in_use(&path));
        let again = EmbeddedStore::open(&path).expect("a store");
        assert_eq!(again.get(b"k").expect("read"), Some(b"v".to_vec()));
        let mode = fs::metadata(&path).expect("a file").permissions().mode();
        assert_eq!(mode & 0o077, 0);
    }

    /// Opens the store again after a simulated power failure, with the content that has reached the
    /// disk.
    fn restart_after_power_failure(machine: &FakeMachine) -> EmbeddedStore {
        let machine = machine.restart();
        EmbeddedStore::open_at(Path::new("rows"), Arc::new(machine))
            .expect("what is there is whole")
    }

    #[test]
    fn confirmed_rows_survive_failed_syncs() {
        for failures in 1..12 {
            let machine = FakeMachine::default();
            let store = EmbeddedStore::open_at(Path::new("rows"), Arc::new(machine.clone()));
            let store = store.expect("a store");
            let put = |key: u16| StoreWrite::Put(key.to_be_bytes().to_vec(), vec![7; 3_000]);
            let mut confirmed: Vec<u16> = (0..40).collect();
            for key in &confirmed {
                store.write(&[put(*key)]).expect("written");
            }
            machine.disk.lock().failures = failures;
            let mut tries = 0;
            for key in 100..150 {
                while store.write(&[put(key)]).is_err() {
                    tries += 1;
                    assert!(tries < 100, "the disk works again");
                    // reopen the failed store, as the commit thread does, so that its rows can be
                    // read
                    let _ = store.reopen();
                }
                confirmed.push(key);
                let found = restart_after_power_failure(&machine);
                for key in &confirmed {
                    let row = found.get(&key.to_be_bytes()).expect("readable");
                    assert!(row.is_some(), "{key} was confirmed after {failures} failures");
                }
            }
            assert!(tries > 0);
        }
    }

    #[test]
    fn confirmed_rows_survive_bad_sectors() {
        for bad_from in 1..40 {
            let machine = FakeMachine::default();
            let store = EmbeddedStore::open_at(Path::new("rows"), Arc::new(machine.clone()));
            let store = store.expect("a store");
            let put = |key: u16| StoreWrite::Put(key.to_be_bytes().to_vec(), vec![7; 3_000]);
            (0..40).for_each(|key| store.write(&[put(key)]).expect("written"));
            machine.disk.lock().bad_from = Some(bad_from);
            let mut confirmed: Vec<u16> = (0..40).collect();
            for key in 100..120 {
                match store.write(&[put(key)]) {
                    Ok(()) => confirmed.push(key),
                    // reopen the failed store, as the commit thread does, so that its rows can be
                    // read
                    Err(_) => store.reopen().expect("it can be read"),
                }
            }
            assert!(confirmed.len() < 60, "no sector of page {bad_from} is needed");
            assert!(store.get(&0u16.to_be_bytes()).expect("readable").is_some());
            let found = restart_after_power_failure(&machine);
            for key in &confirmed {
                let row = found.get(&key.to_be_bytes()).expect("readable");
                assert!(row.is_some(), "{key} was confirmed; pages from {bad_from} on are bad");
            }
        }
    }

    #[test]
    fn failed_sync_is_remembered_by_the_next_process() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("rows");
        drop(EmbeddedStore::open(&path).expect("a store"));
        FileMedium::new(&path).set_unsynced(true);
        assert!(FileMedium::new(&path).is_unsynced());
        let store = EmbeddedStore::open(&path).expect("all of it is written once more");
        store.write(&[StoreWrite::Put(b"k".to_vec(), b"v".to_vec())]).expect("it is trusted again");
        assert!(!FileMedium::new(&path).is_unsynced());
        // if the system cannot tell whether there is a marker, the disk may lack data
        let marker = path.with_added_extension("unsynced");
        std::os::unix::fs::symlink(&marker, &marker).expect("a link to itself");
        assert!(FileMedium::new(&path).is_unsynced());
    }

    #[test]
    fn system_errors_do_not_count_as_damage() {
        let medium: Arc<dyn StoreMedium> = Arc::new(FakeMachine::default());
        // EIO, ENOMEM, ENFILE, EMFILE, ENOSPC
        for number in [5, 12, 23, 24, 28] {
            let opened = open(Path::new("rows"), &medium, |_| {
                Err(redb::Error::Io(std::io::Error::from_raw_os_error(number)))
            });
            assert!(matches!(opened, Err(StoreOpenError::Inaccessible { .. })), "error {number}");
        }
    }

    #[test]
    fn damaged_file_is_refused_and_not_changed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("rows");
        let store = EmbeddedStore::open(&path).expect("a store");
        store.write(&[StoreWrite::Put(b"k".to_vec(), vec![7; 100_000])]).expect("written");
        drop(store);
        let whole = fs::read(&path).expect("readable");
        let truncated = whole.get(..whole.len() / 2).expect("half");
        let mut overwritten = whole.clone();
        overwritten.get_mut(..64).expect("a header").fill(0xAA);
        for damaged in [truncated, &overwritten, b"this is no store, but a text"] {
            fs::write(&path, damaged).expect("writable");
            let error = EmbeddedStore::open(&path).expect_err("it is damaged");
            assert!(matches!(error, StoreOpenError::Damaged { .. }), "{error}");
            assert!(error.to_string().contains("rows"), "{error}");
            assert_eq!(fs::read(&path).expect("readable"), damaged);
        }
    }
}
