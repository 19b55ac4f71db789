//! Rosters (RFC 6121 §2): get, set and remove, and roster pushes to all sessions that have
//! requested the roster.
//!
//! A roster combines the contacts that the account has stored itself with those from shared groups.
//! A shared group is defined by an administrator, and adds contacts to rosters automatically.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use jabiru_accounts::contact::{Contact, ContactSubscription, RosterItem};
use jabiru_accounts::contacts::{self, ContactParts};
use jabiru_accounts::handled_requests::{Author, ContactRequest};
use jabiru_accounts::roster_summary::text_bytes;
use jabiru_accounts::unfinished_changes::{ChangeKind, UNFINISHED, UnfinishedChange};
use jabiru_session_manager::session::INTERESTED;
use jabiru_session_manager::written_stanza::PUSH_ID_START;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::namespaces::{CLIENT, ROSTER};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::extension::{
    Answer, Effect, Extension, ExtensionInfo, IqContext, IqReply, IqResult, Modules,
    SessionFlagChange,
};
use crate::im::config::Config;
use crate::im::presence;
use crate::im::repetitions::{due_stanzas, look_up_request, notes};
use crate::request_identity;

/// Limits the total size of a roster's names and groups to this many bytes times `roster_items_max`. Without
/// the limit, one request for a full roster could take 255 MB. This is an unmeasured default.
const TEXT_BYTES_PER_ITEM_MAX: usize = 256;

/// The limit for a roster's names and groups is at least this, even if `roster_items_max` is small.
const TEXT_BYTES_MAX_MIN: usize = 1 << 20;

/// The protocol extension that answers roster requests.
#[derive(Debug)]
pub struct Roster {
    /// Limits for rosters.
    pub config: Config,
}

impl Extension for Roster {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "RFC 6121: rosters, subscriptions, presence",
            stream_feature: "<ver xmlns='urn:xmpp:features:rosterver'/>\
                             <sub xmlns='urn:xmpp:features:pre-approval'/>",
            requests: &[ROSTER],
            ..ExtensionInfo::default()
        }
    }

    fn session_flag_change(
        &self,
        request: &Stanza,
        child: &ChildName,
    ) -> Option<SessionFlagChange> {
        let is_get = request.kind == Kind::Iq(IqType::Get) && &*child.ns == ROSTER;
        is_get.then_some(SessionFlagChange { flag: INTERESTED, is_on: true })
    }

    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            let account = cx.own_account(request)?;
            let query = Element::parse_to_read(&request.payload, CLIENT).ok();
            let query =
                query.filter(|_| &*child.name == "query").ok_or(StanzaCondition::BadRequest)?;
            match request.kind {
                Kind::Iq(IqType::Set) => self.set(cx.modules, &account, &query).await,
                _ => {
                    // Roster changes from the other side of a split may still be arriving, so this waits
                    // briefly. A change that arrives after the wait reaches the client as a push.
                    cx.modules.offline.wait_for_sync().await;
                    get(cx.modules, &account, query.attribute("ver"))
                }
            }
        })
    }
}

/// Answers a request for the whole roster. `known` is the version that the client has. If this
/// version is current, the result is empty (RFC 6121 §2.6).
pub(crate) fn get(modules: &Modules, account: &BareJid, known: Option<&str>) -> IqResult {
    if known.is_some_and(|known| {
        modules.contacts.version(account).is_ok_and(|version| version == known)
    }) {
        return Ok(IqReply::default());
    }
    let write = |contact: &Contact, out: &mut Vec<u8>| {
        item(contact).into_iter().for_each(|item| item.write(ROSTER, out));
    };
    let (items, version) = modules.contacts.roster(account, write)?;
    // a roster may be large: its items are copied as text, and not built as an element tree
    let ver = known.map_or(String::new(), |_| format!(" ver='{version}'"));
    let open = format!("<query xmlns='{ROSTER}'{ver}");
    let query = match items.is_empty() {
        true => [open.as_bytes(), b"/>"].concat(),
        false => [open.as_bytes(), b">", &items, b"</query>"].concat(),
    };
    Ok(Bytes::from(query).into())
}

