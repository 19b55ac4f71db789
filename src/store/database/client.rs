//! Sends statements to the primary server, which `probes` finds and **admits**. No statement runs on
//! another server or on other tables than the admitted ones, or reads what the standbys may lack.
//!
//! The connections have a thread of their own. So a thread of the main runtime can wait for a
//! statement ([`wait_in_place`]) whatever the other threads are waiting for.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use jabiru_util::backoff::{Backoff, Jitter};
use jabiru_util::supervision::{spawn_critical_thread, spawn_on};
use jabiru_util::unix_time::now_millis;
use jabiru_util::{error, info};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::{block_in_place, unconstrained};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::config::Config;
use super::inspection::{Inspection, SHORT_LOCKS, explained, incomplete};
use super::lineage::Lineage;
use super::metrics;
use super::pool::{Lease, Server};
use super::refusals::Refusals;
use super::sql::{DatabaseError, Parameter, Row, Statement};

/// When a statement has taken this long, a probe finds out whether the server is frozen or the
/// statement is slow. Unmeasured default.
const SUSPICION_AFTER: Duration = Duration::from_secs(1);

/// Deadline of a probe, including its connection. Unmeasured default.
pub(super) const PROBE_TIME_MAX: Duration = Duration::from_secs(4);

/// Pauses before a statement is repeated.
pub(super) const RETRY_PAUSES: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

/// How often a statement is sent before its caller hears of the error.
const TRIES_MAX: u32 = 4;

/// A time in which no primary server commits.
#[derive(Debug, Clone)]
pub(super) struct Outage {
    began: Instant,
    pub(super) since_millis: u64,
    pub(super) reason: String,
    /// Whether only writes wait, for a standby or a lock.
    allows_loads: bool,
}

/// The way to the database.
pub(super) struct Client {
    pub(super) servers: Vec<Arc<Server>>,
    /// The index of the primary in `servers`.
    primary: AtomicUsize,
    pub(super) schema: String,
    /// The last inspection of the primary; `None` until its schema is complete.
    admitted: Mutex<Option<Arc<Inspection>>>,
    pub(super) lineage: Mutex<Lineage>,
    /// The other servers that accept writes.
    pub(super) rivals: Mutex<Vec<String>>,
    pub(super) runtime: Handle,
    /// Also wakes its receivers after a restart or a restore that has caused no outage.
    outage: watch::Sender<Option<Outage>>,
    /// When the latest search began that has not ended an outage.
    pub(super) failed_search: watch::Sender<Option<Instant>>,
    /// Makes the next probe begin.
    pub(super) suspicion: Notify,
    /// Told when a statement ends whose caller has had an error.
    pub(super) late_ends: Arc<Notify>,
    pub(super) refusals: Refusals,
    wait_time_max: Duration,
}

/// A view of the database that later changes do not affect.
pub(super) struct Snapshot {
    client: Arc<Client>,
    lease: Arc<tokio::sync::Mutex<Lease>>,
}

impl Client {
    /// Starts the thread of the connections. Connects to no server.
    pub(super) fn new(config: &Config) -> Result<Arc<Self>, DatabaseError> {
        let late_ends = Arc::default();
        let servers = Server::all(config, &late_ends)?;
        let failed = |error| DatabaseError::Unusable(format!("cannot start a thread: {error}"));
        let runtime = jabiru_host::runtime::current_thread().build().map_err(failed)?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        spawn_critical_thread("database", run).map_err(failed)?;
        Ok(Arc::new(Self {
            servers,
            primary: AtomicUsize::new(0),
            schema: config.schema.clone(),
            admitted: Mutex::default(),
            lineage: Mutex::default(),
            rivals: Mutex::default(),
            runtime: handle,
            late_ends,
            outage: watch::Sender::new(None),
            failed_search: watch::Sender::new(None),
            suspicion: Notify::new(),
            refusals: Refusals::default(),
            wait_time_max: config.wait_time_max.get(),
        }))
    }

    /// Host and port of the primary, or of the last one.
    pub(super) fn server_name(&self) -> &str {
        self.server().name()
    }

    pub(super) fn outage(&self) -> Option<Outage> {
        self.outage.borrow().clone()
    }

    pub(super) fn is_away(&self) -> bool {
        self.outage.borrow().is_some()
    }

    pub(super) fn watch_outages(&self) -> watch::Receiver<Option<Outage>> {
        self.outage.subscribe()
    }

