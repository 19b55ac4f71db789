//! Configuration section `[acme]`: certificates from an ACME authority (RFC 8555), such as Let's
//! Encrypt.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use axum::http::Uri;
use jabiru_util::units::Span;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

/// The section `[acme]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether the cluster orders certificates.
    pub enabled: bool,
    /// Whether the operator accepts the authority's terms of service.
    pub accept_terms: bool,
    /// The HTTPS address of the authority's directory.
    pub directory: Option<String>,
    /// Mail addresses that the authority may write to.
    pub contact: Vec<String>,
    /// The names that need a certificate. If the list is empty, certificates are ordered for all
    /// domains that clients and other servers connect to.
    pub domains: Vec<Domain>,
    /// How the authority checks that a name belongs to this cluster.
    pub challenge: ChallengeKind,
    /// Addresses on which a node answers the authority's `http-01` requests.
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub listen: Vec<SocketAddr>,
    /// PEM file with the root certificates that are trusted for connections to the authority. If
    /// the path is empty, the system's root certificates are used.
    pub roots: PathBuf,
    /// Id of an existing account with the authority (external account binding, RFC 8555 §7.3.4).
    pub external_account: Option<String>,
    /// File with the key of `external_account`, as base64url.
    pub external_account_key_file: Option<PathBuf>,
    /// Pause after a failed order. It doubles after each further failure, up to six hours.
    pub retry_interval: Span,
}

/// How the authority checks that a domain name belongs to this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChallengeKind {
    /// The authority sends an HTTP request to port 80 of the domain (RFC 8555 §8.3).
    #[serde(rename = "http-01")]
    Http,
    /// The authority opens a TLS connection to port 443 of the domain (RFC 8737).
    #[serde(rename = "tls-alpn-01")]
    Tls,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: false,
            accept_terms: false,
            directory: None,
            contact: Vec::new(),
            domains: Vec::new(),
            challenge: ChallengeKind::Http,
            listen: vec![SocketAddr::from(([0; 8], 80))],
            roots: PathBuf::new(),
            external_account: None,
            external_account_key_file: None,
            // Let's Encrypt allows five failed validations of a name in an hour; the pauses double,
            // so the sixth attempt comes after more than an hour
            retry_interval: Span::seconds(120),
        }
    }
}

impl Config {
    /// The addresses on which this node has to listen. Empty unless the authority checks names by
    /// `http-01`.
    pub fn listen_addresses(&self) -> &[SocketAddr] {
        match self.enabled && self.challenge == ChallengeKind::Http {
            true => &self.listen,
            false => &[],
        }
    }

    /// The settings that must be the same on all nodes. The nodes compare a hash of these settings.
    pub fn shared(&self) -> impl Serialize + '_ {
        (self.enabled, &self.directory, &self.domains, self.challenge)
    }

    /// The numeric settings of this section, each with its value and its allowed range.
    pub fn bounds(&self) -> [(&'static str, u64, RangeInclusive<u64>); 1] {
        [("acme.retry_interval", self.retry_interval.get().as_secs(), 1..=86_400)]
    }

    /// Returns the configuration errors that keep this section from working. Each error is a pair
    /// of the configuration key and a message.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        if !self.enabled {
            return faults;
        }
        let mut fault = |key, message: &str| faults.push((key, message.to_owned()));
        if !cfg!(feature = "acme") {
            fault("acme.enabled", "this program was built without the cargo feature \"acme\"");
        }
        if !self.accept_terms {
            let message = "set it to true if you accept the terms of service of the authority";
            fault("acme.accept_terms", message);
        }
        if !self.directory.as_deref().is_some_and(is_https) {
            fault(
                "acme.directory",
                "expected the HTTPS address of the authority's directory; that of Let's Encrypt is \"https://acme-v02.api.letsencrypt.org/directory\"",
            );
        }
        if self.external_account.is_some() != self.external_account_key_file.is_some() {
            fault("acme.external_account", "set it together with external_account_key_file");
        }
        for contact in &self.contact {
            let is_mail = contact.split_once('@').is_some_and(|(local, host)| {
                !local.is_empty() && !host.is_empty() && !contact.contains(char::is_whitespace)
            });
            if !is_mail {
                fault("acme.contact", &format!("{contact:?} is not an email address"));
            }
        }
        for domain in self.domains.iter().filter(|domain| dns_name(domain).is_none()) {
            fault("acme.domains", &format!("{domain} is not a valid DNS name"));
        }
        faults
    }
}

fn is_https(text: &str) -> bool {
    let uri = text.parse::<Uri>().ok();
    uri.is_some_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some())
}

/// Converts a domain to the ASCII form that DNS uses. Returns `None` if the domain is not a valid
/// DNS name, for example because it is an IP address. The authority cannot validate such a domain.
pub fn dns_name(domain: &Domain) -> Option<String> {
    let is_address = domain.as_str().trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let name = idna::domain_to_ascii(domain.as_str()).ok()?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let is_name = !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_allowed);
    (is_name && !is_address).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, keys: &[&str]) {
        let config: Config = toml::from_str(text).expect("TOML");
        let found: Vec<&str> = config.faults().into_iter().map(|(key, _)| key).collect();
        assert_eq!(found, keys, "{text}");
    }

    #[test]
    fn config_needs_accepted_terms_and_a_directory() {
        check("", &[]);
        check("domains = ['192.0.2.1']", &[]);
        // the directory of a test server that never runs
        let good = "enabled = true\naccept_terms = true\ndirectory = 'https://localhost:1/dir'\n";
        let missing_feature = if cfg!(feature = "acme") { None } else { Some("acme.enabled") };
        let with = |others: &[&'static str]| -> Vec<&'static str> {
            missing_feature.into_iter().chain(others.iter().copied()).collect()
        };
        check(good, &with(&[]));
        check("enabled = true", &with(&["acme.accept_terms", "acme.directory"]));
        check(&good.replace("https", "http"), &with(&["acme.directory"]));
        check(&format!("{good}contact = ['a@b', 'a b@c', 'x']"), &with(&["acme.contact"; 2]));
        check(&format!("{good}domains = ['a.example', '[::1]']"), &with(&["acme.domains"]));
        check(&format!("{good}external_account = 'x'"), &with(&["acme.external_account"]));
    }

    #[test]
    fn dns_name_is_ascii_and_no_address() {
        let ascii = |name: &str| dns_name(&Domain::parse(name).expect("a domain"));
        assert_eq!(ascii("M\u{fc}nchen.example").as_deref(), Some("xn--mnchen-3ya.example"));
        assert_eq!(ascii("192.0.2.1"), None);
        assert_eq!(ascii("[2001:db8::1]"), None);
    }
}
