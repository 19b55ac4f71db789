//! CPU time and memory of processes.

use std::fs;

/// Clock ticks per second in `/proc`; the same on every Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU time and memory of one or several processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time in seconds, of all cores, in user and kernel mode.
    pub cpu: f64,
    /// Resident memory in bytes.
    pub memory: u64,
}

/// Adds up the CPU time and the memory of these processes. Processes that have ended count as 0.
pub fn usage(pids: &[u32]) -> Usage {
    let mut sum = Usage::default();
    for pid in pids {
        sum.cpu += cpu_time(*pid).unwrap_or(0.0);
        sum.memory += resident_bytes(*pid).unwrap_or(0);
    }
    sum
}

/// CPU time of this process in seconds. If it grows by almost a second per second, the load
/// generator limits the result, and not the server.
pub fn own_cpu_time() -> f64 {
    cpu_time(std::process::id()).unwrap_or(0.0)
}

/// CPU time of a process in seconds.
fn cpu_time(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // the name of the process is in brackets, and may contain spaces
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    let rounded = (user + system) / TICKS_PER_SECOND;
    // The kernel rounds both times of a process down, but not those of its threads. If the first
    // thread has used all of the time, as in the relay, its exact time is that of the process.
    let exact = first_thread_cpu_time(pid)
        .filter(|time| (rounded..rounded + 2.0 / TICKS_PER_SECOND).contains(time));
    Some(exact.unwrap_or(rounded))
}

/// Exact CPU time of the first thread of a process in seconds, if the kernel reports it.
fn first_thread_cpu_time(pid: u32) -> Option<f64> {
    let times = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    Some(times.split_whitespace().next()?.parse::<f64>().ok()? / 1e9)
}

fn resident_bytes(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}
