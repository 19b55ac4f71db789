//! What a room's home node keeps in memory of the room's rows in `tables`: the options, the hats, the
//! subscribers, and the rows of the occupants and of the accounts that the current stanza names.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use jabiru_router::archive::rooms::Founder;
use jabiru_store::engine::StoreError;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::BareJid;

use crate::parts::AffiliationEntry;
use crate::parts::creation::Creation;
use crate::parts::rates::Rates;
use crate::parts::subscriber::{ListedSubscriber, SubscriberList};
use crate::rows::granted::Granted;
use crate::rows::row_access::RowAccess;
use crate::rows::tables::{
    Counted, DETAILS, Detail, FORMER_OWNERS, FormerOwner, HATS, Hat, SUBSCRIBERS, WORN_HATS,
    succession_key,
};
use crate::settings::options::RoomOptions;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AccountRows {
    pub(crate) member: Option<AffiliationEntry>,
    pub(crate) hats: Vec<u64>,
}

/// The cached rows of a room. The default is a room without rows.
#[derive(Debug, Clone, Default)]
pub struct RowCache {
    /// The room's settings that are stored in `DETAILS`, not in `ROOMS`.
    pub options: RoomOptions,
    /// The founder of the room for which the rows were read.
    pub(crate) founder: Founder,
    details: BTreeMap<String, Detail>,
    pub(crate) hats: BTreeMap<String, Hat>,
    pub(crate) former_owners: Vec<(BareJid, FormerOwner)>,
    pub(crate) subscribers: Arc<SubscriberList>,
    pub(crate) accounts: HashMap<BareJid, AccountRows>,
    /// The sum of the tables' write counters when the cache was filled, to detect later writes. `None` if the
    /// rows have not been read yet.
    pub(crate) write_count: Option<u64>,
    /// A value that changes whenever the room's rows in `MEMBERS` do.
    pub(crate) members_mark: u64,
}

/// What the home node knows of a room besides its replicated state. Ignored when two rooms are compared.
#[derive(Debug, Clone, Default)]
pub(crate) struct HomeState {
    pub(crate) rows: RowCache,
    /// The flood counters. The backup node has them too.
    pub(crate) rates: Rates,
    /// The nicknames whose latest presence has not been broadcast yet, because it exceeded the flood limit.
    pub(crate) withheld_presence: BTreeSet<Box<str>>,
    /// A value that changes whenever the affiliations in `ROOMS` do. `None` until it is needed.
    pub(crate) affiliations_mark: Option<u64>,
    /// When the room's use was last recorded, in seconds since 1970.
    pub(crate) use_recorded_at: u64,
    /// The next message must not get an archive position before this time, in microseconds since 1970. A
    /// member or subscriber gets only messages from after it was added, and would otherwise miss it.
    pub(crate) position_micros_min: u64,
    /// Whether a change is waiting for the store. Other stanzas can overtake it meanwhile
    /// (`service::passing`).
    pub(crate) awaits_store: bool,
    /// The account that has created the room at this node, or is creating it.
    pub(crate) creator: Option<BareJid>,
    /// When the room was loaded from disk, in microseconds since 1970; 0 once its whole history has been read
    /// from the archive. Messages before this time do not count as missed, because the occupants have entered
    /// later. Other nodes get this field with the state.
    pub(crate) unread_before: u64,
    /// When the room last merged with a copy or took lost sessions back, in microseconds since 1970. Other
    /// nodes get this field with the state.
    pub(crate) merged_micros: u64,
    /// Distinguishes the room from others with the same name and founder. Other nodes get this field with the
    /// state. A merge changes it only to [`Creation::MIXED`].
    pub(crate) creation: Creation,
    /// Pairs of founder and tag that must still be written to `DETAILS`, so that the room shows the archived
    /// messages with these tags (`RoomState::message_tag`). A merge adds at most three. Other nodes get this
    /// field with the state.
    pub(crate) unstored_tags: Vec<(u32, u32)>,
    /// Whether the room is a **stand-in**: it was loaded from disk while silent nodes might still have been
    /// running it (`silent_nodes`). Other nodes get this field with the state.
    pub(crate) is_stand_in: bool,
}

impl PartialEq for HomeState {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for HomeState {}

impl RowCache {
    /// Reads the options, row counts, hats, former owners and subscribers, but no rows of single accounts.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read(access: RowAccess<'_>, founder: Founder) -> Result<Self, StoreError> {
        let mut cache = Self {
            founder,
            details: Granted::all_by(access.all(&DETAILS)?, founder).collect_map(),
            ..Self::default()
        };
        for (name, Detail(value)) in &cache.details {
            // an unknown value, as a newer version might write, leaves the option at its default
            let _ = cache.options.set(name, value);
        }
        if cache.may_have(Counted::Hats) {
            cache.hats = Granted::all_by(access.all(&HATS)?, founder).collect_map();
        }
        if cache.may_have(Counted::FormerOwners) {
            cache.former_owners = Granted::all_by(access.all(&FORMER_OWNERS)?, founder).collect();
        }
        if cache.may_have(Counted::Subscribers) {
            let mut list = SubscriberList::default();
            for (account, subscriber) in Granted::all_by(access.all(&SUBSCRIBERS)?, founder) {
                let has_member_row =
                    cache.may_have(Counted::Members) && access.member(founder, &account)?.is_some();
                list.insert(account, ListedSubscriber { subscriber, has_member_row });
            }
            cache.subscribers = Arc::new(list);
        }
        Ok(cache)
    }

    /// `false` if the room certainly has no rows of this kind.
    pub(crate) fn may_have(&self, counted: Counted) -> bool {
        self.details.contains_key(counted.key())
    }

    pub(crate) fn count(&self, counted: Counted) -> usize {
        self.details.get(counted.key()).and_then(|Detail(number)| number.parse().ok()).unwrap_or(0)
    }

    /// When this room was created in place of an ended room of the same name, in microseconds since 1970.
    pub(crate) fn succession_micros(&self) -> Option<u64> {
        self.details.get(&succession_key(self.founder))?.0.parse().ok()
    }

    pub(crate) fn may_have_account_rows(&self) -> bool {
        self.may_have(Counted::Members) || self.may_have(Counted::Wearers)
    }

    /// Reads an account's row in `MEMBERS` and its hats into the cache, unless they are there already.
    pub(crate) fn learn(
        &mut self,
        access: RowAccess<'_>,
        account: &BareJid,
    ) -> Result<(), StoreError> {
        if !self.may_have_account_rows() || self.accounts.contains_key(account) {
            return Ok(());
        }
        let mut rows = AccountRows::default();
        if self.may_have(Counted::Members) {
            rows.member = access.member(self.founder, account)?;
        }
        if self.may_have(Counted::Wearers) {
            rows.hats = access.get(&WORN_HATS, account)?.unwrap_or_default().0;
        }
        self.accounts.insert(account.clone(), rows);
        Ok(())
    }

    /// An account's row in `MEMBERS`, if `learn` has cached it.
    pub(crate) fn member(&self, account: &BareJid) -> Option<&AffiliationEntry> {
        self.accounts.get(account)?.member.as_ref()
    }

    /// An account's hats with their URIs, if `learn` has cached them.
    pub(crate) fn hats_of<'a>(
        &'a self,
        account: &BareJid,
    ) -> impl Iterator<Item = (&'a String, &'a Hat)> + use<'a> {
        let ids = self.accounts.get(account).map_or(&[][..], |rows| &rows.hats);
        ids.iter().filter_map(|id| self.hats.iter().find(|(_, hat)| hat.id == *id))
    }
}
