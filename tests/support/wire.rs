//! An asynchronous client connection for tests with many clients. It logs in by PLAIN over TLS,
//! then reads and writes whole elements.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use bytes::BytesMut;
use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru_host::net::TcpStream;
use jabiru_net::crypto::provider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::raw::HEADER;
use super::{DOMAIN, read_pem};

/// Time after which a client gives up a login, to try it at another node.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(10);

/// A stream with a bound resource.
pub struct Wire {
    stream: TlsStream<TcpStream>,
    buffer: Vec<u8>,
}

/// Trusts the authority of the test clusters.
pub fn trust() -> TlsConnector {
    trust_in(&super::tls().join("ca.pem"))
}

/// Trusts only this authority.
pub fn trust_in(authority: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    let authority = read_pem::<CertificateDer>(authority);
    roots.add(authority).expect("an authority");
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    connector(config)
}

/// Accepts any certificate.
pub fn trust_any() -> TlsConnector {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .dangerous()
        .with_custom_certificate_verifier(AnyCertificateVerifier::new())
        .with_no_client_auth();
    connector(config)
}

fn connector(mut config: ClientConfig) -> TlsConnector {
    config.alpn_protocols = vec![b"xmpp-client".to_vec()];
    TlsConnector::from(Arc::new(config))
}

impl Wire {
    /// Logs in to a test cluster.
    pub async fn open(
        trust: &TlsConnector,
        address: SocketAddr,
        user: &str,
        resource: &str,
    ) -> io::Result<Wire> {
        Wire::open_at(trust, address, DOMAIN, user, resource).await
    }

    /// Logs in at any domain. The password of each user is the user name.
    pub async fn open_at(
        trust: &TlsConnector,
        address: SocketAddr,
        domain: &str,
        user: &str,
        resource: &str,
    ) -> io::Result<Wire> {
        let login = async {
            let mut wire = Wire::authenticate_at(trust, address, domain, user).await?;
            wire.bind(resource).await?;
            Ok(wire)
        };
        timeout(LOGIN_TIME_MAX, login).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Logs in to a test cluster without binding a resource.
    pub async fn authenticate(
        trust: &TlsConnector,
        address: SocketAddr,
        user: &str,
    ) -> io::Result<Wire> {
        Wire::authenticate_at(trust, address, DOMAIN, user).await
    }

    /// As [`Wire::authenticate`], at any domain.
    pub async fn authenticate_at(
        trust: &TlsConnector,
        address: SocketAddr,
        domain: &str,
        user: &str,
    ) -> io::Result<Wire> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let name = ServerName::try_from(domain.to_owned()).expect("a name");
        let stream = trust.connect(name, tcp).await?;
        let header = HEADER.replace(DOMAIN, domain);
        let mut wire = Wire { stream, buffer: Vec::new() };
        wire.open_stream(&header).await?;
        let plain = format!("\0{user}\0{user}");
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        wire.send(&format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>")).await?;
        wire.expect("<success").await?;
        wire.open_stream(&header).await?;
        Ok(wire)
    }

    pub async fn bind(&mut self, resource: &str) -> io::Result<()> {
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        let bind = format!("<bind xmlns='{bind}'><resource>{resource}</resource></bind>");
        self.send(&format!("<iq type='set' id='bind'>{bind}</iq>")).await?;
        self.expect("<iq").await.map(drop)
    }

    async fn open_stream(&mut self, header: &str) -> io::Result<()> {
        self.send(header).await?;
        self.expect("<stream:features").await.map(drop)
    }

    /// Returns the next element that begins with `prefix`.
    pub async fn expect(&mut self, prefix: &str) -> io::Result<String> {
        while let Some(element) = self.next().await? {
            if element.starts_with(prefix) {
                return Ok(element);
            }
            if element.starts_with("<failure") || element.starts_with("<stream:error") {
                return Err(io::Error::other(element));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    pub async fn send(&mut self, xml: &str) -> io::Result<()> {
        self.stream.write_all(xml.as_bytes()).await?;
        self.stream.flush().await
    }

    /// The next whole element or stream tag; `None`: the connection is closed. No data is lost if
    /// the future is dropped before it has finished.
    pub async fn next(&mut self) -> io::Result<Option<String>> {
        loop {
            if let Some(element) = self.take_element() {
                return Ok(Some(element));
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }

    /// As [`Wire::next`], and meanwhile writes as much of `output` as the server takes.
    pub async fn next_while_sending(&mut self, output: &mut BytesMut) -> io::Result<String> {
        loop {
            if let Some(element) = self.take_element() {
                return Ok(element);
            }
            let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
            let write = async {
                writer.write_all_buf(output).await?;
                writer.flush().await
            };
            tokio::select! {
                biased;
                Err(error) = write => return Err(error),
                count = reader.read_buf(&mut self.buffer) => if count? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
            }
        }
    }

    fn take_element(&mut self) -> Option<String> {
        let end = element_end(&self.buffer)?;
        let element = String::from_utf8_lossy(&self.buffer[..end]).trim_start().to_owned();
        self.buffer.drain(..end);
        Some(element)
    }
}

/// The end of the first whole element. Stream tags and the XML declaration count as whole elements.
pub fn element_end(bytes: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (0, 0);
    loop {
        at += bytes.get(at..)?.iter().position(|byte| *byte == b'<')?;
        let rest = bytes.get(at..)?;
        let end = tag_end(rest)?;
        let tag = &rest[..end];
        at += end;
        match (rest.get(1)?, tag.get(end - 2)?) {
            (b'/', _) => depth -= 1,
            (b'?', _) | (_, b'/') => {}
            _ if tag.starts_with(b"<stream:stream") => {}
            _ => depth += 1,
        }
        if depth <= 0 {
            return Some(at);
        }
    }
}

/// The end of a tag. A `>` in quotes does not end it.
fn tag_end(tag: &[u8]) -> Option<usize> {
    let mut quote = None;
    let mut rest = tag;
    // tests are not optimized, and an iterator would make several calls for each byte
    while let [byte, later @ ..] = rest {
        rest = later;
        match (quote, *byte) {
            (None, b'>') => return Some(tag.len() - rest.len()),
            (None, b'\'' | b'"') => quote = Some(*byte),
            (Some(open), byte) if open == byte => quote = None,
            _ => {}
        }
    }
    None
}

/// An attribute of an element's own tag.
pub fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    let tag = &element[..tag_end(element.as_bytes())?];
    let (_, rest) = tag.split_once(&format!(" {name}="))?;
    let quote = rest.chars().next()?;
    rest[1..].split(quote).next()
}
