//! Delivers stanzas to external components.
//!
//! Several processes of a component can serve the same domain. Each of them is called an instance,
//! and is connected to one node of the cluster. A stanza is either written to an instance on this
//! node, or sent to the node of the chosen instance. If that instance has disconnected, the stanza
//! is routed again, to another instance.
//!
//! A flow is the sequence of stanzas from one address to a component. It must stay in order.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, RowChange};
use jabiru_net::outbox::OutboxItem;
use jabiru_router::Router;
use jabiru_router::envelope::{EnvelopeCommand, EnvelopeHeader};
use jabiru_router::extension::Modules;
use jabiru_router::filtering::answer_refused;
use jabiru_router::filtering::decision::MessageOrigin;
use jabiru_router::im::presence;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_session_manager::session::SessionRef;
use jabiru_util::account_queues::AccountQueueFull;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_util::{debug, warn};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use crate::affinity;
use crate::flows::{ComponentFlowId, ComponentFlowWaiter, WAIT_TIME_MAX};
use crate::instance::{ComponentInstance, InstanceToken, InstanceWriteError};
use crate::instance_requests::{AnswerContext, UnhandledStanza};
use crate::outgoing::OutgoingStanza;
use crate::registry::Components;

/// Maximum number of times that a stanza is forwarded between nodes. A stanza needs another hop if
/// the chosen instance disconnects while the stanza is in transit. At the limit, the sender gets a
/// stanza error. This is an unmeasured default.
const HOPS_MAX: u8 = 8;

/// Maximum number of stanzas per domain that can wait for an instance to connect. Further stanzas
/// are returned to their senders with `resource-constraint`. This is an unmeasured default.
const WAITING_MAX: usize = 10_000;

/// Stanzas that are waiting for an instance to connect, each with the deadline of its wait.
type ComponentQueue = VecDeque<(Instant, Stanza, RouteContext)>;

/// Backlog above which this node acknowledges requests from other nodes early. The backlog is the
/// number of envelopes that this node has received and not yet acknowledged.
///
/// Another node may forward a request to a component on this node. Normally this node acknowledges
/// the request only when the component's answer has been delivered and acknowledged.
///
/// A large backlog would then delay all acknowledgements, also those of answers: each lists the
/// unfinished envelopes, and a pause follows for each thousand (`PAUSE_PER_THOUSAND` in
/// `cluster/core/inbound`).
///
/// Above the limit, this node therefore acknowledges a request as soon as the component answers.
const PENDING_ACKS_MAX: usize = 512;

/// Routes stanzas from and to the components of all nodes.
#[derive(Debug)]
pub struct ComponentService {
    pub(super) this: Weak<Self>,
    pub(super) router: Arc<Router>,
    pub(super) modules: Arc<Modules>,
    pub(super) components: Arc<Components>,
    /// Stanzas that wait for an instance of a component, by domain.
    queues: DashMap<Box<str>, ComponentQueue>,
}

