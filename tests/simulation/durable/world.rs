//! The simulated nodes with their disks, and the time. The `Run` chooses what happens to
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{ClusterNode, NodeId, NodeState};
use jabiru_cluster::services::CallError;
use jabiru_store::change::{DurableChange, Precondition};
use jabiru_store::clock::ClockReading;
use jabiru_store::commit::intent::Intent;
use jabiru_store::commit::planner::{CommitPlan, CommitPlanner};
use jabiru_store::core::DurableCore;
use jabiru_store::core::events::{DurableAction, DurableEvent, DurableLogMessage, DurableSettings};
use jabiru_store::core::requests::topic::GROUP_CHECKSUMS;
use jabiru_store::driver::read_requests;
use jabiru_store::engine::{StoreError, StoreReader};
use jabiru_store::row::checksums::BucketChecksums;
use jabiru_store::row::layout::HISTORY_KEY;
use jabiru_store::row::layout::KeySpace;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::checks::Record;
use super::disk::Disk;
use super::edits::{self, Edits};
use crate::events::Events;

/// The key space of the changed rows. No node has a table for it, so they only keep and pass them on.
pub const UNKNOWN_TABLE: KeySpace = KeySpace(64);

/// Milliseconds since the beginning of the run.
pub type Time = u64;
pub type Slot = usize;
pub const SECOND: Time = 1_000;
pub const MINUTE: Time = 60 * SECOND;

/// The time of day at the beginning of a run, in milliseconds since 1970.
const BEGIN: Time = 1_700_000_000_000;

/// How long a node that cannot be reached stays visible, in milliseconds.
const UNREACHABLE_TIME_MAX: Time = 600;

#[derive(Debug, Clone)]
enum Event {
    Start(Slot),
    Tick(NodeId, Slot),
    UpdateView(NodeId, Slot),
    Wake(NodeId, Slot),
    /// A request arrives.
    Request {
        to: (NodeId, Slot),
        from: (NodeId, Slot),
        request: u64,
        topic: u8,
        body: Bytes,
    },
    /// The answer to a request arrives, or an error.
    Response {
        to: (NodeId, Slot),
        request: u64,
        answer: Result<Bytes, CallError>,
    },
    /// The disk has written and synced a commit.
    Committed(NodeId, Slot),
    Work,
    /// Another node changes one of the rows of a change that has just begun.
    ConcurrentChange(Vec<u8>),
    Heal(u64),
    RepairDisk(Slot),
}

pub struct Incarnation {
    pub id: NodeId,
    started: Time,
    core: DurableCore,
    planner: CommitPlanner,
    pub checksums: BucketChecksums,
    jobs: VecDeque<(u64, Intent)>,
    /// The commit that is being written, with the numbers of its changes.
    writing: Option<(Vec<u64>, CommitPlan)>,
    /// The nodes that it sees, each with the time when it was last within reach.
    view: BTreeMap<NodeId, (Slot, Time)>,
    /// The members that the core was told last.
    members: Arc<ClusterMembers>,
    frozen: Option<Time>,
    /// Events that have arrived while it was frozen.
    missed: Vec<Event>,
    waiting: BTreeMap<u64, NodeId>,
    incoming_requests: BTreeMap<u64, (NodeId, Slot, u64)>,
    next_incoming_request: u64,
}

#[derive(Default)]
pub struct Host {
    pub disk: Disk,
    pub incarnation: Option<Incarnation>,
    pub backup: Option<(Disk, Time)>,
    is_failing: bool,
    /// Error of its clock, in milliseconds.
    pub clock_skew: i64,
    /// How far its clock is behind because it has stood still, in milliseconds.
    clock_lag: Time,
}

pub struct World {
    pub now: Time,
    pub random: StdRng,
    pub slots: Vec<Host>,
    pub record: Record,
    pub is_busy: bool,
    /// Whether requests that read a disk are lost, so that no node fetches rows that it has missed.
    pub loses_reads: bool,
    /// How many comparisons of rows the nodes have begun.
    pub comparisons: usize,
    /// If rows with fields are changed: how many nodes, from the first, do not know fields.
    pub old_nodes: Option<usize>,
    pub edits: Edits,
    tombstones_kept: Time,
    events: Events<Event>,
    next: u64,
    incarnations: u64,
    /// During a split: its number, and the side that each slot is on.
    sides: Option<(u64, Vec<u8>)>,
}

