//! What is stored of a room: its row in `ROOMS` (`fields`), the rows of its members, subscribers, hats and
//! options (`tables`), and how its home node reads and caches them.

pub mod fields;
pub mod granted;
mod restored_affiliations;
pub mod row_access;
pub mod row_cache;
pub mod tables;
