//! Measures the CPU time and the memory that a process needs for one request, from `/proc`. Neither
//! depends on how long the process waits for a core.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

use crate::support::wait_for;

/// The time between two looks. The pauses of [`wait_for`] grow beyond those of an idle node's timers.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// What a request has cost.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// CPU time of all threads.
    pub cpu: Duration,
    /// The peak of resident memory, less what was resident before.
    pub memory_bytes: usize,
}

/// A measurement that has begun.
pub struct Meter {
    process: u32,
    /// CPU time of each thread at the beginning, in nanoseconds.
    threads: HashMap<String, u64>,
    resident_bytes: usize,
}

impl Meter {
    /// Waits until the process is idle, and begins to measure.
    pub fn start(process: u32) -> Meter {
        let threads = wait_until_idle(process);
        // resets the peak to the current size
        fs::write(format!("/proc/{process}/clear_refs"), "5").expect("a child process");
        Meter { process, threads, resident_bytes: status_bytes(process, "VmHWM:") }
    }

    /// Waits until the process is idle, and returns what it has used since the start.
    pub fn read(&self) -> Cost {
        let threads = wait_until_idle(self.process);
        let used = |(id, now): (&String, &u64)| now - self.threads.get(id).unwrap_or(&0).min(now);
        Cost {
            cpu: Duration::from_nanos(threads.iter().map(used).sum()),
            memory_bytes: status_bytes(self.process, "VmHWM:").saturating_sub(self.resident_bytes),
        }
    }
}

/// Waits until no thread runs or waits for a disk, and none has run between two looks. Returns the
/// CPU time of each thread.
pub fn wait_until_idle(process: u32) -> HashMap<String, u64> {
    let mut last = None;
    wait_for("the node is idle", || {
        let before = sleeping_threads(process);
        std::thread::sleep(LOOK_INTERVAL);
        last = sleeping_threads(process);
        last.is_some() && last == before
    });
    last.expect("the node is idle")
}

/// The CPU time of each thread, or `None` if one of them is busy.
fn sleeping_threads(process: u32) -> Option<HashMap<String, u64>> {
    let mut threads = HashMap::new();
    for thread in fs::read_dir(format!("/proc/{process}/task")).expect("the node runs") {
        let thread = thread.ok()?;
        let read = |file: &str| fs::read_to_string(thread.path().join(file)).ok();
        let stat = read("stat")?;
        let state = stat.rsplit_once(") ")?.1;
        assert!(!state.starts_with('Z'), "the node has ended");
        if !state.starts_with('S') {
            return None;
        }
        let nanoseconds = read("schedstat")?.split(' ').next()?.parse().ok()?;
        threads.insert(thread.file_name().to_string_lossy().into_owned(), nanoseconds);
    }
    Some(threads)
}

fn status_bytes(process: u32, name: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("the node runs");
    let value = status.lines().find_map(|line| line.strip_prefix(name)).expect("the node runs");
    value.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
}
