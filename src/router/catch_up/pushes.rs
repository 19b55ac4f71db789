//! Asks the home node of an account for late pushes. The home node pushes only to the sessions that it knows.
//! If it has only just met this node, it may lack their rows, so this node passes a barrier with it first.

use jabiru_cluster::services::Service;
use jabiru_xmpp::jid::BareJid;

use crate::Router;

/// Returns whether the sessions of this node get the pushes. If not, the caller must ask again.
pub(super) async fn ask_home_node<Q>(
    router: &Router,
    service: Service<Q, bool>,
    account: &BareJid,
    request: &Q,
) -> bool {
    let cluster = &router.modules.cluster;
    let home = router.home_node_of(account);
    if home != router.me() {
        cluster.barrier_with(home).await;
    }
    cluster.call_home(service, account.as_str(), request).await == Ok(true)
        && router.home_node_of(account) == home
}
