//! Devices that keep catching up with their archives during the faults, judged by the verdict of
//! the fault checker. The replication, the search for overlaps and holes, and the paging are those
//! of the server. This file connects them as `features::archive` does, with two simplifications:
//! overlaps reach all members at once, and a device whose last id a node lacks asks again later.

#[allow(dead_code)]
#[path = "../../cluster/faults/checker/history.rs"]
mod history;
#[allow(dead_code)]
#[path = "../../cluster/faults/checker/verdict.rs"]
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_features::archive::store::overlaps::{Overlap, PageCursor, QueryOrigin, select_unseen};
use jabiru_features::archive::store::paging::{ArchiveEntries, ArchiveQuery, RsmPosition};
use jabiru_features::archive::store::record::{ArchiveEntry, ArchiveRecord, archive_id, record_id};
use jabiru_features::archive::store::sequence::{
    check_archive, has_hole, may_be_late, may_lack_messages, new_overlap,
};
use jabiru_router::archive::id::ArchiveId;
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::{LogRecord, OwnedRecord, RecordId};
use jabiru_store::log::record_store::RecordStore;
use rand::Rng;

use self::history::{DeviceHistory, DeviceKind, History, Seen, Sent};
use self::verdict::{Invariant, Violation, judge};
use super::{ArchiveRun, LogNews, MINUTE, MemoryLog};
use crate::{archive_seeds, simulate_seeds};

const ACCOUNTS: u64 = 3;
const READERS: usize = 3;

/// An archive on the disk of one machine.
struct StoredArchive<'a>(&'a MemoryLog, &'a str);

/// What a node has in memory about an archive.
#[derive(Default)]
struct Tail {
    last_assigned: u64,
    last_number: u64,
    unstored: BTreeSet<RecordId>,
}

struct Reader {
    history: DeviceHistory,
    last: Option<String>,
}

#[derive(Default)]
struct Devices {
    /// Whether late messages are ignored, to see that the verdict notices it.
    is_defective: bool,
    is_quiet: bool,
    /// The messages, by their ids. Each account writes to itself.
    sent: BTreeMap<RecordId, Sent>,
    readers: Vec<Reader>,
    tails: BTreeMap<(NodeId, Arc<str>), Tail>,
    /// The rows of overlaps on each machine.
    overlaps: BTreeMap<(usize, Arc<str>), BTreeSet<Overlap>>,
    /// The reader of each query that waits for its archive, by the number of the completion.
    queries: BTreeMap<(NodeId, u64), usize>,
}

impl StoredArchive<'_> {
    fn read(
        &self,
        range: RangeInclusive<RecordId>,
        is_forward: bool,
        limit: usize,
    ) -> Vec<ArchiveEntry> {
        let state = self.0.0.borrow();
        let records =
            state.archives.get(self.1).into_iter().flat_map(|all| all.range(range.clone()));
        let entries = records.filter_map(|(id, (value, _))| {
            let record = ArchiveRecord::decode(value.as_ref()?)?;
            Some(ArchiveEntry { id: archive_id(*id), record })
        });
        if is_forward { entries.take(limit).collect() } else { entries.rev().take(limit).collect() }
    }
}

impl ArchiveEntries for StoredArchive<'_> {
    fn after(
        &self,
        after: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let first = after.map_or(Some(RecordId::MIN), |after| record_id(after).next());
        Ok(first.map(|first| self.read(first..=RecordId::MAX, true, limit)).unwrap_or_default())
    }

    fn before(
        &self,
        before: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let last = before.map_or(Some(RecordId::MAX), |before| record_id(before).previous());
        Ok(last.map(|last| self.read(RecordId::MIN..=last, false, limit)).unwrap_or_default())
    }
}

fn seen(owner: &str, entry: &ArchiveEntry) -> Seen {
    let text = String::from_utf8_lossy(&entry.record.message).into();
    Seen { archive: owner.into(), id: Some(entry.public_id()), text }
}

impl Devices {
    fn new(is_defective: bool) -> Self {
        let reader = |at| {
            let user = format!("u{}@im", at / READERS);
            let history = DeviceHistory { user, kind: DeviceKind::Reader, ..Default::default() };
            Reader { history, last: None }
        };
        let readers = (0..ACCOUNTS as usize * READERS).map(reader).collect();
        Self { is_defective, readers, ..Self::default() }
    }

    fn hear(&mut self, run: &mut ArchiveRun, news: LogNews) {
        match news {
            LogNews::Idle => {
                let Some((owner, machine)) = run.choose_owner(ACCOUNTS) else { return };
                match self.is_quiet || run.random.random() {
                    true => self.ask(run, machine, owner),
                    false => self.send(run, machine, owner),
                }
            }
            LogNews::Received(machine, records) => self.check_received(run, machine, &records),
            LogNews::Confirmed(records) => {
                for id in records.iter().map(|owned| owned.record.id) {
                    self.sent.get_mut(&id).expect("it was sent").is_acknowledged = true;
                    for tail in self.tails.values_mut() {
                        tail.unstored.remove(&id);
                    }
                }
            }
            LogNews::Completed(node, number, is_complete) => {
                let reader = self.queries.remove(&(node, number)).expect("it has asked");
                self.answer(run, node, reader, is_complete);
            }
        }
    }

