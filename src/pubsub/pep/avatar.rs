//! Conversion between avatar formats (XEP-0398), so that all clients see the same avatar. Newer
//! clients publish the picture by PEP (XEP-0084). Older clients put the picture into the vCard, and
//! the picture's hash into presence (XEP-0153).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use jabiru_accounts::access_model::AccessModel;
use jabiru_accounts::row_cache::AccountRowCache;
use jabiru_accounts::vcards::VCARDS;
use jabiru_router::extension::{
    Effect, Extension, ExtensionInfo, IqContext, Modules, RouterHandle,
};
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::micros;
use jabiru_util::warn;
use jabiru_xml::element::Element;
use jabiru_xml::head::Raw;
use jabiru_xml::pieces::{children, pieces};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::namespaces::{AVATAR_DATA, AVATAR_METADATA, CLIENT, VCARD, VCARD_UPDATE};
use jabiru_xmpp::stanza::Stanza;
use sha1::{Digest, Sha1};

use crate::options::NodeOptions;
use crate::pep::late_events::{ItemChange, in_cluster_time};
use crate::pep::may_read;
use crate::pep::store::PepStore;
use crate::store::Item;
use crate::xml::{self, NodeEvent};

/// Limit for the size of the cache of avatar hashes. A cached account counts as two if it has an
/// avatar hash, and as one if it has none. A full cache takes about 20 MB (not measured).
const CACHED_ACCOUNTS_MAX: usize = 100_000;

/// The extension that tells clients that the server converts avatars. The conversion itself is done
/// by the vCard and PEP extensions, which call the functions of this module.
#[derive(Debug)]
pub struct AvatarConversion;

impl Extension for AvatarConversion {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0398: User Avatar to vCard-Based Avatars Conversion",
            account_features: &["urn:xmpp:pep-vcard-conversion:0"],
            ..ExtensionInfo::default()
        }
    }
}

/// Avatar that an account has published by PEP.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PublishedAvatar {
    /// The account has published no avatar, or its avatar cannot be put into a vCard.
    Unavailable,
    /// The account has published that it has no avatar.
    Disabled,
    /// A picture whose data is in PEP.
    Picture {
        /// SHA-1 hash of the data, which is also the id of the PEP item with the data.
        id: String,
        /// Media type of the picture.
        kind: String,
    },
}

/// Cache of each account's avatar hash, as [`published_hash`] returns it.
///
/// The hash is added to the presence of every client of the account, no matter which client has
/// published the avatar (XEP-0398 §4). Contacts with older clients notice a new avatar by this
/// hash.
#[derive(Debug)]
pub(super) struct AvatarHashes(AccountRowCache<Box<str>>);

impl Default for AvatarHashes {
    fn default() -> Self {
        Self(AccountRowCache::new(CACHED_ACCOUNTS_MAX))
    }
}

impl AvatarHashes {
    /// Returns a copy of `presence` with the hash of the account's avatar added.
    ///
    /// Returns `None` if the presence should be sent unchanged: for example if there is no hash to
    /// add, or if the client has sent an empty hash to say that it has no avatar.
    pub(super) fn add_to_presence(
        &self,
        modules: &Modules,
        account: &BareJid,
        presence: &Stanza,
    ) -> Option<Stanza> {
        let hash = self.of(modules, account).ok()??;
        if has_empty_hash(&presence.payload) { None } else { presence_with_hash(presence, &hash) }
    }

    /// For each session of the account on this node, sends the last broadcast presence again, with
    /// the hash of the new avatar.
    pub(super) fn rebroadcast(&self, router: &dyn RouterHandle, account: &BareJid) {
        let modules = router.modules();
        let Ok(hash) = self.of(modules, account) else { return };
        if hash.is_none()
            && !is_retracted(&PepStore::of(&modules.durable, account)).unwrap_or(false)
        {
            return;
        }
        for session in modules.sessions.local_sessions(account) {
            // the lock is held while presence is sent, so that the client's next presence follows
            // this one
            let mut sent_presence = session.sent_presence();
            let Some(last) = &sent_presence.last else { continue };
            // the account has no avatar any more, and this session's presence had no hash to remove
            if hash.is_none() && !has_hash(&last.payload) {
                continue;
            }
            if let Some(new) = presence_with_hash(last, hash.as_deref().unwrap_or_default()) {
                let contacts = modules.presence_contacts(account);
                let watchers = contacts.watchers(account, |jid| modules.is_online(jid));
                router.broadcast_presence(&new, watchers);
                router.send_presence_to_observers(&new);
                sent_presence.last = Some(new);
            }
        }
    }

