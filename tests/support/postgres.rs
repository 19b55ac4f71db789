//! PostgreSQL servers and pgbouncer on loopback.
//!
//! With `JABIRU_DATABASE`, each cluster of a test program has its data in a schema of its own:
//! `postgres` starts a server for them, `pgbouncer` one behind pgbouncer, and a URL names another.
//! `JABIRU_DATABASE_CACHE` then sets `cache_bytes_max`.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use super::{deadline, free_port, wait_for};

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

pub struct Pgbouncer {
    process: Supervised,
    pub port: u16,
}

/// The user and the group of the servers, which refuse to run as root.
fn server_user() -> Option<(u32, u32)> {
    let is_root = fs::metadata("/proc/self").expect("Linux").uid() == 0;
    let id = |flag| deadline::succeed(Command::new("id").args([flag, "postgres"]), "");
    is_root.then(|| ["-u", "-g"].map(|flag| id(flag).trim().parse().expect("a number")).into())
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
    let cache = std::env::var("JABIRU_DATABASE_CACHE");
    section(url).0
        + &cache.map(|size| format!("cache_bytes_max = \"{size}\"\n")).unwrap_or_default()
}

pub fn url(port: u16) -> String {
    format!("postgres://jabiru@127.0.0.1:{port}/postgres")
}

impl Supervised {
    fn new() -> Self {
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
        let mut initdb = postgres.process.command(&program("initdb"));
        initdb.args([
            "-D",
            "data",
            "-U",
            "jabiru",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--locale=C",
            "--no-sync",
        ]);
        deadline::succeed(&mut initdb, "");
        postgres.configure("postgresql.conf", settings);
        postgres.run();
        postgres
    }

    /// Starts a standby without which this server confirms no change.
    pub fn synchronous_standby(&self) -> Self {
        let mut standby = Self { process: Supervised::new(), port: free_port() };
        let mut copy = standby.process.command(&program("pg_basebackup"));
        copy.args(["-d", &self.url(), "-D", "data", "-R", "-c", "fast", "--no-sync"]);
        deadline::succeed(&mut copy, "");
        standby.run();
        self.sql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf();");
        let state = "SELECT sync_state FROM pg_stat_replication";
        wait_for("the standby is synchronous", || self.sql(state) == "sync");
        standby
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
        let args = ["-D", "data", "-h", "127.0.0.1", "-k", "", "-p", &port];
        self.process.start(&program("postgres"), &args, "-QUIT");
        wait_for("PostgreSQL is ready", || {
            let mut ask = Command::new(program("pg_isready"));
            deadline::output(ask.args(["-d", &self.url()]), "").status.success()
        });
    }

    /// Ends the server as a crash would. Its data stays.
    pub fn stop(&mut self) {
        let mut stop = self.process.command(&program("pg_ctl"));
        deadline::succeed(stop.args(["-D", "data", "-m", "immediate", "-w", "stop"]), "");
        let mut supervisor = self.process.supervisor.take().expect("it runs");
        supervisor.kill().expect("a child process");
        supervisor.wait().expect("an exit status");
    }

    /// Freezes all processes of the server. Their connections stay open.
    pub fn freeze(&self) {
        let pid = self.process.pid();
        deadline::succeed(Command::new("kill").args(["-STOP", &pid]), "");
        let children = deadline::succeed(Command::new("pgrep").args(["-P", &pid]), "");
        deadline::succeed(Command::new("kill").arg("-STOP").args(children.lines()), "");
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

impl Pgbouncer {
    /// Starts a pooler that gives each transaction any of its connections to `postgres`.
    pub fn start(postgres: &Postgres) -> Self {
        let (mut process, port) = (Supervised::new(), free_port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=jabiru\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_client_conn = 500\nlog_connections = 0\n",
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
