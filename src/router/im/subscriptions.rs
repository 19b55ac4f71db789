//! Subscription stanzas (RFC 6121 §3) that an account sends or receives, as its home node handles them. All
//! four types are called requests here, even `subscribed` and `unsubscribed`. `accounts/subscription` defines
//! how a request changes the state of a subscription.
//!
//! `is_repeated` means that the account's former home node was lost while it had the request. That node might
//! have changed the subscription without sending the stanzas. `repetitions` explains the rows that guard
//! against this.

use jabiru_accounts::contact::{Contact, ContactSubscription, RosterItem};
use jabiru_accounts::contacts::ContactParts;
use jabiru_accounts::handled_requests::{Author, ContactRequest};
use jabiru_accounts::subscription::{SubscriptionStanza, SubscriptionState};
use jabiru_accounts::unfinished_changes::{ChangeKind, UNFINISHED, UnfinishedChange};
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_session_manager::session::{INTERESTED, SessionRef};
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_util::{debug, trace};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::namespaces::PREAUTH;
use jabiru_xmpp::stanza::Stanza;

use crate::extension::{Effect, Modules};
use crate::im::config::Config;
use crate::im::repetitions::{look_up_request, notes, still_holds};
use crate::im::{presence, roster};
use crate::session_ref;

/// Maximum size of a subscription request that is stored until the user answers it. If a request is
/// larger, it is stored without its content. This is an unmeasured default, chosen to be enough for
/// a greeting and a few elements.
const REQUEST_BYTES_MAX: usize = 4 << 10;

/// Handles a subscription stanza that an account of this server sends to a contact. The effects route it and
/// notify the account's clients.
///
/// # Errors
/// If the subscription cannot be read or saved.
pub async fn send_request(
    modules: &Modules,
    stanza: &Stanza,
    is_repeated: bool,
) -> Result<Vec<Effect>, StanzaError> {
    let Some((account, contact, _)) = parties(stanza) else { return Ok(Vec::new()) };
    modules.contacts.refresh(&account).await?;
    let marked = look_up_request(modules, (&account, &contact), Author::Account);
    send_marked(modules, stanza, is_repeated, &marked).await
}

