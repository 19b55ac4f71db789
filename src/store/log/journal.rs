//! A journal is a file to which records are appended as they arrive.
//!
//! Records are written and synced in batches. A batch consists of one or more checksummed frames
//! (`frame`). An in-memory index locates each record, until the full journal is rewritten as
//! segment files, which are grouped by owner.
//!
//! The last record may be followed by padding: a frame of zeros, which later batches overwrite.
//! Without it, the file would grow with each batch, and each sync would also have to write the
//! file's metadata.

use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use bytes::{Bytes, BytesMut};
use jabiru_host::fs::{self, File};
use jabiru_host::hash::HashMap;
use jabiru_util::compact::CompactSort;
use parking_lot::{Mutex, RwLock};

use crate::log::frame::{
    Damage, FrameKind, HEADER_BYTES, encode_frame, encode_header_of_zeros, is_damage,
    read_exact_at, scan_frames,
};
use crate::log::record::{
    EncodedRecord, LARGE_VALUE_BYTES, LogRecord, OwnedRecord, REMOVED, RecordId, encode_group,
    for_each_record, record_digest,
};
use crate::log::segment_output::rewrite_thread;

/// The approximate size of a frame. If a frame is damaged, all its records are lost.
const FRAME_BYTES: usize = 256 << 10;

/// Two small values are read together if at most this many bytes are between them. This is an
/// unmeasured default: copying them takes less time than a system call.
const GAP_BYTES_MAX: u64 = 2 << 10;

/// Number of zero bytes that are added as padding after the last record. Later batches overwrite
/// the padding, so that the file does not grow with each batch.
///
/// This is an unmeasured default, chosen to be enough for a few hundred records.
const PADDING_BYTES: usize = 256 << 10;

/// Size of the largest batch after which new padding is written, in bytes. A larger batch is
/// usually followed by other large ones, which would use up the padding at once. This is an
/// unmeasured default.
const PADDED_BATCH_BYTES: usize = 64 << 10;

/// Step size for allocating the buffer that holds a whole journal, in bytes. The buffer's size is
/// rounded up to a multiple of this value. Full journals differ only slightly in size, so the next
/// journal usually fits into the same buffer.
const CONTENT_STEP: usize = 1 << 20;

/// Least size of the pieces of a journal that threads read at the same time, when it is rewritten.
const PIECE_BYTES: usize = 8 << 20;

/// If the write buffer has grown larger than this, its memory is freed after the write.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// An open journal, and the index of its records.
#[derive(Debug)]
pub(super) struct JournalFile {
    /// The number of the journal; later ones have greater numbers.
    pub(super) number: u64,
    pub(super) path: PathBuf,
    salt: u32,
    file: File,
    /// The offset at which the last record ends, in bytes. Padding, damaged data or an unfinished
    /// batch can follow.
    bytes: AtomicU64,
    index: RwLock<JournalIndex>,
    /// The most serious damage that was found when the file was read.
    damage: Mutex<Damage>,
    /// Whether the file had damage when it was opened, and only after its last record.
    pub(super) has_torn_end: bool,
    /// Where the records ended that had no damage before them, when the file was opened.
    pub(super) intact_bytes: u64,
}

#[derive(Debug, Default)]
struct JournalIndex {
    owners: HashMap<Box<str>, OwnerPlaces>,
    count: usize,
    /// The lowest and the highest record id, or `None` if there are no records.
    bounds: Option<(RecordId, RecordId)>,
}

/// The records of one owner, in ascending order.
#[derive(Debug, Default)]
struct OwnerPlaces {
    places: Vec<RecordPlace>,
    /// The time of the last record. A later one is added without reading `places`, whose end is
    /// seldom in the processor's cache.
    last_micros: u64,
}

/// An entry of the in-memory index, which says where a record's value is in the file. An index has
/// hundreds of thousands of these entries, and each takes 32 bytes.
#[derive(Debug, Clone, Copy)]
struct RecordPlace {
    id: RecordId,
    offset: u64,
    /// The size of the value in bytes, or [`REMOVED`] if the record is a removal and has no value.
    size: u32,
    checksum: u32,
}