impl Roster {
    async fn set(&self, modules: &Modules, account: &BareJid, query: &Element) -> IqResult {
        let (jid, item) = only_item(query)?;
        if !self.config.roster_changes {
            return Err(StanzaError::from(StanzaCondition::NotAllowed)
                .with_text("only operators change rosters on this server"));
        }
        modules.contacts.refresh(account).await?;
        let request = look_up_request(modules, (account, &jid), Author::Account);
        if request.was_handled() {
            return answer_again(modules, account, &jid, &request);
        }
        if item.attribute("subscription") == Some("remove") {
            return remove(modules, account, &jid, &request).await;
        }
        let wanted = read_item(&self.config, item)?;
        let before = modules.contacts.own_contact(account, &jid)?;
        let shared =
            modules.contacts.shared_contact(account, &jid).and_then(|contact| contact.item);
        let wanted = match shared {
            None => Some(wanted),
            Some(shared) => own_additions(&shared, wanted, &before),
        };
        if before.item.is_none() && wanted.is_some() && is_full(modules, account)? {
            return Err(full_roster_error());
        }
        let after = Contact { item: wanted, ..before.clone() };
        check_text_bytes(modules, account, &before, &after)?;
        let unfinished = unfinished_push(modules, account, (&before, &after), 1);
        let stated = ContactParts { item: modules.durable.may_be_stale(), subscription: false };
        // saves a write if the set changes nothing, because some clients set all their items at each login
        let mark = request.row(account, true).filter(|_| stated.item || after != before);
        let notes = notes(unfinished.as_ref(), mark);
        modules.contacts.save(account, &before, &after, stated, notes).await?;
        // a roster set that changes nothing causes a push as well (§2.3.2)
        let mut effects_before = Vec::from_iter(unfinished.map(Effect::Finish));
        effects_before.extend(push(modules, account, &after));
        Ok(IqReply { effects_before, ..IqReply::default() })
    }
}

/// Answers a roster set that was handled before.
fn answer_again(
    modules: &Modules,
    account: &BareJid,
    jid: &BareJid,
    request: &ContactRequest,
) -> IqResult {
    if request.change_id() == 0 {
        return Err(StanzaCondition::ItemNotFound.into());
    }
    let contact = modules.contacts.own_contact(account, jid)?;
    // If the set has removed a contact, the stanzas that tell the contact may not have arrived yet. They are
    // sent again now, so that later requests cannot overtake them.
    let mut effects_after = Vec::new();
    for (_, change) in modules.durable.loaded(account.as_str())?.all(&UNFINISHED)? {
        if change.id == request.change_id() {
            let stanzas = due_stanzas(&change, contact.subscription.state);
            effects_after.push(Effect::Identify(change.id));
            effects_after.extend(stanzas.into_iter().map(Effect::Route));
        }
    }
    let effects_before = push(modules, account, &contact);
    Ok(IqReply { effects_before, effects_after, ..IqReply::default() })
}

/// Returns the contact and the `<item/>` of a roster set, which must have exactly one item (§2.1.5).
pub(super) fn only_item(query: &Element) -> Result<(BareJid, &Element), StanzaError> {
    let mut items = query.elements();
    let (Some(item), None) = (items.next(), items.next()) else {
        return Err(StanzaCondition::BadRequest.into());
    };
    let jid = item.attribute("jid").filter(|_| item.is("item", ROSTER));
    let jid = Jid::parse(jid.ok_or(StanzaCondition::BadRequest)?)
        .map_err(|_| StanzaCondition::JidMalformed)?
        .bare();
    Ok((jid, item))
}

/// Reads and checks the item of a roster set (§2.1.2, §2.3.3).
pub(super) fn read_item(config: &Config, item: &Element) -> Result<RosterItem, StanzaError> {
    let name = item.attribute("name").unwrap_or_default().to_owned();
    let too_long = |text: &str| text.len() > config.roster_name_bytes_max;
    if too_long(&name) {
        return Err(StanzaCondition::NotAcceptable.into());
    }
    let mut groups = BTreeSet::new();
    for group in item.elements().filter(|child| child.is("group", ROSTER)) {
        let group = group.own_text();
        if group.is_empty() || too_long(&group) {
            return Err(StanzaCondition::NotAcceptable.into());
        }
        if !groups.insert(group) {
            return Err(StanzaCondition::BadRequest.into());
        }
    }
    match groups.len() > config.roster_groups_max {
        true => Err(StanzaCondition::NotAcceptable.into()),
        false => Ok(RosterItem { name, groups }),
    }
}

/// Whether an account's roster has [`Modules::roster_items_max`] items or more.
pub(super) fn is_full(modules: &Modules, account: &BareJid) -> Result<bool, StoreError> {
    Ok(modules.contacts.roster_summary(account)?.items >= modules.roster_items_max)
}

