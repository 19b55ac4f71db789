//! Accounts that an external service manages, such as an LDAP directory (see `auth`). This server
//! creates a row for such an account in the table `accounts` when the account first logs in or
//! first receives a stanza. The row records that the account exists, so that the server can store
//! messages for it. The row has no password keys, because the service checks the password.
//!
//! The service's answers are cached on all nodes for a configured time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_host::thread::spawn_blocking;
use jabiru_sasl::credentials::{
    Credentials, InvalidPassword, PASSWORD_BYTES_MAX, check_password_length,
};
use jabiru_sasl::failure::{SaslFailure, SaslRefusal};
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{BackupPolicy, Place};
use jabiru_store::table::OwnerTable;
use jabiru_util::metrics;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, info};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant as Steady, sleep_until, timeout};

use crate::account_commands::{self, AccountCommand, AccountCommandError};
use crate::accounts::AccountStore;
use crate::accounts::login_tokens::within_login_time;
use crate::auth::{
    AuthAnswer, AuthOperation, AuthReply, AuthService, AuthServices, PasswordStamp, ServiceError,
};
use crate::guests::is_guest;

/// The cached answers about each account, under the empty key. They are in no backup, because old
/// passwords must not become valid again.
pub(super) const ANSWERS: OwnerTable<str, Bytes> =
    OwnerTable::of_accounts(17, "answers of authentication services")
        .stored_at(Place::shared(8, b"directory"))
        .with_backup(BackupPolicy::Excluded);

/// Granularity of the delay before a login is refused. The server waits until the login has taken a
/// multiple of this time. So the response time does not reveal whether the account exists. This is
/// an unmeasured default, chosen to be longer than a directory needs to answer.
const REFUSAL_TIME_STEP: Duration = Duration::from_millis(250);

/// After a service has reported that an account is unknown, the account is not looked up again for
/// this long. This is an unmeasured default.
const UNKNOWN_TIME: Duration = Duration::from_secs(60);

/// Maximum size of the cache of accounts that a service has reported as unknown. When the cache is
/// full, it is cleared.
const UNKNOWN_MAX: usize = 10_000;

/// Maximum number of concurrent lookups that ask a service whether the recipient of a stanza
/// exists. Further lookups wait, so that the service's connections stay available for logins. This
/// is an unmeasured default.
const LOOKUPS_MAX: usize = 2;

/// How long the lookup of a recipient may wait for its turn when `LOOKUPS_MAX` lookups are already
/// running. After this time, the lookup fails. This is an unmeasured default.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(5);

/// Minimum number of seconds between two cache writes for successful logins with the same password.
/// If passwords are cached, a new password is written at once. This is an unmeasured default.
const CONFIRMATION_WRITE_INTERVAL: u64 = 60;

/// Minimum number of seconds between checks that a logged-in account still exists in its external
/// service. This is an unmeasured default.
const SESSION_CHECK_INTERVAL: u64 = 600;

/// The external services, and this node's cache of the accounts that those services have reported
/// as unknown.
#[derive(Debug)]
pub struct ExternalAccounts {
    services: AuthServices,
    lookups: Semaphore,
    /// The accounts that a service has reported as unknown, each with the time of that answer.
    unknown: DashMap<Box<str>, Instant, DefaultHashBuilder>,
}

/// The cache entry for one account, with the external service's most recent answers. New fields may
/// only be appended.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ExternalAccountRow {
    /// Cached salted keys of the last password that the service has accepted. `None` if no password
    /// is cached.
    keys: Option<Credentials>,
    /// When the service last accepted a password, in seconds since 1970.
    accepted: u64,
    /// When the service last confirmed that the account exists, in seconds since 1970.
    confirmed: u64,
    /// The service's stamp from the time when it last accepted a password. It is encoded behind the
    /// other fields if there is one. Older versions ignore it, and drop it when they write the row.
    #[serde(skip)]
    stamp: Option<PasswordStamp>,
}

