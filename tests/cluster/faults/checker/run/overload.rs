//! Pairs of clients write twice as much as the cluster can carry, for a minute. Then, without any
//! help, each message must have arrived once and in order or have been refused, and all must agree.
//!
//! `JABIRU_CLIENTS` and `JABIRU_SECONDS` change the size of the run.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::super::schedule::Schedule;
use super::Run;
use super::levels::resting_memory;
use crate::faults::run_alone;
use crate::support::crowds::{import_accounts, size};
use crate::support::managed_wire::ManagedWire;
use crate::support::wire::attribute;
use crate::support::{Node, STEP_TIME_MAX};

/// Number of unacknowledged messages with which each client saturates the cluster.
const WINDOW: usize = 16;

/// How many times as much as is delivered the clients aim to write, and must have written. Their
/// aim follows the deliveries with a delay.
const OVERLOAD: f64 = 2.3;
const OVERLOAD_MIN: f64 = 2.0;

const MEASURING_TIME: Duration = Duration::from_secs(8);

/// At its full speed, the cluster needs 80 seconds for what is left of the overload.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(240);

const TICK: Duration = Duration::from_millis(100);

/// When a client writes.
#[derive(Clone, Copy)]
enum Pace {
    Never,
    /// As soon as its earlier messages are acknowledged.
    Saturating,
    /// This many times a second, whatever the server does.
    Fixed(f64),
    /// It closes its stream.
    Finished,
}

/// The record of all clients.
#[derive(Default)]
struct Tally {
    sent: usize,
    delivered: usize,
    refused: usize,
    resumptions: usize,
    /// The sender and the number of each message that is neither delivered nor refused.
    open: BTreeSet<(usize, usize)>,
    violations: Vec<String>,
}

struct Crowd {
    addresses: Vec<SocketAddr>,
    pace: watch::Sender<Pace>,
    tally: Mutex<Tally>,
}

impl Crowd {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().expect("no panic")
    }

    async fn chat(self: Arc<Self>, user: usize, mut wire: ManagedWire) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut last_turn = Instant::now();
        let mut due = 0.0;
        let mut sent = 0;
        let mut last_received = 0;
        loop {
            let is_tick = tokio::select! {
                _ = ticks.tick() => true,
                element = wire.next() => {
                    match element {
                        Ok(element) => self.record(user, &element, &mut last_received),
                        Err(_) if self.resume(user, &mut wire).await => {}
                        Err(error) => {
                            let violation = format!("u{user} has lost its session: {error}");
                            return self.tally().violations.push(violation);
                        }
                    }
                    false
                }
            };
            let pace = *self.pace.borrow();
            due += match pace {
                Pace::Saturating if wire.unacknowledged_count() == 0 => WINDOW as f64,
                Pace::Never | Pace::Saturating => 0.0,
                Pace::Fixed(rate) if is_tick => rate * last_turn.elapsed().as_secs_f64(),
                Pace::Fixed(_) => continue,
                Pace::Finished => return wire.close().await,
            };
            last_turn = Instant::now();
            let numbers = sent + 1..due as usize + 1;
            if !numbers.is_empty() {
                sent += numbers.len();
                self.tally().sent += numbers.len();
                self.tally().open.extend(numbers.clone().map(|number| (user, number)));
                let start = format!("<message to='u{}@localhost' type='chat'", user ^ 1);
                wire.queue(numbers.map(|id| format!("{start} id='{id}'><body>x</body></message>")));
            }
        }
    }

    async fn resume(&self, user: usize, wire: &mut ManagedWire) -> bool {
        self.tally().resumptions += 1;
        for address in self.addresses.iter().cycle().skip(user) {
            if let Ok(is_resumed) = wire.resume(*address).await {
                return is_resumed;
            }
            sleep(10 * TICK).await;
        }
        false
    }

    fn record(&self, user: usize, element: &str, last_received: &mut usize) {
        if !element.starts_with("<message") {
            return;
        }
        let number = attribute(element, "id").and_then(|id| id.parse().ok()).expect("a number");
        let mut tally = self.tally();
        if element.contains("<error") {
            tally.refused += 1;
            tally.open.remove(&(user, number));
            if !element.contains("type='wait'") {
                tally.violations.push(format!("not a temporary error: {element}"));
            }
            return;
        }
        tally.delivered += 1;
        let how = if tally.open.remove(&(user ^ 1, number)) { "late" } else { "again" };
        if number <= *last_received {
            tally.violations.push(format!("u{user} got {number} {how}, after {last_received}"));
        }
        *last_received = number;
    }

    /// Lets the clients write for a `time`, and waits for their messages. Returns the number of
    /// deliveries a second within that time; `pace` gets that number so far.
    async fn write(&self, pace: impl Fn(f64) -> Pace, time: Duration, nodes: &[Node]) -> f64 {
        let begin = Instant::now();
        let mut rate = 0.0;
        while begin.elapsed() < time {
            self.pace.send_replace(pace(rate));
            sleep(TICK).await;
            rate = self.tally().delivered as f64 / begin.elapsed().as_secs_f64();
        }
        self.pace.send_replace(Pace::Never);
        let memory = Vec::from_iter(nodes.iter().map(Node::memory_kib));
        let end = Instant::now();
        while !self.tally().open.is_empty() && end.elapsed() < RECOVERY_TIME_MAX {
            sleep(TICK).await;
        }
        let mut tally = self.tally();
        let Tally { sent, refused, resumptions, open, mut violations, .. } =
            std::mem::take(&mut *tally);
        eprintln!(
            "{sent} messages in {time:?}: {rate:.0} delivered a second, the last {:.1?} later; \
             {refused} refused, {} lost, {resumptions} resumptions; nodes have {memory:?} KiB",
            end.elapsed(),
            open.len(),
        );
        violations.extend(open.first().map(|first| format!("{first:?} and others are lost")));
        if refused > 0 && matches!(pace(rate), Pace::Saturating) {
            violations.push(format!("{refused} messages are refused without an overload"));
        }
        let offered = sent as f64 / (end - begin).as_secs_f64();
        if matches!(pace(rate), Pace::Fixed(_)) && offered < OVERLOAD_MIN * rate {
            violations.push(format!("the clients have written only {offered:.0} a second"));
        }
        tally.violations = violations;
        rate
    }
}

