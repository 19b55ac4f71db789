//! Sockets for threads.

use std::ffi::OsStr;
use std::io::{self, IoSlice, Read, Write};
use std::net::{self, IpAddr, Shutdown, SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::unix::net as unix;
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};

use super::Inner::{Real, Simulated};
use super::simulated::{Handle, Wait, network};
use super::{Endpoint, system};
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
    UnixStream(unix::UnixStream)
}

/// Asks the system for the addresses of a host.
pub fn lookup_host(endpoint: impl Endpoint) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let addresses = match network() {
        None => ToSocketAddrs::to_socket_addrs(&endpoint)?.collect(),
        Some(network) => network.resolve(&endpoint.to_text())?,
    };
    Ok(addresses.into_iter())
}

/// Sends one datagram to a Unix socket, of which a simulated host has none. A name that starts with
/// `@` is an abstract address, which only Linux has.
pub fn send_unix_datagram(name: &OsStr, bytes: &[u8]) -> io::Result<usize> {
    match network() {
        None => system::send_unix_datagram(name, bytes),
        Some(_) => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Gives several types the same methods.
macro_rules! implement {
    ($($name:ident),* => $methods:tt) => {$(impl $name $methods)*};
}

implement!(TcpStream, TcpListener, UdpSocket, UnixStream => {
    /// Another descriptor of the same socket.
    pub fn try_clone(&self) -> io::Result<Self> {
        match &self.0 {
            Real(real) => real.try_clone().map(Self::from),
            Simulated(socket) => socket.try_clone().map(Simulated).map(Self),
        }
    }

    forward! {
        /// Whether calls fail with `WouldBlock` instead of waiting.
        fn set_nonblocking(is_on: bool) -> ();
    }
});

implement!(TcpStream, TcpListener, UdpSocket => {
    forward! {
        /// The address of this end.
        fn local_addr() -> SocketAddr;
    }
});

implement!(TcpStream, UdpSocket, UnixStream => {
    forward! {
        /// How long a read waits.
        fn read_timeout() -> Option<Duration>;
        /// Sets how long a read waits before it fails with `WouldBlock`.
        fn set_read_timeout(timeout: Option<Duration>) -> ();
        /// Sets how long a write waits before it fails with `WouldBlock`.
        fn set_write_timeout(timeout: Option<Duration>) -> ();
    }
});

implement!(TcpStream, UnixStream => {
    forward! {
        /// Closes one direction, or both.
        fn shutdown(how: Shutdown) -> ();
    }
});

impl TcpStream {
    /// Opens a connection.
    pub fn connect(endpoint: impl Endpoint) -> io::Result<Self> {
        match network() {
            None => net::TcpStream::connect(endpoint).map(Self::from),
            Some(network) => Self::connected(network.connect(None, &endpoint.to_text())?, None),
        }
    }

    /// Opens a connection, or fails with `TimedOut`.
    pub fn connect_timeout(address: &SocketAddr, timeout: Duration) -> io::Result<Self> {
        match network() {
            None => net::TcpStream::connect_timeout(address, timeout).map(Self::from),
            Some(network) => {
                Self::connected(network.connect(None, &address.to_text())?, Some(timeout))
            }
        }
    }

    /// Opens a connection from a chosen address of this host.
    pub fn connect_from(source: IpAddr, address: SocketAddr) -> io::Result<Self> {
        if let Some(network) = network() {
            return Self::connected(network.connect(Some(source), &address.to_text())?, None);
        }
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        socket.connect(&address.into())?;
        Ok(Self(Real(socket.into())))
    }

    fn connected(socket: Handle, timeout: Option<Duration>) -> io::Result<Self> {
        socket.finish_connect(Wait::Thread, timeout)?;
        Ok(Self(Simulated(socket)))
    }

    /// Waits for bytes, and leaves them for the next read.
    pub fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.peek(buffer),
            Simulated(socket) => socket.peek(Wait::Thread, buffer),
        }
    }

    /// Sets about how many unread bytes the kernel takes from the peer.
    pub fn set_recv_buffer_size(&self, bytes: usize) -> io::Result<()> {
        match &self.0 {
            Real(real) => SockRef::from(real).set_recv_buffer_size(bytes),
            Simulated(socket) => socket.set_recv_buffer_size(bytes),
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
    pub fn bind(endpoint: impl Endpoint) -> io::Result<Self> {
        match network() {
            None => net::TcpListener::bind(endpoint).map(Self::from),
            Some(network) => network.listen(&endpoint.to_text()).map(Simulated).map(Self),
        }
    }

    /// Waits for a connection. Returns it with the peer's address.
    pub fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Real(real) => real.accept().map(|(tcp, peer)| (tcp.into(), peer)),
            Simulated(socket) => {
                socket.accept(Wait::Thread).map(|(tcp, peer)| (TcpStream(Simulated(tcp)), peer))
            }
        }
    }

    /// Accepts connections without end.
    pub fn incoming(&self) -> impl Iterator<Item = io::Result<TcpStream>> {
        std::iter::repeat_with(|| self.accept().map(|(tcp, _)| tcp))
    }
}

