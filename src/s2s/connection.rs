//! A stream that another server has opened, from the accepted socket to its end. The protocol is in
//! `s2s/negotiation/incoming`; this module does the I/O, and passes stanzas to the router.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use jabiru_host::net::TcpStream;
use jabiru_net::ack_window::AckTooHigh;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::resumption_table::ResumptionEntry;
use jabiru_net::peer_tls::PeerTlsInfo;
use jabiru_net::socket::Socket;
use jabiru_net::traffic_meters::StreamRateLimiter;
use jabiru_router::domain_flow_control::DomainFlowControl;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::metrics;
use jabiru_util::task::TaskSet;
use jabiru_util::{debug, info};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::stanza::Stanza;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsAcceptor;

use crate::S2sListener;
use crate::manager::incoming_streams::IncomingStreamGuard;
use crate::manager::stream_receipts::StreamReceipts;
use crate::manager::stream_sender::PeerNotReading;
use crate::manager::stream_sender::event_or_capacity;
use crate::manager::transit::TransitToken;
use crate::manager::trust::S2sPeerTrust;
use crate::negotiation::incoming::{
    DialbackRequest, IncomingS2sAction, IncomingS2sEvent, IncomingS2sMachine,
};
use crate::negotiation::{DialbackResult, S2sChannel, S2sProof};
use crate::reverse_direction::{ReverseDirection, ReverseEvent, SuspendedS2sStream};

/// A connection that another server has opened, with the state of its stream.
pub struct S2sConnection<'a> {
    pub(super) listener: &'a S2sListener,
    pub(super) address: SocketAddr,
    tls_mode: ListenerTlsMode,
    /// Signals that this node is stopping.
    shutdown: ShutdownWatch,
    pub(super) reverse: ReverseDirection,
    pub(super) receipts: StreamReceipts,
    pub(super) framer: Framer,
    pub(super) machine: IncomingS2sMachine,
    pub(super) peer_trust: S2sPeerTrust,
    /// Tasks that verify dialback keys of the peer.
    dialback_checks: TaskSet<(DialbackRequest, DialbackResult)>,
    /// The stream's entry in the table of incoming streams. Set after the first successful
    /// authentication.
    pub(super) registry_entry: Option<IncomingStreamGuard>,
    /// The time at which the stream must end because the peer's certificate expires. It is `None`
    /// if the stream does not depend on the certificate's expiry.
    certificate_expiry: Option<std::time::Instant>,
    /// Applies the rate limits of the domains that have sent stanzas on this stream.
    pub(super) rate_limiter: StreamRateLimiter,
    /// Flow control: slows the stream while its recipients' queues are full.
    pub(super) flow_control: DomainFlowControl,
    /// Size of the elements received since the last stanza. `count_stanza` counts these bytes
    /// towards the rate limit together with the next stanza.
    pub(super) uncounted_bytes: usize,
    /// The stream's entry in the table of resumable streams, or `None` if the stream cannot be
    /// resumed.
    pub(super) resumption_entry: Option<ResumptionEntry<DomainPair, SuspendedS2sStream>>,
}

/// Why the stream is no longer read.
pub(super) enum S2sConnectionEnd {
    /// The peer closed its stream.
    Closed,
    /// This server ends the stream, usually because of an error. The closing bytes are already
    /// queued for writing, and no further elements from the peer are processed.
    Refused,
    /// This server ends the stream although the peer made no error, for example because this node
    /// is stopping.
    ///
    /// Stanzas may still arrive while the stream closes. Without stream management, they are
    /// routed. With stream management, they are dropped, because the peer sends them again.
    Stopped,
    /// The connection failed.
    Lost(io::Error),
}

enum S2sConnectionEvent {
    Connection(io::Result<ConnectionEvent>),
    KeyVerified(DialbackRequest, DialbackResult),
    Reverse(ReverseEvent),
    /// There is nothing to handle: a pause in reading has ended, or the task of a dialback
    /// verification has failed.
    Nothing,
}

impl From<PeerNotReading> for S2sConnectionEnd {
    /// Ends the stream without sending a stream error, because the peer is not reading and would
    /// not receive it.
    fn from(_: PeerNotReading) -> Self {
        Self::Closed
    }
}

