//! Calls on real sockets that Tokio and the standard library lack, with fallbacks for those that
//! only Linux has.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net as unix;
use std::path::Path;
use std::time::Duration;

use rustix::cmsg_space;
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::Keepalive;
use crate::is_portable;

pub(super) fn listen(address: SocketAddr, backlog: i32) -> io::Result<TcpListener> {
    let is_dual_stack = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))
    {
        Err(error) if is_dual_stack && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into(), backlog);
        }
        socket => socket?,
    };
    if is_dual_stack {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    TcpListener::from_std(socket.into())
}

pub(super) fn listen_unix(path: &Path, mode: u32, backlog: i32) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(backlog)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(socket.into())
}

pub(super) fn set_keepalive(tcp: &TcpStream, keepalive: Keepalive) -> io::Result<()> {
    let mut option =
        TcpKeepalive::new().with_time(keepalive.time).with_interval(keepalive.interval);
    if let Some(retries) = keepalive.retries {
        option = option.with_retries(retries);
    }
    SockRef::from(tcp).set_tcp_keepalive(&option)
}

pub(super) fn set_reset_on_close(tcp: &TcpStream, is_on: bool) -> io::Result<()> {
    SockRef::from(tcp).set_linger(is_on.then_some(Duration::ZERO))
}

#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
pub(super) fn set_user_timeout(tcp: &TcpStream, timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return SockRef::from(tcp).set_tcp_user_timeout(Some(timeout));
    }
    Ok(())
}

pub(super) fn set_unsent_bytes_max(tcp: &TcpStream, bytes: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return SockRef::from(tcp).set_tcp_notsent_lowat(bytes);
    }
    SockRef::from(tcp).set_send_buffer_size(bytes as usize)
}

pub(super) fn send_with_file(
    stream: impl AsFd,
    bytes: &[u8],
    file: BorrowedFd<'_>,
) -> io::Result<usize> {
    let files = [file];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&files));
    Ok(sendmsg(stream, &[IoSlice::new(bytes)], &mut ancillary, SendFlags::empty())?)
}

pub(super) fn receive_with_file(
    stream: &UnixStream,
    buffer: &mut [u8],
) -> io::Result<(usize, Option<OwnedFd>)> {
    let flags = RecvFlags::empty();
    #[cfg(target_os = "linux")]
    let flags = if is_portable() { flags } else { RecvFlags::CMSG_CLOEXEC };
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let count = recvmsg(stream, &mut [IoSliceMut::new(buffer)], &mut ancillary, flags)?.bytes;
    let file = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    if is_portable()
        && let Some(file) = &file
    {
        fcntl_setfd(file, FdFlags::CLOEXEC)?;
    }
    Ok((count, file))
}

pub(super) fn send_unix_datagram(name: &OsStr, bytes: &[u8]) -> io::Result<usize> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) if !is_portable() => {
            use std::os::linux::net::SocketAddrExt;
            unix::SocketAddr::from_abstract_name(name)?
        }
        Some(_) => return Err(io::ErrorKind::Unsupported.into()),
        None => unix::SocketAddr::from_pathname(name)?,
    };
    unix::UnixDatagram::unbound()?.send_to_addr(bytes, &address)
}