    /// Runs a statement. It fails at once during an outage, and goes on if the future is dropped.
    pub(super) fn query(
        self: &Arc<Self>,
        statement: Statement,
    ) -> impl Future<Output = Result<Vec<Row>, DatabaseError>> + Send + use<> {
        let client = Arc::clone(self);
        self.on_own_thread(async move { client.run_with_retries(&statement).await })
    }

    /// Like [`Self::query`], but waits for a database that is away: see [`Self::wait_for_retry`].
    pub(super) async fn query_patiently(
        self: &Arc<Self>,
        begun: Instant,
        statement: impl Fn() -> Statement,
    ) -> Result<Vec<Row>, DatabaseError> {
        loop {
            match self.query(statement()).await {
                Err(error) if self.wait_for_retry(begun, &error).await => {}
                result => return result,
            }
        }
    }

    /// Waits until a request that began at `begun` and has failed with `error` can be repeated.
    /// Returns `false` if it must fail.
    ///
    /// The time counts from the beginning of the outage if that is earlier. Otherwise each job in
    /// the queue of an account would wait for the whole time again.
    pub(super) async fn wait_for_retry(&self, begun: Instant, error: &DatabaseError) -> bool {
        if !error.is_temporary() {
            return false;
        }
        let begun = self.outage().map_or(begun, |outage| outage.began.min(begun));
        let deadline = begun + self.wait_time_max;
        let returned = async {
            sleep(RETRY_PAUSES.pause_after(TRIES_MAX)).await;
            self.wait_until_back().await;
        };
        Instant::now() < deadline && timeout_at(deadline, returned).await.is_ok()
    }

    /// Waits until no outage is known.
    pub(super) async fn wait_until_back(&self) {
        // cannot fail: `self` has the sender
        let _ = self.outage.subscribe().wait_for(Option::is_none).await;
    }

    pub(super) fn wait_time_max(&self) -> Duration {
        self.wait_time_max
    }

    /// Begins a transaction that reads one state of the database.
    pub(super) async fn snapshot(self: &Arc<Self>) -> Result<Snapshot, DatabaseError> {
        let client = Arc::clone(self);
        // the server ends a statement that waits, because no permit counts it
        let begin = Statement::script(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL lock_timeout = '15s'; \
             SET LOCAL idle_in_transaction_session_timeout = 0",
        );
        self.on_own_thread(async move {
            let connect = async {
                let mut lease = client.server().lease(None).await?;
                client.check_connection(client.server(), &mut lease).await?;
                lease.run(&begin, None).await?;
                Ok(Arc::new(tokio::sync::Mutex::new(lease)))
            };
            let lease = client.watched(PROBE_TIME_MAX, connect).await?;
            Ok(Snapshot { client, lease })
        })
        .await
    }

    pub(super) fn server(&self) -> &Arc<Server> {
        &self.servers[self.primary.load(Ordering::Relaxed)]
    }

    /// Makes the server with this index the primary.
    pub(super) fn choose(&self, index: usize) {
        let before = self.primary.swap(index, Ordering::Relaxed);
        if before != index {
            self.servers[before].close_idle();
        }
    }

    pub(super) fn admitted(&self) -> Option<Arc<Inspection>> {
        self.admitted.lock().clone()
    }

    pub(super) fn has_citus(&self) -> bool {
        self.admitted().is_some_and(|found| found.has_citus)
    }

    /// Lets statements run on what was found on the primary.
    pub(super) fn admit(&self, found: Inspection) {
        self.lineage.lock().follow(found.timeline);
        let fingerprint = found.fingerprint();
        let before = self.admitted.lock().replace(Arc::new(found));
        if before.is_none_or(|before| before.fingerprint() != fingerprint) {
            self.server().note_loss();
            self.outage.send_modify(|_| {});
        }
    }

    /// Refuses a server that has another database than the admitted one, or an older timeline.
    pub(super) fn judge(&self, server: &Server, found: &Inspection) -> Result<(), DatabaseError> {
        self.admitted().map_or(Ok(()), |used| found.check_successor_of(&used))?;
        let objection = self.lineage.lock().objection(found.timeline);
        objection.filter(|_| !found.state.is_empty()).map_or(Ok(()), |objection| {
            Err(DatabaseError::Away(format!(
                "{objection}; if the later changes are lost, run `jabiru store accept {}`",
                server.name()
            )))
        })
    }

    /// Changes the lineage, and leaves the primary if it has become a former one.
    pub(super) fn change_lineage(&self, change: impl FnOnce(&mut Lineage)) {
        change(&mut self.lineage.lock());
        if let Some(Err(error)) = self.admitted().map(|used| self.judge(self.server(), &used)) {
            self.begin_outage(error);
        }
    }

