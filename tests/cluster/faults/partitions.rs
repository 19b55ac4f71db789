//! Nodes are separated, go on working, and meet again, also at other addresses.

use super::both_sides::{Twins, all_know, befriend};
use super::scenario::Scenario;
use super::{accounts, address_changes, long_partition, rooms, run_alone, seconds};

#[test]
fn isolated_node_returns() {
    run_alone(async {
        let mut scenario = Scenario::begin(3).await;
        scenario.split(&[0, 2], &[1]);
        scenario.talk(seconds(5)).await;
        scenario.heal();
        scenario.end().await;
    });
}

#[test]
fn both_sides_of_a_partition_merge() {
    run_alone(async {
        let mut scenario = Scenario::begin(3).await;
        scenario.split(&[0], &[1, 2]);
        scenario.wait("both sides know it", Scenario::is_split).await;
        let twins = Twins::log_in(&scenario, [0, 2]).await;
        befriend(&scenario, 0, "u24");
        befriend(&scenario, 1, "u25");
        befriend(&scenario, 2, "u26");
        scenario.talk(seconds(2)).await;
        scenario.heal();
        twins.one_stays(&mut scenario).await;
        all_know(&mut scenario, &["u24", "u25", "u26"]).await;
        scenario.end().await;
    });
}

#[test]
fn password_and_ban_of_both_sides_hold() {
    run_alone(async { accounts::password_and_ban() });
}

#[test]
fn room_bans_and_settings_of_both_sides_hold() {
    run_alone(async { rooms::bans_and_settings() });
}

#[test]
fn account_created_again_on_one_side_starts_empty() {
    run_alone(async { accounts::removed_and_made_anew() });
}

#[test]
fn two_halves_of_four_nodes_merge() {
    run_alone(async {
        let mut scenario = Scenario::begin(4).await;
        scenario.split(&[0, 1], &[2, 3]);
        scenario.wait("both sides know it", Scenario::is_split).await;
        let twins = Twins::log_in(&scenario, [3, 1]).await;
        befriend(&scenario, 0, "u24");
        befriend(&scenario, 3, "u26");
        scenario.talk(seconds(2)).await;
        scenario.heal();
        twins.one_stays(&mut scenario).await;
        all_know(&mut scenario, &["u24", "u26"]).await;
        scenario.end().await;
    });
}

#[test]
fn long_partition_ends_without_seeds() {
    run_alone(long_partition::with_seeds_gone());
}

#[test]
fn node_address_changes() {
    run_alone(address_changes::one());
}

#[test]
fn two_node_addresses_change_at_once() {
    run_alone(address_changes::two());
}

#[test]
fn node_is_isolated_repeatedly() {
    run_alone(async {
        let mut scenario = Scenario::begin(3).await;
        for _ in 0..4 {
            scenario.split(&[0, 2], &[1]);
            scenario.talk(seconds(1)).await;
            scenario.heal();
            scenario.talk(seconds(1)).await;
        }
        scenario.end().await;
    });
}
