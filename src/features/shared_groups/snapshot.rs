//! Computes which accounts see each other because of shared groups. An account "sees" another
//! account if it has that account in its roster and receives its presence. Each group defines which
//! groups its members see, so the relation need not be mutual. A "snapshot" is the result for one
//! state of the groups, and a "view" is a snapshot from the perspective of one account.
//!
//! Accounts that are in the same groups form a class. Whether one account sees another depends only
//! on their classes, so the size of a snapshot depends on the number of members and not on the
//! number of pairs. The roster items that all accounts of a class have in common are computed once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use jabiru_accounts::contact::{Contact, ContactSubscription, RosterItem};
use jabiru_accounts::guests::is_guest;
use jabiru_accounts::roster_summary;
use jabiru_accounts::shared_contacts::{SharedContactView, WriteRosterItem};
use jabiru_accounts::subscription::SubscriptionState;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_host::hash::{HashMap, HashSet};
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;

use crate::shared_groups::definition::GroupDefinitions;

/// Maximum total size of the cached roster items, in bytes. If it is exceeded, the cache is
/// cleared. This is an unmeasured default, chosen to be enough for fifty classes that see 10,000
/// contacts each.
const CACHED_ITEMS_BYTES_MAX: usize = 64 << 20;

/// A map from a domain to all its accounts. Contains only the domains that some group includes as a
/// whole.
pub(super) type DomainAccounts = BTreeMap<Box<str>, Arc<[BareJid]>>;

/// All shared groups, and who sees whom because of them. A snapshot never changes: a new one is
/// computed when the groups have changed.
#[derive(Debug, Default)]
pub struct GroupSnapshot {
    /// Increases with each change of the groups.
    number: u64,
    groups: Vec<IndexedGroup>,
    classes: Vec<Class>,
    positions: HashMap<BareJid, ClassPosition>,
    /// For each domain that a group includes as a whole, the class of the domain's accounts. The
    /// value is an index into `classes`. An account may be in another class if a group also names
    /// the account individually.
    domains: BTreeMap<Box<str>, usize>,
    item_cache: Mutex<RosterItemCache>,
}

/// A group. Classes and other groups refer to it by its index in `GroupSnapshot::groups`.
#[derive(Debug, PartialEq, Eq)]
struct IndexedGroup {
    name: Box<str>,
    label: Box<str>,
    sees: Vec<usize>,
}

/// Accounts that are in the same groups.
#[derive(Debug)]
struct Class {
    groups: Vec<usize>,
    /// Indexes of the groups whose members the accounts of this class see.
    sees: Vec<usize>,
    /// The accounts of this class, ordered by address.
    members: Vec<ClassMember>,
    /// The basis for the roster versions of this class's accounts, computed on first use. It is the
    /// sum of the hashes of all roster items that the class gets from shared groups.
    ///
    /// If the accounts of this class see each other, the sum includes an item for each of them. An
    /// account is not its own contact, so [`GroupView::version`] subtracts the hash of the
    /// account's own item.
    sum: OnceLock<u64>,
}

#[derive(Debug, PartialEq, Eq)]
struct ClassMember {
    jid: BareJid,
    name: Box<str>,
}

/// The position of an account in a snapshot: the index of its class, and its index among the
/// members of that class.
#[derive(Debug, Clone, Copy)]
struct ClassPosition {
    class: usize,
    index: usize,
}

/// The relation between one account and the members of one class: whether the account sees those
/// members, and whether they see the account.
struct ClassRelation {
    /// The labels of the shared groups through which the account sees the class's members. The
    /// account's roster lists those members under these labels. Empty if the account does not see
    /// the members.
    groups: BTreeSet<String>,
    /// Whether the members of the class see the account.
    is_subscriber: bool,
}

/// For each class, the cached roster items that the accounts of the class have in common.
#[derive(Debug, Default)]
struct RosterItemCache {
    by_class: HashMap<usize, Arc<ClassRosterItems>>,
    bytes: usize,
}

