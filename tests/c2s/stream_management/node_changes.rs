//! A client changes its node quickly, like a phone between two networks. `tests/cluster/faults` has
//! the same test with slow links between the nodes.

use jabiru_simulator::simulated;

use super::start;
use crate::support::resumption::check_quick_moves;

#[test]
fn client_that_changes_nodes_quickly_receives_each_message_once() {
    simulated!();
    let rounds = std::env::var("JABIRU_ROUNDS").ok().and_then(|text| text.parse().ok());
    check_quick_moves(&start(3, ""), rounds.unwrap_or(6));
}
