//! Remembers the names of removed accounts: to keep them from registration for a time, and to know
//! whether all nodes have heard of the account's end.
//!
//! The rows are in the settings table, where older versions of the server keep them too.

use std::time::Duration;

use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::{Table, key_of};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::accounts::AccountStore;

/// First part of a row's key; the account follows.
const NAME: &str = "removed accounts";

/// What is remembered of a removed account. New fields may only be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedName {
    /// When the account was removed, in milliseconds since 1970.
    pub at_millis: u64,
    /// Whether everything that named the account, on all nodes, has heard of its end.
    pub is_complete: bool,
}

impl RemovedName {
    fn decode(stored: &[u8]) -> Option<Self> {
        postcard::from_bytes(stored).ok()
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("it has only fields that postcard knows")
    }
}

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
        let row = self.durable.get(Table::Settings, &key(account))?;
        let row = row.and_then(|row| RemovedName::decode(&row));
        let tombstone = self.durable.removed_millis(Table::Accounts, super::key(account))?;
        let later = tombstone.filter(|at_millis| row.is_none_or(|row| row.at_millis < *at_millis));
        Ok(later.map(|at_millis| RemovedName { at_millis, is_complete: false }).or(row))
    }

    /// Builds the change that remembers a removal.
    pub fn removed_name_change(account: &BareJid, removed: RemovedName) -> DurableChange {
        DurableChange::put(Table::Settings, key(account), removed.encode())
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
        let age = self.durable.cluster_time_millis().saturating_sub(removed.at_millis);
        Duration::from_millis(age) < self.removed_names_kept
    }

    /// Builds the changes that forget names which are not kept any more. A row stays as long as the
    /// tombstone of its account, which alone would count as a removal that no node has heard of.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn expired_name_changes(&self) -> Result<Vec<DurableChange>, StoreError> {
        let mut changes = Vec::new();
        for (account, row) in self.durable.rows_of_owner(Table::Settings, NAME)? {
            if RemovedName::decode(&row).is_some_and(|removed| !self.is_kept(removed))
                && self.durable.removed_millis(Table::Accounts, &account)?.is_none()
            {
                changes.push(DurableChange::remove(Table::Settings, key_of(NAME, &account)));
            }
        }
        Ok(changes)
    }

    /// Whether this node is the one that removes expired names.
    pub fn is_home_of_removed_names(&self) -> bool {
        let members = self.durable.cluster().members();
        members.home_node(NAME.as_bytes()) == members.me()
    }
}

fn key(account: &BareJid) -> Vec<u8> {
    key_of(NAME, account.as_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn removed_name_row_format() {
        let mut wire_format = WireFormatTest::load("account_end", "removed names");
        wire_format.check_encoding("a key", &key(&BareJid::parse("a@im").expect("an address")));
        let row = RemovedName { at_millis: 300, is_complete: true };
        wire_format.check_codec("a row", &row, RemovedName::encode, RemovedName::decode);
        wire_format.finish();
    }
}
