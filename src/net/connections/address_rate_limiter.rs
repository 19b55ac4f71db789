//! Rate limiter for client addresses that stores only one timestamp for each address.
//!
//! Each address has a quota of uses, where a use is an event that the caller counts, such as a
//! connection attempt. The quota refills over time, and the timestamp says when it will be full
//! again ([`UseRateLimit`]).

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::network;
use crate::rate_limit::UseRateLimit;

/// Maximum number of stored addresses. They take about 10 MB (not measured). For further addresses,
/// the caller gets [`AddressRateError::TableFull`].
const ADDRESSES_MAX: usize = 100_000;

/// Minimum time between two sweeps. A sweep removes the addresses whose quota has refilled
/// completely. It runs only when `ADDRESSES_MAX` is reached, and takes about a millisecond (not
/// measured).
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Limits how many uses each address has per interval. A use is an event that the caller counts.
#[derive(Debug)]
pub struct AddressRateLimiter {
    limit: UseRateLimit,
    usage: Mutex<AddressUsage>,
}

#[derive(Debug, Default)]
struct AddressUsage {
    /// When each address has its full quota again.
    full_at: HashMap<IpAddr, Instant>,
    last_sweep: Option<Instant>,
}

/// Why a use is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressRateError {
    /// The address has used its quota.
    Exceeded,
    /// The address is not in the table yet, and the table of addresses is full.
    TableFull,
}

impl AddressRateLimiter {
    /// Creates a limiter that allows each address `uses_max` uses per `interval`. For IPv6, a /64
    /// network counts as one address.
    pub fn new(uses_max: u32, interval: Duration) -> Self {
        Self { limit: UseRateLimit::new(uses_max, interval), usage: Mutex::default() }
    }

    /// Takes one use from the address's quota.
    ///
    /// The quota can hold fractions of a use: after a failed attempt, [`Self::refund`] gives back
    /// most of the use, and keeps a small part as a penalty. An address with a quota of one should
    /// still be able to retry at once. So this call succeeds if more than half a use is left.
    ///
    /// # Errors
    /// [`AddressRateError`]. In that case, the quota is unchanged.
    pub fn acquire(&self, address: IpAddr, now: Instant) -> Result<(), AddressRateError> {
        let mut usage = self.usage.lock();
        let client = network::client_key(address);
        if !usage.full_at.contains_key(&client) && !usage.has_capacity(now) {
            return Err(AddressRateError::TableFull);
        }
        let full_at = usage.full_at.entry(client).or_insert(now);
        match self.limit.try_use(full_at, now) {
            true => Ok(()),
            false => Err(AddressRateError::Exceeded),
        }
    }

    /// Takes `times` uses from the quota of an address. If fewer are left, the quota is emptied. To
    /// be called for events that have already happened and cannot be refused.
    pub fn charge(&self, address: IpAddr, times: u32, now: Instant) {
        let mut usage = self.usage.lock();
        let client = network::client_key(address);
        if usage.full_at.contains_key(&client) || usage.has_capacity(now) {
            let full_at = usage.full_at.entry(client).or_insert(now);
            let UseRateLimit { interval, use_interval } = self.limit;
            *full_at = (now.max(*full_at) + use_interval * times).min(now + interval);
        }
    }

    /// Lowers the cost of a failed event, such as a failed registration. The event has taken one
    /// use from the address's quota. This call refunds a part, so that `failures_per_use` failures
    /// together cost one use.
    pub fn refund(&self, address: IpAddr, failures_per_use: u32) {
        if let Some(full_at) = self.usage.lock().full_at.get_mut(&network::client_key(address)) {
            let use_interval = self.limit.use_interval;
            let part = use_interval / failures_per_use.max(1);
            *full_at = full_at.checked_sub(use_interval - part).unwrap_or(*full_at);
        }
    }
}

