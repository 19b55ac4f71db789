//! Simulation runs: which faults happen, and when. They are drawn from the seed, and end before the
//! run does.

use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checks::{self, GOODBYE_DETECTION_MAX, KILL_DETECTION_MAX};
use crate::events::{Event, MILLISECOND, SECOND, Slot, Time};
use crate::world::{LAN_DELAY, World};

/// Time after the last fault until all nodes must agree. A node that could not be reached is
/// connected again within a second, and a silent connection is closed in less.
const SETTLE_TIME: Time = 8 * SECOND;

pub struct Run {
    world: World,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Any,
    FalseAlarms,
    OneKill,
    OneGoodbye,
    SlowPaths,
    FaultsOnSlowPaths,
    LongFreeze,
    LostEnvelopes,
    LostRows,
    Standstill,
    ResetBeforeRest,
    Many,
}

impl Run {
    pub fn of_any_faults(seed: u64) -> Run {
        Run::new(seed, Kind::Any, 2)
    }

    pub fn of_false_alarms(seed: u64) -> Run {
        Run::new(seed, Kind::FalseAlarms, 2)
    }

    pub fn of_one_kill(seed: u64) -> Run {
        Run::new(seed, Kind::OneKill, 2)
    }

    pub fn of_one_goodbye(seed: u64) -> Run {
        Run::new(seed, Kind::OneGoodbye, 2)
    }

    pub fn of_slow_paths(seed: u64) -> Run {
        Run::new(seed, Kind::SlowPaths, 2)
    }

    pub fn of_faults_on_slow_paths(seed: u64) -> Run {
        Run::new(seed, Kind::FaultsOnSlowPaths, 2)
    }

    pub fn of_a_long_freeze(seed: u64) -> Run {
        Run::new(seed, Kind::LongFreeze, 2)
    }

    pub fn of_lost_envelopes(seed: u64) -> Run {
        Run::new(seed, Kind::LostEnvelopes, 2)
    }

    pub fn of_lost_rows(seed: u64) -> Run {
        Run::new(seed, Kind::LostRows, 2)
    }

    pub fn of_a_standstill(seed: u64) -> Run {
        Run::new(seed, Kind::Standstill, 2)
    }

    pub fn of_a_reset_before_a_rest(seed: u64) -> Run {
        Run::new(seed, Kind::ResetBeforeRest, 2)
    }

    /// A cluster of `slots` nodes, at least 5.
    pub fn of_many(seed: u64, slots: usize) -> Run {
        let mut run = Run::new(seed, Kind::Many, 2);
        run.world.incarnations.resize_with(slots, || None);
        run.world.powered_off.resize(slots, false);
        run
    }

    fn new(seed: u64, kind: Kind, slots_min: usize) -> Run {
        let mut world = World::new(seed, 0);
        let slots = world.random.random_range(slots_min..=9);
        world.incarnations.resize_with(slots, || None);
        world.powered_off.resize(slots, false);
        Run { world, kind }
    }

    /// Simulates the run, and checks the invariants.
    pub fn run_and_check(mut self) {
        self.simulate();
        checks::check_final_state(&self.world);
    }

    /// Simulates the run, and returns the log of what happened.
    pub fn trace_of_run(mut self) -> Vec<String> {
        self.world.record.trace.turn_on();
        self.simulate();
        self.world.record.trace.take()
    }

