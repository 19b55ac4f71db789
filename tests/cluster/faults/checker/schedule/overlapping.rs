//! The schedules of the simulation, whose faults overlap and strike within handovers.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Fault::{self, *};
use super::{Schedule, Start, Step, Target};

const RESTARTS: &[Fault] = &[KillRestart, KillRestart, StopRestart, Drain];
const SILENCES: &[Fault] = &[Freeze, Isolate, Split, PowerLoss];
const OUTAGES: &[Fault] = &[KillAll, PowerLossAll];
const HINDRANCES: &[Fault] = &[
    CutLink,
    LosePackets,
    ResetLinks,
    Starve,
    SlowDisk,
    HangDisk,
    FullDisk,
    FailReads,
    ShiftClock,
];

/// These begin only while the nodes agree, and are over when the next step begins.
const OPERATIONS: &[Fault] = &[
    ReplaceDisks,
    ReplaceNodes,
    DeleteArchiveFile,
    EmptyJournal,
    RemoveAccount,
    Retract,
    Purge,
    OverfillArchive,
    AbortUpload,
];

/// Devices give up a connection after 8 s, and have long gone on elsewhere when their node thaws.
const LONG_FREEZE: Duration = Duration::from_secs(22);

fn pick<T: Copy>(random: &mut StdRng, all: &[T]) -> T {
    *all.choose(random).expect("a choice")
}

/// A time up to `time_max`. Races are short or long, so each of six halvings is as likely.
fn moment(random: &mut StdRng, time_max: Duration) -> Duration {
    let micros = time_max.as_micros() as u64 >> random.random_range(0..6);
    Duration::from_micros(random.random_range(micros / 2..=micros))
}

impl Schedule {
    /// Seeds that differ by a multiple of this have the same schedule, with another timing.
    pub const COUNT: u64 = 1_000_000;

    /// Most schedules draw from few kinds of faults, so that the known failures of one kind do not
    /// hide new ones of another.
    pub fn overlapping(seed: u64) -> Self {
        let seed = seed % Self::COUNT;
        let random = &mut StdRng::seed_from_u64(seed);
        let mut schedule = Self {
            seed,
            nodes: pick(random, &[3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5, 6]),
            delay: Duration::from_millis(pick(random, &[0, 0, 5, 40])),
            do_phones_roam: random.random_ratio(3, 4),
            has_errands: random.random_ratio(1, 4),
            lacks_ids: false,
            steps: Vec::new(),
            database: None,
        };
        let faults = match seed % 10 {
            0..3 => RESTARTS.to_vec(),
            3 => pick(random, &[&[Freeze][..], &[Isolate, PowerLoss]]).to_vec(),
            4 => SILENCES.to_vec(),
            5 => vec![Freeze, Isolate, Isolate, PowerLoss],
            6 => HINDRANCES.to_vec(),
            7 => [OUTAGES, RESTARTS].concat(),
            _ => [RESTARTS, SILENCES, OUTAGES, HINDRANCES].concat(),
        };
        if seed % 10 == 7 {
            let operation = OPERATIONS[(seed / 10) as usize % OPERATIONS.len()];
            schedule.add(operation, true, random);
        }
        let is_calm = matches!(seed % 10, 0 | 5);
        let count = if is_calm { random.random_range(1..=2) } else { pick(random, &[2, 2, 3, 4]) };
        while schedule.steps.len() < count {
            schedule.add(pick(random, &faults), is_calm, random);
        }
        if faults == [Freeze] {
            schedule.steps.truncate(1);
            schedule.steps[0].time = LONG_FREEZE;
            schedule.lacks_ids = random.random();
        }
        for step in &mut schedule.steps {
            match seed % 10 {
                3 => step.target = Target::Previous,
                5 => step.target = Target::WithoutClients,
                _ => {}
            }
        }
        // last, so that the other steps of a seed do not depend on it
        let is_chosen = matches!(seed % 10, 1 | 2 | 8) && schedule.nodes > 4 || seed % 20 == 1;
        if is_chosen && !schedule.is_seamless() && !schedule.do_laptops_sleep() {
            schedule.add(Shrink, true, random);
        }
        if seed % 20 == 14 {
            schedule.add(ReplaceIsolated, true, random);
        }
        if seed % 40 == 6 {
            schedule.add_firewall(random);
        }
        schedule
    }

    /// A node serves behind a firewall that answers with resets, and then loses power.
    fn add_firewall(&mut self, random: &mut StdRng) {
        self.add(RejectLinks, true, random);
        let time = self.steps[self.steps.len() - 1].time;
        self.steps.push(Step {
            fault: PowerLoss,
            start: Start::Overlap,
            pause: time * random.random_range(5..10) / 10,
            target: Target::Previous,
            ..Step::default()
        });
    }

