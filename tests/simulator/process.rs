//! Simulated processes: groups of threads that freeze and end together.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::{WALL_START, now};
use crate::scheduler::{self, Group, GroupState, scheduler};

/// That of a main thread on Linux.
const STACK_BYTES: usize = 8 << 20;

/// The id of the first process. Low ids have special meanings.
const FIRST_ID: u32 = 100;

thread_local! {
    /// The process for which this thread is starting a thread, if not its own.
    static STARTING: Cell<Option<Process>> = const { Cell::new(None) };
}

/// A simulated process. A thread belongs to the process of the thread that has started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Process(usize);

struct Description {
    name: String,
    address: IpAddr,
    wall_start: Duration,
}

fn descriptions() -> MutexGuard<'static, Vec<Description>> {
    static ALL: Mutex<Vec<Description>> = Mutex::new(Vec::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The group of the thread that the calling thread is starting.
pub(crate) fn group_of_new_thread() -> usize {
    STARTING.take().unwrap_or_else(Process::current).0
}

impl Process {
    /// The process of the test and its clients, at 127.0.0.1.
    pub const TEST: Process = Process(0);

    /// A process without threads, on the host with this address.
    pub fn new(name: &str, address: IpAddr) -> Process {
        let mut all = descriptions();
        all.push(Description { name: name.to_owned(), address, wall_start: WALL_START });
        scheduler().groups.push(Group::default());
        Process(all.len() - 1)
    }

    /// The process of the calling thread.
    pub fn current() -> Process {
        Process(scheduler::current_group())
    }

    /// Starts a thread in this process.
    pub fn spawn(self, work: impl FnOnce() + Send + 'static) {
        STARTING.set(Some(self));
        let builder = std::thread::Builder::new().name(self.name()).stack_size(STACK_BYTES);
        builder.spawn(work).expect("a thread");
    }

    /// Its process id.
    pub fn id(self) -> u32 {
        FIRST_ID + self.0 as u32
    }

    /// Its name, for reports.
    pub fn name(self) -> String {
        descriptions()[self.0].name.clone()
    }

    /// The address of its host.
    pub fn address(self) -> IpAddr {
        descriptions()[self.0].address
    }

    /// Stops its threads until [`Self::thaw`], like SIGSTOP. Its clocks go on.
    pub fn freeze(self) {
        let state = &mut scheduler().groups[self.0].state;
        if matches!(state, GroupState::Running) {
            *state = GroupState::Frozen(Vec::new());
        }
    }

    /// Lets its threads go on, in a seeded order.
    pub fn thaw(self) {
        let mut scheduler = scheduler();
        let GroupState::Frozen(held) = &mut scheduler.groups[self.0].state else { return };
        for thread in std::mem::take(held) {
            scheduler.plan(thread, now());
        }
        scheduler.groups[self.0].state = GroupState::Running;
    }

    /// Ends it, like SIGKILL: no destructor runs. Does not return to a thread of this process.
    pub fn kill(self) {
        self.end();
        while self == Process::current() {
            std::thread::park();
        }
    }

    /// Like [`Self::kill`], but a thread of this process goes on until it waits or ends.
    pub(crate) fn end(self) {
        if self.is_alive() {
            crate::release(self);
            scheduler().groups[self.0].state = GroupState::Ended;
        }
    }

    /// Whether it runs or is frozen.
    pub fn is_alive(self) -> bool {
        !matches!(scheduler().groups[self.0].state, GroupState::Ended)
    }

    /// Sets how far its wall clock is ahead of the true time.
    pub fn shift_clock(self, millis: i64) {
        let shift = Duration::from_millis(millis.unsigned_abs());
        descriptions()[self.0].wall_start =
            if millis < 0 { WALL_START.saturating_sub(shift) } else { WALL_START + shift };
    }

    /// Starves it of CPU: its threads wake up to so late. Zero ends that.
    pub fn set_delay_max(self, delay_max: Duration) {
        scheduler().groups[self.0].delay_max = delay_max;
    }

    /// What its wall clock would have shown when the simulation began.
    pub(crate) fn wall_start(self) -> Duration {
        descriptions()[self.0].wall_start
    }
}
