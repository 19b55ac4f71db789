//! The contacts of accounts. An account's "own" contacts are its roster items and presence
//! subscriptions, which are stored in two durable tables. It may have further contacts through
//! shared groups (module `shared_contacts`): groups whose members are contacts automatically.
//! The module `subscription` defines how subscription requests change the state of a subscription.
//!
//! Functions that return contacts include those from shared groups, unless the function has `own`
//! in its name. Functions with `own` are used to change and export an account's own contacts.
//!
//! Names and subscriptions are in separate tables, because one side of a network split may change a
//! contact's name while the other side changes the subscription. Then both changes survive.

use std::collections::BTreeMap;
use std::sync::Arc;

use jabiru_store::DurableTables;
use jabiru_store::budget::Need;
use jabiru_store::change::unanswered::UnansweredChanges;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{Arrivals, key_names_account};
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::BareJid;

use crate::contact::{Contact, ContactSubscription, RosterItem};
use crate::handled_requests::HANDLED;
use crate::roster_summary::RosterSummary;
use crate::row_cache::AccountRowCache;
use crate::shared_contacts::{SharedContactView, SharedContacts, WriteRosterItem};

/// The name and the groups of each contact.
pub const ROSTER: OwnerTable<BareJid, RosterItem> = OwnerTable::of_accounts(2, "roster")
    .with_need(Need::Optional)
    .granting(key_names_account)
    .announcing(Arrivals::MissedRows)
    .with_details(item_details);

/// The presence subscriptions with each contact.
pub const SUBSCRIPTIONS: OwnerTable<BareJid, ContactSubscription> =
    OwnerTable::of_accounts(3, "subscriptions")
        .granting(key_names_account)
        .announcing(Arrivals::MissedRows)
        .with_details(subscription_details);

impl PostcardValue for RosterItem {}

impl PostcardValue for ContactSubscription {}

/// What the view `contacts` of a database shows of a roster item.
fn item_details(jid: &[u8], stored: &[u8]) -> Option<serde_json::Value> {
    let RosterItem { name, groups } = postcard::from_bytes(stored).ok()?;
    Some(serde_json::json!({ "jid": str::from_utf8(jid).ok()?, "name": name, "groups": groups }))
}

/// What that view shows of a subscription.
fn subscription_details(jid: &[u8], stored: &[u8]) -> Option<serde_json::Value> {
    let ContactSubscription { state, .. } = postcard::from_bytes(stored).ok()?;
    Some(serde_json::json!({ "jid": str::from_utf8(jid).ok()?, "subscription": state.word() }))
}

/// The rosters and subscriptions of all accounts.
#[derive(Debug)]
pub struct ContactStore {
    durable: Arc<DurableTables>,
    shared: Arc<dyn SharedContacts>,
    /// Cache of the accounts' own contacts, for [`ContactStore::try_presence_contacts`].
    presence_contacts: AccountRowCache<Contact>,
    /// Cache of [`ContactStore::roster_summary`], as lists of one summary.
    summaries: AccountRowCache<RosterSummary>,
    /// Accounts, each with a contact as it was before a change that the database has not answered.
    pub unanswered: UnansweredChanges<(BareJid, Contact)>,
}

/// Capacity of the cache of [`ContactStore::try_presence_contacts`]. Each account and each of its
/// contacts counts as one entry. A full cache takes about 30 MB (not measured).
const CACHED_ROWS_MAX: usize = 200_000;

/// The contacts of an account that matter for presence. These are the contacts that have a
/// subscription or a pending request, in either direction. Names and roster groups are left out.
#[derive(Debug, Clone)]
pub struct PresenceContacts {
    /// The account's own contacts, which do not come from shared groups, ordered by address.
    pub own: Arc<[Contact]>,
    /// The contacts from the account's shared groups. `None` if the account is in no shared group.
    pub shared: Option<Arc<dyn SharedContactView>>,
}

