//! A server process is killed under clients that are online and can resume their sessions.

use std::cell::{Cell, RefCell};
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use crate::Target;
use crate::client::Dialer;
use crate::machine::usage;
use crate::managed::{ManagedClient, wait_until_quiet};
use crate::report::Report;
use crate::sessions::{RECONNECT_PAUSE, RECONNECT_TIME_MAX};

/// What all clients share.
struct Crowd {
    /// Connects to the server that is killed.
    doomed: Dialer,
    survivors: Dialer,
    tries_to_resume: bool,
    /// One for each login under way.
    permits: Semaphore,
    /// Number of clients that have come online, or have come back.
    arrivals: Cell<usize>,
    last_arrival: Cell<Instant>,
    /// Number of stanzas that all clients have received, and the clients that never move.
    stanzas: Cell<u64>,
    stanzas_of_staying: Cell<u64>,
    /// The time from each `<resume/>` to its `<resumed/>`.
    resumptions: RefCell<Vec<Duration>>,
}

/// Puts the first session of each account on the other servers, and all others on the last one.
/// Kills that, and reports how long its clients take until they are online again: they resume their
/// sessions, or else log in, get their rosters and send their presence.
pub async fn failover(target: &Target, kill: u32, tries_to_resume: bool) -> anyhow::Result<()> {
    let (last, others) = target.server.split_last().context("no server")?;
    ensure!(!others.is_empty() && target.resources > 1, "needs two servers and --resources 2");
    // clones share the salted passwords
    let mut doomed = Dialer::new(target)?;
    let mut survivors = doomed.clone();
    (doomed.target.server, survivors.target.server) = (vec![*last], others.to_vec());
    let crowd = Rc::new(Crowd {
        doomed,
        survivors,
        tries_to_resume,
        permits: Semaphore::new(target.at_once.max(1)),
        arrivals: Cell::new(0),
        last_arrival: Cell::new(Instant::now()),
        stanzas: Cell::new(0),
        stanzas_of_staying: Cell::new(0),
        resumptions: RefCell::default(),
    });
    let run = async {
        let mut clients = JoinSet::new();
        for number in 0..target.users {
            clients.spawn_local(Rc::clone(&crowd).run_client(number));
        }
        tokio::select! {
            result = crowd.measure(target, kill) => result,
            Some(ended) = clients.join_next() => ended?,
        }
    };
    LocalSet::new().run_until(run).await
}

impl Crowd {
    async fn measure(&self, target: &Target, kill: u32) -> anyhow::Result<()> {
        self.wait_for_arrivals(target.users).await?;
        let moving = target.users - target.users.div_ceil(target.resources);
        let pids: Vec<u32> = target.pid.iter().copied().filter(|pid| *pid != kill).collect();
        let (stanzas, before) = (self.stanzas_of_staying.get(), usage(&pids));
        let begin = Instant::now();
        // without waiting for it: the clients react as soon as their connections end
        let mut killer = Command::new("kill").args(["-9", &kill.to_string()]).spawn()?;
        self.wait_for_arrivals(target.users + moving).await?;
        killer.wait()?;
        let mut times = self.resumptions.take();
        times.sort_unstable();
        let mut report = Report::default();
        report.count("came_back", moving as u64);
        report.count("resumed", times.len() as u64);
        report.figure("seconds", (self.last_arrival.get() - begin).as_secs_f64());
        report.figure("cpu_seconds", usage(&pids).cpu - before.cpu);
        report.count("stanzas_for_others", self.stanzas_of_staying.get() - stanzas);
        for (name, percent) in
            [("p50_milliseconds", 50), ("p99_milliseconds", 99), ("longest_milliseconds", 100)]
        {
            if let Some(time) = times.get((times.len() * percent).div_ceil(100).saturating_sub(1)) {
                report.figure(name, time.as_secs_f64() * 1_000.0);
            }
        }
        report.print(target.json);
        Ok(())
    }

    async fn wait_for_arrivals(&self, count: usize) -> anyhow::Result<()> {
        let begin = Instant::now();
        while self.arrivals.get() < count {
            ensure!(begin.elapsed() < RECONNECT_TIME_MAX, "not all clients are online");
            sleep(RECONNECT_PAUSE).await;
        }
        wait_until_quiet(&self.stanzas).await;
        Ok(())
    }

    /// Returns only with an error.
    async fn run_client(self: Rc<Self>, number: usize) -> anyhow::Result<()> {
        let resources = self.doomed.target.resources;
        let stays = number.is_multiple_of(resources);
        let permit = self.permits.acquire().await?;
        let client = match stays {
            // the first sessions of the accounts take the servers in turn too
            true => self.survivors.login_after(number, number - number / resources).await?,
            false => self.doomed.login(number).await?,
        };
        let mut client = ManagedClient::enable(client, true).await?;
        client.go_online().await?;
        drop(permit);
        let error = self.stay_online(&mut client, stays).await;
        if stays {
            bail!("a client of another server has lost its connection: {error}");
        }
        let permit = self.permits.acquire().await?;
        let (authenticated, mut resumed) = (self.survivors.authenticate(number, 0).await?, None);
        match self.tries_to_resume {
            true => resumed = client.resume(authenticated).await?,
            false => client.client = authenticated,
        }
        match resumed {
            Some(time) => self.resumptions.borrow_mut().push(time),
            None => {
                self.survivors.bind(&mut client.client, number).await?;
                client = ManagedClient::enable(client.client, true).await?;
                client.go_online().await?;
            }
        }
        drop(permit);
        Err(self.stay_online(&mut client, false).await)
    }

    /// Counts the client as arrived, and receives until its connection ends.
    async fn stay_online(&self, client: &mut ManagedClient, stays: bool) -> anyhow::Error {
        self.arrivals.set(self.arrivals.get() + 1);
        self.last_arrival.set(Instant::now());
        loop {
            if let Err(error) = client.next().await {
                return error;
            }
            self.stanzas.set(self.stanzas.get() + 1);
            self.stanzas_of_staying.set(self.stanzas_of_staying.get() + u64::from(stays));
        }
    }
}
