//! This node's copies of owners, including those that have no rows. It does no I/O.
//!
//! Every node hears of every update. The cache makes sure that a load which an update has overtaken
//! does not bring an old version back.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use jabiru_host::hash::{DefaultHashBuilder, HashMap};
use parking_lot::{Mutex, RwLock};

use super::owner_copy::{OwnerCopy, OwnerUpdate, Version};

const SHARDS: usize = 64;

/// For how many ticks a copy stays after its last use, whatever the limit is. So a caller that has
/// loaded an owner finds it.
const GRACE_TICKS: u32 = 2;

/// For at least how many ticks the versions in updates are remembered. It is far more than another
/// node can be behind without being told to compare its copies.
const RECENT_TICKS: u32 = 15;

/// Maximum number of updates that are kept for a load in progress. With more, it is repeated.
const OVERTAKING_MAX: usize = 256;

#[derive(Debug, Default)]
struct Entry {
    copy: Option<OwnerCopy>,
    bytes: usize,
    used_at: AtomicU32,
    /// The number of loads in progress.
    loads: u32,
    /// The updates that have arrived during these loads.
    overtaking: Vec<Arc<OwnerUpdate>>,
    /// The highest version number in these updates.
    overtaking_number: i64,
    /// How often a load has replaced the copy.
    installs: u64,
}

type Shard = RwLock<HashMap<Box<[u8]>, Entry>>;

#[derive(Debug)]
pub(super) struct OwnerCache {
    shards: Box<[Shard]>,
    hasher: DefaultHashBuilder,
    bytes: AtomicUsize,
    tick: AtomicU32,
    /// The version numbers in recent updates, by the hash of the owner: the current generation and
    /// the one before.
    recent: Mutex<[HashMap<u64, i64>; 2]>,
}

/// A load in progress. It must exist before the rows are read.
#[derive(Debug)]
pub(super) struct PendingLoad<'a> {
    cache: &'a OwnerCache,
    owner: &'a [u8],
    installs: u64,
}

/// Where a loaded copy comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Database,
    Node,
}

/// What has become of a loaded copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Installed {
    /// The cache had this version or a later one.
    Unchanged,
    /// The cache had no copy.
    New,
    /// It has replaced another version, which lacked these keys.
    Replaced(Vec<Vec<u8>>),
    /// A later version exists, so the load must be repeated.
    Outdated,
}

impl Default for OwnerCache {
    fn default() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Shard::default()).collect(),
            hasher: DefaultHashBuilder::default(),
            bytes: AtomicUsize::new(0),
            tick: AtomicU32::new(0),
            recent: Mutex::default(),
        }
    }
}

impl OwnerCache {
    /// Reads the copy of an owner, if there is one.
    pub(super) fn read<T>(&self, owner: &[u8], read: impl FnOnce(&OwnerCopy) -> T) -> Option<T> {
        let shard = self.shard(owner).read();
        let entry = shard.get(owner)?;
        entry.used_at.store(self.tick.load(Ordering::Relaxed), Ordering::Relaxed);
        entry.copy.as_ref().map(read)
    }

