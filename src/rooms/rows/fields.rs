//! The table of rooms. Its rows are split into fields: each setting, each affiliation and the
//! subject. After a network split, each field is merged independently, and its latest value wins.

use bytes::Bytes;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_store::budget::Need;
use jabiru_store::merge::fields::FieldValues;
use jabiru_store::merge::fields::creations::{CreationRules, Standing};
use jabiru_store::schema::{IndexTerms, IndexedRow};
use jabiru_store::table::OwnerTable;
use jabiru_util::compact::CompactSort;
use serde::{Deserialize, Serialize};

use crate::affiliation::Affiliation;
use crate::limits::MERGED_ROW_BYTES_MAX;
use crate::parts::StoredRoom;
use crate::parts::closed_room::{ClosedRoom, persistent_room};
use crate::rows::restored_affiliations::AFFILIATIONS;
use crate::settings::RoomSettings;

/// The persistent rooms ([`StoredRoom`]) and the records of closed ones, with each field's time of change.
pub const ROOMS: OwnerTable<(), Bytes> = OwnerTable::of_names(13, "rooms")
    .with_need(Need::Optional)
    .merged_by_fields(split, join)
    .merging_creations(&CreationRules { creator: owners, keeps_earlier, standing: Some(standing) })
    .with_details(details)
    .with_account_entries(AFFILIATIONS)
    .indexed(terms);

/// Returns the terms under which the store's index finds a room's row: each address with an affiliation other
/// than a ban, and [`public_label`] if the room is public. A closed room is indexed by expiry time.
fn terms(row: &IndexedRow<'_>) -> IndexTerms {
    let Some(room) = persistent_room(row.value) else {
        return IndexTerms::time(Some(ClosedRoom::expiry_millis(row.value)));
    };
    let entries = room.affiliations.iter();
    let unbanned = entries.filter(|(_, entry)| entry.affiliation != Affiliation::Outcast);
    let mut terms = IndexTerms::labels(unbanned.map(|(jid, _)| jid.as_str()));
    if let Some((_, domain)) = row.owner.split_once('@')
        && room.settings.is_public
    {
        terms.labels.push(public_label(domain));
    }
    terms
}

/// The index label of a domain's public rooms. It contains a space, so it cannot equal a bare address.
pub(crate) fn public_label(domain: &str) -> String {
    format!("public {domain}")
}

/// Returns the details of a room that the database view `rooms` shows.
fn details(_: &[u8], stored: &[u8]) -> Option<serde_json::Value> {
    let settings = persistent_room(stored)?.settings;
    Some(serde_json::json!({
        "name": settings.name,
        "is_public": settings.is_public,
        "is_members_only": settings.is_members_only,
    }))
}

const SUBJECT: &[u8] = b"subject";

/// Name of the field that holds all bytes after the [`StoredRoom`] in a row. These bytes say when
/// and why the room was closed (`ClosedRoom`), name its `Founder`, or were added by a newer version.
const UNKNOWN_FIELDS: &[u8] = b"more";

/// Length in bytes of the name of a field that holds an affiliation. The name is a truncated hash
/// of the account's address, because the full address would take too much space. No other field
/// name has this length.
const AFFILIATION_FIELD_BYTES: usize = 6;

/// An account and its `AffiliationEntry`, borrowed from a row. The addresses are not parsed, because each
/// write splits and joins the row several times, and a room can have thousands of affiliations.
type RawEntry<'a> = (&'a str, Affiliation, &'a str, &'a str);

/// Invokes the macro `$what` with a list that pairs each field of [`RoomSettings`] with the name
/// under which it is stored. These names must never change.
macro_rules! with_settings {
    ($what:ident) => {
        $what! {
            name = b"n",
            description = b"d",
            is_persistent = b"p",
            is_public = b"l",
            is_members_only = b"m",
            is_moderated = b"v",
            password = b"k",
            whois = b"w",
            members_invite = b"i",
            anyone_changes_subject = b"s",
            occupants_max = b"o",
        }
    };
}

