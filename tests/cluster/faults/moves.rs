//! A client changes its node faster than the nodes can inform each other.

use std::time::Duration;

use super::delay::Delay;
use super::net::TestNetwork;
use super::run_alone;
use crate::support::resumption::check_quick_moves;
use crate::support::{Node, Nodes};

/// Minimum and maximum delay between nodes.
const DELAY: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(40)];

#[test]
fn client_changes_nodes_quickly_while_links_are_slow() {
    run_alone(async {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        nodes.account("romeo", "r0m30");
        nodes.account("juliet", "jul13t");
        let delay = Delay::begin(&network, 3, DELAY[0], DELAY[1] - DELAY[0]);
        check_quick_moves(&nodes, 3);
        (0..3).for_each(|at| network.heal(at));
        delay.end();
    });
}
