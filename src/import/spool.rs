//! Sorts more entries than fit in memory. The rows of an account may be anywhere in a dump, but
//! must reach the node together and in order.
//!
//! Entries are collected in memory, and written to a temporary file as a sorted run whenever they
//! exceed a limit. The runs are merged while they are read back.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::marker::PhantomData;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use jabiru_host::fs::File;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::input::{temporary_file, temporary_folder};
use crate::source::ImportFileError;

/// Size in bytes of a run. This is an unmeasured default.
const RUN_BYTES: usize = 16 << 20;

/// Memory in bytes that an entry takes in addition to its key and its value.
const ENTRY_BYTES: usize = 96;

/// A key and a value, both encoded.
type SpoolEntry = (Vec<u8>, Vec<u8>);

/// What entries are sorted by: a sequence of texts and numbers.
#[derive(Debug, Default)]
pub(super) struct SortKey(Vec<u8>);

impl SortKey {
    #[must_use]
    pub(super) fn text(mut self, text: &str) -> Self {
        // UTF-8 has no byte 0xff, so each byte can be raised to make room for the end mark
        self.0.extend(text.bytes().map(|byte| byte + 1));
        self.0.push(0);
        self
    }

    #[must_use]
    pub(super) fn number(mut self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }
}

/// Collects values, and returns them sorted by their keys. Values with equal keys keep their order.
pub(super) struct Spool<T> {
    entries: Vec<SpoolEntry>,
    bytes: usize,
    run_bytes: usize,
    file: Option<File>,
    /// The places of the runs in `file`.
    runs: Vec<Range<u64>>,
    values: PhantomData<T>,
}

/// The values of a [`Spool`], in order.
pub(super) struct SortedValues<T> {
    /// The runs in the file, and then the last one, which stays in memory.
    runs: Vec<Box<dyn Iterator<Item = io::Result<SpoolEntry>>>>,
    /// The next entry of each run: its key, the number of the run, and its value.
    heads: BinaryHeap<Reverse<SpoolHead>>,
    values: PhantomData<T>,
}

type SpoolHead = (Vec<u8>, usize, Vec<u8>);

/// Reads one run from the file that all runs share.
struct RunReader {
    file: Rc<File>,
    rest: Range<u64>,
}

fn spool_error(error: io::Error) -> ImportFileError {
    let name = format!("a temporary file in {} (set by TMPDIR)", temporary_folder().display());
    ImportFileError::File(name, error)
}

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(super) fn new() -> Self {
        let (entries, runs) = (Vec::new(), Vec::new());
        Self { entries, bytes: 0, run_bytes: RUN_BYTES, file: None, runs, values: PhantomData }
    }

    pub(super) fn add(&mut self, key: SortKey, value: &T) -> Result<(), ImportFileError> {
        let value = postcard::to_vec(value).map_err(io::Error::other).map_err(spool_error)?;
        self.bytes += ENTRY_BYTES + key.0.capacity() + value.capacity();
        self.entries.push((key.0, value));
        if self.bytes > self.run_bytes { self.write_run().map_err(spool_error) } else { Ok(()) }
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.entries.sort_by(|one, other| one.0.cmp(&other.0));
        let file = self.file.take().map_or_else(temporary_file, Ok)?;
        let mut out = BufWriter::new(self.file.insert(file));
        for part in self.entries.drain(..).flat_map(|(key, value)| [key, value]) {
            out.write_all(&part.len().to_ne_bytes())?;
            out.write_all(&part)?;
        }
        out.flush()?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..out.stream_position()?);
        self.bytes = 0;
        Ok(())
    }

    pub(super) fn into_sorted(mut self) -> Result<SortedValues<T>, ImportFileError> {
        let mut sorted =
            SortedValues { runs: Vec::new(), heads: BinaryHeap::new(), values: PhantomData };
        if let Some(file) = self.file.map(Rc::new) {
            for rest in self.runs {
                let mut run = BufReader::new(RunReader { file: Rc::clone(&file), rest });
                sorted.runs.push(Box::new(std::iter::from_fn(move || {
                    let is_at_end = run.buffer().is_empty() && run.get_ref().rest.is_empty();
                    (!is_at_end).then(|| Ok((read_part(&mut run)?, read_part(&mut run)?)))
                })));
            }
        }
        self.entries.sort_by(|one, other| one.0.cmp(&other.0));
        sorted.runs.push(Box::new(self.entries.into_iter().map(Ok)));
        (0..sorted.runs.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

fn read_part(run: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    run.read_exact(&mut length)?;
    let mut part = vec![0; usize::from_ne_bytes(length)];
    run.read_exact(&mut part)?;
    Ok(part)
}

impl Read for RunReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = usize::try_from(self.rest.end - self.rest.start).unwrap_or(usize::MAX);
        let (buffer, _) = buffer.split_at_mut(rest.min(buffer.len()));
        let read = self.file.read_at(buffer, self.rest.start)?;
        self.rest.start += read as u64;
        Ok(read)
    }
}

impl<T: DeserializeOwned> SortedValues<T> {
    /// Returns `None` after the last value.
    pub(super) fn next_value(&mut self) -> Result<Option<T>, ImportFileError> {
        let Some(Reverse((_, run, value))) = self.heads.pop() else { return Ok(None) };
        self.advance(run)?;
        postcard::from_bytes(&value).map(Some).map_err(io::Error::other).map_err(spool_error)
    }

    fn advance(&mut self, run: usize) -> Result<(), ImportFileError> {
        let entry = self.runs.get_mut(run).and_then(|run| run.next());
        if let Some((key, value)) = entry.transpose().map_err(spool_error)? {
            self.heads.push(Reverse((key, run, value)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_sorted_with_limited_memory() {
        let mut spool = Spool { run_bytes: 5_000, ..Spool::new() };
        let names = ["a", "a\0", "ab", "", "é"];
        let mut values: Vec<(String, u64, usize)> =
            (0..2_000).map(|at| (names[at * 7 % 5].into(), at as u64 * 7_919 % 301, at)).collect();
        for value in &values {
            spool.add(SortKey::default().text(&value.0).number(value.1), value).expect("writable");
            assert!(spool.entries.len() <= 5_000 / ENTRY_BYTES);
        }
        let mut sorted = spool.into_sorted().expect("readable");
        let found: Vec<_> = std::iter::from_fn(|| sorted.next_value().expect("readable")).collect();
        values.sort();
        assert_eq!(found, values);
    }
}
