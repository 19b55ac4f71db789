//! How each server of the URL is reached: its address, the login, and TLS.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_host::fs;
use jabiru_net::pem::CertificateConfig;
use jabiru_net::secret_file::SecretFile;
use jabiru_net::service_tls::{ServiceTls, TrustError, trusting_none};
use jabiru_util::error_chain::error_chain;
use jabiru_util::warn;
use parking_lot::Mutex;
use rustls::version::{TLS12, TLS13};
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres_rustls::MakeRustlsConnect;
use zeroize::Zeroizing;

use super::config::{Config, is_set};
use super::connection_string::{ConnectionString, HostEntry, password_in_line};
use super::sql::DatabaseError;

/// One server of the URL.
pub(super) struct Endpoint {
    name: String,
    entry: HostEntry,
    /// All but the login.
    settings: tokio_postgres::Config,
    login: Arc<Login>,
    tls: Option<Arc<TlsFiles>>,
}

/// Where the user and the password come from.
struct Login {
    url: ConnectionString,
    url_file: Option<SecretFile>,
    password_file: Option<SecretFile>,
    passfile: Option<SecretFile>,
}

/// The certificates, which are read again when their files change.
struct TlsFiles {
    wanted: ServiceTls,
    sends_name: bool,
    /// The connector, and the times of the files from which it was made.
    last: Mutex<(MakeRustlsConnect, Vec<Option<SystemTime>>)>,
}

/// Adds to the error of a connection what to do about a refused certificate.
pub(super) fn with_advice(error: String) -> String {
    let advice = [
        ("UnknownIssuer", "name the server's authority in sslrootcert or ca_file"),
        ("not valid for name", "correct the host, or accept any name with sslmode=verify-ca"),
        ("CaUsedAsEndEntity", "name the server's own certificate in sslrootcert or ca_file"),
        ("UnsupportedCertVersion", "name the server's own certificate in sslrootcert or ca_file"),
    ];
    match advice.iter().find(|(cause, _)| error.contains(cause)) {
        Some((_, advice)) => format!("{error}: {advice}"),
        None => error,
    }
}

fn in_url(fault: impl std::fmt::Display) -> String {
    format!("database.url: {fault}")
}

fn parse_file(file: &SecretFile) -> Result<ConnectionString, String> {
    let lines = file.all();
    let lines = lines.iter().map(|line| line.as_str()).filter(|line| !line.starts_with('#'));
    ConnectionString::parse(&Zeroizing::new(Vec::from_iter(lines).join(" ")))
}

fn file_in(url: &ConnectionString, name: &str, config: &Config) -> Option<PathBuf> {
    url.get(name).map(|path| config.folder.join(path))
}

/// TLS is never optional: a fallback to plain text would let the network decide.
fn has_tls(url: &ConnectionString, entry: &HostEntry, config: &Config) -> bool {
    let address = entry.address.or_else(|| entry.host.parse::<IpAddr>().ok());
    if address.is_none() && entry.host.starts_with('/') {
        return false;
    }
    let is_local = address.map_or(entry.host == "localhost", |address| address.is_loopback());
    let is_implied = is_set(&config.ca_file)
        || ["sslrootcert", "sslcert", "ssl"].iter().any(|name| url.get(name).is_some())
        || [("requiressl", "1"), ("sslnegotiation", "direct"), ("channel_binding", "require")]
            .iter()
            .any(|(name, value)| url.get(name) == Some(value));
    match url.get("sslmode") {
        Some("disable") => false,
        None | Some("allow" | "prefer") => is_implied || !is_local,
        Some(_) => true,
    }
}

fn channel_binding(url: &ConnectionString, has_tls: bool) -> Result<ChannelBinding, String> {
    let wanted = match url.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("require") => ChannelBinding::Require,
        _ => ChannelBinding::Prefer,
    };
    let Some(methods) = url.get("require_auth") else { return Ok(wanted) };
    let names_scram = methods.split(',').any(|one| one.trim_start_matches('!') == "scram-sha-256");
    let allows_scram = names_scram != methods.starts_with('!');
    // the driver has no other way to refuse a method
    if allows_scram && has_tls && wanted != ChannelBinding::Disable {
        Ok(ChannelBinding::Require)
    } else {
        Err(in_url("require_auth: only scram-sha-256 is supported, with TLS and channel binding"))
    }
}

