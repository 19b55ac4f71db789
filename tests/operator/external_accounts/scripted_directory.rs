//! A directory that gives the result codes that a test asks for. It knows Romeo and Juliet.

use std::io::{Read, Write};
use std::sync::{Arc, Mutex};

use jabiru_host::net::blocking::{TcpListener, TcpStream};

/// How the directory answers the next requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Script {
    /// The result code of the bind of an account.
    pub(crate) bind: u8,
    /// The result code of a bind with the password `searches`.
    pub(crate) service_bind: u8,
    /// The result code of a search.
    pub(crate) search: u8,
    /// The number of entries that a search finds.
    pub(crate) entries: usize,
}

pub(crate) struct ScriptedDirectory {
    pub(crate) port: u16,
    script: Arc<Mutex<Script>>,
}

impl Default for Script {
    fn default() -> Self {
        Self { bind: 0, service_bind: 0, search: 0, entries: 1 }
    }
}

impl ScriptedDirectory {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let script = Arc::<Mutex<Script>>::default();
        let shared = Arc::clone(&script);
        std::thread::spawn(move || {
            for tcp in listener.incoming().map_while(Result::ok) {
                let script = Arc::clone(&shared);
                std::thread::spawn(move || while serve(&tcp, &script).is_some() {});
            }
        });
        Self { port, script }
    }

    pub(crate) fn set(&self, script: Script) {
        *self.script.lock().expect("no panic") = script;
    }
}

/// Reads the tag and the content of one value in BER.
fn read_value(mut from: impl Read) -> Option<(u8, Vec<u8>)> {
    let mut take = |count: usize| {
        let mut bytes = vec![0; count];
        from.read_exact(&mut bytes).ok().map(|()| bytes)
    };
    let head = take(2)?;
    let length = match usize::from(head[1]) {
        short @ ..128 => short,
        long => take(long - 128)?.iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte)),
    };
    Some((head[0], take(length)?))
}

fn value(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    assert!(content.len() < 128, "only the short form of lengths is written");
    [&[tag, content.len() as u8][..], &content].concat()
}

/// Answers one request (RFC 4511 §4.2, §4.5).
fn serve(mut tcp: &TcpStream, script: &Mutex<Script>) -> Option<()> {
    let (_, message) = read_value(tcp)?;
    let mut message = &message[..];
    let id = value(2, &[&read_value(&mut message)?.1]);
    let (operation, request) = read_value(&mut message)?;
    let script = *script.lock().expect("no panic");
    let result = |tag, code| value(0x30, &[&id, &value(tag, &[&[10, 1, code, 4, 0, 4, 0]])]);
    let answer = match operation {
        0x60 => result(
            0x61,
            if request.ends_with(b"searches") { script.service_bind } else { script.bind },
        ),
        0x63 => {
            let names = value(0x31, &[&value(4, &[b"romeo"]), &value(4, &[b"juliet"])]);
            let attributes = value(0x30, &[&value(0x30, &[&value(4, &[b"uid"]), &names])]);
            let entry = value(0x30, &[&id, &value(0x64, &[&value(4, &[b"cn=x"]), &attributes])]);
            [entry.repeat(script.entries), result(0x65, script.search)].concat()
        }
        _ => return None,
    };
    tcp.write_all(&answer).ok()
}
