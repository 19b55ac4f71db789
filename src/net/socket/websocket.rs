//! A stream over WebSocket (RFC 6455) that is read and written like any other socket.
//!
//! tungstenite implements the protocol: frames, fragments, masks, pings, the closing handshake.
//! `websocket_framing` converts between WebSocket messages and the XMPP stream. `c2s::web` accepts
//! or refuses the HTTP request.

use std::future::Future;
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jabiru_xml::error::XmlError;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tungstenite::error::ProtocolError;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};
use tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

use crate::socket::Socket;
use crate::websocket_framing::{WebSocketEncoder, decode_message};

/// Size of tungstenite's read buffer, which an idle connection keeps: enough for one or two chat
/// messages.
const BUFFER_BYTES: usize = 1024;

/// Maximum number of bytes that are read from the underlying socket at once. tungstenite's read
/// buffer is smaller, to keep idle connections small. The excess waits in `WebSocket::received`,
/// which frees its memory when empty.
const READ_BYTES: usize = 8 * 1024;

/// Limit for the outgoing frames that wait to be written, in bytes. This is an unmeasured default,
/// chosen to be the size of a few TLS records.
///
/// The limit has two uses:
/// - Frames are batched into one write up to this size.
/// - Above this size, the server stops reading, because each ping from the peer would add a pong to
///   the waiting frames.
const FRAMES_BYTES_MAX: usize = 64 * 1024;

/// Number of bytes that the server skips while it waits for the peer's closing frame. Behind
/// them, it closes the socket without that frame. This is an unmeasured default.
const SKIPPED_BYTES_MAX: u16 = 10_000;

/// Limit for the [`Overhead`] within [`OVERHEAD_PERIOD`], beside one unfinished message. This is an
/// unmeasured default.
const OVERHEAD_BYTES_MAX: usize = 512 * 1024;
const OVERHEAD_PERIOD: Duration = Duration::from_secs(60);

/// The largest header of a frame (RFC 6455 §5.2).
const HEADER_BYTES_MAX: usize = 14;

/// The server's side of a WebSocket.
#[derive(Debug)]
pub struct WebSocket {
    socket: Socket,
    protocol: WebSocketContext,
    encoder: WebSocketEncoder,
    /// Bytes that were read from the underlying socket and not yet passed to tungstenite.
    received: BytesMut,
    /// The rest of the last received message, which the caller has not read yet.
    unread: Bytes,
    /// Frames that the underlying socket has not accepted yet. Allocates no memory while it is
    /// empty.
    frames: BytesMut,
    /// Number of XMPP bytes that `poll_write` has put into `frames`, but not yet reported as
    /// written. The report waits until the underlying socket has accepted all of `frames`. So if
    /// the connection fails earlier, the caller knows that it must send these bytes again, over
    /// another connection.
    unreported_bytes: usize,
    ping_timer: PingTimer,
    close_state: WebSocketCloseState,
    overhead: Overhead,
}

/// Received bytes that the stream has not got, and that its rate limit therefore misses: pings, pongs,
/// the headers of fragments, and white space behind an element.
#[derive(Debug)]
struct Overhead {
    bytes: usize,
    since: Instant,
}

/// State of the closing handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WebSocketCloseState {
    /// Both sides are open.
    Open,
    /// The server has stopped reading, but may still write the rest of its stream. The close code
    /// gives the reason, and will be sent in the closing frame.
    ReadingEnded(CloseCode),
    /// The server has sent a closing frame, and the peer has not, but this many other bytes.
    Closing(u16),
    /// The server reads no more WebSocket messages. Either the closing handshake is complete, or
    /// the server has sent its closing frame and does not wait for that of the peer.
    Closed,
}

/// Sends pings, so that proxies do not close an idle connection, and a dead connection is noticed.
#[derive(Debug)]
struct PingTimer {
    interval: Duration,
    next: Pin<Box<Sleep>>,
    /// Nothing was received since the last ping.
    is_reply_awaited: bool,
}

