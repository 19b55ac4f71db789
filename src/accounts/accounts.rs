//! The accounts of this server. They are stored in the durable table `accounts`, which every node
//! has on its disk. The table holds salted keys, never the passwords themselves.
//!
//! After a network split, conflicting versions of an account's row are merged field by field
//! ([`ACCOUNTS`]). The fields are the password, the ban and the removal mark. For each field, the
//! latest change wins.
//!
//! Methods that change an existing row read it first, so they must not run concurrently. They must
//! be called on the account's home node, the only node that may change the account (see
//! `account_commands`).

mod awaited_accounts;
pub mod external_accounts;
pub mod login_tokens;
pub mod removed_names;
pub mod sha512_keys;
mod temporary_passwords;
mod token_identities;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_host::thread::spawn_blocking;
use jabiru_sasl::credentials::{Credentials, InvalidPassword, Iterations, SALT_BYTES};
use jabiru_store::DurableTables;
use jabiru_store::backup::restore::AccountLikeness;
use jabiru_store::budget::Need;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange, Precondition};
use jabiru_store::engine::StoreError;
use jabiru_store::merge::fields::{FieldValues, without_field_times};
use jabiru_store::reads::owner_rows::{OwnerRows, Page};
use jabiru_store::schema::{IndexTerms, IndexedRow, TableSchema};
use jabiru_store::table::OwnerTable;
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_util::unix_time::{now_seconds, system_time};
use jabiru_xmpp::jid::BareJid;
use rand::TryRng;
use serde::{Deserialize, Serialize};

use crate::accounts::external_accounts::ExternalAccounts;
use crate::accounts::sha512_keys::sha512_keys_change;
use crate::guests::is_guest;

/// How long the creation of an account waits for this node's clock to reach the time of the request.
/// This is an unmeasured default.
const CLOCK_WAIT_MILLIS_MAX: u64 = 1_000;

/// The row of each account, with its field times. The index has the times of removed and recreated
/// accounts.
pub const ACCOUNTS: OwnerTable<(), Bytes> = OwnerTable::of_names(1, "accounts")
    .with_need(Need::Required)
    .merged_by_fields(split, join)
    .with_details(details)
    .indexed(terms);

/// The label of an account that is being removed. Any other has `@` and its domain.
const BEING_REMOVED: &str = "being removed";

/// The tables of accounts and of their credentials.
pub(super) const TABLES: &[TableSchema] = &[
    ACCOUNTS.schema(),
    external_accounts::ANSWERS.schema(),
    login_tokens::LOGIN_TOKENS.schema(),
    removed_names::REMOVED_NAMES.schema(),
    sha512_keys::SHA512_KEYS.schema(),
    temporary_passwords::TEMPORARY_PASSWORDS.schema(),
    token_identities::IDENTITIES.schema(),
];

const PASSWORD: &[u8] = b"password";
const BAN: &[u8] = b"ban";
const REMOVAL: &[u8] = b"leaving";
/// Field name under which a merge keeps the bytes at the end of a row: the [`AccountNonce`], and
/// what a newer version of the server has appended.
const NEWER_FIELDS: &[u8] = b"more";

/// Maximum number of rows that [`AccountStore::list`] and similar methods read for one page.
const LIST_ROWS: usize = 1_000;

/// Random bytes that tell an account from all others that have had its name. They end the row of
/// an account that was created with protocol 5 or later. Its occupant ids depend on them.
pub type AccountNonce = [u8; 8];

/// The accounts of all domains of this server.
#[derive(Debug)]
pub struct AccountStore {
    pub(super) durable: Arc<DurableTables>,
    iterations: Iterations,
    /// Whether accounts get keys for SCRAM-SHA-512.
    pub(super) has_sha512_keys: bool,
    /// The external services that manage the accounts of some domains.
    pub(super) external: ExternalAccounts,
    /// For how long clients cannot register the name of a removed account.
    removed_names_kept: Duration,
    awaited: awaited_accounts::AwaitedAccounts,
}

/// The ban of a disabled account: its reason, and when it began. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountBan {
    /// The reason that the operator gave. May be empty.
    pub reason: String,
    /// When the account was disabled, in seconds since 1970. 0 if that is unknown.
    since: u64,
}

/// A row of the table `accounts`: the credentials of one account, and whether it is banned or being
/// removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AccountRow {
    credentials: Credentials,
    status: AccountStatus,
}

