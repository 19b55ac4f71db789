//! Drives a component's connection from the moment it is accepted until the component is
//! authenticated and registered for routing. The protocol itself is in `component::negotiation`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jabiru_host::net::TcpStream;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::ListenerTlsMode;
use jabiru_net::connections::STREAM_CLOSE_TIME_MAX;
use jabiru_net::outbox::Outbox;
use jabiru_net::rate_limit::{TrafficMeter, TrafficRateLimit};
use jabiru_net::socket::Socket;
use jabiru_router::domain_flow_control::DomainFlowControl;
use jabiru_util::debug;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::units::Span;
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;
use rand::rngs::StdRng;
use rand::{SeedableRng, TryRng};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::config::Component;
use crate::instance::InstanceToken;
use crate::negotiation::{
    ComponentStreamAction, ComponentStreamEvent, ComponentStreamMachine,
    EstablishedComponentStream, WELCOME,
};
use crate::registry::ConnectingInstance;
use crate::stream::ComponentStream;
use crate::{ComponentListener, disco_info};

/// How long the server waits before it sends the error to a component with a wrong secret.
/// Components with the right secret are not delayed. This is an unmeasured default.
const WRONG_SECRET_DELAY: Duration = Duration::from_secs(1);

/// The connection of a component during its negotiation.
pub(super) struct PendingComponent {
    listener: Arc<ComponentListener>,
    address: SocketAddr,
    tls_mode: ListenerTlsMode,
    outbox: Arc<Outbox<InstanceToken>>,
    framer: Framer,
    machine: ComponentStreamMachine,
    random: StdRng,
}

/// Why the negotiation failed.
enum ComponentNegotiationFailure {
    /// The connection failed.
    Lost(io::Error),
    /// The peer closed its stream or its connection.
    PeerClosed,
    /// The server has closed the stream. Its last bytes, such as an error, are in the outbox and
    /// not yet written.
    Refused,
}

impl PendingComponent {
    /// Creates the state for the negotiation with a component that has connected from `address`.
    pub(super) fn new(
        listener: Arc<ComponentListener>,
        address: SocketAddr,
        tls_mode: ListenerTlsMode,
    ) -> Self {
        let mut seed = [0; 32];
        rand::rngs::SysRng.try_fill_bytes(&mut seed).expect("the kernel gives random bytes");
        Self {
            outbox: Arc::new(Outbox::new(listener.config.outbox_bytes_max.bytes())),
            framer: Framer::new(listener.unauthenticated_limits()),
            machine: ComponentStreamMachine::new(Arc::clone(&listener.negotiation_settings)),
            random: StdRng::from_seed(seed),
            listener,
            address,
            tls_mode,
        }
    }

    /// Runs the negotiation, within the configured time limit. On success, returns the component's
    /// stream and its connection. On failure, closes the connection and returns `None`.
    pub(super) async fn run(
        mut self,
        tcp: TcpStream,
        mut drain: ShutdownWatch,
    ) -> Option<(ComponentStream, StreamConnection<InstanceToken>)> {
        let write_timeout = self.listener.config.write_timeout.get();
        let deadline = Instant::now() + self.listener.config.negotiation_timeout.get();
        let socket = match self.tls_mode {
            ListenerTlsMode::StartTls => Socket::Plain(tcp),
            ListenerTlsMode::DirectTls => {
                let acceptor = TlsAcceptor::from(Arc::clone(&self.listener.tls));
                // without TLS nothing can be sent to the peer
                let tls = tokio::select! {
                    accepted = timeout_at(deadline, acceptor.accept(tcp)) => accepted.ok()?.ok()?,
                    () = drain.started() => return None,
                };
                Socket::Tls(Box::new(tls.into()))
            }
        };
        let mut connection = StreamConnection::new(socket, write_timeout);
        let negotiated = tokio::select! {
            negotiated = timeout_at(deadline, self.negotiate(&mut connection)) => negotiated.ok(),
            () = drain.started() => {
                self.refuse(&StreamCondition::SystemShutdown.into());
                Some(Err(ComponentNegotiationFailure::Refused))
            }
        };
        let failure = match negotiated {
            Some(Ok(established)) => return Some((self.register(established), connection)),
            Some(Err(failure)) => failure,
            None => {
                let condition = StreamCondition::ConnectionTimeout;
                self.refuse(&StreamError::new(condition, "the handshake took too long"));
                ComponentNegotiationFailure::Refused
            }
        };
        self.close(connection, failure).await;
        None
    }

    /// Sends a stream error and closes the connection. With direct TLS, the connection is closed
    /// without the error, because sending it would require a TLS handshake first.
    pub(super) async fn refuse_connection(mut self, tcp: TcpStream, error: StreamError) {
        if self.tls_mode == ListenerTlsMode::DirectTls {
            return;
        }
        let connection =
            StreamConnection::new(Socket::Plain(tcp), self.listener.config.write_timeout.get());
        self.refuse(&error);
        self.close(connection, ComponentNegotiationFailure::Refused).await;
    }

