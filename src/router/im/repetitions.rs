//! Lets roster sets and subscription stanzas be repeated safely after the loss of a home node. A change is
//! stored with two extra rows. The *mark* says that the request was handled (`accounts/handled_requests`).
//! The *unfinished* row stays until clients and the contact have been told (`accounts/unfinished_changes`).

use jabiru_accounts::handled_requests::{Author, ContactRequest, RequestId};
use jabiru_accounts::subscription::SubscriptionState;
use jabiru_accounts::unfinished_changes::UnfinishedChange;
use jabiru_store::change::DurableChange;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use crate::extension::Modules;
use crate::request_identity::current_id;

/// Looks up whether the request that the account queue is running has been handled before. `parties` are the
/// account and its contact. For an account that is being removed, no request counts as handled.
pub(super) fn look_up_request(
    modules: &Modules,
    parties: (&BareJid, &BareJid),
    author: Author,
) -> ContactRequest {
    let is_removed = modules.accounts.exists(parties.0) == Ok(false);
    let id = if is_removed { RequestId::default() } else { current_id() };
    ContactRequest::look_up(&modules.durable, parties, author, id)
}

/// Returns the extra rows to store with a change of a contact: `unfinished` records that the change's stanzas
/// are still to be sent, and `mark` that its request was handled.
pub(super) fn notes(
    unfinished: Option<&UnfinishedChange>,
    mark: Option<DurableChange>,
) -> Vec<DurableChange> {
    unfinished.map(UnfinishedChange::row).into_iter().chain(mark).collect()
}

/// Whether `stanza` still agrees with `state`, the subscription state of the account that has sent it.
pub(super) fn still_holds(stanza: &Stanza, state: SubscriptionState) -> bool {
    let Kind::Presence(kind) = stanza.kind else { return false };
    match kind {
        PresenceType::Subscribe => state.is_pending_out(),
        PresenceType::Subscribed => state.has_from(),
        PresenceType::Unsubscribe => !state.has_to() && !state.is_pending_out(),
        PresenceType::Unsubscribed => !state.has_from() && !state.is_pending_in(),
        _ => false,
    }
}

/// The stanzas of `change` that still agree with `state`, the current subscription state.
pub(crate) fn due_stanzas(change: &UnfinishedChange, state: SubscriptionState) -> Vec<Stanza> {
    let stanzas = change.stanzas.iter().filter_map(|bytes| Stanza::parse_bytes(bytes.clone()).ok());
    stanzas.filter(|stanza| still_holds(stanza, state)).collect()
}