async fn send_marked(
    modules: &Modules,
    stanza: &Stanza,
    is_repeated: bool,
    marked: &ContactRequest,
) -> Result<Vec<Effect>, StanzaError> {
    let Some((account, contact, request)) = parties(stanza) else { return Ok(Vec::new()) };
    let before = modules.contacts.own_contact(&account, &contact)?;
    if let Some(effects) =
        handle_shared_contact_request(modules, &account, &before, (request, stanza))
    {
        return Ok(effects);
    }
    let mut after = before.clone();
    let mut sent = before.subscription.state.send(request);
    if is_repeated {
        // The lost home node may have stored the new state without routing the stanza. The stanza now changes
        // nothing, but the contact still needs it.
        sent.is_routed |= match request {
            SubscriptionStanza::Subscribed => before.is_subscriber(),
            SubscriptionStanza::Unsubscribed => !before.is_subscriber(),
            SubscriptionStanza::Subscribe | SubscriptionStanza::Unsubscribe => true,
        };
    }
    if marked.was_handled() {
        sent.state = before.subscription.state;
        // A request that was handled before is routed again only if it still agrees with the state. But
        // `subscribe` is also routed if the subscription exists, because the contact might have lost it.
        let asks_again = request == SubscriptionStanza::Subscribe && sent.state.has_to();
        sent.is_routed &=
            marked.change_id() != 0 && (asks_again || still_holds(stanza, sent.state));
    }
    set_state(&mut after, sent.state);
    match request {
        _ if marked.was_handled() => {}
        SubscriptionStanza::Subscribed if !sent.is_routed && !before.is_subscriber() => {
            after.subscription.is_approved = true;
        }
        SubscriptionStanza::Unsubscribed => after.subscription.is_approved = false,
        _ => {}
    }
    let is_wanted =
        matches!(request, SubscriptionStanza::Subscribe | SubscriptionStanza::Subscribed);
    if is_wanted && after.subscription != before.subscription {
        if before.item.is_none() && roster::is_full(modules, &account)? {
            let error = stanza.error(roster::full_roster_error());
            return Ok(error.map(Effect::Route).into_iter().collect());
        }
        after.item.get_or_insert_with(RosterItem::default);
    }
    let (old, new) = (before.subscription.state, after.subscription.state);
    let was_handled = marked.was_handled();
    trace!(%account, %contact, %request, is_repeated, was_handled, %old, %new, "request sent");
    // The other side of a split may have a subscription that this node does not know. To end it, the row is
    // written for `unsubscribe` and `unsubscribed` even if nothing changes here. The other two types force no
    // write, because a subscription needs the contact's consent. A row that lets the contact see presence is
    // not forced either: writing it could restore a right that the other side has revoked.
    let grants = after.is_subscriber() || after.subscription.is_approved;
    let subscription = !is_wanted && !grants && !was_handled && modules.durable.may_be_stale();
    let stated = ContactParts { item: false, subscription };
    let routed =
        sent.is_routed.then(|| Stanza { to: Some(contact.clone().into()), ..stanza.clone() });
    let unfinished = (after != before).then(|| {
        let kind = match request {
            SubscriptionStanza::Subscribe | SubscriptionStanza::Unsubscribe => ChangeKind::To,
            SubscriptionStanza::Subscribed | SubscriptionStanza::Unsubscribed => ChangeKind::From,
        };
        let stanzas = routed.iter().map(stored_request).collect();
        UnfinishedChange::new(&modules.durable, (&account, &contact), kind, stanzas)
            .with_id(marked.change_id())
    });
    let farewells = presence::unavailable_presence(modules, &account, (&before, &after));
    let mark = |marked: &ContactRequest| marked.row(&account, sent.is_routed);
    let change = (&before, &after, unfinished.as_ref());
    if let Some(marked) = save(modules, &account, change, stated, marked, mark).await? {
        return Box::pin(send_marked(modules, stanza, is_repeated, &marked)).await;
    }
    let repeats = |kind: SubscriptionStanza| is_repeated && request == kind;
    let pushes = push_if_due(modules, &account, (&before, &after), is_repeated);
    let (before, after) = merged(modules, &account, before, after);
    let mut effects = vec![unfinished.map_or(Effect::Identify(marked.change_id()), Effect::Finish)];
    let loses_presence = before.is_subscriber() && !after.is_subscriber();
    if loses_presence {
        effects.extend(farewells);
    } else if repeats(SubscriptionStanza::Unsubscribed) && !after.is_subscriber() {
        effects.push(presence::of_account(PresenceType::Unavailable, &account, &contact));
    }
    effects.extend(routed.map(Effect::Route));
    effects.extend(pushes);
    let may_lack_presence = !before.is_subscriber() || repeats(SubscriptionStanza::Subscribed);
    if may_lack_presence && after.is_subscriber() && !modules.serves(contact.domain()) {
        effects.push(Effect::SendPresence { account, viewer: contact.into() });
    }
    Ok(effects)
}

/// Handles a subscription stanza that an account of this server receives. The effects deliver it, answer it
/// if necessary, and notify the account's clients.
///
/// # Errors
/// If the subscription cannot be read or saved.
pub async fn receive_request(
    modules: &Modules,
    config: &Config,
    stanza: &Stanza,
    is_repeated: bool,
) -> Result<Vec<Effect>, StanzaError> {
    let Some((contact, account, _)) = parties(stanza) else { return Ok(Vec::new()) };
    modules.contacts.refresh(&account).await?;
    let marked = look_up_request(modules, (&account, &contact), Author::Contact);
    receive_marked(modules, config, stanza, is_repeated, &marked).await
}