/// The part of an account's row that says whether the account is banned or being removed. It is
/// encoded after the credentials, and is missing in rows from the first version of the server. New
/// fields may only be appended.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AccountStatus {
    ban: Option<AccountBan>,
    /// Whether the account is being removed: it no longer exists for users, but some of its data
    /// may still be there.
    is_being_removed: bool,
}

/// One page of accounts, sorted by address, and the address at which the next page starts. That
/// address is `None` on the last page. A page can be empty even if more pages follow.
pub type AccountPage<T> = (Vec<T>, Option<String>);

/// Why a password could not be hashed.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// The password is not acceptable.
    #[error(transparent)]
    Password(#[from] InvalidPassword),
    /// The operating system returned no random bytes.
    #[error("cannot get random bytes for a salt")]
    Random,
}

impl AccountBan {
    /// A ban that starts now.
    pub fn now(reason: String) -> Self {
        Self { reason, since: now_seconds() }
    }

    /// A ban that started at `since`, in seconds since 1970; 0 if that is unknown.
    pub fn at(reason: String, since: u64) -> Self {
        Self { reason, since }
    }

    /// When the ban started; 1970 if that is unknown.
    pub fn since(&self) -> SystemTime {
        system_time(Duration::from_secs(self.since))
    }
}

impl AccountRow {
    pub(super) fn decode(stored: &[u8]) -> Option<Self> {
        Self::decode_prefix(without_field_times(stored)).map(|(row, _)| row)
    }

    /// Decodes the row at the start of `stored`. Returns the row and any trailing bytes, which a
    /// newer version of this server may have appended. Returns `None` if the row is invalid.
    fn decode_prefix(stored: &[u8]) -> Option<(Self, &[u8])> {
        let (credentials, rest): (Credentials, _) = postcard::take_from_bytes(stored).ok()?;
        let (mut status, rest): (AccountStatus, _) = match rest {
            [] => (AccountStatus::default(), rest),
            rest => postcard::take_from_bytes(rest).ok()?,
        };
        // the account was disabled by a version that did not store a reason
        if credentials.is_disabled && status.ban.is_none() {
            status.ban = Some(AccountBan { reason: String::new(), since: 0 });
        }
        Some((Self { credentials, status }, rest))
    }

    /// The field [`NEWER_FIELDS`] of a stored row.
    fn suffix(stored: &[u8]) -> &[u8] {
        Self::decode_prefix(without_field_times(stored)).map(|(_, rest)| rest).unwrap_or_default()
    }

    pub(super) fn encode(mut self) -> Vec<u8> {
        // versions that do not know bans see the account as disabled
        self.credentials.is_disabled = self.status.ban.is_some();
        postcard::to_vec(&(self.credentials, self.status))
            .expect("an account has only fields that postcard knows")
    }
}

/// Compares the row of an account in a backup with the current one.
pub fn compare_rows(backup: &[u8], current: &[u8]) -> AccountLikeness {
    let (Some(backup), Some(current)) = (AccountRow::decode(backup), AccountRow::decode(current))
    else {
        return AccountLikeness::OtherKeys;
    };
    let has_no_keys = |row: &AccountRow| {
        row.credentials.fingerprint() == Credentials::without_keys().fingerprint()
    };
    if current.status.is_being_removed {
        AccountLikeness::BeingRemoved
    } else if backup.credentials.shares_keys_with(&current.credentials) {
        AccountLikeness::SameKeys
    } else if has_no_keys(&backup) && has_no_keys(&current) {
        AccountLikeness::NoKeys
    } else {
        AccountLikeness::OtherKeys
    }
}

/// What the view `accounts` of a database shows.
fn details(_: &[u8], stored: &[u8]) -> Option<serde_json::Value> {
    let AccountStatus { ban, is_being_removed } = AccountRow::decode(stored)?.status;
    let ban_reason = ban.map(|ban| ban.reason);
    Some(serde_json::json!({ "ban_reason": ban_reason, "is_being_removed": is_being_removed }))
}

fn terms(row: &IndexedRow<'_>) -> IndexTerms {
    if AccountRow::decode_prefix(row.value).is_some_and(|(row, _)| row.status.is_being_removed) {
        return IndexTerms::labels([BEING_REMOVED]);
    }
    IndexTerms::labels(row.owner.split_once('@').map(|(_, domain)| format!("@{domain}")))
}

