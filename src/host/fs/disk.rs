//! What a simulator implements for files.

#![allow(missing_docs, reason = "each method stands for the call with the same name")]

use std::ffi::OsString;
use std::fmt::Debug;
use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use super::{DirBuilder, Metadata, OpenOptions, Space, TryLockError};

/// A simulated file system.
pub trait Disk: Sync {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn OpenFile>>;
    fn stdout(&self) -> io::Result<Arc<dyn OpenFile>>;
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    fn space(&self, path: &Path) -> io::Result<Space>;
    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf>;
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()>;
    fn copy(&self, from: &Path, to: &Path) -> io::Result<u64>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn create_dir(&self, path: &Path, options: &DirBuilder) -> io::Result<()>;
    fn read_dir(&self, path: &Path) -> io::Result<Vec<OsString>>;
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
}

/// An open file of a [`Disk`], with its position and its lock. Dropping it closes it.
pub trait OpenFile: Debug + Send + Sync {
    /// Without an offset, it uses and advances the position.
    fn read(&self, buffer: &mut [u8], offset: Option<u64>) -> io::Result<usize>;
    /// Without an offset, it uses and advances the position.
    fn write(&self, bytes: &[u8], offset: Option<u64>) -> io::Result<usize>;
    fn seek(&self, to: SeekFrom) -> io::Result<u64>;
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    fn reserve(&self, bytes: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    fn metadata(&self) -> io::Result<Metadata>;
    fn set_mode(&self, mode: u32) -> io::Result<()>;
    fn try_lock(&self) -> Result<(), TryLockError>;
    fn unlock(&self) -> io::Result<()>;
}

static DISK: OnceLock<&'static dyn Disk> = OnceLock::new();

/// Puts `disk` in the place of the real file system, for good.
#[cfg(feature = "simulated")]
pub fn install(disk: &'static dyn Disk) {
    assert!(DISK.set(disk).is_ok(), "a program has one simulation");
}

/// The installed disk. Without the feature, the compiler removes all code that uses it.
#[inline(always)]
pub(super) fn simulated() -> Option<&'static dyn Disk> {
    if cfg!(feature = "simulated") { DISK.get().copied() } else { None }
}
