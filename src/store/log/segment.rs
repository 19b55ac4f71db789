//! Segments: immutable files of the log, with records sorted by owner and id.
//!
//! A segment consists of frames, which are blocks with checksums. A part is a frame with some
//! kilobytes of consecutive records of one owner. After every few parts comes an index frame, which
//! holds the locations of those parts. The last frame lists the index frames, and is kept in memory
//! while the segment is open. The last 12 bytes of the file are the offset of the last frame (u64,
//! little endian) and its size (u32).

use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use jabiru_host::fs::{self, File};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::frame::{Damage, FrameKind, FramePlace, read_frame, scan_frames};
use crate::log::record::{EncodedRecord, LogRecord, RecordId, for_each_record};
use crate::log::segment_output::{FrameContent, SegmentOutput};

/// Approximate size of a part, in bytes. With this size, a page of 50 messages usually takes one
/// read.
const PART_BYTES: usize = 32 << 10;
const _: () = assert!(PART_BYTES <= crate::log::record::LARGE_VALUE_BYTES);

/// Maximum number of records in a part. Normally a part is limited by its size (`PART_BYTES`). This
/// limit is reached first only if the records are very short.
const PART_RECORDS_MAX: usize = 1_024;

/// Number of parts that an index frame describes. A lookup reads and decodes one such frame.
const INDEX_PARTS: usize = 24;

/// Size of the file's trailer, which holds the offset and the size of the last frame.
const END_BYTES: usize = 12;

/// Describes a part of a segment: where it is, its owner, and the ids of its first and last record.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct SegmentPart<'a> {
    owner: &'a str,
    pub(super) first: RecordId,
    pub(super) last: RecordId,
    /// The part's digest: the sum of the checksums of its records.
    pub(super) digest: u64,
    offset: u64,
    bytes: u32,
}

/// The location of an index frame in the file, with the owner and the id of the first record that
/// it covers.
#[derive(Debug, Serialize, Deserialize)]
struct IndexFrame {
    owner: Box<str>,
    first: RecordId,
    offset: u64,
    bytes: u32,
}

/// The content of a segment's last frame: the list of index frames, the number of records, and the
/// smallest and largest record id.
#[derive(Debug, Serialize, Deserialize)]
struct SegmentContents {
    frames: Vec<IndexFrame>,
    records: u64,
    first: RecordId,
    last: RecordId,
}

/// The properties of a segment that are encoded in its file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SegmentName {
    /// The time span that the segment covers, as start and length. Both are in microseconds, and
    /// the start is counted from 1970.
    pub(super) partition: (u64, u64),
    /// The numbers of the first and the last journal whose records are in the segment.
    pub(super) numbers: (u64, u64),
    pub(super) salt: u32,
}

/// An open segment.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) name: SegmentName,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    file: File,
    contents: SegmentContents,
    /// The most serious damage that was found when the file was read.
    damage: Mutex<Damage>,
}

