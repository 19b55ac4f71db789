//! The functions of the C library on which threads, locks, clocks and random numbers of Rust stand.
//! The linker prefers these, so the standard library, Tokio, redb and AWS-LC run unchanged on the
//! simulation. For a thread that is not simulated, each calls the original.
//!
//! Callers keep the contracts of the originals, which make their pointers valid.

#![allow(unsafe_code, reason = "these functions are called through the C interface")]

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int, c_long, c_uint, c_void};
use std::ptr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicPtr, AtomicU32};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use libc::{clockid_t, cpu_set_t, pid_t, pthread_attr_t, pthread_key_t, pthread_t, timespec};

use crate::chance::entropy;
use crate::clock::{MONOTONIC_START, now};
use crate::process::{Process, group_of_new_thread};
use crate::scheduler::{Resume, Thread, current, is_active, scheduler};

/// Calls the C library's function of this name.
macro_rules! original {
    ($name:literal, fn $parameters:tt -> $result:ty, $($argument:expr),*) => {{
        static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
        type Function = unsafe extern "C" fn $parameters -> $result;
        let address = find_original($name, &ADDRESS);
        // SAFETY: the signature is that of the C library, and the arguments keep its contract
        unsafe { std::mem::transmute::<*mut c_void, Function>(address)($($argument),*) }
    }};
}

/// Takes no lock, because a lock may call `syscall`.
fn find_original(name: &CStr, known: &AtomicPtr<c_void>) -> *mut c_void {
    if known.load(Relaxed).is_null() {
        // SAFETY: the name ends with a zero
        let address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
        assert!(!address.is_null(), "the C library lacks {name:?}");
        known.store(address, Relaxed);
    }
    known.load(Relaxed)
}

type ThreadMain = extern "C" fn(*mut c_void) -> *mut c_void;

struct NewThread {
    thread: &'static Thread,
    main: ThreadMain,
    argument: *mut c_void,
}

static THREADS: Mutex<BTreeMap<pthread_t, &'static Thread>> = Mutex::new(BTreeMap::new());

/// Its destructor ends a thread's last turn. It runs after those of thread-local values.
static END_KEY: LazyLock<pthread_key_t> = LazyLock::new(|| {
    extern "C" fn end(_: *mut c_void) {
        current().expect("only simulated threads set the key").end();
    }
    let mut key = 0;
    // SAFETY: the key is writable
    assert_eq!(unsafe { libc::pthread_key_create(&mut key, Some(end)) }, 0);
    key
});

extern "C" fn run_thread(new: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made this box for this thread
    let new = unsafe { Box::from_raw(new.cast::<NewThread>()) };
    new.thread.start();
    // SAFETY: the key exists, and its value is never read
    unsafe { libc::pthread_setspecific(*END_KEY, ptr::dangling()) };
    (new.main)(new.argument)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: *mut pthread_t,
    attributes: *const pthread_attr_t,
    main: ThreadMain,
    argument: *mut c_void,
) -> c_int {
    let create = |main, argument| {
        original!(
            c"pthread_create",
            fn(*mut pthread_t, *const pthread_attr_t, ThreadMain, *mut c_void) -> c_int,
            id,
            attributes,
            main,
            argument
        )
    };
    if current().is_none() {
        return create(main, argument);
    }
    let thread = scheduler().add_thread(group_of_new_thread());
    let new = Box::into_raw(Box::new(NewThread { thread, main, argument }));
    assert_eq!(create(run_thread, new.cast()), 0, "the machine refuses another thread");
    // SAFETY: the original has written it
    THREADS.lock().expect("no panic").insert(unsafe { *id }, thread);
    scheduler().plan(thread, now());
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
    if let Some(caller) = current() {
        let thread = THREADS.lock().expect("no panic").remove(&id);
        thread.expect("a simulated thread").join(caller);
    }
    original!(c"pthread_join", fn(pthread_t, *mut *mut c_void) -> c_int, id, result)
}

/// The original can crash if the thread exits during the call (glibc's bug 19951), and the kernel's thread
/// of an ended one exits outside of any turn. So such a thread is joined, which frees the same resources.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_detach(id: pthread_t) -> c_int {
    let thread = current().and_then(|_| THREADS.lock().expect("no panic").remove(&id));
    if thread.is_some_and(Thread::has_ended) {
        let result = ptr::null_mut();
        return original!(c"pthread_join", fn(pthread_t, *mut *mut c_void) -> c_int, id, result);
    }
    original!(c"pthread_detach", fn(pthread_t) -> c_int, id)
}

