//! Personal eventing (XEP-0163): every account has nodes in which its clients publish data such as
//! OMEMO keys, avatars, bookmarks and read markers, and which notify interested clients. The
//! nodes are those of `pubsub`.
//!
//! `changes` carries out requests, and `notifier` delivers events.
//! `avatar`, `bookmarks` and `displayed_sync` are extensions that keep their data in nodes
//! for which there are special rules.

mod account_end;
pub mod avatar;
pub mod bookmarks;
mod capabilities;
mod changes;
pub mod displayed_sync;
pub mod late_events;
pub mod limits;
mod missed_events;
mod notifier;
mod remote_clients;
pub mod store;
mod visible_nodes;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_accounts::access_model::AccessModel;
use jabiru_router::archive::ArchiveFuture;
use jabiru_router::archive::period::Period;
use jabiru_router::extension::{
    AccountEndListener, Answer, Extension, ExtensionInfo, IqAddressee, IqContext, IqResult,
    MessageHooks, Modules, PresenceHooks, RouterHandle, Separation, VisibleAccounts,
};
use jabiru_router::request_identity::current_seed;
use jabiru_session_manager::session::BoundSession;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::spawn_critical;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{
    AVATAR_METADATA, BOOKMARKS, CLIENT, OLD_BOOKMARKS, PUBSUB, PUBSUB_OWNER,
};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::expiry::ItemKeeper;
use crate::node::{own_affiliations, own_subscriptions};
use crate::options::NodeOptions;
use crate::pep::limits::PepLimits;
use crate::pep::notifier::PepNotifier;
use crate::pep::store::PepStore;
use crate::request::{self, PubsubRequest};
use crate::store::OF_ACCOUNTS;
use crate::{access, features, node_features, xml};

/// Features of XEP-0060 (§10) that accounts support.
const FEATURES: &[&str] = node_features![
    "access-presence",
    "access-roster",
    "auto-create",
    "auto-subscribe",
    "filtered-notifications",
    "presence-notifications",
    "presence-subscribe",
];

/// Those that the server names for its accounts. They are part of its capabilities hash, which the
/// nodes of a cluster share during an upgrade.
const HOST_FEATURES: &[&str] = features![
    "access-open",
    "access-presence",
    "access-roster",
    "access-whitelist",
    "auto-create",
    "auto-subscribe",
    "config-node",
    "config-node-max",
    "create-and-configure",
    "create-nodes",
    "delete-items",
    "delete-nodes",
    "filtered-notifications",
    "item-ids",
    "last-published",
    "multi-items",
    "persistent-items",
    "publish",
    "publish-options",
    "purge-nodes",
    "retract-items",
    "retrieve-default",
    "retrieve-items",
    "retrieve-subscriptions",
    "subscribe",
];

/// Answers PubSub requests to accounts, and delivers events. Clones share their state.
#[derive(Debug, Clone)]
pub struct Pep {
    /// Limits for the PEP data of each account.
    limits: PepLimits,
    notifier: Arc<PepNotifier>,
    items: Arc<ItemKeeper>,
}

