//! Accounts that an external service manages instead of this server: a company's directory (LDAP),
//! an HTTP service, an issuer of signed tokens (JWT), or a program. `AuthBackend` is the common
//! interface.
//!
//! This module sends the requests. `accounts::accounts::external_accounts` decides when to
//! send them, and which answers to cache.

pub mod config;
mod http;
mod jwt;
mod jwt_key_set;
mod jwt_key_source;
#[cfg(feature = "ldap")]
mod ldap;
#[cfg(feature = "ldap")]
mod ldap_entry_state;
mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use jabiru_net::http_client::HttpSetupError;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::backoff::Backoff;
use jabiru_util::metrics;
use jabiru_util::supervision::spawn_critical;
use jabiru_util::unix_time::now_millis;
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::{BareJid, Domain};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::auth::config::Config;

/// After this many consecutive failures, requests to a service are paused. The number is greater
/// than 1, so that one slow answer does not stop all logins.
const FAILURES_MAX: u32 = 3;

/// Shortest time for which this node stops sending requests to a failing service. This is an
/// unmeasured default.
///
/// If the service fails again after a pause, the next pause is twice as long. During a pause,
/// logins fail at once instead of timing out.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Maximum time for which this node stops asking a failing service. This is an unmeasured default.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// Minimum interval between two log lines about the same outage of a service.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum interval between two warnings about different outages of a service. Without this limit,
/// a service that keeps failing and recovering would fill the log.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The time limit for a directory search is the configured `timeout` multiplied by this factor,
/// because a search may return many entries. This is an unmeasured default.
const SEARCH_TIMEOUT_FACTOR: u32 = 6;

/// The attribute with the security identifier of an entry in Active Directory. In a
/// [`DirectoryEntry`], its value has the form `S-1-5-21-…`.
pub const OBJECT_SID: &str = "objectsid";

/// The attributes that link accounts to their primary group, which does not list them as members:
/// of RFC 2307, and of Active Directory.
pub const PRIMARY_GROUP_ATTRIBUTES: [&str; 5] =
    ["gidnumber", "uidnumber", "primarygroupid", "primarygrouptoken", OBJECT_SID];

/// A request to an external service: an operation on an account, or a question about it.
#[derive(Clone, Copy)]
pub enum AuthOperation<'a> {
    /// Asks whether a client may log in to the account with this password or token.
    LogIn(&'a str),
    /// Asks whether the account exists.
    Exists,
    /// Gives the account this password.
    SetPassword(&'a str),
    /// Creates the account with this password.
    Register(&'a str),
    /// Removes the account.
    Remove,
}

/// What an external service has answered to an [`AuthOperation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthAnswer {
    /// The answer to the question is yes, or the operation was carried out.
    Yes,
    /// The answer to the question is no, or the service refuses the operation.
    No,
    /// The service does not know the account.
    Unknown,
    /// The service does not support this operation.
    Unsupported,
}

/// An [`AuthAnswer`], with what else the service has told about the account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthReply {
    /// The answer.
    pub answer: AuthAnswer,
    /// Whether the service also gives this negative answer when it has a fault of its own. Such an
    /// answer ends nothing before `outage_time` is over.
    pub is_doubtful: bool,
    /// `None` if the service cannot tell whether the password has changed.
    pub stamp: Option<PasswordStamp>,
    /// The person for whom an accepted token was issued.
    pub identity: Option<TokenIdentity>,
}

/// A hash that changes when the account's password is changed, or the account is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordStamp(pub [u8; 32]);

/// The person for whom a signed token was issued. It is stored: new fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenIdentity {
    /// The claim `iss`; empty if the token has none.
    pub issuer: String,
    /// The claim `sub`. If the token has none, the claim that names the account, as it is spelled.
    pub subject: String,
}

/// A lasting problem of an external service, for `jabiru status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceFault {
    /// What is wrong: a sentence without its subject, which is the node.
    pub words: String,
    /// When the problem began, in milliseconds since 1970.
    pub since: u64,
}

/// Text for the operator that says why an external service has not answered, or why its settings
/// cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ServiceError(String);

