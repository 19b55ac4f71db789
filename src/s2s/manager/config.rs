//! The configuration section `[s2s_manager]`: which other servers this server connects to, and how.
//! A link is a connection that carries stanzas from one local domain to one remote domain.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use jabiru_net::rate_limit::TrafficRateLimit;
use jabiru_util::units::{Size, Span};
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

use crate::manager::endpoint::S2sEndpoint;
use crate::manager::federation_rules::FederationRules;
use crate::negotiation::S2sPolicy;

/// Permitted values of `burst` in a rate limit, in milliseconds. The bounds are unmeasured
/// defaults.
const BURST_MILLIS: RangeInclusive<u64> = 100..=3_600_000;

/// The section `[s2s_manager]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether this server exchanges stanzas with other servers at all.
    pub enabled: bool,
    /// The DNS servers to query. If the list is empty, the system's DNS servers are used.
    pub resolvers: Vec<SocketAddr>,
    /// Whether other servers must use TLS.
    pub require_tls: bool,
    /// Whether a server's certificate must be valid for its domain. If `false`, the server may also
    /// authenticate by dialback.
    pub require_valid_certificate: bool,
    /// Whether a server that uses TLS may authenticate by dialback even if
    /// `require_valid_certificate` is `true`. The server then needs no valid certificate.
    ///
    /// Has no effect if `require_valid_certificate` is `false`, which already allows dialback.
    pub dialback: bool,
    /// A PEM file with the certificate authorities to trust. If the path is empty, the system's
    /// certificate authorities are used.
    pub roots: PathBuf,
    /// Whether to check certificates by TLSA records (DANE). Needs a DNS server that returns DNSSEC
    /// records.
    pub dane: bool,
    /// A file with the trust anchors for DNSSEC, as DNSKEY records. If the path is empty, the
    /// anchors of the root zone are used.
    pub dane_anchors: PathBuf,
    /// Whether a stream may carry stanzas in both directions (XEP-0288), if the other server
    /// supports it.
    pub bidirectional: bool,
    /// Time within which another server may resume an incoming stream after losing its connection
    /// (XEP-0198). The stream can only be resumed on the same node. Zero disables resumption.
    pub resume_time_max: Span,
    /// The only domains to exchange stanzas with. An empty list allows all domains. An entry such
    /// as `*.example.net` matches all subdomains of `example.net`.
    pub allow: Vec<String>,
    /// Domains that no stanzas are exchanged with.
    pub block: Vec<String>,
    /// Whether this node connects to private and loopback addresses that DNS returns for a server.
    pub private_addresses: bool,
    /// Idle timeout for connections that this node has opened to other servers. A connection is
    /// closed if it carries no stanza for this long.
    pub idle_timeout: Span,
    /// How long a connection attempt to one address of a server may take.
    pub connect_timeout: Span,
    /// How long writing to the other server may stall, or stanzas may stay unacknowledged. After
    /// this time, the connection counts as lost.
    pub write_timeout: Span,
    /// Maximum total size of the stanzas queued for one link. Above it, new stanzas are returned
    /// with `resource-constraint`.
    ///
    /// The same limit applies to the queue of each flow (the stanzas from one sender to one
    /// recipient). While a link is being closed, new stanzas wait in their flow's queue, so that
    /// they cannot overtake earlier ones.
    pub queue_bytes_max: Size,
    /// Timeout for opening a link. When it expires, another node tries to open the link. If that
    /// node fails too, the waiting stanzas are returned with `remote-server-timeout`.
    pub queue_time_max: Span,
    /// Pause after the first failure of a link, before it is opened again. The pause doubles with
    /// every further failure in a row, and is shortened at random by up to half.
    pub retry_after_min: Span,
    /// Maximum pause before the next attempt to open a link, after repeated failures.
    pub retry_after_max: Span,
    /// Maximum number of links in the whole cluster between one local and one remote domain. Each
    /// node has at most one of them.
    pub links_per_pair_max: usize,
    /// Maximum number of links that this node may have open at a time. Bidirectional connections
    /// (XEP-0288) that other servers have opened do not count. Stanzas that would need an
    /// additional link are returned with `resource-constraint`.
    pub links_per_node_max: usize,
    /// Maximum rate at which this node reads from one server, summed over all streams from that
    /// server. Above this rate, the streams are read more slowly.
    pub incoming_rate: TrafficRateLimit,
    /// Maximum rate at which this node sends to each server. Stanzas above it wait in the queue of
    /// their link.
    pub outgoing_rate: TrafficRateLimit,
    /// Fixed addresses (host and port) of other servers, by domain. These domains are not looked up
    /// in DNS.
    pub hosts: BTreeMap<String, Vec<S2sEndpoint>>,
    /// Settings for individual servers, by domain. They override the settings of `[s2s_manager]`.
    pub domains: BTreeMap<String, DomainOverrides>,
}

