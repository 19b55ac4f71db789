//! Who may read a node (XEP-0060 §4.1, §4.5).

use jabiru_accounts::access_model::AccessModel;
use jabiru_router::extension::Modules;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;

use crate::errors::pubsub_error;
use crate::options::NodeOptions;
use crate::store::NodeStore;

/// Checks whether `reader` may read a node. If not, returns the error for the reader (§6.5.9).
pub(crate) fn check_read(
    modules: &Modules,
    store: &NodeStore<'_>,
    (node, options): (&str, &NodeOptions),
    reader: &BareJid,
) -> Result<(), StanzaError> {
    if may_read(modules, store, (node, options), reader)? {
        return Ok(());
    }
    let (condition, name) = match options.access {
        _ if store.affiliation(node, reader)?.may_read().is_some() => {
            return Err(StanzaCondition::Forbidden.into());
        }
        _ if options.needs_approval => (StanzaCondition::NotAuthorized, "not-subscribed"),
        AccessModel::Open | AccessModel::Presence => {
            (StanzaCondition::NotAuthorized, "presence-subscription-required")
        }
        AccessModel::Roster(_) => (StanzaCondition::NotAuthorized, "not-in-roster-group"),
        AccessModel::Whitelist => (StanzaCondition::NotAllowed, "closed-node"),
    };
    Err(pubsub_error(condition, name))
}

/// Whether `reader` may read a node.
pub(crate) fn may_read(
    modules: &Modules,
    store: &NodeStore<'_>,
    (node, options): (&str, &NodeOptions),
    reader: &BareJid,
) -> Result<bool, StoreError> {
    match store.affiliation(node, reader)?.may_read() {
        Some(may_read) => Ok(may_read),
        None => model_admits(modules, store, (node, options), reader),
    }
}

/// Whether `reader` may read a node without an affiliation.
pub(super) fn model_admits(
    modules: &Modules,
    store: &NodeStore<'_>,
    (node, options): (&str, &NodeOptions),
    reader: &BareJid,
) -> Result<bool, StoreError> {
    Ok(match &options.access {
        AccessModel::Open => true,
        AccessModel::Whitelist => {
            options.needs_approval && store.subscriber(node, reader)?.is_some()
        }
        // needs no roster item, and so usually no read
        AccessModel::Presence if store.address != reader => {
            store.is_account() && modules.contacts.shows_presence(store.address, reader)?
        }
        access => {
            store.is_account() && access.admits(&modules.contacts.contact(store.address, reader)?)
        }
    })
}
