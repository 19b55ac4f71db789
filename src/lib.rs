//! Jabiru: a masterless XMPP cluster server. `docs/architecture.md` shows how it is built.
//!
//! The modules are listed from the lowest layer to the highest. `tests/layers` checks that each
//! module imports only from the modules that it is allowed to use. Only `xml`, `xmpp` and `units`
//! are meant for use by other programs.

pub mod units;
pub mod util;

pub mod xml;

pub mod xmpp;

pub mod net;
pub mod sasl;

pub mod cluster;

pub mod store;

pub mod session_manager;

pub mod router;

pub mod features;

pub mod c2s;
pub mod component;
pub mod s2s;

pub mod admin;

pub mod config;

pub mod server;

pub mod cli;
