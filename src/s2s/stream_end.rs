//! Ends a stream that another server has opened. This module writes the closing bytes, accepts
//! stanzas that are still arriving, and reroutes the stanzas that the peer has not received.

use bytes::Bytes;
use jabiru_net::ack;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::STREAM_CLOSE_TIME_MAX;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::debug;
use jabiru_util::metrics;
use jabiru_xml::framer::Frame;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use tokio::time::timeout;

use crate::connection::{S2sConnection, S2sConnectionEnd};
use crate::manager::transit::TransitToken;
use crate::negotiation::incoming::{IncomingS2sAction, IncomingS2sEvent};

impl S2sConnection<'_> {
    pub(super) async fn end_stream(
        &mut self,
        connection: Option<StreamConnection<TransitToken<DeliveryToken>>>,
        end: S2sConnectionEnd,
    ) {
        if matches!(end, S2sConnectionEnd::Lost(_)) && self.suspend() {
            return;
        }
        // the stream cannot be resumed
        self.resumption_entry = None;
        self.reverse.stop_sending();
        let is_stopped = matches!(end, S2sConnectionEnd::Stopped);
        let mut unwritten = match end {
            S2sConnectionEnd::Lost(error) => {
                debug!(%error, "connection lost");
                let unwritten = connection.map(StreamConnection::abandon);
                return self.reverse.end(unwritten.unwrap_or_default());
            }
            S2sConnectionEnd::Closed => {
                self.receipts.settle().await;
                self.reverse.abort(self.final_bytes("</stream:stream>".into()))
            }
            S2sConnectionEnd::Refused | S2sConnectionEnd::Stopped => Vec::new(),
        };
        let Some(mut connection) = connection else { return };
        // a peer that does not read misses these last bytes
        let written = connection.write_to_end(self.reverse.outbox());
        let _ = timeout(STREAM_CLOSE_TIME_MAX, written).await;
        if is_stopped {
            let _ = timeout(STREAM_CLOSE_TIME_MAX, self.read_until_close(&mut connection)).await;
        }
        unwritten.splice(0..0, connection.shutdown().await);
        self.reverse.end(unwritten);
    }

    /// Keeps reading until the peer closes its stream (RFC 6120 §4.4). Without stream management,
    /// the stanzas that still arrive are routed, because they would otherwise be lost. With stream
    /// management they are ignored, because the peer will resend them.
    async fn read_until_close(
        &mut self,
        connection: &mut StreamConnection<TransitToken<DeliveryToken>>,
    ) {
        let has_acks = self.machine.handled().is_some();
        loop {
            let mut out = Vec::new();
            match self.framer.next(&mut connection.buffer) {
                Ok(Some(Frame::Element(raw))) => {
                    self.machine.handle(
                        IncomingS2sEvent::Element(&raw),
                        &self.peer_trust,
                        &mut out,
                    );
                }
                Ok(None) => match connection.read().await {
                    Ok(ConnectionEvent::Read) => {}
                    Ok(ConnectionEvent::PeerClosed | ConnectionEvent::OutputFinished) | Err(_) => {
                        return;
                    }
                },
                Ok(Some(Frame::Close | Frame::Open(_))) | Err(_) => return,
            }
            for action in out {
                match action {
                    IncomingS2sAction::Stanza(stanza) if !has_acks => self.route(stanza),
                    IncomingS2sAction::Acknowledged(h) => {
                        // a count that is too high no longer matters at the end of the stream
                        let _ = self.reverse.acknowledge(h);
                    }
                    IncomingS2sAction::Close(..) => return,
                    _ => {}
                }
            }
        }
    }

    /// Ends the stream with a stream error, which is written after the elements that are already
    /// queued. This method does not stop reading: the caller decides whether stanzas that still
    /// arrive are processed.
    pub(super) async fn refuse(&mut self, error: &StreamError) {
        self.receipts.settle().await;
        debug!(%error, "stream refused");
        metrics::count(metrics::S2S_CLOSED, error.condition.word());
        self.reverse.send_remaining();
        let last_bytes = self.machine.fail(error, &self.listener.default_domain, &self.peer_trust);
        self.reverse.finish(self.final_bytes(last_bytes));
    }

    /// Ends the stream because the peer has acknowledged more stanzas than this server has sent
    /// (XEP-0198 §6). `h` is the number of stanzas that the peer claims to have received.
    pub(super) fn refuse_acknowledgement(&mut self, h: u32) {
        let error = StreamCondition::UndefinedCondition;
        debug!(h, "stream refused: more is acknowledged than was sent");
        metrics::count(metrics::S2S_CLOSED, error.word());
        let last_bytes = ack::too_high(h, self.reverse.sent());
        self.reverse.send_remaining();
        self.reverse.finish(self.final_bytes(last_bytes));
    }

    /// Returns the bytes that close the stream: a final acknowledgement if stream management is
    /// enabled, and then `last_bytes`.
    fn final_bytes(&self, last_bytes: Bytes) -> Bytes {
        match self.machine.handled().map(|received| self.receipts.safe_count(received)) {
            Some(handled) => [&ack::answer(handled)[..], &last_bytes].concat().into(),
            None => last_bytes,
        }
    }
}
