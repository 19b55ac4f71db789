//! Simulates the replication of archives in one thread, from one seed. Records are added and
//! removed. Meanwhile, nodes are killed, split off or replaced; disks fail, are emptied or lose a
//! part of their files; and messages between nodes are lost. The logs are in memory; a killed node
//! loses what its disk had not synced.
//!
//! It checks that:
//! - a record is confirmed only when as many disks have it as the confirmation says;
//! - a node that has fetched what it lacked of an archive has all confirmed records that the others
//!   had;
//! - in the end, all nodes that keep an archive have the same records, with all confirmed ones and
//!   without removed ones.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{ClusterNode, NodeId, NodeName, NodeState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use jabiru_store::engine::StoreError;
use jabiru_store::log::events::{ReadAction, ReplicationAction, ReplicationEvent};
use jabiru_store::log::keepers::KeeperNodes;
use jabiru_store::log::record::{LogRecord, OwnedRecord, RecordId};
use jabiru_store::log::record_store::{OwnerPage, RangeDigest, RecordStore, StorePosition};
use jabiru_store::log::replication::ReplicationCore;
use jabiru_store::log::requests::{self, LogRequest};

use crate::events::Events;

/// A time since the start of the simulation, or a span of time, in milliseconds.
type Time = u64;

const SECOND: Time = 1_000;
const MINUTE: Time = 60 * SECOND;

/// How long an unreachable node stays a member.
const PATIENCE: Time = 600;

const OWNERS: u64 = 12;

type Archives = BTreeMap<Arc<str>, BTreeMap<RecordId, (Option<Bytes>, u64)>>;

/// An in-memory log. Changes are numbered, and each record is stored with the number of the
/// change that wrote it.
#[derive(Debug, Default)]
struct MemoryLog(RefCell<MemoryLogState>);

#[derive(Debug, Default)]
struct MemoryLogState {
    archives: Archives,
    changes: u64,
    /// The epochs of this log, oldest first. A new epoch begins each time that the node starts.
    /// Each pair is the epoch's id, and the value of `changes` when the epoch began.
    epochs: Vec<(u64, u64)>,
}

fn in_range(archives: &Archives, owner: &str, range: RangeInclusive<RecordId>) -> Vec<LogRecord> {
    let records = archives.get(owner).into_iter().filter(|_| !range.is_empty());
    let records = records.flat_map(|records| records.range(range.clone()));
    records.map(|(id, (value, _))| LogRecord { id: *id, value: value.clone() }).collect()
}

impl RecordStore for MemoryLog {
    fn append(&self, records: &[OwnedRecord]) -> Result<(), StoreError> {
        let state = &mut *self.0.borrow_mut();
        for OwnedRecord { owner, record } in records {
            let archive = state.archives.entry(owner.clone()).or_default();
            let known = archive.get(&record.id);
            if known.is_none_or(|(value, _)| value.is_some() && record.value.is_none()) {
                state.changes += 1;
                archive.insert(record.id, (record.value.clone(), state.changes));
            }
        }
        Ok(())
    }

    fn position(&self) -> StorePosition {
        let state = self.0.borrow();
        let epoch = state.epochs.last().expect("it was started").0;
        StorePosition { epoch, journal: state.changes, bytes: 0 }
    }

    fn changed_owners(
        &self,
        since: Option<StorePosition>,
        after: &str,
        limit: usize,
    ) -> Result<OwnerPage, StoreError> {
        let state = self.0.borrow();
        let known = since.filter(|since| {
            let at = state.epochs.iter().position(|(epoch, _)| *epoch == since.epoch);
            let next = at.map(|at| state.epochs.get(at + 1).map_or(u64::MAX, |next| next.1));
            next.is_some_and(|next| since.journal <= next)
        });
        let since = known.map_or(0, |since| since.journal);
        let mut owners = Vec::new();
        for (owner, records) in state.archives.iter().filter(|(owner, _)| &***owner > after) {
            let changed = records.iter().find(|(_, (_, change))| *change > since);
            owners.extend(changed.map(|(id, _)| (Box::from(&**owner), *id)));
        }
        let is_last = owners.len() <= limit;
        owners.truncate(limit);
        Ok(OwnerPage { owners, is_last })
    }

