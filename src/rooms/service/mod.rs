//! Chat rooms in a cluster (XEP-0045). Each room is a replicated state ([`jabiru_cluster::replicated`]),
//! whose home node handles the room's stanzas one at a time in the room's queue. The result of each stanza is
//! on a backup node before any occupant receives it. If the home node fails, the backup node therefore has
//! the room with all its occupants. `handler` decides what happens inside a room.

mod absent_members;
mod account_end;
pub mod admin;
mod archive;
pub mod bookmark;
mod clearing;
mod disco;
mod erasure;
mod forwarded_texts;
mod further_rows;
mod group_creation;
mod home_change;
mod hooks;
mod inherited_wakes;
mod occupant_delivery;
mod operator_requests;
mod own_rows;
mod passing;
mod planned_writes;
pub mod readers;
mod registered_nicks;
mod remote_rooms;
mod room_limits;
mod room_rows;
mod routes;
mod separation;
mod subscribers;
mod upkeep;
mod vcard;

#[cfg(test)]
mod wire_format;

use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_accounts::accounts::AccountNonce;
use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_accounts::guests::is_guest;
use jabiru_cluster::core::envelope_token::{EnvelopeObserver, EnvelopeToken};
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::network::ClusterNetwork;
use jabiru_cluster::replicated::{LoadFailed, Replicas};
use jabiru_cluster::services::{Codec, Service};
use jabiru_cluster::status::standstill::as_request;
use jabiru_feature_base::listings::Listings;
use jabiru_router::Router;
use jabiru_router::archive::rooms::{RoomArchiveState, RoomReader, SenderVisibility, Sending};
use jabiru_router::envelope::{EnvelopeCommand, EnvelopeHeader};
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::is_resent;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_session_manager::server_events::EventKind;
use jabiru_session_manager::session::{BoundSession, DISCONNECTED, SessionRef};
use jabiru_store::budget::{Cost, Need, Payer, Purpose};
use jabiru_util::account_queues::AccountQueueFull;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, info};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, PresenceType};
use jabiru_xmpp::namespaces::MUC_SUB;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::actions;
use crate::config::Config;
use crate::handler::{Origin, RoomContext, RoomInput, repeats_end};
use crate::iq::vcard::needs_vcard;
use crate::merge::row_refresh::restore_owner;
use crate::messages::is_to_occupants;
use crate::messages::retraction;
use crate::metrics;
use crate::requests::ROOM_REQUEST;
use crate::rows::fields::ROOMS;
use crate::service::absent_members::{WAKE, Wakes};
use crate::service::occupant_delivery::RoomEffect;
use crate::service::room_limits::limit_error;
use crate::service::routes::{RoomRoutes, RouteGuard};
use crate::service::separation::awaited::{AWAIT, COLLECT, INHERIT};
use crate::service::separation::history_checks::HistoryChecks;
use crate::service::separation::roll_call::{ATTENDANCE, ROLL_CALL, RollCall};
use crate::service::separation::silent_nodes::Separations;
use crate::service::subscribers::Subscribers;
use crate::stanzas::error_by;
use crate::stanzas::pages::PagePlace;
use crate::stanzas::step_stanzas::StepStanzas;
use crate::state::RoomState;
use crate::state::step::{RoomOutput, RoomRowAction, RoomStep};

/// A room's new home node asks another node for its replica of the room.
const REPLICA: Service<String, Bytes> =
    Service::new(40, "replica of a room", Codec::TEXT, Codec::BYTES);

/// Maximum number of times that a stanza is forwarded between nodes to reach the room's home node. The node
/// at which the limit is reached handles the stanza itself. Several hops can be needed because nodes may
/// disagree about the home node while the membership changes. This is an unmeasured default.
const HOPS_MAX: u8 = 6;

/// Pause before this node retries an occupant's leave (unavailable presence) after finding the
/// room's queue full. This is an unmeasured default.
const LEAVE_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The chat room service: the room replicas of this node, and the routes to rooms on other nodes.
#[derive(Debug)]
pub struct MucService {
    this: ServiceRef,
    router: Arc<Router>,
    modules: Arc<Modules>,
    secret: Arc<ClusterSecret>,
    replicas: Replicas<Self>,
    /// The stored public rooms of a domain, while a client reads them in pages.
    public_listings: Listings<(String, PagePlace)>,
    /// For each room with stanzas in transit, the node to which they were sent. Later stanzas go to
    /// the same node even if the room's home node has changed, so that they arrive in order.
    routes: RoomRoutes,
    /// Like `routes`, for stanzas that have come back from a lost node and were sent again.
    resent_routes: RoomRoutes,
    /// The cluster members after their last change, or `None` before the first.
    members: Mutex<Option<Arc<ClusterMembers>>>,
    /// A permit for each archive query that is not answered yet.
    pending_queries: Arc<Semaphore>,
    /// A permit for each archive query that is being read.
    running_queries: Semaphore,
    /// Rate-limits the warning that no more rooms can be created. Its lock is held while rooms are counted.
    rooms_max_warning: Mutex<LogRateLimiter>,
    counted_rooms: Mutex<separation::recount::CountedRooms>,
    separations: Arc<Separations>,
    roll_call: Arc<RollCall>,
    history_checks: Arc<HistoryChecks>,
    subscribers: Arc<Subscribers>,
    wakes: Arc<Wakes>,
    /// The rooms for which a background job (`upkeep`) is queued and has not started.
    planned_upkeep: Mutex<HashSet<(BareJid, upkeep::Leftovers)>>,
}

