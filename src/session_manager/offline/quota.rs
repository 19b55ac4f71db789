//! Quotas of the offline store. The account's home node counts how much is stored for the account, in total
//! and by sender, and decides whether another message fits.
//!
//! A sender may use only a share of the space that other senders leave free, so there is always space for
//! another sender. A "stranger" is a sender who is not a contact of the account. All strangers from one
//! domain count as one sender, because one person can easily register many accounts. All strangers together
//! may use half of the account's space, and all guests a quarter. A "group" is a room that has no archive,
//! and to which the account subscribes. All groups together may use half too.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use jabiru_accounts::guests::is_guest;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::{BareJid, Jid};
use parking_lot::Mutex;

use crate::config::Config;

/// How long the count of an account's stored messages is cached. This is an unmeasured default,
/// chosen to be longer than most bursts of messages.
const COUNT_TIME_MAX: Duration = Duration::from_secs(10);

/// If a mailbox has at least this many messages, its size is cached for `LARGE_COUNT_TIME_MAX`, because
/// counting reads all messages. Once older than `COUNT_TIME_MAX`, the cached size can miss changes made by
/// other nodes, so it is used only to accept a message, never to refuse one. Unmeasured defaults.
const LARGE_COUNT_MIN: usize = 16;
const LARGE_COUNT_TIME_MAX: Duration = Duration::from_secs(600);

/// Factor that limits how much of an account's space one contact can fill. A contact's next message
/// is accepted only if `used <= CONTACT_SHARE * free`. Here `used` is the space that the contact's
/// stored messages take, and `free` is the account's free space.
///
/// So one contact can fill three quarters of an account's space, if no other messages are stored.
/// This is an unmeasured default.
const CONTACT_SHARE: usize = 3;

/// A sender, or group of senders, with a quota of its own in the offline store of an account.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum QuotaOwner {
    /// A contact of the account, by bare JID.
    Contact(Box<str>),
    /// All senders from this domain that are not contacts of the account.
    Strangers(Box<str>),
    /// A guest, by bare JID.
    Guest(Box<str>),
    /// A room of this server that sends its texts to the account as a subscriber.
    Group(Box<str>),
}

impl QuotaOwner {
    /// Returns whose quota a message from `sender` counts against. A contact of the recipient (`is_contact`)
    /// and a guest each have their own. All other senders of one domain share a quota.
    pub fn of(sender: &Jid, is_contact: bool) -> Self {
        match is_contact {
            true => Self::Contact(sender.bare_str().into()),
            false if is_guest(sender.as_str()) => Self::Guest(sender.bare_str().into()),
            false => Self::Strangers(sender.domain().into()),
        }
    }
}

/// A number of messages and their total size, in use or as a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Amount {
    messages: usize,
    bytes: usize,
}

impl Amount {
    fn with_message(self, bytes: usize) -> Self {
        let messages = self.messages.saturating_add(1);
        Self { messages, bytes: self.bytes.saturating_add(bytes) }
    }

    fn minus(self, other: Self) -> Self {
        let messages = self.messages.saturating_sub(other.messages);
        Self { messages, bytes: self.bytes.saturating_sub(other.bytes) }
    }

    fn multiplied(self, count: usize) -> Self {
        let (messages, bytes) = (self.messages, self.bytes);
        Self { messages: messages.saturating_mul(count), bytes: bytes.saturating_mul(count) }
    }

    fn halved(self) -> Self {
        Self { messages: self.messages.div_ceil(2), bytes: self.bytes / 2 }
    }

    fn fits(self, limit: Self) -> bool {
        self.messages <= limit.messages && self.bytes <= limit.bytes
    }
}

/// How much is stored for one account.
#[derive(Debug, Clone)]
pub struct OfflineUsage {
    total: Amount,
    strangers: Amount,
    guests: Amount,
    groups: Amount,
    by_owner: HashMap<QuotaOwner, Amount>,
    /// The timestamp of the newest stored message, in microseconds since 1970.
    pub latest: u64,
    /// The latest timestamp that the home node itself has assigned to a message, in microseconds since 1970.
    ///
    /// A message is normally stored under the time at which it was sent. If the message arrives
    /// very late, for example, the home node assigns the current time instead. All following
    /// messages must get later timestamps, to stay in order.
    pub latest_assigned: u64,
    counted: Instant,
}

impl Default for OfflineUsage {
    fn default() -> Self {
        Self {
            total: Amount::default(),
            strangers: Amount::default(),
            guests: Amount::default(),
            groups: Amount::default(),
            by_owner: HashMap::new(),
            latest: 0,
            latest_assigned: 0,
            counted: Instant::now(),
        }
    }
}

