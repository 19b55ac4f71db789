//! Handles messages that are both in the queue of a session and in the mailbox.
//!
//! A sleeping session gets its messages like any other session, so its queue is complete and in order. If no
//! device of the account is connected, the mailbox gets the messages too, in case a device logs in anew or
//! the session is lost. A message is removed from the mailbox as soon as any device acknowledges it.

use std::collections::HashSet;
use std::time::SystemTime;

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_net::ack_window::AckWindow;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::csi::CsiState;
use jabiru_session_manager::dedup::{DedupId, EncodedId};
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::offline::copies::CopyStage;
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{
    BoundSession, CARBONS, CONTINUED, DISCONNECTED, RESUMABLE, SessionNumber, SessionRef,
    SessionWriteError, SessionWriteOutcome, may_wake,
};
use jabiru_session_manager::sessions::{SessionEntries, bound_at};
use jabiru_session_manager::written_stanza::written_attribute;
use jabiru_util::unix_time::since_1970;
use jabiru_xmpp::kind::{Kind, MessageType, StanzaClass};
use jabiru_xmpp::stanza::Stanza;

use super::OfflineMessages;
use super::copies::{PendingOfflineCopies, is_worth_storing, release_when_mirrored};
use crate::dispatch::{dedup_id, owner_nodes};
use crate::envelope::{
    EnvelopeCommand, EnvelopeHeader, SafeWhen, SessionRefs, StanzaEnvelopeToken,
};
use crate::extension::{CopySide, Effect};
use crate::route_context::RouteContext;
use crate::{Router, session_ref};

impl OfflineMessages {
    /// Sends a message to the `chosen` sleeping sessions and to the mailbox, and its carbon `copies` to the
    /// other sessions. Whether the sender gets a confirmation or an error depends only on the mailbox.
    pub(crate) fn queue_and_store(
        &self,
        message: Stanza,
        chosen: SessionRefs,
        copies: Vec<Effect>,
        mut context: RouteContext,
    ) {
        context.dedup_id = dedup_id(&message, &context);
        if context.time == 0 {
            context.time = self.modules.offline.next_sent_time();
        }
        self.send_stored(&message, chosen, copies, &context);
        let context = RouteContext { is_queued: true, transit: Transit::default(), ..context };
        self.router.send_to_home_node(message, context);
    }

    /// Passes a message on to the mailbox. Another node has already sent it to the sleeping sessions.
    pub(crate) fn store_queued(&self, message: Stanza, context: RouteContext) {
        if let Some(account) = self.router.loading.awaited(message.to.as_ref()) {
            self.router.loading.wait(account, (message, context), Router::send_to_home_node);
        } else {
            self.router.send_to_home_node(message, context);
        }
    }

    /// Gives a message that `session` fetches to the account's other sessions, unless they have it. The
    /// message may have been stored while those sessions were out of reach, and only one session fetches it.
    pub(super) fn share_stored(&self, session: &BoundSession, message: &Bytes, dedup_id: DedupId) {
        let account = session.jid.as_jid().bare_str();
        let mut entries = self.modules.sessions.candidates(account);
        entries.retain(|entry| {
            accepts_messages(&entry.row) && *entry.row.jid != *session.jid.as_str()
        });
        if entries.is_empty() {
            return;
        }
        let Ok(message) = Stanza::parse_bytes(message.clone()) else { return };
        let is_for_all = message.kind == Kind::Message(MessageType::Chat)
            && message.to.as_ref().is_some_and(|to| to.resource().is_none());
        let without_carbons = entries
            .iter()
            .filter(|entry| is_for_all && entry.row.flags & (CARBONS | RESUMABLE) == RESUMABLE);
        let chosen: SessionRefs = without_carbons.map(session_ref).collect();
        let side = CopySide::Received(&entries, &chosen);
        let copies = self.router.local_router.copies_for_sessions(&message, side);
        let context = RouteContext { dedup_id: Some(dedup_id), ..RouteContext::default() };
        self.send_stored(&message, chosen, copies, &context);
    }

    /// Sends a stored message to the `chosen` sessions, and sends its carbon `copies`. The copies get the id
    /// of the message, so that their acknowledgement also removes it from the mailbox.
    fn send_stored(
        &self,
        message: &Stanza,
        chosen: SessionRefs,
        copies: Vec<Effect>,
        context: &RouteContext,
    ) {
        self.send_to_queues(message, chosen, context);
        for copy in copies {
            match copy {
                Effect::Write(to, copy) => {
                    self.send_to_queues(&copy, to.into_iter().collect(), context)
                }
                other => self.router.apply_effects(vec![other]),
            }
        }
    }

