//! External components (XEP-0114) on real nodes: slixmpp, biboumi, and clients that send any bytes.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

#[path = "../support/mod.rs"]
mod support;

mod crowd;
mod irc;
mod load;
mod node_failure;
mod privileges;
mod routing;
mod stream_errors;