/// Writes a segment. Records must come in the order of owners and ids, each id once. If the writer
/// is dropped before [`Self::finish`] has returned a segment, its file is removed.
#[derive(Debug)]
pub(super) struct SegmentWriter {
    name: SegmentName,
    path: PathBuf,
    new_path: PathBuf,
    pub(super) output: SegmentOutput,
    owner: Box<str>,
    records: Vec<LogRecord>,
    records_bytes: usize,
    /// The owners of the entries in `parts`, in the same order. The entries' own `owner` fields
    /// stay empty. Both lists cover only the parts written since the last index frame.
    part_owners: Vec<Box<str>>,
    parts: Vec<SegmentPart<'static>>,
    contents: SegmentContents,
    /// The file has its final name.
    is_finished: bool,
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl SegmentName {
    /// The name of the file.
    pub(super) fn file_name(&self) -> String {
        let Self { partition: (start, micros), numbers: (first, last), salt } = self;
        format!("{start:016x}-{micros:x}-{first:x}-{last:x}-{salt:08x}.segment")
    }

    /// Parses a file name. Returns `None` if it is not the name of a segment.
    pub(super) fn parse(file_name: &str) -> Option<Self> {
        let numbers = file_name.strip_suffix(".segment")?.split('-');
        let numbers: Result<Vec<u64>, _> =
            numbers.map(|digits| u64::from_str_radix(digits, 16)).collect();
        let [start, micros, first, last, salt] = numbers.ok()?.try_into().ok()?;
        let salt = u32::try_from(salt).ok()?;
        let name = Self { partition: (start, micros), numbers: (first, last), salt };
        (name.file_name() == file_name && first <= last).then_some(name)
    }

    /// Whether this segment has been merged into `other`, and is therefore no longer needed. The
    /// names show this: both have the same time span, and `other` covers a wider range of journal
    /// numbers that includes this segment's range.
    pub(super) fn is_part_of(&self, other: &Self) -> bool {
        self.numbers != other.numbers
            && self.partition == other.partition
            && other.numbers.0 <= self.numbers.0
            && self.numbers.1 <= other.numbers.1
    }
}

impl SegmentFile {
    /// Opens a segment.
    ///
    /// # Errors
    /// Errors of the operating system; [`Damage::of`] tells which of them mean that the file is
    /// damaged.
    pub(super) fn open(path: &Path, name: SegmentName) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let end_offset =
            bytes.checked_sub(END_BYTES as u64).ok_or_else(|| invalid("the file is too short"))?;
        let mut end = [0; END_BYTES];
        file.read_exact_at(&mut end, end_offset)?;
        let [a, b, c, d, e, f, g, h, length @ ..] = end;
        let offset = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if offset.checked_add(length as u64) != Some(end_offset) {
            return Err(invalid("the end of the file is damaged"));
        }
        let place = FramePlace { offset, bytes: length };
        let contents = read_frame(&file, name.salt, FrameKind::Contents, place)?;
        let contents =
            postcard::from_bytes(&contents).map_err(|_| invalid("malformed contents"))?;
        Ok(Self { name, path: path.to_owned(), bytes, file, contents, damage: Mutex::default() })
    }

    /// The number of records.
    pub(super) fn count(&self) -> u64 {
        self.contents.records
    }

    /// The least and the greatest id of the records.
    pub(super) fn bounds(&self) -> (RecordId, RecordId) {
        (self.contents.first, self.contents.last)
    }

    /// The most serious damage that was found when the file was read.
    pub(super) fn damage(&self) -> Damage {
        *self.damage.lock()
    }

    /// Replaces what is known of the file's damage.
    pub(super) fn set_damage(&self, damage: Damage) {
        *self.damage.lock() = damage;
    }

    /// Records that a read has found damage.
    pub(super) fn note_damage(&self, found: Damage) {
        let mut damage = self.damage.lock();
        *damage = damage.max(found);
    }

    /// Reads some of an owner's records forwards, starting at the id `from`. The result begins with
    /// the first record whose id is at least `from`. It ends where that record's part ends. An
    /// empty list means that there are no more records.
    pub(super) fn records_from(&self, owner: &str, from: RecordId) -> io::Result<Vec<LogRecord>> {
        let mut found = None;
        self.visit_parts(owner, from, |part| {
            if part.owner == owner && part.last >= from {
                found = Some(part.place());
            }
            found.is_none() && part.owner <= owner
        })?;
        let Some(place) = found else { return Ok(Vec::new()) };
        let mut records = self.read_part(place)?;
        records.retain(|record| record.id >= from);
        Ok(records)
    }