    /// The hash of the account's avatar, if it has one. An error is logged.
    fn of(&self, modules: &Modules, account: &BareJid) -> Result<Option<Box<str>>, StoreError> {
        let store = PepStore::of(&modules.durable, account);
        let read = || Ok(published_hash(&store)?.into_iter().collect());
        let hashes =
            store.write_count().and_then(|count| self.0.get(account.as_str(), count, read));
        let hashes = hashes.inspect_err(|error| warn!(%error, "cannot read an avatar"))?;
        Ok(hashes.first().cloned())
    }
}

/// Returns a copy of `presence` that contains the avatar `hash`. Returns `None` if the presence
/// already contains this hash, or is not available presence.
fn presence_with_hash(presence: &Stanza, hash: &str) -> Option<Stanza> {
    let is_available = presence.kind == Kind::Presence(PresenceType::Available);
    let payload = with_hash(&presence.payload, hash).filter(|_| is_available)?;
    (payload != presence.payload).then(|| Stanza { payload, ..presence.clone() })
}

/// Returns the avatar hash to add to an account's presence. The hash is empty if the account has
/// explicitly disabled its avatar.
///
/// Returns `None`, so that no hash is added, in these cases:
/// - The account has published nothing, or a picture that a vCard cannot contain.
/// - The access model is neither `open` nor `presence`, so not every contact may see the avatar.
///
/// # Errors
///
/// [`StoreError`].
fn published_hash(store: &PepStore<'_>) -> Result<Option<Box<str>>, StoreError> {
    let options = store.node(AVATAR_METADATA)?.unwrap_or_default();
    if !matches!(options.access, AccessModel::Open | AccessModel::Presence) {
        return Ok(None);
    }
    Ok(match published_avatar(store)? {
        PublishedAvatar::Unavailable => None,
        PublishedAvatar::Disabled => Some("".into()),
        PublishedAvatar::Picture { id, .. } => Some(id.into()),
    })
}

/// Whether a presence stanza says that there is no avatar. The server then adds no hash.
fn has_empty_hash(payload: &Bytes) -> bool {
    hash_in_presence(payload).is_some_and(|hash| hash.is_empty())
}

/// Whether a presence stanza contains the hash of an avatar.
fn has_hash(payload: &Bytes) -> bool {
    hash_in_presence(payload).is_some_and(|hash| !hash.is_empty())
}

fn hash_in_presence(payload: &Bytes) -> Option<String> {
    let pieces = pieces(payload).unwrap_or_default();
    let update = pieces.iter().find(|piece| piece.is("x", VCARD_UPDATE, CLIENT));
    let update = update.and_then(|update| Element::parse(&update.bytes, CLIENT).ok());
    let photo = update.as_ref().and_then(|update| update.find("photo", VCARD_UPDATE));
    photo.map(text)
}

/// Replaces the avatar hash in the payload of a presence stanza. Returns `None` if the payload is
/// not valid XML.
fn with_hash(payload: &Bytes, hash: &str) -> Option<Bytes> {
    let pieces = pieces(payload).ok()?;
    let others = pieces.iter().filter(|piece| !piece.is("x", VCARD_UPDATE, CLIENT));
    let mut out: Vec<u8> = others.flat_map(|piece| piece.bytes.iter().copied()).collect();
    let photo = Element::new("photo", VCARD_UPDATE);
    let photo = if hash.is_empty() { photo } else { photo.text(hash) };
    Element::new("x", VCARD_UPDATE).child(photo).write(CLIENT, &mut out);
    Some(out.into())
}

/// Returns the vCard of `account` as `reader` sees it. This is the stored `vcard` combined with the
/// avatar that the account has published by PEP, provided that `reader` may see that avatar.
/// Returns `None` if there is neither a stored vCard nor a visible avatar.
///
/// # Errors
///
/// [`StoreError`].
pub fn vcard_with_avatar(
    modules: &Modules,
    account: &BareJid,
    reader: &Jid,
    vcard: Option<Bytes>,
) -> Result<Option<Bytes>, StoreError> {
    let store = PepStore::of(&modules.durable, account);
    let photo = match published_avatar(&store)? {
        PublishedAvatar::Unavailable => return Ok(vcard),
        PublishedAvatar::Disabled => None,
        PublishedAvatar::Picture { id, kind } => {
            let options = store.node(AVATAR_DATA)?.unwrap_or_default();
            let item = store.item(AVATAR_DATA, &id)?;
            let data = item.and_then(|item| Element::parse(&item.payload, "").ok());
            let may_see = may_read(modules, account, reader, (AVATAR_DATA, &options)).is_ok();
            match data {
                Some(data) if may_see => Some((kind, text(&data))),
                _ if may_see || vcard.as_ref().and_then(photo_hash) == Some(id) => {
                    return Ok(vcard);
                }
                // remove the old picture, because it does not match the hash in presence
                _ => None,
            }
        }
    };
    Ok(with_photo(vcard, photo))
}

