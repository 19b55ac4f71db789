//! Cluster of equal nodes: membership, replicated tables, reliable delivery between nodes, and the
//! choice of home nodes.
//!
//! The protocol logic does no I/O: `core` consumes events with the current time and emits actions.
//! Sockets and the clock are in `driver`, and the secret that all nodes share in `keyring`. Tables
//! on the disk are in the module `store`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod moment;
pub mod node;

pub mod hash;
pub mod home_node;
mod shared_bytes;
pub mod zones;

pub mod core_settings;
pub mod ephemeral_rows;
pub mod members;

pub mod ephemeral_table;
pub mod ephemeral_tables;
pub mod row_owners;
mod shard;

pub mod frame;

mod own_rows;
mod replica;
mod replicator;

pub mod envelope_token;
mod inbound;
mod outbound;
mod reliable_delivery;

mod envelope_age;
mod link;
mod link_setup;
mod membership;
pub mod peer;

pub mod core_events;
mod frame_handler;

pub mod core;
pub mod progress;

pub mod config;
pub mod cookie;
pub mod gossip_liveness;
pub mod gossip_transport;
pub mod keyring;
pub mod seal;

pub mod protocol;

mod gossip;
mod gossip_codec;
mod handshake;
mod link_socket;
mod mesh_tls;
pub mod proof;
pub mod too_old_nodes;
#[cfg(test)]
mod wire_format;

pub mod ack_duty;
pub mod envelope_lanes;
pub mod events;
pub mod handle;
pub mod history;
pub mod known_nodes;
pub mod peer_view;
pub mod replicated;
pub mod services;
mod side_tasks;
pub mod standstill;

mod action_executor;
mod address;
pub mod admission;
mod admission_check;
pub mod driver;
mod driver_state;
mod driver_tasks;
mod link_input;
mod mesh;
pub mod readiness_state;
mod seed_list;
pub mod seeds;
pub mod survey;
