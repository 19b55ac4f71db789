//! Stream management of a client's stream (XEP-0198): acknowledgements in both directions.
//! Resumption is in `resumption`.
//!
//! Each message from the client gets a delivery token, which travels with the message and
//! represents the responsibility for delivering it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use jabiru_net::ack;
use jabiru_net::ack_tracker::{AckRole, AckSettings};
use jabiru_net::answer_timer::AnswerTimer;
use jabiru_net::connection::StreamConnection;
use jabiru_net::connections::resumption_table::ResumptionEntry;
use jabiru_router::filtering::decision::Verdict;
use jabiru_session_manager::client_tokens::{ClientToken, ClientTokens, CountedClient};
use jabiru_session_manager::copy::mirror::SessionMirror;
use jabiru_session_manager::copy::{SessionCopy, SessionStep};
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_session_manager::session::{BoundSession, RESUMABLE, may_wake};
use jabiru_session_manager::stanza_numbering::StanzaNumbering;
use jabiru_session_manager::stream_life::StreamFacts;
use jabiru_xml::head::Raw;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::{Stanza, is_stanza};
use tokio::time::Instant;

use crate::listener::C2sListener;
use crate::negotiation::states::not_a_stanza;
use crate::stream::C2sStream;
use crate::suspended_stream::SuspendedC2sStream;

/// Maximum time for which the server delays its answer to a client's `<r/>`.
///
/// While the client's latest messages are still being delivered, the server may have nothing new to
/// acknowledge. It then waits for these deliveries before it answers.
///
/// This is an unmeasured default. Most messages are delivered within this time, and clients wait
/// ten seconds or more before they give up on a connection.
pub(super) const ACK_DELAY_MAX: Duration = Duration::from_secs(1);

/// Time limit for a BOSH client to acknowledge stanzas and to accept data. It replaces the
/// configured `acknowledgement_timeout` and `write_timeout` where those are shorter.
///
/// A BOSH client may pause between two requests, so this limit exceeds the longest allowed pause
/// (`PAUSE_MAX` in `bosh/exchange.rs`).
pub(crate) const BOSH_ACK_TIME_MAX: Duration = Duration::from_secs(600);

/// A client's `<enable/>`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EnableRequest {
    pub(crate) is_resumable: bool,
    /// For how long, at most, the client wants its stream to stay resumable after a disconnection.
    pub(crate) seconds_max: Option<u32>,
    /// Whether the request was part of the login (XEP-0386). The client then counts stanzas from the start of
    /// the session.
    pub(crate) is_inline: bool,
}

/// State of stream management on one stream.
pub(crate) struct StreamManagementState {
    /// Tracks the stanzas from the client until they can be acknowledged.
    pub(crate) client_tokens: Arc<ClientTokens>,
    /// The stream's entry in the table of resumable streams, if the client has requested resumption.
    pub(crate) resumption_entry: Option<ResumptionEntry<BareJid, SuspendedC2sStream>>,
    /// Deadline for a delayed answer to the client's `<r/>`. `None` if no answer is delayed. A
    /// further `<r/>` does not postpone the deadline.
    ack_due: Option<Instant>,
    ack_timer: AnswerTimer,
    /// The `h` of the client's last acknowledgement.
    acknowledged: Option<u32>,
    /// How many unacknowledged messages were already reported to extensions such as push notifications.
    reported_count: usize,
}

impl StreamManagementState {
    /// Enables acknowledgements on the stream's connection. `acknowledged` is the client's count if counting
    /// has already begun, or `None` if it begins at `<enabled/>`.
    pub(crate) fn attach(
        &self,
        listener: &C2sListener,
        connection: &mut StreamConnection<DeliveryToken>,
        acknowledged: Option<u32>,
    ) {
        connection.enable_acks(listener.ack_settings(connection.is_in_process()), acknowledged);
        if self.resumption_entry.is_some() {
            connection.reset_unless_shut_down();
        }
    }

    pub(crate) fn new(
        client_tokens: Arc<ClientTokens>,
        resumption_entry: Option<ResumptionEntry<BareJid, SuspendedC2sStream>>,
    ) -> Self {
        Self {
            client_tokens,
            resumption_entry,
            ack_due: None,
            ack_timer: AnswerTimer::default(),
            acknowledged: None,
            reported_count: 0,
        }
    }

    fn poll_overdue_ack(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = self.ack_due else { return Poll::Pending };
        if self.client_tokens.is_unanswered() {
            return self.ack_timer.poll(cx, due);
        }
        self.ack_due = None;
        self.ack_timer.note_answer();
        Poll::Pending
    }
}

/// Waits until the answer to the client's `<r/>` is overdue. Waits forever if no request is
/// pending. Safe to cancel.
pub(crate) async fn wait_for_overdue_ack(mut state: Option<&mut Box<StreamManagementState>>) {
    poll_fn(|cx| state.as_mut().map_or(Poll::Pending, |state| state.poll_overdue_ack(cx))).await;
}

