//! Finds the servers of a domain: from the configuration, or else from DNS (RFC 6120 §3.2,
//! XEP-0368). Pure functions order the servers; `connector` opens the connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::dnssec::TrustAnchors;
use hickory_resolver::proto::rr::{RData, Record, RecordType};
use jabiru_net::dns_name::to_ascii;
use jabiru_net::public_address::is_public;
use jabiru_util::compact::CompactSort;
use jabiru_xmpp::jid::Domain;
use rand::RngExt;

use crate::manager::config::Config;
use crate::manager::endpoint::{S2sEndpoint, S2sTlsMode};

/// The port of servers that have no SRV record (RFC 6120 §14.7).
const DEFAULT_PORT: u16 = 5269;

/// Timeout of one DNS query. This is an unmeasured default.
///
/// A query that fails is repeated at most twice. The value must be small enough for the SRV and
/// address lookups to finish within the timeout for opening a connection (`queue_time_max`).
const DNS_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum number of hosts of one domain that are tried; further ones are ignored. This is an
/// unmeasured default, chosen to be more than any domain needs.
const ENDPOINTS_MAX: usize = 16;

/// Maximum number of addresses of one host that are tried; further ones are ignored. This is an
/// unmeasured default, chosen to be more than any host needs.
const ADDRESSES_MAX: usize = 8;

/// Lower limit for the port in an SRV record. This server does not connect to lower ports, except
/// `HTTPS_PORT`, because they belong to other services (RFC 6335 §6).
const SRV_PORT_MIN: u16 = 1024;

/// The only port below 1024 that this server accepts in an SRV record. Some XMPP servers use this
/// port to get through firewalls.
const HTTPS_PORT: u16 = 443;

/// Why no server of a domain was found.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ResolveError {
    /// The domain is not a valid DNS name.
    #[error("{0} is not a valid DNS name")]
    InvalidName(Domain),
    /// DNS has no address for the domain's server.
    #[error("DNS has no address for the server of {0}")]
    NoAddress(Domain),
    /// The domain declares in DNS that it has no server (RFC 2782, a target of ".").
    #[error("{0} says in DNS that it has no XMPP server")]
    NoService(Domain),
    /// This server refuses to connect, because DNS points to a place that could be an unrelated
    /// service. There are two cases:
    /// - All addresses are private, so they could belong to machines in this server's own network.
    /// - An SRV record gives a port below 1024 other than 443. Such ports belong to other
    ///   protocols.
    #[error("{0} has only private addresses (s2s_manager.private_addresses) or a reserved port")]
    Private(Domain),
    /// The DNS query failed.
    #[error("DNS does not answer for {domain}")]
    QueryFailed {
        /// The domain whose server was looked up.
        domain: Domain,
        /// The error of the resolver.
        source: NetError,
    },
}

/// Looks up servers; caches DNS records for their time to live.
#[derive(Debug)]
pub struct S2sResolver {
    hosts: BTreeMap<String, Vec<S2sEndpoint>>,
    dns: Option<TokioResolver>,
    allows_private: bool,
    has_dane: bool,
}

/// A DNS record that names one host of a domain's server (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvRecord {
    /// Lower priorities are tried first.
    pub priority: u16,
    /// Relative weight among records of the same priority. A record with a higher weight is more
    /// likely to be tried first.
    pub weight: u16,
    /// The host and port, and how TLS begins there.
    pub endpoint: S2sEndpoint,
}

impl S2sResolver {
    /// Creates a resolver that asks the configured DNS servers, or the system's if none are
    /// configured.
    ///
    /// # Errors
    /// When the system's DNS configuration or the trust anchors for DNSSEC cannot be read.
    pub fn new(config: &Config) -> Result<Self, NetError> {
        // the DNS of a simulation has no records
        let dns = match config.enabled && !jabiru_host::is_simulated() {
            true => Some(dns_resolver(config)?),
            false => None,
        };
        let hosts = config.hosts.clone();
        let (allows_private, has_dane) = (config.private_addresses, config.dane);
        Ok(Self { hosts, dns, allows_private, has_dane })
    }

