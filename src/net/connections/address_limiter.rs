//! Limits per client address: connections at a time, attempts per second, and new accounts. An IPv6
//! address counts as its /64 network. Each node keeps its own counts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::connections::address_rate_limiter::{AddressRateError, AddressRateLimiter};
use crate::connections::config::PerAddressLimits;
use crate::network::{self, Network};

/// Size of the burst of connection attempts that an address may make, in seconds' worth of its rate
/// limit. This is an unmeasured default.
///
/// Bursts are allowed because all clients in an office share one address, and may reconnect
/// together when a node fails.
const BURST_SECONDS: u32 = 10;

/// Number of connection attempts that a wrong password counts as. This is an unmeasured default.
/// With the default limit of 50 attempts per second, an address can try five passwords per second.
const WRONG_PASSWORD_ATTEMPTS: u32 = 10;

/// Maximum number of large BOSH requests that an address may send at the same time; more are
/// refused. The whole node accepts eight times as many. `c2s::bosh` sets the node's limit, and
/// defines which requests are large.
const LARGE_REQUESTS_MAX: u32 = 8;

/// Number of failed registrations that count as one new account towards the limit of an address.
/// This is an unmeasured default.
///
/// If failures were free, a client could try to register many names to find out which accounts
/// exist.
const FAILED_REGISTRATIONS_PER_ACCOUNT: u32 = 20;

/// The limits for client addresses, and the current counts.
#[derive(Debug)]
pub struct AddressLimiter {
    exempt: Vec<Network>,
    connections: Arc<AddressQuota>,
    transfers: Arc<AddressQuota>,
    large_requests: Arc<AddressQuota>,
    attempts: AddressRateLimiter,
    registrations: AddressRateLimiter,
    /// Addresses that operators have blocked. `None` in the limiters for components and other
    /// servers, because blocks apply only to clients.
    blocks: Option<Arc<dyn BlockedAddresses>>,
}

/// Why a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddressRefusal {
    /// The address has too many open connections.
    #[error("too many connections from one address")]
    TooManyConnections,
    /// The address makes too many connection attempts.
    #[error("too many attempts from one address")]
    TooManyAttempts,
    /// An operator has blocked the address.
    #[error("the address is blocked")]
    Blocked,
}

/// Limits how many connections, file transfers or large BOSH requests an address has at a time.
/// Each of these three kinds has its own `AddressQuota`.
#[derive(Debug)]
struct AddressQuota {
    count_max: u32,
    counts: Mutex<HashMap<IpAddr, u32>>,
}

/// Permit for one connection, file transfer or large request. It counts towards the limit of its
/// address until it is dropped. The inner value is `None` if the address is exempt from limits.
#[derive(Debug)]
pub struct AddressPermit(Option<(Arc<AddressQuota>, IpAddr)>);

impl AddressQuota {
    fn new(count_max: u32) -> Arc<Self> {
        Arc::new(Self { count_max, counts: Mutex::default() })
    }

    /// Counts one more connection, transfer or request of an address. Returns `None` if the address
    /// has reached its limit.
    fn acquire(self: &Arc<Self>, address: IpAddr) -> Option<AddressPermit> {
        let client = network::client_key(address);
        let mut counts = self.counts.lock();
        let count = counts.get(&client).copied().unwrap_or(0);
        if count >= self.count_max {
            return None;
        }
        counts.insert(client, count + 1);
        Some(AddressPermit(Some((Arc::clone(self), client))))
    }
}

/// The client addresses that operators have blocked.
pub trait BlockedAddresses: std::fmt::Debug + Send + Sync {
    /// Whether connections from this address are refused.
    fn is_blocked(&self, address: IpAddr) -> bool;
}

impl AddressLimiter {
    /// Creates a limiter. `registrations` holds the number of accounts that an address may create,
    /// and the interval to which that number applies.
    pub fn new(limits: &PerAddressLimits, registrations: (u32, Duration)) -> Self {
        let burst = limits.attempts_max.saturating_mul(BURST_SECONDS);
        let (accounts_max, interval) = registrations;
        Self {
            exempt: limits.exempt.clone(),
            connections: AddressQuota::new(limits.connections_max),
            transfers: AddressQuota::new(limits.transfers_max),
            large_requests: AddressQuota::new(LARGE_REQUESTS_MAX),
            attempts: AddressRateLimiter::new(burst, Duration::from_secs(u64::from(BURST_SECONDS))),
            registrations: AddressRateLimiter::new(accounts_max, interval),
            blocks: None,
        }
    }

    /// Adds the addresses that operators have blocked: the limiter refuses their connections.
    #[must_use]
    pub fn with_blocks(self, blocks: Arc<dyn BlockedAddresses>) -> Self {
        Self { blocks: Some(blocks), ..self }
    }

    /// Counts a new connection until the returned permit is dropped.
    ///
    /// # Errors
    /// [`AddressRefusal`]. A connection that is refused because too many are open still counts as
    /// an attempt.
    pub fn admit_connection(
        self: &Arc<Self>,
        address: IpAddr,
        now: Instant,
    ) -> Result<AddressPermit, AddressRefusal> {
        if self.blocks.as_ref().is_some_and(|blocks| blocks.is_blocked(address)) {
            return Err(AddressRefusal::Blocked);
        }
        if self.is_exempt(address) {
            return Ok(AddressPermit(None));
        }
        match self.attempts.acquire(address, now) {
            // there are too many addresses to remember, which is no reason to refuse this one
            Ok(()) | Err(AddressRateError::TableFull) => {}
            Err(AddressRateError::Exceeded) => return Err(AddressRefusal::TooManyAttempts),
        }
        self.connections.acquire(address).ok_or(AddressRefusal::TooManyConnections)
    }

