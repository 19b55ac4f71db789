//! Closes client connections whose negotiation has failed.

use std::sync::PoisonError;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::debug;

use crate::c2s::pending_client::{C2sTransport, ClientNegotiationFailure, PendingClient};
use crate::net::connection::StreamConnection;
use crate::net::connections::ListenerTlsMode;
use crate::net::connections::STREAM_CLOSE_TIME_MAX;
use crate::net::socket::Socket;
use crate::session_manager::delivery_token::DeliveryToken;
use crate::xmpp::error::StreamError;

impl PendingClient<'_> {
    /// Sends a stream error to a client that has just connected, and closes the connection.
    pub async fn refuse_connection(mut self, tcp: TcpStream, error: StreamError) {
        let write_timeout = self.listener.config.write_timeout.get();
        let connection = StreamConnection::new(Socket::Plain(tcp), write_timeout);
        self.refuse(error);
        self.close(Some(connection), ClientNegotiationFailure::Refused).await;
    }

    /// Closes a connection whose negotiation did not lead to a session. If the connection turned
    /// out to carry an HTTP file transfer or BOSH requests, these are served to the end first. In
    /// that case, or if the socket is already closed, `connection` is `None`.
    pub(super) async fn close(
        &mut self,
        connection: Option<StreamConnection<DeliveryToken>>,
        failure: ClientNegotiationFailure,
    ) {
        if let Some(transfer) = self.transfer.take() {
            return transfer.into_inner().unwrap_or_else(PoisonError::into_inner).await;
        }
        if let Some(session) = self.session.take() {
            self.listener.sessions.release(&session);
        }
        match failure {
            ClientNegotiationFailure::Lost(error) => debug!(%error, "connection lost"),
            ClientNegotiationFailure::PeerClosed => self.outbox.finish("</stream:stream>".into()),
            ClientNegotiationFailure::Refused => {}
        }
        // no effect if the outbox was finished with other bytes before
        self.outbox.finish("".into());
        let Some(mut connection) = connection else { return };
        if self.transport != C2sTransport::Stream(ListenerTlsMode::StartTls)
            && !connection.is_secured()
        {
            // the client expects TLS, which has not started: nothing can be sent
            return;
        }
        // a peer that does not read misses these last bytes
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&self.outbox)).await;
        let mut unwritten = connection.shutdown().await;
        unwritten.extend(self.outbox.close());
        let unwritten = unwritten.into_iter().filter(|item| item.token.duty().is_some()).collect();
        self.listener.router.reroute_unwritten(unwritten);
    }
}