impl RecordPlace {
    /// Creates the index entry for a record. `value` has the message's offset in the file and the
    /// message's bytes. For a removal, `value` is `None`.
    fn new(id: RecordId, value: Option<(u64, &[u8])>) -> Self {
        let Some((offset, value)) = value else {
            return Self { id, offset: 0, size: REMOVED, checksum: 0 };
        };
        let size = u32::try_from(value.len()).expect("checked when the record was accepted");
        Self { id, offset, size, checksum: crc32fast::hash(value) }
    }

    fn is_removal(&self) -> bool {
        self.size == REMOVED
    }

    /// The offset behind the value.
    fn end(&self) -> u64 {
        self.offset + u64::from(self.size)
    }

    fn is_small_value(&self) -> bool {
        !self.is_removal() && (self.size as usize) < LARGE_VALUE_BYTES
    }

    /// Whether one system call is to read both values.
    fn is_read_with(&self, next: &Self) -> bool {
        let gap = next.offset.checked_sub(self.end());
        self.is_small_value()
            && next.is_small_value()
            && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
    }
}

/// Appends to a journal.
#[derive(Debug)]
pub(super) struct JournalWriter {
    pub(super) journal: Arc<JournalFile>,
    /// Whether a write or a sync has failed. If so, the next batch goes to a new journal, because a
    /// later sync of this file could report success even though data was lost.
    pub(super) has_failed: bool,
    /// When the log's periodic maintenance first saw this journal, in microseconds since 1970.
    /// `None` until then. Once this time is too long ago, the maintenance begins a new journal.
    pub(super) begun: Option<u64>,
    /// The size of the file, with the padding.
    file_bytes: u64,
    buffer: Vec<u8>,
}

impl JournalIndex {
    fn insert(&mut self, owner: &str, place: RecordPlace) {
        let id = place.id;
        let (first, last) = self.bounds.unwrap_or((id, id));
        self.bounds = Some((first.min(id), last.max(id)));
        let OwnerPlaces { places, last_micros } = match self.owners.get_mut(owner) {
            Some(known) => known,
            None => self.owners.entry(owner.into()).or_default(),
        };
        if *last_micros < id.micros() || places.last().is_none_or(|last| last.id < id) {
            *last_micros = id.micros();
            places.push(place);
            self.count += 1;
            return;
        }
        match places.binary_search_by_key(&id, |place| place.id) {
            // a removal replaces its record; anything else is a second copy
            Ok(at) => {
                if place.is_removal()
                    && let Some(known) = places.get_mut(at)
                {
                    *known = place;
                }
            }
            Err(at) => {
                places.insert(at, place);
                self.count += 1;
            }
        }
    }
}

impl JournalFile {
    /// Creates an empty journal. `salt` is a random number that seeds all checksums in the file
    /// (see [`encode_frame`]).
    pub(super) fn create(path: PathBuf, number: u64, salt: u32) -> io::Result<Self> {
        let mut options = fs::OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        let (bytes, index) = (AtomicU64::new(0), RwLock::default());
        Ok(Self {
            number,
            path,
            salt,
            file,
            bytes,
            index,
            damage: Mutex::default(),
            has_torn_end: false,
            intact_bytes: 0,
        })
    }

