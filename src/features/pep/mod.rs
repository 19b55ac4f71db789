//! Personal eventing (XEP-0163): every account has nodes in which its clients publish data such as
//! OMEMO keys, avatars, bookmarks and read markers, and which notify interested clients. Implements
//! the part of XEP-0060 that PEP needs.
//!
//! This file handles permissions and reading; `changes` handles changes, and `notifier` delivers
//! events. `avatar`, `bookmarks` and `displayed_sync` are extensions that keep their data in nodes
//! for which there are special rules.

mod account_end;
pub mod avatar;
pub mod bookmarks;
mod capabilities;
mod changes;
pub mod displayed_sync;
mod expiry;
mod item_index;
pub mod limits;
mod notifier;
pub mod options;
pub mod pubsub_xml;
mod remote_clients;
pub mod request;
pub mod store;
mod subscriptions;
mod visible_nodes;

use std::collections::BTreeSet;
use std::sync::Arc;

use jabiru_router::extension::{
    AccountEndListener, Answer, Extension, ExtensionInfo, IqAddressee, IqContext, IqResult,
    Modules, PresenceHooks, RouterHandle, VisibleAccounts,
};
use jabiru_session_manager::access_model::AccessModel;
use jabiru_session_manager::session::BoundSession;
use jabiru_util::supervision::spawn_critical;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{
    CLIENT, DISCO_INFO, DISCO_ITEMS, PUBSUB, PUBSUB_ERRORS, PUBSUB_OWNER,
};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::pep::expiry::ItemKeeper;
use crate::pep::limits::PepLimits;
use crate::pep::notifier::PepNotifier;
use crate::pep::options::PepNodeOptions;
use crate::pep::request::PubsubRequest;
use crate::pep::store::{PepItem, PepStore};