    pub(super) fn contains(&self, owner: &[u8]) -> bool {
        self.read(owner, |_| ()).is_some()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn begin_load<'a>(&'a self, owner: &'a [u8]) -> PendingLoad<'a> {
        let mut shard = self.shard(owner).write();
        let entry = shard.entry(owner.into()).or_default();
        entry.loads += 1;
        PendingLoad { cache: self, owner, installs: entry.installs }
    }

    /// Applies an update. Returns `false` if the copy lacks an earlier one and stays as it is.
    pub(super) fn apply(&self, update: &Arc<OwnerUpdate>) -> bool {
        let owner = &update.owner[..];
        {
            let mut recent = self.recent.lock();
            let number = recent[0].entry(self.hasher.hash_one(owner)).or_default();
            *number = update.to.number.max(*number);
        }
        let mut shard = self.shard(owner).write();
        let Some(entry) = shard.get_mut(owner) else { return true };
        if entry.loads > 0 {
            entry.overtaking_number = entry.overtaking_number.max(update.to.number);
            if entry.overtaking.len() < OVERTAKING_MAX {
                entry.overtaking.push(Arc::clone(update));
            }
        }
        let Some(copy) = &mut entry.copy else { return true };
        if copy.version != update.from {
            // the numbers of an owner begin again after it was deleted
            let is_later = update.from.is_stored() && copy.version.number > update.to.number;
            return copy.version == update.to || is_later;
        }
        let bytes = entry.bytes.saturating_add_signed(copy.apply(update));
        self.set_bytes(entry, bytes);
        true
    }

    pub(super) fn remove(&self, owner: &[u8]) {
        let mut shard = self.shard(owner).write();
        let Some(entry) = shard.get_mut(owner) else { return };
        entry.copy = None;
        self.set_bytes(entry, 0);
        if entry.loads == 0 {
            shard.remove(owner);
        }
    }

    /// The owners that have copies, with their versions.
    pub(super) fn versions(&self) -> Vec<(Box<[u8]>, Version)> {
        let mut versions = Vec::new();
        for shard in &self.shards {
            for (owner, entry) in shard.read().iter() {
                versions.extend(entry.copy.as_ref().map(|copy| (owner.clone(), copy.version)));
            }
        }
        versions
    }

    /// Changes a copy in a way that keeps its version.
    pub(super) fn shrink(&self, owner: &[u8], shrink: impl FnOnce(&mut OwnerCopy)) {
        let mut shard = self.shard(owner).write();
        if let Some(entry) = shard.get_mut(owner)
            && let Some(copy) = &mut entry.copy
        {
            shrink(copy);
            let bytes = copy.bytes();
            self.set_bytes(entry, bytes);
        }
    }

    /// Lets about a second pass.
    pub(super) fn tick(&self) {
        if (self.tick.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(RECENT_TICKS) {
            let mut recent = self.recent.lock();
            recent[1] = std::mem::take(&mut recent[0]);
        }
    }

    /// The owners that may be evicted, beginning with the one that was used longest ago.
    pub(super) fn unused(&self) -> Vec<Box<[u8]>> {
        let (now, mut unused) = (self.tick.load(Ordering::Relaxed), Vec::new());
        for shard in &self.shards {
            for (owner, entry) in shard.read().iter() {
                let used_at = entry.used_at.load(Ordering::Relaxed);
                if now.saturating_sub(used_at) >= GRACE_TICKS && entry.loads == 0 {
                    unused.push((used_at, owner.clone()));
                }
            }
        }
        unused.sort_unstable_by_key(|(used_at, _)| *used_at);
        unused.into_iter().map(|(_, owner)| owner).collect()
    }

    fn recent_number(&self, owner: &[u8]) -> i64 {
        let hash = self.hasher.hash_one(owner);
        self.recent
            .lock()
            .iter()
            .filter_map(|numbers| numbers.get(&hash).copied())
            .max()
            .unwrap_or(0)
    }

    fn set_bytes(&self, entry: &mut Entry, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes.fetch_sub(std::mem::replace(&mut entry.bytes, bytes), Ordering::Relaxed);
    }

    fn shard(&self, owner: &[u8]) -> &Shard {
        &self.shards[self.hasher.hash_one(owner) as usize % SHARDS]
    }
}

impl PendingLoad<'_> {
    /// Puts the loaded copy into the cache. `on_change` runs before any reader sees other rows.
    pub(super) fn install(
        &self,
        mut copy: OwnerCopy,
        source: Source,
        on_change: impl FnOnce(),
    ) -> Installed {
        // Another node may not have heard of the last update yet. The database has, unless a
        // failover has lost it, and then the database is right.
        let number_min =
            if source == Source::Node { self.cache.recent_number(self.owner) } else { 0 };
        let mut shard = self.cache.shard(self.owner).write();
        let entry = shard.get_mut(self.owner).expect("an entry stays while it is being loaded");
        entry.used_at.store(self.cache.tick.load(Ordering::Relaxed), Ordering::Relaxed);
        entry.overtaking.sort_by_key(|update| update.to.number);
        for update in &entry.overtaking {
            if update.from == copy.version {
                copy.apply(update);
            }
        }
        if copy.version.number < number_min.max(entry.overtaking_number) {
            return Installed::Outdated;
        }
        let may_be_older = source == Source::Node || entry.installs != self.installs;
        let installed = match &entry.copy {
            None => Installed::New,
            Some(old) if old.version == copy.version && copy.is_whole() => Installed::Unchanged,
            Some(old) if old.version == copy.version => return Installed::Unchanged,
            Some(old) if may_be_older && old.version.number > copy.version.number => {
                return Installed::Unchanged;
            }
            Some(old) => Installed::Replaced(copy.new_keys(old)),
        };
        if installed != Installed::Unchanged {
            on_change();
        }
        self.cache.set_bytes(entry, copy.bytes());
        (entry.copy, entry.installs) = (Some(copy), entry.installs + 1);
        installed
    }
}

impl Drop for PendingLoad<'_> {
    fn drop(&mut self) {
        let mut shard = self.cache.shard(self.owner).write();
        let Some(entry) = shard.get_mut(self.owner) else { return };
        entry.loads -= 1;
        if entry.loads == 0 {
            (entry.overtaking, entry.overtaking_number) = (Vec::new(), 0);
            if entry.copy.is_none() {
                shard.remove(self.owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: &[u8] = b"a@b";

    fn version(number: i64) -> Version {
        Version { number, change: number * 7 }
    }

    fn copy(number: i64) -> OwnerCopy {
        let mut copy = OwnerCopy::default();
        copy.version = version(number);
        copy
    }

    fn update(to: i64) -> Arc<OwnerUpdate> {
        let rows = vec![(format!("\x07a@b\0{to}").into_bytes(), vec![1])];
        Arc::new(OwnerUpdate { owner: OWNER.into(), from: version(to - 1), to: version(to), rows })
    }

    fn load(cache: &OwnerCache, number: i64, source: Source) -> Installed {
        cache.begin_load(OWNER).install(copy(number), source, || ())
    }

    fn cached(cache: &OwnerCache) -> Option<i64> {
        cache.read(OWNER, |copy| copy.version.number)
    }

    #[test]
    fn updates_that_overtake_a_load_are_applied_to_it() {
        let cache = OwnerCache::default();
        let pending = cache.begin_load(OWNER);
        assert!(cache.apply(&update(3)) && cache.apply(&update(2)));
        assert_eq!(pending.install(copy(0), Source::Database, || ()), Installed::Outdated);
        assert_eq!(pending.install(copy(1), Source::Database, || ()), Installed::New);
        assert_eq!(cached(&cache), Some(3));
        assert_eq!(cache.read(OWNER, |copy| copy.get(b"\x07a@b\x002")), Some(Some(Some(vec![1]))));
    }

    #[test]
    fn node_that_is_behind_is_not_believed_but_the_database_is() {
        let cache = OwnerCache::default();
        assert!(cache.apply(&update(5)));
        assert_eq!(load(&cache, 4, Source::Node), Installed::Outdated);
        assert_eq!(cached(&cache), None);
        assert_eq!(load(&cache, 5, Source::Node), Installed::New);
        assert_eq!(load(&cache, 4, Source::Database), Installed::Replaced(Vec::new()));
    }

    #[test]
    fn slow_load_does_not_replace_the_result_of_a_later_one() {
        let cache = OwnerCache::default();
        let slow = cache.begin_load(OWNER);
        assert_eq!(load(&cache, 2, Source::Database), Installed::New);
        assert_eq!(slow.install(copy(1), Source::Database, || ()), Installed::Unchanged);
        assert_eq!(cached(&cache), Some(2));
    }

    #[test]
    fn missing_update_is_noticed_and_a_repeated_one_is_harmless() {
        let cache = OwnerCache::default();
        load(&cache, 1, Source::Database);
        assert!(cache.apply(&update(2)) && cache.apply(&update(2)));
        assert!(cache.apply(&update(3)) && cache.apply(&update(2)));
        assert!(!cache.apply(&update(5)));
        assert!(!cache.apply(&update(1)), "the owner may have been deleted");
        assert_eq!(cached(&cache), Some(3));
    }

    #[test]
    fn bytes_are_counted_and_copies_in_use_stay() {
        let cache = OwnerCache::default();
        load(&cache, 1, Source::Database);
        cache.apply(&update(2));
        assert_eq!(Some(cache.bytes()), cache.read(OWNER, OwnerCopy::bytes));
        assert!(cache.unused().is_empty());
        (0..GRACE_TICKS).for_each(|_| cache.tick());
        assert_eq!(cache.unused(), [OWNER.into()]);
        cache.remove(OWNER);
        assert_eq!((cache.bytes(), cache.versions().len()), (0, 0));
    }
}
