//! Runs a `main` function as a simulated process, with its own arguments, environment, standard
//! streams, signals and statics: the simulated side of `jabiru_host::process`.

use std::any::TypeId;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::ExitStatusExt;
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus, Output};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use jabiru_host::process::{PanicHook, SignalKind, Slot, System, global, stderr};
use tokio::sync::watch;

use crate::{Process, now, trace};

/// The exit code of a Rust program whose main thread has panicked.
const PANIC_CODE: u8 = 101;

/// The hard limit that systemd gives to a service.
const OPEN_FILES_MAX: u64 = 524_288;

/// How a process is to be started. It inherits nothing from the real one.
#[derive(Clone, Debug)]
pub struct Program {
    /// The name of the process, and of its host.
    pub name: String,
    /// The address of its host.
    pub address: IpAddr,
    /// The name of the program, and its arguments.
    pub arguments: Vec<String>,
    /// Its environment. Of two variables with one name, the later one counts.
    pub environment: Vec<(String, String)>,
    /// All of its standard input.
    pub input: VecDeque<u8>,
    /// Its working folder.
    pub folder: PathBuf,
    /// The number of worker threads in each of its runtimes. They too run one at a time.
    pub cores: usize,
    /// Whether its standard error also appears in the output of the test.
    pub is_shown: bool,
}

impl Default for Program {
    fn default() -> Self {
        Self {
            name: "localhost".into(),
            address: Ipv4Addr::LOCALHOST.into(),
            arguments: Vec::new(),
            environment: Vec::new(),
            input: VecDeque::new(),
            folder: "/".into(),
            cores: 1,
            is_shown: false,
        }
    }
}

impl Program {
    /// Runs `main` in a new process, which ends with all its threads when `main` does.
    pub fn start(self, main: impl FnOnce() -> ExitCode + Send + 'static) -> Child {
        let process = Process::new(&self.name, self.address);
        with_state(process.id(), |state| *state = State { program: self, ..State::default() });
        process.spawn(move || {
            let code = panic::catch_unwind(AssertUnwindSafe(main)).map_or(PANIC_CODE, |code| {
                (0..=u8::MAX).find(|byte| code == ExitCode::from(*byte)).expect("a code is a byte")
            });
            set_status(process, exited(code));
            // not `kill`: the real threads of thousands of commands would stay
            process.end();
        });
        Child(process)
    }
}

/// A started [`Program`]. It goes on when this is dropped.
#[derive(Clone, Debug)]
pub struct Child(pub(crate) Process);

impl Child {
    /// Its process, to freeze it or to shift its clock.
    pub fn process(&self) -> Process {
        self.0
    }

    /// Sends a signal. One that the program does not catch ends it.
    pub fn signal(&self, kind: SignalKind) {
        let number = kind.as_raw_value();
        if let Some(caught) = with_state(self.0.id(), |state| state.caught.get(&number).cloned()) {
            caught.send_replace(());
        } else {
            set_status(self.0, ExitStatus::from_raw(number));
            self.kill();
        }
    }

    /// Ends it like SIGKILL, unless it has ended.
    pub fn kill(&self) {
        self.0.kill();
    }

    /// How it has ended, if it has.
    pub fn try_wait(&self) -> Option<ExitStatus> {
        with_state(self.0.id(), |state| state.status).filter(|_| !self.0.is_alive())
    }

    /// Waits for its end, but no longer than `time_max`.
    pub fn wait_within(&self, time_max: Duration) -> Option<ExitStatus> {
        let deadline = now() + time_max;
        while self.0.is_alive() && now() < deadline {
            with_state(self.0.id(), |state| state.waiters.push(thread::current()));
            thread::park_timeout(deadline - now());
        }
        self.try_wait()
    }

    /// Waits for its end. Panics after half an hour of virtual time.
    #[track_caller]
    pub fn wait(&self) -> ExitStatus {
        let Some(status) = self.wait_within(Duration::from_secs(1_800)) else {
            let arguments = with_state(self.0.id(), |state| state.program.arguments.clone());
            panic!("{arguments:?} does not end: {}", String::from_utf8_lossy(&self.stderr()));
        };
        status
    }

    /// Waits for its end, and returns all that it has written.
    #[track_caller]
    pub fn wait_with_output(&self) -> Output {
        Output { status: self.wait(), stdout: self.stdout(), stderr: self.stderr() }
    }