async fn receive_marked(
    modules: &Modules,
    config: &Config,
    stanza: &Stanza,
    is_repeated: bool,
    marked: &ContactRequest,
) -> Result<Vec<Effect>, StanzaError> {
    let Some((contact, account, request)) = parties(stanza) else { return Ok(Vec::new()) };
    let before = modules.contacts.own_contact(&account, &contact)?;
    let mut after = before.clone();
    let mut received = before.subscription.state.receive(request);
    let was_handled = marked.was_handled();
    if was_handled {
        let is_outdated = received.state != before.subscription.state;
        received.reply.take_if(|_| is_outdated || marked.change_id() == 0);
        (received.state, received.is_delivered) = (before.subscription.state, false);
    }
    let is_new = received.state.is_pending_in() && !before.subscription.state.is_pending_in();
    let is_approved = before.subscription.is_approved;
    // if the roster has no space for an invited contact, the user has to answer the request
    let is_invited = is_new
        && !is_approved
        && (before.item.is_some() || !roster::is_full(modules, &account)?)
        && has_invitation(modules, stanza, &account, &contact).await;
    let is_granted = is_new && (is_approved || is_invited);
    // an account that has invited a contact also subscribes to the contact's presence
    let subscribes_back = is_invited && !received.state.has_to();
    if is_granted {
        received.state = received.state.send(SubscriptionStanza::Subscribed).state;
        received.is_delivered = false;
        received.reply = Some(SubscriptionStanza::Subscribed);
        if subscribes_back {
            received.state = received.state.send(SubscriptionStanza::Subscribe).state;
            after.item.get_or_insert_with(RosterItem::default);
        }
    } else if is_new && modules.contacts.roster_summary(&account)?.requests >= config.requests_max {
        metrics::counter!(jabiru_util::metrics::SUBSCRIPTION_REQUESTS_REFUSED).increment(1);
        debug!(%account, %contact, "too many unanswered subscription requests; ignored a new one");
        return Ok(Vec::new());
    }
    set_state(&mut after, received.state);
    let awaits_answer = is_new && !is_granted;
    if awaits_answer {
        after.subscription.request = Some(stored_request(stanza));
    }
    let (old, new) = (before.subscription.state, after.subscription.state);
    trace!(%account, %contact, %request, was_handled, %old, %new, "request received");
    let repeats = |kind: SubscriptionStanza| is_repeated && request == kind;
    let asks_again = repeats(SubscriptionStanza::Subscribe);
    // An account subscribes back to a contact that it has invited. The lost home node might have stored that
    // state without sending the account's `subscribe`.
    let may_owe_request = asks_again && !was_handled && new == SubscriptionState::FromPendingOut;
    let own_request = (subscribes_back || may_owe_request).then_some(SubscriptionStanza::Subscribe);
    let is_local = modules.serves(contact.domain());
    // A local contact gets no automatic `unsubscribed`. If it has sent a new `subscribe` meanwhile, it would
    // take this reply for a refusal.
    received.reply.take_if(|reply| is_local && *reply == SubscriptionStanza::Unsubscribed);
    // If a local contact refuses the account's `subscribe`, the account answers `unsubscribe`. A repeat of
    // the `subscribe` might have reached the contact after the refusal. Without the answer, that repeat would
    // stay pending, and the contact could approve a request that the account no longer has.
    let withdraws = request == SubscriptionStanza::Unsubscribed
        && old != new
        && is_local
        && !is_being_removed(modules, &contact).await;
    let own_request = own_request.or(withdraws.then_some(SubscriptionStanza::Unsubscribe));
    let answers = Vec::from_iter(received.reply.into_iter().chain(own_request).map(|answer| {
        let kind = presence::presence_type(answer);
        presence::empty_presence(kind, account.clone().into(), Some(contact.clone().into()))
    }));
    // If this node is lost, a row in `UNFINISHED` lets the next home node send the stanzas of this change. A
    // local sender normally has its own row and repeats its request, so the recipient needs none. The
    // recipient does need a row where the sender might have none: for a second `subscribe` after the first
    // was ignored, and for an `unsubscribe` that changes only the recipient's roster.
    let is_one_sided = request == SubscriptionStanza::Unsubscribe
        && old != new
        && is_local
        && !is_unfinished_at_sender(modules, &contact, &account).await.unwrap_or(false);
    let is_last_copy = is_granted || is_one_sided || !is_local;
    let needs_row = awaits_answer || (is_last_copy && roster::looks_different(&before, &after));
    let unfinished = needs_row.then(|| {
        let kind = if awaits_answer { ChangeKind::PendingIn } else { ChangeKind::Requested };
        let stanzas = answers.iter().map(Stanza::write).collect();
        UnfinishedChange::new(&modules.durable, (&account, &contact), kind, stanzas)
            .with_id(marked.change_id())
    });
    let mut farewells = presence::unavailable_presence(modules, &account, (&before, &after));
    // A stanza from another server is recorded as handled only if it changes the state, so that other servers
    // cannot cause writes with stanzas that change nothing.
    let mark = |marked: &ContactRequest| {
        marked.row(&account, received.reply.is_some()).filter(|_| is_local || old != new)
    };
    let change = (&before, &after, unfinished.as_ref());
    if let Some(marked) = save(modules, &account, change, ContactParts::NONE, marked, mark).await? {
        return Box::pin(receive_marked(modules, config, stanza, is_repeated, &marked)).await;
    }
    let mut effects = vec![unfinished.map_or(Effect::Identify(marked.change_id()), Effect::Finish)];
    // a repeated `subscribe` is delivered again, because no roster push shows a pending request
    if received.is_delivered || (asks_again && new.is_pending_in()) {
        effects.push(Effect::Write(recipient_sessions(modules, &account, request), stanza.clone()));
    }
    // A repeated `subscribe` needs no second push. Usually `subscribe` does not change the roster item. An
    // automatic approval does, but it leaves a row in `UNFINISHED`, and the next home node pushes from that.
    let pushes_again = is_repeated && !asks_again;
    effects.extend(push_if_due(modules, &account, (&before, &after), pushes_again));
    // repeats unavailable presence only for a contact with a roster item, as every former subscriber has one
    let may_owe_farewell = repeats(SubscriptionStanza::Unsubscribe) && after.item.is_some();
    let (before, after) = merged(modules, &account, before, after);
    if before.is_subscriber() && !after.is_subscriber() {
        if is_being_removed(modules, &contact).await {
            // The contact's account is being removed. Its client should get the stream error right after the
            // result of its request, so no unavailable presence is sent that could arrive between the two.
            farewells.retain(|effect| matches!(effect, Effect::HideSessions(_)));
        }
        effects.extend(farewells);
    } else if may_owe_farewell && !after.is_subscriber() {
        effects.push(presence::of_account(PresenceType::Unavailable, &account, &contact));
    }
    effects.extend(answers.into_iter().map(Effect::Route));
    // the contact's server needs the presence: the subscription is new, or the server has repeated
    // its request because it has lost its state
    if received.reply == Some(SubscriptionStanza::Subscribed) && !is_local {
        effects.push(Effect::SendPresence { account, viewer: contact.into() });
    } else if (!before.is_subscribed_to() || repeats(SubscriptionStanza::Subscribed))
        && after.is_subscribed_to()
        && is_local
    {
        // The account's home node requests the contact's presence, so that the presence follows the
        // `subscribed` stanza. If the contact's home node sent the presence by itself, it could
        // arrive earlier.
        effects.push(Effect::SendPresence { account: contact, viewer: account.into() });
    }
    Ok(effects)
}

