//! Finds the primary server, notices when it is away, and finds the next one.
//!
//! The same steps run at the start, every few seconds, and after an outage: an inspection, the
//! migrations if the tables are new, and a write. All of it runs on the thread of the connections.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jabiru_util::backoff::{Backoff, Jitter};
use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::{critical, spawn_on};
use jabiru_util::unix_time::now_millis;
use jabiru_util::warn;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::client::{Client, PROBE_TIME_MAX, RETRY_PAUSES, no_answer};
use super::inspection::Inspection;
use super::lineage::Timeline;
use super::pool::Server;
use super::sql::{DatabaseError, Parameter, Statement};
use super::{metrics, migrations};

/// Time between two probes of a server that works.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Pauses between searches for a primary server.
const SEARCH_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// How long a running node that has found a primary waits for one with a later timeline.
const CHOICE_TIME: Duration = Duration::from_millis(250);

/// Why a server that answers commits nothing.
fn stall(found: &Inspection) -> DatabaseError {
    DatabaseError::Busy(if found.waits_for_standby {
        "its commits wait for a synchronous standby".into()
    } else if found.waits_for_lock {
        "statements wait for a lock".into()
    } else {
        "it answers, but does not finish a write".into()
    })
}

impl Client {
    /// Finds the server that accepts writes, and uses it from then on.
    ///
    /// # Errors
    /// What is wrong with each server. It is [`DatabaseError::Away`] if waiting may help.
    pub(super) async fn find_primary(self: &Arc<Self>) -> Result<Inspection, DatabaseError> {
        let client = Arc::clone(self);
        self.on_own_thread(async move { client.search().await }).await
    }

    /// Brings the schema of the primary up to date, and tries a write.
    pub(super) async fn prepare(self: &Arc<Self>, found: Inspection) -> Result<(), DatabaseError> {
        let client = Arc::clone(self);
        self.on_own_thread(async move { client.take_up(found).await }).await
    }

    /// Tries a write on the primary, and leaves its schema as it is.
    pub(super) async fn try_write(
        self: &Arc<Self>,
        found: Inspection,
    ) -> Result<(), DatabaseError> {
        if found.waits_for_standby {
            return Err(stall(&found));
        }
        self.admit(found);
        let client = Arc::clone(self);
        self.on_own_thread(async move { client.probe_write().await }).await
    }

    /// Starts to probe the servers regularly, and to end outages.
    pub(super) fn start_watching(self: &Arc<Self>) {
        spawn_on(&self.runtime, critical("probes of the database", Arc::clone(self).watch()));
        spawn_on(
            &self.runtime,
            critical("other database servers", Arc::clone(self).watch_rivals()),
        );
    }

    /// The other servers that have this database and accept writes.
    pub(super) async fn find_rivals(self: &Arc<Self>) -> Vec<(String, Timeline)> {
        let client = Arc::clone(self);
        let find = async move {
            let mut rivals = Vec::new();
            for server in &client.servers {
                if !Arc::ptr_eq(server, client.server())
                    && let Ok(found) = client.inspect(server).await
                    && let Some(used) = client.admitted()
                    && found.check_successor_of(&used).is_ok()
                    // several poolers may lead to one server
                    && found.fingerprint() != used.fingerprint()
                {
                    rivals.push((server.name().to_owned(), found.timeline));
                }
            }
            Ok(rivals)
        };
        self.on_own_thread(find).await.unwrap_or_default()
    }

