//! The configuration sections `[[auth]]`: domains whose accounts are managed outside of this
//! server, and the external service that checks their passwords.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use jabiru_util::units::Span;
use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// One section `[[auth]]`. It has exactly one of `ldap`, `http`, `jwt` and `program`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Domains whose accounts the service manages. If the list is empty, the service manages all
    /// domains of this server that no other section names.
    pub domains: Vec<String>,
    /// The user names of accounts that the service does not manage, although they belong to one of
    /// `domains`. This server stores their passwords itself.
    pub own_accounts: Vec<String>,
    /// How long this server keeps accepting a password without asking the service again. The time
    /// counts from when the service last accepted the password.
    pub cache_time: Span,
    /// How long this server keeps accepting a password while the service does not answer. The time
    /// counts from when the service last accepted the password. A value below `cache_time` is
    /// raised to `cache_time`.
    pub outage_time: Span,
    /// How long login tokens (XEP-0484) work after the service has last accepted the password, if
    /// the service cannot tell whether the password has changed. A value below `cache_time` is
    /// raised to `cache_time`.
    pub token_time: Span,
    /// How long the service may take to answer a request.
    pub timeout: Span,
    /// Settings for an LDAP directory.
    pub ldap: Option<LdapConfig>,
    /// Settings for an HTTP service.
    pub http: Option<HttpAuthConfig>,
    /// Settings for signed tokens (JWT), which clients send instead of a password.
    pub jwt: Option<JwtConfig>,
    /// Settings for a program that checks passwords.
    pub program: Option<AuthProgramConfig>,
}

/// The section `[auth.ldap]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LdapConfig {
    /// Addresses of the directory's servers: `ldaps://HOST`, `ldap://HOST` or `ldapi://PATH`. If
    /// one does not answer, the next one is asked.
    pub servers: Vec<String>,
    /// Whether connections to `ldap://` servers are encrypted with StartTLS.
    pub start_tls: bool,
    /// File with the certificate authorities to trust, or the server's own certificate. By default
    /// the authorities of the system are trusted.
    pub ca_file: Option<PathBuf>,
    /// The DN with which this server logs in to search the directory. If it is empty, searches are
    /// anonymous.
    pub bind_dn: String,
    /// The file with the password of `bind_dn`.
    pub password_file: Option<PathBuf>,
    /// The DN below which accounts are searched, at any depth.
    pub base: String,
    /// The LDAP filter that finds the entry of an account. `{name}` stands for the user name,
    /// `{domain}` for the domain.
    pub filter: String,
    /// The attribute that contains the user name, in the entry of an account.
    pub name_attribute: String,
    /// The DN below which groups are searched. If it is empty, `base` is used.
    pub group_base: String,
    /// An LDAP filter that restricts logins to the members of certain groups. An account may log in
    /// only if this filter finds a group. If the filter is empty, no group membership is required.
    /// In the filter, `{dn}` stands for the DN of the account's entry, `{name}` for the user name,
    /// and `{domain}` for the domain.
    pub group_filter: String,
    /// Maximum number of connections from this node to the service. When all are in use, requests
    /// wait.
    pub connections_max: usize,
}

/// The section `[auth.http]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpAuthConfig {
    /// The URL to which requests are sent.
    pub url: String,
    /// The file with the secret that this server sends in the `Authorization` header.
    pub secret_file: Option<PathBuf>,
    /// File with the certificate authorities to trust, or the server's own certificate. By default
    /// the authorities of the system are trusted.
    pub ca_file: Option<PathBuf>,
    /// Maximum number of connections from this node to the service. When all are in use, requests
    /// wait.
    pub connections_max: usize,
}

