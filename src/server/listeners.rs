//! Listeners for clients, other servers and components. Their ports are bound at the very beginning
//! of startup, but connections are accepted only once everything else is running.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use jabiru_c2s::listener::C2sListener;
use jabiru_c2s::pending_client::C2sTransport;
use jabiru_cluster::handle::Cluster;
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::client_address::ClientAddressSource;
use jabiru_net::connections::config::ProxyProtocol;
use jabiru_net::connections::handler::ConnectionHandler;
use jabiru_net::listener::{ListenError, Listener};
use jabiru_session_manager::node_drain::NodeDrain;
use jabiru_store::nodes::readiness::wait_until_joined;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::supervision::spawn_critical;
use tokio::sync::watch;
use tracing::info;

use crate::config::Config;

/// A listener whose port is bound, with two settings for its connections:
/// - `P`: the transport that they use.
/// - `ClientAddressSource`: whether the client's IP address comes from the socket or from a load
///   balancer.
pub(super) type BoundListener<P = ListenerTlsMode> = (Listener, P, ClientAddressSource);

/// What a port speaks.
pub(super) trait PortProtocol {
    /// Its name in the log.
    fn name(self) -> &'static str;
}

impl PortProtocol for ListenerTlsMode {
    fn name(self) -> &'static str {
        match self {
            Self::StartTls => "STARTTLS",
            Self::DirectTls => "direct TLS",
        }
    }
}

impl PortProtocol for C2sTransport {
    fn name(self) -> &'static str {
        match self {
            Self::Stream(mode) => mode.name(),
            Self::Web => "HTTPS",
            Self::ProxiedWeb => "HTTP without TLS",
            Self::Bosh => "BOSH",
        }
    }
}

/// All bound listeners of this node, except those for other nodes and for operators.
#[derive(Default)]
pub(super) struct BoundListeners {
    /// The listeners for clients.
    pub(super) clients: Vec<BoundListener<C2sTransport>>,
    /// The listeners for other servers.
    pub(super) servers: Vec<BoundListener>,
    /// The listeners for components.
    pub(super) components: Vec<BoundListener>,
}

/// Binds the listeners for clients, other servers and components.
///
/// # Errors
/// The first address that cannot be bound.
pub(super) fn bind(config: &Config) -> Result<BoundListeners, ListenError> {
    let c2s = &config.c2s;
    let addresses = (&c2s.listen, &c2s.direct_tls_listen);
    let streams =
        bind_stream_listeners(addresses, &c2s.proxy_protocol, c2s.connections_max)?.into_iter();
    let mut clients: Vec<BoundListener<C2sTransport>> = streams
        .map(|(listener, tls_mode, address_source)| {
            (listener, C2sTransport::Stream(tls_mode), address_source)
        })
        .collect();
    let web = &c2s.websocket;
    for (addresses, transport, address_source) in [
        (&web.listen, C2sTransport::Web, ClientAddressSource::Socket),
        (&web.proxy_protocol_listen, C2sTransport::Web, ClientAddressSource::Balancer),
        (&web.plain_listen, C2sTransport::ProxiedWeb, ClientAddressSource::Socket),
    ] {
        for address in addresses {
            clients.push((
                Listener::bind(*address, c2s.connections_max)?,
                transport,
                address_source,
            ));
        }
    }
    let s2s = &config.s2s;
    let servers = match config.has_federation() {
        true => {
            let addresses = (&s2s.listen, &s2s.direct_tls_listen);
            bind_stream_listeners(addresses, &s2s.proxy_protocol, s2s.connections_max)?
        }
        false => Vec::new(),
    };
    let component = &config.component;
    let components = match component.has_components() {
        true => {
            let addresses = (&component.listen, &component.direct_tls_listen);
            bind_stream_listeners(addresses, &component.proxy_protocol, component.connections_max)?
        }
        false => Vec::new(),
    };
    Ok(BoundListeners { clients, servers, components })
}

fn bind_stream_listeners(
    (listen, direct_tls_listen): (&Vec<SocketAddr>, &Vec<SocketAddr>),
    proxy_protocol: &ProxyProtocol,
    connections_max: usize,
) -> Result<Vec<BoundListener>, ListenError> {
    let mut listeners = Vec::new();
    for (addresses, tls_mode, address_source) in [
        (listen, ListenerTlsMode::StartTls, ClientAddressSource::Socket),
        (direct_tls_listen, ListenerTlsMode::DirectTls, ClientAddressSource::Socket),
        (&proxy_protocol.listen, ListenerTlsMode::StartTls, ClientAddressSource::Balancer),
        (
            &proxy_protocol.direct_tls_listen,
            ListenerTlsMode::DirectTls,
            ClientAddressSource::Balancer,
        ),
    ] {
        for address in addresses {
            listeners.push((Listener::bind(*address, connections_max)?, tls_mode, address_source));
        }
    }
    Ok(listeners)
}