    fn send_to_queues(&self, stanza: &Stanza, to: SessionRefs, context: &RouteContext) {
        let bytes = stanza.write();
        let dedup_id = context.dedup_id;
        for owner in owner_nodes(&to) {
            // delays the sender's confirmation until the session's node and its backup node have the message
            let token = DeliveryToken::default().with_transit(Transit::delaying(&context.token));
            if owner == self.router.me() {
                self.write_stored(&to, &bytes, dedup_id, token);
                self.router.hold_until_mirrored(&to, &context.receipt);
                continue;
            }
            let command = EnvelopeCommand::Stored(to.clone());
            let envelope = EnvelopeHeader { command, hops: 1, dedup_id }.pack(&bytes);
            let token = StanzaEnvelopeToken::with_receipt(
                token,
                context.time,
                context.transit.clone(),
                context.receipt.clone(),
                SafeWhen::Processed,
            );
            self.modules.cluster.deliver_with_token(owner, envelope, token);
        }
    }

    /// Queues a message, which the mailbox also has, for the sessions in `to` that are on this node. The
    /// token `sender` ends when the backup nodes of these sessions have the message.
    pub(crate) fn write_stored(
        &self,
        to: &[SessionRef],
        bytes: &Bytes,
        dedup_id: Option<DedupId>,
        sender: DeliveryToken,
    ) {
        // every stored message has an id
        let dedup_id = dedup_id.unwrap_or_else(DedupId::random);
        let Self { router, modules, .. } = self;
        for to in
            to.iter().filter(|to| to.owner == router.me() && !router.is_kept_from(**to, bytes))
        {
            let Some(session) = router.resumption.current_or_former(to.number) else { continue };
            if is_copy_of_fetched(&session, bytes, dedup_id) {
                continue;
            }
            router.adoption.note_new_stanza(&session, bytes);
            let token = modules.offline.token_of_stored(&session.jid, dedup_id, 0);
            let tag = session.known_id(dedup_id).unwrap_or(dedup_id);
            let item = OutboxItem::new(bytes.clone(), token);
            match modules.sessions.write_to(&session, item, Some(tag)) {
                Ok(SessionWriteOutcome::Written | SessionWriteOutcome::Duplicate) => {}
                Ok(SessionWriteOutcome::AwaitsResumption(message)) => {
                    router.hooks.report_messages_of_session(&session, &[message]);
                }
                Err(SessionWriteError::SessionEnded(item)) => {
                    if let Err(item) = router.resumption.forward_to_successor(to.number, item) {
                        item.token.stored();
                    }
                }
                Err(SessionWriteError::Overflow(items)) => router.reroute_unwritten(items),
            }
            session.forward_when_mirrored(sender.share());
        }
        sender.forwarded();
    }

    /// Removes from a sleeping session's queue the messages that the mailbox has refused or deleted.
    pub(super) async fn withdraw(&self, number: SessionNumber, dedup_ids: Vec<EncodedId>) {
        let Some(session) = self.modules.sessions.local(number) else { return };
        let dedup_ids: HashSet<DedupId> =
            dedup_ids.into_iter().filter_map(EncodedId::decode).collect();
        if session.is_asleep() && session.withdraw(&dedup_ids) < dedup_ids.len() {
            // a message may still be on its way to the session, so this tries again after a barrier
            self.modules.cluster.barrier().await;
            session.withdraw(&dedup_ids);
        }
    }

    /// Another node or session might have put `stanza` into the mailbox. Returns a token that wraps `token`,
    /// and also removes the stanza from the mailbox when the client of `session` acknowledges it.
    pub fn token_of_uncertain(
        &self,
        session: &BoundSession,
        stanza: &Bytes,
        dedup_id: Option<DedupId>,
        token: DeliveryToken,
    ) -> DeliveryToken {
        let Some(dedup_id) = dedup_id else { return token.with_dedup_id(None) };
        if !StanzaClass::of(stanza).is_message()
            || matches!(written_attribute(stanza, b" type='"), b"groupchat" | b"headline")
            || matches!(token.duty(), Some(Duty::OfflineStore(_) | Duty::OfflineCopy(_)))
        {
            return token.with_dedup_id(dedup_id);
        }
        let copy = self.modules.offline.add_copy(&session.jid, (dedup_id, 0), token);
        copy.note_failed(CopyStage::Unknown);
        DeliveryToken::new(Duty::OfflineCopy(copy))
    }

    /// Arranges that `item` is removed from the mailbox, if it is there, when the client acknowledges it.
    pub fn mark_uncertain(&self, session: &BoundSession, item: &mut OutboxItem<DeliveryToken>) {
        let token = std::mem::take(&mut item.token);
        item.token = self.token_of_uncertain(session, &item.bytes, token.dedup_id(), token);
    }

