//! Resumption of a client's session on a new connection, at the same node or another (XEP-0198 §5).
//!
//! Resumption takes two steps, so that the state of the stream is not lost if one of the two nodes fails.
//! First, the old node sends only a description of the session, from which the new node creates a new
//! session. Then the old node hands over the state itself, with the undelivered stanzas. `stream_search` has
//! the side of the old node, and `stream_reattachment` the case that needs no new session.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_accounts::guests::{guest_of_stream, is_guest};
use jabiru_features::guests::Guests;
use jabiru_net::ack;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::connection::{ConnectionEvent, StreamConnection};
use jabiru_net::outbox::Outbox;
use jabiru_session_manager::client_tokens::ClientTokens;
use jabiru_session_manager::copy::SessionCopy;
use jabiru_session_manager::copy::mirror::SessionMirror;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_session_manager::session_backups::ping;
use jabiru_session_manager::sessions::STAMP_STEP;
use jabiru_session_manager::stream_life::{Since, StreamEvent};
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::{debug, info};
use jabiru_xmpp::jid::BareJid;

use crate::listener::C2sListener;
use crate::negotiation::{ClientResumeRequest, ResumedClientStream};
use crate::pending_client::PendingClient;
use crate::stream::C2sStream;
use crate::stream::login_pause::PauseBefore;
use crate::stream::stream_management::StreamManagementState;
use crate::stream_search::{FoundStream, Purpose, StreamAnswer, StreamSearch, StreamTaking};
use crate::suspended_stream::SuspendedC2sStream;

/// Maximum number of attempts at a resumption. An attempt fails if the stream moves after this node has found
/// it and before this node has taken it over. This is an unmeasured default.
const TRIES_MAX: usize = 3;

/// The session that continues a stream on a new connection, and the state of its stream management.
pub(super) type ResumedSession = (Arc<BoundSession>, StreamManagementState);

impl C2sStream<'_> {
    /// Keeps the session for resumption after its connection was lost. Returns `false` if the
    /// client has not enabled resumption, or if the session has already ended.
    pub(super) fn suspend(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
        drain: &ShutdownWatch,
    ) -> bool {
        let session = Arc::clone(&self.session);
        let Some(StreamManagementState { resumption_entry: Some(entry), .. }) =
            self.stream_management.take().map(|state| *state)
        else {
            return false;
        };
        // a session that has left the session table has ended, and is not kept
        let listener = self.listener.sessions.local(session.number).and(self.listener.shared());
        let Some(listener) = listener else { return false };
        let silence = connection.time_without_ack();
        let window = connection.take_window().unwrap_or_default();
        session.put_back(connection.take_unwritten());
        session.stream.apply(StreamEvent::Suspend { sent: window.sent_count(), now: Since::now() });
        // Offline messages are queued in portions, and the next portion waits until the previous one is
        // written. Mark the queued stanzas as written, so that the remaining offline messages are queued
        // while the client is away.
        session
            .outbox()
            .change_tokens(|items| items.iter().for_each(|item| item.token.note_written()));
        debug!(session = session.number, "a client lost its connection and can resume its session");
        listener.keep_suspended(
            entry,
            SuspendedC2sStream { session, window, silence },
            drain.clone(),
        );
        true
    }
}

/// Waits until the client closes `socket`. If the client sends data instead, the data stays in the buffer,
/// and this function waits for ever.
async fn wait_for_close(socket: &mut StreamConnection<DeliveryToken>) {
    let has_sent_more = matches!(socket.read().await, Ok(ConnectionEvent::Read));
    if has_sent_more {
        std::future::pending::<()>().await;
    }
}

