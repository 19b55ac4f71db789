//! File access below redb, with protection against failed syncs.
//!
//! This module relies on a property of redb 5.0 (`tree_store/page_store/cached_file.rs`): after a
//! read, a write or a sync has failed, a `Database` refuses all further operations (`io_failed`),
//! so no later commit of that handle reports success.
//!
//! The page cache of the operating system cannot be trusted after a failed sync. Linux marks the
//! pages as clean, still returns them to readers, and reports the error only once. The next sync
//! succeeds although the disk has none of the pages. So even a new process may read data that is
//! missing on the disk. After a failed sync, this module therefore writes and syncs the whole file
//! again, and redb verifies its checksums. Only then does any data count as stored.
//!
//! Until this rewrite has succeeded, redb must not change the file. Opening a file can repair it,
//! and the repair would rely on pages that the disk never received. So if the rewrite fails, the
//! file is opened for reading only, and redb's writes stay in memory.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use jabiru_host::fs::{self, File, OpenOptions};
use parking_lot::{Mutex, MutexGuard};
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use super::simulated_backend::SimulatedBackend;

/// Size in bytes of the blocks in which the file is read and written again after a failed sync.
const BLOCK_BYTES: u64 = 1 << 20;

/// While the file is being rewritten after a failed sync, it is synced each time this many bytes
/// have been written. This detects early if the disk is still failing.
const SYNC_BYTES: u64 = 64 << 20;

/// Size of redb's header at the start of the file, in bytes. The header says where all other data
/// is. When the file is rewritten after a failed sync, the header is written last, so that the
/// header on the disk never refers to data that has not reached the disk.
const HEADER_BYTES: u64 = 4_096;

/// Where a store keeps its data: a file, or a simulated disk in tests.
pub(super) trait StoreMedium: Send + Sync + 'static {
    /// Opens a new handle to the data.
    fn open(&self) -> io::Result<Box<dyn StorageBackend>>;

    /// Locks the data against other processes until the returned value is dropped. `None` if
    /// another process has the file open.
    fn try_lock(&self) -> io::Result<Option<Box<dyn Any>>>;

    /// Writes, syncs and removes a separate file, to test whether the disk accepts writes.
    fn probe_disk(&self) -> io::Result<()>;

    /// Whether some written data may be missing from the disk. This becomes true when a write or a
    /// sync fails, and stays true until the whole file has been rewritten.
    fn is_unsynced(&self) -> bool;

    /// Records whether the content is unsynced: see [`Self::is_unsynced`].
    fn set_unsynced(&self, is_unsynced: bool);
}

/// Size in bytes of the file that [`StoreMedium::probe_disk`] writes. After an error, the store
/// itself is opened again only if the disk accepts this file.
const PROBE_BYTES: usize = 256 << 10;

/// A store's file, with a marker file next to it. The marker is created after a failed write or
/// sync. It tells the next process that some data may be in the page cache but not on the disk.
///
/// A reboot may lose the marker. That is harmless, because the reboot also clears the page cache.
pub(super) struct FileMedium {
    path: PathBuf,
    unsynced_marker: PathBuf,
    is_unsynced: AtomicBool,
}

impl FileMedium {
    pub(super) fn new(path: &Path) -> Self {
        let unsynced_marker = path.with_added_extension("unsynced");
        let is_unsynced = AtomicBool::new(fs::try_exists(&unsynced_marker).unwrap_or(true));
        Self { path: path.to_owned(), unsynced_marker, is_unsynced }
    }
}