    /// Marks a session as disconnected. The senders of its stanzas, queued or in `window`, stop waiting for
    /// the client. If the account has no connected device, the messages also go to the mailbox.
    ///
    /// A device that has logged in after `since` lacks these messages, so it does not count as connected. If
    /// `session` is already marked, nothing is stored: it comes from another node, which has done that.
    ///
    /// Returns the stanzas for which this node may have to wake the client.
    pub fn handle_lost_connection(
        &self,
        session: &BoundSession,
        window: &mut AckWindow<OutboxItem<DeliveryToken>>,
        since: Option<SystemTime>,
    ) -> Vec<Bytes> {
        let was_asleep = session.is_asleep();
        self.modules.sessions.set_flag(session, DISCONNECTED, true);
        // this cannot fail, because nothing is written to a disconnected client
        let _ = session.set_csi_state(CsiState::Disconnected);
        let mut entries = self.modules.sessions.of(session.jid.as_jid().bare_str());
        if let Some(since) = since.map(|since| since_1970(since).as_millis()) {
            entries.retain(|entry| {
                entry.row.flags & CONTINUED != 0 || u128::from(bound_at(entry.row.bound)) < since
            });
        }
        // a session that this node has adopted has no client, even if its row lacks `DISCONNECTED` so far
        entries.retain(|entry| {
            let sibling = self.modules.sessions.local(entry.number);
            entry.owner != self.router.me()
                || sibling.is_none_or(|it| it.stream.adoption().is_none())
        });
        let is_alone = !was_asleep && are_all_disconnected(&entries);
        let mut waking = Vec::new();
        let mut pending = PendingOfflineCopies::new();
        session.outbox().change_tokens(|queued| {
            if let Some(mirror) = session.mirror() {
                mirror.add_dedup_ids(window.items_mut().chain(&mut *queued));
            }
            for item in window.items_mut().chain(queued) {
                if is_alone && lacks_copy(item) && is_worth_storing(item) {
                    pending.push(self.create_copy(session, item));
                } else {
                    self.release_sender(session, item);
                }
                if may_wake(&item.bytes) {
                    waking.push(item.bytes.clone());
                }
            }
        });
        self.store_copies(session.jid.bare(), None, pending);
        // the mailbox has withheld this session's messages from other sessions, which may now fetch them
        self.offer_to_connected(&session.jid.bare());
        waking
    }

    fn release_sender(&self, session: &BoundSession, item: &mut OutboxItem<DeliveryToken>) {
        match item.token.duty() {
            Some(Duty::OfflineStore(delivery)) => {
                // a node delivers a stored message to one session at a time: this frees it for another one
                let token = self.modules.offline.token_of_stored(
                    &session.jid,
                    delivery.dedup_id(),
                    delivery.time(),
                );
                std::mem::replace(&mut item.token, token).stored();
            }
            Some(Duty::OfflineCopy(copy)) if copy.is_unknown() => {
                release_when_mirrored(session, item)
            }
            Some(Duty::OfflineCopy(_)) => {}
            _ => {
                release_when_mirrored(session, item);
                self.mark_uncertain(session, item);
            }
        }
    }
}

/// Whether `stanza` is the carbon copy of a message that the client has already read from its archive. Such a
/// copy is dropped: catching up skips that message, so the copy could arrive after later messages.
fn is_copy_of_fetched(session: &BoundSession, stanza: &[u8], dedup_id: DedupId) -> bool {
    let account = session.jid.as_jid().bare_str().as_bytes();
    written_attribute(stanza, b" from='") == account
        && session.dedup_window().contains(dedup_id.fetched_from(account))
}

fn lacks_copy(item: &OutboxItem<DeliveryToken>) -> bool {
    match item.token.duty() {
        Some(Duty::OfflineStore(_)) => false,
        Some(Duty::OfflineCopy(copy)) => copy.is_unknown(),
        _ => true,
    }
}

/// Whether a session gets messages to the bare JID.
pub(super) fn accepts_messages(row: &SessionRow) -> bool {
    row.priority.is_some_and(|priority| priority >= 0)
}

/// Whether a message for the `chosen` sessions of an account must also go to the mailbox.
pub(crate) fn needs_mailbox(message: &Stanza, chosen: &[usize], entries: &SessionEntries) -> bool {
    let mut chosen = chosen.iter().filter_map(|index| entries.get(*index));
    chosen.all(|entry| entry.row.flags & DISCONNECTED != 0)
        && are_all_disconnected(entries)
        && decide_offline(message) == OfflineDecision::Store
}

/// Whether the account has no connected client that accepts messages.
pub fn are_all_disconnected(entries: &SessionEntries) -> bool {
    entries.iter().all(|entry| !accepts_messages(&entry.row) || entry.row.flags & DISCONNECTED != 0)
}
