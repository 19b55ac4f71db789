//! The hooks by which the router calls the chat room service.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::OutboxItem;
use jabiru_router::UnfinishedWork;
use jabiru_router::archive::ArchiveFuture;
use jabiru_router::archive::rooms::{RoomReader, Sending};
use jabiru_router::domain_service::{Adopted, DomainService, ReturnedEnvelope, SubscribedRoom};
use jabiru_router::envelope::EnvelopeCommand;
use jabiru_router::extension::Separation;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_store::engine::StoreError;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use crate::occupancy::exit::SESSION_ENDED_ID;
use crate::service::MucService;

impl MucService {
    fn is_addressee_of(&self, stanza: &Stanza) -> bool {
        stanza.to.as_ref().is_some_and(|to| self.serves(to.domain()))
    }

    /// Loads the rows of a room and of its domain when this backup node gets a replication `message` for the
    /// room. This node might later have to take the room over while the database is unreachable.
    fn load_rows_of_copy(&self, message: &[u8]) {
        let Ok(room) = postcard::from_bytes::<&str>(message) else { return };
        let domain = room.split_once('@').map_or(room, |(_, domain)| domain);
        for owner in [room, domain] {
            if !self.modules.durable.is_loaded(owner) && self.replicas.contains(room) {
                let (modules, owner) = (Arc::clone(&self.modules), owner.to_owned());
                // after an error, the next message tries again
                spawn(async move { drop(modules.durable.load_or_fail(&owner).await) });
            }
        }
    }
}

impl DomainService for MucService {
    fn has_rooms_at(&self, domain: &str) -> bool {
        self.serves(domain)
    }