/// Stores a change of a contact, together with its two extra rows (see `repetitions`). Normally returns
/// `None`. If the other side of a split has changed the contact too, returns the request. The caller must
/// then handle the request again, with the new state.
async fn save(
    modules: &Modules,
    account: &BareJid,
    (before, after, unfinished): (&Contact, &Contact, Option<&UnfinishedChange>),
    stated: ContactParts,
    marked: &ContactRequest,
    mark: impl Fn(&ContactRequest) -> Option<DurableChange>,
) -> Result<Option<ContactRequest>, ChangeError> {
    let rows = notes(unfinished, mark(marked));
    match modules.contacts.save_computed(account, before, after, stated, rows).await {
        Err(ChangeError::Conflict) => {}
        saved => return saved.map(|_| None),
    }
    modules.contacts.refresh(account).await?;
    let marked = marked.after_conflict(&modules.durable, account);
    let stored = modules.contacts.own_contact(account, &after.jid)?;
    let stands =
        stored.subscription == after.subscription && stored.item.is_some() == after.item.is_some();
    if marked.was_handled() || !stands {
        return Ok(Some(marked));
    }
    // the contact already has the intended state, so this only records the request as handled
    let rows = notes(None, mark(&marked));
    modules.contacts.save(account, &stored, &stored, ContactParts::NONE, rows).await?;
    Ok(None)
}

