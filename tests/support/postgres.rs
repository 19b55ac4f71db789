//! PostgreSQL servers and pgbouncer on loopback.
//!
//! With `JABIRU_DATABASE`, each cluster of a test program has its data in a schema of its own:
//! `postgres` starts a server for them, `pgbouncer` one behind pgbouncer, and a URL names another.
//! `JABIRU_DATABASE_CACHE` then sets `cache_bytes_max`.

use std::cell::Cell;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use tempfile::NamedTempFile;

use super::folders::made_once;
use super::{STEP_TIME_MAX, deadline, free_port, wait_for};

/// Runs a server until the test's end of the pipe closes, also if the test is killed. Then ends it
/// with its children, frozen or not, and removes its folder.
const SUPERVISOR: &str = r#"signal=$1; shift; "$@" & pid=$!; echo $pid > pid; read -r _
kill -CONT $pid $(pgrep -P $pid); kill "$signal" $pid; wait; rm -rf "$PWD""#;

/// A process in a folder of its own.
struct Supervised {
    folder: PathBuf,
    supervisor: Option<Child>,
}

pub struct Postgres {
    process: Supervised,
    pub port: u16,
}

/// A primary and its synchronous standby.
pub struct Pair {
    pub primary: Postgres,
    /// After a failover, the old primary.
    pub standby: Postgres,
}

/// An open transaction, which ends when this is dropped.
pub struct Transaction(Child);

/// What `pg_dump` has written of one schema.
pub struct Dump(NamedTempFile);

pub struct Pgbouncer {
    process: Supervised,
    pub port: u16,
}

/// The user and the group of the servers, which refuse to run as root.
fn server_user() -> Option<(u32, u32)> {
    static IDS: LazyLock<(u32, u32)> = LazyLock::new(|| {
        let id = |flag| deadline::succeed(Command::new("id").args([flag, "postgres"]), "");
        ["-u", "-g"].map(|flag| id(flag).trim().parse().expect("a number")).into()
    });
    (own_user() == 0).then(|| *IDS)
}

fn own_user() -> u32 {
    fs::metadata("/proc/self").expect("Linux").uid()
}

/// Creates the data of a new server. `initdb` takes more CPU time than most tests, so a test's first
/// server gets a copy. Further ones need system identifiers of their own.
fn create_data(server: &Supervised) {
    thread_local!(static HAS_COPY: Cell<bool> = const { Cell::new(false) });
    if HAS_COPY.replace(true) {
        return initdb(server);
    }
    let version = fs::metadata(program("initdb")).expect("a program").mtime();
    let original = made_once(&format!("postgres-{}-{version}", own_user()), |folder| {
        let server = Supervised::new();
        initdb(&server);
        copy_folder(&server.folder.join("data"), folder, None);
    });
    copy_folder(&original, &server.folder.join("data"), server_user());
}

fn initdb(server: &Supervised) {
    let mut initdb = server.command(&program("initdb"));
    initdb.args(["-D", "data", "-U", "jabiru", "-A", "trust", "-E", "UTF8", "--locale=C"]);
    deadline::succeed(initdb.arg("--no-sync"), "");
}

fn copy_folder(from: &Path, to: &Path, owner: Option<(u32, u32)>) {
    let (user, group) = owner.unzip();
    fs::DirBuilder::new().mode(0o700).create(to).expect("writable");
    chown(to, user, group).expect("our own folder");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let copy = to.join(entry.file_name());
        if entry.file_type().expect("readable").is_dir() {
            copy_folder(&entry.path(), &copy, owner);
        } else {
            fs::copy(entry.path(), &copy).expect("writable");
            chown(copy, user, group).expect("our own file");
        }
    }
}

/// The path of a program of the newest PostgreSQL.
pub fn program(name: &str) -> PathBuf {
    let missing = "this test needs PostgreSQL: apt install postgresql";
    let versions = fs::read_dir("/usr/lib/postgresql").expect(missing).flatten();
    let programs = versions.map(|version| version.path().join("bin").join(name));
    programs.filter(|path| path.exists()).max().expect(missing)
}