    fn send(&mut self, run: &mut ArchiveRun, machine: usize, owner: Arc<str>) {
        let tail = self.tails.entry((run.run_of(machine).id, Arc::clone(&owner))).or_default();
        let last = StoredArchive(&run.machines[machine].log, &owner).before(None, 1);
        let last_number = last.expect("in memory").pop().map_or(0, |last| last.record.number);
        run.last_id += 1;
        tail.last_number = tail.last_number.max(last_number) + 1;
        tail.last_assigned = run.now * 1_000;
        let (id, text) = (RecordId::new(tail.last_assigned, run.last_id), run.last_id.to_string());
        tail.unstored.insert(id);
        let record = ArchiveRecord::new(tail.last_number, 0, "".into(), Bytes::from(text.clone()));
        self.sent.insert(id, Sent { text, to: owner.to_string(), ..Sent::default() });
        let record = LogRecord { id, value: Some(record.encode().into()) };
        run.append(machine, vec![OwnedRecord { owner, record }]);
    }

    fn ask(&mut self, run: &mut ArchiveRun, machine: usize, owner: Arc<str>) {
        let first = self.readers.iter().position(|reader| reader.history.user == *owner);
        let reader = first.expect("it has readers") + run.random.random_range(0..READERS);
        let node = run.run_of(machine);
        // `complete` takes the next number
        self.queries.insert((node.id, node.next_number + 1), reader);
        run.complete(machine, owner);
    }

    /// The overlaps that a machine and its members have, without those that others include.
    fn known_overlaps(
        &mut self,
        run: &ArchiveRun,
        machine: usize,
        owner: &Arc<str>,
    ) -> Vec<Overlap> {
        let members = &run.machines[machine].run.as_ref().expect("it runs").members;
        let is_member = |at: &usize| {
            run.machines[*at].run.as_ref().is_some_and(|other| members.contains(other.id))
        };
        let keys: Vec<_> =
            (0..run.machines.len()).filter(is_member).map(|at| (at, Arc::clone(owner))).collect();
        let all: BTreeSet<Overlap> =
            keys.iter().filter_map(|key| self.overlaps.get(key)).flatten().copied().collect();
        self.overlaps.extend(keys.into_iter().map(|key| (key, all.clone())));
        let is_needed =
            |one: &&Overlap| !all.iter().any(|other| other != *one && other.includes(one));
        all.iter().filter(is_needed).copied().collect()
    }

    fn check_received(&mut self, run: &ArchiveRun, machine: usize, records: &[OwnedRecord]) {
        let Some(node) = &run.machines[machine].run else { return };
        let now = node.core.has_caught_up().then_some(run.now * 1_000);
        for of_owner in records.chunk_by(|one, next| one.owner == next.owner) {
            let owner = &of_owner[0].owner;
            let tail = self.tails.get(&(node.id, Arc::clone(owner)));
            let last_own = tail.map(|tail| tail.last_assigned);
            let is_home = || node.members.home_node(owner.as_bytes()) == node.id;
            let ids = of_owner.iter().map(|owned| archive_id(owned.record.id));
            let first = ids.filter(|id| may_be_late(*id, now, last_own, is_home)).min();
            let Some(first) = first.filter(|_| !self.is_defective) else {
                continue;
            };
            let archive = StoredArchive(&run.machines[machine].log, owner);
            let (found, _) = check_archive(&archive, first, |_| Ok(false)).expect("in memory");
            let known = self.known_overlaps(run, machine, owner);
            let new =
                found.into_iter().filter_map(|one| new_overlap(one, &known, last_own.unwrap_or(0)));
            self.overlaps.entry((machine, Arc::clone(owner))).or_default().extend(new);
            self.known_overlaps(run, machine, owner);
        }
    }