    fn simulate(&mut self) {
        let slots = self.world.incarnations.len();
        for slot in 0..slots {
            let at = self.world.random.random_range(0..300 * MILLISECOND);
            self.world.events.schedule(at, Event::Start(slot));
        }
        self.world.run_until(2 * SECOND);
        match self.kind {
            Kind::Any => self.any_faults(),
            Kind::FalseAlarms => self.false_alarms(),
            Kind::OneKill => self.stop_one_node(World::kill),
            Kind::OneGoodbye => self.stop_one_node(World::leave),
            Kind::SlowPaths => self.slow_paths(),
            Kind::FaultsOnSlowPaths => {
                self.slow_down_links();
                self.any_faults();
                self.world.delay = LAN_DELAY;
            }
            Kind::LongFreeze => {
                let slot = self.random_slot();
                let until = self.world.now + 60 * SECOND;
                self.freeze(slot, until);
                self.world.run_until(until + SECOND);
            }
            Kind::LostEnvelopes => self.lost_envelopes(),
            Kind::LostRows => self.lost_rows(),
            Kind::Standstill => self.standstill(),
            Kind::ResetBeforeRest => self.reset_before_a_rest(),
            Kind::Many => self.large_cluster_faults(),
        }
        self.world.is_busy = false;
        // a large cluster takes long to simulate, and its faults are over
        let settle_time = if self.kind == Kind::Many { 2 * SECOND } else { SETTLE_TIME };
        let end = self.world.now + settle_time;
        self.world.run_until(end);
        match self.kind {
            Kind::Any | Kind::FaultsOnSlowPaths | Kind::LongFreeze => {}
            Kind::SlowPaths | Kind::LostEnvelopes | Kind::LostRows => {
                self.world.record.check_no_false_alarm()
            }
            Kind::Many => {
                self.world.record.check_no_false_alarm();
                self.world.record.check_detected_within(KILL_DETECTION_MAX);
            }
            Kind::FalseAlarms | Kind::Standstill | Kind::ResetBeforeRest => {
                self.world.record.check_no_false_alarm();
                self.world.record.check_outcomes_are_known();
            }
            Kind::OneKill | Kind::OneGoodbye => {
                let goodbye = self.kind == Kind::OneGoodbye;
                let limit = if goodbye { GOODBYE_DETECTION_MAX } else { KILL_DETECTION_MAX };
                self.world.record.check_no_false_alarm();
                self.world.record.check_detected_within(limit);
            }
        }
    }

    /// Slows all connections. Some frames take longer than others.
    fn slow_down_links(&mut self) {
        let delay_min = self.world.random.random_range(20..300) * MILLISECOND;
        let jitter = self.world.random.random_range(1..60) * MILLISECOND;
        self.world.delay = (delay_min, delay_min + jitter);
    }

    /// All links are slow, and there is no other fault.
    fn slow_paths(&mut self) {
        self.slow_down_links();
        // until all nodes have measured how slow the links are
        let measured = self.world.now + 5 * SECOND;
        self.world.run_until(measured);
        let last = measured + 4 * SECOND;
        self.world.run_until(last + 2 * SECOND);
        self.world.record.check_flow(measured, last);
        self.world.delay = LAN_DELAY;
    }

    /// Nodes see each other, but their envelopes do not arrive.
    fn lost_envelopes(&mut self) {
        let begin = self.world.now;
        self.world.loses_envelopes = true;
        self.world.run_until(begin + 8 * SECOND);
        self.world.record.check_blocked(begin, begin + SECOND);
        self.world.loses_envelopes = false;
        // later envelopes show the receivers that some are missing
        self.world.run_until(begin + 14 * SECOND);
    }

    /// Changes of rows and the requests for them are lost while all paths stay, as when a relay has
    /// no link to the receiver for a moment. So no new path repeats a request.
    fn lost_rows(&mut self) {
        self.world.loses_rows = true;
        let end = self.world.now + 2 * SECOND;
        self.world.run_until(end);
        self.world.loses_rows = false;
    }

    /// A node receives nothing for a moment. Then all stand still, as when their host is paused.
    fn standstill(&mut self) {
        let slots = 0..self.world.incarnations.len();
        let stalled = self.world.now + 350 * MILLISECOND;
        for from in slots.clone() {
            self.cut(from, 0, stalled + SECOND, true, true);
        }
        self.world.run_until(stalled);
        for slot in slots {
            self.freeze(slot, stalled + 3 * SECOND);
        }
        self.world.run_until(stalled + 4 * SECOND);
    }

    /// The links of a node lose its last envelopes, and no later one shows the gap.
    fn reset_before_a_rest(&mut self) {
        let slots = 0..self.world.incarnations.len();
        let end = self.world.now + 90 * MILLISECOND;
        for to in slots.clone() {
            self.cut(0, to, end + 1, false, true);
        }
        self.world.run_until(end);
        for other in slots {
            self.reset(0, other);
        }
    }

