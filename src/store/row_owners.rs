//! Decides which account a row belongs to. If an account is removed and created again, a node that
//! missed the removal may still have rows of the former account. The new account must not see these
//! rows.

use crate::store::change::DurableChange;
use crate::store::engine::{StoreError, StoreReader};
use crate::store::fields::{FieldTimes, split_field_times};
use crate::store::incarnation::{change_id, incarnation_tag, removal_change_id};
use crate::store::layout::row_key;
#[cfg(test)]
use crate::store::row::hlc_from_millis;
use crate::store::row::{DurableRow, millis_from_hlc};
use crate::store::{DurableTables, Table, owner_of};

/// Distinguishes an account from former and later accounts of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccountIncarnation(u64);

impl AccountIncarnation {
    /// The incarnation of an account that was created at this time, in milliseconds since 1970.
    #[cfg(test)]
    pub(crate) fn of(millis: u64) -> Self {
        Self(hlc_from_millis(millis))
    }

    /// A hash of the time of creation, which distinguishes the account from others of the same
    /// name; never 0.
    pub fn tag(self) -> u32 {
        incarnation_tag(self.0)
    }

    /// When the account was created, in milliseconds since 1970. The clocks may have been wrong at
    /// that time.
    pub fn created_millis(self) -> u64 {
        millis_from_hlc(self.0)
    }
}

/// The times when the fields of an account's row were last written (`fields`). `stored`: the
/// encoded row. `None`: there is no such account, or an older version of the program, which does
/// not record these times, has written the row.
pub(super) fn account_times(stored: Option<Vec<u8>>) -> Option<FieldTimes> {
    split_field_times(&DurableRow::decode(&stored?)?.value?).1
}

/// Remembers the account that was looked up last, and when the fields of its row were written.
/// Useful because rows are read in the order of their owners.
#[derive(Debug, Default)]
pub(super) struct RowOwnerCache {
    last_account: Option<(Vec<u8>, Option<FieldTimes>)>,
}

impl RowOwnerCache {
    /// Whether a row, given by its key in the store, belongs to the present account, and not to a
    /// removed one of the same name. Always true for tables that do not belong to accounts.
    pub(super) fn is_owned(
        &mut self,
        reader: &dyn StoreReader,
        stored_key: &[u8],
        row: &DurableRow,
    ) -> Result<bool, StoreError> {
        let Some((prefix, key)) = stored_key.split_first() else { return Ok(true) };
        if !Table::of_prefix(*prefix).is_some_and(Table::belongs_to_accounts) {
            return Ok(true);
        }
        Ok(self.account_times(reader, owner_of(key))?.is_none_or(|account| account.owns(row)))
    }

    /// The times when the fields of an account's row were written. `None`: there is no such
    /// account, or an older version of the program has written the row.
    pub(super) fn account_times(
        &mut self,
        reader: &dyn StoreReader,
        owner: &[u8],
    ) -> Result<Option<&FieldTimes>, StoreError> {
        if self.last_account.as_ref().is_none_or(|(name, _)| name != owner) {
            let times = account_times(reader.get(&row_key(Table::Accounts, owner))?);
            self.last_account = Some((owner.to_vec(), times));
        }
        Ok(self.last_account.as_ref().and_then(|(_, account)| account.as_ref()))
    }
}

impl DurableTables {
    /// The incarnation of an account; `None`: there is no such account, or an older version has
    /// created it.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn incarnation(&self, account: &str) -> Result<Option<AccountIncarnation>, StoreError> {
        let account = self.account_times(account.as_bytes())?;
        Ok(account
            .filter(|account| account.incarnation > 0)
            .map(|account| AccountIncarnation(account.incarnation)))
    }

    pub(super) fn account_times(&self, owner: &[u8]) -> Result<Option<FieldTimes>, StoreError> {
        Ok(account_times(self.store.get(&row_key(Table::Accounts, owner))?))
    }

    /// Chooses the number of a change. It contains a hash of the time when the account or chat room
    /// was created, so that the written rows do not count for a later one of the same name. The
    /// other bits are random, except in the removal of an account or a room.
    pub(super) fn new_change_id(&self, changes: &[DurableChange]) -> u64 {
        let random = rand::random();
        let Some(first) = changes.first() else { return random };
        let has_fields = self.field_codecs.iter().any(|codec| codec.table == first.table);
        let table = if has_fields { first.table } else { Table::Accounts };
        let key = if has_fields { &first.key } else { owner_of(&first.key) };
        if !has_fields && !first.table.belongs_to_accounts() {
            return random;
        }
        // an account that cannot be read has no known incarnation
        let Ok(Some(stored)) = self.store.get(&row_key(table, key)) else { return random };
        let Some(row) = DurableRow::decode(&stored).filter(|row| row.value.is_some()) else {
            return random;
        };
        let incarnation =
            account_times(Some(row.encode())).map_or(0, |account| account.incarnation);
        match has_fields && first.value.is_none() && changes.len() == 1 {
            true => removal_change_id(incarnation),
            false => change_id(incarnation, random),
        }
    }
}
