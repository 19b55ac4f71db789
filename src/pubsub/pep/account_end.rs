//! Ends the access that an ended account had to the PEP nodes of other accounts: its subscriptions
//! and affiliations, and its place in the roster groups that may read a node.

use std::sync::Arc;

use jabiru_accounts::access_model::AccessModel;
use jabiru_accounts::contact::RosterItem;
use jabiru_accounts::contacts::ROSTER;
use jabiru_router::account_end::{
    AccountEndFuture, AccountEndListener, EndedAccounts, change_holders, find_holders,
};
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_router::im::roster_admin;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;

use crate::affiliation::Affiliation;
use crate::pep::store::PepStore;

/// The listener for PEP.
#[derive(Debug)]
pub(super) struct PepListener;

/// What lets an ended account read the PEP data of another one.
enum Access {
    /// A subscription or an affiliation in the node with this name.
    Node(String),
    /// Groups in its roster item. The value is the item without these groups.
    Groups(RosterItem),
}

impl AccountEndListener for PepListener {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(find_holders(modules, Arc::clone(&ended), move |modules, account| {
            Ok(!find_access(modules, &ended, account)?.is_empty())
        }))
    }

    fn on_each_node(
        self: Arc<Self>,
        router: Arc<dyn RouterHandle>,
        ended: Arc<EndedAccounts>,
        mut holders: Vec<BareJid>,
    ) -> AccountEndFuture {
        holders.retain(|holder| router.modules().serves(holder.domain()));
        Box::pin(async move {
            let change = |account| end_access(Arc::clone(&router), Arc::clone(&ended), account);
            change_holders(&router, holders, change).await
        })
    }
}

async fn end_access(
    router: Arc<dyn RouterHandle>,
    ended: Arc<EndedAccounts>,
    account: BareJid,
) -> Result<(), ChangeError> {
    let modules = router.modules();
    for (reader, access) in find_access(modules, &ended, &account)? {
        if ended.unused(modules, [&reader])?.is_empty() {
            continue;
        }
        match access {
            Access::Node(node) => {
                let store = PepStore::of(&modules.durable, &account);
                store.commit(store.removal_of_user(&node, &reader)?).await?;
            }
            Access::Groups(item) => {
                let set = roster_admin::set_contact(modules, &account, &reader, (Some(item), None));
                let (_, effects) =
                    set.await.map_err(|error| ChangeError::Store(format!("{account}: {error}")))?;
                router.apply_effects(effects);
            }
        }
    }
    Ok(())
}

fn find_access(
    modules: &Modules,
    ended: &EndedAccounts,
    account: &BareJid,
) -> Result<Vec<(BareJid, Access)>, StoreError> {
    let store = PepStore::of(&modules.durable, account);
    let mut found = Vec::new();
    for (node, subscriber) in store.all_subscriptions()?.into_iter().chain(store.all_pending(None)?)
    {
        if ended.contains(&subscriber.bare()) {
            found.push((subscriber.bare(), Access::Node(node)));
        }
    }
    for (node, user, affiliation) in store.affiliations(None)? {
        if ended.contains(&user) && affiliation != Affiliation::Outcast {
            found.push((user, Access::Node(node)));
        }
    }
    for reader in ended.named_in(modules, &ROSTER, account)? {
        let item = modules.contacts.own_contact(account, &reader)?.item;
        let Some(mut item) = item.filter(|item| !item.groups.is_empty()) else { continue };
        let count = item.groups.len();
        for (_, options) in store.nodes()? {
            if let AccessModel::Roster(groups) = &options.access {
                item.groups.retain(|group| !groups.contains(group));
            }
        }
        if item.groups.len() < count {
            found.push((reader, Access::Groups(item)));
        }
    }
    Ok(found)
}