/// The roster items that the accounts of one class have in common. Each item describes a contact.
/// The items are sorted by the class of the contact.
#[derive(Debug, Default)]
struct ClassRosterItems {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the XML of each roster item ends.
    ends: Vec<usize>,
    /// The index of the first roster item for each class of contacts. For example, the entry
    /// `3 => 10` means that items 10, 11 and so on describe the members of class 3, in order.
    first: HashMap<usize, usize>,
}

/// The shared groups as one account sees them.
#[derive(Debug, Clone)]
pub struct GroupView {
    snapshot: Arc<GroupSnapshot>,
    class: usize,
    account: BareJid,
}

/// The changes from one snapshot to another.
#[derive(Debug)]
pub struct GroupSnapshotDiff {
    old: Arc<GroupSnapshot>,
    new: Arc<GroupSnapshot>,
    /// Maps each class index in the old snapshot to the index of the class with the same groups in
    /// the new snapshot. An entry is `None` if the new snapshot has no such class.
    matching_classes: Vec<Option<usize>>,
    /// Accounts whose groups or names have changed.
    changed_accounts: HashSet<BareJid>,
    /// Whether any group has changed its label, or the list of groups that its members see.
    is_redefined: bool,
}

/// A contact of an account before and after a change of the shared groups. A side is `None` if the
/// groups did not provide the contact at that time.
pub type ContactChange = (Option<Contact>, Option<Contact>);

/// Whether two sorted lists have an element in common.
fn intersect(left: &[usize], right: &[usize]) -> bool {
    left.iter().any(|index| right.binary_search(index).is_ok())
}

