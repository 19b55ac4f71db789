//! One connection, plain or TLS, that a single task reads, writes and flushes.
//!
//! The data to write comes from an outbox, a queue of items. An item is a serialized element with a
//! token, through which its delivery is reported. The "last bytes" of a stream are its closing tag,
//! possibly preceded by a stream error.
//!
//! This module knows neither XML nor the kind of peer. Because one task reads and writes, an idle
//! connection needs no second task, no read buffer and no lock between its halves.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::ack_tracker::{AckSettings, AckTimeout, AckTracker, OutboxToken};
use crate::ack_window::{AckTooHigh, AckWindow};
use crate::outbox::{Outbox, OutboxAction, OutboxItem};
use crate::socket::Socket;
use crate::spares;

/// Maximum number of bytes that are read at once. A TLS record holds up to 16 KiB of plain text,
/// but chat stanzas are far smaller; a larger stanza takes several reads.
const READ_BYTES: usize = 8 * 1024;

/// Size of the read buffers that are [reused](spares). It is enough for `<a/>` and `<r/>`, which
/// most reads consist of. A longer read gets a buffer of its own size, which its stanzas then keep.
const SPARE_BUFFER_BYTES: usize = 128;

/// How long the server waits for the peer to close the connection after the last bytes of the
/// stream were written. This is an unmeasured default.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of reads during that wait, which can discard 16 MiB. A peer that sends more is no
/// longer read, but has the rest of the time to read its error. This is an unmeasured default.
const CLOSE_READS_MAX: u16 = 2048;

/// Number of discarded bytes that pass TLS, to see its end. Later ones are not decrypted: one read
/// can be thousands of tiny records. This is an unmeasured default.
const CLOSE_TLS_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of slices in one vectored write.
const SLICES_MAX: usize = 64;

/// Up to this total size, items are copied together and written as one slice. A vectored write
/// passes the kernel's layer for files, which a plain one skips. This is an unmeasured default.
const JOINED_BYTES_MAX: usize = 2048;

/// Event on a connection.
#[derive(Debug, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// New bytes are in [`StreamConnection::buffer`], or the peer's acknowledgement is overdue. The
    /// caller must check both the buffer and [`StreamConnection::take_overdue`].
    Read,
    /// The peer has closed its sending direction: no more data will arrive.
    PeerClosed,
    /// All output has been written, up to and including the closing tag of the stream.
    OutputFinished,
}

/// What a closing connection has read.
#[derive(Debug, Default)]
struct Discarded {
    reads: u16,
    bytes: usize,
}

/// A socket with its read buffer and the items that are being written.
#[derive(Debug)]
pub struct StreamConnection<T> {
    socket: Socket,
    /// Bytes read and not yet parsed. The buffer is empty and has no memory allocated while the
    /// peer is silent.
    pub buffer: BytesMut,
    /// Items taken from the outbox and not yet written completely. The list gives up its memory when
    /// it is empty, so an idle connection keeps none.
    unwritten_items: VecDeque<OutboxItem<T>>,
    /// How many bytes of the first item in `unwritten_items` are written already. The item is kept
    /// whole, because it counts as undelivered if the connection ends before the rest is written.
    first_item_written_bytes: usize,
    /// Delivery tokens of the items that are written but not yet flushed. The next flush reports
    /// these items as delivered.
    unflushed_tokens: SmallVec<[T; 2]>,
    /// Whether bytes were written since the last flush. Until the next flush, they may be in a
    /// buffer of the TLS library instead of the kernel.
    needs_flush: bool,
    is_reset_on_drop: bool,
    /// The written items that the peer has not acknowledged. `None` if the peer does not use stream
    /// management.
    pub(super) ack_tracker: Option<Box<AckTracker<T>>>,
    final_bytes: FinalBytes,
    /// If the peer accepts no data for this long, the connection ends.
    write_timeout: Duration,
    /// Timer for `write_timeout`. It is set only while a write is blocked because the peer accepts
    /// no data.
    write_timer: Option<Pin<Box<Sleep>>>,
}