    /// Reads some of an owner's records backwards, starting at the id `to`. The result begins with
    /// the last record whose id is at most `to`. It runs back to the beginning of that record's
    /// part. An empty list means that there are no more records.
    pub(super) fn records_back_from(
        &self,
        owner: &str,
        to: RecordId,
    ) -> io::Result<Vec<LogRecord>> {
        let mut found = None;
        for frame in (0..=self.index_frame_of(owner, to)).rev() {
            let index = self.read_index_frame(frame)?;
            let parts = self.parse_index_frame(&index)?;
            // the last part that begins at or before the wanted position
            let before = parts.iter().rfind(|part| (part.owner, part.first) <= (owner, to));
            if let Some(part) = before {
                found = Some(part).filter(|part| part.owner == owner).map(SegmentPart::place);
                break;
            }
        }
        let Some(place) = found else { return Ok(Vec::new()) };
        let mut records = self.read_part(place)?;
        records.retain(|record| record.id <= to);
        records.reverse();
        Ok(records)
    }

    /// Lists the parts that have records of `owner` in `range`. Each entry is a part's first id,
    /// its last id and its digest, a checksum of its records.
    pub(super) fn digests(
        &self,
        owner: &str,
        range: &RangeInclusive<RecordId>,
    ) -> io::Result<Vec<(RecordId, RecordId, u64)>> {
        let mut found = Vec::new();
        self.visit_parts(owner, *range.start(), |part| {
            let is_wanted = part.owner == owner && part.first <= *range.end();
            if is_wanted && part.last >= *range.start() {
                found.push((part.first, part.last, part.digest));
            }
            is_wanted || part.owner < owner
        })?;
        Ok(found)
    }

    /// Returns the size, in bytes, of an owner's records whose ids are at least `from`. It counts
    /// whole parts, so it may include some earlier records.
    pub(super) fn bytes_from(&self, owner: &str, from: RecordId) -> io::Result<u64> {
        let mut bytes = 0;
        self.visit_parts(owner, from, |part| {
            let is_wanted = part.owner == owner && part.last >= from;
            bytes += if is_wanted { u64::from(part.bytes) } else { 0 };
            part.owner <= owner
        })?;
        Ok(bytes)
    }

    /// Returns up to `limit` owners, sorted by name and beginning after the name `after`. Each
    /// comes with the id of its first record.
    pub(super) fn owners_after(
        &self,
        after: &str,
        limit: usize,
    ) -> io::Result<Vec<(Box<str>, RecordId)>> {
        let mut owners: Vec<(Box<str>, RecordId)> = Vec::new();
        self.visit_parts(after, RecordId::MAX, |part| {
            let is_known = owners.last().is_some_and(|(last, _)| **last == *part.owner);
            if part.owner > after && !is_known && owners.len() < limit {
                owners.push((part.owner.into(), part.first));
            }
            owners.len() < limit
        })?;
        Ok(owners)
    }

    /// Calls `visit` with the owner of each part that may have records in `range`.
    pub(super) fn visit_owners_within(
        &self,
        range: &Range<RecordId>,
        mut visit: impl FnMut(&str),
    ) -> io::Result<()> {
        let overlaps = |first: RecordId, last: RecordId| first < range.end && last >= range.start;
        if overlaps(self.contents.first, self.contents.last) {
            self.visit_parts("", RecordId::MIN, |part| {
                if overlaps(part.first, part.last) {
                    visit(part.owner);
                }
                true
            })?;
        }
        Ok(())
    }

    /// Returns the fraction of the file, from 0 to 1, that is taken up by obsolete parts.
    /// `first_kept` returns the smallest id to keep for an owner. A part is obsolete if all its
    /// records have smaller ids.
    pub(super) fn garbage_share(&self, first_kept: &dyn Fn(&str) -> RecordId) -> io::Result<f64> {
        let (mut garbage_bytes, mut owner, mut first) = (0, Box::<str>::default(), RecordId::MIN);
        self.visit_parts("", RecordId::MIN, |part| {
            if *owner != *part.owner {
                (owner, first) = (part.owner.into(), first_kept(part.owner));
            }
            garbage_bytes += if part.last < first { u64::from(part.bytes) } else { 0 };
            true
        })?;
        Ok(garbage_bytes as f64 / self.bytes.max(1) as f64)
    }