/// Runs SQL, and returns the rows of the result with `|` between the values.
#[track_caller]
pub fn psql(url: &str, sql: &str) -> String {
    let mut psql = Command::new(program("psql"));
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", url]).env("PGCLIENTENCODING", "UTF8");
    deadline::succeed(&mut psql, sql).trim().to_owned()
}

/// The section `[database]` for a new schema at `url`, and the name of that schema.
pub fn section(url: &str) -> (String, String) {
    let schema = format!("test_{:016x}", rand::random::<u64>());
    (format!("[database]\nurl = \"{url}\"\nschema = \"{schema}\"\nconnections_max = 4\n"), schema)
}

/// The URL of the database that `JABIRU_DATABASE` asks for.
pub fn url_of_environment() -> Option<&'static str> {
    static SHARED: LazyLock<Option<String>> = LazyLock::new(|| {
        let wanted = std::env::var("JABIRU_DATABASE").ok()?;
        if wanted.contains("://") {
            return Some(wanted);
        }
        assert!(["postgres", "pgbouncer"].contains(&&*wanted), "JABIRU_DATABASE is {wanted}");
        let postgres = Postgres::start();
        let pgbouncer = (wanted == "pgbouncer").then(|| Pgbouncer::start(&postgres));
        let url = url(pgbouncer.as_ref().map_or(postgres.port, |pgbouncer| pgbouncer.port));
        // they end with this process
        std::mem::forget((postgres, pgbouncer));
        Some(url)
    });
    SHARED.as_deref()
}

/// The section `[database]` that the environment asks for, or nothing.
pub(super) fn section_of_environment() -> String {
    let Some(url) = url_of_environment() else { return String::new() };
    super::require_real_host("JABIRU_DATABASE");
    let cache = std::env::var("JABIRU_DATABASE_CACHE");
    section(url).0
        + &cache.map(|size| format!("cache_bytes_max = \"{size}\"\n")).unwrap_or_default()
}

pub fn url(port: u16) -> String {
    format!("postgres://jabiru@127.0.0.1:{port}/postgres")
}

impl Supervised {
    fn new() -> Self {
        super::require_real_host("PostgreSQL");
        let folder = tempfile::tempdir().expect("a folder").keep();
        let this = Self { folder, supervisor: None };
        this.give(&this.folder);
        this
    }

    fn give(&self, path: &Path) {
        if let Some((user, group)) = server_user() {
            chown(path, Some(user), Some(group)).expect("root");
        }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        if let Some((user, group)) = server_user() {
            command.uid(user).gid(group);
        }
        command.current_dir(&self.folder);
        command
    }

    /// `signal` makes the program end at once.
    fn start(&mut self, program: &Path, args: &[&str], signal: &str) {
        let _ = fs::remove_file(self.folder.join("pid"));
        let log = fs::File::options().create(true).append(true).open(self.folder.join("log"));
        let mut shell = self.command(Path::new("/bin/sh"));
        shell.args(["-c", SUPERVISOR, "sh", signal]).arg(program).args(args);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log.expect("writable"));
        self.supervisor = Some(shell.spawn().expect("a shell"));
    }

    fn pid(&self) -> String {
        fs::read_to_string(self.folder.join("pid")).expect("it runs").trim().to_owned()
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
            eprintln!("--- log of the database\n{log}");
        }
        match self.supervisor.take() {
            // waiting closes the pipe
            Some(mut supervisor) => drop(supervisor.wait()),
            None => drop(fs::remove_dir_all(&self.folder)),
        }
    }
}

impl Postgres {
    pub fn start() -> Self {
        Self::start_with("max_connections = 400\nshared_buffers = 16MB\nfsync = off\n")
    }

    /// `settings` are lines of `postgresql.conf`.
    pub fn start_with(settings: &str) -> Self {
        let mut postgres = Self { process: Supervised::new(), port: free_port() };
        create_data(&postgres.process);
        postgres.configure("postgresql.conf", settings);
        postgres.run();
        postgres
    }

