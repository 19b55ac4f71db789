//! The connections to one server, and their limit.
//!
//! A server goes on with a statement whose client has left: it may wait for a lock or a standby for
//! hours. So a statement that its caller has **abandoned** keeps its connection and its permit until
//! it ends. It is not cancelled, because that makes a commit visible which no standby has.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::config::Config;
use super::driver::{Connection, Endpoint};
use super::metrics;
use super::sql::{DatabaseError, Row, Statement};

/// For how long statements share the open connections after the server has refused a further one.
const FULL_TIME: Duration = Duration::from_secs(5);

/// How long a further connection stays open without a statement. Unmeasured default.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// From this number of connections on, one is left to loads, so that logins work while writes wait.
const RESERVING_MIN: usize = 4;

/// One host of the URL. Each has a pool of its own, so that a frozen host delays no other.
pub(super) struct Server {
    endpoint: Endpoint,
    /// The name of the schema, in quotes.
    schema: String,
    idle: Mutex<Vec<Pooled>>,
    /// Each open connection has a clone.
    open: Arc<()>,
    /// Until when no further connection is opened.
    full_until: Mutex<Instant>,
    /// Told of each connection that is released or closed.
    freed: Notify,
    permits: Arc<Semaphore>,
    permits_max: usize,
    /// Statements other than loads need one of these too.
    unreserved: Arc<Semaphore>,
    /// Held by the one connection that inspects the server without a permit.
    pub(super) inspector: tokio::sync::Mutex<()>,
    /// The abandoned statements by their tags. Removing one closes its connection.
    abandoned: Mutex<HashMap<String, oneshot::Sender<()>>>,
    /// Told of each abandoned statement that has ended.
    late_ends: Arc<Notify>,
    /// Counts the events after which the server may show commits that no standby has.
    losses: Arc<AtomicU64>,
    /// How many of these a later commit has followed.
    confirmed_losses: AtomicU64,
}

struct Pooled {
    connection: Connection,
    /// A comment before each statement, by which `pg_stat_activity` shows it even behind a pooler.
    tag: String,
    /// The fingerprint of the last inspection on this connection.
    fingerprint: String,
    leased_at: Instant,
    _open: Arc<()>,
}

/// The right to have one statement in progress.
pub(super) struct Permit {
    _all: OwnedSemaphorePermit,
    _unreserved: Option<OwnedSemaphorePermit>,
}

/// A connection in use. It is closed when it is dropped, unless it was released.
pub(super) struct Lease {
    server: Arc<Server>,
    pooled: Option<Pooled>,
    permit: Option<Permit>,
    is_running: bool,
}

impl Server {
    /// The servers of the URL, in its order. Connects to none.
    pub(super) fn all(
        config: &Config,
        late_ends: &Arc<Notify>,
    ) -> Result<Vec<Arc<Self>>, DatabaseError> {
        let permits_max = config.connections_max;
        let reserved = usize::from(permits_max >= RESERVING_MIN);
        let server = |endpoint| Self {
            endpoint,
            schema: format!("\"{}\"", config.schema),
            idle: Mutex::default(),
            open: Arc::default(),
            full_until: Mutex::new(Instant::now()),
            freed: Notify::new(),
            permits: Arc::new(Semaphore::new(permits_max)),
            permits_max,
            unreserved: Arc::new(Semaphore::new(permits_max - reserved)),
            inspector: tokio::sync::Mutex::default(),
            abandoned: Mutex::default(),
            late_ends: Arc::clone(late_ends),
            losses: Arc::default(),
            confirmed_losses: AtomicU64::new(0),
        };
        Ok(Endpoint::all(config)?.into_iter().map(server).map(Arc::new).collect())
    }

    /// Host and port.
    pub(super) fn name(&self) -> &str {
        self.endpoint.name()
    }