    /// Opens a journal that this node wrote before it restarted. `number` and `salt` come from the
    /// file's name. If the file is damaged, some of its records may be lost.
    pub(super) fn open(path: PathBuf, number: u64, salt: u32) -> io::Result<Self> {
        let file = File::open(&path)?;
        let mut index = JournalIndex::default();
        let (mut end, mut has_malformed) = (0, false);
        let mut has_gap = false;
        let mut intact_bytes = 0;
        let damage = scan_frames(&file, salt, |kind, offset, payload| {
            if kind != FrameKind::Records {
                return;
            }
            let on_record = |EncodedRecord { owner, id, value }: EncodedRecord<'_>| {
                let value = value.map(|(at, size)| {
                    (offset + at as u64, payload.get(at..at + size).unwrap_or_default())
                });
                index.insert(owner, RecordPlace::new(id, value));
            };
            has_malformed |= for_each_record(payload, on_record).is_none();
            has_gap |= offset != end + HEADER_BYTES as u64;
            end = offset + payload.len() as u64;
            if !has_gap {
                intact_bytes = end;
            }
        })?;
        // a killed process may have left its last records unsynced, and here they count as stored
        let is_synced = file.sync_data().is_ok();
        let has_torn_end = damage == Damage::Content && !has_gap && !has_malformed && is_synced;
        let damage = if has_malformed || !is_synced { damage.max(Damage::Content) } else { damage };
        let (bytes, index) = (AtomicU64::new(end), RwLock::new(index));
        Ok(Self {
            number,
            path,
            salt,
            file,
            bytes,
            index,
            damage: Mutex::new(damage),
            has_torn_end,
            intact_bytes,
        })
    }

    /// The size in bytes, without the padding.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The number of records.
    pub(super) fn count(&self) -> usize {
        self.read_index(|index| index.count)
    }

    /// The most serious damage that was found when the file was read.
    pub(super) fn damage(&self) -> Damage {
        *self.damage.lock()
    }

    /// Replaces what is known of the file's damage.
    pub(super) fn set_damage(&self, damage: Damage) {
        *self.damage.lock() = damage;
    }

    /// The seed of the file's checksums.
    pub(super) fn salt(&self) -> u32 {
        self.salt
    }

    /// Whether the file begins with a zero, as no frame does.
    pub(super) fn lacks_beginning(&self) -> bool {
        let mut first = [1];
        self.file.read_exact_at(&mut first, 0).is_ok() && first == [0]
    }

    /// Returns the lowest and the highest record id, or `None` if there are no records.
    pub(super) fn bounds(&self) -> Option<(RecordId, RecordId)> {
        self.read_index(|index| index.bounds)
    }

    /// Returns up to `limit` of an owner's records whose ids are at least `from`, in ascending
    /// order.
    pub(super) fn records_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> io::Result<Vec<LogRecord>> {
        self.read_all(&self.places_from(owner, from, limit))
    }

    /// As [`Self::records_from`], but from the index alone: each value is empty.
    pub(super) fn unread_records_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Vec<LogRecord> {
        let unread = |place: &RecordPlace| LogRecord {
            id: place.id,
            value: (!place.is_removal()).then(Bytes::new),
        };
        self.places_from(owner, from, limit).iter().map(unread).collect()
    }

    /// Reads the whole journal into memory, for use with [`Self::intact_records_from`]. The buffer
    /// `memory` is reused if it is large enough. Returns `None` if the read fails, for example
    /// because the disk cannot read part of the file. Up to `threads` further threads read too.
    pub(super) fn read_content(&self, memory: BytesMut, threads: usize) -> Option<Bytes> {
        let bytes = usize::try_from(self.bytes()).ok()?;
        let mut content = match memory.capacity() >= bytes {
            true => memory,
            false => BytesMut::zeroed(bytes.next_multiple_of(CONTENT_STEP)),
        };
        content.resize(bytes, 0);
        let piece_bytes = bytes.div_ceil(threads + 1).max(PIECE_BYTES);
        let mut pieces = (0..).step_by(piece_bytes).zip(content.chunks_mut(piece_bytes));
        let read =
            |(offset, piece): (u64, &mut [u8])| read_exact_at(&self.file, piece, offset).ok();
        let first = pieces.next();
        thread::scope(|scope| {
            let begin = |piece| rewrite_thread().spawn_scoped(scope, move || read(piece)).ok();
            let threads: Vec<_> = pieces.map(begin).collect();
            first.into_iter().try_for_each(read)?;
            threads.into_iter().try_for_each(|thread| thread?.join().ok()?)
        })?;
        Some(content.freeze())
    }

    /// Reads records like [`Self::records_from`], but skips damaged records instead of failing. The
    /// records are taken from `content`, the result of [`Self::read_content`]. Without `content`,
    /// each record is read from the file.
    ///
    /// Returns:
    /// - the intact records;
    /// - whether any record was damaged;
    /// - the id of the last record examined, after which the caller can continue. It is `None` if
    ///   the owner has no records at or after `from`.
    pub(super) fn intact_records_from(
        &self,
        content: Option<&Bytes>,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> io::Result<(Vec<LogRecord>, bool, Option<RecordId>)> {
        let places = self.places_from(owner, from, limit);
        let (mut records, mut has_damage) = (Vec::with_capacity(places.len()), false);
        for place in &places {
            match self.read(*place, content) {
                Ok(record) => records.push(record),
                Err(error) if is_damage(&error) => has_damage = true,
                Err(error) => return Err(error),
            }
        }
        Ok((records, has_damage, places.last().map(|place| place.id)))
    }

    /// Returns up to `limit` of an owner's records whose ids are at most `to`, in descending order.
    pub(super) fn records_back_from(
        &self,
        owner: &str,
        to: RecordId,
        limit: usize,
    ) -> io::Result<Vec<LogRecord>> {
        let places: Vec<RecordPlace> = self.read_places(owner, |places| {
            let end = places.partition_point(|place| place.id <= to);
            places.get(end.saturating_sub(limit)..end).unwrap_or_default().to_vec()
        });
        let mut records = self.read_all(&places)?;
        records.reverse();
        Ok(records)
    }

    /// The ids of an owner's records in `range`, and the digest of each record.
    pub(super) fn digests(
        &self,
        owner: &str,
        range: &RangeInclusive<RecordId>,
    ) -> Vec<(RecordId, u64)> {
        self.read_places(owner, |places| {
            let start = places.partition_point(|place| place.id < *range.start());
            let digest = |place: &RecordPlace| record_digest(place.id, place.is_removal());
            let in_range = places.iter().skip(start).take_while(|place| place.id <= *range.end());
            in_range.map(|place| (place.id, digest(place))).collect()
        })
    }

    /// Returns the total size in bytes of an owner's records whose ids are at least `from`.
    pub(super) fn bytes_from(&self, owner: &str, from: RecordId) -> u64 {
        self.read_places(owner, |places| {
            let start = places.partition_point(|place| place.id < from);
            let values = places.iter().skip(start).filter(|place| !place.is_removal());
            values.map(|place| u64::from(place.size)).sum()
        })
    }

    /// Returns up to `limit` owners whose names sort after `after`, in sorted order. Each owner is
    /// paired with the id of its first record.
    pub(super) fn owners_after(&self, after: &str, limit: usize) -> Vec<(Box<str>, RecordId)> {
        self.read_index(|index| {
            let later = index.owners.iter().filter(|(owner, _)| &***owner > after);
            let mut later: Vec<(&Box<str>, RecordId)> = later
                .filter_map(|(owner, known)| Some((owner, known.places.first()?.id)))
                .collect();
            if later.len() > limit {
                later.select_nth_unstable(limit);
                later.truncate(limit);
            }
            later.compact_sort();
            later.into_iter().map(|(owner, first)| (owner.clone(), first)).collect()
        })
    }

    fn places_from(&self, owner: &str, from: RecordId, limit: usize) -> Vec<RecordPlace> {
        self.read_places(owner, |places| {
            let start = places.partition_point(|place| place.id < from);
            places.iter().skip(start).take(limit).copied().collect()
        })
    }

    fn read_index<T>(&self, read: impl FnOnce(&JournalIndex) -> T) -> T {
        read(&self.index.read())
    }

    fn read_places<T: Default>(&self, owner: &str, read: impl FnOnce(&[RecordPlace]) -> T) -> T {
        self.read_index(|index| index.owners.get(owner).map(|known| read(&known.places)))
            .unwrap_or_default()
    }

    /// Reads records. Small ones that are near each other in the file share a system call.
    fn read_all(&self, places: &[RecordPlace]) -> io::Result<Vec<LogRecord>> {
        let mut records = Vec::with_capacity(places.len());
        for run in places.chunk_by(RecordPlace::is_read_with) {
            let shared = self.read_run(run);
            for &place in run {
                records.push(match &shared {
                    Some((start, bytes)) => self
                        .read(RecordPlace { offset: place.offset - start, ..place }, Some(bytes))?,
                    None => self.read(place, None)?,
                });
            }
        }
        Ok(records)
    }

    /// The offset and the bytes of several values with all between them. `None` if the read fails: the
    /// fault may be in another owner's record.
    fn read_run(&self, run: &[RecordPlace]) -> Option<(u64, Bytes)> {
        let [first, .., last] = run else { return None };
        let mut bytes = vec![0; usize::try_from(last.end() - first.offset).ok()?];
        read_exact_at(&self.file, &mut bytes, first.offset).ok()?;
        Some((first.offset, bytes.into()))
    }

    /// Reads the record at `place`. `content` has the bytes of the file, if [`Self::read_content`]
    /// has read them already. If it is `None`, the record is read from the file.
    fn read(&self, place: RecordPlace, content: Option<&Bytes>) -> io::Result<LogRecord> {
        if place.is_removal() {
            return Ok(LogRecord { id: place.id, value: None });
        }
        let value = self.read_value(place, content).inspect_err(|error| {
            let mut damage = self.damage.lock();
            *damage = damage.max(Damage::of(error));
        })?;
        Ok(LogRecord { id: place.id, value: Some(value) })
    }

    fn read_value(&self, place: RecordPlace, content: Option<&Bytes>) -> io::Result<Bytes> {
        let size = usize::try_from(place.size).unwrap_or(usize::MAX);
        let in_content = |content: &Bytes| {
            let start = usize::try_from(place.offset).ok()?;
            let value = content.get(start..start.checked_add(size)?)?;
            Some(content.slice_ref(value))
        };
        let value = match content.and_then(in_content) {
            Some(value) => value,
            None => {
                let mut value = vec![0; size];
                read_exact_at(&self.file, &mut value, place.offset)?;
                value.into()
            }
        };
        let is_intact = crc32fast::hash(&value) == place.checksum;
        let damaged =
            || io::Error::new(io::ErrorKind::InvalidData, "a part of the file is damaged");
        if is_intact { Ok(value) } else { Err(damaged()) }
    }
}

