//! Brings the envelopes that a lost node has not acknowledged to the sessions that were adopted from
//! it. Their stanzas are queued ahead of what those sessions hold back.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::core::envelope_token::EnvelopeToken;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::session::{BoundSession, SessionNumber, SessionRef, may_wake};
use jabiru_session_manager::stream_orders::AdoptedSessions;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::for_each_caught;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::StanzaClass;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use super::adoptees::{Adoptees, Recipients};
use super::{Adoption, Loss, Stage};
use crate::Router;
use crate::dispatch::HOPS_MAX;
use crate::domain_service::{Adopted, ReturnedEnvelope, retry_context};
use crate::envelope::{
    EnvelopeCommand, EnvelopeHeader, SafeWhen, SessionRefs, StanzaEnvelopeToken,
};
use crate::erasure::Erasures;
use crate::extension::{AccountJob, Effect, Modules, RequestAnswer, RouterHandle};

/// Whether an envelope with this command has stanzas for sessions of the receiving node.
pub(super) fn is_for_sessions(command: &EnvelopeCommand) -> bool {
    matches!(
        command,
        EnvelopeCommand::Sessions(_)
            | EnvelopeCommand::FromPredecessor(_)
            | EnvelopeCommand::Presence(_)
            | EnvelopeCommand::AnswerProbe(_)
            | EnvelopeCommand::PepEvent { .. }
            | EnvelopeCommand::Occupants
            | EnvelopeCommand::Notifications
    )
}

/// The sessions of `node` to which an envelope is addressed. `None` if the envelope lists no sessions.
fn named_sessions(command: &EnvelopeCommand, node: NodeId) -> Option<Vec<SessionNumber>> {
    match command {
        EnvelopeCommand::Sessions(all) => {
            Some(all.iter().filter(|one| one.owner == node).map(|one| one.number).collect())
        }
        EnvelopeCommand::FromPredecessor(number) => Some(vec![*number]),
        _ => None,
    }
}

/// Keeps a room's envelope from counting as delivered while it is passed on. Dropping this ends the wait.
struct RoomReceipt(EnvelopeToken);

impl Drop for RoomReceipt {
    fn drop(&mut self) {
        std::mem::take(&mut self.0).complete();
    }
}

impl Adoption {
    /// Sends an envelope to the nodes that have adopted its recipients. Returns the envelope if sessions that
    /// were not adopted might need it too.
    pub(super) fn pass_on(
        &self,
        loss: &Loss,
        returned: ReturnedEnvelope,
    ) -> Option<ReturnedEnvelope> {
        self.send_to_originals(&returned);
        let Some(adopters) = loss.adopters.get().filter(|adopters| !adopters.all.is_empty()) else {
            return Some(returned);
        };
        let Some(numbers) = named_sessions(&returned.header.command, returned.by) else {
            let receipt = match returned.header.command {
                EnvelopeCommand::Occupants => Transit::of(RoomReceipt(returned.token.clone())),
                _ => Transit::default(),
            };
            for adopter in &adopters.all {
                let token = DeliveryToken::default();
                self.send_missed(*adopter, &returned.envelope, returned.by, token, receipt.clone());
            }
            return Some(returned);
        };
        let nodes = numbers.iter().filter_map(|number| adopters.by_number.get(number));
        let nodes: BTreeSet<NodeId> = nodes.copied().collect_set();
        if nodes.is_empty() {
            return Some(returned);
        }
        let (context, _) = retry_context(&returned.header, returned.token, returned.reason);
        for adopter in nodes {
            let token = context.token.share();
            let receipt = context.receipt.clone();
            self.send_missed(adopter, &returned.envelope, returned.by, token, receipt);
        }
        context.token.forwarded();
        None
    }

