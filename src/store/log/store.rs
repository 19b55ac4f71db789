//! The log on the disk of one node.
//!
//! New records are appended to a file called a journal (`journal`). A full journal is rewritten as
//! segments (`segment`), which are files sorted by owner and id. Each segment covers one time span.
//! Segments of the same span are merged, and a segment is deleted when all its records have
//! expired.
//!
//! The marks of `comparison` are stored here too. An epoch is one run of the log, from opening to
//! closing.
//!
//! A crash may leave obsolete files behind, or two files with the same records. Both are harmless,
//! because reads merge duplicate records, and [`LocalLog::open`] removes such files. If a file is
//! damaged, its intact records are kept, and [`LocalLog::take_loss`] reports that the lost
//! records must be fetched from other nodes. A file that the disk could not read is set aside
//! instead of deleted, and is read again from time to time. `integrity` looks for damage.

mod integrity;

mod erasure;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use jabiru_host::fs::{self, File};
use jabiru_util::compact::CompactSort;
use jabiru_util::folders::{create_synced_folder, sync_folder};
use jabiru_util::{info, warn};
use parking_lot::{Mutex, RwLock};

pub use self::erasure::ErasedRanges;
use self::integrity::Integrity;
pub use self::integrity::Scrub;
use crate::engine::StoreError;
use crate::log::frame::{Damage, FrameKind, is_damage, scan_frames};
use crate::log::journal::{JournalFile, JournalWriter};
use crate::log::record::{LogRecord, OwnedRecord, RecordId, decode_records};
use crate::log::record_store::{OwnerPage, RangeDigest, RecordStore, StorePosition};
use crate::log::rewrite::{RecordStream, merge_streams};
use crate::log::segment::{SegmentFile, SegmentName, SegmentWriter, rewrite_damaged};
use crate::log::state_file::{read_state_file, replace_state_file};

/// Size at which a journal is full and is rewritten as segments, in bytes. The whole journal is
/// held in memory during the rewrite.
const JOURNAL_BYTES: u64 = 64 << 20;

/// How long the buffer for rewriting journals is kept after its last use, in microseconds.
///
/// Each full journal is read into this buffer, on a busy node every few seconds. On a virtual
/// machine, allocating a new buffer can take several times as long as the read. The value is an
/// unmeasured default: if a journal takes longer than 30 seconds to fill, the allocation time
/// hardly matters.
const JOURNAL_MEMORY_MICROS: u64 = 30_000_000;

/// Number of records at which a journal is full and is rewritten. This limits the journal's
/// in-memory index, which takes about 32 bytes per record.
const JOURNAL_RECORDS_MAX: usize = 500_000;

/// Number of full journals that may wait to be rewritten before appends are slowed down
/// ([`CATCH_UP_PAUSE`]). For this limit, every [`JOURNAL_RECORDS_MAX`] records in journals count as
/// one full journal.
///
/// Each journal has an index in memory. Without the limit, these indexes could fill the memory.
const FULL_JOURNALS_MAX: usize = 5;

/// Delay of an append while too many full journals wait to be rewritten. The delay applies once for
/// each journal beyond [`FULL_JOURNALS_MAX`]: two journals too many double it.
///
/// This is an unmeasured default. With appends of 8 MiB, a single delay limits writes to 80 MiB a
/// second.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// Maximum delay of an append while too many full journals wait to be rewritten.
///
/// This node treats its disk as failing if an append takes several seconds. The delay must stay
/// well below that time.
const CATCH_UP_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Threshold for merging the segments of the current time span: they are merged when there are this
/// many. A smaller number would rewrite records more often. A larger number would make reads search
/// more files.
const MERGED_SEGMENTS: usize = 16;

/// Number of segments at which the segments of a past time span are merged.
///
/// A past span gets hardly any new segments. With the higher threshold `MERGED_SEGMENTS`, its
/// remaining segments would usually never be merged.
const MERGED_OLD_SEGMENTS: usize = 4;

/// Maximum size of the segment that a merge produces, in bytes. A merge temporarily needs free disk
/// space equal to the size of its input files.
const MERGED_BYTES_MAX: u64 = 4 << 30;

/// Approximate ratio between the segment sizes of two adjacent size classes. Segments are grouped
/// into classes by size, and only segments of the same class are merged.
const SIZE_RATIO: u64 = 8;

/// Size in bytes below which all segments count as equally large. Only segments of similar size are
/// merged with each other (see `SIZE_RATIO`).
const SIZE_MIN: u64 = 64 << 10;

/// A segment is rewritten if more than this fraction of it consists of deleted records.
const GARBAGE_SHARE_MAX: f64 = 0.5;

/// Number of records that are read at a time when a digest must be computed from individual
/// records.
const READ_RECORDS: usize = 256;

/// Maximum number of [`Epoch`]s that the log remembers. Other nodes ask which archives have changed
/// since some point in an epoch. If that epoch is forgotten, the log reports all archives.
const EPOCHS_MAX: usize = 1_024;

/// Disk space that must remain free when files are rewritten, in bytes. This is an unmeasured
/// default, chosen to hold a few minutes of new records.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The name of the file with the list of [`Epoch`]s.
const EPOCHS_FILE: &str = "epochs";

/// The name of the file with the marks: the results of comparisons with other nodes.
const MARKS_FILE: &str = "marks";

/// The name of an empty file whose presence means that this node may have lost records. It keeps
/// the loss from being forgotten in a crash.
///
/// The file is created before a damaged log file is replaced. At that point, the saved marks still
/// say that this node has the lost records. The file is deleted once the module `replication` has
/// learned of the loss and has saved new marks.
const LOSS_FILE: &str = "loss";

/// The extension that is appended to a file's name if the disk could not read all of the file.
const UNREADABLE: &str = "unreadable";

/// Approximate size of the batches in which recovered records are stored, in bytes. Records are
/// recovered when a file that was set aside ([`UNREADABLE`]) can be read again.
const READ_AGAIN_BYTES: usize = 8 << 20;

/// Size of the test file that is written to check whether the disk accepts writes, in bytes. It is
/// larger than a typical write to the journal, including the journal's padding. With a smaller
/// file, a nearly full disk would pass the test and then fail again on the next write.
const PROBE_BYTES: usize = 512 << 10;

/// The log on the disk of this node.
#[derive(Debug)]
pub struct LocalLog {
    folder: PathBuf,
    place: Arc<str>,
    /// Locked as long as the log is open, so that no other process opens it.
    lock: Mutex<Option<File>>,
    /// The size at which a journal is rewritten.
    journal_bytes: u64,
    /// How many further threads a rewrite may use.
    rewrite_threads: usize,
    epochs: Vec<Epoch>,
    writer: Mutex<JournalWriter>,
    files: RwLock<Arc<LogFiles>>,
    /// The buffer for rewriting journals. Its lock is held during every rewrite of files, so that
    /// only one thread rewrites at a time.
    maintenance: Mutex<JournalMemory>,
    has_loss: AtomicBool,
    is_only_torn: AtomicBool,
    marks: Mutex<MarksState>,
    /// Files that were set aside because the disk could not read them, and are due for another
    /// attempt.
    unreadable: Mutex<Vec<PathBuf>>,
    integrity: Integrity,
}

/// A reusable buffer that holds a journal's content during a rewrite. The buffer is freed when it
/// has not been used for [`JOURNAL_MEMORY_MICROS`], and at once if journals take longer to fill.
#[derive(Debug, Default)]
struct JournalMemory {
    buffer: BytesMut,
    /// When `buffer` was last used to rewrite a journal, in microseconds since 1970.
    used_at: u64,
}

impl JournalMemory {
    /// Whether another rewrite is likely soon after that of a journal with these first and last ids.
    fn is_needed_again(&self, bounds: Option<(RecordId, RecordId)>, now: u64) -> bool {
        let span = bounds.map(|(first, last)| last.micros().abs_diff(first.micros()));
        // imports and repairs fill journals quickly with old records
        span.is_some_and(|span| span <= JOURNAL_MEMORY_MICROS)
            || self.used_at.abs_diff(now) <= JOURNAL_MEMORY_MICROS
    }
}

/// State that prevents outdated marks from being saved. Marks say that this node has certain
/// records, so they become outdated when this node loses records.
#[derive(Debug, Default)]
struct MarksState {
    /// The number of the oldest version of the marks that may still be saved. The caller of
    /// `LocalLog::save_marks` numbers the versions in ascending order. That method ignores a
    /// version whose number is below this field.
    first_number: u64,
    loss: LossState,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum LossState {
    #[default]
    None,
    /// Damage has destroyed records, and the module `replication` has not been told yet.
    ///
    /// That module's marks still say that this node has the lost records. If those marks were
    /// saved, this node might never fetch the records again. So no marks are saved in this state.
    Unreported,
    /// The module `replication` has been told of the loss. Its new marks no longer say that this
    /// node has the lost records. [`LOSS_FILE`] is deleted as soon as new marks are saved.
    Reported,
}

/// One run of the log, from opening to closing. `first_journal` is the number of the first journal
/// created in the run. `id` is random, and appears in each [`StorePosition`] taken during the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Epoch {
    id: u64,
    first_journal: u64,
}

