//! Sends PEP events to contacts on other servers (XEP-0163 §4). A contact's presence and
//! capabilities show which of its clients are online, and which events they want. These clients are
//! recorded on the publishing account's home node, the cluster node that makes all changes to the
//! account. A new home node starts without such records, so it sends presence probes to the
//! contacts when the account next publishes something.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use dashmap::mapref::one::RefMut;
use jabiru_accounts::access_model::AccessModel;
use jabiru_feature_base::caps_hash::ClientCaps;
use jabiru_router::extension::{Effect, RouterHandle};
use jabiru_session_manager::pep_interests::{PepInterests, PepNodeNames};
use jabiru_store::engine::StoreError;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use crate::options::SendLastItem;
use crate::pep::capabilities::{capabilities_request, is_capabilities_answer};
use crate::pep::notifier::{
    COPIES_BYTES_MAX, PepNotifier, RemotePepClients, is_event_allowed, is_subscribed, last_event,
    notified_accounts, or_later, subscribers,
};
use crate::service::bounces;
use crate::xml;

/// Maximum number of accounts for which this cluster node records remote clients. If one more
/// account needs a record, all records are deleted. An account's record is rebuilt by presence
/// probes when the account next publishes something.
const ACCOUNTS_MAX: usize = 20_000;

/// Maximum number of remote clients recorded for one account. Further clients receive no events.
/// This is an unmeasured default, enough for a large roster.
const CLIENTS_MAX: usize = 1_000;

/// Whether a stanza from a client on another server reports the client's availability or
/// capabilities, or returns an event. The capabilities show which PEP events the client wants.
pub(super) fn is_about_client(stanza: &Stanza) -> bool {
    match stanza.kind {
        Kind::Presence(PresenceType::Available) => ClientCaps::in_presence(stanza).is_some(),
        Kind::Presence(PresenceType::Unavailable) => true,
        Kind::Message(_) => bounces::is_bounce(stanza),
        _ => is_capabilities_answer(stanza),
    }
}

