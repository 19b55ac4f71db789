//! Nodes are separated, go on working, and meet again, also at other addresses.

use super::both_sides::{Twins, all_know, befriend};
use super::story::Story;
use super::{accounts, address_changes, long_partition, rooms, seconds, tell};

#[test]
fn isolated_node_returns() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.split(&[0, 2], &[1]);
        story.talk(seconds(5)).await;
        story.heal();
        story.end().await;
    });
}

#[test]
fn both_sides_of_a_partition_merge() {
    tell(async {
        let mut story = Story::begin(3).await;
        story.split(&[0], &[1, 2]);
        story.wait("both sides know it", Story::is_split).await;
        let twins = Twins::log_in(&story, [0, 2]).await;
        befriend(&story, 0, "u24");
        befriend(&story, 1, "u25");
        befriend(&story, 2, "u26");
        story.talk(seconds(2)).await;
        story.heal();
        twins.one_stays(&mut story).await;
        all_know(&mut story, &["u24", "u25", "u26"]).await;
        story.end().await;
    });
}

#[test]
fn password_and_ban_of_both_sides_hold() {
    tell(async { accounts::password_and_ban() });
}

#[test]
fn room_bans_and_settings_of_both_sides_hold() {
    tell(async { rooms::bans_and_settings() });
}

#[test]
fn account_created_again_on_one_side_starts_empty() {
    tell(async { accounts::removed_and_made_anew() });
}

#[test]
fn two_halves_of_four_nodes_merge() {
    tell(async {
        let mut story = Story::begin(4).await;
        story.split(&[0, 1], &[2, 3]);
        story.wait("both sides know it", Story::is_split).await;
        let twins = Twins::log_in(&story, [3, 1]).await;
        befriend(&story, 0, "u24");
        befriend(&story, 3, "u26");
        story.talk(seconds(2)).await;
        story.heal();
        twins.one_stays(&mut story).await;
        all_know(&mut story, &["u24", "u26"]).await;
        story.end().await;
    });
}

#[test]
fn long_partition_ends_without_seeds() {
    tell(long_partition::with_seeds_gone());
}

#[test]
fn node_address_changes() {
    tell(address_changes::one());
}

#[test]
fn two_node_addresses_change_at_once() {
    tell(address_changes::two());
}

#[test]
fn node_is_isolated_repeatedly() {
    tell(async {
        let mut story = Story::begin(3).await;
        for _ in 0..4 {
            story.split(&[0, 2], &[1]);
            story.talk(seconds(1)).await;
            story.heal();
            story.talk(seconds(1)).await;
        }
        story.end().await;
    });
}