/// The reference by which the service's parts and tasks reach the service. The parts are created first, and
/// must not use the reference until [`MucService::new`] has set it. The service is never dropped.
#[derive(Debug, Clone, Default)]
struct ServiceRef(Arc<OnceLock<Arc<MucService>>>);

impl Deref for ServiceRef {
    type Target = Arc<MucService>;

    fn deref(&self) -> &Arc<MucService> {
        self.0.get().expect("`MucService::new` sets it before any part runs")
    }
}

/// The state that the sending node keeps until a room's home node has processed a stanza.
#[derive(Debug, Default)]
struct RoomEnvelopeToken {
    token: DeliveryToken,
    _route_guard: RouteGuard,
}

impl EnvelopeObserver for RoomEnvelopeToken {
    fn subject(&self) -> Option<&dyn std::any::Any> {
        Some(&self.token)
    }

    fn on_copied(&self) {
        self.token.note_replicated();
    }

    fn on_processed(self: Arc<Self>) {
        if let Some(inner) = Arc::into_inner(self) {
            inner.token.forwarded();
        }
    }
}

impl MucService {
    /// Updates the metric that counts the rooms for which this node is the home node.
    pub fn update_metrics(&self) {
        let mut rooms = 0_usize;
        self.replicas.for_each(|_| rooms += 1);
        metrics::MUC_ROOMS.set(rooms);
    }

    /// Creates the chat room service, and registers its handlers for requests from other nodes.
    pub fn new(router: &Arc<Router>, secret: Arc<ClusterSecret>) -> Arc<Self> {
        let cluster = &router.modules.cluster;
        let header = EnvelopeHeader::new(EnvelopeCommand::RoomReplica, 1).pack(&Bytes::new());
        let network = ClusterNetwork::new(Arc::clone(cluster), header, REPLICA);
        // version 0.3.0 may have left the addresses of occupants in this file
        let _ = jabiru_host::fs::remove_file(router.modules.data_dir.join("occupants-1"));
        let service_ref = ServiceRef::default();
        let service = Arc::new_cyclic(|this| Self {
            this: service_ref.clone(),
            router: Arc::clone(router),
            modules: Arc::clone(&router.modules),
            secret,
            public_listings: Listings::default(),
            replicas: Replicas::new(Weak::clone(this), network.clone()),
            routes: RoomRoutes::default(),
            resent_routes: RoomRoutes::default(),
            members: Mutex::default(),
            pending_queries: Arc::new(Semaphore::new(archive::WAITING_MAX)),
            running_queries: Semaphore::new(archive::READING_MAX),
            rooms_max_warning: Mutex::default(),
            counted_rooms: Mutex::default(),
            separations: Separations::new(&service_ref),
            roll_call: RollCall::new(&service_ref),
            history_checks: HistoryChecks::new(&service_ref),
            subscribers: Subscribers::new(&service_ref),
            wakes: Wakes::new(&service_ref),
            planned_upkeep: Mutex::default(),
        });
        service_ref.0.get_or_init(|| Arc::clone(&service));
        let Self { separations, roll_call, wakes, .. } = &*service;
        network.serve(&service);
        service.modules.durable.keep_loaded(&service, |service, name| {
            service.replicas.contains(name) || service.serves(name)
        });
        cluster.serve_now(disco::PUBLIC_PAGE, &service, Self::public_page_here);
        cluster.serve_async(ROOM_REQUEST, &service, Self::answer_operator);
        cluster.serve_async(WAKE, wakes, async |wakes, request| wakes.wake_here(request).await);
        cluster.serve_now(AWAIT, separations, Separations::apply_awaited);
        cluster.serve_now(COLLECT, separations, Separations::take_awaited_here);
        cluster.serve_now(INHERIT, separations, Separations::answer_heir);
        cluster.serve_now(ROLL_CALL, roll_call, RollCall::answer_roll_call);
        cluster.serve_now(ATTENDANCE, roll_call, RollCall::answer_attendance);
        cluster.serve_in_queue(
            separation::occupant_lists::CORRECT_LISTS,
            (separations, &router.account_queues),
            |lists| lists.room.as_str(),
            Separations::send_true_lists,
        );
        cluster.serve_now(admin::ROOM_PAGE, &service, Self::rooms_in_memory);
        cluster.serve_now(admin::OCCUPIED_ROOMS, &service, Self::occupied_rooms_here);
        cluster.serve_in_queue(
            registered_nicks::REGISTER_NICK,
            (&service, &router.account_queues),
            |request| request.domain.as_str(),
            Self::register_nick_here,
        );
        cluster.serve_in_queue(
            actions::ROOM_COMMAND,
            (&service, &router.account_queues),
            |command| command.room.as_str(),
            Self::execute_room_command,
        );
        service
    }

