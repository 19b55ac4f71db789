//! Routing of stanzas: decides by the recipient's domain and account what happens to each.
//!
//! The node on which a stanza enters the cluster sends it to the nodes of the recipient's sessions. If no
//! session can take the stanza, the home node of the recipient's account stores it or answers it. The home
//! node makes all changes of an account. Stanzas for other domains go to a [`DomainService`].

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

mod absence_report;
pub mod account_end;
pub mod accounts;
pub mod adoption;
pub mod archive;
pub mod authority;
pub mod catch_up;
pub mod client_stanzas;
pub mod cluster_backpressure;
pub mod cluster_lag;
pub mod dispatch;
pub mod domain_flow_control;
pub mod domain_service;
pub mod domains;
mod embedded_requests;
pub mod envelope;
pub mod envelope_flow;
pub mod erasure;
pub mod extension;
pub mod extension_hooks;
pub mod external_stanzas;
pub mod filtering;
pub mod im;
pub mod inbound_envelopes;
pub mod intake;
pub mod local_router;
pub mod node_changes;
pub mod offline;
pub mod operator_stanzas;
pub mod ordered_routing;
pub mod outbound_iq;
mod owner_loading;
mod pair_order;
pub mod presence;
pub mod preview;
pub mod receipts;
pub mod request_identity;
pub mod resumption;
pub mod room_events;
mod route_choices;
pub mod route_context;
mod session_commands;
pub mod settled_call;
pub mod storage_config;
pub mod submissions;
pub mod unread_rows;

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::node::NodeId;
use jabiru_session_manager::congestion::Congestion;
use jabiru_session_manager::delivery::{self, DeliveryCandidate, DeliveryPlan};
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::recovery::RecoverySender;
use jabiru_session_manager::session::{DISCONNECTED, SessionRef};
use jabiru_session_manager::sessions::SessionEntries;
use jabiru_store::engine::StoreError;
use jabiru_util::account_queues::AccountQueues;
use jabiru_util::trace;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use smallvec::SmallVec;

use crate::accounts::commands::AccountCommands;
use crate::accounts::removal::AccountRemoval;
use crate::adoption::Adoption;
use crate::archive::MessageArchive;
use crate::catch_up::CatchUp;
use crate::domain_service::{DomainService, PrivilegedHooks};
use crate::envelope::SessionRefs;
use crate::erasure::Erasures;
use crate::extension::reach::{HookVerdict, Way, empty_subject_for};
use crate::extension::{CopySide, Modules, RouterHandle};
use crate::extension_hooks::ExtensionHooks;
use crate::filtering::Filtering;
use crate::intake::Intake;
use crate::local_router::LocalRouter;
use crate::node_changes::NodeChanges;
use crate::offline::{OfflineMessages, needs_mailbox};
use crate::operator_stanzas::OperatorStanzas;
use crate::ordered_routing::OrderedRouting;
use crate::outbound_iq::OutboundIqs;
use crate::owner_loading::OwnerLoading;
use crate::presence::Presence;
use crate::receipts::Receipts;
use crate::resumption::Resumption;
use crate::route_choices::RouteChoice;
use crate::route_context::RouteContext;

