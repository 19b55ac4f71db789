//! Daily upload limit: limits the total size of the upload slots that an account gets per day. The
//! count is kept by the account's home node, which is the node that makes all changes to the
//! account. No I/O.

use std::collections::HashMap;

/// Number of seconds in a day.
const DAY: u64 = 86_400;

/// Total size of the slots granted to each account since midnight (UTC), whether or not they were
/// used. Covers the accounts that have this node as their home node. If an account gets a new home
/// node, its count restarts at zero.
#[derive(Debug, Default)]
pub(super) struct DailyUploads {
    day: u64,
    bytes: HashMap<Box<str>, u64>,
}

impl DailyUploads {
    /// Adds a file's size to the account's total for the current day. `now` is in seconds since
    /// 1970.
    ///
    /// # Errors
    /// Fails if the file would exceed the account's limit. The error is the time at which the next
    /// day begins, in seconds since 1970.
    pub(super) fn count_upload(
        &mut self,
        account: &str,
        bytes: u64,
        bytes_max: u64,
        now: u64,
    ) -> Result<(), u64> {
        let day = now / DAY;
        if self.day != day {
            *self = Self { day, bytes: HashMap::new() };
        }
        let uploaded = self.bytes.get(account).copied().unwrap_or_default().saturating_add(bytes);
        if uploaded > bytes_max {
            return Err((day + 1) * DAY);
        }
        self.bytes.insert(account.into(), uploaded);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_uploads_are_limited() {
        let mut uploads = DailyUploads::default();
        let mut count = |account, bytes, now| uploads.count_upload(account, bytes, 100, now);
        assert_eq!(count("a", 60, DAY), Ok(()));
        assert_eq!(count("a", 41, 2 * DAY - 1), Err(2 * DAY));
        // refused uploads do not count
        assert_eq!(count("a", 40, 2 * DAY - 1), Ok(()));
        assert_eq!(count("b", 100, 2 * DAY - 1), Ok(()));
        assert_eq!(count("a", u64::MAX, 2 * DAY), Err(3 * DAY));
        assert_eq!(count("a", 100, 2 * DAY), Ok(()));
    }
}