impl<'a> S2sConnection<'a> {
    /// Creates the state for a connection that was just accepted. [`Self::run`] then serves it.
    pub fn new(
        listener: &'a S2sListener,
        address: SocketAddr,
        tls_mode: ListenerTlsMode,
        shutdown: ShutdownWatch,
    ) -> Self {
        Self {
            listener,
            address,
            tls_mode,
            shutdown,
            reverse: ReverseDirection::new(&listener.modules.links),
            receipts: StreamReceipts::default(),
            framer: Framer::new(listener.unauthenticated_limits()),
            machine: IncomingS2sMachine::new(S2sChannel::Plain),
            peer_trust: S2sPeerTrust::plain(Arc::clone(listener.modules.links.trust())),
            dialback_checks: TaskSet::new(),
            registry_entry: None,
            certificate_expiry: None,
            rate_limiter: StreamRateLimiter::default(),
            flow_control: DomainFlowControl::default(),
            uncounted_bytes: 0,
            resumption_entry: None,
        }
    }

    /// Serves the connection until it ends. Futures that are needed only for a while are boxed, so
    /// that an idle stream uses little memory.
    pub async fn run(mut self: Box<Self>, tcp: TcpStream) {
        let write_timeout = self.listener.modules.links.trust().config.write_timeout.get();
        let mut connection = Some(StreamConnection::new(Socket::Plain(tcp), write_timeout));
        let end = self.process_events(&mut connection).await;
        Box::pin(self.end_stream(connection, end)).await;
    }

