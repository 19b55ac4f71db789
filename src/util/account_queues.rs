//! Account queues: jobs of one account run one after the other, those of different accounts at the
//! same time. A job that waits for a disk or another node delays only its own account.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use parking_lot::Mutex;

/// Maximum number of jobs that wait for one account. Further ones are refused, and their senders
/// are told to try again. This is an unmeasured default, chosen to be higher than the number of
/// requests that a client sends at once.
const WAITING_MAX: usize = 1_000;

type AccountJob = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The waiting jobs of one account.
///
/// Jobs are not `Sync`, so the mutex is there only to make the queue `Sync`. The mutex is never
/// contended, because the map `AccountQueues::queues` already gives exclusive access.
type AccountQueue = Mutex<VecDeque<AccountJob>>;

/// The queues of all accounts.
#[derive(Default)]
pub struct AccountQueues {
    /// The queue of each busy account, with the jobs that have not started yet. Each entry has one
    /// task, which runs these jobs.
    queues: DashMap<Box<str>, AccountQueue>,
}

/// Error: the account's queue is full. Gives back the `value` that was passed to
/// `AccountQueues::push_with`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccountQueueFull<V = ()>(pub V);

impl fmt::Debug for AccountQueues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccountQueues").field("accounts", &self.queues.len()).finish()
    }
}

impl AccountQueues {
    /// Runs a job after all earlier ones of this account.
    ///
    /// # Errors
    /// [`AccountQueueFull`]: the job will never run.
    pub fn push(
        self: &Arc<Self>,
        account: &str,
        job: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), AccountQueueFull> {
        self.push_with(account, (), |()| job)
    }

    /// Like [`Self::push`], for a job that uses `value`. If the queue is full, the error gives the
    /// value back to the caller.
    ///
    /// # Errors
    /// [`AccountQueueFull`].
    pub fn push_with<V, F>(
        self: &Arc<Self>,
        account: &str,
        value: V,
        job: impl FnOnce(V) -> F,
    ) -> Result<(), AccountQueueFull<V>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        match self.queues.entry(account.into()) {
            Entry::Occupied(mut queue) => {
                let jobs = jobs_mut(queue.get_mut());
                if jobs.len() >= WAITING_MAX {
                    return Err(AccountQueueFull(value));
                }
                jobs.push_back(Box::pin(job(value)));
            }
            Entry::Vacant(entry) => {
                entry.insert(Mutex::new(VecDeque::from([Box::pin(job(value)) as AccountJob])));
                tokio::spawn(Arc::clone(self).run_jobs(account.into()));
            }
        }
        Ok(())
    }

    /// Whether the account has unfinished jobs.
    pub fn is_busy(&self, account: &str) -> bool {
        self.queues.contains_key(account)
    }

    /// Number of accounts with unfinished jobs.
    pub fn count(&self) -> usize {
        self.queues.len()
    }

    async fn run_jobs(self: Arc<Self>, account: Box<str>) {
        while let Some(job) = self.next_job(&account) {
            // in a task of its own: a job that panics must not stop the queue
            let _ = tokio::spawn(job).await;
        }
    }

    fn next_job(&self, account: &str) -> Option<AccountJob> {
        let mut job = None;
        self.queues.remove_if_mut(account, |_, queue| {
            job = jobs_mut(queue).pop_front();
            job.is_none()
        });
        job
    }
}

fn jobs_mut(queue: &mut AccountQueue) -> &mut VecDeque<AccountJob> {
    queue.get_mut()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn account_queues_run_jobs_of_one_account_in_order() {
        let queues = Arc::<AccountQueues>::default();
        let finished = Arc::<Mutex<Vec<u32>>>::default();
        let (start, started) = oneshot::channel::<()>();
        let (end, ended) = oneshot::channel::<()>();
        let job = |number| {
            let finished = Arc::clone(&finished);
            async move { finished.lock().push(number) }
        };
        let first = job(1);
        queues
            .push("a", async move {
                started.await.expect("the sender exists");
                first.await
            })
            .expect("the queue is not full");
        queues.push("a", async { panic!("on purpose") }).expect("the queue is not full");
        queues.push("a", job(2)).expect("the queue is not full");
        queues
            .push("a", async move { end.send(()).expect("the receiver exists") })
            .expect("the queue is not full");
        let other_account = job(0);
        queues
            .push("b", async move {
                other_account.await;
                start.send(()).expect("the receiver exists")
            })
            .expect("the queue is not full");
        ended.await.expect("all have run");
        assert_eq!(*finished.lock(), [0, 1, 2]);
        while !queues.queues.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn account_queue_refuses_jobs_above_its_limit() {
        let queues = Arc::<AccountQueues>::default();
        queues.push("a", std::future::pending()).expect("the queue is not full");
        tokio::task::yield_now().await;
        for _ in 0..WAITING_MAX {
            queues.push("a", async {}).expect("the queue is not full");
        }
        assert_eq!(queues.push("a", async {}), Err(AccountQueueFull(())));
        assert_eq!(queues.push_with("a", 7, |_| async {}), Err(AccountQueueFull(7)));
        assert_eq!(queues.push("b", async {}), Ok(()));
    }
}