impl PresenceContacts {
    /// Returns everyone who receives the presence of `account`, the owner of these contacts:
    /// - `account` itself.
    /// - The subscribers among its own contacts.
    /// - Each subscriber from a shared group, if `is_selected` returns `true` for that subscriber.
    ///   The caller can thus leave out subscribers that are offline.
    pub fn watchers(
        &self,
        account: &BareJid,
        is_selected: impl Fn(&BareJid) -> bool,
    ) -> Vec<BareJid> {
        let shared = self.shared.iter().flat_map(|view| view.watchers());
        self.merge_shared_accounts(account, Contact::is_subscriber, shared, is_selected)
    }

    /// Returns everyone whose presence goes to `account`, the owner of these contacts:
    /// - `account` itself.
    /// - Each of its own contacts to which `account` is subscribed.
    /// - Each contact whose presence `account` receives through a shared group, if `is_selected`
    ///   returns `true` for that contact.
    pub fn watched(
        &self,
        account: &BareJid,
        is_selected: impl Fn(&BareJid) -> bool,
    ) -> Vec<BareJid> {
        let shared = self.shared.iter().flat_map(|view| view.watched());
        self.merge_shared_accounts(account, Contact::is_subscribed_to, shared, is_selected)
    }

    /// Whether `jid` has an explicit subscription to the account's presence. Shared groups are not
    /// considered.
    pub fn has_own_subscriber(&self, jid: &BareJid) -> bool {
        self.has_own(jid, Contact::is_subscriber)
    }

    fn merge_shared_accounts<'a>(
        &'a self,
        account: &'a BareJid,
        has: fn(&Contact) -> bool,
        shared: impl Iterator<Item = &'a BareJid>,
        is_selected: impl Fn(&BareJid) -> bool,
    ) -> Vec<BareJid> {
        let own = self.own.iter().filter(|contact| has(contact)).map(|contact| &contact.jid);
        let shared = shared.filter(|jid| !self.has_own(jid, has) && is_selected(jid));
        // a loop, because `collect` generates far more code for each caller
        let mut accounts = vec![account.clone()];
        for jid in own.chain(shared) {
            if jid != account {
                accounts.push(jid.clone());
            }
        }
        accounts
    }

    fn has_own(&self, jid: &BareJid, has: fn(&Contact) -> bool) -> bool {
        find(&self.own, jid).is_some_and(has)
    }
}

impl ContactStore {
    /// Creates the store for the contacts in `durable` and in `shared`.
    pub fn new(durable: Arc<DurableTables>, shared: Arc<dyn SharedContacts>) -> Self {
        Self {
            durable,
            shared,
            presence_contacts: AccountRowCache::new(CACHED_ROWS_MAX),
            summaries: AccountRowCache::new(CACHED_ROWS_MAX),
            unanswered: UnansweredChanges::default(),
        }
    }

    /// The source of the contacts that are not the accounts' own.
    pub fn shared(&self) -> &dyn SharedContacts {
        &*self.shared
    }