impl UdpSocket {
    /// Opens a socket.
    pub fn bind(endpoint: impl Endpoint) -> io::Result<Self> {
        match network() {
            None => net::UdpSocket::bind(endpoint).map(Self::from),
            Some(network) => network.bind_udp(&endpoint.to_text()).map(Simulated).map(Self),
        }
    }

    /// Chooses the only peer, and the local address that has a route to it. Sends nothing.
    pub fn connect(&self, endpoint: impl Endpoint) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.connect(endpoint),
            Simulated(socket) => socket.set_peer(&endpoint.to_text()),
        }
    }

    /// Sends one datagram to the peer.
    pub fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.send(bytes),
            Simulated(socket) => socket.send_to(bytes, socket.peer_addr()?),
        }
    }

    /// Waits for a datagram. Returns its length.
    pub fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.recv(buffer),
            Simulated(_) => self.recv_from(buffer).map(|(length, _)| length),
        }
    }

    /// Waits for a datagram. Returns its length and its sender.
    pub fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Real(real) => real.recv_from(buffer),
            Simulated(socket) => socket.recv_from(Wait::Thread, buffer),
        }
    }

    forward! {
        /// Sends one datagram.
        fn send_to(bytes: &[u8], to: SocketAddr) -> usize;
    }
}

impl UnixStream {
    /// Opens a connection.
    pub fn connect(path: impl AsRef<Path>) -> io::Result<Self> {
        match network() {
            None => unix::UnixStream::connect(path).map(Self::from),
            Some(network) => network.connect_unix(path.as_ref()).map(Simulated).map(Self),
        }
    }

    /// Writes once, and passes an open file along. Returns how many bytes the socket has taken.
    pub fn send_with_file(&self, bytes: &[u8], file: &File) -> io::Result<usize> {
        match &self.0 {
            Real(real) => system::send_with_file(real, bytes, file.as_fd()),
            Simulated(socket) => socket.send_with_file(bytes, file),
        }
    }
}

macro_rules! stream {
    ($($type:ty),*) => {$(
        impl Read for $type {
            #[inline]
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                match &self.0 {
                    Real(real) => Read::read(&mut &*real, buffer),
                    Simulated(socket) => socket.read(Wait::Thread, buffer),
                }
            }
        }

        impl Write for $type {
            #[inline]
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                match &self.0 {
                    Real(real) => Write::write(&mut &*real, bytes),
                    Simulated(socket) => socket.write(Wait::Thread, &[IoSlice::new(bytes)]),
                }
            }

            #[inline]
            fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
                match &self.0 {
                    Real(real) => Write::write_vectored(&mut &*real, slices),
                    Simulated(socket) => socket.write(Wait::Thread, slices),
                }
            }

            #[inline]
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
    )*};
}

stream!(TcpStream, &TcpStream, UnixStream, &UnixStream);
