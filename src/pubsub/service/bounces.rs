//! Brings the errors for events to the home nodes of their nodes, and ends the subscriptions of
//! addresses that are gone or have long returned all events (`returned_events`).

use std::sync::Arc;
use std::time::Instant;

use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::Router;
use jabiru_router::extension::Modules;
use jabiru_util::debug;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, PUBSUB, STANZA_ERRORS};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::request::NODE_BYTES_MAX;
use crate::service::Pubsub;
use crate::service::returned_events::parse_id;
use crate::store::RowOwner;

/// It does not pass the node's queue, which the errors for one event could fill.
const BOUNCE: Service<Bounce, ()> =
    Service::new(166, "returned pubsub events", Codec::POSTCARD, Codec::POSTCARD)
        .since(Protocol::V5);

#[derive(Debug, Serialize, Deserialize)]
struct Bounce {
    /// [`RowOwner::name`], and the address that has returned the event.
    subscription: (String, Jid),
    number: u64,
    is_gone: bool,
}

/// Handles a message of type `error` for a service. Subscriptions of this server's accounts end with
/// those.
pub(super) fn report(modules: &Modules, error: &Stanza, (from, to): (&Jid, &Jid)) {
    let Some((number, node)) = error.id.as_deref().and_then(parse_id) else { return };
    if modules.serves(from.domain()) || !(1..=NODE_BYTES_MAX).contains(&node.len()) {
        return;
    }
    let is_gone =
        |child: &Element| child.name == "error" && child.find("gone", STANZA_ERRORS).is_some();
    let is_gone = error.elements().unwrap_or_default().iter().any(is_gone);
    let owner = RowOwner::of_node(&to.bare(), node);
    let bounce = Bounce { subscription: (owner.name().to_owned(), from.clone()), number, is_gone };
    let home = modules.cluster.members().home_node(owner.name().as_bytes());
    modules.cluster.send_notice(BOUNCE, home, &bounce);
}

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_async(BOUNCE, router, handle);
}

async fn is_subscribed(modules: &Modules, owner: &RowOwner, jid: &Jid) -> bool {
    let loaded = modules.durable.load_or_fail(owner.name()).await;
    let found =
        loaded.and_then(|()| owner.store(&modules.durable).subscriber(owner.node(), &jid.bare()));
    // the error of one device says nothing about a subscription of the bare address
    matches!(found, Ok(Some(addresses)) if addresses.0.contains(jid))
}

async fn handle(router: Arc<Router>, Bounce { subscription, number, is_gone }: Bounce) {
    let Some(owner) = RowOwner::parse(&subscription.0) else { return };
    let returned = &Pubsub::of(&router.modules).returned_events;
    if is_subscribed(&router.modules, &owner, &subscription.1).await
        && (is_gone || returned.note(subscription.clone(), number, Instant::now()))
    {
        let queue = format!("bounces {}", owner.name());
        let job = unsubscribe(Arc::clone(&router.modules), owner, subscription);
        // if the queue is full, the next error tries again
        let _ = router.account_queues.push(&queue, job);
    }
}

async fn unsubscribe(modules: Arc<Modules>, owner: RowOwner, subscription: (String, Jid)) {
    let jid = &subscription.1;
    if !is_subscribed(&modules, &owner, jid).await {
        return;
    }
    let action =
        Element::new("unsubscribe", PUBSUB).attr("node", owner.node()).attr("jid", jid.as_str());
    let payload = Element::new("pubsub", PUBSUB).child(action).to_bytes(CLIENT);
    let service = Some(owner.address().clone().into());
    let request = Stanza::new(Kind::Iq(IqType::Set), Some(jid.clone()), service, payload);
    let request = Stanza { id: Some("bounce".into()), ..request };
    let answer = Pubsub::operate(&modules, &owner, &request, Some(jid.bare())).await;
    if matches!(answer, Ok(Some(answer)) if answer.kind == Kind::Iq(IqType::Result)) {
        Pubsub::of(&modules).returned_events.forget(&subscription);
        debug!(node = owner.name(), %jid, "subscription ended: its events come back");
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn format_of_returned_events_is_stable() {
        let mut wire_format = WireFormatTest::load("xep", "returned events");
        let subscription = ("s/n".to_owned(), Jid::parse("a@b").expect("an address"));
        let bounce = Bounce { subscription, number: 7, is_gone: true };
        wire_format.check_encoding("a notice", &BOUNCE.sample(&bounce, &()));
        wire_format.finish();
    }
}
