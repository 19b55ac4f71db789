//! Takes deleted records out of the files. Deleting only hides a record: its value stays on the
//! disk until its file is rewritten, which for most files never happens.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{LocalLog, LogFiles, READ_RECORDS, ReadOrder, Retention, Wanted};
use crate::engine::StoreError;
use crate::log::frame::is_damage;
use crate::log::journal::JournalFile;
use crate::log::record::RecordId;
use crate::log::segment::SegmentFile;

/// A journal is rewritten early if deleted records take more than one part in this many.
const JOURNAL_GARBAGE_PARTS: u64 = 4;

/// For each owner, the ranges in which deleted records must not stay on the disk.
pub type ErasedRanges = BTreeMap<Box<str>, Vec<RangeInclusive<RecordId>>>;

/// The deleted records whose values are in one segment.
#[derive(Default)]
struct Residue<'a> {
    /// Whether there are any before the first id that their owner keeps.
    has_unkept: bool,
    /// Those for which another file has a removal.
    removed: BTreeMap<&'a str, BTreeSet<RecordId>>,
}

fn must_be_rewritten(
    journal: &JournalFile,
    retention: &Retention<'_>,
    ranges: &ErasedRanges,
) -> bool {
    let mut garbage = 0;
    for (owner, _) in journal.owners_after("", usize::MAX) {
        // the index does not show a value whose removal is in the same journal
        let mut erased = ranges.get(&owner).into_iter().flatten();
        if erased.any(|range| !journal.digests(&owner, range).is_empty()) {
            return true;
        }
        let kept = journal.bytes_from(&owner, (retention.first_kept)(&owner));
        garbage += journal.bytes_from(&owner, RecordId::MIN).saturating_sub(kept);
    }
    garbage * JOURNAL_GARBAGE_PARTS > journal.bytes()
}

fn find_residue<'a>(
    files: &LogFiles,
    segment: &SegmentFile,
    retention: &Retention<'_>,
    ranges: &'a ErasedRanges,
) -> io::Result<Residue<'a>> {
    let (mut residue, (first, last)) = (Residue::default(), segment.bounds());
    let all = ranges.iter().flat_map(|(owner, all)| all.iter().map(move |range| (&**owner, range)));
    for (owner, range) in all.filter(|(_, range)| first <= *range.end() && *range.start() <= last) {
        let mut from = Some(*range.start());
        while let Some(start) = from {
            let mut records = segment.records_from(owner, start)?;
            records.retain(|record| range.contains(&record.id));
            from = records.last().and_then(|last| last.id.next());
            records.retain(|record| record.value.is_some());
            let Some(oldest) = records.first() else { continue };
            let first_kept = (retention.first_kept)(owner);
            if oldest.id < first_kept {
                residue.has_unkept = true;
                from = Some(first_kept);
                continue;
            }
            for chunk in records.chunks(READ_RECORDS) {
                let removed = removed_among(files, owner, chunk.iter().map(|record| record.id))?;
                if !removed.is_empty() {
                    residue.removed.entry(owner).or_default().extend(removed);
                }
            }
        }
    }
    Ok(residue)
}

/// Those of `ids` that have a removal. `ids` are in ascending order.
fn removed_among(
    files: &LogFiles,
    owner: &str,
    ids: impl ExactSizeIterator<Item = RecordId>,
) -> io::Result<Vec<RecordId>> {
    let (limit, mut removed, mut merged) = (ids.len(), Vec::new(), Vec::new());
    for id in ids {
        if merged.last().is_none_or(|(last, _)| *last < id) {
            let records = files.read(owner, id, ReadOrder::Ascending, (limit, Wanted::All))?;
            merged = records.iter().map(|record| (record.id, record.value.is_none())).collect();
        }
        removed.extend(merged.binary_search(&(id, true)).ok().map(|_| id));
    }
    Ok(removed)
}

impl LocalLog {
    /// Rewrites the files that have the values of deleted records in `ranges`, and those that
    /// consist largely of deleted records. A record is deleted if the log has its removal, or if
    /// `retention` does not keep it. Other threads can use the log meanwhile.
    ///
    /// # Errors
    /// [`StoreError`], also if the disk is too full. No record is lost.
    pub fn erase(
        &self,
        retention: &Retention<'_>,
        ranges: &ErasedRanges,
    ) -> Result<(), StoreError> {
        let journals = self.files().journals.clone();
        let is_due = |journal: &&Arc<JournalFile>| must_be_rewritten(journal, retention, ranges);
        if let Some(last) = journals.iter().rfind(is_due).map(|journal| journal.number) {
            let mut writer = self.writer.lock();
            if writer.journal.number == last {
                self.begin_journal(&mut writer).map_err(|error| self.failed(&error))?;
            }
            drop(writer);
            while self.files().journals.first().is_some_and(|first| first.number <= last) {
                if !self.maintain(retention)? {
                    return Err(self.failed(&io::Error::other("a journal cannot be rewritten yet")));
                }
            }
        }
        self.erase_in_segments(retention, ranges).map_err(|error| self.failed(&error))?;
        self.collect_garbage(retention)
    }