/// Routes stanzas to sessions, other nodes and domain services. The rules for choosing an account's
/// sessions are in `session_manager/delivery`. The router applies these rules, and carries out what
/// extensions ask for.
pub struct Router {
    this: RouterRef,
    /// The parts of the node that the router uses.
    pub modules: Arc<Modules>,
    /// Answers requests to the server and to its accounts.
    pub local_router: LocalRouter,
    /// Chat rooms, components and other servers: see [`Self::attach_services`].
    services: OnceLock<Vec<Arc<dyn DomainService>>>,
    config: im::config::Config,
    /// Runs the jobs of each account one after the other.
    pub account_queues: Arc<AccountQueues>,
    /// Gives sessions what they have missed while nodes were apart.
    pub catch_up: Arc<CatchUp>,
    /// Delivers the presence of this node's sessions, and fetches that of their contacts.
    pub presence: Arc<Presence>,
    /// Brings messages into the offline store, and from there to sessions.
    pub offline: Arc<OfflineMessages>,
    /// Passes the stanzas of sessions on to the sessions that resume them.
    pub resumption: Arc<Resumption>,
    /// Continues the resumable sessions of lost nodes from their copies.
    pub adoption: Arc<Adoption>,
    /// Removes accounts, and the data that refers to them.
    pub removal: Arc<AccountRemoval>,
    /// Reports deleted texts to all parts of the server that keep copies.
    pub erasures: Arc<Erasures>,
    commands: Arc<AccountCommands>,
    loading: Arc<OwnerLoading>,
    /// Sends IQ requests of this server, and waits for their answers.
    pub outbound_iqs: Arc<OutboundIqs>,
    /// Sends the stanzas that operators submit, and reports refusals back to their commands.
    pub operator_stanzas: Arc<OperatorStanzas>,
    /// Holds back the acknowledgement to a message's sender while the message is not stored.
    pub receipts: Arc<Receipts>,
    /// Keeps the order of the stanzas that enter the cluster at this node.
    pub order: Arc<OrderedRouting>,
    /// Lets messages wait for the decision of the filter.
    pub filtering: Arc<Filtering>,
    /// Lets clients wait while this node is overloaded.
    pub intake: Arc<Intake>,
    /// Reacts when nodes join or are lost, and when their rows in the ephemeral tables change.
    pub node_changes: Arc<NodeChanges>,
    /// Reports events to the extensions.
    pub hooks: Arc<ExtensionHooks>,
}

/// A reference from a part of the router back to the router. The parts are created first, so they must not
/// use it until [`Router::new`] has returned. The router is never dropped.
#[derive(Debug, Clone)]
struct RouterRef(Arc<OnceLock<Arc<Router>>>);

impl Deref for RouterRef {
    type Target = Arc<Router>;

    fn deref(&self) -> &Arc<Router> {
        self.0.get().expect("`Router::new` sets it before any part runs")
    }
}

/// What [`Router::plan`] has decided for a stanza. While the plan exists, no handover of a session can end,
/// because the plan may have chosen that session.
pub struct RoutePlan<'a> {
    /// `None` if the account does not exist.
    plan: Result<Option<DeliveryPlan>, StoreError>,
    entries: SessionEntries,
    /// Whether the stanza is a message that must also go to the mailbox, because no device is connected.
    is_for_sleepers: bool,
    _choice: RouteChoice<'a>,
}

impl RoutePlan<'_> {
    /// Whether the stanza goes to sessions or to the mailbox, instead of being answered or dropped.
    pub fn is_accepted(&self) -> bool {
        matches!(self.plan, Ok(Some(DeliveryPlan::Sessions(_) | DeliveryPlan::HomeNode)))
    }
}

/// Unfinished work of this node. If all fields are 0, the node may stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnfinishedWork {
    /// Total number of accounts with queued jobs or waiting stanzas, pairs of addresses with waiting stanzas,
    /// messages that wait to be archived, and tasks that wait to correct outdated presence.
    pub accounts: usize,
    /// Messages from the offline store that are being delivered to sessions, or that were delivered
    /// and are not yet removed from the store.
    pub offline_deliveries: usize,
    /// Envelopes to other nodes that are not acknowledged yet, plus the sessions that are still forwarding
    /// stanzas to their successors.
    pub unacknowledged_envelopes: usize,
    /// Connections to other servers whose queues still contain stanzas.
    pub links: usize,
    /// Number of chat rooms that this node must still hand over to their new home nodes.
    pub chat_rooms: usize,
}

// not derived, because the router's parts refer back to it, so printing them would never end
impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("node", &self.me()).finish_non_exhaustive()
    }
}