impl OfflineUsage {
    /// Counts a stored message. `time` is the message's timestamp.
    pub fn add(&mut self, owner: QuotaOwner, bytes: usize, time: u64) {
        self.total = self.total.with_message(bytes);
        match owner {
            QuotaOwner::Strangers(_) => self.strangers = self.strangers.with_message(bytes),
            QuotaOwner::Guest(_) => self.guests = self.guests.with_message(bytes),
            QuotaOwner::Group(_) => self.groups = self.groups.with_message(bytes),
            QuotaOwner::Contact(_) => {}
        }
        let usage = self.by_owner.entry(owner).or_default();
        *usage = usage.with_message(bytes);
        self.latest = self.latest.max(time);
    }
}

/// The limits of the offline store, and how much is stored for the accounts whose home node is this node.
#[derive(Debug)]
pub struct OfflineQuotas {
    limit: Amount,
    cached: DashMap<Box<str>, CachedUsage>,
    /// When old counts were last dropped.
    swept: Mutex<Instant>,
}

#[derive(Debug)]
enum CachedUsage {
    Counted(OfflineUsage),
    /// A caller has taken the value out of the cache, at the given time, and will return it with
    /// [`OfflineQuotas::put_back`].
    InUse(Instant),
}

impl CachedUsage {
    fn is_fresh(&self) -> bool {
        let (Self::Counted(OfflineUsage { counted: since, .. }) | Self::InUse(since)) = self;
        let is_large = matches!(self, Self::Counted(it) if it.total.messages >= LARGE_COUNT_MIN);
        since.elapsed() < if is_large { LARGE_COUNT_TIME_MAX } else { COUNT_TIME_MAX }
    }
}

impl OfflineQuotas {
    /// Creates the quotas with the limits from `config`.
    pub fn new(config: &Config) -> Self {
        let (messages, bytes) = (config.offline_messages_max, config.offline_bytes_max.bytes());
        Self {
            limit: Amount { messages, bytes },
            cached: DashMap::new(),
            swept: Mutex::new(Instant::now()),
        }
    }

    /// Takes an account's usage (how much is stored for it) out of the cache, or computes it with `count`. A
    /// cached usage that is older than `COUNT_TIME_MAX` is used only if `admits` says that the new messages
    /// fit. The caller must return the updated usage with [`Self::put_back`].
    ///
    /// The cache stays correct for two reasons. Only the home node stores messages, one call at a
    /// time. And every removal of messages calls [`Self::invalidate`].
    ///
    /// # Errors
    /// The errors of `count`.
    pub fn take_usage(
        &self,
        account: &BareJid,
        admits: impl Fn(&OfflineUsage) -> bool,
        count: impl FnOnce() -> Result<OfflineUsage, StoreError>,
    ) -> Result<OfflineUsage, StoreError> {
        let cached =
            self.cached.insert(account.as_str().into(), CachedUsage::InUse(Instant::now()));
        if let Some(CachedUsage::Counted(usage)) = cached.filter(CachedUsage::is_fresh)
            && (usage.counted.elapsed() < COUNT_TIME_MAX || admits(&usage))
        {
            return Ok(usage);
        }
        if let Some(mut swept) = self.swept.try_lock()
            && swept.elapsed() >= COUNT_TIME_MAX
        {
            *swept = Instant::now();
            self.cached.retain(|_, cached| cached.is_fresh());
        }
        count()
    }

    /// Drops all cached mailbox sizes. Call when home nodes change: other nodes might have stored messages.
    pub fn clear(&self) {
        self.cached.clear();
    }

    /// Puts an account's usage back into the cache. `usage` is the result of [`Self::take_usage`],
    /// plus the messages stored since. If messages of the account were removed meanwhile, `usage`
    /// is outdated and is discarded. The next caller then counts again.
    pub fn put_back(&self, account: &BareJid, usage: OfflineUsage) {
        if let Some(mut cached) = self.cached.get_mut(account.as_str()) {
            *cached = CachedUsage::Counted(usage);
        }
    }

    /// Drops the cached size of an account's mailbox, because messages of the account were removed.
    pub fn invalidate(&self, account: &str) {
        self.cached.remove(account);
    }

