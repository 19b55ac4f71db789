//! Accounts in a company's directory (LDAP). This server searches the directory for the entry of an
//! account, and checks a password by logging in to the directory with that entry (bind).

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::{
    LdapConnAsync, LdapConnSettings, ResultEntry, Scope, SearchEntry, SearchOptions, ldap_escape,
    parse_filter,
};
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};
use zeroize::Zeroizing;

use crate::session_manager::auth::pool::{IDLE_TIME_MAX, Pool};
use crate::session_manager::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, DirectoryEntry, DirectorySearch,
    SearchScope, ServiceError, config, names_account, read_secret, tls,
};
use crate::util::supervision::spawn;
use crate::xmpp::jid::{BareJid, Domain};

/// Number of entries on each page of a search result. Active Directory returns at most 1,000 by
/// default.
const PAGE_ENTRIES: i32 = 500;

/// Maximum number of entries that a search may return. A search that finds more entries fails. This
/// is an unmeasured default.
const ENTRIES_MAX: usize = 100_000;

/// Result code of a successful operation (RFC 4511 §4.1.9).
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const REFERRAL: u32 = 10;
const ADMIN_LIMIT_EXCEEDED: u32 = 11;

/// Result codes that are treated as "not found" when a single entry is looked up: `noSuchObject`,
/// `invalidDNSyntax` and `insufficientAccessRights`. They mean that the entry does not exist, or
/// that this server may not read it.
const NO_ENTRY_CODES: [u32; 3] = [32, 34, 50];

/// Result codes with which the directory says that it cannot check a password right now. They are
/// `operationsError`, `protocolError`, `timeLimitExceeded`, `busy`, `unavailable` and `other`. With
/// any other error code, the directory refuses the login.
const UNAVAILABLE_CODES: [u32; 6] = [1, 2, 3, 51, 52, 80];

#[derive(Debug)]
pub(super) struct LdapBackend(Arc<LdapDirectory>);

struct LdapDirectory {
    section: config::LdapConfig,
    password: Zeroizing<String>,
    /// The TLS settings for connections to the directory; `None` if no connection uses TLS.
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
    /// The index in `section.servers` of the server that has answered most recently. New
    /// connections try this server first.
    preferred: AtomicUsize,
    pool: Arc<Pool<LdapConnection>>,
}

struct LdapConnection {
    ldap: ldap3::Ldap,
    /// The index in `[auth.ldap] servers` of the server to which this connection leads.
    server_index: usize,
    /// Whether the connection has the identity that searches need: `bind_dn`, or anonymous if
    /// `bind_dn` is empty. If not, the next request binds it first.
    ///
    /// A new connection is anonymous. A password check leaves the connection bound as the user.
    is_bound_as_service: bool,
}

/// A request to the directory. Each runs in a task of its own, because the LDAP library panics at
/// some malformed answers.
enum LdapRequest {
    LogIn(BareJid, Zeroizing<String>),
    Exists(BareJid),
    Entries(DirectorySearch, SearchScope),
}

enum LdapResponse {
    Answer(AuthAnswer),
    Entries(Vec<DirectoryEntry>),
}

impl fmt::Debug for LdapDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LdapDirectory")
            .field("servers", &self.section.servers)
            .finish_non_exhaustive()
    }
}

impl LdapBackend {
    pub(super) fn new(
        section: config::LdapConfig,
        timeout: Duration,
    ) -> Result<Self, ServiceError> {
        let values = [("{name}", "x"), ("{domain}", "x"), ("{dn}", "cn=x")];
        for (key, filter) in [("filter", &section.filter), ("group_filter", &section.group_filter)]
        {
            if !filter.is_empty() && parse_filter(fill_filter(filter, &values)).is_err() {
                let words = "this is not a valid LDAP filter (RFC 4515)";
                return Err(ServiceError(format!("auth.ldap.{key}: {filter}: {words}")));
            }
        }
        let uses_tls = |server: &String| {
            server.starts_with("ldaps://") || section.start_tls && server.starts_with("ldap://")
        };
        let tls = section.servers.iter().any(uses_tls);
        let tls = tls.then(|| tls::client_config(section.ca_file.as_deref())).transpose()?;
        let password = section.password_file.as_deref().map(read_secret).transpose()?;
        Ok(Self(Arc::new(LdapDirectory {
            password: password.unwrap_or_default(),
            tls,
            timeout,
            preferred: AtomicUsize::new(0),
            pool: Pool::new(section.connections_max, IDLE_TIME_MAX),
            section,
        })))
    }

