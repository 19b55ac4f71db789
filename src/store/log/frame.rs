//! Frames are the checksummed units in which the files of the log are written.
//!
//! A frame is a 16-byte header followed by a payload. The header has four little-endian `u32`
//! fields: the kind of the payload, its length, a checksum of these two fields, and a checksum of
//! the payload.
//!
//! If part of a file is damaged, the reader skips ahead to the next valid header. All checksums are
//! seeded with the file's salt, a random number, so that the content of a message cannot imitate a
//! valid header.

use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use jabiru_host::fs::File;
use jabiru_util::supervision::is_fault_wanted;

/// The size of a frame's header.
pub(super) const HEADER_BYTES: usize = 16;

/// Maximum size of a payload. No writer creates a larger one, so a header with a greater length is
/// damaged.
pub(super) const PAYLOAD_BYTES_MAX: usize = 256 << 20;

/// Size of the blocks in which a damaged file is read while searching for the next frame. If the
/// disk cannot read a block, the whole block is skipped, because each attempt to read from a
/// failing disk can take many seconds.
const SEARCH_BYTES: usize = 1 << 20;

/// The error number (`EIO`) that the operating system reports if the disk cannot read part of a
/// file.
const READ_FAILED: i32 = 5;

/// What the payload of a frame contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// Records, in the encoding that the module `record` defines.
    Records,
    /// Index entries of a segment: the locations of frames that contain records.
    Index,
    /// The table of contents of a segment: the locations of its index frames.
    Contents,
    /// Either the content of a small file with the log's metadata (see `state_file`), or padding in
    /// a journal.
    State,
}

/// Where a frame is in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FramePlace {
    pub(super) offset: u64,
    /// The size of the whole frame.
    pub(super) bytes: usize,
}

impl FrameKind {
    const ALL: [Self; 4] = [Self::Records, Self::Index, Self::Contents, Self::State];

    /// The first bytes of a frame of this kind. Existing files contain them, so they never change.
    fn magic(self) -> [u8; 4] {
        *match self {
            Self::Records => b"Jrec",
            Self::Index => b"Jidx",
            Self::Contents => b"Jcon",
            Self::State => b"Jsta",
        }
    }
}

/// What is wrong with a file, from the least to the most serious.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Damage {
    /// Nothing is wrong.
    #[default]
    None,
    /// A part of the file is missing, or has a wrong checksum. Reading the file again would not
    /// help.
    Content,
    /// The disk could not read a part of the file. A later attempt may succeed, so the file must
    /// not be deleted.
    Unreadable,
}

impl Damage {
    /// Returns the kind of file damage that a read error indicates. Returns [`Damage::None`] if the
    /// error has another cause, such as missing permissions.
    pub(super) fn of(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Content,
            _ if error.raw_os_error() == Some(READ_FAILED) => Self::Unreadable,
            _ => Self::None,
        }
    }
}

/// Whether an error means that a part of a file is damaged: see [`Damage`].
pub(super) fn is_damage(error: &io::Error) -> bool {
    Damage::of(error) != Damage::None
}

#[cfg(test)]
thread_local! {
    /// Makes all reads of this thread fail.
    pub(super) static READS_FAIL: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Fails like a faulty disk if a test wants that.
fn injected_fault() -> io::Result<()> {
    let is_wanted = is_fault_wanted("disk", b"archives");
    #[cfg(test)]
    let is_wanted = is_wanted || READS_FAIL.get();
    if is_wanted { Err(io::Error::from_raw_os_error(READ_FAILED)) } else { Ok(()) }
}

/// Fills `bytes` from a file of the log.
pub(super) fn read_exact_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    injected_fault()?;
    file.read_exact_at(bytes, offset)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a part of the file is damaged")
}

fn checksum(salt: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(bytes);
    hasher.finalize()
}

/// Appends a frame to `out`. The closure `write` must append the payload. `salt` is the file's
/// random checksum seed, which prevents the content of a message from imitating a valid frame.
pub(super) fn encode_frame(
    out: &mut Vec<u8>,
    salt: u32,
    kind: FrameKind,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    write(out);
    let Some((header, payload)) =
        out.get_mut(start..).and_then(|frame| frame.split_first_chunk_mut::<HEADER_BYTES>())
    else {
        return;
    };
    let words = header_words(salt, kind, payload.len(), checksum(salt, payload));
    header.copy_from_slice(words.as_flattened());
}

