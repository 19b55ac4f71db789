//! Connections to PostgreSQL servers: the only file that knows the driver.
//!
//! Statements have no names and sessions have no state, so a pooler may give each transaction
//! another server connection.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::{Manager, Object, Pool, PoolError};
use jabiru_net::peer_certificate::Roots;
use jabiru_util::error_chain::error_chain;
use jabiru_util::units::read_text;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres_rustls::MakeRustlsConnect;
use zeroize::Zeroizing;

use super::config::{Config, is_set};
use super::sql::{Cell, DatabaseError, Parameter, Row, Statement};

const DEFAULT_PORT: u16 = 5432;

/// Connections beyond `connections_max`: one to probe the server, and those of backups.
const SPARE_CONNECTIONS: usize = 4;

/// For how long statements share the open connections after the server has refused a further one.
const FULL_TIME: Duration = Duration::from_secs(5);

/// One host of the URL. Each has a pool of its own, because the driver would wait for a frozen
/// host for ever and never try the next.
pub(super) struct Server {
    name: String,
    pool: Pool,
    /// Until when no further connection is opened.
    full_until: Mutex<Instant>,
    /// Told of each connection that is released or closed.
    freed: Arc<Notify>,
}

/// A connection. It is closed when it is dropped, unless it was released.
pub(super) struct Connection(Option<Object>, Arc<Notify>);

fn unusable(text: impl Into<String>) -> DatabaseError {
    DatabaseError::Unusable(text.into())
}

fn read_secret(key: &str, path: &Path) -> Result<Zeroizing<String>, DatabaseError> {
    let failed = |error| unusable(format!("database.{key}: {}: {error}", path.display()));
    let text = Zeroizing::new(read_text(path).map_err(failed)?);
    Ok(Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned()))
}

fn parse_url(url: &str) -> Result<tokio_postgres::Config, DatabaseError> {
    // with TLS, the certificate and its name are always verified
    let url = Zeroizing::new(url.trim().replace("sslmode=verify-full", "sslmode=require"));
    for (parameter, advice) in [
        ("sslrootcert=", "name that file in ca_file"),
        ("sslmode=verify-ca", "write sslmode=verify-full"),
        ("sslcert=", "log in with a password"),
    ] {
        if url.split_once('?').is_some_and(|(_, query)| query.contains(parameter)) {
            return Err(unusable(format!("database.url: {parameter} is not supported: {advice}")));
        }
    }
    // behind a further `@`, the driver would take the rest of the password for the host
    let is_url = (url.starts_with("postgres://") || url.starts_with("postgresql://"))
        && url.matches('@').count() <= 1;
    // the driver's error could quote a part of the password
    let parsed = url.parse::<tokio_postgres::Config>().ok().filter(|parsed| {
        let (hosts, ports) = (parsed.get_hosts().len(), parsed.get_ports().len());
        is_url && hosts > 0 && (ports <= 1 || ports == hosts) && parsed.get_user().is_some()
    });
    let parsed = parsed.ok_or_else(|| {
        unusable(
            "database.url: expected postgres://USER@HOST:PORT,HOST:PORT/DATABASE, perhaps with \
             ?sslmode=disable or ?sslmode=verify-full; special characters are written as %40",
        )
    })?;
    match parsed.get_hostaddrs().is_empty() {
        true => Ok(parsed),
        false => Err(unusable("database.url: hostaddr is not supported: name the host")),
    }
}

fn is_local(host: &Host) -> bool {
    match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        Host::Unix(_) => true,
    }
}

/// TLS is never optional: a fallback to plain text would let the network decide.
fn ssl_mode(wanted: SslMode, host: &Host, has_authority: bool) -> SslMode {
    match wanted {
        SslMode::Prefer if is_local(host) && !has_authority => SslMode::Disable,
        SslMode::Prefer => SslMode::Require,
        wanted => wanted,
    }
}

fn connector(ca_file: &Path, is_needed: bool) -> Result<MakeRustlsConnect, DatabaseError> {
    let roots = if is_needed { Roots::read(ca_file) } else { Ok(Roots::none()) };
    let roots =
        roots.map_err(|error| unusable(format!("database.ca_file: {}", error_chain(&error))))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| unusable(error.to_string()))?
        .with_root_certificates(rustls::RootCertStore { roots: roots.anchors().to_vec() })
        .with_no_client_auth();
    Ok(MakeRustlsConnect::new(config))
}

