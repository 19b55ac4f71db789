//! Takes former values out of the store's file.
//!
//! redb never changes a page in place, so a value that was removed or replaced stays in a free page
//! until that page is used again. The rows are therefore copied to a new file, which then takes the
//! place of the old one. Reads and writes go on meanwhile. Writes wait only while the last changes
//! are copied and the files are exchanged.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru_host::fs::{self, File, OpenOptions};
use jabiru_util::supervision::{catch_panic, is_fault_wanted, spawn_critical_thread};
use jabiru_util::warn;
use redb::backends::FileBackend;
use redb::{Database, Durability};

use super::{EmbeddedStore, OpenDatabase, ROWS, apply, open, open_writable};
use crate::engine::simulated_backend::SimulatedBackend;
use crate::engine::{StoreError, StoreReader, StoreWrite};

/// Time from the beginning of one replacement of the file to the next, if anything was removed. A
/// removed value is promised to be gone within an hour, which allows for a failed attempt and a
/// slow copy.
const INTERVAL: Duration = Duration::from_secs(40 * 60);

/// Time to the first attempt, and to the next one after a failure.
const SHORT_PAUSE: Duration = Duration::from_secs(5 * 60);

/// For so long a copy pauses after each batch as long as the batch has taken, which leaves the disk
/// and a core to clients half of the time.
const PACED_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// How often it is checked whether the former file is still being read.
const READERS_PAUSE: Duration = Duration::from_millis(100);

/// Number of rows that are read at once.
const READ_ROWS: usize = 128;

/// Size of the rows that are written to the new file at once, and of its cache, in bytes.
const BATCH_BYTES: usize = 4 << 20;

/// Number of times that changes are copied before writes are held up for the rest.
const CATCH_UP_ROUNDS: usize = 3;

/// Disk space that must remain free beside the new file, in bytes.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// What was written to the store. Its lock is held during each write.
#[derive(Debug, Default)]
pub(super) struct WrittenKeys {
    /// Whether nothing was removed since the file was made.
    pub(super) is_clean: bool,
    /// While the rows are being copied, the keys that must be copied again.
    uncopied: Option<BTreeSet<Vec<u8>>>,
}

impl WrittenKeys {
    pub(super) fn note(&mut self, batch: &[StoreWrite]) {
        if let Some(uncopied) = &mut self.uncopied {
            uncopied.extend(batch.iter().map(|write| match write {
                StoreWrite::Put(key, _) | StoreWrite::Delete(key) => key.clone(),
            }));
        }
    }

    fn take(&mut self) -> BTreeSet<Vec<u8>> {
        self.uncopied.replace(BTreeSet::new()).unwrap_or_default()
    }
}

/// The file to which the rows of the store at `path` are copied.
pub(super) fn copy_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()).with_added_extension("new")
}

fn create_copy(store: &Path, copy: &Path) -> Result<Database, redb::Error> {
    let disk = fs::space(store)?;
    let former = fs::metadata(store)?;
    if disk.free_bytes < former.len().saturating_add(FREE_BYTES_MIN) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full").into());
    }
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(copy)?;
    file.set_permissions(former.permissions())?;
    let mut builder = Database::builder();
    builder.set_cache_size(BATCH_BYTES);
    Ok(match file.into_std() {
        Ok(real) => builder.create_with_backend(FileBackend::new(real))?,
        Err(file) => builder.create_with_backend(SimulatedBackend(file))?,
    })
}

/// Puts a store without rows at `path` in one step. If a crash interrupts redb while it creates a
/// file, it refuses that file as damaged.
pub(super) fn replace_by_empty_store(path: &Path) -> Result<(), redb::Error> {
    let copy = copy_path(path);
    let target = copy.with_extension("");
    drop(create_copy(&target, &copy)?);
    File::open(&copy)?.sync_all()?;
    Ok(fs::rename(copy, target)?)
}

fn write_copy(copy: &Database, batch: &[StoreWrite]) -> Result<(), redb::Error> {
    let mut transaction = copy.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    apply(&mut transaction.open_table(ROWS)?, batch)?;
    Ok(transaction.commit()?)
}

impl EmbeddedStore {
    /// Shares the store, and starts a thread that calls [`Self::erase`] until it is closed or dropped.
    pub fn erased_regularly(self) -> Arc<Self> {
        let tested = is_fault_wanted("erase", b"soon").then_some(Duration::from_secs(1));
        let store = Arc::new(self);
        let weak = Arc::downgrade(&store);
        let erase = move || {
            let mut pause = SHORT_PAUSE;
            loop {
                sleep(tested.unwrap_or(pause));
                let Some(store) = weak.upgrade() else { return };
                let begin = Instant::now();
                // redb panics if it finds some kinds of damage
                let result = catch_panic(|| store.erase());
                // closing interrupts a copy, which is made again after the next start
                if store.is_closed.load(Ordering::Relaxed) {
                    return;
                }
                pause = INTERVAL.saturating_sub(begin.elapsed()).max(SHORT_PAUSE);
                if let Some(Err(error)) = result {
                    warn!(%error, "cannot rewrite the store: removed data stays in its file");
                    pause = SHORT_PAUSE;
                }
            }
        };
        if let Err(error) = spawn_critical_thread("store erasure", erase) {
            warn!(%error, "cannot start a thread: removed data stays in the store's file");
        }
        store
    }

