//! An established client session: passes the client's stanzas to the router, and writes the outbox
//! to the client.

pub mod client_flow_control;
pub(super) mod login_pause;
pub(super) mod stream_management;
mod thaw;
pub(super) mod undecided_input;

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use jabiru_accounts::guests::is_guest;
use jabiru_features::guests::Guests;
use jabiru_net::ack;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::connections::STREAM_CLOSE_TIME_MAX;
use jabiru_net::connections::{websocket_stream_error, xml_stream_error};
use jabiru_net::outbox::Outbox;
use jabiru_router::filtering::decision::Verdict;
use jabiru_session_manager::client_tokens::ClientTokens;
use jabiru_session_manager::csi::CsiState;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::server_events::EventKind;
use jabiru_session_manager::session::{BoundSession, SessionWriteError};
use jabiru_session_manager::stream_life::StreamEvent;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::supervision::{fault, spawn_on};
use jabiru_util::{debug, error, warn};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::Raw;
use jabiru_xmpp::error::{StanzaCondition, StreamCondition, StreamError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{BIND, CLIENT, CLIENT_STATE, REGISTER, SESSION, STREAM_MANAGEMENT};
use jabiru_xmpp::stanza::{ReadError, Stanza, is_stanza};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::listener::C2sListener;
use crate::negotiation::states::not_a_stanza;
use crate::stream::client_flow_control::ClientFlowControl;
use crate::stream::login_pause::LoginPause;
use crate::stream::stream_management::{StreamManagementState, wait_for_overdue_ack};
use crate::stream::thaw::next_event;
use crate::stream::undecided_input::UndecidedInput;

/// When a client closes its stream, the server waits at most this long for the client's messages to be safe,
/// and then sends its last `<a/>`. This is an unmeasured default, longer than the store waits for a write to
/// reach a second disk.
const LAST_ACK_TIME_MAX: Duration = Duration::from_secs(3);

/// An established session of a client, with the state of its stream.
pub struct C2sStream<'a> {
    /// The listener that accepted the connection.
    pub listener: &'a C2sListener,
    /// The session in the session table.
    pub session: Arc<BoundSession>,
    /// Parser of the client's stream.
    pub framer: Framer,
    /// The default language of the client's stanzas.
    pub lang: Option<Box<str>>,
    /// State of stream management, if it is enabled.
    pub(super) stream_management: Option<Box<StreamManagementState>>,
    /// Keeps stanzas from following `<success/>` too closely.
    pub(super) login_pause: LoginPause,
    /// Decides when the server may read from the client.
    pub(super) flow_control: ClientFlowControl,
    /// Whether the client has logged in with a temporary password.
    pub(super) has_temporary_password: bool,
    /// The client's input that waits for its turn, or for the message filter's decision.
    pub(super) undecided: Option<Box<UndecidedInput>>,
}

/// Why the server stops reading from the client.
enum C2sStreamEnd {
    /// The client closed its stream; the server's stream is closed as well.
    Closed,
    /// The client closed its connection without closing its stream.
    ConnectionClosed,
    /// The stream was resumed on another connection.
    ResumedElsewhere,
    /// Too much data is queued for the client. The connection is closed, and the client may resume
    /// the stream on a new one.
    Overrun,
    /// The server ends the stream with an error.
    Failed(StreamError),
    /// The server has ended the stream, and has sent the client everything in the outbox.
    Written,
    /// This node shuts down, and has asked the client to reconnect.
    Redirected,
    /// The connection failed.
    Lost(io::Error),
}

/// The result of a successful negotiation: a session and its connection.
///
/// The pair is boxed to save memory. It is passed to an `async fn`, and the future of such a
/// function reserves space for each argument twice.
pub type BoundClient<'a> = Box<(C2sStream<'a>, StreamConnection<DeliveryToken>)>;

/// Guard that owns a session while the session is served. If the task panics, dropping the guard
/// ends the session and routes its undelivered stanzas again.
struct C2sStreamGuard<'a>(Option<(C2sStream<'a>, StreamConnection<DeliveryToken>)>);

