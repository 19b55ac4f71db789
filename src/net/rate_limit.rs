//! Rate limits, by the generic cell rate algorithm (ITU-T I.371). The caller passes in the current
//! time.
//!
//! [`TrafficRateLimit`] is for the traffic of a server or client in one direction. Its meter
//! refuses nothing, but states how long the caller has to wait. [`UseRateLimit`] is for single
//! uses, such as new connections, and refuses what exceeds the limit.

use std::time::{Duration, Instant};

use jabiru_util::units::{Size, Span};
use serde::{Deserialize, Serialize};

/// Limit for the bytes and stanzas per second in one direction: either from a peer or to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrafficRateLimit {
    /// Maximum number of bytes per second. `0B` means no limit.
    pub bytes_per_second_max: Size,
    /// Maximum number of stanzas per second. 0 means no limit.
    pub stanzas_per_second_max: u32,
    /// Size of the burst that is allowed after a quiet period, expressed as a duration. For
    /// example, `2s` allows two seconds' worth of traffic at once.
    pub burst: Span,
}

impl Default for TrafficRateLimit {
    fn default() -> Self {
        // as in Prosody's `limits` for servers
        let burst = Span::seconds(2);
        Self { bytes_per_second_max: Size::kibibytes(0), stanzas_per_second_max: 0, burst }
    }
}

impl TrafficRateLimit {
    /// Whether there is no limit.
    pub fn is_unlimited(&self) -> bool {
        self.bytes_per_second_max.bytes() == 0 && self.stanzas_per_second_max == 0
    }
}

/// Measures traffic against one [`TrafficRateLimit`]. Bytes and stanzas are counted separately.
#[derive(Debug, Clone, Copy)]
pub struct TrafficMeter {
    rate: TrafficRateLimit,
    /// The time at which a sender at the permitted rate would finish sending all counted bytes.
    /// `None` if no bytes were counted, or if their rate is not limited.
    bytes_until: Option<Instant>,
    /// As `bytes_until`, for stanzas.
    stanzas_until: Option<Instant>,
}

impl TrafficMeter {
    /// A meter that has counted nothing.
    pub fn new(rate: TrafficRateLimit) -> Self {
        Self { rate, bytes_until: None, stanzas_until: None }
    }

    /// Records traffic. The full amount is counted even if it exceeds the limit, because a stanza
    /// cannot be split.
    pub fn count(&mut self, bytes: usize, stanzas: u32, now: Instant) {
        let TrafficRateLimit { bytes_per_second_max, stanzas_per_second_max, .. } = self.rate;
        let bytes_per_second_max = bytes_per_second_max.bytes() as u64;
        add_debt(&mut self.bytes_until, bytes as u64, bytes_per_second_max, now);
        let stanzas_per_second_max = u64::from(stanzas_per_second_max);
        add_debt(&mut self.stanzas_until, u64::from(stanzas), stanzas_per_second_max, now);
    }

    /// The earliest time at which the next stanza may pass, or `None` if it may pass now.
    pub fn next_allowed_at(&self, now: Instant) -> Option<Instant> {
        let until = self.bytes_until.max(self.stanzas_until)?;
        // traffic may be ahead of the rate by the length of a burst
        until.checked_sub(self.rate.burst.get()).filter(|until| *until > now)
    }

    /// Whether enough time has passed to send all counted traffic at the permitted rate. The meter
    /// then behaves like a new one, so it can be discarded.
    pub fn is_idle(&self, now: Instant) -> bool {
        self.bytes_until.max(self.stanzas_until).is_none_or(|until| until <= now)
    }
}

/// Moves `until` later by the time needed to send `count` bytes or stanzas at the rate
/// `per_second`. For example, 500 bytes at 1,000 per second add half a second.
///
/// `until` is the moment when all traffic so far would have been sent at that rate.
fn add_debt(until: &mut Option<Instant>, count: u64, per_second: u64, now: Instant) {
    if per_second == 0 || count == 0 {
        return;
    }
    let nanos = u128::from(count) * 1_000_000_000 / u128::from(per_second);
    let duration = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
    let start = until.map_or(now, |until| until.max(now));
    *until = start.checked_add(duration).or(Some(start));
}