    fn digests(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
    ) -> Result<Vec<RangeDigest>, StoreError> {
        let records = in_range(&self.0.borrow().archives, owner, range);
        let digest = |record: &LogRecord| RangeDigest { last: record.id, digest: record.digest() };
        Ok(records.iter().map(digest).collect())
    }

    fn records_with_removals(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let mut records = in_range(&self.0.borrow().archives, owner, range);
        records.truncate(limit);
        Ok(records)
    }
}

#[derive(Debug, Clone)]
enum Event {
    Start(usize),
    Heal,
    Work,
    Mend(usize),
    OfRun(NodeId, RunEvent),
}

/// An event that is addressed to one run of a node. A run lasts from the node's start until it is
/// killed. If the run has ended, the event is dropped.
#[derive(Debug, Clone)]
enum RunEvent {
    Tick,
    Look,
    Request {
        from: NodeId,
        request: u64,
        body: LogRequest,
    },
    Answer {
        request: u64,
        answer: Option<Bytes>,
    },
    Synced,
    Read {
        read: u64,
        what: ReadAction,
    },
    Append(Vec<OwnedRecord>),
    /// Tells the node to fetch the records that it lacks in the archive of `owner`.
    ///
    /// The node's pending disk writes must finish first. So the event is delayed until the node's
    /// total of finished writes has reached `writes`.
    Complete {
        number: u64,
        owner: Arc<str>,
        writes: u64,
    },
}

struct Run {
    id: NodeId,
    started: Time,
    core: ReplicationCore,
    members: Arc<ClusterMembers>,
    /// The time at which each other node was last reachable.
    seen: BTreeMap<NodeId, Time>,
    unsynced: Vec<(u64, Vec<OwnedRecord>)>,
    /// The writes that the disk is working on: the id of each write, and its records.
    syncing: Vec<(u64, Vec<OwnedRecord>)>,
    /// The number of writes started, and the number of writes finished.
    writes: (u64, u64),
    store_requests: BTreeMap<u64, (NodeId, u64)>,
    appends: BTreeMap<u64, Vec<OwnedRecord>>,
    /// The expected result of each fetch in progress, by the number of the
    /// [`ReplicationEvent::Complete`] that started it.
    ///
    /// An entry holds the archive's owner, and the ids of the records that the fetching node must
    /// have afterwards. These are the confirmed records that any member had when the fetch began.
    completions: BTreeMap<u64, (Arc<str>, BTreeSet<RecordId>)>,
    next_number: u64,
}

#[derive(Default)]
struct Machine {
    log: MemoryLog,
    marks: Option<Bytes>,
    run: Option<Run>,
    is_disk_failing: bool,
    /// Until this time the process is stalled.
    frozen_until: Time,
    is_gone: bool,
}

pub struct ArchiveRun {
    now: Time,
    random: StdRng,
    machines: Vec<Machine>,
    events: Events<Event>,
    /// The side of each machine during a network split; `None`: there is no split.
    sides: Option<Vec<bool>>,
    loss: f64,
    is_busy: bool,
    /// The longest pause between new records.
    pause_max: Time,
    runs: u64,
    last_id: u64,
    confirmed: BTreeMap<(Arc<str>, RecordId), Option<Bytes>>,
    /// Records that were confirmed with only one disk, and may be lost with it.
    weakly_confirmed: BTreeSet<(Arc<str>, RecordId)>,
    /// Records that a node was told to remove, whether the removal was confirmed or not.
    removed: BTreeSet<(Arc<str>, RecordId)>,
    /// Whether messages between nodes may have been lost. If so, a node may lack records until the
    /// nodes next compare their archives.
    has_loss: bool,
}

fn name_of(machine: usize) -> NodeName {
    format!("n{machine}").parse().expect("a name")
}

