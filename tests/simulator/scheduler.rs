//! Lets one thread run at a time, until it waits. The next one is that with the earliest turn, and
//! the clock jumps there. The seed decides how late each turn is.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::chance::{random, trace_number};
use crate::clock::{self, nanos, now};
use crate::turn::Seat;

/// The time that a reading of the clock takes, so that no two readings are equal.
const TICK: Duration = Duration::from_micros(1);

/// A thread that has read the clock so often without waiting gives way to the others.
const TICKS_MAX: u64 = 20_000;

/// How late a thread usually wakes.
const DELAY_USUAL: Duration = Duration::from_micros(60);

/// One wake of so many is late by up to [`DELAY_RARE`], which lets other work overtake it.
const RARE: u64 = 32;
const DELAY_RARE: Duration = Duration::from_millis(2);

static IS_ACTIVE: AtomicBool = AtomicBool::new(false);
static TICKS: AtomicU64 = AtomicU64::new(0);

/// Only the running thread locks it, so no thread ever waits for it.
static SCHEDULER: Mutex<Scheduler> = Mutex::new(Scheduler {
    turns: BTreeMap::new(),
    waiters: BTreeMap::new(),
    threads: Vec::new(),
    groups: Vec::new(),
    sequence: 0,
});

thread_local! {
    static CURRENT: Cell<Option<&'static Thread>> = const { Cell::new(None) };
    static IS_TIMELESS: Cell<bool> = const { Cell::new(false) };
    static IS_OUTSIDE: Cell<bool> = const { Cell::new(false) };
}

/// A thread of the simulation.
pub(crate) struct Thread {
    number: usize,
    /// The number of its [`Group`].
    pub(crate) group: usize,
    seat: Seat,
    has_ended: AtomicBool,
}

/// The threads of one process.
#[derive(Default)]
pub(crate) struct Group {
    pub(crate) state: GroupState,
    pub(crate) delay_max: Duration,
}

#[derive(Default)]
pub(crate) enum GroupState {
    #[default]
    Running,
    /// With the threads whose turn has come meanwhile.
    Frozen(Vec<&'static Thread>),
    Ended,
}

/// When a woken thread runs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Resume {
    AfterDelay,
    /// Before the thread that has woken it goes on.
    AtOnce,
}

/// A time, and a sequence number that orders equal times.
type Turn = (Duration, u64);

/// An address, and a sequence number that orders its waiters.
type Place = (usize, u64);

#[derive(Default)]
struct Wait {
    turn: Option<Turn>,
    place: Option<Place>,
    is_woken: bool,
}

pub(crate) struct Scheduler {
    turns: BTreeMap<Turn, &'static Thread>,
    waiters: BTreeMap<Place, (&'static Thread, Resume)>,
    threads: Vec<Wait>,
    pub(crate) groups: Vec<Group>,
    sequence: u64,
}

pub(crate) fn scheduler() -> MutexGuard<'static, Scheduler> {
    SCHEDULER.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Scheduler {
    pub(crate) fn add_thread(&mut self, group: usize) -> &'static Thread {
        let number = self.threads.len();
        self.threads.push(Wait::default());
        Box::leak(Box::new(Thread {
            number,
            group,
            seat: Seat::default(),
            has_ended: false.into(),
        }))
    }

    /// Gives the thread a turn, a seeded delay after `time`.
    pub(crate) fn plan(&mut self, thread: &'static Thread, time: Duration) {
        let delay_max = if random(0..RARE) == 0 { DELAY_RARE } else { DELAY_USUAL };
        let delay = random(0..nanos(delay_max.max(self.groups[thread.group].delay_max)));
        self.set_turn(thread, time.max(now()).saturating_add(Duration::from_nanos(delay)));
    }

    fn set_turn(&mut self, thread: &'static Thread, time: Duration) {
        self.sequence += 1;
        let turn = (time, self.sequence);
        if let Some(former) = self.threads[thread.number].turn.replace(turn) {
            self.turns.remove(&former);
        }
        self.turns.insert(turn, thread);
    }

