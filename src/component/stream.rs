//! An established component stream: passes the component's stanzas to the router, and writes the
//! outbox to the component. Several streams may serve the same component: each of them is an
//! instance.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::STREAM_CLOSE_TIME_MAX;
use jabiru_net::outbox::Outbox;
use jabiru_net::rate_limit::TrafficMeter;
use jabiru_net::read_pause::ReadPause;
use jabiru_router::domain_flow_control::DomainFlowControl;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::supervision::spawn_on;
use jabiru_util::{debug, error};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::Raw;
use jabiru_xmpp::content::{Depth, taken};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::COMPONENT;
use jabiru_xmpp::stanza::{ReadError, Stanza};
use tokio::runtime::Handle;
use tokio::time::{interval, sleep_until, timeout};

use crate::config::Component;
use crate::instance::{ComponentInstance, InstanceToken};
use crate::{ComponentListener, delegated_disco_info, disco_info, privilege};

/// How often to check for IQ requests that the component has not answered in time.
const TICK: Duration = Duration::from_secs(1);

/// An authenticated component with its stream.
pub(super) struct ComponentStream {
    pub(super) listener: Arc<ComponentListener>,
    /// The instance that represents this stream in the registry (`Components`). Stanzas for the
    /// component are routed to it.
    pub(super) instance: Arc<ComponentInstance>,
    pub(super) outbox: Arc<Outbox<InstanceToken>>,
    pub(super) framer: Framer,
    /// Whether the `from` of each stanza must have one of the component's own domains.
    pub(super) checks_from: bool,
    /// Counts the component's stanzas for its rate limit. `None` if there is no limit.
    pub(super) rate_meter: Option<TrafficMeter>,
    /// Flow control: slows the stream while its recipients' queues are full.
    pub(super) flow_control: DomainFlowControl,
}

/// Why normal processing of the stream has ended.
enum ComponentStreamEnd {
    /// The component has closed its stream. The server must still close its own side.
    Closed,
    /// The server must end the stream with this error.
    Failed(StreamError),
    /// The server has already ended the stream. The closing bytes have been written, or are queued
    /// in the outbox.
    Written,
    /// This node is stopping. It closes its side of the stream, but still accepts the component's
    /// stanzas until the component closes its side or `STREAM_CLOSE_TIME_MAX` has passed.
    NodeStopping,
    /// The connection failed.
    Lost(io::Error),
}

/// A guard that cleans up if the stream's task panics: it removes the instance from the registry
/// and reroutes the instance's unhandled stanzas.
struct ComponentStreamGuard(
    Arc<ComponentListener>,
    Arc<ComponentInstance>,
    Arc<Outbox<InstanceToken>>,
);

impl Drop for ComponentStreamGuard {
    fn drop(&mut self) {
        let (true, Ok(runtime)) = (std::thread::panicking(), Handle::try_current()) else { return };
        error!(instance = %self.1.name, "a component's task panicked: please report this bug");
        let (listener, instance, outbox) =
            (Arc::clone(&self.0), Arc::clone(&self.1), Arc::clone(&self.2));
        spawn_on(&runtime, async move {
            listener.components.release(&instance);
            listener.service.handle_instance_end(&instance, outbox.close());
        });
    }
}

