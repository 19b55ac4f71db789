//! Short-lived login tokens, which an application hands to its user in place of the password.

use std::time::{Duration, SystemTime};

use jabiru_host::thread::spawn_blocking;
use jabiru_sasl::temporary_password::TemporaryPassword;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::compact::CompactSort;
use jabiru_util::random_id::random_id;
use jabiru_util::unix_time::{now_millis, system_time};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::accounts::AccountStore;

/// The temporary passwords of each account, by a random id.
pub(super) const TEMPORARY_PASSWORDS: OwnerTable<str, StoredPassword> =
    OwnerTable::of_accounts(93, "temporary passwords").with_backup(BackupPolicy::Excluded);

/// How every temporary password begins, so that secret scanners can recognise one.
const PREFIX: &str = "jabirulogin";

/// How the id of a password begins that was made for an administrator. The API makes none, and none
/// of its passwords may become one when its account is made an administrator.
const ADMINISTRATOR_MARK: &str = "!";

/// Maximum number of valid temporary passwords of an account. A further one replaces the one that
/// would expire first. Unmeasured default: more than the pages that a person has open.
const PASSWORDS_MAX: usize = 20;

/// A row of [`TEMPORARY_PASSWORDS`]. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredPassword {
    /// In milliseconds since 1970.
    expires: u64,
    /// The fingerprint of the account's own password. With another one, this row is void.
    fingerprint: Vec<u8>,
    password: TemporaryPassword,
}

impl PostcardValue for StoredPassword {}

impl AccountStore {
    /// Makes a password with which the account can log in for `lifetime`, or until its own
    /// password changes. Returns it with the time at which it expires.
    ///
    /// # Errors
    /// [`ChangeError::Missing`] if the account does not exist.
    pub async fn issue_temporary_password(
        &self,
        account: &BareJid,
        lifetime: Duration,
        is_administrator: bool,
    ) -> Result<(String, SystemTime), ChangeError> {
        let mut rows = self.durable.load(account.as_str()).await?.all(&TEMPORARY_PASSWORDS)?;
        let credentials = self.login_credentials(account)?.ok_or(ChangeError::Missing)?;
        let fingerprint = credentials.fingerprint();
        let text = format!("{PREFIX}{}", random_id(&mut rand::rng()));
        let secret = zeroize::Zeroizing::new(text.clone());
        let derived = spawn_blocking(move || TemporaryPassword::derive(&secret, &credentials));
        let password = derived.await.map_err(|error| ChangeError::Store(error.to_string()))?;

        let now = now_millis();
        let expires = now.saturating_add(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
        rows.compact_sort_by_key(|(_, row)| row.expires);
        let surplus = (rows.len() + 1).saturating_sub(PASSWORDS_MAX);
        let expired = rows.partition_point(|(_, row)| row.expires <= now);
        let old = rows.iter().take(surplus.max(expired));
        let mut changes: Vec<_> =
            old.map(|(id, _)| TEMPORARY_PASSWORDS.remove(account.as_str(), id)).collect();
        let mark = if is_administrator { ADMINISTRATOR_MARK } else { "" };
        let id = format!("{mark}{:016x}", rand::random::<u64>());
        let row = StoredPassword { expires, fingerprint, password };
        changes.push(TEMPORARY_PASSWORDS.put(account.as_str(), &id, &row));
        self.durable.change(changes).await?;
        Ok((text, system_time(Duration::from_millis(expires))))
    }

    /// The temporary passwords with which the account can log in now.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn temporary_passwords(
        &self,
        account: &BareJid,
        is_administrator: bool,
    ) -> Result<Vec<TemporaryPassword>, StoreError> {
        let mut rows = self.durable.loaded(account.as_str())?.all(&TEMPORARY_PASSWORDS)?;
        rows.retain(|(id, _)| !is_administrator || id.starts_with(ADMINISTRATOR_MARK));
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let fingerprint = self.credentials(account)?.map(|credentials| credentials.fingerprint());
        let now = now_millis();
        let is_valid = |row: &StoredPassword| {
            now < row.expires && Some(&row.fingerprint) == fingerprint.as_ref()
        };
        Ok(rows.into_iter().map(|(_, row)| row).filter(is_valid).map(|row| row.password).collect())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Credentials;
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn a_temporary_password_keeps_its_stored_format() {
        let password = TemporaryPassword::derive("", &Credentials::without_keys());
        let row = StoredPassword { expires: 300, fingerprint: vec![7], password }.to_row();
        assert_eq!((&row[..7], row.len()), (&[0xac, 2, 1, 7, 32, 0xe3, 0xb0][..], 38));
    }

    #[test]
    fn key_of_an_administrator_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("accounts", "temporary passwords");
        let row = TEMPORARY_PASSWORDS.remove("a@b", &format!("{ADMINISTRATOR_MARK}1"));
        wire_format.check_encoding("the key of an administrator", row.stored_key());
        wire_format.finish();
    }
}
