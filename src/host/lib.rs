//! What a node needs from its machine: sockets, files, runtimes and its process.
//!
//! With the feature `simulated`, which only tests turn on, a test can install other
//! implementations (`tests/simulator`). Without it, each call goes straight to the system.

#![allow(clippy::disallowed_methods, reason = "this crate is the way to the system")]