impl GroupSnapshot {
    /// Builds a snapshot from the `definitions` of the groups. If a definition names an account
    /// individually, the account is included only if `exists` returns `true`.
    pub(super) fn new(
        definitions: &GroupDefinitions,
        domain_accounts: &DomainAccounts,
        exists: impl Fn(&BareJid) -> bool,
    ) -> Self {
        let names: Vec<&str> = definitions.keys().map(String::as_str).collect();
        let mut snapshot = Self::default();
        let mut members: BTreeMap<BareJid, (Vec<usize>, &str)> = BTreeMap::new();
        let mut domains: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, (name, definition)) in definitions.iter().enumerate() {
            let sees = match &definition.sees {
                None => vec![index],
                Some(others) => others
                    .iter()
                    .filter_map(|group| names.binary_search(&group.as_str()).ok())
                    .collect(),
            };
            let label = if definition.label.is_empty() { name } else { &definition.label };
            let (name, label) = (name.as_str().into(), label.as_str().into());
            snapshot.groups.push(IndexedGroup { name, label, sees });
            let mut add_member = |jid: &BareJid, name| {
                let member = members.entry(jid.clone()).or_default();
                if member.0.last() != Some(&index) {
                    member.0.push(index);
                }
                if member.1.is_empty() {
                    member.1 = name;
                }
            };
            for (jid, name) in definition.accounts.iter().filter(|(jid, _)| exists(jid)) {
                add_member(jid, name);
            }
            for domain in &definition.domains {
                domains.entry(domain.as_str()).or_default().push(index);
                let accounts = domain_accounts.get(domain.as_str());
                accounts
                    .iter()
                    .flat_map(|accounts| accounts.iter())
                    .for_each(|jid| add_member(jid, ""));
            }
        }
        let mut classes_by_groups = HashMap::default();
        for (jid, (groups, name)) in members {
            let class = snapshot.class(&mut classes_by_groups, groups);
            let Some(members) = snapshot.classes.get_mut(class).map(|class| &mut class.members)
            else {
                continue;
            };
            snapshot.positions.insert(jid.clone(), ClassPosition { class, index: members.len() });
            members.push(ClassMember { jid, name: name.into() });
        }
        for (domain, groups) in domains {
            let class = snapshot.class(&mut classes_by_groups, groups);
            snapshot.domains.insert(domain.into(), class);
        }
        snapshot
    }

    /// Returns the index of the class for accounts that are in exactly these groups. Creates the
    /// class if needed.
    fn class(
        &mut self,
        classes_by_groups: &mut HashMap<Vec<usize>, usize>,
        groups: Vec<usize>,
    ) -> usize {
        *classes_by_groups.entry(groups).or_insert_with_key(|groups| {
            let sees = groups.iter().filter_map(|index| self.groups.get(*index));
            let sees: BTreeSet<usize> = sees.flat_map(|group| group.sees.iter().copied()).collect();
            self.classes.push(Class {
                groups: groups.clone(),
                sees: sees.into_iter().collect(),
                members: Vec::new(),
                sum: OnceLock::new(),
            });
            self.classes.len() - 1
        })
    }

    /// Sets the sequence number of this snapshot, which is 0 until then. A new snapshot gets a
    /// number only if it differs from the previous snapshot.
    pub(super) fn with_number(self, number: u64) -> Self {
        Self { number, ..self }
    }

    /// The number of this snapshot, which increases with each change of the groups.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether there are no groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Whether two snapshots have the same groups and the same members. The names that rosters show
    /// for groups and for members must match too.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        let classes = |snapshot: &Self| snapshot.classes.len();
        let mut pairs = self.classes.iter().zip(&other.classes);
        self.groups == other.groups
            && self.domains == other.domains
            && classes(self) == classes(other)
            && pairs.all(|(class, other)| {
                class.groups == other.groups && class.members == other.members
            })
    }

    /// A hash of who sees whom. Unlike [`Self::number`], it is the same on all nodes that have the
    /// same groups.
    pub(super) fn fingerprint(&self) -> u64 {
        let groups: Vec<_> = self.groups.iter().map(|group| (&group.name, &group.sees)).collect();
        let classes = self.classes.iter().map(|class| {
            let members: Vec<&BareJid> = class.members.iter().map(|member| &member.jid).collect();
            (&class.groups, members)
        });
        stable_hash(&postcard::to_vec(&(groups, Vec::from_iter(classes))).unwrap_or_default())
    }

    /// The groups as an account sees them. `None` if the account is in no group.
    pub fn view(self: &Arc<Self>, account: &BareJid) -> Option<GroupView> {
        let class = self.class_of(account)?;
        Some(GroupView { snapshot: Arc::clone(self), class, account: account.clone() })
    }

    /// Returns the index of an account's class, or `None` if the account is in no group. An account
    /// that was created after the snapshot is treated as a member of only those groups that include
    /// its whole domain.
    fn class_of(&self, account: &BareJid) -> Option<usize> {
        let position = self.positions.get(account).map(|position| position.class);
        let of_domain =
            || self.domains.get(account.domain()).filter(|_| !is_guest(account.as_str()));
        position.or_else(|| of_domain().copied())
    }

    fn member(&self, position: ClassPosition) -> Option<&ClassMember> {
        self.classes.get(position.class)?.members.get(position.index)
    }

    fn names(&self, groups: &[usize]) -> Vec<&str> {
        groups.iter().filter_map(|index| Some(&*self.groups.get(*index)?.name)).collect()
    }
}

impl ClassRelation {
    fn contact(&self, member: &ClassMember) -> Contact {
        let is_seen = !self.groups.is_empty();
        let item = || RosterItem { name: member.name.to_string(), groups: self.groups.clone() };
        let state = SubscriptionState::of(is_seen, self.is_subscriber);
        Contact {
            jid: member.jid.clone(),
            item: is_seen.then(item),
            subscription: ContactSubscription { state, ..ContactSubscription::default() },
        }
    }
}

impl SharedContactView for GroupView {
    fn contact(&self, jid: &BareJid) -> Option<Contact> {
        let position = self.snapshot.positions.get(jid).filter(|_| *jid != self.account)?;
        let relation = self.relation(self.snapshot.classes.get(position.class)?)?;
        Some(relation.contact(self.snapshot.member(*position)?))
    }