/// Refuses a change that makes the roster's names and groups too long in total. Shortening is always allowed.
pub(super) fn check_text_bytes(
    modules: &Modules,
    account: &BareJid,
    before: &Contact,
    after: &Contact,
) -> Result<(), StanzaError> {
    let added = text_bytes(after).saturating_sub(text_bytes(before));
    let bytes_max = (modules.roster_items_max * TEXT_BYTES_PER_ITEM_MAX).max(TEXT_BYTES_MAX_MIN);
    if added > 0 && modules.contacts.roster_summary(account)?.text_bytes + added > bytes_max {
        let why = "the names and groups in the roster are too long";
        return Err(StanzaError::from(StanzaCondition::ResourceConstraint).with_text(why));
    }
    Ok(())
}

pub(super) fn full_roster_error() -> StanzaError {
    StanzaError::from(StanzaCondition::ResourceConstraint).with_text("the roster is full")
}

/// Returns what an account must store when its client edits a contact from a shared group: the parts of the
/// roster item that differ from the group's definition. Returns `None` if nothing has to be stored.
///
/// - `shared` is the item as the shared group defines it.
/// - `wanted` is the item that the client has sent.
/// - `before` is what the account has stored for the contact so far.
fn own_additions(
    shared: &RosterItem,
    mut wanted: RosterItem,
    before: &Contact,
) -> Option<RosterItem> {
    wanted.groups.retain(|group| !shared.groups.contains(group));
    if wanted.name == shared.name {
        wanted.name.clear();
    }
    // If there is a subscription apart from the shared group, even an empty item is stored. It keeps the
    // contact in the roster when the account leaves the group.
    let is_own =
        wanted != RosterItem::default() || before.subscription != ContactSubscription::default();
    is_own.then_some(wanted)
}

/// The error for an attempt to remove a contact or a subscription that a shared group provides.
pub fn shared_group_error() -> StanzaError {
    StanzaError::from(StanzaCondition::NotAllowed).with_text(
        "a shared group has this contact in your roster: only an administrator can remove it",
    )
}

/// Removes a contact, and cancels the subscriptions in both directions (§2.5).
async fn remove(
    modules: &Modules,
    account: &BareJid,
    jid: &BareJid,
    request: &ContactRequest,
) -> IqResult {
    if modules.contacts.shared_contact(account, jid).is_some_and(|contact| contact.item.is_some()) {
        return Err(shared_group_error());
    }
    let before = modules.contacts.own_contact(account, jid)?;
    if before.item.is_none() {
        let removed =
            modules.durable.loaded(account.as_str())?.removed_millis(&contacts::ROSTER, jid)?;
        if request_identity::is_repeated() && removed.is_some() {
            return finish_removal(modules, account, before, request).await;
        }
        let notes = notes(None, request.row(account, false));
        modules.contacts.save(account, &before, &before, ContactParts::NONE, notes).await?;
        return Err(StanzaCondition::ItemNotFound.into());
    }
    let effects_after = presence::end_subscriptions(modules, account, &before);
    let (_, effects_before) = store_removal(modules, account, &before, Some(request)).await?;
    Ok(IqReply { effects_before, effects_after, ..IqReply::default() })
}

/// Builds the record from which the next home node completes the removal of a contact, if this node is lost.
/// `endings` are the effects that notify the contact.
fn unfinished_removal(
    modules: &Modules,
    parties: (&BareJid, &BareJid),
    endings: &[Effect],
    request: Option<&ContactRequest>,
) -> UnfinishedChange {
    let stanzas = Vec::from_iter(endings.iter().filter_map(|effect| match effect {
        Effect::Route(stanza) if stanza.kind.is_subscription() => Some(stanza.write()),
        _ => None,
    }));
    let change = UnfinishedChange::new(&modules.durable, parties, ChangeKind::Removal, stanzas);
    let id = request.map_or(change.id, ContactRequest::change_id);
    change.with_id(id)
}

/// Stores the removal of a contact, and returns the roster pushes. The caller must send these pushes first,
/// and then the stanzas that end the subscriptions.
pub(super) async fn store_removal(
    modules: &Modules,
    account: &BareJid,
    before: &Contact,
    request: Option<&ContactRequest>,
) -> Result<(ChangeConfirmation, Vec<Effect>), ChangeError> {
    let endings = presence::end_subscriptions(modules, account, before);
    let change = unfinished_removal(modules, (account, &before.jid), &endings, request);
    let is_announced =
        !change.stanzas.is_empty() || !interested_sessions(modules, account).is_empty();
    let unfinished = is_announced.then_some(change);
    let notes = notes(unfinished.as_ref(), request.and_then(|request| request.row(account, true)));
    let confirmation = modules.contacts.remove(account, before, notes).await?;
    let mut effects = Vec::from_iter(unfinished.map(Effect::Finish));
    effects.extend(push(modules, account, &Contact::stranger(before.jid.clone())));
    Ok((confirmation, effects))
}

