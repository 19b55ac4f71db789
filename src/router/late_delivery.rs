//! Delivers an archived message to the sessions that could not get it when it was sent.

use std::time::SystemTime;

use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery::{self, DeliveryCandidate, DeliveryPlan};
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::DISCONNECTED;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;

use crate::envelope::SessionRefs;
use crate::extension::{CopySide, HookVerdict};
use crate::offline::with_delay;
use crate::route_context::RouteContext;
use crate::{Router, session_ref};

/// See [`RouterHandle::deliver_late`](crate::extension::RouterHandle::deliver_late).
pub(crate) fn deliver(
    router: &Router,
    account: &BareJid,
    message: &Stanza,
    dedup_id: DedupId,
    sent: SystemTime,
) {
    let Ok(mut message) = Stanza::parse_bytes(with_delay(message, account.domain(), sent)) else {
        return;
    };
    let Some(to) = message.to.clone() else { return };
    if to.bare_str() != account.as_str() {
        return router.copy_to_senders_sessions(&message, dedup_id, &DeliveryToken::default());
    }
    if router.local_router.filter_arriving(&message) != HookVerdict::Pass {
        return;
    }
    let _choice = router.resumption.choices.begin();
    let entries = router.modules.sessions.of(account.as_str());
    let candidates = entries.iter().map(|entry| DeliveryCandidate {
        resource: entry.row.jid.split_once('/').map_or("", |(_, resource)| resource),
        priority: entry.row.priority,
        is_disconnected: entry.row.flags & DISCONNECTED != 0,
    });
    let candidates: Vec<_> = candidates.collect();
    // a later login finds the message in the archive
    let DeliveryPlan::Sessions(indexes) = delivery::plan(message.kind, to.resource(), &candidates)
    else {
        return;
    };
    let chosen: SessionRefs =
        indexes.iter().filter_map(|index| entries.get(*index)).map(session_ref).collect();
    let copies =
        router.local_router.copies_for_sessions(&message, CopySide::Received(&entries, &chosen));
    router.local_router.clean_for_delivery(&mut message);
    router.deliver(&message, chosen, RouteContext { dedup_id, ..RouteContext::default() });
    router.deliver_copies(copies, dedup_id, DeliveryToken::default());
}