    /// Waits until a further statement may begin.
    pub(super) async fn permit(&self, is_load: bool) -> Permit {
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).acquire_owned();
        let unreserved = if is_load { None } else { take(&self.unreserved).await.ok() };
        let all = take(&self.permits).await.expect("the semaphore is never closed");
        Permit { _all: all, _unreserved: unreserved }
    }

    /// An idle connection or a new one. If the server allows no more, waits for one of those in use.
    /// Without a permit, the statements must have a time limit on the server.
    pub(super) async fn lease(
        self: &Arc<Self>,
        permit: Option<Permit>,
    ) -> Result<Lease, DatabaseError> {
        let has_open = || Arc::strong_count(&self.open) > 1;
        let pooled = loop {
            let idle = self.idle.lock().pop();
            match idle {
                Some(idle) if idle.connection.is_closed() => continue,
                Some(idle) => break Pooled { leased_at: Instant::now(), ..idle },
                None => {}
            }
            let full_until = *self.full_until.lock();
            if Instant::now() < full_until && has_open() {
                let _ = timeout(FULL_TIME, self.freed.notified()).await;
                continue;
            }
            match Connection::open(&self.endpoint, Arc::clone(&self.losses)).await {
                Ok(connection) => {
                    break Pooled {
                        connection,
                        tag: format!("/* jabiru {:016x} */", rand::random::<u64>()),
                        fingerprint: String::new(),
                        leased_at: Instant::now(),
                        _open: Arc::clone(&self.open),
                    };
                }
                Err(DatabaseError::Busy(_)) if has_open() => {
                    *self.full_until.lock() = Instant::now() + FULL_TIME;
                }
                Err(DatabaseError::Busy(text)) => return Err(DatabaseError::Away(text)),
                Err(error) => return Err(error),
            }
        };
        Ok(Lease { server: Arc::clone(self), pooled: Some(pooled), permit, is_running: false })
    }

    /// Closes the connections that a burst has left, because other nodes may get none. The last one
    /// stays, so that a crash of the server is noticed.
    pub(super) fn close_unused(&self) {
        let mut idle = self.idle.lock();
        let last = idle.pop();
        idle.retain(|pooled| pooled.leased_at.elapsed() < IDLE_TIME_MAX);
        idle.extend(last);
    }

    pub(super) fn close_idle(&self) {
        self.idle.lock().clear();
        // without a connection, a crash of the server would pass unnoticed
        self.note_loss();
    }

    /// Notes that the server may show a commit which no standby has.
    pub(super) fn note_loss(&self) {
        self.losses.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn losses(&self) -> u64 {
        self.losses.load(Ordering::SeqCst)
    }

    /// Notes a commit that began after this number of losses. The standbys have all before it.
    pub(super) fn confirm(&self, losses: u64) {
        self.confirmed_losses.fetch_max(losses, Ordering::SeqCst);
    }

    /// Whether the standbys have all that the server shows.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed_losses.load(Ordering::SeqCst) == self.losses()
    }

    /// The tags of the abandoned statements.
    pub(super) fn abandoned(&self) -> Vec<String> {
        self.abandoned.lock().keys().cloned().collect()
    }

    /// Whether abandoned statements have all permits.
    pub(super) fn is_exhausted(&self) -> bool {
        self.abandoned.lock().len() >= self.permits_max
    }

    /// Closes the connection of an abandoned statement that the server does not have. Its answer
    /// never comes if the address has passed to another server, or a firewall has dropped it.
    pub(super) fn give_up(&self, tag: &str) {
        self.abandoned.lock().remove(tag);
    }

    fn abandon(self: Arc<Self>, pooled: Pooled, permit: Permit) {
        let (sender, given_up) = oneshot::channel();
        self.abandoned.lock().insert(pooled.tag.clone(), sender);
        metrics::ABANDONED.add(1);
        spawn(async move {
            // a connection answers in order
            let has_ended = tokio::select! {
                biased;
                answer = pooled.connection.run("", None, None) => answer.is_ok(),
                _ = given_up => false,
            };
            self.abandoned.lock().remove(&pooled.tag);
            if has_ended {
                self.idle.lock().push(pooled);
            } else {
                self.note_loss();
            }
            drop(permit);
            self.freed.notify_one();
            self.late_ends.notify_one();
        });
    }
}

impl Lease {
    /// Runs a statement. It fails unless the indexes in `keys`, an array of names, exist.
    pub(super) async fn run(
        &mut self,
        statement: &Statement,
        keys: Option<&str>,
    ) -> Result<Vec<Row>, DatabaseError> {
        let Pooled { connection, tag, .. } = self.pooled.as_ref().expect("it is not released");
        let text = format!("{tag} {}", statement.text.replace("{s}", &self.server.schema));
        self.is_running = true;
        let result = connection.run(&text, statement.parameters.as_deref(), keys).await;
        self.is_running = false;
        result
    }

    /// The fingerprint of the last inspection on this connection; empty for a new one.
    pub(super) fn fingerprint(&mut self) -> &mut String {
        &mut self.pooled.as_mut().expect("it is not released").fingerprint
    }

    /// Gives the connection back for further statements, unless `result` says that it is useless.
    pub(super) fn release<T>(
        mut self,
        result: Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        if !matches!(result, Err(DatabaseError::Away(_) | DatabaseError::Unusable(_))) {
            self.server.idle.lock().extend(self.pooled.take());
        }
        result
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        match (self.pooled.take(), self.permit.take()) {
            (Some(pooled), Some(permit)) if self.is_running => {
                Arc::clone(&self.server).abandon(pooled, permit);
            }
            _ => self.server.freed.notify_one(),
        }
    }
}
