//! Dates and times as XEP-0082 writes them.

use std::time::SystemTime;

use jabiru_util::unix_time::since_1970;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Parses a date with a time and a time zone. Returns microseconds since 1970, which are negative
/// for earlier dates. Returns `None` if the text is invalid.
pub fn parse(text: &str) -> Option<i64> {
    let nanoseconds = OffsetDateTime::parse(text, &Rfc3339).ok()?.unix_timestamp_nanos();
    i64::try_from(nanoseconds.div_euclid(1_000)).ok()
}

/// Formats a time as in XEP-0082, to the second.
pub fn utc(now: SystemTime) -> String {
    let seconds = since_1970(now).as_secs();
    let now =
        i64::try_from(seconds).ok().and_then(|now| OffsetDateTime::from_unix_timestamp(now).ok());
    let now = now.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = (now.year(), u8::from(now.month()), now.day());
    let (hour, minute, second) = now.to_hms();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Formats a time as in XEP-0082, to the millisecond.
pub fn utc_millis(now: SystemTime) -> String {
    let millis = since_1970(now).subsec_millis();
    format!("{}.{millis:03}Z", utc(now).trim_end_matches('Z'))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[track_caller]
    fn check(seconds: u64, expected: &str) {
        assert_eq!(utc(UNIX_EPOCH + Duration::from_secs(seconds)), expected);
    }

    #[test]
    fn utc_formats_dates() {
        check(0, "1970-01-01T00:00:00Z");
        check(951_782_399, "2000-02-28T23:59:59Z");
        check(951_782_400, "2000-02-29T00:00:00Z");
        check(951_868_800, "2000-03-01T00:00:00Z");
        check(1_709_164_800, "2024-02-29T00:00:00Z");
        check(4_107_542_400, "2100-03-01T00:00:00Z");
        check(1_795_516_496, "2026-11-24T10:34:56Z");
        let moment = UNIX_EPOCH + Duration::from_millis(951_782_400_007);
        assert_eq!(utc_millis(moment), "2000-02-29T00:00:00.007Z");
    }

    #[test]
    fn dates_have_a_time_and_a_zone() {
        assert_eq!(parse("1970-01-01T00:00:01Z"), Some(1_000_000));
        assert_eq!(parse("1969-07-20T21:56:15.5-05:00"), Some(-14_159_024_500_000));
        assert_eq!(parse("2026-02-28T23:59:59.123456789Z"), Some(1_772_323_199_123_456));
        for text in ["", "2026-02-28", "2026-02-30T00:00:00Z", "2026-02-28T00:00:00", "now"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
