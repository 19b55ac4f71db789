//! A node is cut off for half as long as tombstones are kept, or longer than that. Both sides remove
//! rows that are never written again, which random changes seldom do.

use jabiru_store::change::DurableChange;
use rand::RngExt;

use super::TOMBSTONES_KEPT;
use super::checks::{check_final_state, rows_of};
use super::world::{MINUTE, SECOND, UNKNOWN_TABLE, World};

pub fn run_and_check(seed: u64) {
    let mut world = World::new(seed, TOMBSTONES_KEPT);
    world.is_busy = false;
    (0..3).for_each(|slot| world.add(slot));
    (0..3).for_each(|slot| world.start(slot));
    let change_at_each_node = |world: &mut World, name: &str, is_removal: bool| {
        for slot in 0..3 {
            let key = format!("u{slot}@im\0{name}");
            let change = if is_removal {
                DurableChange::remove(UNKNOWN_TABLE, key)
            } else {
                DurableChange::put(UNKNOWN_TABLE, key, name.as_bytes().to_vec())
            };
            world.change_rows(slot, vec![change]);
        }
    };
    world.run_for(2 * SECOND);
    change_at_each_node(&mut world, "old", false);
    world.run_for(2 * MINUTE);

    let halves = if seed.is_multiple_of(4) { 1 } else { 3 };
    let span = TOMBSTONES_KEPT / 2 * halves + world.random.random_range(0..MINUTE);
    let absent = world.random.random_range(0..3);
    world.split((0..3).map(|slot| u8::from(slot == absent)).collect(), span);
    world.run_for(MINUTE);
    change_at_each_node(&mut world, "old", true);
    world.run_for(span - 2 * MINUTE);
    change_at_each_node(&mut world, "recent", false);
    world.run_for(5 * MINUTE);

    for host in &world.slots {
        let rows = rows_of(&host.disk);
        let count =
            |name: &[u8]| rows.values().filter(|row| row.value.as_deref() == Some(name)).count();
        assert!(count(b"old") == 0, "a removed row is back: {rows:?} (13)");
        assert!(count(b"recent") == 3, "a recent row is lost: {rows:?} (11)");
    }
    check_final_state(&mut world);
}
