//! IP networks in the configuration: `10.0.0.0/8`, `fd00::/8`, or a single address.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A range of addresses with a common prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network(IpNet);

/// Error for a string that is neither an IP network nor an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a network like \"10.0.0.0/8\", or an address")]
pub struct InvalidNetwork;

impl Network {
    /// Whether the network contains this address. `::ffff:192.0.2.1` is treated as `192.0.2.1`.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Whether the two networks have addresses in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }

    /// Whether the network is too large for an operator to block. That is any network larger than a
    /// /8 in IPv4, or a /16 in IPv6. No internet provider gives its customers so large a network.
    pub fn is_huge(&self) -> bool {
        let prefix_min = if matches!(self.0, IpNet::V4(_)) { 8 } else { 16 };
        self.0.prefix_len() < prefix_min
    }

    /// Normalises a network that an operator wants to block. The bits after the prefix are cleared.
    /// A single IPv6 address is widened to its /64 network, because one client controls that whole
    /// network (see [`client_key`]).
    #[must_use]
    pub fn to_client_network(&self) -> Self {
        let address = self.0.addr();
        let is_single = self.0.prefix_len() == self.0.max_prefix_len();
        match address.to_canonical() {
            IpAddr::V6(_) if is_single => {
                IpNet::new(client_key(address), 64).map_or(*self, |network| Self(network.trunc()))
            }
            address if is_single => Self(address.into()),
            _ => Self(self.0.trunc()),
        }
    }
}

impl FromStr for Network {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        let single = || text.parse::<IpAddr>().map(IpNet::from);
        text.parse::<IpNet>().or_else(|_| single()).map(Self).map_err(|_| InvalidNetwork)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.prefix_len() == self.0.max_prefix_len() {
            true => self.0.addr().fmt(f),
            false => self.0.fmt(f),
        }
    }
}

impl Serialize for Network {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Network {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// The key that identifies a client for per-address limits: its IPv4 address, or the /64 network of
/// its IPv6 address. The network is used because an IPv6 client can use any address in its /64.
pub fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(network: &str, address: &str, expected: bool) {
        let network: Network = network.parse().expect("a network");
        assert_eq!(network.contains(address.parse().expect("an address")), expected, "{network}");
    }

    #[test]
    fn network_contains_its_addresses() {
        check("10.0.0.0/8", "10.1.2.3", true);
        check("10.0.0.0/8", "::ffff:10.1.2.3", true);
        check("10.0.0.0/8", "11.0.0.0", false);
        check("10.0.0.0/8", "::1", false);
        check("192.0.2.1", "192.0.2.1", true);
        check("192.0.2.1", "192.0.2.2", false);
        check("2001:db8::/32", "2001:db8:ffff::1", true);
        check("::/0", "2001:db8::1", true);
        check("0.0.0.0/0", "192.0.2.1", true);
    }

    #[test]
    fn network_is_parsed_and_formatted() {
        for text in ["10.0.0.0/8", "192.0.2.1", "fd00::/8", "::1"] {
            assert_eq!(text.parse::<Network>().map(|network| network.to_string()), Ok(text.into()));
        }
        for text in ["", "10.0.0.0/33", "10.0.0/8", "example.org", "10.0.0.0/8/8"] {
            assert_eq!(text.parse::<Network>(), Err(InvalidNetwork), "{text}");
        }
    }

    #[test]
    fn client_network_contains_all_addresses_of_a_client() {
        let client_network = |text: &str| {
            text.parse::<Network>().expect("a network").to_client_network().to_string()
        };
        assert_eq!(client_network("192.0.2.7"), "192.0.2.7");
        assert_eq!(client_network("::ffff:192.0.2.7"), "192.0.2.7");
        assert_eq!(client_network("192.0.2.7/24"), "192.0.2.0/24");
        assert_eq!(client_network("2001:db8:0:1::ffff"), "2001:db8:0:1::/64");
        assert_eq!(client_network("2001:db8::1/48"), "2001:db8::/48");
        let network = |text: &str| text.parse::<Network>().expect("a network");
        assert!(network("10.0.0.0/8").overlaps(&network("10.1.0.0/16")));
        assert!(network("10.1.0.1").overlaps(&network("10.0.0.0/8")));
        assert!(!network("10.0.0.0/16").overlaps(&network("10.1.0.0/16")));
        assert!(network("0.0.0.0/0").is_huge() && network("2000::/3").is_huge());
        assert!(!network("10.0.0.0/8").is_huge() && !network("2001:db8::/32").is_huge());
    }

    #[test]
    fn client_key_of_ipv6_is_the_network() {
        let key = |text: &str| client_key(text.parse().expect("an address")).to_string();
        assert_eq!(key("2001:db8:0:1::ffff"), "2001:db8:0:1::");
        assert_eq!(key("192.0.2.1"), "192.0.2.1");
        assert_eq!(key("::ffff:192.0.2.1"), "192.0.2.1");
    }
}