fn driver_settings(
    url: &ConnectionString,
    entry: &HostEntry,
    has_tls: bool,
) -> Result<tokio_postgres::Config, String> {
    let mut settings = tokio_postgres::Config::new();
    let name = url.get("application_name").or(url.get("fallback_application_name"));
    settings
        .host(&entry.host)
        .port(entry.port)
        .application_name(name.unwrap_or("jabiru"))
        .keepalives(url.get("keepalives") != Some("0"))
        .ssl_mode(if has_tls { SslMode::Require } else { SslMode::Disable })
        .channel_binding(channel_binding(url, has_tls)?);
    if url.get("sslnegotiation") == Some("direct") {
        settings.ssl_negotiation(SslNegotiation::Direct);
    }
    if let Some(address) = entry.address {
        settings.hostaddr(address);
    }
    if let Some(name) = url.get("dbname") {
        settings.dbname(name);
    }
    if let Some(options) = url.get("options") {
        settings.options(options);
    }
    let seconds = |name| url.positive(name).map(|count| Duration::from_secs(count.into()));
    if let Some(time) = seconds("connect_timeout") {
        settings.connect_timeout(time);
    }
    if let Some(time) = seconds("keepalives_idle") {
        settings.keepalives_idle(time);
    }
    if let Some(time) = seconds("keepalives_interval") {
        settings.keepalives_interval(time);
    }
    if let Some(count) = url.positive("keepalives_count").or(url.positive("keepalives_retries")) {
        settings.keepalives_retries(count);
    }
    if let Some(millis) = url.positive("tcp_user_timeout") {
        settings.tcp_user_timeout(Duration::from_millis(millis.into()));
    }
    Ok(settings)
}

impl Endpoint {
    /// The servers of the URL, in its order. Connects to none.
    pub(super) fn all(config: &Config) -> Result<Vec<Self>, DatabaseError> {
        Self::read_all(config).map_err(DatabaseError::Unusable)
    }

    fn read_all(config: &Config) -> Result<Vec<Self>, String> {
        let login = Arc::new(Login::read(config)?);
        let url = &login.url;
        let entries = url.hosts().map_err(in_url)?;
        let needs_tls = entries.iter().any(|entry| has_tls(url, entry, config));
        let tls = needs_tls.then(|| TlsFiles::read(url, config).map(Arc::new)).transpose()?;
        let endpoint = |entry: HostEntry| {
            let tls = tls.clone().filter(|_| has_tls(url, &entry, config));
            let settings = driver_settings(url, &entry, tls.is_some())?;
            let host = entry.address.map_or(entry.host.clone(), |address| address.to_string());
            let name = format!("{host}:{}", entry.port);
            Ok(Self { name, entry, settings, login: Arc::clone(&login), tls })
        };
        entries.into_iter().map(endpoint).collect()
    }

    /// Host and port.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The settings for one new connection, with what the files have at this moment.
    pub(super) fn settings(&self) -> (tokio_postgres::Config, MakeRustlsConnect) {
        let mut settings = self.settings.clone();
        self.login.add_to(&mut settings, &self.entry);
        let unused = || MakeRustlsConnect::new(trusting_none());
        (settings, self.tls.as_deref().map_or_else(unused, TlsFiles::connector))
    }
}

impl Login {
    fn read(config: &Config) -> Result<Self, String> {
        let open = |key: &str, path: &Path| {
            let file = is_set(path).then(|| SecretFile::open_optional(path)).transpose();
            file.map_err(|error| format!("database.{key}: {}: {error}", path.display()))
        };
        let url_file = open("url_file", &config.url_file)?;
        let url =
            url_file.as_ref().map_or_else(|| ConnectionString::parse(&config.url.0), parse_file);
        let url = url.map_err(in_url)?;
        Ok(Self {
            password_file: open("password_file", &config.password_file)?,
            passfile: open(
                "url: passfile",
                &file_in(&url, "passfile", config).unwrap_or_default(),
            )?,
            url,
            url_file,
        })
    }

    fn add_to(&self, settings: &mut tokio_postgres::Config, entry: &HostEntry) {
        let newest = self.url_file.as_ref().and_then(|file| parse_file(file).ok());
        // a server does not get the password of another
        let newest = newest.filter(|url| url.hosts().is_ok_and(|all| all.contains(entry)));
        let url = newest.as_ref().unwrap_or(&self.url);
        let in_passfile = || {
            let alias = if entry.host.starts_with('/') { "localhost" } else { &entry.host };
            let user = url.get("user").unwrap_or_default();
            let port = entry.port.to_string();
            let database = url.get("dbname").unwrap_or(user);
            self.passfile.as_ref()?.all().iter().find_map(|line| {
                password_in_line(line, [&entry.host, &port, database, user])
                    .or_else(|| password_in_line(line, [alias, &port, database, user]))
            })
        };
        let password = self.password_file.as_ref().map(SecretFile::first);
        let password = password.or_else(|| Some(Zeroizing::new(url.get("password")?.to_owned())));
        if let Some(password) = password.or_else(in_passfile) {
            settings.password(password.as_bytes());
        }
        if let Some(user) = url.get("user") {
            settings.user(user);
        }
    }
}

