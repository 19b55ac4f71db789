//! A node changes rows while it is cut off and its clock is hours ahead, so they get new timestamps.
//! The clock of another node is hours behind. Random faults put no clock that far ahead.

use jabiru_store::change::DurableChange;

use super::checks::rows_of;
use super::world::{MINUTE, SECOND, Time, UNKNOWN_TABLE, World};

const HOUR: Time = 60 * MINUTE;

/// As by default, so that all nodes exchange rows in spite of their clocks.
const TOMBSTONES_KEPT: Time = 7 * 24 * HOUR;

pub fn run_and_check(seed: u64) {
    let mut world = World::new(seed, TOMBSTONES_KEPT);
    world.is_busy = false;
    (0..4).for_each(|slot| world.add(slot));
    world.set_back(1, 4 * HOUR);
    (0..4).for_each(|slot| world.start(slot));
    world.run_for(MINUTE);
    let mut change_at = |slot, value: &str, fault: fn(&mut World)| {
        fault(&mut world);
        let change = DurableChange::put(UNKNOWN_TABLE, "u0@im\0row", value.as_bytes().to_vec());
        world.change_rows(slot, vec![change]);
        world.run_for(4 * MINUTE);
        for host in &world.slots {
            let rows = rows_of(&host.disk);
            let stays = rows.values().any(|row| row.value.as_deref() == Some(value.as_bytes()));
            assert!(stays, "the {value} change is lost: {rows:?} (11)");
        }
    };
    change_at(2, "first", |_| ());
    change_at(0, "second", |world| {
        world.split(vec![1, 0, 0, 0], 30 * SECOND);
        world.kill(0);
        world.slots[0].clock_skew = (3 * HOUR).cast_signed();
        world.start(0);
        world.run_for(10 * SECOND);
    });
    change_at(3, "third", |_| ());
}