impl WebSocket {
    /// Wraps a socket whose WebSocket handshake is complete. `read` holds the bytes that were
    /// already received after the handshake. The connection ends if a WebSocket message is larger
    /// than `message_bytes_max`, or if the peer sends nothing for two `ping_interval`s.
    pub fn new(
        socket: Socket,
        read: &[u8],
        message_bytes_max: usize,
        ping_interval: Duration,
    ) -> Self {
        let config = WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(0);
        let protocol =
            WebSocketContext::from_partially_read(read.to_vec(), Role::Server, Some(config));
        let ping_timer = PingTimer {
            interval: ping_interval,
            next: Box::pin(sleep(ping_interval)),
            is_reply_awaited: false,
        };
        let mut websocket = Self {
            socket,
            protocol,
            encoder: WebSocketEncoder::default(),
            received: BytesMut::new(),
            unread: Bytes::new(),
            frames: BytesMut::new(),
            unreported_bytes: 0,
            ping_timer,
            close_state: WebSocketCloseState::Open,
            overhead: Overhead::new(),
        };
        websocket.set_message_bytes_max(message_bytes_max);
        websocket
    }

    /// The underlying socket.
    pub fn socket(&self) -> &Socket {
        &self.socket
    }

    pub(super) fn socket_mut(&mut self) -> &mut Socket {
        &mut self.socket
    }

    /// Changes the maximum size of received messages, starting with the next message.
    pub(crate) fn set_message_bytes_max(&mut self, bytes_max: usize) {
        self.protocol.set_config(|config| {
            config.max_message_size = Some(bytes_max);
            config.max_frame_size = Some(bytes_max);
        });
    }

    /// Reads the next WebSocket message and converts it to bytes of the XMPP stream. Returns `None`
    /// if the peer has closed the WebSocket.
    fn poll_read_message(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        loop {
            if self.ping_timer.poll_timeout(cx, &mut self.frames).is_ready() {
                self.close_state = WebSocketCloseState::ReadingEnded(CloseCode::Away);
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            // without the flush, TLS could hold back a ping or its answer until the next message
            let is_writing = Pin::new(&mut *self).poll_flush(cx)?.is_pending();
            if is_writing && self.frames.len() > FRAMES_BYTES_MAX {
                return Poll::Pending;
            }
            let message =
                match self.with_protocol(cx, |protocol, transport| protocol.read(transport)) {
                    Ok(message) => message,
                    Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                        // writes tungstenite's answer to a ping, if there was one
                        let _ = Pin::new(&mut *self).poll_flush(cx)?;
                        return Poll::Pending;
                    }
                    Err(Error::Io(error)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                        self.close_state = WebSocketCloseState::ReadingEnded(CloseCode::Policy);
                        return Poll::Ready(Err(error));
                    }
                    Err(Error::Io(error)) => return Poll::Ready(Err(error)),
                    Err(
                        Error::ConnectionClosed
                        | Error::AlreadyClosed
                        | Error::Protocol(ProtocolError::ResetWithoutClosingHandshake),
                    ) => {
                        // the peer waits for the server's closing frame, and the caller may drop
                        // the connection at once: send the frame now
                        let _ = Pin::new(&mut *self).poll_flush(cx);
                        return Poll::Ready(Ok(None));
                    }
                    Err(error) => {
                        return Poll::Ready(Err(self.stop_reading(close_code_and_error(&error))));
                    }
                };
            self.ping_timer.is_reply_awaited = false;
            let decoded = match message {
                Message::Text(text) => {
                    decode_message(text.into()).map_err(|error| (CloseCode::Policy, error))
                }
                Message::Binary(_) => Err((CloseCode::Unsupported, XmlError::UnsupportedEncoding)),
                // pings are answered by tungstenite, and pongs need no answer
                _ => continue,
            };
            let decoded = decoded.map_err(|error| self.stop_reading(error))?;
            self.overhead.deduct_message(decoded.len());
            return Poll::Ready(Ok(Some(decoded)));
        }
    }

    /// Stops reading because the peer has sent an invalid message. `code` is saved for the closing
    /// frame. `error` is returned as an I/O error, for the task that reads the stream.
    fn stop_reading(&mut self, (code, error): (CloseCode, XmlError)) -> io::Error {
        self.close_state = WebSocketCloseState::ReadingEnded(code);
        io::Error::new(io::ErrorKind::InvalidData, error)
    }

    /// Writes `frames`. Ready when the underlying socket has accepted all of them.
    fn poll_write_frames(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.frames.is_empty() {
            match ready!(self.socket.pin().poll_write(cx, &self.frames))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.frames.advance(count),
            }
        }
        self.frames = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    fn with_protocol<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(&mut WebSocketContext, &mut FrameTransport<'_, '_>) -> T,
    ) -> T {
        let mut transport = FrameTransport {
            socket: &mut self.socket,
            received: &mut self.received,
            frames: &mut self.frames,
            close_state: &mut self.close_state,
            overhead: &mut self.overhead,
            message_bytes_max: self.protocol.get_config().max_message_size.unwrap_or(usize::MAX),
            cx,
        };
        operation(&mut self.protocol, &mut transport)
    }
}

