//! Stores the accounts' keys for SCRAM-SHA-512. The keys are not in the table `accounts`, because
//! rows of that table have no place for them.
//!
//! If `[sasl]` enables SCRAM-SHA-512 ([`AccountStore::with_sha512_keys`]), the server derives the
//! keys when it sees the password. That happens when the password is set, and when a client logs in
//! with PLAIN. A client that logs in with another SCRAM mechanism can also send the keys
//! (XEP-0480). A password change on any node invalidates the old password's keys.
//!
//! Keys that are obtained during a login are stored in a separate row for each password. A login
//! that overlaps with a password change therefore cannot overwrite the new password's keys.

use bytes::Bytes;
use jabiru_sasl::credentials::Credentials;
use jabiru_sasl::hash::HashFunction;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::OwnerTable;
use jabiru_util::info;
use jabiru_xmpp::jid::BareJid;

use crate::accounts::AccountStore;
use crate::accounts::login_tokens::within_login_time;

/// An account's keys for SCRAM-SHA-512. The row with the empty key has those that were stored with
/// the password; the others have a [`login_key`].
pub(super) const SHA512_KEYS: OwnerTable<[u8], Bytes> =
    OwnerTable::of_accounts(18, "keys for SCRAM-SHA-512")
        .stored_at(Place::shared(8, b"scram-sha-512"));

/// The beginning of each [`login_key`].
const LOGIN_PREFIX: &[u8] = b" ";

impl AccountStore {
    /// Returns the credentials for a login, or `None` if the account does not exist. If `[sasl]`
    /// enables SCRAM-SHA-512, the credentials include any keys that the account has for it.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn login_credentials(&self, account: &BareJid) -> Result<Option<Credentials>, StoreError> {
        match self.has_sha512_keys {
            true => self.all_credentials(account),
            false => self.credentials(account),
        }
    }

    /// Returns the account's credentials, or `None` if the account does not exist. Stored keys for
    /// SCRAM-SHA-512 are included even if `[sasl]` does not enable that mechanism.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn all_credentials(&self, account: &BareJid) -> Result<Option<Credentials>, StoreError> {
        let Some(mut credentials) = self.credentials(account)? else { return Ok(None) };
        for key in [Vec::new(), login_key(&credentials)] {
            if let Some(stored) = self.rows(account)?.get(&SHA512_KEYS, &key)? {
                credentials.decode_sha512(&stored);
            }
            if credentials.keys(HashFunction::Sha512).is_some() {
                break;
            }
        }
        Ok(Some(credentials))
    }

    /// Whether an account lacks the keys for SCRAM-SHA-512. Returns `false` if an external service
    /// checks the account's password, because no keys are needed then.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn lacks_sha512_keys(&self, account: &BareJid) -> Result<bool, StoreError> {
        let credentials = self.all_credentials(account)?;
        let lacks = |credentials: Credentials| credentials.keys(HashFunction::Sha512).is_none();
        Ok(self.auth_service(account).is_none() && credentials.is_some_and(lacks))
    }

    /// Stores the account's keys for SCRAM-SHA-512 from `credentials`. Called after a login in
    /// which the server has seen the password or has received the keys. Does nothing if the account
    /// was removed or got another password during the login.
    pub async fn add_sha512_keys(&self, account: &BareJid, credentials: &Credentials) {
        let current = self.credentials(account).ok().flatten();
        if current.is_some_and(|current| current.fingerprint() == credentials.fingerprint()) {
            self.store_sha512_keys(account, login_keys_change(account, credentials)).await;
        }
    }

    /// Builds the row changes that replace an account's keys for SCRAM-SHA-512 when its password
    /// changes. `credentials` contains the keys of the new password.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub(super) fn new_sha512_keys_changes(
        &self,
        account: &BareJid,
        credentials: &Credentials,
    ) -> Result<Vec<DurableChange>, StoreError> {
        // also remove the keys of earlier passwords, which a login that finished late may have
        // stored
        let rows = self.rows(account)?.starting_with(&SHA512_KEYS, LOGIN_PREFIX)?;
        let removals = rows.iter().map(|(key, _)| SHA512_KEYS.remove(account.as_str(), key));
        Ok(sha512_keys_change(account, credentials).into_iter().chain(removals).collect())
    }

    /// Applies `change`, which stores an account's keys for SCRAM-SHA-512. Does nothing if `change`
    /// is `None`. A failure is only logged, because the account can still log in with other
    /// mechanisms.
    pub(super) async fn store_sha512_keys(&self, account: &BareJid, change: Option<DurableChange>) {
        let Some(change) = change else { return };
        if let Err(error) = within_login_time(self.durable.change([change])).await {
            info!(%account, %error, "cannot store the account's keys for SCRAM-SHA-512");
        }
    }
}

