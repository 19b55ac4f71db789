//! Runs Jabiru as a measured service: a single node or a cluster, with a process for each node.

use std::net::SocketAddr;
use std::process::Command;

use crate::server::Service;
use crate::support::{self, Nodes, Place};

/// A cluster of Jabiru, or a single node.
pub struct Ours {
    pub nodes: Nodes,
    name: &'static str,
}

/// Configuration for the load: high limits that no operator should set. Traffic is still counted.
const OPEN: &str = "[register]\nenabled = true\n\
    per_address_max = 1000000\n[session_manager]\nsessions_per_user_max = 1000\n\
    [component.domains.\"echo.localhost\"]\nsecret = \"s3cret\"\n";

/// High rate limits for accounts. Older builds have no such limits, and refuse these keys.
const ACCOUNT_RATES: &str = "[c2s.per_account]\nbytes_per_second_max = \"1000GiB\"\n\
    stanzas_per_second_max = 1000000000\n";

/// Turns message archives on, with their defaults.
pub const ARCHIVES: &str = "[archive]\nenabled = true\n";

impl Ours {
    pub fn start(places: Vec<Place>) -> Ours {
        Ours::start_with(places, "")
    }

    /// Like [`Self::start`]. `extra` is appended to the configuration of each node.
    pub fn start_with(places: Vec<Place>, extra: &str) -> Ours {
        Ours::run("Jabiru", places, &format!("{OPEN}{ACCOUNT_RATES}{extra}"))
    }

    /// Like [`Self::start_with`], with the build that `JABIRU_BEFORE` names. Returns `None` if this
    /// variable is not set.
    pub fn start_before(mut places: Vec<Place>, extra: &str) -> Option<Ours> {
        let program = std::env::var("JABIRU_BEFORE").ok()?;
        places.iter_mut().for_each(|place| place.program.clone_from(&program));
        let probe = ["check", "--set", "c2s.per_account.stanzas_per_second_max=1"];
        let output = Command::new(&program).args(probe).output().expect("it starts");
        let has_rates = !String::from_utf8_lossy(&output.stderr).contains("unknown field");
        let rates = if has_rates { ACCOUNT_RATES } else { "" };
        Some(Ours::run("Jabiru before", places, &format!("{OPEN}{rates}{extra}")))
    }

    fn run(name: &'static str, places: Vec<Place>, config: &str) -> Ours {
        let mut nodes = Nodes::prepare_at(places, config);
        for node in &mut nodes.list {
            // as on the other servers: no log line for each session
            node.place.environment.push(("JABIRU_LOG__LEVEL".into(), "warn".into()));
            node.configure("[c2s]", "[c2s]\nrequire_tls = false");
            node.start();
        }
        nodes.wait_until_all_agree();
        Ours { nodes, name }
    }
}

impl Service for Ours {
    fn name(&self) -> &'static str {
        self.name
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.list.iter().filter(|node| node.runs()).map(support::Node::id).collect()
    }

    fn client_addresses(&self, tls: bool) -> Vec<SocketAddr> {
        let port = |node: &support::Node| if tls { node.ports.direct } else { node.ports.plain };
        self.nodes.list.iter().map(|node| (node.place.host, port(node)).into()).collect()
    }

    fn component_address(&self) -> Option<SocketAddr> {
        let first = self.nodes.list.first()?;
        Some((first.place.host, first.ports.component).into())
    }

    fn heal(&mut self) -> bool {
        for node in self.nodes.list.iter_mut().filter(|node| !node.runs()) {
            node.start();
        }
        self.nodes.wait_until_all_agree();
        true
    }

    fn kill_last(&mut self) {
        self.nodes.list.last_mut().expect("a node").kill();
    }
}
