//! Measures the CPU time and the memory that a process needs for one request. Neither
//! depends on how long the process waits for a core.

use std::fs;
use std::time::Duration;

use jabiru_simulator::cpu_time;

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
    cpu: Duration,
    resident_bytes: usize,
}

impl Meter {
    /// Waits until the process is idle, and begins to measure.
    pub fn start(process: u32) -> Meter {
        let cpu = wait_until_idle(process);
        // resets the peak to the current size
        fs::write(format!("/proc/{process}/clear_refs"), "5").expect("a child process");
        Meter { process, cpu, resident_bytes: status_bytes(process, "VmHWM:") }
    }

    /// Waits until the process is idle, and returns what it has used since the start.
    pub fn read(&self) -> Cost {
        Cost {
            cpu: wait_until_idle(self.process) - self.cpu,
            memory_bytes: status_bytes(self.process, "VmHWM:").saturating_sub(self.resident_bytes),
        }
    }
}

/// Waits until no thread runs or waits for a disk, and none has run between two looks. Returns the
/// CPU time of the process.
pub fn wait_until_idle(process: u32) -> Duration {
    let mut last = None;
    wait_for("the node is idle", || {
        let before = cpu_time_if_asleep(process);
        std::thread::sleep(LOOK_INTERVAL);
        last = cpu_time_if_asleep(process);
        last.is_some() && last == before
    });
    last.expect("the node is idle")
}

/// The CPU time of the process, or `None` if one of its threads is busy.
fn cpu_time_if_asleep(process: u32) -> Option<Duration> {
    for thread in fs::read_dir(format!("/proc/{process}/task")).expect("the node runs") {
        let stat = fs::read_to_string(thread.ok()?.path().join("stat")).ok()?;
        let state = stat.rsplit_once(") ")?.1;
        // any other thread is a zombie for a moment when it ends
        let is_main = stat.starts_with(&format!("{process} "));
        assert!(!(is_main && state.starts_with('Z')), "the node has ended");
        if !state.starts_with('S') {
            return None;
        }
    }
    Some(cpu_time(process))
}

fn status_bytes(process: u32, name: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("the node runs");
    let value = status.lines().find_map(|line| line.strip_prefix(name)).expect("the node runs");
    value.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
}
