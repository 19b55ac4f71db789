//! Listening sockets. They are bound before anything else starts, and each accepted connection
//! becomes a task that the shutdown waits for.
//!
//! The protocol on the connections, TLS included, is up to the caller.

use std::error::Error;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use jabiru_host::net::{Keepalive, TcpListener, TcpStream};
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::task::TaskSet;
use jabiru_util::{debug, warn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

/// Maximum number of connections that wait in the kernel until they are accepted. Linux reduces it
/// to `net.core.somaxconn`, 4096 by default.
const BACKLOG: i32 = 4096;

/// Pause after a failed `accept`, usually because the process has no file descriptor left. This is
/// an unmeasured default, chosen to be long enough to avoid a busy loop and short enough to go
/// unnoticed.
const OUT_OF_DESCRIPTORS_PAUSE: Duration = Duration::from_millis(100);

/// Interval between attempts to reopen a listening socket. Reopening fails if another process has
/// taken the port since `Listener::close`. This is an unmeasured default.
const LISTEN_AGAIN_PAUSE: Duration = Duration::from_secs(1);

/// After this time without data, the kernel probes whether the peer still exists (TCP keepalive).
/// RFC 6120 §4.6.4 advises against more frequent checks. If the peer does not answer, the
/// connection ends two minutes later, after four probes 30 seconds apart.
const KEEPALIVE: Keepalive = Keepalive {
    time: Duration::from_secs(300),
    interval: Duration::from_secs(30),
    retries: Some(4),
};

/// Why the node cannot listen on an address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another process uses the address, perhaps an earlier instance of this server.
    #[error(
        "cannot listen on {address}: it is in use; stop what holds it (ss -ltnp shows it) or choose another address"
    )]
    InUse {
        /// The configured address.
        address: SocketAddr,
    },
    /// The system refuses to listen, although the address is not in use. For example, this machine
    /// does not have the address, or the process may not use the port.
    #[error("cannot listen on {address}")]
    Failed {
        /// The configured address.
        address: SocketAddr,
        /// Error of the system.
        source: io::Error,
    },
}

/// A bound socket that does not accept connections yet.
#[derive(Debug)]
pub struct Listener {
    listener: TcpListener,
    /// Semaphore from which each open connection holds one permit. When no permit is left, new
    /// connections wait in the kernel's queue.
    connection_permits: Arc<Semaphore>,
}

/// An address on which the node has stopped listening, and may listen again later.
#[derive(Debug)]
pub struct ClosedListener {
    address: SocketAddr,
    connection_permits: Arc<Semaphore>,
}

impl ClosedListener {
    /// Listens on the address again, as soon as no other process uses the port.
    pub async fn reopen(self) -> Listener {
        let mut has_warned = false;
        loop {
            match bind_listener(self.address) {
                Ok(listener) => {
                    return Listener { listener, connection_permits: self.connection_permits };
                }
                Err(error) if !has_warned => {
                    let cause = error.source().map(ToString::to_string);
                    warn!(%error, cause, "cannot open this port again yet; retrying every second");
                    has_warned = true;
                }
                Err(_) => {}
            }
            sleep(LISTEN_AGAIN_PAUSE).await;
        }
    }
}

impl Listener {
    /// Binds `address`. With port 0 the kernel chooses a port. An IPv6 wildcard also accepts IPv4.
    /// At most `connections_max` connections are open at a time; further ones wait in the kernel's
    /// queue.
    ///
    /// # Errors
    /// [`ListenError`], with the address and what to do.
    pub fn bind(address: SocketAddr, connections_max: usize) -> Result<Self, ListenError> {
        let listener = bind_listener(address)?;
        let connections_max = connections_max.min(Semaphore::MAX_PERMITS);
        Ok(Self { listener, connection_permits: Arc::new(Semaphore::new(connections_max)) })
    }

    /// The bound address, with the port that the kernel chose.
    ///
    /// # Errors
    /// Error of the system.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Closes the socket: connections are refused until [`ClosedListener::reopen`].
    ///
    /// Returns `None` if the system does not report the socket's address. The socket is still
    /// closed in that case, but cannot be reopened.
    pub fn close(self) -> Option<ClosedListener> {
        let address = self.address().ok()?;
        Some(ClosedListener { address, connection_permits: self.connection_permits })
    }