    /// Calls `on_part` for one part after another, until `on_part` returns `false` or the segment
    /// ends.
    ///
    /// The scan begins at or shortly before the place of the record with this `owner` and the id
    /// `from`. So `on_part` may first get some parts with earlier records, and must skip those
    /// parts.
    fn visit_parts(
        &self,
        owner: &str,
        from: RecordId,
        mut on_part: impl FnMut(&SegmentPart<'_>) -> bool,
    ) -> io::Result<()> {
        for frame in self.index_frame_of(owner, from)..self.contents.frames.len() {
            let index = self.read_index_frame(frame)?;
            if !self.parse_index_frame(&index)?.iter().all(&mut on_part) {
                break;
            }
        }
        Ok(())
    }

    /// Finds the index frame at which a search for the record `id` of `owner` must start. Returns
    /// the frame's position in `contents.frames`.
    ///
    /// Each index frame covers a range of records. The result is the last index frame whose range
    /// begins at or before the wanted record. If there is none, the result is 0.
    fn index_frame_of(&self, owner: &str, id: RecordId) -> usize {
        let is_before = |frame: &IndexFrame| (&*frame.owner, frame.first) <= (owner, id);
        self.contents.frames.partition_point(is_before).saturating_sub(1)
    }

    fn read_index_frame(&self, number: usize) -> io::Result<Bytes> {
        let Some(frame) = self.contents.frames.get(number) else { return Ok(Bytes::new()) };
        let bytes = usize::try_from(frame.bytes).unwrap_or(usize::MAX);
        self.read(FrameKind::Index, FramePlace { offset: frame.offset, bytes })
    }

    /// The parts that an index frame describes.
    fn parse_index_frame<'a>(&self, payload: &'a [u8]) -> io::Result<Vec<SegmentPart<'a>>> {
        if payload.is_empty() {
            return Ok(Vec::new());
        }
        self.checked(postcard::from_bytes(payload).map_err(|_| invalid("malformed index")))
    }

    fn read_part(&self, place: FramePlace) -> io::Result<Vec<LogRecord>> {
        let payload = self.read(FrameKind::Records, place)?;
        let mut records = Vec::new();
        let decoded = decode_part(&payload, |_, record| records.push(record));
        self.checked(decoded.ok_or_else(|| invalid("malformed records")))?;
        Ok(records)
    }

    fn read(&self, kind: FrameKind, place: FramePlace) -> io::Result<Bytes> {
        self.checked(read_frame(&self.file, self.name.salt, kind, place))
    }

    fn checked<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| self.note_damage(Damage::of(error)))
    }
}

/// Decodes a part and calls `on_record` with each record and its owner. Returns `None` if the part
/// is malformed.
fn decode_part(payload: &Bytes, mut on_record: impl FnMut(&str, LogRecord)) -> Option<()> {
    for_each_record(payload, |EncodedRecord { owner, id, value }: EncodedRecord<'_>| {
        let value = value.map(|(offset, size)| payload.slice(offset..offset + size));
        on_record(owner, LogRecord { id, value });
    })
}

