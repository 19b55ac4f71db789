//! Writes the frames of a segment to its file.
//!
//! The place of a frame follows from the sizes of those before it, so frames can be encoded and
//! written in any order. On a node with many cores, each run of a few megabytes gets a thread. The
//! thread that merges the records would otherwise limit how many messages that node can archive.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use jabiru_host::fs::File;

use crate::log::frame::{FrameKind, HEADER_BYTES, encode_frame};
use crate::log::record::{LogRecord, encode_group, group_bytes};

/// Size at which a run is complete. Each run is synced: a single sync at the end could have
/// gigabytes to flush, and would delay the writing of new records to the journal.
const RUN_BYTES: u64 = 4 << 20;

/// Size of one write, small enough for the processor's cache.
const WRITE_BYTES: usize = 256 << 10;

/// What a frame contains.
#[derive(Debug)]
pub(super) enum FrameContent {
    /// Records of this owner.
    Part(Box<str>, Vec<LogRecord>),
    /// A payload that is encoded already.
    Encoded(FrameKind, Vec<u8>),
}

/// A file that is being written. Dropping it waits for its threads.
#[derive(Debug)]
pub(super) struct SegmentOutput {
    next: Run,
    /// See [`Self::note_read`].
    read_bytes: u64,
    running: VecDeque<JoinHandle<io::Result<()>>>,
    threads_max: usize,
}

/// Consecutive frames, from the offset `start` to `end`.
#[derive(Debug)]
struct Run {
    file: Arc<File>,
    salt: u32,
    start: u64,
    end: u64,
    frames: Vec<FrameContent>,
}

/// A further thread for a rewrite.
pub(super) fn rewrite_thread() -> thread::Builder {
    jabiru_host::thread::named("archive rewrite")
}

impl SegmentOutput {
    /// Begins to write an empty file. `salt` seeds its checksums. While `threads_max` runs are being
    /// written, the caller waits; with 0, it writes them itself.
    pub(super) fn new(file: File, salt: u32, threads_max: usize) -> Self {
        let next = Run { file: Arc::new(file), salt, start: 0, end: 0, frames: Vec::new() };
        Self { next, read_bytes: 0, running: VecDeque::new(), threads_max }
    }

    /// Notes that records are taken from so many further bytes. A record keeps all that was read with
    /// it in memory, so a run must also end if few of many records are kept.
    pub(super) fn note_read(&mut self, bytes: usize) {
        self.read_bytes += bytes as u64;
    }

    /// Adds a frame, and returns its offset and its size. The error may be that of an earlier frame.
    pub(super) fn push(&mut self, frame: FrameContent) -> io::Result<(u64, u32)> {
        let payload_bytes = match &frame {
            FrameContent::Part(owner, records) => group_bytes(owner, records),
            FrameContent::Encoded(_, payload) => payload.len(),
        };
        let bytes = u32::try_from(HEADER_BYTES + payload_bytes).map_err(io::Error::other)?;
        let offset = self.next.end;
        self.next.frames.push(frame);
        self.next.end += u64::from(bytes);
        if self.read_bytes.max(self.next.end - self.next.start) >= RUN_BYTES {
            self.read_bytes = 0;
            let run = self.next.take();
            let write = move || run.write().and_then(|()| run.file.sync_data());
            match self.threads_max.checked_sub(1) {
                Some(others_max) => {
                    self.wait_until_running(others_max)?;
                    self.running.push_back(rewrite_thread().spawn(write)?);
                }
                None => write()?,
            }
        }
        Ok((offset, bytes))
    }

    /// Writes the remaining frames and then `trailer`, and syncs the file.
    pub(super) fn finish(&mut self, trailer: &[u8]) -> io::Result<()> {
        let last = self.next.take();
        last.write()?;
        self.wait_until_running(0)?;
        last.file.write_all_at(trailer, last.end)?;
        last.file.sync_all()
    }

