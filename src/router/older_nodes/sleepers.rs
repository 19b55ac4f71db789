//! A node of 0.2.0 puts a message for sleeping sessions only into the mailbox. While one is a member,
//! all nodes do so, each resumed session fetches, and the home node wakes the clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{BoundSession, DISCONNECTED, SessionRef};
use jabiru_util::supervision::spawn;
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::watch;
use tokio::time::timeout_at;

use super::{are_among, is_newer};
use crate::Router;

/// Asks a home node to answer when it has the messages that other nodes have sent it for storage.
const AWAIT_MESSAGES: Service<(), ()> =
    Service::new(122, "messages on their way to a home node", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(5))
        .repeatable();

/// Upper bound of [`hold_until_completion`], reached if an older node has just joined instead. A loss is
/// noticed in less than a second. This is an unmeasured default.
const HOLD_TIME_MAX: Duration = Duration::from_secs(3);

/// How much later than this node another one may miss the last older node. This is an unmeasured default.
const LAG_MAX: Duration = Duration::from_secs(15);

/// Answers other nodes, and completes the queues whenever the last older node has left.
pub(crate) fn serve(router: &Arc<Router>) {
    let cluster = &router.modules.cluster;
    cluster.serve_async(AWAIT_MESSAGES, router, |router, ()| async move {
        router.modules.cluster.barrier().await;
    });
    let mut members = cluster.watch_members();
    let router = Arc::clone(router);
    spawn(async move {
        while members.wait_for(|members| are_among(members)).await.is_ok() {
            router.offline.lacks_queued.send_replace(true);
            if members.wait_for(|members| !are_among(members)).await.is_err() {
                return;
            }
            let (barrier, passed) = watch::channel(());
            for session in router.modules.sessions.all_local().iter().filter(|it| it.is_asleep()) {
                let mut passed = passed.clone();
                router.offline.fetch_after(session, None, async move {
                    let _ = passed.changed().await;
                });
            }
            router.modules.cluster.barrier().await;
            drop(barrier);
            *router.offline.completed.lock() = Some(Instant::now());
            router.offline.lacks_queued.send_replace(false);
        }
    });
}

/// If the last older node has left, waits until this node knows that and fetches for `session`. Otherwise
/// the session would pass on new messages ahead of those in the mailbox.
pub(crate) async fn wait_for_completion(router: &Router, session: &BoundSession) {
    let mut lacks_queued = router.offline.lacks_queued.subscribe();
    if !*lacks_queued.borrow() || !session.is_asleep() {
        return;
    }
    let cluster = &router.modules.cluster;
    let members = cluster.members();
    // one that answers is enough
    for older in members.others().map(|it| it.node.id).filter(|id| !is_newer(&members, *id)) {
        cluster.barrier_with(older).await;
        if cluster.members().contains(older) {
            return;
        }
    }
    let _ = lacks_queued.wait_for(|lacks| !lacks || are_among(&cluster.members())).await;
}

/// Whether a successor's queue may lack messages of the mailbox, because the node of its predecessor may
/// not have completed it.
pub(crate) fn may_inherit_gaps(router: &Router) -> bool {
    !router.offline.are_queues_complete()
        || *router.offline.lacks_queued.borrow()
        || router.offline.completed.lock().is_some_and(|time| time.elapsed() < LAG_MAX)
}

/// To be called before a message is queued for `to` whose sender knows no older node. That may be before
/// this node has completed the queues, and the message must not pass those in the mailbox. A resumption
/// waits for the fetch too.
pub(crate) fn hold_until_completion(router: &Router, to: &[SessionRef]) {
    if !*router.offline.lacks_queued.borrow() {
        return;
    }
    let here = to.iter().filter(|to| to.owner == router.me());
    let sessions = here.filter_map(|to| router.modules.sessions.local(to.number));
    let end = tokio::time::Instant::now() + HOLD_TIME_MAX;
    for session in sessions.filter(|it| it.is_asleep()) {
        let mut lacks_queued = router.offline.lacks_queued.subscribe();
        router.offline.fetch_after(&session, None, async move {
            let _ = timeout_at(end, lacks_queued.wait_for(|lacks| !lacks)).await;
        });
    }
}

/// Waits until the home node has the messages that were sent to it in place of a former session.
pub(crate) async fn wait_for_home_node(router: &Router, former: &BoundSession) {
    let cluster = &router.modules.cluster;
    if former.is_asleep() && are_among(&cluster.members()) {
        let _ = cluster.call(AWAIT_MESSAGES, router.home_node_of(&former.jid.bare()), &()).await;
    }
}

/// Whether this node, as home node, must store a message that another node has sent it for
/// storage, although the client has resumed its session since. The sender's later messages go
/// straight to the successor and would overtake this one, but they wait for stored ones.
pub(crate) fn must_pass_store(router: &Router, stanza: &Stanza) -> bool {
    let cluster = &router.modules.cluster;
    let to = stanza.to.as_ref().filter(|_| are_among(&cluster.members()));
    let Some(to) = to else { return false };
    let entries = cluster.tables().sessions.find(to.bare_str());
    let is_replaced = |former: &SessionRow| {
        entries.iter().any(|later| later.row.jid == former.jid && later.row.bound > former.bound)
    };
    entries.iter().any(|entry| entry.row.flags & DISCONNECTED != 0 && is_replaced(&entry.row))
        && decide_offline(stanza) == OfflineDecision::Store
        && router.home_node_of(&to.bare()) == router.me()
}