    /// Starts a standby without which this server confirms no change.
    pub fn synchronous_standby(&self) -> Self {
        let mut standby = Self { process: Supervised::new(), port: free_port() };
        standby.follow(self);
        standby
    }

    /// Replaces the data of this server by a copy of `primary`, and makes it the synchronous
    /// standby of that.
    pub fn follow(&mut self, primary: &Self) {
        if self.is_running() {
            self.stop();
        }
        let _ = fs::remove_dir_all(self.process.folder.join("data"));
        // so that a standby that was down catches up, and soon
        primary.set("wal_keep_size", "256MB");
        primary.set("wal_retrieve_retry_interval", "100ms");
        let mut copy = self.process.command(&program("pg_basebackup"));
        copy.args(["-d", &primary.url(), "-D", "data", "-R", "-c", "fast", "--no-sync"]);
        deadline::succeed(&mut copy, "");
        // once it is promoted, it has no standby to wait for
        self.configure("postgresql.auto.conf", "synchronous_standby_names = ''\n");
        self.run();
        primary.set("synchronous_standby_names", "*");
        primary.wait_for_standby();
    }

    /// Waits until a synchronous standby has all that this server has written.
    pub fn wait_for_standby(&self) {
        let written = self.sql("SELECT pg_current_wal_flush_lsn()");
        let state =
            format!("SELECT sync_state FROM pg_stat_replication WHERE flush_lsn >= '{written}'");
        wait_for("the standby is synchronous", || self.sql(&state) == "sync");
    }

    /// Changes a setting of the running server.
    pub fn set(&self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'; SELECT pg_reload_conf();"));
    }

    /// How many commits wait for the standby.
    pub fn waiting_commits(&self) -> usize {
        let count = self.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
        count.parse().expect("a number")
    }

    /// Adds text to a file of the server, which reads it at its next start.
    pub fn configure(&self, file: &str, text: &str) {
        use std::os::unix::fs::PermissionsExt;
        let path = self.process.folder.join("data").join(file);
        // in pg_hba.conf the first line that matches counts, and in the other files the last
        let old = fs::read_to_string(&path).unwrap_or_default();
        let new = if file == "pg_hba.conf" { format!("{text}{old}") } else { old + text };
        fs::write(&path, new).expect("writable");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("ours");
        self.process.give(&path);
    }

    /// Starts the server on its data.
    pub fn run(&mut self) {
        let port = self.port.to_string();
        let sockets = self.socket_folder();
        let args = ["-D", "data", "-h", "127.0.0.1", "-k", &sockets, "-p", &port];
        self.process.start(&program("postgres"), &args, "-QUIT");
        wait_for("PostgreSQL is ready", || {
            let mut ask = Command::new(program("pg_isready"));
            deadline::output(ask.args(["-d", &self.url()]), "").status.success()
        });
    }

    /// The folder of its Unix socket, which nodes reach from any network namespace.
    pub fn socket_folder(&self) -> String {
        self.process.folder.display().to_string()
    }

    pub fn is_running(&self) -> bool {
        self.process.supervisor.is_some()
    }

    /// Ends the server as a crash would, also if it is frozen. Its data stays.
    pub fn stop(&mut self) {
        self.signal_all("-QUIT");
        self.thaw();
        self.wait_until_ended();
    }

    /// Shuts the server down in order and starts it, as an update does.
    pub fn restart(&mut self) {
        deadline::succeed(Command::new("kill").args(["-INT", &self.process.pid()]), "");
        self.wait_until_ended();
        self.run();
    }

    fn wait_until_ended(&mut self) {
        let lock = self.process.folder.join("data/postmaster.pid");
        wait_for("PostgreSQL has ended", || !lock.exists());
        let mut supervisor = self.process.supervisor.take().expect("it runs");
        supervisor.kill().expect("a child process");
        supervisor.wait().expect("an exit status");
    }