impl JournalWriter {
    /// Creates a writer for `journal`, which must be empty.
    pub(super) fn new(journal: Arc<JournalFile>) -> Self {
        Self { journal, has_failed: false, begun: None, file_bytes: 0, buffer: Vec::new() }
    }

    /// Appends records and syncs the file. When this method returns successfully, the records are
    /// on disk and visible to readers.
    pub(super) fn append(&mut self, records: &[OwnedRecord]) -> io::Result<()> {
        let JournalFile { salt, file, bytes: journal_bytes, index, .. } = &*self.journal;
        let start = journal_bytes.load(Ordering::Relaxed);
        self.buffer.clear();
        let mut places = Vec::with_capacity(records.len());
        let mut rest = records.iter().peekable();
        while rest.peek().is_some() {
            encode_frame(&mut self.buffer, *salt, FrameKind::Records, |out| {
                let frame_end = out.len() + FRAME_BYTES;
                while out.len() < frame_end
                    && let Some(OwnedRecord { owner, record }) = rest.next()
                {
                    encode_group(out, owner, std::slice::from_ref(record));
                    // the value is the last part of its group, and is still in the processor's cache
                    let value = record.value.as_deref();
                    let value =
                        value.map(|value| (start + (out.len() - value.len()) as u64, value));
                    places.push(RecordPlace::new(record.id, value));
                }
            });
        }
        let end = start + self.buffer.len() as u64;
        self.file_bytes = add_padding(&mut self.buffer, *salt, end, self.file_bytes);
        let written = file.write_all_at(&self.buffer, start).and_then(|()| file.sync_data());
        if self.buffer.capacity() > BUFFER_BYTES_MAX {
            self.buffer = Vec::new();
        }
        if let Err(error) = written {
            self.has_failed = true;
            // try to keep the records of the failed batch from reappearing after a restart
            let _ = file.set_len(start);
            return Err(error);
        }
        let mut index = index.write();
        records.iter().zip(places).for_each(|(record, place)| index.insert(&record.owner, place));
        drop(index);
        journal_bytes.store(end, Ordering::Relaxed);
        Ok(())
    }
}

