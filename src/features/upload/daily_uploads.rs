//! Limits the total size of the files for which an account gets upload slots in a day. They are
//! counted by the account's home node: the node where changes of the account are made. No I/O.

use std::collections::HashMap;

/// Seconds of a day.
const DAY: u64 = 86_400;

/// For each account whose home node is this one, the total size of the slots granted since midnight
/// (UTC), whether they were used or not. If an account's home node changes, the new home node
/// starts to count at 0.
#[derive(Debug, Default)]
pub(super) struct DailyUploads {
    day: u64,
    bytes: HashMap<Box<str>, u64>,
}

impl DailyUploads {
    /// Counts a file for which a slot is requested at `now`, in seconds since 1970.
    ///
    /// # Errors
    /// The time at which the next day begins, in seconds since 1970, if the file would exceed the
    /// account's limit.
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
