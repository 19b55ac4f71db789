//! Conversion between the two bookmark formats. Older clients store all bookmarks as one list
//! (XEP-0048), in private XML or in one PEP item. Newer clients store one PEP item per room
//! (XEP-0402). The server converts in both directions, so all clients of an account see the same
//! bookmarks. Bookmarks of web pages stay in private XML.

use std::collections::BTreeMap;
use std::time::SystemTime;

use jabiru_accounts::access_model::AccessModel;
use jabiru_feature_base::account_tables::PRIVATE_XML;
use jabiru_router::extension::{Effect, Extension, ExtensionInfo, IqContext, Modules};
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_util::compact::CompactCollect;
use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{BOOKMARKS, OLD_BOOKMARKS};

use crate::options::{NodeOptions, SendLastItem};
use crate::pep::late_events::ItemChange;
use crate::pep::store::PepStore;
use crate::store::Item;
use crate::xml::{self, NodeEvent};

/// The key in private XML of the parts of an old list that are not bookmarks of rooms.
const OTHER_ELEMENTS: &str = "storage:bookmarks\0storage";

/// Maximum number of rooms in the list of an older client. A longer list is refused. This is an
/// unmeasured default, small enough that the items for all rooms can be stored in one transaction.
const ROOMS_MAX: usize = 500;

/// Maximum of what an account's bookmarks count towards its quota. Each change parses all of them,
/// and sends them to older clients in one stanza. This is an unmeasured default, enough for 1,000.
pub(super) const BYTES_MAX: usize = 640 << 10;

/// If the list of an older client changes more rooms than this, only the account's own clients are
/// notified, even if others may read the node: each room is an event of its own. This is an
/// unmeasured default.
const SHARED_EVENTS_MAX: usize = 5;

/// Id of the single PEP item in which older clients store their list of bookmarks.
pub const OLD_ITEM_ID: &str = "current";

/// The extension that tells clients that the server converts bookmarks. The conversion itself is
/// done by the extensions `private` and `pep`, which call the functions of this module.
#[derive(Debug)]
pub struct Bookmarks;

impl Extension for Bookmarks {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0402: PEP Native Bookmarks",
            account_features: &["urn:xmpp:bookmarks:1#compat", "urn:xmpp:bookmarks:1#compat-pep"],
            ..ExtensionInfo::default()
        }
    }
}

/// What must be stored and sent when an older client has changed its list of bookmarks.
#[derive(Debug)]
pub struct BookmarkChanges {
    /// Changes that make the account's XEP-0402 items equal to the older client's list.
    pub changes: Vec<DurableChange>,
    /// Notifications for clients that use the XEP-0402 items.
    pub notifications: Vec<Effect>,
    /// A `<storage/>` element with the parts of the older client's list that are not bookmarks of
    /// rooms. The caller stores the element in private XML.
    pub other_elements: Element,
    /// For the caller, if the changes fail.
    pub items: ItemChange,
}

/// Default configuration of a PEP node for bookmarks, which only the account itself may read.
/// Returns `None` if `node` is not a bookmark node.
pub fn default_options(node: &str) -> Option<NodeOptions> {
    let (items_max, last) = match node {
        BOOKMARKS => (None, SendLastItem::Never),
        OLD_BOOKMARKS => (Some(1), SendLastItem::Online),
        _ => return None,
    };
    Some(NodeOptions {
        access: AccessModel::Whitelist,
        items_max,
        send_last: last,
        ..NodeOptions::default()
    })
}

/// Returns the account's XEP-0402 bookmarks, as pairs of id and item. The id is the room's address.
///
/// The account may still have a stored XEP-0048 list that [`merge_old_list`] has not merged yet.
/// The rooms of that list are converted and included.
///
/// # Errors
///
/// [`StoreError`].
pub fn items(store: &PepStore<'_>) -> Result<Vec<(String, Item)>, StoreError> {
    let mut items = store.items(BOOKMARKS)?;
    for (_, old_item) in store.items(OLD_BOOKMARKS)? {
        let Ok(storage) = Element::parse(&old_item.payload, "") else { continue };
        for old in storage.elements().filter(|element| element.is("conference", OLD_BOOKMARKS)) {
            let Some(room) = room_address(old) else { continue };
            if items.len() < ROOMS_MAX && !items.iter().any(|(known, _)| *known == room) {
                let payload = to_new(old, None).to_bytes("");
                items.push((room, Item::new(0, payload)));
            }
        }
    }
    Ok(items)
}

