//! The size of the pages of rows that a comparison requests. It adapts to the speed of the
//! connection, so that a page over a slow connection arrives before its timeout, and heartbeats and
//! messages between the nodes do not wait long behind it.

use crate::store::clock::ClockReading;
use crate::store::requests::PageLimit;

/// The size of the first page, in bytes. Unmeasured default: a connection with 250 kbit/s transfers
/// it in two seconds.
const FIRST_BYTES: u32 = 64 << 10;

/// The smallest page, in bytes. It has room for at least a few rows. Unmeasured default.
const BYTES_MIN: u32 = 16 << 10;

/// The largest page, in bytes. Other nodes send no larger ones, even on request (`read_requests`).
const BYTES_MAX: u32 = 512 << 10;

/// If a page arrives within this time, in milliseconds, the next page is twice as large. Unmeasured
/// default.
const QUICK_MILLIS: u64 = 200;

/// If a page takes this long, in milliseconds, the next page has half its size. Unmeasured default.
const SLOW_MILLIS: u64 = 500;

/// Computes the size of the next page of rows from the time in which the last page arrived.
#[derive(Debug)]
pub(super) struct PageSize {
    bytes: u32,
    /// When the last page was requested, by the steady clock.
    requested_at: u64,
}

impl Default for PageSize {
    fn default() -> Self {
        Self { bytes: FIRST_BYTES, requested_at: 0 }
    }
}

impl PageSize {
    /// Records that a page is requested now, and returns the limit for its size.
    pub(super) fn request(&mut self, at: ClockReading) -> PageLimit {
        self.requested_at = at.steady;
        PageLimit { bytes: self.bytes }
    }

    /// Records that the requested page has arrived, and adapts the size of the next one.
    pub(super) fn record_answer(&mut self, at: ClockReading) {
        self.bytes = match at.steady.saturating_sub(self.requested_at) {
            ..=QUICK_MILLIS => (self.bytes * 2).min(BYTES_MAX),
            SLOW_MILLIS.. => (self.bytes / 2).max(BYTES_MIN),
            _ => self.bytes,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates the transfer of 20 pages over a connection with this speed, and returns the size
    /// of the last one.
    fn size_at(bytes_per_second: u64) -> u32 {
        let (mut size, mut at) = (PageSize::default(), ClockReading { steady: 0, wall: 0 });
        for _ in 0..20 {
            let limit = size.request(at);
            at.steady += u64::from(limit.bytes) * 1_000 / bytes_per_second;
            size.record_answer(at);
        }
        size.bytes
    }

    #[test]
    fn page_size_adapts_to_the_speed_of_the_connection() {
        assert_eq!(size_at(100_000_000), BYTES_MAX);
        assert_eq!(size_at(1), BYTES_MIN);
        for bytes_per_second in [50_000, 100_000, 200_000, 500_000, 1_000_000] {
            let millis = u64::from(size_at(bytes_per_second)) * 1_000 / bytes_per_second;
            assert!(millis < SLOW_MILLIS, "{bytes_per_second} bytes per second: {millis} ms");
        }
    }
}
