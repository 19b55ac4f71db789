//! Conversions between [`SystemTime`] and the time since 1970, which is stored and sent to other
//! nodes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time since 1970; zero for earlier times.
pub fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// A time in microseconds since 1970; 0 for earlier times.
pub fn micros(time: SystemTime) -> u64 {
    u64::try_from(since_1970(time).as_micros()).unwrap_or(u64::MAX)
}

/// The current time in seconds since 1970.
pub fn now_seconds() -> u64 {
    since_1970(SystemTime::now()).as_secs()
}

/// The current time in milliseconds since 1970.
pub fn now_millis() -> u64 {
    u64::try_from(since_1970(SystemTime::now()).as_millis()).unwrap_or(u64::MAX)
}

/// The reverse of [`since_1970`]. Returns 1970 if the time is too late for a [`SystemTime`].
pub fn system_time(since_1970: Duration) -> SystemTime {
    UNIX_EPOCH.checked_add(since_1970).unwrap_or(UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_times_have_a_value() {
        let time = system_time(Duration::from_micros(1_500_000));
        assert_eq!((since_1970(time).as_millis(), micros(time)), (1_500, 1_500_000));
        assert_eq!(micros(UNIX_EPOCH - Duration::from_secs(1)), 0);
        assert_eq!(system_time(Duration::MAX), UNIX_EPOCH);
        assert_eq!(now_millis() / 10_000, now_seconds() / 10);
    }
}