    /// Sends a request in a task of its own, because the LDAP library panics at some malformed
    /// answers. The task is aborted if the caller stops waiting.
    async fn request(&self, request: LdapRequest) -> Result<LdapResponse, ServiceError> {
        let directory = Arc::clone(&self.0);
        let mut task = JoinSet::new();
        task.spawn(async move { directory.request(&request).await });
        match task.join_next().await {
            Some(Ok(response)) => response,
            _ => Err(ServiceError::new("the answer of the directory is not understood")),
        }
    }
}

#[async_trait]
impl AuthBackend for LdapBackend {
    fn abilities(&self) -> Abilities {
        Abilities { registers: false, takes_tokens: false }
    }

    async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthAnswer, ServiceError> {
        let request = match operation {
            // directories accept a login without a password as an anonymous one (RFC 4513 §5.1.2)
            AuthOperation::LogIn("") => return Ok(AuthAnswer::No),
            AuthOperation::LogIn(password) => {
                LdapRequest::LogIn(account.clone(), Zeroizing::new(password.to_owned()))
            }
            AuthOperation::Exists => LdapRequest::Exists(account.clone()),
            AuthOperation::SetPassword(_) | AuthOperation::Register(_) | AuthOperation::Remove => {
                return Ok(AuthAnswer::Unsupported);
            }
        };
        match self.request(request).await? {
            LdapResponse::Answer(answer) => Ok(answer),
            LdapResponse::Entries(_) => Ok(AuthAnswer::Unsupported),
        }
    }

    async fn search(
        &self,
        search: &DirectorySearch,
        scope: SearchScope,
    ) -> Option<Result<Vec<DirectoryEntry>, ServiceError>> {
        let response = self.request(LdapRequest::Entries(search.clone(), scope)).await;
        Some(response.map(|response| match response {
            LdapResponse::Entries(entries) => entries,
            LdapResponse::Answer(_) => Vec::new(),
        }))
    }

    fn accounts_search(&self, domain: &Domain, attribute: &str) -> Option<DirectorySearch> {
        let section = &self.0.section;
        Some(DirectorySearch {
            base: String::new(),
            filter: accounts_filter(&section.filter, domain),
            attributes: vec![section.name_attribute.clone(), attribute.to_owned()],
        })
    }

    fn accounts_of(&self, entry: &DirectoryEntry, domain: &Domain) -> Vec<BareJid> {
        let names = entry.attributes.get(&self.0.section.name_attribute.to_lowercase());
        let account = |name: &String| match name.contains('@') {
            true => BareJid::parse(name).ok().filter(|jid| jid.domain() == domain.as_str()),
            false => BareJid::of_account(name, domain).ok(),
        };
        names.into_iter().flatten().filter_map(account).collect()
    }
}