/// Returns the items of the PEP node `storage:bookmarks` (XEP-0048), as pairs of id and item. There
/// is a single item, which lists all bookmarks. The result is empty if there are no bookmarks.
///
/// # Errors
///
/// [`StoreError`].
pub fn old_items(store: &PepStore<'_>) -> Result<Vec<(String, Item)>, StoreError> {
    let storage = old_list(store)?;
    let is_empty = storage.elements().next().is_none();
    let item = Item::new(0, storage.to_bytes(""));
    Ok(if is_empty { Vec::new() } else { vec![(OLD_ITEM_ID.into(), item)] })
}

/// Builds the PEP event that sends the current list of bookmarks to older clients.
///
/// # Errors
///
/// [`StoreError`].
pub fn old_notification(store: &PepStore<'_>) -> Result<Effect, StoreError> {
    let payload = old_list(store)?.to_bytes("");
    let event =
        xml::event(store.account, OLD_BOOKMARKS, NodeEvent::Published(OLD_ITEM_ID, &payload));
    Ok(Effect::SendPepEvent { node: OLD_BOOKMARKS.into(), access: AccessModel::Whitelist, event })
}

/// The [`old_notification`] that follows an event of `node`, if that has the bookmarks.
pub(crate) fn sequel(modules: &Modules, account: &BareJid, node: &str) -> Option<Effect> {
    if node != BOOKMARKS {
        return None;
    }
    old_notification(&PepStore::of(&modules.durable, account)).ok()
}

/// Converts the XEP-0048 list in the PEP node `storage:bookmarks` into XEP-0402 items, and deletes
/// that PEP node.
///
/// Normally the database has no PEP node of that name, and this function does nothing. The PEP node
/// can exist after an import, for example.
///
/// Must be called on the account's home node in the cluster, before any change to the bookmarks.
///
/// # Errors
///
/// Errors of the database and of other cluster nodes.
pub async fn merge_old_list(store: &PepStore<'_>) -> Result<(), StanzaError> {
    store.durable.refresh(store.account.as_str()).await?;
    let old_items = store.items(OLD_BOOKMARKS)?;
    if old_items.is_empty() && store.node(OLD_BOOKMARKS)?.is_none() {
        return Ok(());
    }
    let mut changes = vec![store.remove_node(OLD_BOOKMARKS)];
    if store.node(BOOKMARKS)?.is_none() {
        changes
            .extend(default_options(BOOKMARKS).map(|options| store.put_node(BOOKMARKS, &options)));
    }
    let known = store.items(BOOKMARKS)?.len();
    let new = items(store)?.into_iter().skip(known);
    changes.extend(new.map(|(room, item)| store.put_item(BOOKMARKS, &room, &item)));
    let other_elements = read_other_elements(store)?;
    if other_elements.elements().next().is_some() {
        changes.push(PRIVATE_XML.put(
            store.account.as_str(),
            OTHER_ELEMENTS,
            &other_elements.to_bytes(""),
        ));
    }
    let old_items: Vec<String> = old_items.into_iter().map(|(id, _)| id).collect();
    Ok(store.apply_changes(changes, OLD_BOOKMARKS, &old_items).await?)
}

/// Stores the XEP-0048 bookmark list that an older client has published by PEP. `storage` is the
/// list's `<storage/>` element. Returns the notifications for the account's clients.
///
/// # Errors
///
/// Errors of [`plan_changes`], of the database and of other cluster nodes.
pub async fn store_old_list(
    cx: &IqContext<'_>,
    store: &PepStore<'_>,
    storage: &[u8],
) -> Result<Vec<Effect>, StanzaError> {
    merge_old_list(store).await?;
    let BookmarkChanges { mut changes, mut notifications, other_elements, items } =
        plan_changes(store, storage, cx.now)?;
    let account = store.account.as_str();
    changes.push(match other_elements.elements().next() {
        Some(_) => PRIVATE_XML.put(account, OTHER_ELEMENTS, &other_elements.to_bytes("")),
        None => PRIVATE_XML.remove(account, OTHER_ELEMENTS),
    });
    let stored = store.durable.change(changes).await;
    stored.map_err(|error| items.failed(cx, (store.account, BOOKMARKS), error.into()))?;
    notifications.push(old_notification(store)?);
    Ok(notifications)
}

