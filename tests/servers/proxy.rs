//! A TCP proxy between two servers whose connections a test can break.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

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
    is_deaf: Arc<AtomicBool>,
}

impl Proxy {
    /// Forwards connections to a port of this machine.
    pub fn to(port: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let begin = listener.local_addr().expect("bound").port();
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            while let Ok((near, _)) = listener.accept() {
                let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                shared.connections.fetch_add(1, Ordering::SeqCst);
                let handles = || [&near, &far].map(|end| end.try_clone().expect("a handle"));
                let (ends, [one, other]) = (handles(), handles());
                let is_deaf = Arc::<AtomicBool>::default();
                let connection = Connection { ends, is_deaf: Arc::clone(&is_deaf) };
                shared.open.lock().expect("no panic").push(connection);
                thread::spawn(move || copy(near, far, || true));
                thread::spawn(move || copy(other, one, || !is_deaf.load(Ordering::SeqCst)));
            }
        });
        Proxy { port: begin, state }
    }

    /// Discards responses on the current connections. Neither end is told.
    pub fn deafen(&self) {
        for connection in &*self.state.open.lock().expect("no panic") {
            connection.is_deaf.store(true, Ordering::SeqCst);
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

fn copy(mut from: TcpStream, mut to: TcpStream, passes: impl Fn() -> bool) {
    let mut bytes = [0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        if passes() && to.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
