//! The task of one BOSH session. It transfers data between the client's HTTP requests and "the stream", an
//! in-process XMPP stream that the server handles like any other client connection (`net::socket`).

use std::future::poll_fn;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jabiru_net::websocket_framing::WebSocketEncoder;
use jabiru_util::debug;
use jabiru_xml::element::Element;
use jabiru_xml::limits::Limits;
use jabiru_xmpp::namespaces::FRAMING;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use crate::bosh::BoshSessionEntry;
use crate::bosh::ack_proxy::{AckProxy, AckProxyAction};
use crate::bosh::body::{BoshBody, BoshPurpose, START_TAG_BYTES_MAX, terminate_body};
use crate::bosh::exchange::{BoshExchange, BoshReply};

/// How long the task waits for the XMPP stream to close after the BOSH session has ended. This is
/// an unmeasured default.
const STREAM_END_TIME_MAX: Duration = Duration::from_secs(5);

/// How long the task waits for the XMPP stream to close if the BOSH session has ended with client
/// data still unread. This is an unmeasured default.
///
/// The value is high because the stream may read slowly, for example if the account exceeds its rate limit.
const STREAM_DRAIN_TIME_MAX: Duration = Duration::from_secs(75);

/// Limit for the client's data that waits to be written to the stream, in bytes. At the limit, the
/// session takes no further requests until the stream has read some of the data.
const UNWRITTEN_BYTES_MAX: usize = 64 << 10;

/// Number of bytes read from the stream at a time. This is an unmeasured default, chosen to hold
/// several chat messages.
const READ_BYTES: usize = 4 * 1024;

const STREAM_CLOSE: &[u8] = b"</stream:stream>";

/// A request on its way to its session.
#[derive(Debug)]
pub(crate) struct BoshRequest {
    /// The attributes of the request's `<body/>` tag. The payload is not parsed yet.
    pub(crate) body: BoshBody,
    /// The body of the HTTP request. The session reads the payload from it.
    pub(crate) bytes: Bytes,
    pub(crate) reply: BoshReply,
}

/// The configured limits, as they apply to requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BoshLimits {
    /// Maximum size of a request until the client has authenticated.
    pub(crate) unauthenticated_bytes_max: usize,
    /// Limits for each element. They are always those of an authenticated client, because one request can
    /// carry both the login and stanzas. Before the login, the XMPP stream applies stricter limits itself.
    pub(crate) element: Limits,
}

impl BoshLimits {
    /// Derives the limits for requests from those of a stream before and after authentication.
    pub(crate) fn new(unauthenticated: Limits, authenticated: Limits) -> Self {
        let unauthenticated_bytes_max = unauthenticated.stanza_bytes_max + START_TAG_BYTES_MAX;
        Self { unauthenticated_bytes_max, element: authenticated }
    }
}

pub(crate) struct BoshSession {
    exchange: BoshExchange,
    ack_proxy: AckProxy,
    websocket_encoder: WebSocketEncoder,
    /// Bytes from the client's side that are not yet written to the stream.
    unwritten: BytesMut,
    /// Whether the client has authenticated. Before that, large requests are refused.
    is_trusted: bool,
    limits: BoshLimits,
}

impl BoshSession {
    /// Creates a session; `header` opens its stream.
    pub(crate) fn new(exchange: BoshExchange, header: &Bytes, limits: BoshLimits) -> Self {
        Self {
            exchange,
            ack_proxy: AckProxy::default(),
            websocket_encoder: WebSocketEncoder::default(),
            unwritten: BytesMut::from(&header[..]),
            is_trusted: false,
            limits,
        }
    }

    /// Transfers data between the client's requests and `stream` until the session ends. `entry` is
    /// a guard that then removes the session from this node's table of BOSH sessions.
    pub(crate) async fn run(
        mut self,
        stream: DuplexStream,
        mut requests: mpsc::Receiver<BoshRequest>,
        entry: BoshSessionEntry,
    ) {
        let (mut reader, mut writer) = split(stream);
        let mut read = BytesMut::with_capacity(READ_BYTES);
        while !self.exchange.is_over() {
            let deadline = self.exchange.deadline();
            tokio::select! {
                request = requests.recv(), if self.unwritten.len() < UNWRITTEN_BYTES_MAX => {
                    let Some(request) = request else { break };
                    self.handle_request(request);
                }
                written = writer.write_buf(&mut self.unwritten), if !self.unwritten.is_empty() => {
                    // the stream has ended; do not leave the loop, because its last output must still be read
                    if written.is_err() {
                        self.unwritten.clear();
                    }
                }
                count = reader.read_buf(&mut read), if self.exchange.has_capacity() => {
                    match count {
                        Ok(0) | Err(_) => self.exchange.stream_ended(None),
                        Ok(_) => {
                            self.handle_stream_bytes(&read);
                            read.clear();
                        }
                    }
                }
                () = poll_fn(|cx| self.exchange.poll_lost(cx)) => {}
                () = sleep_until(deadline) => {}
            }
            self.exchange.answer_due_requests(Instant::now());
        }
        debug!("BOSH session ended");
        // requests that arrive from here on are answered with an error at once
        drop((entry, requests));
        let time_max =
            if self.unwritten.is_empty() { STREAM_END_TIME_MAX } else { STREAM_DRAIN_TIME_MAX };
        let end = async {
            writer.write_all_buf(&mut self.unwritten).await?;
            writer.shutdown().await?;
            // read until the stream ends, so that it can return its undelivered stanzas to the router
            while reader.read_buf(&mut read).await? > 0 {
                read.clear();
            }
            Ok::<_, std::io::Error>(())
        };
        let _ = timeout(time_max, end).await;
    }