impl Extension for Pep {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0163: Personal Eventing Protocol",
            // Psi and other older clients look for PEP at the server
            host_identity: Some(("pubsub", "pep")),
            // Profanity looks for the features of PEP at the server before it publishes keys
            host_features: HOST_FEATURES,
            account_features: FEATURES,
            account_identity: Some(("pubsub", "pep")),
            requests: &[PUBSUB, PUBSUB_OWNER],
            ..ExtensionInfo::default()
        }
    }

    fn start(&self, router: &Arc<dyn RouterHandle>) {
        spawn_critical(
            "expiry of PEP items",
            Arc::clone(&self.items).run(Arc::clone(router), &OF_ACCOUNTS),
        );
    }

    fn account_end_listener(&self) -> Option<Arc<dyn AccountEndListener>> {
        Some(Arc::new(account_end::PepListener))
    }

    fn message_hooks(&self) -> Option<Arc<dyn MessageHooks>> {
        Some(Arc::new(Decisions))
    }

    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        _: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            let (Some(to), Some(from), IqAddressee::Account) =
                (&request.to, &request.from, cx.addressee)
            else {
                return answer_for_server(cx, request);
            };
            let pubsub = jabiru_feature_base::child_of(request)?;
            let (account, actor) = (to.bare(), from.bare());
            match PubsubRequest::read(request.kind, &pubsub)?.with_names(current_seed()) {
                own
                @ (PubsubRequest::Subscriptions { .. } | PubsubRequest::Affiliations { .. }) => {
                    Ok(own_list(&PepStore::of(&cx.modules.durable, &account), &actor, &own)?.into())
                }
                PubsubRequest::Default if actor != account => {
                    Err(StanzaCondition::Forbidden.into())
                }
                other => {
                    let id = request.id.as_deref().unwrap_or_default();
                    self.run(cx, (&account, &actor), id, other).await
                }
            }
        })
    }

    fn answer_disco_node(
        &self,
        cx: &IqContext<'_>,
        request: &Stanza,
        _: &str,
        node: &str,
    ) -> Option<IqResult> {
        let (Some(to), Some(from), IqAddressee::Account) =
            (&request.to, &request.from, cx.addressee)
        else {
            return None;
        };
        let account = to.bare();
        if let Ok(None) = PepStore::of(&cx.modules.durable, &account).visible_node(node) {
            return None;
        }
        let query = Element::parse(&request.payload, CLIENT).ok()?;
        let outcome = self.context(cx, (&account, node), &from.bare()).discover(&query);
        Some(outcome.map(|outcome| outcome.payload.into()))
    }

    /// Lists the account's PEP nodes for service discovery. Leaves out the PEP nodes that the
    /// requesting user may not read.
    fn disco_items(&self, cx: &IqContext<'_>, request: &Stanza) -> Vec<Element> {
        let (Some(to), Some(from), IqAddressee::Account) =
            (&request.to, &request.from, cx.addressee)
        else {
            return Vec::new();
        };
        let account = to.bare();
        let nodes = PepStore::of(&cx.modules.durable, &account).visible_nodes().unwrap_or_default();
        let readable = nodes.into_iter().filter(|(node, options)| {
            may_read(cx.modules, &account, from, (node, options)).is_ok()
        });
        readable.map(|(node, options)| xml::disco_item(&account, &node, &options)).collect()
    }

    /// Handles a client's answer after this server has asked for the client's capabilities
    /// (XEP-0115). Returns `false` for other stanzas.
    fn handle_host_stanza(&self, router: &Arc<dyn RouterHandle>, stanza: &Stanza) -> bool {
        self.notifier.handle_capabilities_answer(router, stanza)
    }

    fn presence_hooks(&self) -> Option<&dyn PresenceHooks> {
        Some(self)
    }
}

impl PresenceHooks for Pep {
    /// Adds the hash of the account's avatar to `presence` (XEP-0398 §4). Returns `None` if the
    /// presence should be sent unchanged.
    fn complete_presence(
        &self,
        modules: &Modules,
        account: &BareJid,
        presence: &Stanza,
    ) -> Option<Stanza> {
        self.notifier.avatar_hashes.add_to_presence(modules, account, presence)
    }

    fn presence_sent(
        &self,
        router: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        presence: &Stanza,
        was_available: bool,
    ) {
        let nodes = self.notifier.note_capabilities(&**router, session, presence);
        if let Some(nodes) = nodes.filter(|_| was_available) {
            self.notifier.send_last_items(router, session, nodes, VisibleAccounts::All);
        }
    }

    fn accounts_visible(
        &self,
        router: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        accounts: VisibleAccounts,
    ) {
        let nodes = session.pep_interests().nodes.clone();
        self.notifier.send_last_items(router, session, nodes, accounts);
    }

    fn needs_remote_stanza(&self, stanza: &Stanza) -> bool {
        remote_clients::is_about_client(stanza)
    }

    fn handle_remote_stanza(&self, router: &Arc<dyn RouterHandle>, stanza: &Stanza) {
        self.notifier.record_remote_client(router, stanza);
    }

    fn remote_viewer_added(&self, account: &BareJid) {
        self.notifier.require_remote_probe(account);
    }

    /// Forgets, for all accounts, which clients on other servers want PEP events.
    ///
    /// Only an account's home node keeps a list of these clients. While another cluster node is the
    /// home node, this cluster node's list becomes outdated.
    ///
    /// When an account next publishes an item, its home node finds the clients again with presence
    /// probes.
    fn home_nodes_changed(&self) {
        self.notifier.remote_clients.clear();
    }

