//! Entry point for the fuzz target of the log's files.

use std::path::Path;
use std::sync::Arc;

use crate::log::journal::JournalFile;
use crate::log::record::{LogRecord, RecordId};
use crate::log::segment::{SegmentFile, SegmentName, SegmentStream};

/// Maximum number of owners, and of records of each, that are read.
const READ_MAX: usize = 64;

/// Reads a file as a journal and as a segment, in all ways, and passes the value of each
/// record to `on_value`. `salt` is the seed of the file's checksums.
pub fn read_file(path: &Path, salt: u32, on_value: fn(&[u8])) {
    let decode = |records: std::io::Result<Vec<LogRecord>>| {
        let values = records.into_iter().flatten().filter_map(|record| record.value);
        values.for_each(|value| on_value(&value));
    };
    let all = RecordId::MIN..=RecordId::MAX;
    if let Ok(journal) = JournalFile::open(path.to_owned(), 1, salt) {
        for (owner, first) in journal.owners_after("", READ_MAX) {
            decode(journal.records_from(&owner, first, READ_MAX));
            decode(journal.records_back_from(&owner, RecordId::MAX, READ_MAX));
            drop((journal.digests(&owner, &all), journal.bytes_from(&owner, first)));
        }
    }
    let name = SegmentName { partition: (0, 1), numbers: (1, 1), salt };
    let Ok(segment) = SegmentFile::open(path, name) else { return };
    for (owner, first) in segment.owners_after("", READ_MAX).unwrap_or_default() {
        decode(segment.records_from(&owner, first));
        decode(segment.records_back_from(&owner, RecordId::MAX));
        drop((segment.digests(&owner, &all), segment.bytes_from(&owner, first)));
    }
    drop(segment.garbage_share(&|_| RecordId::MAX));
    let mut parts = SegmentStream::new(Arc::new(segment));
    while let Ok(Some(_)) = parts.next_part() {}
}
