//! The forms in which the address of a socket can be given.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A host's name or address, and a port.
pub trait Endpoint: std::net::ToSocketAddrs + tokio::net::ToSocketAddrs {
    /// `HOST:PORT`, for the simulated network. An IPv6 address may lack its brackets.
    fn to_text(&self) -> String;
}

macro_rules! endpoints {
    ($($type:ty),* => |$value:pat_param| $text:expr) => {$(
        impl Endpoint for $type {
            fn to_text(&self) -> String {
                let $value = self;
                $text
            }
        }
    )*};
}

endpoints!(SocketAddr, str, String => |whole| whole.to_string());
endpoints!(
    (IpAddr, u16), (Ipv4Addr, u16), (Ipv6Addr, u16), (&str, u16), (String, u16)
    => |(host, port)| format!("{host}:{port}")
);

impl<T: Endpoint + ?Sized> Endpoint for &T {
    fn to_text(&self) -> String {
        T::to_text(self)
    }
}