/// Builds a record that lets the next home node send the roster push if this node is lost. Returns `None` if
/// no push is due, or if all of the account's sessions have asked for the change (`asking_count` is their
/// number). Such a session needs no record: after the loss, it repeats its request or logs in again.
pub(super) fn unfinished_push(
    modules: &Modules,
    account: &BareJid,
    (before, after): (&Contact, &Contact),
    asking_count: usize,
) -> Option<UnfinishedChange> {
    let is_due = modules.sessions.of(account.as_str()).len() > asking_count
        && !interested_sessions(modules, account).is_empty()
        && looks_different(before, after);
    let parties = (account, &after.jid);
    is_due.then(|| {
        UnfinishedChange::new(&modules.durable, parties, ChangeKind::Requested, Vec::new())
    })
}

/// Finishes the removal of a contact that a lost node may have left half done. The contact is deleted, but
/// the repeated request is not marked as handled. The lost node may have lacked the quota for that mark, and
/// may have sent no stanzas. We no longer know which subscriptions existed, so both are cancelled. Cancelling
/// one that did not exist is harmless (§A.3).
async fn finish_removal(
    modules: &Modules,
    account: &BareJid,
    contact: Contact,
    request: &ContactRequest,
) -> IqResult {
    let jid = &contact.jid;
    let state = modules.contacts.merge_shared(account, contact.clone()).subscription.state;
    let mut kinds = vec![PresenceType::Unsubscribe];
    kinds.extend((!state.has_from() && jid != account).then_some(PresenceType::Unavailable));
    // if the contact has sent a new `subscribe` since the removal, `unsubscribed` would refuse that request
    kinds.extend((!state.is_pending_in()).then_some(PresenceType::Unsubscribed));
    let effects_after =
        Vec::from_iter(kinds.into_iter().map(|kind| presence::of_account(kind, account, jid)));
    let change = unfinished_removal(modules, (account, jid), &effects_after, Some(request));
    let notes = notes(Some(&change), request.row(account, true));
    modules.contacts.save(account, &contact, &contact, ContactParts::NONE, notes).await?;
    let mut effects_before = vec![Effect::Finish(change)];
    effects_before.extend(push(modules, account, &contact));
    Ok(IqReply { effects_before, effects_after, ..IqReply::default() })
}

/// Returns effects that send a roster push for `contact`. The push goes to each session of the
/// account that has requested the roster, on any node. Pass the contact as the account has stored
/// it: this function merges in the data from shared groups.
///
/// This function returns no error, because other nodes can confirm a change while this node's store fails,
/// and the clients must still get the push.
pub fn push(modules: &Modules, account: &BareJid, contact: &Contact) -> Vec<Effect> {
    let interested = interested_sessions(modules, account);
    if interested.is_empty() {
        return Vec::new();
    }
    // A version tells the client that it has all changes so far. That may be untrue while changes of shared
    // groups are being pushed, sessions are catching up, or the store fails, so the push then has no version.
    let shared = modules.contacts.shared();
    let is_partial = (shared.are_changing() && shared.of_account(account).is_some())
        || modules.sessions.is_catching_up.load(Ordering::Relaxed)
        || modules.durable.store_error().is_some();
    let version = if is_partial { None } else { modules.contacts.version(account).ok() };
    let query = push_query(&modules.contacts.merge_shared(account, contact.clone()), version);
    let push = |session: FullJid| Effect::Route(push_stanza(account, &session, query.clone()));
    interested.into_iter().map(push).collect()
}

/// Builds the `<query/>` of a roster push for a changed contact. `contact` is the contact's new
/// state, and `version` is the new roster version.
///
/// If `version` is `None`, the push has no version. The client then keeps its outdated one, and
/// therefore receives the whole roster when it next connects.
pub fn push_query(contact: &Contact, version: Option<String>) -> Bytes {
    let removed = || {
        Element::new("item", ROSTER)
            .attr("jid", contact.jid.as_str())
            .attr("subscription", "remove")
    };
    let query = Element::new("query", ROSTER);
    let query = match version {
        Some(version) => query.attr("ver", version),
        None => query,
    };
    query.child(item(contact).unwrap_or_else(removed)).to_bytes(CLIENT)
}

/// A push of a change of the roster or the block list, for one session.
pub fn push_stanza(account: &BareJid, session: &FullJid, query: Bytes) -> Stanza {
    let from = Some(account.clone().into());
    let to = Some(session.as_jid().clone());
    let id = format!("{PUSH_ID_START}{:016x}", rand::random::<u64>());
    Stanza { id: Some(id.into()), ..Stanza::new(Kind::Iq(IqType::Set), from, to, query) }
}