/// The section `[s2s_manager.domains."example.net"]`: settings for the server of `example.net`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DomainOverrides {
    /// Replaces `require_tls` of `[s2s_manager]`.
    pub require_tls: Option<bool>,
    /// Replaces `require_valid_certificate` of `[s2s_manager]`.
    pub require_valid_certificate: Option<bool>,
    /// Replaces `dialback` of `[s2s_manager]`.
    pub dialback: Option<bool>,
    /// Replaces the whole `incoming_rate` of `[s2s_manager]`.
    // omitted if not set: all nodes compare this section, and those of older versions do not have
    // the key
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incoming_rate: Option<TrafficRateLimit>,
    /// Replaces the whole `outgoing_rate` of `[s2s_manager]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outgoing_rate: Option<TrafficRateLimit>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: true,
            resolvers: Vec::new(),
            require_tls: true,
            require_valid_certificate: true,
            dialback: false,
            roots: PathBuf::new(),
            dane: false,
            dane_anchors: PathBuf::new(),
            bidirectional: true,
            // unmeasured default: stanzas for a server that is gone wait for this long
            resume_time_max: Span::seconds(10),
            allow: Vec::new(),
            block: Vec::new(),
            private_addresses: false,
            // as in ejabberd
            idle_timeout: Span::seconds(3_600),
            connect_timeout: Span::seconds(10),
            write_timeout: Span::seconds(60),
            queue_bytes_max: Size::kibibytes(1024),
            queue_time_max: Span::seconds(30),
            retry_after_min: Span::seconds(5),
            // the default of ejabberd's `s2s_max_retry_delay`
            retry_after_max: Span::seconds(300),
            links_per_pair_max: 1,
            links_per_node_max: 10_000,
            incoming_rate: TrafficRateLimit::default(),
            outgoing_rate: TrafficRateLimit::default(),
            hosts: BTreeMap::new(),
            domains: BTreeMap::new(),
        }
    }
}

impl Config {
    /// Returns the rules for links to the server of `theirs`, or `None` if such links are not
    /// allowed.
    pub fn policy(&self, theirs: &Domain) -> Option<S2sPolicy> {
        self.federation_rules().allows(theirs.as_str()).then(|| self.requirements(theirs))
    }

    /// The keys that say with which servers stanzas are exchanged. If a list has an invalid name,
    /// they allow none.
    pub fn federation_rules(&self) -> FederationRules {
        let (allow, block) = (self.allow.clone(), self.block.clone());
        match (Self { allow, block, ..Self::default() }).normalised() {
            Ok(Self { allow, block, .. }) => {
                FederationRules { enabled: self.enabled, allow, block }
            }
            Err(_) => FederationRules { enabled: false, allow: Vec::new(), block: Vec::new() },
        }
    }

