//! Rate limits for API requests. Requests with a valid token are counted per token. All other
//! requests are counted per IP address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use jabiru_net::rate_limit::{TrafficMeter, TrafficRateLimit};
use jabiru_util::units::Span;
use parking_lot::Mutex;

/// Allowance for bursts: a client may send this many seconds' worth of requests at once.
const BURST: Span = Span::seconds(2);

/// Maximum number of clients that the rate limiter tracks. At this limit, idle clients are removed
/// to make room. If no client is idle, requests from new clients are refused.
const CLIENTS_MAX: usize = 10_000;

/// Identifies a client of the API. All requests with the same key share one rate limit.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum ApiClientKey {
    /// Id of a token.
    Token(String),
    /// Address of a client without a valid token.
    Unauthenticated(IpAddr),
}

/// Counts the recent requests of each API client, and refuses those that exceed the rate limit.
#[derive(Debug)]
pub(super) struct ApiRateLimiter {
    rate: TrafficRateLimit,
    meters: Mutex<HashMap<ApiClientKey, TrafficMeter>>,
}

impl ApiRateLimiter {
    pub(super) fn new(requests_per_second_max: u32) -> Self {
        let stanzas_per_second_max = requests_per_second_max;
        let rate = TrafficRateLimit {
            stanzas_per_second_max,
            burst: BURST,
            ..TrafficRateLimit::default()
        };
        Self { rate, meters: Mutex::default() }
    }

    /// Counts a request, and decides whether it may be handled.
    ///
    /// # Errors
    ///
    /// The request exceeds the rate limit, or the client is new and the table of clients is full
    /// (`CLIENTS_MAX`). The error is the time that the client must wait before it tries again.
    pub(super) fn count_request(&self, client: ApiClientKey, now: Instant) -> Result<(), Duration> {
        if self.rate.is_unlimited() {
            return Ok(());
        }
        let mut meters = self.meters.lock();
        if meters.len() >= CLIENTS_MAX && !meters.contains_key(&client) {
            meters.retain(|_, meter| !meter.is_idle(now));
            if meters.len() >= CLIENTS_MAX {
                return Err(BURST.get());
            }
        }
        let meter = meters.entry(client).or_insert_with(|| TrafficMeter::new(self.rate));
        match meter.next_allowed_at(now) {
            Some(until) => Err(until.saturating_duration_since(now)),
            None => {
                meter.count(0, 1, now);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_has_its_own_rate_limit() {
        let (rate_limiter, now) = (ApiRateLimiter::new(10), Instant::now());
        let token = |name: &str| ApiClientKey::Token(name.into());
        while rate_limiter.count_request(token("a"), now).is_ok() {}
        let wait = rate_limiter.count_request(token("a"), now).expect_err("it is too fast");
        assert!(wait > Duration::ZERO && wait <= BURST.get(), "{wait:?}");
        assert_eq!(rate_limiter.count_request(token("b"), now), Ok(()));
        assert_eq!(rate_limiter.count_request(token("a"), now + wait), Ok(()));
        let unlimited = ApiRateLimiter::new(0);
        assert!((0..10_000).all(|_| unlimited.count_request(token("a"), now).is_ok()));
    }

    #[test]
    fn number_of_tracked_clients_is_limited() {
        let (rate_limiter, now) = (ApiRateLimiter::new(1), Instant::now());
        let client =
            |number: u32| ApiClientKey::Unauthenticated(IpAddr::from(number.to_be_bytes()));
        let accepted =
            (0..20_000).filter(|number| rate_limiter.count_request(client(*number), now).is_ok());
        assert_eq!(accepted.count(), CLIENTS_MAX);
        assert_eq!(rate_limiter.count_request(client(20_000), now + BURST.get()), Ok(()));
    }
}