/// A snapshot of the list of journals and segments. If files are replaced during a read, the reader
/// continues with its snapshot.
#[derive(Debug, Clone, Default)]
struct LogFiles {
    /// New records go to the last journal.
    journals: Vec<Arc<JournalFile>>,
    segments: Vec<Arc<SegmentFile>>,
}

/// Which records are kept.
pub struct Retention<'a> {
    /// The present time in microseconds since 1970.
    pub now: u64,
    /// How long records are kept, in microseconds. The time span that one segment covers depends on
    /// it: see `partition_micros`.
    pub kept: u64,
    /// Records from before this time, in microseconds since 1970, are deleted.
    pub expired_before: u64,
    /// Returns the smallest id that is kept in an owner's archive. Records with smaller ids were
    /// deleted.
    pub first_kept: &'a dyn Fn(&str) -> RecordId,
}

/// The size of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogSize {
    /// The number of stored records. A record that is in two files counts twice until the files are
    /// merged.
    pub records: u64,
    /// The number of files with records.
    pub files: usize,
    /// The total size of the files with records, in bytes.
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadOrder {
    Ascending,
    Descending,
}

/// What a read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// The records that are not removed.
    Values,
    /// Those, and the removals.
    All,
    /// As [`Self::Values`] in ascending order, but a journal is not read: its values are empty.
    Ids,
}

/// A file with records.
#[derive(Debug, Clone)]
enum LogFile {
    Journal(Arc<JournalFile>),
    Segment(Arc<SegmentFile>),
}

impl LogFile {
    /// Reads some of an owner's records in the given order, starting at the id `from`. An empty
    /// list means that there are no more records.
    ///
    /// For a journal, the result has at most `limit` records. For a segment, `limit` is ignored. A
    /// segment stores its records in blocks, and each call returns the matching records of a single
    /// block.
    fn read(
        &self,
        owner: &str,
        from: RecordId,
        order: ReadOrder,
        (limit, wanted): (usize, Wanted),
    ) -> io::Result<VecDeque<LogRecord>> {
        let records = match (self, order) {
            (Self::Journal(file), ReadOrder::Ascending) if wanted == Wanted::Ids => {
                Ok(file.unread_records_from(owner, from, limit))
            }
            (Self::Journal(file), ReadOrder::Ascending) => file.records_from(owner, from, limit),
            (Self::Journal(file), ReadOrder::Descending) => {
                file.records_back_from(owner, from, limit)
            }
            (Self::Segment(file), ReadOrder::Ascending) => file.records_from(owner, from),
            (Self::Segment(file), ReadOrder::Descending) => file.records_back_from(owner, from),
        };
        Ok(records?.into())
    }

    fn bounds(&self) -> Option<(RecordId, RecordId)> {
        match self {
            Self::Journal(journal) => journal.bounds(),
            Self::Segment(segment) => Some(segment.bounds()),
        }
    }
}

impl ReadOrder {
    /// Whether `id` is the same as `other`, or is read before it.
    fn is_first(self, id: RecordId, other: RecordId) -> bool {
        match self {
            Self::Ascending => id <= other,
            Self::Descending => id >= other,
        }
    }

    fn next(self, id: RecordId) -> Option<RecordId> {
        match self {
            Self::Ascending => id.next(),
            Self::Descending => id.previous(),
        }
    }
}

impl LogFiles {
    fn bytes(&self) -> u64 {
        let journals = self.journals.iter().map(|journal| journal.bytes());
        journals.chain(self.segments.iter().map(|segment| segment.bytes)).sum()
    }

    fn iter(&self) -> impl Iterator<Item = LogFile> {
        let journals = self.journals.iter().cloned().map(LogFile::Journal);
        journals.chain(self.segments.iter().cloned().map(LogFile::Segment))
    }

    /// Reads at most `limit` records of an owner in the given order, starting at the id `from`.
    fn read(
        &self,
        owner: &str,
        from: RecordId,
        order: ReadOrder,
        (limit, wanted): (usize, Wanted),
    ) -> io::Result<Vec<LogRecord>> {
        // The files that may contain further records, each with its first id in reading order. The
        // file to read next is at the end of the list. Most pages need only the newest files.
        let mut unread: Vec<(RecordId, LogFile)> = self
            .iter()
            .filter_map(|file| {
                let (first, last) = file.bounds()?;
                let (begin, end) = match order {
                    ReadOrder::Ascending => (first, last),
                    ReadOrder::Descending => (last, first),
                };
                order.is_first(from, end).then_some((begin, file))
            })
            .collect();
        unread.compact_sort_by_key(|(begin, _)| *begin);
        if order == ReadOrder::Ascending {
            unread.reverse();
        }
        let (mut from, mut found) = (from, Vec::new());
        let mut open = Vec::new();
        while found.len() < limit {
            let heads = open
                .iter()
                .filter_map(|(_, records): &(LogFile, VecDeque<LogRecord>)| records.front());
            let heads = heads.map(|record| record.id);
            let next = match order {
                ReadOrder::Ascending => heads.min(),
                ReadOrder::Descending => heads.max(),
            };
            let may_be_next = |(begin, _): &mut (RecordId, LogFile)| {
                next.is_none_or(|next| order.is_first(*begin, next))
            };
            if let Some((_, file)) = unread.pop_if(may_be_next) {
                let records = file.read(owner, from, order, (limit, wanted))?;
                if !records.is_empty() {
                    open.push((file, records));
                }
                continue;
            }
            let Some(id) = next else { break };
            let mut merged: Option<LogRecord> = None;
            let following = order.next(id);
            for (file, records) in &mut open {
                if let Some(record) = records.pop_front_if(|record| record.id == id) {
                    merged = merged.filter(|merged| merged.value.is_none()).or(Some(record));
                }
                if records.is_empty()
                    && let Some(following) = following
                {
                    *records = file.read(owner, following, order, (limit, wanted))?;
                }
            }
            open.retain(|(_, records)| !records.is_empty());
            found.extend(merged.filter(|record| wanted == Wanted::All || record.value.is_some()));
            match following {
                Some(following) => from = following,
                None => break,
            }
        }
        Ok(found)
    }
}

fn journal_name(number: u64, salt: u32) -> String {
    format!("{number:016x}-{salt:08x}.journal")
}

fn parse_journal_name(file_name: &str) -> Option<(u64, u32)> {
    let (number, salt) = file_name.strip_suffix(".journal")?.split_once('-')?;
    Some((u64::from_str_radix(number, 16).ok()?, u32::from_str_radix(salt, 16).ok()?))
}

impl LocalLog {
    /// Opens the log in this folder, or creates it.
    ///
    /// # Errors
    /// [`StoreError`], also if another process has opened the log.
    pub fn open(folder: &Path) -> Result<Self, StoreError> {
        Self::open_with(folder, JOURNAL_BYTES)
    }

    /// Lets rewrites use a further thread for each four of the node's `cores`, up to three. With fewer
    /// cores, such threads delay the delivery of messages.
    #[must_use]
    pub fn with_cores(self, cores: usize) -> Self {
        Self { rewrite_threads: (cores / 4).min(3), ..self }
    }

    fn open_with(folder: &Path, journal_bytes: u64) -> Result<Self, StoreError> {
        let place: Arc<str> = folder.display().to_string().into();
        Self::open_files(folder, &place, journal_bytes)
            .map_err(|error| StoreError { place, reason: error.to_string().into() })
    }

    fn open_files(folder: &Path, place: &Arc<str>, journal_bytes: u64) -> io::Result<Self> {
        create_synced_folder(folder, 0o777)?;
        let lock_file = File::create(folder.join("lock"))?;
        if lock_file.try_lock().is_err() {
            return Err(io::Error::other("it is in use by another process"));
        }
        // a killed process may have left new files unsynced, for which old ones are removed below
        sync_folder(folder)?;
        let (mut journal_names, mut segment_names) = (Vec::new(), Vec::new());
        for file in fs::read_dir(folder)? {
            let name = file?.file_name();
            let name = name.to_string_lossy();
            if name.ends_with(".new") {
                fs::remove_file(folder.join(&*name))?;
            }
            journal_names.extend(parse_journal_name(&name));
            segment_names.extend(SegmentName::parse(&name));
        }
        journal_names.compact_sort();
        segment_names.compact_sort();
        let last_number = journal_names.iter().map(|(number, _)| *number);
        let last_number = last_number.chain(segment_names.iter().map(|name| name.numbers.1)).max();
        let integrity = Integrity::open(folder, last_number.is_some())?;
        if integrity.has_lost_files() {
            create_loss_file(folder)?;
        }
        let mut has_loss = fs::exists(folder.join(LOSS_FILE));
        let mut files = LogFiles::default();
        for name in remove_superseded(folder, &mut journal_names, segment_names)? {
            let path = folder.join(name.file_name());
            let segment = match SegmentFile::open(&path, name) {
                Ok(segment) => Some(segment),
                Err(error) if is_damage(&error) => {
                    has_loss = true;
                    create_loss_file(folder)?;
                    let (mended, damage) = rewrite_damaged(folder, name)?;
                    sync_folder(folder)?;
                    let damage = damage.max(Damage::of(&error));
                    integrity.note_synced_damage(damage)?;
                    remove_replaced(&path, damage)?;
                    mended
                }
                Err(error) => return Err(error),
            };
            files.segments.extend(segment.map(Arc::new));
        }
        let mut is_only_torn = !has_loss;
        for (number, salt) in journal_names {
            let path = folder.join(journal_name(number, salt));
            let journal = JournalFile::open(path.clone(), number, salt)?;
            if journal.damage() != Damage::None {
                has_loss = true;
                is_only_torn &= integrity.is_torn(&journal)?;
                integrity.check_synced_part(&journal)?;
                create_loss_file(folder)?;
            }
            match journal.count() {
                0 => remove_replaced(&path, journal.damage())?,
                _ => files.journals.push(Arc::new(journal)),
            }
        }
        let epochs = begin_epoch(folder, last_number.unwrap_or(0))?;
        let number = epochs.last().map_or(1, |epoch| epoch.first_journal);
        let journal = create_journal(folder, number)?;
        files.journals.push(Arc::clone(&journal));
        let loss = if has_loss { LossState::Unreported } else { LossState::None };
        Ok(Self {
            folder: folder.to_owned(),
            place: Arc::clone(place),
            lock: Mutex::new(Some(lock_file)),
            journal_bytes,
            rewrite_threads: 0,
            epochs,
            writer: Mutex::new(JournalWriter::new(journal)),
            integrity: integrity.opened(folder, &files)?,
            files: RwLock::new(Arc::new(files)),
            maintenance: Mutex::default(),
            has_loss: AtomicBool::new(has_loss),
            is_only_torn: AtomicBool::new(has_loss && is_only_torn),
            marks: Mutex::new(MarksState { first_number: 0, loss }),
            unreadable: Mutex::default(),
        })
    }