#[test]
#[ignore = "needs the machine for minutes: scripts/test --long"]
fn cluster_recovers_from_twice_its_capacity() {
    run_alone(async {
        let schedule = Schedule::default();
        let mut run = Run::start(&schedule).await;
        let users = Vec::from_iter((0..size("JABIRU_CLIENTS", 300)).map(|at| format!("u{at}")));
        import_accounts(&run.nodes, &users, |at| vec![at ^ 1]);
        let _residents = run.start_residents().await;
        let crowd = Arc::new(Crowd {
            addresses: run.client_addresses(),
            pace: watch::Sender::new(Pace::Never),
            tally: Mutex::default(),
        });
        let mut clients = JoinSet::new();
        for (at, (user, address)) in users.iter().zip(crowd.addresses.iter().cycle()).enumerate() {
            let wire = ManagedWire::open(*address, user, "r", "resume='true'").await;
            clients.spawn(Arc::clone(&crowd).chat(at, wire.expect("a login")));
        }

        let nodes = &run.nodes.list;
        let capacity = crowd.write(|_| Pace::Saturating, MEASURING_TIME, nodes).await;
        let time = Duration::from_secs(size("JABIRU_SECONDS", 60) as u64);
        // with longer queues, or on a machine that has become idle, the cluster carries more
        let pace = |rate| Pace::Fixed(OVERLOAD * capacity.max(rate) / users.len() as f64);
        crowd.write(pace, time, nodes).await;
        let recovered = crowd.write(|_| Pace::Saturating, MEASURING_TIME, nodes).await;
        crowd.pace.send_replace(Pace::Finished);
        let closed = timeout(STEP_TIME_MAX, clients.join_all()).await;

        let mut found = run.wait_until_level().await;
        eprintln!("at rest, nodes have {:?} KiB", resting_memory(nodes).await);
        found.extend(closed.err().map(|_| "the streams do not end".to_owned()));
        found.extend((recovered < capacity / 3.0).then(|| "the cluster stays slow".to_owned()));
        found.append(&mut crowd.tally().violations);
        run.conclude(found).await;
    });
}
