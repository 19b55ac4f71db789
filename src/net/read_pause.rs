//! Pausing the reading of a connection: the server writes and does not read, so incoming data waits
//! in the kernel and TCP slows the peer down.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;

use tokio::time::Sleep;

use crate::ack_tracker::OutboxToken;
use crate::connection::{ConnectionEvent, StreamConnection};
use crate::outbox::Outbox;

/// Timer that ends a pause in reading from a connection, or `None` if reading is not paused. It is
/// boxed because few connections have one.
pub type ReadPause = Option<Pin<Box<Sleep>>>;

impl<T: OutboxToken + Unpin> StreamConnection<T> {
    /// Waits for the next event, like [`StreamConnection::next_event`]. If `is_paused` is true,
    /// this method only writes to the connection, and does not read. Safe to cancel.
    ///
    /// # Errors
    /// As [`StreamConnection::next_event`].
    pub async fn next_event_unless_paused(
        &mut self,
        outbox: &Outbox<T>,
        is_paused: bool,
    ) -> io::Result<ConnectionEvent> {
        poll_fn(|cx| match is_paused {
            true => self.poll_write_to_end(cx, outbox).map_ok(|()| ConnectionEvent::OutputFinished),
            false => self.poll_next_event(cx, outbox),
        })
        .await
    }

    /// Waits for the next event, or for the end of a pause in reading. Safe to cancel.
    ///
    /// While the timer `pause` runs, this method only writes to the connection, and does not read.
    /// When the timer fires, the result is `None`. The caller then decides whether to pause again.
    ///
    /// # Errors
    /// As [`StreamConnection::next_event`].
    pub async fn next_event_after_pause(
        &mut self,
        outbox: &Outbox<T>,
        pause: &mut ReadPause,
    ) -> io::Result<Option<ConnectionEvent>> {
        poll_fn(|cx| {
            if let Some(ack_tracker) = &mut self.ack_tracker {
                ack_tracker.is_reading_paused = pause.is_some();
            }
            let Some(timer) = pause.as_mut() else {
                return self.poll_next_event(cx, outbox).map_ok(Some);
            };
            if timer.as_mut().poll(cx).is_pending() {
                return self
                    .poll_write_to_end(cx, outbox)
                    .map_ok(|()| Some(ConnectionEvent::OutputFinished));
            }
            if let Some(ack_tracker) = &mut self.ack_tracker {
                ack_tracker.restart_timeout();
            }
            Poll::Ready(Ok(None))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use jabiru_host::net::{TcpListener, TcpStream};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::sleep;

    use super::*;
    use crate::socket::Socket;

    #[tokio::test]
    async fn paused_connection_is_written_and_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (tcp, peer) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (mut peer, _) = peer.expect("it comes");
        let socket = Socket::Plain(tcp.expect("it listens"));
        let mut connection = StreamConnection::new(socket, Duration::from_secs(5));
        let outbox = Outbox::new(100);
        peer.write_all(b"from peer").await.expect("written");
        outbox.push(Bytes::from("to peer"), ()).expect("room");
        let mut pause = Some(Box::pin(sleep(Duration::from_millis(50))));
        let event =
            connection.next_event_after_pause(&outbox, &mut pause).await.expect("it is open");
        assert!(event.is_none() && connection.buffer.is_empty());
        let mut received = [0; 7];
        peer.read_exact(&mut received).await.expect("it was written");
        let event =
            connection.next_event_after_pause(&outbox, &mut None).await.expect("it is open");
        assert_eq!(
            (event, &connection.buffer[..]),
            (Some(ConnectionEvent::Read), &b"from peer"[..])
        );
    }
}
