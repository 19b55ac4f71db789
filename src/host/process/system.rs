//! What a simulator implements for its processes.

use std::any::{Any, TypeId};
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

use tokio::signal::unix::SignalKind;
use tokio::sync::watch;

/// The place of one static of one simulated process.
pub type Slot = OnceLock<Box<dyn Any + Send + Sync>>;

/// A simulated operating system. Each method answers for the process of the calling thread.
pub trait System: Sync {
    /// The name of the program, and its arguments.
    fn arguments(&self) -> Vec<OsString>;
    /// The environment variables, each name once.
    fn environment(&self) -> Vec<(OsString, OsString)>;
    /// The working folder.
    fn current_dir(&self) -> PathBuf;
    /// The id of the process.
    fn id(&self) -> u32;
    /// The name of its machine.
    fn host_name(&self) -> String;
    /// The number of its cores.
    fn cores(&self) -> usize;
    /// Its limit of open files.
    fn open_files_max(&self) -> u64;
    /// Reads from standard input.
    fn read_stdin(&self, buffer: &mut [u8]) -> io::Result<usize>;
    /// Writes all bytes to standard output.
    fn write_stdout(&self, bytes: &[u8]) -> io::Result<()>;
    /// Writes all bytes to standard error.
    fn write_stderr(&self, bytes: &[u8]) -> io::Result<()>;
    /// From here on, this signal notifies the receiver instead of ending the process.
    fn catch(&self, kind: SignalKind) -> watch::Receiver<()>;
    /// Ends the process.
    fn exit(&self, code: u8) -> !;
    /// Whether the process with this id has ended.
    fn has_ended(&self, id: u32) -> bool;
    /// The place of the static with this type and address. It is empty at first.
    fn slot(&self, key: (TypeId, usize)) -> &'static Slot;
}

static SYSTEM: OnceLock<&'static dyn System> = OnceLock::new();

/// Puts `system` in the place of the real one, for good.
#[cfg(feature = "simulated")]
pub fn install(system: &'static dyn System) {
    assert!(SYSTEM.set(system).is_ok(), "a program has one simulation");
}

/// The installed system. Without the feature, the compiler removes all code that uses it.
#[inline(always)]
pub(crate) fn simulated() -> Option<&'static dyn System> {
    if cfg!(feature = "simulated") { SYSTEM.get().copied() } else { None }
}
