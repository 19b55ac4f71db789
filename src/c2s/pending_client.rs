//! Negotiation of a client's connection, from the accepted socket to a bound session.
//!
//! The protocol is in `c2s::negotiation`. This module does the I/O and the other work that the
//! protocol code requests.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jabiru_host::net::TcpStream;
use jabiru_net::client_hello::offers_extended_secret;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::address_limiter::AddressPermit;
use jabiru_net::connections::{
    ListenerTlsMode, STREAM_CLOSE_TIME_MAX, websocket_stream_error, xml_stream_error,
};
use jabiru_net::outbox::{Outbox, OutboxItem};
use jabiru_net::socket::Socket;
use jabiru_sasl::plain::PasswordLogin;
use jabiru_sasl::scram::ChannelBindings;
use jabiru_sasl::temporary_password::TemporaryPassword;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::server_events::EventKind;
use jabiru_session_manager::session::BoundSession;
use jabiru_util::debug;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::metrics;
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{SeedableRng, TryRng};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::listener::C2sListener;
use crate::login_state::LoginState;
use crate::negotiation::{
    ClientChannel, ClientStreamAction, ClientStreamEvent, ClientStreamMachine,
    EstablishedClientStream, SaslAccountLookup,
};
use crate::stream::login_pause::{LoginPause, PauseBefore};
use crate::stream::stream_management::{BOSH_ACK_TIME_MAX, StreamManagementState};
use crate::stream::{BoundClient, C2sStream};

/// Additional time for the negotiation when the user has to fill in a registration form. This is an
/// unmeasured default.
const FORM_TIME_MAX: Duration = Duration::from_secs(300);

/// The transport of a client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum C2sTransport {
    /// TCP. The value says whether TLS starts at once or when the client requests it.
    Stream(ListenerTlsMode),
    /// WebSocket with TLS (RFC 7395).
    Web,
    /// WebSocket from a reverse proxy that does TLS.
    ProxiedWeb,
    /// BOSH: another task converts HTTP requests into a stream (XEP-0124).
    Bosh,
}

/// A future that serves an HTTP connection until it ends. Only connections for a file transfer or
/// for BOSH have one. The mutex is never locked: it only makes the type `Sync`.
pub(super) type Transfer<'a> = Mutex<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>;

/// A connection during the negotiation.
pub struct PendingClient<'a> {
    pub(super) listener: &'a C2sListener,
    pub(super) address: SocketAddr,
    pub(super) transport: C2sTransport,
    pub(super) outbox: Arc<Outbox<DeliveryToken>>,
    framer: Framer,
    machine: ClientStreamMachine,
    random: StdRng,
    /// The bound session; `None` until a resource is bound. The client may not have received the
    /// answer to its bind request yet.
    pub(super) session: Option<Arc<BoundSession>>,
    /// The future that serves the connection, if the connection carries a file transfer or BOSH
    /// requests instead of an XMPP stream.
    pub(super) transfer: Option<Transfer<'a>>,
    /// The state of stream management, if the client has enabled it. The number says how many
    /// stanzas the client has received: the `h` of its `<resume/>`, or 0 for a new session.
    pub(super) stream_management: Option<(StreamManagementState, u32)>,
    /// What has to wait after `<success/>`, if the login has enabled or resumed stream management.
    pub(super) pause: Option<PauseBefore>,
    /// Whether the client has logged in with a token without channel binding.
    pub(super) has_unbound_token: bool,
    /// The state of the account when the last attempt to authenticate began.
    pub(super) login_state: Option<LoginState>,
    /// The temporary passwords that the account had when it was looked up for the login.
    pub(super) temporary_passwords: Vec<TemporaryPassword>,
    /// Whether the client has logged in with a temporary password.
    pub(super) has_temporary_password: bool,
    /// Whether the client has asked to resume a stream.
    pub(super) has_tried_to_resume: bool,
    /// Whether the first node fell silent while this client was waiting here for its account to load. A
    /// client that was logging in here is assumed not to have resumed its stream at that node.
    pub(super) has_waited_through_silence: bool,
    /// Whether the client has received a registration form.
    has_form: Arc<AtomicBool>,
    /// Whether this node drains, and serves the client only if it resumes a stream.
    must_resume: bool,
    /// Locked while this node takes over the stream that the client resumes. A timeout or a shutdown waits
    /// for the lock, because a handover must not be interrupted.
    pub(super) taking: Arc<tokio::sync::Mutex<()>>,
}

