//! Nodes that were separated for so long that gossip has forgotten them.

use std::time::Duration;

use jabiru_host::fs;

use super::net::TestNetwork;
use crate::support::{Node, Nodes, wait_for};

/// How long gossip remembers a dead node in this test. The default is 15 minutes.
const DEAD_NODES_KEPT: Duration = Duration::from_secs(3);

/// Leaves only one seed in the configuration of a node.
fn set_only_seed(node: &Node, seed: &str) {
    let path = node.folder.join("jabiru.toml");
    let text = fs::read_to_string(&path).expect("a config");
    let kept = format!("dead_nodes_kept = \"{}s\"", DEAD_NODES_KEPT.as_secs());
    let lines = text.lines().map(|line| match line.starts_with("seeds") {
        true => format!("seeds = [\"{seed}\"]\n{kept}"),
        false => line.to_owned(),
    });
    fs::write(&path, lines.collect::<Vec<_>>().join("\n")).expect("writable");
}

/// Two nodes have a third one as their only seed. It is killed for good, and the two are separated
/// for longer than gossip remembers them.
pub async fn with_seeds_gone() {
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    let seed = format!("{}:{}", nodes.list[0].placement.host, nodes.list[0].ports.mesh);
    nodes.list.iter().for_each(|node| set_only_seed(node, &seed));
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.list[0].kill();
    for (one, other) in [(1, 2), (2, 1)] {
        network.cut(one, other);
    }
    let is_alone = |node: &Node| node.verdict().as_deref() == Some("1 node, alone");
    wait_for("each node is alone", || nodes.list[1..].iter().all(is_alone));
    // there is no observable sign that gossip has forgotten a node
    tokio::time::sleep(2 * DEAD_NODES_KEPT).await;
    nodes.account("romeo", "romeo");
    (1..3).for_each(|at| network.heal(at));
    nodes.wait_until_those_agree(&[1, 2]);
    assert_eq!(nodes.list[2].accounts(), ["romeo@localhost"]);
}