    /// Registers the authenticated stream with the cluster, as an instance of the component.
    ///
    /// The answer to the handshake is queued first, ahead of any routed stanza. The queue is sent
    /// to the component only after the registration. So when the component sees the answer and
    /// sends requests, the replies can already be routed to it.
    fn register(mut self, established: EstablishedComponentStream) -> ComponentStream {
        let EstablishedComponentStream { domain, instance: name } = established;
        let component = self.listener.config.domains.get(&domain);
        // as soon as the instance is registered, other tasks queue stanzas for it
        self.welcome(&domain, component);
        let also = component.map(|component| component.also.clone()).unwrap_or_default();
        let domains = std::iter::once(domain).chain(also).collect();
        let outbox = Arc::clone(&self.outbox);
        let connecting = ConnectingInstance { domains, name, address: self.address, outbox };
        let (instance, unhandled) = self.listener.components.register(connecting);
        self.listener.service.reroute_unhandled(unhandled);
        self.framer.set_limits(self.listener.authenticated_limits());
        let checks_from = component.is_none_or(|component| component.check_from);
        let rate = TrafficRateLimit {
            stanzas_per_second_max: self.listener.config.stanzas_per_second_max,
            burst: Span::seconds(1),
            ..TrafficRateLimit::default()
        };
        let rate_meter = (!rate.is_unlimited()).then(|| TrafficMeter::new(rate));
        let Self { listener, outbox, framer, .. } = self;
        let flow_control = DomainFlowControl::default();
        ComponentStream {
            listener,
            instance,
            outbox,
            framer,
            checks_from,
            rate_meter,
            flow_control,
        }
    }

    /// Queues the answer to the handshake, followed by the messages that tell the component its
    /// privileges and delegated namespaces.
    fn welcome(&self, domain: &Domain, component: Option<&Component>) {
        let own_domain = self.listener.own_domain();
        let announcements = component.into_iter().flat_map(|component| {
            let privileges = &component.privileges;
            let mut granting = Vec::from_iter(privileges.domains.iter().map(Some));
            if granting.is_empty() {
                granting.push(own_domain);
            }
            granting.into_iter().flat_map(move |from| {
                let delegated = disco_info::delegation_announcement(component, from, domain);
                [privileges.announcement(from, domain), delegated]
            })
        });
        let announcements = announcements.flatten().map(|message| message.write());
        for element in std::iter::once(WELCOME.into()).chain(announcements) {
            // the outbox is open and nearly empty: the component has read the stream header
            let _ = self.outbox.push(element, InstanceToken::for_own_stanza());
        }
    }

    async fn close(
        &mut self,
        mut connection: StreamConnection<InstanceToken>,
        failure: ComponentNegotiationFailure,
    ) {
        match failure {
            ComponentNegotiationFailure::Lost(error) => debug!(%error, "connection lost"),
            ComponentNegotiationFailure::PeerClosed => {
                self.outbox.finish("</stream:stream>".into())
            }
            ComponentNegotiationFailure::Refused => {}
        }
        // a peer that does not read misses these last bytes
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&self.outbox)).await;
        drop(connection.shutdown().await);
    }

    async fn negotiate(
        &mut self,
        connection: &mut StreamConnection<InstanceToken>,
    ) -> Result<EstablishedComponentStream, ComponentNegotiationFailure> {
        loop {
            let mut actions = Vec::new();
            match self.read_frame(connection).await? {
                Frame::Close => return Err(ComponentNegotiationFailure::PeerClosed),
                Frame::Open(header) => {
                    self.machine.handle(
                        ComponentStreamEvent::Opened(*header),
                        &mut self.random,
                        &mut actions,
                    );
                }
                Frame::Element(raw) => {
                    self.machine.handle(
                        ComponentStreamEvent::Element(&raw),
                        &mut self.random,
                        &mut actions,
                    );
                }
            }
            for action in actions {
                match action {
                    ComponentStreamAction::Send(bytes) => {
                        // the outbox is full: a peer that does not read its answers is not
                        // negotiating
                        self.outbox
                            .push(bytes, InstanceToken::for_own_stanza())
                            .map_err(|_| ComponentNegotiationFailure::PeerClosed)?;
                    }
                    ComponentStreamAction::WrongProof => {
                        self.listener.refused_connections.record(
                            "secret",
                            self.address,
                            &"wrong secret",
                        );
                        sleep(WRONG_SECRET_DELAY).await;
                        // count the failure after the delay: during the delay the address regains
                        // attempts
                        self.listener
                            .addresses
                            .count_failed_authentication(self.address.ip(), Instant::now().into());
                    }
                    ComponentStreamAction::Close(last_bytes, error) => {
                        debug!(%error, "component refused");
                        self.outbox.finish(last_bytes);
                        return Err(ComponentNegotiationFailure::Refused);
                    }
                    ComponentStreamAction::Established(established) => return Ok(established),
                }
            }
        }
    }

    /// Waits for the next frame: the start or the end of the stream, or an element.
    async fn read_frame(
        &mut self,
        connection: &mut StreamConnection<InstanceToken>,
    ) -> Result<Frame, ComponentNegotiationFailure> {
        loop {
            match self.framer.next(&mut connection.buffer) {
                Ok(Some(frame)) => return Ok(frame),
                Ok(None) => {}
                Err(error) => {
                    self.refuse(&jabiru_net::connections::xml_stream_error(error));
                    return Err(ComponentNegotiationFailure::Refused);
                }
            }
            match connection
                .next_event(&self.outbox)
                .await
                .map_err(ComponentNegotiationFailure::Lost)?
            {
                ConnectionEvent::Read => {}
                ConnectionEvent::PeerClosed => return Err(ComponentNegotiationFailure::PeerClosed),
                ConnectionEvent::OutputFinished => {
                    return Err(ComponentNegotiationFailure::Refused);
                }
            }
        }
    }

    /// Ends the stream with an error, which is sent after the elements in the outbox.
    fn refuse(&mut self, error: &StreamError) {
        debug!(%error, "component refused");
        self.outbox.finish(self.machine.fail(error, &mut self.random));
    }
}