/// What an external service can do. This depends only on the kind of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abilities {
    /// The service can create accounts.
    pub registers: bool,
    /// Whether clients log in with a signed token instead of a password. Unlike passwords, such
    /// tokens are never cached, because they expire.
    pub takes_tokens: bool,
}

/// A search in an LDAP directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectorySearch {
    /// The DN below which entries are searched. If it is empty, the setting `base` in `[auth.ldap]`
    /// is used.
    pub base: String,
    /// An LDAP filter (RFC 4515).
    pub filter: String,
    /// The names of the attributes to return for each entry.
    pub attributes: Vec<String>,
}

/// An entry of an LDAP directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The distinguished name of the entry.
    pub dn: String,
    /// The values of the requested attributes, by the attribute's name in lower case. Values that
    /// are not text are left out.
    pub attributes: BTreeMap<String, Vec<String>>,
}

/// Which entries a search of a directory returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SearchScope {
    /// The entry at the base DN of the search, and all entries below it.
    Subtree,
    /// Only the entry at the base DN of the search. If there is no such entry, the result is empty.
    Entry,
}

/// Interface to one kind of external service that manages accounts.
#[async_trait]
trait AuthBackend: fmt::Debug + Send + Sync {
    /// What the service can do.
    fn abilities(&self) -> Abilities;

    /// Time limit for the first request to the service. That request can take longer than later
    /// ones, because the service may have to start first. Zero means that the normal limit applies.
    fn start_time_max(&self) -> Duration {
        Duration::ZERO
    }

    /// Sends an operation on an account to the service, and returns the service's answer.
    ///
    /// The caller drops the future if the service takes too long. The service may still answer
    /// after that. An implementation must not mistake this late answer for the answer to the next
    /// operation.
    async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthReply, ServiceError>;

    /// Reads the keys that verify tokens again, if that is due.
    async fn refresh_keys(&self) {}

    /// Why the keys that verify tokens may be outdated.
    fn key_fault(&self) -> Option<ServiceFault> {
        None
    }

    /// Searches an LDAP directory. Returns `None` if the service is not a directory.
    async fn search(
        &self,
        search: &DirectorySearch,
        scope: SearchScope,
    ) -> Option<Result<Vec<DirectoryEntry>, ServiceError>> {
        let _ = (search, scope);
        None
    }

    /// Builds the search that finds the directory entries of all accounts of a domain. The search
    /// requests the user name, the primary group and `attribute` of each entry. Returns `None` if the service is not a
    /// directory.
    fn accounts_search(&self, domain: &Domain, attribute: &str) -> Option<DirectorySearch> {
        let _ = (domain, attribute);
        None
    }

    /// The accounts that a directory entry describes: one for each user name in the entry.
    fn accounts_of(&self, entry: &DirectoryEntry, domain: &Domain) -> Vec<BareJid> {
        let _ = (entry, domain);
        Vec::new()
    }
}

/// The external service for the accounts of some domains, with its settings and its current health.
#[derive(Debug)]
pub struct AuthService {
    /// The kind of service, for the log, such as `LDAP`.
    name: &'static str,
    backend: Box<dyn AuthBackend>,
    timeout: Duration,
    /// How long a password is cached after the service has accepted it. During this time, logins
    /// with the password succeed without a request to the service.
    pub cache_time: Duration,
    /// How long a cached answer stays valid while the service does not answer. Never less than
    /// `cache_time`.
    pub outage_time: Duration,
    /// How long login tokens work after the service has last accepted the password, if it cannot
    /// tell whether the password has changed. Never less than `cache_time`.
    pub token_time: Duration,
    own_accounts: BTreeSet<String>,
    health: Mutex<ServiceHealth>,
}

