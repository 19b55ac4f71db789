//! Handles envelopes from other nodes, and this node's own envelopes that were returned. An envelope is
//! returned to its sender if the receiving node refuses it, or is lost before acknowledging it.

use bytes::Bytes;
use jabiru_cluster::core::core_events::ReturnReason;
use jabiru_cluster::core::envelope_token::EnvelopeToken;
use jabiru_cluster::events::ack_duty::AckDuty;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_session_manager::recovery::TRIES_MAX;
use jabiru_util::warn;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::dispatch::{FailedRecipient, HOPS_MAX};
use crate::domain_service::{DomainService, ReturnedEnvelope, retry_context};
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::route_context::RouteContext;

impl Router {
    /// Handles an envelope from another node. `ack_duty` is this node's duty to acknowledge the envelope. The
    /// acknowledgement is sent once the recipient, another node or a store has taken over the stanza.
    pub fn receive_envelope(&self, from: NodeId, envelope: &Bytes, ack_duty: AckDuty) {
        let (header, stanza) = match EnvelopeHeader::unpack(envelope) {
            Ok(unpacked) => unpacked,
            Err(error) => {
                warn!(%from, %error, "dropped an envelope from another node: its header is unreadable; is that node newer?");
                return ack_duty.acknowledge();
            }
        };
        if ack_duty.tries() > 0 {
            warn!(
                %from,
                tries = ack_duty.tries(),
                "handling a delivery from another node failed; retrying"
            );
        }
        if ack_duty.tries() >= TRIES_MAX {
            return self.give_up_envelope(&header, stanza, ack_duty);
        }
        if matches!(header.command, EnvelopeCommand::SessionCopies) {
            self.adoption.backups.receive(from, &stanza);
            return ack_duty.acknowledge();
        }
        let token = DeliveryToken::new(Duty::Ack(ack_duty, header.dedup_id));
        let context = RouteContext {
            hops: header.hops,
            token,
            dedup_id: header.dedup_id,
            ..RouteContext::default()
        };
        match header.command {
            EnvelopeCommand::Sessions(session_refs) => {
                self.write_to_local_sessions(&session_refs, stanza, context);
            }
            EnvelopeCommand::Unarchived(session_refs) => {
                self.receipts.write_unarchived(&session_refs, stanza, context);
            }
            EnvelopeCommand::Stored(session_refs) => {
                self.offline.write_stored(&session_refs, &stanza, header.dedup_id, context.token);
            }
            EnvelopeCommand::Mailbox { time, is_repeated } => {
                let context = RouteContext { time, is_repeated, is_queued: true, ..context };
                self.parse_for_routing(stanza, context, |stanza, context| {
                    self.offline.store_queued(stanza, context);
                });
            }
            EnvelopeCommand::HomeNode { time, is_repeated } => {
                let context = RouteContext {
                    time,
                    is_repeated,
                    has_missed_session: true,
                    // if the home node has changed, a query goes to the new one, which has the latest changes
                    follows_account_change: true,
                    ..context
                };
                self.reroute(stanza, context);
            }
            command @ (EnvelopeCommand::SenderHomeNode
            | EnvelopeCommand::SenderHomeNodeRepeated) => {
                let is_repeated = command == EnvelopeCommand::SenderHomeNodeRepeated;
                let context = RouteContext { is_repeated, ..context };
                self.parse_for_routing(stanza, context, |stanza, context| {
                    self.handle_change_of_sender(stanza, context)
                });
            }
            EnvelopeCommand::AccountQueue => {
                // with a child token, routing does not see that the stanza came in an envelope, and treats it
                // as if it had entered the cluster here
                let context = RouteContext { token: context.token.child(), ..context };
                self.reroute(stanza, context);
            }
            EnvelopeCommand::FromPredecessor(number) => {
                self.resumption.receive_from_predecessor(number, stanza, context.token)
            }
            EnvelopeCommand::Archive { party, time, is_repeated } => {
                self.parse_for_routing(stanza, context, |stanza, context| {
                    let transit = self.presence.check_passing(from, &stanza);
                    let context = RouteContext { time, is_repeated, hops: 0, transit, ..context };
                    self.receive_for_archive(stanza, party, context);
                });
            }
            EnvelopeCommand::ForAdopted(lost) => {
                self.adoption.receive_missed(lost, &stanza, context.token);
            }
            command => match self.service_with_command(&command) {
                Some(service) => service.receive_envelope(from, command, stanza, context),
                None => {
                    self.handle_untracked_command(from, command, stanza);
                    self.adoption.backups.forward_when_mirrored(context.token);
                }
            },
        }
    }

    fn service_with_command(&self, command: &EnvelopeCommand) -> Option<&dyn DomainService> {
        self.services().find(|service| service.has_command(command))
    }

