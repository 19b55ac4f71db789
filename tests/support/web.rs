//! The client's side of a stream by WebSocket (RFC 7395). Callers read and write the same bytes as
//! on a TCP stream.

use std::io::{self, ErrorKind, Read, Write};

use bytes::Bytes;
use jabiru::xml::head::Ns;
use jabiru::xml::pieces::pieces;
use jabiru_host::net::blocking::TcpStream;
use tungstenite::{ClientRequestBuilder, Error, Message, WebSocket};

pub const FRAMING: &str = "urn:ietf:params:xml:ns:xmpp-framing";

const OPENING: &str = "<?xml version='1.0'?><stream:stream xmlns='jabber:client' \
    xmlns:stream='http://etherx.jabber.org/streams'";
const CLOSING: &str = "</stream:stream>";

/// A connection that can carry a WebSocket.
pub trait Wire: Read + Write + Send {
    fn tcp(&self) -> &TcpStream;
}

impl Wire for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl Wire for rustls::StreamOwned<rustls::ClientConnection, TcpStream> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref()
    }
}

impl Wire for rustls::StreamOwned<rustls::ServerConnection, TcpStream> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref()
    }
}

pub struct Web {
    pub socket: WebSocket<Box<dyn Wire>>,
    received: Vec<u8>,
}

impl Web {
    /// Opens the WebSocket. `headers` are added to the HTTP request.
    pub fn connect(wire: Box<dyn Wire>, headers: &[(&str, &str)]) -> Result<Web, String> {
        let uri = "ws://localhost/xmpp-websocket".parse().expect("an address");
        let mut request = ClientRequestBuilder::new(uri).with_sub_protocol("xmpp");
        for (name, value) in headers {
            request = request.with_header(*name, *value);
        }
        let result = tungstenite::client(request, wire).map_err(|error| error.to_string());
        result.map(|(socket, _)| Web { socket, received: Vec::new() })
    }

    pub fn tcp(&self) -> &TcpStream {
        self.socket.get_ref().tcp()
    }

    /// Sends each element in a message of its own, and text that is no element as it is.
    pub fn send(&mut self, xml: &[u8]) -> io::Result<()> {
        let mut xml = std::str::from_utf8(xml).expect("text").to_owned();
        if let Some(rest) = xml.strip_prefix(OPENING) {
            return self.send_text(format!("<open xmlns='{FRAMING}'{}", rest.replace('>', "/>")));
        }
        let is_last = xml.ends_with(CLOSING);
        xml.truncate(xml.len() - if is_last { CLOSING.len() } else { 0 });
        match pieces(&Bytes::from(xml.clone())) {
            Err(_) => self.send_text(xml)?,
            Ok(pieces) => {
                for piece in pieces {
                    let mut text = String::from_utf8(piece.bytes.to_vec()).expect("text");
                    if piece.head.ns == Ns::Inherited {
                        text.insert_str(piece.head.name.range().end, " xmlns='jabber:client'");
                    }
                    self.send_text(text)?;
                }
            }
        }
        if is_last { self.send_text(format!("<close xmlns='{FRAMING}'/>")) } else { Ok(()) }
    }

    fn send_text(&mut self, text: String) -> io::Result<()> {
        self.socket.send(Message::Text(text.into())).map_err(io_error)
    }
}

impl Read for Web {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() {
            let text = match self.socket.read() {
                Ok(Message::Text(text)) => text.to_string(),
                // a ping has no data for the caller, which then checks its deadline
                Ok(_) => return Err(ErrorKind::Interrupted.into()),
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => return Ok(0),
                Err(error) => return Err(io_error(error)),
            };
            // the attributes may be in any order
            let framing = format!(" xmlns='{FRAMING}'");
            let open = text.strip_prefix("<open").filter(|rest| rest.contains(&framing));
            self.received = match open.map(|rest| rest.replacen(&framing, "", 1)) {
                Some(rest) => format!("{OPENING}{}", rest.replace("/>", ">")).into_bytes(),
                None if text.starts_with("<close ") => CLOSING.into(),
                None => text.into_bytes(),
            };
        }
        let count = self.received.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.received[..count]);
        self.received.drain(..count);
        Ok(count)
    }
}

fn io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        error => io::Error::new(ErrorKind::UnexpectedEof, error),
    }
}