    fn contacts(&self) -> Box<dyn Iterator<Item = Contact> + '_> {
        let relations =
            self.snapshot.classes.iter().filter_map(|class| Some((class, self.relation(class)?)));
        let contacts = relations.flat_map(|(class, relation)| {
            class.members.iter().map(move |member| relation.contact(member))
        });
        Box::new(contacts.filter(|contact| contact.jid != self.account))
    }

    fn is_seen_by(&self, jid: &BareJid) -> bool {
        let class = self
            .snapshot
            .positions
            .get(jid)
            .and_then(|position| self.snapshot.classes.get(position.class));
        class.is_some_and(|class| self.is_watched_by(class))
    }

    fn watchers(&self) -> Box<dyn Iterator<Item = &BareJid> + '_> {
        Box::new(self.members(|class| self.is_watched_by(class)))
    }

    fn watched(&self) -> Box<dyn Iterator<Item = &BareJid> + '_> {
        Box::new(self.members(|class| {
            self.own_class().is_some_and(|own| intersect(&own.sees, &class.groups))
        }))
    }

    fn version(&self, own: &[Contact]) -> String {
        let sum_of = |class: &Class| {
            let Some(relation) = self.relation(class) else { return 0 };
            let hash = |member: &ClassMember| roster_summary::hash(&relation.contact(member));
            class.members.iter().map(hash).fold(0, u64::wrapping_add)
        };
        let sum_of_all = || self.snapshot.classes.iter().map(sum_of).fold(0, u64::wrapping_add);
        let mut sum = self.own_class().map_or(0, |own| *own.sum.get_or_init(sum_of_all));
        // an account is not its own contact
        let position = self.snapshot.positions.get(&self.account);
        let own_entry = position.and_then(|position| {
            let relation = self.relation(self.snapshot.classes.get(position.class)?)?;
            Some(relation.contact(self.snapshot.member(*position)?))
        });
        sum = sum.wrapping_sub(own_entry.as_ref().map_or(0, roster_summary::hash));
        for contact in own {
            match self.contact(&contact.jid) {
                None => sum = sum.wrapping_add(roster_summary::hash(contact)),
                Some(shared) => {
                    sum = sum.wrapping_sub(roster_summary::hash(&shared));
                    sum = sum
                        .wrapping_add(roster_summary::hash(&contact.clone().merged_with(shared)));
                }
            }
        }
        roster_summary::version(sum)
    }

    fn items(&self, own: &[Contact], write: WriteRosterItem) -> Vec<u8> {
        let class_items = self.class_items(write);
        let mut out = Vec::with_capacity(class_items.bytes.len() + 256 * own.len());
        // leave out the items of the account itself and of its own contacts. The latter are written
        // again, merged with the account's own names and groups.
        let mut left_out = BTreeSet::new();
        left_out.extend(class_items.item(&self.snapshot, &self.account));
        for contact in own {
            left_out.extend(class_items.item(&self.snapshot, &contact.jid));
            match self.contact(&contact.jid) {
                None => write(contact, &mut out),
                Some(shared) => write(&contact.clone().merged_with(shared), &mut out),
            }
        }
        let mut from = 0;
        for (begin, end) in left_out {
            out.extend_from_slice(class_items.bytes.get(from..begin).unwrap_or_default());
            from = end;
        }
        out.extend_from_slice(class_items.bytes.get(from..).unwrap_or_default());
        out
    }
}

impl GroupView {
    fn members(&self, is_selected: impl Fn(&Class) -> bool) -> impl Iterator<Item = &BareJid> {
        let classes = self.snapshot.classes.iter().filter(move |class| is_selected(class));
        let jids = classes.flat_map(|class| class.members.iter().map(|member| &member.jid));
        jids.filter(|jid| **jid != self.account)
    }

    fn own_class(&self) -> Option<&Class> {
        self.snapshot.classes.get(self.class)
    }

    fn is_watched_by(&self, class: &Class) -> bool {
        self.own_class().is_some_and(|own| intersect(&class.sees, &own.groups))
    }

    /// Returns the relation between this view's account and the members of `class`. Returns `None`
    /// if neither side sees the other.
    fn relation(&self, class: &Class) -> Option<ClassRelation> {
        let seen_groups = class.groups.iter().filter(|index| {
            self.own_class().is_some_and(|own| own.sees.binary_search(index).is_ok())
        });
        let label = |index: &usize| Some(self.snapshot.groups.get(*index)?.label.to_string());
        let groups: BTreeSet<String> = seen_groups.filter_map(label).collect();
        let is_subscriber = self.is_watched_by(class);
        (is_subscriber || !groups.is_empty()).then_some(ClassRelation { groups, is_subscriber })
    }

