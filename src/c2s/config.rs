//! `[c2s]`: the listeners for clients, and the limits for their connections.

pub mod bosh;
pub mod websocket;

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use jabiru_net::connections::config::{PerAddressLimits, ProxyProtocol};
use jabiru_net::rate_limit::TrafficRateLimit;
use jabiru_util::units::{Size, Span};
use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};

/// The section `[c2s]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Addresses for streams that start without TLS and change to it (STARTTLS).
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub listen: Vec<SocketAddr>,
    /// Addresses for streams with TLS from the first byte (XEP-0368).
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub direct_tls_listen: Vec<SocketAddr>,
    /// Whether clients must use TLS. Turn this off only in closed networks. Even then, plain-text
    /// passwords are refused without TLS.
    pub require_tls: bool,
    /// Time limit for a client to get from opening the connection to binding a resource.
    pub negotiation_timeout: Span,
    /// Number of failed authentication attempts after which a stream is closed (RFC 6120 §6.4.5
    /// recommends 2 to 5 retries).
    pub authentication_attempts_max: u32,
    /// Accounts that get no session at this node, whether or not they exist yet.
    pub refused_accounts: BTreeSet<BareJid>,
    /// Maximum number of client connections on this node. Further connections wait in the kernel's
    /// accept queue.
    pub connections_max: usize,
    /// Address at which clients can reach this node directly, bypassing any load balancer. Another
    /// node redirects its clients here (RFC 6120 §4.9.3.19) while that node is draining, or is slow
    /// to join the cluster. If no address is set, no clients are redirected to this node.
    pub public_address: Option<PublicAddress>,
    /// Maximum size of a stanza from an authenticated client (RFC 6120 §13.12: at least 10,000
    /// bytes).
    pub stanza_bytes_max: Size,
    /// Maximum size of an element before authentication.
    pub unauthenticated_bytes_max: Size,
    /// Maximum depth of nested elements.
    pub depth_max: u16,
    /// Maximum number of attributes of an element.
    pub attributes_max: u16,
    /// Maximum amount of data that is queued for a client that is not reading. The connection is
    /// closed if the queue stays above this size for several seconds, or grows far beyond it. The
    /// client may then resume its stream. If it does not, the queued stanzas are delivered
    /// elsewhere or returned to their senders.
    pub outbox_bytes_max: Size,
    /// Write timeout: a connection that accepts no data for this time is closed.
    pub write_timeout: Span,
    /// How long a client can resume its stream after its connection was lost (XEP-0198 §5). 0
    /// disables resumption.
    pub resume_time_max: Span,
    /// The same for a client that has enabled push notifications, until one is sent to it.
    pub resume_time_with_push_max: Span,
    /// How long a device can log in with a token instead of its password (XEP-0484). If it is 0, no
    /// tokens are issued.
    pub token_time_max: Span,
    /// PEM file with the authorities that sign client certificates (XEP-0178). If the path is
    /// empty, clients cannot log in with certificates.
    pub client_certificate_authorities: PathBuf,
    /// How long a client with stream management may take to answer a request for an acknowledgement
    /// before its connection is closed.
    pub acknowledgement_timeout: Span,
    /// Listeners for load balancers that use the PROXY protocol.
    pub proxy_protocol: ProxyProtocol,
    /// Limits per client address.
    pub per_address: PerAddressLimits,
    /// Limits per account.
    pub per_account: PerAccountLimits,
    /// Listeners for WebSocket.
    pub websocket: websocket::Config,
    /// BOSH, for web clients that cannot use WebSocket.
    pub bosh: bosh::Config,
}

/// The section `[c2s.per_account]`: limits per account. A rate limit applies to the combined
/// traffic of all the account's sessions on one node. If an account exceeds it, the server reads
/// more slowly from that account's clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PerAccountLimits {
    /// Maximum number of bytes per second that an account may send to one node. `0B` means no
    /// limit.
    pub bytes_per_second_max: Size,
    /// Maximum number of stanzas per second that an account may send to one node. 0 means no limit.
    pub stanzas_per_second_max: u32,
    /// Allowance for bursts after a pause. With `2s`, an account may send at once as much as its
    /// rate limits allow in two seconds.
    pub burst: Span,
    /// Accounts that are exempt from the rate limits. `files_bytes_max` still applies to them.
    pub exempt: BTreeSet<BareJid>,
    /// Maximum total size of the uploaded files that the cluster stores for one account. `0B`
    /// selects the default, which is the larger of two values: the account's daily upload
    /// allowance, and a quarter of `[upload] bytes_max`.
    pub files_bytes_max: Size,
}

