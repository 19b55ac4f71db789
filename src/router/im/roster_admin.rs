//! Roster changes that come from an operator, an invitation or a privileged component instead of a
//! client. They run in the account queue at the account's home node.
//!
//! Each function changes the roster of one account only. If the contact is also an account of this
//! server, the contact's roster needs a separate change (see `mirrored`).

use jabiru_accounts::account_commands::AccountCommandError;
use jabiru_accounts::contact::{Contact, ContactSubscription, RosterItem};
use jabiru_accounts::contacts::ContactParts;
use jabiru_accounts::subscription::SubscriptionState;
use jabiru_store::change::ChangeConfirmation;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, ROSTER};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::extension::{Effect, IqReply, IqResult, Modules};
use crate::im::config::Config;
use crate::im::{presence, repetitions, roster};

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
    let may_be_stale = modules.durable.may_be_stale();
    let stated = ContactParts { item: may_be_stale, subscription: may_be_stale && state.is_some() };
    let item = item.or_else(|| before.item.clone()).unwrap_or_default();
    let subscription = match state {
        Some(state) => ContactSubscription { state, ..ContactSubscription::default() },
        None => before.subscription.clone(),
    };
    let after = Contact { item: Some(item), subscription, ..before.clone() };
    let unfinished = roster::unfinished_push(modules, account, (&before, &after), 0);
    let farewells = presence::unavailable_presence(modules, account, (&before, &after));
    let notes = repetitions::notes(unfinished.as_ref(), None);
    let confirmation = modules.contacts.save(account, &before, &after, stated, notes).await?;
    let mut effects = Vec::from_iter(unfinished.map(Effect::Finish));
    let old = modules.contacts.merge_shared(account, before);
    let new = modules.contacts.merge_shared(account, after.clone());
    if roster::looks_different(&old, &new) {
        effects.extend(roster::push(modules, account, &after));
    }
    if old.is_subscriber() && !new.is_subscriber() {
        effects.extend(farewells);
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

/// Answers a roster set from a privileged component (XEP-0356 §4) whose item has a `subscription` attribute.
/// Gateways add their contacts in this way. Returns `None` for any other request.
pub async fn set_with_subscription(
    modules: &Modules,
    config: &Config,
    request: &Stanza,
) -> Option<IqResult> {
    let is_roster = |child: &ChildName| &*child.ns == ROSTER && &*child.name == "query";
    if request.kind != Kind::Iq(IqType::Set) || !request.child.as_ref().is_some_and(is_roster) {
        return None;
    }
    let account = request.to.as_ref()?.bare();
    let query = Element::parse(&request.payload, CLIENT).ok()?;
    let (contact, item) = roster::only_item(&query).ok()?;
    let (has_to, has_from) = match item.attribute("subscription")? {
        "none" => (false, false),
        "to" => (true, false),
        "from" => (false, true),
        "both" => (true, true),
        _ => return None,
    };
    let set = async {
        let item = roster::read_item(config, item)?;
        modules.contacts.refresh(&account).await?;
        let before = modules.contacts.own_contact(&account, &contact)?.subscription;
        // Setting a state clears pending requests and pre-approvals. So if the subscription stays the same
        // and has any of these, `set_contact` gets `None`.
        let is_changed = (before.state.has_to(), before.state.has_from()) != (has_to, has_from);
        let state = SubscriptionState::of(has_to, has_from);
        let is_plain = before == ContactSubscription { state, ..ContactSubscription::default() };
        let state = (is_changed || is_plain).then_some(state);
        match set_contact(modules, &account, &contact, (Some(item), state)).await {
            Ok((_, effects_before)) => Ok(IqReply { effects_before, ..IqReply::default() }),
            Err(AccountCommandError::Change(error)) => Err(StanzaError::from(error)),
            Err(AccountCommandError::RosterFull) => Err(roster::full_roster_error()),
            Err(_) => Err(StanzaCondition::NotAllowed.into()),
        }
    };
    Some(set.await)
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
    let endings = presence::end_subscriptions(modules, account, &before);
    let (confirmation, mut effects) =
        roster::store_removal(modules, account, &before, None).await?;
    effects.extend(endings);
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