/// Builds the row change that stores an account's keys for SCRAM-SHA-512. Returns `None` if
/// `credentials` has no such keys.
///
/// For a new account, create the account first, and apply this change in a later transaction. The
/// store can mark the row as belonging to the account only if the account already exists. Without
/// that mark, the account does not see the row.
pub fn sha512_keys_change(account: &BareJid, credentials: &Credentials) -> Option<DurableChange> {
    let keys = credentials.encode_sha512();
    (!keys.is_empty()).then(|| SHA512_KEYS.put(account.as_str(), b"", &keys.into()))
}

/// Builds the row change that stores SCRAM-SHA-512 keys obtained during a login. Returns `None` if
/// `credentials` has no such keys.
///
/// The change writes to the row at [`login_key`], so it cannot overwrite the keys that a concurrent
/// password change has stored.
fn login_keys_change(account: &BareJid, credentials: &Credentials) -> Option<DurableChange> {
    let keys = credentials.encode_sha512();
    let key = login_key(credentials);
    (!keys.is_empty()).then(|| SHA512_KEYS.put(account.as_str(), &key, &keys.into()))
}

/// Returns the key of the row for SCRAM-SHA-512 keys that were obtained during a login. Each
/// password has its own row, identified by the fingerprint of `credentials`.
fn login_key(credentials: &Credentials) -> Vec<u8> {
    [LOGIN_PREFIX, &credentials.fingerprint()].concat()
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Iterations;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn scram_sha_512_keys_of_a_late_login_do_not_replace_those_of_a_new_password() {
        let account = BareJid::parse("romeo@example.org").expect("an address");
        let credentials = |password| {
            let iterations = Iterations::try_from(4096).expect("allowed");
            let mut credentials =
                Credentials::from_password(password, [7; 16], iterations).expect("valid");
            credentials.add_sha512(password);
            credentials
        };
        let (old, new) = (credentials("pencil"), credentials("crayon"));
        let late = login_keys_change(&account, &old).expect("it has keys");
        let new = [sha512_keys_change(&account, &new), login_keys_change(&account, &new)];
        for change in new.iter().flatten() {
            assert_ne!(late.stored_key(), change.stored_key());
        }
    }

    #[test]
    fn scram_sha_512_keys_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("accounts", "scram-sha-512");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        let key = |key: &[u8]| SHA512_KEYS.remove(account.as_str(), key).stored_key()[1..].to_vec();
        wire_format.check_encoding("a key", &key(b""));
        let iterations = Iterations::try_from(4096).expect("allowed");
        let without = || Credentials::from_password("pencil", [7; 16], iterations).expect("valid");
        wire_format.check_encoding("a key after a login", &key(&login_key(&without())));
        let mut credentials = without();
        credentials.add_sha512("pencil");
        wire_format.check_codec("keys", &credentials, Credentials::encode_sha512, |stored| {
            let mut decoded = without();
            decoded.decode_sha512(stored);
            Some(decoded)
        });
        wire_format.finish();
    }
}