    /// Makes the server `name` the primary of all nodes, whatever its timeline is.
    pub(super) async fn accept(self: &Arc<Self>, name: &str) -> Result<(), DatabaseError> {
        let Some(server) = self.servers.iter().find(|server| server.name() == name).cloned() else {
            let names: Vec<&str> = self.servers.iter().map(|server| server.name()).collect();
            return Err(DatabaseError::Unusable(format!("the URL has only {}", names.join(", "))));
        };
        let client = Arc::clone(self);
        let accept = async move {
            let found = client.inspect(&server).await?;
            client.admitted().map_or(Ok(()), |used| found.check_successor_of(&used))?;
            let accepted = client.lineage.lock().next_acceptance(now_millis());
            let text = "INSERT INTO {s}.state VALUES ('accepted', $1) \
                        ON CONFLICT (name) DO UPDATE SET value = excluded.value";
            let note = Statement::new("upkeep", text, [Parameter::Text(accepted.to_string())]);
            // first a write without an effect: one that waits would take effect at any later time
            let write = async {
                let mut lease = server.lease(Some(server.permit(false).await)).await?;
                client.write_nothing(&server, &mut lease).await?;
                lease.run(&note, None).await
            };
            match timeout(PROBE_TIME_MAX, write).await {
                Ok(written) => drop(written?),
                Err(_) => return Err(stall(&client.inspect(&server).await?)),
            }
            warn!(
                server = server.name(),
                "an operator has accepted the state of a database server"
            );
            client.change_lineage(|known| known.follow(Timeline { accepted, ..found.timeline }));
            Ok(())
        };
        self.on_own_thread(accept).await
    }

    /// Inspects a server, and closes the abandoned statements that it does not have.
    async fn inspect(&self, server: &Arc<Server>) -> Result<Inspection, DatabaseError> {
        let inspect = async {
            let _only = server.inspector.lock().await;
            let abandoned = server.abandoned();
            let mut lease = server.lease(None).await?;
            let found = Inspection::of(&mut lease, &self.schema, self.admitted().as_deref()).await;
            let found = lease.release(found)?;
            let is_other = |used: Arc<Inspection>| used.fingerprint() != found.fingerprint();
            let is_gone = |tag: &&String| match &found.running {
                Some(running) => !running.contains(*tag),
                None => self.admitted().is_some_and(is_other),
            };
            abandoned.iter().filter(is_gone).for_each(|tag| server.give_up(tag));
            Ok(found)
        };
        timeout(PROBE_TIME_MAX, inspect).await.unwrap_or_else(|_| Err(no_answer()))
    }

    /// Inspects a server, and refuses one that cannot be the primary.
    async fn examine(&self, server: &Arc<Server>) -> Result<Inspection, DatabaseError> {
        let found = self.inspect(server).await;
        let found = found.and_then(|found| self.judge(server, &found).map(|()| found));
        if found.as_ref().is_err_and(|error| !matches!(error, DatabaseError::Busy(_))) {
            // its name may lead to another server by now
            server.close_idle();
        }
        found
    }