    fn erase_in_segments(
        &self,
        retention: &Retention<'_>,
        ranges: &ErasedRanges,
    ) -> io::Result<()> {
        let (mut checked, mut result) = (HashSet::new(), Ok(()));
        loop {
            // for one segment at a time, so that full journals need not wait for all
            let (_guard, files) = (self.maintenance.lock(), self.files());
            let is_new = |segment: &&Arc<SegmentFile>| checked.insert(segment.path.clone());
            let Some(segment) = files.segments.iter().find(is_new) else { return result };
            let erased = find_residue(&files, segment, retention, ranges).and_then(|residue| {
                if !residue.has_unkept && residue.removed.is_empty() {
                    return Ok(());
                }
                if !self.has_space_for(segment.bytes)? {
                    return Err(io::Error::new(
                        io::ErrorKind::StorageFull,
                        "the disk is nearly full",
                    ));
                }
                let is_removed = |owner: &str, id| {
                    residue.removed.get(owner).is_some_and(|removed| removed.contains(&id))
                };
                self.rewrite_without(retention, None, std::slice::from_ref(segment), &is_removed)?;
                // it has no residue, and must not be read again if the clock is wrong
                let is_result = |new: &&Arc<SegmentFile>| {
                    (new.name.partition, new.name.numbers)
                        == (segment.name.partition, segment.name.numbers)
                };
                checked.extend(
                    self.files().segments.iter().filter(is_result).map(|new| new.path.clone()),
                );
                Ok(())
            });
            // `maintain` mends a damaged segment
            result = result
                .and(erased.or_else(|error| if is_damage(&error) { Ok(()) } else { Err(error) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::{LogRecord, OwnedRecord};
    use crate::log::record_store::RecordStore;

    #[test]
    fn erased_records_are_in_no_file_and_all_others_stay() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = LocalLog::open_with(folder.path(), 4_000).expect("a log");
        let id = |micros| RecordId::new(micros, 7);
        let append = |owner: &str, micros, has_value: bool| {
            let value = has_value.then(|| format!("<text of {owner} {micros}>").into());
            let record = LogRecord { id: id(micros), value };
            log.append(&[OwnedRecord { owner: owner.into(), record }]).expect("written");
        };
        let first_kept = |owner: &str| if owner == "purged" { id(10) } else { RecordId::MIN };
        let retention =
            Retention { now: 1_000, kept: 1 << 40, expired_before: 0, first_kept: &first_kept };
        let keeping_all = Retention { first_kept: &|_| RecordId::MIN, ..retention };
        for micros in 1..=100 {
            ["kept", "purged", "removed"].into_iter().for_each(|owner| append(owner, micros, true));
            while micros < 90 && log.maintain(&keeping_all).expect("maintained") {}
        }
        [3, 100].into_iter().for_each(|micros| append("removed", micros, false));
        let is_on_disk = |text: &str| {
            let files = std::fs::read_dir(folder.path()).expect("a folder");
            let mut contents = files.map(|file| std::fs::read(file.expect("a file").path()));
            contents.any(|content| String::from_utf8_lossy(&content.expect("read")).contains(text))
        };
        let deleted = ["of purged 1>", "of purged 9>", "of removed 3>", "of removed 100>"];
        assert!(deleted.into_iter().all(is_on_disk));
        let all = || vec![RecordId::MIN..=RecordId::MAX];
        let ranges = ErasedRanges::from([("purged".into(), all()), ("removed".into(), all())]);
        log.erase(&retention, &ranges).expect("erased");
        assert_eq!(deleted.into_iter().find(|text| is_on_disk(text)), None);
        let paths = |log: &LocalLog| {
            Vec::from_iter(log.files().segments.iter().map(|file| file.path.clone()))
        };
        let before = paths(&log);
        log.erase(&retention, &ranges).expect("erased");
        assert_eq!(paths(&log), before, "nothing is rewritten again");
        drop(log);
        let log = LocalLog::open(folder.path()).expect("a log");
        let count = |owner| log.records_from(owner, RecordId::MIN, 999).expect("read").len();
        assert_eq!(["kept", "purged", "removed"].map(count), [100, 91, 98]);
    }
}
