//! Decides which messages for an offline account are stored, and charges them to their senders' storage
//! budgets. The configuration can turn the offline store off for an account.

use std::borrow::Cow;

use jabiru_session_manager::archive_ids::AwaitedArchiveIds;
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::offline::{time_of, with_offline_row};
use jabiru_session_manager::server_events::ServerEvent;
use jabiru_store::budget::{Cost, Need, Payer, Purpose};
use jabiru_store::change::ChangeError;
use jabiru_util::metrics;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{CONFERENCE, MUC_USER};
use jabiru_xmpp::stanza::Stanza;

use super::OfflineMessages;
use super::postponed::UnstoredMessages;
use crate::archive::config::Config as ArchiveConfig;
use crate::archive::stanza_id::has_stanza_id;
use crate::extension::WaitingPlace;
use crate::operator_stanzas::is_of_operator;
use crate::route_context::RouteContext;
use crate::storage_config::{Config, includes};

/// A sender that has used up its storage budget can still leave messages of up to this size, which are
/// charged to a reserve. Archives have the same limit while a disk is low on space.
const SHORT_BYTES_MAX: usize = 16 << 10;

/// An account counts as dormant if an offline message has waited for it this long. Unmeasured default.
const DORMANT_MILLIS: u64 = 7 * 86_400_000;

/// For each message, what was charged to its sender's storage budget.
pub(super) struct SenderCharges(Vec<Option<(Payer, Cost, Purpose)>>);

impl OfflineMessages {
    /// Removes from `messages` those that are not to be stored, and confirms or returns them. Charges the
    /// others to their senders' storage budgets.
    pub(super) async fn admit(
        &self,
        account: &BareJid,
        messages: &mut UnstoredMessages,
    ) -> SenderCharges {
        let config = self.modules.settings::<Config>(account.domain());
        // An account without an offline store still gets its messages stored while it has a session. That
        // session may be asleep, and its messages must survive the loss of its node and its backup node.
        if includes(&config.without_offline_store, account.as_jid())
            && self.modules.sessions.of(account.as_str()).is_empty()
        {
            self.pass_over(account, std::mem::take(messages));
        }
        let mut charges = Vec::with_capacity(messages.len());
        for (stanza, context) in std::mem::take(messages) {
            let mut charge = None;
            if let Some(payer) = self.payer_of(&stanza) {
                let texts = [&stanza.id, &stanza.lang].into_iter().flatten().map(|text| text.len());
                let addresses = stanza.from.iter().chain(&stanza.to).map(|jid| jid.as_str().len());
                let bytes = stanza.payload.len()
                    + stanza.extra.len()
                    + texts.chain(addresses).sum::<usize>();
                let need = if bytes <= SHORT_BYTES_MAX { Need::Essential } else { Need::Optional };
                let cost = with_offline_row(Cost::new(need), account.as_str(), bytes);
                match self.charge(&payer, &cost, account).await {
                    Ok(purpose) => charge = Some((payer, cost, purpose)),
                    Err(error) => {
                        metrics::add(metrics::OFFLINE_REFUSED, 1);
                        self.router.return_to_sender(&stanza, context, error.into());
                        continue;
                    }
                }
            }
            charges.push(charge);
            messages.push((stanza, context));
        }
        SenderCharges(charges)
    }

    /// Charges a message for `account` to the storage budget of `payer`. If the budget is used up, a short
    /// message is charged to a reserve, but not if `account` is dormant. So a bot that has spent its budget
    /// on dormant accounts keeps the reserve for active ones.
    async fn charge(
        &self,
        payer: &Payer,
        cost: &Cost,
        account: &BareJid,
    ) -> Result<Purpose, ChangeError> {
        let durable = &self.modules.durable;
        let purpose = durable.charge(payer, cost).await?;
        if purpose == Purpose::Reserve && self.is_dormant(account) {
            durable.refund(payer, cost.clone(), purpose);
            return Err(durable.refuse_payer(payer));
        }
        Ok(purpose)
    }

    fn is_dormant(&self, account: &BareJid) -> bool {
        let durable = &self.modules.durable;
        // Reads the oldest row. If that is a tombstone, the page is empty, and the account counts as active.
        // That is right, because the tombstone shows that it has fetched messages lately.
        let first = self.modules.offline.mailboxes.page(account.as_str(), b"", 1);
        let sent_micros = first.ok().and_then(|page| time_of(&page.rows.first()?.0));
        sent_micros
            .is_some_and(|sent| sent / 1_000 + DORMANT_MILLIS < durable.cluster_time_millis())
    }

