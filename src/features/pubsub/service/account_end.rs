//! Removes the affiliations and subscriptions of ended accounts. Their bans stay. So do their
//! items and their nodes, which then count towards nobody's limits, and may have no owner until an
//! operator names one.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::Router;
use jabiru_router::account_end::{AccountEndFuture, AccountEndListener, EndedAccounts};
use jabiru_router::extension::Modules;
use jabiru_store::change::ChangeError;
use jabiru_xmpp::jid::BareJid;

use crate::pubsub::affiliation::Affiliation;
use crate::pubsub::service::Pubsub;
use crate::pubsub::service::ledger::{CHANGE_TIME_MAX, LINKS, USAGE};
use crate::pubsub::store::RowOwner;

/// Has the home node of the node with this [`RowOwner::name`] remove the accounts from it.
const FORGET: Service<(String, EndedAccounts), Result<(), ChangeError>> =
    Service::new(164, "ended accounts in pubsub nodes", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(CHANGE_TIME_MAX)
        .since(Protocol::V4);

/// Number of nodes that are changed at the same time.
const PARALLEL_MAX: usize = 32;

impl AccountEndListener for Pubsub {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            let mut nodes: BTreeMap<String, EndedAccounts> = BTreeMap::new();
            for (account, millis) in &ended.0 {
                let rows = modules.durable.load(account.as_str()).await?;
                let linked = rows.all(&LINKS)?.into_iter().map(|(node, _)| node);
                for node in linked.chain(rows.all(&USAGE)?.into_iter().map(|(node, _)| node)) {
                    nodes.entry(node).or_default().0.insert(account.clone(), *millis);
                }
            }
            let calls = stream::iter(nodes).map(|request| {
                let cluster = Arc::clone(&modules.cluster);
                async move {
                    let answer = cluster.call_home(FORGET, &request.0, &request).await;
                    answer.map_err(|error| ChangeError::Store(error.to_string()))?
                }
            });
            calls.buffer_unordered(PARALLEL_MAX).try_collect::<()>().await?;
            Ok(Vec::new())
        })
    }
}

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_in_queue(
        FORGET,
        (router, &router.account_queues),
        |(node, _)| node,
        |router, (node, ended)| async move { forget(&router.modules, &node, &ended).await },
    );
}

async fn forget(modules: &Modules, name: &str, ended: &EndedAccounts) -> Result<(), ChangeError> {
    let Some(owner) = RowOwner::parse(name) else { return Ok(()) };
    let _rows = modules.durable.load(name).await?;
    let (store, node) = (owner.store(&modules.durable), owner.node());
    for account in ended.unused(modules, ended.accounts())? {
        let mut changes = store.removal_of_user(node, &account)?;
        if let Some(mut options) = store.node(node)?
            && let Some(origin) = options.origin.as_mut().filter(|origin| origin.payer == account)
        {
            origin.payer = owner.address().clone();
            changes.push(store.update_node(node, &options)?);
        }
        store.commit(changes).await?;
        let mut changes = vec![USAGE.remove(account.as_str(), name)];
        if store.own_affiliation(node, &account)? == Affiliation::None {
            changes.push(LINKS.remove(account.as_str(), name));
        }
        modules.durable.change(changes).await?;
    }
    Ok(())
}