    /// Returns at most `limit` records of an owner in ascending order, starting at the id `from`. A
    /// shorter list means that there are no more records.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn records_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let read = self.files().read(owner, from, ReadOrder::Ascending, (limit, Wanted::Values));
        read.map_err(|error| self.failed(&error))
    }

    /// The ids of [`Self::records_from`]. For those in a journal, the disk is not read.
    pub(crate) fn ids_from(
        &self,
        owner: &str,
        from: RecordId,
        limit: usize,
    ) -> Result<Vec<RecordId>, StoreError> {
        let read = self.files().read(owner, from, ReadOrder::Ascending, (limit, Wanted::Ids));
        Ok(read.map_err(|error| self.failed(&error))?.iter().map(|record| record.id).collect())
    }

    /// Returns at most `limit` records of an owner in descending order, starting at the id `to`. A
    /// shorter list means that there are no more records.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn records_back_from(
        &self,
        owner: &str,
        to: RecordId,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let read = self.files().read(owner, to, ReadOrder::Descending, (limit, Wanted::Values));
        read.map_err(|error| self.failed(&error))
    }

    /// As [`Self::records_back_from`], with removals.
    pub(crate) fn records_with_removals_back_from(
        &self,
        owner: &str,
        to: RecordId,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let read = self.files().read(owner, to, ReadOrder::Descending, (limit, Wanted::All));
        read.map_err(|error| self.failed(&error))
    }

    /// Returns the size, in bytes, of an owner's records whose id is at least `from`. The records
    /// themselves are not read. A record that is in several files is counted once for each file.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn bytes_from(&self, owner: &str, from: RecordId) -> Result<u64, StoreError> {
        let files = self.files();
        let in_journals: u64 =
            files.journals.iter().map(|journal| journal.bytes_from(owner, from)).sum();
        let segments = files.segments.iter().filter(|segment| segment.bounds().1 >= from);
        let in_segments = segments.map(|segment| segment.bytes_from(owner, from));
        let in_segments: io::Result<u64> = in_segments.sum();
        in_segments.map(|bytes| bytes + in_journals).map_err(|error| self.failed(&error))
    }

    /// Whether a damaged file has caused a loss of records since the last call.
    ///
    /// After `true`, the caller must discard its marks, so that the next comparisons fetch the lost
    /// records. It must then call [`Self::accept_marks`]. Until that call, [`Self::save_marks`] has
    /// no effect.
    ///
    /// If this node restarts before new marks have been saved, the loss is reported again.
    pub fn take_loss(&self) -> bool {
        self.has_loss.swap(false, Ordering::Relaxed)
    }

    /// Whether the only loss so far is the end of a journal that is not known to have been synced.
    pub fn is_only_torn(&self) -> bool {
        self.is_only_torn.load(Ordering::Relaxed)
    }

    /// Reads the most recently saved marks. Returns `None` if there are none or their file is
    /// damaged.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read_marks(&self) -> Result<Option<Bytes>, StoreError> {
        read_state_file(&self.folder.join(MARKS_FILE)).map_err(|error| self.failed(&error))
    }

    /// Saves a version of the marks to the disk. `number` is the sequence number of that version.
    ///
    /// Does nothing if a later version has been saved. Also ignores marks from before a loss of
    /// records, because they still claim the lost records (see [`Self::accept_marks`]).
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn save_marks(&self, number: u64, marks: &[u8]) -> Result<(), StoreError> {
        let mut state = self.marks.lock();
        if state.loss == LossState::Unreported || number < state.first_number {
            return Ok(());
        }
        state.first_number = number;
        // records that the marks claim must be missed if their file is lost
        let listed = self.save_file_list();
        let mut written =
            listed.and_then(|()| replace_state_file(&self.folder.join(MARKS_FILE), marks));
        if written.is_ok() && state.loss == LossState::Reported {
            written = fs::remove_file(self.folder.join(LOSS_FILE));
            state.loss = LossState::None;
        }
        written.map_err(|error| self.failed(&error))
    }

    /// Allows marks to be saved again after a loss of records. Call this method after
    /// [`Self::take_loss`] has returned `true` and the old marks have been discarded.
    ///
    /// `number` is the sequence number of the first version of the marks after the loss.
    /// [`Self::save_marks`] refuses earlier versions, because they wrongly claim that this node has
    /// the lost records.
    pub fn accept_marks(&self, number: u64) {
        *self.marks.lock() = MarksState { first_number: number, loss: LossState::Reported };
    }

    /// Notes on the disk that records are lost (`LOSS_FILE`). Also stops the saving of marks,
    /// because the marks still say that this node has those records.
    ///
    /// Call this before replacing a damaged file. Otherwise the loss would be forgotten after a
    /// crash.
    fn begin_loss(&self) -> io::Result<()> {
        self.is_only_torn.store(false, Ordering::Relaxed);
        self.marks.lock().loss = LossState::Unreported;
        create_loss_file(&self.folder)
    }

    /// Waits for the running changes of files, and lets this process open the folder again. A thread that
    /// begins a further change through this log waits for ever.
    pub(super) fn release(&self) {
        // in the order in which a rewrite takes them
        std::mem::forget(self.maintenance.lock());
        std::mem::forget(self.marks.lock());
        std::mem::forget(self.writer.lock());
        self.lock.lock().take();
    }

    /// The greatest id of all records; `None`: there are no records.
    pub fn last_id(&self) -> Option<RecordId> {
        self.files().iter().filter_map(|file| file.bounds()).map(|(_, last)| last).max()
    }

    /// Tests whether the disk accepts writes.
    ///
    /// # Errors
    /// [`StoreError`] if it does not.
    pub fn probe_disk(&self) -> Result<(), StoreError> {
        let path = self.folder.join("probe");
        let written = replace_state_file(&path, &vec![0xA5; PROBE_BYTES]);
        let removed = fs::remove_file(&path);
        written.and(removed).map_err(|error| self.failed(&error))
    }

    /// The size of the log.
    pub fn size(&self) -> LogSize {
        let files = self.files();
        let in_journals = files.journals.iter().map(|journal| journal.count() as u64);
        let in_segments = files.segments.iter().map(|segment| segment.count());
        LogSize {
            records: in_journals.chain(in_segments).sum(),
            files: files.journals.len() + files.segments.len(),
            bytes: files.bytes(),
        }
    }

    /// Performs one step of maintenance: deletes expired files, rewrites a journal, or merges
    /// segments. Returns `false` if there is nothing to do. Must be called regularly, on a
    /// dedicated thread. Other threads can read and write the log during the call.
    ///
    /// # Errors
    /// [`StoreError`]; the records stay as they are.
    pub fn maintain(&self, retention: &Retention<'_>) -> Result<bool, StoreError> {
        let mut memory = self.maintenance.lock();
        let has_worked = match self.check_files(retention) {
            Ok(false) => Ok(false),
            // a check that fails, for example on a full disk, must not keep files from expiring
            checked => {
                let has_worked = self.do_next_work(retention, &mut memory);
                has_worked.and_then(|has_worked| checked.map(|_| has_worked))
            }
        };
        self.end_replacement();
        if memory.used_at.abs_diff(retention.now) > JOURNAL_MEMORY_MICROS {
            memory.buffer = BytesMut::new();
        }
        has_worked.map_err(|error| self.failed(&error))
    }

    /// Frees disk space by rewriting segments. A segment is rewritten if deleted records take up
    /// more than half of it. This method reads the index of every segment, so it should be called
    /// only about once an hour.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn collect_garbage(&self, retention: &Retention<'_>) -> Result<(), StoreError> {
        let _guard = self.maintenance.lock();
        for segment in &self.files().segments {
            let collected = match segment.garbage_share(retention.first_kept) {
                Ok(share) if share > GARBAGE_SHARE_MAX => {
                    // what is written is smaller than the segment, and frees its space
                    match self.has_space_for(segment.bytes / 2) {
                        Ok(true) => self.rewrite(retention, None, std::slice::from_ref(segment)),
                        result => result.map(|_| ()),
                    }
                }
                result => result.map(|_| ()),
            };
            match collected {
                // the next call of `maintain` mends the segment
                Err(error) if !is_damage(&error) => return Err(self.failed(&error)),
                _ => {}
            }
        }
        self.delete_expired_unreadable(retention).map_err(|error| self.failed(&error))
    }

    /// Deletes files that the disk could not read, if all their records have expired.
    fn delete_expired_unreadable(&self, retention: &Retention<'_>) -> io::Result<()> {
        let horizon = UNIX_EPOCH + Duration::from_micros(retention.expired_before);
        for path in unreadable_files(&self.folder)? {
            // their records are older than the last change of the file
            if fs::metadata(&path)?.modified()? < horizon {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Retries one file that was set aside. If the file is readable now, its records are appended
    /// to the log. Returns `false` if no file is due.
    fn read_again(&self) -> io::Result<bool> {
        let Some(path) = self.unreadable.lock().pop() else { return Ok(false) };
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let salt = SegmentName::parse(&name).map(|name| name.salt);
        let salt = salt.or_else(|| parse_journal_name(&name).map(|(_, salt)| salt));
        let Some(salt) = salt else { return Ok(true) };
        let file = File::open(&path)?;
        let is_readable = scan_frames(&file, salt, |_, _, _| {})? < Damage::Unreadable;
        if !is_readable || !self.has_space_for(file.metadata()?.len())? {
            return Ok(true);
        }
        let (mut records, mut bytes, mut stored) = (Vec::new(), 0, Ok(()));
        let damage = scan_frames(&file, salt, |kind, _, payload| {
            if kind == FrameKind::Records && stored.is_ok() {
                records.extend(decode_records(payload).unwrap_or_default());
                bytes += payload.len();
                if bytes >= READ_AGAIN_BYTES {
                    stored = self.append_records(&std::mem::take(&mut records));
                    bytes = 0;
                }
            }
        })?;
        stored?;
        self.append_records(&records)?;
        // the disk may fail during this second scan: then the file stays
        if damage == Damage::Unreadable {
            return Ok(true);
        }
        info!(
            file = %path.display(),
            "this archive file is readable again: its messages are restored"
        );
        fs::remove_file(path)?;
        self.note_restored();
        Ok(true)
    }

    fn do_next_work(
        &self,
        retention: &Retention<'_>,
        memory: &mut JournalMemory,
    ) -> io::Result<bool> {
        let files = self.files();
        let horizon = RecordId::first_at(retention.expired_before);
        let is_expired = |segment: &&Arc<SegmentFile>| segment.bounds().1 < horizon;
        let expired: Vec<Arc<SegmentFile>> =
            files.segments.iter().filter(is_expired).cloned().collect();
        if !expired.is_empty() {
            self.replace(&[], &expired, Vec::new())?;
            return Ok(true);
        }
        let is_damaged = |segment: &&Arc<SegmentFile>| segment.damage() != Damage::None;
        if let Some(damaged) = files.segments.iter().find(is_damaged) {
            self.begin_loss()?;
            let (mended, damage) = rewrite_damaged(&self.folder, damaged.name)?;
            damaged.note_damage(damage);
            sync_folder(&self.folder)?;
            self.integrity.note_synced_damage(damaged.damage())?;
            let new_segments = mended.map(Arc::new).into_iter().collect();
            let replaced = self.replace(&[], std::slice::from_ref(damaged), new_segments);
            // Not earlier: the digests in the index of the damaged file include the lost records,
            // so a comparison with another node would find no difference.
            self.has_loss.store(true, Ordering::Relaxed);
            return replaced.map(|()| true);
        }
        let is_old =
            |begun: u64| begun.saturating_add(partition_micros(retention.kept)) < retention.now;
        let mut writer = self.writer.lock();
        // at low rates a journal would otherwise keep records that have expired, or stay damaged
        let is_due = is_old(*writer.begun.get_or_insert(retention.now))
            || writer.journal.damage() != Damage::None;
        if is_due && writer.journal.count() > 0 {
            self.begin_journal(&mut writer)?;
            return Ok(true);
        }
        drop(writer);
        if let [journal, _, ..] = &files.journals[..] {
            if !self.has_space_for(journal.bytes())? {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
            }
            let content =
                journal.read_content(std::mem::take(&mut memory.buffer), self.rewrite_threads);
            let rewritten = self.rewrite(retention, Some((journal, content.clone())), &[]);
            let content =
                content.filter(|_| memory.is_needed_again(journal.bounds(), retention.now));
            // no record refers to the content any more
            let buffer = content.and_then(|content| content.try_into_mut().ok());
            *memory = JournalMemory { buffer: buffer.unwrap_or_default(), used_at: retention.now };
            return rewritten.map(|()| true);
        }
        match segments_to_merge(&files.segments, retention.now) {
            // on a disk that is nearly full, the archives stay in more files
            Some(segments) if self.has_space_for(bytes_of(&segments))? => {
                self.rewrite(retention, None, &segments).map(|()| true)
            }
            _ => self.read_again(),
        }
    }

    /// Whether the disk has room to write `bytes` of new files while the old files still exist. A
    /// rewrite must not fill the disk, because new records could then not be stored.
    fn has_space_for(&self, bytes: u64) -> io::Result<bool> {
        Ok(fs::space(&self.folder)?.free_bytes >= bytes.saturating_add(FREE_BYTES_MIN))
    }

    /// Replaces files with new segments. The input is either one journal, or segments of the same
    /// time span. Only the records that `retention` keeps are copied.
    ///
    /// To rewrite a journal, pass its file and the result of [`JournalFile::read_content`] as
    /// `journal`. To rewrite segments, pass them as `segments`.
    fn rewrite(
        &self,
        retention: &Retention<'_>,
        journal: Option<(&Arc<JournalFile>, Option<Bytes>)>,
        segments: &[Arc<SegmentFile>],
    ) -> io::Result<()> {
        self.rewrite_without(retention, journal, segments, &|_, _| false)
    }

    /// Like [`Self::rewrite`], but writes a removal in place of each record that `is_removed`.
    fn rewrite_without(
        &self,
        retention: &Retention<'_>,
        journal: Option<(&Arc<JournalFile>, Option<Bytes>)>,
        segments: &[Arc<SegmentFile>],
        is_removed: &dyn Fn(&str, RecordId) -> bool,
    ) -> io::Result<()> {
        let journals =
            journal.as_ref().map_or(&[][..], |(journal, _)| std::slice::from_ref(*journal));
        let numbers = journals.iter().map(|journal| (journal.number, journal.number));
        let numbers: Vec<(u64, u64)> =
            numbers.chain(segments.iter().map(|segment| segment.name.numbers)).collect();
        let first = numbers.iter().map(|(first, _)| *first).min().unwrap_or(0);
        let last = numbers.iter().map(|(_, last)| *last).max().unwrap_or(0);
        let journal_stream = journal
            .map(|(journal, content)| RecordStream::of_journal(Arc::clone(journal), content));
        let segment_streams = segments.iter().cloned().map(RecordStream::of_segment);
        // a merge keeps the time span of its inputs, which may differ from the span that new
        // segments would get
        let same_partition = segments.first().map(|segment| segment.name.partition);
        let span = partition_micros(retention.kept);
        let horizon = RecordId::first_at(retention.expired_before);
        let mut writers: HashMap<(u64, u64), SegmentWriter> = HashMap::new();
        let has_damage = merge_streams(
            journal_stream.into_iter().chain(segment_streams).collect(),
            &|owner| (retention.first_kept)(owner).max(horizon),
            |owner, record, read_bytes| {
                let start = partition_start(record.id.micros(), retention);
                let partition = same_partition.unwrap_or((start, span));
                let writer = match writers.get_mut(&partition) {
                    Some(writer) => writer,
                    None => {
                        let salt = rand::random();
                        let name = SegmentName { partition, numbers: (first, last), salt };
                        let writer =
                            SegmentWriter::create(&self.folder, name, self.rewrite_threads)?;
                        writers.entry(partition).or_insert(writer)
                    }
                };
                let value = record.value.filter(|_| !is_removed(owner, record.id));
                writer.output.note_read(read_bytes);
                writer.push(owner, LogRecord { id: record.id, value })
            },
        )?;
        if has_damage && !journals.iter().all(|journal| self.may_give_up(journal)) {
            return Err(io::Error::other("the disk fails to read a journal"));
        }
        let mut new_segments = Vec::new();
        let mut finish = || -> io::Result<()> {
            for (_, writer) in writers.drain() {
                new_segments.push(Arc::new(writer.finish()?));
            }
            // the new files must be found after a power failure before the old ones may go
            sync_folder(&self.folder)?;
            if has_damage { self.begin_loss() } else { Ok(()) }
        };
        if let Err(error) = finish() {
            // otherwise each further attempt would leave files on a disk that may be full
            for segment in &new_segments {
                let _ = fs::remove_file(&segment.path);
            }
            return Err(error);
        }
        let mut noted = Ok(());
        if has_damage {
            self.begin_replacement(Damage::Content);
            let note =
                |journal: &Arc<JournalFile>| self.integrity.note_synced_damage(journal.damage());
            noted = journals.iter().try_for_each(note);
        }
        let replaced = self.replace(journals, segments, new_segments);
        self.has_loss.fetch_or(has_damage, Ordering::Relaxed);
        replaced.and(noted)
    }

    /// Replaces `journals` and `segments` with `new_segments` in the list of files, and deletes the
    /// old files. The new segments must already be on the disk. Reads in progress continue to use
    /// the deleted files.
    fn replace(
        &self,
        journals: &[Arc<JournalFile>],
        segments: &[Arc<SegmentFile>],
        new_segments: Vec<Arc<SegmentFile>>,
    ) -> io::Result<()> {
        let damage = journals.iter().map(|journal| journal.damage());
        // only its rewrite knows whether such a journal loses records: a torn end has none
        let damage = damage.filter(|damage| *damage != Damage::Content);
        let damage = damage.chain(segments.iter().map(|segment| segment.damage())).max();
        self.begin_replacement(damage.unwrap_or_default());
        {
            let mut files = self.files.write();
            let mut replaced = LogFiles::clone(&files);
            replaced
                .journals
                .retain(|journal| !journals.iter().any(|old| Arc::ptr_eq(old, journal)));
            replaced
                .segments
                .retain(|segment| !segments.iter().any(|old| Arc::ptr_eq(old, segment)));
            replaced.segments.extend(new_segments);
            *files = Arc::new(replaced);
        }
        self.save_file_list()?;
        let old_journals = journals.iter().map(|journal| (&journal.path, journal.damage()));
        let old_segments = segments.iter().map(|segment| (&segment.path, segment.damage()));
        for (path, damage) in old_journals.chain(old_segments) {
            remove_replaced(path, damage)?;
        }
        sync_folder(&self.folder)
    }

    fn append_records(&self, records: &[OwnedRecord]) -> io::Result<()> {
        if !records.iter().all(OwnedRecord::is_valid) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a record is too large"));
        }
        let records_in_journals: usize =
            self.files().journals.iter().map(|journal| journal.count()).sum();
        let excess = (records_in_journals / JOURNAL_RECORDS_MAX).saturating_sub(FULL_JOURNALS_MAX);
        if let Ok(excess @ 1..) = u32::try_from(excess) {
            std::thread::sleep(CATCH_UP_PAUSE.saturating_mul(excess).min(CATCH_UP_PAUSE_MAX));
        }
        let mut writer = self.writer.lock();
        let is_full = writer.journal.bytes() >= self.journal_bytes
            || writer.journal.count() >= JOURNAL_RECORDS_MAX;
        if is_full || writer.has_failed {
            self.begin_journal(&mut writer)?;
        }
        writer.append(records)
    }

    /// Creates a new journal, to which all further records are written.
    fn begin_journal(&self, writer: &mut JournalWriter) -> io::Result<()> {
        let journal = create_journal(&self.folder, writer.journal.number + 1)?;
        let mut files = self.files.write();
        let mut with_journal = LogFiles::clone(&files);
        // a full disk leaves a journal without records at each attempt
        if writer.journal.count() == 0 && fs::remove_file(&writer.journal.path).is_ok() {
            with_journal.journals.pop();
        }
        with_journal.journals.push(Arc::clone(&journal));
        *files = Arc::new(with_journal);
        drop(files);
        *writer = JournalWriter::new(journal);
        Ok(())
    }

    fn files(&self) -> Arc<LogFiles> {
        Arc::clone(&self.files.read())
    }

    fn failed(&self, error: &io::Error) -> StoreError {
        StoreError { place: Arc::clone(&self.place), reason: error.to_string().into() }
    }

    /// Whether this log knows `position`, a point in its history of writes. Other nodes send a
    /// position to ask for the changes after that point.
    ///
    /// A position is unknown if it is older than the last `EPOCHS_MAX` epochs. It can also be
    /// unknown for other reasons, for example if the log's files were replaced by an older copy.
    fn is_known(&self, position: &StorePosition) -> bool {
        let at = self.epochs.iter().position(|epoch| epoch.id == position.epoch);
        let Some(at) = at else { return false };
        let next = self.epochs.get(at + 1).map_or(u64::MAX, |epoch| epoch.first_journal);
        position.journal < next
    }

    /// The owners that may have records in `range`. Reads only the indexes of the files of that time.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn owners_within(&self, range: &Range<RecordId>) -> Result<BTreeSet<Box<str>>, StoreError> {
        let mut owners: BTreeSet<Box<str>> = BTreeSet::new();
        for file in self.files().iter() {
            match &file {
                LogFile::Journal(journal) => {
                    let all = journal.owners_after("", usize::MAX).into_iter();
                    owners.extend(
                        all.filter(|(_, first)| *first < range.end).map(|(owner, _)| owner),
                    );
                }
                LogFile::Segment(segment) => segment
                    .visit_owners_within(range, |owner| _ = owners.insert(owner.into()))
                    .map_err(|error| self.failed(&error))?,
            }
        }
        Ok(owners)
    }

    /// Divides the owner's records in `range` into groups of consecutive ids, and returns the
    /// digest of each group, in ascending order. Each record is in exactly one group.
    ///
    /// The groups follow the layout of the files. Usually a group is one record of a journal, or
    /// one block of records in a segment. Where the ids in several files overlap, those records
    /// form a single group.
    fn disjoint_digests(
        &self,
        owner: &str,
        range: &RangeInclusive<RecordId>,
    ) -> io::Result<Vec<RangeDigest>> {
        let files = self.files();
        let mut parts = Vec::new();
        for file in files.iter() {
            match file {
                LogFile::Journal(journal) => {
                    let ids = journal.digests(owner, range).into_iter();
                    parts.extend(ids.map(|(id, digest)| (id, id, digest)));
                }
                LogFile::Segment(segment) => {
                    let (first, last) = segment.bounds();
                    if first <= *range.end() && last >= *range.start() {
                        parts.extend(segment.digests(owner, range)?);
                    }
                }
            }
        }
        parts.compact_sort();
        let mut digests = Vec::new();
        let mut rest = parts.into_iter().peekable();
        while let Some((first, mut last, digest)) = rest.next() {
            let mut is_exact = first >= *range.start() && last <= *range.end();
            while let Some((_, other_last, _)) = rest.next_if(|(next, ..)| *next <= last) {
                last = last.max(other_last);
                is_exact = false;
            }
            let last = last.min(*range.end());
            let digest = match is_exact {
                true => digest,
                // parts that overlap may have the same records
                false => exact_digest(&files, owner, first.max(*range.start())..=last)?,
            };
            digests.push(RangeDigest { last, digest });
        }
        Ok(digests)
    }
}

