//! A server that accepts a connection of the tested server, and sends what the test wants.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use jabiru_host::net::blocking::{TcpListener, TcpStream};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::servers::initiator::{SASL, TLS};
use crate::support::deadline::{self, Deadline};
use crate::support::web::Wire;
use crate::support::{STEP_TIME_MAX, read_pem, read_pem_chain};

/// An accepted stream, after TLS.
pub struct Accepted(StreamOwned<ServerConnection, TcpStream>);

fn stream_start(from: &str, to: &str, features: &str) -> String {
    format!(
        "<?xml version='1.0'?><stream:stream xmlns='jabber:server' \
         xmlns:stream='http://etherx.jabber.org/streams' \
         xmlns:db='jabber:server:dialback' id='x' from='{from}' to='{to}' version='1.0'>\
         <stream:features>{features}</stream:features>"
    )
}

/// Accepts the next stream, and lets the other server authenticate by its certificate. `before` and
/// `after`: the stream features offered before and after that.
pub fn accept(
    listener: &TcpListener,
    folder: &Path,
    (ours, theirs): (&str, &str),
    (before, after): (&str, &str),
) -> Accepted {
    let external =
        format!("<mechanisms xmlns='{SASL}'><mechanism>EXTERNAL</mechanism></mechanisms>{before}");
    let Accepted(mut stream) = secured(listener, folder, (ours, theirs), &external);
    read_until(&mut stream, "</auth>");
    stream.write_all(format!("<success xmlns='{SASL}'/>").as_bytes()).expect("written");
    read_until(&mut stream, "version='1.0'>");
    stream.write_all(stream_start(ours, theirs, after).as_bytes()).expect("written");
    Accepted(stream)
}

/// Accepts the next stream up to TLS, and then offers `features`.
pub fn secured(
    listener: &TcpListener,
    folder: &Path,
    (ours, theirs): (&str, &str),
    features: &str,
) -> Accepted {
    let mut tcp = deadline::accept(listener);
    read_until(&mut tcp, "version='1.0'>");
    let tls = format!("<starttls xmlns='{TLS}'/>");
    tcp.write_all(stream_start(ours, theirs, &tls).as_bytes()).expect("written");
    read_until(&mut tcp, "<starttls");
    tcp.write_all(format!("<proceed xmlns='{TLS}'/>").as_bytes()).expect("written");
    let chain = read_pem_chain::<CertificateDer>(folder.join("cert.pem"));
    let key = read_pem::<PrivateKeyDer>(folder.join("key.pem"));
    let provider = jabiru_net::crypto::provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .expect("the key matches");
    let connection = ServerConnection::new(Arc::new(config)).expect("TLS");
    let mut stream = StreamOwned::new(connection, tcp);
    read_until(&mut stream, "version='1.0'>");
    stream.write_all(stream_start(ours, theirs, features).as_bytes()).expect("written");
    Accepted(stream)
}

#[track_caller]
fn read_until(stream: &mut impl Wire, end: &str) -> String {
    let deadline = Deadline::after(STEP_TIME_MAX);
    let mut received = Vec::new();
    let mut byte = [0];
    loop {
        let text = String::from_utf8_lossy(&received);
        // text after the end of `end` may belong to the same tag
        if text.ends_with('>') && text.contains(end) {
            return text.into_owned();
        }
        match deadline.limit(stream.tcp()).and_then(|()| stream.read(&mut byte)) {
            Ok(1) => received.push(byte[0]),
            other => panic!("{other:?}; received {text:?}, waited for {end:?}"),
        }
    }
}

impl Accepted {
    pub fn send(&mut self, xml: &str) {
        self.0.write_all(xml.as_bytes()).expect("written");
    }

    #[track_caller]
    pub fn read_until(&mut self, end: &str) -> String {
        read_until(&mut self.0, end)
    }
}
