//! Finds the extension that answers a request to one of this server's domains or accounts, and runs the hooks
//! that change or copy messages. The router sends the returned answers, and carries out their effects.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{DISCO_INFO, DISCO_ITEMS};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::archive::routing::ArchiveRouting;
use crate::archive::{MessageArchive, NoArchive};
use crate::extension::{
    CopySide, Effect, Extension, IqAddressee, IqContext, IqResult, MessageHooks, Modules,
    OfflineClientHooks, PresenceHooks, SessionFlagChange,
};

/// The extensions of this server, and indexes for finding the one that is responsible for a stanza.
#[derive(Debug)]
pub struct LocalRouter {
    extensions: Vec<Box<dyn Extension>>,
    /// For each namespace, the index in `extensions` of the extension that answers requests in it.
    by_namespace: HashMap<&'static str, usize>,
    /// Maps the first label of a subdomain, such as `upload`, to the index in `extensions` of the
    /// extension that answers there.
    by_subdomain: HashMap<&'static str, usize>,
    message_hooks: Vec<Arc<dyn MessageHooks>>,
    /// Positions in `extensions` of the extensions that have `OfflineClientHooks`.
    offline_client_hook_indexes: Vec<usize>,
    /// Positions in `extensions` of the extensions that have `PresenceHooks`.
    presence_hook_indexes: Vec<usize>,
    archive: Arc<dyn MessageArchive>,
    archive_routing: Option<Arc<dyn ArchiveRouting>>,
    modules: Arc<Modules>,
    started: Instant,
}

impl LocalRouter {
    /// Creates a router for these extensions. Does not start their tasks.
    pub fn new(extensions: Vec<Box<dyn Extension>>, modules: Arc<Modules>) -> Self {
        let mut by_namespace = HashMap::new();
        let mut by_subdomain = HashMap::new();
        for (index, extension) in extensions.iter().enumerate() {
            let about = extension.about();
            by_namespace.extend(about.requests.iter().map(|ns| (*ns, index)));
            by_subdomain.extend(about.subdomain.map(|(label, _)| (label, index)));
        }
        let indexes_of = |has_hooks: fn(&dyn Extension) -> bool| -> Vec<usize> {
            (0..extensions.len()).filter(|index| has_hooks(extensions[*index].as_ref())).collect()
        };
        let archive = extensions
            .iter()
            .find_map(|extension| extension.message_archive(&modules))
            .unwrap_or_else(|| Arc::new(NoArchive));
        let rules = extensions.iter().filter_map(|extension| extension.reach_rule());
        modules.reach_rules.set(rules.collect());
        Self {
            message_hooks: extensions
                .iter()
                .filter_map(|extension| extension.message_hooks())
                .collect(),
            offline_client_hook_indexes: indexes_of(|extension| {
                extension.offline_client_hooks().is_some()
            }),
            presence_hook_indexes: indexes_of(|extension| extension.presence_hooks().is_some()),
            archive,
            archive_routing: extensions.iter().find_map(|one| one.archive_routing(&modules)),
            extensions,
            by_namespace,
            by_subdomain,
            modules,
            started: Instant::now(),
        }
    }

    fn extension_for(&self, child: &ChildName) -> Option<&dyn Extension> {
        Some(self.extensions.get(*self.by_namespace.get(&*child.ns)?)?.as_ref())
    }

    /// All extensions, also those that some domains do not offer.
    pub fn extensions(&self) -> &[Box<dyn Extension>] {
        &self.extensions
    }

    /// The message archives, or [`NoArchive`] if no extension provides them.
    pub fn archive(&self) -> &Arc<dyn MessageArchive> {
        &self.archive
    }

    /// Returns the hooks that route messages to archives, even if archiving is turned off. Returns `None` if
    /// no extension provides archives.
    pub fn archive_routing(&self) -> Option<&Arc<dyn ArchiveRouting>> {
        self.archive_routing.as_ref()
    }

    /// Answers an IQ request to the server, or one that the server answers on behalf of an account.
    pub async fn answer(&self, request: &Stanza, addressee: IqAddressee) -> IqResult {
        let unavailable = StanzaCondition::ServiceUnavailable;
        let child = request.child.as_ref().ok_or(unavailable)?;
        let extension = self.extension_for(child).ok_or(unavailable)?;
        let to = request.to.as_ref().map_or("", Jid::domain);
        let mut cx = IqContext {
            addressee,
            domain: to,
            now: SystemTime::now(),
            uptime: self.started.elapsed(),
            modules: &self.modules,
            archive: &*self.archive,
            extensions: &self.extensions,
        };
        if let Some((domain, service)) = self.subdomain_service(to) {
            let is_discovery = matches!(&*child.ns, DISCO_INFO | DISCO_ITEMS);
            let mut requests = service.iter().flat_map(|service| service.about().requests);
            if !is_discovery && !requests.any(|ns| *ns == &*child.ns) {
                return Err(unavailable.into());
            }
            (cx.domain, cx.extensions) = (domain, service);
        }
        if !extension.is_offered(&self.modules, cx.domain) {
            return Err(unavailable.into());
        }
        extension.answer(&cx, request, child).await
    }