impl ArchiveRun {
    pub fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let machines = random.random_range(1..=6);
        let loss = if random.random_bool(0.3) { 0.05 } else { 0.0 };
        let mut simulation = Self {
            now: 0,
            random,
            machines: Vec::new(),
            events: Events::default(),
            sides: None,
            loss,
            is_busy: true,
            pause_max: 400,
            runs: 0,
            last_id: 0,
            confirmed: BTreeMap::new(),
            weakly_confirmed: BTreeSet::new(),
            removed: BTreeSet::new(),
            has_loss: loss > 0.0,
        };
        simulation.machines.resize_with(machines, Machine::default);
        (0..machines).for_each(|machine| simulation.start(machine));
        simulation.put(1, Event::Work);
        simulation
    }

    /// Runs the whole simulation, and checks the result.
    pub fn play(mut self) {
        self.run_for(3 * SECOND);
        for _ in 0..self.random.random_range(1..8) {
            self.fault();
            let pause = self.random.random_range(0..20 * SECOND);
            self.run_for(pause);
        }
        self.end_faults();
        for _ in 0..self.random.random_range(0..3) {
            // every record has reached all nodes that keep it
            self.is_busy = false;
            self.run_for(3 * MINUTE);
            self.replace_or_damage();
            (self.is_busy, self.pause_max) = (true, 20 * SECOND);
            // the others have taken over the archives of a machine that does not come back
            self.run_for(18 * MINUTE);
        }
        self.is_busy = false;
        self.run_for(3 * MINUTE);
        self.check_end();
    }

    fn fault(&mut self) {
        let machine = self.random.random_range(0..self.machines.len());
        let span_max = [500, 5 * SECOND, 3 * MINUTE][self.random.random_range(0..3)];
        let span = self.random.random_range(1..=span_max);
        match self.random.random_range(0..6) {
            5 => {
                self.machines[machine].frozen_until = self.now + span;
                // requests to it are lost
                self.has_loss = true;
            }
            0 | 1 => {
                self.kill(machine);
                self.put(span, Event::Start(machine));
            }
            2 => {
                // a power failure
                for machine in 0..self.machines.len() {
                    self.kill(machine);
                    let pause = self.random.random_range(1..=span);
                    self.put(pause, Event::Start(machine));
                }
            }
            3 => {
                let side = |_| self.random.random();
                self.sides = Some((0..self.machines.len()).map(side).collect());
                self.has_loss = true;
                self.put(span, Event::Heal);
            }
            _ => {
                self.machines[machine].is_disk_failing = true;
                self.put(span, Event::Mend(machine));
            }
        }
    }

    fn end_faults(&mut self) {
        (self.sides, self.loss) = (None, 0.0);
        for machine in 0..self.machines.len() {
            self.machines[machine].is_disk_failing = false;
            self.start(machine);
        }
    }

    /// Changes the running cluster in one random way: removes a machine, wipes its disk, deletes
    /// some of its records, or adds a new machine.
    fn replace_or_damage(&mut self) {
        let live: Vec<usize> =
            (0..self.machines.len()).filter(|machine| !self.machines[*machine].is_gone).collect();
        let machine = live[self.random.random_range(0..live.len())];
        if live.len() < 2 {
            return;
        }
        match self.random.random_range(0..4) {
            0 => {
                self.kill(machine);
                self.machines[machine].is_gone = true;
                self.forget_single_copies();
            }
            1 => {
                self.kill(machine);
                self.machines[machine].log = MemoryLog::default();
                self.machines[machine].marks = None;
                self.forget_single_copies();
                self.start(machine);
            }
            2 => {
                let random = &mut self.random;
                let mut state = self.machines[machine].log.0.borrow_mut();
                for records in state.archives.values_mut() {
                    records.retain(|_, _| random.random_bool(0.7));
                }
                drop(state);
                self.forget_single_copies();
                self.handle(machine, ReplicationEvent::RecordsLost);
            }
            _ => {
                self.machines.push(Machine::default());
                self.start(self.machines.len() - 1);
            }
        }
    }

    /// Removes from `confirmed` the records whose only copy was lost. Such a loss is allowed if the
    /// record was confirmed with only one disk.
    fn forget_single_copies(&mut self) {
        let has = |machine: &&Machine, (owner, id): &(Arc<str>, RecordId)| {
            let state = machine.log.0.borrow();
            !machine.is_gone && state.archives.get(owner).is_some_and(|all| all.contains_key(id))
        };
        for key in &self.weakly_confirmed {
            if !self.machines.iter().any(|machine| has(&machine, key)) {
                self.confirmed.remove(key);
            }
        }
    }

    // --- time

    fn put(&mut self, after: Time, event: Event) {
        self.events.schedule(self.now + after, event);
    }

    fn put_for(&mut self, after: Time, run: NodeId, event: RunEvent) {
        self.put(after, Event::OfRun(run, event));
    }

    fn run_for(&mut self, span: Time) {
        let end = self.now + span;
        while let Some((at, event)) = self.events.pop_until(end) {
            self.now = at;
            self.happen(event);
        }
        self.now = end;
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Start(machine) => self.start(machine),
            Event::Heal => self.sides = None,
            Event::Mend(machine) => self.machines[machine].is_disk_failing = false,
            Event::Work => {
                let pause = self.random.random_range(10..self.pause_max);
                self.put(pause, Event::Work);
                if self.is_busy {
                    self.work();
                }
            }
            Event::OfRun(id, event) => {
                let is_of =
                    |machine: &Machine| machine.run.as_ref().is_some_and(|run| run.id == id);
                if let Some(machine) = self.machines.iter().position(is_of) {
                    match self.machines[machine].frozen_until.checked_sub(self.now) {
                        Some(rest @ 1..) => self.put_for(rest, id, event),
                        _ => self.happen_to(machine, id, event),
                    }
                }
            }
        }
    }

    // --- nodes

    fn run_of(&mut self, machine: usize) -> &mut Run {
        self.machines[machine].run.as_mut().expect("it is running")
    }

    fn start(&mut self, machine: usize) {
        if self.machines[machine].run.is_some() || self.machines[machine].is_gone {
            return;
        }
        self.runs += 1;
        let id = NodeId::new(self.runs, 0);
        let me = ClusterMember {
            node: ClusterNode { id, name: name_of(machine) },
            state: NodeState::Joining,
            arrival: 0,
        };
        let members = Arc::new(ClusterMembers::new(me, []));
        let Machine { log, marks, run, .. } = &mut self.machines[machine];
        let changes = log.0.borrow().changes;
        log.0.borrow_mut().epochs.push((self.runs, changes));
        let core = ReplicationCore::new(name_of(machine), Arc::clone(&members), marks.as_deref());
        *run = Some(Run {
            id,
            started: self.now,
            core,
            members,
            seen: BTreeMap::new(),
            unsynced: Vec::new(),
            syncing: Vec::new(),
            writes: (0, 0),
            store_requests: BTreeMap::new(),
            appends: BTreeMap::new(),
            completions: BTreeMap::new(),
            next_number: 0,
        });
        self.put_for(1, id, RunEvent::Look);
        self.put_for(1, id, RunEvent::Tick);
    }

    fn kill(&mut self, machine: usize) {
        let Some(run) = self.machines[machine].run.take() else { return };
        // the disk may have some of what it was writing
        let written = self.random.random_range(0..=run.syncing.len());
        for (_, records) in &run.syncing[..written] {
            self.machines[machine].log.append(records).expect("it is in memory");
        }
    }

    fn is_reachable(&self, from: usize, to: usize) -> bool {
        let is_cut = self.sides.as_ref().is_some_and(|sides| {
            sides.get(from).copied().unwrap_or_default()
                != sides.get(to).copied().unwrap_or_default()
        });
        let is_frozen = [from, to].iter().any(|at| self.machines[*at].frozen_until > self.now);
        !is_cut && !is_frozen && self.machines[to].run.is_some()
    }

    fn look(&mut self, machine: usize) {
        let now = self.now;
        let mut reachable = Vec::new();
        for other in 0..self.machines.len() {
            if other != machine && self.is_reachable(machine, other) {
                reachable.extend(self.machines[other].run.as_ref().map(|run| run.id));
            }
        }
        let run = self.run_of(machine);
        run.seen.extend(reachable.into_iter().map(|id| (id, now)));
        run.seen.retain(|_, seen| now - *seen < PATIENCE);
        let seen: BTreeSet<NodeId> = run.seen.keys().copied().collect();
        let mut members = BTreeMap::new();
        for (at, other) in self.machines.iter().enumerate() {
            let Some(run) = &other.run else { continue };
            let is_settled = now - run.started > SECOND && !other.is_disk_failing;
            let state = if is_settled { NodeState::Serving } else { NodeState::Joining };
            let node = ClusterNode { id: run.id, name: name_of(at) };
            members.insert(run.id, ClusterMember { node, state, arrival: 0 });
        }
        let me = members.remove(&self.run_of(machine).id).expect("it is running");
        let others = members.into_iter().filter(|(id, _)| seen.contains(id));
        let members = Arc::new(ClusterMembers::new(me, others.map(|(_, member)| member)));
        let run = self.run_of(machine);
        if run.members != members {
            run.members = Arc::clone(&members);
            self.handle(machine, ReplicationEvent::Members(members));
        }
    }

    fn happen_to(&mut self, machine: usize, id: NodeId, event: RunEvent) {
        match event {
            RunEvent::Tick => {
                self.put_for(500, id, RunEvent::Tick);
                self.handle(machine, ReplicationEvent::Tick);
            }
            RunEvent::Look => {
                let pause = self.random.random_range(50..300);
                self.put_for(pause, id, RunEvent::Look);
                self.look(machine);
            }
            RunEvent::Request { from, request, body } => {
                if let LogRequest::Store(records) = body {
                    let run = self.run_of(machine);
                    run.next_number += 1;
                    let number = run.next_number;
                    run.store_requests.insert(number, (from, request));
                    self.handle(machine, ReplicationEvent::StoreRequest { number, records });
                } else if let LogRequest::Compare = body {
                    self.handle(machine, ReplicationEvent::CatchUp { node: from });
                } else {
                    let view = self.run_of(machine).core.view();
                    let log = &self.machines[machine].log;
                    let answer = requests::answer(log, &|_| RecordId::MIN, view, &body);
                    let answer = answer.expect("it is in memory");
                    self.send_answer(machine, from, request, answer);
                }
            }
            RunEvent::Answer { request, answer } => {
                self.handle(machine, ReplicationEvent::Answer { request, answer });
            }
            RunEvent::Synced => {
                let written = std::mem::take(&mut self.run_of(machine).syncing);
                self.run_of(machine).writes.1 += written.len() as u64;
                let is_failing = self.machines[machine].is_disk_failing;
                let error = StoreError { place: "disk".into(), reason: "full".into() };
                for (write, records) in written {
                    let result = match is_failing {
                        true => Err(error.clone()),
                        false => self.machines[machine].log.append(&records),
                    };
                    self.handle(machine, ReplicationEvent::Written { write, result });
                }
                self.sync(machine);
            }
            RunEvent::Read { read, what } => {
                let log = &self.machines[machine].log;
                let result = match what {
                    ReadAction::FindMissing(owners) => {
                        requests::find_missing(log, &|_| RecordId::MIN, &owners)
                    }
                    ReadAction::DescribeRecords(owner) => {
                        requests::describe_records(log, &owner, RecordId::MIN).map(|all| vec![all])
                    }
                };
                self.handle(machine, ReplicationEvent::Read { read, result });
            }
            RunEvent::Append(records) => self.append(machine, records),
            RunEvent::Complete { number, owner, writes } => {
                if self.run_of(machine).writes.1 < writes {
                    return self.put_for(5, id, RunEvent::Complete { number, owner, writes });
                }
                let owner = Box::from(&*owner);
                self.handle(machine, ReplicationEvent::Complete { number, owner });
            }
        }
    }

    /// Begins to write all records that wait for the disk, unless the disk is still writing others.
    fn sync(&mut self, machine: usize) {
        let run = self.run_of(machine);
        if run.syncing.is_empty() && !run.unsynced.is_empty() {
            run.syncing = std::mem::take(&mut run.unsynced);
            let id = run.id;
            let slowest = if self.random.random_bool(0.02) { 4 * SECOND } else { 10 };
            let pause = self.random.random_range(1..=slowest);
            self.put_for(pause, id, RunEvent::Synced);
        }
    }

    fn send_answer(&mut self, from: usize, to: NodeId, request: u64, answer: Option<Bytes>) {
        let is_to = |machine: &Machine| machine.run.as_ref().is_some_and(|run| run.id == to);
        let receiver = self.machines.iter().position(is_to);
        let is_lost = self.random.random_bool(self.loss);
        if receiver.is_some_and(|receiver| self.is_reachable(from, receiver)) && !is_lost {
            let pause = self.random.random_range(1..30);
            self.put_for(pause, to, RunEvent::Answer { request, answer });
        }
    }

    fn handle(&mut self, machine: usize, event: ReplicationEvent) {
        let now = self.now;
        let Some(run) = &mut self.machines[machine].run else { return };
        let (mut out, id) = (Vec::new(), run.id);
        run.core.handle(now, event, &mut out);
        for action in out {
            self.execute(machine, id, action);
        }
    }

    fn execute(&mut self, machine: usize, id: NodeId, action: ReplicationAction) {
        match action {
            ReplicationAction::SendRequest { request, to, body, timeout } => {
                let timeout = timeout.as_millis() as Time;
                self.put_for(timeout, id, RunEvent::Answer { request, answer: None });
                let is_to =
                    |machine: &Machine| machine.run.as_ref().is_some_and(|run| run.id == to);
                let receiver = self.machines.iter().position(is_to);
                if receiver.is_some_and(|receiver| self.is_reachable(machine, receiver))
                    && !self.random.random_bool(self.loss)
                {
                    let pause = self.random.random_range(1..30);
                    self.put_for(pause, to, RunEvent::Request { from: id, request, body });
                }
            }
            ReplicationAction::Reply { number, body } => {
                let (from, request) =
                    self.run_of(machine).store_requests.remove(&number).expect("a request");
                self.send_answer(machine, from, request, Some(body));
            }
            ReplicationAction::Write { write, records, .. } => {
                self.run_of(machine).writes.0 += 1;
                self.run_of(machine).unsynced.push((write, records));
                self.sync(machine);
            }
            ReplicationAction::Read { read, what } => {
                self.put_for(1, id, RunEvent::Read { read, what });
            }
            ReplicationAction::FinishAppend { number, result } => {
                let records =
                    self.run_of(machine).appends.remove(&number).expect("it was appended");
                match result {
                    Ok(disks) => self.confirm(disks as usize, records),
                    // as the write queue does
                    Err(_) => self.put_for(SECOND, id, RunEvent::Append(records)),
                }
            }
            ReplicationAction::FinishCompletion { number, is_complete } => {
                let (owner, expected) =
                    self.run_of(machine).completions.remove(&number).expect("it was requested");
                let state = self.machines[machine].log.0.borrow();
                let known = state.archives.get(&owner);
                for id in expected.into_iter().filter(|_| is_complete && !self.has_loss) {
                    let is_known = known.is_some_and(|known| known.contains_key(&id));
                    assert!(is_known, "n{machine} lacks {id:?} of {owner} at {}", self.now);
                }
            }
            ReplicationAction::SaveMarks(marks) => self.machines[machine].marks = Some(marks),
        }
    }

    // --- records

    /// Chooses an owner, and returns it with the machine that a random node takes
    /// for its home node, if it reaches that.
    fn choose_owner(&mut self) -> Option<(Arc<str>, usize)> {
        let machine = self.random.random_range(0..self.machines.len());
        let run = self.machines[machine].run.as_ref()?;
        let owner: Arc<str> = format!("u{}@im", self.random.random_range(0..OWNERS)).into();
        let home = run.members.home_node(owner.as_bytes());
        let is_home = |machine: &Machine| {
            machine.frozen_until <= self.now
                && machine.run.as_ref().is_some_and(|run| run.id == home)
        };
        let home = self.machines.iter().position(is_home)?;
        (home == machine || self.is_reachable(machine, home)).then_some((owner, home))
    }

    fn work(&mut self) {
        let Some((owner, home_machine)) = self.choose_owner() else { return };
        if self.random.random_bool(0.2) {
            return self.complete(home_machine, owner);
        }
        let mut records = Vec::new();
        for _ in 0..self.random.random_range(1..6) {
            let all = (owner.clone(), RecordId::MIN)..=(owner.clone(), RecordId::MAX);
            let latest = self.confirmed.range(all).next_back().map(|((_, id), _)| *id);
            let removed = latest.filter(|_| self.random.random_bool(0.1));
            self.last_id += 1;
            let id = removed.unwrap_or(RecordId::new(self.now, self.last_id));
            self.removed.extend(removed.map(|id| (owner.clone(), id)));
            let value = removed.is_none().then(|| Bytes::from(self.last_id.to_string()));
            records.push(OwnedRecord { owner: owner.clone(), record: LogRecord { id, value } });
        }
        self.append(home_machine, records);
    }

    fn append(&mut self, machine: usize, records: Vec<OwnedRecord>) {
        let run = self.run_of(machine);
        run.next_number += 1;
        let number = run.next_number;
        run.appends.insert(number, records.clone());
        self.handle(machine, ReplicationEvent::Append { number, records });
    }

    fn complete(&mut self, machine: usize, owner: Arc<str>) {
        let run = self.run_of(machine);
        if run.members.home_node(owner.as_bytes()) != run.id {
            return;
        }
        run.next_number += 1;
        let (number, members) = (run.next_number, Arc::clone(&run.members));
        let mut expected = BTreeSet::new();
        for other in &self.machines {
            let is_member = other.run.as_ref().is_some_and(|run| members.contains(run.id));
            let state = other.log.0.borrow();
            let known = state.archives.get(&owner).into_iter().flatten();
            let confirmed = known
                .map(|(id, _)| *id)
                .filter(|id| is_member && self.confirmed.contains_key(&(owner.clone(), *id)));
            expected.extend(confirmed);
        }
        let run = self.run_of(machine);
        run.completions.insert(number, (owner.clone(), expected));
        let (id, writes) = (run.id, run.writes.0);
        self.happen_to(machine, id, RunEvent::Complete { number, owner, writes });
    }

    fn confirm(&mut self, disks: usize, records: Vec<OwnedRecord>) {
        for OwnedRecord { owner, record } in records {
            let has_record = |machine: &&Machine| {
                let state = machine.log.0.borrow();
                let known = state.archives.get(&owner).and_then(|all| all.get(&record.id));
                known.is_some_and(|(value, _)| record.value.is_some() || value.is_none())
            };
            let found = self.machines.iter().filter(has_record).count();
            assert!(found >= disks, "{record:?} is on {found} disks, not {disks}");
            let key = (owner, record.id);
            if disks < 2 {
                self.weakly_confirmed.insert(key.clone());
            }
            let known = self.confirmed.entry(key).or_insert_with(|| record.value.clone());
            if record.value.is_none() {
                *known = None;
            }
        }
    }

    fn check_end(&self) {
        let live = self.machines.iter().enumerate().filter(|(_, machine)| !machine.is_gone);
        let live: Vec<(NodeName, &Machine)> =
            live.map(|(at, machine)| (name_of(at), machine)).collect();
        let names: Vec<NodeName> = live.iter().map(|(name, _)| name.clone()).collect();
        let nodes = KeeperNodes { names, ..KeeperNodes::default() };
        for owner in (0..OWNERS).map(|number| format!("u{number}@im")) {
            let of_owner = self.confirmed.iter().filter(|((name, _), _)| **name == *owner);
            let confirmed: Vec<(&RecordId, &Option<Bytes>)> =
                of_owner.map(|((_, id), value)| (id, value)).collect();
            let mut first_archive: Option<Vec<LogRecord>> = None;
            for name in nodes.keepers(&owner) {
                let (_, machine) = live.iter().find(|(live, _)| live == name).expect("it is live");
                let all = RecordId::MIN..=RecordId::MAX;
                let archive = in_range(&machine.log.0.borrow().archives, &owner, all);
                for (id, value) in &confirmed {
                    let found = archive.iter().find(|record| record.id == **id);
                    let found = found.unwrap_or_else(|| panic!("{name} lacks {id:?} of {owner}"));
                    let is_removed = self.removed.contains(&(owner.as_str().into(), **id));
                    let is_right = found.value == **value || found.value.is_none() && is_removed;
                    assert!(is_right, "{name} has {found:?} of {owner}");
                }
                let first_archive = first_archive.get_or_insert_with(|| archive.clone());
                assert_eq!(*first_archive, archive, "{owner} at {name}");
            }
        }
    }
}