/// Copies the intact records of a damaged segment to a new segment. Returns the new segment and the
/// kind of damage that was found. If no record is intact, the returned segment is `None`. The
/// damaged file is not deleted.
///
/// # Errors
/// Errors of the operating system, such as missing permissions or a full disk. Corrupt or
/// unreadable frames cause no error: they are skipped, and reported as damage.
pub(super) fn rewrite_damaged(
    folder: &Path,
    name: SegmentName,
) -> io::Result<(Option<SegmentFile>, Damage)> {
    let file = match File::open(folder.join(name.file_name())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok((None, Damage::Content));
        }
        file => file?,
    };
    // the salt distinguishes the names of the two files
    let new_name = SegmentName { salt: name.salt.wrapping_add(1), ..name };
    let mut writer = SegmentWriter::create(folder, new_name, 0)?;
    let mut written = Ok(());
    // the frames are in the order of the records, so the new segment is too
    let damage = scan_frames(&file, name.salt, |kind, _, payload| {
        if kind != FrameKind::Records {
            return;
        }
        let decoded = decode_part(payload, |owner, record| {
            if written.is_ok() {
                written = writer.push(owner, record);
            }
        });
        debug_assert!(decoded.is_some(), "its checksum is right");
    })?;
    written?;
    let mended = if writer.is_empty() { None } else { Some(writer.finish()?) };
    Ok((mended, damage))
}

impl SegmentPart<'_> {
    fn place(&self) -> FramePlace {
        let bytes = usize::try_from(self.bytes).unwrap_or(usize::MAX);
        FramePlace { offset: self.offset, bytes }
    }
}

/// Reads all records of a segment in order.
#[derive(Debug)]
pub(super) struct SegmentStream {
    segment: Arc<SegmentFile>,
    next_frame: usize,
    /// The owner and the location of each unread part of the current index frame. The part to read
    /// next is at the end of the list.
    parts: Vec<(Box<str>, FramePlace)>,
}

impl SegmentStream {
    pub(super) fn new(segment: Arc<SegmentFile>) -> Self {
        Self { segment, next_frame: 0, parts: Vec::new() }
    }

    /// Returns the owner and the records of the next part, or `None` at the end of the segment.
    pub(super) fn next_part(&mut self) -> io::Result<Option<(Box<str>, Vec<LogRecord>)>> {
        while self.parts.is_empty() {
            if self.next_frame >= self.segment.contents.frames.len() {
                return Ok(None);
            }
            let index = self.segment.read_index_frame(self.next_frame)?;
            self.next_frame += 1;
            let parts = self.segment.parse_index_frame(&index)?;
            self.parts = parts.iter().rev().map(|part| (part.owner.into(), part.place())).collect();
        }
        let Some((owner, place)) = self.parts.pop() else { return Ok(None) };
        Ok(Some((owner, self.segment.read_part(place)?)))
    }
}

