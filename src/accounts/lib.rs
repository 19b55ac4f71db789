//! Accounts and what is stored of them: credentials, login tokens, the external services that know
//! accounts, contacts, and the commands that change an account. Nothing here knows a session.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod access_model;
pub mod account_commands;
pub mod accounts;
pub mod auth;
pub mod cluster_secret;
pub mod contact;
pub mod contacts;
pub mod failed_logins;
pub mod guests;
pub mod handled_requests;
pub mod last_activity;
pub mod roster_summary;
pub mod row_cache;
pub mod sha1_accounts;
pub mod shared_contacts;
pub mod subscription;
pub mod unfinished_changes;
pub mod vcards;
#[cfg(test)]
mod wire_format;

/// The durable tables of this layer.
pub fn tables() -> Vec<jabiru_store::schema::TableSchema> {
    let tables: &[&[jabiru_store::schema::TableSchema]] = &[
        accounts::TABLES,
        &[cluster_secret::SECRETS.schema(), sha1_accounts::MARKS.schema()],
        &[contacts::ROSTER.schema(), contacts::SUBSCRIPTIONS.schema()],
        &[unfinished_changes::UNFINISHED.schema(), handled_requests::HANDLED.schema()],
        &[last_activity::LAST_ACTIVITY.schema(), vcards::VCARDS.schema()],
    ];
    tables.concat()
}
