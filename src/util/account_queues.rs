//! Account queues: jobs of one account run one after the other, those of different accounts at the
//! same time. A job that waits for a disk or another node delays only its own account.

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of jobs that wait for one account. Further ones are refused, and their senders
/// are told to try again. This is an unmeasured default, chosen to be higher than the number of
/// requests that a client sends at once.
const WAITING_MAX: usize = 1_000;

type AccountJob = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Whether a job may run before an earlier one that waits in [`AccountQueues::let_pass`]. By default
/// it may not.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobOrder {
    /// Jobs with the same number, such as those of one sender, never pass each other.
    pub flow: u64,
    /// Whether the job may pass those of other flows.
    pub may_pass: bool,
}

#[derive(Default)]
struct WaitingJobs {
    jobs: VecDeque<(JobOrder, AccountJob)>,
    running_flow: u64,
    /// How many of the first `jobs` are outdated: see [`AccountQueues::outdate_waiting`].
    outdated: usize,
    is_running_outdated: bool,
    /// Tells the running job of the next new one.
    on_push: Option<Arc<Notify>>,
}

/// The waiting jobs of one account.
///
/// Jobs are not `Sync`, so the mutex is there only to make the queue `Sync`. Whoever changes the
/// queue already has exclusive access through the map `AccountQueues::queues`.
type AccountQueue = Mutex<WaitingJobs>;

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
        self.push_ordered(account, JobOrder::default(), value, job)
    }

    /// Like [`Self::push_with`], for a job that belongs to a flow.
    ///
    /// # Errors
    /// [`AccountQueueFull`].
    pub fn push_ordered<V, F>(
        self: &Arc<Self>,
        account: &str,
        order: JobOrder,
        value: V,
        job: impl FnOnce(V) -> F,
    ) -> Result<(), AccountQueueFull<V>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.push_within(account, (order, WAITING_MAX), value, job)
    }

    /// Like [`Self::push_ordered`], for a job that is refused if `waiting_max` others wait.
    ///
    /// # Errors
    /// [`AccountQueueFull`].
    pub fn push_within<V, F>(
        self: &Arc<Self>,
        account: &str,
        (order, waiting_max): (JobOrder, usize),
        value: V,
        job: impl FnOnce(V) -> F,
    ) -> Result<(), AccountQueueFull<V>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut unused = Some((value, job));
        self.push_unless_full(account, order, waiting_max, &mut || {
            let (value, job) = unused.take().expect("a job is made once");
            Box::pin(job(value))
        });
        match unused {
            Some((value, _)) => Err(AccountQueueFull(value)),
            None => Ok(()),
        }
    }

    /// Calls `job` once if the queue has room. Not generic, so that it is compiled once.
    fn push_unless_full(
        self: &Arc<Self>,
        account: &str,
        order: JobOrder,
        waiting_max: usize,
        job: &mut dyn FnMut() -> AccountJob,
    ) {
        match self.queues.entry(account.into()) {
            Entry::Occupied(mut queue) => {
                let waiting = queue.get_mut().get_mut();
                if waiting.jobs.len() >= waiting_max {
                    return;
                }
                waiting.jobs.push_back((order, job()));
                if let Some(on_push) = waiting.on_push.take() {
                    on_push.notify_one();
                }
            }
            Entry::Vacant(entry) => {
                let jobs = VecDeque::from([(order, job())]);
                entry.insert(Mutex::new(WaitingJobs { jobs, ..WaitingJobs::default() }));
                tokio::spawn(Arc::clone(self).run_jobs(account.into()));
            }
        }
    }

    /// Waits for `work`, and meanwhile runs the jobs that may pass, one at a time. None of them is
    /// running when this returns. Only the account's running job may call it.
    pub async fn let_pass<T>(&self, account: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let on_push = Arc::new(Notify::new());
        loop {
            let Some(mut job) = self.next_passing_job(account, &on_push).map(tokio::spawn) else {
                tokio::select! {
                    biased;
                    result = &mut work => return result,
                    () = on_push.notified() => continue,
                }
            };
            tokio::select! {
                biased;
                result = &mut work => {
                    let _ = job.await;
                    return result;
                }
                _ = &mut job => {}
            }
        }
    }

    fn next_passing_job(&self, account: &str, on_push: &Arc<Notify>) -> Option<AccountJob> {
        let mut queue = self.queues.get_mut(account)?;
        let waiting = queue.value_mut().get_mut();
        waiting.on_push = Some(Arc::clone(on_push));
        let mut flows = HashSet::from([waiting.running_flow]);
        let mut orders = waiting.jobs.iter().map(|(order, _)| order);
        let index = orders.position(|order| flows.insert(order.flow) && order.may_pass)?;
        waiting.outdated -= usize::from(index < waiting.outdated);
        waiting.jobs.remove(index).map(|(_, job)| job)
    }

    /// Notes that the jobs which wait now were meant for a former account with this name. They still run, and
    /// can ask [`Self::is_running_outdated`].
    pub fn outdate_waiting(&self, account: &str) {
        if let Some(mut queue) = self.queues.get_mut(account) {
            let waiting = queue.value_mut().get_mut();
            waiting.outdated = waiting.jobs.len();
        }
    }

    /// Whether the account's running job was waiting at a call of [`Self::outdate_waiting`].
    pub fn is_running_outdated(&self, account: &str) -> bool {
        self.queues.get(account).is_some_and(|queue| queue.lock().is_running_outdated)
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
            let waiting = queue.get_mut();
            if let Some((order, next)) = waiting.jobs.pop_front() {
                waiting.running_flow = order.flow;
                waiting.is_running_outdated = waiting.outdated > 0;
                waiting.outdated = waiting.outdated.saturating_sub(1);
                job = Some(next);
            }
            job.is_none()
        });
        job
    }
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
    async fn only_jobs_that_were_waiting_are_outdated() {
        let queues = Arc::<AccountQueues>::default();
        let push = || {
            let ((answer, answered), shared) = (oneshot::channel(), Arc::clone(&queues));
            let job = async move { answer.send(shared.is_running_outdated("a")).expect("awaited") };
            queues.push("a", job).expect("the queue is not full");
            answered
        };
        let [first, second] = [push(), push()];
        queues.outdate_waiting("a");
        let later = push();
        assert_eq!([first.await, second.await, later.await], [Ok(true), Ok(true), Ok(false)]);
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
