//! Splits of a simulated cluster that part more than one node from the others.

use std::time::Duration;

use jabiru_simulator::network;

use super::interrupted_work::cut_off;
use super::net::TestNetwork;
use crate::support::Nodes;

/// The length of a split after which the nodes have closed their links, and have reported each other as gone.
pub(super) const LONG_SPLIT_TIME: Duration = Duration::from_secs(8);

/// Parts the first two of these nodes from the last two.
pub(super) fn cut_in_half(hosts: &TestNetwork, places: [usize; 4]) {
    for at in &places[..2] {
        cut_off(hosts, *at, &places[2..]);
    }
}

/// As [`cut_in_half`], and waits until both sides have noticed it.
pub(super) fn split_in_half(hosts: &TestNetwork, nodes: &Nodes, places: [usize; 4]) {
    cut_in_half(hosts, places);
    nodes.wait_until_those_agree(&places[..2]);
    nodes.wait_until_those_agree(&places[2..]);
}

pub(super) fn heal_between(hosts: &TestNetwork, one: usize, others: &[usize]) {
    for other in others {
        for (from, to) in [(one, *other), (*other, one)] {
            network::heal(hosts.host(from).into(), hosts.host(to).into());
        }
    }
}

/// Ends all faults of the network, and waits until the nodes have met.
pub(super) fn reunite(hosts: &TestNetwork, nodes: &Nodes) {
    (0..nodes.list.len()).for_each(|at| hosts.heal(at));
    nodes.wait_until_all_agree();
}
