//! Makes a later account with the name of an ended one a stranger again: to the accounts that had
//! written to the ended one, and in this node's caches.

use std::sync::Arc;

use jabiru_router::account_end::{
    AccountEndFuture, AccountEndListener, EndedAccounts, change_holders, find_holders,
};
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;

use crate::abuse::AbuseFilter;
use crate::abuse::contacted::CONTACTED;

/// The listener for the rules for strangers.
#[derive(Debug)]
pub(super) struct StrangersListener;

impl AccountEndListener for StrangersListener {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            // otherwise it is not recorded that one account writes to another
            if !AbuseFilter::of(&modules).rules().config.own_accounts {
                return Ok(Vec::new());
            }
            let names = Arc::clone(&ended);
            let is_holder = move |modules: &Modules, account: &BareJid| {
                Ok(!removals(modules, &ended, account)?.is_empty())
            };
            find_holders(modules, names, is_holder).await
        })
    }

    fn on_each_node(
        self: Arc<Self>,
        router: Arc<dyn RouterHandle>,
        ended: Arc<EndedAccounts>,
        mut holders: Vec<BareJid>,
    ) -> AccountEndFuture {
        holders.retain(|holder| router.modules().serves(holder.domain()));
        Box::pin(async move {
            let change = |account: BareJid| {
                let (modules, ended) = (Arc::clone(router.modules()), Arc::clone(&ended));
                async move {
                    for removal in removals(&modules, &ended, &account)? {
                        modules.durable.change([removal]).await?;
                    }
                    Ok(())
                }
            };
            let result = change_holders(&router, holders, change).await;
            let filter = AbuseFilter::of(router.modules());
            filter.contacted.clear_cache();
            filter.strangers.forget_known();
            result
        })
    }
}

/// Builds the changes that forget that `account` has written to ended accounts.
fn removals(
    modules: &Modules,
    ended: &EndedAccounts,
    account: &BareJid,
) -> Result<Vec<DurableChange>, StoreError> {
    let mut removals = Vec::new();
    for other in ended.accounts() {
        if modules.durable.loaded(account.as_str())?.get(&CONTACTED, other)?.is_some()
            && !ended.unused(modules, [other])?.is_empty()
        {
            removals.push(CONTACTED.remove(account.as_str(), other));
        }
    }
    Ok(removals)
}
