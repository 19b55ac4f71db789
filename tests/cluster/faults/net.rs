//! The simulated network: a network namespace for each node, all on one bridge, and the faults
//! between them. Clients connect from the host, by the address of the bridge, so faults between
//! nodes do not affect them.
//!
//! Packets are dropped where they arrive. If they were dropped where they leave, the sender would
//! get an error.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::Place;
use crate::support::deadline::{ended, output, succeed};

/// The names of all namespaces and bridges begin with this and the process id, so that later runs
/// can remove what a killed run has left.
const PREFIX: &str = "jf";

/// The chain for firewall rules. It is emptied when a fault ends.
const CHAIN: &str = "INPUT";

/// The namespaces, one for each node. They are removed when this is dropped.
pub struct TestNetwork {
    name: String,
    subnet: [u8; 3],
    count: usize,
}

/// Whether this machine allows network namespaces.
#[track_caller]
pub fn is_allowed() -> bool {
    let probe = format!("{PREFIX}{}-probe", std::process::id());
    let made = try_run("ip", &["netns", "add", &probe]);
    if made {
        run("ip", &["netns", "del", &probe]);
        return true;
    }
    crate::support::skip("this machine lets us make no network namespaces");
    false
}

impl TestNetwork {
    /// Creates a namespace for each of so many nodes.
    pub fn build(count: usize) -> TestNetwork {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        remove_leftovers();
        let (process, network) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let number = process.wrapping_mul(7).wrapping_add(network).to_le_bytes();
        let subnet = [10, 64 + number[1] % 64, number[0]];
        let network = TestNetwork { name: format!("{PREFIX}{process}-{network}"), subnet, count };
        let bridge = network.name.as_str();
        run("ip", &["link", "add", bridge, "type", "bridge"]);
        run("ip", &["link", "set", bridge, "alias", &pid_namespace()]);
        run("ip", &["addr", "add", &format!("{}/24", network.address(254)), "dev", bridge]);
        run("ip", &["link", "set", bridge, "up"]);
        for at in 0..count {
            let space = network.space(at);
            let cable = format!("{bridge}.{at}");
            run("ip", &["netns", "add", &space]);
            let peer = ["peer", "name", "eth0", "netns", &space];
            run("ip", &[&["link", "add", &cable, "type", "veth"], &peer[..]].concat());
            run("ip", &["link", "set", &cable, "master", bridge, "up"]);
            let address = format!("{}/24", network.host(at));
            run("ip", &["-n", &space, "addr", "add", &address, "dev", "eth0"]);
            run("ip", &["-n", &space, "link", "set", "lo", "up"]);
            run("ip", &["-n", &space, "link", "set", "eth0", "up"]);
        }
        network
    }

    /// The environments in which the nodes run.
    pub fn places(&self) -> Vec<Place> {
        let place = |at| {
            let wrap = ["ip", "netns", "exec", &self.space(at)].map(str::to_owned).to_vec();
            Place { host: self.host(at).into(), wrap, ..Place::default() }
        };
        (0..self.count).map(place).collect()
    }

    /// The namespace of a node.
    pub fn space(&self, at: usize) -> String {
        format!("{}-{at}", self.name)
    }

    /// The address of a node.
    pub fn host(&self, at: usize) -> Ipv4Addr {
        self.address(u8::try_from(at + 1).expect("few nodes"))
    }

