//! Delivers a stanza to the sessions that were chosen for it. A session of this node gets the stanza in its
//! outbox. Every other node involved gets one envelope for all its sessions. If no session can take the
//! stanza, it goes to the account's home node, which stores offline messages.
//!
//! If a delivery fails, the stanza is routed again. A message keeps its deduplication id, so that no session
//! gets it twice.

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::congestion::is_from_own_account;
use jabiru_session_manager::dedup::{DedupId, EncodedId};
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::description::Description;
use jabiru_session_manager::offline_rules::is_query_result;
use jabiru_session_manager::session::{
    BoundSession, SessionRef, SessionWriteError, SessionWriteOutcome,
};
use jabiru_session_manager::session_backups::is_ping_of_stream;
use jabiru_session_manager::written_stanza::written_attribute;
use jabiru_store::engine::StoreError;
use jabiru_util::supervision::{fault, spawn};
use jabiru_util::{debug, trace, warn};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, StanzaClass};
use jabiru_xmpp::stanza::Stanza;
use smallvec::SmallVec;

use crate::envelope::{
    EnvelopeCommand, EnvelopeHeader, SafeWhen, SessionRefs, StanzaEnvelopeToken,
};
use crate::extension::{CopySide, Effect};
use crate::route_context::RouteContext;
use crate::{Router, room_events, session_ref};

/// Maximum number of times that a stanza is sent from node to node. A second hop is needed if the
/// recipient's session has ended in the meantime, or if the account's home node has changed.
pub const HOPS_MAX: u8 = 2;

/// The recipient that has not accepted a stanza: one session, or all sessions of a node.
#[derive(Debug, Clone, Copy)]
pub(super) enum FailedRecipient {
    /// One session, which had ended.
    Session(SessionRef),
    /// All sessions of a node that was lost before it acknowledged the stanza. They count as failed
    /// even if the node has rejoined the cluster since then.
    Node(NodeId),
}

impl FailedRecipient {
    fn includes(self, session_ref: SessionRef) -> bool {
        match self {
            Self::Session(failed) => session_ref == failed,
            Self::Node(failed) => session_ref.owner == failed,
        }
    }
}

/// Turns the `<fin/>` of an archive query into an error, and returns other stanzas unchanged. The query's
/// results were dropped with their session. If the client's next session got the `<fin/>`, the client would
/// believe that it has read the page.
fn without_page_end(answer: Stanza) -> Stanza {
    let is_page_end = answer.kind == Kind::Iq(IqType::Result)
        && answer.payload.starts_with(b"<fin xmlns='urn:xmpp:mam:2'");
    if !is_page_end {
        return answer;
    }
    let query =
        Stanza::new(Kind::Iq(IqType::Set), answer.to.clone(), answer.from.clone(), Bytes::new());
    let error = StanzaError::from(StanzaCondition::InternalServerError)
        .with_type(ErrorType::Wait)
        .with_text("the results went to a session that has ended; send the query again");
    Stanza { id: answer.id.clone(), ..query }.error(error).unwrap_or(answer)
}

pub(super) fn drop_copies_for(sessions: &[SessionRef], copies: &mut Vec<Effect>) {
    let is_listed = |to: &SessionRef| sessions.contains(to);
    copies.retain(|copy| !matches!(copy, Effect::Write(to, _) if to.iter().all(is_listed)));
}

