//! Federation: real nodes with servers of the same build, of other projects, and of the tests.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

#[allow(dead_code)]
#[path = "../cluster/faults/net.rs"]
mod net;
#[path = "../servers/mod.rs"]
mod servers;
#[path = "../support/mod.rs"]
mod support;

mod bidirectional;
mod dns;
mod incoming_streams;
mod order;
mod outgoing_streams;
mod parallel_connections;
mod prosody_and_ejabberd;
mod publishing;
mod pubsub_service;
mod rate_limits;
mod receipts;
mod services;
mod sleeping_phones;
mod spam;