/// Progress of writing the last bytes of the stream: its closing tag, perhaps after a stream error.
#[derive(Debug)]
enum FinalBytes {
    NotYet,
    Writing(Bytes),
    Done,
}

impl<T: OutboxToken + Unpin> StreamConnection<T> {
    /// Wraps a socket on which nothing was read yet. The connection ends with an error if the peer
    /// accepts no data for `write_timeout`.
    pub fn new(socket: Socket, write_timeout: Duration) -> Self {
        Self {
            socket,
            buffer: BytesMut::new(),
            unwritten_items: VecDeque::new(),
            first_item_written_bytes: 0,
            unflushed_tokens: SmallVec::new(),
            needs_flush: false,
            is_reset_on_drop: false,
            ack_tracker: None,
            final_bytes: FinalBytes::NotYet,
            write_timeout,
            write_timer: None,
        }
    }

    /// Whether the connection is protected by TLS, either directly or by a proxy in front of this
    /// server. See [`Socket::is_secured`].
    pub fn is_secured(&self) -> bool {
        self.socket.is_secured()
    }

    /// Whether this is the stream of a BOSH client (XEP-0124). Such a connection does not lead to
    /// the network, but to the task in this process that handles the client's HTTP requests.
    pub fn is_in_process(&self) -> bool {
        matches!(self.socket, Socket::InProcess(_))
    }

    /// Changes the maximum size of the messages that a WebSocket client may send. Has no effect if
    /// the connection is not a WebSocket.
    pub fn set_message_bytes_max(&mut self, bytes_max: usize) {
        if let Socket::WebSocket(websocket) = &mut self.socket {
            websocket.set_message_bytes_max(bytes_max);
        }
    }

    /// Waits for the next [`ConnectionEvent`], and in the meantime writes what `outbox` contains.
    /// Safe to cancel.
    ///
    /// # Errors
    /// Errors of the socket; the connection cannot be used afterwards.
    pub async fn next_event(&mut self, outbox: &Outbox<T>) -> io::Result<ConnectionEvent> {
        poll_fn(|cx| self.poll_next_event(cx, outbox)).await
    }

    /// Waits until data arrives or the peer closes its sending direction. This method does not
    /// write. Use it after the server has ended its stream, when the peer may still be sending.
    /// Safe to cancel.
    ///
    /// # Errors
    /// As [`StreamConnection::next_event`].
    pub async fn read(&mut self) -> io::Result<ConnectionEvent> {
        match poll_fn(|cx| self.poll_read(cx)).await? {
            0 => Ok(ConnectionEvent::PeerClosed),
            _ => Ok(ConnectionEvent::Read),
        }
    }

    /// Writes and flushes as many items of the outbox as may be sent now, without reading. With
    /// stream management, the size of unacknowledged stanzas is limited. At that limit, the
    /// remaining items stay in the outbox. Safe to cancel.
    ///
    /// # Errors
    /// As [`StreamConnection::next_event`].
    pub async fn flush(&mut self, outbox: &Outbox<T>) -> io::Result<()> {
        poll_fn(|cx| match self.poll_write_to_end(cx, outbox) {
            Poll::Pending if self.is_writing() => Poll::Pending,
            Poll::Pending => Poll::Ready(Ok(())),
            Poll::Ready(done) => Poll::Ready(done),
        })
        .await
    }

    /// Writes all items of the outbox and then the last bytes of the stream, without reading. Does
    /// not return until [`Outbox::finish`] has supplied those last bytes. Safe to cancel.
    ///
    /// # Errors
    /// As [`StreamConnection::next_event`].
    pub async fn write_to_end(&mut self, outbox: &Outbox<T>) -> io::Result<()> {
        poll_fn(|cx| self.poll_write_to_end(cx, outbox)).await
    }

