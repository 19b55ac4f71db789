//! Delivers an event to the subscribers of a node. The home node sends it once to each cluster node
//! that has recipients, and that node makes the copies.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use jabiru_accounts::access_model::AccessModel;
use jabiru_cluster::hash::stable_hash;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_router::Router;
use jabiru_router::extension::{HookVerdict, Modules};
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::{SessionNumber, SessionRef};
use jabiru_store::engine::StoreError;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use tokio::task::consume_budget;

use crate::affiliation::Affiliation;
use crate::metrics::{EVENTS_RECEIVED, NOTIFICATIONS};
use crate::options::NodeOptions;
use crate::service::Pubsub;
use crate::store::RowOwner;
use crate::{blocks, xml};

/// Has a cluster node deliver an event.
const DELIVER: Service<EventDelivery, ()> =
    Service::new(161, "events of pubsub nodes", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(30))
        .repeatable();

/// Maximum total size of the copies that one cluster node makes of an event with a payload: see
/// [`xml::event_for`]. This is an unmeasured default, enough for 25 KiB to 10,000 recipients.
const COPIES_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
struct EventDelivery {
    /// [`RowOwner::name`].
    node: String,
    /// The messages. All have the same type. In place of a recipient they have the user who has
    /// caused them, or nothing from a node of protocol 4.
    events: Vec<(Bytes, DedupId)>,
    /// Sessions on the called node, and whether each has subscribed with its full JID.
    sessions: Vec<(SessionNumber, bool)>,
    /// Addresses to which the event is routed.
    addresses: Vec<Jid>,
}

/// The subscribers who may read a node. After a network split, others may have a subscription too.
pub(super) fn audience(
    modules: &Modules,
    owner: &RowOwner,
    options: &NodeOptions,
) -> Result<Arc<[Jid]>, StoreError> {
    let (store, node) = (owner.store(&modules.durable), owner.node());
    Pubsub::of(modules).audiences.get(owner.name(), store.audience_write_count()?, || {
        let affiliations = store.affiliations(Some(node))?;
        let affiliations: HashMap<&str, Affiliation> =
            affiliations.iter().map(|(_, jid, affiliation)| (jid.as_str(), *affiliation)).collect();
        let admits_others = options.access == AccessModel::Open || options.needs_approval;
        let mut subscribers = store.subscribers(node)?;
        subscribers.retain(|jid| {
            match affiliations.get(jid.bare_str()).and_then(|it| it.may_read()) {
                Some(may_read) => may_read,
                None => {
                    admits_others && affiliations.get(jid.domain()) != Some(&Affiliation::Outcast)
                }
            }
        });
        Ok(subscribers)
    })
}

/// Sends events after the earlier ones of their node, and then calls `done`.
pub(super) fn queue(
    router: &Arc<Router>,
    owner: &RowOwner,
    events: Vec<(Stanza, DedupId)>,
    audience: Arc<[Jid]>,
    done: impl FnOnce() + Send + 'static,
) {
    let (shared, node) = (Arc::clone(router), owner.name().to_owned());
    let job = async move {
        send(&shared, &node, &events, &audience).await;
        done();
    };
    if Pubsub::of(&router.modules).sending.push(owner.name(), job).is_err() {
        warn!(node = owner.name(), "an event is dropped: too many wait");
    }
}

async fn send(router: &Router, node: &str, events: &[(Stanza, DedupId)], audience: &[Jid]) {
    let (cluster, Some((event, _))) = (&router.modules.cluster, events.first()) else { return };
    let written = Vec::from_iter(events.iter().map(|(event, dedup_id)| (event.write(), *dedup_id)));
    let calls = group_by_node(router, event, audience).await.into_iter().map(|(to, recipients)| {
        let delivery =
            EventDelivery { node: node.to_owned(), events: written.clone(), ..recipients };
        let call = cluster.call(DELIVER, to, &delivery);
        async move {
            // a node that is only slow still delivers
            if let Err(error) = call.await
                && !matches!(error, CallError::TimedOut)
            {
                debug!(%error, %to, "a node has not delivered an event");
                // its sessions are lost with it, but addresses can be reached from here
                deliver(router, EventDelivery { sessions: Vec::new(), ..delivery }).await;
            }
        }
    });
    join_all(calls).await;
}

