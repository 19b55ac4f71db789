//! Copies messages from a session's queue to the mailbox, so that their senders get an acknowledgement
//! without waiting for the recipient's client. A message is copied in three cases:
//!
//! - The client's acknowledgement is overdue, and the sender is still waiting.
//! - The account's last device falls asleep (`queues`).
//! - The client is very late in acknowledging a chat message that the session's backup node already has. The
//!   message must survive the loss of both nodes, and not every client reads archives.

use std::borrow::Cow;
use std::sync::Arc;

use jabiru_cluster::services::Reply;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::congestion::is_from_own_account;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, MirroredDuty, Transit};
use jabiru_session_manager::offline::SenderQuotas;
use jabiru_session_manager::offline::copies::{
    CopyStage, MessageToCopy, OfflineCopy, OfflineCopyAnswer, OfflineCopyRequest, STORE_COPIES,
};
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;

use super::OfflineMessages;
use crate::archive::stanza_id::has_stanza_id;
use crate::extension::WaitingPlace;
use crate::route_context::RouteContext;

/// If the mailbox refuses a message, this node acknowledges its envelope only when the client has it. But
/// once more envelopes than this are unacknowledged, the node stops waiting for the client.
///
/// An acknowledgement between nodes covers all envelopes up to a sequence number, except for a list of
/// unprocessed ones. Slow clients could make that list long, and so delay all later acknowledgements. The
/// value is a quarter of the length at which that begins (`PAUSE_PER_THOUSAND` in `cluster/core/inbound`).
const PENDING_ACKS_MAX: usize = 256;

/// With archives off, a queued message goes to the mailbox when this many checks have found it
/// unacknowledged, even if the backup node has it. Checks are 0.4 s apart, and a phone can need a second.
/// Unmeasured default.
const OVERDUE_COUNT_MAX: u32 = 3;

/// Like `OVERDUE_COUNT_MAX`, for an archived message: it is stored after 3.2 s. Unmeasured default.
const ARCHIVED_OVERDUE_COUNT_MAX: u32 = 7;

/// Approximate maximum size of the messages in one request to store copies.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// Offline copies that are not stored yet. Each pair holds this node's record of the copy's state,
/// and the message to send to the account's home node.
pub(super) type PendingOfflineCopies = Vec<(Arc<OfflineCopy>, MessageToCopy)>;