impl Router {
    /// Creates the router from the modules that it calls, and registers its services.
    pub fn new(
        modules: Arc<Modules>,
        local_router: LocalRouter,
        config: im::config::Config,
    ) -> Arc<Self> {
        let this = RouterRef(Arc::default());
        let router = Arc::new(Self {
            presence: Presence::new(&this, &modules),
            offline: OfflineMessages::new(&this, &modules),
            resumption: Resumption::new(&this, &modules),
            adoption: Adoption::new(&this, &modules),
            catch_up: CatchUp::new(&this, &modules),
            removal: AccountRemoval::new(&this, &modules),
            erasures: Erasures::new(&this),
            commands: AccountCommands::new(&this, &modules),
            loading: OwnerLoading::new(&this, &modules),
            outbound_iqs: OutboundIqs::new(&this),
            operator_stanzas: OperatorStanzas::new(&this),
            receipts: Receipts::new(&this, &modules),
            order: OrderedRouting::new(&this),
            filtering: Filtering::new(&this),
            intake: Intake::new(&modules.cluster),
            node_changes: NodeChanges::new(&this, &modules),
            hooks: ExtensionHooks::new(&this, &modules),
            this: this.clone(),
            modules,
            local_router,
            services: OnceLock::new(),
            config,
            account_queues: Arc::default(),
        });
        this.0.get_or_init(|| Arc::clone(&router));
        router.serve_session_commands();
        router.commands.serve();
        router.erasures.serve();
        router.offline.serve();
        router.resumption.serve();
        router.adoption.serve();
        router.operator_stanzas.serve();
        router.presence.serve();
        router.receipts.serve();
        router.catch_up.serve();
        router
    }