/// Classifies an outgoing element by its effect on the client's count of received stanzas. The
/// count starts at `<enabled/>` and includes only stanzas (XEP-0198 §4).
fn ack_role(element: &[u8]) -> AckRole {
    match element {
        _ if is_stanza(element) => AckRole::Counted,
        _ if element.starts_with(b"<enabled") => AckRole::StartsCount,
        _ => AckRole::NotCounted,
    }
}

impl C2sStream<'_> {
    /// Counts a stanza from the client for later acknowledgement. `bytes` is the stanza as it was received.
    /// Returns the delivery token of a message, or an empty token for any other stanza.
    pub(crate) fn count_stanza(
        &self,
        bytes: Bytes,
        stanza: &Stanza,
        verdict: &Verdict,
    ) -> DeliveryToken {
        let Kind::Message(_) = stanza.kind else {
            if let Some(state) = &self.stream_management {
                state.client_tokens.count_other();
                if let Some(id) = stanza.id.as_deref().filter(|_| stanza.kind.is_answer()) {
                    state.client_tokens.note_answer(id);
                }
            }
            return DeliveryToken::default();
        };
        let mut token = match &self.stream_management {
            Some(state) => state.client_tokens.count_message(bytes).recognised_by(stanza),
            None => self.unacknowledged_message(bytes),
        };
        if let Verdict::Replace(replacement) = verdict {
            token.replace_message(replacement.write());
        }
        DeliveryToken::new(Duty::Client(token))
    }

    /// Creates the delivery token of a message from a client that has not enabled stream
    /// management. The client gets no acknowledgement of such a message.
    fn unacknowledged_message(&self, message: Bytes) -> ClientToken {
        let client_tokens = self.session.unmanaged_tokens(|| {
            let client = self.listener.counted_client(&self.session, self.lang.as_deref());
            ClientTokens::new(0, self.session.outbox(), client)
        });
        client_tokens.unacknowledged_message(message)
    }

    /// Answers an `<r/>` of the client that has waited for `ACK_DELAY_MAX`. The answer is sent even if the
    /// client's messages are still being delivered, so that the count has not grown.
    pub(crate) fn send_overdue_ack(&mut self) {
        let Some(state) = &mut self.stream_management else { return };
        state.ack_due = None;
        if let Some(h) = state.client_tokens.overdue_ack() {
            state.client_tokens.send_answer(h);
        }
    }

    /// If the client's acknowledgement is overdue, stores its unacknowledged messages in the mailbox too, and
    /// wakes the client by push. This is needed because a phone can suspend an app without closing its
    /// connection.
    pub(crate) fn handle_overdue(&mut self, connection: &mut StreamConnection<DeliveryToken>) {
        let Some(items) = connection.take_overdue() else { return };
        let mut items: Vec<_> = items.collect();
        if let Some(mirror) = self.session.mirror() {
            mirror.empty_erased(items.iter_mut().map(|item| &mut **item));
        }
        let router = &self.listener.router;
        if let Some(state) = &mut self.stream_management {
            let waking = items.iter().map(|item| &item.bytes).filter(|bytes| may_wake(bytes));
            let mut unreported = waking.skip(state.reported_count).peekable();
            // `can_wake` reads a table, so call it only if there is a new message to wake the client for.
            // Usually only presence is unacknowledged.
            if unreported.peek().is_some() && router.hooks.can_wake(&self.session.jid) {
                let messages: Vec<Bytes> = unreported.cloned().collect();
                state.reported_count += messages.len();
                router.hooks.report_messages_of_session(&self.session, &messages);
            }
        }
        if !router.offline.copy_unacknowledged(&self.session, items.into_iter()) {
            connection.repeat_overdue();
        }
    }

    /// Handles `<enable/>`, `<resume/>`, `<r/>` or `<a/>` from the client. Any other element is an
    /// error, which ends the stream.
    pub(crate) fn process_stream_management(
        &mut self,
        raw: &Raw,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> Result<(), StreamError> {
        match (raw.name(), &mut self.stream_management) {
            ("enable", None) => self.enable_stream_management(raw, connection),
            ("r", Some(state)) => match state.client_tokens.requested_ack() {
                Some(h) => state.client_tokens.send_answer(h),
                None => {
                    state.ack_due.get_or_insert_with(|| Instant::now() + ACK_DELAY_MAX);
                }
            },
            ("a", Some(state)) => {
                let h = raw.number("h").ok_or(StreamCondition::BadFormat)?;
                if connection.acknowledge(h).is_err() {
                    // write the stream error here, because `StreamCondition` cannot express
                    // `<handled-count-too-high/>`
                    self.session.finish(ack::too_high(h, connection.sent_count()));
                    return Err(StreamCondition::UndefinedCondition.into());
                }
                if state.acknowledged.replace(h) != Some(h)
                    && std::mem::take(&mut state.reported_count) > 0
                {
                    // the client is awake, so cancel any push notification that has not been sent yet
                    self.listener.router.hooks.report_connected_client(&self.session);
                }
                if let Some(mirror) = self.session.mirror() {
                    mirror.record(SessionStep::Acknowledge(h), Bytes::new());
                }
            }
            ("enable", Some(_)) => {
                self.send_element(ack::failed("unexpected-request"));
                let text = "stream management is enabled already";
                return Err(StreamError::new(StreamCondition::PolicyViolation, text));
            }
            ("resume" | "r" | "a", _) => self.send_element(ack::failed("unexpected-request")),
            _ => return Err(not_a_stanza(raw)),
        }
        Ok(())
    }

    fn enable_stream_management(
        &mut self,
        raw: &Raw,
        connection: &mut StreamConnection<DeliveryToken>,
    ) {
        let request = EnableRequest {
            is_resumable: raw.is_true("resume"),
            seconds_max: raw.number("max"),
            is_inline: false,
        };
        let (state, _) =
            self.listener.enable_stream_management(&self.session, request, self.lang.as_deref());
        state.attach(self.listener, connection, None);
        self.stream_management = Some(Box::new(state));
    }
}

