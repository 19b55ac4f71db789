//! External components (XEP-0114). `pending_component` runs the `negotiation` of a connection, and
//! `stream` serves it afterwards. `delivery` routes stanzas to the instances that `registry` lists
//! and `balance` chooses. `delegation` and `privilege` let a component act for the server.
//!
//! This file defines the listener, which holds the state that all component connections share.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

mod affinity;
pub mod balance;
pub mod config;
mod delegated_disco_info;
mod delegation;
pub mod delivery;
mod disco_info;
mod flows;
mod hooks;
pub mod instance;
mod instance_presence;
mod instance_requests;
pub mod negotiation;
pub mod outgoing;
mod pending_component;
mod presence_observers;
pub mod privilege;
mod privileged_iq;
pub mod registry;
mod stream;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_host::net::TcpStream;
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::address_limiter::{AddressLimiter, AddressRefusal};
use jabiru_net::connections::client_address::ClientAddressSource;
use jabiru_net::connections::handler::ConnectionHandler;
use jabiru_net::connections::refused_connections::RefusedConnections;
use jabiru_net::tls::Certificates;
use jabiru_router::Router;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::log::Instrument;
use jabiru_util::metrics;
use jabiru_util::{debug, debug_span};
use jabiru_xml::limits::Limits;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;
use rustls::ServerConfig;

use crate::config::Config;
use crate::delivery::ComponentService;
use crate::negotiation::{ComponentSecret, ComponentStreamSettings};
use crate::pending_component::PendingComponent;
use crate::registry::Components;

/// Handles incoming component connections, and holds the state that they all share.
#[derive(Debug)]
pub struct ComponentListener {
    config: Config,
    negotiation_settings: Arc<ComponentStreamSettings>,
    router: Arc<Router>,
    service: Arc<ComponentService>,
    components: Arc<Components>,
    addresses: Arc<AddressLimiter>,
    tls: Arc<ServerConfig>,
    refused_connections: RefusedConnections,
    stanzas: ::metrics::Counter,
}

impl ComponentListener {
    /// Creates the state that all component connections share. The caller opens the listening
    /// sockets and passes each connection to [`ConnectionHandler::serve`]. `local_domains` are the
    /// domains that the server itself serves.
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub fn new(
        config: Config,
        local_domains: Vec<Domain>,
        secrets: BTreeMap<Domain, Vec<ComponentSecret>>,
        service: &Arc<ComponentService>,
        certificates: &Arc<Certificates>,
    ) -> Result<Self, rustls::Error> {
        let stanza_bytes_max = config.stanza_bytes_max.bytes();
        let negotiation_settings =
            Arc::new(ComponentStreamSettings { local_domains, secrets, stanza_bytes_max });
        // the limit for registrations has no effect: components cannot register accounts
        let addresses =
            AddressLimiter::new(&(&config.per_address).into(), (1, Duration::from_secs(1)));
        Ok(Self {
            config,
            negotiation_settings,
            router: Arc::clone(&service.router),
            service: Arc::clone(service),
            components: Arc::clone(&service.components),
            addresses: Arc::new(addresses),
            tls: certificates.server_config(None, &[])?,
            refused_connections: RefusedConnections::new("components", metrics::COMPONENTS_REFUSED),
            stanzas: ::metrics::counter!(metrics::COMPONENT_STANZAS_IN),
        })
    }

    /// Returns the domain from which this server sends its own requests to components, or `None` if
    /// the server has no domain of its own.
    fn own_domain(&self) -> Option<&Domain> {
        self.negotiation_settings.local_domains.first()
    }

    fn is_local_domain(&self, domain: &str) -> bool {
        self.router.modules.serves(domain)
    }

    fn unauthenticated_limits(&self) -> Limits {
        Limits::unauthenticated()
    }

    fn authenticated_limits(&self) -> Limits {
        Limits { stanza_bytes_max: self.config.stanza_bytes_max.bytes(), ..Limits::client() }
    }
}

impl ConnectionHandler<ListenerTlsMode> for ComponentListener {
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
        let span = debug_span!("component", %address);
        async {
            let component = PendingComponent::new(Arc::clone(&self), address, tls_mode);
            let _permit = match self.addresses.admit_connection(address.ip(), Instant::now()) {
                Ok(permit) => permit,
                Err(refusal) => {
                    let (reason, text) = match refusal {
                        AddressRefusal::TooManyConnections => {
                            ("connections", "too many connections")
                        }
                        // operators can block addresses of clients, not of components
                        AddressRefusal::TooManyAttempts | AddressRefusal::Blocked => {
                            ("attempts", "too many attempts")
                        }
                    };
                    self.refused_connections.record(reason, address, &refusal);
                    let error = StreamError::new(StreamCondition::PolicyViolation, text);
                    return Box::pin(component.refuse_connection(tcp, error)).await;
                }
            };
            match Box::pin(component.run(tcp, drain.clone())).await {
                Some((stream, connection)) => Box::pin(stream.run(connection, drain)).await,
                None => debug!("connection ended before the component handshake completed"),
            }
        }
        .instrument(span)
        .await;
    }
}