impl OfflineMessages {
    /// Called when the client of `session` is late in acknowledging `items`. Copies the messages to the
    /// mailbox, so that their senders need not wait any longer. Returns `false` if the caller must call
    /// again, because some items are not due yet or a request to store copies may have failed.
    pub fn copy_unacknowledged<'a>(
        &self,
        session: &BoundSession,
        items: impl Iterator<Item = &'a mut OutboxItem<DeliveryToken>>,
    ) -> bool {
        let has_backup = session.mirror().is_some_and(|mirror| mirror.backup_node().is_some());
        let mut pending = PendingOfflineCopies::new();
        let mut is_done = true;
        for item in items {
            if let Some(duty) = self.mirrored_text(session, item) {
                if has_backup && duty.note_overdue() < OVERDUE_COUNT_MAX {
                    is_done = false;
                } else {
                    pending.push(self.create_copy(session, item));
                }
                continue;
            }
            if let Some(duty) = self.mirrored_archived(item) {
                // the count is compared with `==`, so that `is_worth_storing` parses the stanza only once
                let count = duty.note_overdue();
                is_done &= count >= ARCHIVED_OVERDUE_COUNT_MAX;
                if count == ARCHIVED_OVERDUE_COUNT_MAX && is_worth_storing(item) {
                    pending.push(self.create_copy(session, item));
                }
                continue;
            }
            let duty = item.token.duty();
            is_done &= !matches!(duty, Some(Duty::OfflineCopy(copy)) if copy.is_requested());
            if !item.token.is_awaited() && !item.token.needs_ack() {
                continue;
            }
            if has_backup && matches!(duty, Some(Duty::Mirrored(duty)) if duty.note_overdue() == 0)
            {
                // waits for one more check, because the stanza may have been written only a moment ago
                is_done = false;
            } else if is_worth_storing(item) {
                pending.push(self.create_copy(session, item));
            } else if session.mirror().is_some_and(|mirror| mirror.last_backup_node().is_some()) {
                release_when_mirrored(session, item);
            } else {
                item.token.release_sender();
            }
        }
        is_done &= pending.is_empty();
        let holder = SessionRef { owner: self.router.me(), number: session.number };
        self.store_copies(session.jid.bare(), Some(holder), pending);
        is_done
    }

    /// Detects a message that is only in memory, although its sender no longer waits: archives are off, and
    /// the backup node has it. Never applies to a sender on this node. The result counts overdue checks.
    fn mirrored_text<'a>(
        &self,
        session: &BoundSession,
        item: &'a OutboxItem<DeliveryToken>,
    ) -> Option<&'a MirroredDuty> {
        let Some(Duty::Mirrored(duty)) = item.token.of_sender().duty() else { return None };
        let is_text = !self.router.archive().is_on()
            && !item.token.needs_ack()
            && !self.router.is_safe_in_queue(session.jid.as_jid().bare_str(), &item.bytes)
            && is_worth_storing(item);
        is_text.then_some(duty)
    }

    /// Like `mirrored_text`, for when archives are on: detects a message for which no sender waits any more.
    fn mirrored_archived<'a>(
        &self,
        item: &'a OutboxItem<DeliveryToken>,
    ) -> Option<&'a MirroredDuty> {
        let Some(Duty::Mirrored(duty)) = item.token.of_sender().duty() else { return None };
        (self.router.archive().is_on() && !item.token.is_awaited() && !item.token.needs_ack())
            .then_some(duty)
    }

    pub(crate) fn has_too_many_pending_acks(&self) -> bool {
        self.modules.cluster.unacknowledged() > PENDING_ACKS_MAX
    }

    /// Creates the mailbox's copy of a queued message, without storing it yet. The copy holds the message's
    /// delivery token until it is stored.
    pub(super) fn create_copy(
        &self,
        session: &BoundSession,
        item: &mut OutboxItem<DeliveryToken>,
    ) -> (Arc<OfflineCopy>, MessageToCopy) {
        let mut token = std::mem::take(&mut item.token);
        let dedup_id = token.dedup_id().unwrap_or_else(DedupId::random);
        if let Some(Duty::OfflineCopy(copy)) = token.duty() {
            // an earlier copy may or may not have been stored: moves the message's token to the new copy
            let original_token = copy.take_token();
            token.stored();
            token = original_token;
        }
        session.dedup_window().insert(dedup_id);
        let time = self.modules.offline.next_sent_time();
        let copy = self.modules.offline.add_copy(&session.jid, (dedup_id, time), token);
        item.token = DeliveryToken::new(Duty::OfflineCopy(Arc::clone(&copy)));
        (copy, MessageToCopy { dedup_id, time, message: item.bytes.clone() })
    }

    /// Asks the account's home node to store offline copies, in the order of `pending`.
    ///
    /// If a session is still trying to deliver the original messages, pass that session as
    /// `holder`. No other session gets the copies while that session is connected. If `holder` is
    /// `None`, any session of the account may get them.
    pub(super) fn store_copies(
        &self,
        account: BareJid,
        holder: Option<SessionRef>,
        mut pending: PendingOfflineCopies,
    ) {
        if pending.is_empty() {
            return;
        }
        let this = Arc::clone(&self.router.offline);
        // if this task fails, the messages keep their delivery tokens
        spawn(async move {
            while !pending.is_empty() {
                let mut bytes = 0;
                let fits = |(_, message): &&(Arc<OfflineCopy>, MessageToCopy)| {
                    bytes += message.message.len();
                    bytes <= REQUEST_BYTES_MAX
                };
                let count = pending.iter().take_while(fits).count().max(1);
                this.request_copies(&account, holder, pending.drain(..count).collect()).await;
            }
        });
    }

    async fn request_copies(
        &self,
        account: &BareJid,
        holder: Option<SessionRef>,
        pending: PendingOfflineCopies,
    ) {
        let (copies, messages): (Vec<_>, Vec<_>) = pending.into_iter().unzip();
        let request = OfflineCopyRequest { account: account.as_str().into(), holder, messages };
        let answer = self.modules.cluster.call_home(STORE_COPIES, account.as_str(), &request).await;
        let Ok(times) = answer else {
            debug!(%account, "the home node does not answer a request to store copies");
            return copies.iter().for_each(|copy| copy.note_failed(CopyStage::Unknown));
        };
        for (copy, time) in copies.iter().zip(times) {
            match time {
                Some(time) => copy.note_stored(time),
                None => {
                    copy.note_failed(CopyStage::Refused);
                    if self.has_too_many_pending_acks() {
                        copy.acknowledge_sender();
                    }
                }
            }
        }
    }

    /// Stores copies of messages in the offline store, at the request of another node. This node is
    /// the home node of the recipient's account.
    pub(super) fn answer_copy_request(
        self: Arc<Self>,
        request: OfflineCopyRequest,
        reply: Reply<OfflineCopyAnswer>,
    ) {
        let Ok(account) = BareJid::parse(&request.account) else { return };
        let (this, name) = (Arc::clone(&self), account.clone());
        let queued = self.router.account_queues.push(name.as_str(), async move {
            this.router.flush_after_loss().await;
            if let Some(times) = this.store_copies_here(&account, request).await {
                reply.send(&times);
            }
        });
        if queued.is_err() {
            debug!(account = %name, "account queue is full: no copies are stored");
        }
    }

    async fn store_copies_here(
        &self,
        account: &BareJid,
        request: OfflineCopyRequest,
    ) -> Option<OfflineCopyAnswer> {
        if !self.modules.accounts.exists(account).ok()? {
            return Some(vec![None; request.messages.len()]);
        }
        let mut quotas = SenderQuotas::of(account);
        let mut messages = Vec::new();
        let mut stanzas = Vec::new();
        for MessageToCopy { dedup_id, time, message } in request.messages {
            let stanza = Stanza::parse_bytes(message).ok()?;
            let context = RouteContext {
                dedup_id: Some(dedup_id),
                time,
                is_repeated: true,
                ..RouteContext::default()
            };
            messages.push(self.offline_message(account, &mut quotas, &stanza, &context).ok()?);
            stanzas.push(stanza);
        }
        let stored = self.modules.offline.store(account, &messages, request.holder).await;
        if let Some(error) = stored.failed {
            warn!(%error, "cannot store copies of messages");
            return None;
        }
        if stored.times.iter().any(|time| *time != 0) {
            self.router.erasures.note_stored(account, stanzas.iter());
            let place = WaitingPlace::OfflineStore;
            // an archived message that a session (`holder`) still has queued was reported already
            let is_unreported =
                |stanza: &&Stanza| request.holder.is_none() || !has_stanza_id(stanza, account);
            self.router.hooks.report_waiting_messages(account, place, &Transit::default, || {
                stanzas.iter().filter(is_unreported).map(Cow::Borrowed)
            });
            if request.holder.is_none() {
                // another session may have become available in the meantime
                self.offer_to_connected(account);
            }
        }
        Some(stored.times.into_iter().map(|time| (time != 0).then_some(time)).collect())
    }
}

/// Acknowledges a queued stanza to its sender once the backup node has it. Until then the sender must keep
/// the stanza, because the copy lacks it and this node might be lost.
pub(super) fn release_when_mirrored(session: &BoundSession, item: &mut OutboxItem<DeliveryToken>) {
    let sender = match item.token.duty() {
        Some(Duty::OfflineCopy(copy)) => copy.take_sender(),
        _ => item.token.share(),
    };
    item.token = std::mem::take(&mut item.token).without_sender_duty();
    session.forward_when_mirrored(sender);
}

/// Whether a stanza is a message that the offline store keeps for its recipient.
pub(super) fn is_worth_storing(item: &OutboxItem<DeliveryToken>) -> bool {
    item.class.is_message()
        && Stanza::parse_bytes(item.bytes.clone()).is_ok_and(|stanza| {
            !is_from_own_account(&stanza) && decide_offline(&stanza) == OfflineDecision::Store
        })
}