    fn serves(&self, domain: &str) -> bool {
        self.modules.muc_domains.contains(domain)
    }

    /// The `[muc]` settings of a room's domain.
    fn config_of(&self, room: &BareJid) -> &Config {
        self.modules.settings(room.domain())
    }

    /// Whether an account administers the server or the room's domain. Such an account has the rights of the
    /// room's owner, and is allowed to recreate a persistent room soon after it was destroyed.
    fn is_admin(&self, room: &BareJid, account: &BareJid) -> bool {
        self.modules.is_administrator_of(account, room.domain())
    }

    pub(super) fn modules(&self) -> &Modules {
        &self.modules
    }

    /// Sends directed presence to a room, and tells the room which session of this node has sent it.
    fn route_session_presence(
        &self,
        session: &BoundSession,
        presence: Stanza,
        token: DeliveryToken,
    ) {
        let session_ref = SessionRef { owner: self.router.me(), number: session.number };
        let context = RouteContext { token, ..RouteContext::default() };
        self.route_to_muc(presence, Some(session_ref), context);
    }

    /// Routes a stanza that is addressed to a room, an occupant or the service itself. If the
    /// stanza is directed presence from a client of this server, `session_ref` identifies that
    /// client's session.
    pub(super) fn route_to_muc(
        &self,
        stanza: Stanza,
        session_ref: Option<SessionRef>,
        context: RouteContext,
    ) {
        let is_repeated = match stanza.kind {
            Kind::Message(_) => context.is_repeated,
            Kind::Iq(IqType::Set) => is_resent(&self.modules.sessions, &stanza),
            _ => false,
        };
        let sending = (stanza.kind == Kind::Message(MessageType::Groupchat) || is_repeated)
            .then(|| Sending { micros: self.modules.offline.next_sent_time(), is_repeated });
        self.route_as_sent(stanza, session_ref, sending, context);
    }

    /// Routes a stanza to its room. `sending` has the time at which the stanza first entered the cluster.
    fn route_as_sent(
        &self,
        stanza: Stanza,
        session_ref: Option<SessionRef>,
        sending: Option<Sending>,
        mut context: RouteContext,
    ) {
        let Some(room) = stanza.to.as_ref().map(Jid::bare) else { return context.token.returned() };
        if room.local().is_none() {
            self.handle_service_stanza(stanza);
            return context.token.delivered();
        }
        let known_id = context.dedup_id.or_else(|| context.token.dedup_id());
        let dedup_id = *context.dedup_id.insert(known_id.unwrap_or_else(DedupId::random));
        let home = self.node_of(&room);
        // a resent stanza goes straight to the current home node, so that it arrives before later stanzas
        let (to, route_guard) = match context.is_repeated && !context.may_be_new {
            true => (home, self.resent_routes.begin(&room, home)),
            false => {
                // follows any resent stanzas that are in transit, so that this stanza cannot overtake them
                let home = self.resent_routes.current(&room, home);
                if context.hops == 0 {
                    self.routes.follow(&room, home)
                } else {
                    let flow = (passing::sender_flow(&stanza), context.hops);
                    self.routes.follow_forwarded(&room, flow, self.router.me(), home)
                }
            }
        };
        let input = RoomInput { stanza, session_ref, dedup_id, sending };
        match to == self.router.me() || context.hops >= HOPS_MAX {
            true => self.queue_in_room(&room, input, context, route_guard),
            false => self.send_to_room_node(to, input, context, route_guard),
        }
    }

    /// The node that handles the stanzas of a room: its home node, or a former one until the room
    /// is handed over.
    fn node_of(&self, room: &BareJid) -> NodeId {
        match self.replicas.is_home(room.as_str()) {
            true => self.router.me(),
            false => self.router.home_node_of(room),
        }
    }

    fn send_to_room_node(
        &self,
        to: NodeId,
        input: RoomInput,
        context: RouteContext,
        route_guard: RouteGuard,
    ) {
        let command = match input.sending {
            Some(Sending { micros, is_repeated }) => {
                EnvelopeCommand::Groupchat { time: micros, is_repeated }
            }
            None => EnvelopeCommand::Room(input.session_ref),
        };
        let header = EnvelopeHeader { command, hops: context.hops + 1, dedup_id: context.dedup_id };
        if matches!(
            input.stanza.kind,
            Kind::Message(MessageType::Groupchat | MessageType::Chat | MessageType::Normal)
        ) && (self.router.archive().is_on()
            || self.modules.sessions.events.listener_for(EventKind::RoomMessage).is_some())
        {
            // the room acknowledges the message when its archive and its webhooks have stored it
            context.token.expect_disk();
        }
        let envelope_token = EnvelopeToken::of(RoomEnvelopeToken {
            token: context.token,
            _route_guard: route_guard,
        });
        let envelope = header.pack(&input.stanza.write());
        self.modules.cluster.deliver_with_token(to, envelope, envelope_token);
    }