impl RecordStore for LocalLog {
    fn append(&self, records: &[OwnedRecord]) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        self.append_records(records).map_err(|error| self.failed(&error))
    }

    fn position(&self) -> StorePosition {
        let epoch = self.epochs.last().map_or(0, |epoch| epoch.id);
        let files = self.files();
        let position = files.journals.last().map(|journal| (journal.number, journal.bytes()));
        let (journal, bytes) = position.unwrap_or_default();
        StorePosition { epoch, journal, bytes }
    }

    fn changed_owners(
        &self,
        since: Option<StorePosition>,
        after: &str,
        limit: usize,
    ) -> Result<OwnerPage, StoreError> {
        let since = since.filter(|position| self.is_known(position));
        let (since, since_bytes) = since.map_or((0, 0), |since| (since.journal, since.bytes));
        let mut owners: BTreeMap<Box<str>, RecordId> = BTreeMap::new();
        // up to this owner, the lists of all files are complete
        let mut complete_to: Option<Box<str>> = None;
        for file in self.files().iter() {
            let found = match &file {
                LogFile::Journal(journal)
                    if journal.number > since
                        || journal.number == since && journal.bytes() != since_bytes =>
                {
                    journal.owners_after(after, limit)
                }
                LogFile::Segment(segment) if segment.name.numbers.1 >= since => {
                    segment.owners_after(after, limit).map_err(|error| self.failed(&error))?
                }
                _ => continue,
            };
            if let Some((last, _)) = found.last().filter(|_| found.len() >= limit) {
                complete_to = Some(complete_to.map_or(last.clone(), |to| to.min(last.clone())));
            }
            for (owner, first) in found {
                let known = owners.entry(owner).or_insert(first);
                *known = first.min(*known);
            }
        }
        if let Some(complete_to) = &complete_to {
            owners.retain(|owner, _| owner <= complete_to);
        }
        let is_last = complete_to.is_none() && owners.len() <= limit;
        Ok(OwnerPage { owners: owners.into_iter().take(limit).collect(), is_last })
    }

    fn digests(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
    ) -> Result<Vec<RangeDigest>, StoreError> {
        self.disjoint_digests(owner, &range).map_err(|error| self.failed(&error))
    }

    fn records_with_removals(
        &self,
        owner: &str,
        range: RangeInclusive<RecordId>,
        limit: usize,
    ) -> Result<Vec<LogRecord>, StoreError> {
        let read =
            self.files().read(owner, *range.start(), ReadOrder::Ascending, (limit, Wanted::All));
        let mut records = read.map_err(|error| self.failed(&error))?;
        records.retain(|record| record.id <= *range.end());
        Ok(records)
    }
}