impl SegmentWriter {
    /// Begins a new file. It gets its final name when it is complete. `threads` further ones write it.
    pub(super) fn create(folder: &Path, name: SegmentName, threads: usize) -> io::Result<Self> {
        let path = folder.join(name.file_name());
        let new_path = path.with_extension("new");
        let mut options = fs::OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&new_path)?;
        Ok(Self {
            name,
            path,
            new_path,
            output: SegmentOutput::new(file, name.salt, threads),
            owner: Box::default(),
            records: Vec::new(),
            records_bytes: 0,
            part_owners: Vec::new(),
            parts: Vec::new(),
            contents: SegmentContents {
                frames: Vec::new(),
                records: 0,
                first: RecordId::MAX,
                last: RecordId::MIN,
            },
            is_finished: false,
        })
    }

    fn is_empty(&self) -> bool {
        self.records.is_empty() && self.contents.records == 0
    }

    /// Adds a record. It must follow the previous one in the order of owners and ids.
    pub(super) fn push(&mut self, owner: &str, record: LogRecord) -> io::Result<()> {
        let is_full = self.records_bytes >= PART_BYTES || self.records.len() >= PART_RECORDS_MAX;
        if is_full || *self.owner != *owner {
            self.write_part()?;
        }
        if *self.owner != *owner {
            self.owner = owner.into();
        }
        self.records_bytes += record.value.as_ref().map_or(0, Bytes::len);
        self.records.push(record);
        Ok(())
    }

    /// Completes the file and opens it.
    pub(super) fn finish(mut self) -> io::Result<SegmentFile> {
        self.write_part()?;
        self.write_index_frame()?;
        let contents = postcard::to_vec(&self.contents).map_err(io::Error::other)?;
        let (offset, length) =
            self.output.push(FrameContent::Encoded(FrameKind::Contents, contents))?;
        self.output.finish(&[&offset.to_le_bytes()[..], &length.to_le_bytes()].concat())?;
        let mut segment = SegmentFile::open(&self.new_path, self.name)?;
        fs::rename(&self.new_path, &self.path)?;
        self.is_finished = true;
        segment.path.clone_from(&self.path);
        Ok(segment)
    }

    fn write_part(&mut self) -> io::Result<()> {
        let records = std::mem::take(&mut self.records);
        let Some((first, last)) = records.first().zip(records.last()) else { return Ok(()) };
        let (first, last) = (first.id, last.id);
        let digest = records.iter().fold(0, |sum: u64, record| sum.wrapping_add(record.digest()));
        self.contents.records += records.len() as u64;
        let (offset, bytes) = self.output.push(FrameContent::Part(self.owner.clone(), records))?;
        self.parts.push(SegmentPart { owner: "", first, last, digest, offset, bytes });
        self.part_owners.push(self.owner.clone());
        self.contents.first = self.contents.first.min(first);
        self.contents.last = self.contents.last.max(last);
        self.records_bytes = 0;
        if self.parts.len() >= INDEX_PARTS {
            self.write_index_frame()?;
        }
        Ok(())
    }

    fn write_index_frame(&mut self) -> io::Result<()> {
        let (owners, parts) =
            (std::mem::take(&mut self.part_owners), std::mem::take(&mut self.parts));
        let with_owner = |(part, owner)| SegmentPart { owner, ..part };
        let parts: Vec<SegmentPart<'_>> =
            parts.into_iter().zip(owners.iter().map(|owner| &**owner)).map(with_owner).collect();
        let Some(first) = parts.first() else { return Ok(()) };
        let index = postcard::to_vec(&parts).map_err(io::Error::other)?;
        let (offset, bytes) = self.output.push(FrameContent::Encoded(FrameKind::Index, index))?;
        let (owner, first) = (first.owner.into(), first.first);
        self.contents.frames.push(IndexFrame { owner, first, offset, bytes });
        Ok(())
    }
}

impl Drop for SegmentWriter {
    fn drop(&mut self) {
        if !self.is_finished {
            // a file that stays is removed at the next start
            let _ = fs::remove_file(&self.new_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn archive_log_segments_keep_their_format() {
        const START: u64 = 1_789_776_000_000_000;
        let folder = tempfile::tempdir().expect("a folder");
        let name =
            SegmentName { partition: (START, 302_400_000_000), numbers: (1, 300), salt: 0x2a };
        let record = |micros, value: Option<&'static str>| LogRecord {
            id: RecordId::new(START + micros, 300),
            value: value.map(|value| Bytes::from_static(value.as_bytes())),
        };
        let records = [
            ("juliet@im", vec![record(1, Some("x")), record(2, None)]),
            ("romeo@im", vec![record(1, Some("")), record(300, Some("a longer value"))]),
        ];
        let mut writer = SegmentWriter::create(folder.path(), name, 0).expect("a file");
        for (owner, records) in &records {
            for record in records {
                writer.push(owner, record.clone()).expect("written");
            }
        }
        let segment = writer.finish().expect("written");
        for (owner, records) in &records {
            let found = segment.records_from(owner, RecordId::MIN).expect("readable");
            assert_eq!(found, *records, "{owner}");
        }
        assert_eq!(SegmentName::parse(&name.file_name()), Some(name));
        let mut wire_format = WireFormatTest::load("archive", "segments of the log");
        wire_format.check_encoding("the name of a file", name.file_name().as_bytes());
        let bytes = std::fs::read(&segment.path).expect("readable");
        wire_format.check_encoding("a file", &bytes);
        wire_format.finish();
    }
}