    /// In a large cluster one node dies, two others cannot reach each other for a while, and the
    /// connection between two more is interrupted several times.
    fn large_cluster_faults(&mut self) {
        self.world.kill(0);
        let begin = self.world.now;
        for (one, other) in [(1, 2), (2, 1)] {
            self.cut(one, other, begin + 2 * SECOND, true, true);
        }
        for time in 0..3 {
            for (one, other) in [(3, 4), (4, 3)] {
                self.cut(one, other, begin + (2 * time + 1) * 400 * MILLISECOND, true, true);
            }
            self.world.run_until(begin + (2 * time + 2) * 400 * MILLISECOND);
        }
        self.world.run_until(begin + 3 * SECOND);
    }

    fn any_faults(&mut self) {
        let count = self.world.random.random_range(1..12);
        // sometimes a node is idle after the fault: then no later frame shows that one was lost
        let idle_from = self.world.random.random_range(0..count * 2);
        for at in 0..count {
            self.world.is_busy &= at != idle_from;
            self.inject_fault();
            let pause = match self.world.random.random_range(0..3) {
                0 => self.world.random.random_range(0..20 * MILLISECOND),
                1 => self.world.random.random_range(0..SECOND),
                _ => self.world.random.random_range(0..5 * SECOND),
            };
            let end = self.world.now + pause;
            self.world.run_until(end);
        }
        self.end_all_faults();
    }

    fn random_slot(&mut self) -> Slot {
        let slots = self.world.incarnations.len();
        self.world.random.random_range(0..slots)
    }

    fn inject_fault(&mut self) {
        let (one, other) = (self.random_slot(), self.random_slot());
        let span =
            *[20, 100, 250, 500, 800, 1_500, 4_000].choose(&mut self.world.random).unwrap_or(&100);
        let span = self.world.random.random_range(1..=span) * MILLISECOND;
        let until = self.world.now + span;
        match self.world.random.random_range(0..10) {
            0 | 1 => {
                self.world.kill(one);
                self.world.events.schedule(until, Event::Start(one));
            }
            2 => self.power_off(one, until),
            3 => self.freeze(one, until),
            4 => {
                let both = self.world.random.random_bool(0.5);
                self.cut(one, other, until, true, true);
                if both {
                    self.cut(other, one, until, true, true);
                }
            }
            5 => self.split(until),
            6 => {
                // the node cannot receive or cannot send: either links or gossip are cut
                let links = self.world.random.random_bool(0.5);
                for slot in 0..self.world.incarnations.len() {
                    self.cut(one, slot, until, !links, links);
                }
            }
            7 => self.reset(one, other),
            8 => self.without_gossip(one, until),
            _ => {
                self.world.leave(one);
                self.world.events.schedule(until, Event::Start(one));
            }
        }
        if self.world.random.random_bool(0.2) {
            self.world.loss_percent = self.world.random.random_range(0..40);
        }
    }

    fn cut(&mut self, from: Slot, to: Slot, until: Time, gossip: bool, links: bool) {
        if from == to {
            return;
        }
        if gossip {
            self.world.network.cut_gossip.insert((from, to));
        }
        if links {
            self.world.network.cut_links.insert((from, to));
        }
        self.world.events.schedule(until, Event::Heal { from, to, gossip, links });
    }

    fn split(&mut self, until: Time) {
        let sides: Vec<bool> = (0..self.world.incarnations.len())
            .map(|_| self.world.random.random_bool(0.5))
            .collect();
        for (from, side) in sides.iter().enumerate() {
            for to in (0..sides.len()).filter(|to| sides[*to] != *side) {
                self.cut(from, to, until, true, true);
            }
        }
    }

    /// Freezes the process. Its kernel still accepts data.
    fn freeze(&mut self, slot: Slot, until: Time) {
        if let Some(incarnation) = &mut self.world.incarnations[slot] {
            incarnation.frozen_until = incarnation.frozen_until.max(until);
        }
    }

    fn is_frozen(&self, slot: Slot) -> bool {
        let incarnation = self.world.incarnations[slot].as_ref();
        incarnation.is_some_and(|incarnation| incarnation.frozen_until > self.world.now)
    }

    /// Turns off the host, with all that runs there.
    fn power_off(&mut self, slot: Slot, until: Time) {
        self.world.powered_off[slot] = true;
        self.world.kill(slot);
        let end = until.max(self.world.now + 10 * MILLISECOND);
        self.world.run_until(end);
        self.world.powered_off[slot] = false;
        self.world.wake_connections();
        self.world.start(slot);
    }