/// Computes the digest of a range by reading its records. A record that is in several files counts
/// once.
fn exact_digest(files: &LogFiles, owner: &str, range: RangeInclusive<RecordId>) -> io::Result<u64> {
    let (mut digest, mut from) = (0_u64, *range.start());
    loop {
        let records = files.read(owner, from, ReadOrder::Ascending, (READ_RECORDS, Wanted::All))?;
        let in_range = records.iter().take_while(|record| record.id <= *range.end());
        digest = in_range.fold(digest, |sum, record| sum.wrapping_add(record.digest()));
        let last = records.last().filter(|last| last.id < *range.end());
        match last.and_then(|last| last.id.next()).filter(|_| records.len() >= READ_RECORDS) {
            Some(next) => from = next,
            None => return Ok(digest),
        }
    }
}

/// Length of the time span that one segment covers, in microseconds: an eighth of the time that
/// records are kept, at least an hour. A segment is deleted when its last record expires, so a
/// short span saves disk space.
fn partition_micros(kept: u64) -> u64 {
    (kept / 8).max(3_600_000_000)
}

/// Chooses the time span in which a record with the time `micros` is stored, and returns the start
/// of that span. Both times are in microseconds since 1970.
///
/// Normally this is the span that contains `micros`. Two exceptions limit the number of files:
/// - If that span begins more than one span length in the future, the record goes to the last
///   possible span, which contains `u64::MAX`. Only a wrong clock produces such records.
/// - Imported records that have already expired go to the oldest span that is still kept.
fn partition_start(micros: u64, retention: &Retention<'_>) -> u64 {
    let span = partition_micros(retention.kept);
    let start_of = |time: u64| time / span * span;
    match start_of(micros) {
        start if start > retention.now.saturating_add(span) => start_of(u64::MAX),
        start => start.max(start_of(retention.now.saturating_sub(retention.kept))),
    }
}

