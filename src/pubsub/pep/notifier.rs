//! Delivery of PEP events (XEP-0163 §4). Each account has a home node, the cluster node that makes
//! all changes to it. The home node of the publishing account sends an event to all cluster nodes,
//! and each of them delivers it to its own interested clients. This way the event also reaches a
//! client that is just logging in, whose session the home node does not know yet.
//!
//! `accounts/access_model` decides who may read a PEP node. `capabilities` finds out for
//! which PEP nodes a client wants events. `remote_clients` sends events to contacts on other
//! servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dashmap::DashMap;
use jabiru_accounts::access_model::AccessModel;
use jabiru_accounts::row_cache::AccountRowCache;
use jabiru_host::thread::spawn_blocking;
use jabiru_router::extension::{Modules, RouterHandle, VisibleAccounts};
use jabiru_router::unread_rows::read_contacts;
use jabiru_session_manager::pep_interests::{PepInterests, PepNodeNames};
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::circular::Circular;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::OLD_BOOKMARKS;
use jabiru_xmpp::stanza::Stanza;

use crate::access::may_read;
use crate::expiry::ItemKeeper;
use crate::options::{NodeOptions, SendLastItem};
use crate::pep::avatar::AvatarHashes;
use crate::pep::bookmarks;
use crate::pep::store::PepStore;
use crate::xml::{self, NodeEvent};

/// Maximum number of entries in the cache of PEP nodes. Each account and each of its PEP nodes
/// counts as one entry. A full cache takes about 30 MB (not measured).
const CACHED_ACCOUNTS_MAX: usize = 100_000;

/// Maximum total size of the copies that one cluster node makes of an event, for its own clients or
/// for other servers: see [`event_for`](xml::event_for).
pub(super) const COPIES_BYTES_MAX: usize = 12 << 20;

/// Delivers PEP events, and knows which clients want them.
#[derive(Debug)]
pub(super) struct PepNotifier {
    /// Cache of the names and options of accounts' PEP nodes. When a client comes online, the
    /// server needs the PEP nodes of all contacts of the client's account. With shared groups, an
    /// account can have thousands of contacts.
    nodes: AccountRowCache<(String, NodeOptions)>,
    /// The PEP nodes whose events clients want, by capabilities hash.
    pub(super) capabilities: DashMap<Box<str>, PepNodeNames>,
    /// For each account whose home node is this one, the clients on other servers that get the
    /// account's events.
    pub(super) remote_clients: DashMap<Box<str>, RemotePepClients>,
    /// The hashes of accounts' avatars, which are added to presence. When an account publishes a
    /// new avatar, its presence is sent again with the new hash.
    pub(super) avatar_hashes: AvatarHashes,
    pub(super) items: Arc<ItemKeeper>,
}

/// Clients on other servers that get events from one account.
#[derive(Debug, Default)]
pub(super) struct RemotePepClients {
    /// Whether presence probes were sent to the account's contacts, to find their online clients.
    /// If not, the next event triggers the probes. The answers fill `clients`, but the flag is set
    /// before they arrive.
    pub(super) is_complete: bool,
    /// The online clients, and the PEP nodes whose events they want.
    pub(super) clients: BTreeMap<Jid, PepInterests>,
}

impl Default for PepNotifier {
    fn default() -> Self {
        Self {
            nodes: AccountRowCache::new(CACHED_ACCOUNTS_MAX),
            capabilities: DashMap::new(),
            remote_clients: DashMap::new(),
            avatar_hashes: AvatarHashes::default(),
            items: Arc::default(),
        }
    }
}

