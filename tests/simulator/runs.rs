//! Gives each simulation a real process of its own, so that no static of a library carries
//! anything over. The test program starts itself again, for the calling test alone.

use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;
use std::{env, thread};

use crate::c_library::{exit, forgo_preemption};
use crate::process::Process;
use crate::{affinity, chance, clock, scheduler, timers};

/// The environment variable that makes a test program a simulation.
const SEED_OF_CHILD: &str = "SIMULATED_SEED";

/// Begins the last line of a simulation that has come to its end.
const TRACE_LINE: &str = "simulation ended: trace ";

/// After this real time, a simulation has failed.
const REAL_TIME_MAX: Duration = Duration::from_secs(600);

/// Settings of glibc's allocator for a short process whose threads take turns: one heap in huge
/// pages, which never shrinks.
const ALLOCATOR_SETTINGS: &str = "glibc.malloc.arena_max=1:glibc.malloc.hugetlb=1:\
    glibc.malloc.tcache_count=1000:glibc.malloc.top_pad=0x1000000:\
    glibc.malloc.mmap_threshold=0x2000000:glibc.malloc.trim_threshold=0x40000000";

/// Hides the instruction RDRAND from AWS-LC, which would mix its output into the seeded random numbers.
const WITHOUT_RDRAND: &str = "~0x4000000000000000";

/// As the first line of a test, runs the rest of it on the simulation: with seed 1, or with the
/// given range of seeds, or with those of the environment (see [`seeds`]).
#[macro_export]
macro_rules! simulated {
    () => {
        $crate::simulated!(1..2);
    };
    ($seeds:expr) => {
        let Some(_simulation) = $crate::enter() else {
            $crate::pass_seeds($crate::seeds($seeds));
            return;
        };
    };
}

/// A running simulation. When it is dropped, the real process ends; after a panic, with a failure.
#[must_use]
pub struct Simulation(());

/// In a process that a [`Run`] has started, begins the simulation on the calling thread. It must be
/// the first thing that the test does.
pub fn enter() -> Option<Simulation> {
    let seed = env::var(SEED_OF_CHILD).ok()?.parse().expect("a seed");
    assert!(!scheduler::is_active(), "this test is simulated already");
    end_when_abandoned();
    affinity::stay_on_one_core();
    forgo_preemption();
    chance::begin(seed);
    assert_eq!(Process::new("test", Ipv4Addr::LOCALHOST.into()), Process::TEST);
    scheduler::begin();
    Process::TEST.spawn(timers::run);
    crate::install_host();
    Some(Simulation(()))
}

/// Ends this process with its parent, and after [`REAL_TIME_MAX`]. These threads are not simulated,
/// and must have left the locks of the standard library before simulated threads use them.
fn end_when_abandoned() {
    // its first call takes a lock
    let _ = io::stdin();
    let waits: [fn(); 2] = [|| drop(io::stdin().read(&mut [0])), || thread::sleep(REAL_TIME_MAX)];
    for wait in waits {
        // not a channel, whose sender may unpark this thread when that is simulated already
        let has_started = Arc::new(Barrier::new(2));
        let started = Arc::clone(&has_started);
        thread::spawn(move || {
            started.wait();
            wait();
            // the parent's end has closed the pipe
            let _ = writeln!(io::stderr(), "the simulation has no end, at {:?}", clock::now());
            exit(1);
        });
        has_started.wait();
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        println!("\n{TRACE_LINE}{:016x} after {:.3?}", chance::trace_hash(), clock::now());
        exit(thread::panicking().into());
    }
}

/// One simulation of the calling test, to be started.
pub struct Run {
    seed: u64,
    command: Command,
}

/// How a [`Run`] has ended.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed that repeats it.
    pub seed: u64,
    /// Whether the test came to its end without a panic.
    pub has_passed: bool,
    /// All that it has printed.
    pub output: String,
    /// See [`trace`](crate::trace). 0 if the process has crashed.
    pub trace: u64,
}

fn test_name() -> String {
    thread::current().name().expect("the thread of a test has its name").to_owned()
}

