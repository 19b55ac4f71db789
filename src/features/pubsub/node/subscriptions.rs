//! Explicit subscriptions (XEP-0060 §6.1, §6.2), and their management by owners (§8.6 to §8.8). A
//! user has at most one subscription to a node: a new address replaces the previous one.

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{PUBSUB, PUBSUB_OWNER};
use jabiru_xmpp::stanza::Stanza;

use crate::pubsub::affiliation::Affiliation;
use crate::pubsub::errors::{not_acceptable, pubsub_error};
use crate::pubsub::node::{NodeContext, NodeResult, Outcome};
use crate::pubsub::options::{NodeOptions, SendLastItem};
use crate::pubsub::pages::PageRequest;
use crate::pubsub::request::AUTHORIZATION;
use crate::pubsub::store::NodeStore;
use crate::pubsub::{access, xml};

/// Maximum number of subscriptions that wait for approval in one store. This is an unmeasured
/// default.
const PENDING_MAX: usize = 1_000;

impl NodeContext<'_> {
    pub(super) async fn subscribe(&self, jid: Jid) -> NodeResult {
        let (store, node) = (&self.store, self.node);
        if jid.bare() != self.actor {
            return Err(pubsub_error(StanzaCondition::BadRequest, "invalid-jid"));
        }
        let options = self.existing_node()?;
        let before = store.subscriber(node, &self.actor)?;
        if options.needs_approval && before.is_none() && self.affiliation()? == Affiliation::None {
            return self.ask_owners(jid).await;
        }
        // an administrator reads without an affiliation, but gets no events so
        if !(options.needs_approval && self.is_privileged) {
            access::check_read(self.modules, store, (node, &options), &self.actor)?;
        }
        let mut messages = Vec::from_iter(self.last_item_for(&options, &jid)?);
        if before.as_ref() != Some(&jid) {
            let added = usize::from(before.is_none());
            let (count, writes) = (self.subscriber_count()?, store.subscriber_write_count()?);
            if added > 0 && count >= self.limits.subscribers {
                return Err(too_many());
            }
            let mut changes = vec![store.put_subscriber(node, &jid)];
            changes.extend(
                store.pending(node, &self.actor)?.map(|_| store.remove_pending(node, &self.actor)),
            );
            store.commit(changes).await?;
            self.note_subscriber_count(writes, count + added);
            messages.extend(self.news_for_owners(&options, &jid, "subscribed")?);
        }
        let payload = xml::answer(xml::subscription(PUBSUB, node, &jid, "subscribed"), None);
        Ok(Outcome { payload, messages, event: None })
    }

    async fn ask_owners(&self, jid: Jid) -> NodeResult {
        let (store, node) = (&self.store, self.node);
        if store.pending(node, &self.actor)?.is_some() {
            return Err(pubsub_error(StanzaCondition::NotAuthorized, "pending-subscription"));
        }
        if store.all_pending(None)?.len() >= PENDING_MAX {
            return Err(too_many());
        }
        self.require_upgraded_cluster()?;
        store.commit(vec![store.put_pending(node, &jid)]).await?;
        let owners = store.owners(node)?.into_iter();
        let messages = owners.map(|owner| self.approval_form(owner, &jid)).collect();
        let payload = xml::answer(xml::subscription(PUBSUB, node, &jid, "pending"), None);
        Ok(Outcome { payload, messages, event: None })
    }

    /// The message that asks an owner to decide. It waits for an owner who is absent.
    fn approval_form(&self, owner: BareJid, jid: &Jid) -> Stanza {
        let form = Form::request().title("Request for a subscription").form_type(AUTHORIZATION);
        let form = form.fields([
            Field::text("pubsub#node", self.node).label("Node"),
            Field::new("pubsub#subscriber_jid", FieldType::JidSingle)
                .label("Subscriber")
                .value(jid.as_str()),
            Field::boolean("pubsub#allow", false).label("Allow the subscription?"),
        ]);
        let (from, payload) = (self.store.address.clone().into(), Element::from(form).to_bytes(""));
        Stanza::new(Kind::Message(MessageType::Normal), Some(from), Some(owner.into()), payload)
    }

    pub(super) async fn unsubscribe(&self, jid: &Jid) -> NodeResult {
        let (store, node) = (&self.store, self.node);
        if jid.bare() != self.actor {
            return Err(StanzaCondition::Forbidden.into());
        }
        if !store.is_account() {
            self.existing_node()?;
        }
        let Some(subscribed) = store.subscriber(node, &self.actor)? else {
            if store.pending(node, &self.actor)?.is_none() {
                let error = pubsub_error(StanzaCondition::UnexpectedRequest, "not-subscribed");
                return Err(error.with_type(ErrorType::Cancel));
            }
            store.commit(vec![store.remove_pending(node, &self.actor)]).await?;
            return Ok(Outcome::default());
        };
        let (count, writes) = (self.subscriber_count()?, store.subscriber_write_count()?);
        store.commit(vec![store.remove_subscriber(node, &self.actor)]).await?;
        self.note_subscriber_count(writes, count.saturating_sub(1));
        let messages = match self.rules.options(store, node)? {
            Some(options) => self.news_for_owners(&options, &subscribed, "none")?,
            None => Vec::new(),
        };
        Ok(Outcome { messages, ..Outcome::default() })
    }

    pub(super) fn subscriber_count(&self) -> Result<usize, StoreError> {
        let count = || Ok(self.store.subscribers(self.node)?.len());
        let Some(counts) = self.subscriber_counts else { return count() };
        let writes = self.store.subscriber_write_count()?;
        Ok(counts.get(self.store.owner, writes, || Ok(vec![count()?]))?.iter().sum())
    }

    /// Notes the number of subscribers after the one write that has followed `writes`.
    fn note_subscriber_count(&self, writes: u64, count: usize) {
        if let Some(counts) = self.subscriber_counts {
            counts.change(self.store.owner, (writes, writes + 1), |_| vec![count]);
        }
    }

    fn last_item_for(
        &self,
        options: &NodeOptions,
        jid: &Jid,
    ) -> Result<Option<Stanza>, StanzaError> {
        if options.send_last == SendLastItem::Never {
            return Ok(None);
        }
        Ok(self.last_event(options)?.map(|event| Stanza { to: Some(jid.clone()), ..event }))
    }

    fn news_for_owners(
        &self,
        options: &NodeOptions,
        jid: &Jid,
        state: &str,
    ) -> Result<Vec<Stanza>, StoreError> {
        let owners = if options.notify_sub { self.store.owners(self.node)? } else { Vec::new() };
        let news = |owner: BareJid| {
            xml::subscription_event((self.store.address, owner.into()), self.node, jid, state)
        };
        Ok(owners.into_iter().map(news).collect())
    }

    /// The message that tells `jid` of the new state of its subscription.
    pub(super) fn subscription_event(&self, jid: &Jid, state: &str) -> Stanza {
        xml::subscription_event((self.store.address, jid.clone()), self.node, jid, state)
    }

    /// An account has no command that lists the pending subscriptions, so they are in this list.
    pub(super) fn list_subscribers(&self, page: &PageRequest) -> NodeResult {
        self.owned_node()?;
        let subscribers = self.store.subscribers(self.node)?.into_iter();
        let mut all: BTreeMap<Jid, &str> = subscribers.map(|jid| (jid, "subscribed")).collect();
        if self.is_host() || self.store.is_account() {
            all.extend(
                self.store
                    .all_pending(Some(self.node))?
                    .into_iter()
                    .map(|(_, jid)| (jid, "pending")),
            );
        }
        let all = Vec::from_iter(all);
        let bytes = |(jid, _): &(Jid, &str)| xml::escaped_bytes(jid.as_str()) + 48;
        let (entries, set) = page.select(&all, |(jid, _)| jid.as_str(), bytes)?;
        let entry = |(jid, state): &(Jid, &str)| {
            Element::new("subscription", PUBSUB_OWNER)
                .attr("jid", jid.as_str())
                .attr("subscription", *state)
        };
        let list = Element::new("subscriptions", PUBSUB_OWNER).attr("node", self.node);
        Ok(xml::answer(entries.iter().map(entry).fold(list, Element::child), set).into())
    }

    /// Applies all entries or none.
    pub(super) async fn set_subscribers(&self, entries: Vec<(Jid, bool)>) -> NodeResult {
        let (store, node, options) = (&self.store, self.node, self.owned_node()?);
        let (mut changes, mut messages) = (Vec::new(), Vec::new());
        let (count_before, mut approved) = (self.subscriber_count()?, Vec::new());
        let mut count = count_before;
        for (jid, is_subscribed) in entries {
            let reader = jid.bare();
            let (before, pending) =
                (store.subscriber(node, &reader)?, store.pending(node, &reader)?);
            changes.extend(pending.as_ref().map(|_| store.remove_pending(node, &reader)));
            if !is_subscribed {
                count = count.saturating_sub(usize::from(before.is_some()));
                changes.extend(before.as_ref().map(|_| store.remove_subscriber(node, &reader)));
                messages
                    .extend(before.or(pending).map(|jid| self.subscription_event(&jid, "none")));
                continue;
            }
            let is_approval =
                options.needs_approval && store.affiliation(node, &reader)? == Affiliation::None;
            if !is_approval && !self.may_read(&options, &reader)? {
                return Err(not_acceptable(
                    "an address that may not read the node cannot be subscribed",
                ));
            }
            // the user has chosen the address that gets the events
            if before.is_none() {
                count += 1;
                let jid = pending.clone().unwrap_or(jid);
                changes.push(store.put_subscriber(node, &jid));
                messages.push(self.subscription_event(&jid, "subscribed"));
                approved.extend(pending);
            }
        }
        if count > self.limits.subscribers.max(count_before) {
            return Err(too_many());
        }
        store.commit(changes).await?;
        if let Some(first) = approved.first()
            && let Some(event) = self.last_item_for(&options, first)?
        {
            messages
                .extend(approved.into_iter().map(|jid| Stanza { to: Some(jid), ..event.clone() }));
        }
        Ok(Outcome { messages, ..Outcome::default() })
    }

    pub(super) async fn decide(&self, jid: &Jid, allows: bool) -> NodeResult {
        self.owned_node()?;
        let jid =
            self.store.pending(self.node, &jid.bare())?.ok_or(StanzaCondition::ItemNotFound)?;
        self.set_subscribers(vec![(jid, allows)]).await
    }

    pub(super) fn send_pending(&self) -> NodeResult {
        self.owned_node()?;
        let pending = self.store.all_pending(Some(self.node))?;
        let forms = pending.iter().map(|(_, jid)| self.approval_form(self.actor.clone(), jid));
        Ok(Outcome { messages: forms.collect(), ..Outcome::default() })
    }
}

fn too_many() -> StanzaError {
    pubsub_error(StanzaCondition::PolicyViolation, "too-many-subscriptions")
        .with_type(ErrorType::Wait)
}

/// Answers a request for the subscriptions of `reader` (§5.6), of whom `nodes` are all that may
/// have one.
pub(crate) fn own_subscriptions(
    nodes: &[(NodeStore<'_>, &str)],
    reader: &BareJid,
    page: &PageRequest,
) -> Result<Bytes, StanzaError> {
    let mut entries = Vec::new();
    for (store, node) in nodes {
        let found = match store.subscriber(node, reader)? {
            Some(jid) => Some((jid, "subscribed")),
            None => store.pending(node, reader)?.map(|jid| (jid, "pending")),
        };
        let entry = found.map(|(jid, state)| xml::subscription(PUBSUB, node, &jid, state));
        entries.extend(entry.map(|entry| ((*node).to_owned(), entry)));
    }
    let (list, set) = page.fill(Element::new("subscriptions", PUBSUB), &entries)?;
    Ok(xml::answer(list, set))
}
