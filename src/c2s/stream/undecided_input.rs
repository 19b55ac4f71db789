//! Queues a client's input while a message waits for the filter's decision, or while stanzas wait for their
//! [turn](jabiru_router::intake) at an overloaded node. The elements that follow wait too.
//!
//! The waiting input is not counted yet (XEP-0198), as if it were still in the socket. If the client can resume
//! its stream, it sends this input again, so the queue is dropped with the connection. Otherwise the input is
//! handled before the stream ends; if the server has ended the session, only the messages are.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use jabiru_accounts::guests::is_guest;
use jabiru_net::connection::StreamConnection;
use jabiru_router::filtering::decision::{Decision, MessageOrigin, Refusal};
use jabiru_router::filtering::queue::DecisionQueue;
use jabiru_router::intake::Turn;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_xml::head::Raw;
use jabiru_xmpp::namespaces::{CLIENT, STREAM_MANAGEMENT};
use jabiru_xmpp::stanza::Stanza;
use tokio::time::{Sleep, sleep};

use crate::stream::stream_management::ACK_DELAY_MAX;
use crate::stream::{C2sStream, C2sStreamEnd};

/// While this many bytes wait, the server does not read from the client. Unmeasured default.
const BYTES_MAX: usize = 64 << 10;

/// The client's elements that wait. A stream has this value only while some elements wait.
#[derive(Default)]
pub(crate) struct UndecidedInput {
    queue: DecisionQueue<Raw>,
    /// While this is set, no element leaves the queue.
    turn: Option<Turn>,
    /// Fires when a queued `<r/>` of the client must be answered. `None` if no queued `<r/>` is unanswered.
    ack_timer: Option<Pin<Box<Sleep>>>,
    /// Set if the stream or the connection has ended after the waiting elements.
    end: Option<C2sStreamEnd>,
}

impl UndecidedInput {
    /// Ready when [`C2sStream::process_decided`] has something to do.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.turn.take_if(|turn| turn.as_mut().poll(cx).is_ready());
        let is_decided = self.queue.poll_decided(cx).is_ready() || self.queue.is_empty();
        if is_decided && self.turn.is_none() {
            return Poll::Ready(());
        }
        self.ack_timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(cx))
    }

    /// Whether the stream or the connection has ended, so that no input follows the waiting elements.
    pub(super) fn has_end(&self) -> bool {
        self.end.is_some()
    }

    /// Whether the client has closed its stream after the waiting elements, and so will not repeat them.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.end, Some(C2sStreamEnd::Closed))
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.bytes() >= BYTES_MAX
    }
}