    /// How the server of `theirs` has to authenticate.
    pub fn requirements(&self, theirs: &Domain) -> S2sPolicy {
        let overrides = self.domains.get(theirs.as_str()).copied().unwrap_or_default();
        let require_valid_certificate =
            overrides.require_valid_certificate.unwrap_or(self.require_valid_certificate);
        S2sPolicy {
            require_tls: overrides.require_tls.unwrap_or(self.require_tls),
            require_valid_certificate,
            dialback: overrides.dialback.unwrap_or(self.dialback),
            bidirectional: self.bidirectional,
        }
    }

    /// The limit for the rate at which this node reads from a server.
    pub fn incoming_rate(&self, theirs: &str) -> TrafficRateLimit {
        let overrides = self.domains.get(theirs).and_then(|overrides| overrides.incoming_rate);
        overrides.unwrap_or(self.incoming_rate)
    }

    /// The limit for the rate at which this node sends to a server.
    pub fn outgoing_rate(&self, theirs: &str) -> TrafficRateLimit {
        let overrides = self.domains.get(theirs).and_then(|overrides| overrides.outgoing_rate);
        overrides.unwrap_or(self.outgoing_rate)
    }

    /// Normalises all domain names in this section.
    ///
    /// # Errors
    /// If a name is not a valid domain, returns its configuration key and the name.
    pub fn normalised(mut self) -> Result<Self, (&'static str, String)> {
        fn domain(key: &'static str, text: &str) -> Result<String, (&'static str, String)> {
            let parse = |text: &str| Domain::parse(text).map(|domain| domain.as_str().to_owned());
            let normal = match text.strip_prefix("*.") {
                Some(rest) => parse(rest).map(|rest| format!("*.{rest}")),
                None => parse(text),
            };
            normal.map_err(|_| (key, text.to_owned()))
        }
        for (key, list) in
            [("s2s_manager.allow", &mut self.allow), ("s2s_manager.block", &mut self.block)]
        {
            for entry in list {
                *entry = domain(key, entry)?;
            }
        }
        let hosts = std::mem::take(&mut self.hosts).into_iter();
        let hosts =
            hosts.map(|(name, endpoints)| Ok((domain("s2s_manager.hosts", &name)?, endpoints)));
        self.hosts = hosts.collect::<Result<_, _>>()?;
        let overrides = std::mem::take(&mut self.domains).into_iter();
        let overrides = overrides
            .map(|(name, overrides)| Ok((domain("s2s_manager.domains", &name)?, overrides)));
        self.domains = overrides.collect::<Result<_, _>>()?;
        Ok(self)
    }
}

impl Config {
    /// The numeric settings of this section: the key, the value and the permitted range of each.
    /// Times are in milliseconds, sizes in bytes.
    pub fn bounds(&self) -> Vec<(&'static str, u64, RangeInclusive<u64>)> {
        let millis = |span: Span| u64::try_from(span.get().as_millis()).unwrap_or(u64::MAX);
        let day = 86_400_000;
        let overrides = self.domains.values();
        let overrides = overrides
            .flat_map(|overrides| [overrides.incoming_rate, overrides.outgoing_rate])
            .flatten();
        let overrides =
            overrides.map(|rate| ("s2s_manager.domains", millis(rate.burst), BURST_MILLIS));
        let mut bounds = vec![
            ("s2s_manager.idle_timeout", millis(self.idle_timeout), 100..=7 * day),
            ("s2s_manager.connect_timeout", millis(self.connect_timeout), 100..=600_000),
            ("s2s_manager.write_timeout", millis(self.write_timeout), 100..=3_600_000),
            ("s2s_manager.resume_time_max", millis(self.resume_time_max), 0..=600_000),
            ("s2s_manager.queue_bytes_max", self.queue_bytes_max.bytes() as u64, 1 << 14..=1 << 30),
            ("s2s_manager.queue_time_max", millis(self.queue_time_max), 100..=3_600_000),
            ("s2s_manager.retry_after_min", millis(self.retry_after_min), 10..=day),
            ("s2s_manager.retry_after_max", millis(self.retry_after_max), 10..=day),
            ("s2s_manager.links_per_pair_max", self.links_per_pair_max as u64, 1..=256),
            ("s2s_manager.links_per_node_max", self.links_per_node_max as u64, 1..=1_000_000),
            ("s2s_manager.incoming_rate.burst", millis(self.incoming_rate.burst), BURST_MILLIS),
            ("s2s_manager.outgoing_rate.burst", millis(self.outgoing_rate.burst), BURST_MILLIS),
        ];
        bounds.extend(overrides);
        bounds
    }

