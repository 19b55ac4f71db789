//! Bound sessions, delivery rules, delivery tokens and the offline store.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod account_uses;
pub mod all_nodes;
pub mod archive_ids;
pub mod archive_order;
pub mod client_tokens;
pub mod config;
pub mod conflict;
pub mod congestion;
pub mod copy;
pub mod csi;
pub mod dedup;
pub mod delay_stamp;
pub mod delivery;
pub mod delivery_token;
pub mod description;
pub mod node_drain;
pub mod offline;
pub mod offline_rules;
pub mod pep_interests;
pub mod per_domain;
pub mod recovery;
pub mod server_events;
pub mod session;
pub mod session_backups;
pub mod session_description;
pub mod session_handover;
mod session_ref;
pub mod sessions;
pub mod shown_roster;
pub mod stanza_numbering;
pub mod stream_life;
pub mod stream_orders;
pub mod submission;
pub mod write_outcome;
pub mod written_stanza;

#[cfg(test)]
mod wire_format;

/// The durable tables of this layer.
pub fn tables() -> Vec<jabiru_store::schema::TableSchema> {
    vec![
        account_uses::USES.schema(),
        account_uses::RECORDED_SINCE.schema(),
        offline::OFFLINE.schema(),
        jabiru_store::mailbox::FLOORS.schema(),
        jabiru_store::mailbox::REMOVALS.schema(),
    ]
}