/// The record of a service's recent answers and failures. The record determines when this node
/// pauses its requests to the service, and when it logs an outage.
#[derive(Debug, Default)]
struct ServiceHealth {
    /// Number of consecutive failed requests. At `FAILURES_MAX`, this node pauses its requests. A
    /// failed request is not counted if the service has answered a different request in the
    /// meantime.
    failures: u32,
    last_answer: Option<Instant>,
    /// Start of the current outage: the time of the first failure since the service last answered.
    /// `None` if there is no outage.
    failing_since: Option<Instant>,
    last_logged: Option<Instant>,
    /// The service gets no requests until this time. `None` if requests are not paused.
    paused_until: Option<Instant>,
    /// The last error of the current outage.
    fault: Option<ServiceFault>,
}

/// The external services, by the domain whose accounts they manage.
#[derive(Debug, Default)]
pub struct AuthServices(BTreeMap<Box<str>, Arc<AuthService>>);

impl From<AuthAnswer> for AuthReply {
    fn from(answer: AuthAnswer) -> Self {
        Self { answer, is_doubtful: false, stamp: None, identity: None }
    }
}

impl ServiceError {
    /// Creates an error with the reason in words.
    pub fn new(text: impl fmt::Display) -> Self {
        Self(text.to_string())
    }

    /// The error for a request that has failed. If the certificate of the service was refused, it
    /// says how to trust it.
    fn of_connection(error: impl fmt::Display) -> Self {
        let text = error.to_string();
        if text.contains("invalid peer certificate") && !text.to_lowercase().contains("expired") {
            return Self(format!(
                "{text}: to trust it, put the server's own certificate into ca_file"
            ));
        }
        Self(text)
    }

    /// The error for `url`, the value of the configuration key `key`, or for its `ca_file`.
    fn of_url(key: &str, url: &str, error: HttpSetupError) -> Self {
        match error {
            HttpSetupError::Url(reason) => Self(format!("{key}: {url}: {reason}")),
            HttpSetupError::Trust(error) => Self::new(error),
        }
    }
}

/// Shows the name of the operation, and no password.
impl fmt::Debug for AuthOperation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl AuthOperation<'_> {
    /// The name of the operation in requests to HTTP services.
    pub fn name(&self) -> &'static str {
        match self {
            Self::LogIn(_) => "login",
            Self::Exists => "exists",
            Self::SetPassword(_) => "set-password",
            Self::Register(_) => "register",
            Self::Remove => "remove",
        }
    }

    /// The password or token in the request; `None` if it has none.
    pub fn password(&self) -> Option<&str> {
        match self {
            Self::LogIn(password) | Self::SetPassword(password) | Self::Register(password) => {
                Some(password)
            }
            Self::Exists | Self::Remove => None,
        }
    }
}

impl ServiceHealth {
    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Records that a request has failed. `started` is when the request was sent.
    ///
    /// Returns `Some` if the caller should log the outage now. The value is how many seconds the
    /// outage has lasted.
    fn record_failure(&mut self, started: Instant, now: Instant) -> Option<u64> {
        // if the service has answered another request since `started`, it is only busy, and a pause
        // would not help
        if self.last_answer.is_none_or(|answered| answered < started) {
            self.failures = self.failures.saturating_add(1);
        }
        if let Some(extra) = self.failures.checked_sub(FAILURES_MAX) {
            let pause = Backoff::new(PAUSE_MIN, PAUSE_MAX).pause_after(extra + 1);
            self.paused_until = Some(now + pause);
        }
        let interval = if self.failing_since.is_some() { LOG_INTERVAL } else { LOG_INTERVAL_MIN };
        let since = *self.failing_since.get_or_insert(now);
        let is_due = self.last_logged.is_none_or(|logged| now - logged >= interval);
        is_due.then(|| {
            self.last_logged = Some(now);
            (now - since).as_secs()
        })
    }

    /// Records that the service has answered. If this ends an outage that was logged, returns the
    /// length of the outage in seconds.
    fn record_answer(&mut self, now: Instant) -> Option<u64> {
        (self.last_answer, self.failures, self.paused_until) = (Some(now), 0, None);
        self.fault = None;
        let since = self.failing_since.take()?;
        (self.last_logged >= Some(since)).then(|| (now - since).as_secs())
    }
}

