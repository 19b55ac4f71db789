//! What only nodes of release 0.2.0 need for sessions. It goes with protocol 4.

pub mod adoption;
pub mod notes;
pub(crate) mod report;
pub(crate) mod sleepers;