impl Router {
    /// Delivers a stanza to the sessions that were chosen for it, on this node and others.
    pub fn deliver(&self, stanza: &Stanza, session_refs: SessionRefs, mut context: RouteContext) {
        let me = self.me();
        let owners = owner_nodes(&session_refs);
        let has_local_session = owners.contains(&me);
        let has_remote_session = owners.iter().any(|owner| *owner != me);
        if context.hops >= HOPS_MAX && has_remote_session {
            return self.offline.store_or_return(stanza.clone(), context);
        }
        let bytes = stanza.write();
        // if the delivery is repeated, sessions that already have the message recognise it by this id
        if session_refs.len() > 1 || has_remote_session {
            context.dedup_id = dedup_id(stanza, &context);
        }
        let is_message = matches!(stanza.kind, Kind::Message(_));
        if is_message && context.time == 0 && has_remote_session {
            context.time = self.modules.offline.next_sent_time();
        }
        // other nodes read the deduplication id from the envelope's header, local sessions from the token
        if context.dedup_id.is_some() && has_local_session {
            context.token = std::mem::take(&mut context.token).with_dedup_id(context.dedup_id);
        }
        for owner in owners.into_iter().filter(|owner| *owner != me) {
            let account = stanza.to.as_ref().map_or("", Jid::bare_str);
            let is_awaited =
                is_message && (!context.receipt.is_empty() || context.token.is_awaited());
            let safe_when = if is_awaited {
                self.safe_when(account, owner, &session_refs)
            } else {
                SafeWhen::Received
            };
            let needs_receipt = safe_when == SafeWhen::Mirrored
                && self.archive().is_on()
                && !self.is_safe_in_queue(account, &bytes);
            let command = if needs_receipt {
                EnvelopeCommand::Unarchived(session_refs.clone())
            } else {
                EnvelopeCommand::Sessions(session_refs.clone())
            };
            let header = context.next_header(command);
            let envelope_token = StanzaEnvelopeToken::with_receipt(
                context.token.share(),
                context.time,
                context.transit.clone(),
                context.receipt.clone(),
                safe_when,
            );
            self.modules.cluster.deliver_with_token(owner, header.pack(&bytes), envelope_token);
        }
        if has_local_session {
            let receipt = context.receipt.clone();
            self.write_to_local_sessions(&session_refs, bytes, context);
            self.hold_until_mirrored(&session_refs, &receipt);
        } else {
            context.token.forwarded();
        }
    }

    /// Returns at which point a message for `account`'s sessions on `node` may be acknowledged: when `node`
    /// has received it, or, if one of these sessions is resumable, when the session's copy has it.
    fn safe_when(&self, account: &str, node: NodeId, session_refs: &[SessionRef]) -> SafeWhen {
        let is_recipient = |owner: NodeId, number: u64| {
            owner == node && session_refs.contains(&SessionRef { owner, number })
        };
        if self.modules.cluster.tables().sessions.has_resumable(account, is_recipient) {
            SafeWhen::Mirrored
        } else {
            SafeWhen::Received
        }
    }

    /// Delays the sender's acknowledgement, by keeping `receipt` alive, until the backup nodes have
    /// everything that was written to the listed sessions. Ignores sessions of other nodes.
    pub(crate) fn hold_until_mirrored(&self, session_refs: &[SessionRef], receipt: &Transit) {
        if receipt.is_empty() {
            return;
        }
        let me = self.me();
        for session_ref in session_refs.iter().filter(|session_ref| session_ref.owner == me) {
            if let Some(session) = self.resumption.current_or_former(session_ref.number)
                && let Some(mirror) = session.mirror()
            {
                mirror.hold(receipt);
            }
        }
    }

    /// Delivers a stanza and its carbon `copies`.
    ///
    /// The sender normally gets its acknowledgement as soon as one other node has the message. That is too
    /// early if several sessions get the message, because that node delivers only to its own. In that case a
    /// [`RouteContext::receipt`] makes the acknowledgement wait for all sessions.
    pub(super) fn deliver_with_copies(
        &self,
        stanza: &Stanza,
        session_refs: SessionRefs,
        copies: Vec<Effect>,
        mut context: RouteContext,
    ) {
        let me = self.me();
        let dedup_id = context.dedup_id.or_else(|| context.token.dedup_id());
        let token =
            if copies.is_empty() { DeliveryToken::default() } else { context.token.share() };
        if (session_refs.len() > 1 || !copies.is_empty())
            && matches!(stanza.kind, Kind::Message(_))
            && session_refs.iter().any(|session_ref| session_ref.owner != me)
            && context.token.is_awaited()
        {
            let delay = Transit::delaying_ack(&context.token);
            context.receipt = std::mem::take(&mut context.receipt).and(delay);
        }
        let receipt = context.receipt.clone();
        self.deliver(stanza, session_refs, context);
        self.deliver_copies(copies, dedup_id, token, &receipt);
    }