impl AsyncRead for WebSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.is_empty() {
            match this.close_state {
                WebSocketCloseState::Open => match ready!(this.poll_read_message(cx))? {
                    Some(bytes) => this.unread = bytes,
                    None => this.close_state = WebSocketCloseState::ReadingEnded(CloseCode::Normal),
                },
                WebSocketCloseState::ReadingEnded(_) => {}
                WebSocketCloseState::Closing(_) | WebSocketCloseState::Closed => {
                    return this.socket.pin().poll_read(cx, buf);
                }
            }
        }
        let step = this.unread.len().min(buf.remaining());
        buf.put_slice(&this.unread.split_to(step));
        Poll::Ready(Ok(()))
    }
}

/// After `Pending`, the caller must repeat the write with the same bytes. A write succeeds when the
/// underlying socket has accepted all frames that contain these bytes.
impl AsyncWrite for WebSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if !this.protocol.can_write() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if this.unreported_bytes == 0 {
            for slice in slices {
                let frames = &mut this.frames;
                let text = OpCode::Data(Data::Text);
                this.encoder
                    .encode(slice, |parts| write_frame(text, parts, frames))
                    .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
                this.unreported_bytes += slice.len();
                if this.frames.len() > FRAMES_BYTES_MAX {
                    break;
                }
            }
        }
        ready!(this.poll_write_frames(cx))?;
        Poll::Ready(Ok(std::mem::take(&mut this.unreported_bytes)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_frames(cx))?;
        this.socket.pin().poll_flush(cx)
    }

    /// Performs the closing handshake (RFC 6455 §7.1.2), then closes the underlying socket.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let code = match this.close_state {
            WebSocketCloseState::Open => Some((CloseCode::Normal, WebSocketCloseState::Closing(0))),
            WebSocketCloseState::ReadingEnded(code) => Some((code, WebSocketCloseState::Closed)),
            WebSocketCloseState::Closing(_) | WebSocketCloseState::Closed => None,
        };
        if let Some((code, end)) = code {
            let frame = CloseFrame { code, reason: "".into() };
            // `close` returns an error if the peer has closed first
            let _ = this
                .with_protocol(cx, |protocol, transport| protocol.close(transport, Some(frame)));
            this.close_state = end;
        }
        ready!(Pin::new(&mut *this).poll_flush(cx))?;
        while let WebSocketCloseState::Closing(_) = this.close_state {
            match this.with_protocol(cx, |protocol, transport| protocol.read(transport)) {
                Ok(_) => {}
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Poll::Pending;
                }
                Err(_) => this.close_state = WebSocketCloseState::Closed,
            }
        }
        this.socket.pin().poll_shutdown(cx)
    }
}

impl PingTimer {
    /// Appends a ping to `frames` whenever one is due. Returns `Ready` if the peer has sent nothing
    /// for a whole interval after a ping. The peer then counts as lost.
    fn poll_timeout(&mut self, cx: &mut Context<'_>, frames: &mut BytesMut) -> Poll<()> {
        while self.next.as_mut().poll(cx).is_ready() {
            if self.is_reply_awaited {
                return Poll::Ready(());
            }
            self.is_reply_awaited = true;
            write_frame(OpCode::Control(Control::Ping), &[], frames);
            self.next.as_mut().reset(Instant::now() + self.interval);
        }
        Poll::Pending
    }
}

impl Overhead {
    fn new() -> Self {
        Self { bytes: 0, since: Instant::now() }
    }

    /// Counts received bytes. Fails with `QuotaExceeded` above the limit.
    fn add(&mut self, bytes: usize, message_bytes_max: usize) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes.saturating_sub(message_bytes_max) > OVERHEAD_BYTES_MAX {
            if self.since.elapsed() < OVERHEAD_PERIOD {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            *self = Self::new();
        }
        Ok(())
    }

    /// A message pays for its header, and for fragments with more text than header.
    fn deduct_message(&mut self, text_bytes: usize) {
        self.bytes = self.bytes.saturating_sub(2 * text_bytes + HEADER_BYTES_MAX);
    }
}

/// The transport for tungstenite. Reads come from the socket. Writes go to a buffer in memory, so
/// they never block.
struct FrameTransport<'a, 'b> {
    socket: &'a mut Socket,
    received: &'a mut BytesMut,
    frames: &'a mut BytesMut,
    close_state: &'a mut WebSocketCloseState,
    overhead: &'a mut Overhead,
    message_bytes_max: usize,
    cx: &'a mut Context<'b>,
}