    /// Accepts connections and runs `serve` for each of them.
    ///
    /// Two signals control the listener:
    /// - `drain` announces the shutdown. The listener stops accepting, and each `serve` future must
    ///   end its connection. This method returns when all connections have ended.
    /// - `closed` closes the listening socket for as long as it is true. The kernel then refuses
    ///   new clients, so that they try another address at once. Open connections are not affected.
    pub async fn serve<F, S>(
        mut self,
        mut closed: watch::Receiver<bool>,
        mut drain: ShutdownWatch,
        serve: S,
    ) where
        S: Fn(TcpStream, SocketAddr) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        let mut connections = TaskSet::new();
        loop {
            let is_draining = loop {
                let permits = Arc::clone(&self.connection_permits);
                let (permit, tcp, peer) = tokio::select! {
                    () = drain.started() => break true,
                    () = wait_for_value(&mut closed, true) => break false,
                    Some(result) = connections.join_next(), if !connections.is_empty() => {
                        log_panic(result);
                        self.connection_permits.add_permits(1);
                        continue;
                    }
                    accepted = self.accept(permits) => match accepted {
                        Some(accepted) => accepted,
                        None => continue,
                    },
                };
                connections.spawn(serve(tcp, peer));
                // `join_next` reports the end of the task, and then the permit is added again
                permit.forget();
            };
            // clients in the kernel's queue get an explanation instead of a reset
            while let Some((permit, tcp, peer)) = self.accept_queued().await {
                connections.spawn(serve(tcp, peer));
                permit.forget();
            }
            let permits = Arc::clone(&self.connection_permits);
            let Some(closed_listener) = self.close().filter(|_| !is_draining) else { break };
            let mut reopened = pin!(async {
                wait_for_value(&mut closed, false).await;
                closed_listener.reopen().await
            });
            let listener = loop {
                tokio::select! {
                    () = drain.started() => break None,
                    listener = &mut reopened => break Some(listener),
                    // without this, ended connections would keep their memory
                    Some(result) = connections.join_next(), if !connections.is_empty() => {
                        log_panic(result);
                        permits.add_permits(1);
                    }
                }
            };
            match listener {
                Some(listener) => self = listener,
                None => break,
            }
        }
        while let Some(result) = connections.join_next().await {
            log_panic(result);
        }
    }

    /// Accepts a connection that already waits in the kernel's queue. Returns `None` if the queue
    /// is empty, or if the limit of open connections is reached.
    async fn accept_queued(&self) -> Option<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
        let permit = Arc::clone(&self.connection_permits).try_acquire_owned().ok()?;
        let accepted = poll_fn(|cx| match self.listener.poll_accept(cx) {
            Poll::Ready(accepted) => Poll::Ready(accepted.ok()),
            Poll::Pending => Poll::Ready(None),
        });
        let (tcp, peer) = accepted.await?;
        set_socket_options(&tcp);
        Some((permit, tcp, canonical_address(peer)))
    }

    /// Waits until the number of open connections is below the limit, then accepts a connection.
    /// Returns `None` if the system call fails.
    async fn accept(
        &self,
        permits: Arc<Semaphore>,
    ) -> Option<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
        let permit = permits.acquire_owned().await.ok()?;
        match self.listener.accept().await {
            Ok((tcp, peer)) => {
                set_socket_options(&tcp);
                Some((permit, tcp, canonical_address(peer)))
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                sleep(OUT_OF_DESCRIPTORS_PAUSE).await;
                None
            }
        }
    }
}

/// Waits until the channel contains `value`. Never returns if the sender is dropped first.
async fn wait_for_value(receiver: &mut watch::Receiver<bool>, value: bool) {
    let is_closed = receiver.wait_for(|current| *current == value).await.is_err();
    if is_closed {
        // the sender is gone: the value will not change
        std::future::pending::<()>().await;
    }
}

fn bind_listener(address: SocketAddr) -> Result<TcpListener, ListenError> {
    TcpListener::listen(address, BACKLOG).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse { address },
        _ => ListenError::Failed { address, source },
    })
}

/// Disables Nagle's algorithm, so that small stanzas are sent at once, and enables keepalive. A
/// failure is only logged, because the socket works without these options.
fn set_socket_options(tcp: &TcpStream) {
    let prepared = tcp.set_nodelay(true).and(tcp.set_keepalive(KEEPALIVE));
    if let Err(error) = prepared {
        debug!(%error, "cannot set the options of a socket");
    }
}

