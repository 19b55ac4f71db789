//! Gives sessions the events of stored items that have not reached them: after nodes were apart, and after
//! the loss of a home node that was sending them, or of a session's first presence. The id of such an event
//! follows from its item, so no session gets it twice, unless an outdated one has followed it (`late_events`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::core::peer::DepartureCause;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{NodeId, NodeState};
use jabiru_cluster::services::{Codec, Service};
use jabiru_cluster::support::hash::stable_hash;
use jabiru_router::Router;
use jabiru_router::archive::period::Period;
use jabiru_router::extension::Separation;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_session_manager::session::{BoundSession, CONTINUED};
use jabiru_store::engine::StoreError;
use jabiru_util::backoff::Backoff;
use jabiru_util::supervision::spawn;
use jabiru_util::unix_time::now_millis;
use jabiru_util::warn;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::watch;
use tokio::task::consume_budget;
use tokio::time::{sleep, timeout};

use crate::options::NodeOptions;
use crate::service::late_events::{DeliveredEvents, NotedEvent, item_key};
use crate::service::{Pubsub, fan_out, notifications};
use crate::store::{OF_SERVICES, RowOwner};
use crate::xml::{self, NodeEvent};

/// How long before its loss a home node may have stopped to deliver: longer than it takes to notice that.
const UNSENT_MICROS: u64 = 10_000_000;

/// Number of accounts whose subscriptions are looked up at once. This is an unmeasured default.
const LOOKUP_ACCOUNTS: usize = 1_000;

/// Asks a node to answer when the copies of its sessions have the last events of this lost node.
const AWAIT_PASS: Service<NodeId, ()> =
    Service::new(234, "last events of a lost node", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(10 * 60))
        .repeatable();

/// How long the last events of a lost node wait for this node's disk. By then, the rows that it has not
/// written are read from memory.
const DISK_TIME_MAX: Duration = Duration::from_secs(2);

/// The pauses before pubsub nodes that could not be read are read again. These are unmeasured defaults.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Number of reads after which that is given up with a warning: about a quarter of an hour.
const READS_MAX: usize = 100;

/// Why sessions may lack events.
#[derive(Clone, Copy)]
enum Cause<'a> {
    /// Nodes were apart, and may have lost the events that they kept for each other.
    Separation { has_lost_events: bool },
    /// This node has gone. Only the last events of the pubsub nodes can be missing that it was home to
    /// among any of these members.
    Loss(NodeId, &'a [Arc<ClusterMembers>]),
    /// A session was adopted without its presence, so any event since its login can be missing.
    LostPresence,
}

/// The members of the cluster in the last [`UNSENT_MICROS`], each with the time from which they count. A
/// node that is lost may still have had events of a pubsub node that has just moved away from it.
#[derive(Debug, Default)]
pub(super) struct RecentMembers(Vec<(Instant, Arc<ClusterMembers>)>);

impl RecentMembers {
    /// Returns the members before `now`, the oldest first.
    fn add(&mut self, now: &Arc<ClusterMembers>) -> Vec<Arc<ClusterMembers>> {
        let unsent = Duration::from_micros(UNSENT_MICROS);
        let oldest = self.0.iter().rposition(|(since, _)| since.elapsed() > unsent);
        self.0.drain(..oldest.unwrap_or(0));
        let earlier = self.0.iter().map(|(_, members)| Arc::clone(members)).collect();
        // a loss moves nothing away from the nodes that are left
        self.0.pop_if(|(_, last)| {
            last.is_home_candidate() == now.is_home_candidate()
                && now.iter().all(|member| last.get(member.node.id) == Some(member))
        });
        self.0.push((Instant::now(), Arc::clone(now)));
        earlier
    }
}

/// The event for the present state of an item.
struct PastEvent {
    /// Of the change, in microseconds since 1970.
    time: u64,
    stanza: Stanza,
    dedup_id: DedupId,
    /// See [`item_key`].
    item: u64,
    is_retraction: bool,
}

impl PastEvent {
    /// The id under which `session` needs this event again, because it has got an outdated one last.
    fn correction_id(&self, session: &BoundSession, noted: &[NotedEvent]) -> Option<DedupId> {
        let is_outdated = |one: &NotedEvent| {
            one.dedup_id != self.dedup_id && !(one.is_retraction && self.is_retraction)
        };
        if !noted.iter().any(is_outdated) {
            return None;
        }
        let by_id: BTreeMap<DedupId, &NotedEvent> =
            noted.iter().map(|one| (one.dedup_id, one)).collect();
        let known = session.dedup_window().dedup_ids();
        let mut later = known.iter().rev().take_while(|id| **id != self.dedup_id);
        let last = *later.find_map(|id| by_id.get(id))?;
        is_outdated(last).then_some(self.dedup_id.correcting(last.dedup_id))
    }
}

/// The deduplication id of the event for the change of the item `id` at `time`.
pub(super) fn event_id(node: &RowOwner, id: &str, time: u64) -> DedupId {
    DedupId::from_bits(stable_hash(format!("{}\0{id}\0{time}", node.name()).as_bytes()) | 1)
}

