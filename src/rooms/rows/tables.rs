//! The tables of rooms besides [`ROOMS`](crate::rows::fields::ROOMS).
//!
//! If a room has rows of members, registrations, subscribers, nicknames, hats or former owners, it also has a
//! row in [`DETAILS`].

use bytes::Bytes;
use jabiru_router::archive::rooms::Founder;
use jabiru_store::budget::Need;
use jabiru_store::change::DurableChange;
use jabiru_store::schema::{BackupPolicy, IndexTerms, IndexedRow, TableSchema, key_names_account};
use jabiru_store::table::{OwnerTable, PostcardValue, RowValue};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::parts::AffiliationEntry;
use crate::parts::subscriber::Subscriber;
use crate::rows::granted::Granted;

/// Members of a large room, by account. An entry in the room's row in `ROOMS` takes precedence.
pub const MEMBERS: OwnerTable<BareJid, Granted<AffiliationEntry>> =
    OwnerTable::of_names(150, "members of rooms")
        .with_need(Need::Optional)
        .granting(key_names_account);

/// The accounts that have registered with a room (XEP-0045 §7.10).
pub const REGISTRATIONS: OwnerTable<BareJid, Registration> =
    OwnerTable::of_names(151, "registrations with rooms")
        .with_need(Need::Optional)
        .granting(key_names_account);

/// The subscribers of a room: accounts that get its messages without entering it (`subscriptions`).
pub const SUBSCRIBERS: OwnerTable<BareJid, Granted<Subscriber>> =
    OwnerTable::of_names(180, "subscribers of rooms")
        .with_need(Need::Optional)
        .granting(key_names_account);

/// The accounts that have reserved nicknames in [`MEMBERS`] and [`REGISTRATIONS`], by the nickname's hash. An
/// entry might be outdated.
pub const NICKS: OwnerTable<[u8], NickHolder> =
    OwnerTable::of_names(152, "nicknames in rooms").with_need(Need::Optional);

/// The options of a room, and the counts of its rows in other tables ([`Counted`]), by name.
pub const DETAILS: OwnerTable<str, Granted<Detail>> = OwnerTable::of_names(153, "details of rooms");

/// The hats of a room (XEP-0317), by URI.
pub const HATS: OwnerTable<str, Granted<Hat>> =
    OwnerTable::of_names(154, "hats of rooms").with_need(Need::Optional);

/// For each account of this server, the persistent rooms with which it might have an affiliation.
pub const ACCOUNT_ROOMS: OwnerTable<BareJid, ()> =
    OwnerTable::of_names(155, "rooms of accounts").with_need(Need::Optional);

/// The hats (XEP-0317) that an account has in a room.
pub const WORN_HATS: OwnerTable<BareJid, WornHats> =
    OwnerTable::of_names(156, "worn hats").with_need(Need::Optional).granting(key_names_account);

/// The accounts that have most recently lost the ownership of a room.
pub const FORMER_OWNERS: OwnerTable<BareJid, Granted<FormerOwner>> =
    OwnerTable::of_names(157, "former owners of rooms").with_backup(BackupPolicy::Excluded);

/// Safety copies, from which a room restores the rows that a namesake has overwritten (`service::own_rows`).
/// The key is the room's founder and the hash of the copied row's key in the store.
pub const OWN_ROWS: OwnerTable<[u8], OwnRow> = OwnerTable::of_names(178, "own rows of rooms")
    .with_backup(BackupPolicy::Excluded)
    .indexed(own_row_terms);

/// The index label of all safety copies in [`OWN_ROWS`]. With its space, it cannot equal a bare address.
pub(crate) const ALL_NOTES: &str = "all notes";

fn own_row_terms(row: &IndexedRow<'_>) -> IndexTerms {
    let account = OwnRow::from_row(Bytes::copy_from_slice(row.value)).and_then(OwnRow::account);
    IndexTerms::labels(account.iter().map(BareJid::as_str).chain([ALL_NOTES]))
}

/// The rooms on other servers with which an account has registered.
pub const REMOTE_ROOMS: OwnerTable<BareJid, ()> =
    OwnerTable::of_accounts(81, "registrations with remote rooms").with_need(Need::Optional);

/// Obsolete: this version only removes these rows. Up to version 0.3.0, a background job copied each room's
/// affiliations to `ACCOUNT_ROOMS`, and stored the hash of the room's row here.
pub const INDEXED: OwnerTable<(), u64> =
    OwnerTable::of_accounts(82, "indexed rooms").with_backup(BackupPolicy::Excluded);

/// When a persistent room was last used, in seconds since 1970. It may be an hour behind.
pub const LAST_USE: OwnerTable<(), u64> =
    OwnerTable::of_accounts(83, "last use of rooms").with_backup(BackupPolicy::Excluded);

/// For each account, the persistent rooms that it has created. An entry might be outdated.
pub const CREATED_ROOMS: OwnerTable<BareJid, ()> = OwnerTable::of_accounts(84, "created rooms");

/// The account that has created a persistent room. Stored as a hash, so that the row does not keep its name.
pub const CREATOR: OwnerTable<(), u64> = OwnerTable::of_accounts(85, "creators of rooms");

/// For each domain of rooms, the nicknames that accounts have reserved for all rooms of that domain.
pub const DOMAIN_NICKS: OwnerTable<BareJid, Detail> =
    OwnerTable::of_names(176, "nicknames for all rooms").granting(key_names_account);