/// SHA-1 hash of the picture in a vCard, or `None` if the vCard has no valid picture.
fn photo_hash(vcard: &Bytes) -> Option<String> {
    let parts = children(&pieces(vcard).ok()?.pop()?).ok()?;
    let photo = parts.iter().find(|part| part.is("PHOTO", VCARD, VCARD))?;
    STANDARD.decode(binval(photo)).ok().map(|bytes| hash_of(&bytes))
}

fn hash_of(picture: &[u8]) -> String {
    HEXLOWER.encode(&Sha1::digest(picture))
}

/// Whether the account's PEP node for avatar metadata is empty, for example because a client has
/// retracted the avatar.
///
/// # Errors
///
/// [`StoreError`].
fn is_retracted(store: &PepStore<'_>) -> Result<bool, StoreError> {
    Ok(store.items(AVATAR_METADATA)?.is_empty())
}

/// Removes the picture from the vCard if the account has retracted its published avatar.
///
/// # Errors
///
/// Errors of the database and of other cluster nodes.
pub async fn remove_from_vcard(cx: &IqContext<'_>, account: &BareJid) -> Result<(), StanzaError> {
    let durable = &cx.modules.durable;
    if !is_retracted(&PepStore::of(durable, account))? {
        return Ok(());
    }
    let before = durable.load(account.as_str()).await?.get(&VCARDS, &())?;
    let after = with_photo(before.clone(), None);
    if let Some(vcard) = after.filter(|after| Some(after) != before.as_ref()) {
        durable.change([VCARDS.put(account.as_str(), &(), &vcard)]).await?;
    }
    Ok(())
}

/// Returns `vcard` with its picture replaced by `photo`, which is a media type and Base64 data. If
/// `photo` is `None`, the picture is removed. If `vcard` is `None`, a new vCard is created for the
/// picture.
fn with_photo(vcard: Option<Bytes>, photo: Option<(String, String)>) -> Option<Bytes> {
    let card = vcard.clone().unwrap_or_default();
    let whole = pieces(&card).ok().and_then(|mut whole| whole.pop());
    let parts = whole.map(|card| children(&card)).transpose();
    let Ok(parts) = parts else { return vcard };
    let parts = parts.unwrap_or_default();
    let old_data = parts.iter().find(|part| part.is("PHOTO", VCARD, VCARD)).map(binval);
    if old_data.as_ref() == photo.as_ref().map(|(_, data)| data) {
        return vcard;
    }
    let others = parts.iter().filter(|part| !part.is("PHOTO", VCARD, VCARD));
    let mut out = format!("<vCard xmlns='{VCARD}'>").into_bytes();
    others.for_each(|part| out.extend_from_slice(&part.bytes));
    if let Some((kind, data)) = photo {
        let part = |name, text: String| Element::new(name, VCARD).text(text);
        let photo = Element::new("PHOTO", VCARD);
        photo.child(part("TYPE", kind)).child(part("BINVAL", data)).write(VCARD, &mut out);
    }
    out.extend_from_slice(b"</vCard>");
    Some(out.into())
}