    /// Refunds unstored messages to their senders' storage budgets. `times` has the store's result for each
    /// message: 0, or no entry, if it was not stored.
    pub(super) fn refund_unstored(&self, charges: SenderCharges, times: &[u64]) {
        for (index, charge) in charges.0.into_iter().enumerate() {
            if let Some((payer, cost, purpose)) = charge
                && times.get(index).is_none_or(|time| *time == 0)
            {
                self.modules.durable.refund(&payer, cost, purpose);
            }
        }
    }

    fn payer_of(&self, message: &Stanza) -> Option<Payer> {
        let from = message.from.as_ref()?;
        if self.modules.muc_domains.contains(from.domain()) {
            // Of the messages from rooms, only invitations are charged. A private message (`from` has a
            // resource) never counts as an invitation, because an occupant can put any element into it.
            let elements = message.elements().ok().filter(|_| from.resource().is_none())?;
            let x = elements.iter().find(|element| element.is("x", MUC_USER));
            let inviter = match x.and_then(|x| x.find("invite", MUC_USER)) {
                Some(invitation) => Jid::parse(invitation.attribute("from")?).ok()?,
                None if elements.iter().any(|element| element.is("x", CONFERENCE)) => from.clone(),
                None => return None,
            };
            return Some(Payer::new(&inviter, Purpose::Messages));
        }
        // a message from a local bare JID is an event, as in PEP, and publishing it was charged already
        let is_of_server = from.resource().is_none() && self.modules.serves(from.domain());
        let exempt = &self.modules.settings::<ArchiveConfig>(from.domain()).exempt;
        (!is_of_server && !includes(exempt, from)).then(|| Payer::new(from, Purpose::Messages))
    }

    /// Handles messages for an account without an offline store. A message counts as delivered if the archive
    /// or a webhook has taken it. Otherwise its sender gets an error (RFC 6121 §8.5.2.2.1).
    fn pass_over(&self, account: &BareJid, mut messages: UnstoredMessages) {
        let is_wanted = |event: ServerEvent<'_>| {
            let listener = self.modules.sessions.events.listener_for(event.kind());
            listener.is_some_and(|listener| listener.wants(event, account.as_str()))
        };
        let no_ids = AwaitedArchiveIds::default();
        let is_taken = |message: &Stanza| {
            self.router.archive().is_on() && has_stanza_id(message, account)
                || is_wanted(ServerEvent::MessageOffline(message, None))
                || !is_of_operator(message)
                    && is_wanted(ServerEvent::MessageSent(message, None, &no_ids))
        };
        let untaken = messages.extract_if(.., |(stanza, _)| !is_taken(stanza)).collect();
        self.return_messages(untaken, StanzaCondition::ServiceUnavailable.into());
        if !messages.is_empty() {
            self.report_waiting(account, &messages);
            self.confirm(messages);
        }
    }

    /// Tells the extensions that `messages` wait for `account`. An extension can delay their confirmation.
    pub(super) fn report_waiting(&self, account: &BareJid, messages: &[(Stanza, RouteContext)]) {
        let receipt = || {
            let all = messages.iter().map(|(_, context)| self.delay_confirmation(context));
            Transit::of(all.collect::<Vec<_>>())
        };
        self.router.erasures.note_stored(account, messages.iter().map(|(stanza, _)| stanza));
        let place = WaitingPlace::OfflineStore;
        self.router.hooks.report_waiting_messages(account, place, &receipt, || {
            messages.iter().map(|(stanza, _)| Cow::Borrowed(stanza))
        });
    }

    fn delay_confirmation(&self, context: &RouteContext) -> Transit {
        Transit::of((self.router.receipts.delaying(&context.token), context.receipt.clone()))
    }

    /// Reports each message to the webhooks. Its sender gets the confirmation when that event is stored.
    pub(super) fn confirm(&self, messages: UnstoredMessages) {
        for (message, context) in messages {
            let event = ServerEvent::MessageOffline(&message, context.dedup_id);
            let guard = || self.delay_confirmation(&context);
            match self.modules.sessions.events.report(event, guard) {
                Ok(()) => context.token.stored(),
                Err(full) => self.router.return_to_sender(&message, context, full.into()),
            }
        }
    }
}