    async fn process_events(
        &mut self,
        connection: &mut Option<StreamConnection<TransitToken<DeliveryToken>>>,
    ) -> S2sConnectionEnd {
        let deadline = Instant::now() + self.listener.config.negotiation_timeout.get();
        if self.tls_mode == ListenerTlsMode::DirectTls {
            match Box::pin(self.start_tls(connection, None, deadline)).await {
                Ok(()) => self.machine = IncomingS2sMachine::new(S2sChannel::Tls),
                Err(end) => return end,
            }
        }
        loop {
            self.listener.modules.router.modules.cluster.standstill.settled().await;
            let paused_until = match self.process_frames(connection, deadline).await {
                Ok(paused_until) => paused_until,
                Err(end) => return end,
            };
            self.reverse.note_reading_paused(paused_until.is_some());
            let Some(open) = connection.as_mut() else { return S2sConnectionEnd::Refused };
            let is_authenticated = self.machine.is_authenticated();
            let stream_entry = self.registry_entry.as_ref().map(|guard| Arc::clone(&guard.entry));
            let close_requested = async {
                match &stream_entry {
                    Some(stream_entry) => stream_entry.close_signal.notified().await,
                    None => std::future::pending().await,
                }
            };
            let takeover = self.resumption_entry.as_ref().map(|entry| Arc::clone(&entry.takeover));
            let taken_over = async {
                match &takeover {
                    Some(takeover) => takeover.notified().await,
                    None => std::future::pending().await,
                }
            };
            let certificate_expiry = self.certificate_expiry;
            let expired = async {
                match certificate_expiry {
                    Some(certificate_expiry) => sleep_until(certificate_expiry.into()).await,
                    None => std::future::pending().await,
                }
            };
            let event = tokio::select! {
                () = self.shutdown.started() => {
                    self.refuse(&StreamCondition::SystemShutdown.into()).await;
                    return S2sConnectionEnd::Stopped;
                }
                () = close_requested => {
                    self.refuse(&StreamCondition::Reset.into()).await;
                    return S2sConnectionEnd::Stopped;
                }
                () = taken_over => return S2sConnectionEnd::Lost(io::ErrorKind::ConnectionReset.into()),
                () = expired => {
                    let text = "your certificate is not valid any more";
                    self.refuse(&StreamError::new(StreamCondition::Reset, text)).await;
                    return S2sConnectionEnd::Stopped;
                }
                () = sleep_until(deadline), if !is_authenticated => {
                    let condition = StreamCondition::ConnectionTimeout;
                    let text = "authentication took too long";
                    self.refuse(&StreamError::new(condition, text)).await;
                    return S2sConnectionEnd::Refused;
                }
                Some(verification) = self.dialback_checks.join_next() => match verification {
                    Ok((request, verdict)) => S2sConnectionEvent::KeyVerified(request, verdict),
                    Err(_) => S2sConnectionEvent::Nothing,
                },
                () = sleep_until(paused_until.unwrap_or(deadline)), if paused_until.is_some() => {
                    S2sConnectionEvent::Nothing
                }
                answer = self.receipts.next_answer(self.machine.handled()) => {
                    if let Err(error) = self.reverse.send_element(answer) {
                        return error.into();
                    }
                    S2sConnectionEvent::Nothing
                }
                event = self.reverse.next() => {
                    S2sConnectionEvent::Reverse(event)
                }
                event = event_or_capacity(self.reverse.outbox(), open.next_event_unless_paused(
                    self.reverse.outbox(),
                    paused_until.is_some(),
                )) => S2sConnectionEvent::Connection(event),
            };
            match event {
                S2sConnectionEvent::Connection(Ok(ConnectionEvent::Read))
                | S2sConnectionEvent::Nothing => {}
                // the peer has closed the connection but not the stream, which can be resumed
                S2sConnectionEvent::Connection(Ok(ConnectionEvent::PeerClosed))
                    if self.resumption_entry.is_some() =>
                {
                    return S2sConnectionEnd::Lost(io::ErrorKind::UnexpectedEof.into());
                }
                S2sConnectionEvent::Connection(Ok(ConnectionEvent::PeerClosed)) => {
                    return S2sConnectionEnd::Closed;
                }
                S2sConnectionEvent::Connection(Ok(ConnectionEvent::OutputFinished)) => {
                    return S2sConnectionEnd::Refused;
                }
                S2sConnectionEvent::Connection(Err(error)) => return S2sConnectionEnd::Lost(error),
                S2sConnectionEvent::Reverse(ReverseEvent::Stanzas(items)) => {
                    self.reverse.send_stanzas(items)
                }
                S2sConnectionEvent::Reverse(ReverseEvent::AckMissing) => {
                    return S2sConnectionEnd::Lost(io::ErrorKind::TimedOut.into());
                }
                S2sConnectionEvent::Reverse(ReverseEvent::Retire) => {
                    match self.reverse.retire_link(open).await {
                        Ok(has_ended) => self.note_bidirectional(!has_ended),
                        Err(error) => return S2sConnectionEnd::Lost(error),
                    }
                }
                S2sConnectionEvent::KeyVerified(request, verdict) => {
                    let mut out = Vec::new();
                    self.machine.handle(
                        IncomingS2sEvent::KeyVerified(request, verdict),
                        &self.peer_trust,
                        &mut out,
                    );
                    if let Err(end) = self.perform_actions(out, connection, deadline).await {
                        return end;
                    }
                }
            }
        }
    }

    /// Processes the complete elements in the read buffer. If the peer requests TLS, the handshake
    /// must finish by `deadline`.
    ///
    /// Returns `None` once all elements are processed. Stops early if a rate limit or flow control
    /// pauses reading, and returns the time at which the pause ends.
    async fn process_frames(
        &mut self,
        connection: &mut Option<StreamConnection<TransitToken<DeliveryToken>>>,
        deadline: Instant,
    ) -> Result<Option<Instant>, S2sConnectionEnd> {
        loop {
            if let Some(paused_until) = self.read_paused_until() {
                return Ok(Some(paused_until));
            }
            let Some(open) = connection.as_mut() else { return Err(S2sConnectionEnd::Refused) };
            let mut out = Vec::new();
            match self.framer.next(&mut open.buffer) {
                Ok(None) => return Ok(None),
                Ok(Some(Frame::Close)) => return Err(S2sConnectionEnd::Closed),
                Ok(Some(Frame::Open(header))) => {
                    self.machine.handle(
                        IncomingS2sEvent::Opened(&header),
                        &self.peer_trust,
                        &mut out,
                    );
                }
                Ok(Some(Frame::Element(raw))) => {
                    self.uncounted_bytes = self.uncounted_bytes.saturating_add(raw.bytes.len());
                    self.machine.handle(
                        IncomingS2sEvent::Element(&raw),
                        &self.peer_trust,
                        &mut out,
                    );
                }
                Err(error) => {
                    self.refuse(&jabiru_net::connections::xml_stream_error(error)).await;
                    return Err(S2sConnectionEnd::Refused);
                }
            }
            self.perform_actions(out, connection, deadline).await?;
        }
    }

