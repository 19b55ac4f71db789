//! Gives sessions the PEP items of a period in which nodes were apart, from the merged rows. Like the last
//! items at a login, a client may have them already. The same goes for a period in which rows could not be
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jabiru_accounts::access_model::AccessModel;
use jabiru_host::thread::spawn_blocking;
use jabiru_router::archive::period::Period;
use jabiru_router::extension::{Effect, RouterHandle, Separation};
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{AVATAR_METADATA, BOOKMARKS};
use jabiru_xmpp::stanza::Stanza;

use crate::options::NodeOptions;
use crate::pep::bookmarks;
use crate::pep::notifier::{PepNotifier, or_later};
use crate::pep::remote_clients::probe_remote_contacts;
use crate::pep::store::PepStore;
use crate::store::OF_ACCOUNTS;
use crate::xml::{self, NodeEvent};

/// Number of accounts whose subscriptions are looked up at once. This is an unmeasured default.
const LOOKUP_ACCOUNTS: usize = 1_000;

/// The sessions that catch up, and what they follow.
#[derive(Debug, Default)]
struct Readers {
    sessions: BTreeSet<SessionNumber>,
    /// The PEP nodes that their capabilities name.
    nodes: BTreeSet<Box<str>>,
    /// The accounts that they follow, each with whether there is an explicit subscription.
    publishers: BTreeMap<BareJid, bool>,
}

impl PepNotifier {
    /// Implements `PresenceHooks::catch_up`.
    pub(super) async fn catch_up(
        self: Arc<Self>,
        router: Arc<dyn RouterHandle>,
        separation: Arc<Separation>,
    ) -> Option<()> {
        let mut readers = Readers::default();
        for sessions in separation.sessions.chunks(LOOKUP_ACCOUNTS) {
            let names: Vec<&str> = sessions.iter().map(|it| it.jid.as_jid().bare_str()).collect();
            let found =
                router.modules().durable.find_by_address(&OF_ACCOUNTS.subscribers, &names).await;
            for name in found.ok()?.owners() {
                readers.publishers.extend(BareJid::parse(&name).map(|account| (account, true)));
            }
        }
        let send = move || {
            for session in &separation.sessions {
                readers.add(&*router, session);
            }
            let modules = router.modules();
            let is_meant = |session: &BoundSession| readers.sessions.contains(&session.number);
            let deliver = |node: &str, access: &AccessModel, event: &Stanza| {
                self.deliver_event(&router, (node, access), event, &is_meant);
            };
            for (account, has_subscribers) in &readers.publishers {
                let is_followed = |node: &str| {
                    *has_subscribers || node == BOOKMARKS || readers.nodes.contains(node)
                };
                let store = PepStore::of(&modules.durable, account);
                let sent = send_missed(&store, separation.period, &is_followed, &deliver);
                or_later(modules, account, sent);
            }
            modules.unread.reach_back(separation.period.first);
        };
        spawn_blocking(send).await.ok()
    }

    /// Implements `PresenceHooks::send_events_again`.
    pub(super) fn send_again(
        &self,
        router: &Arc<dyn RouterHandle>,
        account: &BareJid,
        period: Period,
    ) {
        let modules = router.modules();
        let members = modules.cluster.members();
        let is_home = members.home_node(account.as_str().as_bytes()) == members.me();
        let deliver = |node: &str, access: &AccessModel, event: &Stanza| {
            if node == AVATAR_METADATA {
                self.avatar_hashes.rebroadcast(&**router, account);
            }
            self.deliver_event(router, (node, access), event, &|_| true);
            if is_home {
                self.send_event_to_remote(&**router, node, access, event);
            }
        };
        let store = PepStore::of(&modules.durable, account);
        or_later(modules, account, send_missed(&store, period, &|_| true, &deliver));
        if is_home {
            // clients on other servers that are found anew get the last items
            self.remote_clients.remove(account.as_str());
            probe_remote_contacts(&**router, account);
        }
    }
}

fn send_missed(
    store: &PepStore<'_>,
    period: Period,
    is_followed: &dyn Fn(&str) -> bool,
    deliver: &dyn Fn(&str, &AccessModel, &Stanza),
) -> Result<(), StoreError> {
    for (node, options) in store.nodes()? {
        if !is_followed(&node) || !options.delivery.is_on {
            continue;
        }
        let mut has_changed = false;
        // a change during the pass may have been overtaken by an older item
        for _ in 0..2 {
            let write_count = store.write_count()?;
            let events = events_in(store, (&node, &options), period)?;
            for event in &events {
                deliver(&node, &options.access, event);
            }
            has_changed |= !events.is_empty();
            if events.is_empty() || store.write_count()? == write_count {
                break;
            }
        }
        if has_changed
            && node == BOOKMARKS
            && let Effect::SendPepEvent { node, access, event } =
                bookmarks::old_notification(store)?
        {
            deliver(&node, &access, &event);
        }
    }
    Ok(())
}

impl Readers {
    fn add(&mut self, router: &dyn RouterHandle, session: &BoundSession) {
        self.sessions.insert(session.number);
        let nodes = Arc::clone(&session.pep_interests().nodes);
        if nodes.is_empty() {
            return;
        }
        self.nodes.extend(nodes.iter().cloned());
        let modules = router.modules();
        let account = session.jid.bare();
        for contact in modules.presence_contacts(&account).watched(&account, |_| true) {
            if modules.serves(contact.domain()) {
                self.publishers.entry(contact).or_default();
            }
        }
    }
}

/// The events for the changes of a node in `period`. The last one is that of its latest item.
fn events_in(
    store: &PepStore<'_>,
    (node, options): (&str, &NodeOptions),
    period: Period,
) -> Result<Vec<Stanza>, StoreError> {
    let event =
        |change: NodeEvent<'_>| xml::configured_event(store.account, (node, options), change);
    let items = store.items(node)?;
    let mut events = Vec::new();
    // an item that its successor has pushed out is no news
    if options.notify_retract && (items.is_empty() || options.items_max != Some(1)) {
        for (id, _) in store.removed_items(node, period)? {
            events.push(event(NodeEvent::Retracted(&[id])));
        }
    }
    for (index, (id, item)) in items.iter().enumerate().rev() {
        let is_latest = index == 0 && !events.is_empty();
        if is_latest || (period.first..=period.last).contains(&item.time) {
            let to = item.publisher.as_ref().map(|by| by.jid.clone().into());
            events.push(Stanza {
                to,
                ..event(NodeEvent::published(store.account, options, id, item))
            });
        }
    }
    Ok(events)
}