impl AuthService {
    fn new(section: &Config, domains: &[&Domain]) -> Result<Self, ServiceError> {
        let timeout = section.timeout.get();
        let (name, service): (_, Box<dyn AuthBackend>) = match section {
            #[cfg(feature = "ldap")]
            Config { ldap: Some(ldap), .. } => {
                ("LDAP", Box::new(ldap::LdapBackend::new(ldap.clone(), timeout)?))
            }
            Config { http: Some(http), .. } => {
                ("HTTP", Box::new(http::HttpBackend::new(http, timeout)?))
            }
            Config { jwt: Some(jwt), .. } => ("JWT", Box::new(jwt::JwtBackend::new(jwt, timeout)?)),
            Config { program: Some(program), .. } => {
                ("program", Box::new(program::ProgramBackend::new(program, timeout)?))
            }
            _ => return Err(ServiceError::new("a section [[auth]] names no service")),
        };
        let normalized = |name: &String| {
            let account = BareJid::of_account(name, domains.first()?).ok()?;
            account.local().map(str::to_owned)
        };
        Ok(Self {
            name,
            backend: service,
            timeout,
            cache_time: section.cache_time.get(),
            outage_time: section.outage_time.get().max(section.cache_time.get()),
            token_time: section.token_time.get().max(section.cache_time.get()),
            own_accounts: section.own_accounts.iter().filter_map(normalized).collect(),
            health: Mutex::default(),
        })
    }

    /// The kind of service, for the log and for operators, such as `LDAP`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// What the service can do.
    pub fn abilities(&self) -> Abilities {
        self.backend.abilities()
    }

    /// Sends a request to the service, and waits for the answer as long as `[[auth]] timeout`
    /// allows.
    ///
    /// # Errors
    /// [`ServiceError`] if the service has not answered. Callers need not log the error.
    pub async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthAnswer, ServiceError> {
        self.ask_for_reply(account, operation).await.map(|reply| reply.answer)
    }

