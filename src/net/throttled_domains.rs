//! Limits how fast stanzas are read from other servers and components while the queues of their
//! recipients are full. A domain under this limit is called slowed. The limit applies to all
//! streams of the domain together. A domain is slowed only for a short time, because its streams
//! carry the messages of many users.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use jabiru_util::info;
use jabiru_util::units::{Size, Span};
use parking_lot::Mutex;

use crate::rate_limit::{TrafficMeter, TrafficRateLimit};

/// Interval at which the stream of a slowed domain checks whether it may read again. This is an
/// unmeasured default. It is meant to be a fraction of the time that a recipient needs to read half
/// of a full queue.
pub const THROTTLE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The rate at which a slowed domain is read. It is the same as for a slowed client
/// (`session_manager::congestion`).
const BYTES_PER_SECOND: Size = Size::kibibytes(32);

/// Budget of time for which a domain may be slowed. The budget shrinks while the domain is slowed,
/// and refills at the same rate while the domain is read at full speed.
///
/// Other servers should tolerate a slow connection for this long (not measured). At
/// [`BYTES_PER_SECOND`], 320 KiB arrive in this time, which fits into half of a recipient's queue.
const THROTTLE_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of tracked domains. Further ones are not slowed.
const DOMAINS_MAX: usize = 1_024;

/// The domains that are slowed, or were until recently.
#[derive(Debug, Default)]
pub struct ThrottledDomains {
    domains: Mutex<HashMap<Box<str>, DomainThrottle>>,
    /// Number of entries in `domains`. It is usually 0, and `domains` then need not be locked for
    /// each stanza.
    domain_count: AtomicUsize,
}

#[derive(Debug)]
struct DomainThrottle {
    since: Instant,
    until: Instant,
    /// How much of the budget [`THROTTLE_TIME_MAX`] was already used up when the current period of
    /// slowing began.
    time_before: Duration,
    meter: TrafficMeter,
    /// When the other nodes were last told that the domain is slowed. Limits how often
    /// `ThrottledDomains::throttle` asks its caller to tell them.
    last_notice_at: Option<Instant>,
    /// Whether the slowing has been logged.
    is_logged: bool,
}

impl DomainThrottle {
    fn new(now: Instant) -> Self {
        let rate = TrafficRateLimit {
            bytes_per_second_max: BYTES_PER_SECOND,
            stanzas_per_second_max: 0,
            burst: Span::millis(0),
        };
        let meter = TrafficMeter::new(rate);
        Self {
            since: now,
            until: now,
            time_before: Duration::ZERO,
            meter,
            last_notice_at: None,
            is_logged: false,
        }
    }

    /// Returns the spent part of the domain's budget for being slowed, [`THROTTLE_TIME_MAX`]. The
    /// budget refills while the domain is read at full speed. For example, after 6 s of slowing and
    /// 2 s at full speed, the result is 4 s.
    ///
    /// Must not be called while the domain is slowed. The end of the slowing is set in advance, so
    /// the result would include time that has not passed yet.
    fn recent_throttle_time(&self, now: Instant) -> Duration {
        let slowed = self.time_before + self.until.duration_since(self.since);
        slowed.saturating_sub(now.duration_since(self.until))
    }

    fn extend(&mut self, now: Instant, time: Duration) {
        if self.until <= now {
            let time_before = self.recent_throttle_time(now);
            let is_logged = self.is_logged && !time_before.is_zero();
            *self = Self { time_before, is_logged, ..Self::new(now) };
        }
        let last = self.since + THROTTLE_TIME_MAX.saturating_sub(self.time_before);
        self.until = last.min(now + time);
    }
}

impl ThrottledDomains {
    /// Tries to slow a domain for the duration `time` from now, but no longer than the domain's
    /// time budget (`THROTTLE_TIME_MAX`) allows.
    ///
    /// Returns `true` if the slowing was started or prolonged. The caller must then notify the
    /// other nodes.
    ///
    /// Returns `false` if:
    /// - the domain is already slowed, and the other nodes were notified less than `interval` ago,
    /// - the domain has used up its budget, or
    /// - the domain is not tracked yet, and the table of domains is full (`DOMAINS_MAX`).
    pub fn throttle(&self, domain: &str, time: Duration, interval: Duration) -> bool {
        let (now, mut domains) = (Instant::now(), self.domains.lock());
        if domains.len() >= DOMAINS_MAX {
            domains.retain(|_, throttle| {
                throttle.until > now || !throttle.recent_throttle_time(now).is_zero()
            });
        }
        let is_full = domains.len() >= DOMAINS_MAX;
        let throttle = match domains.entry(domain.into()) {
            Entry::Occupied(throttle) => throttle.into_mut(),
            Entry::Vacant(_) if is_full => return false,
            Entry::Vacant(entry) => entry.insert(DomainThrottle::new(now)),
        };
        let is_recent = |notified_at| now.duration_since(notified_at) < interval;
        let is_notified = throttle.until > now && throttle.last_notice_at.is_some_and(is_recent);
        if !is_notified {
            throttle.extend(now, time);
            throttle.last_notice_at = Some(now);
        }
        let is_extended = !is_notified && throttle.until > now;
        self.domain_count.store(domains.len(), Ordering::Relaxed);
        is_extended
    }