fn wanted_tls(url: &ConnectionString, config: &Config) -> Result<ServiceTls, &'static str> {
    let file = |name| file_in(url, name, config);
    let named = file("sslrootcert").filter(|_| url.get("sslrootcert") != Some("system"));
    let ignores_name = match url.get("sslmode") {
        Some("verify-ca") => true,
        // as in libpq
        Some("require") => named.is_some(),
        _ => false,
    };
    let own = is_set(&config.ca_file).then(|| config.ca_file.clone());
    if own.is_some() && url.get("sslrootcert").is_some() && own != named {
        return Err("give either sslrootcert or ca_file");
    }
    let ca_file = own.or(named);
    if ignores_name && ca_file.is_none() {
        return Err(
            "sslmode=verify-ca needs the server's own authority, in sslrootcert or ca_file",
        );
    }
    let identity = match (file("sslcert"), file("sslkey")) {
        _ if url.get("sslcertmode") == Some("disable") => None,
        (Some(certificate), key) => {
            let key = key.unwrap_or_else(|| certificate.clone());
            Some(CertificateConfig { domains: Vec::new(), certificate, key })
        }
        (None, Some(_)) => return Err("sslkey needs sslcert"),
        (None, None) => None,
    };
    let version = match (url.get("ssl_min_protocol_version"), url.get("ssl_max_protocol_version")) {
        (Some("TLSv1.3"), Some("TLSv1.2")) => {
            return Err("ssl_min_protocol_version is above ssl_max_protocol_version");
        }
        (Some("TLSv1.3"), _) => Some(&TLS13),
        (_, Some("TLSv1.2")) => Some(&TLS12),
        _ => None,
    };
    Ok(ServiceTls { ca_file, ignores_name, revocations_file: file("sslcrl"), identity, version })
}

fn change_times(tls: &ServiceTls) -> Vec<Option<SystemTime>> {
    let own = tls.identity.iter().flat_map(|own| [&own.certificate, &own.key]);
    let files = own.chain(&tls.ca_file).chain(&tls.revocations_file);
    files.map(|path| fs::metadata(path).ok()?.modified().ok()).collect()
}

fn new_connector(wanted: &ServiceTls, sends_name: bool) -> Result<MakeRustlsConnect, TrustError> {
    let mut config = wanted.client_config()?;
    // servers refuse `sslnegotiation=direct` without it
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    config.enable_sni = sends_name;
    Ok(MakeRustlsConnect::new(config))
}

impl TlsFiles {
    fn read(url: &ConnectionString, config: &Config) -> Result<Self, String> {
        let wanted = wanted_tls(url, config).map_err(in_url)?;
        let sends_name = url.get("sslsni") != Some("0");
        let times = change_times(&wanted);
        let connector = new_connector(&wanted, sends_name).map_err(|error| {
            let key = match &error {
                TrustError::Identity(_) => "url: sslcert, sslkey",
                TrustError::File(path, _) if wanted.ca_file.as_ref() != Some(path) => "url: sslcrl",
                _ if url.get("sslrootcert").is_some() => "url: sslrootcert",
                _ => "ca_file",
            };
            format!("database.{key}: {}", error_chain(&error))
        })?;
        Ok(Self { wanted, sends_name, last: Mutex::new((connector, times)) })
    }

    fn connector(&self) -> MakeRustlsConnect {
        let times = change_times(&self.wanted);
        let (old, old_times) = self.last.lock().clone();
        if times == old_times {
            return old;
        }
        match new_connector(&self.wanted, self.sends_name) {
            Ok(new) => {
                *self.last.lock() = (new.clone(), times);
                new
            }
            Err(error) => {
                let error = error_chain(&error);
                warn!(%error, "cannot read the certificates for the database: the old ones stay");
                old
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_is_reached_without_tls_by_default() {
        for (text, expected) in [
            ("host=db1", true),
            ("host=192.0.2.1 sslmode=allow", true),
            ("host=localhost hostaddr=192.0.2.1", true),
            ("host=localhost sslrootcert=system", true),
            ("host=127.0.0.1", false),
            ("host=/run sslmode=require", false),
            ("host=db1 sslmode=disable", false),
        ] {
            let url = ConnectionString::parse(text).expect("valid");
            let hosts = url.hosts().expect("valid");
            assert_eq!(has_tls(&url, &hosts[0], &Config::default()), expected, "{text}");
        }
    }

    #[test]
    fn new_login_in_url_file_is_used_only_for_its_hosts() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, "postgres://a:1@localhost:1,localhost:2 \r\n").expect("writable");
        let config = Config { url_file: file.path().into(), ..Config::default() };
        let endpoints = Endpoint::all(&config).expect("valid");
        std::fs::write(&file, "host=localhost\nport=2\nuser=b\npassword=2\n").expect("writable");
        let [first, second] = [0, 1].map(|at| endpoints[at].settings().0);
        assert_eq!((first.get_user(), first.get_password()), (Some("a"), Some(&b"1"[..])));
        assert_eq!((second.get_user(), second.get_password()), (Some("b"), Some(&b"2"[..])));
    }
}