/// Starts accepting client connections on `listeners`.
///
/// If this node is not taking new clients, or is slow to join the cluster, it redirects clients to
/// another node. If it has no address to redirect them to, it closes its XMPP stream ports instead.
/// The HTTP ports for web clients stay open in that case, because they also serve files.
pub(super) fn serve_clients(
    listeners: Vec<BoundListener<C2sTransport>>,
    c2s: &Arc<C2sListener>,
    draining: &Arc<NodeDrain>,
    drain: &ShutdownWatch,
    cluster: &Arc<Cluster>,
) {
    spawn_critical("streams of other nodes", Arc::clone(c2s).keep_streams(drain.clone()));
    for listener in listeners {
        let (closed, slow_join): (_, SlowJoin) = match listener.1 {
            C2sTransport::Stream(_) => {
                let joining = Arc::clone(draining);
                let slow_join = async move { joining.wait_for_slow_join().await };
                (draining.listeners_closed(), Box::pin(slow_join))
            }
            C2sTransport::Web | C2sTransport::ProxiedWeb | C2sTransport::Bosh => {
                (watch::channel(false).1, Box::pin(pending()))
            }
        };
        let closed = (closed, slow_join);
        serve_unless_closed(closed, listener, ("clients", c2s), drain.clone(), Arc::clone(cluster));
    }
}

/// Starts accepting connections from other servers or from components. `peer_kind` is the name for
/// these peers in the log.
pub(super) fn serve_connections<P, H>(
    listeners: Vec<BoundListener<P>>,
    (peer_kind, handler): (&'static str, &Arc<H>),
    drain: &ShutdownWatch,
    cluster: &Arc<Cluster>,
) where
    P: Copy + PortProtocol + Send + Sync + 'static,
    H: ConnectionHandler<P>,
{
    for listener in listeners {
        let slow_join: SlowJoin = Box::pin(pending());
        let (closed, cluster) = ((watch::channel(false).1, slow_join), Arc::clone(cluster));
        serve_unless_closed(closed, listener, (peer_kind, handler), drain.clone(), cluster);
    }
}

/// A future that completes when this node has taken too long to join the cluster. Drop the future
/// once the node has joined, or it completes anyway. For the listeners of web clients, other
/// servers and components, the future never completes.
///
/// The output is `true` if this node can redirect waiting clients to another node.
type SlowJoin = Pin<Box<dyn Future<Output = bool> + Send>>;

/// Spawns a task that accepts connections on one listener.
///
/// Until this node has joined the cluster, connections wait in the kernel's backlog. If the join
/// takes too long (`slow_join`), the task accepts clients to redirect them to another node.
///
/// The task closes the port in these cases, so that clients and load balancers use other nodes:
/// - Until the join, if the join takes too long and this node cannot redirect clients.
/// - Until the join, if this node needs an operator's help to join.
/// - While `closed` is true. A draining node sets `closed` if it cannot redirect clients.
fn serve_unless_closed<P, H>(
    (closed, slow_join): (watch::Receiver<bool>, SlowJoin),
    (listener, transport, address_source): BoundListener<P>,
    (peer_kind, handler): (&'static str, &Arc<H>),
    mut drain: ShutdownWatch,
    cluster: Arc<Cluster>,
) where
    P: Copy + PortProtocol + Send + Sync + 'static,
    H: ConnectionHandler<P>,
{
    let handler = Arc::clone(handler);
    spawn_critical(peer_kind, async move {
        let may_accept = tokio::select! {
            () = wait_until_joined(&cluster) => true,
            () = drain.started() => return,
            () = cluster.readiness.wait_for_obstacle() => false,
            may_redirect = slow_join => may_redirect,
        };
        let listener = match may_accept {
            true => listener,
            false => {
                let Some(closed_listener) = listener.close() else { return };
                let reopened = async {
                    wait_until_joined(&cluster).await;
                    closed_listener.reopen().await
                };
                tokio::select! {
                    listener = reopened => listener,
                    () = drain.started() => return,
                }
            }
        };
        if let Ok(address) = listener.address() {
            let from = match address_source {
                ClientAddressSource::Socket => "",
                ClientAddressSource::Balancer => ", from a load balancer with the PROXY protocol",
            };
            info!(%address, "accepting {peer_kind} by {}{from}", transport.name());
        }
        let connection_drain = drain.clone();
        let serve = |tcp, peer| {
            let (handler, drain) = (Arc::clone(&handler), connection_drain.clone());
            handler.serve((tcp, peer), transport, address_source, drain)
        };
        listener.serve(closed, drain, serve).await;
    });
}
