//! Sends the roster pushes that this node's sessions have missed. This happens in a round, and when changed
//! rows arrive by anti-entropy. This node asks the account's home node to send the pushes, so that they stay
//! in order with the account's other changes. The home node does so once both nodes have the same rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::contact::Contact;
use jabiru_accounts::contacts::{ROSTER, SUBSCRIPTIONS};
use jabiru_accounts::roster_summary::RosterSummary;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::session::{BoundSession, INTERESTED};
use jabiru_store::engine::StoreError;
use jabiru_util::backoff::Backoff;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::pushes::ask_home_node;
use crate::Router;
use crate::archive::period::Period;
use crate::extension::{Effect, Modules};
use crate::im::roster::{self, interested_sessions, push_query, push_stanza};

/// Asks the home node of an account to push contacts. The string is a hash of the caller's rows for these
/// contacts. The home node pushes only if its own rows match, and otherwise answers `false`.
pub(super) const PUSH: Service<(LateContacts, String), bool> =
    Service::new(133, "late changes of a roster", Codec::POSTCARD, Codec::POSTCARD).repeatable();

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LateContacts {
    pub(super) account: BareJid,
    /// For each contact, `true` if its roster item has changed, and `false` if only its subscription has. In
    /// the second case, a contact without a roster item is not pushed.
    pub(super) contacts: BTreeMap<BareJid, bool>,
}

impl LateContacts {
    async fn read(&self, router: &Router) -> Result<Vec<Contact>, StoreError> {
        let modules = &router.modules;
        modules.durable.refresh(self.account.as_str()).await?;
        modules.durable.load(self.account.as_str()).await?;
        self.contacts.keys().map(|jid| modules.contacts.own_contact(&self.account, jid)).collect()
    }
}

pub(super) fn serve(router: &Arc<Router>) {
    let durable = &router.modules.durable;
    durable.on_arrival(ROSTER.schema(), router, |router, keys| push_arrived(router, keys, true));
    durable.on_arrival(SUBSCRIPTIONS.schema(), router, |router, keys| {
        push_arrived(router, keys, false);
    });
    router.modules.cluster.serve_in_queue(
        PUSH,
        (router, &router.account_queues),
        |(late, _)| late.account.as_str(),
        async |router, (late, version)| push(&router, &late, &version).await,
    );
}

fn is_wanted_here(router: &Router, account: &BareJid) -> bool {
    let sessions = router.modules.sessions.local_sessions(account);
    sessions.iter().any(|session| session.row().flags & INTERESTED != 0)
}

fn push_arrived(router: Arc<Router>, keys: &[Vec<u8>], is_item: bool) {
    let keys = keys.to_vec();
    spawn(async move {
        let mut open = BTreeMap::<BareJid, BTreeMap<BareJid, bool>>::new();
        for key in &keys {
            if let Some((account, contact)) =
                str::from_utf8(key).ok().and_then(|key| key.split_once('\0'))
                && let (Ok(account), Ok(contact)) =
                    (BareJid::parse(account), BareJid::parse(contact))
            {
                if !is_item {
                    // The other side of the split may have ended this subscription. It did not know this
                    // node's sessions, so it could not tell the contact that they are unavailable.
                    for session in router.modules.sessions.local_sessions(&account) {
                        router.presence.hide_from(&session, &[contact.clone().into()]);
                    }
                }
                if is_wanted_here(&router, &account) {
                    open.entry(account).or_default().insert(contact, is_item);
                }
            }
        }
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
        loop {
            for (account, contacts) in std::mem::take(&mut open) {
                let late = LateContacts { account, contacts };
                // retries while a session on any node wants pushes, because the session may have moved
                let is_wanted = !interested_sessions(&router.modules, &late.account).is_empty();
                if is_wanted && !request_push(&router, &late).await {
                    open.insert(late.account, late.contacts);
                }
            }
            if open.is_empty() {
                return;
            }
            sleep(backoff.next_pause()).await;
        }
    });
}

/// Pushes the contacts of `account` that changed in `period`, except those that are up to date in all of
/// `sessions`. Returns `false` if the caller must try again.
pub(super) async fn push_changed(
    router: &Router,
    account: &BareJid,
    sessions: &[Arc<BoundSession>],
    period: Period,
) -> bool {
    let Ok(late) = missed_in(router, account, sessions, period).await else { return false };
    late.contacts.is_empty() || request_push(router, &late).await
}

async fn missed_in(
    router: &Router,
    account: &BareJid,
    sessions: &[Arc<BoundSession>],
    period: Period,
) -> Result<LateContacts, StoreError> {
    let durable = &router.modules.durable;
    durable.refresh(account.as_str()).await?;
    let rows = durable.load(account.as_str()).await?;
    let millis = period.first / 1_000..=period.last / 1_000;
    let mut contacts = BTreeMap::new();
    contacts.extend(rows.changed_in(&SUBSCRIPTIONS, &millis)?.into_iter().map(|jid| (jid, false)));
    contacts.extend(rows.changed_in(&ROSTER, &millis)?.into_iter().map(|jid| (jid, true)));
    if !contacts.is_empty() {
        remove_shown(&router.modules, account, sessions, &mut contacts);
    }
    Ok(LateContacts { account: account.clone(), contacts })
}

/// Removes from `contacts` those whose current state all `sessions` already have. Unreadable contacts stay.
fn remove_shown(
    modules: &Modules,
    account: &BareJid,
    sessions: &[Arc<BoundSession>],
    contacts: &mut BTreeMap<BareJid, bool>,
) {
    let whole = || roster::get(modules, account, None).ok().map(|reply| reply.payload);
    let interested = sessions.iter().filter(|session| session.row().flags & INTERESTED != 0);
    let mut outdated = Vec::from_iter(interested.map(|session| session.shown_roster()));
    outdated.retain(|shown| !shown.has_roster(whole));
    contacts.retain(|jid, _| {
        let Ok(contact) = modules.contacts.own_contact(account, jid) else { return true };
        let query = push_query(&modules.contacts.merge_shared(account, contact), None);
        outdated.iter().any(|shown| !shown.has_push(&query))
    });
}

/// Asks the home node to push the roster items in `late`. Returns `false` if the caller must try again.
async fn request_push(router: &Router, late: &LateContacts) -> bool {
    let Ok(contacts) = late.read(router).await else { return false };
    let request = (late.clone(), RosterSummary::of(&contacts).version());
    ask_home_node(router, PUSH, &late.account, &request).await
}

async fn push(router: &Router, late: &LateContacts, version: &str) -> bool {
    let Ok(contacts) = late.read(router).await else { return false };
    if RosterSummary::of(&contacts).version() != version {
        return false;
    }
    let account = &late.account;
    let sessions = interested_sessions(&router.modules, account);
    for (contact, is_item) in contacts.into_iter().zip(late.contacts.values()) {
        let contact = router.modules.contacts.merge_shared(account, contact);
        if contact.item.is_some() || *is_item {
            // omits the roster version, or the client would assume that no further changes are missing
            let query = push_query(&contact, None);
            let pushes = sessions.iter().map(|to| push_stanza(account, to, query.clone()));
            router.apply_effects(pushes.map(Effect::Route).collect());
        }
    }
    true
}
