//! Merges the records of several files of the log, so that they can be written to new
//! segments. Duplicates of a record are dropped, and a removal replaces the record that it removes.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::log::journal::JournalFile;
use crate::log::record::{LogRecord, RecordId};
use crate::log::segment::{SegmentFile, SegmentStream};

/// Number of records that are read from a journal at a time.
const JOURNAL_RECORDS: usize = 64;

/// A reader that yields the records of one journal or segment, in the order of owner and id.
#[derive(Debug)]
pub(super) enum RecordStream {
    Journal(JournalStream),
    Segment(SegmentStream),
}

#[derive(Debug)]
pub(super) struct JournalStream {
    journal: Arc<JournalFile>,
    /// The content of the whole journal, from [`JournalFile::read_content`]. It is held in memory
    /// because an owner's records are scattered across the file, and reading them one by one takes
    /// several times as long. If the file could not be read in one piece, this is `None` and each
    /// record is read separately.
    content: Option<Bytes>,
    /// The owners that have unread records, each with the id of its next record. The list is sorted
    /// backwards, so the owner at its end is read next.
    owners: Vec<(Box<str>, RecordId)>,
    has_damage: bool,
}

/// One input of a merge: the reader of one file, and the next records from that file. The field
/// `records` holds the records that were read but not merged yet. They all belong to `owner`.
#[derive(Debug)]
struct StreamHead {
    stream: RecordStream,
    owner: Box<str>,
    records: VecDeque<LogRecord>,
}

impl RecordStream {
    /// Creates a stream of a journal's records. `content` is the result of
    /// [`JournalFile::read_content`]. If it is `None`, each record is read from the file.
    pub(super) fn of_journal(journal: Arc<JournalFile>, content: Option<Bytes>) -> Self {
        let mut owners = journal.owners_after("", usize::MAX);
        owners.reverse();
        Self::Journal(JournalStream { journal, content, owners, has_damage: false })
    }

    pub(super) fn of_segment(segment: Arc<SegmentFile>) -> Self {
        Self::Segment(SegmentStream::new(segment))
    }

    /// Reads the next records, which have one owner. Returns `None` at the end of the file.
    pub(super) fn next_part(&mut self) -> io::Result<Option<(Box<str>, Vec<LogRecord>)>> {
        let JournalStream { journal, content, owners, has_damage } = match self {
            Self::Segment(stream) => return stream.next_part(),
            Self::Journal(journal_stream) => journal_stream,
        };
        while let Some((owner, from)) = owners.last_mut() {
            let (records, is_damaged, last) =
                journal.intact_records_from(content.as_ref(), owner, *from, JOURNAL_RECORDS)?;
            *has_damage |= is_damaged;
            let owner = match last.and_then(RecordId::next) {
                Some(next) => {
                    *from = next;
                    owner.clone()
                }
                None => {
                    owners.pop();
                    continue;
                }
            };
            if !records.is_empty() {
                return Ok(Some((owner, records)));
            }
        }
        Ok(None)
    }

    fn has_damage(&self) -> bool {
        matches!(self, Self::Journal(JournalStream { has_damage: true, .. }))
    }
}

impl StreamHead {
    /// Reads the next records from the file, and sets `self.owner` to their owner. Returns `false`
    /// at the end of the file.
    fn refill(&mut self) -> io::Result<bool> {
        let Some((owner, records)) = self.stream.next_part()? else { return Ok(false) };
        (self.owner, self.records) = (owner, records.into());
        Ok(true)
    }
}

/// Merges the streams and calls `write` for each record, in the order of owner and id. `first_kept`
/// returns the smallest id to keep for an owner, and records with smaller ids are dropped.
///
/// `write` also gets the size of the values that were read since its last call, dropped ones included.
///
/// Returns whether a journal had damaged records, which are skipped.
///
/// # Errors
/// The errors of reading, including damage in a segment, and those of `write`.
pub(super) fn merge_streams(
    streams: Vec<RecordStream>,
    first_kept: &dyn Fn(&str) -> RecordId,
    mut write: impl FnMut(&str, LogRecord, usize) -> io::Result<()>,
) -> io::Result<bool> {
    let (mut has_damage, mut read_bytes) = (false, 0);
    let mut heads = Vec::new();
    for stream in streams {
        let mut head = StreamHead { stream, owner: Box::default(), records: VecDeque::new() };
        match head.refill()? {
            true => heads.push(head),
            false => has_damage |= head.stream.has_damage(),
        }
    }
    while let Some(owner) = heads.iter().map(|head| &head.owner).min().cloned() {
        let first_kept = first_kept(&owner);
        let mut same_owner: Vec<StreamHead> =
            heads.extract_if(.., |head| head.owner == owner).collect();
        while let Some(id) =
            same_owner.iter().filter_map(|head| head.records.front()).map(|record| record.id).min()
        {
            let mut merged: Option<LogRecord> = None;
            let mut at = 0;
            while let Some(head) = same_owner.get_mut(at) {
                if let Some(record) = head.records.pop_front_if(|record| record.id == id) {
                    read_bytes += record.value.as_ref().map_or(0, Bytes::len);
                    merged = merged.filter(|merged| merged.value.is_none()).or(Some(record));
                }
                if !head.records.is_empty() {
                    at += 1;
                    continue;
                }
                match head.refill()? {
                    true if head.owner == owner => at += 1,
                    true => heads.push(same_owner.swap_remove(at)),
                    false => has_damage |= same_owner.swap_remove(at).stream.has_damage(),
                }
            }
            if let Some(record) = merged.filter(|record| record.id >= first_kept) {
                write(&owner, record, std::mem::take(&mut read_bytes))?;
            }
        }
    }
    Ok(has_damage)
}
