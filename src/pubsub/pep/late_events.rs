//! The events for changes of items that the database commits after their requests have failed.

use jabiru_router::extension::{Effect, IqContext, LateCheck, Modules};
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::micros;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;

use crate::options::NodeOptions;
use crate::pep::store::PepStore;
use crate::request::PubsubRequest;
use crate::store::cluster_time;
use crate::xml::{self, NodeEvent};

/// Builds an event that follows those of a change.
type Sequel = fn(&PepStore<'_>) -> Result<Effect, StoreError>;

/// The context for a request that may store items: its time is [`cluster_time`].
pub fn in_cluster_time<'a>(cx: &IqContext<'a>) -> IqContext<'a> {
    IqContext { now: cluster_time(&cx.modules.durable), ..*cx }
}

/// What a request is about to do to the items of a node.
#[derive(Debug, Default)]
pub struct ItemChange {
    pub(super) published: Vec<String>,
    pub(super) retracted: Vec<String>,
    /// Whether retractions are announced whatever the node's configuration says.
    pub(super) notifies: bool,
    /// Whether the node is purged or deleted.
    pub(super) removes_all: bool,
    pub(super) sequel: Option<Sequel>,
}

impl ItemChange {
    /// Removals count only for the account itself: a request can fail before its rights are checked.
    pub(super) fn of(request: &PubsubRequest, is_own: bool) -> Self {
        let mut change = Self::default();
        match request {
            PubsubRequest::Publish { id, .. } => change.published.extend(id.clone()),
            PubsubRequest::Retract { ids, notifies, .. } if is_own => {
                change.retracted.clone_from(ids);
                change.notifies = *notifies;
            }
            PubsubRequest::Purge { .. } | PubsubRequest::Delete { .. } => {
                change.removes_all = is_own
            }
            _ => {}
        }
        change
    }

    /// Sees to the events if the change is made in spite of `error`, which is returned. `cx` is the
    /// one from [`in_cluster_time`] that has dated the items.
    pub fn failed(
        self,
        cx: &IqContext<'_>,
        (account, node): (&BareJid, &str),
        error: StanzaError,
    ) -> StanzaError {
        let ids = self.published.iter().chain(&self.retracted);
        let bytes: usize = ids.map(|id| size_of::<String>() + id.len()).sum();
        let is_empty = bytes == 0 && !self.removes_all;
        if is_empty || error.condition != StanzaCondition::InternalServerError {
            return error;
        }
        let durable = &cx.modules.durable;
        let store = PepStore::of(durable, account);
        let former = if self.removes_all { store.node(node).ok().flatten() } else { None };
        let node = node.to_owned();
        let since = micros(cx.now);
        let check: LateCheck = Box::new(move |modules: &Modules, account: &BareJid| {
            self.events(&PepStore::of(&modules.durable, account), &node, former, since)
        });
        cx.modules.unanswered.add(durable, bytes, (account.clone(), check));
        error
    }

    /// The events for as much of the change as `store` shows. `since` is the time of the request,
    /// and `former` the configuration of a node that it may have deleted.
    fn events(
        mut self,
        store: &PepStore<'_>,
        node: &str,
        former: Option<NodeOptions>,
        since: u64,
    ) -> Result<Vec<Effect>, StoreError> {
        let stored = store.node(node)?;
        let is_deleted = stored.is_none();
        let Some(options) = stored.or(former).filter(|options| options.delivery.is_on) else {
            return Ok(Vec::new());
        };
        let effect = |change: NodeEvent<'_>, publisher: Option<Jid>| {
            let event = xml::configured_event(store.account, (node, &options), change);
            let event = Stanza { to: publisher, ..event };
            Effect::SendPepEvent { node: node.into(), access: options.access.clone(), event }
        };
        let items = store.items(node)?;
        let is_purged = self.removes_all && items.iter().all(|(_, item)| item.time >= since);
        self.retracted.retain(|id| items.iter().all(|(kept, _)| kept != id));
        let removal = if is_deleted {
            options.notify_delete.then_some(NodeEvent::Deleted(None))
        } else if is_purged {
            options.notify_retract.then_some(NodeEvent::Purged)
        } else if !self.retracted.is_empty() && (self.notifies || options.notify_retract) {
            Some(NodeEvent::Retracted(&self.retracted))
        } else {
            None
        };
        let mut effects = Vec::from_iter(removal.map(|removal| effect(removal, None)));
        // later items are repeated, so that the last event is that of the latest
        let new = items.iter().rev().filter(|(_, item)| item.time >= since);
        for (id, item) in new.skip_while(|(id, _)| !is_purged && !self.published.contains(id)) {
            let publisher = item.publisher.as_ref().map(|by| Jid::from(by.jid.clone()));
            effects
                .push(effect(NodeEvent::published(store.account, &options, id, item), publisher));
        }
        if let Some(sequel) = self.sequel.filter(|_| !effects.is_empty()) {
            effects.push(sequel(store)?);
        }
        Ok(effects)
    }
}
