//! Pushes "late" changes to clients: those that the database has committed after the request had failed.

use std::sync::Arc;

use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::Router;
use crate::extension::{LateCheck, Modules};
use crate::im::roster::{looks_different, push};

/// Pushes the changes of accounts' data that were committed after their request had failed. Runs forever.
pub async fn push_late_changes(router: Arc<Router>) {
    tokio::join!(check_rosters(&router), check_for_extensions(&router));
}

/// Pushes the roster changes that were committed after their request had failed. Without this push, a client
/// would never get such a change. The next push has a roster version that covers the change, so the client
/// would assume that its roster is current.
async fn check_rosters(router: &Arc<Router>) {
    let unanswered = &router.modules.contacts.unanswered;
    loop {
        for (account, before) in unanswered.take_decided(&router.modules.durable).await {
            let check: LateCheck = Box::new(move |modules: &Modules, account: &BareJid| {
                let stored = modules.contacts.own_contact(account, &before.jid)?;
                if !looks_different(&before, &stored) {
                    return Ok(Vec::new());
                }
                Ok(push(modules, account, &stored))
            });
            queue_check(router, &account, check);
        }
    }
}

async fn check_for_extensions(router: &Arc<Router>) {
    let modules = &router.modules;
    loop {
        for (account, check) in modules.unanswered.take_decided(&modules.durable).await {
            queue_check(router, &account, check);
        }
    }
}

fn queue_check(router: &Arc<Router>, account: &BareJid, check: LateCheck) {
    let shared = Arc::clone(router);
    let owner = account.clone();
    let job = async move {
        shared.modules.durable.load_all([owner.as_str()]).await;
        match check(&shared.modules, &owner) {
            Ok(effects) => shared.apply_effects(effects),
            Err(error) => {
                warn!(%owner, %error, "cannot read an account: clients may lack a change")
            }
        }
    };
    if router.account_queues.push(account.as_str(), job).is_err() {
        warn!(%account, "account queue is full: clients may lack a change");
    }
}