impl PepNotifier {
    /// Delivers an event of the PEP node `node` to the sessions on this cluster node that want it.
    pub(super) fn deliver_event(
        &self,
        router: &Arc<dyn RouterHandle>,
        (node, access): (&str, &AccessModel),
        event: &Stanza,
        is_meant: &dyn Fn(&BoundSession) -> bool,
    ) {
        let Some(account) = event.from.as_ref().map(Jid::bare) else { return };
        let modules = router.modules();
        let is_here = |jid: &BareJid| !modules.sessions.local_sessions(jid).is_empty();
        let readers = notified_accounts(modules, &account, (node, access), is_here);
        let readers: BTreeSet<BareJid> = readers.into_iter().collect();
        let subscribers: BTreeSet<Jid> =
            subscribers(modules, &account, node, access).into_iter().collect();
        let others =
            subscribers.iter().map(Jid::bare).filter(|subscriber| !readers.contains(subscriber));
        let accounts = readers.iter().cloned().chain(BTreeSet::from_iter(others));
        let sessions: Vec<_> =
            accounts.flat_map(|reader| modules.sessions.local_sessions(&reader)).collect();
        let wants_event = |session: &BoundSession, interests: &PepInterests| {
            interests.nodes.contains(node) && readers.contains(&session.jid.bare())
                || is_subscribed(&subscribers, session.jid.as_jid())
        };
        let wanting =
            sessions.iter().filter(|session| wants_event(session, &session.pep_interests()));
        let circular = Circular::new(&xml::event_for(event, wanting.count(), COPIES_BYTES_MAX));
        for session in sessions.iter().filter(|session| is_meant(session)) {
            // the lock is held while the event is written, so that the event follows the last item
            // that `send_last_items_of_account` sends
            let interests = session.pep_interests();
            if wants_event(session, &interests)
                && session.is_available()
                && is_event_allowed(&**router, event, &session.jid.bare())
            {
                router.write_to_session(session, circular.to(session.jid.as_jid()));
            }
        }
    }

    /// Sends the last published items to a session (XEP-0163 §4.3.4). `accounts` are the
    /// publishers, and `nodes` names the PEP nodes whose items are sent.
    ///
    /// Called when the session becomes available, when its client asks for events of more PEP
    /// nodes, and when the session is allowed to see the presence of more accounts.
    pub(super) fn send_last_items(
        self: &Arc<Self>,
        router: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        nodes: PepNodeNames,
        accounts: VisibleAccounts,
    ) {
        if nodes.is_empty() {
            return;
        }
        let (notifier, router) = (Arc::clone(self), Arc::clone(router));
        let (number, account) = (session.number, session.jid.bare());
        spawn(async move {
            // rows that other nodes have sent may not be on disk yet
            router.modules().durable.flush().await;
            load_publishers(router.modules(), &account, &accounts).await;
            let read =
                move || notifier.read_last_items(&*router, (number, &account), &nodes, accounts);
            // a panic has been logged
            let _ = spawn_blocking(read).await;
        });
    }

    fn read_last_items(
        &self,
        router: &dyn RouterHandle,
        (number, own_account): (SessionNumber, &BareJid),
        nodes: &PepNodeNames,
        accounts: VisibleAccounts,
    ) {
        let modules = router.modules();
        let Some(session) = modules.sessions.local(number) else { return };
        let (accounts, when) = match accounts {
            VisibleAccounts::All => {
                let contacts = modules.presence_contacts(own_account);
                (contacts.watched(own_account, |_| true), SendLastItem::Online)
            }
            VisibleAccounts::New(accounts) => (accounts, SendLastItem::Subscribed),
        };
        for account in accounts {
            let sent = self.send_last_items_of_account(router, &session, &account, nodes, when);
            or_later(modules, &account, sent);
        }
    }

    fn send_last_items_of_account(
        &self,
        router: &dyn RouterHandle,
        session: &BoundSession,
        account: &BareJid,
        wanted: &PepNodeNames,
        when: SendLastItem,
    ) -> Result<(), StoreError> {
        let reader = session.jid.bare();
        for node in self.nodes_to_send(router.modules(), (account, &reader), wanted, when)? {
            // the lock is held while the item is read and written, so that an event of a later item
            // follows it
            let _interests = session.pep_interests();
            if let Some(event) = last_event(router, &self.items, account, &node, &reader)? {
                let to = session.jid.as_jid();
                router.write_to_session(session, Circular::new(&event).to(to));
            }
        }
        Ok(())
    }