    fn add(&mut self, fault: Fault, is_calm: bool, random: &mut StdRng) {
        let previous = self.faults().last();
        let starts: &[Start] = match previous {
            _ if is_calm => &[Start::Calm],
            None => &[Start::Calm, Start::Resumption],
            Some(KillAll | PowerLossAll) => &[Start::Hurried],
            Some(KillRestart | Freeze | Isolate | Split | PowerLoss) => &[
                Start::Hurried,
                Start::Overlap,
                Start::Overlap,
                Start::Resumption,
                Start::Adoption,
            ],
            Some(_) => &[Start::Hurried, Start::Overlap, Start::Overlap, Start::Resumption],
        };
        let start = pick(random, starts);
        let handover_time = Duration::from_millis(16) + 8 * self.delay;
        let pause = match (start, previous) {
            (Start::Resumption | Start::Adoption, _)
            | (Start::Overlap, Some(StopRestart | Drain)) => moment(random, handover_time),
            (Start::Overlap, _) => {
                self.steps[self.steps.len() - 1].time * random.random_range(1..10) / 10
            }
            _ => Duration::from_millis(random.random_range(200..1_000)),
        };
        let millis = match fault {
            // devices give up a connection after 8 s
            Freeze => pick(random, &[400, 2_000, 2_000, 4_000, 4_000, 20_000]),
            Isolate | Split | HangDisk | ReplaceIsolated => {
                pick(random, &[400, 2_000, 2_000, 4_000, 4_000, 12_000])
            }
            RejectLinks => pick(random, &[400, 2_000, 4_000, 4_000]),
            _ => pick(random, &[100, 1_000, 2_000]),
        };
        self.steps.push(Step {
            fault,
            start,
            pause,
            burst: Some(moment(random, handover_time).min(pause)),
            target: pick(random, &[Target::Any, Target::Previous]),
            time: Duration::from_millis(millis),
            choice: random.random::<u16>().into(),
        });
    }

    /// Whether laptops stay away during the faults. If stops come soon after a kill, their sessions are
    /// adopted and then handed over, with their queues.
    pub fn do_laptops_sleep(&self) -> bool {
        let is_stop =
            |step: &Step| matches!(step.fault, StopRestart | Drain) && step.start != Start::Calm;
        self.steps.len() > 1
            && self.steps[0].fault == KillRestart
            && self.steps[1..].iter().all(is_stop)
    }

    /// Whether users must notice nothing: one node at a time is restarted, or has no clients.
    pub fn is_seamless(&self) -> bool {
        self.steps.iter().all(|step| {
            step.start == Start::Calm
                && (RESTARTS.contains(&step.fault) || step.target == Target::WithoutClients)
        })
    }

    /// The names of its faults, and `Roaming` if phones change their nodes without one.
    pub fn conditions(&self) -> Vec<String> {
        let roams =
            self.do_phones_roam || self.steps.iter().any(|step| step.start == Start::Resumption);
        self.faults()
            .map(|fault| format!("{fault:?}"))
            .chain(roams.then(|| "Roaming".to_owned()))
            .collect()
    }

    /// The names of the parts that can be left out. Those of the steps are their numbers.
    pub fn parts(&self) -> Vec<String> {
        let others = [
            ("errands", self.has_errands),
            ("roaming", self.do_phones_roam),
            ("no-ids", self.lacks_ids),
            ("delay", !self.delay.is_zero()),
            ("nodes", self.nodes > 3),
        ];
        let others =
            others.into_iter().filter(|(_, is_there)| *is_there).map(|(name, _)| name.to_owned());
        (0..self.steps.len()).rev().map(|at| at.to_string()).chain(others).collect()
    }

    /// Leaves out the [parts](Self::parts) in a list with commas.
    pub fn without(mut self, parts: &str) -> Self {
        let stays = |part: &str| !parts.split(',').any(|other| other == part);
        self.has_errands &= stays("errands");
        self.do_phones_roam &= stays("roaming");
        self.lacks_ids &= stays("no-ids");
        if !stays("delay") {
            self.delay = Duration::ZERO;
        }
        if !stays("nodes") {
            self.nodes = 3;
        }
        let steps = self.steps.into_iter().enumerate();
        self.steps = steps.filter(|(at, _)| stays(&at.to_string())).map(|(_, step)| step).collect();
        self
    }
}

#[test]
fn default_schedules_have_every_fault_size_and_handover() {
    let all = Vec::from_iter((0..200).map(Schedule::overlapping));
    for fault in [&Fault::SURVIVED, RESTARTS, SILENCES, OUTAGES, HINDRANCES].concat() {
        assert!(all.iter().any(|one| one.has(fault)), "{fault:?}");
    }
    for nodes in [3, 5, 6] {
        assert!(all.iter().any(|one| one.nodes == nodes && one.has(Shrink)), "{nodes}");
    }
    assert!(all.iter().any(|one| one.has(ReplaceIsolated)));
    assert!(all.iter().any(|one| one.has(RejectLinks)));
    assert!((3..=6).all(|nodes| all.iter().any(|one| one.nodes == nodes)));
    for handover in
        [(Drain, Start::Overlap), (KillRestart, Start::Adoption), (KillRestart, Start::Resumption)]
    {
        let mut pairs = all.iter().flat_map(|one| one.steps.windows(2));
        assert!(pairs.any(|pair| (pair[0].fault, pair[1].start) == handover), "{handover:?}");
    }
}
