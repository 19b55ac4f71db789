//! Runs Debian's ejabberd as a measured service: a single node or a cluster.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Instant;

use crate::server::{
    DOMAIN, START_TIME_MAX, Service, accepts_connections, command, kill, wait_for_listener, write,
};
use crate::support::{Placement, free_port};

/// The Erlang cookie: the secret that the nodes of a cluster share.
const COOKIE: &str = "secret";

/// Port of `epmd`, from which Erlang's nodes learn each other's ports. Its default port 4369 may be
/// in use.
const EPMD_PORT: u16 = 14_369;

/// Erlang's options for nodes that share a core. Further scheduler threads would only compete with the first
/// one, and a node that waits busily would take time from the others.
const ON_ONE_CORE: &[&str] = &["+S", "1", "+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"];

/// Turns message archives on, with the options that Debian's configuration suggests. They are in
/// SQLite, which ejabberd recommends for small servers: with Mnesia, its default, it reads the
/// whole archive of an account to store one more message.
pub const ARCHIVES: &str = "  mod_mam: { default: always, assume_mam_usage: true, \
    db_type: sql }\nsql_type: sqlite\n";

/// A node of ejabberd, with its files and processes.
pub struct Node {
    placement: Placement,
    name: String,
    folder: PathBuf,
    plain: u16,
    direct: u16,
    component: u16,
    child: Option<Child>,
    epmd: Option<Child>,
}

/// A cluster of ejabberd, or a single node.
pub struct Ejabberd {
    pub nodes: Vec<Node>,
}

impl Ejabberd {
    /// Starts a node for each placement. All join the cluster of the first one.
    pub fn start(placements: Vec<Placement>, folder: &Path, certificate_file: &Path) -> Ejabberd {
        Ejabberd::start_with(placements, folder, certificate_file, "")
    }

    /// Like [`Self::start`]. `extra` is appended to the configuration of each node, which ends with
    /// the list of modules.
    pub fn start_with(
        placements: Vec<Placement>,
        folder: &Path,
        certificate_file: &Path,
        extra: &str,
    ) -> Ejabberd {
        let mut nodes: Vec<Node> = Vec::new();
        // the names must differ from those of another cluster that runs at the same time
        let cluster = rand::random::<u32>();
        for (at, placement) in placements.into_iter().enumerate() {
            let name = format!("n{at}-{cluster}@{}", placement.host);
            let folder = folder.join(format!("ejabberd{at}"));
            fs::create_dir_all(folder.join("data")).expect("writable");
            let (plain, direct, component) = (free_port(), free_port(), free_port());
            let config = config(plain, direct, component, certificate_file) + extra;
            write(&folder.join("ejabberd.yml"), &config);
            let (child, epmd) = (None, None);
            let mut node = Node { placement, name, folder, plain, direct, component, child, epmd };
            assert!(node.start(), "{} does not start", node.name);
            nodes.push(node);
        }
        let ejabberd = Ejabberd { nodes };
        let first = ejabberd.nodes[0].name.clone();
        for node in &ejabberd.nodes[1..] {
            let join = format!("rpc:call('{}',ejabberd_cluster,join,['{first}'])", node.name);
            assert_eq!(ejabberd.nodes[0].eval(&join), "ok", "{} does not join", node.name);
        }
        ejabberd
    }

    /// Creates accounts whose passwords equal their names.
    pub fn create_accounts(&self, names: &[&str]) {
        let first = &self.nodes[0];
        for name in names {
            let args = format!("<<\"{name}\">>,<<\"{DOMAIN}\">>,<<\"{name}\">>");
            first.eval(&format!("rpc:call('{}',ejabberd_auth,try_register,[{args}])", first.name));
        }
    }

