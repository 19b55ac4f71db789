//! A client's connection to a STUN or TURN server, by UDP, TCP or TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use jabiru_host::net::blocking::{TcpStream, UdpSocket};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::cli::check_turn::stun::{HEADER_BYTES, Signer, StunMessage};

/// How long a server may take to answer. Clients wait longer, but not people who want to call.
pub(super) const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// Pause after which a request is sent again by UDP (RFC 8489 §6.2.1).
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// How the messages travel.
pub(super) enum Transport {
    Udp,
    Tcp,
    /// With the name that the certificate must have.
    Tls(Arc<ClientConfig>, ServerName<'static>),
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

enum Socket {
    Datagrams(UdpSocket),
    /// With the bytes that are not a whole message yet.
    Stream(Box<dyn Stream>, Vec<u8>),
}

/// A connection to one address of a server.
pub(super) struct StunConnection {
    socket: Socket,
    signer: Option<Signer>,
}

/// A socket for datagrams to this address.
pub(super) fn udp_socket(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = match to {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
    };
    socket.connect(to)?;
    socket.set_read_timeout(Some(REPEAT_INTERVAL))?;
    Ok(socket)
}

impl StunConnection {
    pub(super) fn open(address: SocketAddr, transport: &Transport) -> anyhow::Result<Self> {
        if let Transport::Udp = transport {
            return Ok(Self { socket: Socket::Datagrams(udp_socket(address)?), signer: None });
        }
        let mut tcp = TcpStream::connect_timeout(&address, ANSWER_TIME_MAX)?;
        tcp.set_write_timeout(Some(ANSWER_TIME_MAX))?;
        tcp.set_read_timeout(Some(ANSWER_TIME_MAX))?;
        let mut tls = None;
        if let Transport::Tls(config, name) = transport {
            let connection = tls.insert(ClientConnection::new(Arc::clone(config), name.clone())?);
            connection.complete_io(&mut tcp).context("TLS fails")?;
        }
        tcp.set_read_timeout(Some(REPEAT_INTERVAL))?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(StreamOwned::new(tls, tcp)),
            None => Box::new(tcp),
        };
        Ok(Self { socket: Socket::Stream(stream, Vec::new()), signer: None })
    }

    /// Whether the server has asked for credentials.
    pub(super) fn is_signed(&self) -> bool {
        self.signer.is_some()
    }

    /// Sends a request and returns its response. If the server asks for credentials and there are
    /// some, sends it again with them.
    pub(super) fn ask(
        &mut self,
        request: &StunMessage,
        credentials: Option<&(String, String)>,
    ) -> anyhow::Result<StunMessage> {
        let response = self.exchange(request)?;
        let is_challenge = matches!(response.error(), Some((401 | 438, _)));
        match credentials.filter(|_| is_challenge).and_then(|own| Signer::new(own, &response)) {
            Some(signer) => {
                self.signer = Some(signer);
                self.exchange(&request.repeated())
            }
            None => Ok(response),
        }
    }

    fn exchange(&mut self, request: &StunMessage) -> anyhow::Result<StunMessage> {
        let bytes = request.encode(self.signer.as_ref());
        if let Socket::Stream(stream, _) = &mut self.socket {
            stream.write_all(&bytes).and_then(|()| stream.flush())?;
        }
        let started = Instant::now();
        let mut next_send = started;
        while started.elapsed() < ANSWER_TIME_MAX {
            if let Socket::Datagrams(socket) = &self.socket
                && Instant::now() >= next_send
            {
                socket.send(&bytes)?;
                next_send += REPEAT_INTERVAL;
            }
            if let Some(response) = self.receive()?.filter(|message| message.answers(request)) {
                return Ok(response);
            }
        }
        bail!(
            "no answer within {ANSWER_TIME_MAX:?}: does the server run, and does the firewall pass this port?"
        )
    }

    /// The next message; `None` if no whole one has arrived within a moment.
    pub(super) fn receive(&mut self) -> anyhow::Result<Option<StunMessage>> {
        let mut buffer = [0; 2_048];
        let unless_late = |result: io::Result<usize>| match result {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                Ok(None)
            }
            result => result.map(Some),
        };
        let (stream, received) = match &mut self.socket {
            Socket::Datagrams(socket) => {
                let count = unless_late(socket.recv(&mut buffer))?;
                return Ok(count.and_then(|count| StunMessage::decode(&buffer[..count])));
            }
            Socket::Stream(stream, received) => (stream, received),
        };
        if let Some(header) = received.first_chunk() {
            let body = StunMessage::body_bytes(header).context("the answer is not STUN")?;
            if received.len() >= HEADER_BYTES + body {
                return Ok(StunMessage::decode(received.drain(..HEADER_BYTES + body).as_slice()));
            }
        }
        match unless_late(stream.read(&mut buffer))? {
            Some(0) => bail!("the server has closed the connection"),
            count => received.extend(&buffer[..count.unwrap_or(0)]),
        }
        Ok(None)
    }
}