/// The section `[auth.jwt]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JwtConfig {
    /// The file with the issuer's keys: JSON web keys, public keys or certificates, or a shared
    /// secret.
    pub key_file: PathBuf,
    /// The URL of the issuer's public keys, instead of `key_file`.
    pub key_url: String,
    /// File with the certificate authorities to trust for `key_url`, or the server's own
    /// certificate. By default the authorities of the system are trusted.
    pub ca_file: Option<PathBuf>,
    /// Algorithms with which tokens may be signed, such as `RS256`.
    pub algorithms: Vec<String>,
    /// The issuer that tokens must name (claim `iss`). If it is empty, any issuer is accepted.
    pub issuer: String,
    /// The audience that tokens must name (claim `aud`). If it is empty, tokens that name an
    /// audience are refused.
    pub audience: String,
    /// The claim that names the account: by its user name, or as `user@domain`.
    pub account_claim: String,
    /// By how much the clocks of the issuer and of this node may differ.
    pub leeway: Span,
}

/// The section `[auth.program]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthProgramConfig {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Maximum number of processes of the program on this node. When all are in use, requests wait.
    pub processes_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            domains: Vec::new(),
            own_accounts: Vec::new(),
            cache_time: Span::seconds(3_600),
            outage_time: Span::seconds(0),
            token_time: Span::seconds(86_400),
            timeout: Span::seconds(5),
            ldap: None,
            http: None,
            jwt: None,
            program: None,
        }
    }
}

impl Default for LdapConfig {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            start_tls: true,
            ca_file: None,
            bind_dn: String::new(),
            password_file: None,
            base: String::new(),
            filter: "(uid={name})".into(),
            name_attribute: "uid".into(),
            group_base: String::new(),
            group_filter: String::new(),
            connections_max: 4,
        }
    }
}

impl Default for HttpAuthConfig {
    fn default() -> Self {
        Self { url: String::new(), secret_file: None, ca_file: None, connections_max: 8 }
    }
}

impl Default for JwtConfig {
    fn default() -> Self {
        Self {
            key_file: PathBuf::new(),
            key_url: String::new(),
            ca_file: None,
            algorithms: vec!["RS256".into()],
            issuer: String::new(),
            audience: String::new(),
            account_claim: "sub".into(),
            leeway: Span::seconds(60),
        }
    }
}

impl Default for AuthProgramConfig {
    fn default() -> Self {
        Self { command: Vec::new(), processes_max: 4 }
    }
}

impl Config {
    /// Returns the domains to which this section applies. `served` lists all domains of this
    /// server, and `all` lists all `[[auth]]` sections. A section with an empty `domains` list
    /// applies to every served domain that no other section names.
    pub fn domains<'a>(&self, served: &'a [Domain], all: &[Self]) -> Vec<&'a Domain> {
        let is_default = self.domains.is_empty();
        let sections = if is_default { all } else { std::slice::from_ref(self) };
        let names = sections.iter().flat_map(|section| &section.domains);
        let named = BTreeSet::from_iter(names.filter_map(|name| Domain::parse(name).ok()));
        served.iter().filter(|domain| named.contains(*domain) != is_default).collect()
    }

    /// Returns the file paths in this section, except those in a program's `command`. They are
    /// mutable, so that the caller can make relative paths absolute.
    pub fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let ldap =
            self.ldap.iter_mut().flat_map(|ldap| [&mut ldap.ca_file, &mut ldap.password_file]);
        let http = self.http.iter_mut().flat_map(|http| [&mut http.ca_file, &mut http.secret_file]);
        let files = ldap.chain(http).flatten();
        let jwt =
            self.jwt.iter_mut().flat_map(|jwt| jwt.ca_file.iter_mut().chain([&mut jwt.key_file]));
        files.chain(jwt.filter(|path| !path.as_os_str().is_empty()))
    }
}

/// Returns the settings that must be the same on all nodes. Other settings may differ. For example,
/// each node may connect to a different LDAP server.
pub fn shared(section: &Config) -> impl Serialize + use<> {
    let Config { ldap, http, jwt, program, .. } = section;
    let kind = [ldap.is_some(), http.is_some(), jwt.is_some(), program.is_some()];
    let names = (section.domains.clone(), section.own_accounts.clone());
    let mut shared =
        vec![json!(names), json!(section.cache_time), json!(section.outage_time), json!(kind)];
    // older versions do not have this key, and must compute the same hash while it has its default
    if section.token_time != Config::default().token_time {
        shared.push(json!(section.token_time));
    }
    shared
}

