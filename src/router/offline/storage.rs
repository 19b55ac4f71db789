//! Stores messages for offline accounts. This happens on the account's home node, the node that
//! makes all changes to the account. Messages that arrive during a write to the store are collected
//! and then stored as one batch. `fetch` later delivers stored messages to a session.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::{BufMut, Bytes, BytesMut};
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delay_stamp::sent_at;
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::offline::{OfflineMessage, SenderQuotas};
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::DISCONNECTED;
use jabiru_store::change::{CHANGE_BYTES_MAX, ChangeError};
use jabiru_util::metrics;
use jabiru_util::supervision::{fault, spawn};
use jabiru_util::warn;
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc_millis;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::namespaces::{CLIENT, DELAY};
use jabiru_xmpp::stanza::Stanza;
use tokio::time::sleep;

use super::OfflineMessages;
use super::postponed::{RETRY_PAUSE, UnstoredMessages, bytes_of};
use crate::archive::id::ArchiveId;
use crate::archive::stanza_id::{has_stanza_id, stanza_id_of};
use crate::route_context::RouteContext;

/// Maximum number of messages for one account that wait to be stored. Further messages are returned to their
/// senders, who may try again. Unmeasured default, equal to the default capacity of a mailbox.
const UNSTORED_MAX: usize = 1_000;

/// A guard for the task that stores an account's messages. If the task fails, the guard drops the
/// delivery tokens of the waiting messages. The router then routes these messages again.
struct UnstoredGuard<'a>(&'a OfflineMessages, &'a BareJid);

impl UnstoredGuard<'_> {
    fn take_messages(self) -> UnstoredMessages {
        let unstored = self.0.take_unstored(self.1);
        std::mem::forget(self);
        unstored
    }
}

impl Drop for UnstoredGuard<'_> {
    fn drop(&mut self) {
        drop(self.0.take_unstored(self.1));
    }
}

impl OfflineMessages {
    /// Handles a stanza that cannot be delivered to a session. Either the recipient's home node has
    /// found no connected session for it, or the stanza has been forwarded between nodes too often.
    ///
    /// A message is queued for storage, returned to its sender or dropped, as the rules for offline
    /// messages decide. Any other stanza is returned to its sender, if the protocol allows that.
    pub(crate) fn store_or_return(&self, stanza: Stanza, context: RouteContext) {
        let decision = match stanza.kind {
            Kind::Message(_) if context.is_queued => OfflineDecision::Store,
            Kind::Message(_) => decide_offline(&stanza),
            _ => OfflineDecision::Bounce,
        };
        match decision {
            OfflineDecision::Store => {}
            OfflineDecision::Bounce => {
                let error = StanzaCondition::ServiceUnavailable.into();
                return self.router.return_to_sender(&stanza, context, error);
            }
            OfflineDecision::Ignore => return context.token.returned(),
        }
        let Some(account) = stanza.to.as_ref().map(|to| to.bare()) else {
            return context.token.returned();
        };
        let context = RouteContext {
            token: context.token.with_queue_duty(self.router.recovery(), &stanza),
            ..context
        };
        let mut unstored = self.unstored_messages.entry(account.as_str().into()).or_default();
        if !has_space(&unstored, &stanza) {
            drop(unstored);
            let error = StanzaCondition::ResourceConstraint.into();
            return self.router.return_to_sender(&stanza, context, error);
        }
        let is_first = unstored.is_empty();
        unstored.push((stanza, context));
        drop(unstored);
        if is_first {
            self.queue_message_storage(account);
        }
    }

    fn queue_message_storage(&self, account: BareJid) {
        let this = Arc::clone(&self.router.offline);
        let name = account.clone();
        let queued = self.router.account_queues.push(name.as_str(), async move {
            if this.postponed.lock().has(&account) {
                // `retry` will store the new messages together with the postponed ones
                return;
            }
            let guard = UnstoredGuard(&this, &account);
            this.router.flush_after_loss().await;
            let unstored = guard.take_messages();
            this.store_messages(&account, unstored).await;
        });
        if queued.is_err() {
            let unstored = self.take_unstored(&name);
            self.return_messages(unstored, StanzaCondition::ResourceConstraint.into());
        }
    }

    fn take_unstored(&self, account: &BareJid) -> UnstoredMessages {
        let (_, unstored) = self.unstored_messages.remove(account.as_str()).unwrap_or_default();
        unstored
    }

