//! One node: its life, its files, and its interfaces for operators.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::Output;
use std::time::{Duration, Instant};

use jabiru_host::fs;
use jabiru_host::net::blocking::{TcpStream, UnixStream};
use jabiru_simulator::program::Child;
use jabiru_simulator::{Process, disk, network};
use serde_json::{Value, json};

use super::commands::checked_stdout;
use super::{NodeProcess, Placement, Ports, STEP_TIME_MAX, deadline, run_program, wait_for};

/// How long a command waits for the answer of a node.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(15);

/// One node, running or not.
pub struct Node {
    pub name: String,
    pub folder: PathBuf,
    pub ports: Ports,
    pub placement: Placement,
    child: Option<NodeProcess>,
    /// All its processes in the simulation, which keep their logs.
    simulated_runs: Vec<Child>,
}

impl Node {
    pub(super) fn new(name: String, folder: PathBuf, ports: Ports, placement: Placement) -> Self {
        Self { name, folder, ports, placement, child: None, simulated_runs: Vec::new() }
    }

    /// Starts the node and waits until it serves.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_until_serving();
    }

    /// Waits until the started node serves.
    pub fn wait_until_serving(&mut self) {
        let name = self.name.clone();
        wait_for(&format!("{name} serves"), || {
            let ended = self.child.as_mut().is_some_and(NodeProcess::has_ended);
            assert!(!ended, "{name} has ended:\n{}", self.log());
            self.status().is_some()
        });
    }

    /// Starts the node without waiting for it.
    pub fn spawn(&mut self) {
        let child = NodeProcess::start(self);
        self.simulated_runs.extend(child.simulated().cloned());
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
        self.take_process().kill();
    }

    /// Switches its simulated machine off: peers hear nothing, and the disk loses what was not
    /// synced. The node needs an address of its own: see [`Placement::separate`].
    pub fn lose_power(&mut self) {
        let address = self.process().address();
        assert_ne!(address, Process::TEST.address(), "{} shares the test's machine", self.name);
        network::power_off(address);
        self.kill();
        disk::lose_power(&self.folder);
    }

    /// Returns the process, so that it can be killed while other threads use the node.
    pub fn take_process(&mut self) -> NodeProcess {
        self.child.take().expect("the node is running")
    }

    /// Stops the node with `jabiru stop`.
    pub fn stop(&mut self) {
        self.jabiru(&["stop"], "");
        assert_eq!(self.wait(), Some(0), "{}", self.log());
    }

    /// Waits until the process has ended by itself, and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        self.take_process().wait().code()
    }

    fn child(&self) -> &NodeProcess {
        self.child.as_ref().expect("the node is running")
    }

    pub fn id(&self) -> u32 {
        self.child().id()
    }

    /// The resident memory of its real process, without mapped files.
    pub fn memory_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).expect("a process");
        let size =
            status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        size.and_then(|size| size.trim().parse().ok()).expect("a size")
    }

    /// The number of threads of its real process.
    pub fn threads(&self) -> usize {
        fs::read_dir(format!("/proc/{}/task", self.id())).expect("a process").count()
    }

    /// Runs `work`. Returns its output, and the most [threads](Self::threads) that were seen meanwhile.
    pub fn most_threads_during<T: Send>(&self, work: impl FnOnce() -> T + Send) -> (T, usize) {
        std::thread::scope(|scope| {
            let work = scope.spawn(work);
            let mut most = 0;
            while !work.is_finished() {
                deadline::pause(Instant::now());
                most = most.max(self.threads());
            }
            (work.join().expect("the work succeeds"), most)
        })
    }

    /// Its process in the simulation.
    pub fn process(&self) -> Process {
        self.child().simulated().expect("this test must begin with `simulated!()`").process()
    }

    /// Sends its process a signal. After `-STOP`, waits until the process is frozen.
    #[track_caller]
    pub fn signal(&self, signal: &str) {
        self.child().signal(signal);
    }

    /// What it has logged since its first start.
    pub fn log(&self) -> String {
        if jabiru_simulator::is_active() {
            let logs: Vec<_> = self.simulated_runs.iter().map(Child::stderr).collect();
            return String::from_utf8_lossy(&logs.concat()).into_owned();
        }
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
    pub fn run(&self, args: &[&str], input: &str) -> Output {
        let socket = format!("--socket={}", self.socket());
        let (command, rest) = args.split_first().expect("a command");
        run_program(&self.placement.program, &[&[*command, &socket], rest].concat(), input)
    }

    /// Sends a request to its control socket, which takes far less CPU time than a command.
    pub fn control(&self, request: &Value) -> io::Result<Value> {
        self.control_within(STEP_TIME_MAX, request)
    }

    fn control_within(&self, time: Duration, request: &Value) -> io::Result<Value> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(time))?;
        stream.write_all(format!("{request}\n").as_bytes())?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        Ok(serde_json::from_str(&answer)?)
    }

    /// What `jabiru status --json` prints; `None`: the node does not answer.
    pub fn status(&self) -> Option<Value> {
        let mut answer = self.control_within(ANSWER_TIME_MAX, &json!({ "do": "status" })).ok()?;
        let kind = answer.as_object_mut()?.remove("is")?;
        (kind == "status").then_some(answer)
    }

    /// The subscription state between an account and a contact, and the pending requests, as the
    /// node knows them. `None`: the node does not answer, or does not have the account.
    pub fn subscription_state(&self, account: &str, contact: &str) -> Option<(String, String)> {
        let answer = self.control(&json!({ "do": "roster", "account": account })).ok()?;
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
        let request = json!({ "do": "sessions", "limit": 100_000 });
        let answer = self.control_within(ANSWER_TIME_MAX, &request).unwrap_or_default();
        let jid = |session: &Value| Some(session["jid"].as_str()?.to_owned());
        answer["sessions"].as_array().into_iter().flatten().filter_map(jid).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.child.take());
        if std::thread::panicking() {
            eprintln!("--- log of {}\n{}", self.name, self.log());
        }
    }
}