/// Converts an IPv4-mapped address such as `::ffff:192.0.2.1` to plain IPv4 (`192.0.2.1`).
/// Dual-stack sockets report IPv4 peers in the mapped form.
fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Logs a connection task that panicked; other connections are not affected.
fn log_panic(result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result {
        jabiru_util::error!(%error, "a connection task panicked: please report this bug");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    fn any() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    fn always_open() -> watch::Receiver<bool> {
        watch::channel(false).1
    }

    #[tokio::test]
    async fn error_contains_the_address_in_use() {
        let first = Listener::bind(any(), 1).expect("a free port");
        let address = first.address().expect("it is bound");
        let error = Listener::bind(address, 1).expect_err("the port is taken");
        assert!(error.to_string().contains(&address.to_string()), "{error}");
    }

    #[tokio::test]
    async fn queued_connection_is_served_when_the_drain_starts() {
        let listener = Listener::bind(any(), 8).expect("a free port");
        let address = listener.address().expect("it is bound");
        let mut client = TcpStream::connect(address).await.expect("the kernel answers");
        let (trigger, drain) = jabiru_util::drain::shutdown_channel();
        let started = tokio::spawn(trigger.drain(Duration::from_secs(60)));
        let mut begun = drain.clone();
        begun.started().await;
        drop(begun);
        let serve = |mut tcp: TcpStream, _| async move {
            tokio::io::AsyncWriteExt::write_u8(&mut tcp, 7).await.expect("written");
        };
        listener.serve(always_open(), drain, serve).await;
        assert_eq!(client.read_u8().await.expect("an answer"), 7);
        assert_eq!(started.await.expect("it ends"), jabiru_util::drain::ShutdownResult::Finished);
    }

    #[tokio::test]
    async fn ended_connection_makes_room_for_the_next() {
        let listener = Listener::bind(any(), 1).expect("a free port");
        let address = listener.address().expect("it is bound");
        let (trigger, drain) = jabiru_util::drain::shutdown_channel();
        let serve = |mut tcp: TcpStream, _| async move {
            tokio::io::AsyncWriteExt::write_u8(&mut tcp, 7).await.expect("written");
        };
        let serving = tokio::spawn(listener.serve(always_open(), drain, serve));
        for _ in 0..3 {
            let mut client = TcpStream::connect(address).await.expect("it is open");
            let answer = tokio::time::timeout(Duration::from_secs(20), client.read_u8());
            assert_eq!(answer.await.expect("it is served").expect("an answer"), 7);
        }
        trigger.drain(Duration::from_secs(60)).await;
        serving.await.expect("it ends");
    }

    #[tokio::test]
    async fn closed_listener_refuses_connections_and_reopens() {
        let pause = || tokio::time::sleep(Duration::from_millis(5));
        let listener = Listener::bind(any(), 8).expect("a free port");
        let address = listener.address().expect("it is bound");
        let (trigger, drain) = jabiru_util::drain::shutdown_channel();
        let (close, closed) = watch::channel(false);
        let serve = |tcp: TcpStream, _| async move { drop(tcp) };
        let serving = tokio::spawn(listener.serve(closed, drain, serve));
        TcpStream::connect(address).await.expect("it is open");
        close.send_replace(true);
        while TcpStream::connect(address).await.is_ok() {
            pause().await;
        }
        close.send_replace(false);
        while TcpStream::connect(address).await.is_err() {
            pause().await;
        }
        assert_eq!(
            trigger.drain(Duration::from_secs(60)).await,
            jabiru_util::drain::ShutdownResult::Finished
        );
        serving.await.expect("it ends");
    }

    #[tokio::test]
    async fn draining_waits_for_the_connections() {
        let listener = Listener::bind(any(), 8).expect("a free port");
        let address = listener.address().expect("it is bound");
        let (trigger, drain) = jabiru_util::drain::shutdown_channel();
        let watcher = drain.clone();
        let serving = tokio::spawn(listener.serve(always_open(), drain, move |tcp, _| {
            let mut drain = watcher.clone();
            async move {
                drain.started().await;
                drop(tcp);
            }
        }));
        let mut client = TcpStream::connect(address).await.expect("the port is open");
        let (drained, read) =
            tokio::join!(trigger.drain(Duration::from_secs(60)), client.read_u8());
        assert!(read.is_err(), "the server closed the connection");
        serving.await.expect("serving ends");
        assert_eq!(drained, jabiru_util::drain::ShutdownResult::Finished);
    }
}