fn split(stored: &[u8]) -> Option<FieldValues> {
    let (AccountRow { mut credentials, status }, rest) = AccountRow::decode_prefix(stored)?;
    credentials.is_disabled = false;
    let mut fields = FieldValues::from([(PASSWORD.to_vec(), postcard::to_vec(&credentials).ok()?)]);
    if let Some(ban) = status.ban {
        fields.insert(BAN.to_vec(), postcard::to_vec(&ban).ok()?);
    }
    if status.is_being_removed {
        fields.insert(REMOVAL.to_vec(), Vec::new());
    }
    if !rest.is_empty() {
        fields.insert(NEWER_FIELDS.to_vec(), rest.to_vec());
    }
    Some(fields)
}

fn join(fields: &FieldValues) -> Option<Vec<u8>> {
    let credentials = postcard::from_bytes(fields.get(PASSWORD)?).ok()?;
    let ban = fields.get(BAN).map(|ban| postcard::from_bytes(ban)).transpose().ok()?;
    let status = AccountStatus { ban, is_being_removed: fields.contains_key(REMOVAL) };
    let mut stored = AccountRow { credentials, status }.encode();
    stored.extend(fields.get(NEWER_FIELDS).into_iter().flatten());
    Some(stored)
}

impl AccountStore {
    /// Creates the store for the accounts in `durable`. `iterations` is the SCRAM iteration count
    /// for new passwords.
    pub fn new(durable: Arc<DurableTables>, iterations: Iterations) -> Self {
        Self {
            durable,
            iterations,
            has_sha512_keys: false,
            external: ExternalAccounts::default(),
            removed_names_kept: Duration::ZERO,
            awaited: Default::default(),
        }
    }

    /// Sets whether accounts get keys for SCRAM-SHA-512, and can log in with them.
    #[must_use]
    pub fn with_sha512_keys(self, has_sha512_keys: bool) -> Self {
        Self { has_sha512_keys, ..self }
    }

    /// Adds the external services that manage the accounts of some domains.
    #[must_use]
    pub fn with_services(self, external: ExternalAccounts) -> Self {
        Self { external, ..self }
    }

    /// Must precede the check of a password or a token: this node's disk may lack their last change.
    ///
    /// # Errors
    /// [`StoreError`]: the proof cannot be checked now.
    pub async fn load_credentials(&self, account: &BareJid) -> Result<(), StoreError> {
        self.durable.make_current(account.as_str(), TABLES).await?;
        self.durable.load_or_fail(account.as_str()).await?;
        self.check_not_awaited(account)
    }