    /// The hosts of a domain's server, in the order in which they are tried.
    ///
    /// # Errors
    /// [`ResolveError`]: why no host was found.
    pub async fn endpoints(&self, domain: &Domain) -> Result<Vec<S2sEndpoint>, ResolveError> {
        if let Some(endpoints) = self.hosts.get(domain.as_str()) {
            return Ok(endpoints.clone());
        }
        let host = domain.as_str().trim_matches(['[', ']']);
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![S2sEndpoint {
                host: address.to_string(),
                port: DEFAULT_PORT,
                tls_mode: S2sTlsMode::StartTls,
                is_dnssec_proved: false,
            }]);
        }
        let name = to_ascii(domain).ok_or_else(|| ResolveError::InvalidName(domain.clone()))?;
        let (direct_tls, starttls) = tokio::join!(
            self.srv_records(domain, format!("_xmpps-server._tcp.{name}."), S2sTlsMode::DirectTls),
            self.srv_records(domain, format!("_xmpp-server._tcp.{name}."), S2sTlsMode::StartTls),
        );
        let records = match (direct_tls, starttls) {
            (Ok(mut direct_tls), Ok(starttls)) => {
                direct_tls.extend(starttls);
                direct_tls
            }
            // the result of one query is valid even if the other fails
            (Ok(records), Err(_)) | (Err(_), Ok(records)) if !records.is_empty() => records,
            (Err(error), _) | (_, Err(error)) => return Err(error),
        };
        if records.is_empty() {
            return Ok(vec![S2sEndpoint {
                host: name,
                port: DEFAULT_PORT,
                tls_mode: S2sTlsMode::StartTls,
                is_dnssec_proved: false,
            }]);
        }
        // a target of "." means that there is no service
        let services: Vec<SrvRecord> =
            records.into_iter().filter(|record| record.endpoint.host != ".").collect();
        if services.is_empty() {
            return Err(ResolveError::NoService(domain.clone()));
        }
        let mut endpoints = order_by_priority(services, &mut rand::rng());
        endpoints.truncate(ENDPOINTS_MAX);
        Ok(endpoints)
    }

    /// The addresses at which this server may connect to `endpoint`, a host of the server of
    /// `domain`. IPv6 and IPv4 addresses alternate.
    ///
    /// # Errors
    /// [`ResolveError`]: why the host has no usable address.
    pub async fn addresses(
        &self,
        domain: &Domain,
        endpoint: &S2sEndpoint,
    ) -> Result<Vec<SocketAddr>, ResolveError> {
        let is_configured = self.hosts.contains_key(domain.as_str());
        let ips = match endpoint.address() {
            Some(address) => vec![address.ip()],
            None => {
                let name = format!("{}.", endpoint.host.trim_end_matches('.'));
                let (ipv6, ipv4) = tokio::join!(
                    self.look_up(domain, name.clone(), RecordType::AAAA),
                    self.look_up(domain, name, RecordType::A),
                );
                let ips = match (ipv6, ipv4) {
                    (Ok((ipv6, _)), Ok((ipv4, _))) => {
                        interleave(ip_addresses(ipv6), ip_addresses(ipv4))
                    }
                    (Ok((records, _)), Err(_)) | (Err(_), Ok((records, _)))
                        if !records.is_empty() =>
                    {
                        ip_addresses(records)
                    }
                    (Err(error), _) | (_, Err(error)) => return Err(error),
                };
                if ips.is_empty() {
                    return Err(ResolveError::NoAddress(domain.clone()));
                }
                ips
            }
        };
        let is_allowed = |ip: &IpAddr| is_configured || self.allows_private || is_public(*ip);
        let port = endpoint.port;
        let is_port_allowed = is_configured || port >= SRV_PORT_MIN || port == HTTPS_PORT;
        let reachable = ips.into_iter().filter(is_allowed).take(ADDRESSES_MAX);
        let addresses: Vec<_> = reachable.map(|ip| SocketAddr::new(ip, port)).collect();
        if addresses.is_empty() || !is_port_allowed {
            return Err(ResolveError::Private(domain.clone()));
        }
        Ok(addresses)
    }

    async fn srv_records(
        &self,
        domain: &Domain,
        name: String,
        tls_mode: S2sTlsMode,
    ) -> Result<Vec<SrvRecord>, ResolveError> {
        let (records, is_dnssec_proved) = self.look_up(domain, name, RecordType::SRV).await?;
        let srv_record = |data: RData| match data {
            RData::SRV(srv) => {
                let host = srv.target.to_ascii().to_ascii_lowercase();
                let endpoint = S2sEndpoint { host, port: srv.port, tls_mode, is_dnssec_proved };
                Some(SrvRecord { priority: srv.priority, weight: srv.weight, endpoint })
            }
            _ => None,
        };
        Ok(records.into_iter().filter_map(srv_record).take(4 * ENDPOINTS_MAX).collect())
    }

    /// Looks up the DNS records of `name`. Returns the records, which may be an empty list, and
    /// whether DNSSEC has validated all of them. `domain` is the XMPP domain being resolved, and is
    /// used only in errors.
    pub(super) async fn look_up(
        &self,
        domain: &Domain,
        name: String,
        record_type: RecordType,
    ) -> Result<(Vec<RData>, bool), ResolveError> {
        let Some(dns) = &self.dns else {
            return Ok((Vec::new(), false));
        };
        match dns.lookup(name, record_type).await {
            Ok(lookup) => {
                // DNSSEC signatures (RRSIG) are not signed themselves
                let is_data = |record: &&Record| record.record_type() != RecordType::RRSIG;
                let records = || lookup.answers().iter().filter(is_data);
                let is_proved = self.has_dane && records().all(|record| record.proof.is_secure());
                Ok((records().map(|record| record.data.clone()).collect(), is_proved))
            }
            Err(error) if error.is_no_records_found() => Ok((Vec::new(), false)),
            Err(source) => Err(ResolveError::QueryFailed { domain: domain.clone(), source }),
        }
    }
}