    fn answer(&mut self, run: &ArchiveRun, id: NodeId, reader: usize, is_complete: bool) {
        let runs = run.machines.iter().enumerate();
        let mut runs = runs.filter_map(|(at, machine)| Some((at, machine.run.as_ref()?)));
        let Some((machine, node)) = runs.find(|(_, node)| node.id == id) else { return };
        let owner = Arc::<str>::from(self.readers[reader].history.user.as_str());
        let others = node.members.others().count();
        let nodes = run.machines.iter().filter(|machine| !machine.is_gone).count();
        let absent = nodes.saturating_sub(others + 1);
        // as `ReplicatedLog::check_whole`
        let is_unfilled =
            if node.core.has_other_keeper_of(&owner) { !is_complete } else { absent > 0 };
        let tail = self.tails.get(&(id, Arc::clone(&owner)));
        if tail.is_some_and(|tail| !tail.unstored.is_empty())
            || node.core.has_hole_in(&owner) && is_unfilled
        {
            return;
        }
        let overlaps = self.known_overlaps(run, machine, &owner);
        let archive = StoredArchive(&run.machines[machine].log, &owner);
        let Reader { history, last } = &mut self.readers[reader];
        let cursor = last.as_ref().and_then(|last| last.parse::<PageCursor>().ok());
        let after = cursor.map(|cursor| cursor.seen()).or_else(|| last.as_ref()?.parse().ok());
        let page = after.map_or(RsmPosition::First, RsmPosition::After);
        let query = ArchiveQuery { page, max: 40, ..ArchiveQuery::default() };
        let origin = QueryOrigin { cursor, known: None, is_estimated: cursor.is_some() };
        let Ok(page) = select_unseen(&archive, &query, origin, &overlaps) else { return };
        let has_all = is_complete && !may_lack_messages(others, absent);
        if has_all || !has_hole(&archive, &page, |_, _| Ok(false)).expect("in memory") {
            history.seen.extend(page.entries.iter().map(|entry| seen(&owner, entry)));
            *last =
                page.cursor.or(page.entries.last().map(ArchiveEntry::public_id)).or(last.take());
        }
    }

    fn into_history(self, run: &ArchiveRun) -> History {
        let mut history = History::default();
        let any = run.machines.iter().find_map(|machine| machine.run.as_ref()).expect("one runs");
        for user in (0..ACCOUNTS).map(|number| format!("u{number}@im")) {
            let home = any.members.home_node(user.as_bytes());
            let mut machines = run.machines.iter();
            let home = machines.find(|one| one.run.as_ref().is_some_and(|run| run.id == home));
            let all = StoredArchive(&home.expect("it runs").log, &user).after(None, usize::MAX);
            let all = all.expect("in memory").iter().map(|entry| seen(&user, entry)).collect();
            let sent = self.sent.values().filter(|sent| sent.to == user).cloned().collect();
            history.archives.insert(user.clone(), all);
            history.devices.push(DeviceHistory { user, sent, ..DeviceHistory::default() });
        }
        history.devices.extend(self.readers.into_iter().map(|reader| reader.history));
        history
    }
}

fn violations(seed: u64, is_defective: bool) -> Vec<Violation> {
    let (mut run, mut devices) = (ArchiveRun::new(seed), Devices::new(is_defective));
    // links between members lose nothing
    run.loss = 0.0;
    run.play_with(&mut |run, news| devices.hear(run, news));
    (devices.is_quiet, run.is_busy, run.pause_max) = (true, true, 400);
    run.run_for(2 * MINUTE, &mut |run, news| devices.hear(run, news));
    let invariants = [Invariant::StableIds, Invariant::CatchUp, Invariant::Order];
    judge(&devices.into_history(&run), &invariants)
}

#[test]
fn devices_that_catch_up_get_every_acknowledged_message() {
    simulate_seeds("devices", archive_seeds(), |seed| {
        let found = violations(seed, false);
        assert!(found.is_empty(), "{seed}: {} violations, first {:?}", found.len(), found[0]);
    });
}

#[test]
fn devices_miss_messages_without_overlaps() {
    let misses = |seed| {
        let found = violations(seed, true);
        found.iter().any(|one| one.invariant == Invariant::CatchUp)
    };
    assert!((0..50).any(misses), "the simulation cannot fail");
}

#[test]
fn page_across_a_missing_number_has_a_hole() {
    let has_hole_after = |numbers: &[u64], after: u64| {
        let record = |(number, micros): (&u64, u64)| {
            let value = ArchiveRecord::new(*number, 0, "".into(), Bytes::new()).encode().into();
            let record = LogRecord { id: RecordId::new(micros, 0), value: Some(value) };
            OwnedRecord { owner: "a@im".into(), record }
        };
        let log = MemoryLog::default();
        log.append(&Vec::from_iter(numbers.iter().zip(1..).map(record))).expect("in memory");
        let archive = StoredArchive(&log, "a@im");
        let page = RsmPosition::After(ArchiveId { micros: after, dedup_id: 0 });
        let query = ArchiveQuery { page, max: 2, ..ArchiveQuery::default() };
        let page = select_unseen(&archive, &query, QueryOrigin::default(), &[]).expect("a page");
        has_hole(&archive, &page, |_, _| Ok(false)).expect("in memory")
    };
    assert!(has_hole_after(&[1, 2, 5, 6], 2), "at the beginning of the page");
    assert!(has_hole_after(&[1, 2, 5, 6], 1), "within the page");
    assert!(!has_hole_after(&[1, 2, 5, 6], 3), "before the client's last message");
    assert!(!has_hole_after(&[1, 2, 3, 6], 1), "behind the page");
    assert!(!has_hole_after(&[7, 8, 9, 8, 10], 4), "two home nodes, and expired messages");
}