    /// Resends a stanza that another node did not accept, this time to the room's current home node.
    pub(super) fn handle_returned_room_stanza(
        &self,
        header: &EnvelopeHeader,
        stanza: Stanza,
        envelope_token: EnvelopeToken,
    ) {
        let (session_ref, time) = match header.command {
            EnvelopeCommand::Room(session_ref) => (session_ref, None),
            EnvelopeCommand::Groupchat { time, .. } => (None, Some(time)),
            _ => return,
        };
        // keeps `_route_guard`, so that later stanzas take no other route until this one is sent again
        let RoomEnvelopeToken { token, _route_guard } =
            envelope_token.into_inner().unwrap_or_default();
        if self.is_answered_presence(&stanza, session_ref, header.dedup_id) {
            return token.delivered();
        }
        let time = time.or_else(|| {
            matches!(stanza.kind, Kind::Message(_) | Kind::Iq(IqType::Set))
                .then(|| self.modules.offline.next_sent_time())
        });
        let sending = time.map(|micros| Sending { micros, is_repeated: true });
        let context = RouteContext {
            hops: header.hops.saturating_sub(1),
            dedup_id: header.dedup_id,
            token,
            is_repeated: true,
            ..RouteContext::default()
        };
        self.route_as_sent(stanza, session_ref, sending, context);
    }

    /// Whether a session of this node already has the room's answer to this presence, so that only the
    /// acknowledgement was lost. Such a presence must not be sent again. At a node without a copy of the
    /// room, it would create a second room, whose answer the session would drop as a duplicate.
    fn is_answered_presence(
        &self,
        stanza: &Stanza,
        sender: Option<SessionRef>,
        dedup_id: Option<DedupId>,
    ) -> bool {
        let own = sender.filter(|sender| sender.owner == self.router.me());
        stanza.kind == Kind::Presence(PresenceType::Available)
            && own
                .and_then(|sender| self.modules.sessions.local(sender.number))
                .is_some_and(|session| session.dedup_window().contains(dedup_id))
    }

    /// Appends a stanza to the room's queue. If the queue is full, the sender gets an error. Only unavailable
    /// presence is retried later instead, because the client would not send it again.
    fn queue_in_room(
        &self,
        room: &BareJid,
        input: RoomInput,
        context: RouteContext,
        route_guard: RouteGuard,
    ) {
        let service = Arc::clone(&self.this);
        let name = room.clone();
        let context = match input.stanza.kind {
            Kind::Message(_) => RouteContext {
                token: context.token.with_queue_duty(self.router.recovery(), &input.stanza),
                ..context
            },
            _ => context,
        };
        let queued = self.router.account_queues.push_ordered(
            room.as_str(),
            passing::order_of(&input.stanza),
            (input, context),
            |(input, context)| {
                as_request(async move {
                    service.handle_in_room(&name, input, context).await;
                    drop(route_guard);
                })
            },
        );
        let Err(AccountQueueFull((input, context))) = queued else { return };
        debug!(%room, "a room's queue is full");
        if input.stanza.kind == Kind::Presence(PresenceType::Unavailable) {
            self.retry_leave(input);
            context.token.forwarded();
        } else {
            let error = StanzaCondition::ResourceConstraint.into();
            self.router.return_to_sender(&input.stanza, context, error);
        }
    }

    /// Sends a leaving occupant's unavailable presence to the room again, after a pause. Used when
    /// the room's queue was full. The occupant's client will not repeat the presence, so the server
    /// must. The number of pending retries is bounded by the number of occupants.
    fn retry_leave(&self, RoomInput { stanza, session_ref, dedup_id, .. }: RoomInput) {
        let service = Arc::clone(&self.this);
        spawn(async move {
            tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
            let context = RouteContext { dedup_id: Some(dedup_id), ..RouteContext::default() };
            service.route_to_muc(stanza, session_ref, context);
        });
    }

