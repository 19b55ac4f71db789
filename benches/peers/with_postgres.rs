//! Runs Jabiru and ejabberd with all their data in one PostgreSQL server, whose CPU time counts as
//! theirs. The server has its default settings, and shares the core of the load generator.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;

use crate::Setup;
use crate::ejabberd::Ejabberd;
use crate::ours::{self, Ours};
use crate::server::{CORES, DOMAIN, Service};
use crate::support::deadline;
use crate::support::postgres::{self, Postgres};

/// The tables of ejabberd, from Debian's package.
const EJABBERD_SCHEMA: &str = "/usr/share/ejabberd/sql/pg.sql";

/// The iterations of ejabberd's SCRAM keys.
pub const ITERATIONS: u32 = 4_096;

/// A PostgreSQL server with a database for each service.
#[derive(Clone)]
pub struct Database(Rc<Postgres>);

/// A service together with its database.
pub struct WithPostgres<S> {
    pub service: S,
    pub database: Database,
    /// The URL of the service's own database.
    pub url: String,
}

impl Database {
    pub fn start(setup: &Setup) -> Database {
        let server = Postgres::start_with("");
        if !setup.shares_cores {
            let pid = server.pid().to_string();
            let children = deadline::succeed(Command::new("pgrep").args(["-P", &pid]), "");
            for process in children.lines().chain([&*pid]) {
                deadline::succeed(Command::new("taskset").args(["-cp", CORES[1], process]), "");
            }
        }
        Database(Rc::new(server))
    }

    /// Starts nodes of Jabiru with the default configuration. `extra` is appended to it.
    pub fn ours(&self, setup: &Setup, nodes: usize, extra: &str) -> WithPostgres<Ours> {
        let (_, url) = self.create();
        let config = format!("{}[database]\nurl = \"{url}\"\n{extra}", ours::ARCHIVES);
        let service = Ours::start_with(setup.placements(nodes), &config);
        WithPostgres { service, database: self.clone(), url }
    }

    /// Starts nodes of ejabberd with accounts, rosters, offline messages and archives in SQL.
    pub fn ejabberd(&self, setup: &Setup, nodes: usize) -> WithPostgres<Ejabberd> {
        self.ejabberd_with(setup, nodes, "")
    }

    /// Like [`Self::ejabberd`], with further lines for its list of modules.
    pub fn ejabberd_with(
        &self,
        setup: &Setup,
        nodes: usize,
        modules: &str,
    ) -> WithPostgres<Ejabberd> {
        let (name, url) = self.create();
        postgres::psql(&url, &format!("\\i {EJABBERD_SCHEMA}"));
        let config = format!(
            "{modules}  mod_mam: {{ default: always, assume_mam_usage: true }}\ndefault_db: sql\n\
             sql_type: pgsql\nsql_server: 127.0.0.1\nsql_port: {}\nsql_database: {name}\n\
             sql_username: jabiru\nsql_password: unused\n",
            self.0.port
        );
        let folder = tempfile::tempdir_in(setup.folder.path()).expect("a folder").keep();
        let certificate = setup.write_certificate_file();
        let service = Ejabberd::start_with(setup.placements(nodes), &folder, &certificate, &config);
        // each node connects at its first query, and fails others that come meanwhile
        let one_on_each = ["--first", "1000000", "--users", &nodes.to_string(), "--at-once", "1"];
        setup.load("register", &service, false, &one_on_each);
        WithPostgres { service, database: self.clone(), url }
    }

    /// Returns the name and the URL of a new database.
    fn create(&self) -> (String, String) {
        let name = format!("service_{:08x}", rand::random::<u32>());
        self.0.sql(&format!("CREATE DATABASE {name}"));
        let url = format!("postgres://jabiru@127.0.0.1:{}/{name}", self.0.port);
        (name, url)
    }
}

impl<S> WithPostgres<S> {
    #[track_caller]
    pub fn sql(&self, sql: &str) -> String {
        postgres::psql(&self.url, sql)
    }

    /// Does the background work that this service has caused, which would otherwise count for the
    /// service that is measured next.
    pub fn settle(&self) {
        self.sql("VACUUM ANALYZE; CHECKPOINT");
    }

    /// Writes a dump of the service's database, and returns its path.
    pub fn dump(&self, setup: &Setup) -> PathBuf {
        let path = setup.folder.path().join("dump.sql");
        let mut dump = Command::new(postgres::program("pg_dump"));
        deadline::succeed(dump.args(["-d", &self.url, "-f"]).arg(&path), "");
        path
    }
}

impl WithPostgres<Ejabberd> {
    /// Creates the accounts of the load generator. ejabberd would take 20 ms for each.
    pub fn add_accounts(&self, setup: &Setup, count: usize) {
        let mut rows = String::new();
        for number in 0..count {
            let keys = scram_keys(&format!("pw-load{number}")).join("\t");
            rows += &format!("load{number}\t{keys}\t{ITERATIONS}\n");
        }
        let path = setup.folder.path().join("accounts.tsv");
        std::fs::write(&path, rows).expect("writable");
        let columns = "username, password, serverkey, salt, iterationcount";
        self.sql(&format!("\\copy users ({columns}) FROM '{}'", path.display()));
    }

    /// Makes a ring of `accounts` accounts from `first` on. Each gets `contacts` mutual contacts:
    /// every `stride`th of its neighbours on both sides.
    pub fn add_contacts(&self, first: usize, accounts: usize, contacts: usize, stride: usize) {
        self.sql(&format!(
            "INSERT INTO rosterusers \
             SELECT 'load' || {first} + account, 'load' || {first} + contact || '@{DOMAIN}', \
                 'Contact ' || contact, 'B', 'N', '', 'N', '', 'item' \
             FROM generate_series(0, {accounts} - 1) account, \
                 generate_series(-{contacts} / 2, {contacts} / 2) step, \
                 mod(account + {stride} * step + {accounts}, {accounts}) contact \
             WHERE step <> 0"
        ));
    }
}

/// The stored key, the server key and a new salt for SCRAM-SHA-1, as ejabberd stores them.
pub fn scram_keys(password: &str) -> [String; 3] {
    let hash = HashFunction::Sha1;
    let salt: [u8; 16] = rand::random();
    let salted = hash.pbkdf2(password.as_bytes(), &salt, ITERATIONS);
    let stored_key = hash.digest(&hash.hmac(&salted, b"Client Key"));
    [stored_key, hash.hmac(&salted, b"Server Key"), salt.to_vec()].map(|key| STANDARD.encode(key))
}

impl<S: Service> Service for WithPostgres<S> {
    fn name(&self) -> &'static str {
        self.service.name()
    }

    /// The load generator also counts the CPU time of the database's child processes.
    fn pids(&self) -> Vec<u32> {
        [self.database.0.pid()].into_iter().chain(self.service.pids()).collect()
    }

    fn client_addresses(&self, tls: bool) -> Vec<SocketAddr> {
        self.service.client_addresses(tls)
    }

    fn component_address(&self) -> Option<SocketAddr> {
        self.service.component_address()
    }

    fn heal(&mut self) -> bool {
        self.service.heal()
    }

    fn kill_last(&mut self) {
        self.service.kill_last();
    }
}