/// Features of XEP-0060 (§10) that accounts support.
const FEATURES: &[&str] = &[
    PUBSUB,
    "http://jabber.org/protocol/pubsub#access-open",
    "http://jabber.org/protocol/pubsub#access-presence",
    "http://jabber.org/protocol/pubsub#access-roster",
    "http://jabber.org/protocol/pubsub#access-whitelist",
    "http://jabber.org/protocol/pubsub#auto-create",
    "http://jabber.org/protocol/pubsub#auto-subscribe",
    "http://jabber.org/protocol/pubsub#config-node",
    "http://jabber.org/protocol/pubsub#config-node-max",
    "http://jabber.org/protocol/pubsub#create-and-configure",
    "http://jabber.org/protocol/pubsub#create-nodes",
    "http://jabber.org/protocol/pubsub#delete-items",
    "http://jabber.org/protocol/pubsub#delete-nodes",
    "http://jabber.org/protocol/pubsub#filtered-notifications",
    "http://jabber.org/protocol/pubsub#item-ids",
    "http://jabber.org/protocol/pubsub#last-published",
    "http://jabber.org/protocol/pubsub#multi-items",
    "http://jabber.org/protocol/pubsub#persistent-items",
    "http://jabber.org/protocol/pubsub#publish",
    "http://jabber.org/protocol/pubsub#publish-options",
    "http://jabber.org/protocol/pubsub#purge-nodes",
    "http://jabber.org/protocol/pubsub#retract-items",
    "http://jabber.org/protocol/pubsub#retrieve-default",
    "http://jabber.org/protocol/pubsub#retrieve-items",
    "http://jabber.org/protocol/pubsub#retrieve-subscriptions",
    "http://jabber.org/protocol/pubsub#subscribe",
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
            host_features: FEATURES,
            account_features: FEATURES,
            account_identity: Some(("pubsub", "pep")),
            requests: &[PUBSUB, PUBSUB_OWNER],
            ..ExtensionInfo::default()
        }
    }

    fn start(&self, router: &Arc<dyn RouterHandle>) {
        spawn_critical("expiry of PEP items", Arc::clone(&self.items).run(Arc::clone(router)));
    }

    fn account_end_listener(&self) -> Option<Arc<dyn AccountEndListener>> {
        Some(Arc::new(account_end::PepListener))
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
            let pubsub = super::child_of(request)?;
            let pubsub_request = PubsubRequest::read(request.kind, &pubsub)?;
            let account = to.bare();
            let store = PepStore::of(&cx.modules.durable, &account);
            let pubsub_request = match pubsub_request {
                PubsubRequest::Items { node, ids, items_max, page } => {
                    let options =
                        store.visible_node(&node)?.ok_or(StanzaCondition::ItemNotFound)?;
                    may_read(cx.modules, &account, from, &options.access)?;
                    let found = find_items(&store, &node, &ids)?;
                    let publisher = options.names_publisher.then_some(&account);
                    let answer = pubsub_xml::items(&node, publisher, &found, items_max, &page)?;
                    return Ok(answer.into());
                }
                PubsubRequest::Subscribe { node, jid } => {
                    return subscriptions::subscribe(cx, &store, from, &node, jid).await;
                }
                PubsubRequest::Unsubscribe { node, jid } => {
                    return subscriptions::unsubscribe(&store, from, &node, &jid).await;
                }
                PubsubRequest::Subscriptions { node } => {
                    return subscriptions::list_subscriptions(&store, from, node.as_deref());
                }
                pubsub_request => pubsub_request,
            };
            let account = cx.own_account(request)?;
            match pubsub_request {
                PubsubRequest::Configuration { node } => {
                    let options =
                        store.visible_node(&node)?.ok_or(StanzaCondition::ItemNotFound)?;
                    let configure = Element::new("configure", PUBSUB_OWNER).attr("node", node);
                    Ok(owner_reply(configure.child(options.to_form())))
                }
                PubsubRequest::Default => {
                    let default = Element::new("default", PUBSUB_OWNER);
                    Ok(owner_reply(default.child(PepNodeOptions::default().to_form())))
                }
                pubsub_request => self.change(cx, &account, pubsub_request).await,
            }
        })
    }

    fn answer_disco_node(
        &self,
        cx: &IqContext<'_>,
        request: &Stanza,
        ns: &str,
        node: &str,
    ) -> Option<IqResult> {
        let (Some(to), Some(from), IqAddressee::Account) =
            (&request.to, &request.from, cx.addressee)
        else {
            return None;
        };
        let account = to.bare();
        let store = PepStore::of(&cx.modules.durable, &account);
        let options = match store.visible_node(node) {
            Ok(options) => options?,
            Err(error) => return Some(Err(error.into())),
        };
        let answer = || {
            may_read(cx.modules, &account, from, &options.access)?;
            let query = Element::new("query", ns).attr("node", node);
            let query = match ns {
                DISCO_INFO => node_info(query, &options),
                _ => item_list(query, &account, store.visible_items(node)?)?,
            };
            Ok(query.to_bytes(CLIENT).into())
        };
        Some(answer())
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
        let readable = nodes
            .into_iter()
            .filter(|(_, options)| may_read(cx.modules, &account, from, &options.access).is_ok());
        readable
            .map(|(node, options)| {
                let item = Element::new("item", DISCO_ITEMS).attr("jid", account.as_str());
                let item = item.attr("node", node);
                if options.title.is_empty() { item } else { item.attr("name", options.title) }
            })
            .collect()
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

    fn deliver_pep_event(
        &self,
        router: &Arc<dyn RouterHandle>,
        (node, access): (&str, &AccessModel),
        event: &Stanza,
        is_home: bool,
    ) {
        self.notifier.deliver_event(router, node, access, event);
        if is_home {
            self.notifier.send_event_to_remote(&**router, node, access, event);
        }
    }
}

impl Pep {
    /// Creates the extension with these limits for each account.
    pub fn new(limits: PepLimits) -> Self {
        Self { limits, notifier: Arc::default(), items: Arc::default() }
    }
}

