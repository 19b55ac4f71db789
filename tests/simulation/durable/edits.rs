//! Rows whose fields are changed independently of each other, and the invariant for them.
//!
//! 21. **Fields change independently**: an acknowledged change of one field stays until the same
//!     field is changed again, whatever happens to the other fields of the row.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_store::change::{DurableChange, Precondition};
use jabiru_store::commit::intent::{Intent, IntentOutcome};
use jabiru_store::commit::planner::CommitPlanner;
use jabiru_store::merge::fields::{FieldValues, without_field_times};
use jabiru_store::row::layout::{KeySpace, row_key};
use jabiru_store::row::{DurableRow, hlc_from_millis};
use jabiru_store::schema::TableRegistry;
use jabiru_store::table::OwnerTable;

use super::disk::Disk;
use super::world::{Slot, Time};

/// The value of a row is a map, and each of its entries is a field.
pub fn tables() -> std::sync::Arc<TableRegistry> {
    let table = OwnerTable::<(), ()>::of_names(13, "edited").merged_by_fields(split, join);
    TableRegistry::new([table.schema()]).expect("valid").into()
}

/// Number of rows. All nodes have them from the beginning.
const ROWS: u64 = 2;

/// The fields of each row.
const NAMES: [&str; 3] = ["password", "ban", "subject"];

fn split(value: &[u8]) -> Option<FieldValues> {
    postcard::take_from_bytes(value).ok().map(|(parts, _)| parts)
}

fn join(parts: &FieldValues) -> Option<Vec<u8>> {
    postcard::to_vec(parts).ok()
}

fn key(row: u64) -> String {
    format!("room{row}@im")
}

/// A disk with the rows that all nodes have from the beginning.
pub fn disk(begin: Time) -> Disk {
    let mut disk = Disk::default();
    let (planner, checksums) = CommitPlanner::read(NodeId::new(0, 0), &disk).expect("empty");
    let value = join(&FieldValues::new()).expect("encodable");
    let put = |row| DurableChange::put(KeySpace(13), key(row), value.clone());
    let changes = (0..ROWS).map(put).collect();
    let intent = Intent::Change { change_id: 1, time_min: hlc_from_millis(begin), changes };
    let plan =
        planner.with_tables(tables()).plan(&disk, &checksums, vec![intent]).expect("planned");
    assert!(matches!(plan.outcomes[..], [IntentOutcome::Changed(_)]));
    disk.write(&plan.writes);
    disk
}

/// The value of a row on a disk, and its fields.
fn parts(disk: &Disk, row: u64) -> Option<(Bytes, FieldValues)> {
    let stored = disk.rows.get(&row_key(KeySpace(13), key(row).as_bytes()))?;
    let value = DurableRow::decode(stored)?.value?;
    let parts = split(without_field_times(&value))?;
    Some((value, parts))
}

#[derive(Debug)]
struct Edit {
    begun: Time,
    row: u64,
    name: &'static str,
    /// When the change was acknowledged, and the slots whose disks had it.
    done: Option<(Time, BTreeSet<Slot>)>,
}

/// All changes of fields, by number. Each writes its number as the value of the field.
#[derive(Debug, Default)]
pub struct Edits(BTreeMap<u64, Edit>);

impl Edits {
    /// Reads a row on this disk, and returns a change of one of its fields.
    pub fn begin(
        &mut self,
        now: Time,
        wall: Time,
        number: u64,
        chosen: u64,
        disk: &Disk,
    ) -> DurableChange {
        let (row, name) = (chosen % ROWS, NAMES[(chosen / ROWS) as usize % NAMES.len()]);
        let (read, mut new) = parts(disk, row).expect("every disk has the row");
        new.insert(name.into(), number.to_string().into_bytes());
        let new = join(&new).expect("encodable");
        let mut change = DurableChange::put(KeySpace(13), key(row), new).based_on(read);
        change.record_changed_fields(&tables(), hlc_from_millis(wall));
        self.0.insert(number, Edit { begun: now, row, name, done: None });
        change.with_precondition(Precondition::Present)
    }

    /// Records that a change has ended. Returns whether it was a change of a field.
    pub fn end(&mut self, now: Time, number: u64, is_applied: bool, disks: &[&Disk]) -> bool {
        let Some(edit) = self.0.get_mut(&number) else { return false };
        let has = |disk: &Disk| {
            let parts = parts(disk, edit.row).map(|(_, parts)| parts).unwrap_or_default();
            parts.get(edit.name.as_bytes()) == Some(&number.to_string().into_bytes())
        };
        if is_applied {
            let slots = disks.iter().enumerate().filter(|(_, disk)| has(disk));
            edit.done = Some((now, slots.map(|(slot, _)| slot).collect()));
        }
        true
    }

    /// Records that rows from some time no longer count as stored on this node.
    pub fn forget(&mut self, slot: Slot, is_gone: impl Fn(Time) -> bool) {
        for (at, slots) in self.0.values_mut().filter_map(|edit| edit.done.as_mut()) {
            if is_gone(*at) {
                slots.remove(&slot);
            }
        }
    }

    /// Checks what must hold some time after the last fault, if all clocks were right.
    pub fn check(&self, disk: &Disk) {
        for (number, edit) in &self.0 {
            let Some((_, slots)) = &edit.done else { continue };
            if slots.is_empty() {
                continue;
            }
            let (_, parts) = parts(disk, edit.row).expect("the row is never removed");
            let text = parts.get(edit.name.as_bytes()).map(|text| String::from_utf8_lossy(text));
            let last =
                text.and_then(|text| text.parse().ok()).and_then(|last: u64| self.0.get(&last));
            let is_later = |last: &Edit| last.done.as_ref().is_none_or(|(at, _)| *at >= edit.begun);
            assert!(
                last.is_some_and(is_later),
                "change {number} of {} in row {} was acknowledged, and is lost: {last:?} (21)",
                edit.name,
                edit.row,
            );
        }
    }
}