/// Why the negotiation failed.
#[derive(Debug)]
pub(super) enum ClientNegotiationFailure {
    /// The connection failed.
    Lost(io::Error),
    /// The peer closed its stream or its connection.
    PeerClosed,
    /// The server has closed the stream. Its last bytes, such as an error, are in the outbox and
    /// not yet written.
    Refused,
}

/// Waits until the time for a negotiation, `deadline`, is over. If the client has received a registration
/// form (`has_form`), the limit is extended by [`FORM_TIME_MAX`] so that the user can fill it in.
async fn wait_for_time_limit(deadline: Duration, has_form: &AtomicBool) {
    sleep(deadline).await;
    if has_form.load(Ordering::Relaxed) {
        sleep(FORM_TIME_MAX).await;
    }
}

impl<'a> PendingClient<'a> {
    /// Prepares the negotiation on a new connection.
    pub fn new(listener: &'a C2sListener, address: SocketAddr, transport: C2sTransport) -> Self {
        let mut seed = [0; 32];
        rand::rngs::SysRng.try_fill_bytes(&mut seed).expect("the kernel gives random bytes");
        Self {
            listener,
            address,
            transport,
            outbox: Arc::new(Outbox::with_bursts(listener.config.outbox_bytes_max.bytes())),
            framer: Framer::new(listener.unauthenticated_limits()),
            machine: ClientStreamMachine::new(
                listener.negotiation_settings(),
                ClientChannel::Plain,
            ),
            random: StdRng::from_seed(seed),
            session: None,
            transfer: None,
            stream_management: None,
            pause: None,
            has_unbound_token: false,
            login_state: None,
            temporary_passwords: Vec::new(),
            has_temporary_password: false,
            has_tried_to_resume: false,
            has_waited_through_silence: false,
            has_form: Arc::default(),
            must_resume: false,
            taking: Arc::default(),
        }
    }