impl World {
    pub fn new(seed: u64, tombstones_kept: Time) -> Self {
        let mut world = Self {
            now: 0,
            random: StdRng::seed_from_u64(seed),
            slots: Vec::new(),
            record: Record::default(),
            is_busy: true,
            loses_reads: false,
            comparisons: 0,
            old_nodes: None,
            edits: Edits::default(),
            tombstones_kept,
            events: Events::default(),
            next: 0,
            incarnations: 0,
            sides: None,
        };
        world.schedule(0, Event::Work);
        world
    }

    pub fn add(&mut self, slot: Slot) {
        self.slots.resize_with(slot + 1, Host::default);
        if self.old_nodes.is_some() {
            self.slots[slot].disk = edits::disk(BEGIN);
        }
    }

    fn schedule(&mut self, after: Time, event: Event) {
        self.next += 1;
        self.events.schedule(self.now + after, event);
    }

    pub fn run_for(&mut self, span: Time) {
        let end = self.now + span;
        while let Some((at, event)) = self.events.pop_until(end) {
            self.now = at;
            self.handle_event(event);
        }
        self.now = end;
    }

    // --- faults

    pub fn set_clock(&mut self, slot: Slot, skew: i64) {
        self.slots[slot].clock_skew = self.random.random_range(-skew..=skew);
        self.log(format!("the clock of n{slot} is {} ms off", self.slots[slot].clock_skew));
    }

    /// Sets the clock of a node that is down back by this time, until all faults end.
    pub fn set_back(&mut self, slot: Slot, by: Time) {
        self.slots[slot].clock_lag = by;
        self.record.clocks_are_right = false;
        self.log(format_args!("n{slot} will start with a clock that is {by} ms behind"));
    }

    pub fn start_later(&mut self, slot: Slot, after: Time) {
        self.schedule(after, Event::Start(slot));
    }

    pub fn kill(&mut self, slot: Slot) {
        let Some(incarnation) = self.slots[slot].incarnation.take() else { return };
        self.log(format_args!("n{slot} {} is killed", incarnation.id));
        // unsynced writes are lost, unless a sync completed just before
        if let Some((_, plan)) = incarnation.writing
            && self.random.random_bool(0.5)
        {
            self.commit(slot, &plan);
        }
    }

    /// Kills a node while its disk is being written.
    pub fn kill_in_commit(&mut self, slot: Slot, span: Time) {
        for _ in 0..100 {
            if self.slots[slot]
                .incarnation
                .as_ref()
                .is_none_or(|incarnation| incarnation.writing.is_some())
            {
                break;
            }
            self.run_for(1);
        }
        self.kill(slot);
        self.start_later(slot, span);
    }

    pub fn freeze(&mut self, slot: Slot, span: Time) {
        let now = self.now;
        let Some(incarnation) = &mut self.slots[slot].incarnation else { return };
        if incarnation.frozen.is_none() {
            incarnation.frozen = Some(now);
            let id = incarnation.id;
            self.log(format_args!("n{slot} is frozen for {span}"));
            self.schedule(span, Event::Wake(id, slot));
        }
    }

    pub fn split(&mut self, sides: Vec<u8>, span: Time) {
        self.log(format_args!("split {sides:?} for {span}"));
        self.next += 1;
        self.sides = Some((self.next, sides));
        self.schedule(span, Event::Heal(self.next));
    }

    pub fn fail_disk(&mut self, slot: Slot, span: Time) {
        self.log(format_args!("the disk of n{slot} fails for {span}"));
        self.slots[slot].is_failing = true;
        self.schedule(span, Event::RepairDisk(slot));
    }

    pub fn back_up(&mut self, slot: Slot) {
        self.log(format_args!("n{slot} is backed up"));
        self.slots[slot].backup = Some((self.slots[slot].disk.clone(), self.now));
    }

    /// Replaces the disk by an older copy of it.
    pub fn restore(&mut self, slot: Slot) {
        let (disk, when) = self.slots[slot].backup.take().expect("a backup");
        self.log(format_args!("n{slot} is restored from its backup of {when}"));
        self.record.restored(self.now, slot, when);
        self.edits.forget(slot, |done| done >= when);
        self.slots[slot].disk = disk;
    }