/// Answers a PubSub request that is addressed to the server itself. Only requests to read items are
/// supported. The items are supplied by other extensions.
fn answer_for_server(cx: &IqContext<'_>, request: &Stanza) -> IqResult {
    let unavailable = StanzaCondition::ServiceUnavailable;
    let pubsub_request = PubsubRequest::read(request.kind, &super::child_of(request)?);
    let Ok(PubsubRequest::Items { node, .. }) = pubsub_request else {
        return Err(unavailable.into());
    };
    let item = cx.extensions.iter().find_map(|extension| extension.published_item(cx, &node));
    let item = Element::new("item", PUBSUB).attr("id", "current").child(item.ok_or(unavailable)?);
    let items = Element::new("items", PUBSUB).attr("node", node).child(item);
    Ok(Element::new("pubsub", PUBSUB).child(items).to_bytes(CLIENT).into())
}

fn owner_reply(element: Element) -> jabiru_router::extension::IqReply {
    Element::new("pubsub", PUBSUB_OWNER).child(element).to_bytes(CLIENT).into()
}

fn node_info(query: Element, options: &PepNodeOptions) -> Element {
    let identity = Element::new("identity", DISCO_INFO);
    let identity = identity.attr("category", "pubsub").attr("type", "leaf");
    let identity = match options.title.is_empty() {
        true => identity,
        false => identity.attr("name", options.title.as_str()),
    };
    query.child(identity).child(Element::new("feature", DISCO_INFO).attr("var", PUBSUB))
}

/// Adds the ids of a node's items to a disco#items answer, unless they are too long for one.
fn item_list(
    query: Element,
    account: &BareJid,
    items: Vec<(String, PepItem)>,
) -> Result<Element, StanzaError> {
    let bytes = |id: &str| pubsub_xml::escaped_bytes(id) + account.as_str().len();
    if items.iter().map(|(id, _)| bytes(id)).sum::<usize>() > pubsub_xml::ANSWER_BYTES_MAX {
        return Err(StanzaError::from(StanzaCondition::ResourceConstraint)
            .with_type(ErrorType::Cancel)
            .with_text("the list is longer than a stanza may be: request the items in pages"));
    }
    let item = |id: String| {
        Element::new("item", DISCO_ITEMS).attr("jid", account.as_str()).attr("name", id)
    };
    Ok(items.into_iter().map(|(id, _)| item(id)).fold(query, Element::child))
}

/// Returns the items of a PEP node that have the given `ids`, as pairs of id and item, with the
/// latest first. If `ids` is empty, returns all items.
fn find_items(
    store: &PepStore<'_>,
    node: &str,
    ids: &[String],
) -> Result<Vec<(String, PepItem)>, StanzaError> {
    match ids {
        [] => Ok(store.visible_items(node)?),
        [id] if bookmarks::default_options(node).is_none() => {
            Ok(store.item(node, id)?.map(|item| (id.clone(), item)).into_iter().collect())
        }
        _ => {
            let ids: BTreeSet<&String> = ids.iter().collect();
            let mut items = store.visible_items(node)?;
            items.retain(|(id, _)| ids.contains(id));
            Ok(items)
        }
    }
}

/// Checks whether `reader` may read PEP nodes of `account` that have this access model. If not,
/// returns the error for the reader (XEP-0060 §6.5.9).
pub(crate) fn may_read(
    modules: &Modules,
    account: &BareJid,
    reader: &Jid,
    access: &AccessModel,
) -> Result<(), StanzaError> {
    let reader = reader.bare();
    if reader == *account || access.admits(&modules.contacts.contact(account, &reader)?) {
        return Ok(());
    }
    let (condition, name) = match access {
        AccessModel::Open | AccessModel::Presence => {
            (StanzaCondition::NotAuthorized, "presence-subscription-required")
        }
        AccessModel::Roster(_) => (StanzaCondition::NotAuthorized, "not-in-roster-group"),
        AccessModel::Whitelist => (StanzaCondition::NotAllowed, "closed-node"),
    };
    Err(StanzaError::from(condition).with_application(name, PUBSUB_ERRORS))
}