    fn handle_request(&mut self, BoshRequest { mut body, bytes, reply }: BoshRequest) {
        let bytes_max =
            if self.is_trusted { usize::MAX } else { self.limits.unauthenticated_bytes_max };
        if let Err(error) = body.read_payload(&bytes, bytes_max, self.limits.element) {
            // a failure is ignored: it means that the client has closed the connection of the request
            let _ = reply.send(terminate_body(Some(error.condition())));
            return self.exchange.finish(error.condition());
        }
        for request in self.exchange.accept_request(body, reply, Instant::now()) {
            if let BoshPurpose::Restart(header) = &request.purpose {
                self.unwritten.extend_from_slice(header);
            }
            for element in &request.payload {
                match self.ack_proxy.handle_client_element(element) {
                    AckProxyAction::Discard => continue,
                    AckProxyAction::Answer(answer) => {
                        self.exchange.queue_element(answer);
                        continue;
                    }
                    AckProxyAction::ForwardAfter(first) => self.unwritten.extend_from_slice(&first),
                    AckProxyAction::Forward => {}
                }
                self.unwritten.extend_from_slice(element);
            }
            if request.purpose == BoshPurpose::Terminate {
                self.unwritten.extend_from_slice(STREAM_CLOSE);
                self.exchange.terminated();
            }
        }
        self.acknowledge();
    }

    fn handle_stream_bytes(&mut self, bytes: &[u8]) {
        let mut messages = Vec::new();
        let encoded = self
            .websocket_encoder
            .encode(bytes, |parts| messages.push(Bytes::from(parts.concat())));
        if encoded.is_err() {
            return self.exchange.stream_ended(None);
        }
        for message in messages {
            self.is_trusted |= message.starts_with(b"<success");
            if let Some(framing) = framing_element(&message) {
                match framing.name.as_str() {
                    "open" => {
                        let id = framing.attribute("id").map(Into::into).unwrap_or_default();
                        let from = framing.attribute("from").map(Into::into);
                        self.exchange.set_stream_origin(id, from);
                    }
                    _ => self.exchange.stream_ended(None),
                }
                continue;
            }
            let is_error = message.starts_with(b"<stream:error");
            if self.ack_proxy.handle_stream_element(&message, self.exchange.stanzas())
                == AckProxyAction::Forward
            {
                self.exchange.queue_element(message);
            }
            if is_error {
                self.exchange.stream_ended(Some("remote-stream-error"));
            }
        }
        self.acknowledge();
    }

    /// On behalf of the client, tells the stream how many stanzas the client has received
    /// (XEP-0198). Does nothing unless the stream has requested an acknowledgement.
    ///
    /// A stanza counts as received once a later HTTP request has confirmed the response that carried it. If
    /// the client has confirmed no further stanzas, its pending HTTP request is answered early. The client
    /// then sends its next HTTP request, which confirms the earlier responses.
    fn acknowledge(&mut self) {
        if let Some(answer) = self.ack_proxy.acknowledge(self.exchange.received()) {
            self.unwritten.extend_from_slice(&answer);
        } else if self.ack_proxy.is_ack_requested() {
            self.exchange.request_ack();
        }
    }
}

/// Parses the `<open/>` or `<close/>` element that marks the start or the end of the stream.
/// Returns `None` if `message` is anything else.
///
/// These elements belong to WebSocket (RFC 7395), not to BOSH. They appear here because this module
/// reuses the WebSocket framing to split the stream into elements.
fn framing_element(message: &Bytes) -> Option<Element> {
    let is_framing = message.starts_with(b"<open ") || message.starts_with(b"<close ");
    let element = is_framing.then(|| Element::parse(message, "").ok()).flatten();
    element.filter(|element| element.ns == FRAMING)
}