fn dns_resolver(config: &Config) -> Result<TokioResolver, NetError> {
    let servers = config.resolvers.iter().map(|address| {
        let mut server = NameServerConfig::udp_and_tcp(address.ip());
        let on_port = |mut connection: ConnectionConfig| {
            connection.port = address.port();
            connection
        };
        server.connections = server.connections.into_iter().map(on_port).collect();
        server
    });
    let mut builder = match config.resolvers.is_empty() {
        true => TokioResolver::builder_tokio().map_err(|error| {
            let advice = "set `[s2s_manager] resolvers`";
            NetError::from(format!("the system names no usable DNS resolver; {advice}: {error}"))
        })?,
        false => {
            let servers = ResolverConfig::from_name_servers(servers.collect());
            TokioResolver::builder_with_config(servers, TokioRuntimeProvider::default())
        }
    };
    builder.options_mut().timeout = DNS_TIME_MAX;
    // negative answers are not cached, whatever time the zone allows. The next attempt to connect
    // must find a domain that was created in the meantime.
    builder.options_mut().negative_max_ttl = Some(Duration::ZERO);
    builder.options_mut().validate = config.dane;
    let path = &config.dane_anchors;
    if config.dane && !path.as_os_str().is_empty() {
        let anchors = TrustAnchors::from_file(path).map_err(|error| {
            NetError::from(format!("{} (s2s_manager.dane_anchors): {error}", path.display()))
        })?;
        builder = builder.with_trust_anchor(Arc::new(anchors));
    }
    builder.build()
}

fn ip_addresses(records: Vec<RData>) -> Vec<IpAddr> {
    let ip = |data| match data {
        RData::A(a) => Some(IpAddr::V4(a.0)),
        RData::AAAA(aaaa) => Some(IpAddr::V6(aaaa.0)),
        _ => None,
    };
    records.into_iter().filter_map(ip).collect()
}

/// Merges two lists of addresses so that their entries alternate (RFC 8305 §4).
fn interleave(first: Vec<IpAddr>, second: Vec<IpAddr>) -> Vec<IpAddr> {
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut all = Vec::new();
    loop {
        let (from_first, from_second) = (first.next(), second.next());
        if from_first.is_none() && from_second.is_none() {
            return all;
        }
        all.extend(from_first.into_iter().chain(from_second));
    }
}

/// The endpoints of SRV records in the order in which they are tried: by priority, and within a
/// priority at random according to the weights (RFC 2782).
fn order_by_priority(mut services: Vec<SrvRecord>, random: &mut impl RngExt) -> Vec<S2sEndpoint> {
    services.compact_sort_by_key(|service| (service.priority, service.weight));
    let mut endpoints = Vec::with_capacity(services.len());
    while let Some(priority) = services.first().map(|first| first.priority) {
        let count = services.iter().take_while(|service| service.priority == priority).count();
        let mut candidates: Vec<SrvRecord> = services.drain(..count).collect();
        while !candidates.is_empty() {
            let weight_sum: u32 = candidates.iter().map(|service| u32::from(service.weight)).sum();
            let mut random_weight = random.random_range(0..=weight_sum);
            let position = candidates.iter().position(|service| {
                let is_chosen = random_weight <= u32::from(service.weight);
                random_weight = random_weight.saturating_sub(u32::from(service.weight));
                is_chosen
            });
            endpoints.push(candidates.remove(position.unwrap_or(0)).endpoint);
        }
    }
    endpoints
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn service(priority: u16, weight: u16, host: &str) -> SrvRecord {
        let endpoint = S2sEndpoint {
            is_dnssec_proved: false,
            ..format!("{host}:{DEFAULT_PORT}").parse().expect("a place")
        };
        SrvRecord { priority, weight, endpoint }
    }

    #[test]
    fn srv_records_are_ordered_by_priority_and_weight() {
        let mut first = BTreeMap::<String, u32>::new();
        for seed in 0..1_000 {
            let services = vec![service(20, 9, "c"), service(10, 30, "a"), service(10, 10, "b")];
            let endpoints = order_by_priority(services, &mut StdRng::seed_from_u64(seed));
            let hosts: Vec<_> = endpoints.iter().map(|endpoint| endpoint.host.as_str()).collect();
            assert!(hosts == ["a", "b", "c"] || hosts == ["b", "a", "c"], "{hosts:?}");
            *first.entry(hosts[0].into()).or_default() += 1;
        }
        assert!((650..850).contains(&first["a"]), "{first:?}");
        let without_weights = vec![service(1, 0, "a"), service(1, 0, "b")];
        assert_eq!(order_by_priority(without_weights, &mut StdRng::seed_from_u64(1)).len(), 2);
    }

    #[test]
    fn ipv6_and_ipv4_addresses_alternate() {
        let ips = |texts: &[&str]| texts.iter().map(|text| text.parse().expect("an ip")).collect();
        let all = interleave(ips(&["::1", "::2", "::3"]), ips(&["10.0.0.1"]));
        assert_eq!(all, ips(&["::1", "10.0.0.1", "::2", "::3"]) as Vec<IpAddr>);
    }
}
