//! Runs Jabiru as a measured service: a single node or a cluster, with a process for each node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::server::Service;
use crate::support::{self, Nodes, Placement};

/// A cluster of Jabiru, or a single node.
pub struct Ours {
    pub nodes: Nodes,
    pub name: &'static str,
}

/// Configuration for the load: high limits that no operator should set. Traffic is still counted.
const LOAD_CONFIG: &str = "[register]\nenabled = true\n\
    per_address_max = 1000000\n[session_manager]\nsessions_per_user_max = 1000\n\
    [component.domains.\"echo.localhost\"]\nsecret = \"s3cret\"\n";

/// High rate limits for accounts. Older builds have no such limits, and refuse these keys.
const ACCOUNT_RATES: &str = "[c2s.per_account]\nbytes_per_second_max = \"1000GiB\"\n\
    stanzas_per_second_max = 1000000000\n";

/// Turns message archives on, with their defaults.
pub const ARCHIVES: &str = "[archive]\nenabled = true\n";

/// Time limit for nodes that fetch their data.
const SYNC_TIME_MAX: Duration = Duration::from_secs(900);

/// How often a node is asked for its state. A status takes work at all nodes.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns `false` if the state is not reached within [`SYNC_TIME_MAX`].
pub fn wait_until(is_reached: impl Fn() -> bool) -> bool {
    let begin = Instant::now();
    while !is_reached() {
        if begin.elapsed() > SYNC_TIME_MAX {
            return false;
        }
        sleep(LOOK_INTERVAL);
    }
    true
}

impl Ours {
    pub fn start(placements: Vec<Placement>) -> Ours {
        Ours::start_with(placements, "")
    }

    /// Like [`Self::start`]. `extra` is appended to the configuration of each node.
    pub fn start_with(placements: Vec<Placement>, extra: &str) -> Ours {
        Ours::prepare(placements, extra).started()
    }

    /// Like [`Self::start_with`], but no node runs yet.
    pub fn prepare(mut placements: Vec<Placement>, extra: &str) -> Ours {
        if let Ok(program) = std::env::var("JABIRU_PROGRAM") {
            placements.iter_mut().for_each(|placement| placement.program.clone_from(&program));
        }
        Ours::prepare_named("Jabiru", placements, &format!("{LOAD_CONFIG}{ACCOUNT_RATES}{extra}"))
    }

    /// Like [`Self::start_with`], with the build that `JABIRU_BEFORE` names. Returns `None` if this
    /// variable is not set.
    pub fn start_before(placements: Vec<Placement>, extra: &str) -> Option<Ours> {
        Ours::prepare_before(placements, extra).map(Ours::started)
    }

    /// Like [`Self::start_before`], but no node runs yet.
    pub fn prepare_before(mut placements: Vec<Placement>, extra: &str) -> Option<Ours> {
        let program = std::env::var("JABIRU_BEFORE").ok()?;
        placements.iter_mut().for_each(|placement| placement.program.clone_from(&program));
        let probe = ["check", "--set", "c2s.per_account.stanzas_per_second_max=1"];
        let output = Command::new(&program).args(probe).output().expect("the process starts");
        let has_rates = !String::from_utf8_lossy(&output.stderr).contains("unknown field");
        let rates = if has_rates { ACCOUNT_RATES } else { "" };
        let config = format!("{LOAD_CONFIG}{rates}{extra}");
        Some(Ours::prepare_named("Jabiru before", placements, &config))
    }

    fn prepare_named(name: &'static str, placements: Vec<Placement>, config: &str) -> Ours {
        // like the other servers, it has archives only if the benchmark names them
        let archives = if config.contains("[archive]") { "" } else { "[archive]\nenabled = false" };
        let mut nodes = Nodes::prepare_at(placements, &format!("{config}\n{archives}"));
        for node in &mut nodes.list {
            // as on the other servers: no log line for each session
            node.placement.environment.push(("JABIRU_LOG__LEVEL".into(), "warn".into()));
            node.configure("[c2s]", "[c2s]\nrequire_tls = false");
        }
        Ours { nodes, name }
    }

    /// Starts the first `count` nodes, with the accounts of `import`. The first node imports them alone, and
    /// the others copy them in turn, which is faster than a change on all nodes for each row.
    pub fn start_importing(mut self, count: usize, import: impl Fn(&support::Node)) -> Ours {
        for at in 0..count {
            self.nodes.list[at].spawn();
            assert!(wait_until(|| self.has_all_data(at)), "node {at} does not get the accounts");
            if at == 0 {
                import(&self.nodes.list[0]);
            }
        }
        self
    }

    /// Whether the node `at` says that all running nodes serve, and that none lacks data. Its verdict is of no
    /// use for that, because it has an alarm for a node that uses most of its files.
    pub fn has_all_data(&self, at: usize) -> bool {
        let Some(status) = self.nodes.list[at].status() else { return false };
        // the status of 0.3.0 has no list `missing`
        let is_empty = |key: &str| status[key].as_array().is_none_or(Vec::is_empty);
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let serving = nodes.filter(|node| node["state"] == "serving").count();
        serving == self.pids().len() && is_empty("copies") && is_empty("missing")
    }

    fn started(mut self) -> Ours {
        self.heal();
        self
    }
}

impl Service for Ours {
    fn name(&self) -> &'static str {
        self.name
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.list.iter().filter(|node| node.is_running()).map(support::Node::id).collect()
    }

    fn client_addresses(&self, tls: bool) -> Vec<SocketAddr> {
        let port = |node: &support::Node| if tls { node.ports.direct } else { node.ports.plain };
        self.nodes.list.iter().map(|node| (node.placement.host, port(node)).into()).collect()
    }

    fn component_address(&self) -> Option<SocketAddr> {
        let first = self.nodes.list.first()?;
        Some((first.placement.host, first.ports.component).into())
    }

    fn rewritten_journals(&self) -> Vec<BTreeSet<PathBuf>> {
        let segments = |node: &support::Node| {
            let files = std::fs::read_dir(node.folder.join("data/archives")).expect("a folder");
            let paths = files.map(|file| file.expect("a file").path());
            paths.filter(|path| path.extension().is_some_and(|end| end == "segment")).collect()
        };
        self.nodes.list.iter().map(segments).collect()
    }

    fn heal(&mut self) -> bool {
        for node in self.nodes.list.iter_mut().filter(|node| !node.is_running()) {
            node.start();
        }
        self.nodes.wait_until_all_agree();
        true
    }

    fn kill_last(&mut self) {
        self.nodes.list.last_mut().expect("a node").kill();
    }
}
