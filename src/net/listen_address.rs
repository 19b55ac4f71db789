//! Listen addresses as operators write them: `[::]:5222`, `*:5222`, `:5222`, `localhost:5222`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Deserializer, de};

/// A listen address in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ListenAddress(SocketAddr);

/// Why a string is not a valid listen address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListenAddressError {
    /// The port is missing, or is not a number from 0 to 65535.
    #[error("{0:?} has no port: expected an address with a port, as \"[::]:5222\"")]
    Port(String),
    /// An IPv6 address without brackets: its last part could be meant as the port.
    #[error("{0:?}: an IPv6 address needs brackets before its port, as in \"[::1]:5222\"")]
    Brackets(String),
    /// The address contains a host name other than `localhost`. Such a name might resolve to
    /// another machine, or not resolve at all when the node starts.
    #[error(
        "{0:?}: expected an address of this host, as \"192.0.2.1:5222\", or \"[::]:5222\" for all; names are not looked up"
    )]
    Name(String),
}

/// Parses a listen address.
///
/// # Errors
/// [`ListenAddressError`].
pub fn parse(text: &str) -> Result<SocketAddr, ListenAddressError> {
    let text = text.trim();
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(ListenAddressError::Brackets(text.into()));
    }
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    let port = port.parse().map_err(|_| ListenAddressError::Port(text.into()))?;
    let ip = match host {
        // this wildcard accepts IPv4 as well
        "" | "*" | "[*]" => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
        host => host.parse().map_err(|_| ListenAddressError::Name(text.into()))?,
    };
    Ok(SocketAddr::new(ip, port))
}

impl<'de> Deserialize<'de> for ListenAddress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text).map(Self).map_err(de::Error::custom)
    }
}

/// Deserializes a list of listen addresses.
///
/// # Errors
/// The error of the first invalid address.
pub fn all<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SocketAddr>, D::Error> {
    let all = Vec::<ListenAddress>::deserialize(deserializer)?;
    Ok(all.into_iter().map(|address| address.0).collect())
}

/// Whether two listen addresses conflict, so that they cannot both be bound. An IPv6 wildcard
/// conflicts with IPv4 addresses as well.
pub fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |wildcard: IpAddr, ip: IpAddr| match wildcard {
        IpAddr::V6(wildcard) => wildcard.is_unspecified(),
        IpAddr::V4(wildcard) => wildcard.is_unspecified() && ip.is_ipv4(),
    };
    let (a, b) = (one.ip(), other.ip());
    one.port() == other.port() && one.port() != 0 && (a == b || covers(a, b) || covers(b, a))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_address_is_parsed() {
        for (text, expected) in [
            ("[::]:5222", "[::]:5222"),
            ("192.0.2.1:5222", "192.0.2.1:5222"),
            ("*:5222", "[::]:5222"),
            (":5222", "[::]:5222"),
            ("5222", "[::]:5222"),
            (":::5222", "[::]:5222"),
            ("localhost:5222", "127.0.0.1:5222"),
            (" 192.0.2.1:5222 ", "192.0.2.1:5222"),
        ] {
            assert_eq!(
                parse(text).map(|address| address.to_string()),
                Ok(expected.into()),
                "{text}"
            );
        }
        for text in ["", "192.0.2.1", "localhost", "*:", "[::]", "host:99999", "*:http"] {
            assert_eq!(parse(text), Err(ListenAddressError::Port(text.into())), "{text}");
        }
        for text in ["::1", "2001:db8::1:5222"] {
            assert_eq!(parse(text), Err(ListenAddressError::Brackets(text.into())), "{text}");
        }
        for text in ["node1.example.org:5222", "tcp://192.0.2.1:5222", "[host]:1"] {
            assert_eq!(parse(text), Err(ListenAddressError::Name(text.into())), "{text}");
        }
    }

    #[test]
    fn addresses_of_conflicting_listeners_overlap() {
        let check = |one: &str, other: &str, expected: bool| {
            let address = |text: &str| parse(text).expect("an address");
            assert_eq!(overlap(address(one), address(other)), expected, "{one} {other}");
            assert_eq!(overlap(address(other), address(one)), expected, "{other} {one}");
        };
        check("127.0.0.1:1", "127.0.0.1:1", true);
        check("127.0.0.1:1", "127.0.0.1:2", false);
        check("127.0.0.1:1", "127.0.0.2:1", false);
        check("0.0.0.0:1", "127.0.0.2:1", true);
        check("[::]:1", "127.0.0.2:1", true);
        check("[::]:1", "0.0.0.0:1", true);
        check("0.0.0.0:1", "[::1]:1", false);
        check("[::]:0", "[::]:0", false);
    }
}
