//! Client connections. The stream protocol is tested without sockets; streams, TLS, sessions,
//! accounts, stream management, WebSocket and BOSH are tested with whole nodes. Most of them are
//! simulated; some tests of each transport have real processes and sockets.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

#[path = "../servers/mod.rs"]
mod servers;
#[path = "../support/mod.rs"]
mod support;

mod account_end;
mod ad_hoc_commands;
mod archive_quota;
mod bosh;
mod flow_control;
mod http_upload;
mod invitations;
mod memory;
mod overload;
mod registration;
mod sessions;
mod stream_management;
mod stream_protocol;
mod streams;
mod tls;
mod tls_session_tickets;
mod websocket;