    pub fn end_all_faults(&mut self) {
        self.sides = None;
        for slot in 0..self.slots.len() {
            self.slots[slot].is_failing = false;
            self.slots[slot].clock_lag = 0;
            match &self.slots[slot].incarnation {
                None => self.start(slot),
                Some(incarnation) if incarnation.frozen.is_some() => {
                    self.wake(incarnation.id, slot)
                }
                Some(_) => {}
            }
        }
    }

    pub fn start(&mut self, slot: Slot) {
        if self.slots[slot].incarnation.is_some() {
            return;
        }
        self.incarnations += 1;
        let id = NodeId::new(self.incarnations, slot as u64);
        let at = self.read_clock(slot, self.now);
        let name = name_of(slot);
        let members = Arc::new(ClusterMembers::new(member(id, slot), []));
        let host = &mut self.slots[slot];
        let history = host.disk.get(HISTORY_KEY).expect("readable");
        let settings = DurableSettings {
            tombstones_kept: Duration::from_millis(self.tombstones_kept),
            ..DurableSettings::default()
        };
        let core = DurableCore::new(name, Arc::clone(&members), settings, history.as_deref(), at);
        let (planner, checksums) = CommitPlanner::read(id, &host.disk).expect("readable");
        let knows_fields = self.old_nodes.is_some_and(|old| slot >= old);
        let planner =
            planner.with_tables(if knows_fields { edits::tables() } else { Arc::default() });
        host.incarnation = Some(Incarnation {
            id,
            started: self.now,
            core,
            planner,
            checksums,
            jobs: VecDeque::new(),
            writing: None,
            view: BTreeMap::new(),
            members,
            frozen: None,
            missed: Vec::new(),
            waiting: BTreeMap::new(),
            incoming_requests: BTreeMap::new(),
            next_incoming_request: 0,
        });
        self.log(format_args!("n{slot} is {id}"));
        self.schedule(1, Event::Tick(id, slot));
        self.schedule(self.next % 50, Event::UpdateView(id, slot));
    }

    // --- events

    fn handle_event(&mut self, event: Event) {
        let owner = match &event {
            Event::Tick(id, slot) | Event::UpdateView(id, slot) => Some((*id, *slot)),
            Event::Request { to, .. } | Event::Response { to, .. } => Some(*to),
            Event::Committed(id, slot) => Some((*id, *slot)),
            _ => None,
        };
        if let Some((id, slot)) = owner {
            let incarnation =
                self.slots[slot].incarnation.as_mut().filter(|incarnation| incarnation.id == id);
            let Some(incarnation) = incarnation else { return };
            if incarnation.frozen.is_some() {
                return incarnation.missed.push(event);
            }
        }
        match event {
            Event::Start(slot) => self.start(slot),
            Event::Tick(id, slot) => {
                let pause = if self.is_busy { 700 } else { 20 * SECOND };
                self.schedule(pause, Event::Tick(id, slot));
                self.retry_disk(slot);
                self.step_core(slot, DurableEvent::Tick);
            }
            Event::UpdateView(id, slot) => {
                let pause = if self.is_busy { 50 } else { 5 * SECOND };
                self.schedule(pause, Event::UpdateView(id, slot));
                self.update_view(slot);
            }
            Event::Wake(id, slot) => self.wake(id, slot),
            Event::Request { to: (_, slot), from, request, topic, body } => {
                self.handle_request(slot, from, request, topic, body);
            }
            Event::Response { to: (_, slot), request, answer } => {
                let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
                if incarnation.waiting.remove(&request).is_some() {
                    self.step_core(slot, DurableEvent::Answer { request, answer });
                }
            }
            Event::Committed(_, slot) => self.committed(slot),
            Event::Work => self.work(),
            Event::ConcurrentChange(key) => self.change_concurrently(key),
            Event::Heal(number) => {
                if self.sides.as_ref().is_some_and(|(split, _)| *split == number) {
                    self.log("healed");
                    self.sides = None;
                }
            }
            Event::RepairDisk(slot) => self.slots[slot].is_failing = false,
        }
    }

    fn wake(&mut self, id: NodeId, slot: Slot) {
        let incarnation =
            self.slots[slot].incarnation.as_mut().filter(|incarnation| incarnation.id == id);
        let Some(incarnation) = incarnation.filter(|incarnation| incarnation.frozen.is_some())
        else {
            return;
        };
        incarnation.frozen = None;
        let missed = std::mem::take(&mut incarnation.missed);
        self.log(format_args!("n{slot} wakes"));
        for event in missed {
            // a little later, but in their order, and before any new event
            self.schedule(0, event);
        }
    }