    /// Inspects a connection that is new, or older than what is admitted.
    pub(super) async fn check_connection(
        &self,
        server: &Server,
        lease: &mut Lease,
    ) -> Result<(), DatabaseError> {
        let Some(used) = self.admitted() else { return Ok(()) };
        if *lease.fingerprint() == used.fingerprint() {
            return Ok(());
        }
        let found = Inspection::of(lease, &self.schema, Some(&used)).await.map_err(away)?;
        self.judge(server, &found)?;
        if found.fingerprint() != used.fingerprint() {
            return Err(DatabaseError::Away("it has been restarted, replaced or restored".into()));
        }
        Ok(())
    }

    /// Commits a write that leaves nothing. It waits for the same locks and standbys as a change,
    /// and for each worker of a distributed database. The standbys then have all earlier commits.
    pub(super) async fn write_nothing(
        &self,
        server: &Server,
        lease: &mut Lease,
    ) -> Result<(), DatabaseError> {
        let losses = server.losses();
        let name = format!("'probe {:016x}'", rand::random::<u64>());
        let script = Statement::script(format!(
            "{SHORT_LOCKS}; \
             LOCK TABLE {{s}}.owners, {{s}}.items, {{s}}.records IN ROW EXCLUSIVE MODE; \
             SELECT version FROM {{s}}.owners WHERE owner < '' ORDER BY owner LIMIT 1; \
             INSERT INTO {{s}}.state VALUES ({name}, ''); DELETE FROM {{s}}.state WHERE name = {name}"
        ));
        let probe = Statement { reason: "probe", ..script };
        let result = lease.run(&probe, None).await.map_err(explained);
        self.refusals.note(&probe, &result);
        match result {
            Err(error) if error.is_temporary() => return Err(error),
            // a server with a full disk is still read, and its refusal is an alarm
            Err(_) => {}
            Ok(_) => server.confirm(losses),
        }
        Ok(())
    }

    /// Puts the name of the primary before the text of a temporary error.
    pub(super) fn named(&self, mut error: DatabaseError) -> DatabaseError {
        if let DatabaseError::Away(text) | DatabaseError::Busy(text) = &mut error {
            *text = format!("{}: {text}", self.server_name());
        }
        error
    }

    fn begin_outage(&self, error: DatabaseError) {
        if !self.is_away() {
            self.note_outage(&self.named(error));
        }
    }

    /// Begins an outage, or replaces its reason.
    pub(super) fn note_outage(&self, error: &DatabaseError) {
        let is_new = self.outage.send_if_modified(|outage| {
            let before = outage.take();
            *outage = Some(Outage {
                began: before.as_ref().map_or_else(Instant::now, |before| before.began),
                since_millis: before.as_ref().map_or_else(now_millis, |before| before.since_millis),
                reason: error.to_string(),
                allows_loads: matches!(error, DatabaseError::Busy(_)),
            });
            before.is_none()
        });
        if is_new {
            metrics::AWAY.set(1);
            error!(reason = %error, "the database is away: chat goes on, and changes wait for it");
            self.suspicion.notify_one();
        }
    }

    pub(super) fn end_outage(&self) {
        let seconds = self.outage.send_replace(None).map(|outage| outage.began.elapsed().as_secs());
        metrics::AWAY.set(0);
        info!(server = self.server_name(), seconds, "the database is back");
    }

