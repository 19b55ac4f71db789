//! Simulates a whole cluster in one thread, with all random choices from one seed. The cluster has
//! two to nine nodes, or many. The network loses, delays, cuts and resets connections. Nodes are
//! killed, frozen, restarted or leave, while they change rows and send envelopes. `durable`
//! simulates durable tables with their disks, `rooms` chat rooms. Sockets and stanzas are tested by
//! the program `cluster`.
//!
//! A `Story` is one run: its faults are drawn from the seed, and when they are over, it checks the
//! invariants that `checks` lists. A `Life` is one incarnation of a node. A run that fails prints
//! its seed. `JABIRU_SEED=n cargo test --test simulation` repeats it, and `JABIRU_SEEDS=n` sets the
//! number of runs. `scripts/mutants` plants bugs and checks that each invariant notices them.

#![allow(unreachable_pub)]

mod checks;
mod durable;
mod events;
mod gossip;
mod network;
mod rooms;
mod story;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use story::Story;

/// Number of runs if `JABIRU_SEEDS` is not set.
const SEEDS: u64 = 1_000;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Simulates one run for each seed, on all cores, and names the first seed that fails.
fn play(kind: &str, seeds: u64, story: impl Fn(u64) + Sync) {
    play_some(kind, number("JABIRU_SEEDS").unwrap_or(seeds), story);
}

fn play_some(kind: &str, seeds: u64, story: impl Fn(u64) + Sync) {
    if let Some(seed) = number("JABIRU_SEED") {
        return story(seed);
    }
    let workers = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
    let first_failed = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..workers)
            .map(|worker| {
                let story = &story;
                scope.spawn(move || {
                    (worker..seeds)
                        .step_by(workers as usize)
                        .find(|seed| catch_unwind(AssertUnwindSafe(|| story(*seed))).is_err())
                })
            })
            .collect();
        let failed = workers.into_iter().filter_map(|worker| worker.join().expect("a worker"));
        failed.min()
    });
    assert_eq!(first_failed, None, "{kind}: this seed fails; JABIRU_SEED plays it again");
}

#[test]
fn whatever_happens_nothing_is_lost_and_all_agree_in_the_end() {
    play("any faults", SEEDS, |seed| Story::of_any_faults(seed).play());
}

#[test]
fn a_lost_link_or_a_short_stall_evicts_nobody() {
    play("false alarms", SEEDS / 4, |seed| Story::of_false_alarms(seed).play());
}

#[test]
fn a_killed_process_is_gone_at_once() {
    play("kills", SEEDS / 4, |seed| Story::of_one_kill(seed).play());
}

#[test]
fn whoever_says_goodbye_is_gone_at_once_and_loses_nothing() {
    play("goodbyes", SEEDS / 4, |seed| Story::of_one_goodbye(seed).play());
}

#[test]
fn envelopes_pass_where_ways_are_slow() {
    play("slow ways", SEEDS / 4, |seed| Story::of_slow_ways(seed).play());
}

#[test]
fn whatever_happens_on_slow_ways_nothing_is_lost_or_given_twice() {
    play("faults on slow ways", SEEDS / 2, |seed| Story::of_faults_on_slow_ways(seed).play());
}

#[test]
fn whoever_stood_still_for_a_minute_is_one_of_all_again() {
    play("long freezes", SEEDS / 10, |seed| Story::of_a_long_freeze(seed).play());
}

#[test]
fn whoever_cannot_deliver_says_so() {
    play("lost envelopes", SEEDS / 20, |seed| Story::of_lost_envelopes(seed).play());
}

/// Number of nodes of a large cluster if `JABIRU_NODES` is not set. Twice as many nodes take four
/// times as long.
const NODES: u64 = 25;

#[test]
fn many_nodes_are_as_sure_as_a_few() {
    let nodes = number("JABIRU_NODES").unwrap_or(NODES).max(5) as usize;
    let stories = number("JABIRU_SEEDS").unwrap_or(SEEDS).div_ceil(SEEDS / 2);
    play_some("many nodes", stories, |seed| Story::of_many(seed, nodes).play());
}

#[test]
fn durable_rows_stay_and_end_equal() {
    play("durable rows", SEEDS, |seed| durable::Story::new(seed).play());
}

#[test]
fn fields_of_durable_rows_change_alone() {
    play("fields", SEEDS / 2, |seed| durable::Story::with_fields(seed).play());
}

#[test]
fn rooms_that_meet_after_a_split_keep_what_either_side_has_changed() {
    play("rooms", SEEDS, |seed| rooms::Story::new(seed).play());
}

#[test]
fn one_seed_is_one_story() {
    let (once, again) = (Story::of_any_faults(7).told(), Story::of_any_faults(7).told());
    assert_eq!(once, again);
    let (once, again) = (durable::Story::new(7).told(), durable::Story::new(7).told());
    assert_eq!(once, again);
}