/// Validates all `[[auth]]` sections, and returns a configuration key and a message for each error.
/// `served` lists the domains of this server. `is_plain_allowed` tells whether the SASL mechanism
/// PLAIN is enabled. Every section requires PLAIN, which gives this server the password to check.
pub fn faults(
    sections: &[Config],
    served: &[Domain],
    is_plain_allowed: bool,
) -> Vec<(&'static str, String)> {
    let mut faults = Vec::new();
    if !sections.is_empty() && !is_plain_allowed {
        let message = "accounts of other services need PLAIN, which this list lacks";
        faults.push(("sasl.mechanisms", message.to_owned()));
    }
    let mut seen = BTreeSet::new();
    for section in sections {
        for name in &section.domains {
            let domain = Domain::parse(name).ok();
            if domain.is_none_or(|domain| !served.contains(&domain)) {
                faults.push(("auth.domains", format!("{name:?} is not in server.domains")));
            }
        }
        for domain in section.domains(served, sections) {
            if !seen.insert(domain.as_str()) {
                faults.push(("auth.domains", format!("{domain} has two sections")));
            }
            for name in &section.own_accounts {
                if BareJid::of_account(name, domain).is_err() {
                    faults.push(("auth.own_accounts", format!("{name:?} is not a user name")));
                }
            }
        }
        check_section(section, &mut faults);
    }
    faults
}