/// Whether `contact` is known to be an account of this server whose removal has begun.
async fn is_being_removed(modules: &Modules, contact: &BareJid) -> bool {
    modules.serves(contact.domain())
        && modules.durable.load(contact.as_str()).await.is_ok()
        && modules.accounts.is_being_removed(contact) == Ok(true)
}

/// Whether the local account `sender` still has a row in [`UNFINISHED`] about `recipient`, which means that
/// stanzas of a roster change are on their way. Also `true` if `sender` is removed: a removal sends such
/// stanzas without writing a row.
///
/// # Errors
/// If the sender's rows cannot be read.
pub(crate) async fn is_unfinished_at_sender(
    modules: &Modules,
    sender: &BareJid,
    recipient: &BareJid,
) -> Result<bool, StoreError> {
    modules.durable.refresh(sender.as_str()).await?;
    let changes = modules.durable.load(sender.as_str()).await?.all(&UNFINISHED)?;
    let has_row = changes
        .iter()
        .any(|(_, change)| change.contact == *recipient && change.kind != ChangeKind::PendingIn);
    Ok(has_row || !modules.accounts.exists(sender)?)
}

/// Whether a subscription request contains a valid invitation from its recipient (XEP-0379 §3.5).
/// If so, this call also marks the invitation as used.
async fn has_invitation(modules: &Modules, stanza: &Stanza, to: &BareJid, from: &BareJid) -> bool {
    let elements = stanza.elements().unwrap_or_default();
    let preauth = elements.iter().find(|element| element.is("preauth", PREAUTH));
    match preauth.and_then(|preauth| preauth.attribute("token")) {
        Some(token) => modules.preapprovals.approves(token, to, from).await,
        None => false,
    }
}

/// Handles a subscription stanza about a subscription that an administrator's shared group provides.
///
/// - An attempt to end the subscription gets an error.
/// - An attempt to request or approve it is ignored, because it already exists.
///
/// Returns `None` if no shared group provides the subscription.
fn handle_shared_contact_request(
    modules: &Modules,
    account: &BareJid,
    own: &Contact,
    (request, stanza): (SubscriptionStanza, &Stanza),
) -> Option<Vec<Effect>> {
    let shared = modules.contacts.shared_contact(account, &own.jid)?;
    let is_given = match request {
        SubscriptionStanza::Subscribe | SubscriptionStanza::Unsubscribe => {
            shared.is_subscribed_to()
        }
        // The contact may have sent `subscribe` before it joined the shared group. If that request is still
        // pending, this stanza answers it, and is handled as usual.
        SubscriptionStanza::Subscribed | SubscriptionStanza::Unsubscribed => {
            shared.is_subscriber() && !own.subscription.state.is_pending_in()
        }
    };
    is_given.then(|| match request {
        SubscriptionStanza::Subscribe | SubscriptionStanza::Subscribed => Vec::new(),
        SubscriptionStanza::Unsubscribe | SubscriptionStanza::Unsubscribed => {
            stanza.error(roster::shared_group_error()).map(Effect::Route).into_iter().collect()
        }
    })
}