impl AddressUsage {
    /// Whether the table has room for another address. A full table is first swept, at most once
    /// per `SWEEP_INTERVAL`. The sweep removes the addresses whose quota has refilled completely.
    fn has_capacity(&mut self, now: Instant) -> bool {
        if self.full_at.len() < ADDRESSES_MAX {
            return true;
        }
        if self.last_sweep.is_none_or(|last_sweep| now.duration_since(last_sweep) >= SWEEP_INTERVAL)
        {
            self.last_sweep = Some(now);
            self.full_at.retain(|_, full_at| *full_at > now);
        }
        self.full_at.len() < ADDRESSES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of failed uses that count as one successful one.
    const FAILURES_PER_USE: u32 = 20;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn uses_per_interval_are_limited_for_each_address() {
        let limiter = AddressRateLimiter::new(2, HOUR);
        let begin = Instant::now();
        let (client, other_client) = (address("192.0.2.1"), address("192.0.2.2"));
        assert_eq!(limiter.acquire(client, begin), Ok(()));
        assert_eq!(limiter.acquire(client, begin), Ok(()));
        assert_eq!(limiter.acquire(client, begin), Err(AddressRateError::Exceeded));
        assert_eq!(
            limiter.acquire(address("::ffff:192.0.2.1"), begin),
            Err(AddressRateError::Exceeded)
        );
        assert_eq!(limiter.acquire(other_client, begin), Ok(()));
        assert_eq!(limiter.acquire(client, begin + HOUR), Ok(()));
    }

    #[test]
    fn ipv6_network_counts_as_one_address() {
        let limiter = AddressRateLimiter::new(1, HOUR);
        let now = Instant::now();
        assert_eq!(limiter.acquire(address("2001:db8::1"), now), Ok(()));
        assert_eq!(
            limiter.acquire(address("2001:db8::ffff:1"), now),
            Err(AddressRateError::Exceeded)
        );
        assert_eq!(limiter.acquire(address("2001:db8:0:1::1"), now), Ok(()));
    }

    #[test]
    fn refunded_uses_count_partly() {
        let limiter = AddressRateLimiter::new(2, HOUR);
        let (client, now) = (address("192.0.2.1"), Instant::now());
        for _ in 0..FAILURES_PER_USE {
            assert_eq!(limiter.acquire(client, now), Ok(()));
            limiter.refund(client, FAILURES_PER_USE);
        }
        assert_eq!(limiter.acquire(client, now), Ok(()));
        assert_eq!(limiter.acquire(client, now), Err(AddressRateError::Exceeded));
    }

    #[test]
    fn number_of_stored_addresses_is_limited() {
        let limiter = AddressRateLimiter::new(1, HOUR);
        let now = Instant::now();
        for number in 0..ADDRESSES_MAX {
            let bits = u32::try_from(number).expect("small");
            let address = IpAddr::from(std::net::Ipv4Addr::from(bits));
            assert_eq!(limiter.acquire(address, now), Ok(()));
        }
        assert_eq!(limiter.acquire(address("203.0.113.1"), now), Err(AddressRateError::TableFull));
        assert_eq!(limiter.acquire(address("203.0.113.1"), now + HOUR), Ok(()));
    }

    #[test]
    fn quota_returns_gradually() {
        let limiter = AddressRateLimiter::new(3, HOUR);
        let (client, begin) = (address("192.0.2.1"), Instant::now());
        for _ in 0..3 {
            assert_eq!(limiter.acquire(client, begin), Ok(()));
        }
        assert_eq!(limiter.acquire(client, begin), Err(AddressRateError::Exceeded));
        assert_eq!(limiter.acquire(client, begin + HOUR / 7), Err(AddressRateError::Exceeded));
        assert_eq!(limiter.acquire(client, begin + HOUR / 3), Ok(()));
        assert_eq!(limiter.acquire(client, begin + HOUR / 3), Err(AddressRateError::Exceeded));
    }

    #[test]
    fn charge_takes_at_most_the_full_quota() {
        let limiter = AddressRateLimiter::new(10, HOUR);
        let (client, begin) = (address("192.0.2.1"), Instant::now());
        limiter.charge(client, 9, begin);
        assert_eq!(limiter.acquire(client, begin), Ok(()));
        assert_eq!(limiter.acquire(client, begin), Err(AddressRateError::Exceeded));
        limiter.charge(client, 1_000, begin);
        assert_eq!(limiter.acquire(client, begin + HOUR / 5), Ok(()));
    }
}