    /// Whether the account exists.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn exists(&self, account: &BareJid) -> Result<bool, StoreError> {
        let Some(stored) = self.rows(account)?.get(&ACCOUNTS, &())? else {
            return Ok(false);
        };
        // a row that cannot be decoded still belongs to an account
        Ok(AccountRow::decode(&stored).is_none_or(|row| !row.status.is_being_removed))
    }

    /// Whether an account is being removed.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn is_being_removed(&self, account: &BareJid) -> Result<bool, StoreError> {
        Ok(self.row(account)?.is_some_and(|row| row.status.is_being_removed))
    }

    /// The account's credentials, which verify its password. `None` if the account does not exist.
    ///
    /// # Errors
    /// [`StoreError`]: it is unknown whether the account exists.
    pub fn credentials(&self, account: &BareJid) -> Result<Option<Credentials>, StoreError> {
        let row = self.row(account)?.filter(|row| !row.status.is_being_removed);
        Ok(row.map(|row| row.credentials))
    }

    /// The account's ban, if it has one.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn ban(&self, account: &BareJid) -> Result<Option<AccountBan>, StoreError> {
        Ok(self.row(account)?.and_then(|row| row.status.ban))
    }

    /// Whether sessions of the account are allowed: it exists and is not disabled.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn may_be_used(&self, account: &BareJid) -> Result<bool, StoreError> {
        let credentials = self.credentials(account)?;
        Ok(credentials.is_some_and(|credentials| !credentials.is_disabled))
    }

    /// Like [`Self::may_be_used`], for a session that goes on. That may be a guest's.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn may_go_on(&self, account: &BareJid) -> Result<bool, StoreError> {
        Ok(is_guest(account.as_str()) || self.may_be_used(account)?)
    }

    /// Derives the keys of a new password. This is slow by design, so it runs on a blocking thread.
    ///
    /// # Errors
    /// [`HashError`], for example if the password is too long.
    pub async fn hash(&self, password: &str) -> Result<Credentials, HashError> {
        self.derive_keys(password, self.has_sha512_keys).await
    }

    /// Derives the keys of a new password, and blocks the calling thread meanwhile.
    ///
    /// # Errors
    /// [`HashError`], for example if the password is too long.
    pub fn hash_blocking(&self, password: &str) -> Result<Credentials, HashError> {
        derive_keys(password, self.iterations, self.has_sha512_keys)
    }

    pub(super) async fn derive_keys(
        &self,
        password: &str,
        with_sha512: bool,
    ) -> Result<Credentials, HashError> {
        let password = zeroize::Zeroizing::new(password.to_owned());
        let iterations = self.iterations;
        let hashed = spawn_blocking(move || derive_keys(&password, iterations, with_sha512));
        hashed.await.map_err(|_| HashError::Random)?
    }

    /// Creates an account. `asked_millis` is the cluster time of the request, if that is known.
    ///
    /// # Errors
    /// [`ChangeError`]. An account that is still being removed counts as existing.
    pub async fn add(
        &self,
        account: &BareJid,
        credentials: Credentials,
        asked_millis: Option<u64>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let sha512_keys = sha512_keys_change(account, &credentials);
        let mut creation = self.creation_change(account, credentials);
        if let Some(millis) = asked_millis {
            creation = creation.created_at(self.creation_millis(account, millis).await?);
        }
        let confirmation = self.durable.change([creation]).await?;
        self.store_sha512_keys(account, sha512_keys).await;
        Ok(confirmation)
    }

    /// The incarnation that a request creates, which is the same at each node that carries it out. It
    /// follows the end of a former account, and is not in the future: messages before it are hidden.
    async fn creation_millis(&self, account: &BareJid, asked: u64) -> Result<u64, StoreError> {
        let ended = self.removed_name(account)?.map_or(0, |removed| removed.at_millis);
        let millis = asked.max(ended.saturating_add(1));
        let ahead = millis.saturating_sub(self.durable.cluster_time_millis());
        if ahead > CLOCK_WAIT_MILLIS_MAX {
            return Ok(self.durable.cluster_time_millis());
        }
        if ahead > 0 {
            tokio::time::sleep(Duration::from_millis(ahead)).await;
        }
        Ok(millis)
    }

    /// Builds the database change that creates an account, without applying it. The caller must
    /// apply it before the changes to the account's other rows.
    pub fn creation_change(&self, account: &BareJid, credentials: Credentials) -> DurableChange {
        self.creation_change_with_ban(account, credentials, None)
    }

    /// Like [`Self::creation_change`], for an account that may be banned from its start.
    pub fn creation_change_with_ban(
        &self,
        account: &BareJid,
        credentials: Credentials,
        ban: Option<AccountBan>,
    ) -> DurableChange {
        let status = AccountStatus { ban, ..AccountStatus::default() };
        let mut row = AccountRow { credentials, status }.encode();
        row.extend(rand::random::<AccountNonce>());
        ACCOUNTS.put(account.as_str(), &(), &row.into()).with_precondition(Precondition::Absent)
    }

    /// Sets the account's password. The keys for SCRAM-SHA-512 are written in the same transaction,
    /// so that clients that choose this mechanism can log in with the new password.
    ///
    /// # Errors
    /// [`ChangeError`], for example if the account does not exist.
    pub async fn set_credentials(
        &self,
        account: &BareJid,
        credentials: Credentials,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let sha512_keys = self.new_sha512_keys_changes(account, &credentials)?;
        self.edit(account, PASSWORD, |row| row.credentials = credentials, sha512_keys).await
    }

    /// Disables an account, or enables it again if `ban` is `None`.
    ///
    /// # Errors
    /// [`ChangeError`], for example if the account does not exist.
    pub async fn set_ban(
        &self,
        account: &BareJid,
        ban: Option<AccountBan>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.edit(account, BAN, |row| row.status.ban = ban, Vec::new()).await
    }

    /// Marks an account as being removed: it no longer exists for users, and its data may be
    /// deleted. Repeating this changes nothing.
    ///
    /// # Errors
    /// [`ChangeError`], for example if the account does not exist.
    pub async fn begin_removal(
        &self,
        account: &BareJid,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let (stored, mut row) = self.read(account)?.ok_or(ChangeError::Missing)?;
        row.status.is_being_removed = true;
        self.put(account, REMOVAL, stored, row, Vec::new()).await
    }

    /// Deletes the row of an account whose other data has been removed.
    ///
    /// # Errors
    /// [`ChangeError`], for example if the account does not exist.
    pub async fn finish_removal(
        &self,
        account: &BareJid,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let change =
            ACCOUNTS.remove(account.as_str(), &()).with_precondition(Precondition::Present);
        self.durable.change([change]).await
    }

    /// A page of all accounts. It starts at the address `from`, or at the first account if `from`
    /// is empty.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn list(&self, from: &str) -> Result<AccountPage<String>, StoreError> {
        let name = |name, row: Option<AccountRow>| {
            let exists = row.is_none_or(|row| !row.status.is_being_removed);
            exists.then_some(name)
        };
        self.scan(from, name)
    }

    /// A page of the disabled accounts, each with its ban. The page starts at the address `from`.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn banned(&self, from: &str) -> Result<AccountPage<(String, AccountBan)>, StoreError> {
        self.scan(from, |name, row| Some((name, row?.status.ban?)))
    }

    /// Returns the account's incarnation, an id that distinguishes it from earlier, deleted
    /// accounts with the same name. Returns `None` if the account does not exist, or if it was
    /// created by an older version of this server.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn incarnation(&self, account: &BareJid) -> Result<Option<AccountIncarnation>, StoreError> {
        self.rows(account)?.incarnation()
    }

    /// `None` if the account does not exist, or was created before protocol 5.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn nonce(&self, account: &BareJid) -> Result<Option<AccountNonce>, StoreError> {
        let stored = self.rows(account)?.get(&ACCOUNTS, &())?;
        Ok(stored.and_then(|stored| AccountRow::suffix(&stored).first_chunk().copied()))
    }

    /// The accounts that are being removed. May block.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn being_removed(&self) -> Result<Vec<BareJid>, StoreError> {
        let mut marked = Vec::new();
        for account in self.labelled(BEING_REMOVED, usize::MAX)? {
            // not from a copy in memory, which may lack the last change of a lost node
            let page =
                self.durable.scan_table_blocking(&ACCOUNTS, account.as_str().as_bytes(), 1)?;
            let row = page.rows.first().filter(|(name, ..)| name == account.as_str());
            let row = row.and_then(|(_, (), row)| AccountRow::decode(row));
            marked.extend(row.is_some_and(|row| row.status.is_being_removed).then_some(account));
        }
        Ok(marked)
    }

    /// At most `limit` accounts of a domain. May block.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn of_domain(&self, domain: &str, limit: usize) -> Result<Vec<BareJid>, StoreError> {
        let mut accounts = self.labelled(&format!("@{domain}"), limit)?;
        accounts.retain(|account| account.domain() == domain);
        Ok(accounts)
    }

    fn labelled(&self, label: &str, limit: usize) -> Result<Vec<BareJid>, StoreError> {
        let found = self.durable.find_by_label_blocking(&ACCOUNTS, &[label], limit)?;
        Ok(found.0.iter().filter_map(|(name, ())| BareJid::parse(name).ok()).collect())
    }

    fn scan<T>(
        &self,
        from: &str,
        pick: impl Fn(String, Option<AccountRow>) -> Option<T>,
    ) -> Result<AccountPage<T>, StoreError> {
        let page = self.durable.scan_table_blocking(&ACCOUNTS, from.as_bytes(), LIST_ROWS)?;
        let picked = page
            .rows
            .into_iter()
            .filter_map(|(name, (), row)| pick(name, AccountRow::decode(&row)));
        Ok(account_page(Page { rows: picked.collect(), next: page.next }))
    }

    fn rows<'a>(&'a self, account: &'a BareJid) -> Result<OwnerRows<'a>, StoreError> {
        self.durable.loaded(account.as_str())
    }

    fn row(&self, account: &BareJid) -> Result<Option<AccountRow>, StoreError> {
        Ok(self.read(account)?.map(|(_, row)| row))
    }

    /// Returns an account's row both as raw bytes and in decoded form, or `None` if there is no
    /// row. An update needs the raw bytes to determine which fields have changed.
    fn read(&self, account: &BareJid) -> Result<Option<(Bytes, AccountRow)>, StoreError> {
        let Some(stored) = self.rows(account)?.get(&ACCOUNTS, &())? else {
            return Ok(None);
        };
        let unreadable = || StoreError {
            place: "accounts".into(),
            reason: format!("the account {account} cannot be read").into(),
        };
        let row = AccountRow::decode(&stored).ok_or_else(unreadable)?;
        Ok(Some((stored, row)))
    }

    /// Applies `change` to a field of an account, and makes `other_changes` in the same transaction.
    async fn edit(
        &self,
        account: &BareJid,
        field: &[u8],
        change: impl FnOnce(&mut AccountRow),
        other_changes: Vec<DurableChange>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let found = self.read(account)?.filter(|(_, row)| !row.status.is_being_removed);
        let (stored, mut row) = found.ok_or(ChangeError::Missing)?;
        change(&mut row);
        self.put(account, field, stored, row, other_changes).await
    }

    async fn put(
        &self,
        account: &BareJid,
        field: &[u8],
        stored: Bytes,
        row: AccountRow,
        other_changes: Vec<DurableChange>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let mut row = row.encode();
        row.extend_from_slice(AccountRow::suffix(&stored));
        let change = ACCOUNTS.put(account.as_str(), &(), &row.into());
        let change = change.based_on(stored).stating(vec![field.to_vec()]);
        let change = change.with_precondition(Precondition::Present);
        let changes: Vec<DurableChange> = std::iter::once(change).chain(other_changes).collect();
        self.durable.change(changes).await
    }
}

