//! Client connections: listeners, negotiation, sessions, stream management, WebSocket and BOSH.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

mod bosh;
pub mod client_certificates;
pub mod config;
mod connection;
pub mod domain_settings;
pub mod fuzzing;
pub mod listener;
mod login_state;
mod logins;
pub mod negotiation;
mod negotiation_actions;
pub mod pending_client;
mod registration;
mod resumption;
pub mod stream;
mod stream_adoption;
mod stream_contest;
mod stream_expiry;
mod stream_reattachment;
mod stream_search;
mod suspended_stream;
pub mod web;
