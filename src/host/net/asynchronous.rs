//! Sockets for tasks.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net;

use super::Inner::{Real, Simulated};
use super::simulated::{Wait, network};
use super::{Endpoint, Keepalive, blocking, system};
use crate::fs::File;

socket! {
    /// A TCP connection.
    TcpStream(net::TcpStream)
}
socket! {
    /// A socket that accepts TCP connections.
    TcpListener(net::TcpListener)
}
socket! {
    /// A UDP socket.
    UdpSocket(net::UdpSocket)
}
socket! {
    /// A connection over a Unix socket.
    UnixStream(net::UnixStream)
}
socket! {
    /// A Unix socket that accepts connections.
    UnixListener(net::UnixListener)
}

/// Asks the system for the addresses of a host.
pub async fn lookup_host(endpoint: impl Endpoint) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    if let Some(network) = network() {
        return network.resolve(&endpoint.to_text()).map(Vec::into_iter);
    }
    Ok(Vec::from_iter(net::lookup_host(endpoint).await?).into_iter())
}

/// Makes a call on a simulated socket. It uses up the task's budget, as a real one does.
fn poll<T>(
    context: &mut Context<'_>,
    call: impl FnOnce(Wait<'_>) -> io::Result<T>,
) -> Poll<io::Result<T>> {
    let budget = ready!(tokio::task::coop::poll_proceed(context));
    match call(Wait::Task(context.waker())) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => {
            budget.made_progress();
            Poll::Ready(result)
        }
    }
}

fn when_ready<T>(
    mut call: impl FnMut(Wait<'_>) -> io::Result<T>,
) -> impl Future<Output = io::Result<T>> {
    poll_fn(move |context| poll(context, &mut call))
}

macro_rules! internet_socket {
    ($($name:ident),*) => {$(
        impl $name {
            /// Makes a socket in non-blocking mode wake the current runtime.
            pub fn from_std(socket: blocking::$name) -> io::Result<Self> {
                match socket.0 {
                    Real(real) => net::$name::from_std(real).map(Self::from),
                    Simulated(socket) => Ok(Self(Simulated(socket))),
                }
            }

            forward! {
                /// The address of this end.
                fn local_addr() -> SocketAddr;
            }
        }
    )*};
}

internet_socket!(TcpStream, TcpListener, UdpSocket);

impl TcpStream {
    /// Opens a connection.
    pub async fn connect(endpoint: impl Endpoint) -> io::Result<Self> {
        let Some(network) = network() else {
            return net::TcpStream::connect(endpoint).await.map(Self::from);
        };
        let socket = network.connect(None, &endpoint.to_text())?;
        when_ready(|wait| socket.finish_connect(wait, None)).await?;
        Ok(Self(Simulated(socket)))
    }

    /// Takes the socket from its runtime. It is in non-blocking mode.
    pub fn into_std(self) -> io::Result<blocking::TcpStream> {
        match self.0 {
            Real(real) => real.into_std().map(Into::into),
            Simulated(socket) => {
                socket.set_nonblocking(true)?;
                Ok(blocking::TcpStream(Simulated(socket)))
            }
        }
    }

    /// Waits for bytes, and leaves them for the next read.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.peek(buffer).await,
            Simulated(socket) => when_ready(|wait| socket.peek(wait, buffer)).await,
        }
    }

    /// Turns TCP keepalive on.
    pub fn set_keepalive(&self, keepalive: Keepalive) -> io::Result<()> {
        match &self.0 {
            Real(real) => system::set_keepalive(real, keepalive),
            Simulated(socket) => socket.set_keepalive(keepalive),
        }
    }

    /// Whether closing the socket resets the connection and discards unsent bytes, also at the end of
    /// the process. A simulated socket closes as usual.
    pub fn set_reset_on_close(&self, is_on: bool) -> io::Result<()> {
        match &self.0 {
            Real(real) => system::set_reset_on_close(real, is_on),
            Simulated(_) => Ok(()),
        }
    }

    /// Ends the connection if sent data stays unacknowledged for so long. Other systems than Linux
    /// keep their own limit for retransmissions.
    pub fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        match &self.0 {
            Real(real) => system::set_user_timeout(real, timeout),
            Simulated(socket) => socket.set_user_timeout(timeout),
        }
    }

    /// Limits what the kernel takes before it can send it. On other systems than Linux, bytes that
    /// are sent but not acknowledged count too.
    pub fn set_unsent_bytes_max(&self, bytes: u32) -> io::Result<()> {
        match &self.0 {
            Real(real) => system::set_unsent_bytes_max(real, bytes),
            Simulated(socket) => socket.set_unsent_bytes_max(bytes),
        }
    }

    forward! {
        /// The address of the other end.
        fn peer_addr() -> SocketAddr;
        /// Whether small writes are sent at once, without Nagle's algorithm.
        fn set_nodelay(is_on: bool) -> ();
    }
}

impl TcpListener {
    /// Listens with the system's defaults.
    pub async fn bind(endpoint: impl Endpoint) -> io::Result<Self> {
        match network() {
            None => net::TcpListener::bind(endpoint).await.map(Self::from),
            Some(network) => network.listen(&endpoint.to_text()).map(Simulated).map(Self),
        }
    }