    /// Makes SQLite write many messages of the archives with one disk sync, by a write-ahead log.
    /// With its default settings each message takes several syncs, and the measurement would show
    /// the speed of the disk.
    pub fn speed_up_archives(&self) {
        for node in &self.nodes {
            let set = |option: &str| {
                let args = format!("<<\"{DOMAIN}\">>,[<<\"pragma {option}\">>]");
                format!("rpc:call('{}',ejabberd_sql,sql_query,[{args}])", node.name)
            };
            node.eval(&set("synchronous = normal"));
            let enable_wal = set("journal_mode = wal");
            let output = node.eval(&format!(
                "case {enable_wal} of {{selected,_,[[<<\"wal\">>]]}} -> ok; Other -> Other end"
            ));
            assert_eq!(output, "ok", "{} has no archives in SQLite", node.name);
        }
    }

    /// Makes all nodes forget what they have read from their database.
    pub fn empty_caches(&self) {
        let names: Vec<String> = self.nodes.iter().map(|node| format!("'{}'", node.name)).collect();
        let clear = format!(
            "lists:usort([rpc:call(N,ets_cache,clear,[C]) || N <- [{}], \
             C <- rpc:call(N,ets_cache,all,[])])",
            names.join(",")
        );
        assert_eq!(self.nodes[0].eval(&clear), "[ok]");
    }

    /// The port for components of each node.
    pub fn component_ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.component).collect()
    }

    /// Waits until the first node is connected with all others; `false`: this takes too long.
    fn wait_for_all_nodes(&self) -> bool {
        let first = &self.nodes[0];
        let count = self.nodes.len().to_string();
        let expression =
            format!("length(rpc:call('{}',mnesia,system_info,[running_db_nodes]))", first.name);
        let begin = Instant::now();
        while first.eval(&expression) != count {
            if begin.elapsed() > START_TIME_MAX {
                return false;
            }
        }
        true
    }
}

impl Service for Ejabberd {
    fn name(&self) -> &'static str {
        "ejabberd"
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| Some(node.child.as_ref()?.id())).collect()
    }

    fn client_addresses(&self, tls: bool) -> Vec<SocketAddr> {
        let port = |node: &Node| if tls { node.direct } else { node.plain };
        self.nodes.iter().map(|node| (node.placement.host, port(node)).into()).collect()
    }

    fn component_address(&self) -> Option<SocketAddr> {
        let first = self.nodes.first()?;
        Some((first.placement.host, first.component).into())
    }

    fn heal(&mut self) -> bool {
        let [_, .., last] = &mut self.nodes[..] else { return true };
        last.kill();
        last.start() && self.wait_for_all_nodes()
    }

    fn kill_last(&mut self) {
        self.nodes.last_mut().expect("a node").kill();
    }
}

impl Node {
    fn start(&mut self) -> bool {
        if TcpStream::connect((self.placement.host, EPMD_PORT)).is_err() {
            let mut epmd = command(&self.placement.wrapper, "epmd");
            epmd.args(["-port", &EPMD_PORT.to_string()]);
            self.epmd = Some(epmd.spawn().expect("Erlang is installed"));
            wait_for_listener((self.placement.host, EPMD_PORT).into(), "epmd");
        }
        let is_pinned = self.placement.wrapper.iter().any(|arg| arg == "taskset");
        let mut erl = command(&self.placement.wrapper, "erl");
        erl.args(["-noinput", "-start_epmd", "false", "-name", &self.name, "-setcookie", COOKIE])
            .args(["+K", "true", "+P", "250000", "+Q", "250000"])
            .args(if is_pinned { ON_ONE_CORE } else { &[] })
            .args(["-mnesia", "dir"])
            .arg(format!("\"{}\"", self.folder.join("data").display()))
            .args(["-s", "ejabberd"])
            .env("ERL_EPMD_PORT", EPMD_PORT.to_string())
            .env("ERL_MAX_PORTS", "250000")
            .env("EJABBERD_CONFIG_PATH", self.folder.join("ejabberd.yml"))
            .env("EJABBERD_LOG_PATH", self.folder.join("log"))
            .env("ERL_CRASH_DUMP", self.folder.join("dump"))
            .env("ERL_LIBS", "/usr/lib/x86_64-linux-gnu")
            .env("HOME", &self.folder)
            .current_dir(&self.folder);
        self.child = Some(erl.spawn().expect("Erlang is installed"));
        accepts_connections((self.placement.host, self.plain).into()) && self.wait_until_started()
    }

