//! Makes sure that the creation of an account is reported, even if its home node dies between
//! storing the account and storing the event. A note is written before both, and removed after them.

use std::sync::Arc;

use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_session_manager::server_events::ServerEvent;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::OwnerTable;
use jabiru_xmpp::jid::BareJid;

/// The accounts that are being created.
pub(super) const CREATIONS: OwnerTable<(), ()> =
    OwnerTable::of_names(167, "unreported accounts").with_backup(BackupPolicy::Excluded);

/// Number of rows that a search reads at a time.
const PAGE_ROWS: usize = 1_000;

/// Writes the note.
pub(super) async fn begin(modules: &Modules, account: &BareJid) -> Result<(), ChangeError> {
    modules.durable.change([CREATIONS.put(account.as_str(), &(), &())]).await?;
    Ok(())
}

/// Reports the account if it exists, and removes the note.
pub(super) async fn end(modules: &Modules, account: &BareJid) -> Result<(), ChangeError> {
    // two other disks may have confirmed the account before this node's
    modules.durable.flush().await;
    let incarnation = modules.durable.load(account.as_str()).await?.incarnation()?;
    if let Some(incarnation) = incarnation {
        let event = ServerEvent::AccountCreated(account, incarnation.created_millis());
        modules.sessions.events.report_and_wait(event).await?;
    }
    modules.durable.change([CREATIONS.remove(account.as_str(), &())]).await?;
    Ok(())
}

/// Ends the creations that were interrupted, of the accounts whose home node is this one.
pub(super) async fn end_interrupted(router: &Arc<dyn RouterHandle>) -> Result<(), StoreError> {
    let (modules, mut from) = (router.modules(), Some(Vec::new()));
    while let Some(start) = from {
        let page = modules.durable.scan_table(&CREATIONS, &start, PAGE_ROWS).await?;
        let members = modules.cluster.members();
        for (name, (), ()) in page.rows {
            let is_own = members.home_node(name.as_bytes()) == members.me();
            let Some(account) = BareJid::parse(&name).ok().filter(|_| is_own) else { continue };
            let modules = Arc::clone(modules);
            // in the queue, a creation that is under way ends first and takes its note along
            let job = async move {
                let rows = modules.durable.load(account.as_str()).await;
                if let Ok(Some(())) = rows.and_then(|rows| rows.get(&CREATIONS, &())) {
                    // after an error, the next search finds the note again
                    let _ = end(&modules, &account).await;
                }
            };
            router.run_in_account_queue(&name, Box::pin(job));
        }
        from = page.next;
    }
    Ok(())
}
