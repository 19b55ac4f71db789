//! CPU time and memory of processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

/// A thread of a node ends after 100 ms without work. Its time must be read before that.
const THREAD_LOOK_INTERVAL: Duration = Duration::from_millis(40);

/// Clock ticks per second in `/proc`; the same on every Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU time and memory of one or several processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time in seconds, of all cores, in user and kernel mode.
    pub cpu: f64,
    /// The part of it in kernel mode.
    kernel: f64,
    /// The part of it in processes of PostgreSQL.
    postgres: f64,
    /// Resident memory in bytes.
    pub memory: u64,
}

impl Usage {
    /// The CPU time between two readings, with the memory of this one.
    pub fn since(self, before: Usage) -> Usage {
        Usage {
            cpu: self.cpu - before.cpu,
            kernel: self.kernel - before.kernel,
            postgres: self.postgres - before.postgres,
            memory: self.memory,
        }
    }

    /// The share that remains if the server's own code costs nothing, and its system calls stay the same.
    pub fn kernel_percent(self) -> f64 {
        100.0 * self.kernel / self.cpu.max(1.0 / TICKS_PER_SECOND)
    }

    pub fn postgres_percent(self) -> f64 {
        100.0 * self.postgres / self.cpu.max(1.0 / TICKS_PER_SECOND)
    }
}

/// Adds up the CPU time and the memory of these processes, and the CPU time of their children, such
/// as those of a database. Processes that have ended count as 0.
pub fn usage(pids: &[u32]) -> Usage {
    let memory = pids.iter().copied().filter_map(resident_bytes).sum();
    let mut sum = Usage { memory, ..Usage::default() };
    for pid in with_children(pids) {
        let [_, kernel, ended_user, ended_kernel] = times_in_stat(pid).unwrap_or_default();
        let cpu = cpu_time(pid).unwrap_or(0.0) + ended_user + ended_kernel;
        sum.cpu += cpu;
        sum.kernel += kernel + ended_kernel;
        if fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "postgres\n") {
            sum.postgres += cpu;
        }
    }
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

/// Does `work`, and returns its result with the exact CPU seconds of these processes meanwhile, for
/// work that may be shorter than a clock tick.
pub async fn with_exact_cpu_time<T>(pids: &[u32], work: impl Future<Output = T>) -> (T, f64) {
    let (before, mut last) = (thread_times(pids), BTreeMap::new());
    let mut work = pin!(work);
    let result = loop {
        match timeout(THREAD_LOOK_INTERVAL, &mut work).await {
            Ok(result) => break result,
            Err(_) => last.extend(thread_times(pids)),
        }
    };
    // the kernel adds to a thread's time when the thread pauses
    sleep(Duration::from_millis(2)).await;
    last.extend(thread_times(pids));
    (result, last.iter().map(|(path, time)| time - before.get(path).unwrap_or(&0.0)).sum())
}

fn thread_times(pids: &[u32]) -> BTreeMap<PathBuf, f64> {
    let folders = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
    let threads = folders.flatten().flatten().map(|thread| thread.path());
    threads.filter_map(|path| thread_cpu_time(&path).map(|time| (path, time))).collect()
}

/// The running children of the first thread of a process.
fn children(pid: &u32) -> Vec<u32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// The seconds of a process in user mode and in kernel mode, and the same two of its ended children.
fn times_in_stat(pid: u32) -> Option<[f64; 4]> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // the name of the process is in brackets, and may contain spaces
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || Some(fields.next()?.parse::<f64>().ok()? / TICKS_PER_SECOND);
    Some([next()?, next()?, next()?, next()?])
}

/// CPU time of this process in seconds. If it grows by almost a second per second, the load
/// generator limits the result, and not the server.
pub fn own_cpu_time() -> f64 {
    cpu_time(std::process::id()).unwrap_or(0.0)
}

/// CPU time of a process in seconds.
fn cpu_time(pid: u32) -> Option<f64> {
    let [user, kernel, ..] = times_in_stat(pid)?;
    let rounded = user + kernel;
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