    fn reaches(&self, from: Slot, to: Slot) -> bool {
        self.sides.as_ref().is_none_or(|(_, sides)| sides.get(from) == sides.get(to))
    }

    /// Updates the nodes that a node sees. A change becomes visible some time after it has
    /// happened.
    fn update_view(&mut self, slot: Slot) {
        let now = self.now;
        let mut reachable: BTreeMap<NodeId, Slot> = BTreeMap::new();
        let mut alive = BTreeSet::new();
        for (other, host) in self.slots.iter().enumerate() {
            let Some(incarnation) = &host.incarnation else { continue };
            alive.insert(incarnation.id);
            if other != slot && self.reaches(slot, other) && incarnation.frozen.is_none() {
                reachable.insert(incarnation.id, other);
            }
        }
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        for (id, other) in reachable {
            incarnation.view.insert(id, (other, now));
        }
        incarnation.view.retain(|id, (_, last_reached)| {
            alive.contains(id) && now - *last_reached < UNREACHABLE_TIME_MAX
        });
        let (id, view) = (incarnation.id, incarnation.view.clone());
        // a node whose disk fails is home node of nothing, and announces that
        let others = view.iter().map(|(id, (slot, _))| {
            let state = match self.slots[*slot].is_failing {
                true => NodeState::Joining,
                false => NodeState::Serving,
            };
            ClusterMember { state, ..member(*id, *slot) }
        });
        let members = ClusterMembers::new(member(id, slot), others.collect::<Vec<_>>());
        let members = Arc::new(members.with_store_writable(!self.slots[slot].is_failing));
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        if members == incarnation.members {
            return;
        }
        incarnation.members = Arc::clone(&members);
        let gone: Vec<u64> = incarnation
            .waiting
            .iter()
            .filter(|(_, node)| !incarnation.view.contains_key(node))
            .map(|(request, _)| *request)
            .collect();
        let me = (incarnation.id, slot);
        self.step_core(slot, DurableEvent::Members(members));
        for request in gone {
            self.schedule(
                0,
                Event::Response { to: me, request, answer: Err(CallError::Unreachable) },
            );
        }
    }

    fn handle_request(
        &mut self,
        slot: Slot,
        from: (NodeId, Slot),
        request: u64,
        topic: u8,
        body: Bytes,
    ) {
        if read_requests::is_read_request(topic) {
            if self.loses_reads {
                return;
            }
            let read =
                read_requests::answer(&self.slots[slot].disk, topic, &body).expect("readable");
            if let Some(body) = read {
                self.reply(slot, from, request, body);
            }
            return;
        }
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        incarnation.next_incoming_request += 1;
        let number = incarnation.next_incoming_request;
        incarnation.incoming_requests.insert(number, (from.0, from.1, request));
        self.step_core(slot, DurableEvent::Request { number, from: from.0, topic, body });
    }

    fn reply(&mut self, slot: Slot, to: (NodeId, Slot), request: u64, body: Bytes) {
        if self.reaches(slot, to.1) {
            let after = self.random.random_range(0..20);
            self.schedule(after, Event::Response { to, request, answer: Ok(body) });
        }
    }

