//! Accounts in a company's directory (LDAP). This server searches the directory for the entry of an
//! account, and checks a password by logging in to the directory with that entry (bind).
//!
//! The node binds as `bind_dn` to find the person's entry, and then checks the client's password by
//! binding as that entry. If `ca_file` is the directory's own certificate, its host name is not
//! checked.
//!
//! A failed search, a referral, and a bind result that does not refuse the person, such as 13 (TLS
//! required) or 51 (busy), count as an outage. The next server is asked if `bind_dn` or the
//! certificate is refused, or if there is no connection, no answer in time, or one that is not LDAP.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use jabiru_net::secret_file::SecretFile;
use jabiru_net::service_tls;
use jabiru_util::compact::CompactCollect;
use jabiru_util::pool::{IDLE_TIME_MAX, Pool};
use jabiru_util::supervision::spawn;
use jabiru_util::task::TaskSet;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::{BareJid, Domain};
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::{
    LdapConnAsync, LdapConnSettings, ResultEntry, Scope, SearchEntry, SearchOptions, ldap_escape,
    parse_filter,
};
use rustls::ClientConfig;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, AuthReply, DirectoryEntry, DirectorySearch,
    OBJECT_SID, PRIMARY_GROUP_ATTRIBUTES, SearchScope, ServiceError, config, ldap_entry_state,
    names_account, unreadable,
};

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

/// Result codes with which a directory refuses the login of one account: `constraintViolation`,
/// `noSuchObject`, `inappropriateAuthentication`, `invalidCredentials`, `insufficientAccessRights`
/// and `unwillingToPerform`. Directories use all but the fourth for accounts that are locked,
/// disabled or without a password. Any other code says nothing about the password.
const REFUSAL_CODES: [u32; 6] = [19, 32, 48, 49, 50, 53];

/// Result codes with which a directory demands TLS: `strongerAuthRequired` and
/// `confidentialityRequired`.
const TLS_REQUIRED_CODES: [u32; 2] = [8, 13];

#[derive(Debug)]
pub(super) struct LdapBackend(Arc<LdapDirectory>);