    fn address(&self, last: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, last)
    }

    /// A second address of a node, which stays when the first one changes.
    pub fn side_address(&self, at: usize) -> Ipv4Addr {
        let address = self.address(u8::try_from(at + 151).expect("few nodes"));
        let words = ["addr", "add", &format!("{address}/32"), "dev", "lo"];
        run("ip", &[&["-n", &self.space(at)], &words[..]].concat());
        address
    }

    /// Replaces the address of a node by another one, and returns that.
    pub fn move_host(&self, at: usize) -> Ipv4Addr {
        let (before, now) = (self.host(at), self.address(u8::try_from(at + 101).expect("few")));
        let space = self.space(at);
        let change = |word, address: Ipv4Addr| {
            run("ip", &["-n", &space, "addr", word, &format!("{address}/24"), "dev", "eth0"]);
        };
        change("del", before);
        change("add", now);
        now
    }

    /// Drops all packets from `from` to `to`.
    pub fn cut(&self, from: usize, to: usize) {
        self.rule(to, &["-s", &self.host(from).to_string(), "-j", "DROP"]);
    }

    /// Drops the packets of TCP connections from `from` to `to`. Gossip passes.
    pub fn cut_links(&self, from: usize, to: usize) {
        self.rule(to, &["-p", "tcp", "-s", &self.host(from).to_string(), "-j", "DROP"]);
    }

    /// Drops a random share of the packets from `from` to `to`.
    pub fn lose(&self, from: usize, to: usize, share: f32) {
        let share = share.to_string();
        let by_chance = ["-m", "statistic", "--mode", "random", "--probability", &share];
        let from = self.host(from).to_string();
        self.rule(to, &[&["-s", &from], &by_chance[..], &["-j", "DROP"]].concat());
    }

    /// Passes the packets from `from` to `to` through this netfilter queue.
    pub fn queue(&self, from: usize, to: usize, queue: u16) {
        let from = self.host(from).to_string();
        self.rule(to, &["-s", &from, "-j", "NFQUEUE", "--queue-num", &queue.to_string()]);
    }

    /// Ends all faults for packets that arrive at `to`.
    pub fn mend(&self, to: usize) {
        self.in_space(to, &["-F", CHAIN]);
    }

    fn rule(&self, to: usize, words: &[&str]) {
        self.in_space(to, &[&["-A", CHAIN], words].concat());
    }

    fn in_space(&self, at: usize, words: &[&str]) {
        let space = self.space(at);
        run("ip", &[&["netns", "exec", &space, "iptables", "-w"], words].concat());
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        for at in 0..self.count {
            // this also removes its network interfaces
            try_run("ip", &["netns", "del", &self.space(at)]);
        }
        try_run("ip", &["link", "del", &self.name]);
    }
}

/// The PID namespace of this process. It is the alias of each bridge, because containers may share
/// a network, and the process number in a bridge's name is valid only in its PID namespace.
fn pid_namespace() -> String {
    let namespace = std::fs::read_link("/proc/self/ns/pid").expect("a namespace");
    namespace.display().to_string()
}

/// Removes what killed runs have left.
fn remove_leftovers() {
    let words = |command: &[&str], mark: &str| {
        let said = output(Command::new("ip").args(command), "");
        let said = String::from_utf8_lossy(&said.stdout).into_owned();
        let marked = said.lines().filter(|line| line.contains(mark));
        let ours =
            marked.flat_map(|line| line.split([' ', ':', '@'])).filter(|word| is_leftover(word));
        ours.map(str::to_owned).collect::<Vec<String>>()
    };
    for space in words(&["netns", "list"], "") {
        try_run("ip", &["netns", "del", &space]);
    }
    for bridge in words(&["-o", "link", "show", "type", "bridge"], &pid_namespace()) {
        try_run("ip", &["link", "del", &bridge]);
    }
}

/// Whether this was created by a process that has ended.
fn is_leftover(name: &str) -> bool {
    let process = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
    let process = process.and_then(|number| number.parse::<u32>().ok());
    process.is_some_and(|number| !Path::new(&format!("/proc/{number}")).exists())
}

fn try_run(command: &str, words: &[&str]) -> bool {
    let mut command = Command::new(command);
    let child = command.args(words).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    child.is_ok_and(|mut child| ended(&mut child).success())
}

#[track_caller]
pub fn run(command: &str, words: &[&str]) {
    succeed(Command::new(command).args(words), "");
}

#[test]
fn namespaces_of_running_processes_are_kept() {
    assert!(is_leftover("jf4294967295-0"));
    assert!(!is_leftover(&format!("jf{}-0-1", std::process::id())));
    assert!(!is_leftover("jf"));
    assert!(!is_leftover("eth0"));
}