/// Implements `DomainService::catch_up`.
pub(super) async fn after_separation(router: &Router, separation: &Separation) -> bool {
    let cause = Cause::Separation { has_lost_events: !separation.is_complete };
    deliver(router, &separation.sessions, separation.period, cause).await.is_ok()
}

/// Implements `DomainService::first_presence_repeated`.
pub(super) async fn after_lost_presence(router: &Router, session: Arc<BoundSession>) {
    let modules = &router.modules;
    router.resumption.wait_until_settled(session.number).await;
    // all home nodes send later events to the session
    modules.cluster.barrier().await;
    let _ = timeout(DISK_TIME_MAX, modules.durable.flush()).await;
    let period = Period { first: 0, last: u64::MAX };
    deliver_patiently(router, &[session], period, Cause::LostPresence).await;
}

/// Starts to deliver what the members that are gone `now` have left undelivered.
pub(super) fn after_losses(router: &Arc<Router>, now: &Arc<ClusterMembers>) {
    let earlier = Pubsub::of(&router.modules).members.lock().add(now);
    let Some(before) = earlier.last() else { return };
    let last = router.modules.durable.cluster_time_micros();
    let period = Period { first: last.saturating_sub(UNSENT_MICROS), last };
    let gone = before.others().filter(|it| !now.contains(it.node.id) && !has_left(router, it));
    for lost in gone.map(|it| it.node.id) {
        let router = Arc::clone(router);
        let earlier = earlier.clone();
        let pass = Pubsub::of(&router.modules).loss_passes.subscribe();
        spawn(async move { after_loss(&router, (lost, earlier.as_slice()), period, pass).await });
    }
}

/// Whether a member that is gone has finished its work. One that was still leaving may have been killed.
fn has_left(router: &Router, member: &ClusterMember) -> bool {
    let orderly = [DepartureCause::Stopped, DepartureCause::Removed].map(|it| it.to_string());
    let loss = router.modules.cluster.history.last_loss(member.node.name.as_str());
    member.state == NodeState::Leaving && loss.is_none_or(|(_, cause)| orderly.contains(&cause))
}

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_async(AWAIT_PASS, router, |router, lost| async move {
        router.modules.cluster.barrier_with(lost).await;
        Pubsub::of(&router.modules).loss_passes.closed().await;
    });
}

/// Serves the sessions of this node. When all nodes have done that or are lost too, serves those that have
/// come since: they may have left their nodes before these got to them.
async fn after_loss(
    router: &Router,
    (lost, earlier): (NodeId, &[Arc<ClusterMembers>]),
    period: Period,
    pass: watch::Receiver<()>,
) {
    let modules = &router.modules;
    let cause = Cause::Loss(lost, earlier);
    router.adoption.wait_until_known(lost).await;
    let _ = timeout(DISK_TIME_MAX, router.wait_for_lost_node_changes()).await;
    let sessions = modules.sessions.all_local();
    deliver_patiently(router, &sessions, period, cause).await;
    let served: BTreeSet<_> = sessions.into_iter().map(|session| session.number).collect();
    let token = DeliveryToken::default().with_transit(Transit::of(pass));
    router.adoption.backups.forward_when_mirrored(token);
    modules.cluster.call_all(AWAIT_PASS, &lost).await;
    Arc::clone(&router.adoption).wait_for_other_nodes().await;
    let mut newcomers = modules.sessions.all_local();
    newcomers.retain(|it| it.row().flags & CONTINUED != 0 && !served.contains(&it.number));
    for session in &newcomers {
        router.resumption.wait_until_settled(session.number).await;
    }
    deliver_patiently(router, &newcomers, period, cause).await;
}

async fn deliver_patiently(
    router: &Router,
    sessions: &[Arc<BoundSession>],
    period: Period,
    cause: Cause<'_>,
) {
    let mut backoff = READ_BACKOFF;
    for count in 1..=READS_MAX {
        let Err(error) = deliver(router, sessions, period, cause).await else { return };
        if count == READS_MAX {
            return warn!(%error, "cannot read pubsub nodes: clients may lack the last events of a lost node");
        }
        sleep(backoff.next_pause()).await;
    }
}

