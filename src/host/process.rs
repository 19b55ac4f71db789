//! The process: its arguments, environment, standard streams, signals, limits and statics. A
//! function with a name from `std` or Tokio behaves as it does there.

mod local;
mod others;
mod signals;
mod streams;
mod system;

use std::env::{self, VarError};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::{fs, io};

pub use local::{PanicHook, ProcessLocal, set_global, set_panic_hook};
pub use others::{command, has_ended};
pub use signals::{Signal, SignalKind, signal};
pub use streams::{Stderr, Stdin, Stdout, stderr, stdin, stdout};
pub(crate) use system::simulated;
pub use system::{Slot, System};
#[cfg(feature = "simulated")]
pub use {local::global, system::install};

/// The name of the program, and its arguments.
pub fn args_os() -> Vec<OsString> {
    simulated().map_or_else(|| env::args_os().collect(), System::arguments)
}

/// All environment variables.
pub fn vars_os() -> Vec<(OsString, OsString)> {
    simulated().map_or_else(|| env::vars_os().collect(), System::environment)
}

/// All environment variables. Bytes that are not UTF-8 are replaced.
pub fn vars() -> impl Iterator<Item = (String, String)> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    vars_os().into_iter().map(move |(name, value)| (text(name), text(value)))
}

/// An environment variable.
pub fn var_os(name: impl AsRef<OsStr>) -> Option<OsString> {
    let Some(system) = simulated() else { return env::var_os(name) };
    system.environment().into_iter().find(|(one, _)| one == name.as_ref()).map(|(_, value)| value)
}

/// An environment variable that holds text.
pub fn var(name: impl AsRef<OsStr>) -> Result<String, VarError> {
    var_os(name).ok_or(VarError::NotPresent)?.into_string().map_err(VarError::NotUnicode)
}

/// The folder for temporary files.
pub fn temp_dir() -> PathBuf {
    if simulated().is_none() {
        return env::temp_dir();
    }
    var_os("TMPDIR").map_or_else(|| "/tmp".into(), PathBuf::from)
}

/// The folder at which relative paths begin.
pub fn current_dir() -> io::Result<PathBuf> {
    simulated().map_or_else(env::current_dir, |system| Ok(system.current_dir()))
}

/// The id of this process.
pub fn id() -> u32 {
    simulated().map_or_else(std::process::id, System::id)
}

/// Ends this process. No destructor runs.
pub fn exit(code: u8) -> ! {
    match simulated() {
        Some(system) => system.exit(code),
        None => std::process::exit(code.into()),
    }
}

/// The name of the machine. Empty if it is unknown.
pub fn host_name() -> String {
    let name = match simulated() {
        Some(system) => Some(system.host_name()),
        None if crate::is_portable() => others::output_of("uname", &["-n"]),
        None => fs::read_to_string("/proc/sys/kernel/hostname").ok(),
    };
    name.unwrap_or_default().trim().to_owned()
}

/// The soft limit of open files.
pub fn open_files_max() -> io::Result<u64> {
    match simulated() {
        Some(system) => Ok(system.open_files_max()),
        None => rlimit::getrlimit(rlimit::Resource::NOFILE).map(|(soft, _)| soft),
    }
}

/// Raises the soft limit of open files to the hard one, and returns it.
pub fn raise_open_files_max() -> io::Result<u64> {
    match simulated() {
        Some(system) => Ok(system.open_files_max()),
        None => rlimit::increase_nofile_limit(rlimit::INFINITY),
    }
}