    /// Freezes all processes of the server. Their connections stay open.
    pub fn freeze(&self) {
        self.signal_all("-STOP");
    }

    pub fn thaw(&self) {
        self.signal_all("-CONT");
    }

    fn signal_all(&self, signal: &str) {
        // fails for processes that have just ended
        let script = r#"kill "$1" "$2"; kill "$1" $(pgrep -P "$2")"#;
        let pid = self.process.pid();
        deadline::output(Command::new("sh").args(["-c", script, "sh", signal, &pid]), "");
    }

    /// Runs SQL in a transaction that stays open, for example `LOCK TABLE`.
    #[track_caller]
    pub fn begin(&self, sql: &str) -> Transaction {
        let mut psql = Command::new(program("psql"));
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", &self.url()]);
        let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("psql");
        let lines = deadline::lines(psql.stdout.take().expect("piped"));
        let input = psql.stdin.as_mut().expect("piped");
        writeln!(input, "BEGIN; {sql}; SELECT 'begun';").expect("psql reads");
        let transaction = Transaction(psql);
        while lines.recv_timeout(STEP_TIME_MAX).expect(sql) != "begun" {}
        transaction
    }

    #[track_caller]
    pub fn dump(&self, schema: &str) -> Dump {
        let file = NamedTempFile::new().expect("a file");
        let mut dump = Command::new(program("pg_dump"));
        dump.args(["-Fc", "--no-sync", "-n", schema, "-d", &self.url(), "-f"]).arg(file.path());
        deadline::succeed(&mut dump, "");
        Dump(file)
    }

    /// Runs `pg_restore` with `options`, such as `--clean` or `--section=pre-data`.
    #[track_caller]
    pub fn restore(&self, dump: &Dump, options: &[&str]) {
        let mut restore = Command::new(program("pg_restore"));
        deadline::succeed(restore.args(options).args(["-d", &self.url()]).arg(dump.0.path()), "");
    }

    /// The process whose children serve the connections.
    pub fn pid(&self) -> u32 {
        self.process.pid().parse().expect("a number")
    }

    pub fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote()"), "t");
    }

    pub fn url(&self) -> String {
        url(self.port)
    }

    #[track_caller]
    pub fn sql(&self, sql: &str) -> String {
        psql(&self.url(), sql)
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        // it may have ended with its server
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Pair {
    pub fn start() -> Self {
        let primary = Postgres::start();
        Self { standby: primary.synchronous_standby(), primary }
    }

    /// A URL with both hosts.
    pub fn url(&self) -> String {
        let (first, second) = (self.primary.port, self.standby.port);
        format!("postgres://jabiru@127.0.0.1:{first},127.0.0.1:{second}/postgres")
    }

    /// Ends the primary, promotes the standby, and swaps the two fields. `standby.run()` then
    /// brings the old primary back as a second primary, and [`Pair::rejoin`] as a standby.
    pub fn fail_over(&mut self) {
        if self.primary.is_running() {
            self.primary.stop();
        }
        if !self.standby.is_running() {
            self.standby.run();
        }
        self.standby.promote();
        std::mem::swap(&mut self.primary, &mut self.standby);
    }

    /// Makes the old primary the synchronous standby of the new one.
    pub fn rejoin(&mut self) {
        self.standby.follow(&self.primary);
    }
}

impl Pgbouncer {
    /// Starts a pooler that gives each transaction any of its connections to `postgres`.
    pub fn start(postgres: &Postgres) -> Self {
        let (mut process, port) = (Supervised::new(), free_port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=jabiru\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_client_conn = 500\nlog_connections = 0\nadmin_users = jabiru\n",
            postgres.port
        );
        fs::write(process.folder.join("pgbouncer.ini"), settings).expect("writable");
        let program = Path::new("/usr/sbin/pgbouncer");
        assert!(program.exists(), "this test needs pgbouncer: apt install pgbouncer");
        process.start(program, &["pgbouncer.ini"], "-TERM");
        wait_for("pgbouncer listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { process, port }
    }
}