impl PerAccountLimits {
    /// Returns the per-second limits and the burst, in the form that the rate limiter uses.
    pub fn rate(&self) -> TrafficRateLimit {
        let Self { bytes_per_second_max, stanzas_per_second_max, burst, .. } = *self;
        TrafficRateLimit { bytes_per_second_max, stanzas_per_second_max, burst }
    }
}

impl Default for PerAccountLimits {
    fn default() -> Self {
        // unmeasured defaults: enough for a bot that answers a thousand users a second, or a phone
        // that sends a picture of some megabytes in its stream
        Self {
            bytes_per_second_max: Size::kibibytes(1 << 10),
            stanzas_per_second_max: 1_000,
            burst: Span::seconds(2),
            exempt: BTreeSet::new(),
            files_bytes_max: Size::kibibytes(0),
        }
    }
}

/// A host with an optional port, in the format of the stream error `<see-other-host/>`. An IPv6
/// address is in brackets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicAddress(String);

/// The text is not a valid host name or IP address with an optional port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a host or an address, with or without a port: \"node1.example.org:5222\"")]
pub struct InvalidPublicAddress;

impl PublicAddress {
    /// The host and port as clients get them in `<see-other-host/>`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for PublicAddress {
    type Error = InvalidPublicAddress;

    fn try_from(text: String) -> Result<Self, InvalidPublicAddress> {
        let host = match text.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => {
                port.parse::<u16>().ok().filter(|port| *port > 0).ok_or(InvalidPublicAddress)?;
                host
            }
            _ => &text,
        };
        let is_valid = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inside) => inside.parse::<Ipv6Addr>().is_ok(),
            None => Domain::parse(host).is_ok() && !host.contains(':'),
        };
        if is_valid { Ok(Self(text)) } else { Err(InvalidPublicAddress) }
    }
}

impl From<PublicAddress> for String {
    fn from(address: PublicAddress) -> Self {
        address.0
    }
}

impl Config {
    /// Raises `unauthenticated_bytes_max` so that a login with a signed token of 32 KiB, in Base64, fits into
    /// one element. Does nothing if the operator has changed that limit.
    pub fn make_room_for_tokens(&mut self) {
        if self.unauthenticated_bytes_max == Self::default().unauthenticated_bytes_max {
            self.unauthenticated_bytes_max = Size::kibibytes(48).min(self.stanza_bytes_max);
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([0; 8], 5222))],
            direct_tls_listen: vec![SocketAddr::from(([0; 8], 5223))],
            require_tls: true,
            negotiation_timeout: Span::seconds(30),
            authentication_attempts_max: 5,
            refused_accounts: BTreeSet::new(),
            connections_max: 100_000,
            public_address: None,
            stanza_bytes_max: Size::kibibytes(256),
            unauthenticated_bytes_max: Size::kibibytes(16),
            depth_max: 64,
            attributes_max: 64,
            outbox_bytes_max: Size::kibibytes(1024),
            write_timeout: Span::seconds(60),
            resume_time_max: Span::seconds(300),
            // as in Prosody and in ejabberd's example configuration
            resume_time_with_push_max: Span::seconds(72 * 3_600),
            // as in Prosody
            token_time_max: Span::seconds(21 * 86_400),
            client_certificate_authorities: PathBuf::new(),
            acknowledgement_timeout: Span::seconds(30),
            proxy_protocol: ProxyProtocol::default(),
            per_address: PerAddressLimits::default(),
            per_account: PerAccountLimits::default(),
            websocket: websocket::Config::default(),
            bosh: bosh::Config::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_address_is_a_host_with_an_optional_port() {
        let is_valid = |text: &str| PublicAddress::try_from(text.to_owned()).is_ok();
        for text in [
            "node1.example.org",
            "node1.example.org:5222",
            "192.0.2.1:5222",
            "[2001:db8::1]:5222",
            "[2001:db8::1]",
        ] {
            assert!(is_valid(text), "{text}");
        }
        for text in
            ["", ":5222", "host:", "host:0", "host:65536", "2001:db8::1", "[host]:1", "a b", "a/b"]
        {
            assert!(!is_valid(text), "{text}");
        }
    }
}
