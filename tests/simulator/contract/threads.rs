//! Threads, locks, clocks and random numbers.

use std::collections::{BTreeSet, HashSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};

use crate::{Process, Run, after, enter, finish_all, now, simulated, trace};

const SHORT: Duration = Duration::from_millis(2);
const HOUR: Duration = Duration::from_secs(3_600);

/// Returns the order in which threads have got a lock, which each holds while it waits.
fn contend() -> Vec<u8> {
    let order = parking_lot::Mutex::new(Vec::new());
    let start = Barrier::new(4);
    let work = |number| {
        start.wait();
        for _ in 0..20 {
            let mut order = order.lock();
            thread::sleep(Duration::from_micros(50));
            order.push(number);
        }
    };
    thread::scope(|scope| (0..4).for_each(|number| drop(scope.spawn(move || work(number)))));
    order.into_inner()
}

fn contract() {
    assert_eq!(contend().len(), 80);

    let (sender, receiver) = mpsc::channel();
    let start = Instant::now();
    assert!(receiver.recv_timeout(SHORT).is_err());
    assert!(start.elapsed() >= SHORT);

    thread_local!(static KEPT: std::cell::Cell<Option<mpsc::Sender<()>>> = Default::default());
    thread::spawn(|| KEPT.set(Some(sender))).join().unwrap();
    assert_eq!(receiver.try_recv(), Err(mpsc::TryRecvError::Disconnected));

    let spinning = Instant::now();
    let other = thread::spawn(|| ());
    while !other.is_finished() || spinning.elapsed() < SHORT {
        thread::yield_now();
    }

    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_time().build().unwrap().block_on(async {
        let start = Instant::now();
        tokio::spawn(tokio::time::sleep(SHORT)).await.unwrap();
        tokio::task::spawn_blocking(|| thread::sleep(SHORT)).await.unwrap();
        assert!(start.elapsed() >= 2 * SHORT);
    });
}

#[test]
fn real_threads_keep_the_contract() {
    contract();
}

#[test]
fn simulated_threads_keep_the_contract() {
    simulated!(0..10);
    contract();
}

#[test]
fn seed_alone_decides_the_trace() {
    if let Some(_simulation) = enter() {
        contract();
        trace(&contend());
        trace(&rand::random::<[u8; 8]>());
        trace(&Vec::from_iter((0..50).collect::<HashSet<u8>>()));
        let mut key = [0; 8];
        SystemRandom::new().fill(&mut key).unwrap();
        trace(&key);
        trace(format!("{:?}", SystemTime::now()).as_bytes());
        assert_eq!(thread::available_parallelism().unwrap().get(), 1);
        return;
    }
    let traces = || -> Vec<u64> {
        let outcomes = finish_all((0..20).map(Run::new).collect());
        assert!(outcomes.iter().all(|outcome| outcome.has_passed), "{outcomes:?}");
        outcomes.iter().map(|outcome| outcome.trace).collect()
    };
    let first = traces();
    assert_eq!(first, traces());
    assert_eq!(BTreeSet::from_iter(first).len(), 20);
}

#[test]
fn process_freezes_thaws_and_ends() {
    simulated!();
    let process = Process::new("ticker", Ipv4Addr::LOCALHOST.into());
    process.shift_clock(-3_600_000);
    let (sender, ticks) = mpsc::channel();
    process.spawn(move || {
        thread::spawn(move || {
            while sender.send(SystemTime::now()).is_ok() {
                thread::sleep(Duration::from_secs(1));
            }
        });
    });
    assert_eq!(ticks.recv().unwrap().elapsed().unwrap().as_secs(), 3_600);
    process.freeze();
    assert!(ticks.recv_timeout(HOUR).is_err());
    process.thaw();
    ticks.recv_timeout(10 * SHORT).unwrap();
    process.kill();
    assert_eq!(ticks.recv_timeout(HOUR), Err(mpsc::RecvTimeoutError::Timeout), "nothing dropped");
    assert_eq!(now().as_secs(), 7_200);
}

#[test]
fn timers_run_in_order() {
    simulated!();
    let order = Arc::new(parking_lot::Mutex::new(Vec::new()));
    for (name, seconds) in [('a', 9), ('b', 2), ('c', 2)] {
        let order = Arc::clone(&order);
        after(Duration::from_secs(seconds), move || order.lock().push((name, now().as_secs())));
        thread::sleep(SHORT);
    }
    thread::sleep(HOUR);
    assert_eq!(*order.lock(), [('b', 2), ('c', 2), ('a', 9)]);
}

#[test]
fn panic_and_deadlock_are_failures() {
    if let Some(_simulation) = enter() {
        assert_ne!(crate::seed(), 0, "on purpose");
        thread::park();
        return;
    }
    for (seed, text) in [(0, "on purpose"), (1, "deadlock after")] {
        let outcome = Run::new(seed).finish();
        assert!(!outcome.has_passed && outcome.output.contains(text), "{outcome:?}");
    }
}
