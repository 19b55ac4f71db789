//! Sends statements to the primary server, notices when it is away, and finds the next one.
//!
//! The connections have a thread of their own. So a thread of the main runtime can wait for a
//! statement ([`wait_in_place`]) whatever the other threads are waiting for.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::select_ok;
use jabiru_util::backoff::{Backoff, Jitter};
use jabiru_util::supervision::{critical, spawn_critical_thread};
use jabiru_util::unix_time::now_millis;
use jabiru_util::{error, info};
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::{block_in_place, unconstrained};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::config::Config;
use super::driver::{Connection, Server};
use super::metrics;
use super::refusals::Refusals;
use super::sql::{DatabaseError, Row, Statement};

/// When a statement has taken this long, a probe finds out whether the server is frozen or the
/// statement is slow. Unmeasured default.
const SUSPICION_AFTER: Duration = Duration::from_secs(1);

/// Deadline of a probe, including its connection. Unmeasured default.
const PROBE_TIME_MAX: Duration = Duration::from_secs(4);

/// Time between two probes of a server that works.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Pauses between searches for a primary server.
const SEARCH_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Pauses before a statement is repeated.
pub(super) const RETRY_PAUSES: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

/// How often a statement is sent before its caller hears of the error.
const TRIES_MAX: u32 = 4;

/// A time in which no primary server answers.
#[derive(Debug, Clone)]
pub(super) struct Outage {
    began: Instant,
    pub(super) since_millis: u64,
    pub(super) reason: String,
}

/// The way to the database.
pub(super) struct Client {
    servers: Vec<Server>,
    /// The index of the primary in `servers`.
    primary: AtomicUsize,
    /// The name of the schema, in quotes.
    schema: String,
    /// Whether the schema is complete, so that a probe can read from it.
    has_tables: AtomicBool,
    runtime: Handle,
    permits: Semaphore,
    outage: watch::Sender<Option<Outage>>,
    suspicion: Notify,
    pub(super) refusals: Refusals,
    wait_time_max: Duration,
}

/// A view of the database that later changes do not affect.
pub(super) struct Snapshot {
    client: Arc<Client>,
    connection: Arc<Connection>,
}

