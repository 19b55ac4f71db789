//! Sessions and what belongs to their accounts: bound sessions, delivery rules, delivery tokens,
//! accounts, contacts and the offline store.
//!
//! Each account has a "home node", which applies the changes to the account's data in order, from a
//! queue (`util::account_queues`). Every node computes an account's home node from the names of
//! the live nodes (`cluster::home_node`).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod access_model;
pub mod account_commands;
pub mod account_uses;
pub mod accounts;
pub mod all_nodes;
pub mod auth;
pub mod client_tokens;
pub mod cluster_secret;
pub mod config;
pub mod conflict;
pub mod congestion;
pub mod contact;
pub mod contacts;
pub mod csi;
pub mod dedup;
mod delay_stamp;
pub mod delivery;
pub mod delivery_token;
pub mod failed_logins;
pub mod guests;
mod handed_out;
pub mod last_activity;
pub mod node_drain;
pub mod offline;
pub mod offline_copies;
pub mod offline_delivery;
pub mod offline_quota;
pub mod offline_rules;
pub mod pep_interests;
pub mod per_domain;
pub mod recovery;
pub mod roster_summary;
pub mod row_cache;
pub mod server_events;
pub mod session;
pub mod session_backups;
pub mod session_copy;
pub mod session_description;
pub mod session_handover;
pub mod session_mirror;
mod session_ref;
pub mod sessions;
pub mod sha1_accounts;
pub mod shared_contacts;
pub mod stream_facts;
pub mod submission;
pub mod subscription;
mod sync_wait;
pub mod vcards;
#[cfg(test)]
mod wire_format;
pub mod write_outcome;

/// The durable tables of this layer.
pub fn tables() -> Vec<jabiru_store::schema::TableSchema> {
    let tables: &[&[jabiru_store::schema::TableSchema]] = &[
        // accounts
        accounts::TABLES,
        &[cluster_secret::SECRETS.schema(), sha1_accounts::MARKS.schema()],
        &[account_uses::USES.schema(), account_uses::RECORDED_SINCE.schema()],
        // contacts and messages
        &[contacts::ROSTER.schema(), contacts::SUBSCRIPTIONS.schema(), offline::OFFLINE.schema()],
        &[last_activity::LAST_ACTIVITY.schema(), vcards::VCARDS.schema()],
    ];
    tables.concat()
}