impl Server {
    /// The servers of the URL, in its order. Connects to none.
    pub(super) fn all(config: &Config) -> Result<Vec<Self>, DatabaseError> {
        let mut url = match is_set(&config.url_file) {
            true => parse_url(&read_secret("url_file", &config.url_file)?)?,
            false => parse_url(&config.url.0)?,
        };
        if is_set(&config.password_file) {
            url.password(read_secret("password_file", &config.password_file)?.as_bytes());
        }
        let mode = |host: &Host| ssl_mode(url.get_ssl_mode(), host, is_set(&config.ca_file));
        let has_tls = url.get_hosts().iter().any(|host| mode(host) != SslMode::Disable);
        let tls = connector(&config.ca_file, has_tls)?;
        let server = |(index, host): (usize, &Host)| {
            let ports = url.get_ports();
            let port = ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT);
            let mut one = tokio_postgres::Config::new();
            one.port(port)
                .ssl_mode(mode(host))
                .ssl_negotiation(url.get_ssl_negotiation())
                .channel_binding(url.get_channel_binding())
                .user(url.get_user().unwrap_or_default())
                .application_name(url.get_application_name().unwrap_or("jabiru"));
            if let Some(password) = url.get_password() {
                one.password(password);
            }
            if let Some(name) = url.get_dbname() {
                one.dbname(name);
            }
            if let Some(options) = url.get_options() {
                one.options(options);
            }
            let name = match host {
                Host::Tcp(name) => {
                    one.host(name);
                    format!("{name}:{port}")
                }
                Host::Unix(folder) => {
                    one.host_path(folder);
                    format!("{}:{port}", folder.display())
                }
            };
            let pool = Pool::builder(Manager::new(one, tls.clone()))
                .max_size(config.connections_max + SPARE_CONNECTIONS)
                .build();
            let pool = pool.map_err(|error| unusable(error.to_string()))?;
            Ok(Self { name, pool, full_until: Mutex::new(Instant::now()), freed: Arc::default() })
        };
        url.get_hosts().iter().enumerate().map(server).collect()
    }

    /// Host and port.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// An idle connection or a new one. If the server allows no more, waits for one of those in use.
    pub(super) async fn connection(&self) -> Result<Connection, DatabaseError> {
        loop {
            let (status, is_full) = (self.pool.status(), Instant::now() < *self.full_until.lock());
            if is_full && status.size > 0 && status.available == 0 {
                let _ = timeout(FULL_TIME, self.freed.notified()).await;
                continue;
            }
            match self.pool.get().await {
                Ok(object) => return Ok(Connection(Some(object), Arc::clone(&self.freed))),
                Err(PoolError::Backend(error))
                    if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS)
                        && self.pool.status().size > 0 =>
                {
                    *self.full_until.lock() = Instant::now() + FULL_TIME;
                    // a connection may have become idle during the attempt
                    self.freed.notify_waiters();
                }
                Err(PoolError::Backend(error)) => return Err(convert(&error)),
                Err(error) => return Err(DatabaseError::Away(error.to_string())),
            }
        }
    }

    pub(super) fn close_idle(&self) {
        drop(self.pool.retain(|_, _| false));
    }
}

impl Connection {
    pub(super) async fn run(&self, statement: &Statement) -> Result<Vec<Row>, DatabaseError> {
        let client = self.0.as_ref().expect("only `release` and `drop` take it");
        let rows = match &statement.parameters {
            Some(parameters) => {
                let parameters: Vec<_> = parameters.iter().map(typed).collect();
                client.query_typed(&statement.text, &parameters).await
            }
            None => client.batch_execute(&statement.text).await.map(|()| Vec::new()),
        };
        rows.and_then(|rows| rows.iter().map(cells).collect()).map_err(|error| convert(&error))
    }

    /// Gives the connection back for further statements.
    pub(super) fn release(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
        self.1.notify_one();
    }
}

fn typed(parameter: &Parameter) -> (&(dyn ToSql + Sync), Type) {
    match parameter {
        Parameter::Int(value) => (value, Type::INT8),
        Parameter::Bytes(value) => (value, Type::BYTEA),
        Parameter::Text(value) => (value, Type::TEXT),
        Parameter::Ints(values) => (values, Type::INT8_ARRAY),
        Parameter::ByteStrings(values) => (values, Type::BYTEA_ARRAY),
        Parameter::Texts(values) => (values, Type::TEXT_ARRAY),
    }
}

fn cells(row: &tokio_postgres::Row) -> Result<Row, tokio_postgres::Error> {
    let mut cells = Vec::with_capacity(row.len());
    for (index, column) in row.columns().iter().enumerate() {
        let cell = match column.type_() {
            kind if *kind == Type::INT8 => row.try_get::<_, Option<i64>>(index)?.map(Cell::Int),
            kind if *kind == Type::BYTEA => {
                row.try_get::<_, Option<Vec<u8>>>(index)?.map(Cell::Bytes)
            }
            _ => row.try_get::<_, Option<String>>(index)?.map(Cell::Text),
        };
        cells.push(cell.unwrap_or(Cell::Null));
    }
    Ok(Row(cells.into_iter()))
}

fn convert(error: &tokio_postgres::Error) -> DatabaseError {
    match error.as_db_error() {
        // only the message: the details quote rows
        Some(error) => DatabaseError::of_code(error.code().code(), error.message().into()),
        None => DatabaseError::Away(error_chain(error).replace(
            "Other(OtherError(CaUsedAsEndEntity))",
            "it is that of an authority; make the server's with basicConstraints=CA:FALSE and a \
             subjectAltName",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::DatabaseUrl;
    use super::*;

    fn names(url: &str) -> Result<Vec<String>, String> {
        let servers = Server::all(&Config { url: DatabaseUrl(url.into()), ..Config::default() });
        let servers = servers.map_err(|error| error.to_string())?;
        Ok(servers.iter().map(|server| server.name().to_owned()).collect())
    }

    #[test]
    fn each_host_is_a_server() {
        let names = names("postgres://jabiru@db1,db2:6432/jabiru?sslmode=disable");
        assert_eq!(names, Ok(vec!["db1:5432".into(), "db2:6432".into()]));
    }

    #[test]
    fn wrong_url_is_refused_without_being_quoted() {
        for url in [
            "mysql://a:hush@b/c",
            "postgres://a:hush@b/c?hush=1",
            "host=hush",
            "postgres://b",
            "postgres://a:b@hush@c/d",
            "postgres://a:hush@b/c?sslrootcert=hush",
        ] {
            let error = names(url).expect_err(url);
            assert!(error.starts_with("database.url") && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn only_this_machine_is_reached_without_tls_by_default() {
        let mode = |host: &str, has_authority| {
            ssl_mode(SslMode::Prefer, &Host::Tcp(host.into()), has_authority)
        };
        assert_eq!(mode("db1", false), SslMode::Require);
        assert_eq!(mode("192.0.2.1", false), SslMode::Require);
        assert_eq!(mode("127.0.0.1", false), SslMode::Disable);
        assert_eq!(mode("localhost", true), SslMode::Require);
    }
}