/// The original is variadic. Linux passes such integers like named ones.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    match (number, current()) {
        // SAFETY: these are the arguments of that call
        (libc::SYS_futex, Some(thread)) => unsafe {
            futex(thread, a as *const AtomicU32, b as c_int, c as u32, d as *const timespec)
        },
        // SAFETY: these are the arguments of that call
        (libc::SYS_getrandom, _) if is_active() => unsafe {
            getrandom(a as *mut u8, b, c as c_uint) as c_long
        },
        _ => original!(c"syscall", fn(c_long, ...) -> c_long, number, a, b, c, d, e, f),
    }
}

unsafe fn futex(
    thread: &'static Thread,
    word: *const AtomicU32,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> c_long {
    // SAFETY: only waits read it, and they pass a time or null
    let time = || unsafe { timeout.as_ref() }.map(duration);
    let (deadline, resume) = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return thread.wake(word.addr(), value as usize) as c_long,
        libc::FUTEX_WAIT_BITSET => {
            (time().map(|time| time.saturating_sub(MONOTONIC_START)), Resume::AfterDelay)
        }
        // parking_lot waits like this. Whether it hands a lock over or frees it depends on the
        // lock's address, which differs between runs. If the waiter runs at once, both end alike.
        libc::FUTEX_WAIT => (time().map(|time| time.saturating_add(now())), Resume::AtOnce),
        other => panic!("the futex operation {other} is not simulated"),
    };
    // SAFETY: the word of a wait is valid
    let error = if unsafe { &*word }.load(Relaxed) != value {
        libc::EAGAIN
    } else if thread.wait(word.addr(), deadline, resume) {
        return 0;
    } else {
        libc::ETIMEDOUT
    };
    // SAFETY: each thread has this variable
    unsafe { *libc::__errno_location() = error };
    -1
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    if !is_active() {
        return original!(c"getrandom", fn(*mut u8, usize, c_uint) -> isize, buffer, length, flags);
    }
    for at in 0..length {
        // SAFETY: the buffer has this length
        unsafe { buffer.add(at).write(entropy()) };
    }
    length as isize
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// What the clock showed when the simulation began.
fn start_of(clock: clockid_t) -> Duration {
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => Process::current().wall_start(),
        _ => MONOTONIC_START,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, result: *mut timespec) -> c_int {
    let Some(thread) = current() else {
        return original!(c"clock_gettime", fn(clockid_t, *mut timespec) -> c_int, clock, result);
    };
    thread.tick();
    let time = start_of(clock) + now();
    let time = timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() };
    // SAFETY: the result is writable
    unsafe { result.write(time) };
    0
}

/// The CPU time of a real process, with that of its ended threads. `/proc` has it only in steps of 10 ms.
pub fn cpu_time(process: u32) -> Duration {
    assert!(current().is_none(), "a simulation has no CPU time");
    let (mut clock, mut time) = (0, timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both results are writable
    let is_read = unsafe {
        libc::clock_getcpuclockid(process as pid_t, &mut clock) == 0
            && clock_gettime(clock, &mut time) == 0
    };
    assert!(is_read, "process {process} has ended");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    let Some(thread) = current() else {
        return original!(
            c"clock_nanosleep",
            fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int,
            clock,
            flags,
            time,
            left
        );
    };
    // SAFETY: the time is readable
    let time = duration(unsafe { &*time });
    thread.sleep_until(match flags {
        libc::TIMER_ABSTIME => time.saturating_sub(start_of(clock)),
        _ => time.saturating_add(now()),
    });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    if current().is_none() {
        return original!(c"nanosleep", fn(*const timespec, *mut timespec) -> c_int, time, left);
    }
    // SAFETY: the same contract
    unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) }
}

#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    let Some(thread) = current() else { return original!(c"sched_yield", fn() -> c_int,) };
    thread.tick();
    0
}

/// A simulated host has one core: the numbers of workers and of a map's shards follow from that.
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(id: pid_t, bytes: usize, set: *mut cpu_set_t) -> c_int {
    if !is_active() {
        return original!(
            c"sched_getaffinity",
            fn(pid_t, usize, *mut cpu_set_t) -> c_int,
            id,
            bytes,
            set
        );
    }
    // SAFETY: the set has this size, which is at least that of a word
    unsafe {
        set.cast::<u8>().write_bytes(0, bytes);
        set.cast::<usize>().write(1);
    }
    0
}

/// Makes this thread, and those that it starts, wait for the core when they are woken. They would
/// otherwise preempt the waker, which is about to sleep. A refusal only costs time.
pub(crate) fn forgo_preemption() {
    // SAFETY: the parameter is readable
    unsafe {
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &libc::sched_param { sched_priority: 0 })
    };
}

/// Ends the real process at once, without the destructors that `exit` would run.
pub(crate) fn exit(code: c_int) -> ! {
    // SAFETY: it has no conditions
    unsafe { libc::_exit(code) }
}