/// Computes the changes that make an account's XEP-0402 items match an older client's XEP-0048
/// bookmark list. `storage` is the list's `<storage/>` element. Does not apply the changes. To be
/// called after [`merge_old_list`].
///
/// # Errors
///
/// `bad-request` for an invalid list or a bookmark without a room, `resource-constraint` for too
/// many rooms.
pub fn plan_changes(
    store: &PepStore<'_>,
    storage: &[u8],
    now: SystemTime,
) -> Result<BookmarkChanges, StanzaError> {
    let storage = Element::parse(storage, OLD_BOOKMARKS).ok();
    let storage = storage.filter(|storage| storage.is("storage", OLD_BOOKMARKS));
    let storage = storage.ok_or(StanzaCondition::BadRequest)?;
    let existing = store.node(BOOKMARKS)?;
    let options = existing.clone().or_else(|| default_options(BOOKMARKS)).unwrap_or_default();
    let before: BTreeMap<_, _> = parsed_bookmarks(store)?.collect_map();
    let mut planned = BookmarkChanges {
        changes: Vec::new(),
        notifications: Vec::new(),
        items: ItemChange { sequel: Some(old_notification), ..ItemChange::default() },
        other_elements: Element::new("storage", OLD_BOOKMARKS),
    };
    let mut notify = |change: NodeEvent<'_>| {
        let event = xml::event(store.account, BOOKMARKS, change);
        let access = options.access.clone();
        planned.notifications.push(Effect::SendPepEvent { node: BOOKMARKS.into(), access, event });
    };
    let mut wanted = BTreeMap::new();
    for element in storage.elements() {
        if !element.is("conference", OLD_BOOKMARKS) {
            planned.other_elements = planned.other_elements.child(element.clone());
            continue;
        }
        wanted.insert(room_address(element).ok_or(StanzaCondition::BadRequest)?, element);
    }
    if wanted.len() > ROOMS_MAX {
        return Err(StanzaCondition::ResourceConstraint.into());
    }
    if existing.is_none() && !wanted.is_empty() {
        planned.changes.push(store.put_node(BOOKMARKS, &options));
    }
    let last = before.values().map(|(time, _)| *time).max().unwrap_or(0);
    let mut time = micros(now).max(last);
    for (room, old) in &wanted {
        let before = before.get(room).map(|(_, before)| before);
        let new = to_new(old, before);
        if before.is_none_or(|before| to_old(room, before) != to_old(room, &new)) {
            time = time.saturating_add(1);
            let payload = new.to_bytes("");
            notify(NodeEvent::Published(room, &payload));
            planned.items.published.push(room.clone());
            planned.changes.push(store.put_item(BOOKMARKS, room, &Item::new(time, payload)));
        }
    }
    let removed: Vec<String> =
        before.keys().filter(|room| !wanted.contains_key(*room)).cloned().collect();
    if !removed.is_empty() {
        if options.notify_retract {
            notify(NodeEvent::Retracted(&removed));
        }
        planned.changes.extend(removed.iter().map(|room| store.remove_item(BOOKMARKS, room)));
    }
    planned.items.retracted = removed;
    // A list without a difference can only mean all its entries. One with a difference must not
    // undo what the other side of a split has done to other rooms.
    if planned.changes.is_empty() && store.durable.may_be_stale() {
        for (room, item) in store.items(BOOKMARKS)? {
            planned.changes.push(store.put_item(BOOKMARKS, &room, &item));
        }
    }
    if planned.notifications.len() > SHARED_EVENTS_MAX {
        for effect in &mut planned.notifications {
            if let Effect::SendPepEvent { access, .. } = effect {
                *access = AccessModel::Whitelist;
            }
        }
    }
    Ok(planned)
}

/// Builds the XEP-0048 list for older clients. It contains the bookmarks of all rooms, converted
/// from XEP-0402, and all other entries, such as bookmarks of web pages.
///
/// # Errors
///
/// [`StoreError`].
pub fn old_list(store: &PepStore<'_>) -> Result<Element, StoreError> {
    let other_elements = read_other_elements(store)?;
    let rooms = parsed_bookmarks(store)?.map(|(room, (_, bookmark))| {
        let old = to_old(&room, &bookmark);
        (room, old)
    });
    let rooms: BTreeMap<String, Element> = rooms.collect_map();
    Ok(rooms.into_values().fold(other_elements, Element::child))
}