impl Client {
    /// Starts the thread of the connections. Connects to no server.
    pub(super) fn new(config: &Config) -> Result<Arc<Self>, DatabaseError> {
        let servers = Server::all(config)?;
        let failed = |error| DatabaseError::Unusable(format!("cannot start a thread: {error}"));
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        spawn_critical_thread("database", run).map_err(failed)?;
        Ok(Arc::new(Self {
            servers,
            primary: AtomicUsize::new(0),
            schema: format!("\"{}\"", config.schema),
            has_tables: AtomicBool::new(false),
            runtime: handle,
            permits: Semaphore::new(config.connections_max),
            outage: watch::Sender::new(None),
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
        mut statement: Statement,
    ) -> impl Future<Output = Result<Vec<Row>, DatabaseError>> + Send + use<> {
        statement.text = statement.text.replace("{s}", &self.schema);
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
        let begin = Statement::script("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
        self.on_own_thread(async move {
            let connect = async {
                let connection = client.server().connection().await?;
                connection.run(&begin).await.map(|_| Arc::new(connection))
            };
            let connection = client.watched(PROBE_TIME_MAX, connect).await?;
            Ok(Snapshot { client, connection })
        })
        .await
    }

    /// Finds the server that accepts writes, and uses it from then on.
    ///
    /// # Errors
    /// What is wrong with each server. It is [`DatabaseError::Away`] unless one refuses the login.
    pub(super) async fn find_primary(self: &Arc<Self>) -> Result<(), DatabaseError> {
        let client = Arc::clone(self);
        self.on_own_thread(async move {
            let errors = parking_lot::Mutex::new(Vec::new());
            let probes = client.servers.iter().enumerate().map(|(index, server)| {
                let (client, errors) = (&client, &errors);
                Box::pin(async move {
                    let probed = client.probe(server).await;
                    probed.map(|()| index).map_err(|error| errors.lock().push((index, error)))
                })
            });
            let found = select_ok(probes).await.map(|(index, _)| index);
            if let Ok(index) = found {
                client.primary.store(index, Ordering::Relaxed);
                return Ok(());
            }
            let mut errors = errors.into_inner();
            errors.sort_by_key(|(index, _)| *index);
            let named =
                errors.iter().map(|(at, error)| format!("{}: {error}", client.servers[*at].name()));
            let text = named.collect::<Vec<_>>().join("; ");
            Err(match errors.iter().all(|(_, error)| error.is_temporary()) {
                true => DatabaseError::Away(text),
                false => DatabaseError::Unusable(text),
            })
        })
        .await
    }

    /// Starts to probe the primary regularly, and to end outages.
    pub(super) fn start_watching(self: &Arc<Self>) {
        self.runtime.spawn(critical("probes of the database", Arc::clone(self).watch()));
    }

    /// Makes the probes read from the tables. A distributed database then counts as away for as
    /// long as one of its workers is, and not only from each failed statement to the next probe.
    pub(super) fn probe_tables(&self) {
        self.has_tables.store(true, Ordering::Relaxed);
    }

    /// Checks that a server answers, and accepts writes.
    async fn probe(&self, server: &Server) -> Result<(), DatabaseError> {
        let statement = |text: &str| Statement::new("upkeep", text, []);
        let ask = async {
            let connection = server.connection().await?;
            let is_standby = statement("SELECT current_setting('transaction_read_only')");
            if connection.run(&is_standby).await?.first_mut().is_none_or(|row| row.text() != "off")
            {
                return Err(DatabaseError::Away("it is a standby, or accepts no writes".into()));
            }
            if self.has_tables.load(Ordering::Relaxed) {
                // finds nothing, in the index of each shard
                let all_shards =
                    format!("SELECT version FROM {}.owners WHERE owner < ''", self.schema);
                connection.run(&statement(&all_shards)).await?;
            }
            connection.release();
            Ok(())
        };
        timeout(PROBE_TIME_MAX, ask).await.unwrap_or_else(|_| Err(no_answer()))
    }

    async fn watch(self: Arc<Self>) {
        loop {
            let _ = timeout(PROBE_INTERVAL, self.suspicion.notified()).await;
            // lets old ones expire
            self.refusals.latest();
            if !self.is_away() {
                let mut probed = self.probe(self.server()).await;
                if probed.as_ref().is_err_and(|error| *error != no_answer()) {
                    // a single connection may have been cut
                    self.server().close_idle();
                    probed = self.probe(self.server()).await;
                }
                match probed {
                    Ok(()) => continue,
                    Err(error) => self.begin_outage(&error),
                }
            }
            let mut pauses = SEARCH_PAUSES;
            self.servers.iter().for_each(Server::close_idle);
            while let Err(error) = self.find_primary().await {
                self.outage.send_if_modified(|outage| {
                    outage.iter_mut().for_each(|outage| outage.reason = error.to_string());
                    false
                });
                sleep(Jitter::Shorten.apply(pauses.next_pause(), rand::random())).await;
            }
            let seconds =
                self.outage.send_replace(None).map(|outage| outage.began.elapsed().as_secs());
            metrics::AWAY.set(0);
            info!(server = self.server_name(), seconds, "the database is back");
        }
    }

    fn begin_outage(&self, error: &DatabaseError) {
        let reason = format!("{}: {error}", self.server_name());
        let is_new = self.outage.send_if_modified(|outage| {
            let is_new = outage.is_none();
            let (began, since_millis) = (Instant::now(), now_millis());
            outage.get_or_insert_with(|| Outage { began, since_millis, reason: reason.clone() });
            is_new
        });
        if is_new {
            metrics::AWAY.set(1);
            error!(%reason, "the database is away: chat goes on, and changes wait for it");
            self.suspicion.notify_one();
        }
    }

    fn server(&self) -> &Server {
        &self.servers[self.primary.load(Ordering::Relaxed)]
    }

    fn on_own_thread<T, F>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, DatabaseError>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, DatabaseError>> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // the caller may have stopped waiting
        self.runtime.spawn(async move { drop(sender.send(work.await)) });
        let failed = |_| Err(DatabaseError::Unusable("the driver has failed".into()));
        async move { receiver.await.unwrap_or_else(failed) }
    }

    async fn run_with_retries(&self, statement: &Statement) -> Result<Vec<Row>, DatabaseError> {
        // the deadline begins afterwards: a queue on this node says nothing about the server
        let _permit = self.permits.acquire().await;
        let mut tries = 0;
        loop {
            if let Some(outage) = self.outage() {
                return Err(DatabaseError::Away(outage.reason));
            }
            tries += 1;
            metrics::STATEMENTS.count(statement.reason);
            let server = self.server();
            let result = self.watched(statement.time_max, run_at(server, statement)).await;
            self.refusals.note(statement, &result);
            let error = match result {
                Ok(rows) => return Ok(rows),
                Err(error) => error,
            };
            metrics::ERRORS.add(1);
            let is_away = matches!(error, DatabaseError::Away(_));
            if !error.is_temporary() || tries == TRIES_MAX || error == no_answer() {
                if is_away {
                    self.begin_outage(&error);
                }
                return Err(error);
            }
            if is_away {
                server.close_idle();
            }
            sleep(Jitter::Shorten.apply(RETRY_PAUSES.pause_after(tries), rand::random())).await;
        }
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
    pub(super) async fn query(&self, mut statement: Statement) -> Result<Vec<Row>, DatabaseError> {
        statement.text = statement.text.replace("{s}", &self.client.schema);
        metrics::STATEMENTS.count(statement.reason);
        let (client, connection) = (Arc::clone(&self.client), Arc::clone(&self.connection));
        let run =
            async move { client.watched(statement.time_max, connection.run(&statement)).await };
        self.client.on_own_thread(run).await
    }
}

fn no_answer() -> DatabaseError {
    DatabaseError::Away("it does not answer".into())
}

async fn run_at(server: &Server, statement: &Statement) -> Result<Vec<Row>, DatabaseError> {
    // a refused login is a fault of the connection, not of the statement
    let connection =
        server.connection().await.map_err(|error| DatabaseError::Away(error.to_string()))?;
    let result = connection.run(statement).await;
    if !matches!(result, Err(DatabaseError::Away(_))) {
        connection.release();
    }
    result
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
