//! Models that drive the cores of `cluster` and `store` in one thread, with all random choices from
//! one seed. Whole nodes hide many faults of a core, because the layers above it repeat what is
//! lost and drop what comes twice.
//!
//! `world` is a cluster of two to nine nodes, or many. The network loses, delays, cuts and resets
//! connections. Nodes are killed, frozen, restarted or leave, while they change rows and send
//! envelopes; `checks` lists the invariants. `durable` simulates durable tables with their disks,
//! `archives` the log, and `replicated` replicated state.
//!
//! A run that fails prints its seed. `JABIRU_SEED=7 cargo test --test simulation` repeats it, and
//! `JABIRU_SEEDS=500` or `JABIRU_SEEDS=500..900` chooses others. `scripts/mutants` plants bugs and
//! checks that each invariant notices them.
//!
//! | model | what only it shows |
//! |---|---|
//! | cluster | the fate of each envelope, each reported change of a row, drifting clocks, and a hundred nodes |
//! | durable tables | the rows, checksums and indexes on each disk; tombstones that expire while a node is away or restored |
//! | log of the archives | the number of disks that have a confirmed record; repairs that take a quarter of an hour |
//! | replicated state | the window of unconfirmed steps, a copy that a full queue refuses, a lost answer to a handover |
//!
//! `JABIRU_NODES=100 cargo test --test simulation many_nodes` runs the large cluster.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(unreachable_pub)]

mod archives;
mod checks;
mod durable;
mod events;
mod gossip;
mod network;
mod replicated;
mod run;
mod trace;
mod world;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use replicated::in_simulated_time;
use run::Run;

/// The seeds if `JABIRU_SEEDS` is not set.
const SEEDS: Range<u64> = 0..100;

fn seeds() -> Range<u64> {
    let Ok(seeds) = std::env::var("JABIRU_SEEDS") else { return SEEDS };
    let (first, end) = seeds.split_once("..").unwrap_or(("0", &seeds));
    let [first, end] = [first, end].map(|text| text.parse().expect("seeds are numbers"));
    assert!(first < end, "JABIRU_SEEDS={seeds} names no seed");
    first..end
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Simulates one run for each seed, on all cores, and names the first seed that fails.
fn simulate(kind: &str, run: impl Fn(u64) + Sync) {
    simulate_one_in(1, kind, run);
}

/// For long runs: simulates one for each `count` seeds.
fn simulate_one_in(count: u64, kind: &str, run: impl Fn(u64) + Sync) {
    if let Some(seed) = env_number("JABIRU_SEED") {
        return run(seed);
    }
    let first = seeds().start / count;
    let end = seeds().end.div_ceil(count);
    let workers = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
    let first_failed = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..workers)
            .map(|worker| {
                let run = &run;
                scope.spawn(move || {
                    (first + worker..end)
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
    simulate("any faults", |seed| Run::of_any_faults(seed).run_and_check());
}

#[test]
fn lost_link_or_short_stall_evicts_no_node() {
    let play = |seed| Run::of_false_alarms(seed).run_and_check();
    simulate("false alarms", play);
    // this seed has failed before
    play(673);
}

#[test]
fn killed_process_is_detected_at_once() {
    simulate("kills", |seed| Run::of_one_kill(seed).run_and_check());
}

#[test]
fn leaving_node_is_removed_at_once_and_loses_nothing() {
    simulate("goodbyes", |seed| Run::of_one_goodbye(seed).run_and_check());
}

#[test]
fn envelopes_are_delivered_over_slow_paths() {
    simulate("slow paths", |seed| Run::of_slow_paths(seed).run_and_check());
}

#[test]
fn faults_on_slow_paths_lose_and_duplicate_nothing() {
    simulate("faults on slow paths", |seed| Run::of_faults_on_slow_paths(seed).run_and_check());
}

#[test]
fn node_frozen_for_a_minute_rejoins() {
    simulate("long freezes", |seed| Run::of_a_long_freeze(seed).run_and_check());
}

#[test]
fn blocked_deliveries_are_reported() {
    simulate("lost envelopes", |seed| Run::of_lost_envelopes(seed).run_and_check());
}

#[test]
fn lost_pulls_are_repeated() {
    simulate_one_in(10, "lost rows", |seed| Run::of_lost_rows(seed).run_and_check());
}

#[test]
fn nodes_stay_members_after_a_common_standstill() {
    simulate_one_in(10, "standstills", |seed| Run::of_a_standstill(seed).run_and_check());
}

#[test]
fn last_envelopes_are_repeated_on_a_new_path() {
    simulate_one_in(10, "resets", |seed| Run::of_a_reset_before_a_rest(seed).run_and_check());
}

/// Number of nodes of a large cluster if `JABIRU_NODES` is not set. Twice as many nodes take four
/// times as long.
const NODES: u64 = 25;

#[test]
fn invariants_hold_with_many_nodes() {
    let nodes = env_number("JABIRU_NODES").unwrap_or(NODES).max(5) as usize;
    simulate_one_in(500, "many nodes", |seed| Run::of_many(seed, nodes).run_and_check());
}

#[test]
fn durable_rows_survive_and_converge() {
    let play = |seed| durable::Run::new(seed).run_and_check();
    simulate("durable rows", play);
    // these seeds have failed before
    play(3269);
    play(3360);
    play(4938);
    play(7730);
}

#[test]
fn durable_removals_hold_after_a_long_absence() {
    simulate_one_in(20, "absences", durable::absence::run_and_check);
}

#[test]
fn superseded_durable_changes_are_made_again() {
    simulate_one_in(10, "superseded changes", durable::superseded::run_and_check);
}

#[test]
fn steady_writes_cause_few_comparisons() {
    simulate_one_in(100, "steady writes", durable::steady_writes::run_and_check);
}

#[test]
fn rows_from_the_future_get_cluster_time() {
    simulate_one_in(5, "future rows", durable::future::run_and_check);
}

#[test]
fn archive_log_copies_stay_and_end_equal() {
    let play = |seed| archives::ArchiveRun::new(seed).play();
    simulate_one_in(10, "archives", play);
    // this seed has failed before
    play(390);
}

#[test]
fn fields_of_durable_rows_merge_independently() {
    simulate("fields", |seed| durable::Run::with_fields(seed).run_and_check());
}

#[test]
fn replicated_state_delivers_each_step_once_if_its_home_node_is_killed() {
    simulate("busy replicas", |seed| in_simulated_time(replicated::run_kill(seed)));
}

#[test]
fn replicated_state_survives_faults_with_steps_under_way() {
    let play = |seed| in_simulated_time(replicated::run_faults(seed));
    simulate("replicas", play);
    // the home node is killed between a refused step and the snapshot that replaces it
    play(477);
}

#[test]
fn replicated_state_is_merged_after_a_partition() {
    simulate("split replicas", |seed| in_simulated_time(replicated::run_split(seed)));
}

#[test]
fn same_seed_gives_the_same_run() {
    let (once, again) =
        (Run::of_any_faults(7).trace_of_run(), Run::of_any_faults(7).trace_of_run());
    assert_eq!(once, again);
    let (once, again) = (durable::Run::new(7).trace_of_run(), durable::Run::new(7).trace_of_run());
    assert_eq!(once, again);
}
