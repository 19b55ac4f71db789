//! Sockets.

use std::fmt::Debug;
use std::io::ErrorKind::{
    self, AddrInUse, BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, WouldBlock,
};
use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::{Duration, Instant};

use jabiru_host::net::blocking::{self, TcpListener, TcpStream, UdpSocket};
use jabiru_host::{fs, net, process, runtime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::simulated;

const ANY_PORT: &str = "127.0.0.1:0";
const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(60);

macro_rules! on_both_hosts {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn real() {
                super::$name();
            }

            #[test]
            fn simulated() {
                super::simulated!();
                super::$name();
            }
        }
    )*};
}

on_both_hosts!(
    port_is_in_use_until_it_closes,
    both_ends_know_the_addresses,
    ipv6_listener_shows_ipv4_addresses_as_mapped,
    reads_wait_as_the_mode_says,
    half_closed_connection_carries_the_answer,
    close_with_unread_bytes_resets,
    writes_to_a_closed_peer_fail,
    full_pipe_blocks_and_loses_nothing,
    user_timeout_ends_a_connection_whose_peer_does_not_read,
    shutdown_wakes_a_reader,
    datagrams_keep_their_bounds,
    socket_moves_between_runtimes,
    unix_socket_follows_its_file_and_passes_another,
);

#[track_caller]
pub(super) fn kind<T: Debug>(result: io::Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

pub(super) fn read(mut tcp: &TcpStream) -> io::Result<String> {
    let mut buffer = [0; 64];
    let count = tcp.read(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..count]).into())
}

/// Writes until the kernel takes no more. Returns what it has taken.
pub(super) fn fill(mut tcp: &TcpStream) -> Vec<u8> {
    let pattern: Vec<u8> = (0..=250).cycle().take(100_003).collect();
    let mut written = Vec::new();
    tcp.set_write_timeout(Some(SHORT)).unwrap();
    loop {
        assert!(written.len() < 256 << 20, "the pipe has no limit");
        match tcp.write(&pattern) {
            Ok(count) => written.extend_from_slice(&pattern[..count]),
            Err(error) if error.kind() == WouldBlock => return written,
            Err(error) => panic!("{error}"),
        }
    }
}

fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (client, listener.accept().unwrap().0)
}

fn port_is_in_use_until_it_closes() {
    // no other test takes a port of this address
    let listener = TcpListener::bind("127.0.0.77:0").unwrap();
    let address = listener.local_addr().unwrap();
    let copy = listener.try_clone().unwrap();
    drop(listener);
    assert_eq!(kind(TcpListener::bind(address)), AddrInUse);
    assert_eq!(kind(TcpListener::bind(("0.0.0.0", address.port()))), AddrInUse);
    TcpListener::bind(("127.0.0.78", address.port())).unwrap();
    copy.set_nonblocking(true).unwrap();
    assert_eq!(kind(copy.accept()), WouldBlock);

    let never_accepted = TcpStream::connect(address).unwrap();
    drop(copy);
    assert_eq!(kind(read(&never_accepted)), ConnectionReset);
    assert_eq!(kind(TcpStream::connect(address)), ConnectionRefused);
    TcpListener::bind(address).unwrap();
}

fn both_ends_know_the_addresses() {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let address = listener.local_addr().unwrap();
    assert!(
        blocking::lookup_host(("localhost", address.port())).unwrap().any(|found| found == address)
    );
    assert_eq!(kind(blocking::lookup_host("localhost")), ErrorKind::InvalidInput);

    let source = IpAddr::from([127, 0, 0, 9]);
    let client = TcpStream::connect_from(source, address).unwrap();
    let (server, peer) = listener.accept().unwrap();
    assert_eq!(peer.ip(), source);
    assert_eq!([client.local_addr().unwrap(), server.peer_addr().unwrap()], [peer; 2]);
    assert_eq!([client.peer_addr().unwrap(), server.local_addr().unwrap()], [address; 2]);
}

fn ipv6_listener_shows_ipv4_addresses_as_mapped() {
    let listener = TcpListener::bind("[::]:0").unwrap();
    let client = TcpStream::connect(("127.0.0.1", listener.local_addr().unwrap().port())).unwrap();
    let (server, peer) = listener.accept().unwrap();
    for address in [peer, server.peer_addr().unwrap(), server.local_addr().unwrap()] {
        assert_eq!(address.ip().to_string(), "::ffff:127.0.0.1");
    }
    assert!(client.peer_addr().unwrap().is_ipv4());
}