    /// Handles a command that needs no delivery token: a stanza for many recipients, or an action such as
    /// closing sessions. The caller acknowledges the envelope when the backup nodes have all that this
    /// function has written to sessions.
    fn handle_untracked_command(&self, from: NodeId, command: EnvelopeCommand, stanza: Bytes) {
        match command {
            EnvelopeCommand::Presence(accounts) => {
                self.parse_from_node(stanza, |stanza| {
                    self.presence.write_to_accounts(from, &stanza, &accounts)
                });
            }
            EnvelopeCommand::AnswerProbe(addresses) => self.parse_from_node(stanza, |probe| {
                if let Some(viewer) = &probe.from {
                    self.presence.answer_probe_here(viewer, &addresses);
                }
            }),
            EnvelopeCommand::SendProbes(account) => self.parse_from_node(stanza, |probe| {
                if let Some(viewer) = &probe.from {
                    self.presence.show_here(&account.bare(), &viewer.bare());
                }
            }),
            EnvelopeCommand::ResendPresence => self.presence.resend_when_visible(from),
            EnvelopeCommand::FetchOffline(session_ref) => {
                self.offline.fetch_for(session_ref.number, Some(from))
            }
            EnvelopeCommand::EndSessions(account) => self.end_sessions_here(&account.bare()),
            EnvelopeCommand::PepEvent { node, access } => {
                self.parse_from_node(stanza, |event| {
                    let publisher = self.loading.awaited(event.from.as_ref());
                    let deliver = move |router: &Self, event: Stanza, context: RouteContext| {
                        router.hooks.deliver_pep_event((&node, &access), &event, false);
                        context.token.delivered();
                    };
                    match publisher {
                        Some(account) => {
                            self.loading.wait(account, (event, RouteContext::default()), deliver)
                        }
                        None => deliver(self, event, RouteContext::default()),
                    }
                });
            }
            EnvelopeCommand::RemotePepClient => {
                self.parse_from_node(stanza, |stanza| self.hooks.handle_remote_stanza(&stanza))
            }
            // `receive_envelope` handles all other commands, or passes them to a domain service
            _ => {}
        }
    }

    /// Drops an envelope whose handling has failed [`TRIES_MAX`] times. If it contains a stanza for
    /// one recipient, the stanza's sender gets an error.
    fn give_up_envelope(&self, header: &EnvelopeHeader, stanza: Bytes, ack_duty: AckDuty) {
        warn!(
            tries = ack_duty.tries(),
            "a delivery from another node failed at every try and was dropped; if it was a stanza for one addressee, its sender gets an error"
        );
        // Acknowledges the envelope before sending the error. Otherwise a panic while sending would leave the
        // envelope unacknowledged, and it would be retried for ever.
        ack_duty.acknowledge();
        if header.command.has_single_recipient() && !stanza.is_empty() {
            self.parse_from_node(stanza, |stanza| {
                self.bounce(&stanza, StanzaCondition::InternalServerError.into());
            });
        }
    }

    /// Parses a stanza that another node has sent, and passes it to `then`. An invalid stanza is dropped.
    pub fn parse_from_node(&self, stanza: Bytes, then: impl FnOnce(Stanza)) {
        match Stanza::parse_bytes(stanza) {
            Ok(stanza) => then(stanza),
            Err(error) => warn!(%error, "cannot parse a stanza from another node"),
        }
    }

    /// Handles an envelope that has come back to this node. `by` is the node for which the envelope
    /// was meant. That node was lost before acknowledging the envelope, or the queue to that node
    /// was full, or the envelope was too large.
    pub fn handle_returned_envelope(
        &self,
        by: NodeId,
        envelope: Bytes,
        envelope_token: EnvelopeToken,
        reason: ReturnReason,
    ) {
        let (header, stanza) = match EnvelopeHeader::unpack(&envelope) {
            Ok(unpacked) => unpacked,
            Err(error) => return warn!(%error, "dropped a returned envelope: unreadable header"),
        };
        // `Stored` and `Unarchived` are `Sessions` with extra information for the mailbox and for
        // confirmations. A retry can do without it: an adopted session reads the mailbox, and sees there what
        // is stored.
        if let EnvelopeCommand::Stored(all) | EnvelopeCommand::Unarchived(all) = &header.command {
            let plain =
                EnvelopeHeader { command: EnvelopeCommand::Sessions(all.clone()), ..header };
            return self.handle_returned_envelope(by, plain.pack(&stanza), envelope_token, reason);
        }
        if header.command.has_single_recipient()
            && matches!(reason, ReturnReason::Full | ReturnReason::TooLarge)
        {
            let error = match reason {
                ReturnReason::TooLarge => StanzaError::from(StanzaCondition::PolicyViolation)
                    .with_text("the stanza is too large"),
                _ => StanzaCondition::ResourceConstraint.into(),
            };
            let token = envelope_token.subject::<DeliveryToken>().map(DeliveryToken::share);
            let context =
                RouteContext { token: token.unwrap_or_default(), ..RouteContext::default() };
            self.parse_for_routing(stanza, context, |stanza, context| {
                self.return_to_sender(&stanza, context, error);
            });
            return envelope_token.complete();
        }
        let (content, token) = (stanza, envelope_token);
        let returned = ReturnedEnvelope { by, reason, envelope, header, content, token };
        if let Some(returned) = self.adoption.park(returned) {
            self.handle_undelivered(returned);
        }
    }

