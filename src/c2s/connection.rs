//! Serves a client's connection from start to end. It first checks the limits for the client's IP
//! address, and waits while the node is overloaded. It then negotiates the stream (`pending_client`), and runs
//! the session (`stream`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use jabiru_host::net::TcpStream;
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::address_limiter::AddressRefusal;
use jabiru_net::connections::client_address::ClientAddressSource;
use jabiru_net::connections::handler::ConnectionHandler;
use jabiru_net::socket::Socket;
use jabiru_router::intake::Turn;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::log::Instrument;
use jabiru_util::{debug, debug_span};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use tokio::time::timeout;

use crate::listener::C2sListener;
use crate::pending_client::{C2sTransport, PendingClient};
use crate::stream::C2sStream;

const OVERLOAD: &str = "this node is overloaded: add cores or nodes";

impl ConnectionHandler<C2sTransport> for C2sListener {
    async fn serve(
        self: Arc<Self>,
        (mut tcp, peer): (TcpStream, SocketAddr),
        transport: C2sTransport,
        address_source: ClientAddressSource,
        drain: ShutdownWatch,
    ) {
        let trusted = &self.config.proxy_protocol.trusted;
        let address = match address_source.client_address(&mut tcp, peer, trusted).await {
            Ok(address) => address,
            Err(error) => return self.refused_connections.record(error.reason(), peer, &error),
        };
        let span = debug_span!("c2s", %address);
        async {
            let mut permit = match self.addresses.admit_connection(address.ip(), Instant::now()) {
                Ok(permit) => permit,
                Err(refusal) => {
                    return Box::pin(self.refuse_connection(tcp, address, transport, refusal))
                        .await;
                }
            };
            if let Some(turn) = self.router.intake.turn_for_connection()
                && !Box::pin(self.is_served_in_time(turn, drain.clone())).await
            {
                return self.refused_connections.record("overload", address, &OVERLOAD);
            }
            // boxed: the memory for the negotiation is released afterwards, so an idle session is small
            let client = PendingClient::new(&self, address, transport);
            let negotiation = Box::pin(client.run(Socket::Plain(tcp), &mut permit, drain.clone()));
            match negotiation.await {
                Some(bound) => C2sStream::run(bound, drain).await,
                None => debug!("connection ended before a session was bound"),
            }
        }
        .instrument(span)
        .await;
    }
}

impl C2sListener {
    /// Waits for the turn of a new connection, or for a shutdown. Returns `false` after `negotiation_timeout`.
    /// The wait does not count towards the negotiation's own limit: a handshake that is cut short is wasted work.
    async fn is_served_in_time(&self, turn: Turn, mut drain: ShutdownWatch) -> bool {
        tokio::select! {
            served = timeout(self.config.negotiation_timeout.get(), turn) => served.is_ok(),
            () = drain.started() => true,
        }
    }

    /// Refuses a connection because of the limits for its IP address, and closes it.
    ///
    /// On a STARTTLS listener, the client first gets a stream error with the reason. The error is
    /// left out if `REFUSALS_MAX` other refused clients are already being sent one.
    async fn refuse_connection(
        &self,
        tcp: TcpStream,
        address: SocketAddr,
        transport: C2sTransport,
        refusal: AddressRefusal,
    ) {
        let (reason, text) = match refusal {
            AddressRefusal::TooManyConnections => {
                ("connections", "too many connections from your address")
            }
            AddressRefusal::TooManyAttempts => ("attempts", "too many attempts from your address"),
            AddressRefusal::Blocked => ("blocked", "your address is blocked"),
        };
        self.refused_connections.record(reason, address, &refusal);
        if let (C2sTransport::Stream(ListenerTlsMode::StartTls), Ok(_permit)) =
            (transport, self.refusal_permits.try_acquire())
        {
            let error = StreamError::new(StreamCondition::PolicyViolation, text);
            PendingClient::new(self, address, transport).refuse_connection(tcp, error).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Size in bytes of the future that an async function returns.
    fn future_bytes<A, B, C, D, E, F>(_: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    /// The task of a connection contains the state of its session, except the parts that other
    /// tasks use too. With the 104 bytes that Tokio adds, the task fits into 1,792 bytes, a size
    /// class of jemalloc. The next size class is 2,048 bytes.
    #[test]
    fn connection_task_needs_little_memory() {
        let task_bytes = future_bytes(C2sListener::serve);
        assert!(task_bytes <= 1_688, "{task_bytes}");
    }
}