impl ComponentService {
    /// Creates the service for these components.
    pub fn new(router: &Arc<Router>, components: Arc<Components>) -> Arc<Self> {
        let service = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            router: Arc::clone(router),
            modules: Arc::clone(&router.modules),
            components,
            queues: DashMap::new(),
        });
        service.serve_privileged_iqs();
        service
    }

    /// Delivers a stanza to a component. If the recipient's domain does not belong to a component,
    /// returns the stanza to the caller.
    pub(super) fn route_to_component(
        &self,
        stanza: Stanza,
        context: RouteContext,
    ) -> Option<(Stanza, RouteContext)> {
        // only a new stanza waits for earlier ones; a stanza that is being routed again never waits
        let is_new = (context.dedup_id.is_none() || context.is_first && stanza.kind.is_request())
            && context.tried.is_empty()
            && (!context.is_repeated || context.may_be_new)
            && !context.has_waited;
        self.send_to_component(stanza, context, is_new)
    }

    /// Sends a stanza to an instance of a component. If the recipient's domain does not belong to a
    /// component, returns the stanza to the caller.
    ///
    /// If `keeps_order` is true, the stanza is held back as long as it could overtake earlier
    /// stanzas of its flow.
    fn send_to_component(
        &self,
        mut stanza: Stanza,
        mut context: RouteContext,
        keeps_order: bool,
    ) -> Option<(Stanza, RouteContext)> {
        let Some(to) = stanza.to.clone() else { return Some((stanza, context)) };
        let Some(balance) = self.components.balance(to.domain()) else {
            if !self.components.is_configured(to.domain()) {
                return Some((stanza, context));
            }
            self.queue_for_component(stanza, &to, context, keeps_order);
            return None;
        };
        if !self.may_reach_component(&stanza, &to) {
            self.router.return_to_sender(&stanza, context, StanzaCondition::NotAllowed.into());
            return None;
        }
        let me = self.router.me();
        let addresses = (stanza.from.as_ref(), Some(&to));
        let answered = affinity::split_instance_suffix(&stanza);
        let requester =
            answered.as_ref().and_then(|(_, requester)| requester.find_in(balance.candidates()));
        let chosen =
            requester.or_else(|| balance.choose(addresses, &context.tried, me, rand::random()));
        let Some(instance_ref) = chosen.map(|chosen| chosen.instance_ref) else {
            self.queue_for_component(stanza, &to, context, keeps_order);
            return None;
        };
        if keeps_order
            && let Some(flow) = ComponentFlowId::of(&stanza, &balance)
            && let Err(waiter) = self.begin_in_order(flow, Some(instance_ref), &mut context.token)
        {
            self.send_after_earlier_stanzas(flow, waiter, stanza, context);
            return None;
        }
        if let Some((id, _)) = answered {
            stanza.id = Some(id);
        }
        if instance_ref.owner == me {
            self.write_to_instance(instance_ref, stanza.into(), context);
        } else if context.hops >= HOPS_MAX {
            debug!(%to, "no component instance has accepted a stanza");
            self.router.return_to_sender(
                &stanza,
                context,
                StanzaCondition::ServiceUnavailable.into(),
            );
        } else {
            // the deduplication id lets the other node recognise a stanza that the instance has
            // already received
            let dedup_id = Some(context.dedup_id.unwrap_or_else(DedupId::random));
            let header = EnvelopeHeader {
                command: EnvelopeCommand::ComponentInstance(instance_ref.number),
                hops: context.hops + 1,
                dedup_id,
            };
            self.router.send_envelope(
                instance_ref.owner,
                header.pack_stanza(&stanza),
                context.token,
            );
        }
        None
    }

    /// Registers a stanza of `flow` as in transit to `instance`, so that later stanzas cannot
    /// overtake it. The stanza stays registered until its delivery token, `token`, is completed or
    /// dropped.
    ///
    /// Returns `Err` with a handle to wait on if the stanza could overtake an earlier stanza of the
    /// flow. The stanza is then not registered. That happens in two cases:
    ///
    /// - An earlier stanza is in transit to a different instance.
    /// - An earlier stanza is still waiting to be sent.
    fn begin_in_order(
        &self,
        flow: ComponentFlowId,
        instance: Option<SessionRef>,
        token: &mut DeliveryToken,
    ) -> Result<(), ComponentFlowWaiter> {
        let transfer = self.components.flows.begin(&flow.0, instance)?;
        *token = std::mem::take(token).with_transit(Transit::of(transfer));
        Ok(())
    }

    /// Keeps a stanza in its flow's queue until the earlier stanzas have been handled, then sends
    /// it. If the queue is full, gives up the order and sends the stanza at once.
    fn send_after_earlier_stanzas(
        &self,
        flow: ComponentFlowId,
        waiter: ComponentFlowWaiter,
        stanza: Stanza,
        context: RouteContext,
    ) {
        let Some(service) = self.this.upgrade() else { return };
        let token = context.token.with_queue_duty(self.router.recovery(), &stanza);
        let context = RouteContext { token, ..context };
        let queued = self.router.account_queues.push_with(
            &flow.queue_name(),
            (stanza, context),
            |(stanza, mut context)| async move {
                let instance = || service.instance_for(&stanza);
                let (_, transfer) = waiter.wait(WAIT_TIME_MAX, instance).await;
                context.token = context.token.with_transit(Transit::of(transfer));
                service.send_out_of_queue(stanza, context);
                drop(waiter);
            },
        );
        if let Err(AccountQueueFull((stanza, context))) = queued {
            self.send_out_of_queue(stanza, context);
        }
    }

    fn send_out_of_queue(&self, stanza: Stanza, context: RouteContext) {
        if let Some((stanza, context)) = self.send_to_component(stanza, context, false) {
            // the component has gone, and is not configured on this node
            self.router.route_with(stanza, context);
        }
    }

    /// Returns the instance that would receive the stanza if it were sent now, or `None` if no
    /// instance is connected.
    fn instance_for(&self, stanza: &Stanza) -> Option<SessionRef> {
        let to = stanza.to.as_ref()?;
        let balance = self.components.balance(to.domain())?;
        let addresses = (stanza.from.as_ref(), Some(to));
        let chosen = balance.choose(addresses, &[], self.router.me(), rand::random());
        chosen.map(|chosen| chosen.instance_ref)
    }

    fn may_reach_component(&self, stanza: &Stanza, to: &Jid) -> bool {
        let Some(rules) = self.components.rules(to.domain()) else { return true };
        let from = stanza.from.as_ref().map(Jid::domain).unwrap_or_default();
        rules.reachable_from.is_empty()
            || rules.reachable_from.iter().any(|domain| domain.as_str() == from)
    }

    /// Writes a stanza to an instance on this node.
    ///
    /// If the instance has disconnected, the stanza is routed to another instance. To keep the
    /// order, the stanza is held back until the earlier stanzas that the disconnected instance left
    /// unhandled have been rerouted.
    pub(super) fn write_to_instance(
        &self,
        instance_ref: SessionRef,
        stanza: OutgoingStanza,
        mut context: RouteContext,
    ) {
        let token = std::mem::take(&mut context.token);
        let unhandled = match self.components.local_instance(instance_ref.number) {
            None => {
                UnhandledStanza { bytes: stanza.into_bytes(), token, dedup_id: context.dedup_id }
            }
            Some(instance) => match instance.write(stanza, token, context.dedup_id) {
                Ok(()) => return,
                Err(InstanceWriteError::Disconnected(unhandled)) => unhandled,
                Err(InstanceWriteError::Overflow(unhandled)) => {
                    return self.close_overflowed_instance(&instance, unhandled);
                }
            },
        };
        let late_stanzas = &self.components.late_stanzas;
        if let Some(unhandled) = late_stanzas.hold(instance_ref.number, unhandled) {
            let UnhandledStanza { bytes, token, .. } = unhandled;
            context.tried.push(instance_ref);
            self.router.reroute(bytes, RouteContext { token, ..context });
        }
    }

    /// Tells the instances on this node that the client sessions in `lost` are gone. An instance
    /// gets unavailable presence from each lost session that had sent it directed presence, unless
    /// an available session has the same address. A chat room service, for example, then removes
    /// the user from its rooms.
    pub(super) fn tell_local_instances_of_loss(&self, lost: &[FullJid]) {
        for_each_caught(self.components.local_instances(), |instance| {
            for jid in lost {
                let recipients = instance.forget_presence_sender(jid);
                if self.router.presence.is_available(jid) {
                    continue;
                }
                for to in recipients {
                    let from = jid.as_jid().clone();
                    let stanza =
                        presence::empty_presence(PresenceType::Unavailable, from, Some(to));
                    self.write_only_to_instance(&instance, stanza.write());
                }
            }
        });
    }

    /// Writes a stanza to `instance`, or drops the stanza if that instance has disconnected. This
    /// is for stanzas that are of no use to other instances, such as the unavailable presence of a
    /// lost session.
    fn write_only_to_instance(&self, instance: &ComponentInstance, stanza: Bytes) {
        match instance.write(stanza, DeliveryToken::default(), None) {
            // the stanza concerns only this instance, so it is dropped if the instance has
            // disconnected
            Ok(()) | Err(InstanceWriteError::Disconnected(_)) => {}
            Err(InstanceWriteError::Overflow(unhandled)) => {
                self.close_overflowed_instance(instance, unhandled)
            }
        }
    }

    fn close_overflowed_instance(
        &self,
        instance: &ComponentInstance,
        unhandled: Vec<UnhandledStanza>,
    ) {
        debug!(instance = %instance.name, "closing a component instance: it has stopped reading");
        self.components.release(instance);
        self.reroute_unhandled(unhandled);
        self.route_late_stanzas(instance);
    }

    /// Reroutes the stanzas that an instance left unhandled. The caller must first remove the
    /// instance from the table of components.
    pub(super) fn reroute_unhandled(&self, unhandled: Vec<UnhandledStanza>) {
        for UnhandledStanza { bytes, token, dedup_id } in unhandled {
            match bytes.is_empty() {
                true => token.delivered(),
                false => {
                    let context = RouteContext { token, dedup_id, ..RouteContext::default() };
                    self.router.reroute(bytes, RouteContext { is_repeated: true, ..context });
                }
            }
        }
    }

    /// Routes a stanza that an instance on this node has sent. The caller must have verified the
    /// stanza's `from`.
    pub(super) fn route_from_component(&self, instance: &ComponentInstance, mut stanza: Stanza) {
        let origin = MessageOrigin::Component;
        if matches!(stanza.kind, Kind::Iq(IqType::Result | IqType::Error)) {
            // The node that has sent the request keeps it until the answer has arrived. If that
            // node sends the request again, because it cannot tell whether the request was
            // answered, the second answer gets the same deduplication id as the first.
            let AnswerContext { mut token, dedup_id } = instance.match_answer(&stanza);
            if self.modules.cluster.unacknowledged() > PENDING_ACKS_MAX {
                std::mem::take(&mut token).forwarded();
            }
            return self.router.filtering.pass(stanza, origin, move |router, stanza, _| {
                let context =
                    RouteContext { token, dedup_id, is_first: true, ..RouteContext::default() };
                router.route_with(stanza, context);
            });
        }
        if stanza.kind.is_request() {
            let from = stanza.from.as_ref().map(Jid::domain).unwrap_or_default();
            let balance = self.components.balance(from);
            // if the domain has a single instance, this instance gets every answer anyway
            if balance.is_some_and(|balance| balance.candidates().len() > 1) {
                stanza.id = stanza.id.map(|id| affinity::with_instance_suffix(&id, &instance.name));
            }
        }
        self.router.filtering.pass(stanza, origin, |router, stanza, refusal| match refusal {
            None => router.route_external(stanza),
            Some(refusal) => answer_refused(router, &stanza, &refusal),
        });
    }

    /// Reroutes an instance's unanswered requests and unwritten stanzas after its stream has ended.
    /// `unwritten` is what remained in the stream's outbox. The caller must first remove the
    /// instance from the table of components.
    pub(super) fn handle_instance_end(
        &self,
        instance: &ComponentInstance,
        unwritten: Vec<OutboxItem<InstanceToken>>,
    ) {
        self.reroute_unhandled(instance.take_unhandled(unwritten));
        self.route_late_stanzas(instance);
    }

    /// Reroutes the stanzas that arrived for an instance after it disconnected.
    ///
    /// The instance may also have left stanzas unhandled when it disconnected. Those are older, so
    /// the caller must reroute them first.
    pub(super) fn route_late_stanzas(&self, instance: &ComponentInstance) {
        loop {
            let late = self.components.late_stanzas.take(instance);
            if late.is_empty() {
                return;
            }
            self.reroute_unhandled(late);
        }
    }

    /// Handles changes in the cluster-wide table of component instances. If a newer instance has
    /// taken the name of an instance on this node, closes the older one. Also routes the stanzas
    /// that were waiting for an instance to connect.
    pub(super) fn handle_component_rows(&self, changes: &[RowChange]) {
        self.reroute_unhandled(self.components.check_changes(changes));
        self.handle_observer_rows(changes);
        for change in changes {
            if let Some(EphemeralRow::Component(row)) = &change.new {
                self.flush_component_queue(&row.domain);
            }
        }
    }

    /// Handles a change in the set of reachable nodes, which may have made more instances known:
    ///
    /// - Closes an instance on this node if another node has a newer one with the same domain and
    ///   instance name.
    /// - Routes the waiting stanzas of each domain that now has an instance.
    pub(super) fn handle_component_membership(&self) {
        self.reroute_unhandled(self.components.close_all_conflicting());
        let domains: Vec<Box<str>> = self.queues.iter().map(|entry| entry.key().clone()).collect();
        for domain in &domains {
            if self.components.balance(domain).is_some() {
                self.flush_component_queue(domain);
            }
        }
    }

    /// Reroutes all stanzas that are waiting for an instance to connect. If a stanza's domain still
    /// has no instance, the sender gets a stanza error. Called when this node stops.
    pub fn flush_component_queues(&self) {
        let domains: Vec<Box<str>> = self.queues.iter().map(|entry| entry.key().clone()).collect();
        domains.iter().for_each(|domain| self.flush_component_queue(domain));
    }

    /// Queues a stanza until an instance of its domain connects.
    ///
    /// Earlier stanzas of the same flow may still be coming back from a disconnected instance. If
    /// `keeps_order` is true, the stanza is queued only after them.
    ///
    /// IQ results and all error stanzas are dropped. Other stanzas are refused with a stanza error
    /// in these cases:
    ///
    /// - The stanza has already waited once. It could otherwise wait without end.
    /// - The configured waiting time (`BalancePolicy::hold`) is zero.
    /// - The queue is full (`WAITING_MAX`).
    fn queue_for_component(
        &self,
        stanza: Stanza,
        to: &Jid,
        mut context: RouteContext,
        keeps_order: bool,
    ) {
        let policy = self.components.policy(to.domain());
        let hold = policy.hold.get();
        if hold.is_zero() || context.has_waited || stanza.kind.is_answer() {
            return self.router.return_to_sender(
                &stanza,
                context,
                StanzaCondition::ServiceUnavailable.into(),
            );
        }
        let until = Instant::now() + hold;
        context.token = context.token.with_queue_duty(self.router.recovery(), &stanza);
        if keeps_order && let Some(from) = &stanza.from {
            let flow = ComponentFlowId::new(&policy, from, to);
            if let Err(waiter) = self.begin_in_order(flow, None, &mut context.token) {
                return self.send_after_earlier_stanzas(flow, waiter, stanza, context);
            }
        }
        // after the wait every instance may be chosen: those that were tried are gone, or have
        // reconnected
        let context = RouteContext { tried: Default::default(), has_waited: true, ..context };
        match self.queues.entry(to.domain().into()) {
            Entry::Occupied(queue) if queue.get().len() >= WAITING_MAX => {
                drop(queue);
                self.router.return_to_sender(
                    &stanza,
                    context,
                    StanzaCondition::ResourceConstraint.into(),
                );
            }
            Entry::Occupied(mut queue) => queue.get_mut().push_back((until, stanza, context)),
            Entry::Vacant(entry) => {
                entry.insert(VecDeque::from([(until, stanza, context)]));
                self.expire_component_queue(to.domain());
            }
        }
        // an instance may have connected before the stanza was in the queue
        if self.components.balance(to.domain()).is_some() {
            self.flush_component_queue(to.domain());
        }
    }

    /// Starts a task that limits how long stanzas wait in the queue of `domain`. This queue holds
    /// the stanzas that wait for an instance to connect.
    ///
    /// When a stanza's waiting time expires, the task routes the stanza again. If the domain still
    /// has no instance, the sender gets a stanza error.
    fn expire_component_queue(&self, domain: &str) {
        let (Some(service), domain) = (self.this.upgrade(), Box::<str>::from(domain)) else {
            return warn!("stanzas for a component are not returned: the router is shutting down");
        };
        spawn(async move {
            loop {
                let until = service
                    .queues
                    .get(&domain)
                    .and_then(|queue| queue.front().map(|(until, _, _)| *until));
                let Some(until) = until else { break };
                tokio::time::sleep_until(until.into()).await;
                let expired = service.take_expired(&domain);
                expired
                    .into_iter()
                    .for_each(|(_, stanza, context)| service.router.route_with(stanza, context));
                if service.queues.remove_if(&domain, |_, queue| queue.is_empty()).is_some() {
                    break;
                }
            }
        });
    }

    fn take_expired(&self, domain: &str) -> Vec<(Instant, Stanza, RouteContext)> {
        let Some(mut queue) = self.queues.get_mut(domain) else { return Vec::new() };
        let now = Instant::now();
        let count = queue.iter().take_while(|(until, _, _)| *until <= now).count();
        queue.drain(..count).collect()
    }

    /// Reroutes all stanzas that are waiting for an instance of `domain` to connect.
    fn flush_component_queue(&self, domain: &str) {
        let Some((_, queue)) = self.queues.remove(domain) else { return };
        for (_, stanza, context) in queue {
            self.router.route_with(stanza, context);
        }
    }
}
