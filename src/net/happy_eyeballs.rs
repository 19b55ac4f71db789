//! Opens a TCP connection to the first of several addresses that answers. The attempt to the next
//! address may start before the previous attempt has failed (RFC 8305).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use jabiru_host::net::{Keepalive, TcpStream};
use jabiru_util::debug;
use jabiru_util::task::TaskSet;
use tokio::time::{sleep, timeout};

/// How long an attempt may take before the next address is tried as well (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// How long a connection is idle before TCP keepalive begins to probe it. The probes detect peers
/// that vanished without closing the connection. The value is the same as in `net/listener`.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);
/// Pause between two probes of TCP keepalive. The value is the same as in `net/listener`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Connects to the first address that answers. Each attempt may take up to `connect_timeout`. TCP
/// later closes the connection if the peer does not acknowledge sent data within `write_timeout`.
///
/// # Errors
/// The error of the last failed attempt.
pub async fn connect(
    addresses: &[SocketAddr],
    connect_timeout: Duration,
    write_timeout: Duration,
) -> io::Result<TcpStream> {
    let mut attempts = TaskSet::new();
    let mut remaining = addresses.iter().copied();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = remaining.next() {
            attempts.spawn(async move {
                let connected = timeout(connect_timeout, TcpStream::connect(address)).await;
                connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            });
        }
        let is_last = remaining.len() == 0;
        tokio::select! {
            finished = attempts.join_next() => match finished {
                Some(Ok(Ok(tcp))) => {
                    set_socket_options(&tcp, write_timeout);
                    return Ok(tcp);
                }
                Some(Ok(Err(error))) => last_error = error,
                Some(Err(error)) => last_error = io::Error::other(error),
                None if is_last => return Err(last_error),
                None => {}
            },
            () = sleep(ATTEMPT_DELAY), if !is_last => {}
        }
        if is_last && attempts.is_empty() {
            return Err(last_error);
        }
    }
}

fn set_socket_options(tcp: &TcpStream, write_timeout: Duration) {
    let keepalive = Keepalive { time: KEEPALIVE_TIME, interval: KEEPALIVE_INTERVAL, retries: None };
    let result = tcp
        .set_nodelay(true)
        .and(tcp.set_keepalive(keepalive))
        .and(tcp.set_user_timeout(write_timeout));
    if let Err(error) = result {
        debug!(%error, "cannot set the options of a socket");
    }
}

#[cfg(test)]
mod tests {
    use jabiru_host::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connects_to_the_first_address_that_answers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let listening = listener.local_addr().expect("bound");
        let closed = {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            listener.local_addr().expect("bound")
        };
        let timeout = Duration::from_secs(20);
        let tcp = connect(&[closed, listening], timeout, timeout).await.expect("one answers");
        assert_eq!(tcp.peer_addr().expect("connected"), listening);
        let error =
            connect(&[closed, closed], timeout, timeout).await.expect_err("nothing listens there");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect(&[], timeout, timeout).await.is_err());
    }
}