    fn class_items(&self, write: WriteRosterItem) -> Arc<ClassRosterItems> {
        let lock_cache = || self.snapshot.item_cache.lock();
        if let Some(items) = lock_cache().by_class.get(&self.class) {
            return Arc::clone(items);
        }
        let mut items = ClassRosterItems::default();
        for (index, class) in self.snapshot.classes.iter().enumerate() {
            let Some(relation) =
                self.relation(class).filter(|relation| !relation.groups.is_empty())
            else {
                continue;
            };
            items.first.insert(index, items.ends.len());
            for member in &class.members {
                write(&relation.contact(member), &mut items.bytes);
                items.ends.push(items.bytes.len());
            }
        }
        let items = Arc::new(items);
        let mut cache = lock_cache();
        cache.bytes += items.bytes.len();
        if cache.bytes > CACHED_ITEMS_BYTES_MAX {
            *cache = RosterItemCache { bytes: items.bytes.len(), ..RosterItemCache::default() };
        }
        cache.by_class.insert(self.class, Arc::clone(&items));
        items
    }
}

impl ClassRosterItems {
    /// The start and end offsets, in `self.bytes`, of the roster item for `jid`. `None` if there is
    /// no item for `jid`.
    fn item(&self, snapshot: &GroupSnapshot, jid: &BareJid) -> Option<(usize, usize)> {
        let position = snapshot.positions.get(jid)?;
        let index = self.first.get(&position.class)? + position.index;
        let begin = index.checked_sub(1).map_or(Some(0), |before| self.ends.get(before).copied());
        Some((begin?, *self.ends.get(index)?))
    }
}

/// Maps each class index in `old` to the index of the class with the same groups in `new`. An entry
/// is `None` if `new` has no such class.
fn same_classes(old: &GroupSnapshot, new: &GroupSnapshot) -> Vec<Option<usize>> {
    let classes = new.classes.iter().enumerate();
    let new_classes: HashMap<Vec<&str>, usize> =
        classes.map(|(index, class)| (new.names(&class.groups), index)).collect();
    old.classes.iter().map(|class| new_classes.get(&old.names(&class.groups)).copied()).collect()
}

impl GroupSnapshotDiff {
    /// The changes from `old` to `new`.
    pub fn between(old: Arc<GroupSnapshot>, new: Arc<GroupSnapshot>) -> Self {
        let matching_classes = same_classes(&old, &new);
        let mut changed_accounts = HashSet::default();
        for (jid, position) in &old.positions {
            let new_position = new.positions.get(jid);
            let is_unchanged = new_position.is_some_and(|new_position| {
                let name = |snapshot: &GroupSnapshot, position| {
                    snapshot.member(position).map(|member| member.name.clone())
                };
                matching_classes.get(position.class).copied().flatten() == Some(new_position.class)
                    && name(&old, *position) == name(&new, *new_position)
            });
            if !is_unchanged {
                changed_accounts.insert(jid.clone());
            }
        }
        changed_accounts
            .extend(new.positions.keys().filter(|jid| !old.positions.contains_key(*jid)).cloned());
        let rules = |snapshot: &GroupSnapshot, group: &IndexedGroup| {
            let sees = snapshot.names(&group.sees).into_iter().map(str::to_owned).collect();
            (group.label.clone(), sees)
        };
        let rules_by_name =
            |snapshot: &GroupSnapshot| -> BTreeMap<Box<str>, (Box<str>, BTreeSet<String>)> {
                snapshot
                    .groups
                    .iter()
                    .map(|group| (group.name.clone(), rules(snapshot, group)))
                    .collect_map()
            };
        let old_rules = rules_by_name(&old);
        let is_redefined = rules_by_name(&new)
            .iter()
            .any(|(name, new_rules)| old_rules.get(name).is_some_and(|rules| rules != new_rules));
        Self { old, new, matching_classes, changed_accounts, is_redefined }
    }