    /// Sets the services that handle stanzas for domains in which this server hosts no accounts. A
    /// stanza is offered to the services in the given order. The router and the services hold
    /// references to each other, so neither is dropped before the process ends.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn attach_services(&self, services: Vec<Arc<dyn DomainService>>) {
        assert!(self.services.set(services).is_ok(), "the router has its services already");
    }

    fn services(&self) -> impl Iterator<Item = &dyn DomainService> {
        self.services.get().into_iter().flatten().map(|service| &**service)
    }

    fn privileged_hooks(&self) -> impl Iterator<Item = &dyn PrivilegedHooks> {
        self.services().filter_map(DomainService::privileged_hooks)
    }

    /// This router as extensions see it.
    pub fn handle(&self) -> Arc<dyn RouterHandle> {
        self.shared()
    }

    /// Another reference to this router, for a task.
    pub fn shared(&self) -> Arc<Self> {
        Arc::clone(&self.this)
    }

    /// Waits until the last changes of a lost node are on this node's disk. Must be called before
    /// this node acts as home node in place of the lost node.
    pub async fn wait_for_lost_node_changes(&self) {
        self.flush_after_loss().await;
        self.modules.durable.wait_for_rows_of_lost_nodes().await;
    }

    /// Waits until those changes of a lost node that have already reached this node are on its disk. Unlike
    /// [`Self::wait_for_lost_node_changes`], it asks no other node, so a silent node cannot delay the caller.
    pub async fn flush_after_loss(&self) {
        self.node_changes.wait_for_lost_node().await;
    }

    /// Routes a stanza whose `from` has been verified.
    pub fn route(&self, stanza: Stanza) {
        self.route_with(stanza, RouteContext { is_first: true, ..RouteContext::default() });
    }

    /// The message archives.
    pub fn archive(&self) -> &Arc<dyn MessageArchive> {
        self.local_router.archive()
    }

    /// Whether an extension answers at this address, such as `upload.example.org`.
    pub fn serves_subdomain(&self, address: &Jid) -> bool {
        self.local_router.serves_subdomain(address)
    }

    /// The congestion control, which slows down senders while the queues of their recipients are full.
    pub fn congestion(&self) -> &Congestion {
        &self.modules.sessions.congestion
    }

    /// The channel for messages whose handling was aborted, for example by a panic. The router
    /// routes these messages again.
    pub fn recovery(&self) -> &RecoverySender {
        self.modules.offline.recovery()
    }

    /// The work that only this node can finish.
    pub fn unfinished_work(&self) -> UnfinishedWork {
        let mut work = UnfinishedWork {
            accounts: self.account_queues.count()
                + self.order.waiting_count()
                + self.modules.sessions.events.waiting_count()
                + self.loading.count()
                + self.filtering.waiting_count()
                + self.presence.correction_count()
                + self.offline.postponed_count()
                + self.archive().waiting_count(),
            offline_deliveries: self.modules.offline.delivering_count(),
            unacknowledged_envelopes: self.modules.cluster.undelivered()
                + self.resumption.unfinished_count(),
            ..UnfinishedWork::default()
        };
        self.services().for_each(|service| service.add_unfinished_work(&mut work));
        work
    }

    /// Routes a stanza that has entered the cluster on this node, or that must be routed again.
    pub fn route_with(&self, mut stanza: Stanza, context: RouteContext) {
        // a stanza without `to` is for the sender's own account (RFC 6120 §10.3)
        if stanza.to.is_none() {
            stanza.to = stanza.from.as_ref().map(|from| from.bare().into());
        }
        let Some(to) = stanza.to.clone() else { return context.token.returned() };
        trace!(kind = stanza.kind.name(), %to, "stanza routed");
        if !self.modules.serves(to.domain()) {
            if !context.is_first {
                return self.route_to_other_domain(stanza, context);
            }
            let pair = self.order.pair_of(&stanza);
            return self.order.send_after_subscriptions(
                pair,
                stanza,
                context,
                Self::route_to_other_domain,
            );
        }
        self.presence.note_routed(&stanza, &to);
        match to.local() {
            None => {
                self.handle_host_stanza(stanza, context.dedup_id);
                context.token.delivered();
            }
            Some(_) if self.needs_account_lookup(&to) => {
                self.route_after_account_lookup(stanza, to, context)
            }
            Some(_) => self.deliver_to_account(stanza, &to, context),
        }
    }

    /// Routes a stanza for a domain in which this server hosts no accounts. The stanza goes to the
    /// first service that serves the domain. If there is none and the domain is the subdomain of an
    /// extension, the stanza goes to that extension.
    fn route_to_other_domain(&self, stanza: Stanza, mut context: RouteContext) {
        // the service keeps its stanzas in order itself, so later stanzas need not wait for this one
        context.transit = Transit::default();
        let unrouted = self.services().try_fold((stanza, context), |(stanza, context), service| {
            service.route(stanza, context)
        });
        let Some((stanza, context)) = unrouted else { return };
        if stanza.to.as_ref().is_some_and(|to| self.serves_subdomain(to)) {
            self.handle_host_stanza(stanza, context.dedup_id);
            return context.token.delivered();
        }
        self.return_to_sender(&stanza, context, StanzaCondition::RemoteServerNotFound.into());
    }

    fn deliver_to_account(&self, stanza: Stanza, to: &Jid, context: RouteContext) {
        if context.is_first {
            self.order.send_to_account_in_order(stanza, to, context, Self::filter_and_deliver);
        } else {
            self.filter_and_deliver(stanza, context);
        }
    }

    fn filter_and_deliver(&self, stanza: Stanza, context: RouteContext) {
        if let Some(account) = self.loading.awaited(stanza.to.as_ref()) {
            return self.loading.wait(account, (stanza, context), Self::filter_and_deliver);
        }
        let Some(to) = &stanza.to.clone() else { return context.token.returned() };
        match self.modules.may_reach(Way::ToAccount(&stanza)) {
            HookVerdict::Pass => {}
            HookVerdict::Reject(error) => return self.return_to_sender(&stanza, context, error),
            HookVerdict::Ignore => {
                return match empty_subject_for(&stanza) {
                    Some(subject) => self.filter_and_deliver(subject, context),
                    None => context.token.returned(),
                };
            }
        }
        if context.tried.is_empty() && matches!(stanza.kind, Kind::Presence(_)) {
            self.privileged_hooks().for_each(|hooks| hooks.presence_received(to, &stanza));
            self.hooks.report_remote_stanza(&stanza);
        } else if context.is_first && stanza.kind == Kind::Message(MessageType::Error) {
            self.hooks.report_remote_stanza(&stanza);
        }
        if context.is_first {
            if let Some(archive) = self.archive_routing() {
                return archive.route_via_archive(self, stanza, to, context);
            }
            self.erasures.note_unarchived(&stanza, Some(to));
        }
        self.plan_and_deliver(stanza, to, context);
    }

    /// Decides what happens to a stanza for an account (RFC 6121 §8.5), and does it. The stanza is
    /// delivered to sessions, sent to the recipient's home node, answered by the server, returned
    /// with an error, or dropped.
    pub fn plan_and_deliver(&self, stanza: Stanza, to: &Jid, context: RouteContext) {
        self.deliver_by_plan(self.plan(&stanza, to, &context), stanza, to, context);
    }

    /// The first half of [`Self::plan_and_deliver`], for a caller that adds an archive id before delivery.
    pub fn plan(&self, stanza: &Stanza, to: &Jid, context: &RouteContext) -> RoutePlan<'_> {
        let choice = self.resumption.choices.begin();
        let mut entries = self.modules.sessions.candidates(to.bare_str());
        if !context.tried.is_empty() {
            entries.retain(|entry| !context.tried.contains(&session_ref(entry)));
        }
        let exists = if entries.is_empty() { self.account_exists(to) } else { Ok(true) };
        let choose = || {
            let candidates: SmallVec<[_; 4]> = entries.iter().map(delivery_candidate).collect();
            match delivery::plan(stanza.kind, to.resource(), &candidates) {
                DeliveryPlan::Sessions(chosen)
                    if context.has_missed_session
                        && self.offline.would_pass_stored(stanza, &chosen, &entries) =>
                {
                    DeliveryPlan::HomeNode
                }
                plan => plan,
            }
        };
        let plan = exists.map(|exists| exists.then(choose));
        let is_for_sleepers = matches!(stanza.kind, Kind::Message(_))
            && matches!(&plan, Ok(Some(DeliveryPlan::Sessions(chosen))) if needs_mailbox(stanza, chosen, &entries));
        RoutePlan { plan, entries, is_for_sleepers, _choice: choice }
    }

    /// The second half of [`Self::plan_and_deliver`].
    pub fn deliver_by_plan(
        &self,
        RoutePlan { plan, entries, is_for_sleepers, _choice }: RoutePlan<'_>,
        mut stanza: Stanza,
        to: &Jid,
        context: RouteContext,
    ) {
        let plan = match plan {
            Ok(Some(plan)) => plan,
            Ok(None) => {
                self.handle_missing_account(&stanza);
                return context.token.returned();
            }
            // presence needs no error: the account has no session, so it would have been dropped anyway
            Err(_) if matches!(stanza.kind, Kind::Presence(_)) => return context.token.returned(),
            Err(error) => return self.return_to_sender(&stanza, context, error.into()),
        };
        let is_message = matches!(stanza.kind, Kind::Message(_));
        match plan {
            DeliveryPlan::Sessions(indexes) => {
                let mut session_refs: SessionRefs = indexes
                    .iter()
                    .filter_map(|index| entries.get(*index))
                    .map(session_ref)
                    .collect();
                let mut copies = Vec::new();
                // Carbons are made when a message is first routed. The server's own errors need them too, but
                // do not have `is_first` set.
                let is_new_error =
                    stanza.kind == Kind::Message(MessageType::Error) && context.tried.is_empty();
                if context.is_first && is_message || is_new_error {
                    copies = self
                        .local_router
                        .copies_for_sessions(&stanza, CopySide::Received(&entries, &session_refs));
                    self.local_router.clean_for_delivery(&mut stanza);
                    session_refs.retain(|chosen| !context.later_sessions.contains(chosen));
                    dispatch::drop_copies_for(&context.later_sessions, &mut copies);
                }
                if is_for_sleepers {
                    return self.offline.queue_and_store(stanza, session_refs, copies, context);
                }
                self.deliver_with_copies(&stanza, session_refs, copies, context);
            }
            DeliveryPlan::HomeNode => self.send_to_home_node(stanza, context),
            DeliveryPlan::Account => self.answer_for_account(stanza, &to.bare(), context),
            DeliveryPlan::Bounce(_)
                if self.services().any(|one| one.take_undeliverable(&stanza)) =>
            {
                context.token.delivered();
            }
            DeliveryPlan::Bounce(error) => self.return_to_sender(&stanza, context, error),
            DeliveryPlan::Ignore => {
                trace!(%to, "stanza dropped, as RFC 6121 requires");
                if matches!(stanza.kind, Kind::Iq(_)) && !self.outbound_iqs.handle_answer(&stanza) {
                    self.hooks.report_remote_stanza(&stanza);
                }
                context.token.returned();
            }
        }
    }

    /// Handles a stanza for an account that does not exist (RFC 6121 §8.5.1). Presence is not
    /// answered, because that would reveal which accounts exist.
    fn handle_missing_account(&self, stanza: &Stanza) {
        if let Kind::Presence(_) = stanza.kind {
            return;
        }
        match accounts::missing_account::answer_of_missing_account(stanza) {
            Ok(payload) => {
                if let Some(result) = stanza.result(payload) {
                    self.route_with(result, RouteContext::default());
                }
            }
            Err(error) => self.bounce(stanza, error),
        }
    }

    /// Returns a stanza to its sender with an error, unless stanzas of its kind get no errors.
    pub fn bounce(&self, stanza: &Stanza, error: StanzaError) {
        // a client must learn that its change of a subscription was not stored
        let is_unstored = stanza.kind.is_subscription()
            && matches!(
                error.condition,
                StanzaCondition::InternalServerError | StanzaCondition::ResourceConstraint
            );
        if self.is_from_server_itself(stanza) && !is_unstored {
            return trace!(
                kind = stanza.kind.name(),
                "no error returned: the server itself had sent this stanza"
            );
        }
        if let Some(answer) = stanza.error(error) {
            self.route_with(answer, RouteContext::default());
        }
    }

    /// Whether a stanza counts as generated by the server, as a presence probe does. This is true
    /// for presence from the bare JID of a local account, unless its type is `subscribe`.
    ///
    /// No client waits for an answer to such presence, so no error is sent back if delivery fails.
    fn is_from_server_itself(&self, stanza: &Stanza) -> bool {
        let is_of_account =
            |from: &Jid| from.resource().is_none() && self.modules.serves(from.domain());
        matches!(stanza.kind, Kind::Presence(kind) if kind != PresenceType::Subscribe)
            && stanza.from.as_ref().is_some_and(is_of_account)
    }

    /// Whether the account of `jid` exists.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn account_exists(&self, jid: &Jid) -> Result<bool, StoreError> {
        let (accounts, account) = (&self.modules.accounts, jid.bare());
        Ok(accounts.exists(&account)? || accounts.check_not_awaited(&account).map(|()| false)?)
    }

    /// The id of this node.
    pub fn me(&self) -> NodeId {
        self.modules.cluster.me().id
    }
}

/// The session that a row of the session table describes.
pub fn session_ref(entry: &TableEntry<SessionRow>) -> SessionRef {
    SessionRef { owner: entry.owner, number: entry.number }
}

fn delivery_candidate(entry: &TableEntry<SessionRow>) -> DeliveryCandidate<'_> {
    DeliveryCandidate {
        resource: entry.row.jid.split_once('/').map_or("", |(_, resource)| resource),
        priority: entry.row.priority,
        is_disconnected: entry.row.flags & DISCONNECTED != 0,
    }
}
