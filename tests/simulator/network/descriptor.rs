//! The system calls on sockets, which `jabiru_host::net` makes.

use std::any::Any;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use jabiru_host::fs::{self, File};
use jabiru_host::net::Keepalive;
use jabiru_host::net::simulated::{Handle, Network, Socket, Wait};

use super::connection::{CLIENT, Connection, End, SERVER, Side};
use super::kernel::{Id, Kernel, fail, kernel};
use super::ports::{Port, Protocol, host_for};
use super::routes::{LOCALHOST, Route, Routes, source_address};
use super::waiters::{Waiters, Wakes};
use crate::{Process, after, now};

/// Linux's `tcp_keepalive_probes`.
const KEEPALIVE_RETRIES: u32 = 9;

pub(super) struct SimulatedNetwork;

fn first_address(endpoint: &str) -> io::Result<SocketAddr> {
    Ok(SimulatedNetwork.resolve(endpoint)?[0])
}

fn bind(protocol: Protocol, address: SocketAddr) -> io::Result<Handle> {
    let port = Port::new(protocol, address)?;
    let id = kernel(Kernel::new_id);
    kernel(|kernel| kernel.ports.bind(id, port))?;
    Ok(open(id, None))
}

/// A Unix socket is an empty file. It is known by its inode, so it can be renamed.
fn unix_protocol(path: &Path) -> io::Result<Protocol> {
    Ok(Protocol::Unix { inode: fs::metadata(path)?.ino() })
}

impl Network for SimulatedNetwork {
    fn resolve(&self, endpoint: &str) -> io::Result<Vec<SocketAddr>> {
        let invalid = |text| io::Error::new(ErrorKind::InvalidInput, text);
        let (host, port) =
            endpoint.rsplit_once(':').ok_or_else(|| invalid("invalid socket address"))?;
        let port = port.parse().map_err(|_| invalid("invalid port value"))?;
        let ips = match host.trim_matches(['[', ']']).parse() {
            Ok(ip) => vec![ip],
            Err(_) => kernel(|kernel| kernel.names.get(host).cloned().unwrap_or_default()),
        };
        if ips.is_empty() {
            return Err(io::Error::other("failed to lookup address information: no such name"));
        }
        Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }

    fn connect(&self, source: Option<IpAddr>, endpoint: &str) -> io::Result<Handle> {
        let to = first_address(endpoint)?;
        let process = Process::current();
        let source = source.unwrap_or_else(|| source_address(process.address(), to.ip()));
        let route = Route::towards(host_for(process, source)?, to.ip());
        kernel(|kernel| {
            let id = kernel.new_id();
            let from = SocketAddr::new(source, kernel.ports.ephemeral());
            kernel.connections.insert(id, Connection::tcp(id, from, to, route, &kernel.routes));
            Ok(open(id, Some(CLIENT)) as Handle)
        })
    }

    fn listen(&self, endpoint: &str) -> io::Result<Handle> {
        bind(Protocol::Tcp, first_address(endpoint)?)
    }

    fn bind_udp(&self, endpoint: &str) -> io::Result<Handle> {
        bind(Protocol::Udp, first_address(endpoint)?)
    }

    fn connect_unix(&self, path: &Path) -> io::Result<Handle> {
        let protocol = unix_protocol(path)?;
        kernel(|kernel| {
            let id = kernel.new_id();
            let listener = kernel.ports.bound.values_mut().find(|port| port.protocol == protocol);
            let Some(listener) = listener else { return fail(libc::ECONNREFUSED) };
            kernel.connections.insert(id, Connection::unix(id, listener, &mut kernel.wakes));
            Ok(open(id, Some(CLIENT)) as Handle)
        })
    }

