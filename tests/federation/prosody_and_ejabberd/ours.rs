//! A cluster of this build with one domain, each node on a host of its own.

use std::net::SocketAddr;

use super::peer::Proof;
use super::world::{CertificateFiles, World};
use crate::support::{self, Nodes};

/// The domain of the cluster. All domains here end in `.example`: with `lua-unbound`, Prosody
/// answers names below `.test` itself (RFC 6761 §6.2), and never asks the DNS server.
pub const OURS: &str = "jabiru.example";

/// Its users; the password of each is the user name.
pub const USERS: [&str; 2] = ["romeo", "juliet"];

/// The cluster.
pub struct Ours {
    pub nodes: Nodes,
}

impl Ours {
    /// Starts the nodes on the first hosts.
    pub fn start(
        world: &World,
        count: usize,
        certificate_files: &CertificateFiles,
        proof: Proof,
        extra: &str,
    ) -> Ours {
        let placements = (0..count).map(|at| world.placement(at)).collect();
        let manager = format!(
            "[s2s_manager]\nprivate_addresses = true\ndialback = {}\nroots = {:?}\n{extra}\n",
            proof == Proof::Dialback,
            world.root()
        );
        let mut nodes = Nodes::prepare_at(placements, "");
        let tls = support::tls();
        for node in &mut nodes.list {
            node.configure(
                "domains = [\"localhost\", \"other.localhost\"]",
                &format!("domains = [\"{OURS}\"]"),
            );
            node.configure("[s2s]\nlisten = []\ndirect_tls_listen = []\n", "");
            node.configure("[s2s_manager]\nenabled = false\n", &manager);
            let path = |name: &str| format!("{:?}", tls.join(name));
            node.configure(&path("cert.pem"), &format!("{:?}", certificate_files.chain));
            node.configure(&path("key.pem"), &format!("{:?}", certificate_files.key));
            node.start();
        }
        nodes.wait_until_all_agree();
        for name in USERS {
            nodes.list[0].jabiru(&["user", "add", &format!("{name}@{OURS}")], name);
        }
        Ours { nodes }
    }

    /// The address at which clients reach a node by direct TLS.
    pub fn endpoint(&self, at: usize) -> SocketAddr {
        let node = &self.nodes.list[at];
        (node.placement.host, node.ports.direct).into()
    }
}
