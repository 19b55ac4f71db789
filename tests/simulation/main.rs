//! Simulates a whole cluster in one thread, with all random choices from one seed. The cluster has
//! two to nine nodes, or many. The network loses, delays, cuts and resets connections. Nodes are
//! killed, frozen, restarted or leave, while they change rows and send envelopes. `durable`
//! simulates durable tables with their disks, `archives` the log and devices that catch up, `replicated` replicated state, `rooms` chat rooms,
//! `order` the ways of stanzas, `sessions` the copies of sessions. Sockets are tested by the program
//! `cluster`.
//!
//! The faults of a `Run` are drawn from its seed. When they are over, the run checks the
//! invariants that `checks` lists. A run that fails prints its seed.
//! `JABIRU_SEED=n cargo test --test simulation` repeats it, and `JABIRU_SEEDS=n` sets the number of
//! runs, from `JABIRU_FIRST_SEED` on. `scripts/mutants` plants bugs and checks that each
//! invariant notices them.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

mod archives;
mod checks;
mod durable;
mod events;
mod gossip;
mod network;
mod order;
mod replicated;
mod rooms;
mod run;
mod sessions;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use replicated::in_simulated_time;
use run::Run;

/// Number of runs if `JABIRU_SEEDS` is not set.
const SEEDS: u64 = 1_000;

/// Unlike `JABIRU_SEEDS`, `JABIRU_MODEL_SEEDS` leaves the simulations of whole nodes as they are.
fn wanted_runs() -> Option<u64> {
    env_number("JABIRU_SEEDS").or_else(|| env_number("JABIRU_MODEL_SEEDS"))
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Simulates one run for each seed, on all cores, and names the first seed that fails.
fn simulate(kind: &str, seeds: u64, run: impl Fn(u64) + Sync) {
    simulate_seeds(kind, wanted_runs().unwrap_or(seeds), run);
}

fn simulate_seeds(kind: &str, seeds: u64, run: impl Fn(u64) + Sync) {
    if let Some(seed) = env_number("JABIRU_SEED") {
        return run(seed);
    }
    let first = env_number("JABIRU_FIRST_SEED").unwrap_or(0);
    let workers = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
    let first_failed = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..workers)
            .map(|worker| {
                let run = &run;
                scope.spawn(move || {
                    (first + worker..first + seeds)
                        .step_by(workers as usize)
                        .find(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err())
                })
            })
            .collect();
        let failed = workers.into_iter().filter_map(|worker| worker.join().expect("a worker"));
        failed.min()
    });
    assert_eq!(first_failed, None, "{kind}: this seed fails; JABIRU_SEED repeats it");
}

#[test]
fn random_faults_lose_nothing_and_nodes_converge() {
    simulate("any faults", SEEDS, |seed| Run::of_any_faults(seed).run_and_check());
}

#[test]
fn lost_link_or_short_stall_evicts_no_node() {
    simulate("false alarms", SEEDS / 4, |seed| Run::of_false_alarms(seed).run_and_check());
}

#[test]
fn killed_process_is_detected_at_once() {
    simulate("kills", SEEDS / 4, |seed| Run::of_one_kill(seed).run_and_check());
}

#[test]
fn leaving_node_is_removed_at_once_and_loses_nothing() {
    simulate("goodbyes", SEEDS / 4, |seed| Run::of_one_goodbye(seed).run_and_check());
}

#[test]
fn envelopes_are_delivered_over_slow_paths() {
    simulate("slow paths", SEEDS / 4, |seed| Run::of_slow_paths(seed).run_and_check());
}

#[test]
fn faults_on_slow_paths_lose_and_duplicate_nothing() {
    simulate("faults on slow paths", SEEDS / 2, |seed| {
        Run::of_faults_on_slow_paths(seed).run_and_check()
    });
}

#[test]
fn node_frozen_for_a_minute_rejoins() {
    simulate("long freezes", SEEDS / 10, |seed| Run::of_a_long_freeze(seed).run_and_check());
}

#[test]
fn blocked_deliveries_are_reported() {
    simulate("lost envelopes", SEEDS / 20, |seed| Run::of_lost_envelopes(seed).run_and_check());
}

/// Number of nodes of a large cluster if `JABIRU_NODES` is not set. Twice as many nodes take four
/// times as long.
const NODES: u64 = 25;

#[test]
fn invariants_hold_with_many_nodes() {
    let nodes = env_number("JABIRU_NODES").unwrap_or(NODES).max(5) as usize;
    let runs = wanted_runs().unwrap_or(SEEDS).div_ceil(SEEDS / 2);
    simulate_seeds("many nodes", runs, |seed| Run::of_many(seed, nodes).run_and_check());
}

#[test]
fn durable_rows_survive_and_converge() {
    simulate("durable rows", SEEDS, |seed| durable::Run::new(seed).run_and_check());
}

/// Number of runs of the archives, which are long: one for each ten others.
fn archive_seeds() -> u64 {
    wanted_runs().unwrap_or(SEEDS).div_ceil(10)
}

#[test]
fn archive_log_copies_stay_and_end_equal() {
    let play = |seed| archives::ArchiveRun::new(seed).play();
    simulate_seeds("archives", archive_seeds(), play);
    // this seed has failed before
    play(390);
}

#[test]
fn fields_of_durable_rows_merge_independently() {
    simulate("fields", SEEDS / 2, |seed| durable::Run::with_fields(seed).run_and_check());
}

#[test]
fn rooms_keep_changes_of_both_sides_of_a_partition() {
    simulate("rooms", SEEDS, |seed| rooms::Run::new(seed).run_and_check());
}

#[test]
fn rooms_deliver_each_step_once_if_their_home_node_is_killed() {
    simulate("busy rooms", SEEDS / 100, |seed| in_simulated_time(rooms::run_kill(seed)));
}

#[test]
fn replicated_state_survives_faults_with_steps_under_way() {
    simulate("replicas", SEEDS / 10, |seed| in_simulated_time(replicated::run_faults(seed)));
}

#[test]
fn replicated_state_is_merged_after_a_partition() {
    simulate("split replicas", SEEDS / 20, |seed| in_simulated_time(replicated::run_split(seed)));
}

#[test]
fn stanzas_of_a_pair_arrive_in_order_on_all_ways() {
    simulate("order", SEEDS / 5, order::run_and_check);
}

#[test]
fn same_seed_gives_the_same_run() {
    let (once, again) =
        (Run::of_any_faults(7).trace_of_run(), Run::of_any_faults(7).trace_of_run());
    assert_eq!(once, again);
    let (once, again) = (durable::Run::new(7).trace_of_run(), durable::Run::new(7).trace_of_run());
    assert_eq!(once, again);
}

#[test]
fn copies_of_sessions_survive_a_kill_at_any_step() {
    simulate("sessions", SEEDS / 10, sessions::run_and_check);
}