    /// Carries out the actions that the state machine has returned. If one of the actions starts
    /// TLS, the handshake must finish by `deadline`.
    async fn perform_actions(
        &mut self,
        actions: Vec<IncomingS2sAction>,
        connection: &mut Option<StreamConnection<TransitToken<DeliveryToken>>>,
        deadline: Instant,
    ) -> Result<(), S2sConnectionEnd> {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                IncomingS2sAction::Stanza(stanza) => {
                    if let Some(guard) = &self.registry_entry {
                        guard.entry.note_stanza();
                    }
                    self.count_stanza(&stanza);
                    self.reverse.note_stanza();
                    self.listener.stanzas.increment(1);
                    self.route(stanza);
                }
                IncomingS2sAction::ErrorReply(stanza) => self.listener.modules.router.route(stanza),
                IncomingS2sAction::Send(bytes) => self.reverse.send_element(bytes)?,
                IncomingS2sAction::Bidirectional(pair, bytes_max) => {
                    self.send_on_this_stream(&pair, bytes_max);
                }
                IncomingS2sAction::AcksEnabled(id) => {
                    self.enable_stream_management(id);
                    // the peer does not count stanzas that were sent before `<enabled/>`, so they
                    // must be written first
                    let open = connection.as_mut().ok_or(S2sConnectionEnd::Closed)?;
                    open.flush(self.reverse.outbox()).await.map_err(S2sConnectionEnd::Lost)?;
                    self.reverse.enable_counting();
                }
                IncomingS2sAction::Resume(pair, id, h) => {
                    Box::pin(self.resume(pair, id, h)).await?
                }
                IncomingS2sAction::AckRequested(received) => {
                    if let Some(answer) = self.receipts.request(received) {
                        self.reverse.send_element(answer)?;
                    }
                }
                IncomingS2sAction::Acknowledged(h) => match self.reverse.acknowledge(h) {
                    Ok(true) => self.note_bidirectional(false),
                    Ok(false) => {}
                    Err(AckTooHigh) => {
                        self.receipts.settle().await;
                        self.refuse_acknowledgement(h);
                        return Err(S2sConnectionEnd::Refused);
                    }
                },
                IncomingS2sAction::Restart => {
                    self.framer.restart();
                    self.framer.set_limits(self.listener.authenticated_limits());
                }
                IncomingS2sAction::VerifyKey(request) => {
                    let links = Arc::clone(&self.listener.modules.links);
                    self.dialback_checks.spawn(async move {
                        let verdict = links.verify_dialback_key(request.clone()).await;
                        (request, verdict)
                    });
                }
                IncomingS2sAction::Authenticated(theirs, proof) => {
                    info!(%theirs, address = %self.address, proof = proof.word(), "a server has connected");
                    self.framer.set_limits(self.listener.authenticated_limits());
                    let tls = self.peer_trust.tls_info().map(|tls| (tls.version, tls.cipher));
                    let incoming_streams = &self.listener.modules.incoming_streams;
                    let guard = self
                        .registry_entry
                        .get_or_insert_with(|| incoming_streams.register(self.address, tls));
                    guard.entry.note_proof(theirs, proof);
                    if proof == S2sProof::Certificate {
                        self.certificate_expiry = self.peer_trust.certificate_expiry();
                    }
                }
                IncomingS2sAction::AuthFailed => {
                    debug!(address = %self.address, "another server failed to authenticate");
                    self.listener.count_failed_authentication(self.address);
                }
                IncomingS2sAction::Close(last_bytes, error) => {
                    debug!(%error, "stream refused");
                    metrics::count(metrics::S2S_CLOSED, error.condition.word());
                    self.receipts.settle().await;
                    let answer = self.receipts.last_answer().unwrap_or_default();
                    self.reverse.finish([answer, last_bytes].concat().into());
                    return Err(S2sConnectionEnd::Refused);
                }
                IncomingS2sAction::StartTls(domain) => {
                    Box::pin(self.start_tls(connection, Some(domain.as_str()), deadline)).await?;
                    self.framer.restart();
                    let mut more = Vec::new();
                    self.machine.handle(IncomingS2sEvent::Secured, &self.peer_trust, &mut more);
                    actions.extend(more);
                }
            }
        }
        Ok(())
    }

    /// Performs the TLS handshake, which must finish by `deadline`. Any data received before the
    /// handshake is discarded (RFC 6120 §5.4.3.1).
    ///
    /// This server presents the first certificate that it finds among these:
    /// - the certificate for the name in the peer's SNI, if the peer has sent a name,
    /// - the certificate for the local `domain`,
    /// - the default certificate.
    async fn start_tls(
        &mut self,
        connection: &mut Option<StreamConnection<TransitToken<DeliveryToken>>>,
        domain: Option<&str>,
        deadline: Instant,
    ) -> Result<(), S2sConnectionEnd> {
        let mut plain = connection.take().ok_or(S2sConnectionEnd::Closed)?;
        plain.flush(self.reverse.outbox()).await.map_err(S2sConnectionEnd::Lost)?;
        let Socket::Plain(tcp) = plain.into_socket() else { return Err(S2sConnectionEnd::Closed) };
        let acceptor = TlsAcceptor::from(self.listener.tls_config(domain));
        let tls = tokio::select! {
            accepted = acceptor.accept(tcp) => accepted.map_err(S2sConnectionEnd::Lost)?,
            () = sleep_until(deadline) => {
                return Err(S2sConnectionEnd::Lost(io::ErrorKind::TimedOut.into()));
            }
            // a peer that is silent must not delay the stop
            () = self.shutdown.started() => return Err(S2sConnectionEnd::Refused),
        };
        self.peer_trust.set_tls_info(PeerTlsInfo::from_handshake(tls.get_ref().1));
        let write_timeout = self.listener.modules.links.trust().config.write_timeout.get();
        *connection = Some(StreamConnection::new(Socket::Tls(Box::new(tls.into())), write_timeout));
        Ok(())
    }

    pub(super) fn route(&mut self, stanza: Stanza) {
        let receipt = self.receipts.add(&stanza, self.machine.handled());
        crate::link_input::route_received(&self.listener.modules.router, stanza, receipt);
    }
}

