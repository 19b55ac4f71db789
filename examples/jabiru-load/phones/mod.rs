//! What a service pays for: each person has a phone and a computer, which act as current clients do.

mod device;
mod ledger;
pub mod stanzas;
mod steering;
mod stream;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use self::device::{Device, SLEEP_SECONDS};
use self::ledger::{Ledger, Recipient};
use crate::Target;
use crate::client::{Dialer, RESPONSE_TIME_MAX};
use crate::day::{ACTION_NAMES, CHATS_PER_SECOND, OCCUPANTS};
use crate::machine::{Usage, mebibytes_together, own_cpu_time, usage};
use crate::managed::{wait_for_missing, wait_until_quiet};
use crate::periods::measure_periods;
use crate::report::Report;

/// Number of devices of each account. The first is the phone.
const DEVICES: usize = 2;

/// All devices act after this time, and the measurement begins.
const WARM_UP: Duration = Duration::from_secs(2);

/// How often the server's memory is read in each period. It rises while a journal is rewritten.
const MEMORY_SAMPLES: u32 = 6;

/// So many missing deliveries are printed, to help find the cause.
const PRINTED_LOSSES_MAX: usize = 100;

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Phones {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 480)]
    seconds: u64,
    /// Number of equal periods of the measurement, each with figures of its own.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The domain of the server's rooms.
    #[arg(long, default_value = "conference.localhost")]
    rooms: String,
    /// Number of contacts that `befriend` has given each account.
    #[arg(long, default_value_t = 50)]
    contacts: usize,
    /// The day passes this many times as fast, so that few devices make the traffic of many.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    speed: u32,
    /// Afterwards, so many devices log out and in again, and the CPU time of that is measured.
    /// They are divided among the rounds.
    #[arg(long, default_value_t = 200)]
    logins: usize,
    /// Measure only the first logins. The devices have been here before: they publish nothing, and catch up
    /// on their whole archives.
    #[arg(long)]
    only_logins: bool,
    /// At the end, all devices log out, so that no sessions are left for a further measurement.
    #[arg(long)]
    log_out: bool,
    /// Take commands from the standard input, instead of measuring for a fixed time: `traffic PERCENT`,
    /// `servers COUNT`, `wait`, `report` and `finish`. At first, clients use the first so many servers.
    /// Phones do not sleep, and devices come back if their connections fail.
    #[arg(long, value_name = "SERVERS", conflicts_with_all = ["only_logins", "log_out"])]
    steered: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Devices log in for the first time.
    Starting,
    Acting {
        end: Instant,
    },
    /// Phones wake for the last time, and get what they lack.
    Finishing,
    /// The devices with lower numbers log in anew, once. See [`Phones::logins`].
    LoggingIn {
        below: usize,
    },
    /// See [`Phones::log_out`].
    LoggingOut,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    actions: [u64; ACTION_NAMES.len()],
    resumptions: u64,
    finished_logins: u64,
    /// Devices that are connected again after [`Phase::Acting`].
    finished_devices: usize,
    logouts: usize,
    /// Events of PEP.
    device_lists: u64,
    bounced: u64,
    /// Logins of devices that could not resume after a failure. Only in a steered load.
    forced_logins: u64,
    /// Connections that have failed at a server that takes clients. Only in a steered load.
    failed_connections: u64,
}

impl Counts {
    /// Reports the actions and the resumptions since the counts were `first`.
    fn report_since(&self, first: &Counts, report: &mut Report) {
        for (at, name) in ACTION_NAMES.into_iter().enumerate() {
            report.count(name, self.actions[at] - first.actions[at]);
        }
        report.count("resumptions", self.resumptions - first.resumptions);
    }
}

/// What all devices share.
struct Crowd {
    dialer: Dialer,
    options: Phones,
    /// Part of the names of the rooms.
    name: u32,
    phase: Cell<Phase>,
    /// The share of their actions that the devices of a steered load take.
    traffic_percent: Cell<u32>,
    /// New connections go to the first so many servers.
    servers: Cell<usize>,
    /// For each device, the server at which it was last online. `None` while it is logged out.
    places: RefCell<Vec<Option<usize>>>,
    /// Limits the logins outside [`Phase::Acting`].
    logins: Semaphore,
    ledger: RefCell<Ledger>,
    /// Of texts to devices that are connected, in microseconds.
    delays: RefCell<Histogram<u64>>,
    counts: RefCell<Counts>,
    received: Cell<u64>,
}

impl Crowd {
    fn room(&self, number: usize) -> String {
        format!("{}-{number}@{}", self.name, self.options.rooms)
    }