impl PendingClient<'_> {
    /// Resumes an earlier session of this client. Returns `None` if the client closes `socket` while this
    /// node searches for the stream. The stream then stays where it is: the client might ask at another node.
    ///
    /// # Errors
    /// The `<failed/>` element for the client.
    pub(super) async fn resume(
        &mut self,
        account: BareJid,
        request: ClientResumeRequest,
        socket: &mut StreamConnection<DeliveryToken>,
    ) -> Result<Option<ResumedClientStream>, Bytes> {
        let is_first_try = !std::mem::replace(&mut self.has_tried_to_resume, true);
        let account = if is_guest(account.as_str()) {
            // a guest may try to resume only once: any client can log in as a guest, and each try queries
            // other nodes
            guest_of_stream(&request.id, account.domain()).filter(|_| is_first_try)
        } else {
            self.check_login_state(&account).ok().map(|()| account)
        };
        let account = account.ok_or_else(|| ack::failed("item-not-found"))?;
        let Some((session, state)) = self.claim_stream(&account, &request, socket).await? else {
            return Ok(None);
        };
        if request.is_inline {
            let is_slow = self.has_unbound_token;
            self.pause = Some(if is_slow { PauseBefore::Stanza } else { PauseBefore::Request });
        }
        info!(jid = %session.jid, session = session.number, address = %session.address(), "session resumed");
        let resumed_element = ack::resumed(&request.id, state.client_tokens.received_count());
        if is_guest(session.jid.as_str()) {
            let modules = &self.listener.router.modules;
            Guests::of(modules).note_resumed(modules, &session);
        }
        // Use the session's outbox from here on. If the session existed before, it has its own outbox. This
        // connection's outbox is empty, so nothing is lost.
        self.outbox = Arc::clone(session.outbox());
        let jid = session.jid.clone();
        self.session = Some(session);
        self.stream_management = Some((state, request.h));
        Ok(Some(ResumedClientStream { jid, resumed_element }))
    }

    /// Finds the requested stream at any node, and brings it to this connection.
    async fn claim_stream(
        &self,
        account: &BareJid,
        request: &ClientResumeRequest,
        socket: &mut StreamConnection<DeliveryToken>,
    ) -> Result<Option<ResumedSession>, Bytes> {
        let listener = self.listener;
        let mut search = StreamSearch {
            account: account.clone(),
            id: request.id.as_str().into(),
            h: Some(request.h),
            epoch: None,
            precedes_silence: self.has_waited_through_silence
                || !listener.router.adoption.absences.has_silent_nodes(),
        };
        listener.wait_after_standstill().await;
        let reattached = listener.reattach(account, &request.id, request.h, self.address).await;
        if reattached.is_some() {
            return Ok(reattached);
        }
        for _ in 0..TRIES_MAX {
            let answer = tokio::select! {
                biased;
                () = wait_for_close(socket) => return Ok(None),
                answer = listener.find_for_client(&search) => answer,
            };
            let found = match answer {
                StreamAnswer::Found(found) => found,
                StreamAnswer::Ended(handled) => return Err(ack::failed_after(handled)),
                StreamAnswer::WrongCount { sent, .. } => {
                    return Err(ack::failed_count(request.h, sent));
                }
                StreamAnswer::Unknown
                | StreamAnswer::Moved(_)
                | StreamAnswer::Taken
                | StreamAnswer::Pending => break,
            };
            // remember how often the stream was resumed: a retry gives up if that number has grown meanwhile
            search.epoch = Some(found.description.facts.epoch);
            let guard = self.taking.lock().await;
            let connection = (self.address, &self.outbox);
            if let Some(resumed) =
                listener.take_for_client(account, request, *found, connection).await
            {
                return Ok(Some(resumed));
            }
            drop(guard);
            // if a drain is moving the stream to this node, a retry would fail until the stream has arrived
            listener.whereabouts.wait_for_arrival(&request.id).await;
        }
        Err(ack::failed("item-not-found"))
    }
}

