//! Gives sessions the PEP items of a period in which nodes were apart, from the merged rows. Like the last
//! items at a login, a client may have them already.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jabiru_host::thread::spawn_blocking;
use jabiru_router::archive::period::Period;
use jabiru_router::extension::{Effect, RouterHandle, Separation};
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::BOOKMARKS;
use jabiru_xmpp::stanza::Stanza;

use crate::options::NodeOptions;
use crate::pep::bookmarks;
use crate::pep::notifier::PepNotifier;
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
            readers
                .publishers
                .keys()
                .try_for_each(|it| self.send_missed(&router, it, &readers, &separation))
        };
        spawn_blocking(send).await.ok()?.ok()
    }

    fn send_missed(
        &self,
        router: &Arc<dyn RouterHandle>,
        account: &BareJid,
        readers: &Readers,
        separation: &Separation,
    ) -> Result<(), StoreError> {
        let store = PepStore::of(&router.modules().durable, account);
        let is_meant = |session: &BoundSession| readers.sessions.contains(&session.number);
        let has_subscribers = readers.publishers.get(account) == Some(&true);
        for (node, options) in store.nodes()? {
            let is_followed =
                has_subscribers || node == BOOKMARKS || readers.nodes.contains(node.as_str());
            if !is_followed || !options.delivery.is_on {
                continue;
            }
            let mut has_changed = false;
            // a change during the pass may have been overtaken by an older item
            for _ in 0..2 {
                let write_count = store.write_count()?;
                let events = events_in(&store, (&node, &options), separation.period)?;
                for event in &events {
                    self.deliver_event(router, (&node, &options.access), event, &is_meant);
                }
                has_changed |= !events.is_empty();
                if events.is_empty() || store.write_count()? == write_count {
                    break;
                }
            }
            if has_changed
                && node == BOOKMARKS
                && let Effect::SendPepEvent { node, access, event } =
                    bookmarks::old_notification(&store)?
            {
                self.deliver_event(router, (&node, &access), &event, &is_meant);
            }
        }
        Ok(())
    }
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
        for contact in modules.contacts.presence_contacts(&account).watched(&account, |_| true) {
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
