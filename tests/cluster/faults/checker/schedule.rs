//! Which faults happen in a run.

mod overlapping;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Deserializer};

/// How long a fault lasts, unless its schedule says otherwise.
pub const FAULT_TIME: Duration = Duration::from_secs(4);

/// How long devices work between two faults.
pub const CALM_TIME: Duration = Duration::from_millis(1_500);

/// A kind of fault. Those from `PowerLoss` on exist only in the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Fault {
    /// A node stands still.
    Freeze,
    /// A node reaches its clients, but no other node.
    Isolate,
    /// Half of the nodes reach only each other.
    Split,
    KillRestart,
    StopRestart,
    /// A node sends its clients away, and is then restarted.
    Drain,
    /// The packets from one node to one other are dropped.
    CutLink,
    /// A fifth of the packets between a node and the others is lost.
    LosePackets,
    /// All nodes are killed at once, and started again.
    KillAll,
    /// One node after the other gets an empty disk, as soon as all agree.
    ReplaceDisks,
    /// For each node in turn, a new one is added and the old one leaves.
    ReplaceNodes,
    /// Several nodes are stopped, drained or removed at once, and come back with empty disks.
    Shrink,
    /// A node is cut off and serves on. A new one with an empty disk takes its name, and then the cut ends.
    ReplaceIsolated,
    /// The nodes begin with the older build, and one after the other gets this one.
    Upgrade,
    /// One node after the other loses the largest file of its archives.
    DeleteArchiveFile,
    /// One node after the other has an empty journal.
    EmptyJournal,
    /// A node cannot read the files of its archives.
    FailReads,
    RemoveAccount,
    /// The author retracts a message that waits for its recipient.
    Retract,
    /// An operator purges the archives of a domain.
    Purge,
    /// An archive grows far beyond its limit.
    OverfillArchive,
    /// A client disconnects as soon as it has sent a file.
    AbortUpload,
    /// The archives of all nodes are deleted. It shows that the checker can fail.
    LoseArchives,
    Database(DatabaseFault),
    /// A host falls silent, and starts again without what its disk had not synced.
    PowerLoss,
    PowerLossAll,
    /// The connections between a node and the others are reset.
    ResetLinks,
    /// A firewall between a node and the others answers with resets, so each side takes the other for killed.
    RejectLinks,
    /// The threads of a node get their CPU late.
    Starve,
    SlowDisk,
    HangDisk,
    FullDisk,
    /// The time of day of a node is up to ten minutes off.
    ShiftClock,
}

/// What a step waits for. Only with the first two have the earlier faults ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Start {
    /// The nodes agree. If a fault has struck before the recovery from another, all devices are back too.
    Calm,
    /// The nodes run, and may not agree yet.
    Hurried,
    /// The previous fault has begun. If that is a stop or a drain, sessions are being handed over.
    Overlap,
    /// A device has asked to resume its stream. The fault strikes its former node or its new one.
    Resumption,
    /// A node has given up another one, and adopts its sessions.
    Adoption,
}

/// The node that a fault strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Target {
    Any,
    /// That of the previous step, if it runs.
    Previous,
    /// The first node, to which no device of such a schedule connects.
    WithoutClients,
}

/// One fault of a schedule.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Step {
    pub fault: Fault,
    pub start: Start,
    /// The time from `start` to the fault.
    #[serde(deserialize_with = "millis")]
    pub pause: Duration,
    /// How long before the fault all devices write at once, within `pause`.
    #[serde(deserialize_with = "millis")]
    pub burst: Option<Duration>,
    pub target: Target,
    /// How long the fault lasts, if it is of a kind that does.
    #[serde(deserialize_with = "millis")]
    pub time: Duration,
    /// Decides on the rest, so that the step stays the same if others are left out.
    pub choice: usize,
}