impl C2sListener {
    /// Creates a successor on the client's new connection, and takes the stream over. Returns `None` if that
    /// fails, usually because the stream has moved since the search.
    async fn take_for_client(
        &self,
        account: &BareJid,
        request: &ClientResumeRequest,
        found: FoundStream,
        (address, outbox): (SocketAddr, &Arc<Outbox<DeliveryToken>>),
    ) -> Option<ResumedSession> {
        let FoundStream { from, description, handled, may_repeat, requests, numbering, .. } = found;
        let _arriving = self.whereabouts.begin_arrival(&request.id)?;
        if self.must_merge_first(account, &request.id, from) {
            return None;
        }
        let bound = self.sessions.next_bind_stamp(account);
        let bound = bound.max(description.bound.saturating_add(STAMP_STEP));
        let session =
            self.sessions.resume(description.state.clone(), bound, address, Arc::clone(outbox));
        self.sessions.restore_interests(&session, &description);
        let marker = description.facts.marker_of_adopter();
        let facts = description.facts.resumed();
        let client = self.counted_client(&session, None);
        let numbering = numbering.unwrap_or_default();
        let client_tokens = ClientTokens::with_seed(handled, facts.seed, numbering, outbox, client);
        let question = may_repeat.then(|| client_tokens.expect_repetitions());
        let copy = SessionCopy::of_successor(handled, request.h, &description.state.dedup_ids);
        let mirror = SessionMirror::new(session.number, copy, Arc::clone(&client_tokens));
        mirror.inherit_requests(requests.unwrap_or_default());
        session.begin_stream(facts, mirror, None);
        if let Some(marker) = marker {
            // record the fork: until the client gets the marker, it could still resume at the silent node
            session.stream.apply(StreamEvent::Fork {
                acknowledged: request.h,
                marker,
                is_asleep: false,
            });
        }
        if session.stream.lacks_marker() {
            client_tokens.note_fork();
        }
        let is_local = from.owner == self.cluster.me().id;
        if !is_local {
            self.router.adoption.backups.fill_ahead(&session).await;
        }
        self.router.resumption.wait_for_predecessor(&session, from.owner);
        let to = SessionRef { owner: self.cluster.me().id, number: session.number };
        let taking = StreamTaking {
            account: account.clone(),
            id: request.id.as_str().into(),
            from: from.number,
            to,
            purpose: Purpose::Resume(request.h),
        };
        if !self.take_stream(from.owner, &taking).await
            || self.accounts.may_go_on(account) != Ok(true)
        {
            self.discard_successor(&session);
            return None;
        }
        let entry = self.make_resumable(&session, request.id.clone());
        if let Some(id) = question {
            // Queue a ping to find out when the client has finished repeating stanzas: it answers only after
            // them. The ping goes behind the predecessor's stanzas. A silent node might have those stanzas
            // too, and they must have the same positions in the stream on both nodes.
            session.hold_again(ping(&session, &id), None);
        }
        self.router.hooks.report_connected_client(&session);
        if is_local {
            self.router.adoption.backups.fill_behind(&session, from.number);
        }
        self.sessions.publish(&session);
        self.router.resumption.report_resumed_session(&session);
        Some((session, StreamManagementState::new(client_tokens, entry)))
    }

    /// Ends a successor that could not take the stream over. It has no row in the session table yet.
    pub(super) fn discard_successor(&self, session: &BoundSession) {
        self.sessions.release(session);
        self.router.reroute_unwritten(session.take_waiting());
        session.detach_mirror();
    }
}

#[cfg(test)]
mod tests {
    use jabiru_session_manager::dedup::EncodedId;
    use jabiru_session_manager::session_handover::SessionHandover;
    use jabiru_util::wire_format::WireFormatTest;
    use jabiru_xmpp::jid::{FullJid, Jid};

    #[test]
    fn state_of_a_resumed_session_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("c2s", "resuming");
        let full_jid = |text| FullJid::parse(text).expect("an address");
        let state = SessionHandover {
            jid: full_jid("romeo@example.org/garden"),
            priority: Some(-1),
            flags: 3,
            presence: "<presence/>".into(),
            directed_to: [Jid::parse("room@example.net/me").expect("an address")].into(),
            directed_from: [full_jid("juliet@example.org/balcony")].into(),
            lost_sessions: [full_jid("nurse@example.org/hall")].into(),
            dedup_ids: vec![EncodedId(300), EncodedId(7)],
        };
        wire_format.check_codec(
            "state of a session",
            &state,
            |state| postcard::to_vec(state).expect("postcard knows all fields"),
            |bytes| postcard::from_bytes(bytes).ok(),
        );
        wire_format.finish();
    }
}