/// Why an account that an external service manages could not be changed or looked up.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The external service with this name cannot make the change.
    #[error(
        "the accounts of this domain are managed by another service ({0}): make the change there"
    )]
    Unsupported(&'static str),
    /// The external service with this name refuses the change.
    #[error("the authentication service of this domain ({0}) refuses the change")]
    Refused(&'static str),
    /// The external service has not answered.
    #[error("the authentication service of this domain has not answered: {0}")]
    Service(#[from] ServiceError),
    /// The password is empty or too long. The service was not asked.
    #[error(transparent)]
    Password(#[from] InvalidPassword),
    /// The service has answered, but this server cannot write the account's row.
    #[error(transparent)]
    Command(#[from] AccountCommandError),
}

/// Converts an error of an external account service (`[[auth]]`) to a stanza error. The error
/// arises when this server asks the service to change or look up an account.
impl From<ForwardError> for StanzaError {
    fn from(error: ForwardError) -> Self {
        let text = "the accounts of this domain are managed elsewhere";
        match error {
            ForwardError::Unsupported(_) => Self::from(StanzaCondition::NotAllowed).with_text(text),
            ForwardError::Refused(_) => StanzaCondition::NotAcceptable.into(),
            ForwardError::Password(reason) => {
                Self::from(StanzaCondition::NotAcceptable).with_text(reason.text())
            }
            ForwardError::Service(_) | ForwardError::Command(_) => {
                Self::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
            }
        }
    }
}

impl ExternalAccountRow {
    fn decode(stored: &[u8]) -> Option<Self> {
        let (row, rest): (Self, _) = postcard::take_from_bytes(stored).ok()?;
        let stamp = postcard::take_from_bytes(rest).ok().and_then(|(stamp, _)| stamp);
        Some(Self { stamp, ..row })
    }

    fn encode(&self) -> Vec<u8> {
        let encoded = match self.stamp {
            Some(_) => postcard::to_vec(&(self, self.stamp)),
            None => postcard::to_vec(self),
        };
        encoded.expect("it has only fields that postcard knows")
    }
}

impl Default for ExternalAccounts {
    fn default() -> Self {
        Self::new(AuthServices::default())
    }
}

impl ExternalAccounts {
    /// Creates the state for accounts of these services. No account has been looked up yet.
    pub fn new(services: AuthServices) -> Self {
        Self { services, lookups: Semaphore::new(LOOKUPS_MAX), unknown: DashMap::default() }
    }

    fn note_unknown(&self, account: &BareJid) {
        if self.unknown.len() >= UNKNOWN_MAX {
            self.unknown.clear();
        }
        self.unknown.insert(account.as_str().into(), Instant::now());
    }
}

impl AccountStore {
    /// The external services that manage accounts of this server's domains.
    pub fn auth_services(&self) -> &AuthServices {
        &self.external.services
    }

    /// The external service that manages the account. `None` if this server manages it.
    pub fn auth_service(&self, account: &BareJid) -> Option<&Arc<AuthService>> {
        self.external.services.for_account(account)
    }

    /// Whether the caller has to ask an external service to find out if the account exists. This
    /// method reads only memory and the local store. It returns `true` if all of these hold:
    /// - A service manages the account.
    /// - This server has no row for the account.
    /// - The service has not reported the account as unknown within the last `UNKNOWN_TIME`.
    pub fn needs_lookup(&self, account: &BareJid) -> bool {
        if self.auth_services().is_empty() || self.auth_service(account).is_none() {
            return false;
        }
        let unknown_for = self.external.unknown.get(account.as_str()).map(|since| since.elapsed());
        unknown_for.is_none_or(|age| age >= UNKNOWN_TIME)
            && matches!(self.exists(account), Ok(false))
    }

    /// Asks the account's external service whether the account exists, and returns the answer. If
    /// the account exists, this server creates a row for it.
    ///
    /// # Errors
    /// [`ForwardError`]: it is unknown whether the account exists.
    pub async fn look_up(&self, account: &BareJid) -> Result<bool, ForwardError> {
        let Some(service) = self.auth_service(account) else { return Ok(false) };
        let permit = timeout(LOOKUP_WAIT_MAX, self.external.lookups.acquire()).await;
        let _permit =
            permit.map_err(|_| ServiceError::new("too many account lookups are in progress"))?;
        match service.ask(account, AuthOperation::Exists).await? {
            AuthAnswer::Yes => {
                self.create_if_missing(account).await?;
                Ok(true)
            }
            AuthAnswer::No | AuthAnswer::Unknown | AuthAnswer::Unsupported => {
                self.external.note_unknown(account);
                Ok(false)
            }
        }
    }

    /// Checks a password with the external service that manages the account. If the password is
    /// correct and the account has no row on this server yet, the row is created.
    ///
    /// # Errors
    /// [`SaslRefusal`]: the password is wrong or could not be checked, or the account is disabled.
    pub async fn log_in(&self, account: &BareJid, password: &str) -> Result<(), SaslRefusal> {
        let begun = Steady::now();
        let result = self.check_login(account, password).await;
        if let Err(SaslRefusal { failure: SaslFailure::NotAuthorized, .. }) = result {
            let steps = begun.elapsed().as_millis() / REFUSAL_TIME_STEP.as_millis() + 1;
            let steps = u32::try_from(steps).unwrap_or(u32::MAX);
            sleep_until(begun + REFUSAL_TIME_STEP.saturating_mul(steps)).await;
        }
        result
    }

    async fn check_login(&self, account: &BareJid, password: &str) -> Result<(), SaslRefusal> {
        let Some(service) = self.auth_service(account) else {
            return Err(SaslFailure::NotAuthorized.into());
        };
        let takes_tokens = service.abilities().takes_tokens;
        if password.is_empty() || !takes_tokens && password.len() > PASSWORD_BYTES_MAX {
            return Err(SaslFailure::NotAuthorized.into());
        }
        let row = self.external_row(account).map_err(unreadable)?.unwrap_or_default();
        let is_same = match &row.keys {
            Some(keys) => matches(keys.clone(), password).await,
            None => false,
        };
        if is_same && is_within(row.accepted, service.cache_time) {
            metrics::count(metrics::AUTH_ANSWERS, "cached");
            return self.check_enabled(account);
        }
        match service.ask_for_reply(account, AuthOperation::LogIn(password)).await {
            Ok(AuthReply { answer: AuthAnswer::Yes, stamp, identity, .. }) => {
                self.create_if_missing(account).await.map_err(|error| {
                    info!(%account, %error, "login refused: the account cannot be stored");
                    SaslFailure::TemporaryAuthFailure
                })?;
                if let Some(identity) = &identity {
                    self.check_identity(account, identity).await?;
                }
                self.store_confirmation(account, service, row, (password, is_same), stamp).await;
                self.check_enabled(account)
            }
            Ok(AuthReply {
                answer: answer @ (AuthAnswer::No | AuthAnswer::Unknown),
                is_doubtful,
                ..
            }) => {
                let is_unknown = answer == AuthAnswer::Unknown;
                if is_doubtful && is_within(row.confirmed, service.outage_time) {
                    let refusal = SaslRefusal { failure: SaslFailure::NotAuthorized, is_unknown };
                    if is_unknown || !is_same {
                        return Err(refusal);
                    }
                    // a service that still knows the account works, so the password has changed
                    if service.ask(account, AuthOperation::Exists).await != Ok(AuthAnswer::Yes) {
                        return Err(SaslFailure::TemporaryAuthFailure.into());
                    }
                }
                // forget the remembered password only if the service has refused that password, or
                // does not know the account any more
                if is_same || is_unknown && row != ExternalAccountRow::default() {
                    self.forget_password(account).await;
                }
                Err(SaslRefusal { failure: SaslFailure::NotAuthorized, is_unknown })
            }
            Err(_) if is_same && is_within(row.accepted, service.outage_time) => {
                metrics::count(metrics::AUTH_ANSWERS, "cached");
                self.check_enabled(account)
            }
            Ok(AuthReply { answer: AuthAnswer::Unsupported, .. }) | Err(_) => {
                Err(SaslFailure::TemporaryAuthFailure.into())
            }
        }
    }

    /// Returns an error if an operator has disabled the account, or if the account's row is missing
    /// or unreadable. Called after a successful authentication.
    fn check_enabled(&self, account: &BareJid) -> Result<(), SaslRefusal> {
        match self.credentials(account).map_err(unreadable)? {
            Some(credentials) if credentials.is_disabled => {
                Err(SaslFailure::AccountDisabled.into())
            }
            Some(_) => Ok(()),
            // the account is being removed, or this node does not have the new row yet
            None => Err(SaslFailure::TemporaryAuthFailure.into()),
        }
    }

    /// Creates the row in the table `accounts` for an account that a service knows, unless the row
    /// exists already.
    async fn create_if_missing(&self, account: &BareJid) -> Result<(), AccountCommandError> {
        self.external.unknown.remove(account.as_str());
        if self.exists(account)? {
            return Ok(());
        }
        let command = AccountCommand::Add(Credentials::without_keys());
        match account_commands::send(&self.durable, account, &command).await {
            // another login has created the row in the meantime
            Ok(_) | Err(AccountCommandError::Change(ChangeError::Exists)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn store_confirmation(
        &self,
        account: &BareJid,
        service: &AuthService,
        row: ExternalAccountRow,
        (password, is_same): (&str, bool),
        stamp: Option<PasswordStamp>,
    ) {
        let stores_keys = !service.abilities().takes_tokens && !service.outage_time.is_zero();
        let keys = match (stores_keys, is_same) {
            (false, _) => None,
            // keep the keys of the same password, because login tokens are bound to them
            (true, true) => row.keys.clone(),
            // a password that cannot be prepared for hashing is checked by the service each time
            (true, false) => self.derive_keys(password, false).await.ok(),
        };
        let now = now_seconds();
        // a skipped write must not take more than a small part of a short time away
        let shortest = service.outage_time.min(service.token_time).as_secs();
        let interval = match shortest {
            0 => CONFIRMATION_WRITE_INTERVAL,
            _ => CONFIRMATION_WRITE_INTERVAL.min(shortest / 10),
        };
        if keys == row.keys && stamp == row.stamp && now.saturating_sub(row.accepted) < interval {
            return;
        }
        self.write(account, &ExternalAccountRow { keys, accepted: now, confirmed: now, stamp })
            .await;
    }

    async fn write(&self, account: &BareJid, row: &ExternalAccountRow) {
        let change = ANSWERS.put(account.as_str(), "", &row.encode().into());
        if let Err(error) = within_login_time(self.durable.change([change])).await {
            debug!(%account, %error, "cannot store the answer of an authentication service");
        }
    }

    /// Invalidates the remembered password of an account, and all its login tokens. Called when the
    /// service no longer accepts the password or no longer knows the account.
    async fn forget_password(&self, account: &BareJid) {
        let change = ANSWERS.remove(account.as_str(), "");
        if let Err(error) = self.durable.change([change]).await {
            info!(%account, %error, "cannot forget the former password of an account");
        }
        if let Err(error) = self.revoke_tokens(account).await {
            info!(%account, %error, "cannot revoke the login tokens of an account");
        }
    }

    /// Checks that the account's external service still stands behind its login tokens. Succeeds
    /// immediately if no service manages the account.
    ///
    /// # Errors
    /// Returns the failure to report to the client. It is `not-authorized` if the service no longer
    /// knows the account, and `credentials-expired` if the client has to send its password.
    pub(super) async fn confirm(&self, account: &BareJid) -> Result<(), SaslFailure> {
        let Some(service) = self.auth_service(account) else { return Ok(()) };
        self.confirm_existence(account).await?;
        let row = self.external_row(account).map_err(|error| unreadable(error).failure)?;
        let row = row.unwrap_or_default();
        let is_bound = row.keys.is_some() || service.abilities().takes_tokens;
        // the clock of the node that wrote the row may be ahead
        let is_recent = now_seconds().saturating_sub(row.accepted) < service.token_time.as_secs();
        match is_bound && (row.stamp.is_some() || is_recent) {
            true => Ok(()),
            false => Err(SaslFailure::CredentialsExpired),
        }
    }

    /// Checks that the account still exists in its external service. The service is asked only if
    /// its last confirmation is older than `cache_time`. If it shows that the password has changed
    /// or the account is locked, the cached password ends, and with it all login tokens.
    async fn confirm_existence(&self, account: &BareJid) -> Result<(), SaslFailure> {
        let Some(service) = self.auth_service(account) else { return Ok(()) };
        let read = || match self.external_row(account) {
            Ok(row) => Ok(row.unwrap_or_default()),
            Err(error) => Err(unreadable(error).failure),
        };
        let row = read()?;
        if is_within(row.confirmed, service.cache_time) {
            return Ok(());
        }
        let reply = service.ask_for_reply(account, AuthOperation::Exists).await;
        let is_failure = reply.as_ref().map_or(true, |reply| reply.is_doubtful);
        if is_failure && is_within(row.confirmed, service.outage_time) {
            return Ok(());
        }
        let reply = reply.map_err(|_| SaslFailure::TemporaryAuthFailure)?;
        match reply.answer {
            AuthAnswer::Yes => {
                // a login may have stored a newer answer while the service was asked
                let current = read()?;
                if (&current.keys, current.stamp) != (&row.keys, row.stamp) {
                    let is_same = current.keys == row.keys;
                    return if is_same { Ok(()) } else { Err(SaslFailure::CredentialsExpired) };
                }
                let row = current;
                let has_changed = row.stamp.zip(reply.stamp).is_some_and(|(old, new)| old != new);
                let row = match has_changed {
                    true => ExternalAccountRow::default(),
                    false => ExternalAccountRow { stamp: reply.stamp.and(row.stamp), ..row },
                };
                self.write(account, &ExternalAccountRow { confirmed: now_seconds(), ..row }).await;
                // also if the row could not be written
                if has_changed { Err(SaslFailure::CredentialsExpired) } else { Ok(()) }
            }
            AuthAnswer::No | AuthAnswer::Unknown => {
                self.forget_password(account).await;
                Err(SaslFailure::NotAuthorized)
            }
            // the service can only check passwords, so the client must log in with the password
            AuthAnswer::Unsupported => Err(SaslFailure::CredentialsExpired),
        }
    }

    /// Whether the account has disappeared from its external service. Called for accounts with open
    /// sessions.
    ///
    /// Returns `false` if the answer cannot be determined. Also returns `false`, without asking the
    /// service, in these cases:
    /// - No service manages the account.
    /// - The service has confirmed the account within `SESSION_CHECK_INTERVAL` or `cache_time`.
    /// - The account's clients log in with signed tokens.
    pub async fn has_gone(&self, account: &BareJid) -> bool {
        if is_guest(account.as_str()) {
            return false;
        }
        let Some(service) = self.auth_service(account) else { return false };
        let Ok(row) = self.external_row(account) else { return false };
        let is_recent = now_seconds().saturating_sub(row.unwrap_or_default().confirmed)
            < SESSION_CHECK_INTERVAL;
        !is_recent
            && !service.abilities().takes_tokens
            && self.confirm_existence(account).await == Err(SaslFailure::NotAuthorized)
    }

    /// Forwards an operation, such as a password change, to the external service that manages the
    /// account, and returns the result. Returns `None` if this server manages the account itself.
    pub async fn forward(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Option<Result<(), ForwardError>> {
        let service = self.auth_service(account)?;
        if let Err(error) = operation.password().map_or(Ok(()), check_password_length) {
            return Some(Err(error.into()));
        }
        Some(match service.ask(account, operation).await {
            Ok(AuthAnswer::Yes) => match operation {
                AuthOperation::Register(_) => {
                    self.create_if_missing(account).await.map_err(Into::into)
                }
                AuthOperation::SetPassword(_) | AuthOperation::Remove => {
                    self.forget_password(account).await;
                    Ok(())
                }
                AuthOperation::LogIn(_) | AuthOperation::Exists => Ok(()),
            },
            Ok(AuthAnswer::No | AuthAnswer::Unknown) => Err(ForwardError::Refused(service.name())),
            Ok(AuthAnswer::Unsupported) => Err(ForwardError::Unsupported(service.name())),
            Err(error) => Err(error.into()),
        })
    }

    /// Returns the credentials to which an account's login tokens are bound. A change of these
    /// credentials invalidates the tokens. Returns `None` if the account does not exist.
    ///
    /// Normally the credentials come from the table `accounts`. If an external service manages the
    /// account, they come from the cache. The cached credentials are derived from the last password
    /// that the service accepted.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub(super) fn token_credentials(
        &self,
        account: &BareJid,
    ) -> Result<Option<Credentials>, StoreError> {
        let stored = self.credentials(account)?;
        let (Some(stored), Some(_)) = (&stored, self.auth_service(account)) else {
            return Ok(stored);
        };
        let keys = self.external_row(account)?.and_then(|row| row.keys);
        let mut keys = keys.unwrap_or_else(Credentials::without_keys);
        keys.is_disabled = stored.is_disabled;
        Ok(Some(keys))
    }

    fn external_row(&self, account: &BareJid) -> Result<Option<ExternalAccountRow>, StoreError> {
        let stored = self.rows(account)?.get(&ANSWERS, "")?;
        // a row that cannot be decoded counts as missing
        Ok(stored.and_then(|stored| ExternalAccountRow::decode(&stored)))
    }
}

fn unreadable(error: StoreError) -> SaslRefusal {
    info!(%error, "cannot read an account");
    SaslFailure::TemporaryAuthFailure.into()
}

async fn matches(keys: Credentials, password: &str) -> bool {
    let password = zeroize::Zeroizing::new(password.to_owned());
    // if the task panicked, the service is asked
    spawn_blocking(move || keys.matches(&password)).await.unwrap_or(false)
}

/// Whether `time`, in seconds since 1970, is less than `age_max` ago. Returns `false` for a time in
/// the future.
fn is_within(time: u64, age_max: Duration) -> bool {
    now_seconds().checked_sub(time).is_some_and(|age| age < age_max.as_secs())
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Iterations;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn external_account_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("accounts", "outside");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        wire_format
            .check_encoding("a key", &ANSWERS.remove(account.as_str(), "").stored_key()[1..]);
        let iterations = Iterations::try_from(4096).expect("allowed");
        let keys = Some(Credentials::decoy("romeo", b"secret", iterations));
        let row = ExternalAccountRow {
            keys,
            accepted: 1_790_000_000,
            confirmed: 1_790_000_300,
            stamp: None,
        };
        wire_format.check_codec(
            "a password",
            &row,
            ExternalAccountRow::encode,
            ExternalAccountRow::decode,
        );
        let stamp = Some(PasswordStamp([7; 32]));
        let row = ExternalAccountRow { keys: None, accepted: 1, confirmed: 2, stamp };
        let (encode, decode) = (ExternalAccountRow::encode, ExternalAccountRow::decode);
        wire_format.check_codec("a stamp", &row, encode, decode);
        wire_format.finish();
    }

    #[test]
    fn is_within_rejects_times_in_the_future() {
        let age_max = Duration::from_secs(100);
        assert!(is_within(now_seconds() - 50, age_max));
        assert!(
            !is_within(now_seconds() - 100, age_max)
                && !is_within(now_seconds() + 50, age_max)
                && !is_within(0, age_max)
        );
        assert!(!is_within(now_seconds(), Duration::ZERO));
    }
}
