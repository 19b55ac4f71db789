//! Rows are changed so often that some are always on their way. Each comparison then finds a difference,
//! although no node has missed anything.

use jabiru_store::change::DurableChange;

use super::TOMBSTONES_KEPT;
use super::checks::check_final_state;
use super::world::{MINUTE, SECOND, UNKNOWN_TABLE, World};

const NODES: usize = 3;

/// Each node has one regular comparison with each other one. Each of the two then asks back at most twice.
const COMPARISONS_MAX: usize = NODES * (NODES - 1) * 5;

pub fn run_and_check(seed: u64) {
    let mut world = World::new(seed, TOMBSTONES_KEPT);
    (0..NODES).for_each(|slot| world.add(slot));
    (0..NODES).for_each(|slot| world.start(slot));
    // the regular comparisons are due a minute after the nodes have met
    world.run_for(55 * SECOND);

    let before = world.comparisons;
    for number in 0..10_000 {
        let key = format!("u{}@im\0row", number % 2);
        let change = DurableChange::put(UNKNOWN_TABLE, key, format!("{number}").into_bytes());
        world.change_rows(number % NODES, vec![change]);
        world.run_for(2);
    }
    let comparisons = world.comparisons - before;
    assert!((1..=COMPARISONS_MAX).contains(&comparisons), "{comparisons} comparisons in 20 s");

    world.is_busy = false;
    world.run_for(4 * MINUTE);
    check_final_state(&mut world);
}