    async fn search(&self) -> Result<Inspection, DatabaseError> {
        let examine = |at: usize| async move { (at, self.examine(&self.servers[at]).await) };
        let mut answers: FuturesUnordered<_> = (0..self.servers.len()).map(examine).collect();
        let mut deadline = Instant::now() + 2 * PROBE_TIME_MAX;
        let mut candidates = Vec::new();
        let mut errors = Vec::new();
        while let Ok(Some((at, answer))) = timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(found) => candidates.push((at, found)),
                Err(error) => errors.push((at, error)),
            }
            if !candidates.is_empty() && self.admitted().is_some() {
                deadline = deadline.min(Instant::now() + CHOICE_TIME);
            }
        }
        let rank = |(at, found): &(usize, Inspection)| {
            let timeline = self.lineage.lock().rank(found.timeline);
            (!found.state.is_empty(), timeline, std::cmp::Reverse(*at))
        };
        if let Some((at, found)) = candidates.into_iter().max_by_key(rank) {
            self.choose(at);
            return Ok(found);
        }
        errors.compact_sort_by_key(|(at, _)| *at);
        let named =
            errors.iter().map(|(at, error)| format!("{}: {error}", self.servers[*at].name()));
        let text = named.collect::<Vec<_>>().join("; ");
        Err(match errors.into_iter().find(|(_, error)| !error.is_temporary()) {
            None => DatabaseError::Away(text),
            Some((_, DatabaseError::Refused { code, .. })) => DatabaseError::Refused { code, text },
            Some(_) => DatabaseError::Unusable(text),
        })
    }

    async fn take_up(self: &Arc<Self>, mut found: Inspection) -> Result<(), DatabaseError> {
        let used = self.admitted();
        if found.waits_for_standby
            && (used.is_none() || self.is_away() || !self.server().is_confirmed())
        {
            // a further write would only take a further connection
            return Err(stall(&found));
        }
        // a restored dump may have an older schema
        if used.is_none_or(|used| used.tables != found.tables) {
            tokio::select! {
                migrated = migrations::migrate(self, &self.schema) => migrated?,
                error = self.wait_for_failure() => return Err(error),
            }
            found = self.examine(self.server()).await?;
        }
        self.admit(found);
        self.probe_write().await
    }

    /// Waits until the primary cannot finish a migration.
    async fn wait_for_failure(&self) -> DatabaseError {
        loop {
            sleep(PROBE_INTERVAL).await;
            match self.inspect(self.server()).await {
                Ok(found) if found.waits_for_standby => return stall(&found),
                Err(error @ DatabaseError::Away(_)) => return error,
                _ => {}
            }
        }
    }

    /// Writes as the work does. [`DatabaseError::Busy`] means that the server still answers reads.
    async fn probe_write(&self) -> Result<(), DatabaseError> {
        let server = self.server();
        let Ok(permit) = timeout(PROBE_TIME_MAX, server.permit(false)).await else {
            // a queue on this node says nothing about the server
            let found = self.inspect(server).await?;
            let is_stalled =
                found.waits_for_standby || found.waits_for_lock || !server.abandoned().is_empty();
            return if is_stalled { Err(stall(&found)) } else { Ok(()) };
        };
        let write = async {
            let mut lease = server.lease(Some(permit)).await?;
            let mut written = self.check_connection(server, &mut lease).await;
            if written.is_ok() {
                written = self.write_nothing(server, &mut lease).await;
            }
            lease.release(written)
        };
        match timeout(PROBE_TIME_MAX, write).await {
            Ok(written) => written,
            Err(_) => Err(stall(&self.inspect(server).await?)),
        }
    }

    /// Probes a primary that has worked so far. A single cut connection or a short lock is no outage.
    async fn probe(self: &Arc<Self>) -> Result<(), DatabaseError> {
        let begun = Instant::now();
        let mut is_first = true;
        loop {
            let probed = async { self.take_up(self.examine(self.server()).await?).await };
            let Err(error) = probed.await else { return Ok(()) };
            let may_pass = is_first || matches!(error, DatabaseError::Busy(_));
            if !may_pass || begun.elapsed() >= PROBE_TIME_MAX {
                return Err(error);
            }
            is_first = false;
            sleep(RETRY_PAUSES.pause_after(1)).await;
        }
    }

    async fn watch(self: Arc<Self>) {
        loop {
            let _ = timeout(PROBE_INTERVAL, self.suspicion.notified()).await;
            // lets old ones expire
            self.refusals.latest();
            self.server().close_unused();
            if !self.is_away() {
                match self.probe().await {
                    Ok(()) => continue,
                    Err(error) => self.note_outage(&self.named(error)),
                }
            }
            let mut pauses = SEARCH_PAUSES;
            loop {
                let begun = Instant::now();
                let Err(error) = self.recover().await else { break };
                self.note_outage(&error);
                self.failed_search.send_replace(Some(begun));
                sleep(Jitter::Shorten.apply(pauses.next_pause(), rand::random())).await;
            }
            self.end_outage();
        }
    }

    async fn recover(self: &Arc<Self>) -> Result<(), DatabaseError> {
        let found = self.search().await?;
        self.take_up(found).await.map_err(|error| self.named(error))
    }

    async fn watch_rivals(self: Arc<Self>) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let rivals = if self.is_away() { Vec::new() } else { self.find_rivals().await };
            for (_, timeline) in &rivals {
                // A promotion is a failover. The next search would choose that server anyway, and
                // undo all that has been confirmed until then.
                if self.admitted().is_some_and(|used| used.timeline.system == timeline.system) {
                    self.change_lineage(|known| known.follow(*timeline));
                }
            }
            let rivals: Vec<String> = rivals.into_iter().map(|(name, _)| name).collect();
            metrics::OTHER_PRIMARIES.set(rivals.len());
            let before = std::mem::replace(&mut *self.rivals.lock(), rivals.clone());
            for server in rivals.iter().filter(|rival| !before.contains(rival)) {
                warn!(%server, "a second database server accepts writes: stop it, or make it a standby");
            }
        }
    }
}