/// A fault of a cluster on PostgreSQL. Afterwards there is a primary with a synchronous standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum DatabaseFault {
    /// The primary crashes, and starts later.
    Stop,
    Freeze,
    /// The primary shuts down in order, and starts at once.
    Restart,
    StandbyDown,
    /// The standby replaces a frozen primary.
    Failover,
    /// Commits wait for a standby that is down, and become visible by a crash of the primary. Then
    /// the standby replaces it, without them.
    FailoverWithWaitingCommits,
    /// After a failover the old primary accepts writes again, and the new one freezes.
    OldPrimaryReturns,
    LockTable,
    /// `pg_restore` of a current dump, beside the running nodes.
    Restore,
    /// All nodes are killed at once, and get empty disks.
    EmptyNodes,
    /// While the primary is down, each node is drained and gets an empty disk.
    EmptyNodesInOutage,
    /// It shows that the checker can fail.
    RestoreOldDump,
}

/// How long the database is away, compared with `wait_time_max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outages {
    /// A few seconds.
    Brief,
    /// As long, but the nodes wait only for 2 s.
    BeyondShortWait,
    /// Longer than the default.
    BeyondWait,
}

/// The cluster and the faults of one run.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Schedule {
    /// Decides on what the devices do.
    pub seed: u64,
    pub nodes: usize,
    /// The delay of each packet between nodes.
    #[serde(deserialize_with = "millis")]
    pub delay: Duration,
    /// Whether phones lose their connections without a fault.
    pub do_phones_roam: bool,
    /// Whether short sessions write to absent accounts, and change accounts and rooms.
    pub has_errands: bool,
    /// Whether the messages of laptops have no `id`.
    pub lacks_ids: bool,
    pub steps: Vec<Step>,
    /// `None`: the data is in the embedded store.
    #[serde(skip)]
    pub database: Option<Outages>,
}

fn millis<'de, D: Deserializer<'de>, T: From<Duration>>(input: D) -> Result<T, D::Error> {
    Ok(Duration::from_millis(u64::deserialize(input)?).into())
}

/// What a written step leaves out.
impl Default for Step {
    fn default() -> Self {
        Self {
            fault: Fault::KillRestart,
            start: Start::Calm,
            pause: Duration::from_millis(300),
            burst: None,
            target: Target::Any,
            time: FAULT_TIME / 2,
            choice: 0,
        }
    }
}

/// What a written schedule leaves out.
impl Default for Schedule {
    fn default() -> Self {
        Self { do_phones_roam: false, ..Self::of(3, &[]) }
    }
}

impl Fault {
    /// The faults that real processes are put through.
    pub const SURVIVED: [Self; 16] = [
        Self::Freeze,
        Self::Isolate,
        Self::Split,
        Self::KillRestart,
        Self::StopRestart,
        Self::KillAll,
        Self::ReplaceDisks,
        Self::ReplaceNodes,
        Self::DeleteArchiveFile,
        Self::EmptyJournal,
        Self::FailReads,
        Self::RemoveAccount,
        Self::Retract,
        Self::Purge,
        Self::OverfillArchive,
        Self::AbortUpload,
    ];

    /// Whether a text must leave the disks.
    pub fn is_deletion(self) -> bool {
        matches!(self, Self::RemoveAccount | Self::Retract | Self::Purge | Self::OverfillArchive)
    }

    /// Whether all disks keep their data.
    pub fn is_transient(self) -> bool {
        if let Self::Database(fault) = self {
            return !matches!(fault, DatabaseFault::EmptyNodes | DatabaseFault::EmptyNodesInOutage);
        }
        matches!(
            self,
            Self::Freeze | Self::Isolate | Self::Split | Self::KillRestart | Self::KillAll
        )
    }
}

impl DatabaseFault {
    pub const SURVIVED: [Self; 11] = [
        Self::Stop,
        Self::Freeze,
        Self::Restart,
        Self::StandbyDown,
        Self::Failover,
        Self::FailoverWithWaitingCommits,
        Self::OldPrimaryReturns,
        Self::LockTable,
        Self::Restore,
        Self::EmptyNodes,
        Self::EmptyNodesInOutage,
    ];
}

