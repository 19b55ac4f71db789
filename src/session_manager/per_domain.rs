//! Sets of domains, and settings that differ by domain. A reload of the configuration changes them
//! while the server runs.
//!
//! They are read for every stanza, so a read takes no lock and writes to no shared memory. To allow that,
//! names and values are only ever added: a reload marks which of them are current, and the others stay in
//! memory until the process ends.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::BuildHasher;
use std::iter::successors;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use jabiru_host::hash::DefaultHashBuilder;
use parking_lot::Mutex;

/// Number of buckets of a [`NameIndex`]. With 10,000 names, a lookup compares about ten.
const BUCKETS: usize = 1_024;

/// A new value is compared with this many of the most recently added values, so that domains with equal
/// settings share one stored value. Unmeasured default.
const SHARED_VALUES_MAX: u32 = 16;

/// The number that a `NameIndex` returns for a name that is unknown, or that a reload has removed.
const ABSENT: u32 = 0;

/// A set of domains. Clones share their content, so all of them see the changes of a reload.
#[derive(Clone, Default)]
pub struct DomainSet(Arc<SetContent>);

#[derive(Default)]
struct SetContent {
    names: NameIndex,
    len: AtomicUsize,
    writer: Mutex<()>,
}

/// A setting with a general value, which single domains can override. Clones share their content, so all of
/// them see the changes of a reload.
pub struct PerDomain<T>(Arc<TableContent<T>>);

struct TableContent<T> {
    numbers: ValueNumbers,
    values: ValueList<T>,
}

/// Says which entry of a [`ValueList`] applies to which domain.
struct ValueNumbers {
    /// For each domain, the position of its value in the `ValueList`.
    names: NameIndex,
    general: AtomicU32,
    has_overrides: AtomicBool,
    /// The positions in the `ValueList` that are in use. A writer holds this lock during its whole update.
    current: Mutex<BTreeSet<u32>>,
}

/// A hash table from names to numbers, to which names are only added.
#[derive(Default)]
struct NameIndex {
    buckets: OnceLock<Box<[NameLink]>>,
    hasher: DefaultHashBuilder,
}

type NameLink = OnceLock<Box<NameEntry>>;

struct NameEntry {
    name: Box<str>,
    number: AtomicU32,
    next: NameLink,
}

/// An append-only list whose values are numbered from 1 and never move in memory. `parts[n]` has the `2^n`
/// values whose numbers start at `2^n`.
struct ValueList<T> {
    parts: [OnceLock<Box<[OnceLock<T>]>>; u32::BITS as usize],
    last: AtomicU32,
}

impl NameEntry {
    fn number(&self) -> u32 {
        self.number.load(Ordering::Acquire)
    }
}

fn chain(link: &NameLink) -> impl Iterator<Item = &NameEntry> {
    successors(link.get(), |entry| entry.next.get()).map(|entry| &**entry)
}

impl NameIndex {
    fn bucket_of(&self, name: &str) -> usize {
        self.hasher.hash_one(name) as usize % BUCKETS
    }

    fn get(&self, name: &str) -> u32 {
        let Some(buckets) = self.buckets.get() else { return ABSENT };
        let entry = chain(&buckets[self.bucket_of(name)]).find(|entry| *entry.name == *name);
        entry.map_or(ABSENT, NameEntry::number)
    }

    fn put(&self, name: &str, number: u32) {
        let buckets = self.buckets.get_or_init(|| (0..BUCKETS).map(|_| NameLink::new()).collect());
        let mut link = &buckets[self.bucket_of(name)];
        loop {
            let entry = link.get_or_init(|| {
                let (name, number) = (name.into(), AtomicU32::new(ABSENT));
                Box::new(NameEntry { name, number, next: NameLink::new() })
            });
            if *entry.name == *name {
                return entry.number.store(number, Ordering::Release);
            }
            link = &entry.next;
        }
    }

    fn current(&self) -> impl Iterator<Item = &NameEntry> {
        let buckets = self.buckets.get().into_iter().flat_map(|buckets| buckets.iter());
        buckets.flat_map(chain).filter(|entry| entry.number() != ABSENT)
    }

    fn retain(&self, names: &BTreeSet<&str>) {
        for entry in self.current().filter(|entry| !names.contains(&*entry.name)) {
            entry.number.store(ABSENT, Ordering::Release);
        }
    }
}

