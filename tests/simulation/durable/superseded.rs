//! A home node with a slow clock changes rows before it has fetched their last versions. These have
//! later timestamps, so each change must be made again. Random faults seldom lead to this, because
//! nodes compare their rows as soon as they meet.

use jabiru_store::change::DurableChange;
use rand::RngExt;

use super::TOMBSTONES_KEPT;
use super::checks::{check_final_state, rows_of};
use super::world::{MINUTE, SECOND, UNKNOWN_TABLE, World};

/// Enough for each of two nodes to be the home node of some.
const OWNERS: usize = 16;

pub fn run_and_check(seed: u64) {
    let mut world = World::new(seed, TOMBSTONES_KEPT);
    world.is_busy = false;
    world.loses_reads = true;
    (0..2).for_each(|slot| world.add(slot));
    world.set_back(0, 2 * MINUTE);
    world.split(vec![0, 1], 4 * SECOND);
    (0..2).for_each(|slot| world.start(slot));
    let put = |owner: usize, row: usize, value: &str| {
        DurableChange::put(UNKNOWN_TABLE, format!("u{owner}@im\0{row}"), value.as_bytes().to_vec())
    };
    world.run_for(2 * SECOND);
    for owner in 0..OWNERS {
        world.change_rows(1, vec![put(owner, 0, "first")]);
    }
    // until the nodes see each other
    world.run_for(15 * SECOND);

    for owner in 0..OWNERS {
        let slot = world.random.random_range(0..2);
        // only the first row of a change is superseded
        let rows = world.random.random_range(1..=3);
        world.change_rows(slot, (0..rows).map(|row| put(owner, row, "second")).collect());
    }
    world.run_for(10 * SECOND);
    world.loses_reads = false;
    world.run_for(4 * MINUTE);

    check_final_state(&mut world);
    let rows = rows_of(&world.slots[0].disk);
    let is_replaced = rows.values().all(|row| row.value.as_deref() != Some(b"first".as_slice()));
    assert!(is_replaced, "an earlier change stays: {rows:?} (14)");
}
