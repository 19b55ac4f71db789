//! Threads and cores.

use std::num::NonZero;
use std::thread::{Builder, available_parallelism};

use crate::process::simulated;

/// Prepares a thread with a name, which the log and `top -H` show.
pub fn named(name: &str) -> Builder {
    Builder::new().name(name.into())
}

/// The number of cores that this process may use. It reads files, so keep the result.
pub fn cores() -> usize {
    match simulated() {
        Some(system) => system.cores(),
        None => available_parallelism().map_or(1, NonZero::get),
    }
}