    /// Closes the connection gracefully, and returns the items that were taken from the outbox but
    /// not written completely.
    ///
    /// Closes the sending direction of TLS and TCP first. Then reads until the peer has closed its
    /// side, for at most `CLOSE_TIME_MAX`. If bytes were left unread, the kernel might reset the
    /// connection, and the peer might lose the end of the stream.
    pub async fn shutdown(mut self) -> Vec<OutboxItem<T>> {
        self.cancel_reset();
        let mut discarded = Discarded::default();
        let closed = poll_fn(|cx| self.poll_close(cx, &mut discarded));
        // a timeout or an error means that the peer has gone already
        let _ = tokio::time::timeout(CLOSE_TIME_MAX, closed).await;
        self.take_unwritten()
    }

    /// Ends the connection at once, without closing TLS. Use this for a connection that is already
    /// lost. Returns the items that were taken from the outbox and not written completely.
    pub fn abandon(mut self) -> Vec<OutboxItem<T>> {
        self.take_unwritten()
    }

    /// Starts tracking the peer's acknowledgements (XEP-0198). For a resumed stream, `acknowledged`
    /// is the number of stanzas that the peer has already acknowledged. For a new stream, it is
    /// `None`.
    pub fn enable_acks(&mut self, settings: AckSettings, acknowledged: Option<u32>) {
        self.ack_tracker = Some(Box::new(AckTracker::new(settings, acknowledged)));
    }

    /// Makes any end but [`Self::shutdown`] a reset, also that of the process: some clients miss a close
    /// that TLS has not announced. Only for streams that can be resumed, since a reset discards unsent bytes.
    pub fn reset_unless_shut_down(&mut self) {
        self.is_reset_on_drop =
            self.socket.tcp().is_some_and(|tcp| tcp.set_reset_on_close(true).is_ok());
    }

    /// Takes [`Self::reset_unless_shut_down`] back.
    pub fn cancel_reset(&mut self) {
        if std::mem::take(&mut self.is_reset_on_drop) {
            let _ = self.socket.tcp().map(|tcp| tcp.set_reset_on_close(false));
        }
    }

    /// Handles an acknowledgement of the first `h` stanzas of the stream, and reports their tokens
    /// as delivered.
    ///
    /// # Errors
    /// [`AckTooHigh`].
    pub fn acknowledge(&mut self, h: u32) -> Result<(), AckTooHigh> {
        let Some(ack_tracker) = &mut self.ack_tracker else { return Ok(()) };
        if ack_tracker.acknowledge(h)? {
            // items that were written after the last request need another request
            ack_tracker.request_ack(&mut self.unwritten_items);
        }
        Ok(())
    }

    /// Gives access to all unacknowledged items if an acknowledgement has become overdue since the
    /// last call. Otherwise returns `None`. The items stay with the connection, and the caller can
    /// store copies of them.
    ///
    /// To be called after each [`ConnectionEvent::Read`], because that event can also mean an
    /// overdue acknowledgement.
    pub fn take_overdue(&mut self) -> Option<impl Iterator<Item = &mut OutboxItem<T>>> {
        let ack_tracker =
            self.ack_tracker.as_mut().filter(|ack_tracker| ack_tracker.has_overdue)?;
        ack_tracker.has_overdue = false;
        Some(ack_tracker.items_mut().chain(&mut self.unwritten_items))
    }

    /// Makes [`Self::take_overdue`] give the items again after a while, if they stay unacknowledged.
    pub fn repeat_overdue(&mut self) {
        if let Some(ack_tracker) = &mut self.ack_tracker {
            ack_tracker.repeat_overdue();
        }
    }

    /// Whether the output is at a boundary between elements, with no element half written. Only
    /// then can the server send another element, such as a stream error, on this connection.
    pub fn is_between_items(&self) -> bool {
        self.first_item_written_bytes == 0
    }

    /// Number of stanzas sent to the peer since stream management was enabled, acknowledged or not.
    /// The number wraps at 2^32, like the peer's counter. Returns 0 if stream management is not
    /// enabled.
    pub fn sent_count(&self) -> u32 {
        self.ack_tracker.as_ref().map_or(0, |ack_tracker| ack_tracker.sent_count())
    }