impl C2sStream<'_> {
    /// Takes a turn for the stanzas that were just read. If earlier stanzas still wait for one, the new ones
    /// share it. The last stanzas of a client that was sent to another node need none, because it is leaving.
    pub(super) fn take_turn(&mut self) {
        if self.undecided.as_ref().is_none_or(|input| input.turn.is_none())
            && let Some(turn) = self.listener.router.intake.turn_for_stanzas()
            && !self.session.stream.is_moving()
        {
            self.undecided.get_or_insert_default().turn = Some(turn);
        }
    }

    /// Lets the waiting input do without its turn. Call this before the stream waits for something else: a turn
    /// that is not polled is withheld from all other clients.
    pub(super) fn skip_turn(&mut self) {
        if let Some(input) = &mut self.undecided {
            input.turn = None;
        }
    }

    /// Queues `raw` and returns `None` if it must wait. Otherwise returns `raw`.
    pub(super) fn hold_if_undecided(&mut self, raw: Raw) -> Option<Raw> {
        let is_managed =
            |name| self.stream_management.is_some() && raw.is(name, STREAM_MANAGEMENT, CLIENT);
        let decision = self.decision(&raw);
        // an `<a/>` may overtake the waiting elements, because it is only about what the client has received
        if decision.is_none() && (self.undecided.is_none() || is_managed("a")) {
            return Some(raw);
        }
        let is_request = is_managed("r");
        let input = self.undecided.get_or_insert_default();
        if is_request {
            input.ack_timer.get_or_insert_with(|| Box::pin(sleep(ACK_DELAY_MAX)));
        }
        let length = raw.bytes.len();
        input.queue.push(raw, length, decision);
        None
    }

    fn decision(&self, raw: &Raw) -> Option<Decision> {
        if raw.name() != "message" || !self.listener.router.filtering.is_on() {
            return None;
        }
        let mut message = Stanza::receive(raw, CLIENT).ok()?;
        if message.from.as_ref().is_some_and(|from| !self.is_me(from)) {
            return None;
        }
        self.complete(&mut message);
        let is_guest = is_guest(self.session.jid.as_str());
        let origin = if is_guest { MessageOrigin::Guest } else { MessageOrigin::Client };
        self.listener.router.filtering.decision(&message, origin)
    }

    /// Ends the stream by returning `Err(end)`. If elements still wait, returns `Ok` instead,
    /// and the stream ends once they are handled.
    pub(super) fn end_behind_undecided(&mut self, end: C2sStreamEnd) -> Result<(), C2sStreamEnd> {
        let Some(input) = &mut self.undecided else { return Err(end) };
        input.end.get_or_insert(end);
        Ok(())
    }

    /// Handles the queued elements that need not wait any longer. Fails if the stream has to end.
    pub(super) fn process_decided(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> Result<(), C2sStreamEnd> {
        let Some(mut input) = self.undecided.take() else { return Ok(()) };
        let has_session = self.listener.sessions.local(self.session.number).is_some();
        if !has_session && !self.outlasts_session(&input) {
            // `finish_undecided` will drop this input
            self.undecided = Some(input);
            return Err(C2sStreamEnd::Written);
        }
        let mut result = Ok(());
        while result.is_ok()
            && input.turn.is_none()
            && let Some((raw, verdict)) = input.queue.pop()
        {
            if has_session || self.session.stream.is_moving() || raw.name() == "message" {
                result = self.process_stanza(raw, verdict, connection);
            }
        }
        if let Some(mirror) = self.session.mirror() {
            mirror.client_tokens.note_processed();
        }
        result.map_err(C2sStreamEnd::Failed)?;
        if input.queue.is_empty() {
            return input.end.map_or(Ok(()), Err);
        }
        if input.ack_timer.take_if(|timer| timer.is_elapsed()).is_some()
            && let Some(state) = self.stream_management.as_ref().filter(|_| !input.has_end())
            && let tokens = &state.client_tokens
            && let Some(h) = tokens.requested_ack().or_else(|| tokens.overdue_ack())
        {
            tokens.send_answer(h);
        }
        self.undecided = Some(input);
        Ok(())
    }

    /// Whether the messages that wait must still be routed after the session has ended. They
    /// are dropped if the client will repeat them after a resumption, or if its account is banned or removed.
    fn outlasts_session(&self, input: &UndecidedInput) -> bool {
        let account = self.session.jid.bare();
        (input.is_closed() || self.session.mirror().is_none())
            && (is_guest(account.as_str())
                || self.listener.accounts.may_be_used(&account) != Ok(false))
    }

    /// Handles the elements that still wait when the server ends the stream. Returns whether
    /// all were handled.
    pub(super) async fn finish_undecided(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
    ) -> bool {
        if self.undecided.as_ref().is_some_and(|input| !self.outlasts_session(input)) {
            self.undecided = None;
            return false;
        }
        while let Some(input) = &mut self.undecided {
            poll_fn(|cx| input.poll(cx)).await;
            if self.process_decided(connection).is_err() {
                return false;
            }
        }
        true
    }

    /// Sends the client an error for a message that the filter has refused, unless the refusal is to be
    /// silent. Ends the message's delivery token.
    pub(super) fn refuse_filtered(&self, message: &Stanza, why: &Refusal, token: DeliveryToken) {
        let send_error = || {
            if let Some(answer) = why.answer(message) {
                self.send_element(answer.write());
            }
        };
        match why {
            Refusal::Undecided(_) => token.refuse(send_error),
            Refusal::Dropped | Refusal::Rejected(_) => send_error(),
        }
        token.returned();
    }
}
