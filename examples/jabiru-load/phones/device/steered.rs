//! A device of a steered load (see [`crate::phones::steering`]). It stays connected, and comes back if its
//! connection fails.

use std::rc::Rc;
use std::time::Duration;

use anyhow::ensure;
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::{Device, SLEEP_SECONDS};
use crate::day::next_action;
use crate::phones::Crowd;

/// How often a device tries to come back before the whole load ends with an error. The pauses between so many
/// attempts add up to five minutes, because an overloaded cluster can refuse logins for minutes.
const ATTEMPTS_MAX: u32 = 25;

/// The first attempt to come back follows at once. Each further one waits so much longer.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// So many failures at servers that take clients are printed, to help find the cause.
const PRINTED_FAILURES_MAX: u64 = 10;

impl Device {
    /// Like [`Self::start`], but a failed attempt is counted and repeated.
    pub async fn start_steered(crowd: &Rc<Crowd>, number: usize) -> anyhow::Result<Self> {
        for attempts in 1..ATTEMPTS_MAX {
            match Self::start(Rc::clone(crowd), number).await {
                Ok(device) => return Ok(device),
                Err(error) => note_failure(crowd, number, number % crowd.servers.get(), &error),
            }
            sleep(ATTEMPT_PAUSE * attempts).await;
        }
        Self::start(Rc::clone(crowd), number).await
    }

    /// Ends only by an error.
    pub(super) async fn live_steered(&mut self) -> anyhow::Result<()> {
        let mut unsent = Vec::new();
        loop {
            let mut outcome = self.act_once().await;
            let mut attempts = 0;
            while let Err(error) = outcome {
                ensure!(attempts < ATTEMPTS_MAX, "it cannot come back: {error:#}");
                note_failure(&self.crowd, self.number, self.server, &error);
                self.stream.lose_connection();
                sleep(ATTEMPT_PAUSE * attempts).await;
                attempts += 1;
                // boxed, because a login needs far more memory than the rest of this task
                outcome = Box::pin(self.come_back(&mut unsent)).await;
            }
        }
    }

    /// Receives until the next action of the full traffic is due, and takes it with the probability that is
    /// wanted then. So a change of the traffic applies at once, and wakes no device.
    async fn act_once(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let (action, action_due) = next_action(&mut self.random, self.crowd.options.speed, now);
        let resumption_due =
            if self.is_phone() { now + self.draw_time_to_resumption() } else { action_due };
        self.receive_until(action_due.min(resumption_due)).await?;
        if self.random.random_range(0..100_u32) >= self.crowd.traffic_percent.get() {
            return Ok(());
        }
        if resumption_due < action_due {
            self.sleep(resumption_due).await.map(drop)
        } else {
            Box::pin(self.take_action(action, action_due)).await
        }
    }

    /// A phone loses its connection as often as one that sleeps, but resumes at once. This is a Poisson
    /// process, like the actions.
    fn draw_time_to_resumption(&mut self) -> Duration {
        let mean = (SLEEP_SECONDS.start + SLEEP_SECONDS.end) / f64::from(self.crowd.options.speed);
        Duration::from_secs_f64(-(1.0 - self.random.random::<f64>()).ln() * mean)
    }

    /// Resumes the stream, or else logs in and sends again what the server has not acknowledged. `unsent`
    /// keeps those messages from one attempt to the next.
    async fn come_back(&mut self, unsent: &mut Vec<String>) -> anyhow::Result<()> {
        let crowd = Rc::clone(&self.crowd);
        // thousands of handshakes at once would hold up this program, and so the other devices
        let _permit = crowd.logins.acquire().await?;
        if self.ready_at.is_some() && self.resume().await? {
            return Ok(());
        }
        unsent.append(&mut self.stream.take_unacknowledged_messages());
        self.log_in_anew().await?;
        crowd.counts.borrow_mut().forced_logins += 1;
        for message in unsent.drain(..) {
            self.stream.send(message);
        }
        Ok(())
    }
}

/// A failure is expected only at a server that no longer takes clients.
fn note_failure(crowd: &Crowd, device: usize, server: usize, error: &anyhow::Error) {
    if server >= crowd.servers.get() {
        return;
    }
    let mut counts = crowd.counts.borrow_mut();
    counts.failed_connections += 1;
    if counts.failed_connections <= PRINTED_FAILURES_MAX {
        let jid = crowd.dialer.jid(device);
        eprintln!("the connection of {jid} to server {server} has failed: {error:#}");
    }
}