    /// Handles a message for sessions that the lost node had itself adopted: sends it to their original
    /// sessions ([`Self::originals`]). Routing the message again is not enough, because that would drop a
    /// carbon copy, or a message that another device already has.
    fn send_to_originals(&self, returned: &ReturnedEnvelope) {
        let EnvelopeCommand::Sessions(all) = &returned.header.command else { return };
        if returned.header.dedup_id.is_none() || !StanzaClass::of(&returned.content).is_message() {
            return;
        }
        let originals = self.originals(returned.by);
        let lost = all.iter().filter(|one| one.owner == returned.by);
        for &to in lost.filter_map(|one| originals.get(&one.number)) {
            let EnvelopeHeader { hops, dedup_id, .. } = returned.header;
            self.send_to_original(to, &returned.content, hops, dedup_id);
        }
    }

    /// Called when an adopted session ends without a merge. Sends the messages in its `queue` to the original
    /// session of the stream. The original lacks them, because other nodes sent them only to the adopted one.
    pub(super) fn send_queue_to_original(
        &self,
        session: &BoundSession,
        queue: &[OutboxItem<DeliveryToken>],
    ) {
        let Some(to) = self.original_of(self.router.me(), &session.row()) else { return };
        for OutboxItem { bytes, token, class } in queue {
            if token.dedup_id().is_some() && class.is_message() {
                self.send_to_original(to, bytes, HOPS_MAX, token.dedup_id());
            }
        }
    }

    fn send_to_original(
        &self,
        to: SessionRef,
        message: &Bytes,
        hops: u8,
        dedup_id: Option<DedupId>,
    ) {
        let command = EnvelopeCommand::Sessions(SessionRefs::from([to]));
        let envelope = EnvelopeHeader { command, hops, dedup_id }.pack(message);
        let token = DeliveryToken::default();
        self.send_missed(to.owner, &envelope, to.owner, token, Transit::default());
    }

    /// Passes an envelope for the node `lost` on to the node `to`. The stanza's sender gets no
    /// acknowledgement while `receipt` exists, so `receipt` is kept until two nodes have the envelope.
    fn send_missed(
        &self,
        to: NodeId,
        envelope: &Bytes,
        lost: NodeId,
        token: DeliveryToken,
        receipt: Transit,
    ) {
        if to == self.router.me() {
            self.receive_missed(lost, envelope, token);
            if !receipt.is_empty() {
                self.backups.forward_when_mirrored(DeliveryToken::default().with_transit(receipt));
            }
            return;
        }
        let envelope = EnvelopeHeader::new(EnvelopeCommand::ForAdopted(lost), 1).pack(envelope);
        // do not wait for the adopted session's copy: it is made only after the parked envelopes arrive
        let token = StanzaEnvelopeToken::with_receipt(
            token,
            0,
            Transit::default(),
            receipt,
            SafeWhen::Received,
        );
        self.modules.cluster.deliver_with_token(to, envelope, token);
    }

    /// Delivers an envelope that was meant for the node `lost` to the sessions adopted from that node. An
    /// envelope for an original session ([`Self::originals`]) arrives here too, with this node as `lost`.
    pub(crate) fn receive_missed(&self, lost: NodeId, envelope: &Bytes, token: DeliveryToken) {
        let Ok((header, content)) = EnvelopeHeader::unpack(envelope) else {
            warn!(%lost, "dropped an envelope for a lost node: its header is unreadable");
            return token.returned();
        };
        let loss = self.loss_of(lost).filter(|loss| *loss.stage.borrow() >= Stage::Adopted);
        let none = Mutex::new(Adoptees::default());
        let mut adoptees = loss.as_ref().map_or(&none, |loss| &loss.adoptees).lock();
        let rest = adoptees.rest(lost);
        if let Some(mut numbers) = named_sessions(&header.command, lost) {
            let is_taken =
                numbers.extract_if(.., |one| adoptees.has_written(*one, envelope)).count() > 0;
            let sessions = Vec::from_iter(numbers.iter().filter_map(|one| {
                if lost == self.router.me() {
                    self.router.resumption.current_or_former(*one)
                } else {
                    adoptees.all.get(one).cloned()
                }
            }));
            drop(adoptees);
            let item = OutboxItem::new(content, token);
            return self.write_named(sessions.iter(), item, &header, is_taken);
        }
        drop(adoptees);
        let sender = match token.duty() {
            Some(Duty::Ack(ack_duty, _)) => ack_duty.from(),
            _ => self.router.me(),
        };
        self.write_unnamed(&rest, sender, &header, content);
        self.backups.forward_when_mirrored(token);
    }