impl<T> ValueList<T> {
    fn slot(&self, number: u32) -> &OnceLock<T> {
        let part = number.ilog2();
        let slots = self.parts[part as usize]
            .get_or_init(|| (0..1_u32 << part).map(|_| OnceLock::new()).collect());
        &slots[(number - (1 << part)) as usize]
    }

    fn get(&self, number: u32) -> &T {
        self.slot(number).get().expect("a value is stored before its number is published")
    }

    fn push(&self, value: T) -> u32 {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.slot(number).get_or_init(|| value);
        number
    }

    /// Returns the position of a stored value that equals `value`, and adds `value` if none is found. Only
    /// the values at the positions in `likely` and the most recently added values are compared.
    fn number_of(&self, value: T, likely: [u32; 2]) -> u32
    where
        T: PartialEq,
    {
        let last = self.last.load(Ordering::Relaxed);
        let newest = (last.saturating_sub(SHARED_VALUES_MAX)..=last).rev();
        let mut known = likely.into_iter().chain(newest).filter(|number| *number != ABSENT);
        known.find(|number| *self.get(*number) == value).unwrap_or_else(|| self.push(value))
    }
}

impl DomainSet {
    /// Whether the set has this domain, which must be normalised.
    pub fn contains(&self, domain: &str) -> bool {
        self.0.names.get(domain) != ABSENT
    }

    /// The domains in alphabetical order. They are sorted at each call.
    #[expect(clippy::borrowed_box, reason = "callers treat it as a set of `Box<str>`")]
    pub fn iter(&self) -> std::vec::IntoIter<&Box<str>> {
        let mut names = Vec::from_iter(self.0.names.current().map(|entry| &entry.name));
        names.sort_unstable();
        names.into_iter()
    }

    /// The first domain in alphabetical order.
    pub fn first(&self) -> Option<&str> {
        self.0.names.current().map(|entry| &*entry.name).min()
    }

    /// The number of domains.
    pub fn len(&self) -> usize {
        self.0.len.load(Ordering::Relaxed)
    }

    /// Whether there is no domain.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces the domains. A domain that is in both the old and the new set is never missing for a reader.
    pub fn replace<'a>(&self, domains: impl IntoIterator<Item = &'a str>) {
        let _writer = self.0.writer.lock();
        let domains = BTreeSet::from_iter(domains);
        domains.iter().for_each(|domain| self.0.names.put(domain, 1));
        self.0.names.retain(&domains);
        self.0.len.store(domains.len(), Ordering::Relaxed);
    }
}

impl<'a> IntoIterator for &'a DomainSet {
    type Item = &'a Box<str>;
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a> FromIterator<&'a str> for DomainSet {
    fn from_iter<I: IntoIterator<Item = &'a str>>(domains: I) -> Self {
        let set = Self::default();
        set.replace(domains);
        set
    }
}

impl fmt::Debug for DomainSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self).finish()
    }
}

impl<T> PerDomain<T> {
    /// Creates a table in which all domains have the value `general`.
    pub fn new(general: T) -> Self {
        let values =
            ValueList { parts: [const { OnceLock::new() }; _], last: AtomicU32::new(ABSENT) };
        Self(Arc::new(TableContent { numbers: ValueNumbers::new(values.push(general)), values }))
    }

    /// The value for a domain of this server. A name that the table does not have, such as
    /// `upload.example.org`, gets the value of its closest parent, or else the general one.
    pub fn get(&self, domain: &str) -> &T {
        if !self.has_overrides() {
            return self.general();
        }
        let names = successors(Some(domain), |name| Some(name.split_once('.')?.1));
        match names.map(|name| self.0.numbers.names.get(name)).find(|number| *number != ABSENT) {
            Some(number) => self.0.values.get(number),
            None => self.general(),
        }
    }

    /// The value for the domain of a bare JID, which is given as text.
    pub fn of_address(&self, address: &str) -> &T {
        self.get(address.split_once('@').map_or(address, |(_, domain)| domain))
    }

    /// The value of domains that have none of their own.
    pub fn general(&self) -> &T {
        self.0.values.get(self.0.numbers.general.load(Ordering::Acquire))
    }

    /// Whether any domain has another value than the general one.
    pub fn has_overrides(&self) -> bool {
        self.0.numbers.has_overrides.load(Ordering::Acquire)
    }

