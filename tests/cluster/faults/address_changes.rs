//! The address of a host changes while its node runs. The other nodes find the new address without
//! a restart, and clients that use another address of the host notice nothing.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::net::TestNetwork;
use crate::support::wire::{Wire, trust};
use crate::support::{DOMAIN, Node, Nodes, wait_for};

/// Maximum time until a node with a new address is a full member again. On a busy machine, it is at
/// least the time that [`POLLS_MAX`] polls of all nodes take.
const REJOIN_TIME_MAX: Duration = Duration::from_secs(5);
const POLLS_MAX: u32 = 20;

/// Nodes that listen on all addresses of their hosts, and a client on each of the first two. The
/// clients use addresses that do not change.
struct AddressChangeTest {
    nodes: Nodes,
    network: TestNetwork,
    romeo: Wire,
    juliet: Wire,
}

impl AddressChangeTest {
    async fn begin() -> AddressChangeTest {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        let endpoints = [0, 1].map(|at| network.side_address(at));
        for node in &nodes.list {
            for port in [node.ports.mesh, node.ports.direct] {
                let listens = format!("\"{}:{port}\"", node.placement.host);
                let everywhere = format!("\"0.0.0.0:{port}\"");
                // the seeds stay the same
                for key in [" = ", " = ["] {
                    let (before, after) =
                        (format!("listen{key}{listens}"), format!("listen{key}{everywhere}"));
                    if node.config_contains(&before) {
                        node.configure(&before, &after);
                    }
                }
            }
        }
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        for user in ["romeo", "juliet"] {
            nodes.account(user, user);
        }
        let endpoint =
            |at: usize| SocketAddr::new(IpAddr::V4(endpoints[at]), nodes.list[at].ports.direct);
        let mut romeo = Wire::open(&trust(), endpoint(0), "romeo", "r").await.expect("a login");
        let mut juliet = Wire::open(&trust(), endpoint(1), "juliet", "r").await.expect("a login");
        for wire in [&mut romeo, &mut juliet] {
            wire.send("<presence/>").await.expect("an open connection");
        }
        wait_for("all nodes see both sessions", || {
            nodes.list.iter().all(|node| node.sessions().len() == 2)
        });
        let mut test = AddressChangeTest { nodes, network, romeo, juliet };
        test.exchange_messages("before").await;
        test
    }

    /// The two clients send each other a message on their existing streams.
    async fn exchange_messages(&mut self, id: &str) {
        let pairs = [
            (&mut self.romeo, "juliet", id.to_owned() + "1"),
            (&mut self.juliet, "romeo", id.to_owned() + "2"),
        ];
        for (wire, to, id) in pairs {
            let body =
                format!("<message type='chat' to='{to}@{DOMAIN}/r' id='{id}'><body/></message>");
            wire.send(&body).await.expect("an open connection");
        }
        for (wire, id) in
            [(&mut self.juliet, id.to_owned() + "1"), (&mut self.romeo, id.to_owned() + "2")]
        {
            let receive = async {
                while let Some(element) = wire.next().await.expect("an open connection") {
                    if element.contains(&format!("id='{id}'")) {
                        return assert!(!element.contains("type='error'"), "{element}");
                    }
                }
                panic!("the stream has ended");
            };
            tokio::time::timeout(crate::support::STEP_TIME_MAX, receive)
                .await
                .expect("the message arrives");
        }
    }

    /// Changes the addresses of these hosts, and checks that the cluster recovers soon.
    async fn change_addresses(mut self, hosts: &[usize]) {
        let ids: Vec<u32> = self.nodes.list.iter().map(Node::id).collect();
        let begin = Instant::now();
        let new_addresses: Vec<_> =
            hosts.iter().map(|at| (*at, self.network.move_host(*at))).collect();
        // nodes do not notice lost links at once, so they must agree on the new addresses
        for (at, address) in &new_addresses {
            let mesh_address = format!("{address}:{}", self.nodes.list[*at].ports.mesh);
            for node in &self.nodes.list {
                let what = format!("{} finds n{at} at {mesh_address}", node.name);
                wait_for(&what, || has_direct_link(node, &format!("n{at}"), &mesh_address));
            }
        }
        self.nodes.wait_until_all_agree();
        let took = begin.elapsed();
        eprintln!("    members again after {took:?}");
        let poll_begin = Instant::now();
        self.nodes.wait_until_all_agree();
        let limit = REJOIN_TIME_MAX.max(POLLS_MAX * poll_begin.elapsed());
        assert!(took < limit, "the nodes rejoined only after {took:?}");
        self.exchange_messages("after").await;
        for (node, id) in self.nodes.list.iter().zip(ids) {
            assert_eq!(node.sessions().len(), 2, "{}", node.name);
            assert_eq!(node.id(), id);
            let gone = node.log().lines().filter(|line| line.contains("node gone")).count();
            assert_eq!(gone, 0, "{} has lost a node: {}", node.name, node.log());
        }
    }
}

/// Whether a node has its own link to `other` at this address.
fn has_direct_link(node: &Node, other: &str, mesh_address: &str) -> bool {
    let Some(status) = node.status() else { return false };
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    nodes.iter().any(|one| {
        let is_own = node.name == other;
        one["node"] == other
            && one["address"] == mesh_address
            && (is_own || !one["protocol"].is_null())
    })
}

/// The address of one of three nodes changes.
pub async fn one() {
    AddressChangeTest::begin().await.change_addresses(&[1]).await;
}

/// The addresses of two of three nodes change, so only the third can tell them the new ones.
pub async fn two() {
    AddressChangeTest::begin().await.change_addresses(&[0, 1]).await;
}