    /// Returns the PEP nodes of `account` whose last item must be sent to `reader`. Only nodes in
    /// `wanted` are considered. The result is empty if `account` is not on this server.
    ///
    /// `when` says why the items are sent:
    /// - `Online`: a client of the reader has come online.
    /// - `Subscribed`: the reader has subscribed to the account's presence.
    pub(super) fn nodes_to_send(
        &self,
        modules: &Modules,
        (account, reader): (&BareJid, &BareJid),
        wanted: &PepNodeNames,
        when: SendLastItem,
    ) -> Result<Vec<String>, StoreError> {
        if !modules.serves(account.domain()) {
            return Ok(Vec::new());
        }
        let is_wanted = |(node, options): &&(String, NodeOptions)| {
            let is_sent = options.send_last == SendLastItem::Online || options.send_last == when;
            is_sent && wanted.contains(node.as_str())
        };
        let store = PepStore::of(&modules.durable, account);
        let all = self.nodes.get(account.as_str(), store.write_count()?, || store.nodes())?;
        let own = all.iter().filter(|(node, _)| node != OLD_BOOKMARKS);
        let mut nodes: Vec<(String, NodeOptions)> = own.filter(is_wanted).cloned().collect();
        if reader == account {
            let old = bookmarks::default_options(OLD_BOOKMARKS)
                .map(|options| (OLD_BOOKMARKS.into(), options));
            nodes.extend(old.filter(|old| is_wanted(&old)));
        }
        if reader != account && !nodes.is_empty() {
            let is_subscriber = modules.contacts.shows_presence(account, reader)?;
            nodes.retain(|(node, options)| {
                is_subscriber
                    && or_later(
                        modules,
                        account,
                        may_read(modules, &store, (node, options), reader),
                    )
            });
        }
        Ok(nodes.into_iter().map(|(node, _)| node).collect())
    }
}

/// The result of a read that an event of `account` needs. After a failure it is empty, and the events
/// are sent again when the rows can be read.
pub(super) fn or_later<T: Default>(
    modules: &Modules,
    account: &BareJid,
    result: Result<T, StoreError>,
) -> T {
    result.inspect_err(|error| modules.note_unread(account, read_nodes, error)).unwrap_or_default()
}

fn read_nodes(durable: &Arc<DurableTables>, account: &BareJid) -> Result<(), StoreError> {
    read_contacts(durable, account)?;
    let store = PepStore::of(durable, account);
    store.affiliations(None)?;
    for (node, _) in store.nodes()? {
        store.subscribers(&node)?;
        store.items(&node)?;
    }
    Ok(())
}

/// Loads the accounts whose last items `reader` gets, so that a database reads many at once.
async fn load_publishers(modules: &Modules, reader: &BareJid, accounts: &VisibleAccounts) {
    let mut accounts = match accounts {
        _ if !modules.durable.is_in_database() => return,
        VisibleAccounts::All => modules.presence_contacts(reader).watched(reader, |_| true),
        VisibleAccounts::New(accounts) => accounts.clone(),
    };
    accounts.retain(|account| modules.serves(account.domain()));
    let names: Vec<&str> = accounts.iter().map(|account| account.as_str()).collect();
    modules.durable.load_all(names).await;
}