fn reads_wait_as_the_mode_says() {
    let (mut client, server) = pair();
    let copy = server.try_clone().unwrap();
    copy.set_nonblocking(true).unwrap();
    assert_eq!(kind(read(&server)), WouldBlock);
    copy.set_nonblocking(false).unwrap();

    assert_eq!(kind(copy.set_read_timeout(Some(Duration::ZERO))), ErrorKind::InvalidInput);
    copy.set_read_timeout(Some(SHORT)).unwrap();
    let start = Instant::now();
    assert_eq!(kind(read(&server)), WouldBlock);
    // Linux counts in ticks
    assert!(start.elapsed() >= SHORT / 2);

    copy.set_read_timeout(Some(LONG)).unwrap();
    drop(copy);
    assert_eq!(server.read_timeout().unwrap(), Some(LONG));
    assert_eq!(client.write_vectored(&[IoSlice::new(b"ab"), IoSlice::new(b"c")]).unwrap(), 3);
    assert_eq!(server.peek(&mut [0; 2]).unwrap(), 2);
    assert_eq!(read(&server).unwrap(), "abc");
}

fn half_closed_connection_carries_the_answer() {
    let (mut client, mut server) = pair();
    client.write_all(b"question").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(kind(client.write(b"more")), BrokenPipe);
    assert_eq!(io::read_to_string(&server).unwrap(), "question");
    server.write_all(b"answer").unwrap();
    drop(server);
    assert_eq!(io::read_to_string(&client).unwrap(), "answer");
}

fn close_with_unread_bytes_resets() {
    let (mut client, mut server) = pair();
    client.write_all(b"unread").unwrap();
    server.peek(&mut [0]).unwrap();
    server.write_all(b"last").unwrap();
    drop(server);
    assert_eq!(read(&client).unwrap(), "last");
    assert_eq!(kind(read(&client)), ConnectionReset);
    assert_eq!(kind(client.peer_addr()), ErrorKind::NotConnected);
    assert_eq!(read(&client).unwrap(), "");
    assert_eq!(kind(client.write(b"more")), BrokenPipe);
}

fn writes_to_a_closed_peer_fail() {
    let (mut client, _) = pair();
    assert_eq!(read(&client).unwrap(), "");
    client.write_all(b"the kernel takes the first").unwrap();
    assert_eq!(kind(io::copy(&mut Read::take(io::repeat(0), 256 << 20), &mut client)), BrokenPipe);
}

fn full_pipe_blocks_and_loses_nothing() {
    let (client, mut server) = pair();
    let written = fill(&client);
    drop(client);
    let mut received = Vec::new();
    server.read_to_end(&mut received).unwrap();
    assert!(!received.is_empty() && received == written);
}

fn user_timeout_ends_a_connection_whose_peer_does_not_read() {
    if jabiru_host::is_portable() {
        return;
    }
    let (client, _server) = pair();
    client.set_nonblocking(true).unwrap();
    runtime::current_thread().build().unwrap().block_on(async {
        let mut client = net::TcpStream::from_std(client).unwrap();
        client.set_user_timeout(SHORT).unwrap();
        let written = tokio::time::timeout(LONG, client.write_all(&vec![0; 64 << 20])).await;
        assert_eq!(kind(written.unwrap()), ErrorKind::TimedOut);
    });
}

fn shutdown_wakes_a_reader() {
    let (client, server) = pair();
    thread::scope(|scope| {
        let reader = scope.spawn(|| read(&client).unwrap());
        server.set_read_timeout(Some(SHORT)).unwrap();
        assert_eq!(kind(read(&server)), WouldBlock);
        client.shutdown(Shutdown::Both).unwrap();
        assert_eq!(reader.join().unwrap(), "");
    });
}

