//! One tree of files in memory for all processes: the simulated side of `jabiru_host::fs`.
//!
//! A fault applies to all that is below a folder. [`Process::TEST`] notices only a lack of space,
//! and what it writes counts as synced. There are no symbolic links, and modes forbid nothing.

mod calls;
mod content;
mod open_file;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use jabiru_host::fs::{self, Space};

use self::tree::Tree;
use crate::{Process, random};

/// The size of the disk outside the folders that have a capacity.
const DISK_BYTES: u64 = 1 << 40;

/// Drops what was not synced below `folder`. By the seed, some of its sectors and names stay. The
/// processes that write there must be killed at the same instant.
pub fn lose_power(folder: impl AsRef<Path>) {
    let kept_percent = [0, 0, 50, 90][random(0..4) as usize];
    state().tree.lose_power(&resolve(folder.as_ref()), &|| random(0..100) < kept_percent);
}

/// Syncs `folder` and all below it, as the kernel does after a while.
pub fn sync_all(folder: impl AsRef<Path>) {
    state().tree.sync_all(&resolve(folder.as_ref()));
}

/// Limits the bytes of all files below `folder`. As on tmpfs, names and holes take no space.
pub fn set_capacity(folder: impl AsRef<Path>, bytes: Option<u64>) {
    set_fault(folder.as_ref(), |faults| faults.capacity = bytes);
}

/// Adds `time` to each sync, which otherwise takes 0.1 to 2 ms.
pub fn set_sync_time(folder: impl AsRef<Path>, time: Duration) {
    set_fault(folder.as_ref(), |faults| faults.sync_time = time);
}

/// Lets all changes and syncs wait, like `fsfreeze`.
pub fn hang(folder: impl AsRef<Path>, hangs: bool) {
    set_fault(folder.as_ref(), |faults| faults.hangs = hangs);
}

/// Lets only syncs wait: the page cache still takes changes.
pub fn hang_syncs(folder: impl AsRef<Path>, hangs: bool) {
    set_fault(folder.as_ref(), |faults| faults.hangs_syncs = hangs);
}

/// Lets all changes and syncs fail with `EIO`. As on Linux, what a failed sync should have written
/// can still be read, but no later sync writes it.
pub fn fail_writes(folder: impl AsRef<Path>, fails: bool) {
    set_fault(folder.as_ref(), |faults| faults.fails_writes = fails);
}

/// Lets all reads from files fail with `EIO`.
pub fn fail_reads(folder: impl AsRef<Path>, fails: bool) {
    set_fault(folder.as_ref(), |faults| faults.fails_reads = fails);
}

pub(crate) fn install() {
    fs::install(&calls::SimulatedDisk);
    fs::create_dir("/tmp").expect("the disk is empty");
    fs::create_dir_all("/var/tmp").expect("the disk has room");
}

pub(crate) fn process_ended(process: Process) {
    for inode in state().tree.inodes_mut() {
        inode.openers.retain(|_, opener| opener.process != process);
    }
}

#[derive(Default)]
struct Faults {
    capacity: Option<u64>,
    sync_time: Duration,
    hangs: bool,
    hangs_syncs: bool,
    fails_writes: bool,
    fails_reads: bool,
}

#[derive(Default)]
struct State {
    tree: Tree,
    faults: BTreeMap<PathBuf, Faults>,
    /// The threads that wait for a hanging disk.
    waiters: Vec<Thread>,
}

impl State {
    /// The faults at `path` that the calling process notices.
    fn faults(&self, path: &Path) -> impl Iterator<Item = &Faults> {
        let all = self.faults.iter();
        all.filter(move |(folder, _)| !is_test() && path.starts_with(folder)).map(|(_, at)| at)
    }

    /// The space at `path`, if a folder around it has a capacity. The innermost one counts.
    fn limited_space(&self, path: &Path) -> Option<Space> {
        let mut around = self.faults.iter().rev().filter(|(folder, _)| path.starts_with(folder));
        around.find_map(|(folder, faults)| Some(self.space_below(folder, faults.capacity?)))
    }

    fn space_below(&self, folder: &Path, capacity: u64) -> Space {
        let used_bytes = self.tree.used_bytes(folder);
        Space { free_bytes: capacity.saturating_sub(used_bytes), used_bytes }
    }
}

/// A thread must not wait, wake another one or read a clock while it has the guard.
fn state() -> MutexGuard<'static, State> {
    static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state, as soon as the disk takes a change at `path`.
fn writable_state(path: &Path) -> io::Result<MutexGuard<'static, State>> {
    loop {
        let now = SystemTime::now();
        let mut state = state();
        if state.faults(path).any(|faults| faults.fails_writes) {
            return failure(libc::EIO);
        }
        if !state.faults(path).any(|faults| faults.hangs) {
            state.tree.now = now;
            return Ok(state);
        }
        state.waiters.push(thread::current());
        drop(state);
        thread::park();
    }
}

/// Waits until the disk takes a sync at `path`.
fn wait_for_sync(path: &Path) -> io::Result<()> {
    while state().faults(path).any(|faults| faults.hangs_syncs) {
        state().waiters.push(thread::current());
        thread::park();
    }
    writable_state(path).map(drop)
}

fn set_fault(folder: &Path, change: impl FnOnce(&mut Faults)) {
    change(state().faults.entry(resolve(folder)).or_default());
    let waiters = std::mem::take(&mut state().waiters);
    waiters.iter().for_each(Thread::unpark);
}

/// The absolute path without `.` and `..`. An empty one stays empty.
fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for part in fs::absolute(path).unwrap_or_default().components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
        }
    }
    resolved
}

fn is_test() -> bool {
    Process::current() == Process::TEST
}

fn failure<T>(number: i32) -> io::Result<T> {
    Err(io::Error::from_raw_os_error(number))
}