    /// Gossip fails everywhere, so only links show that a node is alive. Then the links of one node
    /// are reset, or carry nothing.
    fn without_gossip(&mut self, slot: Slot, until: Time) {
        let gossip_expired = self.world.now + 900 * MILLISECOND;
        let slots = self.world.incarnations.len();
        for from in 0..slots {
            for to in 0..slots {
                self.cut(from, to, gossip_expired + SECOND, true, false);
            }
        }
        self.world.run_until(gossip_expired);
        let is_reset = self.world.random.random_bool(0.5);
        for other in 0..slots {
            if is_reset {
                self.reset(slot, other);
            } else {
                self.cut(slot, other, until.max(gossip_expired), false, true);
                self.cut(other, slot, until.max(gossip_expired), false, true);
            }
        }
    }

    /// Resets the link between two healthy nodes.
    fn reset(&mut self, one: Slot, other: Slot) {
        let connections = &self.world.network.connections;
        let between = |ends: [Slot; 2]| ends == [one, other] || ends == [other, one];
        let ids: Vec<u64> = connections
            .iter()
            .filter(|(_, connection)| between(connection.ends.map(|(_, slot)| slot)))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.world.reset(id);
        }
    }

    fn end_all_faults(&mut self) {
        self.world.loss_percent = 0;
        self.world.network.cut_gossip.clear();
        self.world.network.cut_links.clear();
        self.world.wake_connections();
        for slot in 0..self.world.incarnations.len() {
            if self.world.random.random_bool(0.8) {
                self.world.start(slot);
            }
        }
        // nodes that are to start later start before the final check
        let end = self.world.now + 4 * SECOND;
        self.world.run_until(end);
    }

    fn false_alarms(&mut self) {
        let slots = self.world.incarnations.len();
        for _ in 0..self.world.random.random_range(1..15) {
            let (one, other) = (self.random_slot(), self.random_slot());
            match self.world.random.random_range(0..6) {
                0 | 1 => self.reset(one, other),
                2 => {
                    // as on a busy machine, or while its host is paused
                    let until =
                        self.world.now + self.world.random.random_range(1..400) * MILLISECOND;
                    // two stalls that overlap are one long freeze, which does lose the node
                    if !self.is_frozen(one) {
                        self.freeze(one, until);
                    }
                }
                3 => self.cut_inbound_then_freeze(one),
                4 if slots > 2 => self.reject_connections(one, other),
                _ if slots > 2 => {
                    // two nodes cannot reach each other, but the others reach both
                    let until =
                        self.world.now + self.world.random.random_range(1..3_000) * MILLISECOND;
                    self.cut(one, other, until, true, true);
                    self.cut(other, one, until, true, true);
                    let end = until + SECOND;
                    self.world.run_until(end);
                }
                _ => self.world.loss_percent = 30,
            }
            let end = self.world.now + self.world.random.random_range(0..SECOND);
            self.world.run_until(end);
        }
        self.world.loss_percent = 0;
    }

    /// A node receives nothing for a moment, and is frozen before that ends. It must not conclude
    /// that all other nodes were silent all the time.
    fn cut_inbound_then_freeze(&mut self, slot: Slot) {
        let begin = self.world.now + SECOND;
        self.world.run_until(begin);
        let stalled = begin + 350 * MILLISECOND;
        for from in 0..self.world.incarnations.len() {
            self.cut(from, slot, stalled + 200 * MILLISECOND, true, true);
        }
        self.world.run_until(stalled);
        self.freeze(slot, stalled + 390 * MILLISECOND);
        self.world.run_until(stalled + SECOND);
    }

    /// A firewall closes the connection between two nodes, and refuses new ones as if the hosts
    /// did. The other nodes reach both.
    fn reject_connections(&mut self, one: Slot, other: Slot) {
        let begin = self.world.now + SECOND;
        self.world.run_until(begin);
        let both = [(one, other), (other, one)];
        self.world.network.rejects.extend(both);
        self.reset(one, other);
        let until = begin + self.world.random.random_range(1..3_000) * MILLISECOND;
        self.world.run_until(until);
        self.world.network.rejects.clear();
        self.world.run_until(until + 2 * SECOND);
    }

    fn stop_one_node(&mut self, stop: fn(&mut World, Slot)) {
        let slot = self.random_slot();
        stop(&mut self.world, slot);
        let until = self.world.now + 3 * SECOND;
        self.world.run_until(until);
    }
}