fn account_page<T>(page: Page<T>) -> AccountPage<T> {
    (page.rows, page.next.and_then(|next| String::from_utf8(next).ok()))
}

fn derive_keys(
    password: &str,
    iterations: Iterations,
    with_sha512: bool,
) -> Result<Credentials, HashError> {
    let mut salt = [0; SALT_BYTES];
    rand::rngs::SysRng.try_fill_bytes(&mut salt).map_err(|_| HashError::Random)?;
    let mut credentials = Credentials::from_password(password, salt, iterations)?;
    if with_sha512 {
        credentials.add_sha512(password);
    }
    Ok(credentials)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl AccountRow {
        /// Rows of a usual account, a banned one and one that is being removed, each with the name
        /// of its test vector in `tests/wire`.
        pub(crate) fn samples(
            new_credentials: impl Fn() -> Credentials,
        ) -> Vec<(&'static str, Self)> {
            let row = |ban: Option<AccountBan>, is_being_removed| {
                let mut credentials = new_credentials();
                credentials.is_disabled = ban.is_some();
                Self { credentials, status: AccountStatus { ban, is_being_removed } }
            };
            let ban = AccountBan { reason: "spam".into(), since: 1_790_000_000 };
            vec![
                ("accounts: one", row(None, false)),
                ("accounts: one that is banned", row(Some(ban), false)),
                ("accounts: one that leaves", row(None, true)),
            ]
        }
    }

    fn credentials() -> Credentials {
        let iterations = Iterations::try_from(4096).expect("allowed");
        Credentials::from_password("x", [7; SALT_BYTES], iterations).expect("a password")
    }

    #[test]
    fn account_row_of_the_first_version_is_decoded() {
        #[derive(Serialize, Deserialize)]
        struct FirstVersionRow {
            credentials: Credentials,
        }
        let stored =
            postcard::to_vec(&FirstVersionRow { credentials: credentials() }).expect("written");
        let row = AccountRow { credentials: credentials(), status: AccountStatus::default() };
        assert_eq!(AccountRow::decode(&stored), Some(row));
        assert_eq!(
            AccountRow::decode(&stored[..stored.len() - 1]),
            None,
            "a truncated row is invalid"
        );
        // the first version can read today's rows, and sees a ban
        let status =
            AccountStatus { ban: Some(AccountBan::now("spam".into())), is_being_removed: false };
        let encoded = AccountRow { credentials: credentials(), status }.encode();
        let old_row: FirstVersionRow =
            postcard::from_bytes(&encoded).expect("it starts with the same fields");
        assert!(old_row.credentials.is_disabled);
    }

    #[test]
    fn account_row_can_be_split_and_joined() {
        let ban = Some(AccountBan::now("spam".into()));
        for (ban, is_being_removed) in
            [(None, false), (None, true), (ban.clone(), false), (ban, true)]
        {
            let is_disabled = ban.is_some();
            let row = AccountRow {
                credentials: credentials(),
                status: AccountStatus { ban, is_being_removed },
            };
            let stored = [row.encode(), b"newer".to_vec()].concat();
            assert_eq!(split(&stored).and_then(|fields| join(&fields)), Some(stored.clone()));
            let decoded = AccountRow::decode(&stored).expect("readable");
            assert_eq!(
                (decoded.status.is_being_removed, decoded.status.ban.is_some()),
                (is_being_removed, is_disabled)
            );
            assert_eq!(decoded.credentials.is_disabled, is_disabled);
        }
    }
}