/// Appends only the header of a frame whose payload is `length` zeros.
pub(super) fn encode_header_of_zeros(out: &mut Vec<u8>, salt: u32, kind: FrameKind, length: usize) {
    // zeros only shift the register of a CRC, which holds the inverted checksum; `combine` does that
    // in a few steps
    let mut hasher = crc32fast::Hasher::new_with_initial(!salt);
    hasher.combine(&crc32fast::Hasher::new_with_initial_len(0, length as u64));
    out.extend_from_slice(header_words(salt, kind, length, !hasher.finalize()).as_flattened());
}

fn header_words(salt: u32, kind: FrameKind, length: usize, of_payload: u32) -> [[u8; 4]; 4] {
    let length = u32::try_from(length).expect("writers limit the size of their frames");
    let mut words = [kind.magic(), length.to_le_bytes(), [0; 4], of_payload.to_le_bytes()];
    words[2] = checksum(salt, words.as_flattened().get(..8).unwrap_or_default()).to_le_bytes();
    words
}

/// Parses a frame header, and returns the payload's kind, length and checksum. Returns `None` if
/// the header is not valid. `salt` is the file's checksum seed (see [`encode_frame`]).
fn parse_header(salt: u32, header: &[u8]) -> Option<(FrameKind, usize, u32)> {
    let word = |at: usize| header.get(4 * at..4 * at + 4)?.try_into().ok();
    let magic: [u8; 4] = word(0)?;
    let kind = FrameKind::ALL.into_iter().find(|kind| kind.magic() == magic)?;
    let is_valid = u32::from_le_bytes(word(2)?) == checksum(salt, header.get(..8)?);
    let length = usize::try_from(u32::from_le_bytes(word(1)?)).ok()?;
    let is_valid = is_valid && length <= PAYLOAD_BYTES_MAX;
    is_valid.then_some((kind, length, u32::from_le_bytes(word(3)?)))
}

/// Reads the frame at `place`, verifies it, and returns its payload. `salt` is the file's checksum
/// seed (see [`encode_frame`]).
///
/// # Errors
/// Returns `InvalidData` if the frame is damaged, and passes on errors from the operating system.
/// Use [`is_damage`] to find out whether an error indicates damage.
pub(super) fn read_frame(
    file: &File,
    salt: u32,
    kind: FrameKind,
    place: FramePlace,
) -> io::Result<Bytes> {
    if place.bytes > HEADER_BYTES + PAYLOAD_BYTES_MAX {
        return Err(damaged());
    }
    let mut frame = vec![0; place.bytes];
    read_exact_at(file, &mut frame, place.offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(),
        _ => error,
    })?;
    let is_intact = || {
        let (found, length, payload_sum) = parse_header(salt, &frame)?;
        let payload = frame.get(HEADER_BYTES..)?;
        let is_whole = found == kind && length == payload.len();
        Some(is_whole && checksum(salt, payload) == payload_sum)
    };
    match is_intact() {
        Some(true) => Ok(Bytes::from(frame).slice(HEADER_BYTES..)),
        _ => Err(damaged()),
    }
}