impl C2sListener {
    /// Enables stream management for a new stream, with resumption if the client has requested it. Returns
    /// the new state and `<enabled/>`. That element is also put into the outbox, unless the request was part
    /// of the login.
    pub(crate) fn enable_stream_management(
        &self,
        session: &BoundSession,
        request: EnableRequest,
        lang: Option<&str>,
    ) -> (StreamManagementState, Bytes) {
        let (outbox, usual) = (session.outbox(), self.config.resume_time_max.get());
        let entry = (request.is_resumable && !usual.is_zero())
            .then(|| self.make_resumable(session, session.new_resumption_id()));
        let client = self.counted_client(session, lang);
        let Some(entry) = entry.flatten() else {
            let enabled = ack::enabled(None);
            if !request.is_inline {
                // a failure is ignored: a full outbox ends the stream
                let _ = outbox.push(enabled.clone(), DeliveryToken::default());
            }
            return (
                StreamManagementState::new(ClientTokens::new(0, outbox, client), None),
                enabled,
            );
        };
        let facts = StreamFacts::new(
            entry.id().into(),
            rand::random(),
            request.seconds_max.filter(|max| *max > 0),
        );
        let longest = match self.router.hooks.can_wake(&session.jid) {
            true => self.config.resume_time_with_push_max.get().max(usual),
            false => usual,
        };
        let enabled = ack::enabled(Some((entry.id(), facts.granted(longest).as_secs())));
        let numbering = StanzaNumbering::of_new_stream();
        let client_tokens = ClientTokens::with_seed(0, facts.seed, numbering, outbox, client);
        let mirror =
            SessionMirror::new(session.number, SessionCopy::default(), Arc::clone(&client_tokens));
        session.begin_stream(facts, mirror, (!request.is_inline).then(|| enabled.clone()));
        self.sessions.set_flag(session, RESUMABLE, true);
        self.router.adoption.backups.fill(session);
        (StreamManagementState::new(client_tokens, Some(entry)), enabled)
    }

    /// Adds the stream `id` of `session` to this node's table of resumable streams. `None` if that is full.
    pub(crate) fn make_resumable(
        &self,
        session: &BoundSession,
        id: String,
    ) -> Option<ResumptionEntry<BareJid, SuspendedC2sStream>> {
        let entry = self.resumption_table.insert(id, session.jid.bare())?;
        session.outbox().set_resumable(Arc::clone(&entry.takeover));
        Some(entry)
    }

    /// Collects what [`ClientTokens`] needs to count and track a client's stanzas. `lang` is the
    /// stream's `xml:lang`.
    pub(crate) fn counted_client(
        &self,
        session: &BoundSession,
        lang: Option<&str>,
    ) -> CountedClient {
        let (jid, recovery) = (session.jid.clone(), self.router.recovery().clone());
        CountedClient { jid, lang: lang.map(Into::into), recovery }
    }

    /// Returns the settings for requesting acknowledgements from a client. A BOSH client gets more
    /// time to acknowledge, because it may pause between two HTTP requests. The BOSH session itself
    /// detects when the client is gone.
    pub(crate) fn ack_settings(&self, is_bosh: bool) -> AckSettings {
        let timeout = self.config.acknowledgement_timeout.get();
        AckSettings {
            role: ack_role,
            request: Bytes::from_static(b"<r xmlns='urn:xmpp:sm:3'/>"),
            bytes_max: self.config.outbox_bytes_max.bytes(),
            timeout: if is_bosh { timeout.max(BOSH_ACK_TIME_MAX) } else { timeout },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stanzas_are_counted() {
        for stanza in ["<message/>", "<presence to='a'/>", "<iq/>"] {
            assert_eq!(ack_role(stanza.as_bytes()), AckRole::Counted, "{stanza}");
        }
        assert_eq!(ack_role(&ack::enabled(None)), AckRole::StartsCount);
        for element in [ack::request(), ack::answer(7), ack::resumed("a", 7), ack::failed("b")] {
            assert_eq!(ack_role(&element), AckRole::NotCounted);
        }
        assert_eq!(ack_role(b""), AckRole::NotCounted);
    }
}