    /// Handles a returned envelope. If some of its sessions were adopted, it covers only the others.
    pub(crate) fn handle_undelivered(&self, returned: ReturnedEnvelope) {
        if let Some(service) = self.service_with_command(&returned.header.command) {
            return service.handle_returned_envelope(returned);
        }
        self.adoption.absences.note_undelivered(&returned);
        let ReturnedEnvelope { by, reason, header, content: stanza, token: envelope_token, .. } =
            returned;
        let (context, sent) = retry_context(&header, envelope_token, reason);
        let (hops, is_repeated) = (context.hops, context.is_repeated);
        match header.command {
            // The sender's later messages went straight to the new home node, and might be stored already.
            // Marking this message as repeated puts it before them. `time` is 0 for requests and the like.
            EnvelopeCommand::HomeNode { time, is_repeated: was_repeated } => {
                let is_repeated = is_repeated || was_repeated || time != 0;
                let context =
                    RouteContext { time, is_repeated, follows_account_change: true, ..context };
                self.reroute(stanza, context);
            }
            EnvelopeCommand::SenderHomeNode | EnvelopeCommand::SenderHomeNodeRepeated => {
                self.parse_for_routing(stanza, context, |stanza, context| {
                    self.handle_change_of_sender(stanza, context)
                });
            }
            EnvelopeCommand::AccountQueue => self.reroute(stanza, context),
            // the successor was lost with its node, so the stanza needs a new recipient
            EnvelopeCommand::FromPredecessor(_) if !stanza.is_empty() => {
                let token = context.token.with_dedup_id(header.dedup_id);
                self.reroute_unwritten(vec![OutboxItem::new(stanza, token)]);
            }
            EnvelopeCommand::Archive { party, time, .. } => {
                // if the envelope was refused, `HOPS_MAX` stops further forwarding, so this node archives it
                let is_refused = matches!(reason, ReturnReason::Full | ReturnReason::TooLarge);
                let hops = if is_refused { HOPS_MAX } else { hops };
                // marked as repeated, so that it keeps its order with messages that might be archived already
                let context = RouteContext { time, is_repeated: true, hops, ..context };
                self.parse_for_routing(stanza, context, |stanza, context| {
                    match self.local_router.archive_routing() {
                        Some(archive) => archive.resend_to_archive(self, stanza, party, context),
                        None => context.token.returned(),
                    }
                });
            }
            EnvelopeCommand::Mailbox { time, .. } => {
                let context = RouteContext { time, is_repeated: true, is_queued: true, ..context };
                self.parse_for_routing(stanza, context, |stanza, context| {
                    self.offline.store_queued(stanza, context);
                });
            }
            EnvelopeCommand::Sessions(session_refs)
            | EnvelopeCommand::Unarchived(session_refs)
            | EnvelopeCommand::Stored(session_refs) => {
                let is_repeated = is_repeated || sent != 0;
                let context = RouteContext { time: sent, is_repeated, ..context };
                let item = OutboxItem::new(stanza, context.token.share());
                self.handle_failed_delivery(
                    FailedRecipient::Node(by),
                    &session_refs,
                    item,
                    &context,
                );
                context.token.forwarded();
            }
            EnvelopeCommand::FromPredecessor(_) => context.token.returned(),
            // Nothing to retry. `retry_context` has dropped the envelope's token, and from that the task that
            // sent the copies learns that they have not arrived.
            EnvelopeCommand::SessionCopies => context.token.returned(),
            // the node that had adopted the sessions of `lost` is now lost too
            EnvelopeCommand::ForAdopted(lost) => {
                self.adoption.receive_missed(lost, &stanza, context.token);
            }
            // commands of domain services: they get here only if this node lacks the service
            EnvelopeCommand::ComponentInstance(_)
            | EnvelopeCommand::RemoteServer
            | EnvelopeCommand::Room(_)
            | EnvelopeCommand::Groupchat { .. }
            | EnvelopeCommand::RoomReplica
            | EnvelopeCommand::Occupants
            | EnvelopeCommand::Notifications => context.token.returned(),
            // the node and all its sessions are gone
            EnvelopeCommand::Presence(_)
            | EnvelopeCommand::ResendPresence
            | EnvelopeCommand::FetchOffline(_)
            | EnvelopeCommand::EndSessions(_) => context.token.returned(),
            // `PepEvent` was for sessions that were lost with the node. `RemotePepClient` is not needed
            // either: the account's new home node asks contacts on other servers for their presence.
            EnvelopeCommand::PepEvent { .. } | EnvelopeCommand::RemotePepClient => {
                context.token.returned()
            }
            // the probed sessions were lost with the node, and are announced as unavailable anyway
            EnvelopeCommand::AnswerProbe(_) | EnvelopeCommand::SendProbes(_) => {
                context.token.returned()
            }
        }
    }
}