    /// Its standard output so far.
    pub fn stdout(&self) -> Vec<u8> {
        with_state(self.0.id(), |state| state.stdout.clone())
    }

    /// Its standard error so far.
    pub fn stderr(&self) -> Vec<u8> {
        with_state(self.0.id(), |state| state.stderr.clone())
    }
}

#[derive(Default)]
struct State {
    program: Program,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    caught: BTreeMap<i32, watch::Sender<()>>,
    statics: BTreeMap<(TypeId, usize), &'static Slot>,
    status: Option<ExitStatus>,
    waiters: Vec<Thread>,
    /// The test and its helpers are processes, but no [`Program`]s.
    is_part_of_test: bool,
}

/// `work` must not wait or wake.
fn with_state<T>(id: u32, work: impl FnOnce(&mut State) -> T) -> T {
    static ALL: Mutex<BTreeMap<u32, State>> = Mutex::new(BTreeMap::new());
    let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
    work(all.entry(id).or_insert_with(|| State { is_part_of_test: true, ..State::default() }))
}

fn with_own<T>(work: impl FnOnce(&mut State) -> T) -> T {
    with_state(Process::current().id(), work)
}

fn exited(code: u8) -> ExitStatus {
    ExitStatus::from_raw(i32::from(code) << 8)
}

/// The first cause of an end counts.
fn set_status(process: Process, status: ExitStatus) {
    with_state(process.id(), |state| state.status = state.status.or(Some(status)));
}

pub(crate) fn write_stdout(process: Process, bytes: &[u8]) -> io::Result<()> {
    trace(bytes);
    with_state(process.id(), |state| state.stdout.write_all(bytes))
}

pub(crate) fn process_ended(process: Process) {
    set_status(process, ExitStatus::from_raw(libc::SIGKILL));
    for waiter in with_state(process.id(), |state| std::mem::take(&mut state.waiters)) {
        waiter.unpark();
    }
}

pub(crate) fn install() {
    jabiru_host::process::install(&Kernel);
    let hook_of_test = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if let Some(hook) = global::<PanicHook>() {
            hook(panic);
        } else if with_own(|state| state.is_part_of_test) {
            hook_of_test(panic);
        } else {
            stderr().write_all(format!("{panic}\n").as_bytes()).expect("it is in memory");
        }
    }));
}

struct Kernel;

impl System for Kernel {
    fn arguments(&self) -> Vec<OsString> {
        with_own(|state| state.program.arguments.iter().map(OsString::from).collect())
    }

    fn environment(&self) -> Vec<(OsString, OsString)> {
        let by_name = BTreeMap::from_iter(with_own(|state| state.program.environment.clone()));
        by_name.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
    }

    fn current_dir(&self) -> PathBuf {
        with_own(|state| state.program.folder.clone())
    }

    fn id(&self) -> u32 {
        Process::current().id()
    }

    fn host_name(&self) -> String {
        Process::current().name()
    }

    fn cores(&self) -> usize {
        with_own(|state| state.program.cores)
    }

    fn open_files_max(&self) -> u64 {
        OPEN_FILES_MAX
    }

    fn read_stdin(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_own(|state| state.program.input.read(buffer))
    }

    fn write_stdout(&self, bytes: &[u8]) -> io::Result<()> {
        write_stdout(Process::current(), bytes)
    }

    /// Not part of the trace, which is the same at each level of the log.
    fn write_stderr(&self, bytes: &[u8]) -> io::Result<()> {
        if with_own(|state| state.program.is_shown) {
            eprint!("[{}] {}", Process::current().name(), String::from_utf8_lossy(bytes));
        }
        with_own(|state| state.stderr.write_all(bytes))
    }

    fn catch(&self, kind: SignalKind) -> watch::Receiver<()> {
        with_own(|state| state.caught.entry(kind.as_raw_value()).or_default().subscribe())
    }

    fn exit(&self, code: u8) -> ! {
        assert_ne!(Process::current(), Process::TEST, "the test exits with {code}");
        set_status(Process::current(), exited(code));
        Process::current().kill();
        unreachable!("the threads of a killed process never run again")
    }

    fn has_ended(&self, id: u32) -> bool {
        with_state(id, |state| state.status.is_some())
    }

    fn slot(&self, key: (TypeId, usize)) -> &'static Slot {
        with_own(|state| *state.statics.entry(key).or_insert_with(|| Box::leak(Box::default())))
    }
}