impl LdapDirectory {
    /// Sends a request on an idle connection, or else on a new one. If a server does not answer,
    /// the next configured server gets the request. The time limit is divided equally among the
    /// servers.
    async fn request(&self, request: &LdapRequest) -> Result<LdapResponse, ServiceError> {
        let count = self.section.servers.len().max(1);
        let factor = if matches!(request, LdapRequest::Entries(..)) {
            super::SEARCH_TIMEOUT_FACTOR
        } else {
            1
        };
        let share = self.timeout.saturating_mul(factor) / u32::try_from(count).unwrap_or(u32::MAX);
        let slot = self.pool.acquire().await;
        let mut first = self.preferred.load(Ordering::Relaxed);
        if let Some(mut idle) = slot.take_idle() {
            match timeout(share, self.request_on(&mut idle, request)).await {
                Ok(Ok(response)) => {
                    slot.put_back(idle);
                    return Ok(response);
                }
                // the server may have closed only this connection, and is asked again
                Ok(Err(error)) => debug!(%error, "a connection to the directory has failed"),
                Err(_) => first = idle.server_index + 1,
            }
        }
        let mut last_error = ServiceError::new("no server is named");
        for index in (0..count).map(|step| (first + step) % count) {
            let Some(server) = self.section.servers.get(index) else { break };
            let attempt = async {
                let mut connection = self.connect(index, server).await?;
                let response = self.request_on(&mut connection, request).await?;
                Ok::<_, ServiceError>((connection, response))
            };
            match timeout(share, attempt).await {
                Ok(Ok((connection, response))) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    slot.put_back(connection);
                    return Ok(response);
                }
                Ok(Err(error)) => last_error = ServiceError(format!("{server}: {error}")),
                Err(_) => {
                    last_error = ServiceError(format!("{server}: no answer within {share:?}"))
                }
            }
        }
        Err(last_error)
    }

    async fn connect(&self, at: usize, server: &str) -> Result<LdapConnection, ServiceError> {
        let mut settings = LdapConnSettings::new()
            .set_starttls(self.section.start_tls && server.starts_with("ldap://"));
        if let Some(tls) = &self.tls {
            settings = settings.set_config(Arc::clone(tls));
        }
        let (connection, ldap) =
            LdapConnAsync::with_settings(settings, server).await.map_err(ServiceError::new)?;
        spawn(async move {
            if let Err(error) = connection.drive().await {
                debug!(%error, "a connection to the directory has ended");
            }
        });
        // a new connection is anonymous: without `bind_dn`, it needs no login for searches
        Ok(LdapConnection {
            ldap,
            server_index: at,
            is_bound_as_service: self.section.bind_dn.is_empty(),
        })
    }

    async fn request_on(
        &self,
        connection: &mut LdapConnection,
        request: &LdapRequest,
    ) -> Result<LdapResponse, ServiceError> {
        if !connection.is_bound_as_service {
            let bound = connection.ldap.simple_bind(&self.section.bind_dn, &self.password).await;
            bound.and_then(ldap3::LdapResult::success).map_err(|error| {
                ServiceError(format!("the directory refuses auth.ldap.bind_dn: {error}"))
            })?;
            connection.is_bound_as_service = true;
        }
        match request {
            LdapRequest::Entries(search, scope) => {
                self.search_entries(connection, search, *scope).await.map(LdapResponse::Entries)
            }
            LdapRequest::Exists(account) => {
                let found = self.find_dn(connection, account).await?;
                let answer = if found.is_some() { AuthAnswer::Yes } else { AuthAnswer::Unknown };
                Ok(LdapResponse::Answer(answer))
            }
            LdapRequest::LogIn(account, password) => {
                let Some(dn) = self.find_dn(connection, account).await? else {
                    return Ok(LdapResponse::Answer(AuthAnswer::Unknown));
                };
                connection.is_bound_as_service = false;
                let bound =
                    connection.ldap.simple_bind(&dn, password).await.map_err(ServiceError::new)?;
                match bound.rc {
                    SUCCESS => Ok(LdapResponse::Answer(AuthAnswer::Yes)),
                    rc if UNAVAILABLE_CODES.contains(&rc) => Err(ServiceError::new(bound)),
                    _ => {
                        debug!(%account, reason = %bound, "the directory refuses a login");
                        Ok(LdapResponse::Answer(AuthAnswer::No))
                    }
                }
            }
        }
    }

    /// Finds the distinguished name (DN) of an account's directory entry. The DN is needed to check
    /// the account's password. Returns `None` in these cases:
    /// - The account has no entry, or several.
    /// - `group_filter` is set and finds no group for the account.
    async fn find_dn(
        &self,
        connection: &mut LdapConnection,
        account: &BareJid,
    ) -> Result<Option<String>, ServiceError> {
        let section = &self.section;
        let name = account.local().unwrap_or_default();
        let values = [("{name}", name), ("{domain}", account.domain())];
        let filter = fill_filter(&section.filter, &values);
        let entries =
            search_first(connection, &section.base, &filter, &section.name_attribute).await?;
        // a directory may also find names that are spelled differently, for example without accents
        let attribute = section.name_attribute.to_lowercase();
        let is_match = |entry: &DirectoryEntry| {
            let names = entry.attributes.get(&attribute);
            names.is_some_and(|names| names.iter().any(|name| names_account(account, name)))
        };
        let mut matching = entries.into_iter().filter(is_match);
        let Some(DirectoryEntry { dn, .. }) = matching.next() else { return Ok(None) };
        if matching.next().is_some() {
            warn!(%account, "login refused: auth.ldap.filter finds several entries for one account");
            return Ok(None);
        }
        if section.group_filter.is_empty() {
            return Ok(Some(dn));
        }
        let values = [("{name}", name), ("{domain}", account.domain()), ("{dn}", &*dn)];
        let filter = fill_filter(&section.group_filter, &values);
        let base = if section.group_base.is_empty() { &section.base } else { &section.group_base };
        // "1.1": no attributes (RFC 4511 §4.5.1.8)
        let groups = search_first(connection, base, &filter, "1.1").await?;
        Ok((!groups.is_empty()).then_some(dn))
    }

    async fn search_entries(
        &self,
        connection: &mut LdapConnection,
        search: &DirectorySearch,
        scope: SearchScope,
    ) -> Result<Vec<DirectoryEntry>, ServiceError> {
        let base = if search.base.is_empty() { &self.section.base } else { &search.base };
        let adapters: Vec<Box<dyn Adapter<'_, String, Vec<String>>>> =
            vec![Box::new(EntriesOnly::new()), Box::new(PagedResults::new(PAGE_ENTRIES))];
        let attributes = search.attributes.clone();
        let searching = connection.ldap.streaming_search_with(
            adapters,
            base,
            match scope {
                SearchScope::Subtree => Scope::Subtree,
                SearchScope::Entry => Scope::Base,
            },
            &search.filter,
            attributes,
        );
        let mut stream = searching.await.map_err(ServiceError::new)?;
        let mut entries = Vec::new();
        while let Some(entry) = stream.next().await.map_err(ServiceError::new)? {
            if entries.len() >= ENTRIES_MAX {
                return Err(ServiceError(format!(
                    "the search below {base:?} finds more than {ENTRIES_MAX} entries"
                )));
            }
            entries.push(parse_entry(entry));
        }
        let result = stream.finish().await;
        match result.rc {
            SUCCESS | REFERRAL => Ok(entries),
            rc if scope == SearchScope::Entry && NO_ENTRY_CODES.contains(&rc) => Ok(Vec::new()),
            SIZE_LIMIT_EXCEEDED | ADMIN_LIMIT_EXCEEDED => Err(ServiceError(format!(
                "the directory returns no more than {} entries: raise its limits for auth.ldap.bind_dn",
                entries.len()
            ))),
            _ => Err(ServiceError(format!("the search below {base:?} has failed: {result}"))),
        }
    }
}

