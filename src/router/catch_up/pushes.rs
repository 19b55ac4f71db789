//! Asks the home node of an account to send the pushes that sessions have missed. A home node that has only
//! just met this node may not know its sessions yet, so a barrier goes before the request.

use jabiru_cluster::services::Service;
use jabiru_xmpp::jid::BareJid;

use crate::Router;

/// Asks the home node of `account` for pushes. Returns `false` if the caller must ask again.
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
