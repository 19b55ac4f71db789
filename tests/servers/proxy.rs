//! A TCP proxy between two servers whose connections a test can break.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use jabiru_host::net::blocking::{TcpListener, TcpStream};

/// The proxy. Its threads end with their connections, or with the process.
pub struct Proxy {
    /// The port on which it listens.
    pub port: u16,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    connections: AtomicUsize,
    open: Mutex<Vec<Connection>>,
}

/// One connection through the proxy.
struct Connection {
    ends: [TcpStream; 2],
    /// Whether this connection discards responses. A later connection is not affected.
    drops_responses: Arc<AtomicBool>,
}

impl Proxy {
    /// Forwards connections to a port of this machine.
    pub fn to(port: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let own_port = listener.local_addr().expect("bound").port();
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept() {
                let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                shared.connections.fetch_add(1, Ordering::SeqCst);
                let handles = || [&client, &server].map(|end| end.try_clone().expect("a handle"));
                let (ends, [one, other]) = (handles(), handles());
                let drops_responses = Arc::<AtomicBool>::default();
                let connection = Connection { ends, drops_responses: Arc::clone(&drops_responses) };
                shared.open.lock().expect("no panic").push(connection);
                thread::spawn(move || copy(client, server, || true));
                thread::spawn(move || copy(other, one, || !drops_responses.load(Ordering::SeqCst)));
            }
        });
        Proxy { port: own_port, state }
    }

    /// Discards responses on the current connections. The connections stay open.
    pub fn drop_responses(&self) {
        for connection in &*self.state.open.lock().expect("no panic") {
            connection.drops_responses.store(true, Ordering::SeqCst);
        }
    }

    /// Closes all present connections. New ones work.
    pub fn cut(&self) {
        let open = std::mem::take(&mut *self.state.open.lock().expect("no panic"));
        for end in open.iter().flat_map(|connection| &connection.ends) {
            let _ = end.shutdown(Shutdown::Both);
        }
    }

    /// Number of connections so far.
    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream, should_forward: impl Fn() -> bool) {
    let mut bytes = [0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        if should_forward() && to.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
