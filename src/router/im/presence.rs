//! Creates presence stanzas (RFC 6121 §4), including those that end a subscription.
//! `accounts/contacts` decides who receives whose presence, and the router delivers it.

use bytes::Bytes;
use jabiru_accounts::contact::Contact;
use jabiru_accounts::subscription::SubscriptionStanza;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::extension::{Effect, EndOfRight, Modules};

/// A presence stanza of the type `kind` without content.
pub fn empty_presence(kind: PresenceType, from: Jid, to: Option<Jid>) -> Stanza {
    Stanza::new(Kind::Presence(kind), Some(from), to, Bytes::new())
}

/// The priority of a presence stanza (RFC 6121 §4.7.2.3), or 0 if it is missing or not from -128 to 127.
/// [`Stanza::receive`] checks it, so an invalid priority can only come from a node of an earlier version.
pub fn priority(stanza: &Stanza) -> i8 {
    let children = stanza.elements().unwrap_or_default();
    let priority = children.iter().find(|child| child.is("priority", CLIENT));
    priority.and_then(|priority| priority.own_text().trim().parse().ok()).unwrap_or(0)
}

pub(super) fn presence_type(request: SubscriptionStanza) -> PresenceType {
    match request {
        SubscriptionStanza::Subscribe => PresenceType::Subscribe,
        SubscriptionStanza::Subscribed => PresenceType::Subscribed,
        SubscriptionStanza::Unsubscribe => PresenceType::Unsubscribe,
        SubscriptionStanza::Unsubscribed => PresenceType::Unsubscribed,
    }
}

/// Returns effects that notify a contact that it was removed from the account's roster, with the
/// presence stanzas of RFC 6121 §2.5.2. `contact` must be the contact as it was before the removal.
/// As for [`unavailable_presence`], the removal must not be stored yet.
pub fn end_subscriptions(modules: &Modules, account: &BareJid, contact: &Contact) -> Vec<Effect> {
    let state = contact.subscription.state;
    let mut effects = Vec::new();
    if state.has_to() || state.is_pending_out() {
        effects.push(of_account(PresenceType::Unsubscribe, account, &contact.jid));
    }
    let is_shared = modules
        .contacts
        .shared_contact(account, &contact.jid)
        .is_some_and(|shared| shared.is_subscriber());
    if state.has_from() && !is_shared {
        let to = contact.jid.as_jid();
        effects.extend(farewells(modules, account, to, Effect::RouteUnlessBlocked));
    }
    if state.has_from() || state.is_pending_in() {
        effects.push(of_account(PresenceType::Unsubscribed, account, &contact.jid));
    }
    effects
}

/// If a change ends the subscription of a contact, returns effects that send it unavailable presence from
/// each available session of the account. Call this before the change is stored, or the effects could reveal
/// a session that began after the subscription had ended.
pub fn unavailable_presence(
    modules: &Modules,
    account: &BareJid,
    (before, after): (&Contact, &Contact),
) -> Vec<Effect> {
    if !before.is_subscriber() || after.is_subscriber() {
        return Vec::new();
    }
    farewells(modules, account, before.jid.as_jid(), Effect::RouteUnlessBlocked)
}

/// Like [`unavailable_presence`], for an address that the account is blocking. The block does not stop it.
pub fn unavailable_presence_at_block(
    modules: &Modules,
    account: &BareJid,
    to: &Jid,
) -> Vec<Effect> {
    farewells(modules, account, to, Effect::Route)
}

fn farewells(
    modules: &Modules,
    account: &BareJid,
    to: &Jid,
    route: fn(Stanza) -> Effect,
) -> Vec<Effect> {
    let entries = modules.sessions.of(account.as_str());
    let available = entries.iter().filter(|entry| entry.row.priority.is_some());
    let earlier: Vec<Jid> = available.filter_map(|entry| Jid::parse(&entry.row.jid).ok()).collect();
    let farewell =
        |from: &Jid| empty_presence(PresenceType::Unavailable, from.clone(), Some(to.clone()));
    let mut effects: Vec<Effect> = earlier.iter().map(farewell).map(route).collect();
    let micros = modules.durable.cluster_time_micros();
    let end = EndOfRight { account: account.clone(), viewer: to.clone(), earlier, micros };
    effects.push(Effect::HideSessions(end));
    effects
}

/// Returns an effect that sends presence from the account's bare address. This reveals no sessions, so it is
/// safe even if the contact was never subscribed.
pub(crate) fn of_account(kind: PresenceType, account: &BareJid, to: &BareJid) -> Effect {
    Effect::Route(empty_presence(kind, account.clone().into(), Some(to.clone().into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(payload: &'static str, expected: i8) {
        let from = Jid::parse("a@b/c").expect("an address");
        let mut stanza = empty_presence(PresenceType::Available, from, None);
        stanza.payload = Bytes::from_static(payload.as_bytes());
        assert_eq!(priority(&stanza), expected, "{payload}");
    }

    #[test]
    fn invalid_priority_counts_as_zero() {
        check("", 0);
        check("<priority>-128</priority>", -128);
        check("<priority> 127 </priority><show>xa</show>", 127);
        check("<priority>7</priority><show/>", 7);
        check("<priority>7</priority><show>asleep</show>", 7);
        for invalid in ["<priority>128</priority>", "<priority/>", "<priority>high</priority>"] {
            check(invalid, 0);
        }
        check("<x xmlns='u'><priority>7</priority></x>", 0);
    }
}