    /// Like [`Self::ask`], but also returns what else the service has told.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn ask_for_reply(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthReply, ServiceError> {
        let answer = self.ask_with_timeout(self.timeout, account, operation).await;
        metrics::count(
            metrics::AUTH_ANSWERS,
            match answer.as_ref().map(|reply| reply.answer) {
                Ok(AuthAnswer::Yes) => "yes",
                Ok(AuthAnswer::No) => "no",
                Ok(AuthAnswer::Unknown) => "unknown",
                Ok(AuthAnswer::Unsupported) => "unsupported",
                Err(_) => "failed",
            },
        );
        answer
    }

    /// Like [`Self::ask`], but for the first request of this process to the service. Waits longer
    /// for the answer, because the service may have to start first.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn ask_first(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthAnswer, ServiceError> {
        let limit = self.timeout.max(self.backend.start_time_max());
        self.ask_with_timeout(limit, account, operation).await.map(|reply| reply.answer)
    }

    /// Searches the directory: returns the matching entries at the base of the search and below.
    ///
    /// # Errors
    /// [`ServiceError`] if the search fails, or if the service is not a directory.
    pub async fn search(
        &self,
        search: &DirectorySearch,
    ) -> Result<Vec<DirectoryEntry>, ServiceError> {
        self.search_in(search, SearchScope::Subtree).await
    }

    /// Reads the entry at the base DN of a search. Returns `None` if there is no such entry, or if
    /// the entry does not match the filter.
    ///
    /// # Errors
    /// As [`Self::search`].
    pub async fn read_entry(
        &self,
        search: &DirectorySearch,
    ) -> Result<Option<DirectoryEntry>, ServiceError> {
        Ok(self.search_in(search, SearchScope::Entry).await?.into_iter().next())
    }

    /// Finds the directory entries of all accounts of a domain. Returns `None` if the service is
    /// not a directory.
    ///
    /// Each entry contains `attribute`, and also the user name that [`Self::accounts_of`] needs.
    pub async fn account_entries(
        &self,
        domain: &Domain,
        attribute: &str,
    ) -> Option<Result<Vec<DirectoryEntry>, ServiceError>> {
        let search = self.backend.accounts_search(domain, attribute)?;
        Some(self.search(&search).await)
    }

    /// Searches the service's directory.
    ///
    /// After repeated failures of the service, this node pauses all requests to it, including
    /// searches. A failed search does not count as one of those failures, because logins may still
    /// work.
    async fn search_in(
        &self,
        search: &DirectorySearch,
        scope: SearchScope,
    ) -> Result<Vec<DirectoryEntry>, ServiceError> {
        if self.health().is_paused(Instant::now()) {
            return Err(paused());
        }
        let limit = self.timeout.saturating_mul(SEARCH_TIMEOUT_FACTOR);
        let found = timeout(limit, self.backend.search(search, scope)).await;
        let none = || Err(ServiceError::new("this service is not a directory"));
        found.map_or_else(|_| Err(no_answer_within(limit)), |found| found.unwrap_or_else(none))
    }

    /// The accounts that a directory entry describes: one for each user name in the entry. The
    /// search for the entry must have requested the attribute
    /// [`name_attribute`](config::LdapConfig::name_attribute).
    pub fn accounts_of(&self, entry: &DirectoryEntry, domain: &Domain) -> Vec<BareJid> {
        self.backend.accounts_of(entry, domain)
    }

    async fn ask_with_timeout(
        &self,
        limit: Duration,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthReply, ServiceError> {
        if self.health().is_paused(Instant::now()) {
            return Err(paused());
        }
        let started = Instant::now();
        let answer = timeout(limit, self.backend.ask(account, operation)).await;
        let answer = answer.unwrap_or_else(|_| Err(no_answer_within(limit)));
        let now = Instant::now();
        match &answer {
            Ok(_) => {
                if let Some(seconds) = self.health().record_answer(now) {
                    info!(service = self.name, seconds, "the authentication service answers again");
                }
            }
            Err(error) => {
                let logged = {
                    let (mut health, name) = (self.health(), self.name);
                    let since = health.fault.as_ref().map_or_else(now_millis, |fault| fault.since);
                    let words = format!(
                        "got no answer to its last request to the authentication service ({name}): {error}"
                    );
                    health.fault = Some(ServiceFault { words, since });
                    health.record_failure(started, now)
                };
                if let Some(seconds) = logged {
                    warn!(
                        service = self.name,
                        %error,
                        seconds,
                        "the authentication service has not answered: accounts with a cached \
                         password can still log in"
                    );
                }
            }
        }
        answer
    }

    fn health(&self) -> parking_lot::MutexGuard<'_, ServiceHealth> {
        self.health.lock()
    }
}

impl AuthServices {
    /// Prepares the services of the given `[[auth]]` sections. Reads the files named there, but
    /// does not connect to the services yet.
    ///
    /// # Errors
    /// Returns an error that says what is wrong with a section.
    pub fn new(sections: &[Config], served: &[Domain]) -> Result<Self, ServiceError> {
        let mut all = BTreeMap::new();
        for section in sections {
            let domains = section.domains(served, sections);
            let service = Arc::new(AuthService::new(section, &domains)?);
            for domain in domains {
                all.insert(domain.as_str().into(), Arc::clone(&service));
            }
        }
        Ok(Self(all))
    }

    /// Whether this server manages all accounts itself, because there is no external service.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The external service for this account; `None` if this server manages the account.
    pub fn for_account(&self, account: &BareJid) -> Option<&Arc<AuthService>> {
        let service = self.0.get(account.domain())?;
        let is_own = |name: &str| service.own_accounts.contains(name);
        (!account.local().is_none_or(is_own)).then_some(service)
    }

    /// Whether clients of any domain log in with signed tokens.
    pub fn take_tokens(&self) -> bool {
        self.0.values().any(|service| service.abilities().takes_tokens)
    }

    /// Starts a task for each issuer of tokens that keeps its keys current, also while no client
    /// logs in.
    pub fn keep_keys_current(&self) {
        for service in self.distinct().into_iter().filter(|one| one.abilities().takes_tokens) {
            let service = Arc::clone(service);
            spawn_critical("keys of an issuer of tokens", async move {
                loop {
                    service.backend.refresh_keys().await;
                    aligned_sleep(jwt_key_source::CHECK_INTERVAL).await;
                }
            });
        }
    }