/// Finds for each recipient the cluster node from which the event needs no further envelope.
async fn group_by_node(
    router: &Router,
    event: &Stanza,
    audience: &[Jid],
) -> BTreeMap<NodeId, EventDelivery> {
    let (modules, mut groups) = (&router.modules, BTreeMap::<NodeId, EventDelivery>::new());
    let (tables, service) = (modules.cluster.tables(), event.from.as_ref().map_or("", Jid::domain));
    let mut gateways: Option<HashMap<Box<str>, NodeId>> = None;
    for jid in audience {
        consume_budget().await;
        if !modules.serves(jid.domain()) {
            let gateways = gateways.get_or_insert_with(|| {
                let mut gateways = HashMap::new();
                tables.s2s_links.for_each(|link| {
                    gateways.extend(
                        (*link.row.ours == *service).then_some((link.row.theirs, link.owner)),
                    );
                });
                tables.components.for_each(|it| gateways.extend([(it.row.domain, it.owner)]));
                gateways
            });
            let node = gateways.get(jid.domain()).copied().unwrap_or(router.me());
            groups.entry(node).or_default().addresses.push(jid.clone());
            continue;
        }
        let (entries, is_full) = (modules.sessions.of(jid.bare_str()), jid.resource().is_some());
        let mut sessions = entries.iter().filter(|entry| match is_full {
            true => *entry.row.jid == *jid.as_str(),
            false => entry.row.priority.is_some_and(|priority| priority >= 0),
        });
        if event.kind == Kind::Message(MessageType::Headline) {
            sessions.for_each(|it| {
                groups.entry(it.owner).or_default().sessions.push((it.number, is_full))
            });
        } else {
            let node =
                sessions.next().map_or_else(|| router.home_node_of(&jid.bare()), |it| it.owner);
            groups.entry(node).or_default().addresses.push(jid.clone());
        }
    }
    groups
}

pub(super) fn serve(router: &Arc<Router>) {
    let queues = &Pubsub::of(&router.modules).delivering;
    router.modules.cluster.serve_in_queue(
        DELIVER,
        (router, queues),
        |delivery| &delivery.node,
        |router, delivery| async move {
            EVENTS_RECEIVED.add(delivery.events.len());
            deliver(&router, delivery).await;
        },
    );
}

async fn deliver(
    router: &Router,
    EventDelivery { events, sessions, addresses, .. }: EventDelivery,
) {
    let count = sessions.len() + addresses.len();
    let parse = |(event, dedup_id): (Bytes, DedupId)| {
        Some((xml::event_for(&Stanza::parse_bytes(event).ok()?, count, COPIES_BYTES_MAX), dedup_id))
    };
    let mut events: Vec<(Stanza, DedupId)> = events.into_iter().filter_map(parse).collect();
    let actor = events.first().and_then(|(event, _)| event.to.clone());
    let filter = |stanza: &Stanza| router.local_router.filter_arriving(stanza);
    let is_welcome = |to: &Jid| {
        actor.as_ref().is_none_or(|by| blocks::check(&router.modules, &filter, by, to).is_ok())
    };
    NOTIFICATIONS.add(count * events.len());
    let largest = events.iter().map(|(event, _)| event.payload.len()).max().unwrap_or(0);
    for events in events.chunks_mut((COPIES_BYTES_MAX / (largest * count).max(1)).max(1)) {
        for (number, is_full) in &sessions {
            consume_budget().await;
            write_to_session(router, events, *number, *is_full, is_welcome);
        }
        for to in &addresses {
            if !is_welcome(to) {
                continue;
            }
            for (event, dedup_id) in &*events {
                consume_budget().await;
                // one component gets the copies for many addresses, which must not look like repetitions
                let dedup_id = dedup_id.wrapping_add(stable_hash(to.as_str().as_bytes())) | 1;
                let context = RouteContext { dedup_id, ..RouteContext::default() };
                router.route_with(Stanza { to: Some(to.clone()), ..event.clone() }, context);
            }
        }
    }
}

/// Queues all events without a pause, so that they go out in one write. Changes their recipient.
fn write_to_session(
    router: &Router,
    events: &mut [(Stanza, DedupId)],
    number: SessionNumber,
    is_full: bool,
    is_welcome: impl Fn(&Jid) -> bool,
) {
    let session =
        router.modules.sessions.local(number).or_else(|| router.resumption.former_session(number));
    let Some(session) = session.filter(|it| is_welcome(it.jid.as_jid())) else { return };
    let to = if is_full { session.jid.as_jid().clone() } else { session.jid.bare().into() };
    for (event, dedup_id) in events {
        event.to = Some(to.clone());
        if router.local_router.filter_arriving(event) == HookVerdict::Pass {
            let context = RouteContext { dedup_id: *dedup_id, ..RouteContext::default() };
            router.deliver(event, [SessionRef { owner: router.me(), number }].into(), context);
        }
    }
}
