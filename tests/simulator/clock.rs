//! The virtual clock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The monotonic clock at the start: the host has been up for a day.
pub(crate) const MONOTONIC_START: Duration = Duration::from_secs(86_400);

/// The wall clock at the start: 2027-01-01.
pub(crate) const WALL_START: Duration = Duration::from_secs(1_798_761_600);

static NANOS: AtomicU64 = AtomicU64::new(0);

/// The time since the simulation began. Unlike `Instant::now`, this call takes no time.
pub fn now() -> Duration {
    Duration::from_nanos(NANOS.load(Relaxed))
}

pub(crate) fn advance_to(time: Duration) {
    NANOS.fetch_max(nanos(time), Relaxed);
}

pub(crate) fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}