async fn deliver(
    router: &Router,
    sessions: &[Arc<BoundSession>],
    period: Period,
    cause: Cause<'_>,
) -> Result<(), StoreError> {
    let modules = &router.modules;
    let mut by_account = BTreeMap::<&str, Vec<&BoundSession>>::new();
    for session in sessions {
        by_account.entry(session.jid.as_jid().bare_str()).or_default().push(session);
    }
    let accounts: Vec<&str> = by_account.keys().copied().collect();
    let mut names = BTreeSet::new();
    for accounts in accounts.chunks(LOOKUP_ACCOUNTS) {
        names.extend(
            modules.durable.find_by_address(&OF_SERVICES.subscribers, accounts).await?.owners(),
        );
    }
    if let Cause::Loss(lost, earlier) = cause {
        names.retain(|name| {
            earlier.iter().any(|members| members.home_node(name.as_bytes()) == lost)
        });
    }
    // before the rows are read, so that these have all the changes
    let noted = Pubsub::of(modules).delivered_events.lock().clone();
    for name in names {
        let Some(owner) = RowOwner::parse(&name) else { continue };
        modules.durable.refresh(&name).await?;
        let _rows = modules.durable.load(&name).await?;
        let store = owner.store(&modules.durable);
        // events of the type `normal` are delivered like chat
        let options =
            store.node(owner.node())?.filter(|it| it.delivery.is_on && !it.delivery.is_normal);
        let Some(options) = options else { continue };
        let events = events_in(router, (&owner, &options), period, cause)?;
        if events.is_empty() {
            continue;
        }
        let audience = fan_out::audience(modules, &owner, &options)?;
        for to in audience.iter() {
            consume_budget().await;
            let Some(sessions) = by_account.get(to.bare_str()) else { continue };
            let subscribed = store.subscribed_millis(owner.node(), &to.bare())?;
            for session in sessions.iter().filter(|it| notifications::reaches(to, &it.row())) {
                let age = now_millis().saturating_sub(session.login_millis());
                let login = modules.durable.cluster_time_millis().saturating_sub(age);
                let since = subscribed.max(login);
                let due = &events[events.partition_point(|event| event.time / 1_000 <= since)..];
                write(router, (due, &noted), (session, to), cause);
            }
        }
    }
    Ok(())
}

/// The events for the changes of items in `period`, the oldest first.
fn events_in(
    router: &Router,
    (owner, options): (&RowOwner, &NodeOptions),
    period: Period,
    cause: Cause<'_>,
) -> Result<Vec<PastEvent>, StoreError> {
    let store = owner.store(&router.modules.durable);
    let node = owner.node();
    let event = |change: NodeEvent<'_>| xml::event(owner.address(), node, change);
    let mut events = BTreeMap::new();
    let mut add = |id: &str, time: u64, stanza: Stanza, is_retraction: bool| {
        let dedup_id = event_id(owner, id, time);
        let item = item_key(owner.address().as_str(), node, id);
        events.insert((time, dedup_id), PastEvent { time, stanza, dedup_id, item, is_retraction });
    };
    let ids: Vec<String> = Pubsub::of(&router.modules).keeper.indexes.inspect(&store, |index| {
        let due =
            index.items(node).filter(|item| (period.first..=period.last).contains(&item.time));
        due.map(|item| item.id.clone()).collect()
    })?;
    for id in ids {
        let Some(item) = store.item(node, &id)? else { continue };
        let mut published = event(NodeEvent::published(owner.address(), options, &id, &item));
        xml::add_delay(&mut published, item.time);
        published.to = item.publisher.map(|by| by.jid.into());
        add(&id, item.time, published, false);
    }
    if options.notify_retract && matches!(cause, Cause::Separation { .. }) {
        for (id, time) in store.removed_items(node, period)? {
            let retracted = event(NodeEvent::Retracted(std::slice::from_ref(&id)));
            add(&id, time, retracted, true);
        }
    }
    Ok(events.into_values().collect())
}

fn write(
    router: &Router,
    (events, noted): (&[PastEvent], &DeliveredEvents),
    (session, to): (&BoundSession, &Jid),
    cause: Cause<'_>,
) {
    let is_known = |event: &PastEvent| session.dedup_window().contains(event.dedup_id);
    let first = match cause {
        // A known event says nothing of the earlier ones: it may have come from the next home node, or
        // straight to a successor. But the session forgets ids in their order.
        Cause::Loss(..) | Cause::LostPresence => {
            let now = router.modules.durable.cluster_time_micros();
            let may_be_forgotten = |event: &PastEvent| {
                let age = Duration::from_micros(now.saturating_sub(event.time));
                session.dedup_window().may_have_forgotten(age)
            };
            let first_known = events.iter().position(is_known).unwrap_or(0);
            events[..first_known].partition_point(may_be_forgotten)
        }
        Cause::Separation { .. } => 0,
    };
    for event in events.iter().skip(first) {
        let noted = noted.of(event.item);
        // the first event of a retraction has another id
        let may_be_lost =
            !event.is_retraction || matches!(cause, Cause::Separation { has_lost_events: true });
        let dedup_id = if may_be_lost && !is_known(event) {
            event.dedup_id
        } else if let Cause::Separation { .. } = cause
            && let Some(dedup_id) = event.correction_id(session, noted)
            // otherwise the item has changed again
            && Pubsub::of(&router.modules).delivered_events.lock().of(event.item) == noted
        {
            dedup_id
        } else {
            continue;
        };
        // without their payloads, the events do not overflow the queue
        let space =
            (session.outbox().bytes_max() / 2).saturating_sub(session.outbox().counted_bytes());
        let fitting = [(xml::event_for(&event.stanza, 1, space), dedup_id)];
        notifications::write(router, &fitting, (session, to), None);
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn format_of_the_wait_for_last_events_is_stable() {
        let mut wire_format = WireFormatTest::load("xep", "last events");
        wire_format.check_encoding("wait", &AWAIT_PASS.sample(&NodeId::new(3, 4), &()));
        wire_format.finish();
    }
}