    /// The current problems of all services.
    pub fn faults(&self) -> Vec<ServiceFault> {
        let fault = |service: &Arc<AuthService>| match service.abilities().takes_tokens {
            true => service.backend.key_fault(),
            false => service.health().fault.clone(),
        };
        self.distinct().into_iter().filter_map(fault).collect()
    }

    /// Each service once, although it may be for several domains.
    fn distinct(&self) -> Vec<&Arc<AuthService>> {
        let mut seen = BTreeSet::new();
        self.0.values().filter(|service| seen.insert(Arc::as_ptr(service))).collect()
    }

    /// The domains that have an external service, each with its service.
    pub fn domains(&self) -> impl Iterator<Item = (&str, &Arc<AuthService>)> {
        self.0.iter().map(|(domain, service)| (&**domain, service))
    }
}

fn paused() -> ServiceError {
    ServiceError::new("it has not answered, and is asked again in a moment")
}

fn no_answer_within(limit: Duration) -> ServiceError {
    ServiceError(format!("no answer within {limit:?}"))
}

/// Whether `text` is a valid LDAP filter (RFC 4515). If this server is built without the `ldap`
/// feature, any non-empty text is accepted.
pub fn is_ldap_filter(text: &str) -> bool {
    #[cfg(feature = "ldap")]
    let is_filter = ldap3::parse_filter(text).is_ok();
    #[cfg(not(feature = "ldap"))]
    let is_filter = !text.is_empty();
    is_filter
}

/// Whether `name`, as sent by an external service, refers to `account`. `name` is a user name or
/// `user@domain`.
fn names_account(account: &BareJid, name: &str) -> bool {
    let domain = Domain::parse(account.domain());
    let named = match name.contains('@') {
        true => BareJid::parse(name).ok(),
        false => domain.ok().and_then(|domain| BareJid::of_account(name, &domain).ok()),
    };
    named.as_ref() == Some(account)
}

fn unreadable(path: &Path, error: &dyn fmt::Display) -> ServiceError {
    ServiceError(format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_fails_gets_longer_and_longer_pauses() {
        let (mut health, begin) = (ServiceHealth::default(), Instant::now());
        let after = |millis| begin + Duration::from_millis(millis);
        assert_eq!(health.record_failure(begin, begin), Some(0), "the first failure is logged");
        assert_eq!(health.record_failure(begin, begin), None);
        assert!(!health.is_paused(begin), "two failures may be chance");
        health.record_failure(begin, begin);
        assert!(health.is_paused(after(999)) && !health.is_paused(after(1_000)));
        let again = health.record_failure(after(60_000), after(61_000));
        assert_eq!(again, Some(61), "an outage is logged again");
        assert!(health.is_paused(after(62_999)) && !health.is_paused(after(63_000)));
        assert_eq!(health.record_answer(after(70_000)), Some(70));
        assert_eq!(health.record_answer(after(70_000)), None);
        for _ in 0..FAILURES_MAX {
            health.record_failure(after(69_000), after(74_000));
        }
        assert!(!health.is_paused(after(74_000)), "it is busy, and answers others");
    }

    #[tokio::test]
    async fn first_question_waits_until_a_program_has_started() {
        let script = "sleep 0.4; printf '\\0\\2\\0\\1'; cat > /dev/null";
        let command = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        let program = config::AuthProgramConfig { command, ..Default::default() };
        let timeout = "100ms".parse().expect("a duration");
        let section = Config { program: Some(program), timeout, ..Config::default() };
        let served = [Domain::parse("im").expect("a domain")];
        let services = AuthServices::new(&[section], &served).expect("a program");
        let romeo = BareJid::parse("romeo@im").expect("an address");
        let service = services.for_account(&romeo).expect("it knows all accounts");
        let answer = service.ask_first(&romeo, AuthOperation::Exists).await;
        assert_eq!(answer, Ok(AuthAnswer::Yes));
    }

    #[test]
    fn debug_output_has_no_password() {
        assert_eq!(format!("{:?}", AuthOperation::LogIn("r0m30")), "login");
    }
}
