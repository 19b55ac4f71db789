//! The CPU time of another process.

use std::fs;
use std::time::Duration;

/// The CPU time that a process has used, to a hundredth of a second.
pub(crate) fn cpu_time(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is running");
    let fields = stat.rsplit(')').next().expect("a name").split_whitespace();
    let ticks: u64 =
        fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 10)
}