    pub(super) fn on_own_thread<T, F>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, DatabaseError>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, DatabaseError>> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // the caller may have stopped waiting
        spawn_on(&self.runtime, async move { drop(sender.send(work.await)) });
        let failed = |_| Err(DatabaseError::Unusable("the driver has failed".into()));
        async move { receiver.await.unwrap_or_else(failed) }
    }

    async fn run_with_retries(&self, statement: &Statement) -> Result<Vec<Row>, DatabaseError> {
        let mut tries = 0;
        loop {
            let server = self.server();
            let is_setup = statement.is_setup || self.admitted().is_none();
            let may_load =
                || statement.is_load() && server.is_confirmed() && !server.is_exhausted();
            if let Some(outage) = self.outage().filter(|_| !is_setup)
                && !(outage.allows_loads && may_load())
            {
                return Err(DatabaseError::Away(outage.reason));
            }
            tries += 1;
            metrics::STATEMENTS.count(statement.reason);
            let result = if is_setup {
                run_unchecked(server, statement).await
            } else {
                self.run_at(server, statement).await
            };
            self.refusals.note(statement, &result);
            let error = match result {
                Ok(rows) => return Ok(rows),
                Err(error) => error,
            };
            metrics::ERRORS.add(1);
            let is_away = matches!(error, DatabaseError::Away(_));
            if !error.is_temporary() || tries == TRIES_MAX || error == no_answer() {
                if is_away && !is_setup {
                    self.begin_outage(error.clone());
                }
                return Err(error);
            }
            if is_away {
                server.close_idle();
            }
            sleep(Jitter::Shorten.apply(RETRY_PAUSES.pause_after(tries), rand::random())).await;
        }
    }

    async fn run_at(
        &self,
        server: &Arc<Server>,
        statement: &Statement,
    ) -> Result<Vec<Row>, DatabaseError> {
        // without a deadline: a queue on this node says nothing about the server
        let permit = async { Ok(server.permit(statement.is_load()).await) };
        let permit = self.watched(Duration::MAX, permit).await?;
        let run = async {
            let mut lease = server.lease(Some(permit)).await.map_err(away)?;
            let checked = async {
                self.check_connection(server, &mut lease).await?;
                if !server.is_confirmed() {
                    self.write_nothing(server, &mut lease).await?;
                }
                self.run_guarded(&mut lease, statement).await
            };
            let result = checked.await;
            lease.release(result)
        };
        self.watched(statement.time_max, run).await
    }

    /// Runs a statement, and fails if the tables are being restored, which closes no connection.
    async fn run_guarded(
        &self,
        lease: &mut Lease,
        statement: &Statement,
    ) -> Result<Vec<Row>, DatabaseError> {
        let used = self.admitted().ok_or_else(|| incomplete("tables or keys"))?;
        let rows = lease.run(statement, Some(&used.keys)).await.map_err(explained)?;
        // tables that were emptied still have their keys
        if rows.is_empty() && statement.reads_rows() {
            let text = "SELECT name FROM {s}.state WHERE name = 'id' AND value = $1";
            let id = Statement::new("upkeep", text, [Parameter::Text(used.value("id").into())]);
            if lease.run(&id, None).await.map_err(explained)?.is_empty() {
                return Err(incomplete("its id"));
            }
        }
        Ok(rows)
    }

    /// Runs `work` until it ends, its time is over, or an outage begins.
    async fn watched<T>(
        &self,
        time_max: Duration,
        work: impl Future<Output = Result<T, DatabaseError>>,
    ) -> Result<T, DatabaseError> {
        let mut outages = self.outage.subscribe();
        let overdue = async {
            sleep(SUSPICION_AFTER).await;
            self.suspicion.notify_one();
            let has_begun = async { outages.wait_for(Option::is_some).await.is_ok() };
            let _ = timeout(time_max.saturating_sub(SUSPICION_AFTER), has_begun).await;
        };
        tokio::select! {
            biased;
            result = work => result,
            () = overdue => Err(no_answer()),
        }
    }
}

impl Snapshot {
    pub(super) async fn query(&self, statement: Statement) -> Result<Vec<Row>, DatabaseError> {
        metrics::STATEMENTS.count(statement.reason);
        let client = Arc::clone(&self.client);
        let lease = Arc::clone(&self.lease);
        let run = async move {
            let mut lease = lease.lock().await;
            client.watched(statement.time_max, client.run_guarded(&mut lease, &statement)).await
        };
        self.client.on_own_thread(run).await
    }
}

pub(super) fn no_answer() -> DatabaseError {
    DatabaseError::Away("it does not answer".into())
}

/// A refused login or inspection is a fault of the connection, not of the statement.
fn away(error: DatabaseError) -> DatabaseError {
    if error.is_temporary() { error } else { DatabaseError::Away(error.to_string()) }
}

/// Runs a statement on a server whose schema need not be complete.
async fn run_unchecked(
    server: &Arc<Server>,
    statement: &Statement,
) -> Result<Vec<Row>, DatabaseError> {
    let run = async {
        let mut lease = server.lease(Some(server.permit(false).await)).await.map_err(away)?;
        let result = lease.run(statement, None).await;
        lease.release(result)
    };
    timeout(statement.time_max, run).await.unwrap_or_else(|_| Err(no_answer()))
}

struct ThreadWaker(std::thread::Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks this thread until `future` is ready. The future may wait only for statements.
pub(crate) fn wait_in_place<T>(future: impl Future<Output = T>) -> T {
    let wait = || {
        let waker = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
        let mut future = pin!(unconstrained(future));
        loop {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return output,
                Poll::Pending => std::thread::park(),
            }
        }
    };
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(wait),
        _ => wait(),
    }
}
