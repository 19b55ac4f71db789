//! Sockets: listeners, TLS, WebSocket, connections with a bounded outbox, and what streams of all
//! kinds share: acknowledgements, rate limits and limits for each address. Also the client for HTTP
//! services.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod ack;
pub mod ack_tracker;
pub mod ack_window;
pub mod acme_challenges;
pub mod answer_timer;
pub mod client_hello;
pub mod connection;
pub mod connections;
pub mod crypto;
pub mod dns_name;
pub mod happy_eyeballs;
pub mod http_client;
pub mod listen_address;
pub mod listener;
pub mod network;
pub mod outbox;
pub mod peer_certificate;
pub mod peer_tls;
pub mod pem;
pub mod pem_blocks;
pub mod proxy_protocol;
pub mod public_address;
pub mod rate_limit;
pub mod read_pause;
pub mod secret_file;
pub mod service_tls;
pub mod socket;
mod spares;
pub mod stanza_limit;
pub mod throttled_domains;
pub mod tls;
pub mod tls_tickets;
pub mod traffic_meters;
pub mod websocket_framing;