/// Appends padding to an encoded batch, if padding is needed. Returns the size that the file will
/// have once the batch is written.
///
/// `file_bytes` is the current size of the file. `end` is the file offset at which the batch's
/// records will end.
fn add_padding(batch: &mut Vec<u8>, salt: u32, end: u64, file_bytes: u64) -> u64 {
    let (records_bytes, header_end) = (batch.len(), end + HEADER_BYTES as u64);
    if file_bytes <= end && records_bytes > PADDED_BATCH_BYTES {
        return end;
    }
    // if the batch overwrites only part of the existing padding, the remaining zeros are already in
    // the file
    let present = file_bytes.checked_sub(header_end).and_then(|zeros| usize::try_from(zeros).ok());
    let zeros = present.unwrap_or(PADDING_BYTES);
    // journals ignore frames of this kind, also in versions that write no padding
    encode_header_of_zeros(batch, salt, FrameKind::State, zeros);
    if present.is_none() {
        batch.resize(batch.len() + zeros, 0);
    }
    header_end + zeros as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_sorts_records_and_drops_second_copies() {
        let mut index = JournalIndex::default();
        for (micros, random) in [(0, 1), (5, 5), (3, 1), (4, 1), (5, 2), (5, 7), (5, 7), (6, 1)] {
            index.insert("a@b", RecordPlace::new(RecordId::new(micros, random), None));
        }
        let places = &index.owners.get("a@b").expect("an owner").places;
        assert!(places.is_sorted_by_key(|place| place.id));
        assert_eq!((places.len(), index.count), (7, 7));
    }

    #[test]
    fn content_of_several_pieces_is_that_of_the_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let journal = JournalFile::create(folder.path().join("journal"), 1, 7).expect("a file");
        let mut writer = JournalWriter::new(Arc::new(journal));
        let record = |number: u8| {
            let (id, value) = (RecordId::new(number.into(), 1), vec![number; 400_000]);
            OwnedRecord { owner: "a@b".into(), record: LogRecord { id, value: Some(value.into()) } }
        };
        writer.append(&(1..60).map(record).collect::<Vec<_>>()).expect("written");
        let content = writer.journal.read_content(BytesMut::new(), 3).expect("readable");
        assert!(content.len() > 2 * PIECE_BYTES);
        assert!(content == std::fs::read(&writer.journal.path).expect("readable"));
        // the last piece cannot be read
        writer.journal.file.set_len(2 * PIECE_BYTES as u64).expect("cut");
        assert!(writer.journal.read_content(BytesMut::new(), 3).is_none());
    }

    #[test]
    fn archive_log_padding_is_replaced_without_damage() {
        const SALT: u32 = 7;
        // the second batch leaves so many bytes of the padding, with and without room for a header
        for left in 0..2 * HEADER_BYTES as u64 {
            let file = tempfile::tempfile().map(File::from).expect("a file");
            let (mut end, mut file_bytes) = (0, 0);
            for number in 1..=4 {
                let payload_bytes = match number {
                    2 => file_bytes - end - HEADER_BYTES as u64 - left,
                    _ => 100,
                };
                let payload = vec![b'x'; usize::try_from(payload_bytes).expect("small")];
                let (mut batch, start) = (Vec::new(), end);
                encode_frame(&mut batch, SALT, FrameKind::Records, |out| out.extend(payload));
                end += batch.len() as u64;
                file_bytes = add_padding(&mut batch, SALT, end, file_bytes);
                file.write_all_at(&batch, start).expect("written");
                assert_eq!(file.metadata().expect("a file").len(), file_bytes);
                let (mut found, mut found_end) = (0, 0);
                let damage = scan_frames(&file, SALT, |kind, offset, payload| {
                    if kind == FrameKind::Records {
                        (found, found_end) = (found + 1, offset + payload.len() as u64);
                    }
                });
                assert_eq!(damage.expect("readable"), Damage::None, "{left} left, batch {number}");
                assert_eq!((found, found_end), (number, end), "{left} left");
            }
        }
    }
}
