//! Cost of archives on the disk of one node, without the network: how fast records are stored, how
//! long it takes to read a page, and to open a large log. Each message is two records, one for its
//! sender and one for its recipient. `scripts/bench archive` runs this.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::log::record::{LogRecord, OwnedRecord, RecordId};
use crate::log::record_store::RecordStore;
use crate::log::store::{LocalLog, Retention};

/// Time of the first record, in microseconds since 1970.
const START: u64 = 1_790_000_000_000_000;

/// How long records are kept, in microseconds.
const KEPT: u64 = 28 * 86_400_000_000;

/// The size of a record in bytes: a message of 473 bytes, with its addresses.
const RECORD_BYTES: usize = 520;

const OWNERS: u64 = 10_000;

/// The owner of the large archive that the `pages` benchmark reads.
const LARGE: &str = "large@example.org";

/// Minimum time between two disk syncs, the same as in a running server.
const PAUSE: Duration = Duration::from_millis(6);

/// Creates records, each 8 microseconds after the one before.
struct Records {
    number: u64,
    value: Vec<u8>,
}

impl Records {
    fn new(bytes: usize) -> Self {
        Self { number: 0, value: vec![b'x'; bytes] }
    }

    fn of(&mut self, owner: &str) -> OwnedRecord {
        self.number += 1;
        let random = self.number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let id = RecordId::new(START + 8 * self.number, random);
        let value = Some(self.value.clone().into());
        OwnedRecord { owner: owner.into(), record: LogRecord { id, value } }
    }

    fn next(&mut self) -> OwnedRecord {
        let owner = self.number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        self.of(&format!("user{}@example.org", owner % OWNERS))
    }
}

fn retention() -> Retention<'static> {
    Retention {
        now: START + 1_000_000_000,
        kept: KEPT,
        expired_before: 0,
        first_kept: &|_| RecordId::MIN,
    }
}

/// Runs `work` while a second thread maintains the log, as in a running server. Maintenance
/// rewrites and merges the log's files, and deletes expired ones.
fn with_maintenance(log: &LocalLog, work: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                if !log.maintain(&retention()).expect("maintained") {
                    thread::sleep(Duration::from_millis(20));
                }
            }
        });
        work();
        is_done.store(true, Ordering::Relaxed);
    });
    while log.maintain(&retention()).expect("maintained") {}
}

/// The CPU time that this process has used, to a hundredth of a second.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("it runs");
    let fields = stat.rsplit(')').next().expect("a name").split_whitespace();
    let ticks = fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number"));
    Duration::from_millis(ticks.sum::<u64>() * 10)
}

fn tell(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    println!("{what}: p50 {:.3?}, p99 {:.3?}", at(0.5), at(0.99));
}

/// Stores `rate` records per second for ten seconds, and measures how long the writes take.
fn store(folder: &Path, rate: u64) {
    let log = LocalLog::open(folder).expect("a log");
    let (mut records, mut times) = (Records::new(RECORD_BYTES), Vec::new());
    let (begin, cpu_begin) = (Instant::now(), cpu_time());
    with_maintenance(&log, || {
        while records.number < 10 * rate {
            let due = (begin.elapsed().as_secs_f64() * rate as f64) as u64;
            let count = due.min(10 * rate) - records.number;
            let batch: Vec<OwnedRecord> = (0..count).map(|_| records.next()).collect();
            let at = Instant::now();
            log.append(&batch).expect("stored");
            times.push(at.elapsed());
            thread::sleep(PAUSE.saturating_sub(at.elapsed()));
        }
    });
    let cpu = (cpu_time() - cpu_begin).as_secs_f64() * 1e6;
    let bytes = log.size().bytes / records.number;
    println!("{rate} records a second: {:.1} us of CPU each", cpu / records.number as f64);
    println!("  {bytes} bytes on the disk for each of {RECORD_BYTES}");
    tell("  a sync", times);
}

/// Measures how long it takes to read a page of an archive with 100,000 messages, in a log that has
/// other archives as well.
fn pages(folder: &Path) {
    let log = LocalLog::open(folder).expect("a log");
    let mut records = Records::new(RECORD_BYTES);
    with_maintenance(&log, || {
        for _ in 0..1_000 {
            let others = |records: &mut Records| (0..900).map(|_| records.next()).collect();
            let mut batch: Vec<OwnedRecord> = others(&mut records);
            batch.extend((0..100).map(|_| records.of(LARGE)));
            log.append(&batch).expect("stored");
        }
    });
    let time = |act: &dyn Fn(u64) -> usize| -> Vec<Duration> {
        let timed = |number| {
            let begin = Instant::now();
            assert_eq!(act(number), 50);
            begin.elapsed()
        };
        (0..1_000).map(timed).collect()
    };
    let last = |owner: &str| log.records_back_from(owner, RecordId::MAX, 50).expect("read").len();
    tell("the last 50 of 100,000 messages", time(&|_| last(LARGE)));
    let middle = |number| {
        let from = RecordId::first_at(START + 4_000_000 + 1_000 * number);
        log.records_from(LARGE, from, 50).expect("read").len()
    };
    tell("50 in the middle", time(&middle));
    let of_other = |number| last(&format!("user{}@example.org", number * 7 % OWNERS));
    tell("the last 50 of 90 messages", time(&of_other));
}

/// Measures how long it takes to open a log with ten million short messages.
fn open(folder: &Path) {
    const COUNT: u64 = 10_000_000;
    let log = LocalLog::open(folder).expect("a log");
    let mut records = Records::new(32);
    with_maintenance(&log, || {
        while records.number < COUNT {
            let batch: Vec<OwnedRecord> = (0..10_000).map(|_| records.next()).collect();
            log.append(&batch).expect("stored");
        }
    });
    drop(log);
    // a machine that has just started has nothing in its page cache
    let _ = std::fs::write("/proc/sys/vm/drop_caches", "1");
    let begin = Instant::now();
    let log = LocalLog::open(folder).expect("a log");
    println!("{COUNT} records open in {:.2?}", begin.elapsed());
    assert_eq!(log.size().records, COUNT);
}

#[test]
#[ignore = "a measurement, for a release build"]
fn archive_log_speed() {
    let parts: [&dyn Fn(&Path); 4] = [
        &|folder: &Path| store(folder, 4_000),
        &|folder: &Path| store(folder, 120_000),
        &pages,
        &open,
    ];
    for part in parts {
        let folder = tempfile::tempdir_in("target").expect("a folder on a disk");
        part(&folder.path().join("log"));
    }
}
