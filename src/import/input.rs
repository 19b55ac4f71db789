//! Opens the input of an import: files, pipes and standard input, plain or compressed.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jabiru_host::fs::{self, File, OpenOptions};
use jabiru_host::process::{self, ProcessLocal};
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush, MZStatus};
use parking_lot::Mutex;

/// The name of standard input on the command line.
pub(super) const STANDARD_INPUT: &str = "-";

const GZIP: &[u8] = b"\x1f\x8b\x08";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";

/// Number of bytes that tell the format. The mark of a tar archive comes last.
const START_BYTES: u64 = 262;

/// Formats that are not read: the position and the bytes of the mark, and what to do.
const REFUSED: [(usize, &[u8], &str); 5] = [
    (0, b"\xfd7zXZ\0", "it is compressed by xz: `xzcat FILE | jabiru import -` reads it"),
    (4, b"1AY&SY", "it is compressed by bzip2: `bzcat FILE | jabiru import -` reads it"),
    (0, b"PK\x03\x04", "it is a zip archive: unpack it first"),
    (
        0,
        b"PGDMP\x01",
        "it is an archive of pg_dump: `pg_restore -f - FILE | jabiru import -` reads it",
    ),
    (257, b"ustar", "it is a tar archive: unpack it first"),
];

/// Copies of the inputs that can be read only once. The readers go through a dump several times.
static COPIES: ProcessLocal<Mutex<BTreeMap<PathBuf, Arc<File>>>> =
    ProcessLocal::new(Mutex::default);

/// Reads a file from a position of its own.
struct SharedFile {
    file: Arc<File>,
    position: u64,
}

/// Unpacks the members of a gzip file (RFC 1952).
struct GzipReader<R> {
    input: R,
    /// `None` before the header of a member.
    member: Option<GzipMember>,
}

struct GzipMember {
    state: Box<InflateState>,
    checksum: crc32fast::Hasher,
}

/// Opens an input, and unpacks it if it is compressed. Each call reads from its start.
pub(super) fn open_bytes(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let file = match path != Path::new(STANDARD_INPUT) && fs::metadata(path)?.is_file() {
        true => Arc::new(File::open(path)?),
        false => copy_of(path)?,
    };
    let (start, file) = with_start(SharedFile { file, position: 0 })?;
    let (start, file) = match start {
        _ if start.starts_with(GZIP) => with_start(GzipReader { input: file, member: None })?,
        _ if start.starts_with(ZSTD) => with_start(zstd::Decoder::with_buffer(file)?)?,
        _ => (start, file),
    };
    let has = |at: usize, mark: &[u8]| start.get(at..).is_some_and(|rest| rest.starts_with(mark));
    // a text may have the mark of tar by chance, but no NUL before it
    let is_refused = |at, mark| has(at, mark) && (at < 257 || has(99, b"\0"));
    match REFUSED.iter().find(|(at, mark, _)| is_refused(*at, mark)) {
        Some((_, _, advice)) => Err(io::Error::other(*advice)),
        None => Ok(file),
    }
}

/// Whether another program finds at `path` the bytes that [`open_bytes`] returns.
pub(super) fn is_plain_file(path: &Path) -> io::Result<bool> {
    if path == Path::new(STANDARD_INPUT) || !fs::metadata(path)?.is_file() {
        return Ok(false);
    }
    let (start, _) = with_start(File::open(path)?)?;
    Ok(!start.starts_with(GZIP) && !start.starts_with(ZSTD))
}

/// Returns the first bytes of `input`, and a reader of all its bytes.
fn with_start(mut input: impl Read + 'static) -> io::Result<(Vec<u8>, Box<dyn BufRead>)> {
    let mut start = Vec::new();
    input.by_ref().take(START_BYTES).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(io::Cursor::new(start).chain(BufReader::new(input)))))
}

/// `/var/tmp` unless `TMPDIR` is set: `/tmp` is often kept in memory.
pub(super) fn temporary_folder() -> PathBuf {
    process::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// Creates a file without a name, because the content of an import has keys of passwords.
pub(super) fn temporary_file() -> io::Result<File> {
    let name = temporary_folder().join(format!("jabiru-import-{:016x}", rand::random::<u64>()));
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&name)?;
    fs::remove_file(&name)?;
    Ok(file)
}

/// Copies a pipe to a temporary file.
fn copy_of(path: &Path) -> io::Result<Arc<File>> {
    let mut copies = COPIES.lock();
    if let Some(copy) = copies.get(path) {
        return Ok(Arc::clone(copy));
    }
    let mut input: Box<dyn Read> = match path == Path::new(STANDARD_INPUT) {
        true => Box::new(process::stdin()),
        false => Box::new(File::open(path)?),
    };
    let copy = temporary_file().and_then(|mut copy| {
        io::copy(&mut input, &mut copy)?;
        Ok(Arc::new(copy))
    });
    let copy = copy.map_err(|error| {
        let folder = temporary_folder().display().to_string();
        io::Error::other(format!("it cannot be copied to {folder} (set by TMPDIR): {error}"))
    })?;
    copies.insert(path.to_owned(), Arc::clone(&copy));
    Ok(copy)
}

impl Read for SharedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.position)?;
        self.position += read as u64;
        Ok(read)
    }
}

fn damaged() -> io::Error {
    io::Error::other("the compressed file is damaged or incomplete")
}

impl<R: BufRead> GzipReader<R> {
    fn bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|_| damaged())?;
        Ok(bytes)
    }

    /// Reads the header of a member (§2.3).
    fn begin_member(&mut self) -> io::Result<GzipMember> {
        let [first, second, method, flags, ..] = self.bytes::<10>()?;
        if [first, second, method] != GZIP {
            return Err(damaged());
        }
        let [has_checksum, has_extra, has_name, has_comment] =
            [2, 4, 8, 16].map(|flag| flags & flag != 0);
        if has_extra {
            let length = u16::from_le_bytes(self.bytes()?);
            io::copy(&mut self.input.by_ref().take(length.into()), &mut io::sink())?;
        }
        for _ in 0..u8::from(has_name) + u8::from(has_comment) {
            self.input.skip_until(0)?;
        }
        if has_checksum {
            self.bytes::<2>()?;
        }
        let state = InflateState::new_boxed(DataFormat::Raw);
        Ok(GzipMember { state, checksum: crc32fast::Hasher::new() })
    }
}

impl<R: BufRead> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            let mut member = match self.member.take() {
                Some(member) => member,
                None if self.input.fill_buf()?.is_empty() => break,
                None => self.begin_member()?,
            };
            let step = inflate(&mut member.state, self.input.fill_buf()?, buffer, MZFlush::None);
            self.input.consume(step.bytes_consumed);
            member.checksum.update(buffer.get(..step.bytes_written).unwrap_or_default());
            match step.status {
                Ok(MZStatus::StreamEnd) => {
                    let (checksum, _size) = (self.bytes()?, self.bytes::<4>()?);
                    if u32::from_le_bytes(checksum) != member.checksum.finalize() {
                        return Err(damaged());
                    }
                }
                Ok(_) if step.bytes_consumed + step.bytes_written > 0 => self.member = Some(member),
                _ => return Err(damaged()),
            }
            if step.bytes_written > 0 {
                return Ok(step.bytes_written);
            }
        }
        Ok(0)
    }
}
