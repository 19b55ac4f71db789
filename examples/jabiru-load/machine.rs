//! CPU time and memory of processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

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

/// Adds up the CPU time and the memory of these processes, and the CPU time of their children, such
/// as those of a database. Processes that have ended count as 0.
pub fn usage(pids: &[u32]) -> Usage {
    let mut sum = Usage::default();
    for pid in pids {
        sum.cpu += ended_children_cpu_time(*pid).unwrap_or(0.0);
        sum.memory += resident_bytes(*pid).unwrap_or(0);
    }
    sum.cpu += with_children(pids).into_iter().filter_map(cpu_time).sum::<f64>();
    sum
}

/// The memory of these processes and their children together, in MiB. A page that several of them
/// share, such as program code or the buffers of a database, counts once.
pub fn mebibytes_together(pids: &[u32]) -> f64 {
    let bytes = with_children(pids).into_iter().filter_map(proportional_bytes).sum::<u64>();
    bytes as f64 / f64::from(1 << 20)
}

fn with_children(pids: &[u32]) -> BTreeSet<u32> {
    pids.iter().flat_map(children).chain(pids.iter().copied()).collect()
}

/// The exact CPU time of each thread of some processes, for work that is shorter than a clock tick.
pub struct ThreadTimes(BTreeMap<PathBuf, f64>);

impl ThreadTimes {
    pub fn of(pids: &[u32]) -> Self {
        let folders = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
        let threads = folders.flatten().flatten().map(|thread| thread.path());
        Self(threads.filter_map(|path| thread_cpu_time(&path).map(|time| (path, time))).collect())
    }

    /// The CPU seconds between two readings. Threads that have ended in between do not count.
    pub fn since(&self, before: &Self) -> f64 {
        self.0.iter().map(|(path, time)| time - before.0.get(path).unwrap_or(&0.0)).sum()
    }
}

/// The running children of the first thread of a process.
fn children(pid: &u32) -> Vec<u32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

fn ended_children_cpu_time(pid: u32) -> Option<f64> {
    time_in_stat(pid, 13)
}

/// The sum of a time in user mode and the next field, the time in kernel mode, in seconds. `field`
/// counts from the one behind the name.
fn time_in_stat(pid: u32, field: usize) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // the name of the process is in brackets, and may contain spaces
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(field);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / TICKS_PER_SECOND)
}

/// CPU time of this process in seconds. If it grows by almost a second per second, the load
/// generator limits the result, and not the server.
pub fn own_cpu_time() -> f64 {
    cpu_time(std::process::id()).unwrap_or(0.0)
}

/// CPU time of a process in seconds.
fn cpu_time(pid: u32) -> Option<f64> {
    let rounded = time_in_stat(pid, 11)?;
    // The kernel rounds both times of a process down, but not those of its threads. If the first
    // thread has used all of the time, as in the relay, its exact time is that of the process.
    let exact = thread_cpu_time(Path::new(&format!("/proc/{pid}")))
        .filter(|time| (rounded..rounded + 2.0 / TICKS_PER_SECOND).contains(time));
    Some(exact.unwrap_or(rounded))
}

/// Exact CPU time of a thread in seconds, if the kernel reports it in this folder of `/proc`.
fn thread_cpu_time(folder: &Path) -> Option<f64> {
    let times = fs::read_to_string(folder.join("schedstat")).ok()?;
    Some(times.split_whitespace().next()?.parse::<f64>().ok()? / 1e9)
}

fn resident_bytes(pid: u32) -> Option<u64> {
    size_in(pid, "status", "VmRSS:")
}

/// A process's share of the pages that it uses. Of another user's process, only the size of its heap and
/// its stacks may be readable.
fn proportional_bytes(pid: u32) -> Option<u64> {
    size_in(pid, "smaps_rollup", "Pss:").or_else(|| size_in(pid, "status", "RssAnon:"))
}

/// The size behind `label` in a file of a process in `/proc`, in bytes.
fn size_in(pid: u32, file: &str, label: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let line = text.lines().find(|line| line.starts_with(label))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}