    /// Delivers carbon copies of a message (XEP-0280) to their sessions.
    ///
    /// `dedup_id` is the deduplication id of the original message. The copies get an id that is derived from
    /// it. So if the original is sent again, no session gets its copy twice.
    ///
    /// `token` is a share of the original's token, and `receipt` delays the sender's acknowledgement. Both
    /// are kept until each carbon copy is on another node: the node of its session or, for a local
    /// session, the backup node.
    pub(super) fn deliver_copies(
        &self,
        copies: Vec<Effect>,
        dedup_id: Option<DedupId>,
        token: DeliveryToken,
        receipt: &Transit,
    ) {
        if copies.is_empty() {
            return token.forwarded();
        }
        let receipt = Transit::delaying(&token).and(receipt.clone());
        for copy in copies {
            match copy {
                Effect::Write(session_refs, copy) if dedup_id.is_some() => {
                    let context = RouteContext {
                        dedup_id: dedup_id.map(DedupId::carbon),
                        receipt: receipt.clone(),
                        ..RouteContext::default()
                    };
                    self.deliver(&copy, session_refs.into_iter().collect(), context);
                }
                other => self.apply_effects(vec![other]),
            }
        }
        self.adoption.backups.forward_when_mirrored(token);
    }

    /// Sends carbon copies of a message to the other sessions of its sender, an account of this server.
    /// `dedup_id` and `context` are those of the original message.
    pub fn copy_to_senders_sessions(
        &self,
        message: &Stanza,
        dedup_id: Option<DedupId>,
        context: &RouteContext,
    ) {
        self.hooks.report_sent_message(message);
        let _choice = self.resumption.choices.begin();
        let mut copies = self.local_router.copies_for_sessions(message, CopySide::Sent);
        drop_copies_for(&context.later_sessions, &mut copies);
        self.deliver_copies(copies, dedup_id, context.token.share(), &context.receipt);
    }

    /// Writes a stanza to the sessions in `session_refs` that are on this node. These sessions share the
    /// stanza's delivery token.
    ///
    /// Exception: if a message comes from another node, and some of the sessions have a copy on a backup
    /// node, the others get no share. They would keep it until their clients have the message.
    ///
    /// Returns `false` if one of the sessions has ended. The stanza might then have been routed again.
    pub(super) fn write_to_local_sessions(
        &self,
        session_refs: &SessionRefs,
        mut bytes: Bytes,
        mut context: RouteContext,
    ) -> bool {
        let me = self.me();
        let mut local =
            session_refs.iter().filter(|session_ref| session_ref.owner == me).peekable();
        let has_copy = |session_ref: &SessionRef| {
            let session = self.resumption.current_or_former(session_ref.number);
            session.is_some_and(|session| session.mirror().is_some())
        };
        let is_mixed = local.clone().count() > 1
            && StanzaClass::of(&bytes).is_message()
            && matches!(context.token.of_sender().duty(), Some(Duty::Ack(..)))
            && !local.clone().all(has_copy)
            && local.clone().any(has_copy);
        let mut has_arrived = true;
        while let Some(session_ref) = local.next() {
            let item = match local.peek() {
                _ if is_mixed && !has_copy(session_ref) => OutboxItem::new(
                    bytes.clone(),
                    DeliveryToken::default().with_dedup_id(context.dedup_id),
                ),
                Some(_) => OutboxItem::new(bytes.clone(), context.token.share()),
                None => {
                    OutboxItem::new(std::mem::take(&mut bytes), std::mem::take(&mut context.token))
                }
            };
            has_arrived &= self.write_to_local_session(*session_ref, session_refs, item, &context);
        }
        context.token.forwarded();
        has_arrived
    }