/// Searches the directory with `filter` and returns at most eight entries, each with only the given
/// `attribute`.
///
/// Callers only need to tell no match, one match and several matches apart. The limit is higher
/// than two because the directory may also return entries with similar names, which the caller
/// discards.
async fn search_first(
    connection: &mut LdapConnection,
    base: &str,
    filter: &str,
    attribute: &str,
) -> Result<Vec<DirectoryEntry>, ServiceError> {
    const FIRST_ENTRIES_MAX: i32 = 8;
    connection.ldap.with_search_options(SearchOptions::new().sizelimit(FIRST_ENTRIES_MAX));
    let found = connection.ldap.search(base, Scope::Subtree, filter, vec![attribute]).await;
    let found = found.map_err(ServiceError::new)?;
    match found.1.rc {
        // referrals to other directories are not followed
        SUCCESS | SIZE_LIMIT_EXCEEDED | REFERRAL => {
            Ok(found.0.into_iter().map(parse_entry).collect())
        }
        _ => Err(ServiceError(format!("the search below {base:?} has failed: {}", found.1))),
    }
}

fn parse_entry(entry: ResultEntry) -> DirectoryEntry {
    let SearchEntry { dn, attrs, .. } = SearchEntry::construct(entry);
    let attributes = attrs.into_iter().map(|(name, values)| (name.to_lowercase(), values));
    DirectoryEntry { dn, attributes: attributes.collect() }
}

/// Turns the filter for one account into a filter for all accounts of a domain, by replacing
/// `{name}` with `*`.
fn accounts_filter(filter: &str, domain: &Domain) -> String {
    fill_filter(filter, &[("{domain}", domain.as_str())]).replace("{name}", "*")
}

/// Replaces placeholders in a filter. `values` are pairs of a placeholder, such as `{name}`, and
/// its value. The values are escaped, so that text from users cannot change the filter (RFC 4515
/// §3).
fn fill_filter(filter: &str, values: &[(&str, &str)]) -> String {
    let (mut out, mut rest) = (String::new(), filter);
    while let Some(at) = rest.find('{') {
        let (before, from) = rest.split_at(at);
        out.push_str(before);
        let found = values.iter().find_map(|(name, value)| Some((from.strip_prefix(name)?, value)));
        rest = match found {
            Some((after, value)) => {
                out.push_str(&ldap_escape(*value));
                after
            }
            None => {
                out.push('{');
                from.get(1..).unwrap_or_default()
            }
        };
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_is_escaped_in_filters() {
        let check = |name: &str, expected: &str| {
            let values = [("{name}", name), ("{domain}", "im")];
            let filter = fill_filter("(&(uid={name})(o={domain})(x={y}))", &values);
            assert_eq!(filter, format!("(&(uid={expected})(o=im)(x={{y}}))"));
        };
        check("romeo", "romeo");
        check("*)(uid=*", "\\2a\\29\\28uid=\\2a");
        check("a\\b\0", "a\\5cb\\00");
        check("{domain}", "{domain}");
    }

    #[test]
    fn filter_for_one_account_is_turned_into_one_for_all() {
        let domain = Domain::parse("im").expect("a domain");
        let filter = accounts_filter("(&(a=b)(|(uid={name})(mail={name}@{domain})))", &domain);
        assert_eq!(filter, "(&(a=b)(|(uid=*)(mail=*@im)))");
        assert!(parse_filter(&filter).is_ok());
    }
}