    /// A random node makes a random change.
    fn work(&mut self) {
        let pause = if self.is_busy { self.random.random_range(0..400) } else { 10 * SECOND };
        self.schedule(pause, Event::Work);
        let slot = self.random.random_range(0..self.slots.len());
        let is_up = self.slots[slot]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.frozen.is_none());
        if !self.is_busy || !is_up {
            return;
        }
        let change_id: u64 = self.random.random();
        if self.old_nodes.is_some() {
            return self.edit(slot, change_id);
        }
        let number = self.record.next_change();
        // most changes are for a few rows; other rows are changed once or twice, which shows
        // whether a change is lost
        let owner = match self.random.random_range(0..10) {
            0..2 => format!("v{}@im", number / 2),
            _ => format!("u{}@im", self.random.random_range(0..3)),
        };
        let rows = if self.random.random_bool(0.3) { self.random.random_range(2..4) } else { 1 };
        let changes: Vec<DurableChange> = (0..rows)
            .map(|row| {
                let key = format!("{owner}\0{row}");
                let value = format!("{number}").into_bytes();
                let change = match self.random.random_range(0..10) {
                    0..6 => DurableChange::put(UNKNOWN_TABLE, key, value),
                    _ => DurableChange::remove(UNKNOWN_TABLE, key),
                };
                let expect = [
                    Precondition::Any,
                    Precondition::Any,
                    Precondition::Absent,
                    Precondition::Present,
                ];
                change.with_precondition(*expect.choose(&mut self.random).expect("not empty"))
            })
            .collect();
        if rows > 1 && self.random.random_bool(0.5) {
            let key = format!("{owner}\0{}", self.random.random_range(0..rows)).into_bytes();
            let soon = self.random.random_range(0..60);
            self.schedule(soon, Event::ConcurrentChange(key));
        }
        self.record.begun(self.now, number, change_id, slot, &changes);
        self.step_core(slot, DurableEvent::Change { number, change_id, changes });
    }

    /// Makes one change at a node that runs.
    pub fn change_rows(&mut self, slot: Slot, changes: Vec<DurableChange>) {
        let change_id = self.random.random();
        let number = self.record.next_change();
        self.record.begun(self.now, number, change_id, slot, &changes);
        self.step_core(slot, DurableEvent::Change { number, change_id, changes });
    }

    fn change_concurrently(&mut self, key: Vec<u8>) {
        let slot = self.random.random_range(0..self.slots.len());
        let is_up = self.slots[slot]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.frozen.is_none());
        if !is_up {
            return;
        }
        let (change_id, number) = (self.random.random(), self.record.next_change());
        let changes =
            vec![DurableChange::put(UNKNOWN_TABLE, key, format!("{number}").into_bytes())];
        self.record.begun(self.now, number, change_id, slot, &changes);
        self.step_core(slot, DurableEvent::Change { number, change_id, changes });
    }

    fn edit(&mut self, slot: Slot, change_id: u64) {
        self.next += 1;
        let (number, chosen) = (self.next, self.random.random());
        let wall = self.read_clock(slot, 0).wall;
        let change = self.edits.begin(self.now, wall, number, chosen, &self.slots[slot].disk);
        self.log(format_args!("change {number} at n{slot}: {change:?}"));
        self.step_core(slot, DurableEvent::Change { number, change_id, changes: vec![change] });
    }

    // --- one node

    fn read_clock(&self, slot: Slot, started: Time) -> ClockReading {
        let host = &self.slots[slot];
        let wall = (BEGIN + self.now).saturating_add_signed(host.clock_skew) - host.clock_lag;
        ClockReading { steady: self.now - started, wall }
    }

    fn step_core(&mut self, slot: Slot, input: DurableEvent) {
        let started = self.slots[slot].incarnation.as_ref().expect("the node runs").started;
        let at = self.read_clock(slot, started);
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        let mut out = Vec::new();
        incarnation.core.handle(at, &incarnation.checksums, input, &mut out);
        for output in out {
            self.carry_out(slot, output);
        }
        self.begin_commit(slot);
    }

    fn carry_out(&mut self, slot: Slot, output: DurableAction) {
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        let me = (incarnation.id, slot);
        match output {
            DurableAction::SendRequest { request, to, topic, body, timeout } => {
                incarnation.waiting.insert(request, to);
                self.comparisons += usize::from(topic == GROUP_CHECKSUMS);
                let Some((other, _)) = incarnation.view.get(&to).copied() else {
                    let answer = Err(CallError::Unreachable);
                    return self.schedule(0, Event::Response { to: me, request, answer });
                };
                let timeout = timeout.as_millis() as Time;
                self.schedule(
                    timeout,
                    Event::Response { to: me, request, answer: Err(CallError::TimedOut) },
                );
                if self.reaches(slot, other) {
                    let after = self.random.random_range(0..20);
                    self.schedule(
                        after,
                        Event::Request { to: (to, other), from: me, request, topic, body },
                    );
                }
            }
            DurableAction::Reply { number, body } => {
                if let Some((id, other, request)) = incarnation.incoming_requests.remove(&number) {
                    self.reply(slot, (id, other), request, body);
                }
            }
            DurableAction::DropRequest { number } => {
                incarnation.incoming_requests.remove(&number);
            }
            DurableAction::Write { intent_number: job, intent } => {
                incarnation.jobs.push_back((job, intent))
            }
            DurableAction::FinishChange { number, answer } => {
                let disks: Vec<&Disk> = self.slots.iter().map(|host| &host.disk).collect();
                if !self.edits.end(self.now, number, answer.is_ok(), &disks) {
                    self.record.done(self.now, number, &answer, &disks);
                }
            }
            // for delivery of stored messages, which is not simulated
            DurableAction::ReturnChange { .. } => panic!("the model reports no standstills"),
            DurableAction::AnnounceNewRows(_) => {}
            DurableAction::Log(message) => {
                if matches!(message, DurableLogMessage::Discarded { .. }) {
                    let horizon = self.now.saturating_sub(self.tombstones_kept);
                    self.record.discarded(slot, horizon);
                    self.edits.forget(slot, |done| done <= horizon);
                }
                if !matches!(message, DurableLogMessage::Fetched { .. }) {
                    self.log(format_args!("n{slot}: {message:?}"));
                }
            }
        }
    }

    fn begin_commit(&mut self, slot: Slot) {
        let batch_max = self.random.random_range(1..10);
        let host = &mut self.slots[slot];
        let incarnation = host.incarnation.as_mut().expect("the node runs");
        if incarnation.writing.is_some() || incarnation.jobs.is_empty() {
            return;
        }
        let count = batch_max.min(incarnation.jobs.len());
        let (numbers, intents): (Vec<_>, Vec<_>) = incarnation.jobs.drain(..count).unzip();
        let mut plan = incarnation
            .planner
            .plan(&host.disk, &incarnation.checksums, intents)
            .expect("readable");
        let changed_rows = plan.take_changed_rows(&numbers);
        incarnation.planner.record_sent(&plan);
        incarnation.writing = Some((numbers, plan));
        let id = incarnation.id;
        // a sync may take longer than other nodes need for the replicated rows
        let after = self.random.random_range(1..30);
        self.schedule(after, Event::Committed(id, slot));
        if !changed_rows.is_empty() {
            self.step_core(slot, DurableEvent::Planned(changed_rows));
        }
    }

    fn commit(&mut self, slot: Slot, plan: &CommitPlan) {
        // clocks may be ten minutes wrong
        let old = (BEGIN + self.now + 10 * MINUTE).saturating_sub(self.tombstones_kept);
        self.record.committed(self.now, old, slot, &self.slots[slot].disk, &plan.writes);
        self.slots[slot].disk.write(&plan.writes);
    }

    fn committed(&mut self, slot: Slot) {
        let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
        let Some((numbers, plan)) = incarnation.writing.take() else { return };
        let results = match self.slots[slot].is_failing {
            false => {
                self.commit(slot, &plan);
                let incarnation = self.slots[slot].incarnation.as_mut().expect("the node runs");
                incarnation.planner.record_committed(&plan, &mut incarnation.checksums);
                numbers.into_iter().zip(plan.outcomes.into_iter().map(Ok)).collect()
            }
            true => {
                // after an error it is unknown whether the data was written
                if self.random.random_bool(0.3) {
                    self.commit(slot, &plan);
                }
                self.reload_checksums(slot);
                let failed =
                    StoreError { place: "disk".into(), reason: "no space left on device".into() };
                numbers.into_iter().map(|number| (number, Err(failed.clone()))).collect()
            }
        };
        self.step_core(slot, DurableEvent::Written(results));
    }

    fn reload_checksums(&mut self, slot: Slot) {
        let host = &mut self.slots[slot];
        let incarnation = host.incarnation.as_mut().expect("the node runs");
        incarnation.checksums = incarnation.planner.reload(&host.disk).expect("readable");
    }

    fn retry_disk(&mut self, slot: Slot) {
        let incarnation = self.slots[slot].incarnation.as_ref().expect("the node runs");
        if self.slots[slot].is_failing && incarnation.writing.is_none() {
            self.reload_checksums(slot);
        }
    }

    fn log(&mut self, what: impl Display) {
        self.record.log(self.now, what);
    }
}

fn name_of(slot: Slot) -> jabiru_cluster::node::NodeName {
    format!("n{slot}").parse().expect("a name")
}

fn member(id: NodeId, slot: Slot) -> ClusterMember {
    let node = ClusterNode { id, name: name_of(slot) };
    ClusterMember { node, state: NodeState::Serving, arrival: 0 }
}
