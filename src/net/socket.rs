//! A socket with or without TLS or WebSocket, behind one type.

pub mod websocket;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use jabiru_host::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio_rustls::TlsStream;

use crate::socket::websocket::WebSocket;

/// The transport of a stream.
#[derive(Debug)]
pub enum Socket {
    /// TCP without TLS.
    Plain(TcpStream),
    /// TLS. Boxed, because its state is ten times larger than that of the other variants.
    Tls(Box<TlsStream<TcpStream>>),
    /// WebSocket, over TLS or plain TCP.
    WebSocket(Box<WebSocket>),
    /// Connection within this process, to the task that handles the HTTP requests of a BOSH client.
    InProcess(DuplexStream),
}

impl Socket {
    /// The underlying TCP socket, if there is one.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(tls) => Some(tls.get_ref().0),
            Self::WebSocket(websocket) => websocket.socket().tcp(),
            Self::InProcess(_) => None,
        }
    }

    pub(super) fn tcp_mut(&mut self) -> Option<&mut TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(tls) => Some(tls.get_mut().0),
            Self::WebSocket(websocket) => websocket.socket_mut().tcp_mut(),
            Self::InProcess(_) => None,
        }
    }

    /// Whether the connection counts as protected by TLS. WebSocket and BOSH connections always
    /// count as protected, because they either use TLS themselves or come through a proxy that
    /// terminates TLS.
    pub fn is_secured(&self) -> bool {
        !matches!(self, Self::Plain(_))
    }

    pub(super) fn pin(&mut self) -> Pin<&mut Self> {
        Pin::new(self)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Self::Tls(tls) => Pin::new(tls).poll_read(cx, buf),
            Self::WebSocket(websocket) => Pin::new(websocket).poll_read(cx, buf),
            Self::InProcess(pipe) => Pin::new(pipe).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Self::Tls(tls) => Pin::new(tls).poll_write(cx, bytes),
            Self::WebSocket(websocket) => Pin::new(websocket).poll_write(cx, bytes),
            Self::InProcess(pipe) => Pin::new(pipe).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, slices),
            Self::Tls(tls) => Pin::new(tls).poll_write_vectored(cx, slices),
            Self::WebSocket(websocket) => Pin::new(websocket).poll_write_vectored(cx, slices),
            Self::InProcess(pipe) => Pin::new(pipe).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(tcp) => tcp.is_write_vectored(),
            Self::Tls(tls) => tls.is_write_vectored(),
            Self::WebSocket(websocket) => websocket.is_write_vectored(),
            Self::InProcess(pipe) => pipe.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            Self::Tls(tls) => Pin::new(tls).poll_flush(cx),
            Self::WebSocket(websocket) => Pin::new(websocket).poll_flush(cx),
            Self::InProcess(pipe) => Pin::new(pipe).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Self::Tls(tls) => Pin::new(tls).poll_shutdown(cx),
            Self::WebSocket(websocket) => Pin::new(websocket).poll_shutdown(cx),
            Self::InProcess(pipe) => Pin::new(pipe).poll_shutdown(cx),
        }
    }
}