    /// Whether one more message of size `bytes` fits into the account's space, and into the quota of `owner`.
    /// `usage` is what is stored for the account.
    pub fn fits(&self, usage: &OfflineUsage, owner: &QuotaOwner, bytes: usize) -> bool {
        let own = usage.by_owner.get(owner).copied().unwrap_or_default();
        let half = self.limit.halved();
        let free = self.limit.minus(usage.total);
        usage.total.with_message(bytes).fits(self.limit)
            && match owner {
                QuotaOwner::Contact(_) => own.fits(free.multiplied(CONTACT_SHARE)),
                QuotaOwner::Strangers(_) => {
                    own.fits(free) && usage.strangers.with_message(bytes).fits(half)
                }
                QuotaOwner::Group(_) => {
                    own.fits(half.minus(usage.groups).multiplied(CONTACT_SHARE))
                        && usage.groups.fits(free)
                        && usage.groups.with_message(bytes).fits(half)
                }
                QuotaOwner::Guest(_) => {
                    let share = half.halved();
                    own.fits(share.minus(usage.guests))
                        && usage.guests.fits(free)
                        && usage.guests.with_message(bytes).fits(share)
                }
            }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::units::Size;

    use super::*;

    fn quotas(offline_messages_max: usize) -> OfflineQuotas {
        let offline_bytes_max = Size::kibibytes(1);
        OfflineQuotas::new(&Config { offline_messages_max, offline_bytes_max, ..Config::default() })
    }

    fn owner(address: &str, is_contact: bool) -> QuotaOwner {
        QuotaOwner::of(&Jid::parse(address).expect("an address"), is_contact)
    }

    /// Adds messages of a sender to `usage` until one does not fit, and returns their number.
    fn fill(
        quotas: &OfflineQuotas,
        usage: &mut OfflineUsage,
        owner: &QuotaOwner,
        bytes: usize,
    ) -> usize {
        let mut count = 0;
        while quotas.fits(usage, owner, bytes) {
            usage.add(owner.clone(), bytes, 0);
            count += 1;
        }
        count
    }

    #[test]
    fn offline_quota_leaves_space_for_contacts() {
        let (quotas, mut usage) = (quotas(100), OfflineUsage::default());
        let mut fill =
            |address: &str, is_contact| fill(&quotas, &mut usage, &owner(address, is_contact), 1);
        assert_eq!(fill("flood@spam.example/a", false), 50);
        assert_eq!(
            fill("another@spam.example", false),
            0,
            "all strangers of a domain share a quota"
        );
        assert_eq!(fill("flood@other.example", false), 0, "all strangers together may use half");
        assert_eq!(fill("friend@spam.example/a", true), 38);
        assert_eq!(fill("friend@spam.example/b", true), 0);
        assert_eq!(fill("another@friends.example", true), 10);
        assert_eq!(fill("third@friends.example", true), 2);
    }

    #[test]
    fn offline_quota_limits_bytes_like_messages() {
        let (quotas, mut usage) = (quotas(100), OfflineUsage::default());
        assert_eq!(fill(&quotas, &mut usage, &owner("a@b", false), 100), 5);
        assert_eq!(fill(&quotas, &mut usage, &owner("c@b", true), 100), 4);
    }

    #[test]
    fn offline_quota_works_for_the_smallest_stores() {
        for (messages, expected) in [(0, 0), (1, 1), (2, 1), (3, 2)] {
            let count =
                fill(&quotas(messages), &mut OfflineUsage::default(), &owner("a@b", false), 1);
            assert_eq!(count, expected, "{messages}");
        }
    }

    #[test]
    fn offline_usage_is_cached_until_messages_are_removed() {
        let quotas = quotas(2);
        let account = BareJid::parse("a@b").expect("an address");
        let empty = || Ok(OfflineUsage::default());
        let never = || -> Result<OfflineUsage, StoreError> { panic!("it is cached") };
        let mut usage = quotas.take_usage(&account, |_| false, empty).expect("counted");
        usage.add(owner("c@d", true), 5, 7);
        quotas.put_back(&account, usage);
        let usage = quotas.take_usage(&account, |_| false, never).expect("cached");
        assert_eq!(usage.latest, 7);
        quotas.put_back(&account, usage);
        quotas.invalidate("a@b");
        let usage = quotas.take_usage(&account, |_| false, empty).expect("counted");
        assert_eq!(usage.latest, 0, "messages were removed in the meantime");
        quotas.invalidate("a@b");
        quotas.put_back(&account, usage);
        let mut is_counted = false;
        let count = || {
            is_counted = true;
            Ok(OfflineUsage::default())
        };
        quotas.take_usage(&account, |_| false, count).expect("counted");
        assert!(is_counted, "messages were removed while others were stored");
    }

    #[test]
    fn old_count_of_many_offline_messages_only_admits() {
        let quotas = quotas(100);
        let account = BareJid::parse("a@b").expect("an address");
        let empty = || Ok(OfflineUsage::default());
        let take = |admits: bool| quotas.take_usage(&account, |_| admits, empty).expect("counted");
        for (messages, admits, expected) in [(20, true, 20), (20, false, 0), (1, true, 0)] {
            let mut usage = take(false);
            usage.total.messages = messages;
            usage.counted -= COUNT_TIME_MAX;
            quotas.put_back(&account, usage);
            assert_eq!(take(admits).total.messages, expected);
        }
    }
}