/// The name of the row's field that stores the setting `var` of the configuration form.
pub(crate) fn setting_field(var: &str) -> Option<Vec<u8>> {
    let field = match var.strip_prefix("muc#roomconfig_")? {
        "roomname" => b"n",
        "roomdesc" => b"d",
        "persistentroom" => b"p",
        "publicroom" => b"l",
        "membersonly" => b"m",
        "moderatedroom" => b"v",
        "roomsecret" | "passwordprotectedroom" => b"k",
        "whois" => b"w",
        "allowinvites" => b"i",
        "changesubject" => b"s",
        "maxusers" => b"o",
        _ => return None,
    };
    Some(field.to_vec())
}

pub(crate) fn affiliation_field(account: &str) -> Vec<u8> {
    stable_hash(account.as_bytes()).to_le_bytes()[..AFFILIATION_FIELD_BYTES].to_vec()
}

fn encode(value: &impl Serialize) -> Option<Vec<u8>> {
    postcard::to_vec(value).ok()
}

fn decode<'a, T: Deserialize<'a>>(part: &'a [u8]) -> Option<T> {
    postcard::from_bytes(part).ok()
}

fn split(stored: &[u8]) -> Option<FieldValues> {
    let (settings, rest) = postcard::take_from_bytes::<RoomSettings>(stored).ok()?;
    macro_rules! parts {
        ($($field:ident = $name:literal,)*) => {{
            let RoomSettings { $($field),* } = settings;
            [$(($name.to_vec(), encode(&$field)?)),*]
        }};
    }
    let mut parts = Vec::from(with_settings!(parts));
    let (count, mut rest) = postcard::take_from_bytes::<usize>(rest).ok()?;
    for _ in 0..count {
        let ((account, ..), after) = postcard::take_from_bytes::<RawEntry<'_>>(rest).ok()?;
        parts.push((affiliation_field(account), rest.get(..rest.len() - after.len())?.to_vec()));
        rest = after;
    }
    let (subject, rest) = postcard::take_from_bytes::<&[u8]>(rest).ok()?;
    let count = parts.len();
    let mut parts = FieldValues::from_iter(parts);
    if parts.len() < count {
        // two addresses have the same hash, so the row cannot be split, and is merged as a whole
        return None;
    }
    if !subject.is_empty() {
        parts.insert(SUBJECT.to_vec(), subject.into());
    }
    if !rest.is_empty() {
        parts.insert(UNKNOWN_FIELDS.to_vec(), rest.to_vec());
    }
    Some(parts)
}

fn settings_of(parts: &FieldValues) -> Option<RoomSettings> {
    macro_rules! settings {
        ($($field:ident = $name:literal,)*) => {
            RoomSettings { $($field: decode(parts.get(&$name[..])?)?),* }
        };
    }
    Some(with_settings!(settings))
}

fn join<'a>(parts: &'a FieldValues) -> Option<Vec<u8>> {
    let settings = settings_of(parts)?;
    let affiliations = parts.iter().filter(|(name, _)| name.len() == AFFILIATION_FIELD_BYTES);
    let with_account = |(_, part): (_, &'a Vec<u8>)| Some((decode::<RawEntry<'a>>(part)?.0, part));
    let mut affiliations = affiliations.map(with_account).collect::<Option<Vec<_>>>()?;
    affiliations.compact_sort();
    let mut stored = encode(&(settings, affiliations.len()))?;
    affiliations.into_iter().for_each(|(_, part)| stored.extend_from_slice(part));
    stored.extend(encode(&parts.get(SUBJECT).cloned().unwrap_or_default())?);
    // the merged row can be too large, if each side of a split has added many affiliations
    if stored.len() > MERGED_ROW_BYTES_MAX {
        stored = StoredRoom::decode(&stored)?.without_excess_affiliations().encode();
    }
    stored.extend(parts.get(UNKNOWN_FIELDS).into_iter().flatten());
    Some(stored)
}

fn entry_in<'a>(name: &[u8], part: &'a [u8]) -> Option<RawEntry<'a>> {
    (name.len() == AFFILIATION_FIELD_BYTES).then(|| decode(part))?
}

fn owners(parts: &FieldValues) -> Vec<u8> {
    let entries = parts.iter().filter_map(|(name, part)| entry_in(name, part));
    let owners = entries.filter(|(_, affiliation, ..)| *affiliation == Affiliation::Owner);
    owners.flat_map(|(account, ..)| account.bytes().chain([0])).collect()
}