    /// Whether this address is a subdomain at which an extension answers. Returns `false` for
    /// addresses with a local part, because such a subdomain has no accounts.
    pub fn serves_subdomain(&self, address: &Jid) -> bool {
        address.local().is_none() && self.subdomain_service(address.domain()).is_some()
    }

    /// Finds the extension that answers at the subdomain `name`, such as `upload.example.org`.
    ///
    /// Returns the parent domain (`example.org`), and the extension as a slice of one element.
    /// Returns `None` if no extension answers there, or if `name` is reserved for another service.
    fn subdomain_service<'a>(&self, name: &'a str) -> Option<(&'a str, &[Box<dyn Extension>])> {
        let (label, domain) = name.split_once('.')?;
        let index = *self.by_subdomain.get(label)?;
        let is_reserved = self.modules.reserved_domains.contains(name);
        let is_offered = || self.extensions[index].is_offered(&self.modules, domain);
        let is_served = self.modules.serves(domain) && !is_reserved && is_offered();
        is_served.then_some((domain, self.extensions.get(index..=index)?))
    }

    /// Whether an IQ request to the server changes the account of its sender. If so, the home node
    /// of that account has to answer it, because only that node changes the account.
    pub fn changes_sender_account(&self, request: &Stanza) -> bool {
        let Some(child) = &request.child else { return false };
        if request.to.as_ref().is_some_and(|to| self.serves_subdomain(to)) {
            return false;
        }
        self.extension_for(child).is_some_and(|extension| {
            extension.about().sender_account_requests.contains(&&*child.ns)
        })
    }

    /// Returns the change of a session's flags that `request` asks for, if any, such as turning on message
    /// carbons. `request` is an IQ from the session's client to its own account.
    pub fn session_flag_change(&self, request: &Stanza) -> Option<SessionFlagChange> {
        let child = request.child.as_ref()?;
        self.extension_for(child)?.session_flag_change(request, child)
    }

    /// Removes an embedded request from a message, and returns the request. With such a request, a
    /// client asks its own account to do something, such as storing a read marker (XEP-0490).
    pub fn take_account_request(&self, message: &mut Stanza) -> Option<Stanza> {
        self.message_hooks.iter().find_map(|hooks| hooks.take_account_request(message))
    }

    /// Whether other sessions of the recipient get a copy of this message (XEP-0280).
    pub fn is_copied(&self, message: &Stanza) -> bool {
        self.message_hooks.iter().any(|hooks| hooks.is_copied(message))
    }

    /// Removes from a message what only servers need, such as `<private/>` (XEP-0280 §9).
    pub fn clean_for_delivery(&self, message: &mut Stanza) {
        self.message_hooks.iter().for_each(|hooks| hooks.clean_for_delivery(message));
    }

    /// Returns effects that send copies of a message to other sessions of its sender or its
    /// recipient (XEP-0280).
    pub fn copies_for_sessions(&self, message: &Stanza, side: CopySide<'_>) -> Vec<Effect> {
        let copies =
            |hooks: &Arc<dyn MessageHooks>| hooks.copies_for_sessions(&self.modules, message, side);
        // appends to the first list that is not empty, to save allocating a new list
        let lists = self.message_hooks.iter().map(copies).filter(|list| !list.is_empty());
        let joined = lists.reduce(|mut all, more| {
            all.extend(more);
            all
        });
        joined.unwrap_or_default()
    }

    /// The extensions' hooks that run when messages wait for disconnected clients.
    pub fn offline_client_hooks(&self) -> impl Iterator<Item = &dyn OfflineClientHooks> {
        let indexes = self.offline_client_hook_indexes.iter();
        indexes.filter_map(|index| self.extensions.get(*index)?.offline_client_hooks())
    }

    /// The hooks of extensions for presence and PEP events.
    pub fn presence_hooks(&self) -> impl Iterator<Item = &dyn PresenceHooks> {
        let indexes = self.presence_hook_indexes.iter();
        indexes.filter_map(|index| self.extensions.get(*index)?.presence_hooks())
    }

    /// Lets the extensions add elements, such as an avatar hash, to a presence stanza. `presence`
    /// comes from a client of `account`. Returns the presence to send.
    pub fn complete_presence<'a>(
        &self,
        account: &BareJid,
        presence: &'a Stanza,
    ) -> Cow<'a, Stanza> {
        self.presence_hooks().fold(Cow::Borrowed(presence), |presence, hooks| {
            let completed = hooks.complete_presence(&self.modules, account, &presence);
            completed.map_or(presence, Cow::Owned)
        })
    }
}