    /// Negotiates a session within the configured time limit. Returns `None` if the negotiation fails.
    ///
    /// `permit` counts this connection against the connection limit of its remote IP address. If
    /// that address is a proxy, the permit is replaced by one for the client's own address.
    pub async fn run(
        mut self,
        socket: Socket,
        permit: &mut AddressPermit,
        mut drain: ShutdownWatch,
    ) -> Option<BoundClient<'a>> {
        let write_timeout = self.listener.config.write_timeout.get();
        // a BOSH client may pause between two requests for longer than the configured timeout
        let write_timeout = match self.transport {
            C2sTransport::Bosh => write_timeout.max(BOSH_ACK_TIME_MAX),
            _ => write_timeout,
        };
        let mut connection = Some(StreamConnection::new(socket, write_timeout));
        let (deadline, has_form) =
            (self.listener.config.negotiation_timeout.get(), Arc::clone(&self.has_form));
        let (listener, taking) = (self.listener, Arc::clone(&self.taking));
        let interruption = async {
            let error = tokio::select! {
                () = wait_for_time_limit(deadline, &has_form) => {
                    StreamError::new(StreamCondition::ConnectionTimeout, "the negotiation took too long")
                }
                () = drain.started() => listener.draining.shutdown_error(),
            };
            drop(taking.lock().await);
            error
        };
        let negotiated = tokio::select! {
            biased;
            error = interruption => Err(error),
            negotiated = self.negotiate(&mut connection, permit) => Ok(negotiated),
        };
        let failure = match negotiated {
            Ok(Ok(established)) => match (self.session.take(), connection.take()) {
                (Some(session), Some(mut connection)) => {
                    if let Some((state, h)) = &self.stream_management {
                        state.attach(self.listener, &mut connection, Some(*h));
                    }
                    return Some(Box::new((self.into_stream(session, established), connection)));
                }
                _ => ClientNegotiationFailure::PeerClosed,
            },
            Ok(Err(failure)) => failure,
            Err(error) => {
                // When this node stops, a client that has tried to resume gets no stream error: some clients
                // would then forget their session, which another node could resume. A BOSH client always gets
                // the error, because it would treat a session that ends without an error as a logout.
                let may_resume =
                    self.has_tried_to_resume && error.condition == StreamCondition::Reset;
                if !may_resume || self.transport == C2sTransport::Bosh {
                    self.refuse(error);
                }
                ClientNegotiationFailure::Refused
            }
        };
        self.close(connection, failure).await;
        None
    }

    fn into_stream(
        self,
        session: Arc<BoundSession>,
        established: EstablishedClientStream,
    ) -> C2sStream<'a> {
        let Self { listener, framer, stream_management, has_temporary_password, pause, .. } = self;
        let stream_management =
            stream_management.map(|(stream_management, _)| Box::new(stream_management));
        let flow_control = listener.flow_control(&session.jid.bare());
        let lang = established.lang.map(Into::into);
        let login_pause = LoginPause::begin(session.outbox(), pause);
        C2sStream {
            listener,
            session,
            framer,
            lang,
            stream_management,
            login_pause,
            flow_control,
            has_temporary_password,
            undecided: None,
        }
    }

    async fn negotiate(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
        permit: &mut AddressPermit,
    ) -> Result<EstablishedClientStream, ClientNegotiationFailure> {
        match self.transport {
            C2sTransport::Stream(ListenerTlsMode::StartTls) => {}
            C2sTransport::Stream(ListenerTlsMode::DirectTls) => {
                let bindings = self.start_tls(connection, None).await?;
                self.begin_encrypted(bindings);
            }
            // a BOSH session uses several connections, so there are no channel bindings
            C2sTransport::Bosh => self.begin_encrypted(ChannelBindings::default()),
            C2sTransport::Web | C2sTransport::ProxiedWeb => {
                Box::pin(self.serve_http(connection, permit)).await?
            }
        }
        loop {
            let frame = self.read_frame(connection).await?;
            let mut actions = Vec::new();
            match frame {
                Frame::Close => return Err(ClientNegotiationFailure::PeerClosed),
                Frame::Open(header) => {
                    self.must_resume = self.listener.draining.redirects_at_bind();
                    if !self.must_resume {
                        self.redirect_new_client(connection.as_ref())?;
                    }
                    let event = ClientStreamEvent::Opened(*header);
                    self.machine.handle(event, &mut self.random, &mut actions);
                }
                Frame::Element(raw) => {
                    let event = ClientStreamEvent::Element(&raw);
                    self.machine.handle(event, &mut self.random, &mut actions);
                }
            }
            if let Some(established) = self.perform_actions(actions, connection).await? {
                return Ok(established);
            }
        }
    }

    /// Begins the negotiation on a connection that is encrypted before its first stream header.
    pub(super) fn begin_encrypted(&mut self, bindings: ChannelBindings) {
        let settings = self.listener.negotiation_settings();
        self.machine = ClientStreamMachine::new(settings, ClientChannel::Tls(bindings));
    }

    /// If this node accepts no new clients, ends the stream with an error that redirects the client.
    ///
    /// If TLS is required, does nothing until `connection` uses TLS. Without TLS, the client could not tell a
    /// real redirect from a forged one (RFC 6120 §4.9.3.19).
    fn redirect_new_client(
        &mut self,
        connection: Option<&StreamConnection<DeliveryToken>>,
    ) -> Result<(), ClientNegotiationFailure> {
        let is_secured = connection.is_some_and(StreamConnection::is_secured);
        let may_redirect = is_secured || !self.listener.config.require_tls;
        if may_redirect && let Some(error) = self.listener.draining.new_client_error() {
            return Err(self.refuse(error));
        }
        Ok(())
    }

    /// Reads the next part of the client's stream: the stream header, an element, or the end. Fails
    /// if the connection is already closed (`connection` is `None`).
    async fn read_frame(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
    ) -> Result<Frame, ClientNegotiationFailure> {
        let connection = connection.as_mut().ok_or(ClientNegotiationFailure::PeerClosed)?;
        loop {
            match self.framer.next(&mut connection.buffer) {
                Ok(Some(frame)) => return Ok(frame),
                Ok(None) => {}
                Err(error) => return Err(self.refuse(xml_stream_error(error))),
            }
            match connection.next_event(&self.outbox).await {
                Ok(ConnectionEvent::Read) => {}
                Ok(ConnectionEvent::PeerClosed) => {
                    return Err(ClientNegotiationFailure::PeerClosed);
                }
                Ok(ConnectionEvent::OutputFinished) => {
                    return Err(ClientNegotiationFailure::Refused);
                }
                Err(error) => {
                    let Some(stream_error) = websocket_stream_error(&error) else {
                        return Err(ClientNegotiationFailure::Lost(error));
                    };
                    return Err(self.refuse(stream_error));
                }
            }
        }
    }

    /// Carries out the actions that the state machine has requested, and passes their results back to it,
    /// until it requests no more. Returns `None` if the negotiation needs more input from the client.
    async fn perform_actions(
        &mut self,
        actions: Vec<ClientStreamAction>,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
    ) -> Result<Option<EstablishedClientStream>, ClientNegotiationFailure> {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            let event = match action {
                ClientStreamAction::Send(bytes) => {
                    // a client that lets the outbox fill up during the negotiation is treated as gone
                    self.outbox
                        .push(bytes, DeliveryToken::default())
                        .map_err(|_| ClientNegotiationFailure::PeerClosed)?;
                    continue;
                }
                ClientStreamAction::Close(last_bytes, error) => {
                    debug!(%error, "stream refused");
                    self.outbox.finish(last_bytes);
                    return Err(ClientNegotiationFailure::Refused);
                }
                ClientStreamAction::LoginFailed(failed) => {
                    self.listener.logins.record_failure(self.address.ip(), &failed);
                    if failed.failure.counts_as_attempt() {
                        metrics::add(metrics::AUTHENTICATION_FAILED, 1);
                        self.listener
                            .addresses
                            .count_failed_authentication(self.address.ip(), Instant::now());
                    }
                    continue;
                }
                ClientStreamAction::Restart => {
                    self.count_login();
                    self.framer.restart();
                    self.apply_authenticated_limits(connection);
                    continue;
                }
                ClientStreamAction::Authenticated => {
                    self.count_login();
                    self.apply_authenticated_limits(connection);
                    continue;
                }
                ClientStreamAction::SendFirst(elements) => {
                    self.outbox.put_back(elements.into_iter().map(OutboxItem::from).collect());
                    continue;
                }
                ClientStreamAction::Established(established) => return Ok(Some(established)),
                ClientStreamAction::StartTls(domain) => {
                    let bindings = self.start_tls(connection, Some(domain.as_str())).await?;
                    self.framer.restart();
                    ClientStreamEvent::Secured(bindings)
                }
                ClientStreamAction::LookUpAccount(account) => {
                    let found = self.look_up_account(&account).await;
                    ClientStreamEvent::AccountLookedUp(
                        found.unwrap_or(SaslAccountLookup::Unavailable),
                    )
                }
                ClientStreamAction::VerifyPassword(check) => {
                    ClientStreamEvent::PasswordVerified(self.verify_password(check).await)
                }
                ClientStreamAction::VerifyExternally(PasswordLogin { account, password }) => {
                    ClientStreamEvent::ExternallyVerified(
                        self.verify_externally(&account, &password).await,
                    )
                }
                ClientStreamAction::VerifyFastToken(login) => {
                    ClientStreamEvent::FastTokenVerified(self.redeem_token(&login).await)
                }
                ClientStreamAction::StoreSha512Keys(account, credentials) => {
                    self.listener.accounts.add_sha512_keys(&account, &credentials).await;
                    continue;
                }
                ClientStreamAction::CreateFastToken(account, device, mechanism) => {
                    ClientStreamEvent::FastTokenCreated(
                        self.issue_token(&account, &device, mechanism).await,
                    )
                }
                ClientStreamAction::NoteTemporaryPassword => {
                    self.has_temporary_password = true;
                    continue;
                }
                ClientStreamAction::AllowFormTime => {
                    self.has_form.store(true, Ordering::Relaxed);
                    continue;
                }
                ClientStreamAction::CheckInvitation(domain, token) => {
                    ClientStreamEvent::InvitationChecked(self.check_invitation(&domain, &token))
                }
                ClientStreamAction::Register(registration) => {
                    ClientStreamEvent::Registered(self.register(registration).await)
                }
                ClientStreamAction::Resume(account, previous) => {
                    self.flush(connection).await?;
                    let socket = connection.as_mut().ok_or(ClientNegotiationFailure::PeerClosed)?;
                    let resumed = Box::pin(self.resume(account, previous, socket)).await;
                    // `None` means that the client has closed the connection. Do not report that as a failed
                    // resumption: SASL2 would then bind a new session, which replaces the resumable one.
                    let Some(resumed) = resumed.transpose() else {
                        return Err(ClientNegotiationFailure::PeerClosed);
                    };
                    ClientStreamEvent::Resumed(resumed)
                }
                ClientStreamAction::Bind(account, resource) => {
                    if self.must_resume {
                        self.redirect_new_client(connection.as_ref())?;
                    }
                    self.flush(connection).await?;
                    let bound = self.bind(&account, resource.as_deref());
                    let events = &self.listener.sessions.events;
                    events.stored(EventKind::SessionStarted, account.as_str()).await;
                    ClientStreamEvent::Bound(bound)
                }
                ClientStreamAction::EnableFeatures(features) => {
                    ClientStreamEvent::FeaturesEnabled(self.enable_features(&features))
                }
            };
            let mut more = Vec::new();
            self.machine.handle(event, &mut self.random, &mut more);
            actions.extend(more);
        }
        Ok(None)
    }

    fn apply_authenticated_limits(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
    ) {
        let limits = self.listener.authenticated_limits();
        self.framer.set_limits(limits);
        if let Some(connection) = connection {
            connection.set_message_bytes_max(limits.stanza_bytes_max);
        }
    }

    /// Writes the whole outbox to the client. Call this before a session is bound or resumed, so
    /// that the answers to the client's earlier requests precede the first stanzas of the session.
    /// Fails if the connection is already closed (`connection` is `None`).
    async fn flush(
        &self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
    ) -> Result<(), ClientNegotiationFailure> {
        let connection = connection.as_mut().ok_or(ClientNegotiationFailure::PeerClosed)?;
        connection.flush(&self.outbox).await.map_err(ClientNegotiationFailure::Lost)
    }

    /// Ends the stream with an error, which is sent after the elements that are already in the outbox.
    fn refuse(&mut self, error: StreamError) -> ClientNegotiationFailure {
        debug!(%error, "stream refused");
        self.outbox.finish(self.machine.fail(error, &mut self.random));
        ClientNegotiationFailure::Refused
    }

    /// Starts TLS and returns the channel bindings.
    ///
    /// Unprocessed data that was read before the handshake is discarded, because an attacker may
    /// have inserted it (RFC 6120 §5.4.3.1). The handshake therefore fails if a client sends its
    /// ClientHello without waiting for `<proceed/>`.
    pub(super) async fn start_tls(
        &mut self,
        connection: &mut Option<StreamConnection<DeliveryToken>>,
        domain: Option<&str>,
    ) -> Result<ChannelBindings, ClientNegotiationFailure> {
        let mut plain = connection.take().ok_or(ClientNegotiationFailure::PeerClosed)?;
        plain.flush(&self.outbox).await.map_err(ClientNegotiationFailure::Lost)?;
        let Socket::Plain(tcp) = plain.into_socket() else {
            return Err(ClientNegotiationFailure::PeerClosed);
        };
        let has_extended_secret =
            offers_extended_secret(&tcp).await.map_err(ClientNegotiationFailure::Lost)?;
        let config = match domain.and_then(|domain| self.listener.starttls(domain)) {
            Some(config) => config,
            // without a domain, the certificate is chosen by SNI
            None if self.transport == C2sTransport::Web => Arc::clone(&self.listener.websocket_tls),
            None => Arc::clone(&self.listener.direct_tls),
        };
        let acceptor = TlsAcceptor::from(config);
        let tls = acceptor.accept(tcp).await.map_err(ClientNegotiationFailure::Lost)?;
        let to_failure = |error| ClientNegotiationFailure::Lost(io::Error::other(error));
        let state = tls.get_ref().1;
        let tls_info =
            self.listener.certificates.client_tls_info(state, domain, has_extended_secret);
        let authorities = self.listener.client_authorities.as_ref();
        let accounts = authorities.zip(state.peer_certificates());
        let accounts = accounts.map(|(authorities, chain)| authorities.accounts(chain));
        let tls_info = tls_info.map_err(to_failure)?;
        debug!(version = tls_info.version, cipher = %tls_info.cipher, "connection secured");
        let write_timeout = self.listener.config.write_timeout.get();
        *connection = Some(StreamConnection::new(Socket::Tls(Box::new(tls.into())), write_timeout));
        let end_point = Some(tls_info.end_point).filter(|hash| !hash.is_empty());
        Ok(ChannelBindings {
            exporter: tls_info.exporter.map(Into::into),
            end_point,
            certified_accounts: accounts.unwrap_or_default(),
        })
    }

    /// Sends a stream error to a client that has just connected, and closes the connection.
    pub async fn refuse_connection(mut self, tcp: TcpStream, error: StreamError) {
        let write_timeout = self.listener.config.write_timeout.get();
        let connection = StreamConnection::new(Socket::Plain(tcp), write_timeout);
        let failure = self.refuse(error);
        self.close(Some(connection), failure).await;
    }

    /// Handles a connection that did not lead to a session. If it carries a file transfer or BOSH
    /// requests, serves it to its end. Otherwise closes it.
    ///
    /// `connection` is `None` if there is no stream left to close.
    pub(super) async fn close(
        &mut self,
        connection: Option<StreamConnection<DeliveryToken>>,
        failure: ClientNegotiationFailure,
    ) {
        if let Some(transfer) = self.transfer.take() {
            return transfer.into_inner().await;
        }
        if let Some(session) = self.session.take() {
            self.listener.sessions.release(&session);
            self.listener.router.presence.report_end(&session);
        }
        match failure {
            ClientNegotiationFailure::Lost(error) => debug!(%error, "connection lost"),
            ClientNegotiationFailure::PeerClosed => self.outbox.finish("</stream:stream>".into()),
            ClientNegotiationFailure::Refused => {}
        }
        // close the outbox; this changes nothing if it already ends with an error or a closing tag
        self.outbox.finish("".into());
        let Some(mut connection) = connection else { return };
        if self.transport != C2sTransport::Stream(ListenerTlsMode::StartTls)
            && !connection.is_secured()
        {
            // the client expects TLS, which has not started: nothing can be sent
            return;
        }
        // a timeout is ignored: the client is not reading, and misses these last bytes
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&self.outbox)).await;
        let mut unwritten = connection.shutdown().await;
        unwritten.extend(self.outbox.close());
        let unwritten = unwritten.into_iter().filter(|item| item.token.duty().is_some()).collect();
        self.listener.router.reroute_unwritten(unwritten);
    }
}