impl Read for FrameTransport<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() {
            let mut chunk = [const { MaybeUninit::uninit() }; READ_BYTES];
            let mut read = ReadBuf::uninit(&mut chunk);
            match self.socket.pin().poll_read(self.cx, &mut read) {
                Poll::Ready(done) => done?,
                Poll::Pending => return Err(io::ErrorKind::WouldBlock.into()),
            }
            *self.received = BytesMut::from(read.filled());
        }
        let count = (&self.received[..]).read(buffer)?;
        self.received.advance(count);
        self.overhead.add(count, self.message_bytes_max)?;
        if let WebSocketCloseState::Closing(skipped) = self.close_state {
            let all = u16::try_from(usize::from(*skipped) + count).ok();
            *skipped =
                all.filter(|all| *all <= SKIPPED_BYTES_MAX).ok_or(io::ErrorKind::InvalidData)?;
        }
        if self.received.is_empty() {
            *self.received = BytesMut::new();
        }
        Ok(count)
    }
}

impl Write for FrameTransport<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.frames.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a message as one frame. Servers do not mask frames (RFC 6455 §5.1).
fn write_frame(opcode: OpCode, parts: &[&[u8]], frames: &mut BytesMut) {
    let length = parts.iter().map(|part| part.len() as u64).sum();
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    // writing to memory cannot fail
    let _ = header.format(length, &mut frames.writer());
    for part in parts {
        frames.extend_from_slice(part);
    }
}