impl Schedule {
    /// These faults, one after the other, without delays.
    pub fn of(nodes: usize, faults: &[Fault]) -> Self {
        Self::sequence(0, nodes, faults, false)
    }

    /// If `is_hurried`, a fault that loses no data may begin before the nodes agree again.
    fn sequence(seed: u64, nodes: usize, faults: &[Fault], is_hurried: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let step = |&fault: &Fault| Step {
            fault,
            start: if is_hurried && fault.is_transient() { Start::Hurried } else { Start::Calm },
            pause: CALM_TIME,
            burst: None,
            target: Target::Any,
            time: match fault {
                Fault::KillAll => Duration::ZERO,
                Fault::KillRestart | Fault::StopRestart => FAULT_TIME / 2,
                _ => FAULT_TIME,
            },
            choice: random.random::<u16>().into(),
        };
        Self {
            seed,
            nodes,
            delay: Duration::ZERO,
            do_phones_roam: true,
            has_errands: false,
            lacks_ids: false,
            steps: faults.iter().map(step).collect(),
            database: None,
        }
    }

    pub fn faults(&self) -> impl Iterator<Item = Fault> {
        self.steps.iter().map(|step| step.fault)
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults().any(|other| other == fault)
    }

    pub fn has_node_without_clients(&self) -> bool {
        self.steps.iter().any(|step| step.target == Target::WithoutClients)
    }

    /// Faults for real processes, one after the other.
    pub fn from_seed(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = [3, 5][random.random_range(0..2)];
        let delay = Duration::from_millis([0, 0, 5, 40][random.random_range(0..4)]);
        let (is_hurried, count) = (random.random(), random.random_range(2..=4));
        let faults =
            (0..count).map(|_| Fault::SURVIVED[random.random_range(0..Fault::SURVIVED.len())]);
        Self { delay, ..Self::sequence(seed, nodes, &Vec::from_iter(faults), is_hurried) }
    }

    /// These faults, for three nodes on PostgreSQL.
    pub fn on_database(outages: Outages, faults: &[DatabaseFault]) -> Self {
        let faults = Vec::from_iter(faults.iter().copied().map(Fault::Database));
        Self { database: Some(outages), has_errands: true, ..Self::of(3, &faults) }
    }

    /// Faults of the database, and some of the nodes among them.
    pub fn on_database_from_seed(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let outages = match random.random_range(0..7) {
            0 => Outages::BeyondWait,
            1..4 => Outages::BeyondShortWait,
            _ => Outages::Brief,
        };
        let of_nodes = [Fault::KillRestart, Fault::KillAll, Fault::Isolate];
        let all = [&DatabaseFault::SURVIVED.map(Fault::Database)[..], &of_nodes].concat();
        let count = random.random_range(2..=4);
        let faults = Vec::from_iter((0..count).map(|_| all[random.random_range(0..all.len())]));
        let sequence = Self::sequence(seed, 3, &faults, random.random());
        Self { database: Some(outages), has_errands: true, ..sequence }
    }
}

#[test]
fn first_forty_schedules_on_a_database_have_each_of_its_faults() {
    let all = Vec::from_iter((0..40).map(Schedule::on_database_from_seed));
    assert!(
        DatabaseFault::SURVIVED
            .iter()
            .all(|fault| all.iter().any(|one| one.has(Fault::Database(*fault))))
    );
}

#[test]
fn first_hundred_schedules_have_every_fault_on_three_and_five_nodes() {
    let schedules: Vec<Schedule> = (0..100).map(Schedule::from_seed).collect();
    for (fault, nodes) in Fault::SURVIVED.into_iter().flat_map(|fault| [(fault, 3), (fault, 5)]) {
        assert!(schedules.iter().any(|one| one.nodes == nodes && one.has(fault)));
    }
}