    /// Counts a new file transfer until the permit is dropped. Returns `None` if the address has
    /// reached its limit.
    pub fn admit_transfer(&self, address: IpAddr) -> Option<AddressPermit> {
        if self.is_exempt(address) {
            Some(AddressPermit(None))
        } else {
            self.transfers.acquire(address)
        }
    }

    /// Counts a large BOSH request until the permit is dropped. Returns `None` if the address has
    /// reached its limit.
    pub fn admit_large_request(&self, address: IpAddr) -> Option<AddressPermit> {
        if self.is_exempt(address) {
            Some(AddressPermit(None))
        } else {
            self.large_requests.acquire(address)
        }
    }

    /// Counts a failed authentication, as `WRONG_PASSWORD_ATTEMPTS` connection attempts.
    pub fn count_failed_authentication(&self, address: IpAddr, now: Instant) {
        if !self.is_exempt(address) {
            self.attempts.charge(address, WRONG_PASSWORD_ATTEMPTS, now);
        }
    }

    /// Counts an attempt to register an account. This limit also applies to addresses that are
    /// exempt from the other limits, such as NAT gateways. Spammers can be behind those too.
    ///
    /// # Errors
    /// [`AddressRateError`]: the client must wait.
    pub fn admit_registration(
        &self,
        address: IpAddr,
        now: Instant,
    ) -> Result<(), AddressRateError> {
        self.registrations.acquire(address, now)
    }

    /// Gives back most of the quota that [`Self::admit_registration`] took for a registration that
    /// has failed.
    ///
    /// The refund is only partial. Otherwise a client could try any number of names to find out
    /// which accounts exist.
    pub fn refund_registration(&self, address: IpAddr) {
        self.registrations.refund(address, FAILED_REGISTRATIONS_PER_ACCOUNT);
    }

    fn is_exempt(&self, address: IpAddr) -> bool {
        self.exempt.iter().any(|network| network.contains(address))
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let Some((quota, client)) = self.0.take() else { return };
        let mut counts = quota.counts.lock();
        if let Some(count) = counts.get_mut(&client) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(connections_max: u32, attempts_max: u32) -> Arc<AddressLimiter> {
        let exempt = vec!["10.0.0.0/8".parse().expect("a network")];
        let limits = PerAddressLimits { connections_max, attempts_max, transfers_max: 1, exempt };
        Arc::new(AddressLimiter::new(&limits, (1, Duration::from_secs(3_600))))
    }

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn connections_per_address_are_limited() {
        let (limiter, now) = (limiter(2, 1_000), Instant::now());
        let connect = |text| limiter.admit_connection(address(text), now);
        let first = connect("2001:db8::1").expect("room");
        let _second = connect("2001:db8::2").expect("room");
        assert_eq!(connect("2001:db8::3").err(), Some(AddressRefusal::TooManyConnections));
        let _other = connect("2001:db8:0:1::1").expect("another network");
        drop(first);
        let _third = connect("2001:db8::3").expect("room again");
        assert_eq!(limiter.connections.counts.lock().len(), 2);
    }

    #[test]
    fn transfers_per_address_are_limited() {
        let limiter = limiter(1, 1);
        let transfer = |text| limiter.admit_transfer(address(text));
        let first = transfer("192.0.2.1").expect("room");
        assert!(transfer("192.0.2.1").is_none() && transfer("192.0.2.2").is_some());
        drop(first);
        assert!(transfer("192.0.2.1").is_some());
        let balancer: Vec<AddressPermit> = (0..9).filter_map(|_| transfer("10.0.0.1")).collect();
        assert_eq!(balancer.len(), 9);
    }

    #[test]
    fn address_without_connections_is_removed() {
        let limiter = limiter(2, 1_000);
        drop(limiter.admit_connection(address("192.0.2.1"), Instant::now()).expect("room"));
        assert!(limiter.connections.counts.lock().is_empty());
    }

    #[test]
    fn refused_address_is_not_stored() {
        let limiter = limiter(0, 1_000);
        let refused = limiter.admit_connection(address("192.0.2.1"), Instant::now());
        assert_eq!(refused.err(), Some(AddressRefusal::TooManyConnections));
        assert!(limiter.connections.counts.lock().is_empty());
    }

    #[test]
    fn attempts_are_limited_and_wrong_passwords_count_more() {
        let (limiter, now) = (limiter(1_000, 2), Instant::now());
        let connect = |now| limiter.admit_connection(address("192.0.2.1"), now).err();
        for _ in 0..10 {
            assert_eq!(connect(now), None);
        }
        limiter.count_failed_authentication(address("192.0.2.1"), now);
        assert_eq!(connect(now), Some(AddressRefusal::TooManyAttempts));
        assert_eq!(connect(now + Duration::from_secs(1)), None);
        assert_eq!(limiter.admit_connection(address("192.0.2.2"), now).err(), None);
    }

    #[test]
    fn exempt_address_is_limited_in_registrations_only() {
        let (limiter, now) = (limiter(1, 1), Instant::now());
        let balancer = address("10.0.0.1");
        let permits: Vec<AddressPermit> =
            (0..100).filter_map(|_| limiter.admit_connection(balancer, now).ok()).collect();
        assert_eq!(permits.len(), 100);
        assert_eq!(limiter.admit_registration(balancer, now), Ok(()));
        assert_eq!(limiter.admit_registration(balancer, now), Err(AddressRateError::Exceeded));
    }
}