/// Reads the account's bookmarks for things other than rooms, such as web pages. They are kept in
/// private XML. Until [`merge_old_list`] has run, the PEP node `storage:bookmarks` may hold more of
/// them, which are included.
fn read_other_elements(store: &PepStore<'_>) -> Result<Element, StoreError> {
    let stored = store.durable.loaded(store.account.as_str())?.get(&PRIVATE_XML, OTHER_ELEMENTS)?;
    let stored = stored.and_then(|stored| Element::parse(&stored, OLD_BOOKMARKS).ok());
    let mut elements = stored.unwrap_or_else(|| Element::new("storage", OLD_BOOKMARKS));
    for (_, old_item) in store.items(OLD_BOOKMARKS)? {
        let Ok(storage) = Element::parse(&old_item.payload, "") else { continue };
        for other in storage.elements().filter(|element| !element.is("conference", OLD_BOOKMARKS)) {
            if !elements.elements().any(|known| known == other) {
                elements = elements.child(other.clone());
            }
        }
    }
    Ok(elements)
}

/// Returns the account's XEP-0402 bookmarks, each with its room's address, the time of
/// publication, in microseconds since 1970, and the `<conference/>` element.
fn parsed_bookmarks(
    store: &PepStore<'_>,
) -> Result<impl Iterator<Item = (String, (u64, Element))> + use<>, StoreError> {
    let rooms = items(store)?.into_iter().filter_map(|(room, item)| {
        let conference = Element::parse(&item.payload, "").ok()?;
        let is_bookmark = conference.is("conference", BOOKMARKS);
        is_bookmark.then_some((room, (item.time, conference)))
    });
    Ok(rooms)
}

/// The address of the room in an XEP-0048 bookmark, or `None` if the address is missing or invalid.
fn room_address(old: &Element) -> Option<String> {
    let room = old.attribute("jid").and_then(|jid| Jid::parse(jid).ok());
    room.map(|room| room.to_string())
}

/// Converts the XEP-0402 bookmark `conference` of a room to XEP-0048.
fn to_old(room: &str, conference: &Element) -> Element {
    copy_properties(conference, Element::new("conference", OLD_BOOKMARKS).attr("jid", room))
}

/// Converts the XEP-0048 bookmark `old` to XEP-0402. `before` is the XEP-0402 bookmark that the
/// result replaces, if any. The result keeps the `<extensions/>` element of `before`, because
/// XEP-0048 has no such element.
fn to_new(old: &Element, before: Option<&Element>) -> Element {
    let new = copy_properties(old, Element::new("conference", BOOKMARKS));
    let extensions = before.and_then(|before| before.find("extensions", BOOKMARKS));
    extensions.cloned().into_iter().fold(new, Element::child)
}

/// Copies the properties that bookmarks have in both XEP-0048 and XEP-0402.
fn copy_properties(from: &Element, to: Element) -> Element {
    let joins = from.attribute("autojoin").is_some_and(|joins| ["1", "true"].contains(&joins));
    let to = if joins { to.attr("autojoin", "true") } else { to };
    let to = match from.attribute("name") {
        Some(name) => to.attr("name", name),
        None => to,
    };
    let parts = ["nick", "password"].into_iter().filter_map(|name| from.find(name, &from.ns));
    let ns = to.ns.clone();
    parts.fold(to, |to, part| to.child(Element::new(&part.name, &ns).text(part.own_text())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, ns: &str) -> Element {
        Element::parse(text.as_bytes(), ns).expect("an element")
    }

    #[test]
    fn bookmark_conversion_keeps_extensions() {
        let new = "<conference name='V' autojoin='1'><nick>R</nick><password>p</password>\
                   <extensions><x xmlns='u'/></extensions></conference>";
        let new = parse(new, BOOKMARKS);
        let old = "<conference jid='v@r' autojoin='true' name='V'><nick>R</nick>\
                   <password>p</password></conference>";
        let old = parse(old, OLD_BOOKMARKS);
        assert_eq!(to_old("v@r", &new), old);
        let renamed = parse("<conference jid='v@r' name='W'/>", OLD_BOOKMARKS);
        let expected = "<conference name='W'><extensions><x xmlns='u'/></extensions></conference>";
        assert_eq!(to_new(&renamed, Some(&new)), parse(expected, BOOKMARKS));
        assert_eq!(to_new(&renamed, None), parse("<conference name='W'/>", BOOKMARKS));
    }
}