    /// Stops slowing a domain, so that its streams are read at full speed again. Returns whether
    /// the domain was slowed.
    pub fn release(&self, domain: &str) -> bool {
        let (now, mut domains) = (Instant::now(), self.domains.lock());
        let throttle = domains.get_mut(domain).filter(|throttle| throttle.until > now);
        throttle.map(|throttle| throttle.until = now).is_some()
    }

    /// Counts bytes read from a domain. Returns whether the domain is slowed.
    pub fn count_bytes(&self, domain: &str, bytes: usize) -> bool {
        if self.domain_count.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let (now, mut domains) = (Instant::now(), self.domains.lock());
        let Some(throttle) = domains.get_mut(domain).filter(|throttle| throttle.until > now) else {
            return false;
        };
        throttle.meter.count(bytes, 1, now);
        if !std::mem::replace(&mut throttle.is_logged, true) {
            info!(domain, "throttling a domain for some seconds: its recipients' queues are full");
        }
        true
    }

    /// Returns `None` if the domain may be read now. Otherwise returns the time at which the caller
    /// must check again.
    pub fn next_read_at(&self, domain: &str) -> Option<Instant> {
        if self.domain_count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let (now, mut domains) = (Instant::now(), self.domains.lock());
        let throttle = domains.get(domain)?;
        if throttle.until <= now {
            if throttle.recent_throttle_time(now).is_zero() {
                domains.remove(domain);
                self.domain_count.store(domains.len(), Ordering::Relaxed);
            }
            return None;
        }
        let next_allowed = throttle.meter.next_allowed_at(now)?;
        Some(next_allowed.min(now + THROTTLE_CHECK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn domain_is_slowed_for_ten_seconds_and_then_half_of_the_time() {
        let begin = Instant::now();
        let mut throttle = DomainThrottle::new(begin);
        // the recipient's queue is always full
        let mut slowed = Vec::new();
        for tenths in 0..1_000_u32 {
            let now = begin + SECOND / 10 * tenths;
            if tenths % 4 == 0 {
                throttle.extend(now, 3 * SECOND);
            }
            slowed.push(throttle.until > now);
        }
        let count = |tenths: &[bool]| tenths.iter().filter(|is_slow| **is_slow).count();
        assert_eq!(count(&slowed[..100]), 100);
        let slowed_later = count(&slowed[100..]);
        assert!((400..=455).contains(&slowed_later), "{slowed_later} of 900");
        let longest = slowed[100..].split(|is_slow| !is_slow).map(<[bool]>::len).max();
        assert!(longest <= Some(4), "{longest:?}");
        // after a long enough break the full time is available again
        let later = throttle.until + 2 * THROTTLE_TIME_MAX;
        throttle.extend(later, SECOND);
        assert_eq!((throttle.time_before, throttle.until), (Duration::ZERO, later + SECOND));
    }

    #[test]
    fn throttled_domain_does_not_slow_others() {
        let domains = ThrottledDomains::default();
        let interval = SECOND / 2;
        assert!(!domains.count_bytes("slow", 1 << 20) && domains.next_read_at("slow").is_none());
        assert!(domains.throttle("slow", 3 * SECOND, interval));
        assert!(!domains.throttle("slow", 3 * SECOND, interval), "it was throttled just now");
        assert!(domains.next_read_at("slow").is_none(), "nothing was read from it yet");
        assert!(domains.count_bytes("slow", 1 << 20) && !domains.count_bytes("other", 1 << 20));
        assert!(domains.next_read_at("slow").is_some() && domains.next_read_at("other").is_none());
        assert!(domains.release("slow") && !domains.release("slow") && !domains.release("other"));
        assert!(domains.next_read_at("slow").is_none());
        // a second call within `interval` has no effect, even if the domain is slowed for less time
        // than requested
        assert!(domains.throttle("long", THROTTLE_TIME_MAX + SECOND, interval));
        assert!(!domains.throttle("long", THROTTLE_TIME_MAX + SECOND, interval));
    }

    #[test]
    fn number_of_throttled_domains_is_limited() {
        let domains = ThrottledDomains::default();
        let throttle = |domain: &str| domains.throttle(domain, SECOND, Duration::ZERO);
        for number in 0..DOMAINS_MAX {
            assert!(throttle(&number.to_string()));
        }
        assert!(!throttle("one more") && throttle("7"));
    }
}
