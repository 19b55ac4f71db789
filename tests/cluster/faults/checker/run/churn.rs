//! Clients come and go in every way while one fault follows the other. After each round, the
//! cluster must have only the sessions, occupants and rooms of its residents, and no more memory.
//!
//! `JABIRU_MINUTES` changes the length of the real run, and `JABIRU_SEED` its faults.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use jabiru_simulator::simulated;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::super::history::ROOM;
use super::super::schedule::{Fault, Schedule, Step};
use super::Run;
use super::levels::resting_memory;
use crate::faults::run_alone;
use crate::support::STEP_TIME_MAX;
use crate::support::crowds::{enter_room, import_accounts, open_room, room_message, size};
use crate::support::managed_wire::ManagedWire;

const ACCOUNTS: usize = 24;

/// Number of clients that are connected at a time, besides the residents.
const AT_ONCE: usize = 6;

/// For how long these clients ask to keep their sessions.
const RESUME_TIME: Duration = Duration::from_secs(15);

/// Only the last node is restarted, so that the others keep what they leak.
const RESTARTED: usize = 2;

const RESTARTS: [Fault; 3] = [Fault::KillRestart, Fault::StopRestart, Fault::Drain];
const SILENCES: [Fault; 4] = [Fault::Freeze, Fault::Isolate, Fault::Isolate, Fault::CutLink];

const ROUNDS: usize = 6;

/// By how much a node may grow in the second half of a run, in which its archives double.
const GROWTH_PERCENT_MAX: u64 = 10;

struct Churn {
    addresses: Vec<SocketAddr>,
    logins: AtomicUsize,
}

fn account(number: usize) -> String {
    format!("passer{}", number % ACCOUNTS)
}

impl Churn {
    fn prepare(run: &Run<'_>) -> Arc<Self> {
        import_accounts(&run.nodes, &Vec::from_iter((0..ACCOUNTS).map(account)), |at| vec![at ^ 1]);
        Arc::new(Self { addresses: run.client_addresses(), logins: AtomicUsize::new(0) })
    }

    async fn keep_visiting(self: Arc<Self>, mut random: StdRng) {
        loop {
            // a fault may end a visit at any point
            let _ = timeout(STEP_TIME_MAX / 3, self.visit(&mut random)).await;
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn visit(&self, random: &mut StdRng) -> io::Result<()> {
        let user = account(random.random_range(0..ACCOUNTS));
        // the same resource replaces a session that waits for its client
        let resource = format!("r{}", if random.random() { random.random::<u32>() } else { 0 });
        let is_resumable = random.random_ratio(3, 4);
        let options = format!("resume='{is_resumable}' max='{}'", RESUME_TIME.as_secs());
        let address = *self.addresses.choose(random).expect("a node");
        let mut wire = ManagedWire::open(address, &user, &resource, &options).await?;
        let number = self.logins.fetch_add(1, Ordering::Relaxed);
        let nick = format!("{user}-{resource}");
        let room = format!("talk{}@conference.localhost", number / 4);
        wire.queue([enter_room(&room, &nick), open_room(&room), room_message(&room, "hello")]);
        if random.random_ratio(1, 3) {
            wire.queue([enter_room(ROOM, &nick)]);
        }
        for stay in 0.. {
            let to = account(random.random_range(0..ACCOUNTS));
            let start = format!("<message to='{to}@localhost' type='chat' id='{number}.{stay}'>");
            wire.queue([format!("{start}<body>hello</body></message>")]);
            let time = Duration::from_millis(random.random_range(10..6_000));
            let _ = timeout(time, async { while wire.next().await.is_ok() {} }).await;
            if !is_resumable || random.random_ratio(3, 5) {
                break;
            }
            wire.disconnect();
            sleep(Duration::from_millis(random.random_range(0..2_000))).await;
            if !wire.resume(*self.addresses.choose(random).expect("a node")).await? {
                break;
            }
        }
        if random.random() {
            wire.close().await;
        }
        Ok(())
    }

    /// Applies each fault after a `pause`, and again until `time` is over. Returns what is not
    /// level afterwards.
    async fn round(
        self: &Arc<Self>,
        run: &mut Run<'_>,
        pause: Duration,
        time: Duration,
    ) -> Vec<String> {
        run.world.is_busy.store(true, Ordering::Relaxed);
        let logins_before = self.logins.load(Ordering::Relaxed);
        let mut clients = JoinSet::new();
        for _ in 0..AT_ONCE {
            clients.spawn(Arc::clone(self).keep_visiting(StdRng::from_rng(&mut run.random)));
        }
        let mut faults = [&RESTARTS[..], &SILENCES].concat();
        faults.shuffle(&mut run.random);
        let begin = Instant::now();
        let mut count = 0;
        while count < faults.len() || begin.elapsed() < time {
            let fault = faults[count % faults.len()];
            let first = if RESTARTS.contains(&fault) { RESTARTED } else { 0 };
            let choice = run.random.random_range(first..=RESTARTED);
            let time = Duration::from_secs(*[1, 2, 4, 12].choose(&mut run.random).expect("a time"));
            run.take(&Step { fault, pause, time, choice, ..Step::default() }).await;
            count += 1;
        }
        run.end_faults();
        run.world.is_busy.store(false, Ordering::Relaxed);
        let panics = std::iter::from_fn(|| clients.try_join_next()).filter_map(Result::err);
        let mut found = Vec::from_iter(panics.map(|panic| panic.to_string()));
        clients.shutdown().await;
        // no earlier check could pass
        sleep(RESUME_TIME).await;
        found.extend(run.wait_until_level().await);
        let logins = self.logins.load(Ordering::Relaxed) - logins_before;
        eprintln!("{count} faults, {logins} logins; not level: {found:#?}");
        assert!(logins > count, "too little churn");
        found
    }
}

#[test]
fn sessions_occupants_and_rooms_are_level_after_each_fault() {
    simulated!();
    run_alone(async {
        let schedule = Schedule { seed: jabiru_simulator::seed(), ..Schedule::default() };
        let mut run = Run::start(&schedule).await;
        let churn = Churn::prepare(&run);
        let _residents = run.start_residents().await;
        let found = churn.round(&mut run, Duration::from_secs(2), Duration::ZERO).await;
        run.conclude(found).await;
    });
}

#[test]
#[ignore = "takes more than an hour: scripts/test --long"]
fn memory_is_level_too_after_an_hour() {
    run_alone(async {
        let schedule = Schedule { seed: size("JABIRU_SEED", 0) as u64, ..Schedule::default() };
        let mut run = Run::start(&schedule).await;
        let churn = Churn::prepare(&run);
        let _residents = run.start_residents().await;
        let time = Duration::from_secs((size("JABIRU_MINUTES", 60) * 60 / ROUNDS) as u64);
        let mut found = Vec::new();
        let mut memory = Vec::new();
        for round in 0..ROUNDS {
            found.extend(churn.round(&mut run, time / 30, time).await);
            memory.push(resting_memory(&run.nodes.list[..RESTARTED]).await);
            eprintln!("KiB of the nodes that never restart: {:?}", memory[round]);
        }
        for (half, end) in memory[ROUNDS / 2 - 1].iter().zip(&memory[ROUNDS - 1]) {
            if end * 100 > half * (100 + GROWTH_PERCENT_MAX) {
                found.push(format!("a node has grown from {half} to {end} KiB"));
            }
        }
        run.conclude(found).await;
    });
}