    /// All contacts of an account, ordered by address.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn all(&self, account: &BareJid) -> Result<Vec<Contact>, StoreError> {
        let own = self.all_own(account)?;
        let Some(view) = self.shared.of_account(account) else { return Ok(own) };
        let mut all: BTreeMap<BareJid, Contact> =
            view.contacts().map(|contact| (contact.jid.clone(), contact)).collect_map();
        for contact in own {
            let merged = match all.remove(&contact.jid) {
                Some(shared) => contact.merged_with(shared),
                None => contact,
            };
            all.insert(merged.jid.clone(), merged);
        }
        Ok(all.into_values().collect())
    }

    /// All contacts of an account except those from shared groups, ordered by address.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn all_own(&self, account: &BareJid) -> Result<Vec<Contact>, StoreError> {
        let mut all = BTreeMap::new();
        let rows = self.durable.loaded(account.as_str())?;
        for (jid, item) in rows.all(&ROSTER)? {
            entry(&mut all, jid).item = Some(item);
        }
        for (jid, subscription) in rows.all(&SUBSCRIPTIONS)? {
            entry(&mut all, jid).subscription = subscription;
        }
        Ok(all.into_values().collect())
    }

    /// The version of an account's roster (RFC 6121 §2.6).
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn version(&self, account: &BareJid) -> Result<String, StoreError> {
        match self.shared.of_account(account) {
            None => Ok(self.roster_summary(account)?.version()),
            Some(view) => Ok(view.version(&self.all_own(account)?)),
        }
    }

    /// All items of an account's roster as XML, and the version of the roster (RFC 6121 §2.6).
    /// `write` encodes one item.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn roster(
        &self,
        account: &BareJid,
        write: WriteRosterItem,
    ) -> Result<(Vec<u8>, String), StoreError> {
        let own = self.all_own(account)?;
        if let Some(view) = self.shared.of_account(account) {
            return Ok((view.items(&own, write), view.version(&own)));
        }
        let mut items = Vec::new();
        own.iter().for_each(|contact| write(contact, &mut items));
        Ok((items, RosterSummary::of(&own).version()))
    }

    /// Returns a summary of an account's own contacts: their number and the roster version. The
    /// summary is cached, and updated whenever a contact changes, so this rarely has to read the
    /// contacts.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn roster_summary(&self, account: &BareJid) -> Result<RosterSummary, StoreError> {
        let (items, subscriptions) = self.change_counters(account)?;
        let read = || Ok(vec![RosterSummary::of(&self.all_own(account)?)]);
        let summary = self.summaries.get(account.as_str(), items + subscriptions, read)?;
        Ok(summary.first().copied().unwrap_or_default())
    }

    fn change_counters(&self, account: &BareJid) -> Result<(u64, u64), StoreError> {
        let rows = self.durable.loaded(account.as_str())?;
        Ok((rows.write_count(&ROSTER), rows.write_count(&SUBSCRIPTIONS)))
    }

    /// Returns the account's contacts that have a subscription or a pending request. They are
    /// cached, because every change of presence needs them.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn try_presence_contacts(&self, account: &BareJid) -> Result<PresenceContacts, StoreError> {
        let rows = self.durable.loaded(account.as_str())?;
        let own = self.presence_contacts.get(
            account.as_str(),
            rows.write_count(&SUBSCRIPTIONS),
            || {
                let all = rows.all(&SUBSCRIPTIONS)?.into_iter();
                Ok(all
                    .map(|(jid, subscription)| Contact { jid, item: None, subscription })
                    .collect())
            },
        )?;
        Ok(PresenceContacts { own, shared: self.shared.of_account(account) })
    }

    /// One contact of an account. If the account has no such contact, the result has neither a
    /// roster item nor a subscription.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn contact(&self, account: &BareJid, contact: &BareJid) -> Result<Contact, StoreError> {
        Ok(self.merge_shared(account, self.own_contact(account, contact)?))
    }

    /// Merges `own`, one of the account's own contacts, with what the account's shared groups
    /// define for the same address.
    pub fn merge_shared(&self, account: &BareJid, own: Contact) -> Contact {
        match self.shared_contact(account, &own.jid) {
            Some(shared) => own.merged_with(shared),
            None => own,
        }
    }

    /// Returns `contact` as the shared groups define it for `account`. Returns `None` if neither of
    /// the two receives the other's presence through a shared group.
    pub fn shared_contact(&self, account: &BareJid, contact: &BareJid) -> Option<Contact> {
        self.shared.of_account(account)?.contact(contact)
    }

    /// Whether `contact` may see the presence of `account`, through a subscription or a shared
    /// group.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn shows_presence(&self, account: &BareJid, contact: &BareJid) -> Result<bool, StoreError> {
        // check the shared groups first, because that needs no disk read. When a member of a group
        // comes online, this function is called for all other members.
        let is_shared =
            self.shared.of_account(account).is_some_and(|view| view.is_seen_by(contact));
        Ok(is_shared
            || self.is_cached_as(account, contact, Contact::is_subscriber)?
            || self.own_contact(account, contact)?.is_subscriber())
    }

    /// Whether `account` is subscribed to the presence of `contact`, also through a shared group.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn watches(&self, account: &BareJid, contact: &BareJid) -> Result<bool, StoreError> {
        Ok(self.is_cached_as(account, contact, Contact::is_subscribed_to)?
            || self.contact(account, contact)?.is_subscribed_to())
    }

    /// Whether the cache of [`Self::try_presence_contacts`] is current, and `has` holds for the contact
    /// in it. `false` proves nothing: the cache is not filled here, and lacks damaged rows.
    fn is_cached_as(
        &self,
        account: &BareJid,
        contact: &BareJid,
        has: fn(&Contact) -> bool,
    ) -> Result<bool, StoreError> {
        let changes = self.durable.loaded(account.as_str())?.write_count(&SUBSCRIPTIONS);
        let own = self.presence_contacts.current(account.as_str(), changes);
        Ok(own.is_some_and(|own| find(&own, contact).is_some_and(has)))
    }

    /// Must precede a change that is computed from the state of a contact. After a standstill or a split, a
    /// node is the account's home node again before it has the rows that it has missed.
    ///
    /// # Errors
    /// [`StoreError`] if the database cannot be read.
    pub async fn refresh(&self, account: &BareJid) -> Result<(), StoreError> {
        let tables = [ROSTER.schema(), SUBSCRIPTIONS.schema(), HANDLED.schema()];
        // if a node does not answer, the change goes on without its rows, as during a split
        let _ = self.durable.make_current(account.as_str(), &tables).await;
        self.durable.refresh(account.as_str()).await
    }

    /// One contact of an account, without the data of shared groups. If the account has no such
    /// contact, the result has neither a roster item nor a subscription.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn own_contact(&self, account: &BareJid, contact: &BareJid) -> Result<Contact, StoreError> {
        let rows = self.durable.loaded(account.as_str())?;
        Ok(Contact {
            jid: contact.clone(),
            item: rows.get(&ROSTER, contact)?,
            subscription: rows.get(&SUBSCRIPTIONS, contact)?.unwrap_or_default(),
        })
    }

    /// Stores a change to one of the account's own contacts. `before` and `after` are the contact's
    /// old and new state. The `stated` parts are written even if they are the same in both. The `notes`
    /// (`unfinished_changes`, `handled_requests`) are written with them, if the budget has room.
    ///
    /// Call this only on the account's home node, from a job in the account's queue
    /// (`util::account_queues`), because changes to an account must not overlap.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn save(
        &self,
        account: &BareJid,
        before: &Contact,
        after: &Contact,
        stated: ContactParts,
        notes: Vec<DurableChange>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.write(account, (before, after), stated, notes, std::convert::identity).await
    }

    /// Removes a contact, with a subscription that only the other side of a split may know.
    ///
    /// # Errors
    /// As [`Self::save`].
    pub async fn remove(
        &self,
        account: &BareJid,
        before: &Contact,
        notes: Vec<DurableChange>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let after = Contact::stranger(before.jid.clone());
        // not always, because a tombstone without a row to replace takes from the budget
        let stated = ContactParts { item: true, subscription: self.durable.may_be_stale() };
        self.save(account, before, &after, stated, notes).await
    }

    /// Like [`Self::save`], but fails if another node changes the contact at the same time. Use
    /// this function if the contact's new state (`after`) was computed from its old state
    /// (`before`).
    ///
    /// # Errors
    /// [`ChangeError::Conflict`] if another node has changed the contact at the same time: the
    /// caller must read the contact again and repeat the change. Other values of [`ChangeError`] if
    /// the change cannot be stored.
    pub async fn save_computed(
        &self,
        account: &BareJid,
        before: &Contact,
        after: &Contact,
        stated: ContactParts,
        notes: Vec<DurableChange>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.write(account, (before, after), stated, notes, DurableChange::fail_on_conflict).await
    }

    async fn write(
        &self,
        account: &BareJid,
        (before, after): (&Contact, &Contact),
        stated: ContactParts,
        notes: Vec<DurableChange>,
        prepare: fn(DurableChange) -> DurableChange,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let from = self.change_counters(account)?;
        let parts = stated.with_differences(before, after);
        let to = (from.0 + u64::from(parts.item), from.1 + u64::from(parts.subscription));
        let rows = Vec::from_iter(parts.rows(account, after).into_iter().map(prepare));
        let mut result = self.durable.change([&rows[..], &notes].concat()).await;
        if !notes.is_empty() && matches!(result, Err(ChangeError::OverBudget)) {
            // the marks of later requests would keep these from following a repetition of this one
            let has_marks = self.durable.loaded(account.as_str())?.get(&HANDLED, &()) != Ok(None);
            let removal = has_marks.then(|| HANDLED.remove(account.as_str(), &()).incidental());
            result = self.durable.change(Vec::from_iter(rows.into_iter().chain(removal))).await;
        }
        if matches!(result, Err(ChangeError::Store(_))) {
            self.unanswered.add(
                &self.durable,
                size_of::<Contact>(),
                (account.clone(), before.clone()),
            );
        }
        let confirmation = result?;
        self.summaries.change(account.as_str(), (from.0 + from.1, to.0 + to.1), |summaries| {
            summaries.iter().map(|summary| summary.without(before).with(after)).collect()
        });
        if from.1 != to.1 {
            let change = |rows: &[Contact]| replace_contact(rows, after);
            self.presence_contacts.change(account.as_str(), (from.1, to.1), change);
        }
        Ok(confirmation)
    }

    /// Returns the row changes that turn the contact `before` into `after`, without applying them.
    /// The caller can then apply them together with other changes.
    pub fn rows(account: &BareJid, before: &Contact, after: &Contact) -> Vec<DurableChange> {
        ContactParts::NONE.with_differences(before, after).rows(account, after)
    }
}