// Flow control for an incoming stream from another server. Reading pauses while the peer's domain
// exceeds its rate limit, or while other nodes are behind in processing the stream's stanzas.
// Reading slows down while the recipients' queues are full.
impl S2sConnection<'_> {
    /// Returns the time until which reading from the stream is paused, or `None` if it is not
    /// paused.
    pub(super) fn read_paused_until(&self) -> Option<Instant> {
        let congested_until =
            self.flow_control.slowed_until(self.listener.modules.router.congestion());
        let rate_limited_until = self.rate_limiter.next_allowed_at();
        if let Some(guard) = &self.registry_entry {
            guard.entry.note_paused(rate_limited_until.is_some());
        }
        self.reverse.note_unread(rate_limited_until.is_some());
        rate_limited_until
            .max(congested_until)
            .max(self.flow_control.backpressure_until())
            .map(Instant::from_std)
    }

    /// Counts a received stanza towards flow control and the rate limit. Its size is taken to be
    /// the number of bytes read since the previous stanza.
    pub(super) fn count_stanza(&mut self, stanza: &Stanza) {
        let bytes = std::mem::take(&mut self.uncounted_bytes);
        let links = &self.listener.modules.links;
        let theirs = stanza.from.as_ref().map_or("", |from| from.domain());
        self.flow_control.count(self.listener.modules.router.congestion(), theirs, bytes);
        let rate = links.trust().config.incoming_rate(theirs);
        if !rate.is_unlimited() {
            self.rate_limiter.count(&links.incoming_rates, (theirs, rate), (bytes, 1));
        }
    }
}
