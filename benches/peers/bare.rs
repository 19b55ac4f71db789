//! Runs nodes that only pass messages on (`examples/jabiru-load/bare_node.rs`). What they cost is
//! about the floor for any cluster on this machine.

use std::net::{SocketAddr, TcpListener};

use serde_json::Value;
use tempfile::TempDir;

use crate::server::{self, Service};
use crate::{KillOnDrop, Setup};

/// A cluster of bare nodes.
pub struct BareNodes {
    processes: Vec<KillOnDrop>,
    addresses: Vec<SocketAddr>,
    /// Has their files, if they write any.
    folder: Option<TempDir>,
}

impl BareNodes {
    /// With `has_disks`, a message is acknowledged when it is synced to two disks.
    pub fn start(setup: &Setup, count: usize, has_disks: bool) -> BareNodes {
        let ports: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        let address = |port: std::io::Result<TcpListener>| port?.local_addr();
        let addresses: Vec<_> =
            ports.into_iter().map(|port| address(port).expect("free")).collect();
        let folder = has_disks.then(|| tempfile::tempdir().expect("a folder"));
        let start = |(index, address): (usize, &SocketAddr)| {
            let mut node = server::command(&setup.wrapper(), &setup.load.to_string_lossy());
            node.args(["bare-node", "--index", &index.to_string()]);
            node.args(addresses.iter().map(|address| format!("--node={address}")));
            if let Some(folder) = &folder {
                node.arg("--file").arg(folder.path().join(index.to_string()));
            }
            let node = KillOnDrop(node.spawn().expect("the process starts"));
            server::wait_for_listener(*address, "a bare node");
            node
        };
        let processes = addresses.iter().enumerate().map(start).collect();
        BareNodes { processes, addresses, folder }
    }

    /// Runs `chat` or `rate` of the load generator. `args` must include `--managed`.
    pub fn load(&self, setup: &Setup, subcommand: &str, users: usize, args: &[&str]) -> Value {
        let users = users.to_string();
        setup.load(subcommand, self, false, &[&["--bare", "--users", &users], args].concat())
    }
}

impl Service for BareNodes {
    fn name(&self) -> &'static str {
        if self.folder.is_some() { "bare nodes with disks" } else { "bare nodes" }
    }

    fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(|process| process.0.id()).collect()
    }

    fn client_addresses(&self, _: bool) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    fn heal(&mut self) -> bool {
        false
    }

    fn kill_last(&mut self) {
        self.processes.pop();
    }
}