    /// The contacts of an account that differ between the two snapshots.
    pub fn contact_changes(&self, account: &BareJid) -> Vec<(BareJid, ContactChange)> {
        let (old, new) = (self.old.view(account), self.new.view(account));
        if old.is_none() && new.is_none() {
            return Vec::new();
        }
        let matching_class =
            old.as_ref().and_then(|old| self.matching_classes.get(old.class).copied().flatten());
        let is_moved = matching_class != new.as_ref().map(|new| new.class);
        let affected: BTreeSet<&BareJid> = match self.is_redefined || is_moved {
            true => {
                let views = old.iter().chain(&new);
                views.flat_map(|view| view.watchers().chain(view.watched())).collect()
            }
            false => self.changed_accounts.iter().collect(),
        };
        let contact = |view: &Option<GroupView>, jid: &BareJid| {
            view.as_ref().and_then(|view| view.contact(jid))
        };
        let change = |jid: &BareJid| {
            let (before, after) = (contact(&old, jid), contact(&new, jid));
            (before != after).then(|| (jid.clone(), (before, after)))
        };
        affected.into_iter().filter_map(change).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared_groups::definition::GroupDefinition;

    fn jid(text: &str) -> BareJid {
        BareJid::parse(text).expect("an address")
    }

    /// A snapshot of `groups`. Each is written as `NAME: MEMBER, …` or, if its members see other
    /// groups, as `NAME > SEEN, …: MEMBER, …`. The domain `im` has the accounts a, b and c.
    fn snapshot(groups: &[&str]) -> Arc<GroupSnapshot> {
        let mut definitions = GroupDefinitions::new();
        for group in groups {
            let (head, members) = group.split_once(": ").expect("a name and members");
            let (name, sees) = match head.split_once(" > ") {
                Some((name, seen)) => (name, Some(seen.split(", ").map(str::to_owned).collect())),
                None => (head, None),
            };
            let mut definition = GroupDefinition { sees, ..GroupDefinition::default() };
            members
                .split(", ")
                .for_each(|member| definition.add(member.parse().expect("a member")));
            definitions.insert(name.to_owned(), definition);
        }
        let accounts = ["a@im", "b@im", "c@im"].map(jid);
        let accounts = DomainAccounts::from([("im".into(), Arc::from(accounts))]);
        Arc::new(GroupSnapshot::new(&definitions, &accounts, |jid| jid.local() != Some("gone")))
    }

    fn write(contact: &Contact, out: &mut Vec<u8>) {
        let Some(item) = &contact.item else { return };
        let groups: Vec<&str> = item.groups.iter().map(String::as_str).collect();
        let word = contact.subscription.state.word();
        let line = format!("{} {} {} {word}\n", contact.jid, item.name, groups.join("+"));
        out.extend_from_slice(line.as_bytes());
    }

    /// The roster of an account, sorted.
    fn roster(snapshot: &Arc<GroupSnapshot>, account: &str, own: &[Contact]) -> String {
        let Some(view) = snapshot.view(&jid(account)) else { return "-".into() };
        let items = String::from_utf8(view.items(own, write)).expect("text");
        let mut lines: Vec<&str> = items.lines().collect();
        lines.sort_unstable();
        lines.join(", ")
    }

    #[test]
    fn members_of_a_shared_group_see_each_other() {
        let snapshot = snapshot(&["Staff: R <r@x>, j@x, gone@x", "Bots: j@x, bot@x"]);
        assert_eq!(roster(&snapshot, "r@x", &[]), "j@x  Staff both");
        assert_eq!(roster(&snapshot, "j@x", &[]), "bot@x  Bots both, r@x R Staff both");
        assert_eq!(roster(&snapshot, "other@x", &[]), "-");
        assert!(snapshot.view(&jid("gone@x")).is_none());
    }

    #[test]
    fn shared_groups_can_be_visible_one_way() {
        let snapshot = snapshot(&["Desk > Staff: d@x", "Staff: r@x, j@x"]);
        assert_eq!(roster(&snapshot, "d@x", &[]), "j@x  Staff to, r@x  Staff to");
        assert_eq!(roster(&snapshot, "r@x", &[]), "j@x  Staff both");
        let view = snapshot.view(&jid("r@x")).expect("a member");
        let desk = view.contact(&jid("d@x")).expect("the desk sees the staff");
        assert_eq!((desk.item, desk.subscription.state), (None, SubscriptionState::From));
        assert!(view.is_seen_by(&jid("d@x")));
        assert!(!snapshot.view(&jid("d@x")).expect("a member").is_seen_by(&jid("r@x")));
        let watchers: Vec<&str> = view.watchers().map(BareJid::as_str).collect();
        assert_eq!(watchers, ["d@x", "j@x"]);
    }

    #[test]
    fn shared_group_contains_all_accounts_of_a_domain() {
        let snapshot = snapshot(&["All: im", "Staff: a@im"]);
        assert_eq!(roster(&snapshot, "a@im", &[]), "b@im  All both, c@im  All both");
        let all = "a@im  All both, b@im  All both, c@im  All both";
        assert_eq!(roster(&snapshot, "new@im", &[]), all);
    }

    #[test]
    fn own_contacts_are_merged_with_shared_ones() {
        let snapshot = snapshot(&["Staff: R <r@x>, J <j@x>, k@x"]);
        let contact = |address: &str, name: &str, groups: &[&str], state| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            let subscription = ContactSubscription { state, ..ContactSubscription::default() };
            Contact {
                jid: jid(address),
                item: Some(RosterItem { name: name.into(), groups }),
                subscription,
            }
        };
        let own = [
            contact("friend@y", "F", &["Friends"], SubscriptionState::To),
            contact("j@x", "", &["Friends"], SubscriptionState::NonePendingOut),
            contact("k@x", "Kay", &[], SubscriptionState::None),
        ];
        assert_eq!(
            roster(&snapshot, "r@x", &own),
            "friend@y F Friends to, j@x J Friends+Staff both, k@x Kay Staff both"
        );
        let view = snapshot.view(&jid("r@x")).expect("a member");
        let merged: Vec<Contact> = ["friend@y", "j@x", "k@x"]
            .iter()
            .zip(&own)
            .map(|(address, own)| match view.contact(&jid(address)) {
                Some(shared) => own.clone().merged_with(shared),
                None => own.clone(),
            })
            .collect();
        let version = roster_summary::RosterSummary::of(&merged).version();
        assert_eq!(view.version(&own), version, "the version of the merged roster");
    }

