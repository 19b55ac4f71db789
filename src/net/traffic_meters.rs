//! Rate limits for remote domains and for accounts. A meter counts the traffic of one domain or
//! account on this node, and says when its next stanza may pass. A stream's rate limiter checks the
//! meters that apply to the stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::rate_limit::{TrafficMeter, TrafficRateLimit};

/// Minimum number of meters for a sweep, which removes all unused meters (unmeasured default).
///
/// A sweep also waits until the number of meters has doubled since the previous sweep. That keeps
/// the average cost of adding a meter constant.
const SWEEP_METERS_MIN: usize = 1_024;

/// A table of meters for one direction of traffic, keyed either by remote domain or by account. All
/// streams of a domain or account share its meter.
#[derive(Debug, Default)]
pub struct TrafficMeters {
    meters: Mutex<TrafficMeterTable>,
}

#[derive(Debug, Default)]
struct TrafficMeterTable {
    all: HashMap<Box<str>, Arc<SharedTrafficMeter>>,
    /// Number of meters that remained after the last sweep, which removed all unused meters. The
    /// next sweep waits until there are at least twice as many.
    left_after_sweep: usize,
}

/// Meter shared by all streams of a domain or an account.
#[derive(Debug)]
pub struct SharedTrafficMeter(Mutex<TrafficMeter>);

/// Rate limiter of one stream. For an incoming stream, it holds the meter of every domain whose
/// stanzas have arrived on the stream. For an outgoing stream, it holds the meter of the remote
/// domain.
#[derive(Debug, Default)]
pub struct StreamRateLimiter {
    meters: SmallVec<[DomainTrafficMeter; 1]>,
}

/// A domain, and its meter if the domain has a limit.
type DomainTrafficMeter = (Box<str>, Option<Arc<SharedTrafficMeter>>);

impl TrafficMeters {
    /// Returns the meter of a domain or an account, or `None` if `rate` is unlimited. For an
    /// account, pass its bare JID as `domain`.
    pub fn meter(&self, domain: &str, rate: TrafficRateLimit) -> Option<Arc<SharedTrafficMeter>> {
        if rate.is_unlimited() {
            return None;
        }
        let mut meters = self.meters.lock();
        let TrafficMeterTable { all, left_after_sweep } = &mut *meters;
        if all.len() >= SWEEP_METERS_MIN.max(left_after_sweep.saturating_mul(2))
            && !all.contains_key(domain)
        {
            let now = Instant::now();
            all.retain(|_, meter| Arc::strong_count(meter) > 1 || !meter.lock().is_idle(now));
            *left_after_sweep = all.len();
        }
        let new = || Arc::new(SharedTrafficMeter(Mutex::new(TrafficMeter::new(rate))));
        Some(Arc::clone(all.entry(domain.into()).or_insert_with(new)))
    }
}

impl SharedTrafficMeter {
    /// Counts traffic that passes now.
    pub fn count(&self, bytes: usize, stanzas: u32) {
        self.lock().count(bytes, stanzas, Instant::now());
    }

    /// When the next stanza may pass; `None`: now.
    pub fn next_allowed_at(&self) -> Option<Instant> {
        self.lock().next_allowed_at(Instant::now())
    }

    fn lock(&self) -> MutexGuard<'_, TrafficMeter> {
        self.0.lock()
    }
}

impl StreamRateLimiter {
    /// Counts traffic in the meter of `domain`, whose limit is `rate`.
    ///
    /// The first call for a domain gets the meter from the table `rates`. The limiter keeps the
    /// meter for later calls.
    pub fn count(
        &mut self,
        rates: &TrafficMeters,
        (domain, rate): (&str, TrafficRateLimit),
        (bytes, stanzas): (usize, u32),
    ) {
        let known = self.meters.iter().position(|(known, _)| **known == *domain);
        let index = known.unwrap_or_else(|| {
            self.meters.push((domain.into(), rates.meter(domain, rate)));
            self.meters.len() - 1
        });
        if let Some((_, Some(meter))) = self.meters.get(index) {
            meter.count(bytes, stanzas);
        }
    }

    /// When the next stanza may pass; `None`: now.
    pub fn next_allowed_at(&self) -> Option<Instant> {
        let meters = self.meters.iter().filter_map(|(_, meter)| meter.as_ref());
        let now = Instant::now();
        meters.filter_map(|meter| meter.lock().next_allowed_at(now)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(stanzas_per_second_max: u32) -> TrafficRateLimit {
        TrafficRateLimit { stanzas_per_second_max, ..TrafficRateLimit::default() }
    }

    #[test]
    fn streams_of_a_domain_share_its_meter() {
        let rates = TrafficMeters::default();
        let (mut slow, mut free) = (StreamRateLimiter::default(), StreamRateLimiter::default());
        slow.count(&rates, ("slow", rate(1)), (1, 1_000));
        free.count(&rates, ("free", rate(0)), (1, 1_000));
        assert!(slow.next_allowed_at().is_some() && free.next_allowed_at().is_none());
        // a stream that sends for two domains is limited by both meters
        free.count(&rates, ("slow", rate(1)), (1, 1));
        assert!(
            free.next_allowed_at() >= slow.next_allowed_at() && free.next_allowed_at().is_some()
        );
        // a new stream does not get a new burst, and other domains are not affected
        drop((slow, free));
        let mut again = StreamRateLimiter::default();
        again.count(&rates, ("slow", rate(1)), (1, 1));
        assert!(again.next_allowed_at().is_some());
        let mut third = StreamRateLimiter::default();
        third.count(&rates, ("third", rate(1)), (1, 1));
        assert!(third.next_allowed_at().is_none());
    }

    #[test]
    fn idle_meters_are_removed() {
        let rates = TrafficMeters::default();
        for number in 0..SWEEP_METERS_MIN {
            StreamRateLimiter::default().count(&rates, (&number.to_string(), rate(1)), (0, 0));
        }
        StreamRateLimiter::default().count(&rates, ("busy", rate(1)), (0, 10));
        let is_stored = |name| rates.meters.lock().all.contains_key(name);
        assert!(is_stored("busy") && !is_stored("7"));
        for number in 0..SWEEP_METERS_MIN {
            StreamRateLimiter::default().count(&rates, (&number.to_string(), rate(1)), (0, 0));
        }
        assert!(is_stored("busy"));
    }

    #[test]
    fn idle_meters_are_rarely_searched_for() {
        let rates = TrafficMeters::default();
        let meter = |number: usize| rates.meter(&number.to_string(), rate(1)).expect("a limit");
        let mut used: Vec<_> = (0..3 * SWEEP_METERS_MIN).map(meter).collect();
        let left_after_sweep = || rates.meters.lock().left_after_sweep;
        assert_eq!(left_after_sweep(), 2 * SWEEP_METERS_MIN, "two sweeps, not one for each meter");
        used.clear();
        used.extend((0..2 * SWEEP_METERS_MIN).map(|number| meter(3 * SWEEP_METERS_MIN + number)));
        assert!(left_after_sweep() < 2 * SWEEP_METERS_MIN, "unused meters are removed");
    }
}