    /// Handles a stanza for a room if this node runs the room or has to take it over. Otherwise
    /// forwards the stanza to the room's home node.
    async fn handle_in_room(&self, name: &BareJid, input: RoomInput, context: RouteContext) {
        let keeper = separation::withdrawn::keeper_of(&context.token);
        // a repeated message is harmless, unless it has waited so long that it would get another archive id
        let is_overdue =
            |sent: Sending| sent.is_overdue(self.modules.durable.cluster_time_micros());
        if (input.stanza.kind.is_request() || input.sending.is_some_and(is_overdue))
            && Box::pin(self.is_withdrawn(&input.stanza, keeper)).await
        {
            return context.token.forwarded();
        }
        let home = self.node_of(name);
        if home != self.router.me() && context.hops < HOPS_MAX {
            return self.send_to_room_node(home, input, context, RouteGuard::default());
        }
        if input.stanza.kind == Kind::Message(MessageType::Error)
            && Box::pin(self.subscribers.is_needless_error(name, &input.stanza)).await
        {
            return context.token.delivered();
        }
        let mut opened = self.open_room(name).await;
        let mut must_wait = false;
        let caller = match context.token.duty() {
            Some(Duty::Ack(ack_duty, _)) => ack_duty.from(),
            _ => self.router.me(),
        };
        if opened.is_ok() && self.separations.finds_absence(name, &input.stanza) {
            let caller = self.separations.silent_origin(&input).unwrap_or(caller);
            opened = Box::pin(self.separations.unite(name, caller)).await;
            // the home node might have changed during the wait above, and only it merges the room's copies
            let home = self.router.home_node_of(name);
            // a readmitted sender's later stanzas are handled here, and would overtake a forwarded one
            let is_readmitted = opened.is_ok()
                && self.replicas.is_home(name.as_str())
                && !self.separations.finds_absence(name, &input.stanza);
            if home != self.router.me() && context.hops < HOPS_MAX && !is_readmitted {
                self.send_to_room_node(home, input, context, RouteGuard::default());
                return self.finish_changes(name).await;
            }
            must_wait =
                opened.is_ok() && Box::pin(self.separations.recall_or_wait(name, &input)).await;
        }
        let mut probe = None;
        let reporter = (context.hops <= 1).then_some(caller);
        if self.roll_call.is_doubtful_end(name, &input, reporter) {
            probe = Box::pin(self.roll_call.probe_of_survivor(name, &input, reporter)).await;
        }
        self.separations.follow_adoption(name, probe.as_ref().unwrap_or(&input));
        let mut input = probe.unwrap_or_else(|| self.without_ended_session(input));
        self.identify_message(name, &mut input);
        if let (Some(sending), Some(from)) = (&mut input.sending, &input.stanza.from) {
            *sending = self.router.archive().order_in_room(name, from, *sending);
        }
        let payer = input.stanza.from.as_ref().map(|from| Payer::new(from, Purpose::Rooms));
        let step = match opened {
            // the room cannot readmit the sender yet; presence gets no error, or the client would leave
            Ok(()) if must_wait && matches!(input.stanza.kind, Kind::Presence(_)) => {
                Ok(RoomStep::default())
            }
            Ok(()) if must_wait => Err(separation::silent_nodes::out_of_reach()),
            Ok(()) => {
                Payer::scope(payer.clone(), self.compute_step(name, &input, Origin::User)).await
            }
            Err(LoadFailed) => Err(unavailable()),
        };
        match step {
            Ok(step) => {
                let token = match step.refusal.filter(|error| is_worth_repeating(&input, *error)) {
                    Some(error) => self.router.receipts.refuse_afterwards(context, error),
                    None => context.token,
                };
                let query = step.archive_access.map(|visibility| (input.stanza, visibility));
                Payer::follow_up(payer, self.conclude_step(name, step, token, query)).await;
            }
            Err(error) => {
                if Box::pin(self.is_withdrawn(&input.stanza, keeper)).await {
                    context.token.forwarded();
                } else if let Kind::Message(_) = input.stanza.kind {
                    self.router.receipts.refuse(error_by(&input.stanza, error), context, error);
                } else {
                    self.refuse(&input.stanza, error);
                    context.token.returned();
                }
                self.finish_changes(name).await;
            }
        }
    }

