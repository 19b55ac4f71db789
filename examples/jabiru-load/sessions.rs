//! Sessions: logins per second, memory, and reconnecting after a server was killed.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::Target;
use crate::client::{Client, Dialer};
use crate::machine::{own_cpu_time, usage};
use crate::report::Report;

/// Time between two measurements of the server's memory. The memory counts as stable if the two
/// differ by less than 0.5 %.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// One in this many idle sessions logs in before the measurement, so that memory that all sessions
/// share is not counted.
const WARM_UP_DIVISOR: usize = 20;

/// Pause of a client before its next attempt to log in. Real clients wait longer, but their pauses
/// would hide how fast the server is.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// Time limit for a client to log in again.
pub const RECONNECT_TIME_MAX: Duration = Duration::from_secs(300);

/// Runs `job` for each number below `count`, at most `at_once` at a time. Returns the results in
/// the order of the numbers.
pub async fn run_concurrently<T, F>(
    count: usize,
    at_once: usize,
    job: impl Fn(usize) -> F,
) -> anyhow::Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = anyhow::Result<T>> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(at_once.max(1)));
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let permit = Arc::clone(&permits).acquire_owned().await?;
        let work = job(number);
        tasks.spawn(async move {
            let done = work.await;
            drop(permit);
            (number, done)
        });
    }
    let mut done = Vec::with_capacity(count);
    while let Some(joined) = tasks.join_next().await {
        let (number, result) = joined?;
        done.push((number, result?));
    }
    done.sort_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, value)| value).collect())
}

/// Logs in the sessions with the numbers below `count`.
pub async fn log_all_in(target: &Target, count: usize) -> anyhow::Result<Vec<Client>> {
    log_all_in_with(&Dialer::new(target)?, count).await
}

async fn log_all_in_with(dialer: &Dialer, count: usize) -> anyhow::Result<Vec<Client>> {
    run_concurrently(count, dialer.target.at_once, |number| {
        let dialer = dialer.clone();
        async move { dialer.login(number).await }
    })
    .await
}

/// Creates all accounts, and reports how many per second.
pub async fn register(target: &Target) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let resources = target.resources.max(1);
    let begin = Instant::now();
    let accounts = target.users.div_ceil(resources);
    run_concurrently(accounts, target.at_once, |number| {
        let dialer = dialer.clone();
        async move { dialer.register(number * resources).await }
    })
    .await?;
    let mut report = Report::default();
    report.count("accounts", accounts as u64);
    report.figure("accounts_a_second", accounts as f64 / begin.elapsed().as_secs_f64());
    report.print(target.json);
    Ok(())
}

/// Logs all clients in and out, `rounds` times, and reports logins per second.
pub async fn login(target: &Target, rounds: usize) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let (before, own_before, begin) = (usage(&target.pid), own_cpu_time(), Instant::now());
    let mut latency: Histogram<u64> = Histogram::new_with_max(60_000_000, 3)?;
    for _ in 0..rounds {
        let times = run_concurrently(target.users, target.at_once, |number| {
            let dialer = dialer.clone();
            async move {
                let begin = Instant::now();
                let mut client = dialer.login(number).await?;
                let took = begin.elapsed();
                client.send("</stream:stream>").await?;
                Ok(took)
            }
        })
        .await?;
        for took in times {
            latency.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        }
    }
    let seconds = begin.elapsed().as_secs_f64();
    let logins = (target.users * rounds) as f64;
    let mut report = Report::default();
    report.count("logins", logins as u64);
    report.figure("logins_a_second", logins / seconds);
    if !target.pid.is_empty() {
        let server_cpu = usage(&target.pid).cpu - before.cpu;
        report.figure("logins_a_cpu_second", logins / server_cpu.max(0.01));
    }
    report.figure("own_cpu_share", (own_cpu_time() - own_before) / seconds);
    report.figure("p50_milliseconds", latency.value_at_quantile(0.5) as f64 / 1_000.0);
    report.figure("p99_milliseconds", latency.value_at_quantile(0.99) as f64 / 1_000.0);
    report.print(target.json);
    Ok(())
}

/// Logs all clients in, and reports the server's memory for each idle session.
pub async fn idle(target: &Target) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let go_online = |from: usize, count: usize| {
        let dialer = dialer.clone();
        run_concurrently(count, target.at_once, move |number| {
            let dialer = dialer.clone();
            async move {
                let mut client = dialer.login(from + number).await?;
                client.send("<presence/>").await?;
                client.read_until("presence").await?;
                Ok(client)
            }
        })
    };
    let first = target.users / WARM_UP_DIVISOR;
    let _first = go_online(0, first).await?;
    let before = wait_for_stable_memory(target).await;
    let begin = Instant::now();
    let others = go_online(first, target.users - first).await?;
    let seconds = begin.elapsed().as_secs_f64();
    let after = wait_for_stable_memory(target).await;
    let count = others.len() as f64;
    let mut report = Report::default();
    report.count("sessions", target.users as u64);
    report.figure("came_a_second", count / seconds);
    report.figure("bytes_each", after.saturating_sub(before) as f64 / count);
    report.count("bytes_all", after);
    report.print(target.json);
    Ok(())
}

/// Waits until the server's memory is stable, and returns it in bytes.
async fn wait_for_stable_memory(target: &Target) -> u64 {
    let mut last = usage(&target.pid).memory;
    loop {
        tokio::time::sleep(MEMORY_SAMPLE_INTERVAL).await;
        let now = usage(&target.pid).memory;
        if now.abs_diff(last) < last / 200 {
            return now;
        }
        last = now;
    }
}

/// Logs all clients in and kills one server process. Reports how long its clients take to log in at
/// the other servers.
pub async fn storm(target: &Target, kill: u32) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let clients = log_all_in_with(&dialer, target.users).await?;
    let exit_status = Command::new("kill").args(["-9", &kill.to_string()]).status()?;
    anyhow::ensure!(exit_status.success(), "process {kill} cannot be killed");
    let begin = Instant::now();
    let permits = Arc::new(Semaphore::new(target.at_once.max(1)));
    let mut tasks = JoinSet::new();
    for (number, mut client) in clients.into_iter().enumerate() {
        let (dialer, permits) = (dialer.clone(), Arc::clone(&permits));
        tasks.spawn(async move {
            // a client whose connection still works after 2 s was not connected to the killed
            // server
            let wait_for_close = async { while client.read().await.is_ok() {} };
            if tokio::time::timeout(Duration::from_secs(2), wait_for_close).await.is_err() {
                return Ok((client, None));
            }
            let mut failed = 0;
            loop {
                failed += 1;
                let _permit = permits.acquire().await?;
                match dialer.login_after(number, failed).await {
                    Ok(client) => return Ok((client, Some(Instant::now()))),
                    Err(error) if begin.elapsed() > RECONNECT_TIME_MAX => return Err(error),
                    Err(_) => tokio::time::sleep(RECONNECT_PAUSE).await,
                }
            }
        });
    }
    let (mut reconnected, mut last, mut connected) = (0u64, begin, Vec::new());
    while let Some(joined) = tasks.join_next().await {
        let (client, time) = joined?.context("a client does not come back")?;
        connected.push(client);
        if let Some(time) = time {
            reconnected += 1;
            last = last.max(time);
        }
    }
    let mut report = Report::default();
    report.count("came_back", reconnected);
    report.figure("seconds", (last - begin).as_secs_f64());
    report.print(target.json);
    Ok(())
}