impl StoreMedium for FileMedium {
    fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
        let file = OpenOptions::new().read(true).write(true).open(&self.path)?;
        Ok(match file.into_std() {
            Ok(real) => Box::new(FileBackend::new(real)),
            Err(file) => Box::new(SimulatedBackend(file)),
        })
    }

    fn try_lock(&self) -> io::Result<Option<Box<dyn Any>>> {
        // redb locks ranges of bytes, and Linux keeps those apart from the locks of `File::try_lock`
        let backend = self.open()?;
        let is_locked = backend.try_lock_range(Bound::Unbounded, Bound::Unbounded)?;
        Ok(is_locked.then(|| Box::new(backend) as Box<dyn Any>))
    }

    fn probe_disk(&self) -> io::Result<()> {
        let path = self.path.with_added_extension("probe");
        let result = File::create(&path).and_then(|mut file| {
            file.write_all(&vec![0xA5; PROBE_BYTES])?;
            file.sync_all()
        });
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => result.and(Err(error)),
            _ => result,
        }
    }

    fn is_unsynced(&self) -> bool {
        self.is_unsynced.load(Ordering::Relaxed)
    }

    fn set_unsynced(&self, is_unsynced: bool) {
        if self.is_unsynced.swap(is_unsynced, Ordering::Relaxed) == is_unsynced {
            return;
        }
        let result = match is_unsynced {
            true => File::create(&self.unsynced_marker).map(drop),
            false => fs::remove_file(&self.unsynced_marker),
        };
        if let Err(error) = result {
            jabiru_util::warn!(note = %self.unsynced_marker.display(), %error, "cannot record whether the store is synced");
        }
    }
}

/// The handle through which redb reads and writes the data of a store. If a write or a sync fails,
/// the handle records that data may be missing from the disk.
pub(super) struct SyncTrackingBackend {
    backend: Box<dyn StorageBackend>,
    medium: Arc<dyn StoreMedium>,
    /// Holds all writes if the file is opened for reading only. Otherwise `None`.
    overlay: Option<Mutex<WriteOverlay>>,
}

/// An in-memory buffer for the writes to a file that is open for reading only. Later reads of the
/// same range return the buffered data instead of the file's data.
#[derive(Default)]
struct WriteOverlay {
    /// Modified blocks of [`OVERLAY_BLOCK_BYTES`] each. The key is the block's offset in the file,
    /// divided by that size.
    blocks: BTreeMap<u64, Vec<u8>>,
    len: u64,
    /// Number of bytes at the start of the real file that are still valid. The real file must not
    /// be changed, so [`WriteOverlay::set_len`] simulates a truncation by lowering this number.
    ///
    /// The number never rises. If the simulated file grows again, the truncated bytes read as
    /// zeros.
    valid_len: u64,
}

/// Size in bytes of a block in a [`WriteOverlay`]. It equals the size of redb's pages.
const OVERLAY_BLOCK_BYTES: u64 = 4_096;

impl WriteOverlay {
    fn of(backend: &dyn StorageBackend) -> io::Result<Self> {
        let len = backend.len()?;
        Ok(Self { blocks: BTreeMap::new(), len, valid_len: len })
    }

    /// Current content of the block `number`: from memory if the block was modified, otherwise from
    /// the file.
    fn block(&self, backend: &dyn StorageBackend, number: u64) -> io::Result<Vec<u8>> {
        if let Some(block) = self.blocks.get(&number) {
            return Ok(block.clone());
        }
        let mut block = vec![0; OVERLAY_BLOCK_BYTES as usize];
        let start = number * OVERLAY_BLOCK_BYTES;
        let valid_bytes = self.valid_len.saturating_sub(start).min(OVERLAY_BLOCK_BYTES) as usize;
        let valid = block.get_mut(..valid_bytes).unwrap_or_default();
        if !valid.is_empty() {
            backend.read(start, valid)?;
        }
        Ok(block)
    }