    /// Lets a loaded room handle a stanza. If the stanza changes stored data, this first stores the change,
    /// and then gives the room the stanza a second time (`planned_writes`).
    ///
    /// # Errors
    /// The error for the sender, if rows cannot be read or written. The room is unchanged.
    async fn compute_step(
        &self,
        name: &BareJid,
        input: &RoomInput,
        origin: Origin,
    ) -> Result<RoomStep, StanzaError> {
        if input.stanza.kind == Kind::Message(MessageType::Groupchat)
            && let Some(step) = self.step_for_repetition(name, input).await?
        {
            return Ok(step);
        }
        if separation::recount::needs_numbers(&input.stanza) {
            Box::pin(Payer::scope(None, self.recount(name))).await;
        }
        let is_entering = input.stanza.kind == Kind::Presence(PresenceType::Available);
        let from = input.stanza.from.as_ref().map(Jid::bare);
        let is_admin = from.as_ref().is_some_and(|from| self.is_admin(name, from));
        let mut creation_error = None;
        if is_entering && !self.room_exists_here(name) {
            if self.awaits_store(name) {
                return Err(unavailable());
            }
            creation_error = self.room_creation_error(name, &input.stanza).await;
            let is_closed = self.read_room(name, |state| state.closed.is_some()) == Some(true);
            // An earlier room of this name might still run on a node that is out of reach. So its data is
            // deleted only if the new room will really be created.
            if creation_error.is_none() && (is_admin || !is_closed) {
                // checks the creator's storage quota, because even a temporary room leaves rows when it ends
                if let Some(payer) = Payer::current() {
                    let cost = Cost::new(Need::Optional).with_row(&ROOMS, name.as_str(), (0, 0));
                    Box::pin(self.modules.durable.check_budget(&payer, &cost)).await?;
                }
                let founder = Box::pin(self.choose_founder(name, from.as_ref())).await?;
                Box::pin(self.clear_for_creation(name, founder)).await?;
            }
        }
        // An owner repeats a request that ends the room, and the room is gone here. The request is refused if
        // the room might still run on a node that is out of reach.
        if repeats_end(input)
            && self.read_room(name, |state| !state.exists() && state.closed.is_none()) == Some(true)
            && (self.may_room_exist_elsewhere(name)
                || self.separations.has_silent_nodes(name.as_str()))
        {
            return Err(separation::silent_nodes::out_of_reach());
        }
        let archived_message = match retraction::requested_id(&input.stanza) {
            Some(id) => {
                Box::pin(self.find_retracted_message(name, (&input.stanza, origin), &id)).await?
            }
            None => None,
        };
        let vcard = if needs_vcard(&input.stanza) {
            self.read_vcard(name, self.founder_of(name).await?).await?
        } else {
            None
        };
        let is_nick_taken = match &input.stanza.child {
            Some(child) if *child.ns == *MUC_SUB => {
                Box::pin(self.subscribers.check_subscription(name, &input.stanza)).await?
            }
            _ => is_entering && self.is_nick_of_another(name, &input.stanza).await?,
        };
        let (unwilling, unregistered) = match input.stanza.kind {
            Kind::Message(MessageType::Groupchat) | Kind::Presence(_) => (Vec::new(), Vec::new()),
            _ => {
                Box::pin(self.subscribers.unfit_subscribers(name, &input.stanza, origin, is_admin))
                    .await?
            }
        };
        let nonce = self.nonce_of_newcomer(name, &input.stanza).await?;
        let secret = self.occupant_id_key();
        let query = OnceLock::new();
        let context = RoomContext {
            config: self.config_of(name),
            secret: &secret,
            nonce,
            now: SystemTime::now(),
            creation_error,
            is_admin,
            is_local: input.stanza.from.iter().all(|from| self.modules.serves(from.domain())),
            is_nick_taken,
            is_nick_abandoned: is_entering && self.is_nick_abandoned(name, &input.stanza),
            unwilling: &unwilling,
            unregistered: &unregistered,
            archive: RoomArchiveState::Unavailable,
            stored_archive_choice: None,
            archived_message: archived_message.as_ref(),
            vcard: vcard.as_ref(),
            query: &query,
        };
        let mut step = self.compute_room_step(name, input, context, (origin, false)).await?;
        if let Some(vcard) = &step.vcard_change {
            step = Box::pin(self.change_vcard(name, input, vcard)).await?;
        } else if step.has_planned_writes() {
            step = Box::pin(self.store_and_repeat(name, (input, origin), context, step)).await?;
        }
        if is_to_occupants(&input.stanza) && !step.is_replicated() && step.private_message.is_none()
        {
            // The room has refused the message. The refusal needs a new id: the sender's session might have
            // got the message's echo from a lost node, and would drop the refusal as a duplicate.
            step.dedup_id = Some(DedupId::random());
        }
        Ok(step)
    }

    /// Commits a step, and deletes the room's data if the step ends the room. Returns `false` if the room's
    /// row could not be written.
    async fn conclude_step(
        &self,
        name: &BareJid,
        step: RoomStep,
        token: DeliveryToken,
        archive_query: Option<(Stanza, SenderVisibility)>,
    ) -> bool {
        let has_ended = step.has_room_ended && step.is_replicated();
        let reader = if has_ended { self.running_reader(name) } else { RoomReader::ANY };
        let is_closed = |output: &RoomOutput| matches!(output, RoomOutput::Closed { .. });
        let is_destroyed = step.closed.is_some() || step.outputs.iter().any(is_closed);
        let is_stored = self.commit_step(name, step, token, archive_query).await;
        let erasure =
            if is_destroyed { Some(Box::pin(self.erasure_of_room(name)).await) } else { None };
        // Deletes the data of an ended room. But if the room had occupants on a node that is now silent, it
        // might still exist there. Its archive then stays until it expires, or a new room takes the name.
        if has_ended && self.awaits_store(name) {
            // postpones the deletion: a change that waits for the store might make the room persistent
            self.plan_clearing(name, reader);
        } else if has_ended && !self.separations.awaits_silent_node(name) {
            Box::pin(self.clear_room_data(name, reader)).await;
        }
        if let Some(erasure) = erasure {
            Box::pin(self.router.erasures.raise_or_warn(erasure)).await;
        }
        is_stored
    }

    /// Answers a stanza with an error of the room or of the service.
    fn refuse(&self, stanza: &Stanza, error: StanzaError) {
        if let Some(answer) = error_by(stanza, error) {
            self.router.route_with(answer, RouteContext::default());
        }
    }