    /// How long this server's pending request (`<r/>`) has waited for the peer to acknowledge at
    /// least one stanza. Zero if no request is pending.
    pub fn time_without_ack(&self) -> Duration {
        self.ack_tracker
            .as_ref()
            .map_or(Duration::ZERO, |ack_tracker| ack_tracker.time_without_ack())
    }

    /// Takes the items that were written and not acknowledged, at the end of a stream. Returns
    /// `None` if the stream has no stream management.
    pub fn take_window(&mut self) -> Option<AckWindow<OutboxItem<T>>> {
        self.ack_tracker.take().map(|ack_tracker| ack_tracker.into_window())
    }

    /// Returns the items that were taken from the outbox and not written completely, so that
    /// another connection can write them.
    pub fn take_unwritten(&mut self) -> Vec<OutboxItem<T>> {
        // items that wait for the flush are in the socket: the server cannot tell whether the peer
        // received them
        self.unflushed_tokens.drain(..).for_each(T::delivered);
        self.first_item_written_bytes = 0;
        std::mem::take(&mut self.unwritten_items).into()
    }

    /// Returns the socket, to start TLS. Bytes that were read and not parsed are discarded (RFC
    /// 6120 §5.4.3.1).
    pub fn into_socket(self) -> Socket {
        self.socket
    }

    /// Whether any items taken from the outbox still have to be written or flushed.
    pub fn is_writing(&self) -> bool {
        !self.unwritten_items.is_empty() || self.needs_flush
    }

    pub(super) fn poll_next_event(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &Outbox<T>,
    ) -> Poll<io::Result<ConnectionEvent>> {
        if let Poll::Ready(done) = self.poll_write_to_end(cx, outbox) {
            return Poll::Ready(done.map(|()| ConnectionEvent::OutputFinished));
        }
        if let Some(ack_tracker) = &mut self.ack_tracker
            && let Poll::Ready(timeout) = ack_tracker.poll_timeout(cx)
        {
            return Poll::Ready(match timeout {
                AckTimeout::Overdue => {
                    ack_tracker.request_ack(&mut self.unwritten_items);
                    Ok(ConnectionEvent::Read)
                }
                AckTimeout::Lost => Err(io::ErrorKind::TimedOut.into()),
            });
        }
        match ready!(self.poll_read(cx))? {
            0 => Poll::Ready(Ok(ConnectionEvent::PeerClosed)),
            _ => Poll::Ready(Ok(ConnectionEvent::Read)),
        }
    }