    fn listen_unix(&self, path: &Path, mode: u32) -> io::Result<Handle> {
        if fs::exists(path) {
            return fail(libc::EADDRINUSE);
        }
        File::create(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        bind(unix_protocol(path)?, SocketAddr::new(LOCALHOST, 0))
    }

    fn deposit(&self, value: Box<dyn Any + Send>) -> Vec<u8> {
        kernel(|kernel| kernel.deposit(value)).to_le_bytes().to_vec()
    }

    fn claim(&self, bytes: &[u8]) -> Option<Box<dyn Any + Send>> {
        let id = Id::from_le_bytes(bytes.try_into().ok()?);
        kernel(|kernel| kernel.deposits.remove(&id)).map(|(_, value)| value)
    }
}

/// What all descriptors of a socket share.
#[derive(Debug)]
struct OpenSocket {
    id: Id,
    /// `None` for a port.
    side: Option<Side>,
    mode: Mutex<Mode>,
}

#[derive(Debug, Default)]
struct Mode {
    is_nonblocking: bool,
    read_timeout: Option<Duration>,
    write_timeout: Option<Duration>,
}

impl Drop for OpenSocket {
    fn drop(&mut self) {
        kernel(|kernel| match self.side {
            Some(side) => kernel.close_end(self.id, side, false),
            None => kernel.close_port(self.id),
        });
    }
}

#[derive(Debug)]
struct Descriptor(Arc<OpenSocket>);

fn open(id: Id, side: Option<Side>) -> Box<Descriptor> {
    Box::new(Descriptor(Arc::new(OpenSocket { id, side, mode: Mutex::default() })))
}

fn would_block<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn checked(timeout: Option<Duration>) -> io::Result<Option<Duration>> {
    if timeout == Some(Duration::ZERO) { fail(libc::EINVAL) } else { Ok(timeout) }
}

impl Descriptor {
    fn mode(&self) -> MutexGuard<'_, Mode> {
        self.0.mode.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn port<T>(&self, work: impl FnOnce(&mut Port) -> io::Result<T>) -> io::Result<T> {
        kernel(|kernel| work(kernel.port(self.0.id)?))
    }

    fn connection<T>(
        &self,
        work: impl FnOnce(&mut Connection, Side, &Routes, &mut Wakes) -> io::Result<T>,
    ) -> io::Result<T> {
        kernel(|kernel| match (kernel.connections.get_mut(&self.0.id), self.0.side) {
            (Some(connection), Some(side)) => {
                work(connection, side, &kernel.routes, &mut kernel.wakes)
            }
            _ => fail(libc::EBADF),
        })
    }

    fn end<T>(&self, work: impl FnOnce(&mut End) -> T) -> io::Result<T> {
        self.connection(|connection, side, _, _| Ok(work(&mut connection.ends[side])))
    }

    fn other_end<T>(&self, work: impl FnOnce(&mut End) -> T) -> io::Result<T> {
        self.connection(|connection, side, _, _| Ok(work(&mut connection.ends[1 - side])))
    }

    fn other_address(&self) -> io::Result<SocketAddr> {
        let address = self.other_end(|end| end.address)?;
        self.end(|end| end.in_own_family(address))
    }

    /// Makes a call that may find the socket not ready. No other thread runs between the call and
    /// the registration, so no wake is missed.
    fn when_ready<T>(
        &self,
        wait: Wait<'_>,
        timeout: Option<Duration>,
        waiters: fn(&mut End) -> &mut Waiters,
        mut call: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let start = now();
        let is_thread = matches!(wait, Wait::Thread);
        loop {
            let result = call();
            let left = timeout.map(|timeout| timeout.saturating_sub(now() - start));
            let gives_up = || self.mode().is_nonblocking || left == Some(Duration::ZERO);
            if !would_block(&result) || (is_thread && gives_up()) {
                return result;
            }
            match self.0.side {
                Some(_) => self.end(|end| waiters(end).add(wait))?,
                None => self.port(|port| Ok(port.readers.add(wait)))?,
            };
            match left {
                _ if !is_thread => return result,
                Some(left) => thread::park_timeout(left),
                None => thread::park(),
            }
        }
    }

    fn when_readable<T>(
        &self,
        wait: Wait<'_>,
        call: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        self.when_ready(wait, self.read_timeout()?, |end| &mut end.readers, call)
    }
}

impl Socket for Descriptor {
    fn finish_connect(&self, wait: Wait<'_>, timeout: Option<Duration>) -> io::Result<()> {
        let result = self.when_ready(
            wait,
            timeout,
            |end| &mut end.writers,
            || self.end(End::finish_connect)?,
        );
        if timeout.is_some() && would_block(&result) { fail(libc::ETIMEDOUT) } else { result }
    }

