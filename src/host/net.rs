//! Sockets. The types here are like Tokio's, those in [`blocking`] like the standard library's.

/// Defines a socket that is either the system's or a simulated one.
macro_rules! socket {
    ($(#[$doc:meta])* $name:ident($real:ty)) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $name(pub(super) super::Inner<$real>);

        impl From<$real> for $name {
            #[inline]
            fn from(real: $real) -> Self {
                Self(Real(real))
            }
        }
    };
}

/// Defines methods that the real and the simulated socket have under the same name.
macro_rules! forward {
    ($($(#[$doc:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        $(#[$doc])*
        #[inline]
        pub fn $name(&self, $($argument: $type),*) -> io::Result<$output> {
            match &self.0 {
                Real(real) => real.$name($($argument),*),
                Simulated(socket) => socket.$name($($argument),*),
            }
        }
    )*};
}

mod asynchronous;
pub mod blocking;
mod endpoint;
pub mod simulated;
mod system;

use std::time::Duration;

pub use asynchronous::{TcpListener, TcpStream, UdpSocket, UnixListener, UnixStream, lookup_host};
pub use endpoint::Endpoint;

/// Without the feature `simulated`, the second variant has no values, and this is a plain `T`.
#[derive(Debug)]
enum Inner<T> {
    Real(T),
    Simulated(simulated::Handle),
}

/// How the kernel probes whether the peer of an idle connection still exists.
#[derive(Debug, Clone, Copy)]
pub struct Keepalive {
    /// Time without data before the first probe.
    pub time: Duration,
    /// Pause between two probes.
    pub interval: Duration,
    /// Unanswered probes after which the connection ends. `None` is the system's default.
    pub retries: Option<u32>,
}