/// Chooses segments to merge: they cover the same time span and have about the same size. Returns
/// `None` if there are too few.
///
/// A segment's name contains the range of journal numbers that its records came from. The chosen
/// segments must be neighbours in the order of these ranges. Otherwise the merged segment's range
/// would include a skipped segment. The next start would delete the skipped segment as a leftover
/// of the merge (see `SegmentName::is_part_of`).
fn segments_to_merge(segments: &[Arc<SegmentFile>], now: u64) -> Option<Vec<Arc<SegmentFile>>> {
    let mut sorted: Vec<&Arc<SegmentFile>> = segments.iter().collect();
    sorted.compact_sort_by_key(|segment| segment.name);
    // `None` if the segment is too large to be merged; any four smaller ones stay within the size
    // limit
    let size_class = |segment: &Arc<SegmentFile>| {
        let is_small = segment.bytes <= MERGED_BYTES_MAX / 4;
        is_small.then(|| (segment.bytes / SIZE_MIN + 1).ilog(SIZE_RATIO))
    };
    let is_same = |left: &&Arc<SegmentFile>, right: &&Arc<SegmentFile>| {
        left.name.partition == right.name.partition && size_class(left) == size_class(right)
    };
    let is_enough = |run: &&[&Arc<SegmentFile>]| {
        let has_passed = run.first().is_some_and(|segment| {
            let (start, micros) = segment.name.partition;
            start.saturating_add(micros) <= now
        });
        run.first().is_some_and(|segment| size_class(segment).is_some())
            && run.len() >= if has_passed { MERGED_OLD_SEGMENTS } else { MERGED_SEGMENTS }
    };
    let run = sorted.chunk_by(is_same).find(is_enough)?;
    let mut bytes = 0;
    let fits = |segment: &&&Arc<SegmentFile>| {
        bytes += segment.bytes;
        bytes <= MERGED_BYTES_MAX
    };
    Some(
        run.iter()
            .take(MERGED_SEGMENTS)
            .take_while(fits)
            .map(|segment| Arc::clone(segment))
            .collect(),
    )
}

fn bytes_of(segments: &[Arc<SegmentFile>]) -> u64 {
    segments.iter().map(|segment| segment.bytes).sum()
}

/// Deletes the files whose records are all in other files too. A crash can leave these duplicates
/// behind. Returns the remaining segments.
///
/// `journals` identifies each journal by the two parts of its file name: its number and a random
/// value. Deleted journals are removed from the list.
///
/// The file names alone show what to delete, because a segment's name says which journals its
/// records came from. For example, a segment that was merged from journals 3 to 7 supersedes:
/// - The other segments of the same time span that came only from those journals.
/// - The journals 3 to 7. Journal 7 was completely rewritten, or its segments would not have been
///   merged. So were journals 3 to 6, because journals are rewritten in ascending order.
fn remove_superseded(
    folder: &Path,
    journals: &mut Vec<(u64, u32)>,
    segments: Vec<SegmentName>,
) -> io::Result<Vec<SegmentName>> {
    let is_merged = |(number, _): &mut (u64, u32)| {
        let mut merged = segments.iter().filter(|segment| segment.numbers.0 < segment.numbers.1);
        merged.any(|segment| (segment.numbers.0..=segment.numbers.1).contains(number))
    };
    for (number, salt) in journals.extract_if(.., is_merged) {
        fs::remove_file(folder.join(journal_name(number, salt)))?;
    }
    let mut remaining: Vec<SegmentName> = Vec::new();
    for segment in &segments {
        let is_rewritten_again =
            journals.iter().any(|(number, _)| segment.numbers == (*number, *number));
        let is_same = |other: &SegmentName| {
            (other.partition, other.numbers) == (segment.partition, segment.numbers)
        };
        let is_superseded = is_rewritten_again
            || segments.iter().any(|other| segment.is_part_of(other))
            || remaining.iter().any(is_same);
        match is_superseded {
            true => fs::remove_file(folder.join(segment.file_name()))?,
            false => remaining.push(*segment),
        }
    }
    Ok(remaining)
}

/// Creates [`LOSS_FILE`], so that a loss of records is not forgotten if this node crashes before it
/// has fetched them from other nodes.
fn create_loss_file(folder: &Path) -> io::Result<()> {
    File::create(folder.join(LOSS_FILE))?;
    sync_folder(folder)
}

/// Deletes a file after its readable records have been copied to other files. If the disk could not
/// read all of the file, the file is renamed instead, so that this node can retry it later.
fn remove_replaced(path: &Path, damage: Damage) -> io::Result<()> {
    if !fs::try_exists(path)? {
        return Ok(());
    }
    if damage < Damage::Unreadable {
        return fs::remove_file(path);
    }
    let kept = path.with_added_extension(UNREADABLE);
    warn!(file = %kept.display(), "the disk cannot read a part of the archives: check it. The file is kept, and read again from time to time");
    fs::rename(path, kept)
}

/// The files that were renamed instead of deleted, because the disk could not read a part of them.
fn unreadable_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        if path.extension().is_some_and(|end| end == UNREADABLE) {
            found.push(path);
        }
    }
    Ok(found)
}

fn create_journal(folder: &Path, number: u64) -> io::Result<Arc<JournalFile>> {
    let salt = rand::random();
    let journal = JournalFile::create(folder.join(journal_name(number, salt)), number, salt)?;
    sync_folder(folder)?;
    Ok(Arc::new(journal))
}