    fn accept(&self, wait: Wait<'_>) -> io::Result<(Handle, SocketAddr)> {
        let next = |port: &mut Port| port.backlog.pop_front().map_or(fail(libc::EAGAIN), Ok);
        let socket = open(self.when_readable(wait, || self.port(next))?, Some(SERVER));
        let peer = socket.other_address()?;
        Ok((socket, peer))
    }

    fn read(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<usize> {
        self.when_readable(wait, || {
            self.connection(|connection, side, _, _| connection.read(side, buffer))
        })
    }

    fn peek(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<usize> {
        self.when_readable(wait, || self.end(|end| end.peek(buffer))?)
    }

    fn write(&self, wait: Wait<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let timeout = self.mode().write_timeout;
        let write = || {
            self.connection(|connection, side, routes, _| connection.write(side, slices, routes))
        };
        self.when_ready(wait, timeout, |end| &mut end.writers, write)
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.connection(|connection, side, routes, wakes| {
            connection.shutdown(side, how, routes, wakes)
        })
    }

    fn send_with_file(&self, bytes: &[u8], file: &File) -> io::Result<usize> {
        let file = file.try_clone()?;
        self.other_end(|end| end.received_file.replace(file))?;
        self.write(Wait::Thread, &[IoSlice::new(bytes)])
    }

    fn take_file(&self) -> Option<File> {
        // the copy belongs to the receiving process
        self.end(|end| end.received_file.take()).ok()??.try_clone().ok()
    }

    fn set_peer(&self, endpoint: &str) -> io::Result<()> {
        let peer = first_address(endpoint)?;
        self.port(|port| {
            port.peer = Some(peer);
            if port.address.ip().is_unspecified() {
                port.address.set_ip(source_address(port.host, peer.ip()));
            }
            Ok(())
        })
    }

    fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        kernel(|kernel| kernel.send_datagram(self.0.id, bytes, to))?;
        Ok(bytes.len())
    }

    fn recv_from(&self, wait: Wait<'_>, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let next = |port: &mut Port| port.datagrams.pop_front().map_or(fail(libc::EAGAIN), Ok);
        let (bytes, from) = self.when_readable(wait, || self.port(next))?;
        let count = bytes.len().min(buffer.len());
        buffer[..count].copy_from_slice(&bytes[..count]);
        Ok((count, from))
    }

    fn try_clone(&self) -> io::Result<Handle> {
        Ok(Box::new(Descriptor(Arc::clone(&self.0))))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self.0.side {
            Some(_) => self.end(|end| end.in_own_family(end.address)),
            None => self.port(|port| Ok(port.address)),
        }
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self.0.side {
            Some(_) if self.end(|end| end.is_connected())? => self.other_address(),
            Some(_) => fail(libc::ENOTCONN),
            None => self.port(|port| port.peer.map_or(fail(libc::ENOTCONN), Ok)),
        }
    }

    fn peer_process(&self) -> Option<i32> {
        self.other_end(|end| end.owner).ok()??.id().try_into().ok()
    }

    fn read_timeout(&self) -> io::Result<Option<Duration>> {
        Ok(self.mode().read_timeout)
    }

    fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.mode().read_timeout = checked(timeout)?;
        Ok(())
    }

    fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.mode().write_timeout = checked(timeout)?;
        Ok(())
    }

    fn set_nonblocking(&self, is_on: bool) -> io::Result<()> {
        self.mode().is_nonblocking = is_on;
        Ok(())
    }

    /// Writes are never held back to be merged.
    fn set_nodelay(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn set_keepalive(&self, keepalive: Keepalive) -> io::Result<()> {
        let socket = Arc::downgrade(&self.0);
        let time_max = keepalive.interval * keepalive.retries.unwrap_or(KEEPALIVE_RETRIES);
        after(keepalive.time, move || {
            let Some(socket) = socket.upgrade().map(Descriptor) else { return };
            let _ = socket.connection(|connection, side, routes, _| {
                connection.probe(side, time_max, routes);
                socket.set_keepalive(keepalive)
            });
        });
        Ok(())
    }

    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.end(|end| end.user_timeout = Some(timeout))
    }

    fn set_unsent_bytes_max(&self, bytes: u32) -> io::Result<()> {
        self.end(|end| end.outgoing_bytes_max = bytes as usize)
    }

    fn set_recv_buffer_size(&self, bytes: usize) -> io::Result<()> {
        self.end(|end| end.received_bytes_max = bytes)
    }
}
