//! Handles of spawned tasks. Tokio's code for a task is about 40 kB, which is compiled again for each
//! type of future. Here futures and their results are boxed, so that all tasks have the same type.

use std::any::Any;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

/// The result of a task. `()` needs no allocation.
pub(crate) type AnyOutput = Box<dyn Any + Send>;

fn downcast<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("a handle has the type of its task's result")
}

/// Boxes the result of a future. An `async` block that did so would have twice the future's size.
trait PollAny: Send {
    fn poll_any(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AnyOutput>;
}

impl<F: Future<Output: Send + 'static> + Send> PollAny for F {
    fn poll_any(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AnyOutput> {
        match self.poll(context) {
            Poll::Ready(output) => Poll::Ready(Box::new(output)),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// A future of any type. The methods that spawn it are not generic, so only this crate compiles them.
pub(crate) struct AnyFuture(Pin<Box<dyn PollAny>>);

impl AnyFuture {
    pub(crate) fn new(future: impl Future<Output: Send + 'static> + Send + 'static) -> Self {
        Self(Box::pin(future))
    }

    pub(crate) fn spawn(self) -> JoinHandle<AnyOutput> {
        tokio::spawn(self)
    }

    pub(crate) fn spawn_on(self, runtime: &Handle) -> JoinHandle<AnyOutput> {
        runtime.spawn(self)
    }

    fn spawn_in(self, set: &mut JoinSet<AnyOutput>, runtime: Option<&Handle>) {
        match runtime {
            Some(runtime) => set.spawn_on(self, runtime),
            None => set.spawn(self),
        };
    }
}

impl Future for AnyFuture {
    type Output = AnyOutput;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AnyOutput> {
        self.0.as_mut().poll_any(context)
    }
}

/// As [`JoinHandle`], from [`spawn`](crate::supervision::spawn). If it is dropped, the task continues.
#[derive(Debug)]
pub struct TaskHandle<T>(JoinHandle<AnyOutput>, PhantomData<fn() -> T>);

impl<T> TaskHandle<T> {
    /// `task` must return a `T`.
    pub(crate) fn new(task: JoinHandle<AnyOutput>) -> Self {
        Self(task, PhantomData)
    }

    /// As [`JoinHandle::abort`].
    pub fn abort(&self) {
        self.0.abort();
    }

    /// As [`JoinHandle::abort_handle`].
    pub fn abort_handle(&self) -> AbortHandle {
        self.0.abort_handle()
    }
}

impl<T: 'static> Future for TaskHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(downcast)
    }
}

/// As [`JoinSet`]. If it is dropped, its tasks are aborted.
#[derive(Debug)]
pub struct TaskSet<T>(JoinSet<AnyOutput>, PhantomData<fn() -> T>);

impl<T: Send + 'static> TaskSet<T> {
    /// An empty set.
    pub fn new() -> Self {
        Self(JoinSet::new(), PhantomData)
    }

    /// Number of tasks that have not been joined.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether all tasks have been joined.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// As [`JoinSet::spawn`].
    pub fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) {
        AnyFuture::new(task).spawn_in(&mut self.0, None);
    }

    /// As [`JoinSet::spawn_on`].
    pub fn spawn_on(&mut self, task: impl Future<Output = T> + Send + 'static, runtime: &Handle) {
        AnyFuture::new(task).spawn_in(&mut self.0, Some(runtime));
    }

    /// As [`JoinSet::join_next`]. Cancel safe.
    pub fn join_next(&mut self) -> impl Future<Output = Option<Result<T, JoinError>>> {
        poll_fn(|context| self.0.poll_join_next(context).map_ok(downcast))
    }

    /// As [`JoinSet::try_join_next`].
    pub fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.try_join_next()?.map(downcast))
    }

    /// The results of all tasks, in the order in which they end.
    ///
    /// # Panics
    /// If a task panics.
    pub async fn join_all(self) -> Vec<T> {
        let mut results = Vec::with_capacity(self.len());
        for output in self.0.join_all().await {
            results.push(downcast(output));
        }
        results
    }
}

impl<T: Send + 'static> Default for TaskSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for TaskSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(tasks: I) -> Self {
        let mut set = Self::new();
        for task in tasks {
            set.spawn(task);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn task_set_returns_results_and_panics() {
        let mut set: TaskSet<u8> = (1..=3).map(std::future::ready).collect();
        assert_eq!(set.join_next().await.unwrap().unwrap(), 1);
        assert_eq!(std::mem::take(&mut set).join_all().await, [2, 3]);
        set.spawn(async { panic!("on purpose") });
        assert!(set.join_next().await.unwrap().unwrap_err().is_panic());
        assert!(set.join_next().await.is_none());
    }

    #[tokio::test]
    async fn dropped_task_set_aborts_its_tasks() {
        let (sender, receiver) = oneshot::channel();
        drop(TaskSet::from_iter([async { sender.send(()) }]));
        assert!(receiver.await.is_err());
    }
}