/// Adds an [`Epoch`] for this run of the log to the epochs file, and returns all epochs.
/// `last_journal` is the highest journal number so far, or 0 if there was no journal.
///
/// If the epochs file is damaged, only the new epoch is returned.
///
/// If the disk is full, the epoch is not saved, but the function succeeds so that the log can be
/// read. After the next start, the log then cannot tell what has changed since that epoch. Other
/// nodes must compare all archives, not only the changed ones.
fn begin_epoch(folder: &Path, last_journal: u64) -> io::Result<Vec<Epoch>> {
    let path = folder.join(EPOCHS_FILE);
    let stored = read_state_file(&path)?.unwrap_or_default();
    let mut epochs: Vec<Epoch> = postcard::from_bytes(&stored).unwrap_or_default();
    let last_first = epochs.last().map_or(0, |epoch| epoch.first_journal);
    epochs.push(Epoch { id: rand::random(), first_journal: last_journal.max(last_first) + 1 });
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
    match replace_state_file(&path, &postcard::to_vec(&epochs).map_err(io::Error::other)?) {
        Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
        _ => Ok(epochs),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const KEPT: u64 = 16 * HOUR;
    const NOW: u64 = 1_000 * HOUR;

    /// The records that a log should have, with their values; `None`: the record was removed.
    type Model = BTreeMap<(Arc<str>, RecordId), Option<Bytes>>;

    fn retention(now: u64) -> Retention<'static> {
        Retention { now, kept: KEPT, expired_before: now - KEPT, first_kept: &|_| RecordId::MIN }
    }

    fn record(owner: &str, micros: u64, text: &str) -> OwnedRecord {
        let value = Some(Bytes::copy_from_slice(text.as_bytes()));
        OwnedRecord {
            owner: owner.into(),
            record: LogRecord { id: RecordId::new(micros, 1), value },
        }
    }

    fn open(folder: &Path) -> LocalLog {
        LocalLog::open_with(folder, 3_000).expect("a log")
    }

    /// The texts of an owner's records.
    fn texts(log: &LocalLog, owner: &str) -> Vec<String> {
        let records = log.records_from(owner, RecordId::MIN, usize::MAX).expect("readable");
        let values = records.into_iter().filter_map(|record| record.value);
        values.map(|value| String::from_utf8(value.to_vec()).expect("text")).collect()
    }

    fn maintain(log: &LocalLog, now: u64) {
        while log.maintain(&retention(now)).expect("maintained") {}
    }

    /// Random records that have not expired an hour after [`NOW`]. Some of them are in `model`
    /// already, and some are removals.
    fn random_records(random: &mut StdRng, model: &Model) -> Vec<OwnedRecord> {
        let count = random.random_range(1..30);
        let new = |random: &mut StdRng| {
            let known = (!model.is_empty() && random.random_bool(0.2))
                .then(|| model.keys().nth(random.random_range(0..model.len())))
                .flatten();
            let (owner, id) = known.cloned().unwrap_or_else(|| {
                let micros = NOW - random.random_range(0..KEPT - HOUR);
                let owner = format!("u{}@im", random.random_range(0..6));
                (owner.into(), RecordId::new(micros, random.random()))
            });
            // an id always has the same value
            let text = format!("{id:?}").repeat(usize::try_from(id.random() % 3).expect("small"));
            let value = random.random_bool(0.9).then(|| Bytes::from(text));
            OwnedRecord { owner, record: LogRecord { id, value } }
        };
        (0..count).map(|_| new(random)).collect()
    }

    fn check(log: &LocalLog, model: &Model, random: &mut StdRng) {
        for owner in (0..7).map(|number| format!("u{number}@im")) {
            let of_owner = model.iter().filter(|((name, _), _)| **name == *owner);
            let all: Vec<LogRecord> = of_owner
                .map(|((_, id), value)| LogRecord { id: *id, value: value.clone() })
                .collect();
            let live: Vec<LogRecord> =
                all.iter().filter(|record| record.value.is_some()).cloned().collect();
            let from = RecordId::first_at(NOW - random.random_range(0..KEPT));
            let limit = random.random_range(1..40);
            let after = live.iter().filter(|record| record.id >= from).take(limit);
            let expected: Vec<LogRecord> = after.cloned().collect();
            assert_eq!(log.records_from(&owner, from, limit).expect("readable"), expected);
            let ids: Vec<RecordId> = expected.iter().map(|record| record.id).collect();
            assert_eq!(log.ids_from(&owner, from, limit).expect("readable"), ids);
            let before = live.iter().rev().filter(|record| record.id <= from).take(limit);
            let expected: Vec<LogRecord> = before.cloned().collect();
            assert_eq!(log.records_back_from(&owner, from, limit).expect("readable"), expected);
            let to = RecordId::first_at(NOW - random.random_range(0..KEPT));
            let in_range = all.iter().filter(|record| (from..=to).contains(&record.id));
            let expected = in_range.fold(0, |sum: u64, record| sum.wrapping_add(record.digest()));
            assert_eq!(
                log.digest(&owner, from..=to).expect("readable"),
                expected,
                "{from:?} {to:?}"
            );
        }
    }

    #[test]
    fn archive_log_keeps_the_buffer_of_a_rewrite_only_while_journals_fill_quickly() {
        let long = 2 * JOURNAL_MEMORY_MICROS;
        let memory = JournalMemory::default();
        let bounds = |span| Some((RecordId::MIN, RecordId::first_at(span)));
        assert!(memory.is_needed_again(bounds(1), long));
        assert!(memory.is_needed_again(bounds(long), 1));
        assert!(!memory.is_needed_again(bounds(long), long));
    }

    #[test]
    fn archive_log_has_each_record_once_however_its_files_change() {
        for seed in 0..8 {
            let mut random = StdRng::seed_from_u64(seed);
            let folder = tempfile::tempdir().expect("a folder");
            let (mut log, mut model) = (open(folder.path()), Model::new());
            for _ in 0..60 {
                match random.random_range(0..12) {
                    0 => maintain(&log, NOW),
                    1 => drop(log.maintain(&retention(NOW + HOUR)).expect("maintained")),
                    2 => {
                        drop(log);
                        log = open(folder.path());
                        assert!(!log.take_loss());
                    }
                    _ => {
                        let records = random_records(&mut random, &model);
                        log.append(&records).expect("stored");
                        for OwnedRecord { owner, record } in records {
                            let known = model.entry((owner, record.id));
                            let known = known.or_insert_with(|| record.value.clone());
                            if record.value.is_none() {
                                *known = None;
                            }
                        }
                    }
                }
                check(&log, &model, &mut random);
            }
            maintain(&log, NOW);
            check(&log, &model, &mut random);
            assert!(log.size().files < 60, "seed {seed}: {:?}", log.size());
        }
    }

    #[test]
    fn archive_log_keeps_memory_for_journals_only_while_they_fill_quickly() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        for number in 0..3 {
            log.append(&[record("a", NOW + number, &"x".repeat(4_000))]).expect("stored");
        }
        maintain(&log, NOW);
        let has_memory = || log.maintenance.lock().buffer.capacity() > 0;
        assert!(has_memory(), "no record still refers to the content of the last journal");
        maintain(&log, NOW + HOUR);
        assert!(!has_memory());
        assert_eq!(texts(&log, "a").len(), 3);
    }

    #[test]
    fn large_value_shares_its_memory_with_no_other() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = LocalLog::open(folder.path()).expect("a log");
        let large = "x".repeat(crate::log::record::LARGE_VALUE_BYTES);
        let texts = ["small", "small", &large, &large, "small"];
        let records = (NOW..).zip(texts).map(|(micros, text)| record("a@im", micros, text));
        log.append(&Vec::from_iter(records)).expect("stored");
        let read = log.records_from("a@im", RecordId::MIN, 5).expect("readable");
        let is_alone = |record: &LogRecord| record.value.as_ref().is_some_and(Bytes::is_unique);
        assert_eq!(Vec::from_iter(read.iter().map(is_alone)), [false, false, true, true, true]);
    }

    #[test]
    fn archive_log_deletes_expired_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        for hours in 0..32 {
            log.append(&[record("a", NOW + hours * HOUR, &"x".repeat(4_000))]).expect("stored");
        }
        maintain(&log, NOW + 31 * HOUR);
        let first = log.records_from("a", RecordId::MIN, 1).expect("readable");
        let age = 31 - (first[0].id.micros() - NOW) / HOUR;
        assert!((16..=18).contains(&age), "a span of two hours goes at once, not {age}");
        maintain(&log, NOW + 90 * HOUR);
        assert_eq!(texts(&log, "a"), [""; 0]);
        let names = fs::read_dir(folder.path()).expect("a folder");
        let remaining = "the lock, the identity, the epochs, the list and a journal remain";
        assert_eq!(names.count(), 5, "{remaining}");
    }

    #[test]
    fn archive_log_has_few_files_despite_wrong_clocks() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        for number in 0..200 {
            let micros = NOW - 50 * KEPT + number * KEPT / 2;
            log.append(&[record("a", micros, &"x".repeat(100))]).expect("stored");
        }
        // no record has expired: the clock is not trusted yet
        let retention = Retention { expired_before: 0, ..retention(NOW) };
        while log.maintain(&retention).expect("maintained") {}
        assert!(log.size().files < 12, "{:?}", log.size());
        assert_eq!(texts(&log, "a").len(), 200);
    }

    #[test]
    fn archive_log_tells_a_torn_end_from_damage() {
        use std::os::unix::fs::FileExt;
        for (batch, is_listed, is_torn) in [(1, false, true), (1, true, false), (0, false, false)] {
            let folder = tempfile::tempdir().expect("a folder");
            let log = open(folder.path());
            let ends = [0, 1].map(|number| {
                log.append(&[record("a", NOW + number, "text")]).expect("stored");
                log.position().bytes
            });
            if is_listed {
                log.save_file_list().expect("written");
            }
            drop(log);
            let file =
                fs::OpenOptions::new().write(true).open(file_with(folder.path(), ".journal"));
            file.expect("a journal").write_all_at(b"?", ends[batch] - 1).expect("written");
            let log = open(folder.path());
            assert_eq!(
                (log.take_loss(), log.is_only_torn()),
                (true, is_torn),
                "{batch} {is_listed}"
            );
            assert_eq!(log.has_lost_synced(), is_listed, "{batch}");
        }
    }

    #[test]
    fn archive_log_mends_a_damaged_journal() {
        use std::os::unix::fs::FileExt;
        let folder = tempfile::tempdir().expect("a folder");
        let log = LocalLog::open(folder.path()).expect("a log");
        log.append(&[record("a", NOW, "one"), record("a", NOW + 1, "two")]).expect("stored");
        let file = fs::OpenOptions::new().write(true).open(file_with(folder.path(), ".journal"));
        let file = file.expect("a journal");
        file.write_all_at(b"?", log.position().bytes - 1).expect("written");
        log.records_from("a", RecordId::MIN, 9).expect_err("a record is damaged");
        maintain(&log, NOW);
        assert_eq!(texts(&log, "a"), ["one"]);
        assert!(log.take_loss(), "the other is fetched from another node");
    }

    #[test]
    fn archive_log_remembers_a_loss_until_its_marks_take_it_into_account() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        log.append(&[record("a", NOW, "one")]).expect("stored");
        log.save_marks(1, b"old").expect("written");
        drop(log);
        let path = file_with(folder.path(), ".journal");
        let whole = fs::read(&path).expect("readable");
        fs::write(&path, &whole[..whole.len() - 1]).expect("written");
        // the first run mends the file, and ends before it has compared anything
        for run in 0..2 {
            let log = open(folder.path());
            assert!(log.take_loss(), "run {run}");
            log.save_marks(7, b"from before the loss").expect("ignored");
            maintain(&log, NOW);
            assert_eq!(log.read_marks().expect("readable").as_deref(), Some(&b"old"[..]));
        }
        let log = open(folder.path());
        log.accept_marks(8);
        log.save_marks(7, b"from before the loss").expect("ignored");
        log.save_marks(8, b"new").expect("written");
        drop(log);
        let log = open(folder.path());
        assert!(!log.take_loss());
        assert_eq!(log.read_marks().expect("readable").as_deref(), Some(&b"new"[..]));
    }

    #[test]
    fn archive_log_keeps_a_file_that_the_disk_could_not_read() {
        let folder = tempfile::tempdir().expect("a folder");
        open(folder.path()).append(&[record("a", NOW, "one")]).expect("stored");
        let set_aside = |end: &str| {
            let path = file_with(folder.path(), end);
            remove_replaced(&path, Damage::Unreadable).expect("renamed");
        };
        // a journal at first, and then the segment that it has become
        for end in [".journal", ".segment"] {
            set_aside(end);
            let log = open(folder.path());
            assert_eq!(texts(&log, "a"), [""; 0]);
            maintain(&log, NOW);
            assert_eq!(texts(&log, "a"), ["one"], "the disk can read it again");
            drop(log);
            maintain(&open(folder.path()), NOW);
        }
        assert!(unreadable_files(folder.path()).expect("readable").is_empty());
        set_aside(".segment");
        let retention = Retention { expired_before: u64::MAX / 2, ..retention(NOW) };
        open(folder.path()).collect_garbage(&retention).expect("deleted");
        assert!(unreadable_files(folder.path()).expect("readable").is_empty(), "it has expired");
    }

    #[test]
    fn archive_log_frees_space_of_removed_archives() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        for number in 0..100 {
            let owner = if number % 4 == 0 { "kept" } else { "removed" };
            log.append(&[record(owner, NOW + number, &number.to_string())]).expect("stored");
        }
        log.append(&[record("kept", NOW + 200, &"x".repeat(3_000))]).expect("stored");
        log.append(&[record("kept", NOW + 300, "last")]).expect("stored");
        maintain(&log, NOW);
        assert_eq!(log.size().records, 102);
        let first_kept = |owner: &str| match owner {
            "removed" => RecordId::first_at(NOW + 1_000),
            _ => RecordId::MIN,
        };
        let retention = Retention { first_kept: &first_kept, ..retention(NOW) };
        log.collect_garbage(&retention).expect("rewritten");
        assert!(log.size().records < 70, "{:?}", log.size());
        assert_eq!(texts(&log, "kept").len(), 27);
    }

    #[test]
    fn archive_log_lists_owners_with_newer_records() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut log = open(folder.path());
        let owners = |log: &LocalLog, since, limit| {
            let (mut all, mut after) = (Vec::new(), String::new());
            loop {
                let page = log.changed_owners(since, &after, limit).expect("readable");
                assert!(page.owners.len() <= limit);
                all.extend(page.owners.iter().map(|(owner, _)| owner.to_string()));
                match page.owners.last().filter(|_| !page.is_last) {
                    Some((last, _)) => after = last.to_string(),
                    None => return all.join(" "),
                }
            }
        };
        for owner in ["c", "a", "e", "b", "a"] {
            log.append(&[record(owner, NOW, &"x".repeat(3_000))]).expect("stored");
        }
        for limit in [1, 2, 9] {
            assert_eq!(owners(&log, None, limit), "a b c e");
        }
        let bytes = |from| log.bytes_from("c", from).expect("readable");
        assert!((3_000..3_100).contains(&bytes(RecordId::MIN)));
        assert_eq!(bytes(RecordId::first_at(NOW + 1)), 0);
        log.append(&[record("d", NOW, "x")]).expect("stored");
        let position = log.position();
        assert_eq!(owners(&log, Some(position), 9), "");
        log.append(&[record("b", NOW + 1, "x")]).expect("stored");
        assert_eq!(owners(&log, Some(position), 9), "b d", "the owners of this journal");
        drop(log);
        log = open(folder.path());
        maintain(&log, NOW);
        log.append(&[record("f", NOW, "x")]).expect("stored");
        assert_eq!(owners(&log, Some(position), 2), "b d f");
        assert_eq!(owners(&log, Some(log.position()), 2), "");
        let unknown = StorePosition { epoch: 1, ..position };
        assert_eq!(owners(&log, Some(unknown), 2), "a b c d e f");
        // the files are replaced by an older copy: what the position says is not in them
        let later = StorePosition { journal: log.position().journal, ..position };
        assert_eq!(owners(&log, Some(later), 2), "a b c d e f");
    }

    #[test]
    fn archive_log_starts_keep_their_format() {
        let epochs = vec![Epoch { id: 300, first_journal: 1 }, Epoch { id: 7, first_journal: 300 }];
        let mut wire_format =
            jabiru_util::wire_format::WireFormatTest::load("archive", "starts of the log");
        let encode = |epochs: &Vec<Epoch>| postcard::to_vec(epochs).expect("plain");
        wire_format
            .check_codec("epochs", &epochs, encode, |bytes| postcard::from_bytes(bytes).ok());
        wire_format.finish();
    }

    #[test]
    fn archive_log_is_opened_by_one_process() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        let error = LocalLog::open(folder.path()).expect_err("it is in use");
        assert!(error.to_string().contains("in use"), "{error}");
        drop(log);
        open(folder.path());
    }

    /// The only file in a folder whose name ends like this.
    fn file_with(folder: &Path, end: &str) -> PathBuf {
        let files =
            fs::read_dir(folder).expect("a folder").map(|file| file.expect("a file").path());
        let mut found: Vec<PathBuf> =
            files.filter(|path| path.to_string_lossy().ends_with(end)).collect();
        found.sort();
        found.swap_remove(0)
    }

    #[test]
    fn archive_log_has_all_confirmed_records_after_a_power_failure() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = LocalLog::open(folder.path()).expect("a log");
        let path = file_with(folder.path(), ".journal");
        // where the records end, and the whole file, after each number of batches
        let (mut ends, mut states) = (vec![0], vec![Vec::new()]);
        for number in 0..8 {
            log.append(&[record("a", number, &number.to_string())]).expect("stored");
            ends.push(usize::try_from(log.position().bytes).expect("some hundred"));
            states.push(fs::read(&path).expect("readable"));
        }
        drop(log);
        for length in (0..ends[8]).step_by(5).chain(ends.iter().copied()) {
            // the power fails when a part of the next batch has replaced padding
            let confirmed = ends.iter().rposition(|end| *end <= length).expect("the first is 0");
            let mut torn = states[8][..length].to_vec();
            torn.extend(states[confirmed].iter().skip(length));
            let copy = tempfile::tempdir().expect("a folder");
            fs::write(copy.path().join(path.file_name().expect("a name")), &torn).expect("written");
            let log = open(copy.path());
            assert_eq!(texts(&log, "a").len(), confirmed, "{length} bytes");
            assert_eq!(log.take_loss(), torn != states[confirmed], "{length} bytes");
            log.append(&[record("a", 100, "new")]).expect("stored");
            maintain(&log, NOW);
        }
    }

    #[test]
    fn archive_log_keeps_what_is_intact_in_a_damaged_segment() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = open(folder.path());
        for number in 0..40 {
            let owner = format!("u{}", number % 8);
            log.append(&[record(&owner, NOW + number, &"x".repeat(100))]).expect("stored");
        }
        log.append(&[record("v", NOW, "x")]).expect("stored");
        maintain(&log, NOW);
        drop(log);
        let path = file_with(folder.path(), ".segment");
        let whole = fs::read(&path).expect("readable");
        for at in (0..whole.len()).step_by(101) {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            fs::write(&path, damaged).expect("written");
            let copy = tempfile::tempdir().expect("a folder");
            for file in fs::read_dir(folder.path()).expect("a folder") {
                let file = file.expect("a file");
                fs::copy(file.path(), copy.path().join(file.file_name())).expect("copied");
            }
            let log = open(copy.path());
            let all =
                || (0..8).map(|owner| log.records_from(&format!("u{owner}"), RecordId::MIN, 99));
            let first_read: Result<Vec<_>, _> = all().collect();
            maintain(&log, NOW);
            let records = all().map(|records| records.expect("readable").len());
            let records: usize = records.sum();
            assert!(records >= 35, "byte {at}: the records of one part are lost, not {records}");
            let is_noticed = first_read.is_err() || log.take_loss();
            assert!(is_noticed || records == 40, "byte {at}");
        }
    }
}