    fn use_servers(&self, count: usize) -> anyhow::Result<()> {
        let known = self.dialer.target.server.len();
        ensure!((1..=known).contains(&count), "the number of servers must be from 1 to {known}");
        self.servers.set(count);
        Ok(())
    }

    /// The number of servers that the dialer must skip to connect `device` to `server`.
    fn skips(&self, device: usize, server: usize) -> usize {
        let known = self.dialer.target.server.len();
        server + known - device % known
    }

    /// Waits for a state, but no longer than `limit`.
    async fn wait_for(&self, limit: Duration, is_reached: impl Fn(&Self) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        while !is_reached(self) && Instant::now() < deadline {
            sleep(Duration::from_millis(100)).await;
        }
        is_reached(self)
    }

    async fn wait_until_all_are_back(
        &self,
        are_back: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<()> {
        // a device that has just logged out is back within five minutes of the day
        let limit = RESPONSE_TIME_MAX + Duration::from_secs(300) / self.options.speed;
        ensure!(self.wait_for(limit, are_back).await, "some devices do not come back");
        Ok(())
    }

    fn report_delays(&self, report: &mut Report) {
        for (name, quantile) in [("p50_milliseconds", 0.5), ("p99_milliseconds", 0.99)] {
            report.figure(name, self.delays.borrow().value_at_quantile(quantile) as f64 / 1_000.0);
        }
    }

    fn report_faults(&self, report: &mut Report) {
        let ledger = self.ledger.borrow();
        for (id, entry, device) in ledger.missing_deliveries().take(PRINTED_LOSSES_MAX) {
            let kind = if entry.due.is_some() { "text" } else { "receipt or marker" };
            let to = match entry.recipient {
                Recipient::Account(account) => self.dialer.jid(account * DEVICES),
                Recipient::Room(room) => self.room(room),
            };
            let to = to.split_once('/').map_or(to.as_str(), |(bare, _)| bare);
            let [device, from] = [device, entry.sender].map(|number| self.dialer.jid(number));
            eprintln!("{device} has not got the {kind} {id} from {from} to {to}");
        }
        report.count("lost", ledger.missing);
        report.count("doubled", ledger.doubled);
        report.count("texts_after_carbon", ledger.texts_after_carbon);
        report.count("overtaken", ledger.overtaken);
        report.count("bounced", self.counts.borrow().bounced);
    }
}

/// Runs the command `phones`.
pub async fn run(target: &Target, options: &Phones) -> anyhow::Result<()> {
    ensure!(target.resources == DEVICES, "this needs --resources {DEVICES}");
    ensure!(target.users.is_multiple_of(OCCUPANTS), "--users must be a multiple of {OCCUPANTS}");
    let accounts = target.users / DEVICES;
    ensure!((2..accounts).contains(&options.contacts), "--contacts is too low or too high");
    let crowd = Rc::new(Crowd {
        dialer: Dialer::new(target)?,
        options: Phones { logins: options.logins.min(target.users), ..options.clone() },
        name: rand::random(),
        phase: Cell::new(Phase::Starting),
        traffic_percent: Cell::new(0),
        servers: Cell::new(target.server.len()),
        places: RefCell::new(vec![None; target.users]),
        logins: Semaphore::new(target.at_once.max(1)),
        ledger: RefCell::default(),
        delays: RefCell::new(Histogram::new_with_max(600_000_000, 3)?),
        counts: RefCell::default(),
        received: Cell::new(0),
    });
    if let Some(servers) = options.steered {
        crowd.use_servers(servers)?;
    }
    let mut report = Report::default();
    report.figure("mebibytes_before", mebibytes_together(&target.pid));
    let before = usage(&target.pid);
    let run = async {
        let mut lives = JoinSet::new();
        // the first device of each room creates it
        for are_first in [true, false] {
            let mut starts = JoinSet::new();
            for number in (0..target.users).filter(|at| at.is_multiple_of(OCCUPANTS) == are_first) {
                let crowd = Rc::clone(&crowd);
                starts.spawn_local(async move {
                    let _permit = crowd.logins.acquire().await?;
                    let jid = crowd.dialer.jid(number);
                    // boxed, so that the tasks that wait for a permit take little memory
                    let device = match crowd.options.steered {
                        Some(_) => Box::pin(Device::start_steered(&crowd, number)).await,
                        None => Box::pin(Device::start(Rc::clone(&crowd), number)).await,
                    };
                    anyhow::Ok((device.with_context(|| jid.clone())?, jid))
                });
            }
            while let Some(started) = starts.join_next().await {
                let (mut device, jid) = started??;
                lives.spawn_local(async move { device.live().await.context(jid) });
            }
        }
        tokio::select! {
            measured = measure(target, &crowd, before, report) => measured,
            Some(ended) = lives.join_next() => ended?,
        }
    };
    LocalSet::new().run_until(run).await
}

/// `before` was read before the first login.
async fn measure(
    target: &Target,
    crowd: &Crowd,
    before: Usage,
    mut report: Report,
) -> anyhow::Result<()> {
    wait_until_quiet(&crowd.received).await;
    if crowd.options.steered.is_some() {
        return steering::run_commands(crowd).await;
    }
    if crowd.options.only_logins {
        let used = usage(&target.pid).since(before);
        let logins = target.users as f64;
        report.figure("logins_a_cpu_second", logins / used.cpu.max(0.01));
        report.figure("kernel_percent", used.kernel_percent());
        report.figure("postgres_percent", used.postgres_percent());
        report.figure("received_for_a_login", crowd.received.get() as f64 / logins);
    } else {
        measure_load(target, crowd, &mut report).await?;
    }
    // the figures hold even if the logouts then fail
    report.print(target.json);
    if crowd.options.log_out {
        crowd.phase.set(Phase::LoggingOut);
        let have_all_left = |crowd: &Crowd| crowd.counts.borrow().logouts == target.users;
        ensure!(
            crowd.wait_for(RESPONSE_TIME_MAX, have_all_left).await,
            "the logouts take too long"
        );
    }
    Ok(())
}

async fn measure_load(target: &Target, crowd: &Crowd, report: &mut Report) -> anyhow::Result<()> {
    measure_actions(target, crowd, report).await;
    crowd.phase.set(Phase::Finishing);
    let are_all_back = |crowd: &Crowd| crowd.counts.borrow().finished_devices == target.users;
    crowd.wait_until_all_are_back(are_all_back).await?;
    wait_for_missing(|| crowd.ledger.borrow().missing).await;
    wait_until_quiet(&crowd.received).await;
    crowd.report_faults(report);
    let rounds = crowd.options.rounds as usize;
    let each = crowd.options.logins / rounds;
    if each > 0 {
        for round in 0..rounds {
            crowd.phase.set(Phase::LoggingIn { below: (round + 1) * each });
            measure_logins(target, crowd, each as u64, report).await?;
        }
    }
    Ok(())
}

async fn measure_actions(target: &Target, crowd: &Crowd, report: &mut Report) {
    let duration = Duration::from_secs(crowd.options.seconds);
    let end = Instant::now() + WARM_UP + duration;
    crowd.phase.set(Phase::Acting { end });
    sleep(WARM_UP).await;
    let (received, first) = (crowd.received.get(), *crowd.counts.borrow());
    let own_before = own_cpu_time();
    measure_periods(&target.pid, duration, crowd.options.rounds, MEMORY_SAMPLES, report).await;
    crowd.counts.borrow().report_since(&first, report);
    // of one account, in seconds at speed 1: its computer is always awake, and its phone half of the time
    let lifetime = duration.as_secs_f64() * f64::from(crowd.options.speed);
    let accounts = (target.users / DEVICES) as f64;
    report.figure("planned_chat_messages", accounts * 1.5 * lifetime * CHATS_PER_SECOND);
    let cycle = SLEEP_SECONDS.start + SLEEP_SECONDS.end;
    report.figure("planned_resumptions", accounts * lifetime / cycle);
    report.count("received", crowd.received.get() - received);
    crowd.report_delays(report);
    report.figure("own_cpu_share", (own_cpu_time() - own_before) / duration.as_secs_f64());
}

async fn measure_logins(
    target: &Target,
    crowd: &Crowd,
    logins: u64,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (before, first) = (usage(&target.pid), *crowd.counts.borrow());
    let is_done =
        |crowd: &Crowd| crowd.counts.borrow().finished_logins >= first.finished_logins + logins;
    ensure!(crowd.wait_for(10 * RESPONSE_TIME_MAX, is_done).await, "the logins take too long");
    wait_until_quiet(&crowd.received).await;
    let lists = crowd.counts.borrow().device_lists - first.device_lists;
    report.push("device_lists_for_a_login", lists as f64 / logins as f64);
    if !target.pid.is_empty() {
        let seconds = usage(&target.pid).cpu - before.cpu;
        report.push("login_cpu_milliseconds", 1_000.0 * seconds / logins as f64);
    }
    Ok(())
}
