//! The calls on open files, with the errors of Linux.

use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use jabiru_host::fs::{Metadata, OpenFile, OpenOptions, TryLockError};

use super::content::Content;
use super::tree::{InodeId, Opener, Tree};
use super::{DISK_BYTES, failure, is_test, state, wait_for_sync, writable_state};
use crate::{Process, program, random};

/// The time of a sync. Unmeasured; meant to be that of an SSD.
const SYNC_MICROS: Range<u64> = 100..2_000;

#[derive(Debug)]
pub(super) struct OpenInode {
    id: InodeId,
    number: u64,
    options: OpenOptions,
    position: AtomicU64,
}

impl OpenInode {
    pub(super) fn new(tree: &mut Tree, id: InodeId, options: &OpenOptions) -> Self {
        let number = tree.next_number();
        tree[&id].openers.insert(number, Opener { process: Process::current(), has_lock: false });
        let options = OpenOptions { write: options.write || options.append, ..*options };
        Self { id, number, options, position: AtomicU64::new(0) }
    }

    fn path(&self) -> PathBuf {
        state().tree[&self.id].path.clone()
    }

    /// `work` gets the content, and the free bytes of the disk.
    fn change<T>(&self, work: impl FnOnce(&mut Content, u64) -> io::Result<T>) -> io::Result<T> {
        if !self.options.write {
            return failure(libc::EBADF);
        }
        let path = self.path();
        let mut state = writable_state(&path)?;
        let free_bytes = state.limited_space(&path).map_or(DISK_BYTES, |space| space.free_bytes);
        let tree = &mut state.tree;
        let result = work(&mut tree[&self.id].content, free_bytes)?;
        tree[&self.id].modified = tree.now;
        if is_test() {
            tree[&self.id].content.sync();
        }
        Ok(result)
    }

    /// Runs `work` at the offset, or else at the position, which it then advances.
    fn at(
        &self,
        offset: Option<u64>,
        work: impl FnOnce(u64) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if let Some(offset) = offset {
            return if i64::try_from(offset).is_ok() {
                work(offset)
            } else {
                failure(libc::EINVAL)
            };
        }
        let count = work(self.position.load(Relaxed))?;
        self.position.fetch_add(count as u64, Relaxed);
        Ok(count)
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        state().tree[&self.id].openers.remove(&self.number);
    }
}

impl OpenFile for OpenInode {
    fn read(&self, buffer: &mut [u8], offset: Option<u64>) -> io::Result<usize> {
        let state = state();
        let inode = &state.tree[&self.id];
        if !self.options.read {
            return failure(libc::EBADF);
        }
        if inode.is_folder {
            return failure(libc::EISDIR);
        }
        if state.faults(&inode.path).any(|faults| faults.fails_reads) {
            return failure(libc::EIO);
        }
        self.at(offset, |offset| Ok(inode.content.read(buffer, offset)))
    }

    fn write(&self, bytes: &[u8], mut offset: Option<u64>) -> io::Result<usize> {
        self.change(|content, free_bytes| {
            if self.options.append {
                match &mut offset {
                    Some(offset) => *offset = content.len(),
                    None => self.position.store(content.len(), Relaxed),
                }
            }
            self.at(offset, |offset| content.write(bytes, offset, free_bytes))
        })
    }

    fn seek(&self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(distance) => self.metadata()?.len.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.load(Relaxed).checked_add_signed(distance),
        };
        let Some(position) = position else { return failure(libc::EINVAL) };
        self.position.store(position, Relaxed);
        Ok(position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        if !self.options.write {
            return failure(libc::EINVAL);
        }
        self.change(|content, _| {
            content.set_len(bytes);
            Ok(())
        })
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.change(|content, free_bytes| content.reserve(bytes, free_bytes))
    }

    fn sync(&self) -> io::Result<()> {
        let path = self.path();
        let sync = state().tree[&self.id].content.begin_sync();
        let end_of_changes = state().tree.next_number();
        let delay: Duration = state().faults(&path).map(|faults| faults.sync_time).sum();
        thread::sleep(delay + Duration::from_micros(random(SYNC_MICROS)));
        let result = wait_for_sync(&path);
        let tree = &mut state().tree;
        tree[&self.id].content.end_sync(sync, result.is_ok());
        if result.is_ok() && tree[&self.id].is_folder {
            tree.sync_folder(&self.id, end_of_changes);
        }
        result
    }

    fn metadata(&self) -> io::Result<Metadata> {
        Ok(state().tree.metadata(&self.id))
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        writable_state(&self.path())?.tree[&self.id].mode = mode;
        Ok(())
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        let openers = &mut state().tree[&self.id].openers;
        if openers.iter().any(|(number, opener)| opener.has_lock && *number != self.number) {
            return Err(TryLockError::WouldBlock);
        }
        openers.insert(self.number, Opener { process: Process::current(), has_lock: true });
        Ok(())
    }

    fn unlock(&self) -> io::Result<()> {
        if let Some(opener) = state().tree[&self.id].openers.get_mut(&self.number) {
            opener.has_lock = false;
        }
        Ok(())
    }
}

/// The standard output of a process. It can only be written, by any process that has it.
#[derive(Debug)]
pub(super) struct OutputPipe(pub(super) Process);

impl OpenFile for OutputPipe {
    fn read(&self, _: &mut [u8], _: Option<u64>) -> io::Result<usize> {
        failure(libc::EBADF)
    }

    fn write(&self, bytes: &[u8], offset: Option<u64>) -> io::Result<usize> {
        if offset.is_some() {
            return failure(libc::ESPIPE);
        }
        program::write_stdout(self.0, bytes).map(|()| bytes.len())
    }

    fn seek(&self, _: SeekFrom) -> io::Result<u64> {
        failure(libc::ESPIPE)
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        failure(libc::EINVAL)
    }

    fn reserve(&self, _: u64) -> io::Result<()> {
        failure(libc::ESPIPE)
    }

    fn sync(&self) -> io::Result<()> {
        failure(libc::EINVAL)
    }

    fn metadata(&self) -> io::Result<Metadata> {
        failure(libc::ENOSYS)
    }

    fn set_mode(&self, _: u32) -> io::Result<()> {
        failure(libc::ENOSYS)
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        failure(libc::ENOSYS).map_err(TryLockError::Error)
    }

    fn unlock(&self) -> io::Result<()> {
        failure(libc::ENOSYS)
    }
}