    /// Writes a stanza to `session_ref`, a session of this node. Returns `false` if the session has ended.
    ///
    /// The stanza may be going to several sessions, and `session_refs` lists them all. The list is
    /// needed if `session_ref` has ended: the stanza is then routed again only if no other listed
    /// session still exists.
    fn write_to_local_session(
        &self,
        session_ref: SessionRef,
        session_refs: &SessionRefs,
        item: OutboxItem<DeliveryToken>,
        context: &RouteContext,
    ) -> bool {
        fault("write", &item.bytes);
        if self.is_kept_from(session_ref, &item.bytes) {
            item.token.returned();
            return true;
        }
        let ends_here = item.token.submission().is_some_and(|one| one.waits_only_for_stores());
        let sender = ends_here.then(|| item.token.share());
        let written = match self.modules.sessions.local(session_ref.number) {
            Some(session) => self.queue_for_client(&session, item, context.dedup_id),
            None => Err(SessionWriteError::SessionEnded(item)),
        };
        let has_arrived = written.is_ok();
        if let Some(sender) = sender {
            if has_arrived {
                sender.note_replicated();
            }
            sender.forwarded();
        }
        match written {
            Ok(SessionWriteOutcome::Written | SessionWriteOutcome::Duplicate) => {}
            Ok(SessionWriteOutcome::AwaitsResumption(message)) => {
                if let Some(session) = self.modules.sessions.local(session_ref.number) {
                    self.hooks.report_messages_of_session(&session, &[message]);
                }
            }
            Err(SessionWriteError::SessionEnded(item)) => {
                if let Err(item) = self.resumption.forward_to_successor(session_ref.number, item) {
                    self.handle_failed_delivery(
                        FailedRecipient::Session(session_ref),
                        session_refs,
                        item,
                        context,
                    );
                }
            }
            Err(SessionWriteError::Overflow(items)) => {
                debug!(
                    session = session_ref.number,
                    "closing a session: its client has stopped reading"
                );
                self.reroute_unwritten(items);
            }
        }
        has_arrived
    }