    /// The settings that must be the same on all nodes. Nodes compare them, to warn operators about
    /// differences.
    pub fn shared(&self) -> impl Serialize {
        (
            (self.enabled, self.require_tls, self.require_valid_certificate, self.dialback),
            (self.allow.clone(), self.block.clone(), self.domains.clone()),
            self.links_per_pair_max,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(config: &Config, domain: &str, expected: Option<(bool, bool, bool)>) {
        let policy = config.policy(&Domain::parse(domain).expect("a domain"));
        let policy = policy
            .map(|policy| (policy.require_tls, policy.require_valid_certificate, policy.dialback));
        assert_eq!(policy, expected, "{domain}");
    }

    #[test]
    fn domain_overrides_replace_rate_limits() {
        let text = "incoming_rate = { stanzas_per_second_max = 100 }\n\
            [domains.\"Slow.example\"]\noutgoing_rate = { bytes_per_second_max = \"1KiB\" }\n";
        let config: Config = toml::from_str(text).expect("a section");
        let config = config.normalised().expect("domains");
        let stanzas = |rate: TrafficRateLimit| rate.stanzas_per_second_max;
        assert_eq!(stanzas(config.incoming_rate("any.example")), 100);
        assert_eq!(stanzas(config.incoming_rate("slow.example")), 100);
        assert!(config.outgoing_rate("any.example").is_unlimited());
        assert_eq!(config.outgoing_rate("slow.example").bytes_per_second_max.bytes(), 1_024);
        let key_out_of_range = |config: &Config| {
            let mut bounds = config.bounds().into_iter();
            bounds.find(|(_, value, bounds)| !bounds.contains(value)).map(|(key, ..)| key)
        };
        assert_eq!(key_out_of_range(&config), None);
        let burst = jabiru_util::units::Span::millis(1);
        let overrides = DomainOverrides {
            incoming_rate: Some(TrafficRateLimit { burst, ..TrafficRateLimit::default() }),
            ..DomainOverrides::default()
        };
        let mut wrong = config;
        wrong.domains.insert("wrong.example".into(), overrides);
        assert_eq!(key_out_of_range(&wrong), Some("s2s_manager.domains"));
        // an older node of the cluster must see the same if nothing is set
        let json = serde_json::to_string(&DomainOverrides::default()).expect("JSON");
        assert!(!json.contains("rate"), "{json}");
    }

    #[test]
    fn allow_block_and_overrides_match_by_domain() {
        let mut config = Config {
            block: vec!["Bad.example".into(), "*.worse.example".into()],
            ..Config::default()
        };
        let overrides = DomainOverrides { dialback: Some(true), ..DomainOverrides::default() };
        config.domains.insert("OLD.example".into(), overrides);
        let config = config.normalised().expect("domains");
        check(&config, "good.example", Some((true, true, false)));
        check(&config, "old.example", Some((true, true, true)));
        check(&config, "bad.example", None);
        check(&config, "very.bad.example", Some((true, true, false)));
        check(&config, "a.worse.example", None);
        check(&config, "worse.example", Some((true, true, false)));
        check(&config, "notworse.example", Some((true, true, false)));
        let config = Config { allow: vec!["friend.example".into()], ..config };
        check(&config, "friend.example", Some((true, true, false)));
        check(&config, "good.example", None);
        let config = Config { enabled: false, ..config };
        check(&config, "friend.example", None);
        let wrong = Config { allow: vec!["a b".into()], ..Config::default() };
        assert_eq!(wrong.normalised().err(), Some(("s2s_manager.allow", "a b".to_owned())));
    }
}
