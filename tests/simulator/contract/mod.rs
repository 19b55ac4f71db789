//! Holds the simulated host to the real one: the same functions run on both.

mod fs;
mod net;
mod net_faults;
mod programs;
mod threads;
