//! Configuration that the listeners for clients, components and other servers have in common.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::network::Network;

/// Maximum size of a stanza on all listeners (clients, servers and components), whatever is
/// configured. Larger stanzas might not fit into one message between nodes, or into one row of a
/// durable table.
pub const STANZA_BYTES_MAX: usize = 512 << 10;

/// The section `proxy_protocol` of `[c2s]`, `[s2s]` and `[component]`: additional listeners for
/// connections from load balancers. Each connection must begin with a PROXY protocol header, which
/// carries the address of the real peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyProtocol {
    /// Like `listen` of `[c2s]`, `[s2s]` or `[component]`, but for connections from load balancers.
    #[serde(deserialize_with = "crate::listen_address::all")]
    pub listen: Vec<SocketAddr>,
    /// Like `direct_tls_listen` of `[c2s]`, `[s2s]` or `[component]`, but for connections from load
    /// balancers.
    #[serde(deserialize_with = "crate::listen_address::all")]
    pub direct_tls_listen: Vec<SocketAddr>,
    /// Networks of the load balancers. Connections from other networks are refused.
    pub trusted: Vec<Network>,
}

/// The section `per_address` of `[c2s]` and `[s2s]`: limits for each remote address (for IPv6, each
/// /64 network), on each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PerAddressLimits {
    /// Maximum number of connections from one address at a time.
    pub connections_max: u32,
    /// Maximum number of new connections from one address per second. An address can save up ten
    /// seconds' worth of this allowance for a burst. A wrong password counts as ten connections.
    pub attempts_max: u32,
    /// Maximum number of uploads and downloads of one address at a time.
    pub transfers_max: u32,
    /// Networks from which connections and file transfers are not limited.
    pub exempt: Vec<Network>,
}

/// Networks that are exempt from the per-address limits by default: private networks (RFC 1918,
/// RFC 4193) and this machine. A peer there is either a load balancer, which hides many clients
/// behind one address, or a host in a network that the operator controls.
const PRIVATE_NETWORKS: [&str; 6] =
    ["127.0.0.0/8", "::1", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"];

impl Default for PerAddressLimits {
    fn default() -> Self {
        // unmeasured defaults: above what a large office or a carrier's gateway needs
        Self {
            connections_max: 1_000,
            attempts_max: 50,
            transfers_max: 100,
            exempt: PRIVATE_NETWORKS.iter().filter_map(|network| network.parse().ok()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_networks_can_be_parsed() {
        assert_eq!(PerAddressLimits::default().exempt.len(), PRIVATE_NETWORKS.len());
    }
}
