//! TLS 1.3 between nodes. Certificates are not verified, because nodes authenticate each other by
//! the cluster's shared secret, the cookie (see `proof`). ALPN selects the protocol version.

use std::io;
use std::sync::Arc;

use jabiru_host::net::TcpStream;
use jabiru_net::peer_tls::AnyCertificateVerifier;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ConnectionCommon, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::connection::link_socket::{BufferedSocket, LinkSocket};
use crate::protocol::Protocol;

/// Label for exported keying material (RFC 5705 §4). A label that begins with `EXPERIMENTAL` needs
/// no registration.
const EXPORTER: &[u8] = b"EXPERIMENTAL jabiru mesh 1";

/// Host name in the certificates, which no node checks.
const CLUSTER_NAME: &str = "jabiru.invalid";

/// TLS configuration for connections in both directions.
pub(crate) struct MeshTls {
    server: TlsAcceptor,
    client: TlsConnector,
    newest: Protocol,
}

/// An encrypted connection that is not authenticated yet.
pub(crate) struct UnauthenticatedLink {
    pub(crate) tls: TlsStream<BufferedSocket>,
    /// Exported keying material (RFC 5705): the same at both ends of this connection, and different
    /// on every other connection.
    pub(crate) exporter: [u8; 32],
    /// The negotiated protocol version, or `None` if the two nodes have no version in common.
    pub(crate) protocol: Option<Protocol>,
}

impl MeshTls {
    /// Generates a certificate for this process. `newest` is the newest protocol version to offer.
    ///
    /// # Errors
    /// If the certificate cannot be generated.
    pub(crate) fn new(newest: Protocol) -> Result<Self, anyhow::Error> {
        let key = jabiru_net::crypto::generate_key()?;
        let certificate =
            rcgen::CertificateParams::new([CLUSTER_NAME.to_owned()])?.self_signed(&key)?;
        let key =
            PrivateKeyDer::try_from(key.serialize_der()).map_err(|error| anyhow::anyhow!(error))?;
        let provider = jabiru_net::crypto::provider();
        let only_13 = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(only_13)?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key)?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(only_13)?
            .dangerous()
            .with_custom_certificate_verifier(AnyCertificateVerifier::new())
            .with_no_client_auth();
        server.alpn_protocols = Protocol::offered(newest).map(Protocol::alpn).collect();
        client.alpn_protocols = Protocol::offered(newest).map(Protocol::alpn).collect();
        Ok(Self {
            server: TlsAcceptor::from(Arc::new(server)),
            client: TlsConnector::from(Arc::new(client)),
            newest,
        })
    }

    /// Performs the TLS handshake on a connection that this node has opened.
    pub(crate) async fn connect(&self, tcp: TcpStream) -> io::Result<UnauthenticatedLink> {
        let name = ServerName::try_from(CLUSTER_NAME).map_err(io::Error::other)?;
        let tls = self.client.connect(name, LinkSocket::buffered(tcp)?).await?;
        let (exporter, protocol) = self.negotiated(tls.get_ref().1)?;
        Ok(UnauthenticatedLink { tls: tls.into(), exporter, protocol })
    }

    /// Performs the TLS handshake on a connection that another node has opened.
    pub(crate) async fn accept(&self, tcp: TcpStream) -> io::Result<UnauthenticatedLink> {
        let tls = self.server.accept(LinkSocket::buffered(tcp)?).await?;
        let (exporter, protocol) = self.negotiated(tls.get_ref().1)?;
        Ok(UnauthenticatedLink { tls: tls.into(), exporter, protocol })
    }

    /// Returns the exported keying material and the protocol version of a connection. Both are the
    /// same at the other end. The version is `None` if the two nodes have no version in common.
    fn negotiated<D>(&self, tls: &ConnectionCommon<D>) -> io::Result<([u8; 32], Option<Protocol>)> {
        let exporter = tls.export_keying_material([0; 32], EXPORTER, None);
        let protocol = Protocol::offered(self.newest)
            .find(|offered| tls.alpn_protocol() == Some(&offered.alpn()));
        Ok((exporter.map_err(io::Error::other)?, protocol))
    }
}
