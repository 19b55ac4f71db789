//! What a stream does first after a standstill of its node. Meanwhile, the client might have resumed at
//! another node, and have sent that node the same stanzas that still wait in this socket.
//!
//! The stream waits until each node has answered or is lost. If another node has adopted the session, the
//! stream also waits for the merge. Usually it then goes on. In two cases, it handles only the `<a/>`
//! elements in the socket: if another session now has the stream, or if the client might have resumed at an
//! absent node. The latter is assumed if the client has closed the connection without ending its stream.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use jabiru_cluster::status::standstill::Standstill;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::read_pause::ReadPause;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_store::copies::absent_nodes;
use jabiru_util::info;
use jabiru_xml::framer::Frame;
use jabiru_xmpp::namespaces::{CLIENT, STREAM_MANAGEMENT};

use crate::listener::C2sListener;
use crate::stream::undecided_input::UndecidedInput;
use crate::stream::{C2sStream, C2sStreamEnd, wait_for_takeover};

/// Maximum amount of input that is read ahead to see whether the connection was closed. If there is more
/// input, the client counts as connected. This is an unmeasured default.
const READ_AHEAD_BYTES_MAX: usize = 256 << 10;

/// Reads the input that has arrived. Returns whether the client has closed the connection without ending its
/// stream.
async fn is_abandoned(connection: &mut StreamConnection<DeliveryToken>) -> bool {
    while connection.buffer.len() < READ_AHEAD_BYTES_MAX {
        let read = poll_fn(|cx| Poll::Ready(pin!(connection.read()).poll(cx))).await;
        match read {
            Poll::Ready(Ok(ConnectionEvent::Read)) => {}
            Poll::Ready(_) => return !connection.buffer.trim_ascii_end().ends_with(b"stream>"),
            Poll::Pending => break,
        }
    }
    false
}

/// Writes the outbox of `session` to `connection` until the connection has an event. Messages that have
/// waited in the outbox during a standstill first get a `<delay/>`. The result is
/// also `ConnectionEvent::Read` when there is something to do for the `undecided` input.
pub(super) fn next_event<'a>(
    connection: &'a mut StreamConnection<DeliveryToken>,
    session: &'a BoundSession,
    standstill: &'a Standstill,
    pause: &'a mut ReadPause,
    undecided: &'a mut Option<Box<UndecidedInput>>,
) -> impl Future<Output = io::Result<Option<ConnectionEvent>>> + 'a {
    poll_fn(move |cx| {
        if standstill.is_unsettled() {
            session.stamp_waiting();
        }
        if let Some(input) = undecided.as_mut() {
            if input.poll(cx).is_ready() {
                return Poll::Ready(Ok(Some(ConnectionEvent::Read)));
            } else if input.has_end() {
                return Poll::Pending;
            }
        }
        // create this future anew at each poll: it has no state, and keeping it would cost memory per client
        pin!(connection.next_event_after_pause(session.outbox(), pause)).poll(cx)
    })
}

impl C2sListener {
    /// After a standstill of this node, waits until it has learnt what the other nodes did in that time.
    pub(crate) async fn wait_after_standstill(&self) {
        if self.cluster.standstill.is_unsettled() {
            self.cluster.standstill.settled().await;
            self.router.adoption.absences.wait_for_reports().await;
        }
    }
}

impl C2sStream<'_> {
    /// After a standstill, waits until it is known whether this session still has its stream. If it has not,
    /// this function fails, and the stanzas in the buffer are neither handled nor counted. It never fails for
    /// a stream without resumption, whose client would not send these stanzas again. May read more input.
    pub(super) async fn confirm_ownership(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> Result<(), C2sStreamEnd> {
        let listener = self.listener;
        let number = self.session.number;
        let entry =
            self.stream_management.as_ref().and_then(|state| state.resumption_entry.as_ref());
        let Some(takeover) = entry.map(|entry| Arc::clone(&entry.takeover)) else {
            listener.wait_after_standstill().await;
            return Ok(());
        };
        let decided = async {
            loop {
                listener.wait_after_standstill().await;
                listener.router.adoption.absences.wait_for_merge(number).await;
                listener.router.adoption.absences.wait_for_rivals(number).await;
                if !listener.cluster.standstill.is_unsettled() {
                    break;
                }
            }
        };
        let end = tokio::select! {
            biased;
            () = wait_for_takeover(Some(takeover)) => self.end_by_takeover(),
            () = self.session.ended() => {
                // the client was asked to reconnect to another node: its last stanzas are still accepted
                if self.session.stream.is_moving() {
                    return Ok(());
                }
                C2sStreamEnd::Written
            }
            () = decided => {
                // Go on, unless a node is absent and the client has closed this connection. The client might
                // then have resumed at that node, and sent newer messages there. The old messages in this
                // socket are not handled, because they would get later timestamps than the newer ones.
                if absent_nodes(&listener.cluster).is_empty() || !is_abandoned(connection).await {
                    // add a `<delay/>` to the queued messages that have become late, as nothing was written
                    // during the wait
                    self.session.stamp_waiting();
                    return Ok(());
                }
                let bytes = connection.buffer.len();
                if bytes > 0 {
                    info!(
                        session = number,
                        bytes,
                        "a client has left during a standstill: its last stanzas count only if it sends them again"
                    );
                }
                C2sStreamEnd::ConnectionClosed
            }
        };
        // still handle the `<a/>` elements in the input, so that acknowledged stanzas are not delivered again
        while let Ok(Some(Frame::Element(raw))) = self.framer.next(&mut connection.buffer) {
            if raw.is("a", STREAM_MANAGEMENT, CLIENT) {
                self.process_stream_management(&raw, connection).map_err(C2sStreamEnd::Failed)?;
            }
        }
        Err(end)
    }
}