    /// Replaces the file by one that has nothing but the present rows, if any were removed.
    /// Returns when the former file is closed. Only one thread may call it at a time.
    ///
    /// # Errors
    /// [`StoreError`]; the rows stay as they are.
    pub fn erase(&self) -> Result<(), StoreError> {
        {
            let mut written = self.written.lock();
            if written.is_clean && written.uncopied.is_none() {
                return Ok(());
            }
            *written = WrittenKeys { is_clean: true, uncopied: Some(BTreeSet::new()) };
        }
        let path = copy_path(&self.path);
        let former = self.replace_file(&path).inspect_err(|_| {
            *self.written.lock() = WrittenKeys::default();
            // it may not exist
            let _ = fs::remove_file(&path);
        })?;
        // closing it would make its snapshots fail
        while Arc::strong_count(&former.readers) > 1 {
            sleep(READERS_PAUSE);
        }
        Ok(())
    }

    /// Copies the rows to a file at `path`, makes that the store's file, and returns the former.
    fn replace_file(&self, path: &Path) -> Result<OpenDatabase, StoreError> {
        let target = path.with_extension("");
        let copy = create_copy(&target, path).map_err(|error| self.failed(&error))?;
        self.copy_rows(&copy)?;
        for _ in 0..CATCH_UP_ROUNDS {
            let keys = self.written.lock().take();
            self.copy_keys(&copy, keys)?;
        }
        let mut written = self.written.lock();
        self.copy_keys(&copy, written.uncopied.take().unwrap_or_default())?;
        drop(copy);
        let failed = |error: io::Error| self.failed(&error.into());
        File::open(path).and_then(|file| file.sync_all()).map_err(failed)?;
        let folder = File::open(path.parent().unwrap_or(Path::new("."))).map_err(failed)?;
        // only now, and without a sync, because readers wait for this lock
        let mut database = self.database.write();
        let is_sound = |open: &mut OpenDatabase| !open.is_read_only && !self.medium.is_unsynced();
        let former = database.take_if(is_sound).ok_or_else(|| self.closed_error())?;
        if let Err(error) = fs::rename(path, &target) {
            *database = Some(former);
            return Err(failed(error));
        }
        // if this fails, the next write fails too, and the store is opened again
        *database = open(&self.path, &self.medium, open_writable)
            .inspect_err(|error| warn!(%error, "cannot open the store after it was rewritten"))
            .ok();
        drop(database);
        // writes still wait: after a power failure they would be in a file without this name
        if let Err(error) = folder.sync_all() {
            self.medium.set_unsynced(true);
            warn!(%error, "cannot sync the folder of the store");
        }
        Ok(former)
    }

    fn copy_rows(&self, copy: &Database) -> Result<(), StoreError> {
        let (mut batch, mut bytes, mut from) = (Vec::new(), 0, Vec::new());
        let (begin, mut batch_begin) = (Instant::now(), Instant::now());
        loop {
            // a snapshot for the whole copy would keep redb from using its free pages
            let rows = self.scan(&[], &from, READ_ROWS)?;
            let next = rows.last().map(|(key, _)| [key, &[0][..]].concat());
            bytes += rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            batch.extend(rows.into_iter().map(|(key, value)| StoreWrite::Put(key, value)));
            if next.is_none() || bytes >= BATCH_BYTES {
                write_copy(copy, &batch).map_err(|error| self.failed(&error))?;
                if next.is_some() && begin.elapsed() < PACED_TIME_MAX {
                    sleep(batch_begin.elapsed());
                }
                (batch, bytes, batch_begin) = (Vec::new(), 0, Instant::now());
            }
            let Some(next) = next else { return Ok(()) };
            from = next;
        }
    }

    fn copy_keys(&self, copy: &Database, keys: BTreeSet<Vec<u8>>) -> Result<(), StoreError> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut keys = keys.into_iter().peekable();
        while let Some(key) = keys.next() {
            let value = self.get(&key)?;
            bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            batch.push(match value {
                Some(value) => StoreWrite::Put(key, value),
                None => StoreWrite::Delete(key),
            });
            if keys.peek().is_none() || bytes >= BATCH_BYTES {
                write_copy(copy, &batch).map_err(|error| self.failed(&error))?;
                (batch, bytes) = (Vec::new(), 0);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Store;

    fn put(key: &str, value: &str) -> StoreWrite {
        StoreWrite::Put(key.into(), value.as_bytes().to_vec())
    }

    #[test]
    fn erased_store_has_no_former_values_and_loses_no_concurrent_write() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("store.redb");
        let store = EmbeddedStore::open(&path).expect("a store");
        let is_on_disk =
            |text| String::from_utf8_lossy(&fs::read(&path).expect("read")).contains(text);
        let rows = (0..1_000).map(|number| put(&format!("row {number}"), "stays"));
        store.write(&rows.chain([put("a", "former secret")]).collect::<Vec<_>>()).expect("written");
        store.write(&[put("a", "")]).expect("written");
        assert!(is_on_disk("former secret"));
        let snapshot = store.snapshot().expect("a snapshot");
        std::thread::scope(|scope| {
            scope.spawn(|| (0..5).for_each(|_| store.erase().expect("erased")));
            for number in 0..200 {
                let removal = StoreWrite::Delete(format!("row {number}").into());
                store.write(&[put(&format!("new {number}"), "x"), removal]).expect("written");
            }
            assert_eq!(snapshot.scan(b"row", b"", 9_999).expect("readable").len(), 1_000);
            drop(snapshot);
        });
        assert!(!is_on_disk("former secret") && !copy_path(&path).exists());
        assert!(EmbeddedStore::open(&path).is_err(), "the new file is locked");
        drop(store);
        let store = EmbeddedStore::open(&path).expect("a store");
        let count = |prefix: &str| store.scan(prefix.as_bytes(), b"", 9_999).expect("read").len();
        assert_eq!(["row", "new"].map(count), [800, 200]);
    }
}
