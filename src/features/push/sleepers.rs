//! Wakes a client whose stream the server has ended while the client slept, so that it logs in and
//! enters its rooms again. A record of each such stream is on disk, because a restart of all nodes
//! ends the streams without a trace.

use std::sync::Arc;
use std::time::Duration;

use jabiru_router::extension::{Modules, RouterHandle, StreamEnd};
use jabiru_store::change::DurableChange;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::{BareJid, FullJid};
use tokio::time::sleep;

use crate::account_tables::SLEEPING_STREAMS;
use crate::push::notifier::PushNotifier;

/// How long after the loss or the start of a node its clients are woken. The other side of a short
/// network split may be back by then, and so may a push service that is a component. This is an
/// unmeasured default.
const WAKE_AFTER: Duration = Duration::from_secs(2);

/// Number of records that are read at a time.
const PAGE_ROWS: usize = 256;

/// Records that the client `jid` sleeps.
pub(super) fn record(router: &Arc<dyn RouterHandle>, jid: &FullJid) {
    store(router, jid, SLEEPING_STREAMS.put(jid.as_jid().bare_str(), jid.resource(), &()));
}

/// In a queue, which keeps the changes of a record in order, and which a stopping node waits for.
fn store(router: &Arc<dyn RouterHandle>, jid: &FullJid, change: DurableChange) {
    let durable = Arc::clone(&router.modules().durable);
    let job = async move {
        // refused while older nodes are members; only a restart of all nodes needs the record
        if let Err(error) = durable.change([change]).await {
            debug!(%error, "cannot change the record of a sleeping client");
        }
    };
    router.run_in_account_queue(&format!("sleep {jid}"), Box::pin(job));
}

/// Removes the record of a stream that has ended, and wakes its client if it does not know that.
pub(super) fn end(
    notifier: &Arc<PushNotifier>,
    router: &Arc<dyn RouterHandle>,
    jid: &FullJid,
    end: StreamEnd,
) {
    let remove = |router: &Arc<dyn RouterHandle>, jid: &FullJid| {
        store(router, jid, SLEEPING_STREAMS.remove(jid.as_jid().bare_str(), jid.resource()));
    };
    if end == StreamEnd::Known {
        return remove(router, jid);
    }
    let (notifier, router, jid) = (Arc::clone(notifier), Arc::clone(router), jid.clone());
    spawn(async move {
        if end == StreamEnd::Lost {
            sleep(WAKE_AFTER).await;
        }
        let (modules, account) = (router.modules(), jid.bare());
        let _rows = modules.durable.load(account.as_str()).await;
        let is_back = has_session(modules, &jid);
        if !is_back && modules.accounts.may_be_used(&account) == Ok(true) {
            notifier.wake(&router, &account, jid.resource());
        }
        if !is_back || end == StreamEnd::Expired {
            remove(&router, &jid);
        }
    });
}

fn has_session(modules: &Modules, jid: &FullJid) -> bool {
    let entries = modules.sessions.of(jid.as_jid().bare_str());
    entries.iter().any(|entry| *entry.row.jid == *jid.as_str())
}

/// Wakes the recorded clients of this home node that have no session, once the node has joined.
pub(super) async fn wake_after_start(notifier: Arc<PushNotifier>, router: Arc<dyn RouterHandle>) {
    let modules = router.modules();
    let _ = modules.cluster.watch_members().wait_for(|members| members.is_home_candidate()).await;
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let page = match modules.durable.scan_table(&SLEEPING_STREAMS, &from, PAGE_ROWS).await {
            Ok(page) => page,
            Err(error) => return warn!(%error, "cannot read which clients were asleep"),
        };
        let members = modules.cluster.members();
        for (account, resource, ()) in page.rows {
            if let Some(jid) =
                BareJid::parse(&account).ok().and_then(|one| one.with_resource(&resource).ok())
                && members.home_node(account.as_bytes()) == members.me()
                && !has_session(modules, &jid)
            {
                end(&notifier, &router, &jid, StreamEnd::Lost);
            }
        }
        next = page.next;
    }
}