/// Maps a tungstenite error to the close code that is sent to the WebSocket client, and to the
/// error that is reported for the XMPP stream.
fn close_code_and_error(error: &Error) -> (CloseCode, XmlError) {
    match error {
        Error::Capacity(_) => (CloseCode::Size, XmlError::TooLarge),
        Error::Utf8(_) => (CloseCode::Invalid, XmlError::NotWellFormed),
        _ => (CloseCode::Protocol, XmlError::NotWellFormed),
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use jabiru_host::net::{TcpListener, TcpStream};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::connection::StreamConnection;
    use crate::connection::tests::connect_by_tls;
    use crate::outbox::Outbox;

    /// Length of a message that no kernel accepts at once.
    const LONG: usize = 16 << 20;

    async fn pair() -> (WebSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (tcp, peer) = tokio::join!(TcpStream::connect(address), listener.accept());
        let socket = Socket::Plain(tcp.expect("it listens"));
        let ping_interval = Duration::from_secs(60);
        (WebSocket::new(socket, &[], 4_000, ping_interval), peer.expect("it comes").0)
    }

    #[tokio::test]
    async fn partly_written_item_is_returned_whole() {
        let (websocket, _peer) = pair().await;
        let socket = Socket::WebSocket(Box::new(websocket));
        let mut connection = StreamConnection::new(socket, Duration::from_millis(50));
        let outbox = Outbox::new(2 * LONG);
        let header = "<?xml version='1.0'?><stream:stream xmlns:stream='s' to='a' version='1.0'>";
        let long = format!("<b>{}</b>", "x".repeat(LONG));
        let items = [header, &long, "<c/>"].map(|item| Bytes::copy_from_slice(item.as_bytes()));
        // only the first is written: items that are written together are also returned together
        outbox.push(items[0].clone(), 0u8).expect("room");
        connection.flush(&outbox).await.expect("written");
        for (token, item) in (0u8..).zip(&items).skip(1) {
            outbox.push(item.clone(), token).expect("room");
        }
        let error = connection.next_event(&outbox).await.expect_err("the peer does not read");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let mut unwritten = connection.abandon();
        unwritten.extend(outbox.close());
        let unwritten: Vec<_> =
            unwritten.into_iter().map(|item| (item.token, item.bytes)).collect();
        assert_eq!(unwritten, [(1, items[1].clone()), (2, items[2].clone())]);
    }

    #[tokio::test]
    async fn data_after_the_request_is_the_first_message() {
        let (websocket, _peer) = pair().await;
        // `<a/>`, with a mask of zeros
        let mut websocket =
            WebSocket::new(websocket.socket, b"\x81\x84\0\0\0\0<a/>", 4, Duration::from_secs(60));
        let mut buffer = [0; 16];
        assert_eq!(websocket.read(&mut buffer).await.expect("a message"), 4);
        assert_eq!(&buffer[..4], b"<a/>");
    }

    #[tokio::test]
    async fn messages_that_arrive_together_are_read_one_by_one() {
        let (mut websocket, mut peer) = pair().await;
        // 3,000 and 4 bytes, with masks of zeros
        let long = format!("<b>{}</b>", "x".repeat(2_993));
        let frames: [&[u8]; 3] =
            [b"\x81\xfe\x0b\xb8\0\0\0\0", long.as_bytes(), b"\x81\x84\0\0\0\0<a/>"];
        peer.write_all(&frames.concat()).await.expect("written");
        let mut buffer = [0; 4_000];
        for expected in [long.as_str(), "<a/>"] {
            let count = websocket.read(&mut buffer).await.expect("a message");
            assert_eq!(buffer.get(..count), Some(expected.as_bytes()));
        }
    }

    #[tokio::test]
    async fn closing_ends_when_the_peer_sends_many_frames_instead_of_its_closing_frame() {
        let messages = b"\x81\x84\0\0\0\0<a/>".repeat(1_025);
        let empty_fragments = [&b"\x01\x80\0\0\0\0"[..], &b"\0\x80\0\0\0\0".repeat(2_000)].concat();
        for flood in [messages, empty_fragments] {
            let (mut websocket, mut peer) = pair().await;
            peer.write_all(&flood).await.expect("written");
            let closed = tokio::time::timeout(Duration::from_secs(20), websocket.shutdown()).await;
            closed.expect("it does not wait").expect("closed");
        }
    }

    /// Sends `frames` and then `<z/>`, and reads up to that message.
    async fn pass(
        websocket: &mut WebSocket,
        peer: &mut TcpStream,
        frames: &[u8],
    ) -> io::Result<()> {
        let frames = [frames, b"\x81\x84\0\0\0\0<z/>"].concat();
        let read = async {
            let mut message = [0; 4];
            while &message != b"<z/>" {
                websocket.read_exact(&mut message).await?;
            }
            Ok(())
        };
        tokio::try_join!(peer.write_all(&frames), read).map(drop)
    }

    #[tokio::test]
    async fn flood_of_frames_without_text_is_refused() {
        let pongs = b"\x8a\x80\0\0\0\0".repeat(1_000);
        let fragments = b"\0\x80\0\0\0\0".repeat(1_000);
        let message = [b"\x01\x80\0\0\0\0", &*fragments, b"\x80\x84\0\0\0\0<a/>"].concat();
        let padded = [&b"\x81\xfe\x0b\xb8\0\0\0\0<a/>"[..], &[b' '; 2_996]].concat().repeat(2);
        for frames in [pongs, message, padded] {
            let (mut websocket, mut peer) = pair().await;
            let error = pass(&mut websocket, &mut peer, &frames.repeat(100)).await;
            assert_eq!(error.expect_err("a flood").kind(), io::ErrorKind::QuotaExceeded);
        }
    }

    #[tokio::test]
    async fn small_messages_and_slow_pongs_are_no_flood() {
        let (mut websocket, mut peer) = pair().await;
        let messages = b"\x81\x84\0\0\0\0<a/>".repeat(100_000);
        pass(&mut websocket, &mut peer, &messages).await.expect("messages");
        for _ in 0..3 {
            let pongs = b"\x8a\x80\0\0\0\0".repeat(80_000);
            pass(&mut websocket, &mut peer, &pongs).await.expect("pongs");
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(61)).await;
            tokio::time::resume();
        }
    }

    #[tokio::test]
    async fn frames_that_tls_holds_back_need_no_further_message() {
        let (tls, mut peer) = connect_by_tls().await;
        let socket = Socket::Tls(Box::new(tls));
        let mut websocket = WebSocket::new(socket, &[], 4_000, Duration::from_secs(60));
        let (mut cx, mut sent) = (Context::from_waker(Waker::noop()), 0);
        loop {
            sent += 10_000;
            websocket.frames.extend_from_slice(&[b'x'; 10_000]);
            assert!(websocket.poll_read_message(&mut cx).is_pending());
            if matches!(&websocket.socket, Socket::Tls(tls) if tls.get_ref().1.wants_write()) {
                break;
            }
        }
        let (mut received, mut buffer) = (vec![0; sent], [0; 16]);
        let read = tokio::time::timeout(Duration::from_secs(20), peer.read_exact(&mut received));
        tokio::select! {
            read = read => assert_eq!(read.expect("all bytes arrive").expect("it is open"), sent),
            message = websocket.read(&mut buffer) => panic!("{message:?}"),
        }
    }
}