    /// Queues a stanza for `session`. If the stanza is a message for which `is_safe_in_queue` is true, its
    /// sender gets the acknowledgement once the backup node has it, without waiting for the client.
    fn queue_for_client(
        &self,
        session: &BoundSession,
        OutboxItem { bytes, token, class }: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<SessionWriteOutcome, SessionWriteError> {
        self.adoption.note_new_stanza(session, &bytes);
        let sessions = &self.modules.sessions;
        let has_sender = matches!(
            token.of_sender().duty(),
            Some(Duty::Ack(..) | Duty::Client(_) | Duty::Submitted(..))
        ) || matches!(token.duty(), Some(Duty::InTransit(..)));
        // If archives are off, this node acknowledges every message from another node once the session's copy
        // has it, even a message with text. So this node must store it if the client never acknowledges it.
        let is_kept_here = || {
            !self.archive().is_on()
                && class.is_message()
                && matches!(token.of_sender().duty(), Some(Duty::Ack(..)))
        };
        let account = session.jid.as_jid().bare_str();
        let dedup_id = match dedup_id {
            Some(id) if class.is_message() => Some(Self::id_in_session(session, &bytes, id)),
            other => other,
        };
        let Some(mirror) = session
            .mirror()
            .filter(|_| has_sender && (self.is_safe_in_queue(account, &bytes) || is_kept_here()))
        else {
            return sessions.write_to(session, OutboxItem { bytes, token, class }, dedup_id);
        };
        let token = token.until_mirrored(self.recovery(), &bytes);
        let message = token.watch();
        let outcome = match sessions.write_to(session, OutboxItem { bytes, token, class }, dedup_id)
        {
            Err(SessionWriteError::SessionEnded(mut item)) => {
                // puts the sender's token back into the item, so that the sender is told if rerouting fails
                if let Some(Duty::Mirrored(duty)) = item.token.duty() {
                    let sender = duty.take_sender();
                    std::mem::replace(&mut item.token, sender).forwarded();
                }
                return Err(SessionWriteError::SessionEnded(item));
            }
            written => written?,
        };
        mirror.report_when_mirrored(message);
        Ok(outcome)
    }

    /// The deduplication id under which `message` is written to `session`.
    ///
    /// A session can get both a message and its carbon copy: when the addressed session ends, its messages go
    /// to the account's other sessions. The second to arrive gets the first one's id, and is dropped.
    ///
    /// But an original with content keeps its own id, unless the client is known to have acknowledged the
    /// carbon copy. If the session ends, a queued carbon copy is lost, but an original goes to the mailbox.
    fn id_in_session(session: &BoundSession, message: &[u8], dedup_id: DedupId) -> DedupId {
        let account = session.jid.as_jid().bare_str();
        let is_carbon_copy = || written_attribute(message, b" from='") == account.as_bytes();
        let may_drop = |known: &DedupId| {
            is_carbon_copy()
                || (session.mirror().is_some() && !session.is_queued(*known))
                || !Description::of_written(message).has_content()
        };
        session.known_id(dedup_id).filter(may_drop).unwrap_or(dedup_id)
    }

    /// Whether a stanza for `account` is a message that is safe enough in a session's queue and its copy,
    /// which are only in the memory of two nodes. That is true of archived messages, of messages without
    /// text, and of headlines, which no mailbox takes.
    ///
    /// An unarchived message with text would be lost with both nodes, so it goes to the mailbox if the client
    /// does not acknowledge it. If archives are off, that applies to all messages except headlines, receipts
    /// (XEP-0184) and markers (XEP-0333).
    pub(crate) fn is_safe_in_queue(&self, account: &str, stanza: &[u8]) -> bool {
        let account = account.as_bytes();
        let tags = || memchr::memrchr_iter(b'<', stanza).map(|at| &stanza[at..]);
        let is_own_id = |tag: &[u8]| {
            tag.starts_with(b"<stanza-id ") && written_attribute(tag, b" by='") == account
        };
        // searching for a body is faster than building the description
        let without_body = || {
            let has_body = tags().any(|tag| tag.starts_with(b"<body"));
            (!has_body).then(|| Description::of_written(stanza))
        };
        let is_headline = || written_attribute(stanza, b" type='") == b"headline";
        if !StanzaClass::of(stanza).is_message() {
            false
        } else if self.archive().is_on() {
            tags().any(is_own_id)
                || is_headline()
                || without_body().is_some_and(|one| !one.has_content_besides_call())
        } else {
            is_headline() || without_body().is_some_and(Description::is_acknowledgement)
        }
    }

    /// Whether a stanza must not be written to a session of this node. This call has side effects: it sends
    /// the error for a refused stanza, if one is due, and records the sender of presence that is let through.
    pub(super) fn is_kept_from(&self, session_ref: SessionRef, bytes: &Bytes) -> bool {
        if self.hooks.is_refused_for_session(session_ref, bytes) {
            return true;
        }
        if StanzaClass::of(bytes).is_presence() {
            self.presence.note_sender(session_ref, bytes);
            return false;
        }
        self.is_from_room_not_entered(session_ref, bytes)
            || self.refuse_unpermitted_iq(session_ref, bytes)
    }

    /// With `iq_needs_subscription`, refuses an IQ request whose sender is not allowed to know that this
    /// node's session is online, because any answer would reveal that (RFC 6121 §8.5.3.1). Returns `true` if
    /// the request was refused: its sender then gets an error.
    fn refuse_unpermitted_iq(&self, session_ref: SessionRef, bytes: &Bytes) -> bool {
        if !self.config.iq_needs_subscription || !StanzaClass::of(bytes).is_iq() {
            return false;
        }
        let Some(session) = self.modules.sessions.local(session_ref.number) else { return false };
        let Ok(stanza) = Stanza::parse_bytes(bytes.clone()) else { return false };
        let Some(from) = stanza.from.as_ref().map(|from| from.bare()) else { return false };
        if !stanza.kind.is_request() {
            return false;
        }
        let error = match self.may_see_session(&from, &session) {
            Ok(true) => return false,
            Ok(false) => StanzaCondition::ServiceUnavailable.into(),
            Err(error) => error.into(),
        };
        trace!(%from, to = %session.jid, "refused a request: its sender has no subscription");
        self.bounce(&stanza, error);
        true
    }

    /// Whether `viewer` may know that a session is online. This is allowed for the session's own
    /// account, for subscribed contacts, and for recipients of the session's directed presence. It
    /// is also allowed for services, meaning any address without a local part.
    fn may_see_session(
        &self,
        viewer: &BareJid,
        session: &BoundSession,
    ) -> Result<bool, StoreError> {
        let account = session.jid.bare();
        Ok(viewer.local().is_none()
            || *viewer == account
            || session.sent_presence().directed_to.iter().any(|to| to.bare() == *viewer)
            || self.modules.contacts.contact(&account, viewer)?.is_subscriber())
    }

    /// Whether a stanza is an archived message from a room of this server that the session has not entered.
    /// Such a message was meant for an earlier session with the same address, and is dropped silently. If it
    /// were written, the client might discard it, and catching up would skip it as delivered. If it were
    /// returned, the error could remove the client from the room just as it enters.
    fn is_from_room_not_entered(&self, session_ref: SessionRef, bytes: &[u8]) -> bool {
        if written_attribute(bytes, b" type='") != b"groupchat"
            || !memchr::memrchr_iter(b'<', bytes).any(|at| bytes[at..].starts_with(b"<stanza-id "))
        {
            return false;
        }
        let from = str::from_utf8(written_attribute(bytes, b" from='")).unwrap_or_default();
        let room = from.split_once('/').map_or(from, |(room, _)| room);
        let domain = room.split_once('@').map_or(room, |(_, domain)| domain);
        if !self.modules.muc_domains.contains(domain) {
            return false;
        }
        let Some(session) = self.modules.sessions.local(session_ref.number) else { return false };
        let is_inside = session.sent_presence().is_in_room(room);
        if !is_inside {
            debug!(session = session.number, "dropped a message of a room that it is not in");
        }
        !is_inside
    }

    /// Writes a stanza, such as presence, an event or a request, to one session of this node. If
    /// the session has ended and was not resumed, the stanza is dropped, because it is meant for no
    /// other session.
    pub(super) fn write_to_session(&self, session: &BoundSession, bytes: Bytes) {
        match self.modules.sessions.write_to(session, OutboxItem::from(bytes), None) {
            Ok(SessionWriteOutcome::AwaitsResumption(message)) => {
                self.hooks.report_messages_of_session(session, &[message])
            }
            Err(SessionWriteError::Overflow(items)) => self.reroute_in_task(items),
            Err(SessionWriteError::SessionEnded(item)) => {
                drop(self.resumption.forward_to_successor(session.number, item));
            }
            Ok(SessionWriteOutcome::Written | SessionWriteOutcome::Duplicate) => {}
        }
    }

    /// Reroutes stanzas that a session did not receive. This is done in a new task, because the
    /// caller may hold locks.
    pub fn reroute_in_task(&self, items: Vec<OutboxItem<DeliveryToken>>) {
        let router = self.shared();
        let copies = &self.modules.sessions.ended_copies;
        let hold = items.iter().find_map(|item| copies.hold_for(&item.bytes));
        spawn(async move {
            router.reroute_unwritten(items);
            drop(hold);
        });
    }

    /// Reroutes the messages and IQs that had not been written to a client when its connection
    /// closed. The caller must already have removed the session from the session table.
    ///
    /// Presence is dropped, because the account's other sessions have already received it. They
    /// would otherwise get a duplicate for each session that closes.
    pub fn reroute_unwritten(&self, items: Vec<OutboxItem<DeliveryToken>>) {
        for OutboxItem { bytes, token, class } in self.offline.leave_in_store(items) {
            if class.is_presence() {
                token.returned();
                continue;
            }
            let token = match self.modules.sessions.ended_copies.hold_for(&bytes) {
                Some(hold) => token.with_transit(hold),
                None => token,
            };
            let dedup_id = token.dedup_id();
            self.reroute_unless_own_copy(
                bytes,
                RouteContext { token, dedup_id, ..RouteContext::default() },
            );
        }
    }

    /// Routes a serialised stanza again. Drops results of archive queries, carbon copies (XEP-0280), events
    /// of rooms and the server's pings instead, because each of these was meant for one session only.
    fn reroute_unless_own_copy(&self, bytes: Bytes, context: RouteContext) {
        let context = RouteContext { has_missed_session: true, ..context };
        self.parse_for_routing(bytes, context, |stanza, context| {
            let is_event = room_events::is_event(&stanza)
                && stanza.from.iter().any(|from| self.modules.muc_domains.contains(from.domain()));
            let is_copy_or_result = is_from_own_account(&stanza) || is_query_result(&stanza);
            if is_copy_or_result || is_event || is_ping_of_stream(&stanza) {
                trace!("dropped a copy, a result or a ping for a session that has ended");
                return context.token.returned();
            }
            self.route_with(without_page_end(stanza), context);
        });
    }

    /// Routes a serialised stanza again, for example after a failed delivery.
    pub fn reroute(&self, bytes: Bytes, context: RouteContext) {
        self.parse_for_routing(bytes, context, |stanza, context| self.route_with(stanza, context));
    }

    /// Parses a stanza that a node of this cluster has serialised, and passes it to `then`. A
    /// stanza that cannot be parsed is dropped.
    pub fn parse_for_routing(
        &self,
        bytes: Bytes,
        context: RouteContext,
        then: impl FnOnce(Stanza, RouteContext),
    ) {
        match Stanza::parse_checked(bytes) {
            Ok(stanza) => then(stanza, context),
            Err(error) => {
                warn!(%error, "cannot parse a stanza from a node of this cluster");
                context.token.returned();
            }
        }
    }

    /// Returns an undeliverable stanza to its sender as an error, if the protocol allows that.
    pub fn return_to_sender(&self, stanza: &Stanza, context: RouteContext, error: StanzaError) {
        // A room removes an occupant if a message to that occupant bounces. That is right on the first
        // attempt: the session had ended before the room handled its join. After a failed delivery, the
        // message is dropped instead. The session may only be unreachable, or a new session may have its
        // address. And if the session has ended, it leaves this server's rooms anyway.
        if !context.is_first && self.is_for_own_occupant(stanza) {
            debug!("dropped a message of a room that has not reached its session");
            return context.token.delivered();
        }
        if let Some(to) = stanza.to.as_ref().filter(|_| context.is_queued) {
            self.modules.offline.withdraw(to.bare_str(), vec![EncodedId::new(context.dedup_id)]);
        }
        self.operator_stanzas.report_refusal(stanza, error, &context);
        if let Kind::Message(_) = stanza.kind {
            return self.receipts.refuse(stanza.error(error), context, error);
        }
        self.bounce(stanza, error);
        context.token.returned();
    }

    fn is_for_own_occupant(&self, stanza: &Stanza) -> bool {
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return false };
        stanza.kind == Kind::Message(MessageType::Groupchat)
            && self.modules.muc_domains.contains(from.domain())
            && to.resource().is_some()
            && self.modules.serves(to.domain())
    }

