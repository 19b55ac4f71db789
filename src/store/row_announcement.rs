//! Collects the keys of the offline messages and archived messages that this node fetches while it
//! synchronises its rows with another node (a comparison). When the comparison has ended, the keys
//! are reported to the rest of the server, which then delivers the messages to clients. If the keys
//! were reported earlier, clients could get some messages out of order.

use std::collections::BTreeSet;

use crate::events::is_announced;
use crate::{Table, owner_of};

/// Approximate maximum memory for the collected keys, in bytes. When it is reached, the keys are
/// reported without waiting for the end of the comparison. This is an unmeasured default, enough
/// for the keys of 200,000 archived messages.
const BYTES_MAX: usize = 16 << 20;

/// Approximate number of bytes that a collected key takes in memory in addition to its own length.
const KEY_OVERHEAD_BYTES: usize = 48;

/// The keys of the offline messages and archived messages that have been fetched but not reported
/// yet.
#[derive(Debug, Default)]
pub(super) struct RowAnnouncement {
    keys: BTreeSet<Vec<u8>>,
    bytes: usize,
}

impl RowAnnouncement {
    /// Adds those of `stored_keys` that belong to offline messages or archived messages. Other keys
    /// are ignored.
    pub(super) fn add(&mut self, stored_keys: Vec<Vec<u8>>) {
        for mut key in stored_keys.into_iter().filter(|key| is_announced(key)) {
            // one key for each account is enough, because a client fetches all of its messages
            if key.first() == Some(&Table::Offline.prefix()) {
                let owner_bytes = owner_of(key.get(1..).unwrap_or_default()).len();
                key.truncate(1 + owner_bytes);
            }
            let bytes = key.len() + KEY_OVERHEAD_BYTES;
            if self.keys.insert(key) {
                self.bytes += bytes;
            }
        }
    }

    /// Whether the keys take so much memory that the messages must be reported now.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Removes and returns all keys. All offline messages of an account are represented by a single
    /// key, which consists of the table's prefix and the account's name.
    pub(super) fn take(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(self).keys.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_of;
    use crate::layout::row_key;

    #[test]
    fn announcement_has_one_key_for_the_offline_messages_of_an_account() {
        let mut announcement = RowAnnouncement::default();
        let key = |table, owner, rest: &[u8]| row_key(table, &key_of(owner, rest));
        announcement.add(vec![
            key(Table::Archive, "a@im", b"2"),
            key(Table::Offline, "a@im", b"1"),
            key(Table::Offline, "a@im", b"2"),
            key(Table::Offline, "b@im", b"1"),
            key(Table::Roster, "a@im", b"1"),
        ]);
        let offline = ["a@im", "b@im"].map(|owner| row_key(Table::Offline, owner.as_bytes()));
        let archived = [key(Table::Archive, "a@im", b"2")];
        assert_eq!(announcement.take(), [&offline[..], &archived].concat());
        assert!(announcement.take().is_empty());
    }

    #[test]
    fn announcement_does_not_grow_without_limit() {
        let mut announcement = RowAnnouncement::default();
        let mut count = 0_u64;
        while !announcement.is_full() {
            let keys = (count..count + 1_000).map(|number| {
                row_key(Table::Archive, &key_of("romeo@example.org", &number.to_be_bytes()))
            });
            announcement.add(keys.collect());
            count += 1_000;
        }
        assert!((100_000..1_000_000).contains(&count), "{count}");
        announcement.take();
        assert!(!announcement.is_full());
    }
}
