//! Multi-User Chat (XEP-0045).
//!
//! The files in this folder are the logic of a room, without I/O. A room handles one stanza at a
//! time and returns a [`RoomStep`](step::RoomStep): the changes of its state and the stanzas to
//! send. Nodes that apply the same steps have the same state. The module `service` runs each room
//! as a replicated state, and forwards stanzas to its home node. The module `actions` sends
//! operators' commands to `service`.

pub mod actions;
pub mod config;
pub(super) mod metrics;
pub mod service;

pub mod affiliation;

pub mod settings;

mod limits;
pub mod room_parts;
mod sizes;

pub mod state;
pub mod step;
pub mod step_stanzas;

pub mod closed_room;
mod fan_out;
pub mod fields;
pub mod fork;
pub mod merge;
mod nickname;
pub mod operator;
pub(crate) mod operator_actions;
pub mod operator_message;
mod restored_affiliations;

pub mod handler;

mod entry;
pub mod exit;
pub mod replica_merge;

mod archive_access;
mod history;
mod invitations;
mod messages;
pub mod retraction;

mod admin;
pub mod disco;
mod form;
mod iq;
mod owner;
pub mod vcard;

pub mod stanzas;

#[cfg(test)]
mod tests;
