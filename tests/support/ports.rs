//! Ports that no other test uses.

use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use jabiru_host::net::blocking::{TcpListener, UdpSocket};

const FIRST_PORT: u16 = 10_000;

/// The ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub mesh: u16,
    pub plain: u16,
    pub direct: u16,
    pub http: u16,
    pub component: u16,
    pub web: u16,
}

/// Returns a free port. It stays free while the node that uses it is down: it is below the ports
/// that the kernel assigns to outgoing connections, and other test processes do not use it.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    static NEXT_SIMULATED: AtomicU16 = AtomicU16::new(FIRST_PORT);
    if jabiru_simulator::is_active() {
        return NEXT_SIMULATED.fetch_add(1, Ordering::Relaxed);
    }
    let mut reserved = RESERVED.lock().expect("no panic");
    loop {
        match reserved.next() {
            None => *reserved = reserve_ports(),
            Some(port) if is_free(port) => return port,
            Some(_) => {}
        }
    }
}

/// The resolvers of other tests' nodes choose their UDP ports from the whole range.
fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok()
}

/// Reserves 100 ports until this process ends. The kernel gives the name of an abstract socket to
/// one process at a time.
fn reserve_ports() -> Range<u16> {
    let begin = std::process::id() as u16 % 220;
    let mut ranges = (begin..220).chain(0..begin).map(|number| FIRST_PORT + 100 * number);
    let reserved = ranges.find(|first| {
        let name = SocketAddr::from_abstract_name(format!("jabiru-tests-{first}")).expect("a name");
        UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
    });
    let first = reserved.expect("a free port range");
    first..first + 100
}

/// Ports that are free now.
pub fn ports() -> Ports {
    Ports {
        mesh: free_port(),
        plain: free_port(),
        direct: free_port(),
        http: free_port(),
        component: free_port(),
        web: free_port(),
    }
}