impl ComponentStream {
    /// Serves the stream until it ends, and then reroutes the stanzas that were not delivered.
    pub(super) async fn run(
        mut self,
        mut connection: StreamConnection<InstanceToken>,
        mut drain: ShutdownWatch,
    ) {
        let (listener, instance) = (Arc::clone(&self.listener), Arc::clone(&self.instance));
        let _guard = ComponentStreamGuard(listener, instance, Arc::clone(&self.outbox));
        let end = self.process_events(&mut connection, &mut drain).await;
        // from here on, routing no longer chooses this instance
        self.listener.components.release(&self.instance);
        let is_stopping = matches!(end, ComponentStreamEnd::NodeStopping);
        if matches!(end, ComponentStreamEnd::NodeStopping | ComponentStreamEnd::Written)
            && !self.instance.has_overflowed()
        {
            // the instance will still answer its earlier stanzas, or they are already being
            // rerouted
            self.listener.service.route_late_stanzas(&self.instance);
        }
        match end {
            ComponentStreamEnd::Written => {}
            ComponentStreamEnd::Lost(error) => {
                debug!(%error, "connection lost");
                // no `await` before this: new requests go to other instances already, and must not
                // overtake the unwritten stanzas
                let mut unwritten = connection.abandon();
                unwritten.extend(self.outbox.close());
                return self.listener.service.handle_instance_end(&self.instance, unwritten);
            }
            ComponentStreamEnd::Closed => self.outbox.finish("</stream:stream>".into()),
            ComponentStreamEnd::NodeStopping => self.outbox.finish(system_shutdown().last_words()),
            ComponentStreamEnd::Failed(error) => {
                debug!(%error, "stream ended by the server");
                self.outbox.finish(error.last_words());
            }
        }
        // a component that does not read misses these last bytes
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&self.outbox)).await;
        if is_stopping {
            // no rate limit applies at the end
            self.rate_meter = None;
            let _ = timeout(STREAM_CLOSE_TIME_MAX, self.read_until_close(&mut connection)).await;
        }
        let mut unwritten = connection.shutdown().await;
        unwritten.extend(self.outbox.close());
        self.listener.service.handle_instance_end(&self.instance, unwritten);
    }

    async fn process_events(
        &mut self,
        connection: &mut StreamConnection<InstanceToken>,
        drain: &mut ShutdownWatch,
    ) -> ComponentStreamEnd {
        let mut tick = interval(TICK);
        // the first tick is immediate
        let mut refresh = interval(disco_info::REFRESH_INTERVAL);
        loop {
            self.listener.router.modules.cluster.standstill.settled().await;
            // this includes stanzas that arrived with the handshake, or that the rate limit held
            // back
            let rate_limited_until = match self.process_stanzas(connection) {
                Ok(rate_limited_until) => rate_limited_until,
                Err(end) => return end,
            };
            let mut pause = self.read_pause(rate_limited_until);
            let event = tokio::select! {
                () = drain.started() => return ComponentStreamEnd::NodeStopping,
                () = self.instance.wait_for_abort() => return ComponentStreamEnd::Written,
                _ = tick.tick() => {
                    let instances = self.listener.components.local_instances().len();
                    self.instance.expire_requests(Instant::now(), instances);
                    continue;
                }
                _ = refresh.tick() => {
                    disco_info::request(&self.instance, self.listener.own_domain());
                    if let Some(component) = self.component_config() {
                        delegated_disco_info::request(&self.instance, component, self.listener.own_domain());
                    }
                    continue;
                }
                event = connection.next_event_after_pause(&self.outbox, &mut pause) => event,
            };
            match event {
                Ok(Some(ConnectionEvent::Read) | None) => {}
                Ok(Some(ConnectionEvent::PeerClosed)) => return ComponentStreamEnd::Closed,
                Ok(Some(ConnectionEvent::OutputFinished)) => return ComponentStreamEnd::Written,
                Err(error) => return ComponentStreamEnd::Lost(error),
            }
        }
    }

    /// Returns the timer that ends the pause in reading, if there is a pause. Reading pauses as
    /// long as either flow control or the rate limit demands it. `rate_limited_until` is the end of
    /// the rate limit's pause.
    fn read_pause(&self, rate_limited_until: Option<Instant>) -> ReadPause {
        let slowed = self.flow_control.slowed_until(self.listener.router.congestion());
        let until = slowed.max(self.flow_control.backpressure_until()).max(rate_limited_until);
        until.map(|until| Box::pin(sleep_until(until.into())))
    }

    /// Returns the time at which the rate limit allows the next stanza, or `None` if it allows one
    /// now.
    fn rate_limited_until(&self) -> Option<Instant> {
        self.rate_meter.as_ref()?.next_allowed_at(Instant::now())
    }

    /// Returns the component's section in the configuration. The result is never `None` in
    /// practice, because only configured components can connect.
    fn component_config(&self) -> Option<&Component> {
        let (domain, _) = self.instance.domains.first()?;
        self.listener.config.domains.get(domain)
    }

    /// Handles the component's answer to a service discovery request from this server. Returns
    /// whether the component's name or features have changed, or `None` if the stanza is not such
    /// an answer.
    fn handle_disco_answer(&self, stanza: &Stanza) -> Option<bool> {
        let own_domain = self.listener.own_domain();
        disco_info::handle_answer(&self.instance, own_domain, stanza).or_else(|| {
            delegated_disco_info::handle_answer(
                &self.instance,
                self.component_config()?,
                own_domain,
                stanza,
            )
        })
    }

    /// Keeps processing the component's stanzas until the component closes its stream. Used during
    /// shutdown, after this node has closed its own side of the stream.
    async fn read_until_close(&mut self, connection: &mut StreamConnection<InstanceToken>) {
        while self.process_stanzas(connection).is_ok() {
            match connection.read().await {
                Ok(ConnectionEvent::Read) => {}
                Ok(ConnectionEvent::PeerClosed | ConnectionEvent::OutputFinished) | Err(_) => {
                    return;
                }
            }
        }
    }

    /// Processes the complete stanzas in the read buffer, as far as the rate limit allows.
    ///
    /// Returns `None` if all were processed. Otherwise returns the time at which the rate limit
    /// allows the next stanza. The stream must not be read before that time.
    fn process_stanzas(
        &mut self,
        connection: &mut StreamConnection<InstanceToken>,
    ) -> Result<Option<Instant>, ComponentStreamEnd> {
        loop {
            if let Some(rate_limited_until) = self.rate_limited_until() {
                return Ok(Some(rate_limited_until));
            }
            match self.framer.next(&mut connection.buffer) {
                Ok(None) => return Ok(None),
                Ok(Some(Frame::Element(raw))) => {
                    self.process_stanza(&raw).map_err(ComponentStreamEnd::Failed)?;
                    if let Some(rate_meter) = &mut self.rate_meter {
                        rate_meter.count(raw.bytes.len(), 1, Instant::now());
                    }
                }
                Ok(Some(Frame::Close)) => return Err(ComponentStreamEnd::Closed),
                Ok(Some(Frame::Open(_))) => {
                    return Err(ComponentStreamEnd::Failed(StreamCondition::BadFormat.into()));
                }
                Err(error) => {
                    return Err(ComponentStreamEnd::Failed(
                        jabiru_net::connections::xml_stream_error(error),
                    ));
                }
            }
        }
    }

    fn process_stanza(&mut self, raw: &Raw) -> Result<(), StreamError> {
        let stanza = match Stanza::receive(raw, COMPONENT) {
            Ok(stanza) => stanza,
            Err(ReadError::Bad(fault)) => {
                let address =
                    self.instance.domains.first().map(|(domain, _)| domain.clone().into());
                if let Some(answer) = address.and_then(|address: Jid| fault.answer(&address)) {
                    // a component that does not read misses this error
                    let _ = self.outbox.push(answer, InstanceToken::for_own_stanza());
                }
                return Ok(());
            }
            Err(ReadError::NotAStanza) => return Err(StreamCondition::UnsupportedStanzaType.into()),
            Err(ReadError::WrongNamespace) => return Err(StreamCondition::InvalidNamespace.into()),
        };
        self.instance.sent.fetch_add(1, Ordering::Relaxed);
        self.listener.stanzas.increment(1);
        let (Some(from), Some(_)) = (&stanza.from, &stanza.to) else {
            let text = "a component's stanza must have `from` and `to`";
            return Err(StreamError::new(StreamCondition::ImproperAddressing, text));
        };
        self.flow_control.count(self.listener.router.congestion(), from.domain(), raw.bytes.len());
        if self.checks_from && !self.instance.serves(from.domain()) {
            let text = "not one of the domains of this component";
            return Err(StreamError::new(StreamCondition::InvalidFrom, text));
        }
        let stanza = taken(stanza, COMPONENT, Depth::All);
        match self.handle_disco_answer(&stanza) {
            Some(true) => self.listener.components.publish(&self.instance),
            Some(false) => {}
            None => {
                let Some(stanza) =
                    privilege::perform_privileged_action(&self.listener, &self.instance, stanza)
                else {
                    return Ok(());
                };
                self.listener.service.route_from_component(&self.instance, stanza);
            }
        }
        Ok(())
    }
}

fn system_shutdown() -> StreamError {
    StreamError::new(StreamCondition::SystemShutdown, "this node stops")
}