    /// Writes all items of the outbox, then the last bytes of the stream (see [`Outbox::finish`]).
    /// Ready when the last bytes have been flushed.
    pub(super) fn poll_write_to_end(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &Outbox<T>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_write_items(cx))?;
            match &mut self.final_bytes {
                FinalBytes::Done => return Poll::Ready(Ok(())),
                FinalBytes::Writing(last) if last.is_empty() => {
                    let Poll::Ready(flushed) = self.socket.pin().poll_flush(cx) else {
                        return self.poll_write_timeout(cx);
                    };
                    flushed?;
                    self.write_timer = None;
                    self.final_bytes = FinalBytes::Done;
                }
                FinalBytes::Writing(last) => {
                    let Poll::Ready(count) = self.socket.pin().poll_write(cx, last) else {
                        return self.poll_write_timeout(cx);
                    };
                    let count = count?;
                    if count == 0 {
                        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                    }
                    last.advance(count);
                    self.write_timer = None;
                }
                // too many bytes are unacknowledged: the caller polls again after it has read an
                // acknowledgement
                FinalBytes::NotYet
                    if self
                        .ack_tracker
                        .as_ref()
                        .is_some_and(|ack_tracker| !ack_tracker.may_write()) =>
                {
                    return Poll::Pending;
                }
                FinalBytes::NotYet => {
                    match ready!(outbox.poll_take(cx, &mut self.unwritten_items, usize::MAX)) {
                        OutboxAction::Write => {
                            if let Some(ack_tracker) = &mut self.ack_tracker {
                                ack_tracker.request_ack(&mut self.unwritten_items);
                            }
                        }
                        OutboxAction::Finish(last) => self.final_bytes = FinalBytes::Writing(last),
                    }
                }
            }
        }
    }

    /// Closes the sending direction, then reads until the peer has closed its own.
    /// After [`CLOSE_READS_MAX`] reads, only the caller's timeout ends the wait.
    fn poll_close(
        &mut self,
        cx: &mut Context<'_>,
        discarded: &mut Discarded,
    ) -> Poll<io::Result<()>> {
        ready!(self.socket.pin().poll_shutdown(cx))?;
        let mut chunk = [const { MaybeUninit::uninit() }; READ_BYTES];
        while discarded.reads < CLOSE_READS_MAX {
            let mut read = ReadBuf::uninit(&mut chunk);
            ready!(
                match self.socket.tcp_mut().filter(|_| discarded.bytes >= CLOSE_TLS_BYTES_MAX) {
                    Some(tcp) => Pin::new(tcp).poll_read(cx, &mut read),
                    None => self.socket.pin().poll_read(cx, &mut read),
                }
            )?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            discarded.reads += 1;
            discarded.bytes += read.filled().len();
        }
        Poll::Pending
    }

    /// Writes and flushes the items taken from the outbox. With stream management, stanzas then
    /// wait for the peer's acknowledgement. All other items count as delivered after the flush.
    fn poll_write_items(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten_items.is_empty() {
            let Poll::Ready(count) = self.poll_write_some(cx) else {
                return self.poll_write_timeout(cx);
            };
            let mut count = count?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.write_timer = None;
            self.needs_flush = true;
            if self.ack_tracker.is_none() {
                self.unflushed_tokens.reserve(self.unwritten_items.len());
            }
            while let Some(first) = self.unwritten_items.front() {
                let length = written_length(first);
                let step = count.min(length.saturating_sub(self.first_item_written_bytes));
                self.first_item_written_bytes += step;
                count -= step;
                if self.first_item_written_bytes < length {
                    break;
                }
                self.first_item_written_bytes = 0;
                let written = self.unwritten_items.pop_front();
                self.unflushed_tokens.extend(written.and_then(
                    |item| match &mut self.ack_tracker {
                        Some(ack_tracker) => ack_tracker.record_written(item),
                        None => Some(item.token),
                    },
                ));
            }
        }
        if self.needs_flush {
            let Poll::Ready(flushed) = self.socket.pin().poll_flush(cx) else {
                return self.poll_write_timeout(cx);
            };
            flushed?;
            self.needs_flush = false;
            self.write_timer = None;
            std::mem::take(&mut self.unflushed_tokens).into_iter().for_each(T::delivered);
            spares::release_if_empty(&mut self.unwritten_items);
        }
        Poll::Ready(Ok(()))
    }

    /// Polls the write timeout, and starts its timer if none is running. Returns `Ready(Err)` once
    /// the timeout has expired.
    ///
    /// Call this whenever a write is blocked because the peer accepts no data.
    fn poll_write_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(self.write_timeout)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// See [`JOINED_BYTES_MAX`]. The transports of web clients need the bounds between items.
    fn should_join_items(&self) -> bool {
        matches!(self.socket, Socket::Plain(_) | Socket::Tls(_))
            && self.unwritten_items.iter().map(written_length).sum::<usize>() <= JOINED_BYTES_MAX
    }

    fn poll_write_some(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut slices = unwritten_slices(&self.unwritten_items, self.first_item_written_bytes);
        let Some(first) = slices.next() else { return Poll::Ready(Ok(0)) };
        let Some(second) = slices.next() else { return self.socket.pin().poll_write(cx, first) };
        let slices = [first, second].into_iter().chain(slices);
        if self.should_join_items() {
            let mut joined = SmallVec::<[u8; JOINED_BYTES_MAX]>::new();
            slices.for_each(|slice| joined.extend_from_slice(slice));
            return self.socket.pin().poll_write(cx, &joined);
        }
        if !self.socket.is_write_vectored() {
            return self.socket.pin().poll_write(cx, first);
        }
        let slices: SmallVec<[_; SLICES_MAX]> = slices.take(SLICES_MAX).map(IoSlice::new).collect();
        self.socket.pin().poll_write_vectored(cx, &slices)
    }

    /// Appends received bytes to `self.buffer` and returns their number. A result of 0 means that
    /// the peer has closed its sending direction.
    ///
    /// Reads onto the stack first, so that `self.buffer` need not reserve memory while the peer is
    /// silent.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut chunk = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut read = ReadBuf::uninit(&mut chunk);
        if self.buffer.is_empty() {
            release_buffer(std::mem::take(&mut self.buffer));
        }
        ready!(self.socket.pin().poll_read(cx, &mut read))?;
        if self.buffer.is_empty() && (1..=SPARE_BUFFER_BYTES).contains(&read.filled().len()) {
            self.buffer = spares::take::<BytesMut>()
                .unwrap_or_else(|| BytesMut::with_capacity(SPARE_BUFFER_BYTES));
        }
        self.buffer.extend_from_slice(read.filled());
        Poll::Ready(Ok(read.filled().len()))
    }
}