    /// Gives the sessions `numbers` their stanzas from the `parked` envelopes, ahead of the other adopted
    /// sessions. Returns these sessions, or none if the nodes have already begun to pass the envelopes on.
    pub(super) fn write_ahead(
        &self,
        lost: NodeId,
        loss: &Loss,
        numbers: &[SessionNumber],
        parked: &HashMap<NodeId, Vec<Bytes>>,
    ) -> AdoptedSessions {
        let mut adoptees = loss.adoptees.lock();
        let recipients = adoptees.take_ahead(numbers);
        let mut wanted = Vec::new();
        for (sender, envelopes) in parked.iter().filter(|_| !recipients.sessions.is_empty()) {
            for envelope in envelopes {
                // skips an unreadable envelope silently: `receive_missed` logs it later
                let Ok((header, content)) = EnvelopeHeader::unpack(envelope) else { continue };
                let mut named = named_sessions(&header.command, lost);
                if let Some(named) = &mut named {
                    named.retain(|number| recipients.sessions.contains_key(number));
                    named.iter().for_each(|number| adoptees.note_written(*number, envelope));
                }
                if named.as_ref().is_none_or(|named| !named.is_empty()) {
                    wanted.push((*sender, named, header, content));
                }
            }
        }
        drop(adoptees);
        for_each_caught(wanted, |(sender, named, header, bytes)| match named {
            Some(named) => {
                let sessions = named.iter().filter_map(|number| recipients.sessions.get(number));
                self.write_named(sessions, OutboxItem::from(bytes), &header, false);
            }
            None => self.write_unnamed(&recipients, sender, &header, bytes),
        });
        recipients.sessions.clone()
    }

    fn write_unnamed(
        &self,
        recipients: &Arc<Recipients>,
        sender: NodeId,
        header: &EnvelopeHeader,
        content: Bytes,
    ) {
        let router = &self.router;
        match &header.command {
            EnvelopeCommand::Presence(accounts) => router.parse_from_node(content, |stanza| {
                let write = |to: &BoundSession, bytes| self.write_if_among(recipients, to, bytes);
                router.presence.write_to_accounts_with(sender, &stanza, accounts, write);
            }),
            EnvelopeCommand::AnswerProbe(addresses) => router.parse_from_node(content, |probe| {
                if let Some(viewer) = &probe.from {
                    let is_asked = |session: &BoundSession| recipients.contains(session);
                    router.presence.answer_probe_for(viewer, addresses, is_asked);
                }
            }),
            EnvelopeCommand::PepEvent { node, access } => {
                router.parse_from_node(content, |event| {
                    let handle: Arc<dyn RouterHandle> =
                        Arc::new(ForAdopted(router.shared(), Arc::clone(recipients)));
                    for hooks in router.local_router.presence_hooks() {
                        hooks.deliver_pep_event(&handle, (node, access), &event, false);
                    }
                })
            }
            command => {
                let write = |session: &BoundSession, bytes: Bytes, dedup_id: Option<DedupId>| {
                    self.write_or_forward(session, bytes, dedup_id);
                };
                let adopted = Adopted { sessions: &recipients.sessions, write: &write };
                for service in router.services().filter(|service| service.has_command(command)) {
                    service.receive_for_adopted(&content, header.dedup_id, adopted);
                }
            }
        }
    }