    fn take_next(&mut self) -> Option<&'static Thread> {
        loop {
            let ((time, _), thread) = self.turns.pop_first()?;
            let wait = &mut self.threads[thread.number];
            wait.turn = None;
            if let Some(place) = wait.place.take() {
                self.waiters.remove(&place);
            }
            clock::advance_to(time);
            match &mut self.groups[thread.group].state {
                GroupState::Running => return Some(thread),
                GroupState::Frozen(held) => held.push(thread),
                GroupState::Ended => {}
            }
        }
    }

    fn wake_first(&mut self, address: usize) -> Option<Resume> {
        loop {
            let (&place, _) = self.waiters.range((address, 0)..(address, u64::MAX)).next()?;
            let (thread, resume) = self.waiters.remove(&place)?;
            if matches!(self.groups[thread.group].state, GroupState::Ended) {
                continue;
            }
            self.threads[thread.number].place = None;
            self.threads[thread.number].is_woken = true;
            match resume {
                Resume::AfterDelay => self.plan(thread, now()),
                Resume::AtOnce => self.set_turn(thread, Duration::ZERO),
            }
            return Some(resume);
        }
    }
}

/// Makes the calling thread the first one of the simulation, in the first group.
pub(crate) fn begin() {
    CURRENT.set(Some(scheduler().add_thread(0)));
    IS_ACTIVE.store(true, Relaxed);
}

/// Whether this process of the real machine is a simulation.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Relaxed)
}

/// Runs `work` with the real clock, while the simulation stands still. It must not wait for a
/// simulated thread, nor wake one.
pub fn outside<T>(work: impl FnOnce() -> T) -> T {
    let was_outside = IS_OUTSIDE.replace(true);
    let result = work();
    IS_OUTSIDE.set(was_outside);
    result
}

/// Runs `work`, whose readings of the clock take no time and so change nothing in the run.
pub fn timeless<T>(work: impl FnOnce() -> T) -> T {
    let was_timeless = IS_TIMELESS.replace(true);
    let result = work();
    IS_TIMELESS.set(was_timeless);
    result
}

/// The calling thread, if its calls are simulated.
pub(crate) fn current() -> Option<&'static Thread> {
    CURRENT.get().filter(|_| !IS_OUTSIDE.get())
}

pub(crate) fn current_group() -> usize {
    CURRENT.get().map_or(0, |thread| thread.group)
}

/// Each method but `has_ended` and `join` is called by the thread itself.
impl Thread {
    pub(crate) fn start(&'static self) {
        self.seat.enter();
        CURRENT.set(Some(self));
    }

    pub(crate) fn end(&'static self) {
        self.has_ended.store(true, Relaxed);
        self.wake(self.has_ended.as_ptr().addr(), usize::MAX);
        CURRENT.set(None);
        self.seat.leave_to(next_turn());
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }

    pub(crate) fn join(&self, caller: &'static Thread) {
        while !self.has_ended() {
            caller.wait(self.has_ended.as_ptr().addr(), None, Resume::AfterDelay);
        }
    }

    /// Waits for [`Self::wake`] with this address. Returns false if the deadline comes first.
    pub(crate) fn wait(
        &'static self,
        address: usize,
        deadline: Option<Duration>,
        resume: Resume,
    ) -> bool {
        {
            let mut scheduler = scheduler();
            scheduler.sequence += 1;
            let place = (address, scheduler.sequence);
            scheduler.waiters.insert(place, (self, resume));
            scheduler.threads[self.number] = Wait { place: Some(place), ..Wait::default() };
            if let Some(deadline) = deadline {
                scheduler.plan(self, deadline);
            }
        }
        self.give_way();
        scheduler().threads[self.number].is_woken
    }

    /// Wakes the threads that have waited longest at this address, and returns their number.
    pub(crate) fn wake(&'static self, address: usize, count_max: usize) -> usize {
        let woken: Vec<Resume> =
            (0..count_max).map_while(|_| scheduler().wake_first(address)).collect();
        if woken.contains(&Resume::AtOnce) {
            scheduler().set_turn(self, Duration::ZERO);
            self.give_way();
        }
        woken.len()
    }

    pub(crate) fn sleep_until(&'static self, time: Duration) {
        scheduler().plan(self, time);
        self.give_way();
    }

    /// Lets a little time pass, so that a loop that polls the clock or yields comes to its end.
    pub(crate) fn tick(&'static self) {
        if IS_TIMELESS.get() {
            return;
        }
        clock::advance_to(now() + TICK);
        if TICKS.fetch_add(1, Relaxed) >= TICKS_MAX {
            self.sleep_until(now());
        }
    }

    fn give_way(&'static self) {
        self.seat.pass_to(next_turn());
    }
}

fn next_turn() -> &'static Seat {
    let Some(next) = scheduler().take_next() else {
        eprintln!("deadlock after {:?}: all threads wait, none with a deadline", now());
        std::process::abort();
    };
    TICKS.store(0, Relaxed);
    trace_number(nanos(now()));
    trace_number(next.number as u64);
    &next.seat
}
