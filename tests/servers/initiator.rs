//! Another server, which connects and sends any bytes that a test wants.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru_host::net::blocking::TcpStream;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::support::deadline::Deadline;
use crate::support::raw::{is_closed, read_tls};
use crate::support::{STEP_TIME_MAX, read_pem, read_pem_chain};

pub const TLS: &str = "urn:ietf:params:xml:ns:xmpp-tls";
pub const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";

pub enum Initiator {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// The header of a stream between servers.
pub fn header(from: &str, to: &str) -> String {
    let from = if from.is_empty() { String::new() } else { format!(" from='{from}'") };
    let to = if to.is_empty() { String::new() } else { format!(" to='{to}'") };
    format!(
        "<?xml version='1.0'?><stream:stream xmlns='jabber:server' \
         xmlns:stream='http://etherx.jabber.org/streams' \
         xmlns:db='jabber:server:dialback'{from}{to} version='1.0'>"
    )
}

impl Initiator {
    pub fn plain(port: u16) -> Initiator {
        let tcp = TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
        // for the TLS handshake, which happens with the first write
        tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
        Initiator::Plain(tcp)
    }

    /// Connects with direct TLS, using the certificate in a folder.
    pub fn direct(port: u16, folder: &Path) -> Initiator {
        Initiator::plain(port).over(Some(folder), &[b"xmpp-server"])
    }

    /// Opens a stream, changes to TLS, and opens the stream again. Also returns the stream
    /// features.
    #[track_caller]
    pub fn secured(port: u16, folder: Option<&Path>, from: &str, to: &str) -> (Initiator, String) {
        let mut initiator = Initiator::plain(port);
        initiator.send(&header(from, to));
        initiator.read_until("</stream:features>");
        initiator.send(&format!("<starttls xmlns='{TLS}'/>"));
        initiator.read_until("<proceed");
        let mut initiator = initiator.over(folder, &[]);
        initiator.send(&header(from, to));
        let features = initiator.read_until("</stream:features>");
        (initiator, features)
    }

    /// As [`Initiator::secured`], and authenticates by its certificate.
    #[track_caller]
    pub fn authenticated(port: u16, folder: &Path, from: &str, to: &str) -> Initiator {
        let (mut initiator, features) = Initiator::secured(port, Some(folder), from, to);
        assert!(features.contains("EXTERNAL"), "{features}");
        initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>=</auth>"));
        initiator.read_until("<success");
        initiator.send(&header(from, to));
        initiator.read_until("</stream:features>");
        initiator
    }

    pub fn over(self, folder: Option<&Path>, alpn: &[&[u8]]) -> Initiator {
        let Initiator::Plain(tcp) = self else { panic!("the connection already uses TLS") };
        let provider = jabiru_net::crypto::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .dangerous()
            .with_custom_certificate_verifier(AnyCertificateVerifier::new());
        let mut config = match folder {
            None => config.with_no_client_auth(),
            Some(folder) => {
                let chain = read_pem_chain::<CertificateDer>(folder.join("cert.pem"));
                let key = read_pem::<PrivateKeyDer>(folder.join("key.pem"));
                config.with_client_auth_cert(chain, key).expect("the key matches")
            }
        };
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let name = ServerName::try_from("a.example").expect("a name");
        let connection = ClientConnection::new(Arc::new(config), name).expect("TLS");
        Initiator::Tls(Box::new(StreamOwned::new(connection, tcp)))
    }

    pub fn send(&mut self, xml: &str) {
        // the server may have closed the connection already
        let _ = match self {
            Initiator::Plain(tcp) => tcp.write_all(xml.as_bytes()),
            Initiator::Tls(tls) => tls.write_all(xml.as_bytes()),
        };
    }

    /// Reads until `end` has arrived or, if `end` is empty, until the stream is closed. Returns all
    /// that was read.
    #[track_caller]
    pub fn read_until(&mut self, end: &str) -> String {
        let deadline = Deadline::after(STEP_TIME_MAX);
        let mut received = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let text = String::from_utf8_lossy(&received).into_owned();
            if !end.is_empty() && text.contains(end) {
                return text;
            }
            let limited = deadline.limit(match self {
                Initiator::Plain(tcp) => tcp,
                Initiator::Tls(tls) => tls.get_ref(),
            });
            let read = limited.and_then(|()| match self {
                Initiator::Plain(tcp) => tcp.read(&mut buffer),
                Initiator::Tls(tls) => read_tls(tls, &mut buffer),
            });
            match read {
                Ok(0) if end.is_empty() => return text,
                Ok(0) => panic!("closed; received {text:?}, waited for {end:?}"),
                Ok(count) => received.extend_from_slice(&buffer[..count]),
                Err(error) if end.is_empty() && is_closed(&error) => return text,
                Err(error) => panic!("{error}; received {text:?}, waited for {end:?}"),
            }
        }
    }

    /// Checks that the stream ends with this error.
    #[track_caller]
    pub fn expect_stream_error(&mut self, condition: &str) {
        let rest = self.read_until("");
        assert!(rest.contains(&format!("<{condition} xmlns")), "{condition} is not in {rest}");
        assert!(rest.ends_with("</stream:error></stream:stream>"), "{rest}");
    }
}