/// Adds the data from shared groups to both versions of a changed contact. A shared group can provide a
/// subscription that the account's stored contact lacks.
fn merged(
    modules: &Modules,
    account: &BareJid,
    before: Contact,
    after: Contact,
) -> (Contact, Contact) {
    (modules.contacts.merge_shared(account, before), modules.contacts.merge_shared(account, after))
}

/// Returns the sender, the recipient and the type of a subscription request. Returns `None` if the
/// stanza is not a subscription request, or if sender and recipient are the same account.
fn parties(stanza: &Stanza) -> Option<(BareJid, BareJid, SubscriptionStanza)> {
    let (from, to) = (stanza.from.as_ref()?.bare(), stanza.to.as_ref()?.bare());
    let request = match stanza.kind {
        Kind::Presence(PresenceType::Subscribe) => SubscriptionStanza::Subscribe,
        Kind::Presence(PresenceType::Subscribed) => SubscriptionStanza::Subscribed,
        Kind::Presence(PresenceType::Unsubscribe) => SubscriptionStanza::Unsubscribe,
        Kind::Presence(PresenceType::Unsubscribed) => SubscriptionStanza::Unsubscribed,
        _ => return None,
    };
    // an account needs no subscription to see its own presence
    (from != to).then_some((from, to, request))
}

fn set_state(contact: &mut Contact, state: SubscriptionState) {
    contact.subscription.state = state;
    if !state.is_pending_in() {
        contact.subscription.request = None;
    }
}

/// Serialises a `subscribe` stanza, to be stored until the user answers it. If the stanza is larger
/// than [`REQUEST_BYTES_MAX`], its child elements are left out.
fn stored_request(stanza: &Stanza) -> bytes::Bytes {
    let stored = stanza.write();
    if stored.len() <= REQUEST_BYTES_MAX {
        return stored;
    }
    let payload = bytes::Bytes::new();
    Stanza { payload, extra: bytes::Bytes::new(), ..stanza.clone() }.write()
}

/// The sessions of `account` to which a subscription stanza from a contact is delivered. A `subscribe`
/// request goes to all available sessions, and the other types go to all sessions that have requested the
/// roster (§3.1.3, §3.1.6).
pub(crate) fn recipient_sessions(
    modules: &Modules,
    account: &BareJid,
    request: SubscriptionStanza,
) -> Vec<SessionRef> {
    let entries = modules.sessions.of(account.as_str());
    let is_recipient = |row: &SessionRow| match request {
        SubscriptionStanza::Subscribe => row.priority.is_some(),
        _ => row.flags & INTERESTED != 0,
    };
    entries.iter().filter(|entry| is_recipient(&entry.row)).map(session_ref).collect()
}

/// Returns the roster pushes for a subscription stanza. A repeated one causes a push even if it changes
/// nothing, because the lost home node may have stored the change without pushing it.
pub(super) fn push_if_due(
    modules: &Modules,
    account: &BareJid,
    (before, after): (&Contact, &Contact),
    is_repeated: bool,
) -> Vec<Effect> {
    if is_repeated && after.item.is_some() {
        return roster::push(modules, account, after);
    }
    let (old, new) = merged(modules, account, before.clone(), after.clone());
    if roster::looks_different(&old, &new) {
        roster::push(modules, account, after)
    } else {
        Vec::new()
    }
}

/// Returns effects that end the subscriptions stored in an account that is being removed
/// (XEP-0077 §3.2). Subscriptions from shared groups need no effects: the removal changes those
/// groups, and their members are notified of that change.
///
/// # Errors
/// If the store fails.
pub fn end_all_subscriptions(
    modules: &Modules,
    account: &BareJid,
) -> Result<Vec<Effect>, StanzaError> {
    let contacts = modules.contacts.all_own(account)?;
    let subscribed =
        contacts.iter().filter(|contact| contact.subscription != ContactSubscription::default());
    Ok(subscribed
        .flat_map(|contact| presence::end_subscriptions(modules, account, contact))
        .collect())
}
