//! The interface between a listener and the code that serves its connections from clients,
//! components or other servers.

use std::net::SocketAddr;
use std::sync::Arc;

use jabiru_host::net::TcpStream;
use jabiru_util::drain::ShutdownWatch;

use crate::connections::client_address::ClientAddressSource;

/// Serves the connections of clients, components or other servers. `P` describes a listening port:
/// whether streams start with TLS and, for clients, which transport they use.
pub trait ConnectionHandler<P>: Send + Sync + 'static {
    /// Serves an accepted connection until it ends. `connection` is the socket and the address of
    /// its peer. `drain` signals when this node begins to shut down.
    fn serve(
        self: Arc<Self>,
        connection: (TcpStream, SocketAddr),
        port: P,
        address_source: ClientAddressSource,
        drain: ShutdownWatch,
    ) -> impl Future<Output = ()> + Send;
}