    async fn store_messages(&self, account: &BareJid, mut unstored: UnstoredMessages) {
        unstored.iter().for_each(|(stanza, _)| fault("store", &stanza.payload));
        match self.modules.accounts.exists(account) {
            Ok(true) => {}
            // the account was removed while the messages were on their way
            Ok(false) => {
                return self.return_messages(unstored, StanzaCondition::ServiceUnavailable.into());
            }
            Err(error) => return self.postpone(account, unstored, error.into()),
        }
        self.leave_out_erased(account, &mut unstored).await;
        let charges = self.admit(account, &mut unstored).await;
        if unstored.is_empty() {
            return;
        }
        let mut quotas = SenderQuotas::of(account);
        let offline_message = |(stanza, context): &(Stanza, RouteContext)| {
            self.offline_message(account, &mut quotas, stanza, context)
        };
        let prepared: Result<Vec<_>, ChangeError> = unstored.iter().map(offline_message).collect();
        let offline_messages = match prepared {
            Ok(messages) => messages,
            Err(error) => {
                self.refund_unstored(charges, &[]);
                return self.postpone(account, unstored, error);
            }
        };
        let stored = self.modules.offline.store(account, &offline_messages, None).await;
        self.refund_unstored(charges, &stored.times);
        let failed = unstored.split_off(stored.times.len().min(unstored.len()));
        let mut times = stored.times.iter();
        let refused: UnstoredMessages =
            unstored.extract_if(.., |_| times.next() == Some(&0)).collect();
        metrics::add(metrics::OFFLINE_STORED, unstored.len());
        metrics::add(metrics::OFFLINE_REFUSED, refused.len());
        if let Some(error) = stored.failed {
            warn!(%error, "cannot store messages");
            self.postpone(account, failed, error);
        }
        let full = StanzaError::from(StanzaCondition::ResourceConstraint);
        for (stanza, context) in refused {
            // even an archived message is refused (XEP-0160 §2), because not all clients read archives
            let text = if self.router.archive().is_on() && has_stanza_id(&stanza, account) {
                "the account's offline storage is full: the message is only in its archive"
            } else {
                "the account's offline storage is full"
            };
            self.router.return_to_sender(&stanza, context, full.with_text(text));
        }
        if !unstored.is_empty() {
            self.report_waiting(account, &unstored);
            // another session may have become available in the meantime
            if unstored.iter().all(|(_, context)| context.is_queued) {
                self.offer_to_connected(account);
            } else {
                self.request_fetch(account);
            }
            self.confirm(unstored);
        }
    }

    /// A message that a session has failed to deliver may have been deleted from the archive meanwhile.
    /// Removes such messages from `messages`. The mailbox may still have a copy of one, so the account's
    /// sessions are then told to fetch the mailbox.
    async fn leave_out_erased(&self, account: &BareJid, messages: &mut UnstoredMessages) {
        let archive = Arc::clone(self.router.archive());
        let ids: Vec<ArchiveId> = messages
            .iter()
            .filter(|(_, context)| !context.is_first && archive.is_on())
            .filter_map(|(stanza, _)| stanza_id_of(stanza, account))
            .collect();
        if ids.is_empty() {
            return;
        }
        // if the archive cannot be read, all messages are stored, which is better than losing one
        let erased = archive.erased_among(account, ids).await.unwrap_or_default();
        if erased.is_empty() {
            return;
        }
        let is_erased = |(stanza, _): &mut (Stanza, RouteContext)| {
            stanza_id_of(stanza, account).is_some_and(|id| erased.contains(&id))
        };
        for (_, context) in messages.extract_if(.., is_erased) {
            context.token.stored();
        }
        self.request_fetch(account);
    }

    pub(super) fn offline_message(
        &self,
        account: &BareJid,
        quotas: &mut SenderQuotas<'_>,
        stanza: &Stanza,
        context: &RouteContext,
    ) -> Result<OfflineMessage, ChangeError> {
        let archived_at = if context.is_first { None } else { self.archived_at(stanza, account) };
        Ok(OfflineMessage {
            message: with_delay(stanza, context.dedup_id, account.domain(), SystemTime::now()),
            quota_owner: quotas.quota_owner(&self.modules.offline, Some(stanza))?,
            dedup_id: context.dedup_id,
            time: context.time,
            is_repeated: context.is_repeated || archived_at.is_some(),
            archived_at,
        })
    }

    /// Returns the time in microseconds at which `message` was stored in the archive of `account`.
    fn archived_at(&self, message: &Stanza, account: &BareJid) -> Option<u64> {
        // without archives, the server does not remove forged `<stanza-id/>` elements, so it trusts none
        let id = self.router.archive().is_on().then(|| stanza_id_of(message, account))??;
        Some(id.micros)
    }