struct LdapDirectory {
    section: config::LdapConfig,
    password: Option<SecretFile>,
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
    Answer(AuthReply),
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
        let tls = tls.then(|| service_tls::client_config(section.ca_file.as_deref()));
        let tls = tls.transpose().map_err(ServiceError::new)?;
        let open = |path| SecretFile::open(path).map_err(|error| unreadable(path, &error));
        let password = section.password_file.as_deref().map(open).transpose()?;
        Ok(Self(Arc::new(LdapDirectory {
            password,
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
        let mut task = TaskSet::new();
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
    ) -> Result<AuthReply, ServiceError> {
        let request = match operation {
            // directories accept a login without a password as an anonymous one (RFC 4513 §5.1.2)
            AuthOperation::LogIn("") => return Ok(AuthAnswer::No.into()),
            AuthOperation::LogIn(password) => {
                LdapRequest::LogIn(account.clone(), Zeroizing::new(password.to_owned()))
            }
            AuthOperation::Exists => LdapRequest::Exists(account.clone()),
            AuthOperation::SetPassword(_) | AuthOperation::Register(_) | AuthOperation::Remove => {
                return Ok(AuthAnswer::Unsupported.into());
            }
        };
        match self.request(request).await? {
            LdapResponse::Answer(answer) => Ok(answer),
            LdapResponse::Entries(_) => Ok(AuthAnswer::Unsupported.into()),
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
            attributes: [&*section.name_attribute, attribute]
                .into_iter()
                .chain(PRIMARY_GROUP_ATTRIBUTES)
                .map(str::to_owned)
                .collect(),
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
        let (connection, ldap) = LdapConnAsync::with_settings(settings, server)
            .await
            .map_err(ServiceError::of_connection)?;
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
            let password = self.password.as_ref().map(SecretFile::first).unwrap_or_default();
            let bound = connection.ldap.simple_bind(&self.section.bind_dn, &password).await;
            let bound = bound.map_err(ServiceError::new)?;
            if bound.rc != SUCCESS {
                return Err(failure("the directory refuses auth.ldap.bind_dn", &bound));
            }
            connection.is_bound_as_service = true;
        }
        match request {
            LdapRequest::Entries(search, scope) => {
                self.search_entries(connection, search, *scope).await.map(LdapResponse::Entries)
            }
            LdapRequest::Exists(account) => {
                let found = self.find_entry(connection, account).await?;
                Ok(LdapResponse::Answer(found.map_or_else(|reply| reply, |entry| accepted(&entry))))
            }
            LdapRequest::LogIn(account, password) => {
                let entry = match self.find_entry(connection, account).await? {
                    Ok(entry) => entry,
                    Err(reply) => return Ok(LdapResponse::Answer(reply)),
                };
                connection.is_bound_as_service = false;
                let bound = connection.ldap.simple_bind(&entry.dn, password).await;
                let bound = bound.map_err(ServiceError::new)?;
                match bound.rc {
                    // the entry was read before the bind, so a change in between is noticed later
                    SUCCESS => Ok(LdapResponse::Answer(accepted(&entry))),
                    rc if REFUSAL_CODES.contains(&rc) => {
                        debug!(%account, reason = %bound, "the directory refuses a login");
                        Ok(LdapResponse::Answer(AuthAnswer::No.into()))
                    }
                    _ => Err(failure("the directory cannot check the password", &bound)),
                }
            }
        }
    }

    /// Finds the directory entry of an account. In these cases, returns the reply for an unknown
    /// account instead:
    /// - The account has no entry, or several.
    /// - `group_filter` is set and finds no group for the account.
    async fn find_entry(
        &self,
        connection: &mut LdapConnection,
        account: &BareJid,
    ) -> Result<Result<DirectoryEntry, AuthReply>, ServiceError> {
        let (section, unknown) = (&self.section, AuthReply::from(AuthAnswer::Unknown));
        let name = account.local().unwrap_or_default();
        let values = [("{name}", name), ("{domain}", account.domain())];
        let filter = fill_filter(&section.filter, &values);
        let mut attributes: Vec<&str> = ldap_entry_state::attributes().collect();
        attributes.push(&section.name_attribute);
        let entries = search_first(connection, &section.base, &filter, attributes).await?;
        // a directory may also find names that are spelled differently, for example without accents
        let attribute = section.name_attribute.to_lowercase();
        let is_match = |entry: &DirectoryEntry| {
            let names = entry.attributes.get(&attribute);
            names.is_some_and(|names| names.iter().any(|name| names_account(account, name)))
        };
        let mut matching = entries.into_iter().filter(is_match);
        let Some(entry) = matching.next() else { return Ok(Err(unknown)) };
        if matching.next().is_some() {
            warn!(%account, "login refused: auth.ldap.filter finds several entries for one account");
            return Ok(Err(AuthReply { is_doubtful: true, ..unknown }));
        }
        if section.group_filter.is_empty() {
            return Ok(Ok(entry));
        }
        let values = [("{name}", name), ("{domain}", account.domain()), ("{dn}", &*entry.dn)];
        let filter = fill_filter(&section.group_filter, &values);
        let base = if section.group_base.is_empty() { &section.base } else { &section.group_base };
        // "1.1": no attributes (RFC 4511 §4.5.1.8)
        let groups = search_first(connection, base, &filter, vec!["1.1"]).await?;
        Ok(if groups.is_empty() { Err(unknown) } else { Ok(entry) })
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
/// `attributes`.
///
/// Callers only need to tell no match, one match and several matches apart. The limit is higher
/// than two because the directory may also return entries with similar names, which the caller
/// discards.
async fn search_first(
    connection: &mut LdapConnection,
    base: &str,
    filter: &str,
    attributes: Vec<&str>,
) -> Result<Vec<DirectoryEntry>, ServiceError> {
    const FIRST_ENTRIES_MAX: i32 = 8;
    connection.ldap.with_search_options(SearchOptions::new().sizelimit(FIRST_ENTRIES_MAX));
    let found = connection.ldap.search(base, Scope::Subtree, filter, attributes).await;
    let found = found.map_err(ServiceError::new)?;
    match found.1.rc {
        // references to other directories are not followed
        SUCCESS => Ok(found.0.into_iter().map(parse_entry).collect()),
        // without any entry, these codes do not say that there is none
        SIZE_LIMIT_EXCEEDED | REFERRAL if !found.0.is_empty() => {
            Ok(found.0.into_iter().map(parse_entry).collect())
        }
        _ => Err(failure(&format!("the search below {base:?} has failed"), &found.1)),
    }
}

/// The positive reply for the account with this entry.
fn accepted(entry: &DirectoryEntry) -> AuthReply {
    AuthReply { stamp: ldap_entry_state::stamp(entry, SystemTime::now()), ..AuthAnswer::Yes.into() }
}

fn failure(what: &str, result: &ldap3::LdapResult) -> ServiceError {
    let advice = match TLS_REQUIRED_CODES.contains(&result.rc) {
        true => ": it requires TLS: use ldaps://, or set auth.ldap.start_tls = true",
        false => "",
    };
    ServiceError(format!("{what}: {result}{advice}"))
}

fn parse_entry(entry: ResultEntry) -> DirectoryEntry {
    let SearchEntry { dn, attrs, bin_attrs } = SearchEntry::construct(entry);
    // the library takes a binary value for text if it happens to be valid UTF-8
    let texts = attrs.iter().map(|(name, all)| (name, all.first().map(String::as_bytes)));
    let binary = bin_attrs.iter().map(|(name, all)| (name, all.first().map(Vec::as_slice)));
    let sid = texts.chain(binary).find(|(name, _)| name.eq_ignore_ascii_case(OBJECT_SID));
    let sid = sid.and_then(|(_, bytes)| sid_text(bytes?));
    let attributes = attrs.into_iter().map(|(name, values)| (name.to_lowercase(), values));
    let sid = sid.map(|sid| (OBJECT_SID.to_owned(), vec![sid]));
    DirectoryEntry { dn, attributes: attributes.chain(sid).collect_map() }
}

/// Converts a binary security identifier of Active Directory to the form `S-1-5-21-…`.
fn sid_text(bytes: &[u8]) -> Option<String> {
    let ([1, _, authority @ ..], rest) = bytes.split_first_chunk::<8>()? else { return None };
    let authority = authority.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte));
    let parts = rest.as_chunks::<4>().0.iter().map(|part| u32::from_le_bytes(*part));
    Some(parts.fold(format!("S-1-{authority}"), |text, part| format!("{text}-{part}")))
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
    fn security_identifiers_are_converted_to_text() {
        let bytes = [1, 2, 0, 0, 0, 0, 0, 5, 32, 0, 0, 0, 1, 2, 0, 0];
        assert_eq!(sid_text(&bytes).as_deref(), Some("S-1-5-32-513"));
        assert_eq!(sid_text(b"S-1-5-32-513"), None);
    }

    #[test]
    fn filter_for_one_account_is_turned_into_one_for_all() {
        let domain = Domain::parse("im").expect("a domain");
        let filter = accounts_filter("(&(a=b)(|(uid={name})(mail={name}@{domain})))", &domain);
        assert_eq!(filter, "(&(a=b)(|(uid=*)(mail=*@im)))");
        assert!(parse_filter(&filter).is_ok());
    }
}
