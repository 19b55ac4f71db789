//! Lists and changes affiliations (XEP-0060 §5.7, §8.9).

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_store::engine::StoreError;
use jabiru_util::compact::{CompactCollect, CompactSort};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::PUBSUB;

use crate::affiliation::Affiliation;
use crate::errors::{not_acceptable, over_quota};
use crate::node::{NodeContext, NodeResult, Outcome};
use crate::pages::PageRequest;
use crate::store::NodeStore;
use crate::{access, xml};

/// Maximum number of owners of a node, each of whom gets each request for a subscription. This is
/// an unmeasured default.
const OWNERS_MAX: usize = 50;

impl NodeContext<'_> {
    fn affiliates(&self) -> Result<BTreeMap<BareJid, Affiliation>, StoreError> {
        let stored = self.store.affiliations(Some(self.node))?.into_iter();
        let account =
            self.store.is_account().then(|| (self.store.address.clone(), Affiliation::Owner));
        Ok(stored.map(|(_, jid, affiliation)| (jid, affiliation)).chain(account).collect_map())
    }

    pub(super) fn list_affiliates(&self, page: &PageRequest) -> NodeResult {
        self.list_users(("affiliation", false), page, || {
            Ok(self.affiliates()?.into_iter().map(|(jid, it)| (jid.into(), it.word())).collect())
        })
    }

    /// Applies all entries or none. Those who lose the right to read lose their subscriptions.
    pub(super) async fn set_affiliates(
        &self,
        mut entries: Vec<(BareJid, Affiliation)>,
    ) -> NodeResult {
        let (store, node, options) = (&self.store, self.node, self.owned_node()?);
        let before = self.affiliates()?;
        let of = |all: &BTreeMap<BareJid, Affiliation>, jid: &BareJid| {
            all.get(jid).copied().unwrap_or(Affiliation::None)
        };
        let may_be_stale = self.modules.durable.may_be_stale();
        // an account owns its nodes without a row
        entries
            .retain(|(jid, new)| of(&before, jid) != *new || may_be_stale && jid != store.address);
        if entries.is_empty() {
            return Ok(Outcome::default());
        }
        let mut after = before.clone();
        after.extend(entries.iter().cloned());
        after.retain(|_, affiliation| *affiliation != Affiliation::None);
        self.check_affiliates(&before, &after)?;

        let (mut changes, mut messages) = (Vec::new(), Vec::new());
        if store.node(node)?.is_none() {
            self.prepare_new_node().await?;
            changes.push(store.put_node(node, &options));
        }
        for (jid, is_pending) in self.concerned_subscribers(&entries)? {
            let reader = jid.bare();
            let domain = BareJid::parse(reader.domain()).ok();
            let is_domain_banned = domain.is_some_and(|it| of(&after, &it) == Affiliation::Outcast);
            let stays = match of(&after, &reader).may_read() {
                Some(may_read) => may_read,
                None if is_domain_banned => false,
                // the subscription of a former member is no approval
                None if options.needs_approval => of(&before, &reader) == Affiliation::None,
                None => access::model_admits(self.modules, store, (node, &options), &reader)?,
            };
            if !stays {
                changes.push(match is_pending {
                    true => store.remove_pending(node, &reader),
                    false => store.remove_subscriber(node, &reader),
                });
                messages.push(self.subscription_event(&jid, "none"));
            }
        }
        // if the changes need several transactions, the node has an owner after each
        entries.compact_sort_by_key(|(_, affiliation)| *affiliation != Affiliation::Owner);
        changes.extend(entries.iter().map(|(jid, new)| store.set_affiliation(node, jid, *new)));
        store.commit(changes).await?;
        Ok(Outcome { messages, ..Outcome::default() })
    }

    fn check_affiliates(
        &self,
        before: &BTreeMap<BareJid, Affiliation>,
        after: &BTreeMap<BareJid, Affiliation>,
    ) -> Result<(), StanzaError> {
        let owners = |all: &BTreeMap<BareJid, Affiliation>| {
            all.values().filter(|affiliation| **affiliation == Affiliation::Owner).count()
        };
        if self.store.is_account() && after.get(self.store.address) != Some(&Affiliation::Owner) {
            return Err(not_acceptable("an account always owns its nodes"));
        }
        if owners(after) == 0 && owners(before) > 0 {
            return Err(not_acceptable("the node would have no owner"));
        }
        if owners(after) > OWNERS_MAX.max(owners(before)) {
            return Err(not_acceptable("a node has at most 50 owners"));
        }
        let added = after.len().saturating_sub(before.len());
        if added > 0 && self.store.affiliations(None)?.len() + added > self.limits.affiliations {
            return Err(over_quota("there would be too many affiliations"));
        }
        Ok(())
    }

    /// The subscribers whose rights the entries may change, and whether each only waits for approval.
    fn concerned_subscribers(
        &self,
        entries: &[(BareJid, Affiliation)],
    ) -> Result<Vec<(Jid, bool)>, StanzaError> {
        let (store, node, mut found) = (&self.store, self.node, Vec::new());
        if entries.iter().any(|(jid, new)| jid.local().is_none() && *new == Affiliation::Outcast) {
            found.extend(store.subscribers(node)?.into_iter().map(|jid| (jid, false)));
            found.extend(store.all_pending(Some(node))?.into_iter().map(|(_, jid)| (jid, true)));
            return Ok(found);
        }
        for (jid, _) in entries {
            let addresses = store.subscriber(node, jid)?.unwrap_or_default();
            found.extend(addresses.0.into_iter().map(|jid| (jid, false)));
            found.extend(store.pending(node, jid)?.map(|jid| (jid, true)));
        }
        Ok(found)
    }
}

/// Answers a request for the affiliations of `user` (§5.7), of whom `nodes` are all that may have
/// one.
pub(crate) fn own_affiliations(
    nodes: &[(NodeStore<'_>, &str)],
    user: &BareJid,
    page: &PageRequest,
) -> Result<Bytes, StanzaError> {
    let mut entries = Vec::new();
    for (store, node) in nodes {
        let affiliation = store.own_affiliation(node, user)?;
        if affiliation != Affiliation::None {
            let entry = Element::new("affiliation", PUBSUB).attr("node", *node);
            entries.push(((*node).to_owned(), entry.attr("affiliation", affiliation.word())));
        }
    }
    let (list, set) = page.fill(Element::new("affiliations", PUBSUB), &entries)?;
    Ok(xml::answer(list, set))
}