    /// Writes a stanza to `sessions`, the adopted sessions that its envelope lists. Routes the stanza again
    /// if no session has it afterwards. The caller sets `is_taken` if a session has already got the stanza.
    fn write_named<'a>(
        &self,
        sessions: impl Iterator<Item = &'a Arc<BoundSession>>,
        OutboxItem { bytes, token, class }: OutboxItem<DeliveryToken>,
        header: &EnvelopeHeader,
        mut is_taken: bool,
    ) {
        // an empty stanza marks the end of a handover
        if bytes.is_empty() {
            return token.delivered();
        }
        let dedup_id = header.dedup_id;
        let token = token.with_dedup_id(dedup_id);
        for session in sessions {
            let session_ref = SessionRef { owner: self.router.me(), number: session.number };
            if session.has_iq_from_copy(&bytes) || self.router.is_kept_from(session_ref, &bytes) {
                is_taken = true;
                continue;
            }
            // share the token, so that the sending node keeps a message until the client or mailbox has it
            let kept = if class.is_message() {
                self.router.offline.token_of_uncertain(session, &bytes, dedup_id, token.share())
            } else {
                DeliveryToken::default()
            };
            let item = OutboxItem::new(bytes.clone(), kept);
            let written = match header.command {
                EnvelopeCommand::FromPredecessor(_) => session.write_inherited(item, dedup_id),
                _ => self.write_in_place(session, item, dedup_id),
            };
            // the client may have resumed the session meanwhile
            let forward = |item| self.router.resumption.forward_to_successor(session.number, item);
            match written.or_else(forward) {
                Ok(()) => is_taken = true,
                Err(item) => item.token.stored(),
            }
        }
        match is_taken {
            true => self.backups.forward_when_mirrored(token),
            false => self.router.reroute_unwritten(vec![OutboxItem::new(bytes, token)]),
        }
    }

    fn write_if_among(&self, recipients: &Recipients, session: &BoundSession, bytes: Bytes) {
        if recipients.contains(session) {
            self.write_or_forward(session, bytes, None);
        }
    }

    /// Writes a stanza from an envelope for many sessions. If `session` has ended, the stanza goes to its
    /// successor, or is dropped if there is none.
    fn write_or_forward(&self, session: &BoundSession, bytes: Bytes, dedup_id: Option<DedupId>) {
        let item = OutboxItem::from(bytes);
        if let Err(OutboxItem { bytes, token, .. }) = self.write_in_place(session, item, dedup_id) {
            let item = OutboxItem::new(bytes, token.with_dedup_id(dedup_id));
            if let Err(item) = self.router.resumption.forward_to_successor(session.number, item) {
                item.token.returned();
            }
        }
    }

    fn write_in_place(
        &self,
        session: &BoundSession,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<(), OutboxItem<DeliveryToken>> {
        let is_reported = session.stream.was_notified()
            && may_wake(&item.bytes)
            && !session.dedup_window().contains(dedup_id);
        let unread = is_reported.then(|| item.bytes.clone());
        session.write_missed(item, dedup_id)?;
        if let Some(message) = unread {
            self.router.hooks.report_messages_of_session(session, &[message]);
        }
        Ok(())
    }
}

/// The router handle with which extensions deliver a parked PEP event. Writes only to the given sessions.
#[derive(Debug)]
struct ForAdopted(Arc<Router>, Arc<Recipients>);

impl RouterHandle for ForAdopted {
    fn modules(&self) -> &Arc<Modules> {
        &self.0.modules
    }

    fn erasures(&self) -> &Arc<Erasures> {
        &self.0.erasures
    }

    fn apply_effects(&self, effects: Vec<Effect>) {
        self.0.apply_effects(effects);
    }

    fn write_to_session(&self, session: &BoundSession, bytes: Bytes) {
        self.0.adoption.write_if_among(&self.1, session, bytes);
    }

    fn broadcast_presence(&self, presence: &Stanza, accounts: Vec<BareJid>) {
        self.0.broadcast_presence(presence, accounts);
    }

    fn send_presence_to_observers(&self, presence: &Stanza) {
        self.0.send_presence_to_observers(presence);
    }

    fn add_visible_accounts(&self, session: &BoundSession, accounts: Vec<BareJid>) {
        self.0.add_visible_accounts(session, accounts);
    }

    fn add_viewers(&self, session: &BoundSession, presence: &Stanza, viewers: Vec<BareJid>) {
        self.0.add_viewers(session, presence, viewers);
    }

    fn run_in_account_queue(&self, account: &str, job: AccountJob) -> bool {
        RouterHandle::run_in_account_queue(&*self.0, account, job)
    }

    fn send_request(&self, request: Stanza) -> RequestAnswer<'_> {
        self.0.send_request(request)
    }
}