/// Calls `on_payload` for each intact frame of a file, with the kind of the frame, the offset of
/// the payload in the file, and the payload. Returns the most serious damage that was found; an
/// incomplete frame counts as damage.
///
/// # Errors
/// An I/O error that does not indicate a damaged file, such as missing permissions. Damage,
/// including a block that the disk cannot read, is reported in the `Ok` value instead.
pub(super) fn scan_frames(
    file: &File,
    salt: u32,
    mut on_payload: impl FnMut(FrameKind, u64, &Bytes),
) -> io::Result<Damage> {
    let length = file.metadata()?.len();
    let (mut offset, mut damage) = (0, Damage::None);
    while offset < length {
        match read_frame_at(file, salt, offset) {
            Ok((kind, payload)) => {
                on_payload(kind, offset + HEADER_BYTES as u64, &payload);
                offset += (HEADER_BYTES + payload.len()) as u64;
            }
            Err(error) if is_damage(&error) => {
                damage = damage.max(Damage::of(&error));
                offset = find_header(file, salt, offset + 1, (length, &mut damage))?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(damage)
}

/// Reads the frame that begins at this offset.
fn read_frame_at(file: &File, salt: u32, offset: u64) -> io::Result<(FrameKind, Bytes)> {
    let mut header = [0; HEADER_BYTES];
    read_exact_at(file, &mut header, offset)?;
    let (kind, payload_bytes, _) = parse_header(salt, &header).ok_or_else(damaged)?;
    let place = FramePlace { offset, bytes: HEADER_BYTES + payload_bytes };
    Ok((kind, read_frame(file, salt, kind, place)?))
}

/// Returns the offset of the first valid header at or after `offset`. If there is none, returns
/// `length`, the size of the file. Blocks that the disk cannot read are skipped, and `damage` is
/// updated to reflect them.
fn find_header(
    file: &File,
    salt: u32,
    mut offset: u64,
    (length, damage): (u64, &mut Damage),
) -> io::Result<u64> {
    let mut bytes = vec![0; SEARCH_BYTES];
    while offset < length {
        let count = match injected_fault().and_then(|()| file.read_at(&mut bytes, offset)) {
            Ok(count) => count,
            Err(error) if is_damage(&error) => {
                *damage = Damage::of(&error).max(*damage);
                0
            }
            Err(error) => return Err(error),
        };
        let found = bytes.get(..count).unwrap_or_default();
        let position = found
            .windows(HEADER_BYTES)
            .position(|window| window.starts_with(b"J") && parse_header(salt, window).is_some());
        if let Some(position) = position {
            return Ok(offset + position as u64);
        }
        offset += match count.checked_sub(HEADER_BYTES - 1) {
            // the last bytes may be the beginning of a header
            Some(searched @ 1..) => searched as u64,
            // the end of the file, or a place that the disk cannot read
            _ => SEARCH_BYTES as u64,
        };
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::{LogRecord, RecordId, encode_group};

    const SALT: u32 = 7;

    /// Scans a file with these bytes. Returns the payloads, and whether there is damage.
    fn scan(bytes: &[u8]) -> (Vec<Vec<u8>>, bool) {
        let file = tempfile::tempfile().map(File::from).expect("a file");
        file.write_all_at(bytes, 0).expect("written");
        let mut found = Vec::new();
        let damage = scan_frames(&file, SALT, |_, _, payload| found.push(payload.to_vec()));
        (found, damage.expect("readable") == Damage::Content)
    }

    #[test]
    fn archive_log_file_is_read_around_damage() {
        let payloads: [&[u8]; 4] = [b"one", b"", b"a longer one than the others", b"four"];
        let mut bytes = Vec::new();
        let mut starts = Vec::new();
        for payload in payloads {
            starts.push(bytes.len());
            encode_frame(&mut bytes, SALT, FrameKind::Records, |out| out.extend(payload));
        }
        assert_eq!(scan(&bytes), (payloads.map(<[u8]>::to_vec).into(), false));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            let hit = starts.iter().rposition(|start| *start <= at).expect("the first begins at 0");
            let rest = (0..4).filter(|number| *number != hit).map(|at| payloads[at].to_vec());
            assert_eq!(scan(&damaged), (rest.collect(), true), "byte {at}");
            let whole = starts.iter().filter(|start| **start <= at).count() - 1;
            let has_rest = !starts.contains(&at);
            let expected = payloads[..whole].iter().map(|payload| payload.to_vec()).collect();
            assert_eq!(scan(&bytes[..at]), (expected, has_rest), "only {at} bytes");
        }
        let mut other = Vec::new();
        encode_frame(&mut other, SALT + 1, FrameKind::Records, |out| out.extend(b"x"));
        assert_eq!(scan(&other), (Vec::new(), true), "a frame of another file");
    }

    #[test]
    fn archive_log_files_keep_their_format() {
        let mut wire_format =
            jabiru_util::wire_format::WireFormatTest::load("archive", "files of the log");
        let value = Some(Bytes::from_static(b"x"));
        let record = LogRecord { id: RecordId::new(1_790_000_000_000_000, 300), value };
        let mut frame = Vec::new();
        encode_frame(&mut frame, SALT, FrameKind::Records, |out| {
            encode_group(out, "romeo@im", &[record]);
        });
        wire_format.check_encoding("a frame with a record", &frame);
        wire_format.finish();
    }
}
