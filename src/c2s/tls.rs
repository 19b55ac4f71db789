//! Starts TLS on a client's connection, at once or when the client requests it.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;
use tracing::debug;

use crate::c2s::listener::C2sListener;
use crate::c2s::pending_client::{C2sTransport, ClientNegotiationFailure, PendingClient};
use crate::net::client_hello::offers_extended_secret;
use crate::net::connection::StreamConnection;
use crate::net::socket::Socket;
use crate::sasl::scram::ChannelBindings;
use crate::session_manager::delivery_token::DeliveryToken;

impl PendingClient<'_> {
    /// Starts TLS and returns the channel bindings.
    ///
    /// Unprocessed data that was read before the handshake is discarded, because an attacker may
    /// have inserted it (RFC 6120 §5.4.3.1). The handshake therefore fails if a client sends its
    /// ClientHello without waiting for `<proceed/>`.
    pub(super) async fn start_tls(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
        domain: Option<&str>,
    ) -> Result<ChannelBindings, ClientNegotiationFailure> {
        let mut plain = connection.take().ok_or(ClientNegotiationFailure::PeerClosed)?;
        plain.flush(&self.outbox).await.map_err(ClientNegotiationFailure::Lost)?;
        let Socket::Plain(tcp) = plain.into_socket() else {
            return Err(ClientNegotiationFailure::PeerClosed);
        };
        let has_extended_secret =
            offers_extended_secret(&tcp).await.map_err(ClientNegotiationFailure::Lost)?;
        let acceptor = TlsAcceptor::from(self.listener.tls_config(self.transport, domain));
        let tls = acceptor.accept(tcp).await.map_err(ClientNegotiationFailure::Lost)?;
        let to_failure = |error| ClientNegotiationFailure::Lost(io::Error::other(error));
        let state = tls.get_ref().1;
        let tls_info =
            self.listener.certificates.client_tls_info(state, domain, has_extended_secret);
        let authorities = self.listener.client_authorities.as_ref();
        let accounts = authorities.zip(state.peer_certificates());
        let accounts = accounts.map(|(authorities, chain)| authorities.accounts(chain));
        let tls_info = tls_info.map_err(to_failure)?;
        debug!(version = tls_info.version, cipher = %tls_info.cipher, "connection secured");
        let write_timeout = self.listener.config.write_timeout.get();
        *connection = Some(StreamConnection::new(Socket::Tls(Box::new(tls.into())), write_timeout));
        let end_point = Some(tls_info.end_point).filter(|hash| !hash.is_empty());
        Ok(ChannelBindings {
            exporter: tls_info.exporter.map(Into::into),
            end_point,
            certified_accounts: accounts.unwrap_or_default(),
        })
    }
}

impl C2sListener {
    /// TLS configuration with the certificate of `domain`. If `domain` is `None` or not a local
    /// domain, the certificate is chosen by SNI.
    fn tls_config(&self, transport: C2sTransport, domain: Option<&str>) -> Arc<ServerConfig> {
        let domain_config = domain.and_then(|domain| self.starttls.get(domain));
        let default_config =
            if transport == C2sTransport::Web { &self.websocket_tls } else { &self.direct_tls };
        Arc::clone(domain_config.unwrap_or(default_config))
    }
}
