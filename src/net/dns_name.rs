//! Domains as names in DNS and in TLS.

use std::net::IpAddr;

use jabiru_xmpp::jid::Domain;
use rustls::pki_types::ServerName;

/// The domain in its ASCII form, as in DNS; `None` if it is not a valid DNS name.
pub fn to_ascii(domain: &Domain) -> Option<String> {
    idna::domain_to_ascii(domain.as_str()).ok().filter(|name| !name.is_empty())
}

/// The domain as a server name for TLS and for checking certificates; `None` if it is neither an IP
/// address nor a valid DNS name.
pub fn server_name(domain: &Domain) -> Option<ServerName<'static>> {
    let host = domain.as_str().trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(address) => Some(ServerName::from(address)),
        Err(_) => ServerName::try_from(to_ascii(domain)?).ok(),
    }
}