    /// Routes a stanza again after a failed delivery, unless one of its other recipient sessions
    /// still exists. That session would get the stanza twice.
    ///
    /// `session_refs` lists all recipient sessions. `failed` says which of them the stanza did not
    /// reach.
    pub(super) fn handle_failed_delivery(
        &self,
        failed: FailedRecipient,
        session_refs: &SessionRefs,
        item: OutboxItem<DeliveryToken>,
        context: &RouteContext,
    ) {
        let mut others = session_refs.iter().filter(|session_ref| !failed.includes(**session_ref));
        if others.any(|other| self.is_session_known(*other, &item.bytes)) {
            return item.token.forwarded();
        }
        let mut tried = context.tried.clone();
        tried.extend(session_refs.iter().copied());
        let context = RouteContext {
            hops: context.hops,
            token: item.token,
            tried,
            dedup_id: context.dedup_id,
            is_repeated: context.is_repeated,
            time: context.time,
            receipt: context.receipt.clone(),
            ..RouteContext::default()
        };
        self.reroute_unless_own_copy(item.bytes, context);
    }

    /// Sends a stanza to the recipient's home node, which stores it or answers it.
    pub(super) fn send_to_home_node(&self, stanza: Stanza, mut context: RouteContext) {
        let Some(to) = &stanza.to else { return context.token.returned() };
        let home = self.home_node_of(&to.bare());
        if context.time == 0 {
            context.time = self.modules.offline.next_sent_time();
        }
        context.dedup_id = dedup_id(&stanza, &context);
        if home == self.me() || context.hops >= HOPS_MAX {
            return self.offline.store_or_return(stanza, context);
        }
        let RouteContext { time, is_repeated, .. } = context;
        let command = if context.is_queued {
            EnvelopeCommand::Mailbox { time, is_repeated }
        } else {
            EnvelopeCommand::HomeNode { time, is_repeated }
        };
        let header = context.next_header(command);
        let token = StanzaEnvelopeToken::for_store(context.token, context.receipt);
        self.modules.cluster.deliver_with_token(home, header.pack(&stanza.write()), token);
    }