/// Returns the accounts to notify of a PEP event of `account`. These are `account` itself, and its
/// presence subscribers who may read the PEP node according to `access` or by their affiliation.
///
/// `is_selected` filters the contacts that come only from shared roster groups, because there can
/// be thousands. For example, the caller can select only the contacts that are connected to this
/// cluster node. If `access` is `Roster`, the filter is not used.
pub(super) fn notified_accounts(
    modules: &Modules,
    account: &BareJid,
    (node, access): (&str, &AccessModel),
    is_selected: impl Fn(&BareJid) -> bool,
) -> Vec<BareJid> {
    let store = PepStore::of(&modules.durable, account);
    let Some(affiliations) = or_later(modules, account, store.affiliations(Some(node)).map(Some))
    else {
        return vec![account.clone()];
    };
    let mut readers = match access {
        AccessModel::Whitelist => vec![account.clone()],
        // the groups of contacts are in their roster items, which `presence_contacts` leaves out
        AccessModel::Roster(_) => {
            let contacts = or_later(modules, account, modules.contacts.all(account)).into_iter();
            let others = contacts.filter(|contact| access.notifies(contact));
            std::iter::once(account.clone()).chain(others.map(|contact| contact.jid)).collect()
        }
        AccessModel::Open | AccessModel::Presence => {
            modules.presence_contacts(account).watchers(account, is_selected)
        }
    };
    if !affiliations.is_empty() {
        readers.retain(|reader| {
            let affiliation = store.affiliation(node, reader);
            or_later(modules, account, affiliation.map(|it| it.may_read() != Some(false)))
        });
        for (_, jid, affiliation) in affiliations {
            if affiliation.may_read() == Some(true)
                && or_later(modules, account, modules.contacts.shows_presence(account, &jid))
            {
                readers.push(jid);
            }
        }
    }
    readers
}

/// The addresses that have subscribed to a PEP node and may still read it.
pub(super) fn subscribers(
    modules: &Modules,
    account: &BareJid,
    node: &str,
    access: &AccessModel,
) -> Vec<Jid> {
    let store = PepStore::of(&modules.durable, account);
    let mut subscribers = or_later(modules, account, store.subscribers(node));
    if subscribers.is_empty() {
        return subscribers;
    }
    // the access model is that of the time of the event
    let needs_approval =
        or_later(modules, account, store.node(node)).is_some_and(|it| it.needs_approval);
    let options = NodeOptions { access: access.clone(), needs_approval, ..NodeOptions::default() };
    subscribers.retain(|jid| {
        or_later(modules, account, may_read(modules, &store, (node, &options), &jid.bare()))
    });
    subscribers
}

/// Whether an event may be sent to `reader`: neither the publishing account nor the reader has
/// blocked the other. The same holds for another user who has caused the event, and is its `to`.
pub(super) fn is_event_allowed(
    router: &dyn RouterHandle,
    event: &Stanza,
    reader: &BareJid,
) -> bool {
    event.from.iter().chain(&event.to).all(|from| {
        router.modules().may_pass(&Stanza {
            from: Some(from.clone()),
            to: Some(reader.clone().into()),
            ..event.clone()
        })
    })
}

/// Builds the event for the last item of a PEP node. Returns `None` if the node has no items, or if
/// either `account` or `reader` has blocked the other.
pub(super) fn last_event(
    router: &dyn RouterHandle,
    keeper: &ItemKeeper,
    account: &BareJid,
    node: &str,
    reader: &BareJid,
) -> Result<Option<Stanza>, StoreError> {
    let store = PepStore::of(&router.modules().durable, account);
    let options = store.node(node)?.unwrap_or_default();
    let latest = match bookmarks::default_options(node) {
        Some(_) => store.visible_items(node)?.into_iter().next(),
        None => keeper.latest_item(&store, (node, &options))?,
    };
    let event = latest.as_ref().filter(|_| options.delivery.is_on).map(|(id, item)| {
        let event = xml::event(account, node, NodeEvent::published(account, &options, id, item));
        Stanza { to: item.publisher.as_ref().map(|by| by.jid.clone().into()), ..event }
    });
    Ok(event.filter(|event| is_event_allowed(router, event, reader)))
}

/// Whether a client's full JID, or the bare JID of its account, is among the subscribers.
pub(super) fn is_subscribed(subscribers: &BTreeSet<Jid>, client: &Jid) -> bool {
    subscribers.contains(client) || subscribers.contains(&Jid::from(client.bare()))
}