    /// Listens with room for `backlog` connections that wait to be accepted. `[::]` stands for all
    /// addresses of both families, also on a host without IPv6.
    pub fn listen(address: SocketAddr, backlog: i32) -> io::Result<Self> {
        match network() {
            None => system::listen(address, backlog).map(Self::from),
            Some(network) => network.listen(&address.to_text()).map(Simulated).map(Self),
        }
    }

    /// Waits for a connection. Returns it with the peer's address.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Real(real) => real.accept().await.map(|(tcp, peer)| (tcp.into(), peer)),
            Simulated(_) => poll_fn(|context| self.poll_accept(context)).await,
        }
    }

    /// Polls for a connection.
    pub fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        match &self.0 {
            Real(real) => real.poll_accept(context).map_ok(|(tcp, peer)| (tcp.into(), peer)),
            Simulated(socket) => poll(context, |wait| socket.accept(wait))
                .map_ok(|(tcp, peer)| (TcpStream(Simulated(tcp)), peer)),
        }
    }
}

impl UdpSocket {
    /// Sends one datagram.
    pub async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.send_to(bytes, to).await,
            Simulated(socket) => socket.send_to(bytes, to),
        }
    }

    /// Waits for a datagram. Returns its length and its sender.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Real(real) => real.recv_from(buffer).await,
            Simulated(socket) => when_ready(|wait| socket.recv_from(wait, buffer)).await,
        }
    }
}

impl UnixStream {
    /// Opens a connection.
    pub async fn connect(path: impl AsRef<Path>) -> io::Result<Self> {
        match network() {
            None => net::UnixStream::connect(path).await.map(Self::from),
            Some(network) => network.connect_unix(path.as_ref()).map(Simulated).map(Self),
        }
    }

    /// The id of the process at the other end, if the system reports it.
    pub fn peer_process(&self) -> Option<i32> {
        match &self.0 {
            Real(real) => real.peer_cred().ok()?.pid(),
            Simulated(socket) => socket.peer_process(),
        }
    }

    /// Reads once. Returns the number of bytes, and the open file that has come with them.
    pub async fn receive_with_file(&self, buffer: &mut [u8]) -> io::Result<(usize, Option<File>)> {
        match &self.0 {
            Real(real) => {
                let receive = || system::receive_with_file(real, buffer);
                let (count, file) = real.async_io(Interest::READABLE, receive).await?;
                Ok((count, file.map(File::from)))
            }
            Simulated(socket) => {
                let count = when_ready(|wait| socket.read(wait, buffer)).await?;
                Ok((count, socket.take_file()))
            }
        }
    }
}

impl UnixListener {
    /// Creates the socket's file, gives it the permissions `mode`, and only then listens, with room
    /// for `backlog` connections that wait to be accepted.
    pub fn listen(path: &Path, mode: u32, backlog: i32) -> io::Result<Self> {
        match network() {
            None => system::listen_unix(path, mode, backlog).map(Self::from),
            Some(network) => network.listen_unix(path, mode).map(Simulated).map(Self),
        }
    }

    /// Waits for a connection.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        match &self.0 {
            Real(real) => real.accept().await.map(|(stream, _)| stream.into()),
            Simulated(socket) => {
                let (stream, _) = when_ready(|wait| socket.accept(wait)).await?;
                Ok(UnixStream(Simulated(stream)))
            }
        }
    }
}

macro_rules! stream {
    ($($name:ident),*) => {$(
        impl AsyncRead for $name {
            #[inline]
            fn poll_read(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                match &mut self.0 {
                    Real(real) => Pin::new(real).poll_read(context, buffer),
                    Simulated(socket) => {
                        poll(context, |wait| socket.read(wait, buffer.initialize_unfilled()))
                            .map_ok(|count| buffer.advance(count))
                    }
                }
            }
        }

        impl AsyncWrite for $name {
            #[inline]
            fn poll_write(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match &mut self.0 {
                    Real(real) => Pin::new(real).poll_write(context, bytes),
                    Simulated(_) => self.poll_write_vectored(context, &[IoSlice::new(bytes)]),
                }
            }

            #[inline]
            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                slices: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                match &mut self.0 {
                    // `writev` passes the kernel's layer for files, which `send` skips
                    Real(real) if slices.len() == 1 => Pin::new(real).poll_write(context, &slices[0]),
                    Real(real) => Pin::new(real).poll_write_vectored(context, slices),
                    Simulated(socket) => poll(context, |wait| socket.write(wait, slices)),
                }
            }

            #[inline]
            fn is_write_vectored(&self) -> bool {
                true
            }

            #[inline]
            fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }

            fn poll_shutdown(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                match &mut self.0 {
                    Real(real) => Pin::new(real).poll_shutdown(context),
                    Simulated(socket) => Poll::Ready(socket.shutdown(Shutdown::Write)),
                }
            }
        }
    )*};
}

stream!(TcpStream, UnixStream);
