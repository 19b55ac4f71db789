//! Configuration section `[s2s]`: the listeners for other servers, and the limits for their
//! connections.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use jabiru_net::connections::config::{PerAddressLimits, ProxyProtocol, STANZA_BYTES_MAX};
use jabiru_util::units::{Size, Span};
use jabiru_xml::limits::Limits;
use serde::{Deserialize, Serialize};

/// The section `[s2s]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Addresses for streams that start unencrypted and are upgraded to TLS (STARTTLS).
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub listen: Vec<SocketAddr>,
    /// Addresses for streams with TLS from the first byte (XEP-0368).
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub direct_tls_listen: Vec<SocketAddr>,
    /// How long another server has to authenticate after its connection is accepted.
    pub negotiation_timeout: Span,
    /// Maximum number of connections on this node; further ones wait in the kernel.
    pub connections_max: usize,
    /// Maximum size of a stanza from an authenticated server; at most [`STANZA_BYTES_MAX`].
    pub stanza_bytes_max: Size,
    /// Maximum size of an element before authentication.
    pub unauthenticated_bytes_max: Size,
    /// Maximum depth of nested elements.
    pub depth_max: u16,
    /// Maximum number of attributes of an element.
    pub attributes_max: u16,
    /// Settings for additional listeners, on which load balancers connect with the PROXY protocol.
    pub proxy_protocol: ProxyProtocol,
    /// Limits for the connections from one IP address.
    pub per_address: PerAddressLimits,
}

impl Config {
    /// Limits for the XML that an authenticated server sends.
    pub fn limits(&self) -> Limits {
        Limits {
            stanza_bytes_max: self.stanza_bytes_max.bytes().min(STANZA_BYTES_MAX),
            depth_max: self.depth_max,
            attributes_max: self.attributes_max,
            ..Limits::client()
        }
    }

    /// The numeric settings of this section, each with its value and its allowed range. Times are
    /// in milliseconds, sizes in bytes.
    pub fn bounds(&self) -> Vec<(&'static str, u64, RangeInclusive<u64>)> {
        let millis = u64::try_from(self.negotiation_timeout.get().as_millis()).unwrap_or(u64::MAX);
        let bytes = |size: Size| size.bytes() as u64;
        let per_address = &self.per_address;
        vec![
            ("s2s.negotiation_timeout", millis, 100..=600_000),
            ("s2s.connections_max", self.connections_max as u64, 1..=10_000_000),
            // RFC 6120 §13.12 requires at least 10,000 bytes. Values above the limit of all
            // listeners are reduced to it, see `config::Config::warnings`
            ("s2s.stanza_bytes_max", bytes(self.stanza_bytes_max), 10_000..=64 << 20),
            (
                "s2s.unauthenticated_bytes_max",
                bytes(self.unauthenticated_bytes_max),
                4_096..=1 << 20,
            ),
            ("s2s.depth_max", u64::from(self.depth_max), 8..=1_000),
            ("s2s.attributes_max", u64::from(self.attributes_max), 8..=1_000),
            (
                "s2s.per_address.connections_max",
                u64::from(per_address.connections_max),
                1..=10_000_000,
            ),
            ("s2s.per_address.attempts_max", u64::from(per_address.attempts_max), 1..=1_000_000),
        ]
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([0; 8], 5269))],
            direct_tls_listen: vec![SocketAddr::from(([0; 8], 5270))],
            negotiation_timeout: Span::seconds(30),
            connections_max: 20_000,
            // as in Prosody and ejabberd
            stanza_bytes_max: Size::kibibytes(512),
            unauthenticated_bytes_max: Size::kibibytes(16),
            depth_max: 64,
            attributes_max: 64,
            proxy_protocol: ProxyProtocol::default(),
            per_address: PerAddressLimits::default(),
        }
    }
}