    /// The home node of an account, which makes the account's changes and stores its offline messages.
    pub fn home_node_of(&self, account: &BareJid) -> NodeId {
        self.modules.cluster.members().home_node(account.as_str().as_bytes())
    }

    /// Sends a packed envelope to another node, and keeps `token` until that node acknowledges it.
    pub fn send_envelope(&self, to: NodeId, envelope: Bytes, token: DeliveryToken) {
        let token = StanzaEnvelopeToken::with_transit(token, Transit::default());
        self.modules.cluster.deliver_with_token(to, envelope, token);
    }

    /// Sends another node an envelope that needs neither a delivery token nor a deduplication id.
    pub(crate) fn send_command(&self, to: NodeId, command: EnvelopeCommand, content: &Bytes) {
        self.modules.cluster.deliver(to, EnvelopeHeader::new(command, 1).pack(content));
    }

    /// The other member whose id has this random part. Request ids and BOSH session ids name a node by it.
    pub fn other_node(&self, random: u64) -> Option<NodeId> {
        let members = self.modules.cluster.members();
        members.others().map(|member| member.node.id).find(|node| node.random == random)
    }

    /// Whether the recipient of the stanza still has this session, as far as this node knows.
    fn is_session_known(&self, session: SessionRef, stanza: &Bytes) -> bool {
        let Ok(stanza) = Stanza::parse_bytes(stanza.clone()) else { return false };
        let Some(to) = stanza.to else { return false };
        let entries = self.modules.sessions.candidates(to.bare_str());
        entries.iter().any(|entry| session_ref(entry) == session)
    }
}