    fn wait_until_running(&mut self, count: usize) -> io::Result<()> {
        while self.running.len() > count
            && let Some(oldest) = self.running.pop_front()
        {
            oldest.join().map_err(|_| io::Error::other("a thread has panicked"))??;
        }
        Ok(())
    }
}

impl Drop for SegmentOutput {
    fn drop(&mut self) {
        // the file is given up, so its errors do not matter
        self.running.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl Run {
    /// Takes the frames. This run then begins behind them.
    fn take(&mut self) -> Self {
        let (start, frames) =
            (std::mem::replace(&mut self.start, self.end), std::mem::take(&mut self.frames));
        Self { file: Arc::clone(&self.file), start, frames, ..*self }
    }

    fn write(&self) -> io::Result<()> {
        let (mut buffer, mut offset) = (Vec::with_capacity(2 * WRITE_BYTES), self.start);
        for (count, frame) in (1..).zip(&self.frames) {
            match frame {
                FrameContent::Part(owner, records) => {
                    let encode = |out: &mut Vec<u8>| encode_group(out, owner, records);
                    encode_frame(&mut buffer, self.salt, FrameKind::Records, encode);
                }
                FrameContent::Encoded(kind, payload) => {
                    encode_frame(&mut buffer, self.salt, *kind, |out| out.extend(payload));
                }
            }
            if buffer.len() >= WRITE_BYTES || count == self.frames.len() {
                self.file.write_all_at(&buffer, offset)?;
                offset += buffer.len() as u64;
                buffer.clear();
            }
        }
        match offset == self.end {
            true => Ok(()),
            false => Err(io::Error::other("frames do not have the sizes that the index gives")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::frame::{Damage, scan_frames};
    use crate::log::record::{RecordId, decode_records};

    fn part(number: u64) -> Vec<LogRecord> {
        let value = vec![number as u8; 1_000 * (number as usize % 97)];
        let record = |random, value| LogRecord { id: RecordId::new(number, random), value };
        vec![record(1, Some(value.into())), record(2, None)]
    }

    #[test]
    fn frames_of_many_runs_are_at_the_places_that_were_promised() {
        [0, 1, 3].into_iter().for_each(check_many_runs);
    }

    fn check_many_runs(threads_max: usize) {
        let file = tempfile::tempfile().map(File::from).unwrap();
        let mut output = SegmentOutput::new(file.try_clone().unwrap(), 7, threads_max);
        let push = |number| output.push(FrameContent::Part("a@b".into(), part(number))).unwrap();
        let places: Vec<(u64, u32)> = (0..600).map(push).collect();
        assert_eq!(output.running.len(), threads_max);
        output.finish(&[]).unwrap();
        let mut expected = (0..).zip(places);
        let damage = scan_frames(&file, 7, |_, at, payload| {
            let (number, (offset, bytes)) = expected.next().unwrap();
            assert_eq!(at, offset + HEADER_BYTES as u64);
            assert_eq!(payload.len() + HEADER_BYTES, bytes as usize);
            let records = decode_records(payload).unwrap().into_iter().map(|owned| owned.record);
            assert!(records.eq(part(number)), "part {number}");
        });
        assert_eq!((damage.unwrap(), expected.next()), (Damage::None, None));
    }

    #[test]
    fn few_kept_records_do_not_hold_much_of_what_was_read() {
        let mut output = SegmentOutput::new(tempfile::tempfile().map(File::from).unwrap(), 7, 3);
        for _ in 0..100 {
            output.note_read(RUN_BYTES as usize / 4);
            output.push(FrameContent::Part("a@b".into(), part(1))).unwrap();
            assert!(output.next.frames.len() < 4);
        }
    }

    #[test]
    fn error_of_a_thread_reaches_the_caller() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut output = SegmentOutput::new(File::open(file.path()).unwrap(), 7, 3);
        output.push(FrameContent::Encoded(FrameKind::Index, vec![0; RUN_BYTES as usize])).unwrap();
        // only the thread writes, to a file that is open for reading
        assert!(output.finish(&[]).is_err());
    }
}