impl PepNotifier {
    /// Records the presence or the capabilities that a client on another server has sent to an
    /// account. Called at the account's home node.
    pub(super) fn record_remote_client(
        self: &Arc<Self>,
        router: &Arc<dyn RouterHandle>,
        stanza: &Stanza,
    ) {
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return };
        // a gateway may send its presence from its bare address
        let (client, account) = (from.clone(), to.bare());
        match stanza.kind {
            Kind::Presence(PresenceType::Available) => {
                self.add_remote_client(router, account, client, stanza)
            }
            Kind::Message(_) => bounces::report(router.modules(), stanza, (from, to)),
            Kind::Presence(_) => {
                if let Some(mut remote) = self.remote_clients.get_mut(account.as_str()) {
                    remote.clients.remove(&client);
                }
            }
            _ => {
                let nodes = {
                    let Some(mut remote) = self.remote_clients.get_mut(account.as_str()) else {
                        return;
                    };
                    let Some(interests) = remote.clients.get_mut(&client) else { return };
                    let Some(nodes) = self.learn_capabilities(&interests.caps_hash, stanza) else {
                        return;
                    };
                    interests.nodes = nodes.clone();
                    nodes
                };
                self.queue_last_items_to_remote(router, account, client, nodes);
            }
        }
    }

    fn add_remote_client(
        self: &Arc<Self>,
        router: &Arc<dyn RouterHandle>,
        account: BareJid,
        client: Jid,
        presence: &Stanza,
    ) {
        let Some(client_caps) = ClientCaps::in_presence(presence) else { return };
        let contact = router.modules().contacts.contact(&account, &client.bare());
        if !or_later(router.modules(), &account, contact.map(|contact| contact.is_subscriber())) {
            return;
        }
        let known = self.known_capabilities(client_caps.name());
        {
            let mut remote = self.remote_clients_of(&account);
            let before = remote.clients.get(&client);
            let is_known =
                before.is_some_and(|interests| *interests.caps_hash == *client_caps.name());
            if is_known || (before.is_none() && remote.clients.len() >= CLIENTS_MAX) {
                return;
            }
            let nodes = known.clone().unwrap_or_default();
            remote.clients.insert(
                client.clone(),
                PepInterests { caps_hash: client_caps.name().into(), nodes },
            );
        }
        match known {
            Some(nodes) => self.queue_last_items_to_remote(router, account, client, nodes),
            None => {
                let request = capabilities_request(&client_caps, account.into(), client);
                router.apply_effects(vec![Effect::Route(request)]);
            }
        }
    }

    /// Returns the record of an account's remote clients, and creates it if necessary. If a new
    /// record would exceed `ACCOUNTS_MAX`, the records of all other accounts are deleted first.
    fn remote_clients_of(&self, account: &BareJid) -> RefMut<'_, Box<str>, RemotePepClients> {
        if self.remote_clients.len() >= ACCOUNTS_MAX
            && !self.remote_clients.contains_key(account.as_str())
        {
            self.remote_clients.clear();
        }
        self.remote_clients.entry(account.as_str().into()).or_default()
    }

    /// Queues a job that sends a remote client the last published item of each PEP node in `nodes`.
    /// The client has come online, and wants events from these PEP nodes of `account`.
    ///
    /// The job runs in the same queue as changes to the account. So an old item cannot arrive after
    /// the event for a newer one.
    fn queue_last_items_to_remote(
        self: &Arc<Self>,
        router: &Arc<dyn RouterHandle>,
        account: BareJid,
        client: Jid,
        nodes: PepNodeNames,
    ) {
        if nodes.is_empty() {
            return;
        }
        let (notifier, handle, name) = (Arc::clone(self), Arc::clone(router), account.clone());
        let job = async move {
            let sent = notifier.send_last_items_to_remote(&*handle, &account, &client, &nodes);
            or_later(handle.modules(), &account, sent);
        };
        if !router.run_in_account_queue(name.as_str(), Box::pin(job)) {
            warn!(account = %name, "account queue is full; a contact gets no last PEP items");
        }
    }

    fn send_last_items_to_remote(
        &self,
        router: &dyn RouterHandle,
        account: &BareJid,
        client: &Jid,
        nodes: &PepNodeNames,
    ) -> Result<(), StoreError> {
        let reader = client.bare();
        let (modules, when) = (router.modules(), SendLastItem::Online);
        for node in self.nodes_to_send(modules, (account, &reader), nodes, when)? {
            if let Some(event) = last_event(router, &self.items, account, &node, &reader)? {
                let to = Some(client.clone());
                router.apply_effects(vec![Effect::Route(Stanza { to, ..event })]);
            }
        }
        Ok(())
    }

    /// Sends an event to the contacts and subscribers on other servers that want it. Called at the
    /// account's home node.
    pub(super) fn send_event_to_remote(
        &self,
        router: &dyn RouterHandle,
        node: &str,
        access: &AccessModel,
        event: &Stanza,
    ) {
        let Some(account) = event.from.as_ref().map(Jid::bare) else { return };
        let modules = router.modules();
        let is_remote = |domain: &str| !modules.serves(domain);
        let subscribers = subscribers(modules, &account, node, access).into_iter();
        let subscribers: BTreeSet<Jid> =
            subscribers.filter(|jid| is_remote(jid.domain())).collect();
        let readers = notified_accounts(modules, &account, (node, access), |_| false).into_iter();
        let readers: BTreeSet<BareJid> = readers.filter(|jid| is_remote(jid.domain())).collect();
        let mut recipients: Vec<Jid> = subscribers.iter().cloned().collect();
        let mut was_complete = true;
        if !readers.is_empty() {
            let mut remote = self.remote_clients_of(&account);
            let interested = remote.clients.iter().filter(|(client, interests)| {
                interests.nodes.contains(node)
                    && readers.contains(&client.bare())
                    && !is_subscribed(&subscribers, client)
            });
            recipients.extend(interested.map(|(client, _)| client.clone()));
            was_complete = std::mem::replace(&mut remote.is_complete, true);
        }
        let mut event = xml::event_for(event, recipients.len(), COPIES_BYTES_MAX);
        if !subscribers.is_empty() {
            event.id = Some(bounces::next_id(modules, &account, node));
        }
        for recipient in recipients {
            if is_event_allowed(router, &event, &recipient.bare()) {
                let to = Some(recipient);
                router.apply_effects(vec![Effect::Route(Stanza { to, ..event.clone() })]);
            }
        }
        if !was_complete {
            probe_remote_contacts(router, &account);
        }
    }

    /// Arranges for the account's contacts to be probed again when the account next publishes
    /// something. Called when a contact on another server is granted a presence subscription,
    /// because that contact's clients have not been recorded yet.
    pub(super) fn require_remote_probe(&self, account: &BareJid) {
        if let Some(mut remote) = self.remote_clients.get_mut(account.as_str()) {
            remote.is_complete = false;
        }
    }
}

/// Sends presence probes to the account's contacts on other servers, to find their online clients.
/// Each newly found client then gets the same last items as a client that has just come online.
pub(super) fn probe_remote_contacts(router: &dyn RouterHandle, account: &BareJid) {
    let modules = router.modules();
    for contact in modules.presence_contacts(account).own.iter() {
        if contact.is_subscribed_to()
            && contact.is_subscriber()
            && !modules.serves(contact.jid.domain())
        {
            let (from, to) = (account.clone().into(), contact.jid.clone().into());
            let kind = Kind::Presence(PresenceType::Probe);
            let probe = Stanza::new(kind, Some(from), Some(to), Bytes::new());
            router.apply_effects(vec![Effect::Route(probe)]);
        }
    }
}
