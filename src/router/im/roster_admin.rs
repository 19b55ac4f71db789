//! Roster changes that come from an operator or an invitation instead of a client. They run one
//! after the other at the account's home node, the only node that changes the account.
//!
//! Each function changes the roster of one account only. If the contact is also an account of this
//! server, the contact's roster needs a separate change (see `mirrored`).

use crate::router::extension::{Effect, Modules};
use crate::router::im::{presence, roster};
use crate::session_manager::account_commands::AccountCommandError;
use crate::session_manager::contact::{Contact, ContactSubscription, RosterItem};
use crate::session_manager::subscription::SubscriptionState;
use crate::store::change::ChangeConfirmation;
use crate::xmpp::jid::BareJid;

/// The confirmation that the change was stored, and the effects that notify clients and contacts.
pub type RosterChangeResult = Result<(ChangeConfirmation, Vec<Effect>), AccountCommandError>;

/// Adds a contact to the account's roster, or changes an existing contact. `item` holds the new
/// name and groups, and `state` is the new subscription state. If either is `None`, that part of
/// the contact stays unchanged.
///
/// # Errors
/// [`AccountCommandError`].
pub async fn set_contact(
    modules: &Modules,
    account: &BareJid,
    contact: &BareJid,
    (item, state): (Option<RosterItem>, Option<SubscriptionState>),
) -> RosterChangeResult {
    if account == contact {
        return Err(AccountCommandError::SelfContact);
    }
    let before = modules.contacts.own_contact(account, contact)?;
    if before.item.is_none() && roster::is_full(modules, account)? {
        return Err(AccountCommandError::RosterFull);
    }
    let item = item.or_else(|| before.item.clone()).unwrap_or_default();
    let subscription = match state {
        Some(state) => ContactSubscription { state, ..ContactSubscription::default() },
        None => before.subscription.clone(),
    };
    let after = Contact { item: Some(item), subscription, ..before.clone() };
    let confirmation = modules.contacts.save(account, &before, &after).await?;
    let mut effects = Vec::new();
    let old = modules.contacts.merge_shared(account, before);
    let new = modules.contacts.merge_shared(account, after.clone());
    if roster::looks_different(&old, &new) {
        effects.extend(roster::push(modules, account, &after)?);
    }
    if old.is_subscriber() && !new.is_subscriber() {
        effects.extend(presence::unavailable_presence(modules, account, contact));
    }
    // The account receives the contact's presence only if the contact's own roster allows that. If
    // it does not, the presence is sent later, when the contact's roster is changed.
    let send_presence = |account: &BareJid, viewer: &BareJid| Effect::SendPresence {
        account: account.clone(),
        viewer: viewer.clone().into(),
    };
    if after.is_subscriber() {
        effects.push(send_presence(account, contact));
    }
    if after.is_subscribed_to() && modules.serves(contact.domain()) {
        effects.push(send_presence(contact, account));
    }
    Ok((confirmation, effects))
}

/// Removes a contact from the account's roster. The contact gets the same stanzas as after a
/// removal by the account's client.
///
/// # Errors
/// [`AccountCommandError`].
pub async fn remove_contact(
    modules: &Modules,
    account: &BareJid,
    contact: &BareJid,
) -> RosterChangeResult {
    let before = modules.contacts.own_contact(account, contact)?;
    if before.item.is_none() {
        return Err(AccountCommandError::NoContact);
    }
    let after = Contact::stranger(contact.clone());
    let confirmation = modules.contacts.save(account, &before, &after).await?;
    let mut effects = roster::push(modules, account, &after)?;
    effects.extend(presence::end_subscriptions(modules, account, &before));
    Ok((confirmation, effects))
}

/// The subscription state that the contact's roster needs if the account's roster has `state`. `To`
/// and `From` are swapped.
pub fn mirrored(state: SubscriptionState) -> SubscriptionState {
    match state {
        SubscriptionState::To => SubscriptionState::From,
        SubscriptionState::From => SubscriptionState::To,
        other => other,
    }
}
