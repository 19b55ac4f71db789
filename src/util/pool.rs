//! Pool of connections to an external service, or of processes of an authentication program. It
//! limits their number, and reuses them.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A connection that was idle for this time is not used again: some firewalls drop idle connections
/// after a few minutes without closing them.
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// Limits how many connections or processes exist at a time, and keeps idle ones. If all are in
/// use, [`Pool::acquire`] waits without a time limit; its callers set one.
pub struct Pool<T> {
    permits: Arc<Semaphore>,
    /// Idle items, each with the time when it was last used.
    idle: Mutex<Vec<(Instant, T)>>,
    idle_time_max: Duration,
}

/// A permit to use one connection or process of a pool. Each permit counts towards the pool's limit
/// until the permit is dropped.
#[derive(Debug)]
pub struct PoolSlot<T> {
    pool: Arc<Pool<T>>,
    _permit: OwnedSemaphorePermit,
}

impl<T> Pool<T> {
    /// Creates a pool of at most `size_max` items. An item that was not used for `idle_time_max` is
    /// dropped.
    pub fn new(size_max: usize, idle_time_max: Duration) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(size_max));
        Arc::new(Self { permits, idle: Mutex::default(), idle_time_max })
    }

    /// Waits until fewer than the maximum number of items are in use.
    pub async fn acquire(self: &Arc<Self>) -> PoolSlot<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        PoolSlot { pool: Arc::clone(self), _permit: permit }
    }
}

impl<T> PoolSlot<T> {
    /// Takes the most recently used idle connection or process out of the pool. Returns `None` if
    /// none is idle.
    pub fn take_idle(&self) -> Option<T> {
        let mut idle = self.pool.idle.lock();
        idle.retain(|(used, _)| used.elapsed() < self.pool.idle_time_max);
        idle.pop().map(|(_, item)| item)
    }

    /// Returns a connection or process to the pool for reuse. If `item` cannot be used again, drop
    /// it instead of calling this function.
    pub fn put_back(self, item: T) {
        let mut idle = self.pool.idle.lock();
        idle.push((Instant::now(), item));
    }
}

impl<T> fmt::Debug for Pool<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("free", &self.permits.available_permits()).finish()
    }
}
