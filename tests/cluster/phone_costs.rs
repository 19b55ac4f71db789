//! What a phone costs does not grow with the cluster.

use jabiru_simulator::simulated;

use crate::support::Nodes;
use crate::support::phone_costs::{bystander_bytes_per_resumption, disks_for_sleeping_phone};
use crate::support::resumption::ResumableClient;

fn phone_at_one_of_six_nodes() -> (Nodes, ResumableClient) {
    let nodes = Nodes::start(6);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let phone = ResumableClient::online(&nodes, 0, "phone");
    (nodes, phone)
}

#[test]
fn message_to_a_sleeping_phone_is_on_three_of_six_nodes() {
    simulated!();
    let (nodes, phone) = phone_at_one_of_six_nodes();
    assert_eq!(disks_for_sleeping_phone(&nodes, phone), 3);
}

#[test]
fn resumption_at_the_same_node_calls_only_the_backup_node() {
    simulated!();
    let (nodes, mut phone) = phone_at_one_of_six_nodes();
    let bytes = bystander_bytes_per_resumption(&nodes, &mut phone);
    // less than one answer of one node
    assert!(bytes < 8.0, "{bytes} bytes");
}