    /// Waits until the node has started completely, which is later than it listens; `false`: this
    /// takes too long. A node that joins a cluster before that deadlocks.
    fn wait_until_started(&self) -> bool {
        let expression = format!(
            "lists:keymember(ejabberd,1,rpc:call('{}',application,which_applications,[]))",
            self.name
        );
        let begin = Instant::now();
        while self.eval(&expression) != "true" {
            if begin.elapsed() > START_TIME_MAX {
                return false;
            }
        }
        true
    }

    /// Kills the node's process, as in a crash.
    pub fn kill(&mut self) {
        kill(&mut self.child);
    }

    /// Returns the value of an Erlang expression. It is evaluated in a separate process, which can
    /// call functions on the nodes.
    fn eval(&self, expression: &str) -> String {
        let script = format!("io:format(\"~w\",[{expression}]),halt().");
        let name = format!("ctl{}@{}", rand::random::<u32>(), self.placement.host);
        let mut erl = command(&self.placement.wrapper, "erl");
        erl.args(["-noinput", "-hidden", "-start_epmd", "false", "-name", &name])
            .args(["-setcookie", COOKIE, "-eval", &script])
            .env("ERL_EPMD_PORT", EPMD_PORT.to_string())
            .env("ERL_CRASH_DUMP", self.folder.join("dump"))
            .env("HOME", &self.folder);
        let output = erl.stdout(Stdio::piped()).output().expect("Erlang is installed");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        kill(&mut self.epmd);
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().take(40).collect();
            eprintln!("--- log of {}\n{}", self.name, lines.join("\n"));
        }
    }
}

/// The configuration of a node. It has only the modules that the load needs, and none of the limits that
/// would distort a measurement: traffic shapers, the sessions of an account, a queue of 5 new connections,
/// and time limits that an overloaded node exceeds itself. Passwords are stored as SCRAM keys, as in Jabiru;
/// otherwise each login takes ejabberd 10 ms. The settings of components equal those in
/// `benches/components.rs`.
///
/// `ack_timeout` must be finite. Only its timer keeps ejabberd from sending `<r/>` after each stanza.
fn config(plain: u16, direct: u16, component: u16, certificate_file: &Path) -> String {
    format!(
        "hosts:\n  - {DOMAIN}\nloglevel: error\ncertfiles:\n  - {certificate_file:?}\nlisten:\n\
         \x20 - {{ port: {plain}, module: ejabberd_c2s, shaper: none, \
         backlog: 1024 }}\n\
         \x20 - {{ port: {direct}, module: ejabberd_c2s, tls: true, shaper: none, \
         backlog: 1024 }}\n\
         \x20 - {{ port: {component}, module: ejabberd_service, shaper: none, \
         hosts: {{ gw.localhost: {{ password: s3cret }}, \
         echo.localhost: {{ password: s3cret }} }} }}\n\
         domain_balancing:\n  gw.localhost: {{ type: bare_source, component_number: 12 }}\n\
         auth_password_format: scram\nauth_scram_hash: sha\n\
         registration_timeout: infinity\nnegotiation_timeout: 600\n\
         shaper_rules:\n  max_user_sessions: infinity\n  max_user_offline_messages: 5000\n\
         modules:\n  mod_roster: {{}}\n  mod_offline: {{}}\n  mod_ping: {{}}\n\
         \x20 mod_stream_mgmt: {{ ack_timeout: 3600 }}\n  mod_register: {{ ip_access: all }}\n"
    )
}
