//! Simulates durable tables in one thread, with all random choices from one seed. Disks lose what
//! was not synced, fail, or are replaced by old backups. Clocks are wrong. Nodes are killed,
//! frozen, split or away for long, while all of them change rows. The connections between nodes are
//! not simulated here: in `world`, two nodes see each other or not.

pub mod absence;
mod checks;
mod disk;
mod edits;
pub mod future;
pub mod steady_writes;
pub mod superseded;
mod world;

use rand::RngExt;
use rand::seq::IndexedRandom;

use world::{MINUTE, SECOND, World};

/// How long tombstones are kept.
const TOMBSTONES_KEPT: u64 = 120 * MINUTE;

/// Maximum error of a clock, in milliseconds.
const SKEW_MAX: i64 = 10 * 60_000;

pub struct Run {
    world: World,
    is_skewed: bool,
}

impl Run {
    pub fn new(seed: u64) -> Self {
        Self::of(World::new(seed, TOMBSTONES_KEPT))
    }

    /// A run that changes rows with fields. In some runs, the first nodes are of a version that
    /// does not know fields.
    pub fn with_fields(seed: u64) -> Self {
        let mut world = World::new(seed, TOMBSTONES_KEPT);
        world.old_nodes = Some(if seed.is_multiple_of(4) { 1 + seed as usize / 4 % 2 } else { 0 });
        Self::of(world)
    }

    fn of(mut world: World) -> Self {
        let slots = world.random.random_range(1..=5);
        for slot in 0..slots {
            world.add(slot);
        }
        let is_skewed = world.random.random_bool(0.4);
        world.record.clocks_are_right = !is_skewed;
        if is_skewed {
            for slot in 0..slots {
                world.set_clock(slot, SKEW_MAX);
            }
        }
        Self { world, is_skewed }
    }

    /// Simulates the run, and checks the invariants.
    pub fn run_and_check(mut self) {
        self.simulate();
        checks::check_final_state(&mut self.world);
    }

    /// Simulates the run, and returns the log of what happened.
    pub fn trace_of_run(mut self) -> Vec<String> {
        self.world.record.trace.turn_on();
        self.simulate();
        self.world.record.trace.take()
    }

    fn simulate(&mut self) {
        let slots = self.world.slots.len();
        for slot in 0..slots {
            self.world.start(slot);
        }
        self.world.run_for(2 * SECOND);
        let faults = self.world.random.random_range(1..9);
        let mut is_long = self.world.random.random_bool(0.3);
        for _ in 0..faults {
            self.inject_fault();
            let pause = match self.world.random.random_range(0..4) {
                0 => self.world.random.random_range(0..300),
                1 => self.world.random.random_range(0..5 * SECOND),
                _ => self.world.random.random_range(0..30 * SECOND),
            };
            self.world.run_for(pause);
            if is_long && self.world.random.random_bool(0.3) {
                is_long = false;
                self.long_absence();
            }
        }
        self.world.end_all_faults();
        self.world.run_for(20 * SECOND);
        self.world.is_busy = false;
        // until the timestamps in the future have passed
        let settle_time = if self.is_skewed { 26 * MINUTE } else { 4 * MINUTE };
        self.world.run_for(settle_time);
    }

    fn inject_fault(&mut self) {
        let slots = self.world.slots.len();
        let slot = self.world.random.random_range(0..slots);
        let span = *[200, 800, 3 * SECOND, 20 * SECOND, 3 * MINUTE]
            .choose(&mut self.world.random)
            .expect("not empty");
        let span = self.world.random.random_range(1..=span);
        match self.world.random.random_range(0..9) {
            0 | 1 => {
                self.world.kill(slot);
                self.world.start_later(slot, span);
            }
            2 => {
                // all nodes lose power
                for slot in 0..slots {
                    self.world.kill(slot);
                    let later = self.world.random.random_range(1..=span);
                    self.world.start_later(slot, later);
                }
            }
            3 | 4 => self.world.freeze(slot, span),
            5 => {
                let sides = (0..slots).map(|_| self.world.random.random_range(0..2)).collect();
                self.world.split(sides, span);
            }
            6 => self.world.fail_disk(slot, span),
            7 => match self.world.slots[slot].backup.is_some() {
                true => {
                    self.world.kill(slot);
                    self.world.restore(slot);
                    self.world.start_later(slot, span);
                }
                false => self.world.back_up(slot),
            },
            _ if self.is_skewed => self.world.set_clock(slot, SKEW_MAX),
            _ => self.world.kill_in_commit(slot, span),
        }
    }

    /// A node is away for about as long as tombstones are kept, or longer.
    fn long_absence(&mut self) {
        let slots = self.world.slots.len();
        let slot = self.world.random.random_range(0..slots);
        let span = match self.world.random.random_bool(0.7) {
            true => self.world.random.random_range(160 * MINUTE..200 * MINUTE),
            false => self.world.random.random_range(20 * MINUTE..90 * MINUTE),
        };
        match self.world.random.random_range(0..3) {
            0 => {
                self.world.kill(slot);
                if self.world.random.random_bool(0.4) {
                    // its clock has stood still meanwhile, or was set back
                    let more = self.world.random.random_range(0..=TOMBSTONES_KEPT);
                    self.world.set_back(slot, span + more);
                }
                self.world.start_later(slot, span);
            }
            1 => {
                let sides = (0..slots).map(|other| u8::from(other == slot)).collect();
                self.world.split(sides, span);
            }
            _ => {
                // all nodes are down, and come back in any order
                for slot in 0..slots {
                    self.world.kill(slot);
                    let later = self.world.random.random_range(0..10 * SECOND);
                    self.world.start_later(slot, span + later);
                }
            }
        }
        self.world.run_for(20 * SECOND);
        self.world.is_busy = false;
        self.world.run_for(span.saturating_sub(55 * SECOND));
        // these changes are recent when the absent nodes come back
        self.world.is_busy = true;
        self.world.run_for(35 * SECOND);
    }
}