impl Run {
    /// Must be called on the thread of the test.
    pub fn new(seed: u64) -> Run {
        let mut command = Command::new(env::current_exe().expect("the test program"));
        command.args([&test_name(), "--exact", "--include-ignored", "--nocapture", "--quiet"]);
        // with two threads, the harness would print a warning after a minute
        command.arg("--test-threads=1").env(SEED_OF_CHILD, seed.to_string());
        command.env("GLIBC_TUNABLES", ALLOCATOR_SETTINGS).env("OPENSSL_ia32cap", WITHOUT_RDRAND);
        // clap reads it from the real environment
        command.env_remove("JABIRU_SOCKET");
        Run { seed, command }
    }

    /// Sets an environment variable for the test.
    pub fn env(mut self, name: &str, value: impl AsRef<str>) -> Run {
        self.command.env(name, value.as_ref());
        self
    }

    /// Runs it to its end.
    pub fn finish(self) -> Outcome {
        let Run { seed, mut command } = self;
        let (mut reader, writer) = io::pipe().expect("a pipe");
        command.stdin(Stdio::piped()).stdout(writer.try_clone().expect("a pipe")).stderr(writer);
        let mut child = command.spawn().expect("the test program starts");
        // it holds the pipe open
        drop(command);
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).expect("its output");
        let status = child.wait().expect("its end");
        let mut output = String::from_utf8_lossy(&bytes).into_owned();
        let hash = output.rsplit_once(TRACE_LINE).and_then(|(_, rest)| rest.get(..16));
        let trace = hash.and_then(|hash| u64::from_str_radix(hash, 16).ok());
        if trace.is_none() {
            output += &format!("\nthe simulation did not come to its end: {status}\n");
        }
        let has_passed = status.success() && trace.is_some();
        Outcome { seed, has_passed, output, trace: trace.unwrap_or(0) }
    }
}

/// Finishes the runs, one on each core at a time. The outcomes are in the same order.
pub fn finish_all(runs: Vec<Run>) -> Vec<Outcome> {
    let mut outcomes = vec![None; runs.len()];
    let jobs = Mutex::new(runs.into_iter().zip(&mut outcomes));
    let next_job = || jobs.lock().expect("no panic").next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((run, outcome)) = next_job() {
                    *outcome = Some(run.finish());
                }
            });
        }
    });
    outcomes.into_iter().flatten().collect()
}

/// Runs the calling test with each seed, and fails with the output of the first one that fails.
#[track_caller]
pub fn pass_seeds(seeds: Range<u64>) {
    let outcomes = finish_all(seeds.map(Run::new).collect());
    let failed: Vec<&Outcome> = outcomes.iter().filter(|outcome| !outcome.has_passed).collect();
    let Some(first) = failed.first() else {
        outcomes.iter().for_each(|outcome| print!("seed {}:{}", outcome.seed, outcome.output));
        return;
    };
    let seeds: Vec<u64> = failed.iter().map(|outcome| outcome.seed).collect();
    let command = format!("JABIRU_SEED={} cargo test --test '*' {}", first.seed, test_name());
    panic!("{}\nseeds {seeds:?} have failed; repeat with: {command}", first.output);
}

/// The seeds that the environment asks for (`JABIRU_SEED=7`, `JABIRU_SEEDS=100` or
/// `JABIRU_SEEDS=3..9`), or else `default`.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let number = |text: &str| {
        let forms = "JABIRU_SEED=7, JABIRU_SEEDS=100 or JABIRU_SEEDS=3..9";
        text.parse::<u64>().unwrap_or_else(|_| panic!("{text:?} is no seed: write {forms}"))
    };
    if let Ok(seed) = env::var("JABIRU_SEED") {
        return number(&seed)..number(&seed) + 1;
    }
    let Ok(seeds) = env::var("JABIRU_SEEDS") else { return default };
    let (first, end) = seeds.split_once("..").unwrap_or(("0", &seeds));
    assert!(number(first) < number(end), "JABIRU_SEEDS={seeds} names no seed");
    number(first)..number(end)
}