fn datagrams_keep_their_bounds() {
    let receiver = UdpSocket::bind(ANY_PORT).unwrap();
    let address = receiver.local_addr().unwrap();
    assert_eq!(kind(UdpSocket::bind(address)), AddrInUse);
    let sender = UdpSocket::bind("0.0.0.0:0").unwrap();
    sender.connect(address).unwrap();
    let from = sender.local_addr().unwrap();
    assert_eq!(from.ip(), address.ip());
    assert_eq!(sender.send(&[0; 65_508]).unwrap_err().raw_os_error(), Some(libc::EMSGSIZE));
    sender.send(b"too long").unwrap();
    let mut buffer = [0; 3];
    assert_eq!(receiver.recv_from(&mut buffer).unwrap(), (3, from));

    UdpSocket::bind(ANY_PORT).unwrap().send_to(b"not from the peer", from).unwrap();
    sender.send(b"ab").unwrap();
    receiver.set_nonblocking(true).unwrap();
    runtime::current_thread().build().unwrap().block_on(async {
        let receiver = net::UdpSocket::from_std(receiver).unwrap();
        assert_eq!(receiver.recv_from(&mut buffer).await.unwrap(), (2, from));
        receiver.send_to(b"c", from).await.unwrap();
    });
    assert_eq!(sender.recv(&mut buffer).unwrap(), 1);
    assert_eq!(&buffer, b"cbo");
}

fn socket_moves_between_runtimes() {
    let first = runtime::current_thread().build().unwrap();
    let second = runtime::multi_thread().build().unwrap();
    let (mut client, server) = first.block_on(async {
        let listener = net::TcpListener::listen(SocketAddr::from(([127, 0, 0, 1], 0)), 1).unwrap();
        let client = net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0.into_std().unwrap())
    });
    assert_eq!(kind(read(&server)), WouldBlock);
    client.set_keepalive(net::Keepalive { time: LONG, interval: LONG, retries: Some(2) }).unwrap();
    client.set_user_timeout(LONG).unwrap();
    client.set_unsent_bytes_max(128 << 10).unwrap();
    let received = second.spawn(async {
        let mut server = net::TcpStream::from_std(server)?;
        server.peek(&mut [0]).await?;
        server.read_to_end(&mut Vec::new()).await
    });
    first.block_on(async {
        client.write_all(&vec![7; 8 << 20]).await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(received.await.unwrap().unwrap(), 8 << 20);
    });
}

fn unix_socket_follows_its_file_and_passes_another() {
    let folder = process::temp_dir().join(format!("jabiru-sockets-{:x}", rand::random::<u64>()));
    fs::create_dir_all(&folder).unwrap();
    let [first_path, path, passed] = ["new", "socket", "passed"].map(|name| folder.join(name));
    fs::write(&passed, "content").unwrap();
    runtime::current_thread().build().unwrap().block_on(async {
        let listener = net::UnixListener::listen(&first_path, 0o600, 4).unwrap();
        fs::rename(&first_path, &path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(kind(net::UnixListener::listen(&path, 0o600, 4)), AddrInUse);
        assert_eq!(kind(net::UnixStream::connect(&first_path).await), NotFound);
        assert_eq!(kind(net::UnixStream::connect(&passed).await), ConnectionRefused);

        let mut client = blocking::UnixStream::connect(&path).unwrap();
        assert_eq!(client.send_with_file(b"line", &fs::File::open(&passed).unwrap()).unwrap(), 4);
        let mut server = listener.accept().await.unwrap();
        assert_eq!(server.peer_process(), Some(process::id() as i32));
        let (count, file) = server.receive_with_file(&mut [0; 8]).await.unwrap();
        assert_eq!(count, 4);
        assert_eq!(io::read_to_string(file.unwrap()).unwrap(), "content");
        server.write_all(b"answer").await.unwrap();
        drop(server);
        assert_eq!(io::read_to_string(&mut client).unwrap(), "answer");
        assert_eq!(kind(client.write(b"more")), BrokenPipe);
    });
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn unix_datagram_reaches_a_path_and_an_abstract_name_on_the_real_host() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let receiver = UnixDatagram::bind(&path).unwrap();
    blocking::send_unix_datagram(path.as_ref(), b"READY=1").unwrap();
    let mut received = [0; 8];
    receiver.recv(&mut received).unwrap();
    assert_eq!(&received, b"READY=1\0");

    let name = format!("jabiru-test-{}", process::id());
    let receiver =
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let sent = blocking::send_unix_datagram(format!("@{name}").as_ref(), b"READY=2");
    if jabiru_host::is_portable() {
        return assert_eq!(kind(sent), ErrorKind::Unsupported);
    }
    assert_eq!(sent.unwrap(), receiver.recv(&mut received).unwrap());
    assert_eq!(&received, b"READY=2\0");
}

#[test]
fn contract_holds_with_the_portable_calls() {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["contract::net::", "--skip", "simulated", "--skip", "portable"])
        .env("JABIRU_PORTABLE", "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("::real ... ok"), "{text}");
}