/// What is written for an item, in order.
fn slices_of<T: OutboxToken>(item: &OutboxItem<T>) -> [&[u8]; 3] {
    let [start, end] = item.token.tags();
    [start, &item.bytes, end]
}

fn written_length<T: OutboxToken>(item: &OutboxItem<T>) -> usize {
    slices_of(item).iter().map(|slice| slice.len()).sum()
}

/// What remains of `items` behind the first `written` bytes. No slice is empty.
fn unwritten_slices<T: OutboxToken>(
    items: &VecDeque<OutboxItem<T>>,
    mut written: usize,
) -> impl Iterator<Item = &[u8]> {
    items.iter().flat_map(slices_of).filter_map(move |slice| {
        let skipped = written.min(slice.len());
        written -= skipped;
        slice.get(skipped..).filter(|rest| !rest.is_empty())
    })
}

/// Keeps an empty read buffer as a spare if it has the size of one, and no stanza refers to it.
fn release_buffer(mut buffer: BytesMut) {
    // only a buffer that had to be reclaimed shows the size of its whole allocation
    if buffer.capacity() < SPARE_BUFFER_BYTES
        && buffer.try_reclaim(SPARE_BUFFER_BYTES)
        && buffer.capacity() == SPARE_BUFFER_BYTES
    {
        spares::keep(buffer);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;
    use std::task::Waker;

    use jabiru_host::net::{TcpListener, TcpStream};
    use rcgen::{CertificateParams, KeyPair};
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, ServerConfig};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

    use super::*;
    use crate::ack_tracker::AckRole;
    use crate::peer_tls::AnyCertificateVerifier;

    /// An item length so large that no kernel accepts the item in a single write.
    const LONG: usize = 64 << 20;

    /// Both ends of a TCP connection.
    async fn connect() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (tcp, peer) = tokio::join!(TcpStream::connect(address), listener.accept());
        (tcp.expect("it listens"), peer.expect("it comes").0)
    }

    /// A connection, and its peer, which reads nothing.
    async fn connect_to_silent_peer() -> (StreamConnection<u8>, TcpStream) {
        let (tcp, peer) = connect().await;
        (StreamConnection::new(Socket::Plain(tcp), Duration::from_millis(50)), peer)
    }

    /// Both ends of a TLS connection.
    pub(crate) async fn connect_by_tls() -> (TlsStream<TcpStream>, TlsStream<TcpStream>) {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
        let chain = vec![params.self_signed(&key).expect("signed").der().clone()];
        let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
        let server = ServerConfig::builder_with_provider(crate::crypto::provider())
            .with_safe_default_protocol_versions()
            .expect("supported")
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .expect("a pair");
        let client = ClientConfig::builder_with_provider(crate::crypto::provider())
            .with_safe_default_protocol_versions()
            .expect("supported")
            .dangerous()
            .with_custom_certificate_verifier(AnyCertificateVerifier::new())
            .with_no_client_auth();
        let (tcp, peer) = connect().await;
        let name = ServerName::try_from("localhost").expect("a name");
        let (server, client) = tokio::join!(
            TlsAcceptor::from(Arc::new(server)).accept(tcp),
            TlsConnector::from(Arc::new(client)).connect(name, peer),
        );
        (server.expect("a handshake").into(), client.expect("a handshake").into())
    }

    #[tokio::test]
    async fn bytes_that_tls_holds_back_need_no_further_item() {
        let (tls, mut peer) = connect_by_tls().await;
        let mut connection =
            StreamConnection::<u8>::new(Socket::Tls(Box::new(tls)), Duration::from_secs(60));
        let settings = AckSettings {
            role: |item| if item == b"?" { AckRole::NotCounted } else { AckRole::Counted },
            request: Bytes::from("?"),
            bytes_max: usize::MAX,
            timeout: Duration::from_secs(60),
        };
        connection.enable_acks(settings, Some(0));
        let (outbox, mut sent) = (Outbox::new(usize::MAX), 1);
        while !connection.needs_flush {
            sent += 10_000;
            outbox.push(Bytes::from(vec![b'x'; 10_000]), 0).expect("room");
            let _ = connection.poll_next_event(&mut Context::from_waker(Waker::noop()), &outbox);
        }
        assert!(connection.unwritten_items.is_empty(), "TLS has accepted all items");
        let mut received = vec![0; sent];
        let read = tokio::time::timeout(Duration::from_secs(20), peer.read_exact(&mut received));
        let write = async {
            loop {
                if let Err(error) = connection.next_event(&outbox).await {
                    break error;
                }
            }
        };
        tokio::select! {
            read = read => assert_eq!(read.expect("all bytes arrive").expect("it is open"), sent),
            error = write => panic!("{error}"),
        }
    }

    #[test]
    fn only_small_unshared_read_buffers_are_reused() {
        std::iter::from_fn(spares::take::<BytesMut>).for_each(drop);
        let small = SPARE_BUFFER_BYTES;
        for (size, is_shared, is_reused) in [
            (small, false, true),
            (small, true, false),
            (small + 4, false, false),
            (small + 1, false, false),
        ] {
            let mut buffer = BytesMut::with_capacity(size);
            buffer.extend_from_slice(b"<r/>");
            let _element = is_shared.then_some(buffer.split_to(4).freeze());
            release_buffer(buffer);
            assert_eq!(spares::take::<BytesMut>().is_some(), is_reused, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn joined_items_continue_behind_the_written_bytes() {
        let (tcp, mut peer) = connect().await;
        let mut connection =
            StreamConnection::<u8>::new(Socket::Plain(tcp), Duration::from_secs(60));
        let items = ["abc", "de"].map(|text| OutboxItem::new(Bytes::from(text), 0));
        connection.unwritten_items.extend(items);
        connection.first_item_written_bytes = 1;
        connection.flush(&Outbox::new(0)).await.expect("it is open");
        assert!(connection.abandon().is_empty());
        let mut received = Vec::new();
        peer.read_to_end(&mut received).await.expect("it was closed");
        assert_eq!(received, b"bcde");
    }

    #[derive(Debug, Default)]
    struct Tagged;

    impl OutboxToken for Tagged {
        fn tags(&self) -> [&[u8]; 2] {
            [b"<a>", b"</a>"]
        }
    }

    #[tokio::test]
    async fn tags_are_written_around_an_item_from_any_position() {
        for length in [1, JOINED_BYTES_MAX, 1 << 20] {
            let content = Bytes::from(vec![b'x'; length]);
            let whole = [b"<a>", &content[..], b"</a>"].concat().repeat(2);
            for written in [0, 1, 3, 4, length + 3, length + 6] {
                let (tls, mut peer) = connect_by_tls().await;
                let mut connection =
                    StreamConnection::new(Socket::Tls(tls.into()), Duration::from_secs(60));
                let item = || OutboxItem::new(content.clone(), Tagged);
                connection.unwritten_items.extend([item(), item()]);
                connection.first_item_written_bytes = written;
                let write = async {
                    connection.flush(&Outbox::new(0)).await.expect("it is open");
                    assert!(connection.is_between_items() && !connection.is_writing());
                    connection.socket.shutdown().await.expect("it is open");
                };
                let mut received = Vec::new();
                let ((), read) = tokio::join!(write, peer.read_to_end(&mut received));
                read.expect("it was closed");
                assert!(received == whole[written..], "{length} bytes, {written} written");
            }
        }
    }

    #[tokio::test]
    async fn last_bytes_of_a_stream_have_the_write_timeout() {
        let (mut connection, _peer) = connect_to_silent_peer().await;
        let outbox = Outbox::new(LONG);
        outbox.finish(Bytes::from(vec![b'x'; LONG]));
        let ended = tokio::time::timeout(Duration::from_secs(20), connection.next_event(&outbox));
        let error = ended.await.expect("it ends").expect_err("the peer does not read");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn closing_connection_stops_reading_a_flood() {
        let (mut connection, mut peer) = connect_to_silent_peer().await;
        let (mut discarded, mut written) = (Discarded::default(), 0);
        let flood = async {
            // it gives way after each piece, so the limit has to hold across polls
            while written < LONG {
                written += peer.write(&[b'x'; READ_BYTES]).await.expect("it is open");
                tokio::task::yield_now().await;
            }
        };
        let limit = poll_fn(|cx| {
            assert!(connection.poll_close(cx, &mut discarded).is_pending());
            if discarded.reads == CLOSE_READS_MAX { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::select! {
            () = flood => panic!("all was read"),
            () = limit => {}
        }
    }

    #[tokio::test]
    async fn closing_connection_discards_a_long_rest_without_decrypting_it() {
        let (tls, mut peer) = connect_by_tls().await;
        let mut connection = StreamConnection::<u8>::new(Socket::Tls(tls.into()), Duration::MAX);
        let mut discarded = Discarded::default();
        let closed = async {
            poll_fn(|cx| connection.poll_close(cx, &mut discarded)).await.expect("no error of TLS");
        };
        tokio::join!(closed, async {
            peer.write_all(&vec![b'x'; 2 << 20]).await.expect("it is read");
            peer.flush().await.expect("it is read");
            let tcp = peer.get_mut().0;
            tcp.write_all(b"no record of TLS").await.expect("it is read");
            tcp.shutdown().await.expect("it is open");
        });
        assert!(discarded.bytes > 1 << 20, "{discarded:?}");
    }

    #[tokio::test]
    async fn partly_written_item_is_returned_whole() {
        let (mut connection, _peer) = connect_to_silent_peer().await;
        let outbox = Outbox::new(2 * LONG);
        for (byte, length) in [(b'a', 3), (b'b', LONG), (b'c', 5)] {
            let item = Bytes::from(vec![byte; length]);
            assert!(outbox.push(item, byte).is_ok());
        }
        let error = connection.next_event(&outbox).await.expect_err("the peer does not read");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let mut unwritten = connection.abandon();
        unwritten.extend(outbox.close());
        let unwritten: Vec<(u8, usize)> =
            unwritten.iter().map(|item| (item.token, item.bytes.len())).collect();
        assert_eq!(unwritten, [(b'b', LONG), (b'c', 5)]);
    }

    #[tokio::test]
    async fn shutdown_takes_back_the_reset_and_keeps_unsent_bytes() {
        let (mut connection, mut peer) = connect_to_silent_peer().await;
        connection.reset_unless_shut_down();
        // more than the peer's kernel takes before a read
        let written = connection.socket.write(&vec![b' '; 4 << 20]).await.expect("written");
        peer.shutdown().await.expect("closed");
        connection.shutdown().await;
        assert_eq!(peer.read_to_end(&mut Vec::new()).await.expect("no reset"), written);
    }
}