/// Takes the picture from a client's new vCard, and publishes it as the account's PEP avatar. If
/// the vCard has no picture, publishes that the account no longer has an avatar. Returns the PEP
/// notification to send, or an empty list if nothing had to be published.
///
/// # Errors
///
/// Errors of the database and of other cluster nodes.
pub async fn publish_from_vcard(
    cx: &IqContext<'_>,
    account: &BareJid,
    vcard: &Raw,
) -> Result<Vec<Effect>, StanzaError> {
    let cx = &in_cluster_time(cx);
    let store = PepStore::of(&cx.modules.durable, account);
    let before = published_avatar(&store)?;
    let parts = children(vcard).unwrap_or_default();
    let photo = parts.iter().find(|part| part.is("PHOTO", VCARD, VCARD) && !is_empty(part));
    let metadata = Element::new("metadata", AVATAR_METADATA);
    let (id, metadata) = match photo.map(|photo| (photo, STANDARD.decode(binval(photo)))) {
        Some((photo, Ok(bytes))) if !bytes.is_empty() => {
            let id = hash_of(&bytes);
            if matches!(&before, PublishedAvatar::Picture { id: known, .. } if *known == id) {
                restate(cx, &store).await?;
                return Ok(Vec::new());
            }
            let data = Element::new("data", AVATAR_DATA).text(STANDARD.encode(&bytes));
            replace_item(cx, &store, AVATAR_DATA, &id, data.to_bytes("")).await?;
            let info = Element::new("info", AVATAR_METADATA).attr("id", id.as_str());
            let info = info.attr("bytes", bytes.len().to_string()).attr("type", media_type(photo));
            (id, metadata.child(info))
        }
        // the picture is external, or its data is unreadable
        Some(_) => return Ok(Vec::new()),
        None if matches!(before, PublishedAvatar::Picture { .. }) => ("none".into(), metadata),
        None if before == PublishedAvatar::Disabled => {
            return restate(cx, &store).await.map(|()| Vec::new());
        }
        None => return Ok(Vec::new()),
    };
    let payload = metadata.to_bytes("");
    let change = ItemChange { published: vec![id.clone()], ..ItemChange::default() };
    let stored = replace_item(cx, &store, AVATAR_METADATA, &id, payload.clone()).await;
    stored.map_err(|error| change.failed(cx, (account, AVATAR_METADATA), error))?;
    let access = store.node(AVATAR_METADATA)?.unwrap_or_default().access;
    let event = xml::event(account, AVATAR_METADATA, NodeEvent::Published(&id, &payload));
    Ok(vec![Effect::SendPepEvent { node: AVATAR_METADATA.into(), access, event }])
}

/// Stores the published avatar again if the other side of a split may have replaced it.
async fn restate(cx: &IqContext<'_>, store: &PepStore<'_>) -> Result<(), StanzaError> {
    if !store.durable.may_be_stale() {
        return Ok(());
    }
    let mut items = Vec::new();
    if let PublishedAvatar::Picture { id, .. } = published_avatar(store)? {
        items.extend(store.item(AVATAR_DATA, &id)?.map(|item| (AVATAR_DATA, (id, item))));
    }
    items.extend(store.items(AVATAR_METADATA)?.into_iter().next().map(|it| (AVATAR_METADATA, it)));
    for (node, (id, item)) in items {
        let item = Item { time: micros(cx.now).max(item.time), ..item };
        store.apply_changes(vec![store.put_item(node, &id, &item)], node, &[]).await?;
    }
    Ok(())
}

/// Publishes an item at a PEP node, and removes all other items of the node, because an account has
/// only one avatar.
async fn replace_item(
    cx: &IqContext<'_>,
    store: &PepStore<'_>,
    node: &str,
    id: &str,
    payload: Bytes,
) -> Result<(), StanzaError> {
    let mut changes = Vec::new();
    if store.node(node)?.is_none() {
        changes.push(store.put_node(node, &NodeOptions::default()));
    }
    let before = store.stored_items(node)?;
    let last = before.first().map_or(0, |(_, item)| item.time.saturating_add(1));
    let time = micros(cx.now).max(last);
    changes.push(store.put_item(node, id, &Item::new(time, payload)));
    let removed: Vec<String> =
        before.into_iter().map(|(id, _)| id).filter(|other| other != id).collect();
    Ok(store.apply_changes(changes, node, &removed).await?)
}

fn published_avatar(store: &PepStore<'_>) -> Result<PublishedAvatar, StoreError> {
    let items = store.items(AVATAR_METADATA)?;
    let last = items.first().and_then(|(_, item)| Element::parse(&item.payload, "").ok());
    Ok(last.map_or(PublishedAvatar::Unavailable, |metadata| parse_metadata(&metadata)))
}

fn parse_metadata(metadata: &Element) -> PublishedAvatar {
    if !metadata.is("metadata", AVATAR_METADATA) {
        return PublishedAvatar::Unavailable;
    }
    if metadata.elements().next().is_none() {
        return PublishedAvatar::Disabled;
    }
    // the server does not have the data of avatars with a URL
    let info = metadata
        .elements()
        .find(|element| element.is("info", AVATAR_METADATA) && element.attribute("url").is_none());
    let id = info.and_then(|info| info.attribute("id")).unwrap_or_default();
    match id.len() == 40 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => {
            let kind = info.and_then(|info| info.attribute("type")).unwrap_or("image/png");
            PublishedAvatar::Picture { id: id.into(), kind: kind.into() }
        }
        false => PublishedAvatar::Unavailable,
    }
}

