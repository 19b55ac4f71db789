//! Pushes the changes of rosters that the database has committed after their requests had failed.
//! The next push has a version that includes them, so a client would otherwise never get them.

use std::sync::Arc;

use jabiru_session_manager::contact::Contact;
use jabiru_store::engine::StoreError;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::Router;
use crate::im::roster::{looks_different, push};

/// Runs until the process ends.
pub async fn push_late_changes(router: Arc<Router>) {
    loop {
        for (account, before) in router.modules.contacts.next_unanswered_changes().await {
            let shared = Arc::clone(&router);
            let name = account.clone();
            let job = async move {
                if let Err(error) = push_if_changed(&shared, &account, &before).await {
                    warn!(%account, %error, "cannot read a roster: clients may lack a change");
                }
            };
            if router.account_queues.push(name.as_str(), job).is_err() {
                warn!(account = %name, "account queue is full: clients may lack a roster change");
            }
        }
    }
}

async fn push_if_changed(
    router: &Router,
    account: &BareJid,
    before: &Contact,
) -> Result<(), StoreError> {
    router.modules.durable.load_all([account.as_str()]).await;
    let stored = router.modules.contacts.own_contact(account, &before.jid)?;
    if looks_different(before, &stored) {
        router.apply_effects(push(&router.modules, account, &stored)?);
    }
    Ok(())
}