    /// Makes this node run a room, with all changes that other nodes have made to its rows. Must
    /// run in the room's queue.
    async fn open_room(&self, name: &BareJid) -> Result<(), LoadFailed> {
        // rereads no rows while a change waits for the store: they might show the unconfirmed change
        if self.awaits_store(name) {
            return Ok(());
        }
        // repeats, because applying the rows can unload the room: the other side of a network split might
        // have closed the room, or removed its last occupant
        for round in 0..3 {
            if !self.replicas.is_home(name.as_str()) {
                self.router.wait_for_lost_node_changes().await;
                // If this node has no copy, `become_home` asks all nodes for theirs. `united_at` records
                // that, so that `unite`, which merges a room's copies, does not ask again.
                let arrival = (!self.replicas.contains(name.as_str()))
                    .then(|| self.separations.latest_arrival());
                self.replicas.become_home(name.as_str()).await?;
                let has_silent_nodes = self.separations.has_silent_nodes(name.as_str());
                self.replicas.update(name.as_str(), |home| {
                    home.local.united_at = arrival.unwrap_or(0);
                    let state = &mut home.state;
                    state.home.is_stand_in =
                        has_silent_nodes && (state.steps == 0 || state.home.is_stand_in);
                });
                if self.read_room(name, |state| state.home.unread_before > 0) == Some(true) {
                    self.history_checks.check_history_again(name);
                }
            }
            self.apply_stored_row(name).await;
            self.keep_private_messages(name).await;
            self.follow_merged_archive(name).await;
            let repair = |state: &mut RoomState| match state.home.rows.write_count {
                Some(_) if round > 0 => Ok(None),
                Some(_) => Ok(restore_owner(state, DedupId::random())),
                None => Err(LoadFailed),
            };
            if let Some(step) = self.update_room(name, repair).transpose()?.flatten() {
                info!(room = %name, "a network split has left a room without an owner: one is back");
                self.carry_out_step(name, step).await;
            }
            if self.replicas.is_home(name.as_str()) {
                break;
            }
        }
        Ok(())
    }

    /// Commits a step that no stanza has caused, so that there is no delivery token.
    async fn carry_out_step(&self, name: &BareJid, step: RoomStep) {
        self.commit_step(name, step, DeliveryToken::default(), None).await;
    }

    /// Changes a running room by `update`, and carries out the step that `update` returns, if any.
    async fn update_and_carry_out(
        &self,
        name: &BareJid,
        update: impl FnOnce(&mut RoomState) -> Option<RoomStep>,
    ) {
        if let Some(step) = self.update_room(name, update).flatten() {
            self.carry_out_step(name, step).await;
        }
    }

    /// Stores the changes of `step`, which is the room's latest step, and sends the step to the backup node.
    /// Its stanzas are sent when the backup node has it. Returns `false` if the room's row could not be
    /// written. If a request has caused the step, the row was stored before (`planned_writes`).
    async fn commit_step(
        &self,
        name: &BareJid,
        step: RoomStep,
        token: DeliveryToken,
        archive_query: Option<(Stanza, SenderVisibility)>,
    ) -> bool {
        let is_stored = self.store_room_row(name, &step).await;
        self.separations.note_changed_occupants(name, &step);
        let latest = |state: &mut RoomState| {
            if step.is_replicated() {
                self.record_use(state);
            }
            if !state.exists() {
                state.home.creator = None;
            }
            let is_written = step.row_action == RoomRowAction::Write;
            if state.sizes().departed > 0 || is_written && self.has_surplus_members(state) {
                self.plan_upkeep(name);
            } else if !state.home.withheld_presence.is_empty() {
                self.plan_withheld_presence(name);
            }
            let stanzas = StepStanzas::of_latest(state, &step);
            (RoomEffect::new(state, &step, stanzas), is_unused(state))
        };
        let Some((mut effect, is_unused)) = self.update_room(name, latest) else {
            token.returned();
            return is_stored;
        };
        self.separations.note_step(name, &step, is_unused && step.is_replicated());
        effect.token = token;
        effect.archive_query = archive_query;
        let delivered = self.track_step(name, &step, &mut effect);
        let bytes = effect.stanzas.bytes;
        let step = self.update_room(name, |state| state.step_for_backup(step)).flatten();
        self.replicas.commit(name.as_str(), step, effect, bytes).await;
        self.wait_for_disks(name, delivered).await;
        if is_unused {
            self.replicas.unload(name.as_str()).await;
        }
        is_stored
    }

    /// Waits until the occupants were sent all changes of a room, and unloads it if it is unused.
    async fn finish_changes(&self, name: &BareJid) {
        match self.read_room(name, is_unused) {
            Some(true) => self.replicas.unload(name.as_str()).await,
            _ => self.replicas.drain(name.as_str()).await,
        }
    }

    /// Returns the error to send if the sender of `stanza` may not create the room `name`, or
    /// `None` if creation is allowed.
    async fn room_creation_error(&self, name: &BareJid, stanza: &Stanza) -> Option<StanzaError> {
        let from = stanza.from.as_ref()?;
        let (config, account) = (self.config_of(name), from.bare());
        let is_local = self.modules.serves(from.domain()) && self.config_of(&account).enabled;
        let owner = self.modules.owner_of(name.domain());
        let is_allowed =
            config.allows_creation(&account, is_local, owner) || self.is_admin(name, &account);
        if !is_allowed || is_guest(from.as_str()) {
            return Some(StanzaCondition::NotAllowed.into());
        }
        if self.may_room_exist_elsewhere(name) {
            return Some(limit_error(
                "the room cannot be created now: a cluster node does not answer; try again in a minute",
            ));
        }
        Box::pin(self.count_for(name, &account)).await.err()
    }

