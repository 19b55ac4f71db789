//! A simulated host: runs whole programs in one process, on a virtual clock, from one seed.

#![allow(clippy::disallowed_methods, reason = "the simulator itself runs on the real host")]