/// A choice among the two rows of a contact.
#[derive(Debug, Clone, Copy)]
pub struct ContactParts {
    /// The name and the groups.
    pub item: bool,
    /// The subscriptions in both directions.
    pub subscription: bool,
}

impl ContactParts {
    /// Neither row.
    pub const NONE: Self = Self { item: false, subscription: false };

    fn with_differences(self, before: &Contact, after: &Contact) -> Self {
        Self {
            item: self.item || before.item != after.item,
            subscription: self.subscription || before.subscription != after.subscription,
        }
    }

    fn rows(self, account: &BareJid, after: &Contact) -> Vec<DurableChange> {
        let (account, jid) = (account.as_str(), &after.jid);
        let mut changes = Vec::new();
        if self.item {
            changes.push(match &after.item {
                Some(item) => ROSTER.put(account, jid, item),
                None => ROSTER.remove(account, jid),
            });
        }
        if self.subscription {
            changes.push(match after.subscription == ContactSubscription::default() {
                false => SUBSCRIPTIONS.put(account, jid, &after.subscription),
                true => SUBSCRIPTIONS.remove(account, jid),
            });
        }
        changes
    }
}

/// Returns a copy of `rows` that is up to date for the contact `changed`. `rows` are the cached
/// contacts of [`ContactStore::try_presence_contacts`], ordered by address.
///
/// The old entry with the address of `changed` is removed. `changed` is inserted only if it has a
/// subscription, a pending request or a pre-approval.
fn replace_contact(rows: &[Contact], changed: &Contact) -> Vec<Contact> {
    let index = rows.partition_point(|contact| contact.jid.as_str() < changed.jid.as_str());
    let (before, rest) = rows.split_at(index);
    let rest = rest.iter().filter(|contact| contact.jid != changed.jid).cloned();
    let has_subscription = changed.subscription != ContactSubscription::default();
    let changed = has_subscription.then(|| Contact { item: None, ..changed.clone() });
    before.iter().cloned().chain(changed).chain(rest).collect()
}

/// Looks for a contact in `contacts`, which are ordered by address.
fn find<'a>(contacts: &'a [Contact], jid: &BareJid) -> Option<&'a Contact> {
    contacts.get(contacts.binary_search_by(|contact| contact.jid.cmp(jid)).ok()?)
}

fn entry(all: &mut BTreeMap<BareJid, Contact>, jid: BareJid) -> &mut Contact {
    all.entry(jid).or_insert_with_key(|jid| Contact::stranger(jid.clone()))
}