    /// Keeps messages whose write has failed, and retries the write later. Must run in the account queue.
    fn postpone(&self, account: &BareJid, mut messages: UnstoredMessages, error: ChangeError) {
        let may_pass = matches!(error, ChangeError::Store(_));
        let is_hopeless = |(stanza, _): &mut (Stanza, RouteContext)| {
            !may_pass || bytes_of(stanza) + account.as_str().len() > CHANGE_BYTES_MAX
        };
        let mut refused: UnstoredMessages = messages.extract_if(.., is_hopeless).collect();
        if !messages.is_empty() {
            refused.extend(self.postponed.lock().keep(account, messages));
            let this = Arc::clone(&self.router.offline);
            let account = account.clone();
            spawn(async move {
                loop {
                    sleep(RETRY_PAUSE).await;
                    let retry = Arc::clone(&this).retry(account.clone());
                    if this.router.account_queues.push(account.as_str(), retry).is_ok() {
                        return;
                    }
                }
            });
        }
        metrics::add(metrics::OFFLINE_REFUSED, refused.len());
        self.return_messages(refused, error.into());
    }

    /// Handles the messages whose write has failed. If a message's sender is still there, the sender gets an
    /// error. The other messages are written again, ahead of those that have arrived since.
    async fn retry(self: Arc<Self>, account: BareJid) {
        let mut messages = self.postponed.lock().take(&account);
        let refused: UnstoredMessages =
            messages.extract_if(.., |(stanza, _)| self.is_sender_there(stanza)).collect();
        metrics::add(metrics::OFFLINE_REFUSED, refused.len());
        let error = StanzaError::from(StanzaCondition::InternalServerError);
        self.return_messages(refused, error.with_type(ErrorType::Wait));
        for (_, context) in &mut messages {
            // the write may have taken effect although it has reported a failure
            context.is_repeated = true;
            context.transit = Transit::default();
            context.token = self.router.receipts.for_long_wait(std::mem::take(&mut context.token));
        }
        messages.extend(self.take_unstored(&account));
        if !messages.is_empty() {
            self.store_messages(&account, messages).await;
        }
    }

    /// Whether `stanza` comes from a connected client of this server, an operator's command or the HTTP API.
    fn is_sender_there(&self, stanza: &Stanza) -> bool {
        let from = stanza.from.as_ref().filter(|from| self.modules.serves(from.domain()));
        let Some(from) = from else { return false };
        let sessions = self.modules.sessions.of(from.bare_str());
        from.resource().is_none()
            || sessions.iter().any(|entry| {
                *entry.row.jid == *from.as_str() && entry.row.flags & DISCONNECTED == 0
            })
    }

    pub(super) fn return_messages(&self, unstored: UnstoredMessages, error: StanzaError) {
        for (stanza, context) in unstored {
            self.router.return_to_sender(&stanza, context, error);
        }
    }
}

/// Whether `stanza` fits into `unstored`, one account's queue of messages to be stored. Once the queue is
/// half full, each sender is limited to a quarter of [`UNSTORED_MAX`], so that one sender cannot fill it.
fn has_space(unstored: &UnstoredMessages, stanza: &Stanza) -> bool {
    fn sender(stanza: &Stanza) -> Option<&str> {
        stanza.from.as_ref().map(|from| from.bare_str())
    }
    let is_own = |(other, _): &&(Stanza, RouteContext)| sender(other) == sender(stanza);
    let has_share = || unstored.iter().filter(is_own).count() < UNSTORED_MAX / 4;
    unstored.len() < UNSTORED_MAX / 2 || unstored.len() < UNSTORED_MAX && has_share()
}

/// Serialises a message with a `<delay/>` element (XEP-0203) with the time [`sent_at`]. If the
/// message already has a `<delay/>` from `domain`, no second one is added.
pub(crate) fn with_delay(
    stanza: &Stanza,
    dedup_id: Option<DedupId>,
    domain: &str,
    came: SystemTime,
) -> Bytes {
    let is_own_delay = |child: &Element| {
        child.is("delay", DELAY) && child.attribute("from").is_some_and(|from| from == domain)
    };
    let has_delay = memchr::memmem::find(&stanza.payload, DELAY.as_bytes()).is_some();
    if has_delay && stanza.elements().is_ok_and(|children| children.iter().any(is_own_delay)) {
        return stanza.write();
    }
    let delay = Element::new("delay", DELAY)
        .attr("from", domain)
        .attr("stamp", utc_millis(sent_at(&stanza.payload, dedup_id, came)))
        .text("Offline Storage")
        .to_bytes(CLIENT);
    let mut payload = BytesMut::with_capacity(stanza.payload.len() + delay.len());
    payload.put_slice(&stanza.payload);
    payload.put_slice(&delay);
    Stanza { payload: payload.freeze(), ..stanza.clone() }.write()
}