    fn send_events_again(&self, router: &Arc<dyn RouterHandle>, account: &BareJid, period: Period) {
        self.notifier.send_again(router, account, period);
    }

    fn catch_up(
        &self,
        router: &Arc<dyn RouterHandle>,
        separation: &Arc<Separation>,
    ) -> ArchiveFuture<'static, bool> {
        let done = Arc::clone(&self.notifier).catch_up(Arc::clone(router), Arc::clone(separation));
        Box::pin(async move { done.await.is_some() })
    }

    fn deliver_pep_event(
        &self,
        router: &Arc<dyn RouterHandle>,
        (node, access): (&str, &AccessModel),
        event: &Stanza,
        is_home: bool,
    ) {
        if node == AVATAR_METADATA
            && let Some(account) = &event.from
        {
            self.notifier.avatar_hashes.rebroadcast(&**router, &account.bare());
        }
        self.notifier.deliver_event(router, (node, access), event, &|_| true);
        if is_home {
            self.notifier.send_event_to_remote(&**router, node, access, event);
        }
    }
}

impl Pep {
    /// Creates the extension with these limits for each account.
    pub fn new(limits: PepLimits) -> Self {
        let notifier = Arc::<PepNotifier>::default();
        Self { limits, items: Arc::clone(&notifier.items), notifier }
    }
}

/// Answers a PubSub request that is addressed to the server itself. Only requests to read items are
/// supported. The items are supplied by other extensions.
fn answer_for_server(cx: &IqContext<'_>, request: &Stanza) -> IqResult {
    let unavailable = StanzaCondition::ServiceUnavailable;
    let pubsub_request =
        PubsubRequest::read(request.kind, &jabiru_feature_base::child_of(request)?);
    let Ok(PubsubRequest::Items { node, .. }) = pubsub_request else {
        return Err(unavailable.into());
    };
    let item = cx.extensions.iter().find_map(|extension| extension.published_item(cx, &node));
    let item = Element::new("item", PUBSUB).attr("id", "current").child(item.ok_or(unavailable)?);
    let items = Element::new("items", PUBSUB).attr("node", node).child(item);
    Ok(Element::new("pubsub", PUBSUB).child(items).to_bytes(CLIENT).into())
}

/// Lists the subscriptions or the affiliations of `user`, as `request` asks.
fn own_list(
    store: &PepStore<'_>,
    user: &BareJid,
    request: &PubsubRequest,
) -> Result<Bytes, StanzaError> {
    let mut names: BTreeSet<String> =
        store.nodes()?.into_iter().map(|(node, _)| node).collect_set();
    if matches!(request, PubsubRequest::Subscriptions { .. }) {
        names.extend([BOOKMARKS.into(), OLD_BOOKMARKS.into()]);
    }
    names.retain(|name| request.node().is_none_or(|only| only == name));
    let nodes: Vec<_> = names.iter().map(|name| (**store, name.as_str())).collect();
    match request {
        PubsubRequest::Subscriptions { page, .. } => own_subscriptions(&nodes, user, page),
        PubsubRequest::Affiliations { page, .. } => own_affiliations(&nodes, user, page),
        _ => Err(StanzaCondition::BadRequest.into()),
    }
}

/// Takes the form with which an account decides on a subscription to one of its nodes.
#[derive(Debug)]
struct Decisions;

impl MessageHooks for Decisions {
    fn take_account_request(&self, message: &mut Stanza) -> Option<Stanza> {
        let account = message.from.as_ref()?;
        if message.to.as_ref().is_some_and(|to| to.as_str() != account.bare_str()) {
            return None;
        }
        let (decision, account) = (request::decision(&message.payload)?, Jid::from(account.bare()));
        let request = Stanza::new(
            Kind::Iq(IqType::Set),
            Some(account.clone()),
            Some(account),
            decision.to_bytes(CLIENT),
        );
        Stanza::parse_bytes(Stanza { id: Some("decision".into()), ..request }.write()).ok()
    }
}

/// Checks whether `reader` may read a node of `account`. If not, returns the error for the reader.
pub fn may_read(
    modules: &Modules,
    account: &BareJid,
    reader: &Jid,
    node: (&str, &NodeOptions),
) -> Result<(), StanzaError> {
    access::check_read(modules, &PepStore::of(&modules.durable, account), node, &reader.bare())
}