/// Returns the deduplication id of a stanza. If the stanza has none yet, returns a new random id
/// for a message, and `None` for any other stanza.
pub(crate) fn dedup_id(stanza: &Stanza, context: &RouteContext) -> Option<DedupId> {
    let of_message = || context.token.dedup_id().unwrap_or_else(DedupId::random);
    context.dedup_id.or_else(|| matches!(stanza.kind, Kind::Message(_)).then(of_message))
}

pub(crate) fn owner_nodes(session_refs: &SessionRefs) -> SmallVec<[NodeId; 2]> {
    let mut owners: SmallVec<[NodeId; 2]> =
        session_refs.iter().map(|session_ref| session_ref.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_node_includes_all_its_sessions_and_no_others() {
        let session_ref = |node, number| SessionRef { owner: NodeId::new(node, 0), number };
        let failed = FailedRecipient::Node(NodeId::new(1, 0));
        assert!(
            failed.includes(session_ref(1, 7))
                && failed.includes(session_ref(1, 8))
                && !failed.includes(session_ref(2, 7))
        );
        let failed = FailedRecipient::Session(session_ref(1, 7));
        assert!(
            failed.includes(session_ref(1, 7))
                && !failed.includes(session_ref(1, 8))
                && !failed.includes(session_ref(2, 7))
        );
    }
}