    /// Splits the byte range of a read or write into one piece for each block. A piece consists of
    /// the block number, the offset within that block, and the range in the caller's buffer.
    fn split_into_blocks(
        offset: u64,
        length: usize,
    ) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
        let mut done = 0;
        std::iter::from_fn(move || {
            let position = offset + done as u64;
            let begin = (position % OVERLAY_BLOCK_BYTES) as usize;
            let part_bytes = (length - done).min(OVERLAY_BLOCK_BYTES as usize - begin);
            let range = done..done + part_bytes;
            done += part_bytes;
            (part_bytes > 0).then_some((position / OVERLAY_BLOCK_BYTES, begin, range))
        })
    }

    fn read(&self, backend: &dyn StorageBackend, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset + out.len() as u64 > self.len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if self.blocks.is_empty() && offset + out.len() as u64 <= self.valid_len {
            return Ok(backend.read(offset, out)?);
        }
        for (number, begin, range) in Self::split_into_blocks(offset, out.len()) {
            let block = self.block(backend, number)?;
            let source = block.get(begin..begin + range.len()).unwrap_or_default();
            out.get_mut(range).unwrap_or_default().copy_from_slice(source);
        }
        Ok(())
    }

    fn write(&mut self, backend: &dyn StorageBackend, offset: u64, data: &[u8]) -> io::Result<()> {
        for (number, begin, range) in Self::split_into_blocks(offset, data.len()) {
            let mut block = self.block(backend, number)?;
            let target = block.get_mut(begin..begin + range.len()).unwrap_or_default();
            target.copy_from_slice(data.get(range).unwrap_or_default());
            self.blocks.insert(number, block);
        }
        self.len = self.len.max(offset + data.len() as u64);
        Ok(())
    }

    fn set_len(&mut self, len: u64) {
        // bytes that are cut off read as zeros if the file grows again
        self.valid_len = self.valid_len.min(len);
        self.blocks.split_off(&len.div_ceil(OVERLAY_BLOCK_BYTES));
        if let Some(last) = self.blocks.get_mut(&(len / OVERLAY_BLOCK_BYTES)) {
            last.iter_mut().skip((len % OVERLAY_BLOCK_BYTES) as usize).for_each(|byte| *byte = 0);
        }
        self.len = len;
    }
}

impl SyncTrackingBackend {
    pub(super) fn open(medium: &Arc<dyn StoreMedium>) -> io::Result<Self> {
        Ok(Self { backend: medium.open()?, medium: Arc::clone(medium), overlay: None })
    }

    /// Opens the file for reading only. Writes stay in memory.
    pub(super) fn open_read_only(medium: &Arc<dyn StoreMedium>) -> io::Result<Self> {
        let opened = Self::open(medium)?;
        let overlay = Some(Mutex::new(WriteOverlay::of(&*opened.backend)?));
        Ok(Self { overlay, ..opened })
    }

    fn overlay(&self) -> Option<MutexGuard<'_, WriteOverlay>> {
        let overlay = self.overlay.as_ref()?;
        Some(overlay.lock())
    }

    /// Reads the whole file, writes it again and syncs it, so that the disk has all of it. No other
    /// handle may write meanwhile.
    pub(super) fn rewrite(&self) -> io::Result<()> {
        let (mut end, mut unsynced) = (self.backend.len()?, 0);
        let mut block = vec![0; BLOCK_BYTES as usize];
        while end > 0 {
            // write the header last: until then, the old header matches the old content on the disk
            let first = if end > HEADER_BYTES { HEADER_BYTES } else { 0 };
            let start = end.saturating_sub(BLOCK_BYTES).max(first);
            if start == 0 || unsynced >= SYNC_BYTES {
                self.backend.sync_data()?;
                unsynced = 0;
            }
            let length = usize::try_from(end - start).map_err(io::Error::other)?;
            let data = block.get_mut(..length).ok_or(ErrorKind::InvalidInput)?;
            self.backend.read(start, data)?;
            self.backend.write(start, data)?;
            unsynced += end - start;
            end = start;
        }
        Ok(self.backend.sync_data()?)
    }

    fn track_error(&self, result: Result<(), BackendError>) -> Result<(), BackendError> {
        if result.as_ref().is_err_and(|error| !is_out_of_space(error)) {
            self.medium.set_unsynced(true);
        }
        result
    }
}

/// Whether the system rejected a write for lack of space. Such an error does not affect data that
/// was written earlier.
fn is_out_of_space(error: &BackendError) -> bool {
    let BackendError::Io(error) = error else { return false };
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

impl std::fmt::Debug for SyncTrackingBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.backend.fmt(f)
    }
}

