//! Logins as real clients make them: each one fetches its roster, and stays connected.

use std::time::{Duration, Instant};

use crate::Target;
use crate::client::Dialer;
use crate::machine::{Usage, own_cpu_time, usage};
use crate::report::Report;
use crate::sessions::run_concurrently;

/// Time between two looks at the server's CPU time after the last login.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);

/// The share of a core below which the server counts as idle.
const IDLE_SHARE: f64 = 0.1;

/// Maximum number of such looks.
const SETTLE_LOOKS_MAX: usize = 100;

/// Logs each client in once. Reports logins per second, and per second of the CPU time that the
/// server takes until it is idle again.
pub async fn log_in(target: &Target, sends_presence: bool) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let (before, own_before, begin) = (usage(&target.pid), own_cpu_time(), Instant::now());
    let clients = run_concurrently(target.users, target.at_once, |number| {
        let dialer = dialer.clone();
        async move {
            let mut client = dialer.login(number).await?;
            client.send("<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>").await?;
            let contacts = client.read_until("iq").await?.matches("<item ").count();
            if sends_presence {
                client.send("<presence/>").await?;
                client.read_until("presence").await?;
            }
            Ok((client, contacts as u64))
        }
    })
    .await?;
    let (seconds, own_cpu) = (begin.elapsed().as_secs_f64(), own_cpu_time() - own_before);
    let mut report = Report::default();
    report.count("logins", clients.len() as u64);
    report.count("contacts", clients.iter().map(|(_, contacts)| contacts).sum());
    report.figure("logins_a_second", clients.len() as f64 / seconds);
    if !target.pid.is_empty() {
        let used = usage_when_idle(target).await.since(before);
        report.figure("logins_a_cpu_second", clients.len() as f64 / used.cpu.max(0.01));
        report.figure("kernel_percent", used.kernel_percent());
        report.figure("postgres_percent", used.postgres_percent());
    }
    report.figure("own_cpu_share", own_cpu / seconds);
    report.print(target.json);
    Ok(())
}

async fn usage_when_idle(target: &Target) -> Usage {
    let mut last = usage(&target.pid);
    for _ in 0..SETTLE_LOOKS_MAX {
        tokio::time::sleep(SETTLE_INTERVAL).await;
        let before = std::mem::replace(&mut last, usage(&target.pid));
        if last.cpu - before.cpu < IDLE_SHARE * SETTLE_INTERVAL.as_secs_f64() {
            break;
        }
    }
    last
}