/// Base64 data in the `PHOTO` of a vCard, without line breaks; empty if there is none.
fn binval(photo: &Raw) -> String {
    let photo = Element::parse(&photo.bytes, VCARD).ok();
    let data = photo.as_ref().and_then(|photo| photo.find("BINVAL", VCARD));
    data.map(text).unwrap_or_default()
}

/// Whether a `PHOTO` has neither data nor a URL: older clients remove their avatar this way.
fn is_empty(photo: &Raw) -> bool {
    let element = Element::parse(&photo.bytes, VCARD).ok();
    let url = element.as_ref().and_then(|photo| photo.find("EXTVAL", VCARD)).map(text);
    binval(photo).is_empty() && url.unwrap_or_default().is_empty()
}

fn media_type(photo: &Raw) -> String {
    let photo = Element::parse(&photo.bytes, VCARD).ok();
    let kind = photo.as_ref().and_then(|photo| photo.find("TYPE", VCARD)).map(text);
    kind.filter(|kind| !kind.is_empty()).unwrap_or_else(|| "image/png".into())
}

fn text(element: &Element) -> String {
    element.own_text().split_ascii_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789012345678901234567890123456789";

    #[test]
    fn avatar_metadata_is_parsed() {
        #[track_caller]
        fn check(inside: &str, expected: PublishedAvatar) {
            let text = format!("<metadata xmlns='{AVATAR_METADATA}'>{inside}</metadata>");
            let metadata = Element::parse(text.as_bytes(), "").expect("an element");
            assert_eq!(parse_metadata(&metadata), expected, "{inside}");
        }
        let picture = |kind: &str| PublishedAvatar::Picture { id: ID.into(), kind: kind.into() };
        check("", PublishedAvatar::Disabled);
        check(&format!("<info id='{ID}' bytes='3' type='image/jpeg'/>"), picture("image/jpeg"));
        check(&format!("<info id='other' url='http://a'/><info id='{ID}'/>"), picture("image/png"));
        check(&format!("<info id='{ID}' url='http://a'/>"), PublishedAvatar::Unavailable);
        check("<info id='a1'/>", PublishedAvatar::Unavailable);
    }

    #[test]
    fn presence_hash_is_replaced() {
        let x = |photo: &str| format!("<x xmlns='{VCARD_UPDATE}'>{photo}</x>");
        let with = |payload: String, hash: &str| {
            let payload = with_hash(&payload.into(), hash).expect("elements");
            String::from_utf8_lossy(&payload).into_owned()
        };
        let new = x(&format!("<photo>{ID}</photo>"));
        assert_eq!(with(String::new(), ID), new);
        assert_eq!(
            with(format!("{}<show>away</show>", x("")), ID),
            format!("<show>away</show>{new}")
        );
        assert_eq!(with(x("<photo>old</photo>"), ""), x("<photo/>"));
        assert!(has_empty_hash(&x("<photo/>").into()));
        assert!(has_hash(&new.clone().into()) && !has_hash(&x("<photo> </photo>").into()));
        assert!(!has_empty_hash(&x("").into()) && !has_empty_hash(&new.into()));
        assert!(!has_empty_hash(&Bytes::from_static(b"<show>away</show>")));
    }

    #[test]
    fn vcard_photo_is_replaced() {
        #[track_caller]
        fn check(vcard: Option<&str>, photo: Option<&str>, expected: Option<&str>) {
            let whole = |inside: &str| format!("<vCard xmlns='{VCARD}'>{inside}</vCard>");
            let photo = photo.map(|data| ("image/png".to_owned(), data.to_owned()));
            let replaced = with_photo(vcard.map(|inside| whole(inside).into()), photo);
            let replaced = replaced.map(|replaced| String::from_utf8_lossy(&replaced).into_owned());
            assert_eq!(replaced, expected.map(whole), "{vcard:?}");
        }
        let photo = "<PHOTO><TYPE>image/png</TYPE><BINVAL>QQ==</BINVAL></PHOTO>";
        check(None, None, None);
        check(None, Some("QQ=="), Some(photo));
        check(Some("<FN>A</FN>"), Some("QQ=="), Some(&format!("<FN>A</FN>{photo}")));
        let same = "<PHOTO><BINVAL> QQ\n==</BINVAL></PHOTO><FN>A</FN>";
        check(Some(same), Some("QQ=="), Some(same));
        check(Some(same), Some("Qg=="), Some(&format!("<FN>A</FN>{}", photo.replace("QQ", "Qg"))));
        check(Some(same), None, Some("<FN>A</FN>"));
    }
}