/// The sessions of an account that have requested the roster.
pub fn interested_sessions(modules: &Modules, account: &BareJid) -> Vec<FullJid> {
    let entries = modules.sessions.of(account.as_str());
    let interested = entries.iter().filter(|entry| entry.row.flags & INTERESTED != 0);
    interested.filter_map(|entry| FullJid::parse(&entry.row.jid).ok()).collect()
}

/// Builds the `<item/>` element for a contact (§2.1.2). Returns `None` if the contact has no roster
/// item, such as a stranger who has only asked for a subscription.
fn item(contact: &Contact) -> Option<Element> {
    let RosterItem { name, groups } = contact.item.as_ref()?;
    let subscription = &contact.subscription;
    let mut item = Element::new("item", ROSTER)
        .attr("jid", contact.jid.as_str())
        .attr("subscription", subscription.state.word());
    if !name.is_empty() {
        item = item.attr("name", name);
    }
    if subscription.state.is_pending_out() {
        item = item.attr("ask", "subscribe");
    }
    if subscription.is_approved {
        item = item.attr("approved", "true");
    }
    let group = |name: &String| Element::new("group", ROSTER).text(name);
    Some(groups.iter().map(group).fold(item, Element::child))
}

/// Whether a change of a contact alters its roster item, so that clients need a roster push.
pub fn looks_different(before: &Contact, after: &Contact) -> bool {
    item(before) != item(after)
}

#[cfg(test)]
mod tests {
    use jabiru_accounts::subscription::SubscriptionState;

    use super::*;

    fn contact(name: &str, groups: &[&str], state: SubscriptionState) -> Contact {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        let item = Some(RosterItem { name: name.into(), groups });
        let subscription = ContactSubscription { state, ..ContactSubscription::default() };
        Contact { jid: BareJid::parse("a@b").expect("an address"), item, subscription }
    }

    #[test]
    fn roster_item_is_written() {
        let text = |contact: &Contact| {
            let item = item(contact).expect("in the roster");
            String::from_utf8(item.to_bytes(ROSTER).to_vec()).expect("text")
        };
        let both = contact("A <b>", &["x", "y"], SubscriptionState::Both);
        assert_eq!(
            text(&both),
            "<item jid='a@b' subscription='both' name='A &lt;b&gt;'>\
             <group>x</group><group>y</group></item>"
        );
        let mut pending_out = contact("", &[], SubscriptionState::NonePendingOutIn);
        pending_out.subscription.is_approved = true;
        assert_eq!(
            text(&pending_out),
            "<item jid='a@b' subscription='none' ask='subscribe' approved='true'/>"
        );
        let pending_in =
            Contact { item: None, ..contact("", &[], SubscriptionState::NonePendingIn) };
        assert_eq!(item(&pending_in), None, "a mere request is no item");
    }

    #[test]
    fn own_additions_exclude_what_groups_give() {
        let shared = contact("Romeo", &["Staff"], SubscriptionState::Both).item.expect("an item");
        let check = |name: &str, groups: &[&str], state, expected: Option<(&str, &[&str])>| {
            let wanted = contact(name, groups, SubscriptionState::None).item.expect("an item");
            let before = Contact { item: None, ..contact("", &[], state) };
            let expected =
                expected.map(|(name, groups)| contact(name, groups, SubscriptionState::None).item);
            let additions = own_additions(&shared, wanted, &before);
            assert_eq!(additions, expected.flatten(), "{name} {groups:?}");
        };
        check("Romeo", &["Staff"], SubscriptionState::None, None);
        check("Romeo", &[], SubscriptionState::None, None);
        check("Romy", &["Staff", "Friends"], SubscriptionState::None, Some(("Romy", &["Friends"])));
        check("Romeo", &["Staff"], SubscriptionState::Both, Some(("", &[])));
    }

    #[test]
    fn roster_items_are_validated() {
        let config = Config::default();
        let read = |text: &str| {
            let item = Element::parse(text.as_bytes(), ROSTER).expect("one element");
            read_item(&config, &item).map_err(|error| error.condition.word())
        };
        assert!(read("<item jid='a@b' subscription='both' ask='x'/>").is_ok());
        assert_eq!(read("<item><group/></item>"), Err("not-acceptable"));
        assert_eq!(read("<item><group>a</group><group>a</group></item>"), Err("bad-request"));
        let long = "x".repeat(1_024);
        assert_eq!(read(&format!("<item name='{long}'/>")), Err("not-acceptable"));
        assert_eq!(read(&format!("<item><group>{long}</group></item>")), Err("not-acceptable"));
    }
}
