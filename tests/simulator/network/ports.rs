//! Bound sockets: listeners and UDP sockets.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::kernel::{Id, fail};
use super::waiters::Waiters;
use crate::Process;

/// Linux's `ip_local_port_range`.
const EPHEMERAL: Range<u16> = 32_768..61_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp,
    Udp,
    Unix { inode: u64 },
}

pub(super) struct Port {
    pub(super) protocol: Protocol,
    pub(super) owner: Process,
    pub(super) host: IpAddr,
    pub(super) address: SocketAddr,
    /// The only peer of a connected UDP socket.
    pub(super) peer: Option<SocketAddr>,
    /// Connections that wait to be accepted.
    pub(super) backlog: VecDeque<Id>,
    pub(super) datagrams: VecDeque<(Vec<u8>, SocketAddr)>,
    pub(super) readers: Waiters,
}

impl Port {
    /// A socket of the calling process.
    pub(super) fn new(protocol: Protocol, address: SocketAddr) -> io::Result<Port> {
        let owner = Process::current();
        Ok(Port {
            protocol,
            owner,
            host: host_for(owner, address.ip())?,
            address,
            peer: None,
            backlog: VecDeque::new(),
            datagrams: VecDeque::new(),
            readers: Waiters::default(),
        })
    }

    fn overlaps(&self, protocol: Protocol, host: IpAddr, address: SocketAddr) -> bool {
        let covers = |wide: IpAddr, ip: IpAddr| {
            wide == ip || (wide.is_unspecified() && (wide.is_ipv6() || ip.is_ipv4()))
        };
        self.address.port() == address.port()
            && self.protocol == protocol
            && (self.host == host || (self.host.is_loopback() && host.is_loopback()))
            && (covers(self.address.ip(), address.ip()) || covers(address.ip(), self.address.ip()))
    }
}

/// The host of a socket that `process` binds to `ip`. The test may stand in for any host.
pub(super) fn host_for(process: Process, ip: IpAddr) -> io::Result<IpAddr> {
    if ip.is_unspecified() || ip.is_loopback() {
        Ok(process.address())
    } else if ip == process.address() || process == Process::TEST {
        Ok(ip)
    } else {
        fail(libc::EADDRNOTAVAIL)
    }
}

#[derive(Default)]
pub(super) struct Ports {
    pub(super) bound: BTreeMap<Id, Port>,
    ephemeral_offset: u16,
}

impl Ports {
    pub(super) fn bind(&mut self, id: Id, mut port: Port) -> io::Result<()> {
        if port.address.port() == 0 {
            port.address.set_port(self.ephemeral());
        }
        if self.find(port.protocol, port.host, port.address).is_some() {
            return fail(libc::EADDRINUSE);
        }
        self.bound.insert(id, port);
        Ok(())
    }

    /// The socket that gets what arrives for `address` at `host`.
    pub(super) fn find(
        &mut self,
        protocol: Protocol,
        host: IpAddr,
        address: SocketAddr,
    ) -> Option<&mut Port> {
        self.bound.values_mut().find(|port| port.overlaps(protocol, host, address))
    }

    /// A number to which no socket is bound.
    pub(super) fn ephemeral(&mut self) -> u16 {
        loop {
            self.ephemeral_offset = (self.ephemeral_offset + 1) % (EPHEMERAL.end - EPHEMERAL.start);
            let number = EPHEMERAL.start + self.ephemeral_offset;
            if self.bound.values().all(|port| port.address.port() != number) {
                return number;
            }
        }
    }
}