    #[test]
    fn group_changes_affect_the_rosters_of_members() {
        let check = |old: &[&str], new: &[&str], account: &str, expected: &str| {
            let diff = GroupSnapshotDiff::between(snapshot(old), snapshot(new));
            let changes = diff.contact_changes(&jid(account));
            let word = |contact: &Option<Contact>| {
                contact.as_ref().map_or("-", |contact| contact.subscription.state.word())
            };
            let changes = changes
                .iter()
                .map(|(jid, (old, new))| format!("{jid}: {} {}", word(old), word(new)));
            let changes: Vec<String> = changes.collect();
            assert_eq!(changes.join(", "), expected, "{account}: {old:?}, {new:?}");
        };
        let staff = ["Staff: r@x, j@x"];
        check(&staff, &staff, "r@x", "");
        check(&[], &staff, "r@x", "j@x: - both");
        check(&staff, &["Staff: r@x, j@x, k@x"], "r@x", "k@x: - both");
        check(&staff, &["Staff: r@x, j@x, k@x"], "k@x", "j@x: - both, r@x: - both");
        check(&staff, &["Staff: r@x, j@x, k@x"], "other@x", "");
        check(&staff, &["Staff: r@x"], "r@x", "j@x: both -");
        check(&staff, &["Staff: r@x, J <j@x>"], "r@x", "j@x: both both");
        check(&staff, &["Staff > Bots: r@x, j@x"], "r@x", "j@x: both -");
        check(&["All: im"], &["All: im", "Staff: b@im"], "a@im", "");
        check(&[], &["All: im"], "new@im", "a@im: - both, b@im: - both, c@im: - both");
    }
}