    fn occupant_id_key(&self) -> Vec<u8> {
        crate::parts::occupant_id::occupant_id_key(&self.secret)
    }

    /// Returns the nonce of the sender's account, from which the room computes an occupant id. Returns `None`
    /// if the account is not local, or if the room needs no new occupant id for this stanza.
    async fn nonce_of_newcomer(
        &self,
        name: &BareJid,
        stanza: &Stanza,
    ) -> Result<Option<AccountNonce>, StanzaError> {
        let Some(from) = &stanza.from else { return Ok(None) };
        let may_need_id = match stanza.kind {
            // even an occupant's presence might need an id: a new session might replace its session
            Kind::Presence(PresenceType::Available) => true,
            Kind::Message(MessageType::Groupchat) => {
                self.read_room(name, |state| state.occupant_by_jid(from).is_none()) == Some(true)
            }
            // a subscriber moderates without entering
            Kind::Iq(_) => retraction::requested_id(stanza).is_some(),
            _ => false,
        };
        if !may_need_id || !self.modules.serves(from.domain()) || is_guest(from.as_str()) {
            return Ok(None);
        }
        let account = from.bare();
        self.modules.durable.load_or_fail(account.as_str()).await?;
        let nonce = self.modules.accounts.nonce(&account)?;
        if nonce.is_some() || self.modules.accounts.exists(&account)? {
            return Ok(nonce);
        }
        // a new account may not have reached this node's disk yet
        self.modules.durable.flush().await;
        Ok(self.modules.accounts.nonce(&account)?)
    }

    /// Whether a presence asks for the nickname of a guest that has lost its connection.
    fn is_nick_abandoned(&self, name: &BareJid, presence: &Stanza) -> bool {
        let nick = presence.to.as_ref().and_then(Jid::resource);
        let Some((from, nick)) = presence.from.as_ref().zip(nick) else { return false };
        let guest = |state: &RoomState| Some(state.rival_guest(from, nick)?.account.clone());
        let Some(guest) = self.read_room(name, guest).flatten() else { return false };
        let sessions = self.modules.sessions.of(guest.as_str());
        // A guest with no row in the session table keeps the nickname. Such a guest is on another server, is
        // moving between nodes, or is about to leave.
        !sessions.is_empty() && sessions.iter().all(|entry| entry.row.flags & DISCONNECTED != 0)
    }

    /// Runs `job` in the room's queue, and waits for its result. Returns `None` if the queue is full.
    async fn run_in_queue<T: Send + 'static>(
        &self,
        name: &BareJid,
        job: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (answer, answered) = oneshot::channel();
        let job = async move { drop(answer.send(job.await)) };
        self.router.account_queues.push(name.as_str(), job).ok()?;
        answered.await.ok()
    }

    /// Reads the state of a room. Returns `None` if this node does not run the room.
    fn read_room<T>(&self, name: &BareJid, read: impl FnOnce(&RoomState) -> T) -> Option<T> {
        self.replicas.read(name.as_str(), |home| read(&home.state))
    }

    /// Changes the state of a room. Returns `None` if this node does not run the room.
    fn update_room<T>(
        &self,
        name: &BareJid,
        update: impl FnOnce(&mut RoomState) -> T,
    ) -> Option<T> {
        self.replicas.update(name.as_str(), |home| update(&mut home.state))
    }

    /// Whether another node may have the room too. A new home node asks all nodes for their replicas; this is
    /// `true` if one of them has not answered.
    fn may_room_exist_elsewhere(&self, name: &BareJid) -> bool {
        self.replicas.read(name.as_str(), |home| home.may_exist_elsewhere) == Some(true)
    }

    /// A reader for all archived messages of a running room, including those from when it was private.
    fn running_reader(&self, name: &BareJid) -> RoomReader {
        let reader = self.read_room(name, RoomState::archive_reader).unwrap_or_default();
        RoomReader { is_open: false, ..reader }
    }

    fn room_exists_here(&self, name: &BareJid) -> bool {
        self.read_room(name, RoomState::exists) == Some(true)
    }
}

/// The error for a stanza whose room cannot be loaded.
fn unavailable() -> StanzaError {
    StanzaError::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
}

/// Whether a room need not be in memory: it does not exist, or all of it is on disk.
fn is_unused(state: &RoomState) -> bool {
    (!state.exists() || state.is_idle()) && !state.home.awaits_store
}

/// Whether the room has refused a message that it may accept later, or after its sender has entered again.
fn is_worth_repeating(input: &RoomInput, error: StanzaError) -> bool {
    is_to_occupants(&input.stanza)
        && (error.kind == ErrorType::Wait || error.condition == StanzaCondition::NotAcceptable)
}
