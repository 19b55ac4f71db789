//! Determines the client's address: from the socket, or from a load balancer by the PROXY protocol.
//! Only trusted networks may use that protocol.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use jabiru_host::net::TcpStream;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::network::Network;
use crate::proxy_protocol::{self, ProxyHeader, ProxyHeaderError};

/// Time limit for the PROXY protocol header, which a load balancer sends as soon as it connects.
/// This is an unmeasured default.
const HEADER_TIME_MAX: Duration = Duration::from_secs(3);

/// Source of the client's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAddressSource {
    /// The socket: clients connect directly.
    Socket,
    /// The PROXY protocol header of a load balancer.
    Balancer,
}

/// Why the client's address could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum ClientAddressError {
    /// The peer is not in a trusted network.
    #[error("an address that is not in proxy_protocol.trusted")]
    Untrusted,
    /// The connection does not begin with a valid PROXY protocol header.
    #[error(transparent)]
    Header(#[from] ProxyHeaderError),
    /// The PROXY protocol header did not arrive in time.
    #[error("no PROXY protocol header came in time")]
    Late,
    /// The connection failed or was closed.
    #[error("the connection ended before its PROXY protocol header")]
    Lost(#[source] io::Error),
}

impl ClientAddressError {
    /// The reason in one word, for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Untrusted => "untrusted",
            Self::Header(_) | Self::Late => "no-proxy-header",
            Self::Lost(_) => "lost",
        }
    }
}

impl ClientAddressSource {
    /// Returns the address of the client. If the peer is a load balancer, reads its PROXY protocol
    /// header, and nothing after it. If the balancer connects on its own behalf, for example for a
    /// health check, returns the balancer's address.
    ///
    /// # Errors
    /// [`ClientAddressError`]: the connection has to be closed.
    pub async fn client_address(
        self,
        tcp: &mut TcpStream,
        peer: SocketAddr,
        trusted: &[Network],
    ) -> Result<SocketAddr, ClientAddressError> {
        if self == Self::Socket {
            return Ok(peer);
        }
        if !trusted.iter().any(|network| network.contains(peer.ip())) {
            return Err(ClientAddressError::Untrusted);
        }
        let header = timeout(HEADER_TIME_MAX, read_header(tcp))
            .await
            .map_err(|_| ClientAddressError::Late)??;
        Ok(header.unwrap_or(peer))
    }
}

async fn read_header(tcp: &mut TcpStream) -> Result<Option<SocketAddr>, ClientAddressError> {
    let mut read = Vec::with_capacity(proxy_protocol::HEADER_BYTES_MIN);
    loop {
        match proxy_protocol::parse(&read)? {
            ProxyHeader::Client(address) => return Ok(Some(address)),
            ProxyHeader::NoClient => return Ok(None),
            ProxyHeader::Incomplete(more) => {
                let length = read.len();
                read.resize(length.saturating_add(more), 0);
                let unread = read.get_mut(length..).unwrap_or_default();
                tcp.read_exact(unread).await.map_err(ClientAddressError::Lost)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_host::net::TcpListener;
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (accepted_stream, peer) = accepted.expect("accepted");
        (client.expect("connected"), accepted_stream, peer)
    }

    fn trusted() -> Vec<Network> {
        vec!["127.0.0.0/8".parse().expect("a network")]
    }

    #[tokio::test]
    async fn data_after_the_proxy_header_stays_in_the_socket() {
        let (mut balancer, mut tcp, peer) = pair().await;
        balancer.write_all(b"PROXY TCP4 192.0.2.1 192.0.2.9 4000 5222\r\n<st").await.expect("sent");
        let client = ClientAddressSource::Balancer
            .client_address(&mut tcp, peer, &trusted())
            .await
            .expect("an address");
        assert_eq!(client, SocketAddr::from(([192, 0, 2, 1], 4000)));
        let mut rest = [0; 3];
        tcp.read_exact(&mut rest).await.expect("the rest");
        assert_eq!(&rest, b"<st");
    }

    #[tokio::test]
    async fn own_connection_of_a_balancer_has_its_address() {
        let (mut balancer, mut tcp, peer) = pair().await;
        balancer.write_all(b"PROXY UNKNOWN\r\n").await.expect("sent");
        assert_eq!(
            ClientAddressSource::Balancer
                .client_address(&mut tcp, peer, &trusted())
                .await
                .expect("an address"),
            peer
        );
    }

    #[tokio::test]
    async fn proxy_header_from_an_untrusted_peer_is_refused() {
        let (mut untrusted, mut tcp, peer) = pair().await;
        untrusted.write_all(b"PROXY UNKNOWN\r\n").await.expect("sent");
        let networks = vec!["10.0.0.0/8".parse().expect("a network")];
        let refused = ClientAddressSource::Balancer.client_address(&mut tcp, peer, &networks).await;
        assert!(matches!(refused, Err(ClientAddressError::Untrusted)), "{refused:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn missing_proxy_header_times_out() {
        let (mut balancer, mut tcp, peer) = pair().await;
        balancer.write_all(b"PROXY TCP4 192.0.2.1").await.expect("sent");
        let late = ClientAddressSource::Balancer.client_address(&mut tcp, peer, &trusted()).await;
        assert!(matches!(late, Err(ClientAddressError::Late)), "{late:?}");
        drop(balancer);
        let (balancer, mut tcp, peer) = pair().await;
        drop(balancer);
        let lost = ClientAddressSource::Balancer.client_address(&mut tcp, peer, &trusted()).await;
        assert!(matches!(lost, Err(ClientAddressError::Lost(_))), "{lost:?}");
    }
}