impl Drop for C2sStreamGuard<'_> {
    fn drop(&mut self) {
        let (Some(bound), Ok(runtime)) = (self.0.take(), Handle::try_current()) else { return };
        let (client, mut connection) = bound;
        let (session, listener) = (client.session, client.listener);
        let (sessions, router) = (Arc::clone(&listener.sessions), Arc::clone(&listener.router));
        // without a panic, the guard is dropped only when the runtime shuts down
        if thread::panicking() {
            error!(jid = %session.jid, session = session.number, "a session task panicked: please report this bug");
        }
        spawn_on(&runtime, async move {
            sessions.release(&session);
            router.presence.send_unavailable(&session);
            let mut unwritten = connection.take_window().unwrap_or_default().take_all();
            unwritten.extend(connection.take_unwritten());
            unwritten.extend(session.close());
            router.reroute_unwritten(session.leftovers(unwritten));
        });
    }
}

impl C2sStream<'_> {
    /// Serves the session until its connection ends. Then keeps the session for resumption, or ends
    /// it and routes its undelivered stanzas again.
    pub fn run(bound: BoundClient<'_>, mut drain: ShutdownWatch) -> impl Future<Output = ()> {
        // move the session out of its box, into the task's own allocation: each separate allocation costs a
        // cache miss when the client is rarely active
        let mut guard = C2sStreamGuard(Some(*bound));
        // return an `async` block, because an `async fn` would reserve memory for its arguments twice
        async move {
            let Some((client, connection)) = &mut guard.0 else { return };
            let end = client.process_events(connection, &mut drain).await;
            // boxed, so that this future takes memory only when the stream ends
            Box::pin(Self::suspend_or_end(guard, end, drain)).await;
        }
    }

    /// Suspends the stream so that the client can resume it, or else ends it.
    ///
    /// A stream is suspended only if it has resumption enabled, the client has not sent its closing tag, and:
    ///
    /// - the connection was lost or closed; or
    /// - the client is already asking to resume the stream on another connection; or
    /// - too much data is queued for the client.
    async fn suspend_or_end(
        mut guard: C2sStreamGuard<'_>,
        end: C2sStreamEnd,
        drain: ShutdownWatch,
    ) {
        let Some((client, connection)) = &mut guard.0 else { return };
        client.skip_turn();
        let has_closed = client.undecided.as_ref().is_some_and(|input| input.is_closed());
        let is_cut_off = matches!(
            end,
            C2sStreamEnd::ConnectionClosed
                | C2sStreamEnd::ResumedElsewhere
                | C2sStreamEnd::Overrun
                | C2sStreamEnd::Lost(_)
        );
        // a draining or stopping node sends no stream error, because Gajim and Smack forget their session at
        // any stream error, even at `see-other-host`. A handover can also take a session that has replaced
        // the one for which it began
        let is_leaving = client.session.stream.is_leaving() || !client.listener.is_serving();
        // after a partly written stanza, further elements would be invalid XML
        let can_send_error = matches!(end, C2sStreamEnd::ResumedElsewhere)
            && connection.is_between_items()
            && !is_leaving;
        let is_suspended = is_cut_off && !has_closed && client.suspend(connection, &drain);
        let Some(bound) = guard.0.take().map(Box::new) else { return };
        match is_suspended {
            true if can_send_error => Self::send_farewell(bound.1).await,
            true => {}
            false => Self::end_stream(bound, end).await,
        }
    }

    /// Tells the client on the old connection that its stream was resumed on another one (XEP-0198 §5).
    async fn send_farewell(mut connection: StreamConnection<DeliveryToken>) {
        let outbox = Outbox::new(0);
        let error = StreamError::new(StreamCondition::Conflict, "the stream was resumed elsewhere");
        outbox.finish(error.last_words());
        // a timeout is ignored: the client is not reading, and misses these last bytes
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&outbox)).await;
        let _ = connection.shutdown().await;
    }

    async fn end_stream(bound: BoundClient<'_>, end: C2sStreamEnd) {
        let (mut client, mut connection) = *bound;
        connection.cancel_reset();
        let is_input_whole = client.finish_undecided(&mut connection).await;
        client.listener.note_stream_end(&client.session, false);
        if let Some(state) = &client.stream_management {
            state.client_tokens.close().await;
        }
        // from here on, the router sends no more stanzas to this session
        client.listener.sessions.release(&client.session);
        client.listener.router.presence.send_unavailable(&client.session);
        let account = client.session.jid.as_jid().bare_str();
        client.listener.sessions.events.stored(EventKind::SessionEnded, account).await;
        let has_moved = matches!(end, C2sStreamEnd::Written | C2sStreamEnd::Redirected)
            && client.session.stream.is_moving();
        match end {
            C2sStreamEnd::Written | C2sStreamEnd::Redirected => {}
            C2sStreamEnd::Lost(error) => debug!(%error, "connection lost"),
            C2sStreamEnd::Closed => {
                if let Some(state) = &client.stream_management {
                    let safe_count = state.client_tokens.safe_count();
                    if safe_count != state.client_tokens.received_count() {
                        let tokens = Arc::clone(&state.client_tokens);
                        return client.close_when_safe(connection, &tokens).await;
                    }
                    state.client_tokens.send_answer(state.client_tokens.last_count());
                }
                client.session.finish("</stream:stream>".into());
            }
            C2sStreamEnd::ConnectionClosed
            | C2sStreamEnd::ResumedElsewhere
            | C2sStreamEnd::Overrun => client.session.finish("</stream:stream>".into()),
            C2sStreamEnd::Failed(error) => {
                debug!(%error, "stream ended by the server");
                client.session.end(&error);
            }
        }
        // a timeout is ignored: the client is not reading, and misses these last bytes
        let _ =
            timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(client.session.outbox())).await;
        if has_moved && is_input_whole {
            // still accept the stanzas that the client sent before it saw the stream error (RFC 6120 §4.4)
            let _ = timeout(STREAM_CLOSE_TIME_MAX, client.read_until_close(&mut connection)).await;
            client.finish_undecided(&mut connection).await;
        }
        let mut unwritten = connection.take_window().unwrap_or_default().take_all();
        unwritten.extend(connection.take_unwritten());
        unwritten.extend(client.session.outbox().close());
        client.listener.router.reroute_unwritten(client.session.leftovers(unwritten));
        // this comes last: it waits for a dead client, while newer messages reach the next session
        let _ = connection.shutdown().await;
    }

    /// Ends a stream that the client has closed before all of its messages were safe. Waits for these
    /// messages up to `LAST_ACK_TIME_MAX`, and then acknowledges those that have become safe.
    async fn close_when_safe(
        self,
        mut connection: StreamConnection<DeliveryToken>,
        tokens: &ClientTokens,
    ) {
        let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.flush(self.session.outbox())).await;
        let can_write = connection.is_between_items();
        // Route the undelivered stanzas again before the wait. The client may have sent messages to itself,
        // and these cannot become safe while they are in this queue.
        let mut unwritten = connection.take_window().unwrap_or_default().take_all();
        unwritten.extend(connection.take_unwritten());
        unwritten.extend(self.session.outbox().close());
        self.listener.router.reroute_unwritten(self.session.leftovers(unwritten));
        if can_write {
            let _ = timeout(LAST_ACK_TIME_MAX, tokens.wait_until_safe()).await;
            let answer = ack::answer(tokens.last_count());
            let outbox = Outbox::new(self.session.outbox().bytes_max());
            // cannot fail: the outbox is open and empty
            let _ = outbox.push(answer, DeliveryToken::default());
            outbox.finish("</stream:stream>".into());
            let _ = timeout(STREAM_CLOSE_TIME_MAX, connection.write_to_end(&outbox)).await;
        }
        let _ = connection.shutdown().await;
    }

    async fn process_events(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
        drain: &mut ShutdownWatch,
    ) -> C2sStreamEnd {
        // handle the stanzas that arrived together with the bind request
        if let Err(end) = self.process_stanzas(connection) {
            return end;
        }
        let mut shutdown = pin!(drain.started());
        // the signal to give up this connection; it cannot fire until the stream has become resumable
        let mut takeover = pin!(wait_for_takeover(None));
        let mut is_resumable = false;
        loop {
            let entry =
                self.stream_management.as_ref().and_then(|state| state.resumption_entry.as_ref());
            if let Some(entry) = entry.filter(|_| !is_resumable) {
                takeover.set(wait_for_takeover(Some(Arc::clone(&entry.takeover))));
                is_resumable = true;
                // wait for the copy before `<enabled/>` or `<resumed/>` is written, because these promise
                // that the stream survives the loss of this node
                if let Some(mirror) = self.session.mirror() {
                    Box::pin(mirror.wait_for_copy()).await;
                    // In a fork, the marker must be queued first too. It comes with the predecessor's
                    // stanzas, which can arrive after the old node has agreed to the handover.
                    if self.session.stream.lacks_marker() {
                        let resumption = &self.listener.router.resumption;
                        Box::pin(resumption.wait_until_settled(self.session.number)).await;
                    }
                    self.session.stamp_waiting();
                }
            }
            let mut pause = self.read_pause();
            let standstill = &self.listener.cluster.standstill;
            let mut event = tokio::select! {
                () = &mut takeover => return self.end_by_takeover(),
                () = &mut shutdown => {
                    let error = self.listener.draining.shutdown_error();
                    if self.listener.draining.is_left_to_backup(&self.session) {
                        self.session.stream.apply(StreamEvent::Leave);
                        return C2sStreamEnd::ResumedElsewhere;
                    }
                    self.listener.sessions.move_away(&self.session, &error);
                    return C2sStreamEnd::Redirected;
                }
                () = wait_for_overdue_ack(self.stream_management.as_mut()) => {
                    self.send_overdue_ack();
                    continue;
                }
                () = self.login_pause.expired() => {
                    self.login_pause.end(self.session.outbox());
                    continue;
                }
                event = next_event(connection, &self.session, standstill, &mut pause, &mut self.undecided) => event,
            };
            if standstill.is_unsettled() {
                // stop waiting for `takeover` here: that signal wakes only one waiter, and
                // `confirm_ownership` waits for it too
                takeover.set(wait_for_takeover(None));
                is_resumable = false;
                self.skip_turn();
                if let Err(end) = Box::pin(self.confirm_ownership(connection)).await {
                    return end;
                }
                event = event.map(|event| event.or(Some(ConnectionEvent::Read)));
            }
            let result = match event {
                Ok(Some(ConnectionEvent::Read)) => {
                    self.process_stanzas(connection).map(|()| self.handle_overdue(connection))
                }
                Ok(None) => Ok(()),
                Ok(Some(ConnectionEvent::PeerClosed)) => {
                    self.end_behind_undecided(C2sStreamEnd::ConnectionClosed)
                }
                Ok(Some(ConnectionEvent::OutputFinished)) => Err(C2sStreamEnd::Written),
                Err(error) => self.end_behind_undecided(
                    websocket_stream_error(&error)
                        .map_or(C2sStreamEnd::Lost(error), C2sStreamEnd::Failed),
                ),
            };
            if let Err(end) = result {
                return end;
            }
        }
    }

    fn end_by_takeover(&self) -> C2sStreamEnd {
        if self.session.outbox().is_overrun() {
            C2sStreamEnd::Overrun
        } else {
            C2sStreamEnd::ResumedElsewhere
        }
    }

    /// Processes what a client still sends after the server has asked it to reconnect, until the
    /// client closes its stream or connection.
    async fn read_until_close(&mut self, connection: &mut StreamConnection<DeliveryToken>) {
        while self.process_stanzas(connection).is_ok()
            && !self.undecided.as_ref().is_some_and(|input| input.has_end() || input.is_full())
        {
            if !matches!(connection.read().await, Ok(ConnectionEvent::Read)) {
                return;
            }
        }
    }

    /// Processes all complete stanzas that were read from `connection`. Fails if the stream has to end.
    fn process_stanzas(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> Result<(), C2sStreamEnd> {
        self.process_decided(connection)?;
        if self.undecided.as_ref().is_some_and(|input| input.has_end()) {
            return Ok(());
        }
        let is_filtered = self.listener.router.filtering.is_on();
        let (mut bytes, mut elements, mut stanzas) = (0, 0, 0);
        let result = loop {
            match self.framer.next(&mut connection.buffer) {
                Ok(None) => break Ok(()),
                Ok(Some(Frame::Element(raw))) => {
                    (bytes, elements) = (bytes + raw.bytes.len(), elements + 1);
                    if is_stanza(&raw.bytes) {
                        stanzas += 1;
                        if stanzas == 1 {
                            self.take_turn();
                        }
                    }
                    if stanzas > 0 || raw.name() != "a" {
                        self.login_pause.end(self.session.outbox());
                    }
                    let may_wait = is_filtered || self.undecided.is_some();
                    let raw = if may_wait { self.hold_if_undecided(raw) } else { Some(raw) };
                    let Some(raw) = raw else { continue };
                    if let Err(error) = self.process_stanza(raw, Verdict::Allow, connection) {
                        break Err(C2sStreamEnd::Failed(error));
                    }
                }
                Ok(Some(Frame::Close)) => break Err(C2sStreamEnd::Closed),
                Ok(Some(Frame::Open(_))) => {
                    break Err(C2sStreamEnd::Failed(StreamCondition::BadFormat.into()));
                }
                Err(error) => break Err(C2sStreamEnd::Failed(xml_stream_error(error))),
            }
        };
        if let Some(mirror) = self.session.mirror() {
            mirror.client_tokens.note_processed();
        }
        // the counters are shared between tasks, so they are updated once per read, not once per element
        self.listener.stanzas.increment(stanzas);
        self.count_read(bytes, elements);
        result.or_else(|end| self.end_behind_undecided(end))
    }

    fn process_stanza(
        &mut self,
        raw: Raw,
        verdict: Verdict,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> Result<(), StreamError> {
        fault("client", &raw.bytes);
        let mut stanza = match Stanza::receive_from(self.session.jid.as_jid().bare_str(), &raw) {
            Ok(stanza) => stanza,
            Err(ReadError::Bad(fault)) => {
                if let Some(state) = &self.stream_management {
                    state.client_tokens.count_other();
                }
                if let Some(answer) = fault.answer(self.session.jid.as_jid()) {
                    self.send_element(answer);
                }
                return Ok(());
            }
            Err(ReadError::NotAStanza) if raw.ns(CLIENT) == CLIENT_STATE => {
                return self.set_client_state(&raw);
            }
            Err(ReadError::NotAStanza) if raw.ns(CLIENT) == STREAM_MANAGEMENT => {
                return self.process_stream_management(&raw, connection);
            }
            Err(ReadError::NotAStanza | ReadError::WrongNamespace) => {
                return Err(not_a_stanza(&raw));
            }
        };
        if stanza.from.as_ref().is_some_and(|from| !self.is_me(from)) {
            return Err(StreamCondition::InvalidFrom.into());
        }
        let token = self.count_stanza(raw.bytes, &stanza, &verdict);
        self.complete(&mut stanza);
        self.note_request(&stanza);
        match verdict {
            Verdict::Allow => self.route_stanza(stanza, token),
            Verdict::Replace(replacement) => self.route_stanza(*replacement, token),
            Verdict::Refuse(refusal) => self.refuse_filtered(&stanza, &refusal, token),
        }
        Ok(())
    }

    /// Sets the stanza's `from`, and gives it the stream's default language if it has none.
    fn complete(&self, stanza: &mut Stanza) {
        // the sender is the full JID, or the bare JID for a subscription stanza (RFC 6120 §8.1.2.1)
        stanza.from = Some(match stanza.kind.is_subscription() {
            true => self.session.jid.bare().into(),
            false => self.session.jid.as_jid().clone(),
        });
        if stanza.lang.is_none() {
            stanza.lang.clone_from(&self.lang);
        }
        // a client's error must not pass for a refusal, so it gets the language of the server's stream header
        if stanza.is_temporary_refusal() {
            stanza.lang = Some("en".into());
        }
    }

    /// If `stanza` is an IQ request that this server itself answers, records it in the session's copy. If
    /// this node is lost before it answers, the client then gets an error instead of waiting for ever.
    fn note_request(&self, stanza: &Stanza) {
        let modules = &self.listener.router.modules;
        let is_for_server = |to: &Jid| {
            to.resource().is_none()
                && (modules.serves(to.domain()) || modules.muc_domains.contains(to.domain()))
        };
        if stanza.kind.is_request()
            && let (Some(mirror), Some(id)) = (self.session.mirror(), &stanza.id)
            && stanza.to.as_ref().is_none_or(is_for_server)
        {
            mirror.note_request(id, stanza.to.as_ref().map_or("", Jid::as_str));
        }
    }

    fn route_stanza(&self, stanza: Stanza, token: DeliveryToken) {
        if matches!(stanza.kind, Kind::Presence(_))
            && !stanza.kind.is_subscription()
            && !self.session.stream.role().has_stream()
        {
            // This session no longer has its stream, so drop its presence. Either its contacts were told that
            // it is offline, or a later session has its address.
            return;
        }
        let is_answered =
            stanza.to.is_none() && stanza.kind.is_request() && self.answer_session_request(&stanza);
        if !is_answered {
            // a client with a temporary password must not set a lasting password or remove the account
            if self.has_temporary_password && self.changes_registration(&stanza) {
                self.refuse(&stanza, StanzaCondition::NotAllowed);
                return token.returned();
            }
            if is_guest(self.session.jid.as_str()) && self.refuse_for_guest(&stanza) {
                return token.returned();
            }
            self.listener.router.route_from_client(&self.session, stanza, token);
        }
    }

    /// Handles a client state indication (XEP-0352 §4): `<active/>` or `<inactive/>`. Any other
    /// element is an error, which ends the stream.
    fn set_client_state(&self, raw: &Raw) -> Result<(), StreamError> {
        let state = match raw.name() {
            "active" => CsiState::Active,
            "inactive" => CsiState::Inactive,
            _ => return Err(not_a_stanza(raw)),
        };
        if let Err(SessionWriteError::Overflow(items)) = self.session.set_csi_state(state) {
            self.listener.sessions.release(&self.session);
            self.listener.router.reroute_unwritten(items);
        }
        Ok(())
    }

    /// Answers the two requests that bypass the router. Returns whether `stanza` was one of them.
    ///
    /// - A request to start a session (RFC 3921 §3), which only old clients send, is confirmed.
    /// - A request to bind a second resource is refused.
    fn answer_session_request(&self, stanza: &Stanza) -> bool {
        match stanza.child.as_ref().map(|child| &*child.ns) {
            Some(SESSION) => {
                if let Some(result) = stanza.result(bytes::Bytes::new()) {
                    self.send_element(result.write());
                }
                true
            }
            Some(BIND) => {
                self.refuse(stanza, StanzaCondition::NotAllowed);
                true
            }
            _ => false,
        }
    }

    /// Whether a stanza asks this server to change the account's password or to remove it.
    fn changes_registration(&self, stanza: &Stanza) -> bool {
        stanza.kind == Kind::Iq(IqType::Set)
            && stanza.child.as_ref().is_some_and(|child| &*child.ns == REGISTER)
            && stanza.to.as_ref().is_none_or(|to| self.listener.router.modules.serves(to.domain()))
    }

    /// Refuses a stanza if guests are not allowed to send it. Returns whether the stanza was refused.
    fn refuse_for_guest(&self, stanza: &Stanza) -> bool {
        let modules = &self.listener.router.modules;
        let refusal = Guests::of(modules).refusal(modules, self.session.jid.domain(), stanza);
        if let Some(error) = refusal.and_then(|refusal| stanza.error(refusal)) {
            self.send_element(error.write());
        }
        refusal.is_some()
    }

    fn refuse(&self, stanza: &Stanza, condition: StanzaCondition) {
        if let Some(error) = stanza.error(condition.into()) {
            self.send_element(error.write());
        }
    }

    /// Queues an element that does not come from the router, such as an error or an acknowledgement. If the
    /// outbox is full because the client is not reading, the element is dropped.
    pub(super) fn send_element(&self, bytes: bytes::Bytes) {
        if self.session.outbox().push(bytes, DeliveryToken::default()).is_err()
            && !self.session.stream.is_moving()
        {
            warn!(
                session = self.session.number,
                "a client does not read from its connection: an answer was dropped"
            );
        }
    }

    fn is_me(&self, from: &Jid) -> bool {
        from == self.session.jid.as_jid() || *from == Jid::from(self.session.jid.bare())
    }
}

/// Waits for `takeover`, the signal to detach the stream from this connection and suspend it. The
/// signal is given in two cases:
///
/// - The client asks to resume the stream on another connection.
/// - The outbox is full. The stream is suspended so that the client can resume it later.
///
/// If `takeover` is `None`, waits forever.
async fn wait_for_takeover(takeover: Option<Arc<Notify>>) {
    match takeover {
        Some(takeover) => takeover.notified().await,
        None => pending().await,
    }
}