impl StorageBackend for SyncTrackingBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.overlay().map_or_else(|| self.backend.len(), |overlay| Ok(overlay.len))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        match self.overlay() {
            Some(overlay) => Ok(overlay.read(&*self.backend, offset, out)?),
            None => self.backend.read(offset, out),
        }
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if let Some(mut overlay) = self.overlay() {
            overlay.set_len(len);
            return Ok(());
        }
        self.track_error(self.backend.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.overlay.is_some() {
            return Ok(());
        }
        // a full disk counts here too, because data of earlier successful writes may be lost
        self.backend.sync_data().inspect_err(|_| self.medium.set_unsynced(true))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if let Some(mut overlay) = self.overlay() {
            return Ok(overlay.write(&*self.backend, offset, data)?);
        }
        self.track_error(self.backend.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use parking_lot::Mutex;

    use super::*;

    const PAGE: usize = 4_096;

    /// Simulated disk with a page cache. As on Linux, the cache regards all pages as written after
    /// a sync, even if the sync has failed.
    #[derive(Debug, Default)]
    pub(in crate::engine) struct FakeDisk {
        cached: Vec<u8>,
        written: Vec<u8>,
        dirty: BTreeSet<usize>,
        /// How many of the next syncs fail.
        pub(in crate::engine) failures: usize,
        /// Index of the page at which a simulated disk fault begins, or `None` for no fault. A sync
        /// fails if it has to write this page or a later one. The sync still writes the earlier
        /// pages.
        pub(in crate::engine) bad_from: Option<usize>,
        /// How often the file was opened.
        pub(in crate::engine) opened: usize,
    }

    #[derive(Debug, Clone, Default)]
    pub(in crate::engine) struct FakeMachine {
        pub(in crate::engine) disk: Arc<Mutex<FakeDisk>>,
        is_unsynced: Arc<AtomicBool>,
    }

    impl FakeMachine {
        /// Simulates a power failure: what was only in memory is lost.
        pub(in crate::engine) fn restart(&self) -> Self {
            let disk = self.disk.lock();
            let (cached, written) = (disk.written.clone(), disk.written.clone());
            let disk = FakeDisk { cached, written, ..FakeDisk::default() };
            Self { disk: Arc::new(Mutex::new(disk)), is_unsynced: Arc::default() }
        }
    }

    impl StoreMedium for FakeMachine {
        fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
            self.disk.lock().opened += 1;
            Ok(Box::new(self.clone()))
        }

        fn try_lock(&self) -> io::Result<Option<Box<dyn Any>>> {
            Ok(Some(Box::new(())))
        }

        fn probe_disk(&self) -> io::Result<()> {
            match self.disk.lock().failures {
                0 => Ok(()),
                _ => Err(io::Error::from_raw_os_error(5)),
            }
        }

        fn is_unsynced(&self) -> bool {
            self.is_unsynced.load(Ordering::Relaxed)
        }

        fn set_unsynced(&self, is_unsynced: bool) {
            self.is_unsynced.store(is_unsynced, Ordering::Relaxed);
        }
    }

    impl StorageBackend for FakeMachine {
        fn len(&self) -> Result<u64, BackendError> {
            Ok(self.disk.lock().cached.len() as u64)
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            let at = offset as usize;
            out.copy_from_slice(&self.disk.lock().cached[at..at + out.len()]);
            Ok(())
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            let mut disk = self.disk.lock();
            disk.cached.resize(len as usize, 0);
            disk.written.resize(len as usize, 0);
            Ok(())
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            let mut disk = self.disk.lock();
            let dirty = std::mem::take(&mut disk.dirty);
            if disk.failures > 0 {
                disk.failures -= 1;
                return Err(io::Error::from_raw_os_error(5).into());
            }
            let FakeDisk { cached, written, bad_from, .. } = &mut *disk;
            let mut result = Ok(());
            for page in dirty {
                if bad_from.is_some_and(|from| page >= from) {
                    result = Err(io::Error::from_raw_os_error(5).into());
                    continue;
                }
                let end = cached.len().min((page + 1) * PAGE);
                written[page * PAGE..end].copy_from_slice(&cached[page * PAGE..end]);
            }
            result
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            let (at, mut disk) = (offset as usize, self.disk.lock());
            disk.cached[at..at + data.len()].copy_from_slice(data);
            disk.dirty.extend(at / PAGE..(at + data.len()).div_ceil(PAGE));
            Ok(())
        }
    }
}