    /// The general value and those of the domains. Unlike the other reads, this takes a lock.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        let numbers = Vec::from_iter(self.0.numbers.current.lock().iter().copied());
        numbers.into_iter().map(|number| self.0.values.get(number))
    }

    /// Returns the domains that have an entry in the table, with their values, in any order.
    pub fn named_values(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.numbers.names.current().map(|entry| (&*entry.name, self.get(&entry.name)))
    }

    /// Replaces all values. Each of `domains` gets the given value, or `general` for `None`. Any other domain
    /// inherits from its closest parent. A concurrent reader gets either the old value or the new one.
    pub fn replace<'a>(&self, general: T, domains: impl IntoIterator<Item = (&'a str, Option<T>)>)
    where
        T: PartialEq,
    {
        let TableContent { numbers, values } = &*self.0;
        let mut current = numbers.current.lock();
        let general = values.number_of(general, [numbers.general.load(Ordering::Acquire), ABSENT]);
        let mut numbered = Vec::new();
        for (name, value) in domains {
            let number =
                value.map(|value| values.number_of(value, [general, numbers.names.get(name)]));
            numbered.push((name, number.unwrap_or(general)));
        }
        *current = numbers.publish(general, numbered);
    }
}

impl ValueNumbers {
    fn new(general: u32) -> Self {
        Self {
            names: NameIndex::default(),
            general: AtomicU32::new(general),
            has_overrides: AtomicBool::new(false),
            current: Mutex::new([general].into()),
        }
    }

    /// Makes new values visible to readers. `general` and the numbers in `numbered` are positions in the
    /// `ValueList`. Returns all positions that are now in use.
    fn publish(&self, general: u32, mut numbered: Vec<(&str, u32)>) -> BTreeSet<u32> {
        let current =
            BTreeSet::from_iter(numbered.iter().map(|(_, number)| *number).chain([general]));
        if current.len() > 1 {
            numbered.iter().for_each(|(name, number)| self.names.put(name, *number));
            self.has_overrides.store(true, Ordering::Release);
            self.general.store(general, Ordering::Release);
        } else {
            self.general.store(general, Ordering::Release);
            self.has_overrides.store(false, Ordering::Release);
            numbered.clear();
        }
        self.names.retain(&numbered.iter().map(|(name, _)| *name).collect());
        current
    }
}

impl<T> Clone for PerDomain<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Default> Default for PerDomain<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T: fmt::Debug> fmt::Debug for PerDomain<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PerDomain").field("general", self.general()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_of_a_domain_set_follow_its_changes() {
        let set = DomainSet::from_iter(["b.example", "a.example"]);
        let clone = set.clone();
        set.replace(["c.example", "b.example"]);
        let names: Vec<&str> = clone.iter().map(|name| &**name).collect();
        assert_eq!((names, clone.len()), (vec!["b.example", "c.example"], 2));
        assert!(clone.contains("c.example") && !clone.contains("a.example"));
        assert!(!clone.contains("x.b.example"), "a subdomain is another domain");
        set.replace(["a.example"]);
        assert_eq!(clone.first(), Some("a.example"));
    }

    #[test]
    fn per_domain_value_is_that_of_the_closest_known_name() {
        let table = PerDomain::new(0);
        table.replace(1, [("a.example", Some(2)), ("im.a.example", None)]);
        let names =
            ["a.example", "upload.a.example", "im.a.example", "x.im.a.example", "ba.example"];
        assert_eq!(names.map(|name| *table.get(name)), [2, 2, 1, 1, 1]);
        assert_eq!(*table.of_address("romeo@a.example"), 2);
        assert_eq!(Vec::from_iter(table.values().copied()), [1, 2]);
        table.replace(3, [("a.example", Some(3))]);
        assert!(!table.has_overrides());
        table.replace(3, [("b.example", Some(4))]);
        assert_eq!(["a.example", "b.example"].map(|name| *table.get(name)), [3, 4]);
    }

    #[test]
    fn per_domain_reload_without_changes_takes_no_memory() {
        let names: Vec<String> = (0..5_000).map(|number| format!("d{number}.example")).collect();
        let table = PerDomain::new(0);
        for _ in 0..3 {
            table.replace(0, names.iter().map(String::as_str).zip((1..).map(Some)));
            assert_eq!(table.0.values.last.load(Ordering::Relaxed), 5_001);
        }
        assert!(names.iter().zip(1..).all(|(name, value)| *table.get(name) == value));
        table.replace(0, names.iter().map(|name| (name.as_str(), Some(-1))));
        assert_eq!(table.0.values.last.load(Ordering::Relaxed), 5_002, "equal values are shared");
    }
}
