//! Federation with other servers. `manager` opens outgoing connections, called links, and `routing`
//! passes the router's stanzas to these links. `connection` serves a stream that another server has
//! opened. `negotiation` implements the protocol for both directions, without I/O.
//!
//! This file has the listener: the data that all incoming connections share.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod config;
pub mod connection;
pub mod link_input;
pub mod manager;
pub mod negotiation;
mod resumption;
mod reverse_direction;
pub mod routing;
mod stream_end;

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_host::net::TcpStream;
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::address_limiter::AddressLimiter;
use jabiru_net::connections::client_address::ClientAddressSource;
use jabiru_net::connections::handler::ConnectionHandler;
use jabiru_net::connections::refused_connections::RefusedConnections;
use jabiru_net::connections::resumption_table::ResumptionTable;
use jabiru_net::peer_tls::{self, ALPN};
use jabiru_net::tls::Certificates;
use jabiru_router::Router;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::debug_span;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::log::Instrument;
use jabiru_util::metrics;
use jabiru_xml::limits::Limits;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::Domain;
use parking_lot::Mutex;
use rustls::ServerConfig;

use crate::config::Config;
use crate::connection::S2sConnection;
use crate::manager::incoming_streams::IncomingStreamTable;
use crate::manager::links::S2sLinks;
use crate::reverse_direction::SuspendedS2sStream;

/// A placeholder for the limit on account registrations, which [`AddressLimiter`] requires. The
/// values do not matter, because other servers cannot register accounts.
const NO_REGISTRATIONS: (u32, Duration) = (1, Duration::from_secs(3_600));

/// Maximum number of resumable streams on this node. Streams beyond this limit cannot be resumed
/// after losing their connection. The limit exists because each resumable stream may keep two
/// queues of stanzas in memory. The value is an unmeasured default.
const RESUMABLE_STREAMS_MAX: usize = 256;

/// The listener for other servers: the data that all their connections share.
pub struct S2sListener {
    pub(crate) config: Config,
    pub(crate) modules: S2sModules,
    /// The local domain used as `from` when a stream fails before the peer has named the domain it
    /// wants to reach.
    pub(crate) default_domain: String,
    addresses: Arc<AddressLimiter>,
    certificates: Arc<Certificates>,
    /// TLS configuration for STARTTLS, for each local domain for which a server has started it.
    starttls: Mutex<HashMap<String, Arc<ServerConfig>>>,
    direct_tls: Arc<ServerConfig>,
    refused_connections: RefusedConnections,
    resumption_table: Arc<ResumptionTable<DomainPair, SuspendedS2sStream>>,
    pub(crate) stanzas: ::metrics::Counter,
}

/// Modules that the listener uses.
#[derive(Debug)]
pub struct S2sModules {
    /// Delivers stanzas.
    pub router: Arc<Router>,
    /// Links to other servers, and the requirements for their authentication.
    pub links: Arc<S2sLinks<DeliveryToken>>,
    /// Table of the streams that other servers have opened.
    pub incoming_streams: Arc<IncomingStreamTable>,
}

impl fmt::Debug for S2sListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S2sListener").field("config", &self.config).finish_non_exhaustive()
    }
}

impl S2sListener {
    /// Creates the data that all connections share. The caller opens the sockets.
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub fn new(
        config: Config,
        domains: &[Domain],
        certificates: &Arc<Certificates>,
        modules: S2sModules,
    ) -> Result<Self, rustls::Error> {
        let direct_tls = peer_tls::server_config(certificates, None, &[ALPN])?;
        Ok(Self {
            default_domain: domains.first().map_or("", Domain::as_str).to_owned(),
            addresses: Arc::new(AddressLimiter::new(&config.per_address, NO_REGISTRATIONS)),
            config,
            modules,
            certificates: Arc::clone(certificates),
            starttls: Mutex::default(),
            direct_tls,
            resumption_table: ResumptionTable::new(RESUMABLE_STREAMS_MAX),
            refused_connections: RefusedConnections::new("other servers", metrics::S2S_REFUSED),
            stanzas: ::metrics::counter!(metrics::S2S_STANZAS_IN),
        })
    }

    /// Counts a failed authentication towards the limit for the peer's IP address.
    pub(crate) fn count_failed_authentication(&self, address: SocketAddr) {
        metrics::add(metrics::S2S_AUTHENTICATION_FAILED, 1);
        self.addresses.count_failed_authentication(address.ip(), Instant::now());
    }

    /// Returns the TLS configuration for a stream to the local `domain`. The configuration chooses
    /// the certificate by the peer's SNI first, and then by `domain`.
    ///
    /// `domain` is `None` for direct TLS, where the handshake comes before the stream header. If
    /// `domain` is `None`, the configuration for direct TLS is returned. That
    /// configuration chooses the certificate by SNI, or else uses the default certificate.
    pub(crate) fn tls_config(&self, domain: Option<&str>) -> Arc<ServerConfig> {
        let starttls = domain.and_then(|domain| {
            let mut configs = self.starttls.lock();
            if !configs.contains_key(domain) {
                let config = peer_tls::server_config(&self.certificates, Some(domain), &[]).ok()?;
                configs.insert(domain.to_owned(), config);
            }
            configs.get(domain).cloned()
        });
        starttls.unwrap_or_else(|| Arc::clone(&self.direct_tls))
    }

    pub(crate) fn unauthenticated_limits(&self) -> Limits {
        Limits {
            stanza_bytes_max: self.config.unauthenticated_bytes_max.bytes(),
            elements_max: Limits::unauthenticated().elements_max,
            ..self.authenticated_limits()
        }
    }

    pub(crate) fn authenticated_limits(&self) -> Limits {
        self.config.limits()
    }
}

impl ConnectionHandler<ListenerTlsMode> for S2sListener {
    async fn serve(
        self: Arc<Self>,
        (mut tcp, peer): (TcpStream, SocketAddr),
        tls_mode: ListenerTlsMode,
        address_source: ClientAddressSource,
        drain: ShutdownWatch,
    ) {
        let trusted = &self.config.proxy_protocol.trusted;
        let address = match address_source.client_address(&mut tcp, peer, trusted).await {
            Ok(address) => address,
            Err(error) => return self.refused_connections.record(error.reason(), peer, &error),
        };
        let span = debug_span!("s2s", %address);
        async {
            let _permit = match self.addresses.admit_connection(address.ip(), Instant::now()) {
                Ok(permit) => permit,
                Err(error) => {
                    return self.refused_connections.record("address", address, &error);
                }
            };
            let connection = Box::new(S2sConnection::new(&self, address, tls_mode, drain));
            Box::pin(connection.run(tcp)).await;
        }
        .instrument(span)
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Size of the future that a call of this function returns.
    fn future_bytes<A, B, C, D, E, F>(_: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    /// Size of the future that a call of this function with two arguments returns.
    fn future_bytes_of_two<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_incoming_stream_uses_little_memory() {
        let serve = future_bytes(S2sListener::serve);
        let run = future_bytes_of_two(S2sConnection::run);
        let connection = size_of::<S2sConnection<'_>>();
        assert!(serve + run + connection <= 4_096, "{serve} + {run} + {connection} bytes");
    }
}