    fn archive_readers<'a>(
        &'a self,
        room: &'a BareJid,
    ) -> ArchiveFuture<'a, Option<(RoomReader, Vec<Jid>, u64)>> {
        Box::pin(self.history_checks.united_sessions(room))
    }

    fn subscribed_rooms<'a>(
        &'a self,
        accounts: &'a [&'a str],
    ) -> ArchiveFuture<'a, Result<Vec<SubscribedRoom>, StoreError>> {
        Box::pin(self.subscribers.rooms_heard_by(accounts))
    }

    fn route(&self, stanza: Stanza, context: RouteContext) -> Option<(Stanza, RouteContext)> {
        if !self.is_addressee_of(&stanza) {
            self.observe_registration(&stanza);
            return Some((stanza, context));
        }
        self.route_to_muc(stanza, None, context);
        None
    }

    fn route_directed_presence(
        &self,
        session: &BoundSession,
        mut presence: Stanza,
    ) -> Option<Stanza> {
        if !self.is_addressee_of(&presence) {
            return Some(presence);
        }
        if presence.kind == Kind::Presence(PresenceType::Unavailable)
            && self.modules.sessions.local(session.number).is_none()
        {
            presence.id = Some(SESSION_ENDED_ID.into());
            // The stream might have moved to a session on a silent node, and the room might list either
            // session. So the end is reported for both. The room then waits for the one that might still have
            // the client.
            if let Some(successor) = self.router.resumption.silent_successor(session) {
                self.route_to_muc(presence.clone(), Some(successor), RouteContext::default());
            }
        }
        self.route_session_presence(session, presence, DeliveryToken::default());
        None
    }

    fn take_undeliverable(&self, stanza: &Stanza) -> bool {
        if stanza.kind != Kind::Message(MessageType::Groupchat)
            || stanza.to.as_ref().is_none_or(|to| to.resource().is_some())
        {
            return false;
        }
        self.take_remote_message(stanza).unwrap_or_else(|error| {
            // counts as handled: an error reply would make the room stop sending messages to the account
            warn!(%error, "cannot read whether an account knows a room");
            true
        })
    }

    fn has_command(&self, command: &EnvelopeCommand) -> bool {
        matches!(
            command,
            EnvelopeCommand::Room(_)
                | EnvelopeCommand::Groupchat { .. }
                | EnvelopeCommand::RoomReplica
                | EnvelopeCommand::Occupants
        )
    }

    fn receive_envelope(
        &self,
        from: NodeId,
        command: EnvelopeCommand,
        content: Bytes,
        context: RouteContext,
    ) {
        match command {
            EnvelopeCommand::Room(session_ref) => {
                return self.router.parse_for_routing(content, context, |stanza, context| {
                    self.route_to_muc(stanza, session_ref, context)
                });
            }
            EnvelopeCommand::Groupchat { time, is_repeated } => {
                let sending = Some(Sending { micros: time, is_repeated });
                return self.router.parse_for_routing(content, context, |stanza, context| {
                    self.route_as_sent(stanza, None, sending, context)
                });
            }
            EnvelopeCommand::RoomReplica => {
                self.replicas.receive(from, &content);
                self.load_rows_of_copy(&content);
            }
            _ => {
                self.receive_occupant_envelope(&content, context.dedup_id, None);
                return self.router.adoption.backups.forward_when_mirrored(context.token);
            }
        }
        context.token.delivered();
    }

    fn handle_returned_envelope(&self, returned: ReturnedEnvelope) {
        let ReturnedEnvelope { by, reason, envelope, header, content, token } = returned;
        match header.command {
            EnvelopeCommand::Room(_) | EnvelopeCommand::Groupchat { .. } => {
                self.router.parse_from_node(content, |stanza| {
                    self.handle_returned_room_stanza(&header, stanza, token)
                })
            }
            EnvelopeCommand::RoomReplica => self.replicas.handle_returned(by, &content),
            _ => {
                self.send_to_originals(by, &content, header.dedup_id);
                self.handle_returned_occupant_envelope((by, reason), envelope, token);
            }
        }
    }

    fn members_changed(&self, members: &Arc<ClusterMembers>) {
        if self.members.lock().is_none() {
            spawn(Arc::clone(&self.this).review_notes());
        }
        self.wakes.note_lost_nodes(members);
        self.separations.note_silent_nodes(members);
        self.history_checks.note_returned_nodes(members);
        self.replicas.members_changed();
        self.probe_new_home_nodes(Arc::clone(members));
    }

    /// Tells each of the client's rooms about the new session after a stream resumption. Until
    /// then, the rooms know only the previous session.
    fn session_resumed(&self, session: &BoundSession, token: &DeliveryToken) {
        self.probe_rooms(session, token, |_| true);
    }

    fn receive_for_adopted(
        &self,
        content: &Bytes,
        dedup_id: Option<DedupId>,
        adopted: Adopted<'_>,
    ) {
        self.receive_occupant_envelope(content, dedup_id, Some(adopted));
    }

    fn take_doubtful_presence(
        &self,
        session: &BoundSession,
        queue: &mut [&mut Vec<OutboxItem<DeliveryToken>>],
    ) {
        self.separations.drop_doubtful_presence(session, queue);
    }

    fn catch_up<'a>(&'a self, separation: &'a Separation) -> ArchiveFuture<'a, bool> {
        Box::pin(self.separations.correct_lists(separation))
    }

    fn sessions_not_adopted(&self) {
        self.replicas.members_changed();
    }

    /// Called when the node `by` had given this node up, so the rooms on `by` have removed `sessions`. Sends
    /// these rooms a probe for each session, so that they tell the clients.
    fn sessions_were_given_up(&self, by: NodeId, sessions: &[Arc<BoundSession>]) {
        self.roll_call.check_all_rooms();
        let members = self.modules.cluster.members();
        let is_there =
            |room: &str| members.home_node(room.as_bytes()) == by && !self.replicas.is_home(room);
        // skips adopted sessions, because they do not know which rooms their clients have left
        for session in sessions.iter().filter(|session| session.stream.adoption().is_none()) {
            self.probe_rooms(session, &DeliveryToken::default(), is_there);
        }
    }

    fn add_unfinished_work(&self, work: &mut UnfinishedWork) {
        work.chat_rooms += self.replicas.unfinished_count() + self.wakes.unfinished_count();
    }
}
