//! A cluster of real processes on loopback, for tests that use it as clients and operators do.

#![allow(dead_code, unreachable_pub)]

pub mod balancer;
pub mod client;
pub mod component;
pub mod crowds;
pub mod deadline;
pub mod disk;
pub mod files;
pub mod population;
pub mod postgres;
pub mod raw;
pub mod resumption;
pub mod s3;
pub mod slix;
pub mod web;
pub mod wire;

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// Maximum time that a step of a test takes, also on a busy machine.
pub const STEP_TIME_MAX: Duration = Duration::from_secs(60);

/// The domain of all test clusters.
pub const DOMAIN: &str = "localhost";

pub const JABIRU: &str = env!("CARGO_BIN_EXE_jabiru");

/// The nodes of a cluster.
pub struct Nodes {
    pub list: Vec<Node>,
    pub folder: TempDir,
    extra: String,
}

/// One node, running or not.
pub struct Node {
    pub name: String,
    pub folder: PathBuf,
    pub ports: Ports,
    pub placement: Placement,
    child: Option<Child>,
}

/// The environment in which a node runs.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The address that it listens on.
    pub host: IpAddr,
    /// The program: this build, or another.
    pub program: String,
    /// A command, with arguments, that runs the program: in a network namespace, or with a limit.
    pub wrapper: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
}

impl Default for Placement {
    /// This build on loopback.
    fn default() -> Self {
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let program = JABIRU.to_owned();
        Self { host, program, wrapper: Vec::new(), environment: Vec::new() }
    }
}

/// Where Debian has libfaketime.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

impl Placement {
    /// Changes its time of day, but not how fast its clock runs.
    pub fn shift_clock(&mut self, by: &str) {
        assert!(Path::new(FAKETIME).exists(), "this test needs libfaketime: apt install faketime");
        self.set("LD_PRELOAD", FAKETIME);
        self.set("FAKETIME", by);
        self.set("DONT_FAKE_MONOTONIC", "1");
    }

    /// Sets an environment variable.
    pub fn set(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }
}

/// The ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub mesh: u16,
    pub plain: u16,
    pub direct: u16,
    pub http: u16,
    pub component: u16,
    pub web: u16,
}

/// The folder with the certificate authority that test clients trust, and a certificate signed by
/// it.
pub fn tls() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tests");
    let folder = root.join("tls");
    if !folder.join("ca.pem").exists() {
        fs::create_dir_all(&root).expect("writable");
        let temporary = tempfile::tempdir_in(&root).expect("writable").keep();
        let temporary = temporary.join("tls");
        let out = temporary.to_str().expect("UTF-8");
        succeed(&["cert", "--domain", DOMAIN, "--domain", "other.localhost", "--out", out], "");
        // if several processes create the files at the same time, all use those of the first
        let _ = fs::rename(&temporary, &folder);
    }
    folder
}

/// Returns a free port. It stays free while the node that uses it is down: it is below the ports
/// that the kernel assigns to outgoing connections, and other test processes do not use it.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().expect("no panic");
    loop {
        match reserved.next() {
            None => *reserved = reserve_ports(),
            Some(port) if TcpListener::bind(("127.0.0.1", port)).is_ok() => return port,
            Some(_) => {}
        }
    }
}

/// Reserves 100 ports until this process ends. The kernel gives the name of an abstract socket to
/// one process at a time.
fn reserve_ports() -> Range<u16> {
    let begin = std::process::id() as u16 % 220;
    let mut ranges = (begin..220).chain(0..begin).map(|number| 10_000 + 100 * number);
    let reserved = ranges.find(|first| {
        let name = SocketAddr::from_abstract_name(format!("jabiru-tests-{first}")).expect("a name");
        UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
    });
    let first = reserved.expect("a free port range");
    first..first + 100
}

/// Ports that are free now.
pub fn ports() -> Ports {
    Ports {
        mesh: free_port(),
        plain: free_port(),
        direct: free_port(),
        http: free_port(),
        component: free_port(),
        web: free_port(),
    }
}

/// Runs a command of this build.
pub fn run(args: &[&str], input: &str) -> Output {
    run_program(JABIRU, args, input)
}