/// Limits how often an action, such as opening a connection, is allowed. Every action takes one use
/// from a quota. A full quota can be spent at once, and refills gradually.
///
/// This type holds only the settings, so one limit can serve many quotas, for example one per IP
/// address. For each quota, the caller stores when it will be full again, and passes that time to
/// `try_use`.
#[derive(Debug, Clone, Copy)]
pub struct UseRateLimit {
    /// Time that an empty quota takes to refill completely.
    pub interval: Duration,
    /// Time that a quota takes to regain one use.
    pub use_interval: Duration,
}

impl UseRateLimit {
    /// Creates a limit of `uses_max` uses per interval. A `uses_max` of 0 is treated as 1.
    pub fn new(uses_max: u32, interval: Duration) -> Self {
        // rounded up, so that `uses_max` uses never take less than the interval
        let nanos = interval.as_nanos().div_ceil(u128::from(uses_max.max(1)));
        let use_interval = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        Self { interval, use_interval }
    }

    /// Takes one use from a quota, or returns `false` if the quota is used up. `full_at` is the
    /// time at which the quota will be full again, and is updated on success.
    pub fn try_use(&self, full_at: &mut Instant, now: Instant) -> bool {
        // half a use is enough, because `use_interval` is rounded up
        let is_allowed = *full_at + self.use_interval / 2 < now + self.interval;
        if is_allowed {
            *full_at = now.max(*full_at) + self.use_interval;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn rate(bytes: &str, stanzas: u32, burst: u64) -> TrafficRateLimit {
        TrafficRateLimit {
            bytes_per_second_max: bytes.parse().expect("a size"),
            stanzas_per_second_max: stanzas,
            burst: Span::seconds(burst),
        }
    }

    /// Checks that `expected` stanzas of `bytes` bytes pass in `seconds` if each is sent as soon as
    /// it is allowed.
    #[track_caller]
    fn check(rate: TrafficRateLimit, bytes: usize, seconds: u64, expected: u64) {
        let begin = Instant::now();
        let (mut meter, mut now, mut count) = (TrafficMeter::new(rate), begin, 0);
        loop {
            now = meter.next_allowed_at(now).unwrap_or(now);
            if now >= begin + SECOND * u32::try_from(seconds).expect("small") || count == 100_000 {
                break;
            }
            meter.count(bytes, 1, now);
            count += 1;
        }
        assert_eq!(count, expected, "{rate:?}");
    }

    #[test]
    fn rate_and_burst_are_limited() {
        // first the burst and one more stanza, then one stanza after the other at the given rate
        check(rate("0B", 10, 2), 500, 10, 120);
        check(rate("0B", 10, 1), 500, 10, 110);
        check(rate("1000B", 0, 2), 500, 10, 24);
        // the lower limit decides
        check(rate("1000B", 10, 2), 500, 10, 24);
        check(rate("1GiB", 10, 2), 500, 10, 120);
        // a stanza larger than the burst passes whole, and delays the next
        check(rate("100B", 0, 2), 1_000, 10, 2);
        check(rate("0B", 0, 2), 500, 10, 100_000);
        assert!(rate("0B", 0, 2).is_unlimited() && !rate("0B", 1, 2).is_unlimited());
    }

    #[test]
    fn unused_traffic_accumulates_up_to_the_burst() {
        let begin = Instant::now();
        let mut meter = TrafficMeter::new(rate("0B", 10, 1));
        let mut at_once = |now: Instant| {
            let mut count = 0;
            while meter.next_allowed_at(now).is_none() {
                meter.count(1, 1, now);
                count += 1;
            }
            count
        };
        let full = at_once(begin);
        assert_eq!(full, 11);
        assert_eq!(at_once(begin), 0);
        assert_eq!(at_once(begin + SECOND / 2), 5);
        assert_eq!(at_once(begin + SECOND * 3_600), full);
    }

    #[test]
    fn meter_becomes_idle() {
        let begin = Instant::now();
        let mut meter = TrafficMeter::new(rate("100B", 10, 1));
        assert!(meter.is_idle(begin));
        meter.count(200, 1, begin);
        assert!(!meter.is_idle(begin + SECOND) && meter.is_idle(begin + SECOND * 2));
        // no number overflows
        let mut meter = TrafficMeter::new(rate("1B", 1, 1));
        for _ in 0..3 {
            meter.count(usize::MAX, u32::MAX, begin);
        }
        assert!(meter.next_allowed_at(begin).is_some());
    }
}
