//! What a simulated network implements.

use std::any::Any;
use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::path::Path;
use std::task::Waker;
use std::time::Duration;

use super::Keepalive;
use crate::fs::File;

/// Opens sockets for the calling process. An endpoint is `HOST:PORT`.
pub trait Network: Sync {
    /// The addresses of an endpoint.
    fn resolve(&self, endpoint: &str) -> io::Result<Vec<SocketAddr>>;
    /// Begins a TCP connection: see [`Socket::finish_connect`].
    fn connect(&self, source: Option<IpAddr>, endpoint: &str) -> io::Result<Handle>;
    /// Listens for TCP connections.
    fn listen(&self, endpoint: &str) -> io::Result<Handle>;
    /// Opens a UDP socket.
    fn bind_udp(&self, endpoint: &str) -> io::Result<Handle>;
    /// Connects to a Unix socket.
    fn connect_unix(&self, path: &Path) -> io::Result<Handle>;
    /// Listens on a Unix socket, whose file gets these permissions.
    fn listen_unix(&self, path: &Path, mode: u32) -> io::Result<Handle>;
    /// Keeps a value that cannot be encoded. Returns bytes to send in its place.
    fn deposit(&self, value: Box<dyn Any + Send>) -> Vec<u8>;
    /// Hands out the value for which these bytes stand, once.
    fn claim(&self, bytes: &[u8]) -> Option<Box<dyn Any + Send>>;
}

/// What a call does if the socket is not ready.
#[derive(Debug, Clone, Copy)]
pub enum Wait<'a> {
    /// It blocks the thread, as far as the socket's mode and timeouts allow.
    Thread,
    /// It fails with `WouldBlock`, and the task is woken when it is worth another try.
    Task(&'a Waker),
}

/// A descriptor of a socket of any kind. The socket closes when its last descriptor is dropped.
#[allow(missing_docs, reason = "each method is described at the socket that calls it")]
pub trait Socket: Debug + Send + Sync + std::panic::RefUnwindSafe + std::panic::UnwindSafe {
    fn finish_connect(&self, wait: Wait<'_>, timeout: Option<Duration>) -> io::Result<()>;
    fn accept(&self, wait: Wait<'_>) -> io::Result<(Handle, SocketAddr)>;
    fn read(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<usize>;
    fn peek(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<usize>;
    fn write(&self, wait: Wait<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize>;
    fn shutdown(&self, how: Shutdown) -> io::Result<()>;
    fn send_with_file(&self, bytes: &[u8], file: &File) -> io::Result<usize>;
    fn take_file(&self) -> Option<File>;

    fn set_peer(&self, endpoint: &str) -> io::Result<()>;
    fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize>;
    fn recv_from(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    fn try_clone(&self) -> io::Result<Handle>;
    fn local_addr(&self) -> io::Result<SocketAddr>;
    fn peer_addr(&self) -> io::Result<SocketAddr>;
    fn peer_process(&self) -> Option<i32>;
    fn read_timeout(&self) -> io::Result<Option<Duration>>;
    fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()>;
    fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()>;
    fn set_nonblocking(&self, is_on: bool) -> io::Result<()>;
    fn set_nodelay(&self, is_on: bool) -> io::Result<()>;
    fn set_keepalive(&self, keepalive: Keepalive) -> io::Result<()>;
    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()>;
    fn set_unsent_bytes_max(&self, bytes: u32) -> io::Result<()>;
    fn set_recv_buffer_size(&self, bytes: usize) -> io::Result<()>;
}

/// A simulated socket.
#[cfg(feature = "simulated")]
pub type Handle = Box<dyn Socket>;

/// A simulated socket, of which this build has none.
#[cfg(not(feature = "simulated"))]
#[derive(Debug)]
pub struct Handle(std::convert::Infallible);

#[cfg(not(feature = "simulated"))]
impl std::ops::Deref for Handle {
    type Target = dyn Socket;

    #[inline(always)]
    fn deref(&self) -> &Self::Target {
        match self.0 {}
    }
}

#[cfg(feature = "simulated")]
static NETWORK: std::sync::OnceLock<&'static dyn Network> = std::sync::OnceLock::new();

/// Makes all sockets that are opened afterwards simulated ones.
#[cfg(feature = "simulated")]
pub fn install(network: &'static dyn Network) {
    NETWORK.get_or_init(|| network);
}

/// The simulated network, if one is installed.
#[inline(always)]
pub fn network() -> Option<&'static dyn Network> {
    #[cfg(feature = "simulated")]
    if let Some(network) = NETWORK.get() {
        return Some(*network);
    }
    None
}