/// The holders of the nicknames in [`DOMAIN_NICKS`], by the nickname's hash. An entry might be outdated.
pub const DOMAIN_NICK_HOLDERS: OwnerTable<[u8], NickHolder> =
    OwnerTable::of_names(177, "holders of nicknames");

pub(crate) const ROOM_TABLES: &[TableSchema] = &[
    MEMBERS.schema(),
    REGISTRATIONS.schema(),
    NICKS.schema(),
    DETAILS.schema(),
    HATS.schema(),
    ACCOUNT_ROOMS.schema(),
    WORN_HATS.schema(),
    FORMER_OWNERS.schema(),
    OWN_ROWS.schema(),
    REMOTE_ROOMS.schema(),
    INDEXED.schema(),
    LAST_USE.schema(),
    CREATED_ROOMS.schema(),
    CREATOR.schema(),
    DOMAIN_NICKS.schema(),
    DOMAIN_NICK_HOLDERS.schema(),
];

/// If a room replaces an ended room of the same name, this key in [`DETAILS`] holds the time of its creation.
/// The room hides all earlier messages. A merge never lowers this time, because absent nodes might still run
/// the ended room.
pub(crate) fn succession_key(founder: Founder) -> String {
    format!("succession {}", founder.0)
}

/// When an owner opens a private room to all, the room records that with an empty row under this key in
/// [`DETAILS`] (`merge::namesakes`).
pub(crate) fn opened_key(founder: Founder) -> String {
    format!("opened {}", founder.0)
}

pub(crate) const TAG_PREFIX: &str = "tag ";

/// A private room marks its archived messages with a tag (`RoomState::message_tag`). An empty row under this
/// key in [`DETAILS`] says that the messages with `tag` belong to the room.
pub(super) fn tag_key(tag: Founder) -> String {
    format!("{TAG_PREFIX}{}", tag.0)
}

/// A kind of row that is counted in `DETAILS`. The count is created with the first such row, and is kept even
/// when it drops to 0. After a network split or a restore, the count is approximate until
/// `service::separation::recount` corrects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counted {
    /// [`MEMBERS`].
    Members,
    /// [`REGISTRATIONS`].
    Registrations,
    /// [`HATS`].
    Hats,
    /// [`WORN_HATS`].
    Wearers,
    /// [`FORMER_OWNERS`].
    FormerOwners,
    /// [`SUBSCRIBERS`]. Only the existence of this count matters, not its value.
    Subscribers,
}

impl Counted {
    /// The key in [`DETAILS`].
    pub fn key(self) -> &'static str {
        match self {
            Self::Members => "members",
            Self::Registrations => "registrations",
            Self::Hats => "hats",
            Self::Wearers => "wearers",
            Self::FormerOwners => "former owners",
            Self::Subscribers => "subscribers",
        }
    }
}

/// An account's registration with a room. It grants no rights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The reserved nickname. Empty if the nickname is stored with the account's affiliation instead.
    pub nick: Box<str>,
    /// Whether the account wants to be notified of messages while it is away. `None` if it has not chosen.
    pub wants_messages: Option<bool>,
    /// The hash of the room's password at registration. While the room has a different password,
    /// `wants_messages` has no effect.
    pub password_hash: u64,
}

/// The account that has reserved a nickname.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NickHolder(pub BareJid);

/// The value of an option, a nickname or a number, as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detail(pub String);

/// A hat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hat {
    /// Distinguishes the hat from a destroyed hat with the same URI, whose id might still be in [`WornHats`].
    pub id: u64,
    /// What clients show.
    pub title: Box<str>,
    /// The angle of the colour (XEP-0392); empty if clients choose it.
    pub hue: Box<str>,
}

/// The ids of an account's hats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WornHats(pub Vec<u64>);

/// The record that an account has stopped being an owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerOwner {
    /// When the account lost the ownership, in microseconds since 1970.
    pub removed_micros: u64,
    /// One of the room's owners just after this account lost the ownership.
    pub remaining: BareJid,
}

/// The copy of a row in `OWN_ROWS`: its key in the store, and its value. `None` if the row was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnRow(pub Option<(Vec<u8>, Bytes)>);

impl OwnRow {
    /// The account that the row is about.
    pub(crate) fn account(self) -> Option<BareJid> {
        let (stored_key, value) = self.0?;
        let row = DurableChange::of(stored_key, None);
        if NICKS.row_of(&row).is_some() {
            return NickHolder::from_row(value).map(|holder| holder.0);
        }
        let named = MEMBERS.row_of(&row).or_else(|| REGISTRATIONS.row_of(&row));
        let named = named.or_else(|| WORN_HATS.row_of(&row)).or_else(|| FORMER_OWNERS.row_of(&row));
        named.or_else(|| SUBSCRIBERS.row_of(&row)).map(|(_, account)| account)
    }
}

impl PostcardValue for OwnRow {}
impl PostcardValue for AffiliationEntry {}
impl PostcardValue for Registration {}
impl PostcardValue for Subscriber {}
impl PostcardValue for NickHolder {}
impl PostcardValue for Detail {}
impl PostcardValue for Hat {}
impl PostcardValue for WornHats {}
impl PostcardValue for FormerOwner {}