/// Runs a command of any build.
pub fn run_program(program: &str, args: &[&str], input: &str) -> Output {
    deadline::output(Command::new(program).args(args), input)
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub fn succeed(args: &[&str], input: &str) -> String {
    checked_stdout(args, &run(args, input))
}

#[track_caller]
fn checked_stdout(args: &[&str], output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{args:?}: {stderr}");
    String::from_utf8(output.stdout.clone()).expect("text")
}

/// Skips a test that cannot run on this machine. That is a failure, unless
/// `JABIRU_WITHOUT_NAMESPACES` is set, as `scripts/test` does if it does not run as root. In CI it
/// is always a failure.
#[track_caller]
pub fn skip(why: &str) {
    let may_skip = std::env::var_os("JABIRU_WITHOUT_NAMESPACES").is_some();
    assert!(
        may_skip && std::env::var_os("CI").is_none(),
        "{why}: run as root with iproute2 and iptables (scripts/test installs them), or set \
         JABIRU_WITHOUT_NAMESPACES=1 to skip this test"
    );
    eprintln!("not tested: {why}");
}

/// Waits for a state.
#[track_caller]
pub fn wait_for(what: &str, condition: impl FnMut() -> bool) {
    wait_within(STEP_TIME_MAX, what, condition);
}

/// As [`wait_for`], for a state that may take this long.
#[track_caller]
pub fn wait_within(time: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < time, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Nodes {
    /// Starts `count` nodes, and waits until they agree.
    pub fn start(count: usize) -> Nodes {
        Nodes::start_with(count, "")
    }

    /// As [`Nodes::start`]; `extra` is added to each configuration, whose last section is `[sasl]`.
    pub fn start_with(count: usize, extra: &str) -> Nodes {
        let mut nodes = Nodes::prepare(count, extra);
        for node in &mut nodes.list {
            node.start();
        }
        nodes.wait_until_all_agree();
        nodes
    }

    /// Creates the files of nodes without starting them.
    pub fn prepare(count: usize, extra: &str) -> Nodes {
        Nodes::prepare_at(vec![Placement::default(); count], extra)
    }

    /// As [`Nodes::prepare`], with one node for each placement.
    pub fn prepare_at(placements: Vec<Placement>, extra: &str) -> Nodes {
        let folder = tempfile::tempdir().expect("a folder");
        let cookie = folder.path().join("cookie");
        succeed(&["cookie", "--write", cookie.to_str().expect("text")], "");
        let extra = match extra.contains("[database]") {
            true => extra.to_owned(),
            false => format!("{extra}\n{}", postgres::section_of_environment()),
        };
        let mut nodes = Nodes { folder, list: Vec::new(), extra };
        let ports: Vec<Ports> = placements.iter().map(|_| ports()).collect();
        let seeds: Vec<String> = placements
            .iter()
            .zip(&ports)
            .map(|(placement, ports)| format!("\"{}:{}\"", placement.host, ports.mesh))
            .collect();
        for (at, (placement, port)) in placements.into_iter().zip(ports).enumerate() {
            let name = format!("n{at}");
            let folder = nodes.folder.path().join(&name);
            fs::create_dir_all(&folder).expect("writable");
            fs::write(
                folder.join("jabiru.toml"),
                nodes.config(&name, placement.host, port, &seeds),
            )
            .expect("writable");
            nodes.list.push(Node { name, folder, ports: port, placement, child: None });
        }
        nodes
    }

    fn config(&self, name: &str, host: IpAddr, ports: Ports, seeds: &[String]) -> String {
        let tls = tls();
        format!(
            "[server]\ndomains = [\"{DOMAIN}\", \"other.localhost\"]\n\
             [[tls]]\ncertificate = {:?}\nkey = {:?}\n\
             [c2s]\nlisten = [\"{host}:{}\"]\ndirect_tls_listen = [\"{host}:{}\"]\n\
             [c2s.websocket]\nlisten = [\"{host}:{}\"]\n\
             [s2s]\nlisten = []\ndirect_tls_listen = []\n\
             [s2s_manager]\nenabled = false\n\
             [cluster]\nname = \"{name}\"\nlisten = \"{host}:{}\"\nseeds = [{}]\n\
             cookie_file = \"../cookie\"\n\
             [component]\nlisten = [\"{host}:{}\"]\n\
             [admin]\nsocket = \"control.sock\"\nhttp_listen = [\"{host}:{}\"]\n\
             [sasl]\niterations = 4096\n{}\n",
            tls.join("cert.pem"),
            tls.join("key.pem"),
            ports.plain,
            ports.direct,
            ports.web,
            ports.mesh,
            seeds.join(", "),
            ports.component,
            ports.http,
            self.extra,
        )
    }

    /// Creates an account. When this returns, all nodes have it.
    #[track_caller]
    pub fn account(&self, user: &str, password: &str) {
        let node = self.list.iter().find(|node| node.is_running()).expect("a node runs");
        let jid = format!("{user}@{DOMAIN}");
        let answer = node.jabiru(&["user", "add", &jid], password);
        self.wait_for_account(&jid, &answer);
    }

    /// Waits until all nodes have a new account. `answer` is the output of `user add`, which
    /// counts as late the nodes that it did not wait for because their disks are slow.
    #[track_caller]
    pub fn wait_for_account(&self, jid: &str, answer: &str) {
        for node in self.list.iter().filter(|node| node.is_running() && answer.contains(" late")) {
            wait_for(&format!("{} has {jid}", node.name), || {
                node.subscription_state(jid, "").is_some()
            });
        }
    }

    /// Waits until all running nodes serve and agree on the cluster.
    #[track_caller]
    pub fn wait_until_all_agree(&self) {
        let running: Vec<usize> =
            (0..self.list.len()).filter(|at| self.list[*at].is_running()).collect();
        self.wait_until_those_agree(&running);
    }

    /// As [`Nodes::wait_until_all_agree`], for these nodes only.
    #[track_caller]
    pub fn wait_until_those_agree(&self, those: &[usize]) {
        let wanted = match those.len() {
            1 => "1 node, alone".to_owned(),
            count => format!("{count} nodes, all agree"),
        };
        for node in those.iter().map(|at| &self.list[*at]) {
            wait_for(&format!("{} reports: {wanted}", node.name), || {
                let Some(status) = node.status() else { return false };
                let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
                let is_serving = |node: &serde_json::Value| node["state"] == "serving";
                status["verdict"] == *wanted && nodes.iter().all(is_serving)
            });
        }
    }
}

impl Node {
    /// Starts the node and waits until it serves.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_until_serving();
    }

    /// Waits until the started node serves.
    pub fn wait_until_serving(&mut self) {
        let name = self.name.clone();
        wait_for(&format!("{name} serves"), || {
            let ended = self
                .child
                .as_mut()
                .is_some_and(|child| child.try_wait().is_ok_and(|end| end.is_some()));
            assert!(!ended, "{name} has ended:\n{}", self.log());
            self.status().is_some()
        });
    }

    /// Starts the node without waiting for it.
    pub fn spawn(&mut self) {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.folder.join("log"))
            .expect("writable");
        let program = self.placement.program.as_str();
        let mut argv = self.placement.wrapper.iter().map(String::as_str).chain([program]);
        let child = Command::new(argv.next().expect("a command"))
            .args(argv)
            .args(["serve", "-c"])
            .arg(self.folder.join("jabiru.toml"))
            .envs(self.placement.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the process starts");
        self.child = Some(child);
    }

    /// Replaces a text in its configuration. The node reads it when it starts.
    pub fn configure(&self, from: &str, to: &str) {
        let path = self.folder.join("jabiru.toml");
        let text = fs::read_to_string(&path).expect("a config");
        assert!(text.contains(from), "{from} is not in {text}");
        fs::write(&path, text.replace(from, to)).expect("writable");
    }

    /// Whether its configuration contains this text.
    pub fn config_contains(&self, text: &str) -> bool {
        let path = self.folder.join("jabiru.toml");
        fs::read_to_string(path).expect("a config").contains(text)
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Kills the process, as a crash would.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the node is running");
        child.kill().expect("a child process");
        child.wait().expect("an exit status");
    }

    /// Returns the process, so that it can be killed while other threads use the node.
    pub fn take_process(&mut self) -> NodeProcess {
        NodeProcess(self.child.take().expect("the node is running"))
    }

    /// Stops the node with `jabiru stop`.
    pub fn stop(&mut self) {
        self.jabiru(&["stop"], "");
        let mut child = self.child.take().expect("the node is running");
        assert!(deadline::wait_for_exit(&mut child).success(), "{}", self.log());
    }

    /// Waits until the process has ended by itself, and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        deadline::wait_for_exit(&mut self.child.take().expect("the node is running")).code()
    }

    pub fn id(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    /// Sends its process a signal. After `-STOP`, waits until the process is frozen.
    #[track_caller]
    pub fn signal(&self, signal: &str) {
        let mut kill = Command::new("kill");
        deadline::succeed(kill.args([signal, &self.id().to_string()]), "");
        if signal == "-STOP" {
            wait_for(&format!("{} is frozen", self.name), || self.is_frozen_or_ended());
        }
    }

    /// One thread takes SIGSTOP, and stops the others. They go on until it gets a CPU.
    fn is_frozen_or_ended(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.id())) else { return true };
        threads.flatten().any(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['T', 't', 'Z']))
        })
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    pub fn socket(&self) -> String {
        self.folder.join("control.sock").display().to_string()
    }

    /// Runs a command that must succeed, with the control socket of this node. Returns its output.
    #[track_caller]
    pub fn jabiru(&self, args: &[&str], input: &str) -> String {
        checked_stdout(args, &self.run(args, input))
    }

    /// Runs a command with the control socket of this node, using the build of the node.
    fn run(&self, args: &[&str], input: &str) -> Output {
        run_program(&self.placement.program, &self.with_socket(args), input)
    }

    fn with_socket<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        let socket: &'static str =
            Box::leak(format!("--socket={}", self.socket()).into_boxed_str());
        let (command, rest) = args.split_first().expect("a command");
        [&[*command, socket], rest].concat()
    }

    /// The output of `jabiru status --json`; `None`: the node does not answer.
    pub fn status(&self) -> Option<serde_json::Value> {
        let output = self.run(&["status", "--json"], "");
        serde_json::from_slice(&output.stdout).ok()
    }

    /// The subscription state between an account and a contact, and the pending requests, as the
    /// node knows them. `None`: the node does not answer, or does not have the account.
    pub fn subscription_state(&self, account: &str, contact: &str) -> Option<(String, String)> {
        use std::io::{BufRead, BufReader, Write};
        let socket = self.folder.join("control.sock");
        let mut socket = std::os::unix::net::UnixStream::connect(socket).ok()?;
        socket.set_read_timeout(Some(STEP_TIME_MAX)).ok()?;
        let request = serde_json::json!({ "do": "roster", "account": account });
        writeln!(socket, "{request}").ok()?;
        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line).ok()?;
        let answer: serde_json::Value = serde_json::from_str(&line).ok()?;
        let contacts = answer["contacts"].as_array()?;
        let found = contacts.iter().find(|one| one["jid"] == contact);
        let field = |name: &str| Some(found?[name].as_str()?.to_owned());
        Some((field("subscription").unwrap_or("none".into()), field("pending").unwrap_or_default()))
    }

    pub fn verdict(&self) -> Option<String> {
        Some(self.status()?.get("verdict")?.as_str()?.to_owned())
    }

    /// Whether its HTTP port accepts connections.
    pub fn is_listening(&self) -> bool {
        TcpStream::connect((self.placement.host, self.ports.http)).is_ok()
    }

    /// The response of its HTTP port to a GET request.
    pub fn http(&self, path: &str) -> String {
        let mut tcp =
            TcpStream::connect((self.placement.host, self.ports.http)).expect("the port is open");
        write!(tcp, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("sent");
        tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
        let mut answer = String::new();
        tcp.read_to_string(&mut answer).expect("an answer");
        answer
    }

    /// Sum of all samples of this node's metrics whose lines begin with `start`.
    pub fn metric(&self, start: &str) -> f64 {
        let text = self.http("/metrics");
        let lines = text.lines().filter(|line| line.starts_with(start));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Its accounts.
    pub fn accounts(&self) -> Vec<String> {
        self.jabiru(&["user", "list"], "").lines().map(str::to_owned).collect()
    }

    /// The sessions that it sees, on all nodes.
    pub fn sessions(&self) -> Vec<String> {
        let output = self.run(&["sessions", "--json", "--limit", "100000"], "");
        let lines: Vec<serde_json::Value> =
            serde_json::from_slice(&output.stdout).unwrap_or_default();
        let jid = |line: &serde_json::Value| Some(line.get("jid")?.as_str()?.to_owned());
        lines.iter().filter_map(jid).collect()
    }
}

/// The process of a node. It is killed at the latest when this is dropped.
pub struct NodeProcess(Child);

impl NodeProcess {
    /// Kills the process, as a crash would.
    pub fn kill(&mut self) {
        self.0.kill().expect("a child process");
        self.0.wait().expect("an exit status");
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // it may have ended already
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- log of {}\n{}", self.name, self.log());
        }
    }
}
