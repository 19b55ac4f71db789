//! Where and how to connect to another server: host, port, and when TLS begins.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// How TLS begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum S2sTlsMode {
    /// TLS begins by STARTTLS.
    StartTls,
    /// TLS begins with the first byte of the connection (XEP-0368).
    DirectTls,
}

/// Where and how to connect to another server: host, port and TLS mode. As text, an endpoint is
/// written `host:port` for STARTTLS, or `tls://host:port` if TLS begins with the first byte.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S2sEndpoint {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// How TLS begins.
    pub tls_mode: S2sTlsMode,
    /// Whether this host comes from an SRV record that was validated with DNSSEC.
    pub is_dnssec_proved: bool,
}

/// The text is neither `host:port` nor `tls://host:port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a host and port such as \"192.0.2.1:5269\", or \"tls://192.0.2.1:5270\" for direct TLS"
)]
pub struct InvalidS2sEndpoint;

impl S2sEndpoint {
    /// The address, if the host is an IP address.
    pub fn address(&self) -> Option<SocketAddr> {
        self.host.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, self.port))
    }
}

impl FromStr for S2sEndpoint {
    type Err = InvalidS2sEndpoint;

    fn from_str(text: &str) -> Result<Self, InvalidS2sEndpoint> {
        let (tls_mode, rest) = match text.strip_prefix("tls://") {
            Some(rest) => (S2sTlsMode::DirectTls, rest),
            None => (S2sTlsMode::StartTls, text),
        };
        let (host, port) = rest.rsplit_once(':').ok_or(InvalidS2sEndpoint)?;
        let port = port.parse::<u16>().ok().filter(|port| *port > 0).ok_or(InvalidS2sEndpoint)?;
        let host = host.strip_prefix('[').map_or(Some(host), |host| host.strip_suffix(']'));
        let host = host
            .filter(|host| !host.is_empty() && !host.contains(['/', ' ']))
            .ok_or(InvalidS2sEndpoint)?;
        if host.contains(':') && host.parse::<IpAddr>().is_err() {
            return Err(InvalidS2sEndpoint);
        }
        Ok(Self { host: host.to_owned(), port, tls_mode, is_dnssec_proved: false })
    }
}

impl fmt::Display for S2sEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls_mode == S2sTlsMode::DirectTls { "tls://" } else { "" };
        match self.host.contains(':') {
            true => write!(f, "{scheme}[{}]:{}", self.host, self.port),
            false => write!(f, "{scheme}{}:{}", self.host, self.port),
        }
    }
}

impl Serialize for S2sEndpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for S2sEndpoint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s2s_endpoint_round_trip() {
        for text in ["192.0.2.1:5269", "tls://[2001:db8::1]:5270", "xmpp.example:1", "[::1]:5269"] {
            assert_eq!(
                text.parse::<S2sEndpoint>().map(|endpoint| endpoint.to_string()),
                Ok(text.into())
            );
        }
        for text in ["", "a", "a:", "a:0", ":1", "a:70000", "2001:db8::1", "http://a:1", "[a]b:1"] {
            assert_eq!(text.parse::<S2sEndpoint>(), Err(InvalidS2sEndpoint), "{text}");
        }
    }
}
