//! Remembers the names of removed accounts: to keep them from registration for a time, and to know
//! whether all nodes have heard of the account's end.

use std::time::Duration;

use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::{GlobalTable, PostcardValue};
use jabiru_util::compact::CompactSort;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::accounts::{ACCOUNTS, AccountStore};

/// The last removal of each name.
pub(super) const REMOVED_NAMES: GlobalTable<BareJid, RemovedName> =
    GlobalTable::global(28, "removed accounts").stored_at(Place::settings("removed accounts"));

/// What is remembered of a removed account. New fields may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedName {
    /// When the account was removed, in milliseconds since 1970.
    pub at_millis: u64,
    /// Whether everything that named the account, on all nodes, has heard of its end.
    pub is_complete: bool,
}

impl PostcardValue for RemovedName {}

impl AccountStore {
    /// Sets for how long clients cannot register the name of a removed account.
    #[must_use]
    pub fn with_removed_names_kept(self, removed_names_kept: Duration) -> Self {
        Self { removed_names_kept, ..self }
    }

    /// The last removal of an account with this name, if it is remembered. A removal without a row
    /// of its own, as older versions make it, is known by the tombstone of the account.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn removed_name(&self, account: &BareJid) -> Result<Option<RemovedName>, StoreError> {
        let row = self.durable.global().get(&REMOVED_NAMES, account)?;
        let tombstone = self.rows(account)?.removed_millis(&ACCOUNTS, &())?;
        let later = tombstone.filter(|at_millis| row.is_none_or(|row| row.at_millis < *at_millis));
        Ok(later.map(|at_millis| RemovedName { at_millis, is_complete: false }).or(row))
    }

    /// Builds the change that remembers a removal.
    pub fn removed_name_change(account: &BareJid, removed: RemovedName) -> DurableChange {
        REMOVED_NAMES.put(account, &removed)
    }

    /// Whether clients cannot register this name, because an account had it recently.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn is_name_kept(&self, account: &BareJid) -> Result<bool, StoreError> {
        if self.removed_names_kept.is_zero() || self.exists(account)? {
            return Ok(false);
        }
        let is_recent = self.removed_name(account)?.is_some_and(|removed| self.is_kept(removed));
        Ok(is_recent || self.is_being_removed(account)?)
    }

    /// Whether a removal at this time keeps its name from registration.
    pub fn is_kept(&self, removed: RemovedName) -> bool {
        let age = self.durable.deletion_time_millis().saturating_sub(removed.at_millis);
        Duration::from_millis(age) < self.removed_names_kept
    }

    /// Builds the changes that forget names which are not kept any more. A row stays as long as the
    /// tombstone of its account, which alone would count as a removal that no node has heard of.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn expired_name_changes(&self) -> Result<Vec<DurableChange>, StoreError> {
        let mut changes = Vec::new();
        let mut names = self.durable.global().all(&REMOVED_NAMES)?;
        // tombstones expire in this order, so the later accounts need not be read
        names.compact_sort_by_key(|(_, removed)| removed.at_millis);
        for (account, removed) in names {
            if self.is_kept(removed)
                || self.rows(&account)?.removed_millis(&ACCOUNTS, &())?.is_some()
            {
                break;
            }
            changes.push(REMOVED_NAMES.remove(&account));
        }
        Ok(changes)
    }

    /// Whether this node is the one that removes expired names.
    pub fn is_home_of_removed_names(&self) -> bool {
        self.durable.global().is_home_node(&REMOVED_NAMES)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn removed_name_row_format() {
        let mut wire_format = WireFormatTest::load("account_end", "removed names");
        wire_format.check_encoding(
            "a key",
            &REMOVED_NAMES.remove(&BareJid::parse("a@im").expect("an address")).stored_key()[1..],
        );
        let row = RemovedName { at_millis: 300, is_complete: true };
        wire_format.check_codec(
            "a row",
            &row,
            |row| row.to_row().to_vec(),
            |stored| RemovedName::from_row(stored.to_vec().into()),
        );
        wire_format.finish();
    }
}