fn check_section(section: &Config, faults: &mut Vec<(&'static str, String)>) {
    let mut check = |key, is_right: bool, message: &str| {
        if !is_right {
            faults.push((key, message.to_owned()));
        }
    };
    let Config { ldap, http, jwt, program, .. } = section;
    let count = [ldap.is_some(), http.is_some(), jwt.is_some(), program.is_some()];
    let count = count.into_iter().filter(|is_there| *is_there).count();
    let message =
        "each section needs one of [auth.ldap], [auth.http], [auth.jwt] and [auth.program]";
    check("auth", count == 1, message);
    if let Some(ldap) = ldap {
        let message = "this program was built without LDAP: build it with `--features ldap`";
        check("auth.ldap", cfg!(feature = "ldap"), message);
        let known = ["ldap://", "ldaps://", "ldapi://"];
        let is_address = |text: &String| known.iter().any(|scheme| text.starts_with(scheme));
        let is_right = !ldap.servers.is_empty() && ldap.servers.iter().all(is_address);
        check(
            "auth.ldap.servers",
            is_right,
            "expected addresses like \"ldaps://ldap.example.org\"",
        );
        check("auth.ldap.filter", ldap.filter.contains("{name}"), "it must contain {name}");
        let group = &ldap.group_filter;
        let is_of_account = group.contains("{dn}") || group.contains("{name}");
        let message = "it must contain {dn} or {name}: it would let in every account";
        check("auth.ldap.group_filter", group.is_empty() || is_of_account, message);
        let has_both = ldap.bind_dn.is_empty() == ldap.password_file.is_none();
        check("auth.ldap.bind_dn", has_both, "set both bind_dn and password_file, or neither");
    }
    if let Some(http) = http {
        let is_address = http.url.starts_with("https://") || http.url.starts_with("http://");
        check("auth.http.url", is_address, "expected an address like \"https://example.org/auth\"");
    }
    if let Some(jwt) = jwt {
        let is_named = !jwt.key_file.as_os_str().is_empty();
        let message = "name the keys of the issuer with either key_file or key_url";
        check("auth.jwt.key_file", is_named == jwt.key_url.is_empty(), message);
        let is_address = jwt.key_url.starts_with("https://") || jwt.key_url.starts_with("http://");
        let message = "expected an address like \"https://login.example.org/jwks.json\"";
        check("auth.jwt.key_url", is_address || jwt.key_url.is_empty(), message);
        check("auth.jwt.algorithms", !jwt.algorithms.is_empty(), "name at least one algorithm");
    }
    if let Some(program) = program {
        let message = "name the program and its arguments: [\"/usr/local/bin/accounts\"]";
        check("auth.program.command", !program.command.is_empty(), message);
    }
    let millis = |span: Span| u64::try_from(span.get().as_millis()).unwrap_or(u64::MAX);
    let mut bounds = |key, value: u64, allowed: RangeInclusive<u64>| {
        let (low, high) = (allowed.start(), allowed.end());
        let message = format!("{value} is not between {low} and {high}");
        check(key, allowed.contains(&value), &message);
    };
    bounds("auth.timeout", millis(section.timeout), 100..=20_000);
    bounds("auth.cache_time", millis(section.cache_time), 0..=30 * 86_400_000);
    bounds("auth.outage_time", millis(section.outage_time), 0..=30 * 86_400_000);
    if let Some(ldap) = ldap {
        bounds("auth.ldap.connections_max", ldap.connections_max as u64, 1..=100);
    }
    if let Some(http) = http {
        bounds("auth.http.connections_max", http.connections_max as u64, 1..=100);
    }
    if let Some(program) = program {
        bounds("auth.program.processes_max", program.processes_max as u64, 1..=100);
    }
    if let Some(jwt) = jwt {
        bounds("auth.jwt.leeway", millis(jwt.leeway), 0..=600_000);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<Config> {
        let mut table: toml::Table = toml::from_str(text).expect("TOML");
        table.remove("auth").expect("sections").try_into().expect("known keys")
    }

    fn served() -> Vec<Domain> {
        ["a.example", "b.example"].map(|name| Domain::parse(name).expect("a domain")).to_vec()
    }

    const PROGRAM: &str = "program.command = ['/bin/x']";

    #[test]
    fn a_section_without_domains_is_for_those_that_no_other_names() {
        let text = format!("[[auth]]\n{PROGRAM}\n[[auth]]\ndomains = ['B.example']\n{PROGRAM}");
        let (sections, served) = (read(&text), served());
        let of = |at: usize| sections[at].domains(&served, &sections);
        assert_eq!((of(0), of(1)), (vec![&served[0]], vec![&served[1]]));
        assert_eq!(faults(&sections, &served, true), []);
        assert_eq!(faults(&sections, &served, false)[0].0, "sasl.mechanisms");
    }

    #[test]
    fn shared_settings_are_those_of_the_released_version_by_default() {
        let text = serde_json::to_string(&shared(&Config::default())).expect("JSON");
        assert_eq!(text, r#"[[[],[]],"1h","0ms",[false,false,false,false]]"#);
    }

    #[test]
    fn mistakes_are_named_with_their_keys() {
        let check = |text: &str, key: &str| {
            let found = faults(&read(&format!("[[auth]]\n{text}")), &served(), true);
            assert_eq!(found.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [key], "{text}");
        };
        check("", "auth");
        check(&format!("{PROGRAM}\nhttp.url = 'http://[::1]/'"), "auth");
        check(&format!("{PROGRAM}\ndomains = ['c.example']"), "auth.domains");
        let section = format!("domains = ['a.example']\n{PROGRAM}");
        check(&format!("{section}\n[[auth]]\n{section}"), "auth.domains");
        check(
            &format!("{PROGRAM}\nown_accounts = ['a b']\ndomains = ['a.example']"),
            "auth.own_accounts",
        );
        check(&format!("{PROGRAM}\ntimeout = '1ms'"), "auth.timeout");
        check("program.processes_max = 1", "auth.program.command");
        check("http.url = 'x'", "auth.http.url");
        check("jwt.algorithms = ['RS256']", "auth.jwt.key_file");
        check("jwt.key_file = 'x'\njwt.key_url = 'https://x'", "auth.jwt.key_file");
        check("jwt.key_url = 'x'", "auth.jwt.key_url");
        #[cfg(feature = "ldap")]
        {
            check("ldap.servers = ['ldap.example']", "auth.ldap.servers");
            check("ldap.servers = ['ldap://x']\nldap.filter = '(a=b)'", "auth.ldap.filter");
            check("ldap.servers = ['ldap://x']\nldap.bind_dn = 'cn=x'", "auth.ldap.bind_dn");
            let any = "ldap.servers = ['ldap://x']\nldap.group_filter = '(cn=chat)'";
            check(any, "auth.ldap.group_filter");
        }
    }
}
