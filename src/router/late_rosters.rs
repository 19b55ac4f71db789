//! Pushes the contacts whose rows a node has fetched by anti-entropy. They were changed out of its
//! reach, so its clients may have got no push. The account's home node makes the push, in order with
//! the other changes of the account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_accounts::contacts::{ROSTER, SUBSCRIPTIONS};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::session::INTERESTED;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Router;
use crate::extension::Effect;
use crate::im::roster::{interested_sessions, push_query, push_stanza};

/// Asks the home node of an account to push contacts as it has them.
const PUSH: Service<LateContacts, ()> =
    Service::new(133, "late changes of a roster", Codec::POSTCARD, Codec::POSTCARD)
        .since(Protocol::V5)
        .repeatable();

/// How much later than the node of a client the home node may get the same rows. This is an unmeasured
/// default.
const LATER_TIME_MAX: Duration = Duration::from_secs(60);

/// When this node has last pushed late contacts of each account. If it fetches rows of such an account
/// afterwards, it has pushed too early. Other rows that it had missed were pushed by another home node.
#[derive(Debug, Default)]
pub(crate) struct RequestedAccounts(Mutex<RecentRequests>);

#[derive(Debug, Default)]
struct RecentRequests {
    by_account: BTreeMap<Box<str>, Instant>,
    swept: Option<Instant>,
}

impl RequestedAccounts {
    fn insert(&self, account: &str) {
        let mut recent = self.0.lock();
        if recent.swept.is_none_or(|at| at.elapsed() > LATER_TIME_MAX) {
            recent.by_account.retain(|_, at| at.elapsed() < LATER_TIME_MAX);
            recent.swept = Some(Instant::now());
        }
        recent.by_account.insert(account.into(), Instant::now());
    }

    fn contains(&self, account: &str) -> bool {
        self.0.lock().by_account.get(account).is_some_and(|at| at.elapsed() < LATER_TIME_MAX)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct LateContacts {
    account: BareJid,
    contacts: Vec<BareJid>,
    /// Whether a contact without a roster item has lost it. A stranger's request has none either.
    may_be_removed: bool,
}

pub(crate) fn serve(router: &Arc<Router>) {
    let durable = &router.modules.durable;
    durable.on_arrival(ROSTER.schema(), router, |router, keys| request_pushes(router, keys, true));
    durable.on_arrival(SUBSCRIPTIONS.schema(), router, |router, keys| {
        request_pushes(router, keys, false);
    });
    router.modules.cluster.serve_in_queue(
        PUSH,
        (router, &router.account_queues),
        |late| late.account.as_str(),
        async |router, late| push(&router, late).await,
    );
}

fn request_pushes(router: Arc<Router>, keys: &[Vec<u8>], may_be_removed: bool) {
    let keys = keys.to_vec();
    spawn(async move {
        let mut by_account = BTreeMap::<&str, Vec<BareJid>>::new();
        for key in &keys {
            if let Some((account, contact)) =
                str::from_utf8(key).ok().and_then(|key| key.split_once('\0'))
            {
                by_account.entry(account).or_default().extend(BareJid::parse(contact));
            }
        }
        for (name, contacts) in by_account {
            let Ok(account) = BareJid::parse(name) else { continue };
            let was_asked = router.late_rosters.contains(name);
            let is_due = router.modules.sessions.of(name).iter().any(|entry| {
                entry.row.flags & INTERESTED != 0 && (was_asked || entry.owner == router.me())
            });
            let late = LateContacts { account, contacts, may_be_removed };
            if is_due && let Err(error) = router.modules.cluster.call_home(PUSH, name, &late).await
            {
                warn!(account = name, %error, "cannot push contacts: clients lack a change until their next login");
            }
        }
    });
}

async fn push(router: &Router, LateContacts { account, contacts, may_be_removed }: LateContacts) {
    router.late_rosters.insert(account.as_str());
    let modules = &router.modules;
    modules.durable.load_all([account.as_str()]).await;
    let sessions = interested_sessions(modules, &account);
    for jid in contacts {
        match modules.contacts.contact(&account, &jid) {
            Ok(contact) if contact.item.is_some() || may_be_removed => {
                // the roster's version would cover rows whose pushes are still to come
                let query = push_query(&contact, None);
                let pushes = sessions.iter().map(|to| push_stanza(&account, to, query.clone()));
                router.apply_effects(pushes.map(Effect::Route).collect());
            }
            Ok(_) => {}
            Err(error) => {
                return warn!(%account, %error, "cannot read a roster: clients may lack a change");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn late_contacts_keep_their_wire_format() {
        let [account, contact] = ["a@b", "c@d"].map(|jid| BareJid::parse(jid).expect("an address"));
        let late = LateContacts { account, contacts: vec![contact], may_be_removed: true };
        let mut wire_format = WireFormatTest::load("router", "late contacts");
        wire_format.check_encoding("topic and request", &PUSH.sample(&late, &()));
        wire_format.finish();
    }
}