/// Merges one field of a room that both sides of a split have created. Usually the `later` value wins.
/// Returns `true` if the `earlier` one wins: if it is a ban, if it turns a permission off (public, whois,
/// invitations, subject), or, for any other setting, if the later value is unset.
fn keeps_earlier(name: &[u8], earlier: &[u8], later: &[u8]) -> bool {
    // `false`, 0, an empty text, and `AddressViewers::Moderators`
    const UNSET: &[u8] = &[0];
    match (name, entry_in(name, earlier)) {
        (_, Some((_, affiliation, ..))) => affiliation == Affiliation::Outcast,
        (b"l" | b"w" | b"i" | b"s", _) => earlier == UNSET,
        _ => later == UNSET,
    }
}

fn standing(parts: &FieldValues) -> Standing {
    match settings_of(parts).filter(|settings| settings.is_persistent) {
        None => Standing::Ended,
        Some(settings) if settings.is_private() => Standing::Private,
        Some(_) => Standing::Open,
    }
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::jid::BareJid;

    use super::*;
    use crate::limits::ROW_BYTES_MAX;
    use crate::parts::AffiliationEntry;
    use crate::settings::AddressViewers;

    fn room(accounts: &[&str]) -> StoredRoom {
        let entry = |account: &&str| {
            let account = BareJid::parse(account).expect("an address");
            let affiliation = Affiliation::Outcast;
            (account, AffiliationEntry { affiliation, nick: "".into(), reason: "spam".into() })
        };
        let settings = RoomSettings {
            name: "Hall".into(),
            is_persistent: true,
            whois: AddressViewers::Anyone,
            occupants_max: 300,
            ..RoomSettings::default()
        };
        let subject = Bytes::from_static(b"<message/>");
        StoredRoom { settings, affiliations: accounts.iter().map(entry).collect(), subject }
    }

    #[test]
    fn split_row_joins_to_the_same_row() {
        for extra in [&b""[..], b"closed, or newer"] {
            for room in [StoredRoom::default(), room(&["bob@im", "example.org", "eve@im"])] {
                let stored = [room.encode(), extra.to_vec()].concat();
                let parts = split(&stored).expect("it can be read");
                assert_eq!(join(&parts), Some(stored));
            }
        }
        assert_eq!(split(b"\xff"), None);
    }

    #[test]
    fn each_setting_and_affiliation_is_a_field() {
        let [before, mut after] = [room(&["bob@im"]), room(&["bob@im", "eve@im"])];
        after.settings.is_moderated = true;
        let [before, after] = [before, after].map(|room| split(&room.encode()).expect("readable"));
        let changed = after.iter().filter(|(name, part)| before.get(*name) != Some(part));
        assert_eq!(changed.count(), 2);
        assert!(before.keys().all(|name| after.contains_key(name)));
    }

    #[test]
    fn merged_row_of_two_full_rooms_fits_and_keeps_the_most_important() {
        let reason = "x".repeat(1_000);
        let side = |side: &str| {
            let entry = |number: usize| {
                let affiliation = match number {
                    0 => Affiliation::Owner,
                    1 => Affiliation::Admin,
                    2..50 => Affiliation::Outcast,
                    _ => Affiliation::Member,
                };
                let account = BareJid::parse(&format!("{side}{number}@im")).expect("an address");
                let (nick, reason) = ("".into(), reason.as_str().into());
                (account, AffiliationEntry { affiliation, nick, reason })
            };
            let affiliations = (0..440).map(entry).collect();
            split(&StoredRoom { affiliations, ..StoredRoom::default() }.encode()).expect("readable")
        };
        let (one, other) = (side("one"), side("other"));
        let both: FieldValues = one.clone().into_iter().chain(other).collect();
        let merged = join(&both).expect("it can be joined");
        assert!((ROW_BYTES_MAX..=MERGED_ROW_BYTES_MAX).contains(&merged.len()), "{}", merged.len());
        let room = StoredRoom::decode(&merged).expect("a room");
        let kept = room.affiliations.values();
        assert_eq!(kept.filter(|entry| entry.affiliation != Affiliation::Member).count(), 100);
        // another node sends one of the sides once more
        let again = split(&merged).expect("readable").into_iter().chain(one).collect();
        assert_eq!(join(&again), Some(merged));
    }
}
